//! The backup process's client for the metadata members. To avoid trusting a single member, metadata reads rotate among
//! them and chunk lists are merged from two.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_login::{BackupSecret, Purpose};
use coffer_model::backup::BackupPoint;
use coffer_model::descriptor::Descriptor;
use coffer_model::encoding::{decode, encode};
use coffer_model::id::ClusterId;
use coffer_proto::ask::{RELAYS_ALL, RELAYS_HEADER};
use coffer_proto::internal::backup_service_client::BackupServiceClient;
use coffer_proto::v1::GetDescriptorRequest;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_proto::{MESSAGE_BYTES_MAX, internal as pb};
use coffer_service::clock::now_ms;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::{Channel, ChannelOptions, ChannelPool, host_of};
use coffer_service::grpc::moved::Moved;
use coffer_service::grpc::status::{Reason, cause_of, known_reason, reason_of};
use coffer_service::tls::LiveTls;
use coffer_service::tls::process_id::ProcessId;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status, Streaming};

use crate::nodes::{ChunkStore, Nodes};
use crate::status::Timeline;

/// Keeps a hung member from delaying the backup by more than one round.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(4);
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);
const AVOID_FOR: Duration = Duration::from_secs(60);
const CHANNELS_MAX: usize = 1024;

/// Connection settings for a cluster, all taken from a member's configuration.
pub struct Access {
    pub cluster: ClusterId,
    /// The latest locally known descriptor.
    pub descriptor: Descriptor,
    /// Address overrides for members that have moved.
    pub moved: Moved,
    /// A restored member that the descriptor may not list.
    pub restored_member: Option<String>,
    pub tls: Arc<LiveTls>,
    /// The URI in this process's certificate.
    pub process: ProcessId,
    /// Authenticates calls and files.
    pub secret: Arc<BackupSecret>,
}

pub struct Cluster {
    pub(crate) access: Access,
    descriptor: Mutex<Descriptor>,
    members: ChannelPool,
    pub(crate) nodes: ChannelPool,
    /// Index of the member that last sent metadata.
    last: AtomicUsize,
    /// Time of the last failed call, by address.
    failed: Mutex<BTreeMap<String, Instant>>,
}

/// A stream of snapshot or log records that ends at `point`.
pub(crate) struct Metadata {
    pub(crate) point: BackupPoint,
    pub(crate) is_state: bool,
    pub(crate) records: BoxStream<'static, Result<Bytes, Status>>,
}

/// What a backup needs from a cluster.
pub(crate) trait Source {
    type Nodes: ChunkStore;

    /// Fetches newer descriptors, to discover members that were added. Returns the cluster's timeline.
    async fn refresh(&self) -> Result<Timeline, Status>;

    /// Streams the Raft entries after a point, or a full snapshot.
    async fn metadata(&self, after: Option<BackupPoint>) -> Result<Metadata, Status>;

    /// Lists the first page of chunks at feed positions `(after, until]`. Fails if the member's log does not contain
    /// `point`.
    async fn chunks(
        &self,
        point: Option<BackupPoint>,
        after: u64,
        until: u64,
    ) -> Result<pb::ListChunksResponse, Status>;

    /// The storage nodes that a list names.
    fn nodes(&self, list: &pb::ListChunksResponse) -> Result<Self::Nodes, Status>;

    /// Whether the cluster's log contains a point.
    async fn has_point(&self, point: BackupPoint) -> Result<bool, Status> {
        match self.chunks(Some(point), 0, 0).await {
            Err(status) if known_reason(&status) == Some(Reason::OtherLog) => Ok(false),
            list => list.map(|_| true),
        }
    }
}

pub(crate) fn invalid_answer(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("a server sent an invalid answer: {error}"))
}

fn is_rejection(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::FailedPrecondition)
}

async fn next_message(
    records: &mut Streaming<pb::ReadMetadataResponse>,
) -> Result<Option<pb::ReadMetadataResponse>, Status> {
    let stalled = |_| Status::deadline_exceeded("the metadata member has stopped sending");
    timeout(RECORD_TIMEOUT, records.message()).await.map_err(stalled)?
}

impl Metadata {
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.records.try_next().await
    }
}

impl Cluster {
    /// Creates a client that connects lazily.
    pub fn new(access: Access) -> Self {
        let pool = |timeout| {
            let options =
                ChannelOptions { request_timeout: Some(timeout), ..ChannelOptions::standard() };
            ChannelPool::new(&access.tls, options, CHANNELS_MAX)
        };
        let descriptor = Mutex::new(access.descriptor.clone());
        Self {
            descriptor,
            members: pool(MEMBER_TIMEOUT),
            nodes: pool(NODE_TIMEOUT),
            last: AtomicUsize::new(0),
            failed: Mutex::default(),
            access,
        }
    }

    fn descriptor(&self) -> Descriptor {
        self.descriptor.lock().clone()
    }

