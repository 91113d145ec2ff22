//! The client's error type. Variants are grouped by how the user should react, so that the command line can map each to
//! an exit code.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_crypto::error::CryptoError;
use coffer_model::bundle::{BundleRejection, ProofFailure};
use coffer_model::descriptor::DescriptorError;
use coffer_model::encoding::{Malformed, decode};
use coffer_model::name::{NameError, RemotePath, UserName};
use coffer_model::op::Rejection;
use coffer_model::proposal::ProposalError;
use coffer_model::session::SERVER_TIME;
use coffer_model::text::one_line;
use coffer_service::grpc::status::{ErrorInfo, Reason, is_retryable, known_reason, reason_of};
use tonic::{Code, Status};

use crate::types::clock;
use crate::types::filter::is_temp_name;
use crate::types::proxy::explain_proxy_error;

/// Prefix of the detail of [`ClientError::Unavailable`] for a full disk.
const OUT_OF_SPACE: &str = "the cluster is out of space";

#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    #[error("{what} does not exist")]
    NotFound { what: String },
    #[error("the state of an item at that time was purged; `coffer versions` lists what is kept")]
    Purged,
    #[error("the user {name} does not exist")]
    UnknownUser { name: String },
    #[error("{what} already exists")]
    Exists { what: String },
    #[error("{what} was modified concurrently; check its current state and try again")]
    Conflict { what: String },
    #[error("permission denied: {what}")]
    Denied {
        /// The path or action that was denied.
        what: String,
    },
    #[error("{what} is not empty; empty it first or remove it recursively")]
    NotEmpty { what: String },
    #[error("{what} is a directory")]
    IsADirectory { what: String },
    #[error("cannot move or remove home directory {what}; move or remove its contents instead")]
    IsAHome { what: String },
    #[error("{what} is not a directory")]
    NotADirectory { what: String },
    #[error("{what} is not a regular file")]
    NotAFile { what: String },
    #[error("invalid name {name:?}: {why}")]
    InvalidName {
        name: String,
        /// The naming rule that was violated.
        why: NameError,
    },
    #[error("{what}")]
    Invalid {
        /// The complete message.
        what: String,
    },
    #[error("`{field}` {rule}")]
    InvalidArgument {
        /// The argument's name in the API.
        field: &'static str,
        /// The rule, with its limit.
        rule: &'static str,
    },
    #[error("cannot move {what} to another home directory; copy it and remove the original")]
    CrossHome { what: String },
    #[error("cannot move or copy {what} into itself")]
    IntoItself { what: String },
    #[error("{what} would exceed the maximum directory depth")]
    TooDeep {
        /// The path to be created.
        what: String,
    },
    #[error("the name {name} is taken; choose another")]
    NameTaken { name: String },
    #[error(
        "registration requires a valid, unused invite; ask the cluster's administrator for one"
    )]
    InviteRequired,
    #[error("wrong user name or password")]
    WrongPassword,
    #[error("wrong recovery code; only the most recently issued code is valid")]
    WrongRecoveryCode,
    #[error("invalid password: {why}")]
    InvalidPassword {
        /// The password rule that was violated.
        why: String,
    },
    #[error("session expired or revoked; log in again")]
    SessionExpired,
    #[error("this machine's clock is {differs} the cluster's; correct the clock and try again")]
    Clock {
        /// The skew, such as "3 minutes ahead of".
        differs: String,
    },
    #[error("unknown session; log in again")]
    NoSuchSession,
    #[error("invalid token; log in again")]
    WrongToken,
    #[error(
        "this user's keys are in local custody; use the command line or the end-to-end encrypted API"
    )]
    LocalCustody,
    #[error("too many login attempts for this user name; try again later")]
    TooManyAttempts,
    #[error("the page token belongs to a different listing")]
    WrongPageToken,
    #[error("the listing was interrupted; restart it from the first page")]
    ListingExpired,
    #[error("not logged in; run `coffer login NAME`")]
    NotLoggedIn,
    #[error(
        "the server's response failed verification and was discarded: {what}. It may have been tampered with; \
         if this persists, contact your administrator"
    )]
    Tampered {
        /// The check that failed.
        what: String,
    },
    #[error(
        "the server's response is older than one seen before and was discarded: {what}. The cluster may have \
         been rolled back; contact your administrator. After a deliberate restore, see `coffer proof dismiss --help`"
    )]
    RolledBack {
        /// The value that is older than before.
        what: String,
    },
    #[error(
        "metadata members contradict each other: {what}. Do not rely on recent results, and contact your administrator{}",
        evidence.as_ref().map_or(String::new(), |path| format!(". Evidence: {}", shown(path)))
    )]
    Contradicted {
        /// A description of the conflicting statements.
        what: String,
        evidence: Option<PathBuf>,
        /// Whether the members disagree about the log itself, rather than about a query result.
        is_about_log: bool,
    },
    #[error("cluster identity has changed: {why}")]
    WrongCluster { why: String },
    #[error("too few storage nodes stored the data: {what}; nothing was committed, try again")]
    NotDurable { what: String },
    #[error("data is missing: {what}. If this persists, contact your administrator")]
    DataMissing { what: String },
    #[error("quota exceeded; ask an administrator to raise it")]
    QuotaExceeded {
        /// The user or group whose home is full, if the operation names a path.
        owner: Option<UserName>,
    },
    #[error("{}{detail}", if self.is_out_of_space() { "" } else { "cluster unavailable: " })]
    Unavailable {
        /// The last attempt's error, with advice.
        detail: String,
    },
    #[error("cannot connect to {server}: {why}")]
    Connect { server: String, why: String },
    #[error("cannot {doing} {}: {why}", shown(path))]
    Local {
        /// The failed action, as a verb.
        doing: &'static str,
        path: PathBuf,
        why: Arc<io::Error>,
    },
    #[error("cannot store a session in {}: {why}", shown(path))]
    UnsafeSessionFile {
        /// The session file or its directory.
        path: PathBuf,
        why: String,
    },
    #[error("{} changed while it was being read; upload it again", shown(path))]
    SourceChanged { path: PathBuf },
    #[error("{what}; upgrade Coffer")]
    Newer {
        /// The data that requires a newer release.
        what: String,
    },
    #[error("{what} is not supported")]
    Unsupported { what: String },
    #[error(transparent)]
    Proposal(#[from] ProposalError),
    #[error(
        "the cluster does not support this request: client and cluster run different releases; use the client \
         of the cluster's release, or ask for the cluster to be upgraded"
    )]
    ReleaseMismatch,
    #[error(
        "{name} has another key than the one you pinned: someone may be impersonating {name}. Ask {name} over \
         a separate channel for the output of `coffer fingerprint`, and compare it with `coffer fingerprint \
         {name}`"
    )]
    KeyChanged { name: String },
    #[error("the server rejected the request: {detail}")]
    Refused {
        /// The server's message.
        detail: String,
    },
    #[error("the client stopped before the operation finished")]
    Stopped,
}

