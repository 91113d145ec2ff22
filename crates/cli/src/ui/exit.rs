//! Exit codes: stable, and listed in `coffer --help`.

#[cfg(feature = "server")]
mod server;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use coffer_client::ClientError;
use coffer_model::proposal::ProposalError;
use coffer_service::config::ConfigError;
use coffer_service::tls::TlsError;
use coffer_service::tls::identity::IdentityError;
use serde_json::{Value, json};

use crate::ui::output;

/// A local disk, file or clock error.
const LOCAL: u8 = 13;
/// A server's configuration is invalid.
const CONFIGURATION: u8 = 17;
/// A volume or key directory is in use, damaged or belongs to another process.
const VOLUME: u8 = 18;
/// A server response failed verification.
pub(crate) const UNVERIFIED: u8 = 10;

/// Whether the command has reported a failed verification. Its exit code takes priority, since it may have caused the
/// other failures.
static REPORTED_UNVERIFIED: AtomicBool = AtomicBool::new(false);

/// The JSON name of each exit code, indexed by the code.
const NAMES: [&str; 19] = [
    "done",
    "other",
    "usage",
    "not_found",
    "exists",
    "changed_meanwhile",
    "not_allowed",
    "wrong_password",
    "not_logged_in",
    "unreachable",
    "unverified",
    "invalid",
    "wrong_kind",
    "local",
    "partial",
    "unwell",
    "signatures_missing",
    "configuration",
    "volume",
];

/// Records the exit code of an error that was printed.
pub(crate) fn reported(code: u8) {
    REPORTED_UNVERIFIED.fetch_or(code == UNVERIFIED, Ordering::Relaxed);
}

/// Prints the error that ends the command, and returns the exit code.
pub(crate) fn fail(error: &anyhow::Error) -> ExitCode {
    output::report(error);
    if code_of(error) != UNVERIFIED && REPORTED_UNVERIFIED.load(Ordering::Relaxed) {
        return fail(&Unverified.into());
    }
    ExitCode::from(code_of(error))
}

/// Formats an error as JSON: its kind, exit code and message.
pub(crate) fn json(code: u8, message: &str) -> Value {
    let name = NAMES.get(usize::from(code)).copied().unwrap_or("other");
    json!({ "error": name, "exit_code": code, "message": message })
}

/// Maps an error to its exit code; 1 if it is unclassified.
pub(crate) fn code_of(error: &anyhow::Error) -> u8 {
    if error.is::<Unverified>() || error.is::<IntegrityViolation>() {
        return UNVERIFIED;
    }
    if error.is::<Incomplete>() {
        return 9;
    }
    if let Some(Partial) = error.downcast_ref() {
        return 14;
    }
    if let Some(ChecksFailed) = error.downcast_ref() {
        return 15;
    }
    if let Some(ProposalPending { .. }) = error.downcast_ref() {
        return 16;
    }
    if error.chain().any(|cause| cause.is::<ConfigError>() || cause.is::<TlsError>()) {
        return CONFIGURATION;
    }
    #[cfg(feature = "server")]
    if let Some(code) = server::code_of(error) {
        return code;
    }
    if error.chain().any(|cause| cause.is::<IdentityError>()) {
        return VOLUME;
    }
    match error.downcast_ref::<ClientError>() {
        Some(error) => number(error),
        None if error.chain().any(|cause| cause.is::<std::io::Error>()) => LOCAL,
        None => 1,
    }
}

/// Some items failed; each has already been reported.
#[derive(Debug, thiserror::Error)]
#[error("some items were not processed; they are listed above")]
pub(crate) struct Partial;

/// A problem that `coffer backup verify` found.
#[cfg(feature = "server")]
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UnusableBackup(pub(crate) String);

/// Some items failed verification; each has already been reported.
#[derive(Debug, thiserror::Error)]
#[error("the result is incomplete: the items named above failed verification")]
struct Unverified;

/// `verify` found entries that a server has hidden or rolled back; each has already been reported.
#[derive(Debug, thiserror::Error)]
#[error(
    "servers have removed, rolled back or altered the entries marked above; contact your administrator. To accept the \
     current state, run `coffer proof dismiss`"
)]
pub(crate) struct IntegrityViolation;

/// `verify` found nothing wrong, but could not confirm everything.
#[derive(Debug, thiserror::Error)]
#[error("verification is incomplete: {0}")]
pub(crate) struct Incomplete(pub(crate) String);

/// `doctor` found a problem, or a warning with `--quiet`.
#[derive(Debug, thiserror::Error)]
#[error("diagnostics found issues; they are listed above")]
pub(crate) struct ChecksFailed;

/// A proposal was signed but not applied: it needs more signatures, or `--proposal` was given.
#[derive(Debug, thiserror::Error)]
#[error(
    "signed by {signed} of {quorum} administrators; nothing has changed yet. Next: `{}`", self.next()
)]
pub(crate) struct ProposalPending {
    pub(crate) signed: usize,
    pub(crate) quorum: u8,
    pub(crate) file: PathBuf,
}

impl ProposalPending {
    fn next(&self) -> String {
        let file = self.file.display();
        if self.signed < usize::from(self.quorum) {
            format!(
                "coffer admin sign {file}` by another administrator, then `coffer admin submit {file}"
            )
        } else {
            format!("coffer admin submit {file}")
        }
    }
}

pub(crate) fn number(error: &ClientError) -> u8 {
    use ClientError as E;
    match error {
        E::NotFound { .. } | E::UnknownUser { .. } | E::Purged => 3,
        E::Exists { .. } | E::NameTaken { .. } => 4,
        E::Conflict { .. }
        | E::SourceChanged { .. }
        | E::Proposal(ProposalError::Stale { .. } | ProposalError::Current) => 5,
        E::Denied { .. }
        | E::CrossHome { .. }
        | E::InviteRequired
        | E::QuotaExceeded { .. }
        | E::Proposal(
            ProposalError::NotAnAdministrator { .. }
            | ProposalError::AlreadySigned { .. }
            | ProposalError::TooFew { .. },
        ) => 6,
        E::WrongPassword | E::WrongRecoveryCode => 7,
        E::NotLoggedIn | E::SessionExpired => 8,
        E::Unavailable { .. }
        | E::TooManyAttempts
        | E::Connect { .. }
        | E::NotDurable { .. }
        | E::DataMissing { .. } => 9,
        _ if error.is_verification_failure() => UNVERIFIED,
        E::Proposal(_)
        | E::InvalidName { .. }
        | E::Invalid { .. }
        | E::InvalidArgument { .. }
        | E::InvalidPassword { .. }
        | E::IntoItself { .. }
        | E::TooDeep { .. } => 11,
        E::IsADirectory { .. }
        | E::IsAHome { .. }
        | E::NotADirectory { .. }
        | E::NotAFile { .. }
        | E::NotEmpty { .. } => 12,
        E::Local { .. } | E::UnsafeSessionFile { .. } | E::Clock { .. } => LOCAL,
        _ => 1,
    }
}