    /// Tries the members in turn, starting at index `first`, and returns the first response with its member's index.
    /// Members that failed recently are tried last.
    async fn call_any_member<T, F: Future<Output = Result<T, Status>>>(
        &self,
        first: usize,
        call: impl Fn(Channel) -> F,
    ) -> Result<(usize, T), Status> {
        let listed = self.descriptor().members.into_iter().map(|member| member.address);
        let addresses: BTreeSet<String> =
            listed.chain(self.access.restored_member.clone()).collect();
        let mut order: Vec<_> = addresses
            .iter()
            .enumerate()
            .cycle()
            .skip(first % addresses.len())
            .take(addresses.len())
            .collect();
        let failed = || self.failed.lock();
        failed().retain(|_, index| index.elapsed() < AVOID_FOR);
        order.sort_by_cached_key(|(_, address)| failed().contains_key(*address));
        let mut failures = Vec::new();
        for (index, address) in order {
            let channel =
                self.members.channel(self.access.moved.present(address), host_of(address));
            match catch_decode_panic(call(channel.map_err(invalid_answer)?)).await {
                Ok(response) => return Ok((index, response)),
                Err(status) => {
                    if !is_rejection(&status) {
                        failed().insert(address.clone(), Instant::now());
                    }
                    failures.push(status);
                }
            }
        }
        // Prefer a member's rejection to a connection error.
        let failure = failures.into_iter().max_by_key(|it| {
            (is_rejection(it), reason_of(it).is_some(), it.code() == Code::Unimplemented)
        });
        Err(match failure.expect("a descriptor has a member") {
            status if is_rejection(&status) => status,
            status if status.code() == Code::Unimplemented => {
                Status::unavailable("the metadata members do not support backups yet; upgrade them")
            }
            status => Status::unavailable(format!(
                "no metadata member can serve the backup: {}",
                cause_of(&status)
            )),
        })
    }

    fn proof(&self) -> Option<pb::BackupProof> {
        let clock_ms = now_ms();
        let mac = self
            .access
            .secret
            .mac(Purpose::Call, &encode(&(self.access.process.to_string(), clock_ms)));
        Some(pb::BackupProof { clock_ms, mac: mac.to_vec().into() })
    }
}

impl Source for Cluster {
    type Nodes = Nodes;

    fn nodes(&self, list: &pb::ListChunksResponse) -> Result<Nodes, Status> {
        Nodes::of(self, list)
    }

    async fn refresh(&self) -> Result<Timeline, Status> {
        loop {
            let known = self.descriptor();
            let known_number = known.number;
            let response =
                self.call_any_member(self.last.load(Ordering::Relaxed), |channel| async move {
                    let mut request = Request::new(GetDescriptorRequest { known_number });
                    // This process may use a gateway's certificate, and must not be mistaken for a gateway of an earlier
                    // release.
                    request
                        .metadata_mut()
                        .insert(RELAYS_HEADER, MetadataValue::from_static(RELAYS_ALL));
                    ClusterServiceClient::new(channel).get_descriptor(request).await
                });
            let successors = response.await?.1.into_inner().successors;
            let latest = known.follow(&self.access.cluster, successors).map_err(invalid_answer)?;
            if latest.number == known_number {
                return Ok(latest.nonce);
            }
            *self.descriptor.lock() = latest;
        }
    }

    async fn metadata(&self, after: Option<BackupPoint>) -> Result<Metadata, Status> {
        let response =
            self.call_any_member(self.last.load(Ordering::Relaxed) + 1, |channel| async move {
                let request =
                    pb::ReadMetadataRequest { proof: self.proof(), after: point_bytes(after) };
                let mut records = client(channel).read_metadata(request).await?.into_inner();
                let first = next_message(&mut records).await?.unwrap_or_default();
                let point = decode("backup point", &first.point).map_err(invalid_answer)?;
                let records = stream::try_unfold(records, |mut records| async move {
                    Ok(next_message(&mut records).await?.map(|message| (message.record, records)))
                });
                Ok(Metadata { point, is_state: first.is_state, records: records.boxed() })
            });
        let (index, metadata) = response.await?;
        self.last.store(index, Ordering::Relaxed);
        Ok(metadata)
    }

    async fn chunks(
        &self,
        point: Option<BackupPoint>,
        after: u64,
        until: u64,
    ) -> Result<pb::ListChunksResponse, Status> {
        let call = |channel| async move {
            let request = pb::ListChunksRequest {
                proof: self.proof(),
                point: point_bytes(point),
                after,
                until,
            };
            let list = client(channel).list_chunks(request).await?.into_inner();
            let positions =
                [after].into_iter().chain(list.chunks.iter().map(|chunk| chunk.position));
            let is_within = list.next <= until
                && list.chunks.last().is_none_or(|last| last.position <= list.next);
            let is_valid = positions.is_sorted_by(|a, b| a < b)
                && is_within
                && (list.next > after || after >= until);
            is_valid.then_some(list).ok_or_else(|| invalid_answer("chunks out of order"))
        };
        let (index, first) = self.call_any_member(self.last.load(Ordering::Relaxed), call).await?;
        if after >= until {
            return Ok(first);
        }
        merge_chunk_lists(first, self.call_any_member(index + 1, call).await?.1)
    }
}

/// The union of two chunk lists, truncated to the range that both cover.
pub(crate) fn merge_chunk_lists(
    mut list: pb::ListChunksResponse,
    other: pb::ListChunksResponse,
) -> Result<pb::ListChunksResponse, Status> {
    list.next = list.next.min(other.next);
    list.chunks.extend(other.chunks);
    list.chunks.retain(|chunk| chunk.position <= list.next);
    list.chunks.sort_by_key(|chunk| chunk.position);
    list.chunks.dedup();
    let is_consistent = list.chunks.is_sorted_by(|a, b| a.position < b.position);
    is_consistent
        .then_some(list)
        .ok_or_else(|| invalid_answer("two members list different chunks at one position"))
}

fn point_bytes(point: Option<BackupPoint>) -> Bytes {
    point.map(|point| encode(&point).into()).unwrap_or_default()
}

fn client(channel: Channel) -> BackupServiceClient<Channel> {
    BackupServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}
