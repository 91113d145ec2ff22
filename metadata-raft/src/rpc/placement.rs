//! Serves storage nodes' placement queries: which chunks they must hold, and which they may delete.

use coffer_metadata_core::recovery::is_purging_suspended;
use coffer_metadata_core::state::Layouts;
use coffer_metadata_core::{Tables, query};
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{ChunkId, NodeId};
use coffer_model::log::ChunkRow;
use coffer_model::session::CertificateHash;
use coffer_model::share::{RELEASE_CHUNKS_MAX, Release};
use coffer_model::signing::{Domain, PublicKey, Signer};
use coffer_proto::internal as pb;
use coffer_service::grpc::status::{Reason, status};
use tonic::{Code, Status};

use crate::cluster::group::Group;
use crate::context::status::{invalid, store_failed, tree_failed};
use crate::raft::divergence::{Comparison, compare};
use crate::raft::read_index::Confirmed;
use crate::storage::store::View;

/// Maximum rows per response.
const ROWS_MAX: u32 = 10_000;
/// Maximum sessions checked per request.
const SESSIONS_MAX: usize = coffer_proto::SESSIONS_PER_FEED;

pub(crate) fn layouts(view: &View) -> Result<Layouts, Status> {
    query::layouts(view).map_err(store_failed)?.ok_or_else(|| {
        status(Code::Unavailable, Reason::NoCluster, "the cluster is not bootstrapped yet", &[])
    })
}

pub(crate) fn feed(
    confirmed: &Confirmed,
    node: NodeId,
    message: &pb::ReadFeedRequest,
) -> Result<pb::ReadFeedResponse, Status> {
    let view = &confirmed.view;
    let layouts = layouts(view)?;
    let limit = limit(message.limit);
    let (rows, next, more) =
        query::feed(view, &layouts.layouts, node, message.after, limit).map_err(store_failed)?;
    let end = query::feed_position(view).map_err(store_failed)?;
    let (ended_sessions, void_tickets) = check_served_sessions(view, &message.sessions)?;
    Ok(pb::ReadFeedResponse {
        rows: rows.iter().map(row).collect(),
        // A position beyond the end of the feed comes from a diverged log.
        next: next.min(end),
        more,
        log_time_ms: confirmed.estimated_time().map_err(store_failed)?.unix_ms(),
        ended_sessions,
        void_tickets,
    })
}

/// Returns the indices of the sessions that are not open, and the ticket revocation times of the others.
pub(crate) fn check_served_sessions(
    view: &impl Tables,
    sessions: &[pb::ServedSession],
) -> Result<(Vec<u32>, Vec<pb::VoidTickets>), Status> {
    let (mut ended, mut void) = (Vec::new(), Vec::new());
    for (index, session) in (0..).zip(sessions.iter().take(SESSIONS_MAX)) {
        let certificate: Result<[u8; 32], _> = session.certificate.as_ref().try_into();
        let key: Result<[u8; 32], _> = session.key.as_ref().try_into();
        let (Ok(certificate), Ok(key)) = (certificate, key) else {
            return Err(invalid(
                Reason::Malformed,
                "a certificate hash and a key must be 32 bytes each",
            ));
        };
        let certificate = CertificateHash::from_hash(Hash::from_bytes(certificate));
        let open = query::session(view, &certificate, &PublicKey::from_bytes(key));
        let Some(principal) = open.map_err(store_failed)? else {
            ended.push(index);
            continue;
        };
        let until_ms = query::void_tickets(view, &principal).map_err(store_failed)?;
        if until_ms > 0 {
            void.push(pb::VoidTickets { session: index, until_ms });
        }
    }
    Ok((ended, void))
}

pub(crate) fn rows(
    confirmed: &Confirmed,
    node: NodeId,
    message: &pb::ReadRowsRequest,
) -> Result<pb::ReadRowsResponse, Status> {
    let view = &confirmed.view;
    let layouts = layouts(view)?;
    let after = match message.after_chunk.as_ref() {
        [] => None,
        bytes => Some(ChunkId::try_from(bytes).map_err(|_| chunk_invalid())?),
    };
    let limit = limit(message.limit);
    let (rows, next) = query::rows_of(view, &layouts.layouts, node, after.as_ref(), limit)
        .map_err(store_failed)?;
    Ok(pb::ReadRowsResponse {
        rows: rows.iter().map(row).collect(),
        next_chunk: next.map(|chunk| chunk.as_bytes().to_vec().into()).unwrap_or_default(),
        log_time_ms: confirmed.estimated_time().map_err(store_failed)?.unix_ms(),
        feed_position: query::feed_position(view).map_err(store_failed)?,
        layout_version: layouts.current().version(),
    })
}

/// Signs a release for the chunks that a node need not keep. The local state suffices, because the node needs releases
/// from a majority. Also returns whether the release lists any chunk.
pub(crate) fn release(
    view: &View,
    group: &Group,
    node: NodeId,
    message: &pb::ReleaseChunksRequest,
) -> Result<(pb::ReleaseChunksResponse, bool), Status> {
    if message.chunk_ids.len() > RELEASE_CHUNKS_MAX {
        return Err(invalid(Reason::TooManyChunks, "at most 4096 chunks are allowed per call"));
    }
    let requested = message.chunk_ids.iter().map(|id| ChunkId::try_from(id.as_ref()));
    let requested: Vec<ChunkId> =
        requested.collect::<Result<_, _>>().map_err(|_| chunk_invalid())?;
    if !requested.windows(2).all(|pair| pair[0] < pair[1]) {
        return Err(invalid(
            Reason::ChunkIdInvalid,
            "chunk IDs must be unique and in ascending order",
        ));
    }
    // Release nothing if the node has followed a diverged log, or this member is behind it.
    let chunks = match &message.mark {
        _ if is_purging_suspended(view).map_err(store_failed)? => Vec::new(),
        Some(mark) if compare(view, mark).map_err(tree_failed)? != Comparison::Same => Vec::new(),
        _ => query::releasable(view, &layouts(view)?, node, &requested).map_err(store_failed)?,
    };
    let time = query::log_time(view).map_err(store_failed)?;
    let has_chunks = !chunks.is_empty();
    let release = Release { member: group.me, node, time, chunks };
    let release = encode(&release);
    let signature = group.identity.sign(Domain::Release, &group.cluster(), &release);
    let signature = signature.as_bytes().to_vec().into();
    Ok((pb::ReleaseChunksResponse { release: release.into(), signature }, has_chunks))
}

fn limit(requested: u32) -> usize {
    let limit = if requested == 0 { ROWS_MAX } else { requested.min(ROWS_MAX) };
    usize::try_from(limit).unwrap_or(usize::MAX)
}

fn row(row: &ChunkRow) -> pb::FeedRow {
    pb::FeedRow { chunk_id: row.chunk.as_bytes().to_vec().into(), length: row.length }
}

fn chunk_invalid() -> Status {
    invalid(Reason::ChunkIdInvalid, "a chunk ID must be 32 bytes")
}
