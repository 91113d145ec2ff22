//! Doing the same to several things, as `cp`, `rm` and `mkdir` do.

use anyhow::Result;
use coffer_client::ClientError;

use crate::ui::exit::Partial;
use crate::ui::output;

/// Does `work` to one after the other. One that is refused does not keep the others from it; it is named, and the command ends
/// with the code for that. Of a single one the error is the command's.
pub(crate) async fn each<T>(
    items: &[T],
    mut work: impl AsyncFnMut(&T) -> Result<()>,
) -> Result<()> {
    let mut is_partial = false;
    for item in items {
        match work(item).await {
            Err(error) if items.len() > 1 && !ends_all(&error) => {
                is_partial = true;
                // Whoever fails in part has named it already.
                if !error.is::<Partial>() {
                    output::report(&error);
                }
            }
            done => done?,
        }
    }
    if is_partial { Err(Partial.into()) } else { Ok(()) }
}

/// Whether all others would meet the same.
fn ends_all(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(ClientError::is_hopeless)
}
