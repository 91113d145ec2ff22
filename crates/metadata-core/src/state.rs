//! Table schema: stored value types, key encodings and core versions.

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::access::AccessLeaf;
use coffer_model::bundle::Outcomes;
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{ChunkId, InodeId, NameTag, NodeId, PrincipalId, RequestId};
use coffer_model::layout::Layout;
use coffer_model::merkle::TreeHash;
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, Kind, LeafHash, Role, StagedKey};
use coffer_model::share::ShareProof;
use coffer_model::time::LogTime;

use crate::tables::{Table, TableError, Tables};

/// The latest version of the state machine that this software understands.
pub const CORE_VERSION_MAX: u32 = 12;
/// The core version of a new cluster. An op raises it once every member supports the next one. This value must never
/// change: a member that replays the log years later has to reach the same state.
pub const CORE_VERSION_FIRST: u32 = 2;
/// The core version that adds descriptor and layout changes, administrative orders, purging and encrypted sessions.
pub(crate) const CORE_VERSION_CHANGES: u32 = 2;
/// The core version that adds the automatic replacement of lost volumes.
pub const CORE_VERSION_REPLACEMENT: u32 = 3;
/// From this version, a chunk belongs to the first file that references it.
pub(crate) const CORE_VERSION_OWN_CHUNKS: u32 = 4;
/// From this version, every member can log in a user whose password has its own credential ID.
pub const CORE_VERSION_CREDENTIALS: u32 = 4;

/// The core version that adds the history of entries and attributes.
pub const CORE_VERSION_HISTORY: u32 = 5;
/// The core version that adds sharing and user suspension.
pub const CORE_VERSION_ACCESS: u32 = 6;
/// The core version that adds public shares and download counts.
pub const CORE_VERSION_PUBLIC: u32 = 7;
/// The core version that adds revocation without the share's key, and key rotation on demand. From it on, a user who is
/// added to another access list keeps their visible history.
pub const CORE_VERSION_REVOKE: u32 = 8;
/// The core version that adds retention rules and purge requests.
pub const CORE_VERSION_RETENTION: u32 = 9;
/// The core version that adds signed query responses. It changes no command.
pub const CORE_VERSION_SIGNED: u32 = 10;
/// From this version, a file's history survives saving by rename, and stays visible to users who keep access.
pub const CORE_VERSION_CONTINUITY: u32 = 11;
/// The core version that indexes sessions by user, withdraws the public grants of suspended users, and promises signed
/// inquiries.
pub const CORE_VERSION_SESSIONS: u32 = 12;

/// The position of an op in the log.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, BorshSerialize, BorshDeserialize,
)]
pub struct OpRef {
    /// The bundle's sequence in the log.
    pub sequence: u64,
    /// The op's index in the bundle.
    pub index: u16,
}

/// An op, and the log time at which it was applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Event {
    pub at: OpRef,
    pub time: LogTime,
}

/// A stored metadata value (leaf), with its payloads and the op that set it.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Row<L> {
    /// The op that set the leaf.
    pub at: OpRef,
    pub hash: LeafHash,
    pub leaf: L,
    /// The payload that the leaf references by hash; for a user, the keyring.
    pub payload: Vec<u8>,
    /// For a user, the login record. For an entry, its [`EntryHistory`]. For an access record, the member keys. For a
    /// version or attributes whose successor was pruned, when they were replaced ([`Event`]). Otherwise empty.
    pub second_payload: Vec<u8>,
    /// The log time of the op that set the leaf.
    pub time: LogTime,
}

impl<L> Row<L> {
    /// The op that set the leaf, and its log time.
    pub(crate) const fn event(&self) -> Event {
        Event { at: self.at, time: self.time }
    }
}

/// History metadata stored with an entry. Omitted when empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EntryHistory {
    /// The number of versions that earlier inodes had under this name.
    pub before: u64,
    /// The other end of the interval in which the name pointed to the inode: the start for a tombstone, or the end for
    /// a replaced live leaf.
    pub other_end: Option<IntervalBound>,
    /// The op that first linked the inode, if its key was rewrapped since. Only encoded when present.
    pub first: Option<IntervalBound>,
}

impl BorshSerialize for EntryHistory {
    fn serialize<W: std::io::Write>(&self, writer: &mut W) -> std::io::Result<()> {
        (self.before, &self.other_end).serialize(writer)?;
        self.first.as_ref().map_or(Ok(()), |first| first.serialize(writer))
    }
}

