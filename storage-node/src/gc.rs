//! Garbage collection: deletes surplus chunks once a majority of members has released them.
//!
//! The node asks about surplus chunks whose last receipt has expired. Each member returns its own signed release
//! (docs/formats/layout.md). A chunk released by a majority of the current members is deleted if the log time that a
//! majority has reached is past all its receipts **at the moment of deletion**. The store's writer checks that, so no
//! put or renewal can intervene.
//!
//! Nothing is deleted while the members' log differs from the one that the node has followed (`history.rs`).
//!
//! An unreferenced chunk is kept for `keep_purged`, because a backup may still refer to it ([`GracePeriod`]).
//!
//! [`released_by_majority`] is the pure quorum rule.

use std::time::Duration;

use bytes::Bytes;
use coffer_model::chunk::ShardKey;
use coffer_model::descriptor::Member;
use coffer_model::encoding::decode;
use coffer_model::id::{ChunkId, ClusterId, NodeId};
use coffer_model::share::{RELEASE_CHUNKS_MAX, Release};
use coffer_model::signing::{Domain, Signature};
use coffer_model::time::LogTime;
use coffer_proto::internal as wire;
use tokio::time::Instant;
use tonic::Status;

use crate::clock::{LogClock, now_unix_ms};
use crate::cluster::{Cluster, View};
use crate::disk::Disk;
use crate::history::History;
use crate::members::Members;
use crate::store::{Store, StoreError};

/// Polling intervals to wait after a step that deleted nothing or finished the surplus list. Members usually withhold a
/// release until other nodes have verified their own copies.
const IDLE_POLLS: u32 = 10;

/// Free space in per mille above which surplus chunks get the full grace period, and below which they get none.
const GRACE_FREE_PER_MILLE: (u128, u128) = (200, 50);

/// The current grace period for surplus chunks.
pub(crate) struct GracePeriod {
    view: View,
    node: NodeId,
    ms: u64,
}

impl GracePeriod {
    pub(crate) fn now<D: Disk>(
        keep_purged: Duration,
        cluster: &Cluster,
        node: NodeId,
        store: &Store<D>,
    ) -> Self {
        let ms = if keep_purged.is_zero() {
            0
        } else {
            scaled_grace_period_ms(keep_purged, store.totals().bytes, store.capacity_bytes())
        };
        Self { view: cluster.view(), node, ms }
    }

    /// The grace period of `chunk` in ms. Chunks that have moved to other nodes get none.
    pub(crate) fn ms_of(&self, chunk: &ChunkId) -> u64 {
        if self.ms > 0 && self.view.assigns(self.node, chunk) { self.ms } else { 0 }
    }
}

/// The grace period in ms. It shrinks with the free space, so that deletion always relieves a full disk.
fn scaled_grace_period_ms(grace_period: Duration, used_bytes: u64, capacity_bytes: u64) -> u64 {
    let (full_grace_per_mille, no_grace_per_mille) = GRACE_FREE_PER_MILLE;
    let free = u128::from(capacity_bytes.saturating_sub(used_bytes)) * 1000
        / u128::from(capacity_bytes.max(1));
    let ms = grace_period.as_millis()
        * (free.clamp(no_grace_per_mille, full_grace_per_mille) - no_grace_per_mille)
        / (full_grace_per_mille - no_grace_per_mille);
    u64::try_from(ms).unwrap_or(u64::MAX)
}

pub(crate) struct GarbageCollector {
    poll_every: Duration,
    keep_purged: Duration,
    /// Cursor in the surplus list.
    after: Option<ChunkId>,
    next: Instant,
}

impl GarbageCollector {
    pub(crate) fn new(poll_every: Duration, keep_purged: Duration) -> Self {
        Self { poll_every, keep_purged, after: None, next: Instant::now() }
    }