/// The server address in a reason's metadata.
fn server_of(reason: Option<&ErrorInfo>) -> String {
    let server = reason.and_then(|reason| reason.metadata.get(SERVER));
    server.map_or_else(|| "the gateway".to_owned(), |server| one_line(server).into_owned())
}

/// Appends advice to retry, unless the message already has it.
fn with_retry_advice(detail: &str) -> String {
    if detail.contains("try again") {
        detail.to_owned()
    } else {
        format!("{detail}; try again later")
    }
}

/// Formats a local path on one line.
fn shown(path: &Path) -> String {
    one_line(&path.to_string_lossy()).into_owned()
}

impl ClientError {
    /// The error for a moved share whose key is not yet wrapped for its new parent share.
    pub(crate) fn moved_share() -> Self {
        let what = "a share on this path was moved; its owner must confirm its place with `coffer rotate-keys PATH_OF_THE_SHARE`";
        Self::Denied { what: what.to_owned() }
    }

    pub(crate) fn tampered(what: impl Into<String>) -> Self {
        Self::Tampered { what: what.into() }
    }

    pub(crate) fn not_found(what: impl ToString) -> Self {
        Self::NotFound { what: what.to_string() }
    }

    pub(crate) fn local(doing: &'static str, path: &Path, why: impl Into<io::Error>) -> Self {
        Self::Local { doing, path: path.to_owned(), why: Arc::new(why.into()) }
    }

