//! FUSE interrupts: lets a signal stop a program that is waiting for the cluster.
//!
//! The kernel reports every signal, including the timers and `SIGCHLD` of a program that does not expect `stat` to fail
//! with `EINTR`. So a request is abandoned only after it has waited, and only for a signal that asks the program to
//! stop.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use fuser::{Errno, RequestId};
use nix::libc::{SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::Result;

/// How long a request waits before it can be interrupted. A reachable cluster responds sooner.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// The signals that interrupt a request. The kernel adds a pending `SIGKILL` for any signal that is fatal to the
/// program.
const STOP_SIGNALS: [i32; 5] = [SIGHUP, SIGINT, SIGQUIT, SIGKILL, SIGTERM];

/// The read-only requests that are waiting and may be interrupted.
#[derive(Default)]
pub(crate) struct Interrupts(Mutex<HashMap<RequestId, Waiting>>);

struct Waiting {
    thread: u32,
    since: Instant,
    /// Dropping this sender interrupts the request.
    _keep: oneshot::Sender<()>,
}

struct Registration<'a>(&'a Interrupts, RequestId);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

impl Interrupts {
    /// Runs a cancellation-safe operation, which an interrupt may abandon with `EINTR`.
    pub(crate) async fn allow<T>(
        &self,
        (request, thread): (RequestId, u32),
        operation: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        // Polled only if the operation has to wait, so fast requests are never registered.
        let abandoned = async {
            let (_keep, dropped) = oneshot::channel();
            self.0.lock().insert(request, Waiting { thread, since: Instant::now(), _keep });
            let _registration = Registration(self, request);
            dropped.await.ok();
        };
        tokio::select! {
            biased;
            result = operation => result,
            () = abandoned => Err(Errno::EINTR.into()),
        }
    }

    /// Handles a FUSE interrupt, which the kernel sends only once per request. `EAGAIN` makes fuser repeat it, so that
    /// a later signal is noticed too.
    pub(crate) fn interrupt(&self, request: RequestId) -> std::result::Result<(), Errno> {
        let waiting = self.0.lock().get(&request).map(|it| (it.thread, it.since));
        let Some((thread, since)) = waiting else { return Ok(()) };
        // If the thread's pending signals cannot be read, as in another container, assume a stop signal.
        if since.elapsed() < WAIT_MIN || has_stop_signal(thread) == Some(false) {
            return Err(Errno::EAGAIN);
        }
        self.0.lock().remove(&request);
        Ok(())
    }
}

fn has_stop_signal(thread: u32) -> Option<bool> {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
    let mask = |field: &str| {
        let digits = status.lines().find_map(|line| line.strip_prefix(field))?;
        u64::from_str_radix(digits.trim(), 16).ok()
    };
    let pending = mask("SigPnd:")? | mask("ShdPnd:")?;
    Some(STOP_SIGNALS.iter().any(|signal| pending & 1 << (signal - 1) != 0))
}