impl EntryHistory {
    fn decode(bytes: &[u8]) -> Result<Self, TableError> {
        let malformed = |error: std::io::Error| TableError(format!("a note of a name: {error}"));
        let mut rest = bytes;
        let (before, other_end) = BorshDeserialize::deserialize(&mut rest).map_err(malformed)?;
        let first = match rest {
            [] => None,
            rest => Some(borsh::from_slice(rest).map_err(malformed)?),
        };
        Ok(Self { before, other_end, first })
    }
}

/// The op at one end of the interval in which a name pointed to an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct IntervalBound {
    pub at: OpRef,
    pub time: LogTime,
    /// The hash of the entry leaf that the op set.
    pub hash: LeafHash,
    /// The inode's final version count; 1 for a directory.
    pub versions: u64,
}

impl Row<EntryLeaf> {
    pub fn note(&self) -> Result<EntryHistory, TableError> {
        if self.second_payload.is_empty() {
            return Ok(EntryHistory::default());
        }
        EntryHistory::decode(&self.second_payload)
    }

    pub(crate) fn with_history(mut self, history: &EntryHistory) -> Self {
        let is_empty = *history == EntryHistory::default();
        self.second_payload = if is_empty { Vec::new() } else { encode(history) };
        self
    }

    /// The op that unlinked the inode from this name; `None` while it is live.
    pub(crate) fn ended(&self) -> Result<Option<OpRef>, TableError> {
        if self.leaf.state != EntryState::Live {
            return Ok(Some(self.at));
        }
        Ok(self.note()?.other_end.map(|end| end.at))
    }

    /// The op that linked the inode under this name. For a tombstone from before core version 5, only the tombstone's
    /// own op is known.
    pub(crate) fn began(&self) -> Result<OpRef, TableError> {
        let EntryHistory { other_end, first, .. } = self.note()?;
        let beginning = first.or(other_end.filter(|_| self.leaf.state != EntryState::Live));
        Ok(beginning.map_or(self.at, |beginning| beginning.at))
    }
}

/// Server-side state of an inode, in addition to its signed leaves.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct InodeState {
    pub kind: Kind,
    /// The root of the home whose quota the inode counts against. Never changes.
    pub home: InodeId,
    /// The inode's current or last directory entry; `None` for a home's root.
    pub parent: Option<EntryKey>,
    /// Whether the `parent` entry is live.
    pub linked: bool,
    /// The number of live entries in a directory.
    pub children: u64,
    /// Whether this is the root of a vault.
    pub vault: bool,
}

/// An inode that awaits purging: it was unlinked, or was never created and only has partial versions.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct PendingPurge {
    /// When the inode was unlinked, or when its last partial version was staged.
    pub since: LogTime,
    /// Set once the purge has begun: the chunk row at which to resume, empty at the start. From then on, the inode
    /// cannot be restored.
    pub purge: Option<Vec<u8>>,
}

impl PendingPurge {
    /// The key in [`Table::Deleted`]. Purges in progress sort first, whatever the retention period.
    pub fn deleted_key(&self, inode: &InodeId) -> Vec<u8> {
        let since = if self.purge.is_some() { LogTime::ZERO } else { self.since };
        [since.unix_ms().to_be_bytes().as_slice(), inode.as_bytes()].concat()
    }
}

/// A summary of a shared vault's access record, small enough for every op in the vault to read.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct VaultState {
    /// The hash of the vault's access record.
    pub record: LeafHash,
    /// The owner of the home.
    pub owner: PrincipalId,
    /// The generation of the root key.
    pub epoch: u32,
    /// The parent vault, and the epoch of its key that wraps this vault's key.
    pub parent: Option<(InodeId, u32)>,
    /// Whether the vault does not inherit its ancestors' access lists.
    pub restricted: bool,
    /// The earliest expiry among the members who have the root key.
    pub next_until: Option<LogTime>,
    /// The log sequence at which the set of access lists that the vault inherits last changed. Older content may have
    /// been written by members of another vault.
    pub since: u64,
    /// The log entry since which the vault has inherited its ancestors' access lists. Inherited access does not show
    /// history removed or replaced earlier.
    pub inherits_since: u64,
    /// The groups on the vault's access list.
    pub groups: Vec<ListedGroup>,
    /// The members who have rotated their keys.
    pub renewed: Vec<PrincipalId>,
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ListedGroup {
    pub principal: PrincipalId,
    /// The group's home, whose access record lists its members.
    pub home: InodeId,
    /// The generation of the group key to which the vault's root key is encrypted.
    pub epoch: u32,
    pub role: Role,
    /// When the grant expires.
    pub until: Option<LogTime>,
}

