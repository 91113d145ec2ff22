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
use crate::metadata::verify::{CheckPolicy, CosignedCheckpoint, Members, Persistence};
use crate::transport::pinning::{Pinned, fetch_successors};
use crate::types::clock::LogClock;
use crate::types::error::ClientError;
use crate::util::boxed;

/// A user's name, ID and identity key.
type Identity<'a> = (&'a UserName, PrincipalId, &'a IdentityKey);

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

    /// Creates a member client for one operation, which neither loads nor saves what this machine has verified.
    pub(crate) fn members(&self, name: Option<&UserName>) -> Result<Members, ClientError> {
        self.members_of(&self.pinned, name, Persistence::None)
    }

    /// Creates a member client that rejects a log which does not extend the one that the user has seen on this machine.
    async fn members_with_known_log(&self, name: &UserName) -> Result<Members, ClientError> {
        // The known log is stored per timeline, and this engine may be older than a recovery.
        let mut pinned = self.pinned.clone();
        if self.state_dir.path().is_some() {
            let fetched = fetch_successors(&*self.transport, &pinned.cluster, pinned.descriptor()?);
            let (_, successors) = fetched.await?;
            pinned.successors.extend(successors);
        }
        self.members_of(&pinned, Some(name), Persistence::Log)
    }

    fn members_of(
        &self,
        pinned: &Pinned,
        name: Option<&UserName>,
        persistence: Persistence,
    ) -> Result<Members, ClientError> {
        let user_dir = name.and_then(|name| self.state_dir.of_user(&pinned.cluster, name));
        let (transport, pin) = (Arc::clone(&self.transport), Arc::clone(&self.pin));
        Members::new(transport, pinned, pin, user_dir, persistence)
    }

    /// Checks that the cluster's log extends the one that the user has seen on this machine, and records it. A login does not
    /// check this itself, because accepting a rollback needs a session.
    #[boxed]
    pub async fn check_known_log(&self, name: &UserName) -> Result<(), ClientError> {
        let members = self.members_with_known_log(name).await?;
        members.probe().await?;
        let finished = members.finish(None).await;
        members.sync_file(true).and(finished)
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

    /// Submits ops signed by the user's identity key, and returns the outcome of the first, without a cross-check.
    pub(crate) async fn submit_as(
        &self,
        author: Identity<'_>,
        clock: &LogClock,
        ops: &[PlannedOp],
    ) -> Result<OpOutcome, ClientError> {
        submit_through(&self.members(Some(author.0))?, author, clock, ops).await
    }

    /// Submits ops that set the user's password or recovery code, and returns the outcome of the first. The write is checked
    /// against the known log, cross-checked and recorded, so that undoing it is noticed.
    pub(super) async fn change_credentials(
        &self,
        author: Identity<'_>,
        clock: &LogClock,
        ops: &[PlannedOp],
        check_policy: CheckPolicy,
    ) -> Result<OpOutcome, ClientError> {
        let members = self.members_with_known_log(author.0).await?;
        if check_policy == CheckPolicy::Confirmation {
            // Fail before writing if the write could not be confirmed afterwards.
            let _guard = members.guard();
            members.probe().await?;
            members.confirm(None, CheckPolicy::Confirmation).await?;
        }
        let advice = format!(
            "the change may have been applied: if `coffer login {0}` accepts the password that you chose, run `coffer \
             passwd {0} --new-code` to be sure of a valid recovery code; otherwise repeat this command",
            author.0
        );
        let unknown_outcome = |error: ClientError| {
            match error {
                // No session is involved, so this is an unsigned claim of the gateway.
                ClientError::SessionExpired => {
                    ClientError::Unavailable { detail: "the gateway rejected the call".to_owned() }
                }
                error => error,
            }
            .with_advice(&advice)
        };
        let outcome =
            submit_through(&members, author, clock, ops).await.map_err(unknown_outcome)?;
        let confirmed = members.confirm(None, CheckPolicy::Warn).await;
        // The caller must still show the new recovery code.
        if outcome.is_ok()
            && let Err(error) = members.sync_file(true)
        {
            tracing::warn!(%error, "cannot save the verified cluster state for later commands");
        }
        confirmed.map(|()| outcome).map_err(unknown_outcome)
    }
}

async fn submit_through(
    members: &Members,
    (_, principal, key): Identity<'_>,
    clock: &LogClock,
    ops: &[PlannedOp],
) -> Result<OpOutcome, ClientError> {
    let signing = Signing { members, session: None, principal, author: Author::Identity, clock };
    let outcomes = submit(&signing, key, ops).await?.outcomes;
    outcomes.into_iter().next().ok_or(ClientError::Stopped)
}