    pub(crate) fn invalid_name(name: impl Into<String>, why: NameError) -> Self {
        Self::InvalidName { name: name.into(), why }
    }

    /// Replaces the path of a temporary download file in an error with the destination `file`.
    pub(crate) fn about(self, file: &Path) -> Self {
        match self {
            Self::Local { doing, path, why } if path.file_name().is_some_and(is_temp_name) => {
                Self::Local { doing, path: file.to_owned(), why }
            }
            error => error,
        }
    }

    /// Adds advice to an outage or a failed verification, in place of the advice to try again.
    pub(crate) fn with_advice(mut self, advice: &str) -> Self {
        if let Self::Unavailable { detail: text }
        | Self::Connect { why: text, .. }
        | Self::Tampered { what: text }
        | Self::RolledBack { what: text }
        | Self::Contradicted { what: text, .. } = &mut self
        {
            *text = format!("{}; {advice}", text.trim_end_matches("; try again later"));
        }
        self
    }

    /// Converts the rejection of an op on `subject`.
    pub(crate) fn rejected(rejection: Rejection, subject: &str) -> Self {
        let what = subject.to_owned();
        match rejection {
            Rejection::Conflict { .. }
            | Rejection::InodeExists
            | Rejection::AccessChanged
            | Rejection::KeysStale => Self::Conflict { what },
            Rejection::Restricted => Self::Denied { what: format!("{what}: {rejection}") },
            Rejection::NotFound => Self::NotFound { what },
            Rejection::Denied => Self::Denied { what },
            Rejection::NotADirectory => Self::NotADirectory { what },
            Rejection::IsADirectory => Self::IsADirectory { what },
            Rejection::NotEmpty => Self::NotEmpty { what },
            Rejection::IntoItself => Self::IntoItself { what },
            Rejection::CrossHome => Self::CrossHome { what },
            Rejection::TooDeep => Self::TooDeep { what },
            Rejection::NameTaken => Self::NameTaken { name: what },
            Rejection::InviteRequired => Self::InviteRequired,
            Rejection::QuotaExceeded => Self::QuotaExceeded {
                owner: subject.parse::<RemotePath>().ok().and_then(|path| path.home().cloned()),
            },
            Rejection::ReceiptsExpired => {
                Self::NotDurable { what: format!("the storage receipts for {what} have expired") }
            }
            Rejection::Manifest | Rejection::Payload | Rejection::Invalid(_) => {
                Self::Refused { detail: format!("{what}: {rejection}") }
            }
        }
    }

