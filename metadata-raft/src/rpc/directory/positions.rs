//! Signs the revision of each response, so that clients can record how far the log has advanced.

use std::sync::Arc;

use bytes::Bytes;
use coffer_model::encoding::encode;
use coffer_model::position::Position;
use parking_lot::Mutex;

use crate::cluster::group::Group;

/// Signs revisions, caching the latest signature.
pub(crate) struct Positions {
    group: Arc<Group>,
    latest: Mutex<(u64, Bytes)>,
}

impl Positions {
    pub(crate) fn new(group: Arc<Group>) -> Self {
        Self { group, latest: Mutex::default() }
    }

    /// The encoded, signed position of a revision.
    pub(crate) fn of(&self, revision: u64) -> Bytes {
        let latest = || self.latest.lock();
        let (known, position) = latest().clone();
        if known == revision && !position.is_empty() {
            return position;
        }
        let Group { me, identity, .. } = &*self.group;
        let position = Position::sign(&self.group.cluster(), *me, revision, identity.as_ref());
        let position = Bytes::from(encode(&position));
        *latest() = (revision, position.clone());
        position
    }
}
