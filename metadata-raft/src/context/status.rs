//! The gRPC statuses with which a member rejects a call.

use std::time::Duration;

use coffer_metadata_core::TableError;
use coffer_metadata_core::query::QueryError;
use coffer_service::grpc::status::{Reason, status, status_with_retry};
use tonic::{Code, Status};

use crate::storage::store::TreeError;

pub(crate) fn busy() -> Status {
    let text = "the metadata members are overloaded; try again shortly";
    status_with_retry(Code::ResourceExhausted, Reason::Busy, text, &[], BUSY_RETRY)
}

pub(crate) fn stopping() -> Status {
    let text = "this metadata member is stopping; try again";
    status_with_retry(Code::Unavailable, Reason::Stopping, text, &[], ELECTION_RETRY)
}

pub(crate) fn invalid(reason: Reason, text: &str) -> Status {
    status(Code::InvalidArgument, reason, text, &[])
}

/// A store read failed. After a disk failure this member exits, and the others can serve the call.
pub(crate) fn store_failed(error: TableError) -> Status {
    tracing::error!(%error, "cannot read the metadata store");
    let text = "this metadata member cannot read its store; try another member";
    status(Code::Unavailable, Reason::StoreFailed, text, &[])
}

pub(crate) fn tree_failed(error: TreeError) -> Status {
    match error {
        TreeError::Store(error) => store_failed(error),
        TreeError::NotIndexed => {
            let text = "this metadata member is still indexing its log; try another member";
            status(Code::Unavailable, Reason::NotIndexed, text, &[])
        }
    }
}

pub(crate) fn query_error_status(error: QueryError) -> Status {
    match error {
        QueryError::Store(error) => store_failed(error),
        QueryError::Denied => {
            status(Code::PermissionDenied, Reason::Denied, "permission denied", &[])
        }
        QueryError::NotFound => {
            status(Code::NotFound, Reason::NotFound, "the file or directory does not exist", &[])
        }
        QueryError::Purged => {
            // Not `NotFound`: clients that do not know the reason must not conclude that the item never existed.
            status(
                Code::FailedPrecondition,
                Reason::Purged,
                "the content at that time was purged",
                &[],
            )
        }
        QueryError::NotADirectory => {
            status(Code::FailedPrecondition, Reason::NotADirectory, "not a directory", &[])
        }
        QueryError::NoHistory { since } => {
            let facts = [("history_since", since.unwrap_or_default().to_string())];
            let text = match since {
                Some(_) => "no history is available for that time",
                None => "history is not available yet; try again in a minute",
            };
            status(Code::FailedPrecondition, Reason::NoHistory, text, &facts)
        }
        QueryError::Invalid(what) => invalid(Reason::Invalid, what),
    }
}

/// Retry hint when overloaded.
const BUSY_RETRY: Duration = Duration::from_millis(100);

/// Retry hint when there is no leader. Covers a handover; an election after a leader failure takes longer.
pub(crate) const ELECTION_RETRY: Duration = Duration::from_millis(100);
