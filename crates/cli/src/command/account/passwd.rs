//! `coffer passwd`

use std::path::PathBuf;

use anyhow::Result;
use coffer_client::{Engine, OpenSessions, StateDir};
use coffer_model::id::ClusterId;
use coffer_model::name::UserName;
use serde_json::json;

use crate::command::account::options::{show_code, user_name};
use crate::context::Console;
use crate::ui::args::PasswordArgs;
use crate::ui::{output, password};

#[derive(Debug, clap::Args)]
pub(crate) struct Passwd {
    /// The user name [default: the logged-in user]
    name: Option<String>,
    /// With NAME: accept only the cluster with this ID
    #[arg(long, value_name = "ID", requires = "name")]
    cluster: Option<ClusterId>,
    #[command(flatten)]
    password: PasswordArgs,
    /// Read the new password from the first line of a file instead of prompting
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Replace a lost or exposed recovery code and keep the password
    #[arg(long, conflicts_with_all = ["new_password_file", "new_keys", "keep_sessions"])]
    new_code: bool,
    /// Do not revoke your other sessions
    #[arg(long, conflicts_with = "new_keys")]
    keep_sessions: bool,
    /// Also replace your keys and recovery code, for example after a device was stolen
    ///
    /// Your shares keep working, and other users can verify that the new keys are yours.
    #[arg(long = "rotate-keys", alias = "new-keys")]
    new_keys: bool,
}

pub(crate) const fn open_sessions(keep: bool) -> OpenSessions {
    if keep { OpenSessions::Keep } else { OpenSessions::End }
}

impl Passwd {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let session = console.file()?.load();
        let (name, engine, session) = if let Some(name) = &self.name {
            (user_name(name)?, console.engine_of(self.cluster).await?, session.ok())
        } else {
            let state = session?;
            let engine = Engine::from_session(&state, StateDir::standard()?)?;
            (state.name().clone(), engine, Some(state))
        };
        let is_logged_in_here = session.is_some_and(|state| {
            *state.name() == name && state.cluster() == engine.pinned().cluster
        });
        let change = async || self.change(console, &engine, &name, is_logged_in_here).await;
        console.on_account(&engine, &name, change).await
    }

    async fn change(
        &self,
        console: &Console,
        engine: &Engine,
        name: &UserName,
        is_logged_in_here: bool,
    ) -> Result<()> {
        let old_password = password::read_existing(&self.password, engine, name).await?;
        if self.new_code {
            let changed = engine.change_recovery_code(name, &old_password).await?;
            show_code(
                console,
                name,
                "has a new recovery code; the previous code no longer works",
                &changed,
            );
            return Ok(());
        }
        let new_password = password::read_new(self.new_password_file.as_deref())?;
        if self.new_keys {
            let renewed = engine.renew_user(name, &old_password, &new_password).await?;
            // Print the recovery code before anything else can fail: this is the only copy.
            let message =
                "has a new password and new keys; the previous recovery code no longer works";
            show_code(console, name, message, &renewed);
        } else {
            engine
                .change_password(
                    name,
                    &old_password,
                    &new_password,
                    open_sessions(self.keep_sessions),
                )
                .await?;
            let message = format!("password changed for {name}");
            console.report_status(&json!({ "user": name.as_str() }), &message);
        }
        // If this user is logged in on this machine, keep them logged in.
        if self.keep_sessions || !is_logged_in_here && !self.new_keys {
            return Ok(());
        }
        let state = engine.login(name, &new_password).await?;
        if is_logged_in_here {
            console.save_login(&state)?;
        }
        if self.new_keys {
            let session = engine.session(state)?;
            if session.renew_shares().await? > 0 {
                output::remark(
                    "the keys of some shared directories will be rotated on the next write there",
                );
            }
            if !is_logged_in_here {
                session.close().await?;
            }
        }
        Ok(())
    }
}
