//! A gateway in front of the in-memory cluster. It records submissions, and passes every directory response through a hook.

use std::sync::Arc;

use coffer_model::bundle::{Outcomes, Submission};
use coffer_model::encoding::decode;
use coffer_model::id::ChunkId;
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::{Reason, status};
use parking_lot::Mutex;
use prost::Message as _;
use tonic::{Code, Status};

use super::wire::{Message, name_of};
use crate::testing::FakeCluster;
use crate::transport::{Answer, Credentials, PeersTransport, Transport};

/// Identifies a call across runs of one operation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Call {
    pub(super) response: &'static str,
    /// The encoded request, without the parts that differ between runs.
    pub(super) request: Vec<u8>,
    /// The number of submissions that the cluster accepted before this call.
    pub(super) phase: usize,
}

/// Returns the response to send instead of the honest one, which it can obtain from its second argument.
pub(super) type Hook = Box<dyn FnMut(&Call, &dyn Fn() -> Message) -> Option<Message> + Send>;

pub(super) struct Submitted {
    pub(super) submission: Submission,
    /// The outcome of each op; empty if the whole bundle was rejected.
    pub(super) outcomes: Outcomes,
}

#[derive(Default)]
pub(super) struct Log {
    pub(super) submitted: Vec<Submitted>,
    /// The number of submissions before the first altered response.
    pub(super) altered_at: Option<usize>,
}

/// Variants of an honest server, which make the client send its rarer queries.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Server {
    #[default]
    Current,
    /// A release without path queries.
    LacksPaths,
    /// Sends a vault's previous keys only on request, as it does when there are many.
    PagesKeys,
    /// The run is over; a background task must not change the next one's state.
    Stopped,
}

pub(super) struct Gateway {
    pub(super) server: Mutex<Server>,
    cluster: Arc<FakeCluster>,
    hook: Mutex<Hook>,
    pub(super) log: Mutex<Log>,
}

impl Gateway {
    pub(super) fn new(cluster: &Arc<FakeCluster>, hook: Hook) -> Arc<Self> {
        Arc::new(Self {
            cluster: cluster.clone(),
            hook: Mutex::new(hook),
            log: Mutex::default(),
            server: Mutex::default(),
        })
    }

    pub(super) fn honest(cluster: &Arc<FakeCluster>) -> Arc<Self> {
        Self::new(cluster, Box::new(|_, _| None))
    }

    fn relay<'a, T: prost::Message + Default + 'a>(
        &'a self,
        request: Vec<u8>,
        honest: impl Future<Output = Result<T, Status>> + Send + 'a,
    ) -> Answer<'a, T> {
        let is_accepted = |it: &&Submitted| it.outcomes.iter().any(Result::is_ok);
        let phase = self.log.lock().submitted.iter().filter(is_accepted).count();
        Box::pin(async move {
            if *self.server.lock() == Server::Stopped {
                return Err(Status::unavailable("stopped"));
            }
            let (call, honest) = (Call { response: name_of::<T>(), request, phase }, honest.await?);
            let altered = self.hook.lock()(&call, &|| Message::of(&honest));
            let Some(altered) = altered else { return Ok(honest) };
            let log = &mut *self.log.lock();
            log.altered_at.get_or_insert(log.submitted.len());
            Ok(altered.typed())
        })
    }
}

macro_rules! relay {
    ($($method:ident($request:ident without $volatile:ident) -> $response:ident;)*) => {$(
        fn $method<'a>(&'a self, by: Option<&'a Credentials>, request: pb::$request) -> Answer<'a, pb::$response> {
            let stable = pb::$request { $volatile: 0, ..request.clone() };
            self.relay(stable.encode_to_vec(), self.cluster.$method(by, request))
        }
    )*};
}

macro_rules! forward {
    ($($method:ident($($name:ident: $type:ty),*) -> $response:ident;)*) => {$(
        fn $method<'a>(&'a self, $($name: $type),*) -> Answer<'a, pb::$response> {
            self.cluster.$method($($name),*)
        }
    )*};
}

impl Transport for Gateway {
    fn delegate(&self) -> Option<&dyn Transport> {
        Some(&*self.cluster)
    }

    fn submit<'a>(
        &'a self,
        by: Option<&'a Credentials>,
        request: pb::SubmitRequest,
    ) -> Answer<'a, pb::SubmitResponse> {
        self.relay(Vec::new(), async move {
            let submission = decode("submission", &request.submission).unwrap();
            let response = self.cluster.submit(by, request).await;
            let outcomes = response.as_ref().map(|it| decode("outcomes", &it.outcomes).unwrap());
            let outcomes = outcomes.unwrap_or_default();
            self.log.lock().submitted.push(Submitted { submission, outcomes });
            response
        })
    }

    fn read<'a>(
        &'a self,
        by: Option<&'a Credentials>,
        request: pb::ReadRequest,
    ) -> Answer<'a, pb::ReadResponse> {
        let server = *self.server.lock();
        let stable = pb::ReadRequest { min_revision: 0, ..request.clone() };
        self.relay(stable.encode_to_vec(), async move {
            let is_path = |it: &pb::Query| matches!(it.query, Some(pb::query::Query::Path(_)));
            if server == Server::LacksPaths && request.queries.iter().any(is_path) {
                return Err(status(Code::InvalidArgument, Reason::Queries, "unknown query", &[]));
            }
            let response = self.cluster.read(by, request).await?;
            if server != Server::PagesKeys {
                return Ok(response);
            }
            let mut response = Message::of(&response);
            response.edit(&mut |vault: &mut pb::Vault| vault.former_keys.clear());
            Ok(response.typed())
        })
    }

    relay! {
        list(ListRequest without min_revision) -> ListResponse;
        list_versions(ListVersionsRequest without min_revision) -> ListVersionsResponse;
        issue_write_ticket(IssueWriteTicketRequest without bytes) -> IssueWriteTicketResponse;
    }

    forward! {
        put_chunks(by: &'a Credentials, ids: &'a [ChunkId], request: pb::PutChunksRequest) -> PutChunksResponse;
        get_chunks(by: &'a Credentials, request: pb::GetChunksRequest) -> GetChunksResponse;
        renew_receipts(by: &'a Credentials, request: pb::RenewReceiptsRequest) -> RenewReceiptsResponse;
    }

    fn local_ms(&self) -> u64 {
        self.cluster.local_ms()
    }

    fn peers(&self) -> Option<&dyn PeersTransport> {
        self.cluster.peers()
    }
}
