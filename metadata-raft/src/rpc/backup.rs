//! The backup service: streams a snapshot or the entries after a point, and lists chunks. All reads are linearisable,
//! so a backup that has caught up has every acknowledged change.

use std::sync::Arc;

use coffer_login::{BackupSecret, Purpose};
use coffer_metadata_core::query;
use coffer_model::backup::{BackupGrant, BackupPoint};
use coffer_model::encoding::{decode, encode};
use coffer_proto::internal as pb;
use coffer_proto::internal::backup_service_server::BackupService;
use coffer_service::grpc::server::calling_process;
use coffer_service::grpc::status::{Reason, status};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use crate::context::status::{busy, invalid, store_failed, tree_failed};
use crate::context::{MemberContext, reading};
use crate::raft::read_index::Reads;
use crate::rpc::placement::layouts;
use crate::storage::codec::{decode_entry, decode_log_id, decode_membership};
use crate::storage::point::point_of;
use crate::storage::snapshot::{self, Header, PIECE_BYTES};
use crate::storage::store::{Meta, Store, StoreError, View};
use crate::storage::types::{LogId, Vote};

/// Each stream takes a thread and pins a view.
const STREAMS_MAX: usize = 4;
/// Maximum clock skew of the caller, and so the validity of its proof.
const CALLER_SKEW_MS_MAX: u64 = 2 * 60 * 1000;
/// Validity of a backup grant: enough to copy one page of chunks. The caller renews it otherwise.
const GRANT_MS: u64 = 60 * 60 * 1000;
const CHUNKS_PER_LIST: usize = 4096;

type Message = Result<pb::ReadMetadataResponse, Status>;

pub(crate) struct Backups {
    context: MemberContext,
    reads: Reads,
    store: Arc<Store>,
    secret: BackupSecret,
    streams: Arc<Semaphore>,
}

#[tonic::async_trait]
impl BackupService for Backups {
    type ReadMetadataStream = ReceiverStream<Message>;

