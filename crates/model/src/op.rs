//! Ops: signed metadata changes. An op is a compare-and-swap on each of its objects, with the expected leaf hash and
//! the new leaf. The op's kind fixes which objects it touches, so an op of the wrong shape does not decode.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::access::{AccessLeaf, FormerKey};
use crate::encoding::encode;
use crate::id::{ClusterId, InodeId};
use crate::name::UserName;
use crate::object::{
    AttrsLeaf, EntryKey, EntryLeaf, GroupLeaf, HeadLeaf, Leaf, LeafHash, Object, SealedSessionLeaf,
    SessionLeaf, StagedKey, StagedLeaf, UserLeaf, VaultLeaf,
};
use crate::retention::{PurgeParts, PurgeTarget, RetentionRule};
use crate::session::CertificateHash;
use crate::signing::{PublicKey, Signature};
use crate::time::LogTime;

/// A compare-and-swap on one object.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Change<K, L> {
    pub key: K,
    /// The expected hash of the current leaf; `None` if the object must not exist.
    pub expected: Option<LeafHash>,
    pub leaf: L,
}

/// A type-erased [`Change`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AnyChange {
    pub object: Object,
    /// The expected hash of the current leaf.
    pub expected: Option<LeafHash>,
    pub leaf: Leaf,
}

impl AnyChange {
    pub fn leaf_hash(&self, cluster: &ClusterId) -> LeafHash {
        LeafHash::of(cluster, &self.object, self.expected, &self.leaf)
    }
}

/// The manifest to which a version's changed slots are applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Base {
    /// An empty manifest.
    Empty,
    /// A version of the same file.
    Version(u64),
    /// The partial version with the head's own write id.
    Staged,
}

/// A change of a head, with the data needed to validate it.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct HeadChange {
    pub change: Change<InodeId, HeadLeaf>,
    /// The manifest to which the changed slots are applied.
    pub base: Base,
    /// The earliest expiry among the receipts of new chunks. The op is rejected after this log time.
    pub receipts_until: Option<LogTime>,
}