    /// Converts the status of a failed RPC.
    pub fn of_status(status: &Status) -> Self {
        let detail = explain_proxy_error(one_line(status.message()).into_owned());
        let reason = reason_of(status);
        match reason.as_ref().and_then(|reason| Reason::parse(&reason.code)) {
            Some(Reason::SessionProofExpired) => {
                let server_time_ms =
                    reason.as_ref().and_then(|it| it.metadata.get(SERVER_TIME)?.parse().ok());
                return Self::Clock { differs: clock::differs(server_time_ms) };
            }
            Some(Reason::Behind) => return Self::RolledBack { what: detail },
            Some(Reason::TooManyAttempts) => return Self::TooManyAttempts,
            // The server does not know this kind of query.
            Some(Reason::Queries) => return Self::ReleaseMismatch,
            Some(Reason::PageTokenInvalid) => return Self::WrongPageToken,
            Some(Reason::Denied) => {
                return Self::Denied { what: "it is not shared with you".to_owned() };
            }
            Some(Reason::Purged) => return Self::Purged,
            Some(Reason::NoHistory) => {
                let what = "no history is available for that time: it is not retained, or you did not have access then";
                return Self::Invalid { what: what.to_owned() };
            }
            Some(Reason::NotTrusted) => {
                return Self::Connect { server: server_of(reason.as_ref()), why: detail };
            }
            Some(Reason::NoConnection) => {
                let server = server_of(reason.as_ref());
                let detail = format!(
                    "{server}: {detail}; check the address and that the gateway is running"
                );
                return Self::Unavailable { detail };
            }
            Some(Reason::DiskFull | Reason::CapacityFull) => {
                let detail = format!(
                    "{OUT_OF_SPACE}: {detail}; ask an administrator to add or free space (see `coffer df`)"
                );
                return Self::Unavailable { detail };
            }
            Some(Reason::NotLeader | Reason::NoQuorum) => {
                let detail = "the metadata members have no leader; a majority must be running (check with `coffer doctor`)";
                return Self::Unavailable { detail: detail.to_owned() };
            }
            _ => {}
        }
        match status.code() {
            _ if is_retryable(status) => Self::Unavailable { detail: with_retry_advice(&detail) },
            Code::Unauthenticated => Self::SessionExpired,
            Code::PermissionDenied => Self::Denied { what: detail },
            Code::NotFound => {
                // The server's message is a full sentence: extract its subject.
                let rest =
                    ["there is no ", "no such "].iter().find_map(|no| detail.strip_prefix(no));
                let what = rest.map(|rest| format!("a {rest}"));
                Self::NotFound { what: what.unwrap_or(detail) }
            }
            Code::ResourceExhausted => Self::Unavailable { detail: with_retry_advice(&detail) },
            Code::Unimplemented => Self::ReleaseMismatch,
            _ => Self::Refused { detail: format!("{} ({:?})", detail, status.code()) },
        }
    }

    /// Whether a server rejected a write because its disk or its configured capacity is full.
    pub fn is_out_of_space(&self) -> bool {
        matches!(self, Self::Unavailable { detail } if detail.starts_with(OUT_OF_SPACE))
    }

    /// Whether an answer of a server failed verification.
    pub fn is_verification_failure(&self) -> bool {
        matches!(
            self,
            Self::Tampered { .. }
                | Self::RolledBack { .. }
                | Self::Contradicted { .. }
                | Self::WrongCluster { .. }
                | Self::KeyChanged { .. }
        )
    }

    /// Whether all further operations would fail in the same way, so that a batch should stop.
    pub fn is_fatal(&self) -> bool {
        matches!(
            self,
            Self::SessionExpired
                | Self::Clock { .. }
                | Self::Unavailable { .. }
                | Self::Connect { .. }
                | Self::RolledBack { .. }
                | Self::Contradicted { .. }
                | Self::QuotaExceeded { .. }
                | Self::Stopped
        )
    }

    /// Whether retrying the whole operation may help, because servers or storage nodes were unavailable.
    pub fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Unavailable { .. } | Self::NotDurable { .. } | Self::DataMissing { .. }
        )
    }
}

/// The rejection of a whole bundle, if that is what a status carries.
pub(crate) fn bundle_rejection(status: &Status) -> Option<BundleRejection> {
    let reason = reason_of(status).filter(|reason| reason.code == Reason::BundleRejected)?;
    let bytes = hex::decode(reason.metadata.get("rejection")?).ok()?;
    decode("bundle rejection", &bytes).ok()
}

/// Whether a listing's snapshot has expired, so that the listing must restart.
pub(crate) fn is_snapshot_gone(status: &Status) -> bool {
    known_reason(status) == Some(Reason::SnapshotGone)
}

