//! Users and groups: whom something can be shared with.

use std::sync::Arc;

use coffer_crypto::hpke::{HpkePublicKey, HpkeSecret};
use coffer_model::access::{EVERYBODY, Member};
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::object::{Custody, UserLeaf};
use coffer_model::signing::PublicKey;
use coffer_proto::QUERIES_PER_READ;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use crate::connection::Connection;
use crate::error::ClientError;
use crate::verify::{Identity, KnownRecord, Proven};

/// A user or a group whose record was checked.
#[derive(Clone)]
pub(crate) struct Principal {
    pub(crate) id: PrincipalId,
    pub(crate) name: UserName,
    /// The key that signs for a user; of a group, the hash of its record.
    pub(crate) identity: PublicKey,
    /// All that they ever had, the present one last.
    pub(crate) identities: Vec<Identity>,
    pub(crate) home: InodeId,
    /// What root keys are sealed to for them.
    pub(crate) public_key: HpkePublicKey,
    /// The generation of that key; 0 of a user.
    pub(crate) epoch: u32,
    /// Whether a gateway opens their keys; of a group, those of one of its members.
    pub(crate) at_gateway: bool,
    /// The access record of a group's home, which lists its members.
    pub(crate) group: Option<Arc<KnownRecord>>,
}

impl Principal {
    /// Whether a key is theirs, or was.
    pub(crate) fn has_identity(&self, key: &PublicKey) -> bool {
        self.identities.iter().any(|identity| identity.key == *key)
    }

    /// Whoever is logged in.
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

/// A question for a user or group by id.
pub(crate) fn by_id(principal: &PrincipalId) -> pb::UserQuery {
    pb::UserQuery {
        without_keys: true,
        principal: principal.as_bytes().to_vec().into(),
        name: String::new(),
    }
}

/// The same by name.
pub(crate) fn by_name(name: &UserName) -> pb::UserQuery {
    pb::UserQuery { without_keys: true, principal: bytes::Bytes::new(), name: name.to_string() }
}

impl Connection {
    /// Users and groups, each where there is one.
    pub(crate) async fn principals(
        &self,
        queries: &[pb::UserQuery],
    ) -> Result<Vec<Option<Principal>>, ClientError> {
        let mut found = Vec::with_capacity(queries.len());
        for some in queries.chunks(QUERIES_PER_READ) {
            let reading = self.ask(some.iter().cloned().map(Query::User).collect()).await?;
            let answers = reading.answers.into_iter().map(|answer| match answer {
                Answer::User(answer) => Ok(answer),
                _ => Err(ClientError::tampered("another answer than was asked for")),
            });
            let answers: Vec<pb::UserAnswer> = answers.collect::<Result<_, _>>()?;
            let mut has_groups = false;
            for answer in answers.iter().filter(|answer| answer.home.is_some()) {
                self.meet_group(&reading.proven, answer)?;
                has_groups = true;
            }
            if has_groups {
                self.admit_authors(&reading.proven).await?;
            }
            for (query, answer) in some.iter().zip(answers) {
                let principal = self.principal_of(&reading.proven, answer, reading.revision)?;
                let is_everybody =
                    principal.is_none() && query.principal[..] == EVERYBODY.as_bytes()[..];
                let everybody = is_everybody.then(|| Principal::everybody(&self.cluster));
                found.push(everybody.transpose()?.or(principal));
            }
        }
        Ok(found)
    }

    fn principal_of(
        &self,
        proven: &Proven,
        answer: pb::UserAnswer,
        revision: u64,
    ) -> Result<Option<Principal>, ClientError> {
        let Some(leaf) = &answer.user else { return Ok(None) };
        let Some(home) = &answer.home else {
            let name = name_of(&answer)?;
            let (user, all) = self.verifier.user(proven, leaf, &name, &answer.renewals)?;
            return Ok(Some(Principal::of_user(name, &user, all)));
        };
        let name = name_of(&answer)?;
        let (group, identity) = self.verifier.group(proven, leaf, &name)?;
        let record = home.record.as_ref();
        let record = record.ok_or_else(|| ClientError::tampered("a group without its home"))?;
        self.verifier.admit_renewals(proven, &home.renewals)?;
        let record = self.verifier.access_record(proven, record, group.home)?;
        self.seen.check_epoch(group.home, record.leaf.epoch, revision)?;
        Ok(Some(Principal {
            id: group.principal,
            name,
            identity,
            identities: vec![Identity::of(identity)],
            home: group.home,
            public_key: HpkePublicKey::from_bytes(record.leaf.public_key),
            epoch: record.leaf.epoch,
            at_gateway: record.leaf.gateway_custody,
            group: Some(record),
        }))
    }

    /// Takes up whose home it is that an access record is about, if that is new.
    pub(crate) async fn meet_owner(&self, owner: PrincipalId) -> Result<(), ClientError> {
        if self.verifier.knows_owner(owner) {
            return Ok(());
        }
        let mut reading = self.ask(vec![Query::User(by_id(&owner))]).await?;
        let Some(Answer::User(answer)) = reading.answers.pop() else {
            return Err(ClientError::tampered("another answer than was asked for"));
        };
        if answer.home.is_some() {
            return self.meet_group(&reading.proven, &answer);
        }
        match self.principal_of(&reading.proven, answer, reading.revision)? {
            Some(user) => self.verifier.admit_principal(&user),
            None => Err(ClientError::tampered("a home that belongs to nobody")),
        }
    }

    /// Asks for the identities of users of whom another one was named than is known. What was refused for that is looked at once
    /// more afterwards.
    pub(crate) async fn prove_identities(&self) -> Result<(), ClientError> {
        // Whoever comes second finds what the first one has asked for.
        let _one = self.proving.lock().await;
        let unproven: Vec<PrincipalId> = self.verifier.take_unproven().into_iter().collect();
        for some in unproven.chunks(QUERIES_PER_READ) {
            let queries = some.iter().map(|id| Query::User(by_id(id))).collect();
            let reading = self.ask(queries).await?;
            for answer in reading.answers {
                let Answer::User(answer) = answer else {
                    return Err(ClientError::tampered("another answer than was asked for"));
                };
                self.verifier.admit_renewals(&reading.proven, &answer.renewals)?;
            }
        }
        Ok(())
    }

    fn meet_group(&self, proven: &Proven, answer: &pb::UserAnswer) -> Result<(), ClientError> {
        let missing = || ClientError::tampered("a group without its record");
        let leaf = answer.user.as_ref().ok_or_else(missing)?;
        self.verifier.admit_renewals(proven, &answer.renewals)?;
        self.verifier.meet_group(proven, leaf, &name_of(answer)?)
    }
}

fn name_of(answer: &pb::UserAnswer) -> Result<UserName, ClientError> {
    answer.name.parse().map_err(|_| ClientError::tampered("a user without a name"))
}
