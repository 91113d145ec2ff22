//! Machine-readable gRPC errors: a stable reason code and metadata in `google.rpc.ErrorInfo`, and retry hints in
//! `google.rpc.RetryInfo`. Behaviour depends on codes and reasons, never on text.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::time::Duration;

use coffer_model::answer::Refusal;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

pub use super::reason::Reason;

/// The `ErrorInfo` domain of Coffer's reason codes.
pub const DOMAIN: &str = "coffer";
/// Longer messages are truncated to fit in a header.
const MESSAGE_BYTES_MAX: usize = 1024;
/// Metadata beyond this total size is dropped to fit in a header.
const METADATA_BYTES_MAX: usize = 2048;
/// The response header that sets the delay for gRPC's built-in retries.
const PUSHBACK: &str = "grpc-retry-pushback-ms";
/// The cap on retry hints.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The reason code of a failure, with its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorInfo {
    /// The reason code, in UPPER_SNAKE case. Never changes between releases.
    pub code: String,
    pub metadata: BTreeMap<String, String>,
}

/// A status with a stable reason code (UPPER_SNAKE) and metadata.
pub fn status(code: Code, reason: Reason, message: &str, metadata: &[(&str, String)]) -> Status {
    build(code, reason, message, metadata, None)
}

/// Like [`status`], with a retry hint.
pub fn status_with_retry(
    code: Code,
    reason: Reason,
    message: &str,
    metadata: &[(&str, String)],
    retry_after: Duration,
) -> Status {
    build(code, reason, message, metadata, Some(retry_after))
}

/// The reason code of a status, if it has one that this release knows.
pub fn known_reason(status: &Status) -> Option<Reason> {
    Reason::parse(&reason_of(status)?.code)
}

/// The reason of a status, if it is in Coffer's domain.
pub fn reason_of(status: &Status) -> Option<ErrorInfo> {
    let info = status.get_details_error_info()?;
    if info.domain != DOMAIN {
        return None;
    }
    Some(ErrorInfo { code: info.reason, metadata: info.metadata.into_iter().collect() })
}

/// The part of a status that a member signs.
pub fn to_refusal(status: &Status) -> Refusal {
    let (reason, facts) = reason_of(status).map(|it| (it.code, it.metadata)).unwrap_or_default();
    Refusal { code: status.code().into(), reason, facts: facts.into_iter().collect() }
}

/// Converts a signed rejection back to a status.
pub fn of_refusal(refusal: Refusal, text: &str) -> Status {
    let facts: HashMap<_, _> = refusal.facts.into_iter().collect();
    let details = ErrorDetails::with_error_info(refusal.reason, DOMAIN, facts);
    Status::with_error_details(refusal.code.into(), truncate(text, MESSAGE_BYTES_MAX), details)
}

/// The server's retry hint, capped.
pub fn retry_delay(status: &Status) -> Option<Duration> {
    let delay = status.get_details_retry_info()?.retry_delay?;
    Some(delay.min(RETRY_DELAY_MAX))
}

/// Whether the same call may succeed later. This does not mean that a retry is safe: the call may have taken effect and
/// only its response been lost.
///
/// - `Unavailable`: the server is unreachable or not ready.
/// - `Aborted`: the call lost a race.
/// - `ResourceExhausted`: only with a retry hint; without one, the limit is permanent.
/// - `Cancelled` and `DeadlineExceeded`: a timeout. tonic reports its own timeouts on either side as `Cancelled`, and a
///   caller that cancels sees no status.
/// - `Unknown` and `Internal`: only from a local transport failure; from the server they are final.
pub fn is_retryable(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable | Code::Aborted | Code::DeadlineExceeded | Code::Cancelled => true,
        Code::ResourceExhausted => retry_delay(status).is_some(),
        Code::Unknown | Code::Internal => is_local(status),
        Code::Ok
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::DataLoss
        | Code::Unauthenticated => false,
    }
}

