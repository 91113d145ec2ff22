//! Progress callbacks and final reports of transfers.

use std::sync::atomic::{AtomicU64, Ordering};

use coffer_model::object::Kind;

use crate::types::error::ClientError;

/// Receives the progress of an operation. Methods are called from several threads, and must return quickly.
pub trait Progress: Send + Sync {
    /// More files and symlinks were queued. The totals grow while a tree is walked.
    fn found(&self, files: u64, bytes: u64) {
        let _ = (files, bytes);
    }
    /// Content bytes were uploaded or written locally.
    fn bytes(&self, count: u64) {
        let _ = count;
    }
    /// A file or symlink was completed.
    fn done(&self, path: &str) {
        let _ = path;
    }
    /// A difference between two trees was found. It is applied next, unless this is a preview.
    fn differs(&self, difference: &Difference) {
        let _ = difference;
    }
    /// A warning about an entry that is not a failure.
    fn noted(&self, path: &str, note: Note) {
        let _ = (path, note);
    }
    /// An entry failed. The operation continues.
    fn failed(&self, path: &str, error: &ClientError) {
        let _ = (path, error);
    }
}

/// A warning about one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Note {
    #[error("skipped: pipes, sockets and devices are not supported")]
    SpecialFile,
    #[error("changed while it was being read; the stored copy may mix old and new data")]
    ChangedDuringRead,
    #[error("skipped: it is not shared with you")]
    NotShared,
    #[error("skipped: the local file system does not support symbolic links")]
    NoSymlinks,
    #[error("not deleted: another file system is mounted here")]
    MountPoint,
    #[error("skipped: another name differs from this one only in case or Unicode normalisation")]
    NameCollision,
}

#[derive(Clone, Copy, Debug)]
pub struct NoProgress;

impl Progress for NoProgress {}

/// Upload statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Transfer {
    pub chunk_bytes_sent: u64,
    pub slots_sent: u64,
    /// Bytes of slot changes that were sent with ops.
    pub slot_change_bytes_sent: u64,
    /// Chunks that were already stored.
    pub chunks_skipped: u64,
    /// Slots that are all zeros, for which nothing is stored.
    pub holes: u64,
}

/// The result of an upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The new version number.
    pub version: u64,
    pub length: u64,
    /// The new [`crate::Stat::etag`], if known.
    pub etag: Option<String>,
    pub transfer: Transfer,
}

/// The result of a tree upload, download or check.
#[derive(Clone, Debug, Default)]
pub struct TreeReport {
    pub files: u64,
    /// Files skipped because they were unchanged.
    pub files_unchanged: u64,
    pub directories: u64,
    pub symlinks: u64,
    /// Content bytes transferred.
    pub bytes: u64,
    /// Pipes, sockets and devices, which are skipped.
    pub special_files: u64,
    pub transfer: Transfer,
    /// Path and error of the first [`FAILURES_MAX`] failures.
    pub failures: Vec<(String, ClientError)>,
    pub failed: u64,
}

/// How many failures a report lists.
pub(crate) const FAILURES_MAX: usize = 1000;

impl TreeReport {
    pub(crate) fn fail(&mut self, path: String, error: ClientError) {
        self.failed += 1;
        if self.failures.len() < FAILURES_MAX {
            self.failures.push((path, error));
        }
    }
}

/// Atomic counters behind [`Transfer`], shared by concurrent tasks.
#[derive(Default)]
pub(crate) struct TransferCounters {
    chunk_bytes_sent: AtomicU64,
    slots_sent: AtomicU64,
    slot_change_bytes_sent: AtomicU64,
    chunks_skipped: AtomicU64,
    holes: AtomicU64,
}

impl TransferCounters {
    pub(crate) fn chunk(&self, sent: bool, bytes: u64) {
        if sent {
            self.slots_sent.fetch_add(1, Ordering::Relaxed);
            self.chunk_bytes_sent.fetch_add(bytes, Ordering::Relaxed);
        } else {
            self.chunks_skipped.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn hole(&self) {
        self.holes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn slot_changes(&self, bytes: u64) {
        self.slot_change_bytes_sent.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn transfer(&self) -> Transfer {
        Transfer {
            chunk_bytes_sent: self.chunk_bytes_sent.load(Ordering::Relaxed),
            slots_sent: self.slots_sent.load(Ordering::Relaxed),
            slot_change_bytes_sent: self.slot_change_bytes_sent.load(Ordering::Relaxed),
            chunks_skipped: self.chunks_skipped.load(Ordering::Relaxed),
            holes: self.holes.load(Ordering::Relaxed),
        }
    }
}

/// The action that resolves a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The entry is missing from the target.
    Add,
    /// The target's entry differs in the named property.
    Change(&'static str),
    /// The entry exists only in the target.
    Delete,
}

/// An entry that differs between two trees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub step: Step,
    /// Path relative to the root of both trees, which is `.`.
    pub path: String,
    pub kind: Kind,
    /// Content bytes to transfer.
    pub bytes: u64,
    /// Whether the target's entry is newer than the source's.
    pub is_newer: bool,
}