/// Whether a call's ticket was rejected, so that a new ticket may help.
pub(crate) fn is_ticket_rejected(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unauthenticated | Code::PermissionDenied | Code::FailedPrecondition
    ) && reason_of(status).is_some_and(|reason| reason.code.starts_with("TICKET_"))
}

/// Whether a call's ticket has expired.
pub(crate) fn is_ticket_expired(status: &Status) -> bool {
    known_reason(status) == Some(Reason::TicketExpired)
}

impl From<ProofFailure> for ClientError {
    fn from(failure: ProofFailure) -> Self {
        match failure {
            ProofFailure::Newer => Self::Newer { what: failure.to_string() },
            _ => Self::tampered(failure.to_string()),
        }
    }
}

impl From<Malformed> for ClientError {
    fn from(error: Malformed) -> Self {
        Self::tampered(error.to_string())
    }
}

impl From<DescriptorError> for ClientError {
    fn from(error: DescriptorError) -> Self {
        Self::WrongCluster { why: error.to_string() }
    }
}

impl From<CryptoError> for ClientError {
    fn from(error: CryptoError) -> Self {
        match error {
            CryptoError::WrongPassword => Self::WrongPassword,
            CryptoError::TooLong { .. } | CryptoError::InvalidRecoveryCode => {
                Self::Invalid { what: error.to_string() }
            }
            CryptoError::Newer => Self::Newer { what: error.to_string() },
            CryptoError::Tampered | CryptoError::KeyMismatch | CryptoError::Malformed(_) => {
                Self::tampered(error.to_string())
            }
        }
    }
}

/// Metadata key for the address of the failing server.
pub(crate) const SERVER: &str = "server";

#[cfg(test)]
mod tests {

    use coffer_service::grpc::status::status;

    use super::*;

    #[test]
    fn not_found_message_is_not_duplicated() {
        for text in ["there is no user of this name", "no such user of this name"] {
            let error = ClientError::of_status(&Status::not_found(text));
            assert_eq!(error.to_string(), "a user of this name does not exist");
        }
    }

    #[test]
    fn full_disk_is_not_reported_as_outage() {
        for reason in [Reason::DiskFull, Reason::CapacityFull] {
            let full = status(Code::ResourceExhausted, reason, "the disk is full", &[]);
            let error = ClientError::of_status(&full);
            // The variant determines the exit code.
            assert!(matches!(error, ClientError::Unavailable { .. }) && error.is_out_of_space());
            assert_eq!(
                error.to_string(),
                "the cluster is out of space: the disk is full; ask an administrator to add or free space \
                 (see `coffer df`)"
            );
        }
        let outage = ClientError::of_status(&Status::unavailable("no route"));
        assert!(!outage.is_out_of_space());
        assert_eq!(outage.to_string(), "cluster unavailable: no route; try again later");
    }

    /// Release mismatches and clock skew produce messages that tell the user what to do.
    #[test]
    fn explains_release_mismatch_and_clock_skew() {
        let unknown = ClientError::of_status(&Status::unimplemented(""));
        assert!(matches!(unknown, ClientError::ReleaseMismatch));
        assert!(unknown.to_string().contains("different releases"), "{unknown}");

        let proof = "the session proof is not of this time";
        for (server, expected) in
            [("1000000", "minutes ahead of"), ("99999999999999", "minutes behind")]
        {
            let metadata = [(SERVER_TIME, server.to_owned())];
            let rejection =
                status(Code::Unauthenticated, Reason::SessionProofExpired, proof, &metadata);
            let error = ClientError::of_status(&rejection);
            assert!(error.to_string().contains(expected), "{error}");
        }
        for metadata in [vec![], vec![(SERVER_TIME, "noon".to_owned())]] {
            let rejection =
                status(Code::Unauthenticated, Reason::SessionProofExpired, proof, &metadata);
            let error = ClientError::of_status(&rejection);
            assert!(error.to_string().contains("clock is far from the cluster's"), "{error}");
        }
    }
}