/// A vault's access record, with its member and key lists.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct AccessRecord {
    pub vault: InodeId,
    /// The record; its payload is the list of members, its second payload that of their keys.
    pub row: Row<AccessLeaf>,
    /// The op that superseded the record.
    pub replaced: Option<OpRef>,
}

/// One member's grant in a vault's access record.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct AccessRow {
    pub role: Role,
    /// When the grant expires.
    pub until: Option<LogTime>,
    /// The op that granted access.
    pub since: OpRef,
    /// The log time at which access was granted.
    pub time: LogTime,
}

/// The history of an item that stays visible after it was moved or its restriction changed.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Continuity {
    /// The log sequence of the move or restriction change.
    pub at: u64,
    /// The users who had access both before and after the change, sorted, each with the log sequence from which they
    /// could see the history.
    pub readers: Vec<(PrincipalId, u64)>,
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct StoredKey {
    /// The generation of the newer key that encrypts this one.
    pub sealed_under: u32,
    pub sealed: Vec<u8>,
}

/// A user's suspension state and session cut-off.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Suspension {
    pub is_suspended: bool,
    /// Sessions opened before this log entry are invalid.
    pub at: u64,
}

/// Storage used by a home, an inode or the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct Usage {
    /// Bytes of encrypted chunks, manifest pages and payloads, over all versions.
    pub bytes: u64,
    /// Inodes, deleted ones included.
    pub inodes: u64,
    /// The number of chunk references.
    pub rows: u64,
}

/// A logged op with its Merkle inclusion proof.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct LoggedOp {
    /// The op's signed encoding.
    pub op: Vec<u8>,
    /// The Merkle path to the root in the bundle's header.
    pub path: Vec<TreeHash>,
}

/// The stored result of a request, which makes retries idempotent.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct StoredResult {
    pub outcomes: Outcomes,
    /// The log size after the request.
    pub revision: u64,
}

/// The most previous layouts that can await retirement.
pub const PREVIOUS_LAYOUTS_MAX: usize = 8;

/// The current layout and the previous ones that are not yet retired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layouts {
    /// The signed encodings of the layouts, newest first.
    pub signed: Vec<Vec<u8>>,
    /// The decoded layouts, in the same order. Never empty.
    pub layouts: Vec<Layout>,
    /// The feed position at which the current layout was activated.
    pub since: u64,
}

impl Layouts {
    /// Returns `None` before bootstrap.
    pub fn load(tables: &impl Tables) -> Result<Option<Self>, TableError> {
        let Some(current) = tables.get(Table::Meta, meta::LAYOUT)? else { return Ok(None) };
        let previous: Vec<Vec<u8>> =
            load(tables, Table::Meta, meta::PREVIOUS_LAYOUTS)?.unwrap_or_default();
        let mut signed = vec![current];
        signed.extend(previous);
        let read = |signed: &Vec<u8>| {
            Layout::decode_trusted(signed).map_err(|error| TableError(error.to_string()))
        };
        let layouts = signed.iter().map(read).collect::<Result<_, _>>()?;
        let since = load(tables, Table::Meta, meta::LAYOUT_SINCE)?.unwrap_or(0);
        Ok(Some(Self { signed, layouts, since }))
    }

    pub fn current(&self) -> &Layout {
        &self.layouts[0]
    }

    /// The previous layouts that are not yet retired, newest first.
    pub fn previous(&self) -> &[Layout] {
        &self.layouts[1..]
    }

    /// The feed position up to which `node` has confirmed that it holds the chunks that the current layout assigns to
    /// it.
    pub fn proven(&self, tables: &impl Tables, node: NodeId) -> Result<Option<u64>, TableError> {
        let proof: Option<ShareProof> = load(tables, Table::Proofs, node.as_bytes())?;
        let current_proof = proof.filter(|proof| proof.layout == self.current().version());
        Ok(current_proof.map(|proof| proof.position))
    }
}

