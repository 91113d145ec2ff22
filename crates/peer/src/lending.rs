//! Lent disk space: keeps encrypted replicas of directories on this machine, and refreshes them periodically.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coffer_client::{CacheState, ChunkCache, ClientError, LendOptions, Serving, Session};
use coffer_model::name::RemotePath;
use coffer_service::process::shutdown::Shutdown;
use rustix::fs::statvfs;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::PeerOptions;

/// Interval between scans for new files.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between checks that the storage nodes still have every lent chunk.
const RESTORE_EVERY: Duration = Duration::from_secs(24 * 3600);
/// Retry delay for that check after a temporary error. Each attempt reads all local replicas.
const RESTORE_RETRY_DELAY: Duration = Duration::from_secs(3600);

pub(crate) struct Lending {
    share: Option<LentStorage>,
    download_bytes_per_second: u64,
}

struct LentStorage {
    cache: Arc<ChunkCache>,
    _serving: Serving,
    bytes: u64,
    paths: Vec<RemotePath>,
    /// The cache's contents at startup.
    state: CacheState,
}

/// Free bytes on the volume that contains `dir`, which need not exist yet.
pub fn free_bytes(dir: &Path) -> u64 {
    let existing = dir.ancestors().find(|ancestor| ancestor.is_dir());
    let volume = existing.and_then(|existing| statvfs(existing).ok());
    volume.map_or(0, |volume| volume.f_bavail.saturating_mul(volume.f_frsize))
}

impl Lending {
    /// Opens the replica directory. Fails if there is not enough free space for the lent size.
    pub(crate) fn open(session: &Session, options: &PeerOptions) -> io::Result<Self> {
        let download_bytes_per_second = options.download_bytes_per_second;
        let lend = options.lend.clone().zip(session.peer_cache());
        let Some(((bytes, paths), peer_cache)) = lend else {
            return Ok(Self { share: None, download_bytes_per_second });
        };
        let cache = ChunkCache::at(peer_cache.dir().join("lent"));
        let serving =
            cache.serve()?.ok_or_else(|| io::Error::other("locked by another process"))?;
        let state = cache.tidy_lent(bytes, SystemTime::now())?;
        let free = free_bytes(cache.dir());
        let needed_bytes = bytes.saturating_sub(state.bytes);
        if needed_bytes > free {
            let text = format!(
                "not enough free space: lending needs {needed_bytes} more bytes, but only {free} are free"
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        let share = LentStorage { cache: Arc::new(cache), _serving: serving, bytes, paths, state };
        Ok(Self { share: Some(share), download_bytes_per_second })
    }

    pub(crate) fn cache(&self) -> Option<Arc<ChunkCache>> {
        self.share.as_ref().map(|share| Arc::clone(&share.cache))
    }

    /// Starts replicating, and returns a receiver for the cache's contents.
    pub(crate) fn run(self, session: Session, shutdown: &Shutdown) -> watch::Receiver<CacheState> {
        let (state, receiver) = watch::channel(CacheState::default());
        if let Some(share) = self.share {
            state.send_replace(share.state.clone());
            let (stop, rate_limit) = (shutdown.clone(), self.download_bytes_per_second);
            shutdown.spawn("lending", async move {
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = copy(&session, &share, rate_limit, &state) => {}
                }
            });
        }
        receiver
    }
}

async fn copy(
    session: &Session,
    share: &LentStorage,
    rate_limit: u64,
    state: &watch::Sender<CacheState>,
) {
    let mut restore_at = Instant::now();
    loop {
        let should_restore = Instant::now() >= restore_at;
        let options = LendOptions { restores: should_restore, bytes_per_second: rate_limit };
        let lent = session.lend(&share.paths, &share.cache, &options).await;
        if should_restore {
            let is_temporary = lent.as_ref().is_err_and(ClientError::is_temporary);
            restore_at =
                Instant::now() + if is_temporary { RESTORE_RETRY_DELAY } else { RESTORE_EVERY };
        }
        match lent {
            Ok(lent) => {
                let (files, missing, restored) = (lent.files, lent.missing, lent.restored);
                tracing::info!(files, missing, restored, "copies are up to date");
            }
            Err(error) => tracing::warn!(%error, "some chunks could not be replicated"),
        }
        let (cache, bytes) = (Arc::clone(&share.cache), share.bytes);
        let tidied = tokio::task::spawn_blocking(move || cache.tidy_lent(bytes, SystemTime::now()));
        if let Ok(Ok(found)) = tidied.await {
            state.send_replace(found);
        }
        sleep(SCAN_INTERVAL).await;
    }
}
