//! The session's API for cross-checks and verification status.

use std::path::{Path, PathBuf};

use super::Session;
use crate::local::state_dir::StateDir;
use crate::local::{evidence, inventory, known_log, timeline, watermarks};
use crate::session::state::SessionState;
use crate::types::clock::wall_clock_ms;
use crate::types::error::ClientError;
use crate::util::boxed;

/// The files in a user's state directory that describe the verified state.
const VERIFIED_STATE: [&str; 3] = [known_log::FILE, watermarks::FILE, "position"];

/// How far this machine has verified a cluster.
#[derive(Clone, Debug)]
pub struct VerificationStatus {
    /// Whether the cluster signs its answers, or why its log was rejected.
    pub signs: Result<bool, ClientError>,
    /// The latest revision that two members have confirmed.
    pub confirmed_revision: Option<u64>,
    /// The number of log heads and writes that await confirmation.
    pub pending: usize,
    /// How long the pending checks have gone without a confirmation.
    pub pending_for_ms: u64,
    /// The number of writes that were never cross-checked, because too many were pending.
    pub dropped: u64,
    /// Files of signed statements that contradict each other.
    pub evidence: Vec<PathBuf>,
}

impl Session {
    /// Checks this session's writes and a sample of its reads with the other members. A command calls this last. Fails if a
    /// member has contradicted an answer since the previous call.
    #[boxed]
    pub async fn cross_check(&self) -> Result<(), ClientError> {
        let connection = self.connection();
        connection.members.finish(Some(&connection.login().credentials)).await
    }

    /// Whether unsigned answers are rejected.
    pub fn has_signed_answers(&self) -> bool {
        self.connection().members.signs()
    }

    /// Takes the contradiction between members that a background cross-check has found, if any.
    pub fn take_contradiction(&self) -> Option<ClientError> {
        self.connection().members.take_alarm()
    }

    /// Checks the cluster's log against the last verified one, runs the pending cross-checks and returns the status.
    #[boxed]
    pub async fn verification(&self) -> Result<VerificationStatus, ClientError> {
        let members = &self.connection().members;
        let signs = match members.probe().await {
            Ok(signs) => self.cross_check().await.map(|()| signs),
            failure => failure,
        };
        self.save_watermarks().await?;
        let log = members.known_log();
        let pending_for_ms = wall_clock_ms().saturating_sub(log.pending_since_ms);
        Ok(VerificationStatus {
            signs,
            confirmed_revision: log.confirmed.map(|signed| signed.head.size),
            pending_for_ms: if log.pending.is_empty() { 0 } else { pending_for_ms },
            pending: log.pending.len(),
            dropped: log.dropped,
            evidence: members.user_dir().map(evidence::saved).unwrap_or_default(),
        })
    }
}

/// Forgets which log, versions and files a user has seen, so that this machine accepts the cluster's current state. Evidence,
/// pinned keys and the requirement of signed answers stay.
pub fn forget_verified_state(
    state_dir: &StateDir,
    login: &SessionState,
    keep_inventory: bool,
) -> Result<(), ClientError> {
    let Some(dir) = state_dir.of_user(&login.cluster(), login.name()) else { return Ok(()) };
    let dir = timeline::open(&dir, &login.pinned.followed()?.recoveries)?;
    forget_log(&dir)?;
    if keep_inventory { Ok(()) } else { remove_all(&dir, &[inventory::FOLDER]) }
}

/// Forgets the log and the versions that are recorded in a timeline's directory.
pub(crate) fn forget_log(dir: &Path) -> Result<(), ClientError> {
    remove_all(dir, &VERIFIED_STATE)
}

fn remove_all(dir: &Path, names: &[&str]) -> Result<(), ClientError> {
    for path in names.iter().map(|name| dir.join(name)) {
        let removed = if path.is_dir() {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        match removed {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(ClientError::local("remove", &path, error));
            }
            _ => {}
        }
    }
    Ok(())
}
