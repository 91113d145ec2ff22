//! Graceful shutdown: a cancellation token signals it, and a task tracker waits for running tasks.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use opentelemetry::context::FutureExt;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};
use tokio_util::task::TaskTracker;

use crate::grpc::caller::with_current_caller;

/// Why the process stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// SIGTERM or SIGINT.
    Signal,
    /// A component requested the shutdown, for the given reason.
    Requested(&'static str),
    /// A task panicked, so its in-memory state is unreliable.
    Panicked(&'static str),
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Signal => f.write_str("received a signal"),
            Self::Requested(reason) => f.write_str(reason),
            Self::Panicked(task) => write!(f, "the task {task} panicked"),
        }
    }
}

/// Tasks were still running when the drain timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{tasks} tasks were still running after {} ms", waited.as_millis())]
pub struct DrainTimeout {
    pub tasks: usize,
    pub waited: Duration,
}

/// The shutdown scope of a process or component. Clones share it.
#[derive(Clone, Debug)]
pub struct Shutdown {
    token: CancellationToken,
    /// The trackers of this scope and its ancestors, outermost first.
    trackers: Vec<TaskTracker>,
    /// The cancellation token of the whole process.
    root: CancellationToken,
    cause: Arc<OnceLock<Cause>>,
}

impl Shutdown {
    /// Creates the root scope.
    pub fn new() -> Self {
        let token = CancellationToken::new();
        Self {
            root: token.clone(),
            token,
            trackers: vec![TaskTracker::new()],
            cause: Arc::new(OnceLock::new()),
        }
    }

    /// Stops the process on the first SIGTERM or SIGINT. Further signals are ignored: [`Self::drain`] bounds the wait,
    /// and SIGKILL remains available.
    pub fn listen_for_signals(&self) -> io::Result<JoinHandle<()>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let shutdown = self.clone();
        Ok(tokio::spawn(async move {
            tokio::select! {
                _ = terminate.recv() => shutdown.stop(Cause::Signal),
                _ = interrupt.recv() => shutdown.stop(Cause::Signal),
                () = shutdown.root.cancelled() => {}
            }
        }))
    }

    /// Ignores SIGHUP until shutdown. `logrotate` and `systemctl reload` send it, but everything reloadable is reloaded
    /// automatically.
    pub fn ignore_sighup(&self) -> io::Result<JoinHandle<()>> {
        let mut hangup = signal(SignalKind::hangup())?;
        let shutdown = self.clone();
        Ok(tokio::spawn(async move {
            while let Some(Some(())) = shutdown.root.run_until_cancelled(hangup.recv()).await {
                tracing::info!(
                    "SIGHUP: reopening the audit log if it was moved; configuration changes need a restart"
                );
            }
        }))
    }

    /// Stops the whole process.
    pub fn request(&self, reason: &'static str) {
        self.stop(Cause::Requested(reason));
    }

    /// Stops only this scope.
    pub fn cancel(&self) {
        self.token.cancel();
    }

    pub fn cancelled(&self) -> WaitForCancellationFuture<'_> {
        self.token.cancelled()
    }

    pub fn is_cancelled(&self) -> bool {
        self.token.is_cancelled()
    }

    pub fn token(&self) -> CancellationToken {
        self.token.clone()
    }

    /// The cause of the shutdown, once it has begun.
    pub fn cause(&self) -> Option<Cause> {
        self.cause.get().copied()
    }

    /// A nested scope, which stops with this one or earlier. Draining either waits for its tasks.
    pub fn child(&self) -> Self {
        let mut trackers = self.trackers.clone();
        trackers.push(TaskTracker::new());
        Self {
            token: self.token.child_token(),
            trackers,
            root: self.root.clone(),
            cause: Arc::clone(&self.cause),
        }
    }

    /// Spawns a task that [`Self::drain`] waits for. The task must watch [`Self::cancelled`] itself. A panic stops the
    /// whole process. The task inherits the current call's trace.
    pub fn spawn<F>(&self, name: &'static str, task: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.spawn_on(&Handle::current(), name, task)
    }

    /// Like [`Self::spawn`], on another runtime.
    pub fn spawn_on<F>(
        &self,
        runtime: &Handle,
        name: &'static str,
        task: F,
    ) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let tokens: Vec<_> = self.trackers.iter().map(TaskTracker::token).collect();
        let guard = PanicGuard { name, shutdown: self.clone() };
        let task = with_current_caller(task.with_current_context());
        runtime.spawn(async move {
            let _tokens = tokens;
            let _guard = guard;
            task.await
        })
    }

    /// Waits up to `limit` for this scope's tasks to finish. It does not cancel them.
    pub async fn drain(&self, limit: Duration) -> Result<(), DrainTimeout> {
        let tracker = self.trackers.last().expect("there is always one");
        tracker.close();
        match tokio::time::timeout(limit, tracker.wait()).await {
            Ok(()) => Ok(()),
            Err(_) => Err(DrainTimeout { tasks: tracker.len(), waited: limit }),
        }
    }

    fn stop(&self, cause: Cause) {
        if self.cause.set(cause).is_ok() {
            tracing::info!(%cause, "stopping");
        }
        self.root.cancel();
    }
}

