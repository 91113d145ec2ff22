//! A session's connection to its cluster: transport, credentials, and what is known so far about time, revisions and
//! authors.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use coffer_crypto::hpke::HpkeSecret;
use coffer_model::descriptor::Descriptor;
use coffer_model::encoding::decode;
use coffer_model::id::{ClusterId, PrincipalId};
use coffer_model::position::Position;
use coffer_model::session::SignedCertificate;

use crate::local::watermarks::Seen;
use crate::metadata::known_keys::People;
use crate::metadata::verify::{Vault, Verifier};
use crate::transport::{Credentials, Transport, pinning};
use crate::types::clock::LogClock;
use crate::types::error::ClientError;

/// A session's connection to its cluster.
pub(crate) struct Connection {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) cluster: ClusterId,
    pub(crate) descriptor: LiveDescriptor,
    pub(crate) principal: PrincipalId,
    pub(crate) login: RwLock<Arc<Login>>,
    /// Opens what is sealed to the user.
    pub(crate) hpke: HpkeSecret,
    /// Open what was sealed to the user before the keys were renewed.
    pub(crate) former_hpke: Vec<HpkeSecret>,
    pub(crate) clock: LogClock,
    pub(crate) seen: Seen,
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
        Arc::clone(&self.login.read().unwrap_or_else(PoisonError::into_inner))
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
        let known = self.descriptor.get();
        if known.member_key(position.member).is_none() {
            self.knows_later(known.number).await?;
        }
        let signed = self.descriptor.get().member_key(position.member).is_some_and(|key| {
            position.revision == revision && position.verify(&self.cluster, &key).is_ok()
        });
        if !signed {
            return Err(ClientError::tampered("the revision is not signed by any metadata member"));
        }
        self.seen.check_revision(revision, at_least, Some(position))
    }

    /// Whether there is a later descriptor than the one of this number: one that another call has learnt of
    /// meanwhile, or one that is asked for now.
    pub(crate) async fn knows_later(&self, number: u64) -> Result<bool, ClientError> {
        let known = self.descriptor.get();
        if known.number > number {
            return Ok(true);
        }
        let (latest, _) =
            pinning::later(&*self.transport, &self.cluster, Descriptor::clone(&known)).await?;
        self.descriptor.learn(latest);
        Ok(self.descriptor.get().number > number)
    }
}

/// The latest descriptor a session knows.
pub(crate) struct LiveDescriptor(RwLock<Arc<Descriptor>>);

impl LiveDescriptor {
    pub(crate) fn new(descriptor: Descriptor) -> Self {
        Self(RwLock::new(Arc::new(descriptor)))
    }

    pub(crate) fn get(&self) -> Arc<Descriptor> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes a verified one, if it is later.
    pub(crate) fn learn(&self, latest: Descriptor) {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if latest.number > known.number {
            *known = Arc::new(latest);
        }
    }
}