    /// Requests releases for a batch of surplus chunks and deletes the released ones. Returns whether more work is
    /// ready.
    pub(crate) async fn step<D: Disk>(
        &mut self,
        cluster: &Cluster,
        node: NodeId,
        store: &Store<D>,
        clock: &LogClock,
        members: &Members,
        history: &History,
    ) -> Result<bool, StoreError> {
        let is_due = Instant::now() >= self.next && history.may_delete();
        let Some(now) = clock.now().filter(|_| is_due) else {
            return Ok(false);
        };
        let listed = store.index().surplus(self.after.as_ref(), RELEASE_CHUNKS_MAX)?;
        self.after = listed.get(RELEASE_CHUNKS_MAX - 1).copied();
        let (grace_period, mut candidates) =
            (GracePeriod::now(self.keep_purged, cluster, node, store), Vec::new());
        for chunk in listed {
            let location = store.index().location(&ShardKey::replica(chunk))?;
            // The absolute difference keeps a timestamp from a fast clock from pinning a chunk.
            let surplus_ms =
                store.index().surplus_since(&chunk)?.unwrap_or(0).abs_diff(now_unix_ms());
            if location.is_some_and(|location| location.keep_until < now)
                && surplus_ms >= grace_period.ms_of(&chunk)
            {
                candidates.push(chunk);
            }
        }
        let mut deleted = 0;
        if !candidates.is_empty() && store.poison().is_none() {
            let descriptor = cluster.view().descriptor;
            // Each member checks that its log contains this entry, so one that was just rolled back releases nothing.
            let mark = history.mark();
            let request = wire::ReleaseChunksRequest {
                node_id: Bytes::copy_from_slice(node.as_bytes()),
                chunk_ids: candidates
                    .iter()
                    .map(|id| Bytes::copy_from_slice(id.as_bytes()))
                    .collect(),
                mark,
            };
            let mut releases = Vec::new();
            for member in &descriptor.members {
                match request_release(members, cluster.id(), node, member, &request).await {
                    Ok(release) => releases.push(release),
                    Err(error) => {
                        tracing::debug!(
                            member = %member.id,
                            error = error.message(),
                            "cannot get a chunk release from a member"
                        );
                    }
                }
            }
            let released = released_by_majority(descriptor.members.len(), &releases, &candidates);
            // A majority under an older descriptor does not count.
            let is_current = cluster.view().descriptor.number == descriptor.number;
            if !released.is_empty() && is_current && history.may_delete() {
                deleted = store.delete(released).await?;
                tracing::debug!(chunks = deleted, "surplus chunks deleted");
            }
        }
        // Chunks in their grace period must not delay the chunks after them.
        let is_skipping = candidates.is_empty() && self.after.is_some();
        if !is_skipping && (deleted == 0 || self.after.is_none()) {
            self.next = Instant::now() + self.poll_every * IDLE_POLLS;
        }
        Ok(deleted > 0)
    }
}

async fn request_release(
    members: &Members,
    cluster: &ClusterId,
    node: NodeId,
    member: &Member,
    request: &wire::ReleaseChunksRequest,
) -> Result<Release, Status> {
    let call = members.ask_one(&member.address, |mut member| {
        let request = request.clone();
        async move { Ok(member.release_chunks(request).await?.into_inner()) }
    });
    let response = call.await?;
    let release = verify_release(&response, cluster, node, member);
    if release.is_none() {
        tracing::warn!(member = %member.id, "a member sent a chunk release that failed verification");
    }
    release.ok_or_else(|| Status::internal("the chunk release failed verification"))
}

/// Returns the release if it is well-formed, signed by `member` and addressed to `node`.
fn verify_release(
    response: &wire::ReleaseChunksResponse,
    cluster: &ClusterId,
    node: NodeId,
    member: &Member,
) -> Option<Release> {
    let signature = Signature::from_bytes(response.signature.as_ref().try_into().ok()?);
    member.key.verify(Domain::Release, cluster, &response.release, &signature).ok()?;
    let release: Release = decode("release", &response.release).ok()?;
    let is_sorted = release.chunks.is_sorted_by(|before, after| before < after);
    let is_valid = (release.member, release.node) == (member.id, node)
        && is_sorted
        && release.chunks.len() <= RELEASE_CHUNKS_MAX;
    is_valid.then_some(release)
}

/// The chunks in `candidates` that a majority released, each with the latest log time that a majority has reached.
fn released_by_majority(
    members: usize,
    releases: &[Release],
    candidates: &[ChunkId],
) -> Vec<(ChunkId, LogTime)> {
    let mut released = Vec::new();
    for chunk in candidates {
        let names = |release: &&Release| release.chunks.binary_search(chunk).is_ok();
        let mut times: Vec<_> = releases.iter().filter(names).map(|it| it.time).collect();
        times.sort_unstable_by(|earlier, later| later.cmp(earlier));
        released.extend(times.get(members / 2).map(|time| (*chunk, *time)));
    }
    released
}

#[cfg(test)]
mod tests;
