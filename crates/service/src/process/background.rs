//! A low-priority runtime for background work, so that it yields the CPU to client requests.

use std::io;

use rustix::process::{getpriority_process, setpriority_process};
use tokio::runtime::{Builder, Handle, Runtime};

use crate::observe::telemetry::ScopedLogger;

/// The niceness increment. Under contention, each thread gets about a tenth of a normal thread's CPU time.
const NICE_INCREMENT: i32 = 10;
/// The size of the blocking pool, for disk I/O.
const BLOCKING_THREADS_MAX: usize = 16;

/// A runtime with low-priority threads. Tasks spawned from it, such as connections, run on it too.
pub struct Background(Option<Runtime>);

impl Background {
    /// Starts the runtime. Its threads inherit the caller's log subscriber.
    pub fn start(name: &str) -> io::Result<Self> {
        let logger = ScopedLogger::current();
        // Compute the niceness once: a thread inherits it from its parent, which may itself be a background thread.
        let nice = getpriority_process(None).unwrap_or(0).saturating_add(NICE_INCREMENT);
        let runtime = Builder::new_multi_thread()
            .thread_name(name)
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .enable_all()
            .on_thread_start(move || {
                logger.enter();
                // On Linux this affects only the calling thread (sched(7)). Failure is harmless.
                if let Err(error) = setpriority_process(None, nice) {
                    tracing::debug!(%error, "cannot lower the priority of a background thread");
                }
            })
            .build()?;
        Ok(Self(Some(runtime)))
    }

    pub fn handle(&self) -> &Handle {
        self.0.as_ref().expect("the runtime is only taken on drop").handle()
    }
}

impl Drop for Background {
    /// Does not wait for tasks: await them before dropping.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Worker and blocking threads have lower priority, and the calling thread is unaffected.
    #[tokio::test]
    async fn background_threads_have_lower_priority() {
        let caller_nice = getpriority_process(None).unwrap();
        let background = Background::start("background").unwrap();
        let nice = || getpriority_process(None).unwrap();
        let (on_worker, on_blocking) = background
            .handle()
            .spawn(async move { (nice(), tokio::task::spawn_blocking(nice).await.unwrap()) })
            .await
            .unwrap();
        assert_eq!(
            (on_worker, on_blocking),
            ((caller_nice + NICE_INCREMENT).min(19), (caller_nice + NICE_INCREMENT).min(19))
        );
        assert_eq!(nice(), caller_nice);
    }
}