/// One signed metadata change.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Op {
    /// Creates a user and their home. Signed by the new identity.
    Register {
        user: Change<UserName, UserLeaf>,
        /// The home's vault.
        vault: Change<InodeId, VaultLeaf>,
        /// The attributes of the home's root.
        attrs: Change<InodeId, AttrsLeaf>,
    },
    /// Replaces the keyring and login record, as in a password change. The identity, home and ID are unchanged.
    UpdateUser { user: Change<UserName, UserLeaf> },
    /// A new session. Signed by the identity.
    OpenSession { session: Change<CertificateHash, SessionLeaf> },
    /// Closes a session before it expires.
    CloseSession { session: Change<CertificateHash, SessionLeaf> },
    /// Creates a file, directory or symlink under an unused name. If the name has a tombstone, its inode moves to the
    /// trash.
    Create {
        entry: Change<EntryKey, EntryLeaf>,
        attrs: Change<InodeId, AttrsLeaf>,
        /// The first version; none for a directory.
        head: Option<HeadChange>,
    },
    /// Commits a new version, optionally with new attributes.
    Commit { head: HeadChange, attrs: Option<Change<InodeId, AttrsLeaf>> },
    /// Stages part of a large change until a version of the same write commits it.
    Stage {
        staged: Change<StagedKey, StagedLeaf>,
        /// The manifest to which the changed slots are applied: empty or a version for the first part, then the partial
        /// version itself.
        base: Base,
        /// The earliest expiry among the receipts of new chunks.
        receipts_until: Option<LogTime>,
    },
    /// New mode, times or attributes.
    SetAttrs { attrs: Change<InodeId, AttrsLeaf> },
    /// Renames an inode. An existing inode at the destination moves to the trash.
    Rename {
        /// The source entry, as a `Moved` tombstone.
        from: Change<EntryKey, EntryLeaf>,
        /// The destination entry.
        to: Change<EntryKey, EntryLeaf>,
    },
    /// Replaces an entry with a tombstone. Removes a directory recursively unless `only_empty` is set.
    Remove {
        entry: Change<EntryKey, EntryLeaf>,
        /// Reject a non-empty directory.
        only_empty: bool,
    },
    /// Restores a removed or replaced inode.
    Undelete {
        /// An unused name, or the tombstone of the same inode.
        entry: Change<EntryKey, EntryLeaf>,
    },
    /// Stores the encrypted keys of a session in gateway custody. Signed by that session. Since core version 2.
    SealSession { sealed: Change<CertificateHash, SealedSessionLeaf> },
    /// A precondition: if the file's head differs, this op and the next one in the bundle are rejected. Since core
    /// version 5.
    Require {
        inode: InodeId,
        /// The expected hash of the file's head.
        head: LeafHash,
    },
    /// Creates or replaces the access list of a file or directory. This variant and all later ones require core version
    /// 6 or later.
    Share {
        vault: Change<InodeId, AccessLeaf>,
        /// When the item is first shared: its directory entry, with the wrapped key removed.
        entry: Option<Change<EntryKey, EntryLeaf>>,
    },
    /// Rotates a vault's root key after a user who knows it has lost access.
    Rekey {
        /// The access record, with the same members.
        vault: Change<InodeId, AccessLeaf>,
    },
    /// Rotates the key of a file or directory inside a vault.
    Renew {
        /// The item's directory entry, with the new wrapped key.
        entry: Change<EntryKey, EntryLeaf>,
        /// The previous key, encrypted with the new one.
        previous: FormerKey,
    },
    /// A rename or undelete that also rotates the key, because it enters another vault or a revoked user knows the key.
    Move {
        /// The source entry; `None` for an undelete.
        from: Option<Change<EntryKey, EntryLeaf>>,
        /// The destination entry.
        to: Change<EntryKey, EntryLeaf>,
        /// The previous key, encrypted with the new one; `None` for a vault root.
        previous: Option<FormerKey>,
    },
    /// A new group with its home. The author is its first member.
    CreateGroup {
        group: Change<UserName, GroupLeaf>,
        /// The access record of its home, which lists the members.
        vault: Change<InodeId, AccessLeaf>,
        /// The attributes of the home's root.
        attrs: Change<InodeId, AttrsLeaf>,
    },
    /// Ends all of the author's existing sessions. Signed by the identity.
    EndSessions,
    /// Rotates a user's keys after a possible compromise. Signed by the outgoing identity. Ends all sessions; the next
    /// writer rotates the keys of anything that the user can access.
    RenewUser {
        /// The user, with a new identity.
        user: Change<UserName, UserLeaf>,
        /// The home's vault, under a new root key.
        vault: Change<InodeId, VaultLeaf>,
        /// The new identity's signature over [`renewal_bytes`].
        consent: Signature,
    },
    /// Records a download of a published item, once per user. Since core version 7.
    CountDownload { inode: InodeId },
    /// Revokes one member without the vault's key: a member leaves a group, or a group's administrator revokes access to a
    /// restricted part of its home. The next writer rotates the key. Since core version 8.
    Revoke {
        /// The access record. Only the list of members changes ([`crate::access::Revocation`]).
        vault: Change<InodeId, AccessLeaf>,
    },
    /// Sets the retention rule of a directory. Signed by the identity. This variant and all later ones require core
    /// version 9.
    SetRetention {
        directory: InodeId,
        /// `None` inherits the rule of the enclosing directory.
        rule: Option<RetentionRule>,
    },
    /// Schedules the existing history for removal once the purge hold has passed. Signed by the identity.
    RequestPurge { target: PurgeTarget, parts: PurgeParts },
    /// Cancels all purge requests for a target.
    CancelPurge { target: PurgeTarget },
}

/// The bytes that a new identity signs as proof of possession.
pub fn renewal_bytes(previous: &PublicKey, user: &UserLeaf) -> Vec<u8> {
    encode(&(previous, user))
}