/// Whether a status comes from a local transport error; only those have a source.
fn is_local(status: &Status) -> bool {
    status.source().is_some()
}

/// The root cause of a failed call. The outer errors carry no detail.
pub fn cause_of(failure: &Status) -> String {
    let mut innermost: Option<&(dyn Error + 'static)> = failure.source();
    while let Some(next) = innermost.and_then(Error::source) {
        innermost = Some(next);
    }
    innermost.map_or_else(|| failure.message().to_owned(), ToString::to_string)
}

/// Converts the failure of a downstream call into a status for this server's caller. Transport failures become
/// `Unavailable`, which the caller would otherwise take as final. Other statuses pass through without their headers.
pub fn relayed(failure: &Status) -> Status {
    let is_transport_failure = match failure.code() {
        Code::Cancelled => true,
        _ => is_local(failure),
    };
    if is_transport_failure {
        let text = "the connection to another server in the cluster failed";
        return status(Code::Unavailable, Reason::PeerUnreachable, text, &[]);
    }
    let details = failure.details().to_vec();
    Status::with_details(failure.code(), failure.message(), details.into())
}

fn build(
    code: Code,
    reason: Reason,
    message: &str,
    metadata: &[(&str, String)],
    retry_after: Option<Duration>,
) -> Status {
    let mut budget = METADATA_BYTES_MAX;
    let mut facts = HashMap::new();
    for (name, value) in metadata {
        let Some(rest) = budget.checked_sub(name.len() + value.len()) else { continue };
        budget = rest;
        facts.insert((*name).to_owned(), value.clone());
    }
    let mut details = ErrorDetails::with_error_info(reason.as_str(), DOMAIN, facts);
    if retry_after.is_some() {
        details.set_retry_info(retry_after);
    }
    let message = truncate(message, MESSAGE_BYTES_MAX);
    let mut status = Status::with_error_details(code, message, details);
    if let Some(pushback) = pushback(code, retry_after) {
        status.metadata_mut().insert(PUSHBACK, pushback);
    }
    status
}

/// The pushback header for gRPC's built-in retries: a delay in milliseconds, or -1 for never. Those retries see only
/// status codes, and would otherwise retry a permanent `ResourceExhausted`.
fn pushback(code: Code, retry_after: Option<Duration>) -> Option<AsciiMetadataValue> {
    match (code, retry_after) {
        (_, Some(after)) => {
            let ms = after.min(RETRY_DELAY_MAX).as_millis();
            Some(AsciiMetadataValue::from(u64::try_from(ms).unwrap_or(u64::MAX)))
        }
        (Code::ResourceExhausted, None) => Some(AsciiMetadataValue::from_static("-1")),
        _ => None,
    }
}

fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn reason_and_metadata_round_trip() {
        let sent = status_with_retry(
            Code::Aborted,
            Reason::VersionConflict,
            "somebody was faster",
            &[("expected", "3".to_owned()), ("found", "4".to_owned())],
            Duration::from_millis(250),
        );
        let headers = sent.into_http::<()>();
        let received = Status::from_header_map(headers.headers()).unwrap();
        assert_eq!((received.code(), received.message()), (Code::Aborted, "somebody was faster"));
        let reason = reason_of(&received).unwrap();
        assert_eq!(reason.code, "VERSION_CONFLICT");
        assert_eq!(
            reason.metadata.into_iter().collect::<Vec<_>>(),
            [("expected".to_owned(), "3".to_owned()), ("found".to_owned(), "4".to_owned()),]
        );
        assert_eq!(retry_delay(&received), Some(Duration::from_millis(250)));
    }

    #[test]
    fn pushback_header_reflects_retry_hint() {
        let full = status(Code::ResourceExhausted, Reason::QuotaExceeded, "full", &[]);
        let busy = |after| status_with_retry(Code::Unavailable, Reason::Busy, "busy", &[], after);
        for (status, expected) in [
            (busy(Duration::from_millis(250)), Some("250")),
            (busy(Duration::from_secs(1 << 20)), Some("60000")),
            (full, Some("-1")),
            (status(Code::NotFound, Reason::NotFound, "gone", &[]), None),
        ] {
            let response = status.into_http::<()>();
            let pushback = response.headers().get("grpc-retry-pushback-ms");
            assert_eq!(pushback.map(|value| value.to_str().unwrap()), expected);
        }
    }

    #[test]
    fn foreign_status_has_no_reason() {
        let foreign = Status::with_error_details(
            Code::NotFound,
            "x",
            ErrorDetails::with_error_info("GONE", "example.org", HashMap::new()),
        );
        let malformed = Status::with_details(Code::NotFound, "x", vec![0xff; 40].into());
        for status in [Status::not_found("x"), foreign, malformed] {
            assert_eq!(reason_of(&status), None);
            assert_eq!(retry_delay(&status), None);
        }
    }

    #[test]
    fn unknown_reason_is_relayed_unchanged() {
        let details = ErrorDetails::with_error_info("OF_A_LATER_RELEASE", DOMAIN, HashMap::new());
        let status = relayed(&Status::with_error_details(Code::NotFound, "x", details));
        assert_eq!(known_reason(&status), None);
        assert_eq!(reason_of(&status).unwrap().code, "OF_A_LATER_RELEASE");
    }

    #[test]
    fn oversized_status_is_truncated() {
        let long = "ä".repeat(MESSAGE_BYTES_MAX);
        let status = status(
            Code::Internal,
            Reason::ReadFailed,
            &long,
            &[("a", long.clone()), ("b", long.clone()), ("c", "kept".into())],
        );
        assert_eq!(status.message().len(), MESSAGE_BYTES_MAX);
        assert!(status.details().len() < METADATA_BYTES_MAX + 256);
        assert_eq!(reason_of(&status).unwrap().metadata["c"], "kept");
    }

    #[test]
    fn relayed_transport_failure_is_retryable() {
        let broken = Status::from_error("connection reset".into());
        assert_eq!(relayed(&broken).code(), Code::Unavailable);
        assert!(is_retryable(
            &Status::from_header_map(relayed(&broken).into_http::<()>().headers()).unwrap()
        ));
        assert_eq!(relayed(&Status::cancelled("Timeout expired")).code(), Code::Unavailable);

        let mut remote = status(Code::Internal, Reason::DiskFailed, "the disk failed", &[]);
        remote.metadata_mut().insert("content-type", "application/grpc".parse().unwrap());
        let relayed = relayed(&remote);
        assert_eq!(relayed.code(), Code::Internal);
        assert_eq!(reason_of(&relayed).unwrap().code, "DISK_FAILED");
        assert!(relayed.metadata().is_empty());
    }

    #[test]
    fn retry_hint_is_capped() {
        let status = status_with_retry(
            Code::Unavailable,
            Reason::Busy,
            "x",
            &[],
            Duration::from_secs(1 << 30),
        );
        assert_eq!(retry_delay(&status), Some(RETRY_DELAY_MAX));
    }

    #[test]
    fn only_transient_failures_are_retryable() {
        let mut broken = Status::unknown("transport error");
        broken.set_source(std::sync::Arc::new(std::io::Error::other("connection reset")));
        for (status, expected) in [
            (Status::unavailable(""), true),
            (Status::aborted(""), true),
            (Status::cancelled("Timeout expired"), true),
            (Status::deadline_exceeded(""), true),
            (broken, true),
            (Status::unknown("said the other side"), false),
            (Status::internal("said the other side"), false),
            (Status::resource_exhausted("over quota"), false),
            (Status::permission_denied(""), false),
            (Status::data_loss(""), false),
        ] {
            assert_eq!(is_retryable(&status), expected, "{status:?}");
        }
    }
}
