//! The cluster audit log: the leader stores the events of all processes in the `audit` directory of its volume.
//!
//! Reads and changes are separate series, so that heavy reading cannot evict changes. Every minute, new lines get a
//! [seal](coffer_model::audit::SealChain) that is sent to all other members, so undetected tampering requires access to
//! all of them. The format is specified in `docs/formats/audit.md`.

mod deduplicator;
pub(crate) mod detection;
mod disk_guard;
pub(crate) mod files;
mod objects;
pub(crate) mod search;
pub(crate) mod view;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coffer_service::observe::audit::{Batch, Series};
use coffer_service::observe::metrics::IntCounter;
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;

pub(crate) use self::objects::{enricher, kind_name};

use self::deduplicator::Deduplicator;
use self::detection::Detection;
use self::disk_guard::DiskGuard;
use self::files::SeriesWriter;

/// Subdirectory of the data directory.
pub(crate) const FOLDER: &str = "audit";

pub(crate) struct Events {
    pub(crate) instance: String,
    lost: IntCounter,
    reads: Mutex<SeriesWriter>,
    changes: Mutex<SeriesWriter>,
    disk_guard: Mutex<DiskGuard>,
    deduplicator: Mutex<Deduplicator>,
    detection: Arc<Detection>,
}

/// The process that sent a batch, and when.
pub(crate) struct Sender {
    /// The process ID from the sender's certificate.
    pub(crate) instance: String,
    /// Send time by the sender's clock.
    pub(crate) sent_ms: u64,
    /// This member's Raft term when the batch arrived.
    pub(crate) term: u64,
}

impl Events {
    /// Opens the log. `instance` is this member's process ID. Write failures are not fatal and are counted in `lost`.
    pub(crate) fn open(
        folder: &Path,
        instance: String,
        keep: Duration,
        lost: IntCounter,
        detection: Arc<Detection>,
    ) -> Self {
        let files = |series| Mutex::new(SeriesWriter::open(folder, series, &instance, keep));
        Self {
            reads: files(Series::Reads),
            changes: files(Series::Changes),
            disk_guard: Mutex::new(DiskGuard::of(folder)),
            deduplicator: Mutex::default(),
            instance,
            lost,
            detection,
        }
    }

    fn files(&self, series: Series) -> MutexGuard<'_, SeriesWriter> {
        let files = match series {
            Series::Reads => &self.reads,
            Series::Changes => &self.changes,
        };
        files.lock()
    }

    /// Deduplicates a batch, passes its lines to the detector and stores them. Detection continues on a full disk.
    pub(crate) fn append(&self, batch: &Batch, sender: &Sender, now_ms: u64) {
        let has_space = self.disk_guard.lock().has_space_for(batch.series);
        let continuation = self.deduplicator.lock().follow(sender, batch, now_ms);
        let instance = &sender.instance;
        if continuation.has_gap {
            self.detection.note_gap(instance);
        }
        let late_ms = i128::from(now_ms) - i128::from(sender.sent_ms);
        let late = if late_ms.abs() > LATE_MS_MIN {
            format!(",\"late_ms\":{late_ms}")
        } else {
            String::new()
        };
        let mut files = self.files(batch.series);
        for (number, line) in (batch.first..).zip(&batch.lines).skip(continuation.repeated) {
            // Each line must be a single JSON object, regardless of the sender.
            let Some(open) = line.strip_suffix(b"}").filter(|line| !line.contains(&b'\n')) else {
                continue;
            };
            let rest = format!(
                "{late},\"instance\":\"{instance}\",\"seq\":\"{:08}-{number}\"}}",
                batch.run
            );
            let line = [open, rest.as_bytes()].concat();
            self.detection.observe(&line, now_ms);
            if has_space {
                self.append_or_count_loss(&mut files, &line, now_ms);
            } else {
                self.lost.inc();
            }
        }
        if has_space && files.flush().is_err() {
            self.lost.inc();
        }
    }

    /// Stores another member's seals.
    pub(crate) fn append_seals<'a>(&self, seals: impl Iterator<Item = &'a [u8]>, now_ms: u64) {
        let mut files = self.files(Series::Changes);
        for seal in seals.filter(|seal| !seal.contains(&b'\n')) {
            if files.append_seal(seal, now_ms).is_err() {
                self.lost.inc();
            }
        }
        let _ = files.flush();
    }

    fn append_or_count_loss(&self, files: &mut SeriesWriter, line: &[u8], now_ms: u64) {
        if let Err(error) = files.append(line, now_ms) {
            self.lost.inc();
            if files.record_failure() {
                tracing::error!(%error, "cannot write the cluster audit log");
            }
        }
    }

    /// Seals the lines added since the last seal. Returns the seals to send to the other members.
    pub(crate) fn seal(&self, now_ms: u64) -> Vec<Vec<u8>> {
        let mut seals = Vec::new();
        for series in Series::ALL {
            let mut files = self.files(series);
            match files.seal(now_ms) {
                Ok(seal) => seals.extend(seal.map(String::into_bytes)),
                Err(error) => tracing::error!(%error, "cannot seal the cluster audit log"),
            }
            files.prune(now_ms);
        }
        seals
    }
}

/// Delays or clock offsets above this are recorded in `late_ms`.
const LATE_MS_MIN: i128 = 1000;

/// The name of a series in seals and in file names.
const fn name_of(series: Series) -> &'static str {
    match series {
        Series::Reads => "reads",
        Series::Changes => "changes",
    }
}

/// Formats a seal as a JSON line.
fn seal_line(
    series: Series,
    instance: &str,
    chain: &coffer_model::audit::SealChain,
    now_ms: u64,
) -> String {
    json!({
        "time_ms": now_ms,
        "role": crate::cluster::group::ROLE,
        "action": "seal",
        "decision": "allowed",
        "series": name_of(series),
        "lines": chain.lines(),
        "former": chain.previous().to_string(),
        "hash": chain.hash().to_string(),
        "instance": instance,
    })
    .to_string()
}

#[cfg(test)]
mod tests;
