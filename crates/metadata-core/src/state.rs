//! The values in the tables, and how keys are built.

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
pub const CORE_VERSION_MAX: u32 = 11;
/// The version a new cluster begins with. A later one comes into force by an op, once every member
/// understands it. It never changes: a member that applies the first entry of a log years later has to come
/// to the state that those came to who applied it first.
pub const CORE_VERSION_FIRST: u32 = 2;
/// The version that brought the changes of descriptor and layout, orders, purge and sealed sessions.
pub(crate) const CORE_VERSION_CHANGES: u32 = 2;
/// The version that brought the replacement of a lost volume by the standing policy.
pub const CORE_VERSION_REPLACEMENT: u32 = 3;
/// The version from which a chunk belongs to the file that named it first.
pub(crate) const CORE_VERSION_OWN_CHUNKS: u32 = 4;
/// The version from which every member can log in a user whose password has a credential id of its own.
pub const CORE_VERSION_CREDENTIALS: u32 = 4;

/// The version from which whatever a name or attributes have held is kept.
pub const CORE_VERSION_HISTORY: u32 = 5;
/// The version from which vaults can be shared, and users suspended.
pub const CORE_VERSION_ACCESS: u32 = 6;
/// The version from which something can be shared with everybody, and downloads of it are counted.
pub const CORE_VERSION_PUBLIC: u32 = 7;
/// The version from which members can be revoked without a key, any key can be rotated on demand, and a user keeps the history
/// they could see when they are put on another list.
pub const CORE_VERSION_REVOKE: u32 = 8;
/// The version from which owners can set retention rules and request purges.
pub const CORE_VERSION_RETENTION: u32 = 9;
/// The version from which members sign their answers. It changes no command.
pub const CORE_VERSION_SIGNED: u32 = 10;
/// The version from which a file's history outlasts saving by rename, and stays visible to users who keep access.
pub const CORE_VERSION_CONTINUITY: u32 = 11;

/// Which op set a leaf.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, BorshSerialize, BorshDeserialize,
)]
pub struct OpRef {
    /// The bundle's sequence in the log.
    pub sequence: u64,
    /// Which op of the bundle.
    pub index: u16,
}

/// An op, and the log time at which it was applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Event {
    /// The op.
    pub at: OpRef,
    /// The log time.
    pub time: LogTime,
}

/// A leaf as it is stored.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Row<L> {
    /// The op that set it.
    pub at: OpRef,
    /// Its hash.
    pub hash: LeafHash,
    /// The leaf.
    pub leaf: L,
    /// The detached payload it names; of a user, the keyring.
    pub payload: Vec<u8>,
    /// Of a user the login record; of a name its [`NameNote`]; of a version or attributes whose successor was pruned, when
    /// they were replaced ([`Event`]); else empty.
    pub second_payload: Vec<u8>,
    /// Log time when it was set.
    pub time: LogTime,
}

impl<L> Row<L> {
    /// When it was set.
    pub(crate) const fn event(&self) -> Event {
        Event { at: self.at, time: self.time }
    }
}

/// What is known of a name beyond its leaf. An empty one is not written.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NameNote {
    /// How many versions the name had counted before it got this inode.
    pub before: u64,
    /// The other end of the time for which the name held the inode: of a tombstone the beginning, of a live leaf that was
    /// replaced the end.
    pub other_end: Option<OtherEnd>,
    /// The op by which the name got the inode, where its key was sealed anew since. Written only if there is one.
    pub first: Option<OtherEnd>,
}

impl BorshSerialize for NameNote {
    fn serialize<W: std::io::Write>(&self, writer: &mut W) -> std::io::Result<()> {
        (self.before, &self.other_end).serialize(writer)?;
        self.first.as_ref().map_or(Ok(()), |first| first.serialize(writer))
    }
}

impl NameNote {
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

/// The op at one end of the time for which a name held an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct OtherEnd {
    /// The op.
    pub at: OpRef,
    /// Log time when it was applied.
    pub time: LogTime,
    /// The leaf it gave to the name.
    pub hash: LeafHash,
    /// How many versions the inode had in the end; a directory counts as one.
    pub versions: u64,
}

