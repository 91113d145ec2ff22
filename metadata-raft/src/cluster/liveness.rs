//! Since when this member has not heard from each process of the cluster, by its own monotonic clock. It is
//! what a member's signature under a replacement rests on (docs/formats/descriptor.md, "A replacement").
//!
//! Nothing here is asked of others or kept on a disk: a member counts from its own start at the earliest, and
//! from anew after it was itself stopped, for then it could not hear.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use coffer_model::descriptor::{Descriptor, Replaced};
use coffer_model::id::{MemberId, NodeId};
use coffer_proto::{internal, v1};
use parking_lot::Mutex;

use crate::cluster::clock::unix_ms;

/// A member that did not look for this long did not run.
const STOPPED_AFTER: Duration = Duration::from_secs(6);

/// A place in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Seat {
    /// A metadata member's.
    Member(MemberId),
    /// A storage node's.
    Node(NodeId),
}

impl Seat {
    /// The place of who is lost.
    pub(crate) const fn lost(replaced: &Replaced) -> Self {
        match replaced {
            Replaced::Member { lost, .. } => Self::Member(*lost),
            Replaced::Node { lost, .. } => Self::Node(*lost),
        }
    }
}

/// When each process was last heard from, and how it said it does. The descriptor bounds their number.
#[derive(Debug, Default)]
pub(crate) struct Heard(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last: HashMap<Seat, Instant>,
    processes: HashMap<Seat, v1::ProcessStatus>,
    looked: Option<Instant>,
}

impl Heard {
    /// Looks who belongs to the cluster: whoever is new counts as heard from now.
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

    /// Notes that a process was heard from.
    pub(crate) fn note(&self, seat: Seat, now: Instant) {
        if let Some(last) = self.0.lock().last.get_mut(&seat) {
            *last = (*last).max(now);
        }
    }

    /// Notes how a process does, by its own word just now.
    pub(crate) fn note_process(&self, seat: Seat, told: &internal::ProcessStatus) {
        self.0.lock().processes.insert(seat, process_status(told, unix_ms()));
    }

    /// How a process does, if it has said so to this member.
    pub(crate) fn process(&self, seat: Seat) -> Option<v1::ProcessStatus> {
        self.0.lock().processes.get(&seat).copied()
    }

    /// How long a process has been silent. Of who is not known, or if this member has not looked for too
    /// long to know, that is no time at all.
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

/// What a process said of itself, with its clock compared with this member's.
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

    /// Looks every second from `from` to `to`, as a member that runs does.
    fn run(heard: &Heard, start: Instant, from: u64, to: u64) {
        for second in from..=to {
            heard.look(&descriptor(), start + Duration::from_secs(second));
        }
    }

    /// Goal: silence is what this member has itself lived through. Method: a clock of the test's.
    #[test]
    fn silence_is_counted_from_the_start_and_from_the_last_word() {
        let (heard, start) = (Heard::default(), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        let silent = |seat, secs| heard.silent_for(seat, at(secs)).as_secs();
        assert_eq!(silent(NODE, 100), 0, "nobody has listened yet");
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
        // Before it looks again, and after.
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
