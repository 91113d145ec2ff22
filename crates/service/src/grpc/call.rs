//! Panic containment for calls to untrusted servers.

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use tonic::{Code, Status};

use crate::grpc::status::{Reason, status};

/// Awaits a call, and converts a panic while decoding its response into a status.
///
/// FIXME: tonic 0.14.9 panics on status details that are not base64, so a hostile server could kill the calling task.
/// Remove this function once tonic is fixed, which makes the test below fail.
pub async fn catch_decode_panic<T>(
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    // The call's borrows are dropped with it, so no inconsistent state is observed.
    AssertUnwindSafe(call).catch_unwind().await.unwrap_or_else(|_| {
        let text = "invalid gRPC response";
        Err(status(Code::Internal, Reason::AnswerUnreadable, text, &[]))
    })
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::grpc::status::reason_of;

    #[tokio::test]
    async fn tonic_decode_panic_becomes_status() {
        let response = catch_decode_panic(async {
            let mut headers = http::HeaderMap::new();
            headers.insert("grpc-status", http::HeaderValue::from_static("5"));
            headers.insert("grpc-status-details-bin", http::HeaderValue::from_static("!!!"));
            match Status::from_header_map(&headers) {
                Some(status) => Err(status),
                None => Ok(()),
            }
        });
        let error = response.await.unwrap_err();
        assert_eq!(reason_of(&error).unwrap().code, "ANSWER_UNREADABLE");
        assert!(catch_decode_panic(async { Ok(7) }).await.unwrap() == 7);
    }
}
