//! The storage abstraction: ordered key-value tables, backed by RocksDB in production and a `BTreeMap` in tests. The
//! state is never loaded into memory in full.

use std::collections::BTreeMap;

/// The tables. The numbers are part of the on-disk format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
#[repr(u8)]
pub enum Table {
    /// Singleton values, keyed by the constants in [`crate::state::meta`].
    Meta = 0,
    /// inode → [`crate::state::InodeState`].
    Inodes = 1,
    /// directory ‖ name tag → directory entry, with its encrypted name.
    Entries = 2,
    /// directory ‖ inode → the last entry of a replaced inode. Only written before core version 5.
    Trash = 3,
    /// inode → the file's current version.
    Heads = 4,
    /// inode ‖ version (big-endian) → a previous version of the file.
    Versions = 5,
    /// inode → its current attributes.
    Attrs = 6,
    /// inode → the original access list of a home whose root was never shared.
    Vaults = 7,
    /// hash of a vault's current access list leaf → the vault's root inode.
    VaultHashes = 8,
    /// user name → user record.
    Users = 9,
    /// principal → user or group name.
    Principals = 10,
    /// certificate hash → session record.
    Sessions = 11,
    /// inode ‖ write ID → a partly uploaded version.
    Staged = 12,
    /// inode ‖ page hash → manifest page.
    Pages = 13,
    /// chunk ‖ position (big-endian) → committed chunk reference. A chunk ID starts with its partition, so a partition
    /// is one key range.
    Rows = 14,
    /// position (big-endian) → committed chunk reference, in commit order.
    Feed = 15,
    /// sequence (big-endian) → log entry.
    Log = 16,
    /// sequence ‖ op index (big-endian) → the encoded op and its Merkle path.
    LogOps = 17,
    /// principal ‖ request → the request's result, for idempotent retries.
    Repeats = 18,
    /// not-after (big-endian) ‖ principal ‖ request → nothing: the expiry index of [`Table::Repeats`].
    RepeatsByTime = 19,
    /// home → usage.
    Usage = 20,
    /// storage node → its last report.
    Nodes = 21,
    /// certificate hash → the session's encrypted keys.
    SealedSessions = 22,
    /// number (big-endian) → a signed descriptor after the first.
    Descriptors = 23,
    /// storage node → its latest signed statement that it holds all its assigned chunks.
    Proofs = 24,
    /// home → its individual quota in bytes.
    Quotas = 25,
    /// invite → expiry time.
    Invites = 26,
    /// log time (big-endian) ‖ inode → nothing: the purge queue.
    Deleted = 27,
    /// inode ‖ home → usage that the inode has charged to the home.
    InodeUsage = 28,
    /// inode → [`crate::state::PendingPurge`].
    PendingPurge = 29,
    /// directory ‖ tag → tombstone of an unused name. Before core version 5, tombstones are in [`Table::Entries`].
    Removed = 30,
    /// [`crate::state::former_key`] → row of a superseded entry or attributes.
    Former = 31,
    /// home ‖ unlink time, inverted ‖ inode → the op that gave the inode its last name ([`crate::state::OpRef`]).
    TrashByHome = 32,
    /// inode ‖ linking op ‖ name → nothing: the index of the inode's previous names.
    LeftNames = 33,
    /// vault → [`crate::state::VaultState`], once it is shared.
    SharedVaults = 34,
    /// access leaf hash → [`crate::state::AccessRecord`]. Nothing is ever removed here.
    AccessRecords = 35,
    /// principal ‖ vault → [`crate::state::AccessRow`]: the index of access list members.
    Access = 36,
    /// inode ‖ 0 ‖ generation (big-endian) → [`crate::state::StoredKey`]: a previous key of the inode.
    FormerKeys = 37,
    /// inode → number of live restricted vaults at or below it; absent if zero.
    Restricted = 38,
    /// principal → [`crate::state::Suspension`]. Longer keys are the index of [`crate::sessions`].
    Suspended = 39,
    /// inode → the log sequence at which it was moved in from another vault; inode ‖ 0 → [`crate::state::Continuity`].
    Adopted = 40,
    /// group name → group record.
    Groups = 41,
    /// principal ‖ log time, inverted → nothing: the times at which the principal loses access to something.
    Losses = 42,
    /// principal ‖ number (big-endian) → row of the user record that rotated the user's keys, without its payloads.
    Renewals = 43,
    /// inode ‖ principal → nothing: a user who has downloaded a published item; inode → the number of such users.
    Downloads = 44,
    /// Purge requests and retention rules; see [`crate::retention`] for the keys.
    Rules = 45,
    /// inode → the state of its garbage collection; inode ‖ kind ‖ hash → nothing: a page or chunk found reachable.
    Collections = 46,
}

impl Table {
    /// All tables, in the order of their numbers.
    pub const ALL: [Self; 47] = [
        Self::Meta,
        Self::Inodes,
        Self::Entries,
        Self::Trash,
        Self::Heads,
        Self::Versions,
        Self::Attrs,
        Self::Vaults,
        Self::VaultHashes,
        Self::Users,
        Self::Principals,
        Self::Sessions,
        Self::Staged,
        Self::Pages,
        Self::Rows,
        Self::Feed,
        Self::Log,
        Self::LogOps,
        Self::Repeats,
        Self::RepeatsByTime,
        Self::Usage,
        Self::Nodes,
        Self::SealedSessions,
        Self::Descriptors,
        Self::Proofs,
        Self::Quotas,
        Self::Invites,
        Self::Deleted,
        Self::InodeUsage,
        Self::PendingPurge,
        Self::Removed,
        Self::Former,
        Self::TrashByHome,
        Self::LeftNames,
        Self::SharedVaults,
        Self::AccessRecords,
        Self::Access,
        Self::FormerKeys,
        Self::Restricted,
        Self::Suspended,
        Self::Adopted,
        Self::Groups,
        Self::Losses,
        Self::Renewals,
        Self::Downloads,
        Self::Rules,
        Self::Collections,
    ];

