//! Signed answers outside a session: identity-signed changes, checkpoints, and the keyring flag that makes a new
//! machine require signatures.

use std::sync::Arc;
use std::time::Duration;

use coffer_crypto::keyring::{KeyringWrap, SealedKeyring};
use coffer_crypto::sign::IdentityKey;
use coffer_model::bundle::Author;
use coffer_model::id::PrincipalId;
use coffer_model::name::UserName;

use super::Engine;
use crate::metadata::commit::{OpOutcome, PlannedOp, Signing, submit};
use crate::metadata::verify::{CheckPolicy, CosignedCheckpoint, Members};
use crate::types::clock::LogClock;
use crate::types::error::ClientError;
use crate::util::boxed;

impl Engine {
    /// Rejects unsigned answers, even if neither this machine nor the user's keyring knows that the cluster signs.
    pub fn require_signed_answers(&self) {
        self.pin.require();
    }

    /// Uses the unsigned calls of earlier releases for a day, as the baseline of a benchmark. Has no effect if this machine or
    /// the user's keyring knows that the cluster signs.
    #[must_use]
    pub fn without_signed_answers(self) -> Self {
        self.pin.suspend_signed_calls(Duration::from_secs(86_400));
        self
    }

    /// The current checkpoint, with a consistency proof from the log size `since`.
    #[boxed]
    pub async fn checkpoint(&self, since: u64) -> Result<CosignedCheckpoint, ClientError> {
        self.members(None)?.checkpoint(since).await
    }

    /// Creates a member client for one operation. An engine may serve many users, so it keeps no log state.
    pub(crate) fn members(&self, name: Option<&UserName>) -> Result<Members, ClientError> {
        let user_dir = name.and_then(|name| self.state_dir.of_user(&self.pinned.cluster, name));
        Members::new(
            Arc::clone(&self.transport),
            &self.pinned,
            Arc::clone(&self.pin),
            user_dir,
            None,
        )
    }

    /// The keyring flag that requires signed answers, if the cluster signs them.
    pub(super) async fn signed_answers_mark(
        &self,
        name: &UserName,
    ) -> Result<Option<KeyringWrap>, ClientError> {
        if !self.pin.is_required() {
            self.members(Some(name))?.probe().await?;
        }
        Ok(self.pin.is_required().then(KeyringWrap::signed_answers_mark))
    }

    /// Requires signed answers if the keyring is flagged. Call this only after the user's password or recovery code has
    /// unlocked the keyring.
    pub(super) fn apply_signed_answers_mark(&self, keyring: &SealedKeyring) {
        if keyring.requires_signed_answers() {
            self.pin.require();
        }
    }

    /// Submits ops signed by the user's identity key, and returns the outcome of the first. Cross-checks the write if a
    /// policy is given.
    pub(crate) async fn submit_as(
        &self,
        (name, principal, identity): (&UserName, PrincipalId, &IdentityKey),
        clock: &LogClock,
        ops: &[PlannedOp],
        check_policy: Option<CheckPolicy>,
    ) -> Result<OpOutcome, ClientError> {
        let members = self.members(Some(name))?;
        if check_policy == Some(CheckPolicy::Confirmation) {
            // Fail before writing if the write could not be confirmed afterwards.
            let _guard = members.guard();
            members.probe().await?;
            members.confirm(None, CheckPolicy::Confirmation).await?;
        }
        let signing = Signing {
            members: &members,
            session: None,
            principal,
            author: Author::Identity,
            clock,
        };
        let outcomes = submit(&signing, identity, ops).await?.outcomes;
        if check_policy.is_some() {
            members.confirm(None, CheckPolicy::Warn).await?;
        }
        outcomes.into_iter().next().ok_or(ClientError::Stopped)
    }
}
