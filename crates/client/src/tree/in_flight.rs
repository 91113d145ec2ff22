//! Limits the concurrent files of a tree operation. The session's memory budget bounds their chunk bytes.

use std::sync::Arc;

use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::types::error::ClientError;

/// Maximum concurrent transfers of files with more than one slot.
const LARGE_IN_FLIGHT: usize = 8;
const LARGE_BYTES_MIN: u64 = 1 << 20;
/// Maximum files that are being transferred or await a flush: about a second of small downloads.
const OPEN_MAX: usize = 4096;

pub(super) struct InFlight {
    open: Arc<Semaphore>,
    transfers: Arc<Semaphore>,
    large: Arc<Semaphore>,
    pub(super) open_max: usize,
}

/// Holds one open-file permit, and transfer permits until the transfer ends.
pub(super) struct Permit {
    _open: OwnedSemaphorePermit,
    transfer: Vec<OwnedSemaphorePermit>,
}

impl InFlight {
    /// Allows `transfers` concurrent transfers, or fewer if the open file limit is low. Leaves most descriptors for
    /// directories and connections.
    pub(super) fn new(transfers: usize) -> Self {
        let limit = getrlimit(Resource::Nofile).current;
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        let transfers = transfers.min(limit / 4).max(1);
        let open_max = OPEN_MAX.min(limit / 8).max(transfers);
        let [open, transfers, large] =
            [open_max, transfers, LARGE_IN_FLIGHT].map(|count| Arc::new(Semaphore::new(count)));
        Self { open, transfers, large, open_max }
    }

    /// Waits until a transfer of this size can start.
    pub(super) async fn admit(&self, bytes: u64) -> Result<Permit, ClientError> {
        let _open = acquire(&self.open).await?;
        let mut transfer = vec![acquire(&self.transfers).await?];
        if bytes >= LARGE_BYTES_MIN {
            transfer.push(acquire(&self.large).await?);
        }
        Ok(Permit { _open, transfer })
    }
}

impl Permit {
    /// Lets the next transfer start while this file stays open.
    pub(super) fn end_transfer(&mut self) {
        self.transfer.clear();
    }
}

async fn acquire(semaphore: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ClientError> {
    Arc::clone(semaphore).acquire_owned().await.map_err(|_| ClientError::Stopped)
}
