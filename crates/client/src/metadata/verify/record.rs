//! Verifies access records. A record is valid if it is signed by the home's owner, or by a user whom earlier valid
//! records authorise.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coffer_model::access::{AccessLeaf, Member, Revocation};
use coffer_model::authorize::{AccessEntry, AccessList, access, highest_role};
use coffer_model::bundle::{ProvenOp, VAULTS_RELIED_MAX};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{Leaf, LeafHash, Object, Role};
use coffer_model::op::Op;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;

use super::proofs::{Proven, earliest};
use super::{Verifier, ensure, wrong_answer};
use crate::metadata::inode::FIRST_KEY;
use crate::types::error::ClientError;

/// The other shares whose admins authorised a record's history, each with the last log position at which they did. Each
/// key is a set of alternatives, of which one must enclose the record's share. A record cannot prove that;
/// [`super::Vault::explains`] checks it against the verified path.
pub(super) type Delegations = BTreeMap<BTreeSet<InodeId>, u64>;

/// Limit on the entries produced by merging two `Delegations`. Honest records have only a few.
const DELEGATIONS_MAX: usize = 256;

/// A verified access record.
pub(crate) struct KnownRecord {
    pub(crate) vault: InodeId,
    pub(crate) hash: LeafHash,
    pub(crate) leaf: AccessLeaf,
    /// Includes expired and revoked members.
    pub(crate) members: Vec<Member>,
    /// Whether it is the record of a group's home, which lists the group's members.
    pub(crate) is_group: bool,
    /// Whether the record revoked a member without rotating the key.
    pub(crate) is_revocation: bool,
    /// Revoked members who still know the current key, and so can be reinstated without being sent one.
    pub(crate) revoked_holders: Vec<PrincipalId>,
    /// The earliest log time at which the record can have been applied.
    pub(crate) signed_after: LogTime,
    pub(super) delegations: Delegations,
    /// The log positions at which the record was set and replaced (unverified).
    pub(super) set: u64,
    replaced: Option<u64>,
}

impl KnownRecord {
    /// Looks up a member, ignoring revoked ones.
    pub(crate) fn member(&self, principal: PrincipalId) -> Option<&Member> {
        self.members.iter().find(|member| member.principal == principal && !member.is_revoked())
    }
}

impl Verifier {
    pub(crate) fn record(&self, hash: &LeafHash) -> Option<Arc<KnownRecord>> {
        self.records.get(hash).flatten()
    }

    /// Whether an op sets only an access record, and this machine has verified it before.
    pub(super) fn is_checkpoint(&self, op: &ProvenOp) -> bool {
        matches!(op.op, Op::Share { entry: None, .. } | Op::Rekey { .. })
            && self.checkpoints.get(&digest(op)).is_some()
    }

    /// The access records that must be verified before this op.
    pub(super) fn prerequisites<'a>(&self, op: &'a ProvenOp) -> &'a [LeafHash] {
        let author = op.header.principal;
        let by_owner = matches!(&op.op, Op::Share { vault, .. } | Op::Rekey { vault } if vault.leaf.owner == author);
        if author == self.own && !matches!(op.op, Op::Revoke { .. })
            || by_owner
            || self.is_checkpoint(op)
        {
            &[]
        } else {
            &op.header.vaults
        }
    }

    /// Verifies the access record that a response gives as current for `vault`.
    pub(super) fn access_record(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        vault: InodeId,
    ) -> Result<Arc<KnownRecord>, ClientError> {
        let op = proven.op(leaf)?;
        if let Some(known) = self.record(&op.leaf(&Object::Vault(vault))?.hash) {
            return Ok(known);
        }
        let record = self.verify_record(proven, leaf, vault, None, |hash| self.record(hash))?;
        self.remember_record(op, &record);
        Ok(record)
    }

    /// Keeps a verified record for this session, and a checkpoint for later ones.
    pub(super) fn remember_record(&self, op: &ProvenOp, record: &Arc<KnownRecord>) {
        if !self.prerequisites(op).is_empty() && !record.is_revocation {
            self.checkpoints.insert(digest(op), record.delegations.clone());
        }
        self.records.insert(record.hash, Some(Arc::clone(record)));
    }

    /// Verifies a record of `vault`. `verified` looks up the records that its op cites.
    pub(super) fn verify_record(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        vault: InodeId,
        replaced: Option<u64>,
        verified: impl Fn(&LeafHash) -> Option<Arc<KnownRecord>>,
    ) -> Result<Arc<KnownRecord>, ClientError> {
        let (op, set_at) = (proven.op(leaf)?, proven.sequence(leaf)?);
        let found = op.leaf(&Object::Vault(vault))?;
        let Leaf::Access(access) = found.leaf else { return Err(wrong_answer()) };
        ensure(
            payload_hash(&leaf.payload) == access.members,
            "an access list that differs from the signed one",
        )?;
        let owner = self.owners.lock().get(&access.home).copied();
        ensure(
            owner == Some(access.owner),
            "an access record that names the wrong owner for its home",
        )?;
        ensure(vault != access.home || access.parent.is_none(), "a home that names a parent")?;
        let (author, founder) = (op.header.principal, self.founder(access.owner));
        let mut record = KnownRecord {
            vault,
            hash: found.hash,
            members: decode("list of members", &leaf.payload)?,
            is_group: founder.is_some() && vault == access.home,
            is_revocation: matches!(op.op, Op::Revoke { .. }),
            revoked_holders: Vec::new(),
            leaf: access,
            signed_after: earliest(op),
            delegations: Delegations::new(),
            set: set_at,
            replaced,
        };
        // Trust the owner's and the user's own records, whose authors verified the earlier ones when signing.
        // Revocations are the exception: they are signed without resolving the path.
        let is_trusted =
            !record.is_revocation && (author == record.leaf.owner || author == self.own);
        match (!is_trusted).then(|| self.checkpoints.get(&digest(op))).flatten() {
            Some(delegations) => record.delegations = delegations,
            None => {
                self.check_author(op)?;
                if !is_trusted {
                    (record.delegations, record.revoked_holders) =
                        authorize(op, &record, &cited(op, set_at, verified), founder)?;
                }
            }
        }
        // Try all members, so that one query can fetch the rotations of all whose identity differs.
        let mut admitted = Ok(());
        for member in &record.members {
            admitted = admitted.and(self.admit_identity(member.principal, member.identity));
        }
        admitted?;
        Ok(Arc::new(record))
    }
}