impl Row<EntryLeaf> {
    /// What is known beyond the leaf.
    pub fn note(&self) -> Result<NameNote, TableError> {
        if self.second_payload.is_empty() {
            return Ok(NameNote::default());
        }
        NameNote::decode(&self.second_payload)
    }

    /// The same row with another note.
    pub(crate) fn with_note(mut self, note: &NameNote) -> Self {
        let is_empty = *note == NameNote::default();
        self.second_payload = if is_empty { Vec::new() } else { encode(note) };
        self
    }

    /// The op that took the inode away from the name; none while it has it.
    pub(crate) fn ended(&self) -> Result<Option<OpRef>, TableError> {
        if self.leaf.state != EntryState::Live {
            return Ok(Some(self.at));
        }
        Ok(self.note()?.other_end.map(|end| end.at))
    }

    /// The op by which the name got the inode. Of a tombstone from before core version 5 nothing is known but its own op.
    pub(crate) fn began(&self) -> Result<OpRef, TableError> {
        let NameNote { other_end, first, .. } = self.note()?;
        let beginning = first.or(other_end.filter(|_| self.leaf.state != EntryState::Live));
        Ok(beginning.map_or(self.at, |beginning| beginning.at))
    }
}

/// What the server knows about an inode beyond its leaves.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct InodeState {
    /// What it is.
    pub kind: Kind,
    /// The root of the home it is charged to; never changes.
    pub home: InodeId,
    /// The entry that points at it, or last did; none for a home's root.
    pub parent: Option<EntryKey>,
    /// Whether that entry is live.
    pub linked: bool,
    /// How many live entries it has.
    pub children: u64,
    /// Whether a vault is carved here.
    pub vault: bool,
}

/// An inode that waits for its purge: it has lost its name, or it was never created and only partial versions were
/// staged for it.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct PendingPurge {
    /// Log time when it lost its name, or when the last part was staged.
    pub since: LogTime,
    /// Present once the purge has begun: the chunk row to go on at, empty for the first. From then on
    /// nothing brings the inode back.
    pub purge: Option<Vec<u8>>,
}

impl PendingPurge {
    /// Where it stands in [`Table::Deleted`]: what has begun comes first, whatever retention becomes.
    pub fn deleted_key(&self, inode: &InodeId) -> Vec<u8> {
        let since = if self.purge.is_some() { LogTime::ZERO } else { self.since };
        [since.unix_ms().to_be_bytes().as_slice(), inode.as_bytes()].concat()
    }
}

/// What is looked at with each change in a vault that is shared.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct VaultState {
    /// Its access record.
    pub record: LeafHash,
    /// Whom the home belongs to.
    pub owner: PrincipalId,
    /// The generation of the root key.
    pub epoch: u32,
    /// The vault above, with the epoch whose key opens this one.
    pub parent: Option<(InodeId, u32)>,
    /// Whether the lists of the vaults above do not count here.
    pub restricted: bool,
    /// When the next member loses access who has the root key.
    pub next_until: Option<LogTime>,
    /// The log entry since which the lists that count here are what the record says: what is older may have been written by
    /// members of another vault.
    pub since: u64,
    /// The log entry since which the lists of the vaults above count here: whoever has access by them sees nothing older that
    /// was removed or replaced.
    pub inherits_since: u64,
    /// The groups on its list.
    pub groups: Vec<ListedGroup>,
    /// Those on its list who have renewed their keys.
    pub renewed: Vec<PrincipalId>,
}

/// A group on the access list of a vault.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ListedGroup {
    /// Which one.
    pub principal: PrincipalId,
    /// Its home, whose access record lists who is in the group.
    pub home: InodeId,
    /// The generation of the group's key that the root key of the vault is sealed to.
    pub epoch: u32,
    /// What the group may do.
    pub role: Role,
    /// Until when.
    pub until: Option<LogTime>,
}

