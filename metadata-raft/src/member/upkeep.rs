//! What a member does for its store now and then.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::rpc::directory::listing::Listings;
use crate::storage::recent::Recent;
use crate::storage::store::{INDEX_STEP, Store};
use crate::threads::blocking;

/// How often what is too old is forgotten.
const SWEEP_EVERY: Duration = Duration::from_secs(10);
/// How often it is checked whether the log needs indexing.
const INDEX_LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often the mark of what is durable is synced.
const SYNC_MARK_EVERY: Duration = Duration::from_secs(5);
/// How often it is looked whether large values are to be written anew.
const GARBAGE_LOOK_EVERY: Duration = Duration::from_secs(30);
/// When it is tried again where it came to nothing.
const GARBAGE_RETRY_AFTER: Duration = Duration::from_secs(3600);

/// Has the store know durably how much of it is, until it is told to stop.
pub(super) async fn sync_mark(store: Arc<Store>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(SYNC_MARK_EVERY) => {}
        }
        let store = Arc::clone(&store);
        // A disk that fails ends the member by itself.
        let _ = blocking(move || store.sync_mark()).await;
    }
}

/// Gives back the room of large values that nothing names any more, until it is told to stop.
pub(super) async fn collect_garbage(store: Arc<Store>, stop: CancellationToken) {
    let mut pause = GARBAGE_LOOK_EVERY;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
        let store = Arc::clone(&store);
        let collecting = blocking(move || store.collect_garbage());
        let collected = tokio::select! {
            () = stop.cancelled() => return,
            collected = collecting => collected,
        };
        pause = GARBAGE_LOOK_EVERY;
        if !matches!(collected, Ok(Ok(true))) {
            // A store that is damaged, or cannot be written, says so itself.
            tracing::warn!(?collected, "garbage collection failed");
            pause = GARBAGE_RETRY_AFTER;
        }
    }
}

/// Stores the upper nodes of the log's tree as the log grows, until it is told to stop.
pub(super) async fn index_log(store: Arc<Store>, recent: Arc<Recent>, stop: CancellationToken) {
    let mut indexed = 0;
    while stop.run_until_cancelled(tokio::time::sleep(INDEX_LOOK_EVERY)).await.is_some() {
        while recent.latest() >= indexed + INDEX_STEP && !stop.is_cancelled() {
            let store = Arc::clone(&store);
            // A store that fails ends the member by itself.
            match blocking(move || store.index_log()).await {
                Ok(Ok(reached)) if reached > indexed => indexed = reached,
                _ => break,
            }
        }
    }
}

pub(super) async fn sweep(listings: Arc<Listings>, recent: Arc<Recent>, stop: CancellationToken) {
    let mut tick = tokio::time::interval(SWEEP_EVERY);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = tick.tick() => {}
        }
        listings.sweep();
        recent.sweep();
    }
}
