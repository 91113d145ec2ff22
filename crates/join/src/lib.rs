//! Joins a server with a new volume to the cluster. The server either waits for an administrator to add it, or replaces
//! a lost volume under the replacement policy (docs/formats/descriptor.md, "A replacement"). The members decide whether
//! to admit it.
//!
//! The join token never leaves the process. It signs a descriptor that names this volume, so an intercepted request is
//! useless for anything else.

pub mod token;
pub mod volume;
mod waiting;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coffer_model::descriptor::{Descriptor, DescriptorChain};
use coffer_model::encoding::encode;
use coffer_model::id::{ClusterId, MemberId, NodeId};
use coffer_model::signing::{Domain, PublicKey, Signer};
use coffer_proto::internal as pb;
use coffer_proto::internal::join_service_client::JoinServiceClient;
use coffer_proto::v1::GetDescriptorRequest;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::{Channel, ChannelOptions, ChannelPool, host_of};
use coffer_service::grpc::retry::{Backoff, Jitter};
use coffer_service::grpc::status::{Reason, reason_of, retry_delay, status};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::LiveTls;
use tonic::{Code, Status};

use crate::token::JoinToken;
use crate::waiting::Description;
pub use crate::waiting::identify;

/// Timeout of a call to a member, which consults the other members and waits for a majority to sync.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const CHANNELS_MAX: usize = 64;
/// Maximum consecutive `GetDescriptor` calls. Each returns up to 64 descriptors.
const DESCRIPTOR_CALLS_MAX: usize = 64;
/// Retry backoff. Attempts are unlimited: the policy may be set, or the old volume become unreachable, at any time.
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(500), max: Duration::from_secs(15), attempts: u32::MAX };

/// The joining server, and the server that it replaces.
#[derive(Clone, Debug)]
pub enum Newcomer {
    Node {
        id: NodeId,
        /// The ID of the lost node. If `None`, the members choose one.
        replaces: Option<String>,
        /// The zone in which the members look for a lost node.
        zone: String,
        /// The advertised address.
        address: String,
        listen: SocketAddr,
    },
    Member {
        id: MemberId,
        /// The ID or address of the lost member.
        replaces: String,
    },
}

/// Permanent failures to join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "this volume was removed from the cluster and holds no data that the cluster needs; start with an \
         empty volume"
    )]
    Dismissed,
    #[error("stopped before joining the cluster")]
    Stopped,
}

/// Retries until the cluster admits this server. Returns the signed descriptors after the first; the last one lists the
/// server.
pub async fn join(
    params: JoinParams<'_>,
    first: Descriptor,
    shutdown: &Shutdown,
) -> Result<Vec<Vec<u8>>, JoinError> {
    let (description, serving) = (Description::default(), shutdown.child());
    let Newcomer::Node { listen, .. } = params.newcomer else {
        return retry_until_admitted(params, first, description, shutdown).await;
    };
    let serve_future = description.clone().serve(listen, Arc::clone(params.tls), &serving);
    let join_future = async {
        let joined = retry_until_admitted(params, first, description, shutdown).await;
        serving.cancel();
        joined
    };
    // Wait for the listener to stop, so that the port is free on return.
    tokio::join!(join_future, serve_future).0
}

