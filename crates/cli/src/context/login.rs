//! Keeps a long-running command logged in: it adopts a new login from the session file, and with a password file it logs in again
//! before the session expires.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use coffer_client::{ClientError, Engine, Session, StateDir};
use coffer_model::session::SESSION_MS_MAX;
use tokio::time::sleep;

use crate::context::Console;
use crate::ui::args::PasswordArgs;
use crate::ui::{output, password};

const CHECK_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(10);
const WARN_BEFORE_MS: u64 = 3600 * 1000;

#[derive(Debug, clap::Args)]
pub(crate) struct StayLoggedIn {
    /// Renew the login before it expires, with the password in this file. A revoked login is not renewed
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl StayLoggedIn {
    /// Checks the password up front, rather than hours later at the first renewal.
    pub(crate) async fn check(&self, console: &Console, session: &Session) -> Result<()> {
        let Some(args) = self.password() else { return Ok(()) };
        let engine = engine(console, session)?;
        let password = password::read_existing(&args, &engine, session.name()).await?;
        if engine.check_password(session.name(), &password).await? {
            Ok(())
        } else {
            Err(ClientError::WrongPassword.into())
        }
    }

    fn password(&self) -> Option<PasswordArgs> {
        self.password_file.clone().map(|file| PasswordArgs { password_file: Some(file) })
    }

    /// Keeps `session` logged in while `work` runs.
    pub(crate) async fn during<T>(
        &self,
        console: &Console,
        session: &Session,
        work: impl Future<Output = T>,
    ) -> T {
        tokio::select! {
            done = work => done,
            never = self.run(console, session) => match never {},
        }
    }

    async fn run(&self, console: &Console, session: &Session) -> Infallible {
        let (mut password, mut next_attempt) = (self.password(), Instant::now());
        let (mut last_expiry, mut warned) = (session.expires(), None);
        loop {
            sleep(CHECK_EVERY).await;
            if let Ok(state) = console.file().and_then(|file| file.load())
                && std::mem::replace(&mut last_expiry, state.expires()) != last_expiry
            {
                if session.continue_as(state) {
                    password = self.password();
                } else {
                    output::remark(
                        "warning: the new login has another user or other keys; restart this command to use it",
                    );
                }
            }
            let left_ms = session.time_left_ms();
            if let Some(args) = password
                .as_ref()
                .filter(|_| left_ms < SESSION_MS_MAX / 2 && next_attempt <= Instant::now())
            {
                next_attempt = Instant::now() + RETRY_AFTER;
                if let Err(error) = renew(console, session, args).await {
                    output::remark(&format!(
                        "warning: cannot renew the login: {}",
                        output::chain(&error)
                    ));
                    if matches!(
                        error.downcast_ref(),
                        Some(
                            ClientError::SessionExpired
                                | ClientError::NotLoggedIn
                                | ClientError::WrongPassword
                        )
                    ) {
                        password = None;
                    }
                }
            } else if left_ms < WARN_BEFORE_MS
                && warned.replace(session.expires()) != Some(session.expires())
            {
                let expiry_text = output::log_time_text(session.expires().unix_ms());
                output::remark(&format!(
                    "warning: the login expires at {expiry_text}; run `coffer login` to continue"
                ));
            }
        }
    }
}

async fn renew(console: &Console, session: &Session, args: &PasswordArgs) -> Result<()> {
    // Never renew a revoked login, but do renew one that expired while the machine was suspended.
    if session.time_left_ms() > 0 {
        session.check_login().await?;
    }
    let engine = engine(console, session)?;
    let password = password::read_existing(args, &engine, session.name()).await?;
    // Only save the session: the next poll loads it, as do the user's other commands.
    console.file()?.save(&engine.login(session.name(), &password).await?)?;
    Ok(())
}

/// Returns an engine for the session's cluster. Fails if the user has logged out or another user has logged in.
fn engine(console: &Console, session: &Session) -> Result<Engine> {
    let current = console.session_state()?;
    if (current.cluster(), current.name()) != (session.cluster(), session.name()) {
        return Err(ClientError::SessionExpired.into());
    }
    Ok(Engine::from_session(&current, StateDir::standard()?)?)
}
