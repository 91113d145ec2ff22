//! Converts the client engine's results and errors to protobuf messages and gRPC statuses, and parses request fields.
//! Errors never echo a path, a name or content.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coffer_client::FailureKind;
use coffer_client::{
    AccessEffect, ClientError, Departure, DepartureKind, EntryInfo, Moment, Report, Session, Stat,
    TrashItem, VersionInfo,
};
use coffer_model::id::PrincipalId;
use coffer_model::name::{NameError, RemotePath, UserName};
use coffer_model::object::Kind;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_service::grpc::caller::with_current_caller;
use coffer_service::grpc::status::{Reason, status, status_with_retry};
use prost_types::Timestamp;
use tonic::{Code, Status};

/// Retry hint when the cluster is unavailable.
const CLUSTER_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Retry hint after too many login attempts, which are counted per minute.
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(crate) fn invalid(reason: Reason, message: &str) -> Status {
    status(Code::InvalidArgument, reason, message, &[])
}

pub(crate) fn unauthenticated(reason: Reason, message: &str) -> Status {
    status(Code::Unauthenticated, reason, message, &[])
}

pub(crate) fn remote_path(text: &str) -> Result<RemotePath, Status> {
    text.parse().map_err(|why: NameError| invalid(Reason::PathInvalid, &why.to_string()))
}

pub(crate) fn user_name(text: &str) -> Result<UserName, Status> {
    text.parse().map_err(|why: NameError| invalid(Reason::NameInvalid, &why.to_string()))
}