async fn retry_until_admitted(
    params: JoinParams<'_>,
    first: Descriptor,
    description: Description,
    shutdown: &Shutdown,
) -> Result<Vec<Vec<u8>>, JoinError> {
    let mut joiner = Joiner {
        description,
        channels: ChannelPool::new(
            params.tls,
            ChannelOptions { request_timeout: Some(CALL_TIMEOUT), ..ChannelOptions::standard() },
            CHANNELS_MAX,
        ),
        was_listed: false,
        requested: None,
        chain: DescriptorChain::new(first),
        successors: Vec::new(),
        join_params: params,
    };
    let (mut jitter, mut attempt, mut last_reason) = (Jitter::random(), 0, String::new());
    loop {
        let result = tokio::select! {
            () = shutdown.cancelled() => return Err(JoinError::Stopped),
            result = joiner.attempt() => result,
        };
        let error = match result {
            Ok(true) => {
                if let Some(lost) = &joiner.requested {
                    let number = joiner.chain.descriptor.number;
                    tracing::info!(%lost, number, "this process has the place of a lost volume");
                }
                return Ok(joiner.successors);
            }
            Ok(false) => return Err(JoinError::Dismissed),
            Err(error) => error,
        };
        let reason = reason_of(&error).map(|reason| reason.code).unwrap_or_default();
        if reason == Reason::Dismissed {
            return Err(JoinError::Dismissed);
        }
        if reason != last_reason {
            // Log once per reason, because the wait can be long. An administrator needs the ID and key to add the
            // server.
            let id = match &joiner.join_params.newcomer {
                Newcomer::Node { id, .. } => id.to_string(),
                Newcomer::Member { id, .. } => id.to_string(),
            };
            tracing::warn!(
                reason,
                why = error.message(),
                id,
                public_key = %joiner.join_params.key,
                "cannot join the cluster yet"
            );
            (last_reason, attempt) = (reason, 0);
        }
        let delay = BACKOFF.delay(attempt, &mut jitter).unwrap_or(BACKOFF.max);
        attempt = attempt.saturating_add(1);
        let delay = delay.max(retry_delay(&error).unwrap_or_default()).min(BACKOFF.max);
        tokio::select! {
            () = shutdown.cancelled() => return Err(JoinError::Stopped),
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// The identity and credentials of a joining server.
pub struct JoinParams<'a> {
    pub cluster: ClusterId,
    pub tls: &'a Arc<LiveTls>,
    pub newcomer: Newcomer,
    /// The public key on the server's volume.
    pub key: PublicKey,
    /// Without a token, the server requests no replacement and waits for an administrator to add it.
    pub token: Option<&'a JoinToken>,
    /// Known member addresses. Those in the first descriptor may be obsolete.
    pub members: Vec<String>,
}

struct Joiner<'a> {
    join_params: JoinParams<'a>,
    description: Description,
    channels: ChannelPool,
    chain: DescriptorChain,
    successors: Vec<Vec<u8>>,
    /// Whether any descriptor so far listed this volume.
    was_listed: bool,
    /// The lost volume that this server last asked to replace. Only a later attempt may learn that the request
    /// succeeded.
    requested: Option<String>,
}

impl Joiner<'_> {
    /// Makes one attempt to join. Returns `false` if the volume was removed from the cluster and can never rejoin.
    async fn attempt(&mut self) -> Result<bool, Status> {
        self.follow().await?;
        if self.is_listed() {
            return Ok(true);
        }
        if self.was_listed {
            return Ok(false);
        }
        self.announce().await;
        let Some(token) = self.join_params.token else {
            let message = "waiting for an administrator to add this server to the cluster";
            return Err(status(Code::FailedPrecondition, Reason::NotNamed, message, &[]));
        };
        let find_request = match &self.join_params.newcomer {
            Newcomer::Node { replaces, zone, address, .. } => pb::FindSeatRequest {
                kind: pb::SeatKind::Node.into(),
                replaces: replaces.clone().unwrap_or_default(),
                zone: zone.clone(),
                address: address.clone(),
            },
            Newcomer::Member { replaces, .. } => pb::FindSeatRequest {
                kind: pb::SeatKind::Member.into(),
                replaces: replaces.clone(),
                ..pb::FindSeatRequest::default()
            },
        };
        let found = self.call_members(async |channel| {
            JoinServiceClient::new(channel).find_seat(find_request.clone()).await
        });
        let lost = found.await?.lost;
        let next = self.next(&lost).ok_or_else(|| {
            // The lost volume was replaced after the descriptor was fetched.
            Status::aborted("another server has already replaced the lost volume")
        })?;
        let descriptor = encode(&next);
        let signature = token.sign(Domain::Replacement, &self.join_params.cluster, &descriptor);
        let request = pb::JoinRequest {
            descriptor: descriptor.into(),
            token_key: token.public_key().as_bytes().to_vec().into(),
            token_signature: signature.as_bytes().to_vec().into(),
        };
        self.requested = Some(lost);
        let joined = self.call_members(async |channel| {
            JoinServiceClient::new(channel).join(request.clone()).await
        });
        joined.await?;
        self.follow().await?;
        if self.is_listed() {
            return Ok(true);
        }
        Err(Status::aborted("this server is not in the descriptor yet"))
    }

    /// Announces this server as waiting, for the authority and the administrators.
    async fn announce(&self) {
        let describe = |id: &[u8], address: &str, zone: &str| pb::WaitingNode {
            id: id.to_vec().into(),
            key: self.join_params.key.as_bytes().to_vec().into(),
            address: address.to_owned(),
            zone: zone.to_owned(),
        };
        let request = match &self.join_params.newcomer {
            Newcomer::Node { id, zone, address, .. } => {
                let node =
                    self.description.0.get_or_init(|| describe(id.as_bytes(), address, zone));
                pb::AnnounceRequest { node: Some(node.clone()), member: None }
            }
            // If `replaces` is an address, the new member runs at that address.
            Newcomer::Member { id, replaces } if replaces.contains(':') => {
                let member = describe(&u128::from(id.as_u64()).to_le_bytes(), replaces, "");
                pb::AnnounceRequest { node: None, member: Some(member) }
            }
            Newcomer::Member { .. } => return,
        };
        let announced = self.call_members(async |channel| {
            JoinServiceClient::new(channel).announce(request.clone()).await
        });
        // Members of an earlier release do not implement this RPC.
        if let Err(status) = announced.await {
            tracing::debug!(%status, "the members do not list this server as waiting");
        }
    }

    /// The next descriptor, in which this server replaces `lost`.
    fn next(&self, lost: &str) -> Option<Descriptor> {
        let (latest, key) = (&self.chain.descriptor, self.join_params.key);
        match &self.join_params.newcomer {
            Newcomer::Node { id, .. } => latest.with_node_replaced(lost.parse().ok()?, *id, key),
            Newcomer::Member { id, .. } => {
                latest.with_member_replaced(lost.parse().ok()?, *id, key)
            }
        }
    }

    fn is_listed(&self) -> bool {
        let descriptor = &self.chain.descriptor;
        let listed_key = match &self.join_params.newcomer {
            Newcomer::Node { id, .. } => descriptor.node_key(*id),
            Newcomer::Member { id, .. } => descriptor.member_key(*id),
        };
        listed_key == Some(self.join_params.key)
    }

    /// Fetches and verifies descriptors up to the current one.
    async fn follow(&mut self) -> Result<(), Status> {
        self.was_listed |= self.is_listed();
        for _ in 0..DESCRIPTOR_CALLS_MAX {
            let known_number = self.chain.descriptor.number;
            let request = GetDescriptorRequest { known_number };
            let response = self.call_members(async |channel| {
                ClusterServiceClient::new(channel).get_descriptor(request).await
            });
            let successors = response.await?.successors;
            for signed in successors {
                let before = self.chain.descriptor.number;
                self.chain
                    .follow(&self.join_params.cluster, [&signed])
                    .map_err(|error| Status::data_loss(error.to_string()))?;
                if self.chain.descriptor.number > before {
                    self.successors.push(signed.into());
                    self.was_listed |= self.is_listed();
                }
            }
            if self.chain.descriptor.number == known_number {
                break;
            }
        }
        Ok(())
    }

    /// Tries each member in turn until one succeeds or returns a definitive error.
    async fn call_members<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut last = Status::unavailable("the cluster has no members");
        let known = self.join_params.members.iter();
        let followed = self.chain.descriptor.members.iter().map(|member| &member.address);
        let others = followed.filter(|address| known.clone().all(|known| known != *address));
        for address in known.clone().chain(others) {
            let channel = self.channels.channel(address, host_of(address));
            let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
            match catch_decode_panic(call(channel)).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(failure) => {
                    // An error from an unreachable, stopping or leaderless member is not definitive.
                    let is_final = reason_of(&failure).is_some_and(|it| {
                        it.code != Reason::NotLeader && it.code != Reason::Stopping
                    });
                    last = failure;
                    if is_final {
                        break;
                    }
                }
            }
        }
        Err(last)
    }
}
