//! Warnings about verification, which do not fail the operation during which they arise.

use std::fmt;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::types::error::ClientError;

/// Minimum interval between repeats of the same warning.
const REPEAT_AFTER: Duration = Duration::from_secs(600);

/// A reason to trust answers less than usual.
#[derive(Clone, Debug)]
pub enum Warning {
    /// The cluster does not sign its answers, or a gateway hides that it does.
    Unsigned,
    /// The members sign answers about files, but not yet those about accounts and administration.
    EarlierRelease,
    /// No second member confirmed an answer.
    Unconfirmed,
    /// A check in the background found a contradiction.
    Contradicted(ClientError),
    /// The login predates a recovery of the cluster from an older state.
    Recovered,
}

impl Warning {
    /// The name in JSON.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Unsigned => "unsigned",
            Self::EarlierRelease => "earlier_release",
            Self::Unconfirmed => "unconfirmed",
            Self::Contradicted(_) => "contradicted",
            Self::Recovered => "recovered",
        }
    }

    /// Passes the warning to the listener, or logs it.
    pub(crate) fn raise(self) {
        let mut raised = RAISED.lock();
        raised.retain(|(_, raised_at)| raised_at.elapsed() < REPEAT_AFTER);
        if raised.iter().any(|(name, _)| *name == self.name()) {
            return;
        }
        raised.push((self.name(), Instant::now()));
        drop(raised);
        match LISTENER.get() {
            Some(listener) => listener(&self),
            None => tracing::warn!("{self}"),
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unsigned => f.write_str(
                "this cluster does not sign its answers, so a server could hide files or drop changes unnoticed; ask \
                 the administrator to upgrade it",
            ),
            Self::EarlierRelease => f.write_str(
                "not all servers of this cluster are upgraded, so a gateway could falsify this result unnoticed; ask the \
                 administrator to finish the upgrade",
            ),
            Self::Unconfirmed => f.write_str(
                "no second metadata member confirmed the answers; changes will be checked again later (see `coffer \
                 doctor`)",
            ),
            Self::Contradicted(error) => error.fmt(f),
            Self::Recovered => f.write_str(
                "the cluster was recovered from an older state; log in again to see which changes are lost",
            ),
        }
    }
}

static LISTENER: OnceLock<fn(&Warning)> = OnceLock::new();
static RAISED: Mutex<Vec<(&str, Instant)>> = Mutex::new(Vec::new());

/// Sends this process's warnings to `listener` instead of the log. The first listener stays.
pub fn on_warning(listener: fn(&Warning)) {
    LISTENER.get_or_init(|| listener);
}
