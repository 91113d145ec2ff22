//! Metadata objects and leaves. An object is a key, and a leaf is its value.
//!
//! A leaf's hash covers the hash of the leaf it replaced, which prevents ABA errors in compare-and-swap. Values that
//! the server assigns (sequence, counts, times) are not part of a leaf.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::access::AccessLeaf;
use crate::chunk::ChunkClass;
use crate::encoding::encode;
use crate::hash::Hash;
use crate::id::{ClusterId, InodeId, NameTag, PrincipalId, WriteId};
use crate::manifest::Root;
use crate::name::UserName;
use crate::session::{CertificateHash, SignedCertificate};
use crate::signing::PublicKey;

/// Maximum size of a child's wrapped keys.
pub const WRAP_BYTES_MAX: usize = 256;
/// Wrap sizes for a directory, and for a file or symlink.
pub const WRAP_BYTES: [usize; 2] = [80, 48];
pub const VAULT_MEMBERS_MAX: usize = 1024;
/// Maximum size of an encrypted session. Its keys typically take a few hundred bytes.
pub const SEALED_SESSION_BYTES_MAX: usize = 4096;

/// The key of a metadata object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, BorshSerialize, BorshDeserialize)]
pub enum Object {
    /// A name in a directory.
    Entry(EntryKey),
    /// The current version of a file or symlink.
    Head(InodeId),
    /// Mode, times and extended attributes.
    Attrs(InodeId),
    /// A share or home: a subtree with one access list, identified by its root inode.
    Vault(InodeId),
    User(UserName),
    Group(UserName),
    Session(CertificateHash),
    /// A partial version that is not yet committed.
    Staged(StagedKey),
    /// The encrypted keys of a session in gateway custody.
    SealedSession(CertificateHash),
}

#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, BorshSerialize, BorshDeserialize,
)]
pub struct EntryKey {
    pub directory: InodeId,
    /// The keyed hash of the name.
    pub tag: NameTag,
}

#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, BorshSerialize, BorshDeserialize,
)]
pub struct StagedKey {
    /// The target file, which need not exist yet.
    pub inode: InodeId,
    pub write: WriteId,
}

/// An inode's type. It is visible to servers, which enforce the tree's structure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum Kind {
    Directory = 0,
    File = 1,
    /// A symbolic link; its target is the content.
    Symlink = 2,
    /// A named pipe; reserved.
    Fifo = 3,
    /// A device; reserved.
    Device = 4,
}

/// Whether an entry is live or a tombstone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum EntryState {
    /// The name points at its inode.
    Live,
    /// Tombstone: the entry was removed, including a directory's contents.
    Deleted,
    /// Tombstone: the inode was renamed.
    Moved {
        /// The new entry.
        to: EntryKey,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct EntryLeaf {
    /// The inode that the entry points to. Retained in tombstones.
    pub inode: InodeId,
    pub kind: Kind,
    pub state: EntryState,
    /// Payload hash of the encrypted name.
    pub name: Hash,
    /// The child's keys, wrapped with the directory's. Retained in tombstones.
    pub wrap: Vec<u8>,
    /// The generation of the directory key that made the wrap.
    pub generation: u32,
    /// For a moved subtree, the log sequence up to which the user who moved it vouches for its contents; 0 if it was
    /// never moved.
    pub adopted_at: u64,
}

/// The placeholder wrap in the entry of a vault root, whose key is in its access record.
pub const VAULT_ROOT_WRAP: [u8; 1] = [0];
/// Size of the generation prefix in a wrapped key. Generation 1 has no prefix.
const GENERATION_PREFIX_BYTES: usize = 4;

impl EntryLeaf {
    pub fn is_vault_root(&self) -> bool {
        self.wrap == VAULT_ROOT_WRAP
    }

    /// The generation of the wrapped key. Meaningless for a vault root.
    pub fn key_generation(&self) -> u32 {
        key_in_wrap(&self.wrap).0
    }
}

/// Splits a wrap into the key's generation and ciphertext. Generation 1 has no prefix.
pub fn key_in_wrap(wrap: &[u8]) -> (u32, &[u8]) {
    let has_generation_prefix =
        WRAP_BYTES.iter().any(|bytes| wrap.len() == bytes + GENERATION_PREFIX_BYTES);
    match wrap.split_first_chunk::<GENERATION_PREFIX_BYTES>() {
        Some((number, sealed)) if has_generation_prefix => (u32::from_le_bytes(*number), sealed),
        _ => (1, wrap),
    }
}

/// The current version of a file's content.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct HeadLeaf {
    /// The version number, starting at 1.
    pub version: u64,
    /// The write that created the version; part of the encryption context of its payload and chunks.
    pub write: WriteId,
    /// The generation of the file key that encrypts the payload.
    pub generation: u32,
    /// The slot size.
    pub class: ChunkClass,
    pub slots: u64,
    /// The manifest's root.
    pub root: Root,
    /// Payload hash of the encrypted length, time and inline content.
    pub payload: Hash,
    /// The version that this one restores; 0 for new content.
    pub restored: u64,
}