/// Identifies an op together with its author and signed time.
fn digest(op: &ProvenOp) -> Hash {
    Hash::of("coffer/v1/client/verified-record", &encode(&(&op.header, &op.op)))
}

/// Checks that a user other than the home's owner was allowed to set `record`. Returns the shares that their authority
/// depends on, and the revoked members who know the key.
fn authorize(
    op: &ProvenOp,
    record: &KnownRecord,
    cited: &[Arc<KnownRecord>],
    founder: Option<PrincipalId>,
) -> Result<(Delegations, Vec<PrincipalId>), ClientError> {
    let (leaf, author) = (&record.leaf, op.header.principal);
    let of_home = || cited.iter().filter(|it| it.leaf.home == leaf.home);
    let previous = |expected: Option<LeafHash>| {
        let previous = of_home().find(|it| it.vault == record.vault);
        let previous = previous
            .ok_or_else(|| ClientError::tampered("an access record without its predecessor"))?;
        ensure(
            Some(previous.hash) == expected,
            "an access record that replaces a different one than it cites",
        )?;
        Ok::<_, ClientError>(previous)
    };
    let granted = |start, needed| delegations_for_role(op, record, cited, start, needed);
    let mut holders = Vec::new();
    let delegations = match &op.op {
        Op::CreateGroup { .. } => {
            (founder == Some(author) && record.is_group && leaf.epoch == FIRST_KEY)
                .then(Delegations::new)
        }
        Op::Share { entry: Some(entry), .. } => {
            ensure(
                entry.leaf.inode == record.vault,
                "a first share whose entry is that of a different file",
            )?;
            // A restricted share has no parent in its record.
            let is_parent = |it: &&Arc<KnownRecord>| {
                leaf.parent.as_ref().map_or(leaf.restricted, |parent| parent.vault == it.vault)
            };
            of_home()
                .filter(is_parent)
                .filter_map(|parent| granted(parent, Role::Admin))
                .reduce(merge_alternatives)
        }
        Op::Share { vault, entry: None } => {
            let previous = previous(vault.expected)?;
            let step = leaf.epoch.checked_sub(previous.leaf.epoch);
            ensure(
                step == Some(1) || step == Some(0) && !previous.is_revocation,
                "an access record with the wrong key epoch",
            )?;
            granted(previous, Role::Admin)
        }
        Op::Rekey { vault } => {
            let previous = previous(vault.expected)?;
            ensure(
                leaf.epoch.checked_sub(previous.leaf.epoch) == Some(1),
                "a key rotation with the wrong epoch",
            )?;
            ensure(
                leaf.changes_only_keys(&previous.leaf),
                "a key rotation that changes more than the key",
            )?;
            granted(previous, Role::Writer)
        }
        Op::Revoke { vault } => {
            let previous = previous(vault.expected)?;
            let revocation =
                Revocation::between((&previous.leaf, &previous.members), (leaf, &record.members));
            let administers = |group: &Arc<KnownRecord>| {
                group.is_group && group.member(author).is_some_and(Member::is_permanent_admin)
            };
            let is_allowed = match revocation {
                Some(revocation) if record.is_group => revocation == Revocation::Revokes(author),
                Some(_) => of_home().any(administers),
                None => false,
            };
            holders.clone_from(&previous.revoked_holders);
            match revocation {
                Some(Revocation::Revokes(principal)) => holders.extend(
                    previous
                        .member(principal)
                        .filter(|it| it.is_active(previous.signed_after))
                        .map(|_| principal),
                ),
                Some(Revocation::Reinstates(principal)) => {
                    ensure(holders.contains(&principal), "a reinstated member who lacks the key")?
                }
                None => {}
            }
            is_allowed.then(|| previous.delegations.clone())
        }
        _ => None,
    };
    ensure(delegations.is_some(), "an access record signed by a user who may not change it")?;
    let delegations = delegations.unwrap_or_default();
    ensure(
        record.vault != leaf.home || delegations.is_empty(),
        "a group's members changed by an admin of one of its folders",
    )?;
    Ok((delegations, holders))
}

