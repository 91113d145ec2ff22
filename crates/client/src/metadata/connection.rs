//! A session's connection to its cluster: transport, credentials, log clock, watermarks and verified identities.

use std::collections::BTreeMap;
use std::sync::Arc;

use coffer_crypto::hpke::HpkeSecret;
use coffer_model::encoding::decode;
use coffer_model::id::{ClusterId, PrincipalId};
use coffer_model::position::Position;
use coffer_model::session::SignedCertificate;
use parking_lot::{Mutex, RwLock};

use crate::local::watermarks::Watermarks;
use crate::metadata::known_keys::KnownIdentities;
use crate::metadata::verify::{CheckPolicy, Descriptors, Members, Vault, Verifier};
use crate::transport::{Credentials, Transport};
use crate::types::clock::LogClock;
use crate::types::error::ClientError;

pub(crate) struct Connection {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) cluster: ClusterId,
    pub(crate) members: Members,
    pub(crate) principal: PrincipalId,
    pub(crate) login: RwLock<Arc<Login>>,
    /// Decrypts keys that are encrypted to the user.
    pub(crate) hpke: HpkeSecret,
    /// The user's decryption keys from before each key rotation.
    pub(crate) previous_hpke: Vec<HpkeSecret>,
    pub(crate) clock: LogClock,
    pub(crate) seen: Arc<Watermarks>,
    pub(crate) verifier: Verifier,
    pub(crate) people: KnownIdentities,
    /// Serialises identity fetches.
    pub(crate) identity_fetch_lock: tokio::sync::Mutex<()>,
    /// The homes of the user's groups. Their keys decrypt what is shared with each group.
    pub(crate) groups: Mutex<BTreeMap<PrincipalId, Arc<Vault>>>,
}

/// The credentials that authenticate calls. A later login of the same user can replace them.
pub(crate) struct Login {
    pub(crate) credentials: Credentials,
    pub(crate) certificate: SignedCertificate,
}

impl Connection {
    pub(crate) fn login(&self) -> Arc<Login> {
        Arc::clone(&self.login.read())
    }

    /// Checks that an answer's revision is at least `at_least`, verifies its signed position, and raises the watermark.
    /// Members of earlier releases sign no positions.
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
        let descriptor = self.descriptors().get();
        if descriptor.member_key(position.member).is_none() {
            self.descriptors().knows_later(descriptor.number).await?;
        }
        let is_signed = self.descriptors().get().member_key(position.member).is_some_and(|key| {
            position.revision == revision && position.verify(&self.cluster, &key).is_ok()
        });
        if !is_signed {
            return Err(ClientError::tampered("the revision is not signed by any metadata member"));
        }
        self.seen.check_revision(revision, at_least, Some(position))
    }

    pub(crate) fn descriptors(&self) -> &Descriptors {
        &self.members.descriptors
    }

    /// Cross-checks the answers that a step relies on, or the write that it has made.
    pub(crate) async fn confirm(&self, check_policy: CheckPolicy) -> Result<(), ClientError> {
        Box::pin(self.members.confirm(Some(&self.login().credentials), check_policy)).await
    }
}