    /// The table's name on disk.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Inodes => "inodes",
            Self::Entries => "entries",
            Self::Trash => "trash",
            Self::Heads => "heads",
            Self::Versions => "versions",
            Self::Attrs => "attrs",
            Self::Vaults => "vaults",
            Self::VaultHashes => "vault_hashes",
            Self::Users => "users",
            Self::Principals => "principals",
            Self::Sessions => "sessions",
            Self::Staged => "staged",
            Self::Pages => "pages",
            Self::Rows => "rows",
            Self::Feed => "feed",
            Self::Log => "log",
            Self::LogOps => "log_ops",
            Self::Repeats => "repeats",
            Self::RepeatsByTime => "repeats_by_time",
            Self::Usage => "usage",
            Self::Nodes => "nodes",
            Self::SealedSessions => "sealed_sessions",
            Self::Descriptors => "descriptors",
            Self::Proofs => "proofs",
            Self::Quotas => "quotas",
            Self::Invites => "invites",
            Self::Deleted => "deleted",
            Self::InodeUsage => "inode_usage",
            Self::PendingPurge => "gone",
            Self::Removed => "removed",
            Self::Former => "former",
            Self::TrashByHome => "trash_by_home",
            Self::LeftNames => "left_names",
            Self::SharedVaults => "shared_vaults",
            Self::AccessRecords => "access_records",
            Self::Access => "access",
            Self::FormerKeys => "former_keys",
            Self::Restricted => "restricted",
            Self::Suspended => "suspended",
            Self::Adopted => "adopted",
            Self::Groups => "groups",
            Self::Losses => "losses",
            Self::Renewals => "renewals",
            Self::Downloads => "downloads",
            Self::Rules => "rules",
            Self::Collections => "collections",
        }
    }
}

/// The store could not be read. This is fatal to the replica.
#[derive(Debug, thiserror::Error)]
#[error("the metadata store failed: {0}")]
pub struct TableError(pub String);

/// Keys and values, ascending by key.
pub type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Read access to a consistent view of the tables: a snapshot, or a database without concurrent writers.
pub trait Tables {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, TableError>;

    /// Keys and values from `from` (inclusive) to `to` (exclusive), ascending, at most `limit`.
    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, TableError>;
}

impl<T: Tables + ?Sized> Tables for &T {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        (**self).get(table, key)
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, TableError> {
        (**self).scan(table, from, to, limit)
    }
}

/// Pending changes: (table, key) → value, or `None` for a deletion.
pub type Changes = BTreeMap<(Table, Vec<u8>), Option<Vec<u8>>>;

/// Uncommitted changes layered over other tables. Dropping the overlay discards them.
#[derive(Debug)]
pub struct Overlay<T> {
    base: T,
    changes: Changes,
}

impl<T: Tables> Overlay<T> {
    pub fn new(base: T) -> Self {
        Self { base, changes: Changes::new() }
    }

    pub fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
        self.changes.insert((table, key.to_vec()), Some(value));
    }

    pub fn delete(&mut self, table: Table, key: &[u8]) {
        self.changes.insert((table, key.to_vec()), None);
    }

    pub fn into_changes(self) -> Changes {
        self.changes
    }

    /// Merges the changes of a nested overlay.
    pub fn merge(&mut self, changes: Changes) {
        self.changes.extend(changes);
    }
}

impl<T: Tables> Tables for Overlay<T> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        match self.changes.get(&(table, key.to_vec())) {
            Some(value) => Ok(value.clone()),
            None => self.base.get(table, key),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, TableError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let changed: Vec<_> =
            self.changes.range((table, from.to_vec())..(table, to.to_vec())).collect();
        // Each deletion can hide one underlying row.
        let mut rows: BTreeMap<Vec<u8>, Vec<u8>> = self
            .base
            .scan(table, from, to, limit.saturating_add(changed.len()))?
            .into_iter()
            .collect();
        for ((_, key), value) in changed {
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows.into_iter().take(limit).collect())
    }
}

/// Tables in memory, for tests and simulations.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct MemoryTables(BTreeMap<(Table, Vec<u8>), Vec<u8>>);

impl MemoryTables {
    pub fn write(&mut self, changes: Changes) {
        for (key, value) in changes {
            match value {
                Some(value) => self.0.insert(key, value),
                None => self.0.remove(&key),
            };
        }
    }

    /// Every row, in order.
    pub fn rows(&self) -> impl Iterator<Item = (Table, &[u8], &[u8])> {
        self.0.iter().map(|((table, key), value)| (*table, key.as_slice(), value.as_slice()))
    }
}

impl Tables for MemoryTables {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        Ok(self.0.get(&(table, key.to_vec())).cloned())
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, TableError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let range = self.0.range((table, from.to_vec())..(table, to.to_vec()));
        Ok(range.take(limit).map(|((_, key), value)| (key.clone(), value.clone())).collect())
    }
}
