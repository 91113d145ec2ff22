//! What the commands that use a password or recovery code share: verification and saving the new login.

use anyhow::{Context, Result};
use coffer_client::{ClientError, Engine, FailureKind, SessionState};
use coffer_model::name::UserName;

use crate::context::Console;
use crate::ui::output;

impl Console {
    /// Runs an account command, like [`Self::in_session`] runs a file command: afterwards, the cluster's log must extend the
    /// one that the user has seen on this machine. A failed verification is reported to the cluster, if there is a session.
    pub(super) async fn on_account(
        &self,
        engine: &Engine,
        name: &UserName,
        work: impl AsyncFnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut result = work().await;
        if result.is_ok() {
            result = match engine.check_known_log(name).await {
                // The work is done, and the next command repeats the check.
                Err(error) if !error.is_verification_failure() => {
                    let text = "warning: cannot compare the cluster's log with the one seen before";
                    output::remark(&format!("{text}: {error}"));
                    Ok(())
                }
                checked => checked.context("the command has taken effect"),
            };
        }
        let error = result.as_ref().err().and_then(anyhow::Error::downcast_ref::<ClientError>);
        if let Some(failure) = error.and_then(FailureKind::of)
            && let Ok(session) = self.session()
            && session.cluster() == engine.pinned().cluster
        {
            session.report(failure).await;
        }
        result
    }

    pub(super) fn save_login(&self, state: &SessionState) -> Result<()> {
        if let Some(user) = self.file()?.save(state)? {
            output::remark(&format!(
                "note: the previous session of {user} stays open until it expires, or until {user} runs `coffer \
                 session revoke`"
            ));
        }
        Ok(())
    }
}