/// Checks that the author has the `needed` role on the access list `start` or one of its signed parents. If so, returns
/// the shares that this authority depends on.
fn delegations_for_role(
    op: &ProvenOp,
    record: &KnownRecord,
    cited: &[Arc<KnownRecord>],
    start: &Arc<KnownRecord>,
    needed: Role,
) -> Option<Delegations> {
    let (mut list, mut delegations) = (start, Delegations::new());
    for _ in 0..VAULTS_RELIED_MAX {
        for (vault, sequence) in &list.delegations {
            let latest = delegations.entry(vault.clone()).or_default();
            *latest = (*latest).max(*sequence);
        }
        if role_by(cited, &[list], op) >= Some(needed) {
            // Record a dependency only for admin changes: a key rotation grants nothing, and may follow a move out of
            // the authorising parent.
            if needed == Role::Admin && ![record.vault, record.leaf.home].contains(&list.vault) {
                delegations.insert([list.vault].into(), record.set);
            }
            return Some(delegations);
        }
        let parent = list.leaf.parent.as_ref().filter(|_| !list.leaf.restricted)?;
        list =
            cited.iter().find(|it| it.vault == parent.vault && it.leaf.home == record.leaf.home)?;
    }
    None
}

/// Merges two alternatives: the result is satisfied if `one` or `other` is.
fn merge_alternatives(one: Delegations, other: Delegations) -> Delegations {
    if one.len() * other.len() > DELEGATIONS_MAX {
        return one;
    }
    let mut merged = Delegations::new();
    for ((one_vaults, one_sequence), (other_vaults, other_sequence)) in
        one.iter().flat_map(|it| other.iter().map(move |other| (it, other)))
    {
        let latest = merged.entry(one_vaults | other_vaults).or_default();
        *latest = (*latest).max(*one_sequence.min(other_sequence));
    }
    merged
}

/// The access records that an op references and that were current at its log position.
pub(super) fn cited(
    op: &ProvenOp,
    sequence: u64,
    verified: impl Fn(&LeafHash) -> Option<Arc<KnownRecord>>,
) -> Vec<Arc<KnownRecord>> {
    let was_current = |record: &Arc<KnownRecord>| {
        record.set <= sequence && record.replaced.is_none_or(|replaced| replaced >= sequence)
    };
    op.header.vaults.iter().filter_map(verified).filter(was_current).collect()
}

/// The role of an op's author according to `lists`, nearest first. `cited` has the records of the author's groups.
pub(super) fn role_by(
    cited: &[Arc<KnownRecord>],
    lists: &[&Arc<KnownRecord>],
    op: &ProvenOp,
) -> Option<Role> {
    role_of(op.header.principal, cited, lists, earliest(op))
}

/// The role of a user at a time, directly or through one of `groups`.
pub(super) fn role_of(
    principal: PrincipalId,
    groups: &[Arc<KnownRecord>],
    lists: &[&Arc<KnownRecord>],
    time: LogTime,
) -> Option<Role> {
    let listed = |member: &Member| {
        let group =
            groups.iter().find(|group| group.is_group && group.leaf.owner == member.principal);
        match group.and_then(|group| group.member(principal)) {
            Some(joined) => AccessEntry::from(member).through_group(principal, joined.role),
            None => AccessEntry::from(member),
        }
    };
    let list = |record: &&Arc<KnownRecord>| AccessList {
        vault: record.vault,
        listed: record.members.iter().map(listed).collect(),
        restricted: record.leaf.restricted,
    };
    highest_role(&access(principal, &lists.iter().map(list).collect::<Vec<_>>(), time))
}