/// Maps an engine error to a gRPC status with a reason code.
pub(crate) fn error_status(error: &ClientError) -> Status {
    use ClientError as E;
    let (code, reason, message) = match error {
        E::NotFound { .. } => (Code::NotFound, Reason::FileNotFound, "no such file or directory"),
        E::Purged => (Code::NotFound, Reason::Purged, "the content at that time was purged"),
        E::UnknownUser { .. } => (Code::NotFound, Reason::UserUnknown, "no such user or group"),
        E::Exists { .. } => (Code::AlreadyExists, Reason::FileExists, "the name already exists"),
        E::Conflict { .. } => (
            Code::Aborted,
            Reason::VersionConflict,
            "the item was modified concurrently; check its current state and try again",
        ),
        E::Denied { .. } => (Code::PermissionDenied, Reason::NotYours, "permission denied"),
        E::NotEmpty { .. } => {
            (Code::FailedPrecondition, Reason::DirectoryNotEmpty, "the directory is not empty")
        }
        E::IsAHome { .. } => (
            Code::FailedPrecondition,
            Reason::IsADirectory,
            "cannot move or remove a home directory",
        ),
        E::IsADirectory { .. } => {
            (Code::FailedPrecondition, Reason::IsADirectory, "the path is a directory")
        }
        E::NotADirectory { .. } => {
            (Code::FailedPrecondition, Reason::NotADirectory, "the path is not a directory")
        }
        E::NotAFile { .. } => {
            (Code::FailedPrecondition, Reason::NotAFile, "the path is not a regular file")
        }
        E::InvalidName { why, .. } => return invalid(Reason::PathInvalid, &why.to_string()),
        E::Invalid { .. } => (Code::InvalidArgument, Reason::ArgumentInvalid, "invalid argument"),
        E::InvalidArgument { field, .. } => {
            let details = [("field", (*field).to_owned())];
            return status(
                Code::InvalidArgument,
                Reason::ArgumentInvalid,
                &error.to_string(),
                &details,
            );
        }
        E::CrossHome { .. } => (
            Code::FailedPrecondition,
            Reason::OtherHome,
            "cannot move to another home directory; copy it instead",
        ),
        E::IntoItself { .. } => {
            (Code::InvalidArgument, Reason::IntoItself, "cannot move a directory into itself")
        }
        E::TooDeep { .. } => (
            Code::FailedPrecondition,
            Reason::TooDeep,
            "the path would exceed the maximum directory depth",
        ),
        E::NameTaken { .. } => (Code::AlreadyExists, Reason::NameTaken, "the user name is taken"),
        E::InviteRequired => (
            Code::PermissionDenied,
            Reason::InviteRequired,
            "registration requires a valid, unused invite",
        ),
        E::KeyChanged { .. } => {
            // The caller must check with that user; log it so that an administrator investigates the cluster.
            tracing::error!("the cluster returned a user key that differs from the pinned key");
            let text = "this user's key has changed: someone may be impersonating them; compare fingerprints over a \
                 separate channel";
            (Code::FailedPrecondition, Reason::KeyChanged, text)
        }
        E::WrongPassword => {
            (Code::Unauthenticated, Reason::WrongPassword, "wrong user name or password")
        }
        E::WrongRecoveryCode => (
            Code::Unauthenticated,
            Reason::WrongRecoveryCode,
            "wrong recovery code; check it for typing errors",
        ),
        E::Local { .. } | E::UnsafeSessionFile { .. } => {
            let text =
                "cannot use the local session or state directory; run `coffer whoami` for details";
            (Code::Internal, Reason::EngineFailed, text)
        }
        E::InvalidPassword { .. } => (
            Code::InvalidArgument,
            Reason::PasswordInvalid,
            "the password must be 1 to 1,024 bytes",
        ),
        E::SessionExpired => (
            Code::Unauthenticated,
            Reason::SessionEnded,
            "session expired or revoked; log in again",
        ),
        E::Clock { .. } => {
            let text = "the gateway's clock is wrong; contact your administrator";
            (Code::FailedPrecondition, Reason::GatewayClock, text)
        }
        E::NoSuchSession => {
            (Code::Unauthenticated, Reason::TokenUnknown, "unknown session; log in again")
        }
        E::WrongToken => (Code::Unauthenticated, Reason::TokenWrong, "invalid token; log in again"),
        E::LocalCustody => (
            Code::FailedPrecondition,
            Reason::LocalCustody,
            "this user's keys are in local custody; use the command line or the end-to-end encrypted API",
        ),
        E::TooManyAttempts => {
            let text = "too many login attempts for this user name; try again later";
            let code = Code::ResourceExhausted;
            return status_with_retry(code, Reason::TooManyAttempts, text, &[], LOGIN_RETRY_DELAY);
        }
        E::WrongPageToken => (
            Code::InvalidArgument,
            Reason::PageTokenInvalid,
            "the page token belongs to a different listing",
        ),
        E::ListingExpired => (
            Code::Aborted,
            Reason::ListingExpired,
            "the listing was interrupted; restart it from the first page",
        ),
        E::QuotaExceeded { .. } => (
            Code::ResourceExhausted,
            Reason::QuotaExceeded,
            "quota exceeded; ask an administrator to raise it",
        ),
        E::Unavailable { .. } | E::NotDurable { .. } | E::DataMissing { .. } => {
            let text = if error.is_out_of_space() {
                "the cluster is out of space; ask an administrator to add or free space"
            } else {
                "the cluster is unavailable or has too few storage nodes; try again"
            };
            let code = Code::Unavailable;
            return status_with_retry(
                code,
                Reason::ClusterUnavailable,
                text,
                &[],
                CLUSTER_RETRY_DELAY,
            );
        }
        E::Tampered { .. }
        | E::WrongCluster { .. }
        | E::Contradicted { is_about_log: false, .. } => {
            // Only the caller sees the status, so log it for administrators too.
            tracing::error!("cluster response failed verification; it may have been tampered with");
            (
                Code::DataLoss,
                Reason::DataTampered,
                "stored data failed verification and may have been tampered with; contact your administrator",
            )
        }
        E::RolledBack { .. } | E::Contradicted { .. } => {
            tracing::error!(
                "cluster response is older than one seen before; the cluster may have been rolled back"
            );
            (
                Code::DataLoss,
                Reason::RolledBack,
                "the cluster may have been rolled back; contact your administrator",
            )
        }
        E::ReleaseMismatch => {
            let text =
                "the gateway and the cluster run different releases; contact your administrator";
            (Code::Unimplemented, Reason::Unsupported, text)
        }
        E::Newer { .. } => {
            let text = "this item was written by a newer release; ask your administrator to upgrade the gateway";
            (Code::Unimplemented, Reason::Unsupported, text)
        }
        E::Unsupported { .. } => {
            (Code::Unimplemented, Reason::Unsupported, "the operation is not supported")
        }
        E::Refused { .. } => {
            (Code::FailedPrecondition, Reason::Refused, "the cluster rejected the request")
        }
        _ => (Code::Internal, Reason::EngineFailed, "internal gateway error"),
    };
    status(code, reason, message, &[])
}

/// Reports and describes the items that were omitted from a listing because they failed verification.
pub(crate) fn verification_failures(session: &Session) -> Vec<String> {
    let mut skipped = session.skipped();
    skipped.retain(|error| !matches!(error, ClientError::Purged));
    if !skipped.is_empty() {
        tracing::warn!(count = skipped.len(), "items of a listing failed verification");
    }
    skipped.iter().for_each(|error| report(session, error));
    skipped.iter().map(ToString::to_string).collect()
}