impl Op {
    /// The op's changes, in canonical order.
    pub fn changes(&self) -> Vec<AnyChange> {
        match self {
            Self::Register { user, vault, attrs } => {
                vec![user_change(user), vault_change(vault), attrs_change(attrs)]
            }
            Self::UpdateUser { user } => vec![user_change(user)],
            Self::OpenSession { session } | Self::CloseSession { session } => vec![AnyChange {
                object: Object::Session(session.key),
                expected: session.expected,
                leaf: Leaf::Session(session.leaf.clone()),
            }],
            Self::Create { entry, attrs, head } => {
                let mut changes = vec![entry_change(entry), attrs_change(attrs)];
                changes.extend(head.as_ref().map(|head| head_change(&head.change)));
                changes
            }
            Self::Commit { head, attrs } => {
                let mut changes = vec![head_change(&head.change)];
                changes.extend(attrs.as_ref().map(attrs_change));
                changes
            }
            Self::Stage { staged, .. } => vec![AnyChange {
                object: Object::Staged(staged.key),
                expected: staged.expected,
                leaf: Leaf::Staged(staged.leaf.clone()),
            }],
            Self::SetAttrs { attrs } => vec![attrs_change(attrs)],
            Self::Rename { from, to } => vec![entry_change(from), entry_change(to)],
            Self::Remove { entry, .. } | Self::Undelete { entry } => vec![entry_change(entry)],
            Self::SealSession { sealed } => vec![AnyChange {
                object: Object::SealedSession(sealed.key),
                expected: sealed.expected,
                leaf: Leaf::SealedSession(sealed.leaf.clone()),
            }],
            Self::Require { .. } => Vec::new(),
            Self::Share { vault, entry } => {
                let mut changes = vec![access_change(vault)];
                changes.extend(entry.as_ref().map(entry_change));
                changes
            }
            Self::Rekey { vault } | Self::Revoke { vault } => vec![access_change(vault)],
            Self::Renew { entry, .. } => vec![entry_change(entry)],
            Self::Move { from, to, .. } => from.iter().chain([to]).map(entry_change).collect(),
            Self::CreateGroup { group, vault, attrs } => {
                vec![group_change(group), access_change(vault), attrs_change(attrs)]
            }
            Self::EndSessions
            | Self::CountDownload { .. }
            | Self::SetRetention { .. }
            | Self::RequestPurge { .. }
            | Self::CancelPurge { .. } => Vec::new(),
            Self::RenewUser { user, vault, .. } => vec![user_change(user), vault_change(vault)],
        }
    }

    /// Whether the user's identity key must sign this op; every other op is signed by a session.
    pub const fn is_signed_by_identity(&self) -> bool {
        match self {
            Self::Register { .. }
            | Self::UpdateUser { .. }
            | Self::OpenSession { .. }
            | Self::EndSessions
            | Self::RenewUser { .. }
            | Self::SetRetention { .. }
            | Self::RequestPurge { .. } => true,
            Self::CloseSession { .. }
            | Self::Create { .. }
            | Self::Commit { .. }
            | Self::Stage { .. }
            | Self::SetAttrs { .. }
            | Self::Rename { .. }
            | Self::Remove { .. }
            | Self::Undelete { .. }
            | Self::SealSession { .. }
            | Self::Require { .. }
            | Self::Share { .. }
            | Self::Rekey { .. }
            | Self::Renew { .. }
            | Self::Move { .. }
            | Self::CreateGroup { .. }
            | Self::Revoke { .. }
            | Self::CountDownload { .. }
            | Self::CancelPurge { .. } => false,
        }
    }

    /// Every value of [`Self::verb`].
    pub const VERBS: [&str; 25] = [
        "cancel_purge",
        "close_session",
        "commit",
        "count_download",
        "create",
        "create_group",
        "end_sessions",
        "move",
        "open_session",
        "register",
        "rekey",
        "remove",
        "rename",
        "renew",
        "renew_user",
        "request_purge",
        "require",
        "revoke",
        "seal_session",
        "set_attrs",
        "set_retention",
        "share",
        "stage",
        "undelete",
        "update_user",
    ];