/// An access record with its lists.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct AccessRecord {
    /// The vault.
    pub vault: InodeId,
    /// The record; its payload is the list of members, its second payload that of their keys.
    pub row: Row<AccessLeaf>,
    /// The op that put another one in its place.
    pub replaced: Option<OpRef>,
}

/// What the access record of a vault says about one member.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct AccessRow {
    /// What the member may do.
    pub role: Role,
    /// Until when.
    pub until: Option<LogTime>,
    /// The op by which they got access.
    pub since: OpRef,
    /// Log time when it was applied.
    pub time: LogTime,
}

/// The history of an item that stays visible after it was moved or its restriction changed.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Continuity {
    /// The log sequence of the change.
    pub at: u64,
    /// The users who had access before and after it, ascending, with the log sequence from which each saw the history.
    pub readers: Vec<(PrincipalId, u64)>,
}

/// A former key of a file or directory, as it is kept.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct KeptKey {
    /// The generation of the key it is sealed under.
    pub sealed_under: u32,
    /// The sealed key.
    pub sealed: Vec<u8>,
}

/// That a user was suspended.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Suspension {
    /// Whether it lasts.
    pub is_suspended: bool,
    /// No session counts that was opened before this log entry.
    pub at: u64,
}

/// What a home has used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct Usage {
    /// Sealed chunk bytes, page bytes and payload bytes, all versions.
    pub bytes: u64,
    /// Inodes, deleted ones included.
    pub inodes: u64,
    /// Chunk rows.
    pub rows: u64,
}

/// An op in the log, with its path to the root its bundle's header names.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct LoggedOp {
    /// The op bytes.
    pub op: Vec<u8>,
    /// The path.
    pub path: Vec<TreeHash>,
}

/// What became of a request.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Repeat {
    /// The outcomes.
    pub outcomes: Outcomes,
    /// The revision after it.
    pub revision: u64,
}

/// The most layouts before the one in force that can wait to be retired.
pub const FORMER_LAYOUTS_MAX: usize = 8;

/// The layouts by which nodes hold chunks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layouts {
    /// As they were proposed: the one in force, then the former ones, newest first.
    pub signed: Vec<Vec<u8>>,
    /// The same, read; never empty.
    pub layouts: Vec<Layout>,
    /// The last feed position given when the first of them came into force.
    pub since: u64,
}

impl Layouts {
    /// Reads them, once there is a cluster.
    pub fn load(tables: &impl Tables) -> Result<Option<Self>, TableError> {
        let Some(current) = tables.get(Table::Meta, meta::LAYOUT)? else { return Ok(None) };
        let former: Vec<Vec<u8>> =
            load(tables, Table::Meta, meta::FORMER_LAYOUTS)?.unwrap_or_default();
        let mut signed = vec![current];
        signed.extend(former);
        let read = |signed: &Vec<u8>| {
            Layout::of_checked(signed).map_err(|error| TableError(error.to_string()))
        };
        let layouts = signed.iter().map(read).collect::<Result<_, _>>()?;
        let since = load(tables, Table::Meta, meta::LAYOUT_SINCE)?.unwrap_or(0);
        Ok(Some(Self { signed, layouts, since }))
    }

    /// The layout in force.
    pub fn in_force(&self) -> &Layout {
        &self.layouts[0]
    }

    /// Those before it that are not retired, newest first.
    pub fn former(&self) -> &[Layout] {
        &self.layouts[1..]
    }

    /// The feed position up to which `node` has proven its share of the layout in force.
    pub fn proven(&self, tables: &impl Tables, node: NodeId) -> Result<Option<u64>, TableError> {
        let proof: Option<ShareProof> = load(tables, Table::Proofs, node.as_bytes())?;
        let of_this = proof.filter(|proof| proof.layout == self.in_force().version());
        Ok(of_this.map(|proof| proof.position))
    }
}