/// Reports an error to the cluster in the background, if it is a failed verification.
pub(crate) fn report(session: &Session, error: &ClientError) {
    if let Some(failure) = FailureKind::of(error) {
        let session = session.clone();
        tokio::spawn(with_current_caller(async move { session.report(failure).await }));
    }
}

/// Formats paths in the lossless form that requests accept.
pub(crate) fn exact(paths: &[RemotePath]) -> Vec<String> {
    paths.iter().map(RemotePath::exact).collect()
}

/// Who lost or gained access through a move, copy or restore.
pub(crate) fn access_effects(effects: &[AccessEffect]) -> Vec<pb::AccessEffect> {
    let names = |users: &[UserName]| users.iter().map(UserName::to_string).collect();
    let effect = |it: &AccessEffect| pb::AccessEffect {
        path: it.path.exact(),
        lost: names(&it.lost),
        gained: names(&it.gained),
    };
    effects.iter().map(effect).collect()
}

/// Builds the result of a put from the engine's report and the content's digest.
pub(crate) fn written(report: &Report, sha256: Bytes) -> pb::Written {
    let (version, length) = (report.version, report.length);
    pb::Written { version, length, etag: report.etag.clone().unwrap_or_default(), sha256 }
}

pub(crate) fn entry(directory: &RemotePath, entry: EntryInfo) -> Result<pb::File, Status> {
    let path = directory.join(entry.name.clone());
    let path = path.map_err(|why| invalid(Reason::PathInvalid, &why.to_string()))?;
    Ok(pb::File { deleted: entry.deleted, ..file(&path, entry.stat) })
}

pub(crate) fn kind(kind: Kind) -> pb::FileKind {
    match kind {
        Kind::File => pb::FileKind::File,
        Kind::Directory => pb::FileKind::Directory,
        Kind::Symlink => pb::FileKind::Symlink,
        _ => pb::FileKind::Unspecified,
    }
}

pub(crate) type Names = BTreeMap<PrincipalId, UserName>;

fn name_in(names: &Names, id: &PrincipalId) -> String {
    names.get(id).map(ToString::to_string).unwrap_or_default()
}

/// Converts the record of an item's removal, move or replacement.
fn gone(gone: &Departure, names: &Names) -> pb::Gone {
    let how = match gone.how {
        DepartureKind::Removed => pb::GoneHow::Removed,
        DepartureKind::Moved => pb::GoneHow::Moved,
        DepartureKind::Replaced => pb::GoneHow::Replaced,
        DepartureKind::WithDirectory => pb::GoneHow::WithDirectory,
    };
    let at = Some(timestamp_ms(gone.at.unix_ms()));
    pb::Gone { how: how.into(), at, by: gone.by.to_string(), by_name: name_in(names, &gone.by) }
}

/// An item in the trash; `replaced` if another item has its path.
pub(crate) fn trash_item(item: TrashItem, replaced: bool, names: &Names) -> pb::TrashItem {
    let departure = Departure { how: item.how, at: item.deleted, by: item.by };
    pb::TrashItem {
        file: Some(pb::File { deleted: true, ..file(&item.path, item.stat) }),
        gone: Some(gone(&departure, names)),
        kept_until: Some(timestamp_ms(item.kept_until.unix_ms())),
        revision: item.revision,
        replaced,
    }
}

/// Parses the point in time of a request: a timestamp, a revision or neither.
pub(crate) fn moment_of(at: Option<Timestamp>, revision: u64) -> Result<Option<Moment>, Status> {
    match (at, revision) {
        (None, 0) => Ok(None),
        (None, revision) => Ok(Some(Moment::Revision(revision))),
        (Some(at), 0) => Ok(Some(Moment::Time(log_time("at", &at)?))),
        _ => Err(invalid(Reason::ArgumentInvalid, "specify `at` or `at_revision`, not both")),
    }
}

/// Parses a timestamp. `field` names it in the error.
pub(crate) fn log_time(field: &str, at: &Timestamp) -> Result<LogTime, Status> {
    let ms =
        at.seconds.checked_mul(1000).map(|ms| ms.saturating_add(i64::from(at.nanos) / 1_000_000));
    let ms = ms.and_then(|ms| u64::try_from(ms).ok());
    let why = || {
        invalid(
            Reason::ArgumentInvalid,
            &format!("`{field}` must be a valid time in or after 1970"),
        )
    };
    Ok(LogTime::from_unix_ms(ms.ok_or_else(why)?))
}