/// Keys of [`Table::Meta`].
pub mod meta {
    pub const CLUSTER: &[u8] = b"cluster";
    /// Encoding of the first signed descriptor.
    pub const DESCRIPTOR: &[u8] = b"descriptor";
    /// The current descriptor's number; absent for the first.
    pub const DESCRIPTOR_NUMBER: &[u8] = b"descriptor_number";
    /// The current signed layout.
    pub const LAYOUT: &[u8] = b"layout";
    /// The previous signed layouts that are not yet retired, newest first; absent if there are none.
    pub const PREVIOUS_LAYOUTS: &[u8] = b"former_layouts";
    /// The feed position at which the current layout was activated; absent for the first.
    pub const LAYOUT_SINCE: &[u8] = b"layout_since";
    pub const TIME: &[u8] = b"time";
    /// The frontier of the log's Merkle tree. Its size is the next sequence.
    pub const FRONTIER: &[u8] = b"frontier";
    /// The last assigned feed position. It never decreases, so positions are never reused.
    pub const FEED: &[u8] = b"feed";
    /// The total usage of all homes.
    pub const TOTAL: &[u8] = b"total";
    /// The number of the last administrative order; absent if there is none.
    pub const ORDER_NUMBER: &[u8] = b"order_number";
    /// The retention period in ms; absent for the default.
    pub const RETENTION: &[u8] = b"retention";
    /// How long purge requests and rule changes wait before they take effect, in ms; absent for the default.
    pub const PURGE_HOLD: &[u8] = b"purge_hold";
    /// The optional retention rule for directories without their own; absent if administrators never set one.
    pub const DEFAULT_RULE: &[u8] = b"default_rule";
    /// The log time until which no retention rule removes anything, because the clock has jumped or the default rule has changed.
    pub const RULES_PAUSED: &[u8] = b"rules_paused";
    /// The default quota in bytes; absent if unlimited.
    pub const QUOTA: &[u8] = b"quota";
    /// The number of unlinked inodes that have not been purged.
    pub const DELETED: &[u8] = b"deleted";
    pub const CORE_VERSION: &[u8] = b"core_version";
    /// Progress of the history migration for core version 5: the table and key of the last migrated row.
    pub const MIGRATION_CURSOR: &[u8] = b"taken_over";
    /// The earliest readable revision; absent until the history migration has finished.
    pub const HISTORY_SINCE: &[u8] = b"history_since";
    /// The latest recovery; absent if there was none.
    pub const RECOVERY: &[u8] = b"recovery";
}

/// The key in [`Table::InodeUsage`]: inode ‖ home.
pub fn inode_usage_key(inode: &InodeId, home: &InodeId) -> Vec<u8> {
    [inode.as_bytes().as_slice(), home.as_bytes()].concat()
}

/// The key in [`Table::Entries`] and [`Table::Removed`]: directory ‖ name tag.
pub fn entry_key(key: &EntryKey) -> Vec<u8> {
    [key.directory.as_bytes().as_slice(), key.tag.as_bytes()].concat()
}

/// The reserved tag of an inode's previous attributes in [`Table::Former`]. No name has it.
pub const ATTRS_TAG: NameTag = NameTag::from_bytes([0; 32]);

/// The key in [`Table::Former`]: directory ‖ name tag ‖ linking op, inverted so that the newest sorts first.
pub fn former_key(key: &EntryKey, began: OpRef) -> Vec<u8> {
    let (sequence, index) = (!began.sequence, !began.index);
    [entry_key(key).as_slice(), &sequence.to_be_bytes(), &index.to_be_bytes()].concat()
}

/// The key of previous attributes in [`Table::Former`]: inode ‖ [`ATTRS_TAG`] ‖ the op that set them, inverted.
pub fn previous_attrs_key(inode: &InodeId, began: OpRef) -> Vec<u8> {
    former_key(&EntryKey { directory: *inode, tag: ATTRS_TAG }, began)
}

/// The key in [`Table::Access`]: principal ‖ vault.
pub fn access_key(principal: &PrincipalId, vault: &InodeId) -> Vec<u8> {
    [principal.as_bytes().as_slice(), vault.as_bytes()].concat()
}

/// inode ‖ 0: the key of a [`Continuity`] in [`Table::Adopted`].
pub fn continuity_key(inode: &InodeId) -> Vec<u8> {
    [inode.as_bytes().as_slice(), &[0]].concat()
}

/// The key in [`Table::Renewals`]: principal ‖ key rotation number.
pub fn renewal_key(principal: &PrincipalId, number: u32) -> Vec<u8> {
    [principal.as_bytes().as_slice(), &number.to_be_bytes()].concat()
}

/// How long a loss of access is remembered. No ticket or listing is valid for longer.
pub const LOSS_RETENTION_MS: u64 = 15 * 60 * 1000;

/// The key in [`Table::Losses`]: principal ‖ log time, inverted so that the latest sorts first.
pub fn loss_key(principal: &PrincipalId, from: LogTime) -> Vec<u8> {
    [principal.as_bytes().as_slice(), &(!from.unix_ms()).to_be_bytes()].concat()
}