/// Keys of [`Table::Meta`].
pub mod meta {
    /// Cluster id.
    pub const CLUSTER: &[u8] = b"cluster";
    /// Encoding of the first signed descriptor.
    pub const DESCRIPTOR: &[u8] = b"descriptor";
    /// Number of the descriptor in force; absent while that is the first one.
    pub const DESCRIPTOR_NUMBER: &[u8] = b"descriptor_number";
    /// The signed layout in force.
    pub const LAYOUT: &[u8] = b"layout";
    /// The signed layouts before it that are not retired, newest first; absent if there are none.
    pub const FORMER_LAYOUTS: &[u8] = b"former_layouts";
    /// The last feed position given when the layout in force came into force; absent for the first.
    pub const LAYOUT_SINCE: &[u8] = b"layout_since";
    /// Log time.
    pub const TIME: &[u8] = b"time";
    /// Frontier of the log's tree; its size is the sequence.
    pub const FRONTIER: &[u8] = b"frontier";
    /// The last feed position given. It never falls: a position means one row for ever.
    pub const FEED: &[u8] = b"feed";
    /// Totals over all homes.
    pub const TOTAL: &[u8] = b"total";
    /// Number of the last order; absent: none.
    pub const ORDER_NUMBER: &[u8] = b"order_number";
    /// How long what was deleted stays, in ms; absent: as no order has said anything.
    pub const RETENTION: &[u8] = b"retention";
    /// How long purge requests and changed rules wait, in ms; absent: the default.
    pub const PURGE_HOLD: &[u8] = b"purge_hold";
    /// The optional retention rule for directories that have none; absent: none was ever ordered.
    pub const DEFAULT_RULE: &[u8] = b"default_rule";
    /// The log time until which no retention rule removes anything, because the clock has jumped or the default rule has changed.
    pub const RULES_PAUSED: &[u8] = b"rules_paused";
    /// Quota of homes that have none of their own, in bytes; absent: no limit.
    pub const QUOTA: &[u8] = b"quota";
    /// How many inodes exist that have lost their name.
    pub const DELETED: &[u8] = b"deleted";
    /// The core version in force.
    pub const CORE_VERSION: &[u8] = b"core_version";
    /// How far names that were removed before core version 5 have been taken over: table and key of the last row.
    pub const TAKEN_OVER: &[u8] = b"taken_over";
    /// The revision from which on any moment can be read; absent until all of that is taken over.
    pub const HISTORY_SINCE: &[u8] = b"history_since";
    /// The latest recovery; absent if there was none.
    pub const RECOVERY: &[u8] = b"recovery";
}

/// inode ‖ home.
pub fn inode_usage_key(inode: &InodeId, home: &InodeId) -> Vec<u8> {
    [inode.as_bytes().as_slice(), home.as_bytes()].concat()
}

/// directory ‖ tag.
pub fn entry_key(key: &EntryKey) -> Vec<u8> {
    [key.directory.as_bytes().as_slice(), key.tag.as_bytes()].concat()
}

/// The tag under which the former attributes of an inode stand in [`Table::Former`]; no name has it.
pub const ATTRS_TAG: NameTag = NameTag::from_bytes([0; 32]);

/// directory ‖ tag ‖ when the row began, inverted: the newest comes first.
pub fn former_key(key: &EntryKey, began: OpRef) -> Vec<u8> {
    let (sequence, index) = (!began.sequence, !began.index);
    [entry_key(key).as_slice(), &sequence.to_be_bytes(), &index.to_be_bytes()].concat()
}

/// The same for the attributes of an inode.
pub fn former_attrs_key(inode: &InodeId, began: OpRef) -> Vec<u8> {
    former_key(&EntryKey { directory: *inode, tag: ATTRS_TAG }, began)
}

/// principal ‖ vault.
pub fn access_key(who: &PrincipalId, vault: &InodeId) -> Vec<u8> {
    [who.as_bytes().as_slice(), vault.as_bytes()].concat()
}

/// inode ‖ 0: the key of a [`Continuity`] in [`Table::Adopted`].
pub fn continuity_key(inode: &InodeId) -> Vec<u8> {
    [inode.as_bytes().as_slice(), &[0]].concat()
}

