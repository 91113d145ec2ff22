//! What this user has verified of a cluster's log: the latest head that two members agree on, and the heads and writes that
//! still await a second member. Several processes share the file, and merge their changes when they save.
//!
//! ```text
//! log = borsh { format: u8 = 1, confirmed: Option<signed statement>, pending: Vec<claim>, pending_since_ms: u64, dropped: u64 }
//! ```

use std::collections::BTreeSet;
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::answer::SignedStatement;
use coffer_model::check::{Claim, Subject};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_service::files::{PRIVATE_FILE, write_atomically};

use crate::local::state_dir::read_if_exists;
use crate::local::watermarks::damaged;
use crate::types::error::ClientError;

pub(crate) const FILE: &str = "log";
const FORMAT: u8 = 1;
/// Limit on unconfirmed claims (about 1 MiB). Beyond it, the oldest are dropped and counted.
const PENDING_MAX: usize = 4096;

/// Identifies a claim: its request, and which part of the statement it is about.
pub(crate) type ClaimId = (Hash, u8);

pub(crate) fn id_of(claim: &Claim) -> ClaimId {
    let part = match claim.subject {
        Subject::Head => 0,
        Subject::Write => 1,
        Subject::Read { .. } => 2,
    };
    (claim.signed.request, part)
}

#[derive(Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct KnownLog {
    pub(crate) confirmed: Option<SignedStatement>,
    /// Log heads and writes that await confirmation by a second member, oldest first.
    pub(crate) pending: Vec<Claim>,
    /// When a pending claim was last confirmed, or the first was added, in ms since the Unix epoch.
    pub(crate) pending_since_ms: u64,
    /// Writes that were never checked, because too many were pending.
    pub(crate) dropped: u64,
}

impl KnownLog {
    pub(crate) fn read(path: &Path) -> Result<Self, ClientError> {
        match read_if_exists(path)?.map(|bytes| decode("known log", &bytes)) {
            None => Ok(Self::default()),
            Some(Ok((FORMAT, log))) => Ok(log),
            Some(Ok(_)) => Err(damaged(path, "written by a different version of Coffer")),
            Some(Err(error)) => Err(damaged(path, error)),
        }
    }

    pub(crate) fn write(&self, path: &Path) -> Result<(), ClientError> {
        write_atomically(path, &encode(&(FORMAT, self)), PRIVATE_FILE)
            .map_err(|error| ClientError::local("write", path, error))
    }

    /// The state that survives a cluster recovery which keeps the first `common` log entries. Pending claims are
    /// dropped, because members cannot confirm them afterwards.
    pub(crate) fn until(self, common: u64) -> Self {
        Self {
            confirmed: self.confirmed.filter(|signed| signed.head.size <= common),
            ..Self::default()
        }
    }

    pub(crate) fn ids(&self) -> BTreeSet<ClaimId> {
        self.pending.iter().map(id_of).collect()
    }

    /// The statement with the longest log, confirmed or not.
    pub(crate) fn latest(&self) -> Option<&SignedStatement> {
        let heads = self.pending.iter().filter(|claim| claim.subject == Subject::Head);
        heads.map(|claim| &claim.signed).chain(&self.confirmed).max_by_key(|it| it.head.size)
    }

    pub(crate) fn confirm(&mut self, signed: &SignedStatement) {
        if self.confirmed.as_ref().is_none_or(|known| known.head.size < signed.head.size) {
            self.confirmed = Some(signed.clone());
        }
    }

    pub(crate) fn push(&mut self, claim: Claim, now_ms: u64) {
        if self.pending.is_empty() {
            self.pending_since_ms = now_ms;
        }
        self.pending.push(claim);
        self.enforce_limit();
    }

    fn enforce_limit(&mut self) {
        while self.pending.len() > PENDING_MAX {
            let write = self.pending.iter().position(|claim| claim.subject == Subject::Write);
            self.pending.remove(write.unwrap_or(0));
            self.dropped += 1;
        }
    }

    /// Merges the claims that other processes have added or resolved. `before` is the set that the file held when it
    /// was last read.
    pub(crate) fn merge(&mut self, stored: &Self, before: &BTreeSet<ClaimId>) {
        let (stored_ids, own_ids) = (stored.ids(), self.ids());
        self.pending
            .retain(|claim| stored_ids.contains(&id_of(claim)) || !before.contains(&id_of(claim)));
        let is_new =
            |claim: &&Claim| !before.contains(&id_of(claim)) && !own_ids.contains(&id_of(claim));
        let added: Vec<Claim> = stored.pending.iter().filter(is_new).cloned().collect();
        if self.pending.is_empty() {
            self.pending_since_ms = stored.pending_since_ms;
        }
        self.pending.splice(..0, added);
        self.dropped = self.dropped.max(stored.dropped);
        stored.confirmed.iter().for_each(|confirmed| self.confirm(confirmed));
        self.enforce_limit();
    }
}
