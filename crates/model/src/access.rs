//! Access records of shared vaults. The signed record holds the hashes of two detached lists: the members, and the root
//! key encrypted to each member.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::hash::Hash;
use crate::id::{InodeId, PrincipalId};
use crate::object::Role;
use crate::signing::PublicKey;
use crate::time::LogTime;

/// Maximum encoded size of the list of member keys.
pub const MEMBER_KEYS_BYTES_MAX: usize = 128 << 10;
/// Maximum size of the encrypted path in an access record.
pub const SEALED_PATH_BYTES_MAX: usize = 4096;

/// The access record of a shared vault.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct AccessLeaf {
    /// The home whose quota is charged.
    pub home: InodeId,
    /// The owner of that home.
    pub owner: PrincipalId,
    /// The generation of the vault's root key.
    pub epoch: u32,
    /// Commitment to the root key, which prevents key substitution.
    pub key_commitment: Hash,
    /// The X25519 key to which the keys of nested vaults are encrypted. Its secret is derived from the root key.
    pub public_key: [u8; 32],
    /// Payload hash of the list of [`Member`]s.
    pub members: Hash,
    /// Payload hash of the list of [`MemberKey`]s, one for each member.
    pub keys: Hash,
    /// The root key, encrypted for holders of the parent vault's key.
    pub parent: Option<ParentKey>,
    /// Whether access is not inherited from parent vaults.
    pub restricted: bool,
    /// An earlier root key, encrypted with this one.
    pub former_key: Option<FormerKey>,
    /// The vault's encrypted path, for members who cannot read its parent directories.
    pub path: Vec<u8>,
    /// Whether members in gateway custody may be added.
    pub gateway_custody: bool,
    /// Whether lengths are padded.
    pub padding: bool,
}

impl AccessLeaf {
    /// Whether this record differs from `previous` in its keys only.
    pub fn changes_only_keys(&self, previous: &Self) -> bool {
        let rotated = Self {
            epoch: self.epoch,
            key_commitment: self.key_commitment,
            public_key: self.public_key,
            keys: self.keys,
            parent: self.parent.clone(),
            former_key: self.former_key.clone(),
            ..previous.clone()
        };
        rotated == *self
    }
}

/// A vault's root key, encrypted to the parent vault's public key.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ParentKey {
    pub vault: InodeId,
    /// The generation of the parent vault's root key.
    pub epoch: u32,
    pub sealed: Vec<u8>,
}

/// An earlier key of an object, encrypted with a later one.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct FormerKey {
    /// The generation of the earlier key.
    pub generation: u32,
    pub sealed: Vec<u8>,
}

/// The principal that represents all logged-in users. It is valid only with an all-zero identity, because a user could
/// have chosen this ID.
pub const EVERYBODY: PrincipalId = PrincipalId::from_bytes([0xff; 16]);

impl Member {
    /// Whether the member's access has not expired or been revoked at this time.
    pub fn is_active(&self, now: LogTime) -> bool {
        self.until.is_none_or(|until| until > now)
    }

    pub fn is_revoked(&self) -> bool {
        self.until == Some(LogTime::ZERO)
    }

    pub fn is_permanent_admin(&self) -> bool {
        self.role == Role::Admin && self.until.is_none()
    }

    /// The entry that grants all users read access.
    pub const fn everybody() -> Self {
        let identity = PublicKey::from_bytes([0; 32]);
        Self { principal: EVERYBODY, identity, role: Role::Reader, until: None }
    }

    pub fn is_everybody(&self) -> bool {
        (self.principal, self.identity) == (EVERYBODY, Self::everybody().identity)
    }
}

/// An entry of an access list.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Member {
    /// A user or a group.
    pub principal: PrincipalId,
    /// The user's identity key, or the hash of the group's leaf. Prevents a server from substituting another principal.
    pub identity: PublicKey,
    pub role: Role,
    /// When access expires.
    pub until: Option<LogTime>,
}

/// The root key, encrypted to one member.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct MemberKey {
    /// The generation of the recipient group's key; 0 for a user.
    pub epoch: u32,
    /// The encrypted key; empty if the member's access has expired.
    pub sealed: Vec<u8>,
}

/// What a `Revoke` op does. Servers and clients apply the same rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Revocation {
    /// The member's expiry becomes zero. The member stays on the list, so the list of keys stays valid.
    Revokes(PrincipalId),
    /// A revoked member's expiry is cleared on a list that has no administrator left, so that its files are not lost.
    Reinstates(PrincipalId),
}

impl Revocation {
    /// Classifies the change from one access record and member list to the next. `None` if a `Revoke` op may not make
    /// it.
    pub fn between(
        (previous, before): (&AccessLeaf, &[Member]),
        (next, after): (&AccessLeaf, &[Member]),
    ) -> Option<Self> {
        let mut changed = before.iter().zip(after).filter(|(old, new)| old != new);
        let (old, new) = changed.next()?;
        let is_only_change = changed.next().is_none()
            && before.len() == after.len()
            && *new == Member { until: new.until, ..old.clone() }
            && *next == AccessLeaf { members: next.members, ..previous.clone() };
        let is_orphaned = !before.iter().any(Member::is_permanent_admin);
        match new.until {
            _ if !is_only_change => None,
            Some(LogTime::ZERO) => Some(Self::Revokes(new.principal)),
            None if old.is_revoked() && is_orphaned => Some(Self::Reinstates(new.principal)),
            _ => None,
        }
    }
}
