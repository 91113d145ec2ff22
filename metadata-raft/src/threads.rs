//! Runs blocking disk work off the async threads.

use tokio::task::{JoinError, spawn_blocking};

/// Runs `work` on a blocking thread. Fails only if it panics.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    // Simulations are single-threaded and model disk latency themselves.
    #[cfg(test)]
    if crate::member::simulation::is_on() {
        return Ok(crate::member::simulation::on_disk(work).await);
    }
    spawn_blocking(work).await
}
