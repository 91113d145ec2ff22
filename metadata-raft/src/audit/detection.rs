//! The member's attack detector: it observes the events that the member stores, and keeps its records in the folder
//! `detection`. Only the leader receives events. The others hold copies of the records, so any of them can take over.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use coffer_detect::{Detector, Hit, Record, Rule, Scope, Severity, Thresholds};
use coffer_service::files::{PRIVATE_FILE, create_private_dir, sync_directory};
use coffer_service::observe::audit::{AuditLog, Event, Subject};
use parking_lot::{Mutex, MutexGuard};

use crate::cluster::group::ROLE;
use crate::config::DetectionConfig;

/// Subdirectory of the data directory.
const FOLDER: &str = "detection";
/// The action of the event that announces a finding.
pub(crate) const FINDING: &str = "finding";
/// Records encoded per page, so that a page fits in one message.
pub(crate) const RECORDS_PER_PAGE: usize = 500;
/// Event timestamps are clamped to this maximum age.
const AGE_MS_MAX: u64 = 60 * 60 * 1000;

pub(crate) struct Detection {
    pub(crate) config: DetectionConfig,
    /// Identifies this process run, because change sequence numbers reset at each start.
    pub(crate) run: u64,
    detector: Mutex<Detector>,
    counts: Mutex<Counts>,
    folder: PathBuf,
    /// For each scope, the last change that is on disk. Held while a file is written.
    saved: Mutex<[u64; 2]>,
    audit: AuditLog,
}

/// Counters since process start.
#[derive(Clone, Default)]
pub(crate) struct Counts {
    pub(crate) events: u64,
    pub(crate) findings: BTreeMap<(Rule, Severity), u64>,
}

impl Detection {
    /// Loads the saved records. A member starts even if they are damaged: it then gets them from the others. Blocks.
    pub(crate) fn open(data_dir: &Path, config: DetectionConfig, audit: AuditLog) -> Self {
        let folder = data_dir.join(FOLDER);
        let mut detector = Detector::new(config.thresholds());
        for scope in Scope::ALL {
            let path = folder.join(file_name(scope));
            match File::open(&path).and_then(|file| merge(&mut detector, BufReader::new(file))) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::error!(%error, path = %path.display(), "cannot read detection records");
                }
                _ => {}
            }
        }
        let saved = Mutex::new(Scope::ALL.map(|scope| detector.sequence(scope)));
        // If the run ID repeats, the full exchange of records is only delayed until the next start.
        let run = getrandom::u64().unwrap_or(1);
        Self {
            config,
            run,
            detector: Mutex::new(detector),
            counts: Mutex::default(),
            folder,
            saved,
            audit,
        }
    }

    pub(crate) fn detector(&self) -> MutexGuard<'_, Detector> {
        self.detector.lock()
    }

    pub(crate) fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock()
    }

    /// Applies the rules to a line of the log.
    pub(crate) fn observe(&self, line: &[u8], now_ms: u64) {
        if !self.config.enabled {
            return;
        }
        let Ok(mut event) = coffer_detect::Event::parse(line) else { return };
        event.time_ms = event.time_ms.clamp(now_ms.saturating_sub(AGE_MS_MAX), now_ms);
        let hits = self.detector().observe(&event);
        self.counts().events += 1;
        hits.iter().filter(|hit| hit.is_new).for_each(|hit| self.announce(hit));
    }

    /// Logs that a server skipped event numbers.
    pub(crate) fn note_gap(&self, instance: &str) {
        let id = instance.rsplit('/').next().and_then(|id| id.parse::<coffer_detect::Id>().ok());
        if let Some(id) = id {
            self.audit.write(Event::against_server(ROLE, Rule::AuditGap.name(), &id.0));
        }
    }

    fn announce(&self, hit: &Hit) {
        let Hit { id, subject, expected, .. } = hit;
        let (rule, severity) = (hit.rule.name(), hit.severity.name());
        let detail = format!("{rule} {} {subject}", if *expected { "expected" } else { severity });
        let about = Subject {
            object: Some(format!("finding {id}")),
            detail: Some(detail),
            ..Subject::default()
        };
        self.audit.write(Event { subject: about, ..Event::of_process(ROLE, FINDING) });
        if !expected {
            *self.counts().findings.entry((hit.rule, hit.severity)).or_default() += 1;
            tracing::warn!(id, rule, severity, "security finding; see `coffer alerts`");
        }
    }

    /// Appends a page of the records that changed after a position, and returns the position to continue from.
    pub(crate) fn export(&self, scope: Scope, after: u64, lines: &mut Vec<u8>) -> u64 {
        let (records, position) = self.detector().records_after(scope, after, RECORDS_PER_PAGE);
        for record in records {
            serde_json::to_writer(&mut *lines, &record).expect("a record has only string keys");
            lines.push(b'\n');
        }
        position
    }

    pub(crate) fn import(&self, lines: &[u8]) {
        merge(&mut self.detector(), lines).expect("reading from memory cannot fail");
    }

    /// Writes a scope to disk if it has changed. Blocks.
    pub(crate) fn save(&self, scope: Scope) -> io::Result<()> {
        let mut saved = self.saved.lock();
        let current_sequence = self.detector().sequence(scope);
        if saved[scope as usize] == current_sequence {
            return Ok(());
        }
        create_private_dir(&self.folder)?;
        let path = self.folder.join(file_name(scope));
        let temporary_path = path.with_extension("unfinished");
        let mut options = OpenOptions::new();
        let mut file = options
            .create(true)
            .write(true)
            .truncate(true)
            .mode(PRIVATE_FILE)
            .open(&temporary_path)?;
        // A record that changes meanwhile moves to the end, so this continues until a page reaches the latest change.
        let (mut position, mut lines) = (0, Vec::new());
        loop {
            let latest = self.detector().sequence(scope);
            position = self.export(scope, position, &mut lines);
            file.write_all(&lines)?;
            lines.clear();
            if position >= latest {
                break;
            }
        }
        file.sync_all()?;
        fs::rename(&temporary_path, &path)?;
        sync_directory(&self.folder)?;
        saved[scope as usize] = position;
        Ok(())
    }
}

impl DetectionConfig {
    pub(crate) fn thresholds(&self) -> Thresholds {
        let files = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        Thresholds {
            mass_read_files: files(self.mass_read_files),
            mass_change_files: files(self.mass_change_files),
        }
    }
}

const fn file_name(scope: Scope) -> &'static str {
    match scope {
        Scope::Alerts => "alerts.jsonl",
        Scope::Profiles => "profiles.jsonl",
    }
}

fn merge(detector: &mut Detector, lines: impl BufRead) -> io::Result<()> {
    let mut skipped = 0;
    for line in lines.split(b'\n') {
        match serde_json::from_slice::<Record>(&line?) {
            Ok(record) => detector.merge(record),
            Err(_) => skipped += 1,
        }
    }
    if skipped > 0 {
        tracing::warn!(skipped, "skipped detection records that are damaged or of a later release");
    }
    Ok(())
}
