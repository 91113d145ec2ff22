//! Periodic store maintenance: durability mark, blob garbage collection, log indexing and cache expiry.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::rpc::directory::listing::Listings;
use crate::storage::recent::Recent;
use crate::storage::store::{INDEX_STEP, Store};
use crate::threads::blocking;

/// How often expired listings and recent states are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
const INDEX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MARK_SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// How often to check whether blob files need compaction.
const GC_INTERVAL: Duration = Duration::from_secs(30);
/// Backoff after a failed or ineffective collection.
const GC_BACKOFF: Duration = Duration::from_secs(3600);

/// Periodically syncs the store's durability mark.
pub(super) async fn sync_mark(store: Arc<Store>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(MARK_SYNC_INTERVAL) => {}
        }
        let store = Arc::clone(&store);
        // A disk failure poisons the store, which stops the member.
        let _ = blocking(move || store.sync_mark()).await;
    }
}

/// Periodically reclaims the space of unreferenced blobs.
pub(super) async fn collect_garbage(store: Arc<Store>, stop: CancellationToken) {
    let mut pause = GC_INTERVAL;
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
        pause = GC_INTERVAL;
        if !matches!(collected, Ok(Ok(true))) {
            // The store reports corruption and write failures itself.
            tracing::warn!(?collected, "garbage collection failed");
            pause = GC_BACKOFF;
        }
    }
}

/// Stores the upper nodes of the log's Merkle tree as the log grows.
pub(super) async fn index_log(store: Arc<Store>, recent: Arc<Recent>, stop: CancellationToken) {
    let mut indexed = 0;
    while stop.run_until_cancelled(tokio::time::sleep(INDEX_CHECK_INTERVAL)).await.is_some() {
        while recent.latest() >= indexed + INDEX_STEP && !stop.is_cancelled() {
            let store = Arc::clone(&store);
            // A failure poisons the store, which stops the member.
            match blocking(move || store.index_log()).await {
                Ok(Ok(reached)) if reached > indexed => indexed = reached,
                _ => break,
            }
        }
    }
}

pub(super) async fn sweep(listings: Arc<Listings>, recent: Arc<Recent>, stop: CancellationToken) {
    let mut tick = tokio::time::interval(SWEEP_INTERVAL);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = tick.tick() => {}
        }
        listings.sweep();
        recent.sweep();
    }
}
