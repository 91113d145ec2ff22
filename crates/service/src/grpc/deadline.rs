//! Enforces the client's `grpc-timeout` just before tonic would, so that the call fails with `DeadlineExceeded`. tonic
//! reports `Cancelled`, which suggests that the client gave up.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{HeaderMap, Request, Response};
use tokio::time::timeout;
use tonic::Code;
use tonic::body::Body;
use tower::Service;

use crate::grpc::status::{Reason, status};

const TIMEOUT_HEADER: &str = "grpc-timeout";
/// Maximum number of digits in the header value.
const DIGITS_MAX: usize = 8;
/// How much earlier than tonic a call is ended. Timers have millisecond resolution.
pub(crate) const LEAD: Duration = Duration::from_millis(2);

/// Fails calls whose response does not start before the deadline.
#[derive(Clone, Debug)]
pub(crate) struct DeadlineService<S> {
    inner: S,
    /// The server-side request timeout, which applies even if the client sets none.
    limit: Option<Duration>,
}

impl<S> DeadlineService<S> {
    pub(crate) const fn new(inner: S, limit: Option<Duration>) -> Self {
        Self { inner, limit }
    }
}

impl<S> Service<Request<Body>> for DeadlineService<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let requested =
            requested_timeout(request.headers()).map(|requested| requested.saturating_sub(LEAD));
        let limit = requested.into_iter().chain(self.limit).min();
        let response = self.inner.call(request);
        let Some(limit) = limit else { return Box::pin(response) };
        // Start the timer here, not at the first poll.
        let response = timeout(limit, response);
        Box::pin(async move {
            response.await.unwrap_or_else(|_| {
                let text = "deadline exceeded";
                Ok(status(Code::DeadlineExceeded, Reason::DeadlinePassed, text, &[]).into_http())
            })
        })
    }
}

/// The client's timeout. As in tonic, a malformed header means none.
pub(crate) fn requested_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(TIMEOUT_HEADER)?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if number.len() > DIGITS_MAX || !number.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = number.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn parses_grpc_timeout_header() {
        let rows = [
            ("2H", Some(Duration::from_secs(7200))),
            ("3M", Some(Duration::from_secs(180))),
            ("99999999S", Some(Duration::from_secs(99_999_999))),
            ("50m", Some(Duration::from_millis(50))),
            ("7u", Some(Duration::from_micros(7))),
            ("0n", Some(Duration::ZERO)),
            ("100000000S", None),
            ("+5S", None),
            ("5", None),
            ("S", None),
            ("", None),
            ("5 s", None),
        ];
        for (text, expected) in rows {
            let headers = [(TIMEOUT_HEADER.parse().unwrap(), text.parse().unwrap())];
            assert_eq!(requested_timeout(&HeaderMap::from_iter(headers)), expected, "{text:?}");
        }
        assert_eq!(requested_timeout(&HeaderMap::new()), None);
    }
}