/// Converts a client's `modified_at` to nanoseconds since the Unix epoch.
pub(crate) fn nanoseconds(at: &Timestamp) -> Result<i64, Status> {
    let nanos = Some(i64::from(at.nanos)).filter(|nanos| (0..1_000_000_000).contains(nanos));
    let seconds = at.seconds.checked_mul(1_000_000_000);
    let both = seconds.zip(nanos).and_then(|(seconds, nanos)| seconds.checked_add(nanos));
    both.ok_or_else(|| invalid(Reason::ArgumentInvalid, "`modified_at` is out of range"))
}

pub(crate) fn file(path: &RemotePath, stat: Stat) -> pb::File {
    pb::File {
        path: path.exact(),
        kind: kind(stat.kind).into(),
        length: stat.length,
        version: stat.version,
        mode: stat.mode,
        modified_at: Some(timestamp(stat.mtime_ns)),
        deleted: false,
        link_target: stat
            .target
            .map(|target| String::from_utf8_lossy(&target).into_owned())
            .unwrap_or_default(),
        etag: stat.etag.unwrap_or_default(),
        sha256: Bytes::new(),
        has_access_list: stat.has_access_list,
        restricted: stat.is_restricted,
        id: stat.directory.map(|id| id.to_string()).unwrap_or_default(),
    }
}

pub(crate) fn version(info: &VersionInfo, names: &Names) -> pb::FileVersion {
    pb::FileVersion {
        version: info.version,
        length: info.length,
        modified_at: Some(timestamp(info.mtime_ns)),
        committed_at: Some(timestamp_ms(info.committed.unix_ms())),
        restored: info.restored.unwrap_or_default(),
        revision: info.revision,
        kind: kind(info.kind).into(),
        author: info.author.to_string(),
        author_name: name_in(names, &info.author),
        gone: info.gone.as_ref().map(|it| gone(it, names)),
    }
}

pub(crate) fn timestamp_ms(ms: u64) -> Timestamp {
    timestamp(i64::try_from(ms).unwrap_or(i64::MAX).saturating_mul(1_000_000))
}

fn timestamp(ns: i64) -> Timestamp {
    let nanos = i32::try_from(ns.rem_euclid(1_000_000_000)).unwrap_or_default();
    Timestamp { seconds: ns.div_euclid(1_000_000_000), nanos }
}

/// Decodes a hexadecimal invite; `None` if it is empty.
pub(super) fn invite_of(text: &str) -> Result<Option<Vec<u8>>, Status> {
    let invite = Some(text).filter(|text| !text.is_empty()).map(hex::decode).transpose();
    invite.map_err(|_| invalid(Reason::InviteMalformed, "the invite must be hexadecimal"))
}

#[cfg(test)]
mod tests {
    use coffer_service::grpc::status::reason_of;

    use super::*;

    #[test]
    fn errors_do_not_echo_names() {
        let what = || "/alice/canary".to_owned();
        let errors = [
            ClientError::NotFound { what: what() },
            ClientError::Exists { what: what() },
            ClientError::Conflict { what: what() },
            ClientError::Denied { what: what() },
            ClientError::InvalidName { name: what(), why: NameError::Dots },
            ClientError::Invalid { what: what() },
            ClientError::Tampered { what: what() },
            ClientError::Refused { detail: what() },
            ClientError::Unavailable { detail: what() },
            ClientError::InvalidPassword { why: what() },
            ClientError::NameTaken { name: what() },
        ];
        for error in errors {
            let rejected = error_status(&error);
            assert!(reason_of(&rejected).is_some(), "{rejected:?}");
            assert!(!format!("{rejected:?}").contains("canary"), "{rejected:?}");
        }
        assert!(!format!("{:?}", remote_path("canary").err()).contains("canary"));
    }

    #[test]
    fn full_disk_reports_out_of_space() {
        let full = status(Code::ResourceExhausted, Reason::DiskFull, "full", &[]);
        let rejected = error_status(&ClientError::of_status(&full));
        assert!(rejected.message().starts_with("the cluster is out of space"), "{rejected:?}");
        assert!(reason_of(&rejected).is_some_and(|reason| reason.code == "CLUSTER_UNAVAILABLE"));
    }

    #[test]
    fn timestamps_before_epoch_round_trip() {
        let before = timestamp(-1);
        assert_eq!((before.seconds, before.nanos), (-1, 999_999_999));
        let after = timestamp_ms(1_500);
        assert_eq!((after.seconds, after.nanos), (1, 500_000_000));
        for ns in [-1, 0, 1_500_000_000, i64::MAX, i64::MIN + 1_000_000_000] {
            assert_eq!(nanoseconds(&timestamp(ns)).ok(), Some(ns));
        }
        for (seconds, nanos) in [(i64::MAX, 0), (0, -1), (0, 1_000_000_000)] {
            assert!(nanoseconds(&Timestamp { seconds, nanos }).is_err());
        }
    }
}
