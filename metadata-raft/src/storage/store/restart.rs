//! Converts a store into that of a single-member Raft group, for a recovery.

use std::collections::BTreeSet;
use std::path::Path;

use coffer_model::id::MemberId;
use openraft::CommittedLeaderId;
use rocksdb::WriteBatch;
use rocksdb::checkpoint::Checkpoint;

use super::{META, Meta, Store, StoreError, Sync, key};
use crate::storage::codec::{
    decode_log_id, decode_vote, encode_log_id, encode_membership, encode_vote,
};
use crate::storage::types::{LogId, Membership, StoredMembership, Vote};

impl Store {
    /// Writes `batch`, and with it makes `me` the only voter of a group with an empty log and a new term.
    pub(crate) fn restart_alone(
        &self,
        mut batch: WriteBatch,
        me: MemberId,
    ) -> Result<(), StoreError> {
        let applied = self.meta(Meta::Applied, decode_log_id)?.flatten().unwrap_or_default();
        let vote = self.meta(Meta::Vote, decode_vote)?.unwrap_or_default();
        let (term, me) = (applied.leader_id.term.max(vote.leader_id.term) + 1, me.as_u64());
        // No other member has this log ID, so any that joins later is sent a snapshot.
        let last = LogId::new(CommittedLeaderId::new(term, me), applied.index + 1);
        let alone = Membership::new(vec![BTreeSet::from([me])], ());
        for meta in [Meta::Applied, Meta::Committed, Meta::Purged] {
            self.put_meta(&mut batch, meta, &encode_log_id(Some(&last)));
        }
        self.put_meta(
            &mut batch,
            Meta::Membership,
            &encode_membership(&StoredMembership::new(Some(last), alone)),
        );
        self.put_meta(&mut batch, Meta::Vote, &encode_vote(&Vote::new(term, me)));
        self.remove_entries(&mut batch, 0, u64::MAX);
        for key in [key::CATCHING_UP, key::RESTORED] {
            batch.delete_cf(&self.family(META), key);
        }
        self.write(batch, Sync::Now)
    }

    /// Creates a RocksDB checkpoint in a new directory, using hard links where possible.
    pub(crate) fn copy_to(&self, path: &Path) -> Result<(), StoreError> {
        self.sync()?;
        let copied = Checkpoint::new(&self.db).and_then(|copy| copy.create_checkpoint(path));
        copied.map_err(|source| StoreError::Open { path: path.to_owned(), source })
    }
}