/// An inode's encrypted mode, times and extended attributes.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct AttrsLeaf {
    /// Payload hash of the encrypted attributes.
    pub payload: Hash,
    /// The generation of the key that encrypts the attributes.
    pub generation: u32,
}

/// What a member of a vault may do.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, BorshSerialize, BorshDeserialize,
)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum Role {
    /// May read content.
    Reader = 0,
    /// May read and change content.
    Writer = 1,
    /// May read and change content, and change the access list.
    Admin = 2,
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct VaultMember {
    pub principal: PrincipalId,
    pub role: Role,
    /// The vault's root key, encrypted to the member's HPKE key.
    pub sealed_key: Vec<u8>,
}

/// A subtree with one access list.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct VaultLeaf {
    /// The home whose quota is charged.
    pub home: InodeId,
    /// The generation of the root key.
    pub epoch: u32,
    /// Commitment to the root key, which prevents key substitution.
    pub key_commitment: Hash,
    /// Members, ascending by principal.
    pub members: Vec<VaultMember>,
    /// The previous root key, encrypted with this one, if new members may read history.
    pub former_key: Option<Vec<u8>>,
    /// Whether members in gateway custody may be added.
    pub gateway_custody: bool,
    /// Whether lengths are padded.
    pub padding: bool,
}

impl VaultLeaf {
    pub fn role_of(&self, principal: PrincipalId) -> Option<Role> {
        let index =
            self.members.binary_search_by_key(&principal, |member| member.principal).ok()?;
        self.members.get(index).map(|member| member.role)
    }
}

/// Where a user's keys are unlocked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum Custody {
    /// Keys are unlocked only on the user's own machines.
    Local = 0,
    /// Keys are unlocked on a gateway while the user is logged in.
    Gateway = 1,
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct UserLeaf {
    /// The user's random ID.
    pub principal: PrincipalId,
    /// The key that signs the user's session certificates.
    pub identity: PublicKey,
    /// The X25519 key to which vault keys are encrypted.
    pub hpke: [u8; 32],
    /// The root of the user's home.
    pub home: InodeId,
    pub custody: Custody,
    /// Payload hash of the encrypted keyring.
    pub keyring: Hash,
    /// The keyring's revision number, which prevents rollback to an older keyring.
    pub keyring_epoch: u64,
    /// Payload hash of the OPAQUE login record.
    pub login_record: Hash,
    /// The invite used to register; `None` under open registration.
    pub invite: Option<Hash>,
}

/// A group of users. The access record of its home lists the members. The home's root key is the group key, which
/// decrypts everything shared with the group.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct GroupLeaf {
    /// The group's random ID.
    pub principal: PrincipalId,
    /// The root of the group's home.
    pub home: InodeId,
    /// The user who created the group and signed its first member list.
    pub founder: PrincipalId,
    pub founder_identity: PublicKey,
    /// The invite used to claim the group's name; `None` under open registration.
    pub invite: Option<Hash>,
}

/// A session in the log.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SessionLeaf {
    /// The certificate, signed by the user's identity.
    pub certificate: SignedCertificate,
    /// Whether the session was closed before it expired.
    pub closed: bool,
}

/// A partial version: its pages are kept and charged, but no reader sees it.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct StagedLeaf {
    /// The directory whose vault authorises the write and is charged for it.
    pub directory: InodeId,
    /// The slot size.
    pub class: ChunkClass,
    /// The number of slots staged so far.
    pub slots: u64,
    /// The manifest root of the staged slots.
    pub root: Root,
}

/// The keys of a session in gateway custody, encrypted under the bearer token so that any gateway can serve the
/// session.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SealedSessionLeaf {
    /// Payload hash of the encrypted keys, which take at most 4 KiB.
    pub payload: Hash,
}

/// The value of a metadata object.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Leaf {
    Entry(EntryLeaf),
    Head(HeadLeaf),
    Attrs(AttrsLeaf),
    Vault(VaultLeaf),
    User(UserLeaf),
    Session(SessionLeaf),
    Staged(StagedLeaf),
    SealedSession(SealedSessionLeaf),
    /// The value of an [`Object::Vault`] once it is shared.
    Access(AccessLeaf),
    Group(GroupLeaf),
}

/// Identifies one state of one object.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, BorshSerialize, BorshDeserialize,
)]
pub struct LeafHash(Hash);

impl LeafHash {
    pub const fn from_hash(hash: Hash) -> Self {
        Self(hash)
    }

    pub const fn as_hash(&self) -> &Hash {
        &self.0
    }

    /// A group's leaf hash, in the form that access lists use in place of a user's identity key.
    pub const fn as_identity(&self) -> PublicKey {
        PublicKey::from_bytes(*self.0.as_bytes())
    }

    /// The hash of `leaf` under `object`, replacing the leaf `previous`.
    pub fn of(cluster: &ClusterId, object: &Object, previous: Option<Self>, leaf: &Leaf) -> Self {
        Self(Hash::of("coffer/v1/leaf", &encode(&(cluster, object, previous, leaf))))
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AnyObjectLeaf {
    pub leaf: Leaf,
    pub hash: LeafHash,
}
