//! Why no gateway answers, in words for whoever has to mend it; and that somebody is waiting for one.

use std::error::Error;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use coffer_service::grpc::probe::{ShownError, distrust};
use coffer_service::grpc::status::{Reason, cause_of, reason_of, status};
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::types::error::SERVER;

/// So many attempts find that a server is not trusted before that is believed: it may be getting another certificate.
pub(super) const DISTRUSTED_MIN: usize = 4;
/// Whoever waits is told why after so long, and again each time it has passed.
const TELL_EVERY: Duration = Duration::from_secs(10);
/// The first time it is told sooner: nobody likes to look at nothing.
pub(super) const TELL_AFTER: Duration = Duration::from_secs(2);

type Listener = Box<dyn Fn(&str) + Send + Sync>;
static LISTENER: OnceLock<Listener> = OnceLock::new();
static TOLD: Mutex<Option<Instant>> = Mutex::new(None);

/// Has `listener` told what this process waits for, whenever that takes long. The first one stays.
pub fn when_waiting(listener: impl Fn(&str) + Send + Sync + 'static) {
    let _ = LISTENER.set(Box::new(listener));
}

/// Tells whoever waits, unless that was done just now.
pub(super) fn tell(address: &str, failure: &Status) {
    let Some(listener) = LISTENER.get() else { return };
    let mut told = TOLD.lock();
    if told.is_some_and(|told| told.elapsed() < TELL_EVERY) {
        return;
    }
    *told = Some(Instant::now());
    listener(&format!("waiting for {address}: {}", cause_of(failure)));
}

/// Why the server is not trusted, if that is why the call failed.
pub(super) fn distrusted(address: &str, failure: &Status) -> Option<Status> {
    let why = distrust(failure.source()?)?;
    let text = format!("{why}; {}", way_out(&why));
    Some(status(
        Code::FailedPrecondition,
        Reason::NotTrusted,
        &text,
        &[(SERVER, address.to_owned())],
    ))
}

/// The same failure with the address in it, if nobody answered there.
pub(super) fn named(address: &str, failure: Status) -> Status {
    let is_silent = failure.source().is_some()
        || failure.code() == Code::DeadlineExceeded && reason_of(&failure).is_none();
    if !is_silent {
        return failure;
    }
    let metadata = [(SERVER, address.to_owned())];
    status(Code::Unavailable, Reason::NoConnection, &cause_of(&failure), &metadata)
}

/// What to do about a server that is not trusted.
pub fn way_out(why: &ShownError) -> &'static str {
    match why {
        ShownError::Ended => {
            "renew the certificates (see docs/status.md); if other users can connect, check this machine's clock"
        }
        ShownError::NotYetGood => "check the clocks of this machine and the server",
        ShownError::OtherName => {
            "connect with a name or address listed in the certificate, or pass one with --server-name"
        }
        ShownError::OtherAuthority => {
            "pass the cluster's CA certificate with --ca; if you are logged in to another cluster, also pass \
             --session NAME"
        }
        ShownError::Failed(_) | ShownError::TooSlow => {
            "check the gateway's log, and that no other program is using this port"
        }
    }
}
