//! A session's connection to its cluster: transport, credentials, and what is known so far about time, revisions and
//! authors.

use std::collections::BTreeMap;
use std::sync::Arc;

use coffer_crypto::hpke::HpkeSecret;
use coffer_model::encoding::decode;
use coffer_model::id::{ClusterId, PrincipalId};
use coffer_model::position::Position;
use coffer_model::session::SignedCertificate;
use parking_lot::{Mutex, RwLock};

use crate::local::watermarks::Seen;
use crate::metadata::known_keys::People;
use crate::metadata::verify::{Descriptors, Members, Need, Vault, Verifier};
use crate::transport::{Credentials, Transport};
use crate::types::clock::LogClock;
use crate::types::error::ClientError;

/// A session's connection to its cluster.
pub(crate) struct Connection {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) cluster: ClusterId,
    pub(crate) members: Members,
    pub(crate) principal: PrincipalId,
    pub(crate) login: RwLock<Arc<Login>>,
    /// Opens what is sealed to the user.
    pub(crate) hpke: HpkeSecret,
    /// Open what was sealed to the user before the keys were renewed.
    pub(crate) former_hpke: Vec<HpkeSecret>,
    pub(crate) clock: LogClock,
    pub(crate) seen: Arc<Seen>,
    pub(crate) verifier: Verifier,
    pub(crate) people: People,
    /// Held by whoever asks for identities.
    pub(crate) proving: tokio::sync::Mutex<()>,
    /// The homes of the groups that the user is in: their keys open what is shared with a group.
    pub(crate) groups: Mutex<BTreeMap<PrincipalId, Arc<Vault>>>,
}

/// What authenticates calls. A later login of the same user can replace it.
pub(crate) struct Login {
    pub(crate) credentials: Credentials,
    pub(crate) certificate: SignedCertificate,
}

impl Connection {
    pub(crate) fn login(&self) -> Arc<Login> {
        Arc::clone(&self.login.read())
    }

    /// Checks the revision of an answer to a question that asked for at least `at_least`, and remembers it as far as a
    /// member has signed it. Members of former releases sign none.
    pub(crate) async fn admit_revision(
        &self,
        revision: u64,
        at_least: u64,
        position: &[u8],
    ) -> Result<(), ClientError> {
        if position.is_empty() || revision <= self.seen.revision() {
            return self.seen.check_revision(revision, at_least, None);
        }
        let position: Position = decode("position", position)?;
        let known = self.descriptors().get();
        if known.member_key(position.member).is_none() {
            self.descriptors().knows_later(known.number).await?;
        }
        let signed = self.descriptors().get().member_key(position.member).is_some_and(|key| {
            position.revision == revision && position.verify(&self.cluster, &key).is_ok()
        });
        if !signed {
            return Err(ClientError::tampered("the revision is not signed by any metadata member"));
        }
        self.seen.check_revision(revision, at_least, Some(position))
    }

    pub(crate) fn descriptors(&self) -> &Descriptors {
        &self.members.descriptors
    }

    /// Cross-checks the answers that a step relies on, or the write that it has made.
    pub(crate) async fn confirm(&self, need: Need) -> Result<(), ClientError> {
        Box::pin(self.members.confirm(Some(&self.login().credentials), need)).await
    }
}