    async fn read_metadata(
        &self,
        request: Request<pb::ReadMetadataRequest>,
    ) -> Result<Response<Self::ReadMetadataStream>, Status> {
        self.caller(&request, request.get_ref().proof.as_ref())?;
        let after = parse_point(&request.get_ref().after)?;
        let permit = Arc::clone(&self.streams).try_acquire_owned().map_err(|_| busy())?;
        let (view, store, cluster) =
            (self.view().await?, Arc::clone(&self.store), self.context.cluster());
        let (sender, receiver) = mpsc::channel(2);
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let send = |message| sender.blocking_send(Ok(message)).is_ok();
            let send_record = |record: Vec<u8>| {
                send(pb::ReadMetadataResponse { record: record.into(), ..Default::default() })
            };
            let stream = || -> Result<(), Status> {
                let (last, point) = point_of(&view).map_err(store_failed)?;
                let after = match after {
                    Some(after)
                        if contains(&view, &after)?
                            && has_entries_after(&store, &after).map_err(read_error)? =>
                    {
                        Some(after)
                    }
                    _ => None,
                };
                send(pb::ReadMetadataResponse {
                    point: encode(&point).into(),
                    is_state: after.is_none(),
                    ..Default::default()
                });
                if let Some(after) = after {
                    return stream_entries(&store, after.index + 1, last.index + 1, send_record);
                }
                tracing::info!(revision = point.revision, "sending the whole state to a backup");
                let membership = view
                    .meta(Meta::Membership, decode_membership)
                    .map_err(read_error)?
                    .unwrap_or_default();
                let header = Header { cluster, vote: Vote::default(), last, membership };
                snapshot::stream(&header, &view, send_record).map_err(read_error)
            };
            if let Err(status) = stream() {
                let _ = sender.blocking_send(Err(status));
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn list_chunks(
        &self,
        request: Request<pb::ListChunksRequest>,
    ) -> Result<Response<pb::ListChunksResponse>, Status> {
        let caller = self.caller(&request, request.get_ref().proof.as_ref())?;
        let pb::ListChunksRequest { point, after, until, .. } = request.into_inner();
        let (point, view, group) =
            (parse_point(&point)?, self.view().await?, Arc::clone(&self.context.group));
        reading(move || {
            if let Some(point) = point
                && !contains(&view, &point)?
            {
                return Err(status(
                    Code::FailedPrecondition,
                    Reason::OtherLog,
                    "the log does not contain that point of the backup",
                    &[],
                ));
            }
            let rows =
                query::feed_rows(&view, after, until, CHUNKS_PER_LIST).map_err(store_failed)?;
            let next = rows.get(CHUNKS_PER_LIST - 1).map_or(until, |(position, _)| *position);
            let chunks = rows.into_iter().map(|(position, row)| pb::ListedChunk {
                position,
                chunk_id: row.chunk.as_bytes().to_vec().into(),
                length: row.length,
            });
            let (descriptor, mut nodes) =
                (group.descriptor(), query::nodes(&view).map_err(store_failed)?);
            nodes.retain(|report| descriptor.node_key(report.node).is_some());
            let nodes = nodes.into_iter().map(|it| pb::ListedNode {
                node_id: it.node.as_bytes().to_vec().into(),
                address: it.address,
            });
            let expires_ms = group.clock.unix_ms().saturating_add(GRANT_MS);
            let grant = BackupGrant::sign(
                &group.cluster(),
                group.me,
                &*group.identity,
                &caller,
                expires_ms,
            );
            Ok(Response::new(pb::ListChunksResponse {
                chunks: chunks.collect(),
                next,
                layouts: layouts(&view)?.signed.into_iter().map(Into::into).collect(),
                nodes: nodes.collect(),
                grant: encode(&grant).into(),
            }))
        })
        .await
    }
}

impl Backups {
    pub(crate) fn new(
        context: MemberContext,
        reads: Reads,
        store: Arc<Store>,
        secret: BackupSecret,
    ) -> Self {
        Self { context, reads, store, secret, streams: Arc::new(Semaphore::new(STREAMS_MAX)) }
    }

    /// Checks that the caller holds the login secret, and returns the URI in its certificate.
    fn caller<T>(
        &self,
        request: &Request<T>,
        proof: Option<&pb::BackupProof>,
    ) -> Result<String, Status> {
        let denied = |text| status(Code::PermissionDenied, Reason::NotABackup, text, &[]);
        let proven = calling_process(request).map(ToString::to_string).zip(proof).filter(
            |(caller, proof)| {
                self.secret.verifies(Purpose::Call, &encode(&(caller, proof.clock_ms)), &proof.mac)
            },
        );
        let (caller, proof) = proven
            .ok_or_else(|| denied("a backup needs this cluster's login secret (`opaque_setup`)"))?;
        if proof.clock_ms.abs_diff(self.context.group.clock.unix_ms()) > CALLER_SKEW_MS_MAX {
            return Err(denied("the clock of the backup process is more than two minutes off"));
        }
        Ok(caller)
    }

    async fn view(&self) -> Result<View, Status> {
        self.context.here()?;
        if self.context.integrity.unchecked_from().is_some() {
            let text = "this metadata member has not compared its state yet; try another member";
            return Err(status(Code::Unavailable, Reason::NotCompared, text, &[]));
        }
        let confirmed = self
            .reads
            .background_view()
            .await
            .map_err(|error| self.context.read_error_status(error))?;
        Ok(confirmed.into_view().0)
    }
}

fn parse_point(bytes: &[u8]) -> Result<Option<BackupPoint>, Status> {
    let point = (!bytes.is_empty()).then(|| decode("backup point", bytes));
    point.transpose().map_err(|error| invalid(Reason::Malformed, &error.to_string()))
}

fn read_error(error: StoreError) -> Status {
    store_failed(coffer_metadata_core::TableError(error.to_string()))
}

/// Whether `point` is part of this member's operation log.
fn contains(view: &View, point: &BackupPoint) -> Result<bool, Status> {
    Ok(view
        .head_at(point.revision)
        .map_err(tree_failed)?
        .is_some_and(|head| head.root == point.root))
}

/// Whether the Raft log has the entries that follow this point.
fn has_entries_after(store: &Store, point: &BackupPoint) -> Result<bool, StoreError> {
    let entry = store.entries(point.index, point.index.saturating_add(1), 0)?.pop();
    let found = entry.and_then(|entry| decode_entry(entry).ok()).map(|entry| entry.log_id);
    let matches_point = |id: LogId| {
        ((id.leader_id.term, id.leader_id.node_id), id.index) == (point.leader, point.index)
    };
    Ok(found.or(store.meta(Meta::Purged, decode_log_id)?.flatten()).is_some_and(matches_point))
}

/// Sends the stored entries in `from..to` until `send` returns false.
fn stream_entries(
    store: &Store,
    mut from: u64,
    to: u64,
    send: impl Fn(Vec<u8>) -> bool,
) -> Result<(), Status> {
    while from < to {
        let entries = store.entries(from, to, PIECE_BYTES).map_err(read_error)?;
        let first = entries.first().and_then(|entry| decode_entry(entry.clone()).ok());
        if first.is_none_or(|entry| entry.log_id.index != from) {
            return Err(status(
                Code::Unavailable,
                Reason::StateGone,
                "the Raft log was compacted meanwhile",
                &[],
            ));
        }
        from += entries.len() as u64;
        if !send(encode(&entries)) {
            break;
        }
    }
    Ok(())
}
