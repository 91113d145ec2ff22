//! The status file: who writes to a destination, and what it should contain. It is the only file that is rewritten, and no
//! restore needs it.
//!
//! ```text
//! status = "COFFERST" ‖ version u16 ‖ Status ‖ BLAKE3 of all before ‖ its MAC
//! ```

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_login::{BackupSecret, Purpose};
use coffer_model::encoding::{decode, encode};
use object_store::ObjectStoreExt as _;

use crate::destination::Destination;
use crate::error::{BackupError, storage};

pub(crate) const STATUS: &str = "status";
const MAGIC: &[u8; 8] = b"COFFERST";
const VERSION: u16 = 1;
/// Far more than the bounded lists of a status need.
const STATUS_BYTES_MAX: u64 = 8 << 20;
/// The number of damaged files, reported problems and losses that a status lists.
pub(crate) const LISTED_MAX: usize = 4096;
/// The number of timelines that a status remembers. Each restore of the cluster begins one.
const TIMELINES_MAX: usize = 16;
/// A writer that has not renewed its lease for this long has stopped.
pub(crate) const LEASE_MS: u64 = 30_000;

/// The nonce of a cluster's descriptor, which only a recovery changes.
pub(crate) type Timeline = [u8; 16];

#[derive(Clone, Debug, Default, BorshSerialize, BorshDeserialize)]
pub(crate) struct Status {
    pub(crate) lease: Lease,
    /// The last Raft index stored in each set.
    pub(crate) sets: BTreeMap<u64, u64>,
    /// The last feed position stored in each series.
    pub(crate) series: BTreeMap<u64, u64>,
    /// The timelines in the order in which they wrote, each with its first set.
    pub(crate) timelines: Vec<(Timeline, u64)>,
    pub(crate) losses: Vec<LostChunks>,
    pub(crate) last_check: LastCheck,
    /// Hashes of the problems that a run has reported as beyond repair.
    pub(crate) reported_problems: BTreeSet<[u8; 32]>,
}

/// The latest writer.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Lease {
    pub(crate) writer: [u8; 16],
    /// The kernel's boot ID, if the writer has locked the directory.
    pub(crate) locked_on: Option<String>,
    /// Zero once the writer has finished.
    pub(crate) renewed_ms: u64,
}

impl Lease {
    /// How long the lease lasts without renewal, even if the writer's clock is ahead.
    pub(crate) fn remaining_ms(&self, now_ms: u64) -> u64 {
        self.renewed_ms.saturating_add(LEASE_MS).saturating_sub(now_ms).min(LEASE_MS)
    }
}

/// A range of the feed that had to be copied again after some of its chunks were purged.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub(crate) struct LostChunks {
    pub(crate) series: u64,
    pub(crate) after: u64,
    pub(crate) until: u64,
    pub(crate) chunks: u64,
    /// States from this revision on do not need the chunks.
    pub(crate) revision: u64,
    pub(crate) found_ms: u64,
}

/// What lets the next run trust a listing instead of reading the files.
#[derive(Clone, Debug, Default, BorshSerialize, BorshDeserialize)]
pub(crate) struct LastCheck {
    pub(crate) time_ms: u64,
    /// A hash of the name, size and modification time of every file.
    pub(crate) listing: [u8; 32],
    /// The latest of these modification times.
    pub(crate) modified: i64,
    pub(crate) damaged_files: BTreeSet<String>,
}

impl Status {
    /// Reads the status, if the destination has one. With the `secret`, it is also authenticated.
    pub(crate) async fn read(
        destination: &Destination,
        secret: Option<&BackupSecret>,
    ) -> Result<Option<Self>, BackupError> {
        let damaged = |why| BackupError::Damaged { file: STATUS.to_owned(), why };
        let file = match destination.store.get(&STATUS.into()).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            file => file.map_err(storage("read"))?,
        };
        if file.meta.size > STATUS_BYTES_MAX {
            return Err(damaged("it is too large"));
        }
        let bytes = file.bytes().await.map_err(storage("read"))?;
        let (body, trailer) = bytes.split_last_chunk::<64>().ok_or(damaged("it is truncated"))?;
        let (checksum, mac) = trailer.split_at(32);
        let body = body.strip_prefix(MAGIC).filter(|_| blake3::hash(body) == *checksum);
        let body = body.ok_or(damaged("its checksum does not match"))?;
        if secret.is_some_and(|secret| !secret.verifies(Purpose::File, checksum, mac)) {
            return Err(BackupError::Foreign(STATUS.to_owned()));
        }
        let body = body.strip_prefix(&VERSION.to_le_bytes());
        let body = body.ok_or_else(|| BackupError::Newer(STATUS.to_owned()))?;
        decode("backup status", body).map(Some).map_err(|_| damaged("it is invalid"))
    }

    pub(crate) async fn write(
        &self,
        destination: &Destination,
        secret: &BackupSecret,
    ) -> Result<(), BackupError> {
        let mut bytes = encode(&(MAGIC, VERSION, self));
        let checksum = *blake3::hash(&bytes).as_bytes();
        bytes.extend([checksum, secret.mac(Purpose::File, &checksum)].concat());
        destination.ensure_present().await?;
        let written = destination.store.put(&STATUS.into(), bytes.into()).await;
        written.map(drop).map_err(storage("write"))
    }

    /// Records that `timeline` has written to `set`.
    pub(crate) fn note_timeline(&mut self, timeline: Timeline, set: u64) {
        match self.timelines.last() {
            // The first known timeline also stands for what earlier releases wrote.
            None => self.timelines.push((timeline, 0)),
            Some((last, _)) if *last != timeline => self.timelines.push((timeline, set)),
            Some(_) => {}
        }
        self.timelines.drain(..self.timelines.len().saturating_sub(TIMELINES_MAX));
    }

    /// Whether a timeline returned with this set after another had written, so that both were running.
    pub(crate) fn is_contested(&self, set: u64) -> bool {
        self.timelines.iter().enumerate().any(|(index, (timeline, first_set))| {
            *first_set == set && self.timelines[..index].iter().any(|(it, _)| it == timeline)
        })
    }
}
