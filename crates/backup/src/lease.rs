//! Keeps a second writer out of a destination. The writer renews a lease in the status file, and stops if another has taken
//! it. A directory is also locked, which gives an immediate answer on one machine.

use std::fs::{self, File, TryLockError};
use std::time::Duration;

use coffer_service::clock::now_ms;
use tokio::time::{Instant, sleep};

use crate::catalog::Catalog;
use crate::error::BackupError;
use crate::file::{Reader, WriteContext};
use crate::status::{LEASE_MS, Lease, Status};

/// A lease survives two failed renewals.
pub(crate) const RENEW_INTERVAL: Duration = Duration::from_millis(LEASE_MS / 3);
/// How often another writer's lease is read while waiting for it to end.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Permission to write to a destination.
pub(crate) struct Claim {
    /// The destination's status, with the new writer's lease, which the caller must store.
    pub(crate) status: Status,
    pub(crate) previous_writer: [u8; 16],
    pub(crate) lock: Option<File>,
}

fn in_use(author: &WriteContext) -> BackupError {
    BackupError::InUse(author.destination.name.clone())
}

/// Reads the status. A damaged one counts as absent, and will be replaced.
async fn read_status(author: &WriteContext) -> Result<Option<Status>, BackupError> {
    match Status::read(&author.destination, Some(&author.secret)).await {
        Err(error @ BackupError::Damaged { .. }) => {
            tracing::warn!(%error, "writing the status file again");
            Ok(None)
        }
        status => status,
    }
}

/// Waits until the previous writer's lease has ended. Fails if it is renewed, or if the destination has another cluster's
/// backup.
pub(crate) async fn claim(author: &WriteContext, writer: [u8; 16]) -> Result<Claim, BackupError> {
    author.destination.probe().await?;
    let lock = lock_directory(author)?;
    let locked_on = lock.as_ref().and_then(|_| fs::read_to_string(BOOT_ID_FILE).ok());
    let mut status = match read_status(author).await? {
        Some(status) => status,
        None => check_cluster(author).await.map(|()| Status::default())?,
    };
    let previous = status.lease.clone();
    let has_stopped =
        previous.writer == writer || locked_on.is_some() && previous.locked_on == locked_on;
    let end = Instant::now() + Duration::from_millis(previous.remaining_ms(now_ms()));
    while !has_stopped && status.lease.renewed_ms > 0 && Instant::now() < end {
        sleep(POLL_INTERVAL).await;
        status = read_status(author).await?.unwrap_or(status);
        if status.lease != previous && status.lease.renewed_ms > 0 {
            return Err(in_use(author));
        }
    }
    let previous_writer = status.lease.writer;
    status.lease = Lease { writer, locked_on, renewed_ms: now_ms() };
    Ok(Claim { status, previous_writer, lock })
}

/// Fails if the status names none of these writers.
pub(crate) async fn confirm(
    author: &WriteContext,
    writers: &[[u8; 16]],
) -> Result<(), BackupError> {
    match read_status(author).await? {
        Some(status) if !writers.contains(&status.lease.writer) => Err(in_use(author)),
        _ => Ok(()),
    }
}

/// Returns no lock for a bucket, or if the file system has no locks.
fn lock_directory(author: &WriteContext) -> Result<Option<File>, BackupError> {
    let Some(Ok(dir)) = author.destination.directory().map(File::open) else { return Ok(None) };
    match dir.try_lock() {
        Ok(()) => Ok(Some(dir)),
        Err(TryLockError::WouldBlock) => Err(in_use(author)),
        Err(TryLockError::Error(_)) => Ok(None),
    }
}

/// Fails if the newest readable header is from another cluster or a later release.
async fn check_cluster(author: &WriteContext) -> Result<(), BackupError> {
    let catalog = Catalog::new(author.destination.list().await?, Status::default());
    let sets = catalog.sets.values().rev().flat_map(|set| set.spans());
    let files: Vec<_> = sets.chain(catalog.series.values().flatten()).collect();
    for span in files {
        match Reader::header(&author.destination, &span.file, Some(&author.secret)).await {
            Err(BackupError::Damaged { .. }) => {}
            header => return header.map(drop),
        }
    }
    Ok(())
}
