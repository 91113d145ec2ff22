//! Verifies the author of an op: session certificates, the identities that sign them, and user and group records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use coffer_model::bundle::{Author, NOT_AFTER_MS_MAX, OpProof, ProvenOp};
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::object::{GroupLeaf, Leaf, Object, SessionLeaf, UserLeaf};
use coffer_model::op::{Change, Op, renewal_bytes};
use coffer_model::session::{Certificate, CertificateHash};
use coffer_model::signing::{Domain, PublicKey};
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;

use super::proofs::{Proven, earliest};
use super::{Checked, Principal, Verifier};
use crate::types::error::ClientError;

/// A user's current or previous signing key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Identity {
    pub(crate) key: PublicKey,
    /// When the key was replaced. `None` if it is current or its history was not fetched.
    until: Option<LogTime>,
}

impl Identity {
    /// An identity with no known successor.
    pub(crate) const fn of(key: PublicKey) -> Self {
        Self { key, until: None }
    }

    fn is_valid_at(&self, time: LogTime) -> bool {
        self.until.is_none_or(|until| time <= until)
    }
}

impl Verifier {
    /// The hash of the session that signed an op, if that session is not yet verified.
    pub(super) fn unknown_session(&self, op: &ProvenOp) -> Option<CertificateHash> {
        match op.header.author {
            Author::Session(hash) if self.sessions.get(&hash).is_none() => Some(hash),
            Author::Session(_) | Author::Identity => None,
        }
    }

    /// Verifies and caches a session. Its certificate must be signed by a known user's identity.
    pub(crate) fn admit_session(
        &self,
        hash: CertificateHash,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
    ) -> Result<(), ClientError> {
        let invalid = |why: &str| ClientError::tampered(format!("a session: {why}"));
        let op = proven.op(leaf)?;
        let Leaf::Session(SessionLeaf { certificate, .. }) = op.leaf(&Object::Session(hash))?.leaf
        else {
            return Err(invalid("another object"));
        };
        let content = &certificate.certificate;
        if content.hash() != hash
            || content.cluster != self.cluster
            || content.suite != coffer_model::SUITE
        {
            return Err(invalid("another certificate"));
        }
        let identities = self.identities(content.principal);
        if identities.is_empty() {
            return Err(invalid("of an unknown user"));
        }
        let has_signed = |identity: &Identity| {
            identity.is_valid_at(content.issued) && certificate.verify(&identity.key).is_ok()
        };
        let Some(Identity { key: identity, .. }) = identities.into_iter().find(has_signed) else {
            self.unproven.lock().insert(content.principal);
            return Err(invalid("not vouched for by its user"));
        };
        let is_validly_logged = match &op.op {
            Op::OpenSession { .. } => {
                op.header.author == Author::Identity
                    && op.header.key == identity
                    && op.header.principal == content.principal
            }
            // The certificate is signed by the identity, regardless of who closed the session.
            Op::CloseSession { .. } => true,
            _ => false,
        };
        if !is_validly_logged {
            return Err(invalid("not opened by its user"));
        }
        self.sessions.insert(hash, Arc::new(certificate.certificate));
        Ok(())
    }

    /// Caches this client's own session certificate without verifying it.
    pub(crate) fn trust_session(&self, certificate: &Certificate) {
        self.sessions.insert(certificate.hash(), Arc::new(certificate.clone()));
    }

    /// Records the identities and home of a user or group whose record and pin were verified.
    pub(crate) fn admit_principal(&self, verified: &Principal) -> Result<(), ClientError> {
        self.admit_identities(verified.id, verified.identities.clone())?;
        self.admit_owner(verified.home, verified.id)
    }

    fn admit_owner(&self, home: InodeId, owner: PrincipalId) -> Result<(), ClientError> {
        let mut owners = self.owners.lock();
        if *owners.entry(home).or_insert(owner) == owner {
            return Ok(());
        }
        Err(ClientError::tampered("a home that belongs to two users"))
    }

    /// Whether a principal's home is known.
    pub(crate) fn knows_owner(&self, owner: PrincipalId) -> bool {
        let owners = self.owners.lock();
        owners.values().any(|it| *it == owner)
    }

