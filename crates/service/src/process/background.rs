//! Work that gives way to callers: it has threads of its own, which the system runs when nobody else wants to.

use std::io;

use rustix::process::{getpriority_process, setpriority_process};
use tokio::runtime::{Builder, Handle, Runtime};

use crate::observe::telemetry::Part;

/// How much nicer these threads are than the process: each gets about a tenth of what one of its other threads does
/// where both want a processor.
const NICER_BY: i32 = 10;
/// Threads for what waits for the disk.
const BLOCKING_THREADS_MAX: usize = 16;

/// Threads for work that nobody waits for. What is spawned from within, such as a connection, runs on them too.
pub struct Background(Option<Runtime>);

impl Background {
    /// Starts the threads. They log where the calling thread does.
    pub fn start(name: &str) -> io::Result<Self> {
        let part = Part::present();
        // A thread inherits from the one that starts it, which may be one of these.
        let nice = getpriority_process(None).unwrap_or(0).saturating_add(NICER_BY);
        let runtime = Builder::new_multi_thread()
            .thread_name(name)
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .enable_all()
            .on_thread_start(move || {
                part.enter();
                // On Linux this is about the calling thread alone (sched(7)). Without it the work is only less polite.
                if let Err(error) = setpriority_process(None, nice) {
                    tracing::debug!(%error, "a thread for work in the background is as eager as others");
                }
            })
            .build()?;
        Ok(Self(Some(runtime)))
    }

    /// Where to spawn.
    pub fn handle(&self) -> &Handle {
        self.0.as_ref().expect("it is there until it is dropped").handle()
    }
}

impl Drop for Background {
    /// Whoever wants to know that the work is done waits for it before.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Goal: work in the background gives way, and nothing else does. Method: the niceness of its threads, those
    /// that may wait among them, is compared with that of the thread that started it.
    #[tokio::test]
    async fn its_threads_are_nicer_than_others() {
        let own = getpriority_process(None).unwrap();
        let background = Background::start("background").unwrap();
        let nice = || getpriority_process(None).unwrap();
        let (on_worker, on_blocking) = background
            .handle()
            .spawn(async move { (nice(), tokio::task::spawn_blocking(nice).await.unwrap()) })
            .await
            .unwrap();
        assert_eq!((on_worker, on_blocking), ((own + NICER_BY).min(19), (own + NICER_BY).min(19)));
        assert_eq!(nice(), own);
    }
}
