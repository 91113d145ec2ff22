//! The context shared by all commands: global options, the local user's session, and result output.

pub(crate) mod login;
pub(crate) mod web;

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use coffer_client::{
    Authority, ClientError, Endpoint, Engine, HomeUsage, Reach, Session, SessionFile, SessionState,
    StateDir,
};
use coffer_model::id::ClusterId;
use coffer_proto::v1::GetStatusResponse;
use serde_json::Value;

use self::login::StayLoggedIn;
use crate::ui::args::Global;
use crate::ui::output::{self, bytes_text, until_purged_text};

pub(crate) struct Console {
    pub(crate) global: Global,
}

/// Prints the items that were skipped because they failed verification. Remembers them, so that a polling command
/// prints each failure once.
#[derive(Default)]
pub(crate) struct SkipReport(BTreeSet<String>);

impl SkipReport {
    pub(crate) fn print_new(&mut self, session: &Session) {
        let previous = std::mem::take(&mut self.0);
        for error in session.skipped() {
            let text = error.to_string();
            if self.0.insert(text.clone()) && !previous.contains(&text) {
                output::report(&error.into());
            }
        }
        let session = session.clone();
        tokio::spawn(async move { report_verification_failures(&session).await });
    }
}

impl Console {
    pub(crate) fn file(&self) -> Result<SessionFile, ClientError> {
        SessionFile::standard(&self.global.session)
    }

    pub(crate) fn session_state(&self) -> Result<SessionState, ClientError> {
        let mut state = self.file()?.load()?;
        if let Some(server) = self.global.server.as_deref().filter(|it| *it != state.server()) {
            state.reach(server, self.global.server_name.as_deref());
        }
        Ok(state)
    }

    pub(crate) fn session(&self) -> Result<Session, ClientError> {
        let state = self.session_state()?;
        let session =
            Session::resume_with_route(state, &StateDir::standard()?, self.global.path.into())?;
        session.limit_bandwidth(self.global.bwlimit.unwrap_or(0));
        Ok(session)
    }

    /// Runs `work` in the logged-in user's session, then cross-checks the answers and saves the verified state.
    pub(crate) async fn in_session(
        &self,
        work: impl AsyncFnOnce(&Session) -> Result<()>,
    ) -> Result<()> {
        let session = self.session().map_err(|error| match error {
            // Name the path: a login from another environment may have stored its session elsewhere.
            ClientError::NotLoggedIn => {
                let session_path = self.file().map(|file| file.path().display().to_string());
                let session_path = session_path.unwrap_or_default();
                anyhow::Error::from(error)
                    .context(format!("no session found in {session_path} (set by XDG_RUNTIME_DIR)"))
            }
            error => error.into(),
        })?;
        let session = session.tolerant();
        session.check_watermarks_writable().await.context(
            "cannot save local state, so nothing was done; set XDG_STATE_HOME to a writable directory",
        )?;
        let result = with_quota_details(&session, work(&session).await).await;
        if let Some(warning) = session.ransomware_warning().await {
            output::warn_of_ransomware(&warning);
        }
        // After an outage or a failed verification, leave the pending cross-checks to the next command.
        let error = result.as_ref().err().and_then(anyhow::Error::downcast_ref::<ClientError>);
        let should_cross_check =
            !error.is_some_and(|it| it.is_temporary() || it.is_verification_failure());
        let contradiction = if should_cross_check {
            session.cross_check().await.err()
        } else {
            session.take_contradiction()
        };
        // Save the verified state even if the command failed.
        let saved = session.save_watermarks().await;
        session.settle().await;
        self.print_route_stats(&session);
        let mut skipped = session.skipped();
        skipped.extend(contradiction);
        // The last skipped item becomes the command's error, unless the command has its own.
        let result = result.and_then(|()| skipped.pop().map_or(Ok(()), |error| Err(error.into())));
        skipped.into_iter().for_each(|error| output::report(&error.into()));
        if let Some(error) = result.as_ref().err().and_then(anyhow::Error::downcast_ref) {
            output::record_verification_failure(error);
        }
        report_verification_failures(&session).await;
        result?;
        match saved {
            // The command itself succeeded, so only warn.
            Err(error @ ClientError::Local { .. }) => {
                let text = "warning: cannot save the verified cluster state for later commands";
                output::remark(&format!("{text}: {}", output::chain(&error.into())));
                Ok(())
            }
            saved => Ok(saved?),
        }
    }