    /// The creator of a group, or `None` for a user.
    pub(crate) fn founder(&self, group: PrincipalId) -> Option<PrincipalId> {
        let founders = self.founders.lock();
        founders.get(&group).copied()
    }

    /// Records a group, so that its creator's signatures can be verified. Access lists use the hash of this record as
    /// the group's identity.
    pub(crate) fn admit_group(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        name: &UserName,
        check: impl FnOnce(PrincipalId, PublicKey) -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        let (group, identity) = group_of(proven.op(leaf)?, name)?;
        check(group.principal, identity)?;
        self.admit_identity(group.principal, identity)?;
        self.admit_identity(group.founder, group.founder_identity)?;
        self.admit_owner(group.home, group.principal)?;
        let mut founders = self.founders.lock();
        founders.insert(group.principal, group.founder);
        Ok(())
    }

    /// Verifies that a group's record is signed by its creator, and returns it with its hash.
    pub(crate) fn group(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        name: &UserName,
    ) -> Result<(GroupLeaf, PublicKey), ClientError> {
        let op = proven.op(leaf)?;
        let (group, identity) = group_of(op, name)?;
        self.check_author(op)?;
        if op.header.principal != group.founder {
            return Err(ClientError::tampered("a group that somebody else has signed"));
        }
        Ok((group, identity))
    }

    pub(crate) fn admit_home(&self, home: InodeId) {
        let mut owners = self.owners.lock();
        owners.insert(home, self.own);
    }

    /// Records a principal's identity from a lookup or an access list. Fails if it conflicts with the known ones.
    pub(crate) fn admit_identity(
        &self,
        principal: PrincipalId,
        identity: PublicKey,
    ) -> Result<(), ClientError> {
        let mut identities = self.identities.lock();
        let known = identities.entry(principal).or_insert_with(|| vec![Identity::of(identity)]);
        if known.iter().any(|known| known.key == identity) {
            return Ok(());
        }
        self.unproven.lock().insert(principal);
        Err(ClientError::tampered(format!("the user {principal} has two identities")))
    }

    /// Records a user's identity chain, in which each key signed the next. It must include all keys known so far.
    pub(crate) fn admit_identities(
        &self,
        principal: PrincipalId,
        identity_chain: Vec<Identity>,
    ) -> Result<(), ClientError> {
        let mut identities = self.identities.lock();
        let known = identities.entry(principal).or_default();
        if !known.iter().all(|known| identity_chain.iter().any(|it| it.key == known.key)) {
            return Err(ClientError::tampered(format!("the user {principal} has two identities")));
        }
        *known = identity_chain;
        Ok(())
    }

    /// Records the identity chains of listed users who have rotated their keys.
    pub(crate) fn admit_renewals(
        &self,
        proven: &Proven,
        renewals: &[pb::ProvenLeaf],
    ) -> Result<(), ClientError> {
        for (principal, identities) in self.identity_chains(proven, renewals)? {
            self.admit_identities(principal, identities)?;
        }
        Ok(())
    }

    /// Builds each user's identity chain from their key rotation records, oldest first.
    fn identity_chains(
        &self,
        proven: &Proven,
        renewals: &[pb::ProvenLeaf],
    ) -> Result<BTreeMap<PrincipalId, Vec<Identity>>, ClientError> {
        let mut chains: BTreeMap<PrincipalId, Vec<Identity>> = BTreeMap::new();
        for renewal in renewals {
            let op = proven.op(renewal)?;
            let Op::RenewUser { user: Change { key: name, .. }, .. } = &op.op else {
                return Err(ClientError::tampered("new keys that are none"));
            };
            let user = user_of(op, &self.cluster, name)?.leaf;
            let (previous, until) = (op.header.key, Some(op.header.not_after));
            let identities = chains.entry(user.principal).or_default();
            match identities.last_mut() {
                Some(last) if last.key == previous => last.until = until,
                Some(_) => {
                    return Err(ClientError::tampered("identities that do not follow each other"));
                }
                None => identities.push(Identity { key: previous, until }),
            }
            identities.push(Identity::of(user.identity));
        }
        Ok(chains)
    }

