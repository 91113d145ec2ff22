//! Fetches and verifies principals: users and groups.

use std::sync::Arc;

use coffer_crypto::hpke::{HpkePublicKey, HpkeSecret};
use coffer_model::access::{EVERYBODY, Member};
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::object::{Custody, UserLeaf};
use coffer_model::signing::PublicKey;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;
use coffer_proto::{QUERIES_PER_READ, v1 as pb};

use super::identity::Identity;
use super::identity::group_of;
use super::proofs::Proven;
use super::{KnownRecord, ensure, wrong_answer};
use crate::metadata::connection::Connection;
use crate::types::error::ClientError;

/// A user or group with a verified record, and an identity that matches its pin.
#[derive(Clone)]
pub(crate) struct Principal {
    pub(crate) id: PrincipalId,
    pub(crate) name: UserName,
    /// A user's signing key, or the hash of a group's record.
    pub(crate) identity: PublicKey,
    /// All of the principal's identities, the current one last.
    pub(super) identities: Vec<Identity>,
    pub(crate) home: InodeId,
    /// The public key to which root keys are encrypted.
    pub(crate) public_key: HpkePublicKey,
    /// The generation of `public_key`. 0 for a user.
    pub(crate) epoch: u32,
    /// Whether the user, or any member of the group, is in gateway custody.
    pub(crate) at_gateway: bool,
    /// The access record of a group's home, which lists its members.
    pub(crate) group: Option<Arc<KnownRecord>>,
}

impl Principal {
    /// Whether `key` is a current or previous identity.
    pub(crate) fn has_identity(&self, key: &PublicKey) -> bool {
        self.identities.iter().any(|identity| identity.key == *key)
    }

    /// The pseudo-principal that stands for all logged-in users.
    fn everybody(cluster: &ClusterId) -> Result<Self, ClientError> {
        let identity = Member::everybody().identity;
        Ok(Self {
            id: EVERYBODY,
            name: "everybody".parse().map_err(|_| ClientError::Stopped)?,
            identity,
            identities: vec![Identity::of(identity)],
            home: InodeId::from_bytes([0; 16]),
            public_key: HpkeSecret::of_everybody(cluster).public_key(),
            epoch: 0,
            at_gateway: true,
            group: None,
        })
    }

    fn of_user(name: UserName, user: &UserLeaf, identities: Vec<Identity>) -> Self {
        Self {
            id: user.principal,
            name,
            identity: user.identity,
            identities,
            home: user.home,
            public_key: HpkePublicKey::from_bytes(user.hpke),
            epoch: 0,
            at_gateway: user.custody == Custody::Gateway,
            group: None,
        }
    }
}

fn by_id(principal: &PrincipalId) -> pb::UserQuery {
    pb::UserQuery {
        without_keys: true,
        principal: principal.as_bytes().to_vec().into(),
        name: String::new(),
    }
}

fn by_name(name: &UserName) -> pb::UserQuery {
    pb::UserQuery { without_keys: true, principal: bytes::Bytes::new(), name: name.to_string() }
}

impl Connection {
    pub(crate) async fn principal_named(
        &self,
        name: &UserName,
    ) -> Result<Option<Principal>, ClientError> {
        Ok(self.query_principals(&[by_name(name)]).await?.pop().flatten())
    }

    /// The ID and identity that the cluster reports for a name, ignoring any pin.
    pub(crate) async fn unpinned(
        &self,
        name: &UserName,
    ) -> Result<(PrincipalId, PublicKey), ClientError> {
        let mut response = self.ask(vec![Query::User(by_name(name))]).await?;
        let Some(Answer::User(answer)) = response.answers.pop() else { return Err(wrong_answer()) };
        let leaf = answer
            .user
            .as_ref()
            .ok_or_else(|| ClientError::UnknownUser { name: name.to_string() })?;
        if answer.home.is_some() {
            let (group, identity) = group_of(response.proven.op(leaf)?, name)?;
            return Ok((group.principal, identity));
        }
        let (user, _) = self.verifier.user(&response.proven, leaf, name, &answer.renewals)?;
        Ok((user.principal, user.identity))
    }

    /// Looks up users and groups by ID, preserving order.
    pub(crate) async fn principals(
        &self,
        ids: &[PrincipalId],
    ) -> Result<Vec<Option<Principal>>, ClientError> {
        self.query_principals(&ids.iter().map(by_id).collect::<Vec<_>>()).await
    }

    /// Fetches the users and groups on a signed access list, with their current keys.
    pub(crate) async fn members(&self, members: &[Member]) -> Result<Vec<Principal>, ClientError> {
        let ids: Vec<PrincipalId> = members.iter().map(|member| member.principal).collect();
        let checked = members.iter().zip(self.principals(&ids).await?).map(|(member, found)| {
            let found = found
                .ok_or_else(|| ClientError::tampered("the record of a listed user is withheld"))?;
            if !found.has_identity(&member.identity) {
                return Err(ClientError::KeyChanged { name: found.name.to_string() });
            }
            // Pin a key rotation, so that a server cannot withhold it later.
            self.verifier.admit_identities(found.id, found.identities.clone())?;
            if found.identities.len() > 1 {
                self.people.meet(&found)?;
            }
            Ok(found)
        });
        checked.collect()
    }