    /// A short name for logs and metrics.
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Register { .. } => "register",
            Self::UpdateUser { .. } => "update_user",
            Self::OpenSession { .. } => "open_session",
            Self::CloseSession { .. } => "close_session",
            Self::Create { .. } => "create",
            Self::Commit { .. } => "commit",
            Self::Stage { .. } => "stage",
            Self::SetAttrs { .. } => "set_attrs",
            Self::Rename { .. } => "rename",
            Self::Remove { .. } => "remove",
            Self::Undelete { .. } => "undelete",
            Self::SealSession { .. } => "seal_session",
            Self::Require { .. } => "require",
            Self::Share { .. } => "share",
            Self::Rekey { .. } => "rekey",
            Self::Renew { .. } => "renew",
            Self::Move { .. } => "move",
            Self::CreateGroup { .. } => "create_group",
            Self::EndSessions => "end_sessions",
            Self::RenewUser { .. } => "renew_user",
            Self::CountDownload { .. } => "count_download",
            Self::Revoke { .. } => "revoke",
            Self::SetRetention { .. } => "set_retention",
            Self::RequestPurge { .. } => "request_purge",
            Self::CancelPurge { .. } => "cancel_purge",
        }
    }
}

fn entry_change(change: &Change<EntryKey, EntryLeaf>) -> AnyChange {
    AnyChange {
        object: Object::Entry(change.key),
        expected: change.expected,
        leaf: Leaf::Entry(change.leaf.clone()),
    }
}

fn head_change(change: &Change<InodeId, HeadLeaf>) -> AnyChange {
    AnyChange {
        object: Object::Head(change.key),
        expected: change.expected,
        leaf: Leaf::Head(change.leaf.clone()),
    }
}

fn attrs_change(change: &Change<InodeId, AttrsLeaf>) -> AnyChange {
    AnyChange {
        object: Object::Attrs(change.key),
        expected: change.expected,
        leaf: Leaf::Attrs(change.leaf.clone()),
    }
}

fn vault_change(change: &Change<InodeId, VaultLeaf>) -> AnyChange {
    AnyChange {
        object: Object::Vault(change.key),
        expected: change.expected,
        leaf: Leaf::Vault(change.leaf.clone()),
    }
}

fn access_change(change: &Change<InodeId, AccessLeaf>) -> AnyChange {
    AnyChange {
        object: Object::Vault(change.key),
        expected: change.expected,
        leaf: Leaf::Access(change.leaf.clone()),
    }
}

fn user_change(change: &Change<UserName, UserLeaf>) -> AnyChange {
    AnyChange {
        object: Object::User(change.key.clone()),
        expected: change.expected,
        leaf: Leaf::User(change.leaf.clone()),
    }
}

fn group_change(change: &Change<UserName, GroupLeaf>) -> AnyChange {
    AnyChange {
        object: Object::Group(change.key.clone()),
        expected: change.expected,
        leaf: Leaf::Group(change.leaf.clone()),
    }
}

/// The result of a successfully applied op.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Outcome {
    /// Bytes charged to the home by this op.
    pub charged_bytes: u64,
}

