//! Downgrade protection: once a cluster is known to sign its answers, this machine never accepts unsigned ones again.
//!
//! The pin is the empty file `.signs` in the cluster's state directory.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coffer_model::id::ClusterId;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use parking_lot::Mutex;

use crate::local::state_dir::{StateDir, make_parent};

/// How long to use unsigned calls before checking again whether the cluster supports signed answers.
const REPROBE_AFTER: Duration = Duration::from_secs(30);

pub(crate) struct SigningPin {
    path: Option<PathBuf>,
    is_required: AtomicBool,
    is_pinned: AtomicBool,
    /// Signed answers are not requested until this time.
    unsupported: Mutex<Option<Instant>>,
}

impl SigningPin {
    pub(crate) fn of(state_dir: &StateDir, cluster: &ClusterId) -> Self {
        let path = state_dir.path().map(|dir| dir.join(cluster.to_string()).join(".signs"));
        let (is_required, is_pinned, unsupported) = Default::default();
        Self { path, is_required, is_pinned, unsupported }
    }

    /// Whether unsigned answers are rejected. Another process may have set the pin.
    pub(crate) fn is_required(&self) -> bool {
        self.is_required.load(Ordering::Relaxed) || self.path.as_ref().is_some_and(|it| it.exists())
    }

    /// Rejects unsigned answers for the rest of this process.
    pub(crate) fn require(&self) {
        self.is_required.store(true, Ordering::Relaxed);
    }

    /// Records that a valid signed answer has arrived.
    pub(crate) fn pin(&self) {
        if self.is_pinned.swap(true, Ordering::Relaxed) {
            return;
        }
        self.require();
        let Some(path) = self.path.as_ref().filter(|path| !path.exists()) else { return };
        if make_parent(path).is_err() || write_atomically(path, &[], PRIVATE_FILE).is_err() {
            tracing::debug!("cannot record that the cluster signs its answers");
        }
    }

    pub(crate) fn note_unsupported(&self) {
        self.suspend_signed_calls(REPROBE_AFTER);
    }

    pub(crate) fn suspend_signed_calls(&self, pause: Duration) {
        let until = Some(Instant::now() + pause);
        *self.unsupported.lock() = until;
    }

    /// Whether to use unsigned calls for now. Never true once signed answers are required.
    pub(crate) fn is_unsupported(&self) -> bool {
        let until = *self.unsupported.lock();
        until.is_some_and(|it| Instant::now() < it) && !self.is_required()
    }
}
