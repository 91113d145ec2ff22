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
const STOPPED_AFTER: Duration = Duration::from_secs(6);

/// Identifies a metadata member or storage node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Seat {
    Member(MemberId),
    Node(NodeId),
}

impl Seat {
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
pub(crate) struct Heard(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last: HashMap<Seat, Instant>,
    processes: HashMap<Seat, v1::ProcessStatus>,
    looked: Option<Instant>,
}

impl Heard {
    /// Syncs the tracked servers with the descriptor. New servers count as seen at `now`.
    pub(crate) fn look(&self, descriptor: &Descriptor, now: Instant) {
        let mut state = self.0.lock();
        let members = descriptor.members.iter().map(|member| Seat::Member(member.id));
        let seats: Vec<Seat> =
            members.chain(descriptor.nodes.iter().map(|node| Seat::Node(node.id))).collect();
        let ran =
            state.looked.is_none_or(|looked| now.saturating_duration_since(looked) < STOPPED_AFTER);
        if !ran {
            tracing::warn!("this member was paused; resetting its failure detection timers");
            state.last.clear();
        }
        state.looked = Some(now);
        state.last.retain(|seat, _| seats.contains(seat));
        state.processes.retain(|seat, _| seats.contains(seat));
        for seat in seats {
            state.last.entry(seat).or_insert(now);
        }
    }

    /// Records contact with a server.
    pub(crate) fn note(&self, seat: Seat, now: Instant) {
        if let Some(last) = self.0.lock().last.get_mut(&seat) {
            *last = (*last).max(now);
        }
    }

    /// Records the status that a server has just reported.
    pub(crate) fn note_process(&self, seat: Seat, told: &internal::ProcessStatus) {
        self.0.lock().processes.insert(seat, process_status(told, unix_ms()));
    }

    /// The last status that a server reported to this member.
    pub(crate) fn process(&self, seat: Seat) -> Option<v1::ProcessStatus> {
        self.0.lock().processes.get(&seat).copied()
    }

    /// Time since the last contact with a server. Zero if the server is unknown or this member was paused.
    pub(crate) fn silent_for(&self, seat: Seat, now: Instant) -> Duration {
        let state = self.0.lock();
        let ran = state
            .looked
            .is_some_and(|looked| now.saturating_duration_since(looked) < STOPPED_AFTER);
        match state.last.get(&seat) {
            Some(last) if ran => now.saturating_duration_since(*last),
            _ => Duration::ZERO,
        }
    }
}

/// Converts a reported status, computing its clock offset from this member.
pub(crate) fn process_status(told: &internal::ProcessStatus, now_ms: u64) -> v1::ProcessStatus {
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    v1::ProcessStatus {
        certificate_expiry_ms: told.certificate_expiry_ms,
        certificate_start_ms: told.certificate_start_ms,
        volume_size_bytes: told.volume_size_bytes,
        volume_free_bytes: told.volume_free_bytes,
        clock_offset_ms: match told.clock_ms {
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

    const MEMBER: Seat = Seat::Member(MemberId::from_u64(1));
    const NODE: Seat = Seat::Node(NodeId::from_bytes([2; 16]));

    fn descriptor() -> Descriptor {
        let key = PublicKey::from_bytes([0; 32]);
        Descriptor {
            suite: 1,
            number: 0,
            former: None,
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
    fn run(heard: &Heard, start: Instant, from: u64, to: u64) {
        for second in from..=to {
            heard.look(&descriptor(), start + Duration::from_secs(second));
        }
    }

    #[test]
    fn silence_is_counted_from_the_start_and_from_the_last_word() {
        let (heard, start) = (Heard::default(), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        let silent = |seat, secs| heard.silent_for(seat, at(secs)).as_secs();
        assert_eq!(silent(NODE, 100), 0, "no refresh has run yet");
        run(&heard, start, 100, 130);
        assert_eq!((silent(NODE, 130), silent(MEMBER, 130)), (30, 30));
        heard.note(NODE, at(125));
        heard.note(NODE, at(110));
        assert_eq!((silent(NODE, 130), silent(MEMBER, 130)), (5, 30));
        let stranger = Seat::Node(NodeId::from_bytes([9; 16]));
        heard.note(stranger, at(101));
        assert_eq!(silent(stranger, 130), 0);
    }

    #[test]
    fn who_was_stopped_has_heard_nobody_and_begins_anew() {
        let (heard, start) = (Heard::default(), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        run(&heard, start, 0, 60);
        assert_eq!(heard.silent_for(NODE, at(60)).as_secs(), 60);
        // Before and after the next refresh.
        assert_eq!(heard.silent_for(NODE, at(600)).as_secs(), 0);
        run(&heard, start, 600, 610);
        assert_eq!(heard.silent_for(NODE, at(610)).as_secs(), 10);
    }

    #[test]
    fn who_comes_later_counts_from_then_and_who_goes_is_forgotten() {
        let (heard, start) = (Heard::default(), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        let without = Descriptor { nodes: Vec::new(), ..descriptor() };
        for second in 0..=50 {
            heard.look(&without, at(second));
        }
        run(&heard, start, 51, 54);
        assert_eq!(heard.silent_for(NODE, at(54)).as_secs(), 3);
        heard.look(&without, at(55));
        assert_eq!(heard.silent_for(NODE, at(55)).as_secs(), 0);
    }
}