impl Default for Shutdown {
    fn default() -> Self {
        Self::new()
    }
}

/// Stops the process if its task panics.
struct PanicGuard {
    name: &'static str,
    shutdown: Shutdown,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(task = self.name, "a task panicked");
            self.shutdown.stop(Cause::Panicked(self.name));
        }
    }
}

#[cfg(test)]
mod tests {

    use tokio::sync::oneshot;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn drain_waits_for_child_scopes() {
        let shutdown = Shutdown::new();
        let child = shutdown.child();
        let (release, held) = oneshot::channel::<()>();
        child.spawn("held", held);
        let error = shutdown.drain(Duration::ZERO).await.unwrap_err();
        assert_eq!(error.tasks, 1);
        assert_eq!(child.drain(Duration::ZERO).await.unwrap_err().tasks, 1);
        release.send(()).unwrap();
        shutdown.drain(TEST_TIMEOUT).await.unwrap();
        child.drain(TEST_TIMEOUT).await.unwrap();
    }

    #[tokio::test]
    async fn child_stops_alone_or_with_parent() {
        let shutdown = Shutdown::new();
        let (first, second) = (shutdown.child(), shutdown.child());
        first.cancel();
        assert!(first.is_cancelled() && !second.is_cancelled() && !shutdown.is_cancelled());
        assert_eq!(shutdown.cause(), None);
        second.request("enough");
        second.cancelled().await;
        assert!(shutdown.is_cancelled());
        shutdown.request("later causes do not count");
        assert_eq!(shutdown.cause(), Some(Cause::Requested("enough")));
    }

    #[tokio::test]
    async fn task_panic_stops_process() {
        let shutdown = Shutdown::new();
        let child = shutdown.child();
        let task = child.spawn("fragile", async { panic!("expected by the test") });
        shutdown.cancelled().await;
        assert_eq!(shutdown.cause(), Some(Cause::Panicked("fragile")));
        let joined: Result<(), _> = task.await;
        assert!(joined.unwrap_err().is_panic());
        shutdown.drain(TEST_TIMEOUT).await.unwrap();
    }

    #[tokio::test]
    async fn sigterm_stops_process() {
        let shutdown = Shutdown::new();
        let listening = shutdown.listen_for_signals().unwrap();
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM)
            .unwrap();
        tokio::time::timeout(TEST_TIMEOUT, shutdown.cancelled()).await.unwrap();
        listening.await.unwrap();
        assert_eq!(shutdown.cause(), Some(Cause::Signal));
    }

    #[tokio::test]
    async fn sighup_is_ignored() {
        let shutdown = Shutdown::new();
        let listening = shutdown.ignore_sighup().unwrap();
        let mut hangup = signal(SignalKind::hangup()).unwrap();
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::HUP)
            .unwrap();
        tokio::time::timeout(TEST_TIMEOUT, hangup.recv()).await.unwrap().unwrap();
        assert!(!shutdown.is_cancelled() && !listening.is_finished());
        shutdown.request("enough");
        listening.await.unwrap();
    }
}