/// The key in [`Table::Downloads`]: inode ‖ principal.
pub fn download_key(inode: &InodeId, principal: &PrincipalId) -> Vec<u8> {
    [inode.as_bytes().as_slice(), principal.as_bytes()].concat()
}

/// The key in [`Table::FormerKeys`]: inode ‖ 0 ‖ key generation.
pub fn previous_key_key(inode: &InodeId, generation: u32) -> Vec<u8> {
    [inode.as_bytes().as_slice(), &[0], &generation.to_be_bytes()].concat()
}

/// The key in [`Table::TrashByHome`]: home ‖ log time ‖ inode. The time is inverted, so the latest removal sorts first.
pub fn trash_by_home_key(home: &InodeId, since: LogTime, inode: &InodeId) -> Vec<u8> {
    let time = (!since.unix_ms()).to_be_bytes();
    [home.as_bytes().as_slice(), &time, inode.as_bytes()].concat()
}

/// The key in [`Table::LeftNames`]: inode ‖ linking op ‖ name. The name is needed because an inode renamed before core
/// version 5 has two names with the same linking op.
pub fn previous_name_key(inode: &InodeId, began: OpRef, name: &EntryKey) -> Vec<u8> {
    [inode.as_bytes().as_slice(), &op_key(began), &entry_key(name)].concat()
}

/// Parses a [`previous_name_key`] into its linking op and name.
pub(crate) fn parse_previous_name_key(key: &[u8]) -> Result<(OpRef, EntryKey), TableError> {
    let parts = key.get(16..).and_then(|rest| rest.split_first_chunk::<8>());
    let parts = parts.and_then(|(sequence, rest)| {
        let (index, rest) = rest.split_first_chunk::<2>()?;
        let (directory, tag) = rest.split_first_chunk::<16>()?;
        let at =
            OpRef { sequence: u64::from_be_bytes(*sequence), index: u16::from_be_bytes(*index) };
        let tag = NameTag::try_from(tag).ok()?;
        Some((at, EntryKey { directory: InodeId::from_bytes(*directory), tag }))
    });
    parts.ok_or_else(|| TableError("a name that was left has 74 bytes".to_owned()))
}

/// The key in [`Table::Trash`]: directory ‖ inode.
pub fn trash_key(directory: &InodeId, inode: &InodeId) -> Vec<u8> {
    [directory.as_bytes().as_slice(), inode.as_bytes()].concat()
}

/// The key in [`Table::Versions`]: inode ‖ version.
pub fn version_key(inode: &InodeId, version: u64) -> Vec<u8> {
    [inode.as_bytes().as_slice(), &version.to_be_bytes()].concat()
}

/// The key in [`Table::Staged`]: inode ‖ write ID.
pub fn staged_key(key: &StagedKey) -> Vec<u8> {
    [key.inode.as_bytes().as_slice(), key.write.as_bytes()].concat()
}

/// The key in [`Table::Pages`]: inode ‖ page hash.
pub fn page_key(inode: &InodeId, page: &coffer_model::hash::Hash) -> Vec<u8> {
    [inode.as_bytes().as_slice(), page.as_bytes()].concat()
}

/// The key in [`Table::Rows`]: chunk ID ‖ feed position.
pub fn row_key(chunk: &ChunkId, position: u64) -> Vec<u8> {
    [chunk.as_bytes().as_slice(), &position.to_be_bytes()].concat()
}

/// The key in [`Table::LogOps`]: log sequence ‖ op index.
pub fn op_key(at: OpRef) -> Vec<u8> {
    [at.sequence.to_be_bytes().as_slice(), &at.index.to_be_bytes()].concat()
}

/// The key in [`Table::Repeats`]: principal ‖ request ID.
pub fn stored_result_key(principal: &PrincipalId, request: &RequestId) -> Vec<u8> {
    [principal.as_bytes().as_slice(), request.as_bytes()].concat()
}

/// The smallest key that is larger than every key starting with `prefix`.
pub fn after_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![u8::MAX; prefix.len() + 64]
}

/// Reads and decodes a value. A decoding failure means that the store is corrupt, which is fatal to the replica.
pub fn load<V: BorshDeserialize>(
    tables: &impl Tables,
    table: Table,
    key: &[u8],
) -> Result<Option<V>, TableError> {
    let Some(bytes) = tables.get(table, key)? else { return Ok(None) };
    parse(table, &bytes).map(Some)
}

pub fn parse<V: BorshDeserialize>(table: Table, bytes: &[u8]) -> Result<V, TableError> {
    decode(table.name(), bytes).map_err(|error| TableError(error.to_string()))
}