/// The validation rule that an op violates. The variant numbers are part of the log format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, thiserror::Error)]
pub enum Rule {
    #[error("a new user replaces nothing")]
    UserIsNew,
    #[error("the first keyring has epoch 1")]
    FirstEpoch,
    #[error("vault and attributes belong to the home's root")]
    HomeRoot,
    #[error("a new home has its user as its one member")]
    HomeMembers,
    #[error("only keyring and login record change, and the epoch rises by one")]
    OnlyKeysChange,
    #[error("an open session is named by its certificate")]
    SessionName,
    #[error("a session is opened once")]
    SessionOnce,
    #[error("a session lasts at most 12 hours from now")]
    SessionTimes,
    #[error("closing a session changes nothing else")]
    SessionClosing,
    #[error("a new name is live and adopts nothing")]
    NewEntry,
    #[error("files and symlinks have content, directories have none")]
    ContentOfKind,
    #[error("name, attributes and content belong to one inode")]
    OneInode,
    #[error("a partial version keeps its class and directory")]
    StagedShape,
    #[error("the first part starts anew, each next at the one before")]
    StagedBase,
    #[error("a rename needs two names")]
    TwoNames,
    #[error("the old name becomes a tombstone that says where it went")]
    MovedTombstone,
    #[error("the new name points at what the old one did")]
    MovedEntry,
    #[error("a tombstone keeps everything but the state")]
    Tombstone,
    #[error("what is restored is live")]
    RestoredIsLive,
    #[error("only what is deleted can be restored, as what it was")]
    RestoredWasDeleted,
    #[error("versions are counted one by one")]
    NextVersion,
    #[error("a restored version is the one it brings back, unchanged")]
    RestoredVersion,
    #[error("a wrapped key has 1 to 256 bytes")]
    WrapLength,
    #[error("this version knows files, directories and symlinks")]
    KindKnown,
    #[error("a vault has 1 to 1024 members, ascending")]
    VaultMembers,
    #[error("a sealed key has at most 256 bytes")]
    SealedKeyLength,
    #[error("a session seals its own keys, of a user in gateway custody")]
    SealedSession,
    #[error("the cluster's members do not all understand this change yet")]
    LaterVersion,
    #[error("an access record keeps what is fixed, and lists whom it must")]
    AccessRecord,
    #[error("a key is renewed where somebody has lost access who knows it")]
    NothingToRenew,
    #[error("a new key has the next generation, and seals the one before")]
    NextKey,
    #[error("a group has users as members, for good, and an administrator")]
    GroupMembers,
    #[error("new keys of a user come with a new key of the home, 16 times at most")]
    UserRenewal,
    #[error("a retention rule has at most 8 steps")]
    RetentionSteps,
    #[error("a home can have at most 256 pending purge requests")]
    PendingPurges,
}

impl Rule {
    /// All rules, in variant order.
    pub const ALL: [Self; 35] = [
        Self::UserIsNew,
        Self::FirstEpoch,
        Self::HomeRoot,
        Self::HomeMembers,
        Self::OnlyKeysChange,
        Self::SessionName,
        Self::SessionOnce,
        Self::SessionTimes,
        Self::SessionClosing,
        Self::NewEntry,
        Self::ContentOfKind,
        Self::OneInode,
        Self::StagedShape,
        Self::StagedBase,
        Self::TwoNames,
        Self::MovedTombstone,
        Self::MovedEntry,
        Self::Tombstone,
        Self::RestoredIsLive,
        Self::RestoredWasDeleted,
        Self::NextVersion,
        Self::RestoredVersion,
        Self::WrapLength,
        Self::KindKnown,
        Self::VaultMembers,
        Self::SealedKeyLength,
        Self::SealedSession,
        Self::LaterVersion,
        Self::AccessRecord,
        Self::NothingToRenew,
        Self::NextKey,
        Self::GroupMembers,
        Self::UserRenewal,
        Self::RetentionSteps,
        Self::PendingPurges,
    ];
}

/// Why an op was rejected. The variant numbers are part of the log format.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, thiserror::Error)]
pub enum Rejection {
    #[error("{object:?} changed in the meantime")]
    Conflict {
        object: Object,
        /// The hash of the object's current leaf.
        current: Option<LeafHash>,
    },
    #[error("the file or directory does not exist")]
    NotFound,
    #[error("not allowed")]
    Denied,
    #[error("not a directory")]
    NotADirectory,
    #[error("is a directory")]
    IsADirectory,
    #[error("the directory is not empty")]
    NotEmpty,
    #[error("a directory cannot be moved into itself")]
    IntoItself,
    #[error("a rename cannot leave its home; copy instead")]
    CrossHome,
    #[error("the path is too deep")]
    TooDeep,
    #[error("the chunk receipts have run out; ask the storage nodes again")]
    ReceiptsExpired,
    #[error("the changed slots do not lead to the signed manifest root")]
    Manifest,
    #[error("a payload is missing or is not the one that was signed")]
    Payload,
    #[error("invalid change: {0}")]
    Invalid(Rule),
    #[error("the name is taken")]
    NameTaken,
    #[error("the inode exists already")]
    InodeExists,
    #[error("registration needs an invite")]
    InviteRequired,
    #[error("the quota of the home is used up")]
    QuotaExceeded,
    #[error("the access list changed in the meantime")]
    AccessChanged,
    #[error("the keys there have to be renewed first")]
    KeysStale,
    #[error("something in it is restricted: only the owner of the home may remove or move it")]
    Restricted,
}
