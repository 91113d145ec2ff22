//! Servers waiting to be added to the cluster. The leader lists them in memory, and they repeat their announcement
//! every few seconds. Entries are unverified claims by certificate holders.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coffer_model::descriptor::Descriptor;
use coffer_model::id::{MemberId, NodeId};
use coffer_proto::{internal, v1 as pb};
use coffer_service::tls::process_id::ProcessId;
use parking_lot::{Mutex, MutexGuard};

use crate::cluster::group::{STORAGE_ROLE, member_of_process};

/// Three times the longest pause between two announcements.
const ENTRY_TTL: Duration = Duration::from_secs(45);
/// Bounds each list, because a holder of the join token can announce any number of servers.
const ENTRIES_MAX: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Waiting {
    nodes: List,
    members: List,
}

#[derive(Debug, Default)]
struct List(Mutex<BTreeMap<NodeId, (pb::WaitingNode, Instant)>>);

/// A valid announcement.
pub(crate) struct Announcement {
    id: NodeId,
    server: pb::WaitingNode,
    is_member: bool,
}

impl Announcement {
    pub(crate) fn of(request: &internal::AnnounceRequest) -> Option<Self> {
        let (id, mut server) = validate(request.node.as_ref().or(request.member.as_ref())?)?;
        let is_member = request.node.is_none();
        if is_member {
            server.id = MemberId::of_volume(id.as_bytes()).to_string();
        }
        Some(Self { id, server, is_member })
    }

    /// Whether the announced server is the holder of this certificate.
    pub(crate) fn is_of(&self, peer: &ProcessId) -> bool {
        if self.is_member {
            member_of_process(peer) == Some(MemberId::of_volume(self.id.as_bytes()))
        } else {
            (peer.role(), peer.id()) == (STORAGE_ROLE, self.id.as_bytes())
        }
    }
}

impl Waiting {
    /// Records an announcement. Returns `false` if the list is full.
    pub(crate) fn note(
        &self,
        Announcement { id, server, is_member }: Announcement,
        now: Instant,
    ) -> bool {
        if is_member { &self.members } else { &self.nodes }.note(id, server, now)
    }

    /// Waiting storage nodes that are not in the descriptor.
    pub(crate) fn nodes(&self, descriptor: &Descriptor, now: Instant) -> Vec<pb::WaitingNode> {
        self.nodes.list(|id| descriptor.node_key(id).is_none(), now)
    }

    /// Waiting metadata members that are not in the descriptor.
    pub(crate) fn members(&self, descriptor: &Descriptor, now: Instant) -> Vec<pb::WaitingNode> {
        self.members
            .list(|id| descriptor.member_key(MemberId::of_volume(id.as_bytes())).is_none(), now)
    }
}

/// Validates an announcement and converts it to its status form.
fn validate(node: &internal::WaitingNode) -> Option<(NodeId, pb::WaitingNode)> {
    let ((id, key), address, zone) =
        (coffer_join::identify(node)?, node.address.clone(), node.zone.clone());
    Some((id, pb::WaitingNode { id: id.to_string(), public_key: key.to_string(), address, zone }))
}

impl List {
    fn note(&self, id: NodeId, node: pb::WaitingNode, now: Instant) -> bool {
        let mut nodes = self.current(now);
        let has_capacity = nodes.len() < ENTRIES_MAX || nodes.contains_key(&id);
        if has_capacity {
            nodes.insert(id, (node, now));
        }
        has_capacity
    }

    fn list(&self, is_waiting: impl Fn(NodeId) -> bool, now: Instant) -> Vec<pb::WaitingNode> {
        let mut nodes = self.current(now);
        nodes.retain(|id, _| is_waiting(*id));
        nodes.values().map(|(node, _)| node.clone()).collect()
    }

    fn current(
        &self,
        now: Instant,
    ) -> MutexGuard<'_, BTreeMap<NodeId, (pb::WaitingNode, Instant)>> {
        let mut nodes = self.0.lock();
        nodes.retain(|_, (_, at)| now.saturating_duration_since(*at) < ENTRY_TTL);
        nodes
    }
}

#[cfg(test)]
mod tests {
    use coffer_join::token::JoinToken;
    use coffer_model::signing::Signer as _;

    use super::*;

    #[test]
    fn list_is_bounded_and_entries_expire() {
        let (waiting, start) = (List::default(), Instant::now());
        let note = |number: usize, at| {
            let id = NodeId::from_bytes((number as u128).to_le_bytes());
            waiting.note(id, pb::WaitingNode::default(), at)
        };
        assert!((0..ENTRIES_MAX).all(|number| note(number, start)));
        assert!(!note(ENTRIES_MAX, start));
        assert!(note(0, start + ENTRY_TTL / 2), "a listed node can repeat its announcement");
        assert!(note(ENTRIES_MAX, start + ENTRY_TTL));
        assert_eq!(waiting.current(start + ENTRY_TTL).len(), 2);
    }

    #[test]
    fn rejects_control_characters_and_invalid_keys() {
        let key = JoinToken::random().unwrap().public_key().as_bytes().to_vec().into();
        let (id, address) = (vec![1; 16].into(), "node:7422".to_owned());
        let good = internal::WaitingNode { id, key, address, zone: "Zürich 1".to_owned() };
        assert!(validate(&good).is_some());
        for bad in [
            internal::WaitingNode { id: vec![1; 15].into(), ..good.clone() },
            internal::WaitingNode { key: vec![0; 32].into(), ..good.clone() },
            internal::WaitingNode { address: "a".repeat(300), ..good.clone() },
            internal::WaitingNode { zone: "\u{1b}[2J".to_owned(), ..good.clone() },
        ] {
            assert!(validate(&bad).is_none(), "{bad:?}");
        }
    }
}