    async fn query_principals(
        &self,
        queries: &[pb::UserQuery],
    ) -> Result<Vec<Option<Principal>>, ClientError> {
        let mut found = Vec::with_capacity(queries.len());
        for batch in queries.chunks(QUERIES_PER_READ) {
            let response = self.ask(batch.iter().cloned().map(Query::User).collect()).await?;
            for (query, answer) in batch.iter().zip(response.answers) {
                let Answer::User(answer) = answer else { return Err(wrong_answer()) };
                found.push(match &answer.home {
                    Some(home) => Some(
                        self.group(query, &response.proven, &answer, home, response.revision)
                            .await?,
                    ),
                    None if answer.user.is_some() => {
                        Some(self.user(query, &response.proven, &answer)?)
                    }
                    None if *query == by_id(&EVERYBODY) => {
                        Some(Principal::everybody(&self.cluster)?)
                    }
                    None => None,
                });
            }
        }
        Ok(found)
    }

    fn user(
        &self,
        query: &pb::UserQuery,
        proven: &Proven,
        answer: &pb::UserAnswer,
    ) -> Result<Principal, ClientError> {
        let (name, leaf) = record_of(answer)?;
        let (user, identities) = self.verifier.user(proven, leaf, &name, &answer.renewals)?;
        let user = Principal::of_user(name, &user, identities);
        self.check_requested_and_pinned(query, &user.name, user.id, |key| user.has_identity(key))?;
        Ok(user)
    }

    async fn group(
        &self,
        query: &pb::UserQuery,
        proven: &Proven,
        answer: &pb::UserAnswer,
        home: &pb::Vault,
        revision: u64,
    ) -> Result<Principal, ClientError> {
        self.admit_group(query, proven, answer)?;
        let (name, leaf) = record_of(answer)?;
        let ops = [leaf].into_iter().chain(&home.record).map(|leaf| proven.op(leaf).cloned());
        let ops: Vec<_> = ops.collect::<Result<_, _>>()?;
        self.admit_authors(&ops).await?;
        let (group, identity) = self.verifier.group(proven, leaf, &name)?;
        let record = self.current_record(proven, home, (group.home, group.home), revision)?;
        Ok(Principal {
            id: group.principal,
            name,
            identity,
            identities: vec![Identity::of(identity)],
            home: group.home,
            public_key: HpkePublicKey::from_bytes(record.leaf.public_key),
            epoch: record.leaf.epoch,
            at_gateway: record.leaf.gateway_custody,
            group: Some(record),
        })
    }

    /// Checks that a record is the requested one, and that its identities include the pinned one.
    fn check_requested_and_pinned(
        &self,
        query: &pb::UserQuery,
        name: &UserName,
        id: PrincipalId,
        has_identity: impl Fn(&PublicKey) -> bool,
    ) -> Result<(), ClientError> {
        ensure(
            *query == by_id(&id) || *query == by_name(name),
            "a different user than was requested",
        )?;
        ensure(self.people.allows(name, id, has_identity)?, "a key that is not the pinned one")
            .map_err(|_| ClientError::KeyChanged { name: name.to_string() })
    }

    /// Fetches a principal's home, unless it is already known.
    pub(super) async fn fetch_owner(&self, owner: PrincipalId) -> Result<(), ClientError> {
        if self.verifier.knows_owner(owner) {
            return Ok(());
        }
        let query = by_id(&owner);
        let mut response = self.ask(vec![Query::User(query.clone())]).await?;
        let Some(Answer::User(answer)) = response.answers.pop() else { return Err(wrong_answer()) };
        if answer.home.is_some() {
            return self.admit_group(&query, &response.proven, &answer);
        }
        self.verifier.admit_principal(&self.user(&query, &response.proven, &answer)?)
    }

    /// Fetches the identity chains of users who appeared with an unknown key. The caller then retries the failed
    /// verification.
    pub(crate) async fn refresh_identities(&self) -> Result<(), ClientError> {
        // A concurrent caller waits, and then sees the first one's result.
        let _lock = self.identity_fetch_lock.lock().await;
        let unproven: Vec<PrincipalId> = self.verifier.take_unproven().into_iter().collect();
        for batch in unproven.chunks(QUERIES_PER_READ) {
            let queries = batch.iter().map(|id| Query::User(by_id(id))).collect();
            let response = self.ask(queries).await?;
            for answer in response.answers {
                let Answer::User(answer) = answer else {
                    return Err(wrong_answer());
                };
                self.verifier.admit_renewals(&response.proven, &answer.renewals)?;
            }
        }
        Ok(())
    }

    fn admit_group(
        &self,
        query: &pb::UserQuery,
        proven: &Proven,
        answer: &pb::UserAnswer,
    ) -> Result<(), ClientError> {
        let (name, leaf) = record_of(answer)?;
        self.verifier.admit_renewals(proven, &answer.renewals)?;
        self.verifier.admit_group(proven, leaf, &name, |id, identity| {
            self.check_requested_and_pinned(query, &name, id, |key| *key == identity)
        })
    }
}

fn record_of(answer: &pb::UserAnswer) -> Result<(UserName, &pb::ProvenLeaf), ClientError> {
    let found = answer.name.parse().ok().zip(answer.user.as_ref());
    found.ok_or_else(|| ClientError::tampered("a user without a name or record"))
}
