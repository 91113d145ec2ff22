//! User-facing diagnostics for unreachable or untrusted gateways, and notices while a call is waiting.

use std::error::Error;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use coffer_service::grpc::probe::{ProbeError, certificate_error};
use coffer_service::grpc::status::{Reason, cause_of, reason_of, status};
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::types::error::SERVER;

/// Minimum failed certificate checks before giving up, as the server may be renewing its certificate.
pub(super) const UNTRUSTED_ATTEMPTS_MIN: usize = 4;
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);
pub(super) const FIRST_NOTICE_AFTER: Duration = Duration::from_secs(2);

type Listener = Box<dyn Fn(&str) + Send + Sync>;
static LISTENER: OnceLock<Listener> = OnceLock::new();
static LAST_NOTICE: Mutex<Option<Instant>> = Mutex::new(None);

/// Registers a listener for notices about long waits. Only the first registration takes effect.
pub fn on_waiting(listener: impl Fn(&str) + Send + Sync + 'static) {
    let _ = LISTENER.set(Box::new(listener));
}

/// Sends a waiting notice to the listener, subject to the rate limit.
pub(super) fn notify_waiting(address: &str, failure: &Status) {
    let Some(listener) = LISTENER.get() else { return };
    let mut last_notice = LAST_NOTICE.lock();
    if last_notice.is_some_and(|last_notice| last_notice.elapsed() < NOTICE_INTERVAL) {
        return;
    }
    *last_notice = Some(Instant::now());
    listener(&format!("waiting for {address}: {}", cause_of(failure)));
}

/// Returns a permanent error with advice if the call failed certificate verification.
pub(super) fn untrusted_error(address: &str, failure: &Status) -> Option<Status> {
    let why = certificate_error(failure.source()?)?;
    let text = format!("{why}; {}", tls_advice(&why));
    Some(status(
        Code::FailedPrecondition,
        Reason::NotTrusted,
        &text,
        &[(SERVER, address.to_owned())],
    ))
}

/// Adds the server's address to a connection failure or timeout. Other failures are returned unchanged.
pub(super) fn with_address(address: &str, failure: Status) -> Status {
    let is_unreachable = failure.source().is_some()
        || failure.code() == Code::DeadlineExceeded && reason_of(&failure).is_none();
    if !is_unreachable {
        return failure;
    }
    let metadata = [(SERVER, address.to_owned())];
    status(Code::Unavailable, Reason::NoConnection, &cause_of(&failure), &metadata)
}

/// Returns advice for fixing a TLS failure.
pub fn tls_advice(why: &ProbeError) -> &'static str {
    match why {
        ProbeError::Ended => {
            "renew the certificates (see docs/monitoring.md); if other users can connect, check this machine's clock"
        }
        ProbeError::NotYetGood => "check the clocks of this machine and the server",
        ProbeError::OtherName => {
            "connect with a name or address listed in the certificate, or pass one with --server-name"
        }
        ProbeError::OtherAuthority => {
            "pass the cluster's CA certificate with --ca; if you are logged in to another cluster, also pass \
             --session NAME"
        }
        ProbeError::Failed(_) | ProbeError::TooSlow => {
            "check the gateway's log, and that no other program is using this port"
        }
    }
}
