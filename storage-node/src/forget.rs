//! Forgetting: what nothing needs here any more is given up, and only if the members say so.
//!
//! The node asks about surplus chunks whose last receipt has run out. Each member answers for itself
//! with a signed release (docs/formats/layout.md). A chunk that more than half of the members of the
//! descriptor in force release is forgotten, if the time that a majority has reached lies behind every
//! receipt given for it **at the moment of forgetting**: the store looks at that itself, so that no put
//! and no renewal comes in between.
//!
//! While the members have another log than the one that the node has followed, nothing is forgotten (`history.rs`).
//!
//! A chunk that no file refers to is kept for `keep_purged`, because a backup may still refer to it ([`Keep`]).
//!
//! [`agreed`] decides, from values; the rest carries it out.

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

/// How many looks to wait after one that brought nothing, and after all that is surplus was gone
/// through. What is not released now mostly waits for others to prove their share.
const LOOKS_AFTER_NOTHING: u32 = 10;

/// Surplus chunks are kept for the whole time above this much free space, and not at all below the second, in per mille.
const KEEP_FREE: (u128, u128) = (200, 50);

/// How long surplus chunks are kept at the moment.
pub(crate) struct Keep {
    view: View,
    node: NodeId,
    ms: u64,
}

impl Keep {
    pub(crate) fn now<D: Disk>(
        keep_purged: Duration,
        cluster: &Cluster,
        node: NodeId,
        store: &Store<D>,
    ) -> Self {
        let ms = if keep_purged.is_zero() {
            0
        } else {
            shortened(keep_purged, store.totals().bytes, store.capacity_bytes())
        };
        Self { view: cluster.view(), node, ms }
    }

    /// A chunk that has moved to other nodes is not kept.
    pub(crate) fn ms_of(&self, chunk: &ChunkId) -> u64 {
        if self.ms > 0 && self.view.gives(self.node, chunk) { self.ms } else { 0 }
    }
}

/// The time in ms shrinks with the free space, so that deleting always leads out of a full disk.
fn shortened(keep: Duration, used_bytes: u64, capacity_bytes: u64) -> u64 {
    let (whole, none) = KEEP_FREE;
    let free = u128::from(capacity_bytes.saturating_sub(used_bytes)) * 1000
        / u128::from(capacity_bytes.max(1));
    let ms = keep.as_millis() * (free.clamp(none, whole) - none) / (whole - none);
    u64::try_from(ms).unwrap_or(u64::MAX)
}

/// Where forgetting stands.
pub(crate) struct Forgetter {
    look_every: Duration,
    keep_purged: Duration,
    /// The last chunk that was asked about.
    after: Option<ChunkId>,
    next: Instant,
}

impl Forgetter {
    pub(crate) fn new(look_every: Duration, keep_purged: Duration) -> Self {
        Self { look_every, keep_purged, after: None, next: Instant::now() }
    }

    /// Asks about some of what is surplus, and forgets what the members release. Says whether there is
    /// more to do at once.
    pub(crate) async fn step<D: Disk>(
        &mut self,
        cluster: &Cluster,
        node: NodeId,
        store: &Store<D>,
        clock: &LogClock,
        members: &Members,
        history: &History,
    ) -> Result<bool, StoreError> {
        let is_time = Instant::now() >= self.next && history.may_forget();
        let Some(now) = clock.now().filter(|_| is_time) else {
            return Ok(false);
        };
        let listed = store.index().surplus(self.after.as_ref(), RELEASE_CHUNKS_MAX)?;
        self.after = listed.get(RELEASE_CHUNKS_MAX - 1).copied();
        let (keep, mut asked) = (Keep::now(self.keep_purged, cluster, node, store), Vec::new());
        for chunk in listed {
            let location = store.index().location(&ShardKey::replica(chunk))?;
            // A time from a clock that was far ahead must not keep a chunk until then.
            let surplus_ms =
                store.index().surplus_since(&chunk)?.unwrap_or(0).abs_diff(now_unix_ms());
            if location.is_some_and(|location| location.keep_until < now)
                && surplus_ms >= keep.ms_of(&chunk)
            {
                asked.push(chunk);
            }
        }
        let mut forgotten = 0;
        if !asked.is_empty() && store.poison().is_none() {
            let descriptor = cluster.view().descriptor;
            // Each member looks whether its log has this entry: one that was set back a moment ago releases nothing.
            let mark = history.mark();
            let request = wire::ReleaseChunksRequest {
                node_id: Bytes::copy_from_slice(node.as_bytes()),
                chunk_ids: asked.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect(),
                mark,
            };
            let mut releases = Vec::new();
            for member in &descriptor.members {
                match release_of(members, cluster.id(), node, member, &request).await {
                    Ok(release) => releases.push(release),
                    Err(error) => {
                        tracing::debug!(
                            member = %member.id,
                            error = error.message(),
                            "a member gave no release"
                        );
                    }
                }
            }
            let agreed = agreed(descriptor.members.len(), &releases, &asked);
            // Those of another descriptor's members are no majority of this one's.
            let is_current = cluster.view().descriptor.number == descriptor.number;
            if !agreed.is_empty() && is_current && history.may_forget() {
                forgotten = store.forget(agreed).await?;
                tracing::debug!(chunks = forgotten, "chunks were forgotten");
            }
        }
        // Chunks that are still kept do not hold up those behind them.
        let is_skipping = asked.is_empty() && self.after.is_some();
        if !is_skipping && (forgotten == 0 || self.after.is_none()) {
            self.next = Instant::now() + self.look_every * LOOKS_AFTER_NOTHING;
        }
        Ok(forgotten > 0)
    }
}

async fn release_of(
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
    let answer = call.await?;
    let release = checked(&answer, cluster, node, member);
    if release.is_none() {
        tracing::warn!(member = %member.id, "a member sent a chunk release that failed verification");
    }
    release.ok_or_else(|| Status::internal("the chunk release failed verification"))
}

/// The release, if it is this member's, for this node, and as it should be.
fn checked(
    answer: &wire::ReleaseChunksResponse,
    cluster: &ClusterId,
    node: NodeId,
    member: &Member,
) -> Option<Release> {
    let signature = Signature::from_bytes(answer.signature.as_ref().try_into().ok()?);
    member.key.verify(Domain::Release, cluster, &answer.release, &signature).ok()?;
    let release: Release = decode("release", &answer.release).ok()?;
    let ascends = release.chunks.is_sorted_by(|before, after| before < after);
    let is_good = (release.member, release.node) == (member.id, node)
        && ascends
        && release.chunks.len() <= RELEASE_CHUNKS_MAX;
    is_good.then_some(release)
}

/// What more than half of the members release, of what they were asked about, each with the latest
/// log time that more than half have reached.
fn agreed(members: usize, releases: &[Release], asked: &[ChunkId]) -> Vec<(ChunkId, LogTime)> {
    let mut agreed = Vec::new();
    for chunk in asked {
        let names = |release: &&Release| release.chunks.binary_search(chunk).is_ok();
        let mut times: Vec<_> = releases.iter().filter(names).map(|it| it.time).collect();
        times.sort_unstable_by(|earlier, later| later.cmp(earlier));
        agreed.extend(times.get(members / 2).map(|time| (*chunk, *time)));
    }
    agreed
}

#[cfg(test)]
mod tests;