    /// Like `in_session`, for work that may outlast the login.
    pub(crate) async fn in_long_session(
        &self,
        login: &StayLoggedIn,
        work: impl AsyncFnOnce(&Session) -> Result<()>,
    ) -> Result<()> {
        self.in_session(async |session| {
            login.check(self, session).await?;
            login.during(self, session, work(session)).await
        })
        .await
    }

    /// Connects to the cluster given by `--server`, without a session.
    pub(crate) async fn engine(&self) -> Result<Engine> {
        self.engine_of(None).await
    }

    /// Like [`Self::engine`], but rejects a cluster that is not the `expected` one.
    pub(crate) async fn engine_of(&self, expected: Option<ClusterId>) -> Result<Engine> {
        let Some(server) = self.global.server.clone() else {
            let what = "no server specified; pass --server HOST:PORT or set COFFER_SERVER";
            return Err(ClientError::Invalid { what: what.to_owned() }.into());
        };
        let authority = match &self.global.ca {
            Some(file) => Authority::PemFile(file.clone()),
            None => Authority::Pinned,
        };
        let server_name = self.global.server_name.clone();
        let endpoint = Endpoint { server, server_name, authority };
        let (state_dir, route) = (StateDir::standard()?, self.global.path.into());
        Ok(Engine::connect_with_route(&endpoint, state_dir, route, expected).await?)
    }

    pub(crate) fn show(&self, value: &Value, text: &str) {
        if self.global.json { output::json(value) } else { output::line(text) }
    }

    /// With `--verbose`, prints which routes the chunks took.
    fn print_route_stats(&self, session: &Session) {
        if self.global.verbose {
            let routes = session.ways();
            if self.global.json {
                output::json_remark(&output::routes_json(&routes));
            } else {
                output::remark(&output::routes_text(&routes));
            }
        }
    }

    /// Prints `value` with `--json`, and nothing otherwise.
    pub(crate) fn show_if_json(&self, value: &Value) {
        if self.global.json {
            output::json(value);
        }
    }

    /// Reports a completed action: `value` with `--json`, otherwise `text` on standard error.
    pub(crate) fn report_status(&self, value: &Value, text: &str) {
        if self.global.json { output::json(value) } else { output::remark(text) }
    }

    /// Fetches the cluster status, which needs no login.
    pub(crate) async fn cluster_status(&self) -> Result<GetStatusResponse> {
        match self.session() {
            Ok(session) => Ok(session.status().await?),
            Err(_) => Ok(self.engine().await?.status().await?),
        }
    }

    /// Probes which storage nodes are reachable from this machine.
    pub(crate) async fn reach(&self) -> Option<Reach> {
        match self.session() {
            Ok(session) => session.reach().await,
            Err(_) => self.engine().await.ok()?.reach().await,
        }
    }
}

/// Reports to the cluster the verification failures that were shown to the user.
async fn report_verification_failures(session: &Session) {
    for failure in output::take_verification_failures() {
        session.report(failure).await;
    }
}

/// Adds the current usage and limit to a quota error, if the cluster can be queried.
pub(crate) async fn with_quota_details(session: &Session, result: Result<()>) -> Result<()> {
    let Err(error) = result else { return Ok(()) };
    let Some(ClientError::QuotaExceeded { owner: Some(owner) }) = error.downcast_ref() else {
        return Err(error);
    };
    let text = match (session.usage_of(owner).await, session.status().await) {
        (Ok(usage), Ok(status)) if owner == session.name() => {
            quota_details_text("your files", &usage, status.retention_ms)
        }
        (Ok(usage), Ok(status)) => {
            quota_details_text(&format!("the files of group {owner}"), &usage, status.retention_ms)
        }
        _ => format!("files in /{owner} count towards the quota of {owner}"),
    };
    Err(error.context(text))
}

fn quota_details_text(files: &str, usage: &HomeUsage, retention_ms: u64) -> String {
    let allowed = usage.quota_bytes.map_or_else(|| "no limit".to_owned(), bytes_text);
    format!(
        "{files} use {} of {allowed}, and this write would exceed the quota; {}; `coffer purge` frees space sooner",
        bytes_text(usage.used_bytes),
        until_purged_text(retention_ms)
    )
}

/// Limit for blocking I/O threads. Each retains a few megabytes of allocator cache, so hundreds would dominate memory
/// use.
pub(crate) const BLOCKING_THREADS_MAX: usize = 32;
