//! Access records: who may open a vault that is shared, and what it takes to open it. The record is signed with the hashes
//! of two lists that travel beside it: the members, and the root key sealed to each of them.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::hash::Hash;
use crate::id::{InodeId, PrincipalId};
use crate::object::Role;
use crate::signing::PublicKey;
use crate::time::LogTime;

/// The longest list of sealed keys, encoded.
pub const MEMBER_KEYS_BYTES_MAX: usize = 128 << 10;
/// The longest sealed path in an access record.
pub const SEALED_PATH_BYTES_MAX: usize = 4096;

/// The access record of a vault that is shared.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct AccessLeaf {
    /// Whose quota pays for what is below.
    pub home: InodeId,
    /// Whom the home belongs to.
    pub owner: PrincipalId,
    /// The generation of the root key.
    pub epoch: u32,
    /// What the root key must hash to, so that no member can be given another.
    pub key_commitment: Hash,
    /// What the keys of vaults below are sealed to (X25519); its secret half follows from the root key.
    pub public_key: [u8; 32],
    /// Payload hash of the list of [`Member`]s.
    pub members: Hash,
    /// Payload hash of the list of [`MemberKey`]s, one for each member.
    pub keys: Hash,
    /// Opens the root key for whoever has that of the next vault above.
    pub parent: Option<ParentKey>,
    /// Whether only this list counts here, and not those of the vaults above.
    pub restricted: bool,
    /// An earlier root key, sealed under this one.
    pub former_key: Option<FormerKey>,
    /// Where the vault is, sealed, for members who cannot read the directories above it.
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

/// The root key of a vault, sealed to the public key of the next vault above.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ParentKey {
    /// The vault above.
    pub vault: InodeId,
    /// The generation of its root key.
    pub epoch: u32,
    /// The sealed key.
    pub sealed: Vec<u8>,
}

/// An earlier key of an object, sealed under a later one.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct FormerKey {
    /// Which key it is.
    pub generation: u32,
    /// The sealed key.
    pub sealed: Vec<u8>,
}

/// Whoever is logged in, as somebody on an access list. Only together with an identity of zeros: a user could have chosen this
/// id.
pub const EVERYBODY: PrincipalId = PrincipalId::from_bytes([0xff; 16]);

impl Member {
    /// Whether the member's access has not expired or been revoked at this time.
    pub fn is_active(&self, now: LogTime) -> bool {
        self.until.is_none_or(|until| until > now)
    }

    /// Whether a `Revoke` op has ended the member's access.
    pub fn is_revoked(&self) -> bool {
        self.until == Some(LogTime::ZERO)
    }

    /// Whether the member is an administrator without an expiry.
    pub fn is_permanent_admin(&self) -> bool {
        self.role == Role::Admin && self.until.is_none()
    }

    /// Everybody in the cluster, as a reader.
    pub const fn everybody() -> Self {
        let identity = PublicKey::from_bytes([0; 32]);
        Self { principal: EVERYBODY, identity, role: Role::Reader, until: None }
    }

    /// Whether this is everybody, and no user.
    pub fn is_everybody(&self) -> bool {
        (self.principal, self.identity) == (EVERYBODY, Self::everybody().identity)
    }
}

/// Somebody on an access list.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Member {
    /// Who: a user or a group.
    pub principal: PrincipalId,
    /// The key that signs for them, so that no server can put in another; of a group, the hash of its leaf.
    pub identity: PublicKey,
    /// What they may do.
    pub role: Role,
    /// Until when.
    pub until: Option<LogTime>,
}

/// The root key, sealed to one member.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct MemberKey {
    /// The generation of the group's key that it is sealed to; 0 for a user.
    pub epoch: u32,
    /// The sealed key; empty where the member's time is over.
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
    /// The difference between two records with their members, if a `Revoke` op may make it.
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
