//! Applies an operation to several arguments, as `cp`, `rm` and `mkdir` do.

use anyhow::Result;
use coffer_client::ClientError;

use crate::ui::exit::Partial;
use crate::ui::output;

/// Runs `work` on each item in turn. A failure is reported and the remaining items still run, after which the result is
/// `Partial`. With a single item, or a fatal error, the error is returned directly.
pub(crate) async fn each<T>(
    items: &[T],
    mut work: impl AsyncFnMut(&T) -> Result<()>,
) -> Result<()> {
    let mut is_partial = false;
    for item in items {
        match work(item).await {
            Err(error) if items.len() > 1 && !aborts_batch(&error) => {
                is_partial = true;
                // A `Partial` error has already reported its items.
                if !error.is::<Partial>() {
                    output::report(&error);
                }
            }
            done => done?,
        }
    }
    if is_partial { Err(Partial.into()) } else { Ok(()) }
}

/// Whether every remaining item would fail in the same way.
fn aborts_batch(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(ClientError::is_fatal)
}
