//! Failure detection: when this member last heard from each server, by its monotonic clock. A member co-signs a
//! replacement only on this evidence (docs/formats/descriptor.md, "A replacement").
//!
//! The state is local and in memory. Timers start when the member starts, and are reset after it was paused, because it
//! could not receive heartbeats then.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use coffer_model::descriptor::{Descriptor, Replaced};
use coffer_model::id::{MemberId, NodeId};
use coffer_proto::{internal, v1};
use parking_lot::Mutex;

use crate::cluster::clock::unix_ms;

/// A gap this long between refreshes means that this member was paused.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum ServerId {
    Member(MemberId),
    Node(NodeId),
}

impl ServerId {
    /// The server that is being replaced.
    pub(crate) const fn lost(replaced: &Replaced) -> Self {
        match replaced {
            Replaced::Member { lost, .. } => Self::Member(*lost),
            Replaced::Node { lost, .. } => Self::Node(*lost),
        }
    }
}

/// Last contact and reported status of each server. Bounded by the descriptor.
#[derive(Debug, Default)]
pub(crate) struct Liveness(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last: HashMap<ServerId, Instant>,
    processes: HashMap<ServerId, v1::ProcessStatus>,
    refreshed_at: Option<Instant>,
}

impl Liveness {
    /// Syncs the tracked servers with the descriptor. New servers count as seen at `now`.
    pub(crate) fn look(&self, descriptor: &Descriptor, now: Instant) {
        let mut state = self.0.lock();
        let members = descriptor.members.iter().map(|member| ServerId::Member(member.id));
        let servers: Vec<ServerId> =
            members.chain(descriptor.nodes.iter().map(|node| ServerId::Node(node.id))).collect();
        let was_running = state.refreshed_at.is_none_or(|refreshed_at| {
            now.saturating_duration_since(refreshed_at) < PAUSE_THRESHOLD
        });
        if !was_running {
            tracing::warn!("this member was paused; resetting its failure detection timers");
            state.last.clear();
        }
        state.refreshed_at = Some(now);
        state.last.retain(|server, _| servers.contains(server));
        state.processes.retain(|server, _| servers.contains(server));
        for server in servers {
            state.last.entry(server).or_insert(now);
        }
    }

    /// Records contact with a server.
    pub(crate) fn note(&self, server: ServerId, now: Instant) {
        if let Some(last) = self.0.lock().last.get_mut(&server) {
            *last = (*last).max(now);
        }
    }

    /// Records the status that a server has just reported.
    pub(crate) fn note_process(&self, server: ServerId, reported: &internal::ProcessStatus) {
        self.0.lock().processes.insert(server, process_status(reported, unix_ms()));
    }

    /// The last status that a server reported to this member.
    pub(crate) fn process(&self, server: ServerId) -> Option<v1::ProcessStatus> {
        self.0.lock().processes.get(&server).copied()
    }

    /// Time since the last contact with a server. Zero if the server is unknown or this member was paused.
    pub(crate) fn unreachable_for(&self, server: ServerId, now: Instant) -> Duration {
        let state = self.0.lock();
        let was_running = state.refreshed_at.is_some_and(|refreshed_at| {
            now.saturating_duration_since(refreshed_at) < PAUSE_THRESHOLD
        });
        match state.last.get(&server) {
            Some(last) if was_running => now.saturating_duration_since(*last),
            _ => Duration::ZERO,
        }
    }
}

/// Converts a reported status, computing its clock offset from this member.
pub(crate) fn process_status(reported: &internal::ProcessStatus, now_ms: u64) -> v1::ProcessStatus {
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    v1::ProcessStatus {
        certificate_expiry_ms: reported.certificate_expiry_ms,
        certificate_start_ms: reported.certificate_start_ms,
        volume_size_bytes: reported.volume_size_bytes,
        volume_free_bytes: reported.volume_free_bytes,
        clock_offset_ms: match reported.clock_ms {
            0 => 0,
            clock_ms => signed(clock_ms) - signed(now_ms),
        },
    }
}

#[cfg(test)]
mod tests {
    use coffer_model::descriptor::{Member, StorageNode};
    use coffer_model::signing::PublicKey;

    use super::*;

    const MEMBER: ServerId = ServerId::Member(MemberId::from_u64(1));
    const NODE: ServerId = ServerId::Node(NodeId::from_bytes([2; 16]));

    fn descriptor() -> Descriptor {
        let key = PublicKey::from_bytes([0; 32]);
        Descriptor {
            suite: 1,
            number: 0,
            previous: None,
            nonce: [0; 16],
            authority: Vec::new(),
            administrators: Vec::new(),
            quorum: 1,
            members: vec![Member { id: MemberId::from_u64(1), key, address: "a:1".to_owned() }],
            nodes: vec![StorageNode {
                id: NodeId::from_bytes([2; 16]),
                key,
                zone: String::new(),
                weight: 1,
            }],
            cosigners: Vec::new(),
            replacement: None,
            open_registration: true,
        }
    }

    /// Refreshes every second from `from` to `to`, like a running member.
    fn run(liveness: &Liveness, start: Instant, from: u64, to: u64) {
        for second in from..=to {
            liveness.look(&descriptor(), start + Duration::from_secs(second));
        }
    }

    #[test]
    fn downtime_counts_from_startup_or_last_contact() {
        let (liveness, start) = (Liveness::default(), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        let downtime = |server, secs| liveness.unreachable_for(server, at(secs)).as_secs();
        assert_eq!(downtime(NODE, 100), 0, "no refresh has run yet");
        run(&liveness, start, 100, 130);
        assert_eq!((downtime(NODE, 130), downtime(MEMBER, 130)), (30, 30));
        liveness.note(NODE, at(125));
        liveness.note(NODE, at(110));
        assert_eq!((downtime(NODE, 130), downtime(MEMBER, 130)), (5, 30));
        let unknown = ServerId::Node(NodeId::from_bytes([9; 16]));
        liveness.note(unknown, at(101));
        assert_eq!(downtime(unknown, 130), 0);
    }

    #[test]
    fn pause_resets_timers() {
        let (liveness, start) = (Liveness::default(), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        run(&liveness, start, 0, 60);
        assert_eq!(liveness.unreachable_for(NODE, at(60)).as_secs(), 60);
        // The timer restarts, whether or not a refresh has run since the pause.
        assert_eq!(liveness.unreachable_for(NODE, at(600)).as_secs(), 0);
        run(&liveness, start, 600, 610);
        assert_eq!(liveness.unreachable_for(NODE, at(610)).as_secs(), 10);
    }

    #[test]
    fn timers_follow_descriptor_changes() {
        let (liveness, start) = (Liveness::default(), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        let without = Descriptor { nodes: Vec::new(), ..descriptor() };
        for second in 0..=50 {
            liveness.look(&without, at(second));
        }
        run(&liveness, start, 51, 54);
        assert_eq!(liveness.unreachable_for(NODE, at(54)).as_secs(), 3);
        liveness.look(&without, at(55));
        assert_eq!(liveness.unreachable_for(NODE, at(55)).as_secs(), 0);
    }
}