/// principal ‖ number of the renewal.
pub fn renewal_key(who: &PrincipalId, number: u32) -> Vec<u8> {
    [who.as_bytes().as_slice(), &number.to_be_bytes()].concat()
}

/// For how long it matters that somebody has lost access: no ticket is good for longer, and no listing.
pub const LOSSES_KEPT_MS: u64 = 15 * 60 * 1000;

/// principal ‖ log time, inverted: the latest comes first.
pub fn loss_key(who: &PrincipalId, from: LogTime) -> Vec<u8> {
    [who.as_bytes().as_slice(), &(!from.unix_ms()).to_be_bytes()].concat()
}

/// inode ‖ principal.
pub fn download_key(inode: &InodeId, who: &PrincipalId) -> Vec<u8> {
    [inode.as_bytes().as_slice(), who.as_bytes()].concat()
}

/// inode ‖ 0 ‖ generation. The zero says that the key is one of an inode.
pub fn former_key_key(inode: &InodeId, generation: u32) -> Vec<u8> {
    [inode.as_bytes().as_slice(), &[0], &generation.to_be_bytes()].concat()
}

/// home ‖ log time, inverted ‖ inode: what was removed last comes first.
pub fn trash_by_home_key(home: &InodeId, since: LogTime, inode: &InodeId) -> Vec<u8> {
    let time = (!since.unix_ms()).to_be_bytes();
    [home.as_bytes().as_slice(), &time, inode.as_bytes()].concat()
}

/// inode ‖ when a name of it began ‖ that name. What was renamed before core version 5 had two names of one beginning.
pub fn left_name_key(inode: &InodeId, began: OpRef, name: &EntryKey) -> Vec<u8> {
    [inode.as_bytes().as_slice(), &op_key(began), &entry_key(name)].concat()
}

/// When the name in such a key began, and which it is.
pub(crate) fn left_name(key: &[u8]) -> Result<(OpRef, EntryKey), TableError> {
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

/// directory ‖ inode.
pub fn trash_key(directory: &InodeId, inode: &InodeId) -> Vec<u8> {
    [directory.as_bytes().as_slice(), inode.as_bytes()].concat()
}

/// inode ‖ version.
pub fn version_key(inode: &InodeId, version: u64) -> Vec<u8> {
    [inode.as_bytes().as_slice(), &version.to_be_bytes()].concat()
}

/// inode ‖ write.
pub fn staged_key(key: &StagedKey) -> Vec<u8> {
    [key.inode.as_bytes().as_slice(), key.write.as_bytes()].concat()
}

/// inode ‖ page hash.
pub fn page_key(inode: &InodeId, page: &coffer_model::hash::Hash) -> Vec<u8> {
    [inode.as_bytes().as_slice(), page.as_bytes()].concat()
}

/// chunk ‖ position.
pub fn row_key(chunk: &ChunkId, position: u64) -> Vec<u8> {
    [chunk.as_bytes().as_slice(), &position.to_be_bytes()].concat()
}

/// sequence ‖ op number.
pub fn op_key(at: OpRef) -> Vec<u8> {
    [at.sequence.to_be_bytes().as_slice(), &at.index.to_be_bytes()].concat()
}

/// principal ‖ request.
pub fn repeat_key(principal: &PrincipalId, request: &RequestId) -> Vec<u8> {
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

/// Reads a value of ours. Bytes that do not decode were not written by this software: the store is
/// damaged and the replica cannot go on.
pub fn load<V: BorshDeserialize>(
    tables: &impl Tables,
    table: Table,
    key: &[u8],
) -> Result<Option<V>, TableError> {
    let Some(bytes) = tables.get(table, key)? else { return Ok(None) };
    parse(table, &bytes).map(Some)
}

/// Decodes a value of ours.
pub fn parse<V: BorshDeserialize>(table: Table, bytes: &[u8]) -> Result<V, TableError> {
    decode(table.name(), bytes).map_err(|error| TableError(error.to_string()))
}