    /// Takes the users who appeared with an unknown key. Their identity chains must be fetched before their records are
    /// rejected.
    pub(crate) fn take_unproven(&self) -> BTreeSet<PrincipalId> {
        std::mem::take(&mut *self.unproven.lock())
    }

    /// Verifies that a user record has the requested name and is signed by the user's own identity. Also returns the
    /// user's identities, the current one last.
    pub(crate) fn user(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        name: &UserName,
        renewals: &[pb::ProvenLeaf],
    ) -> Result<(UserLeaf, Vec<Identity>), ClientError> {
        let user = user_of(proven.op(leaf)?, &self.cluster, name)?.leaf;
        let mut renewed = self.identity_chains(proven, renewals)?;
        let identities = renewed.remove(&user.principal);
        let identities = identities.unwrap_or_else(|| vec![Identity::of(user.identity)]);
        if identities.last().is_none_or(|last| last.key != user.identity) {
            return Err(ClientError::tampered("a renewal of keys is withheld"));
        }
        Ok((user, identities))
    }

    /// Checks that the key in an op's header belongs to its principal.
    pub(super) fn check_author(&self, op: &ProvenOp) -> Result<(), ClientError> {
        let invalid = |why: &str| ClientError::tampered(format!("an op's author: {why}"));
        let header = &op.header;
        let by_identity = op.op.is_signed_by_identity();
        match header.author {
            Author::Identity => {
                if !by_identity {
                    return Err(invalid("an identity signs no such op"));
                }
                let signs = |identity: &Identity| {
                    identity.key == header.key && identity.is_valid_at(earliest(op))
                };
                if !self.identities(header.principal).iter().any(signs) {
                    return Err(invalid("another identity"));
                }
            }
            Author::Session(hash) => {
                let certificate =
                    self.sessions.get(&hash).ok_or_else(|| invalid("unknown session"))?;
                if by_identity
                    || certificate.principal != header.principal
                    || certificate.key != header.key
                {
                    return Err(invalid("another session's key"));
                }
                // The op was applied before the session expired, so its `not_after` cannot be much later.
                if header.not_after > certificate.expires.plus_ms(NOT_AFTER_MS_MAX) {
                    return Err(invalid("signed after the end of its session"));
                }
            }
        }
        Ok(())
    }

    fn identities(&self, principal: PrincipalId) -> Vec<Identity> {
        let identities = self.identities.lock();
        identities.get(&principal).cloned().unwrap_or_default()
    }
}

/// Verifies that the user record in a login response has the requested name and is signed by the user's own identity.
pub(crate) fn user_record(
    proof: &OpProof,
    cluster: &ClusterId,
    name: &UserName,
) -> Result<Checked<UserLeaf>, ClientError> {
    user_of(&proof.verify(cluster, |_, _| false)?.into_inner(), cluster, name)
}

pub(super) fn group_of(
    op: &ProvenOp,
    name: &UserName,
) -> Result<(GroupLeaf, PublicKey), ClientError> {
    let found = op.leaf(&Object::Group(name.clone()))?;
    match found.leaf {
        Leaf::Group(group) => Ok((group, found.hash.as_identity())),
        _ => Err(ClientError::tampered("another object than a group")),
    }
}

fn user_of(
    op: &ProvenOp,
    cluster: &ClusterId,
    name: &UserName,
) -> Result<Checked<UserLeaf>, ClientError> {
    let invalid = |why: &str| ClientError::tampered(format!("the user record: {why}"));
    let found = op.leaf(&Object::User(name.clone()))?;
    let Leaf::User(user) = found.leaf else { return Err(invalid("another object")) };
    // In a key rotation, the previous identity signs the op and the new one signs the record.
    let is_signed = match &op.op {
        Op::RenewUser { consent, .. } => {
            let bytes = renewal_bytes(&op.header.key, &user);
            user.identity.verify(Domain::Renewal, cluster, &bytes, consent).is_ok()
        }
        _ => op.header.key == user.identity,
    };
    let is_self_signed =
        is_signed && op.header.author == Author::Identity && op.header.principal == user.principal;
    if !is_self_signed {
        return Err(invalid("not signed by the identity it names"));
    }
    let author = user.principal;
    Ok(Checked { leaf: user, hash: found.hash, payload: Bytes::new(), author, sequence: 0 })
}
