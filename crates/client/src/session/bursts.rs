//! Ransomware detection: tracks a session's bursts of changes and counts files replaced with random data. The `file`
//! layer then checks whether those files were readable before.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use coffer_model::id::InodeId;
use parking_lot::Mutex;

/// Idle time that starts a new burst. `SUSPICIOUS_PAUSE` applies once random data was written, so that an attack cannot
/// hide by pausing.
const PAUSE: Duration = Duration::from_secs(60);
const SUSPICIOUS_PAUSE: Duration = Duration::from_secs(3600);
/// The first check happens after this many files were replaced, and further ones each time the number doubles.
const REPLACED_MIN: u32 = 20;
const CHECK_EVERY_MAX: u32 = 1000;
/// A check reads `SAMPLES` files, taken from every `SAMPLE_EVERY`th replacement.
const SAMPLES: usize = 5;
const SAMPLE_EVERY: u32 = 4;
const DIRECTORIES_MAX: usize = 4096;
const HOMES_MAX: usize = 64;

/// Evidence that a session is replacing readable files with encrypted ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RansomwareWarning {
    /// The number of files that were replaced with random data.
    pub files: u32,
    /// The last revision before the burst of changes.
    pub revision: u64,
    /// For each affected home, the directory that contains all changes of the burst.
    pub directories: Vec<String>,
}

/// The input of one ransomware check.
pub(crate) struct Check {
    /// Revisions at which the files may still have been readable, the earliest first.
    pub(crate) revisions: Vec<u64>,
    /// Paths of replaced files; empty if the burst is already confirmed.
    pub(crate) samples: Vec<String>,
}

#[derive(Default)]
pub(crate) struct Bursts(Mutex<Burst>);

#[derive(Default)]
struct Burst {
    last_change: Option<Instant>,
    revision: u64,
    /// The last revision before random data was first written. Differs from `revision` if the burst itself created the
    /// files.
    before_random: Option<u64>,
    /// For each home, the directory that contains all changes, and whether one of them replaced a file with random data.
    homes: BTreeMap<String, (String, bool)>,
    /// Directories that received random data.
    random_in: BTreeSet<InodeId>,
    random: u32,
    replaced: u32,
    samples: VecDeque<String>,
    /// The number of suspicious files at the last check, and at the last report.
    checked: u32,
    reported: u32,
    is_confirmed: bool,
}

impl Bursts {
    /// Notes that a change is about to be made, after the cluster was seen at `revision`.
    pub(crate) fn begin_change(&self, revision: u64) {
        let mut burst = self.0.lock();
        let pause = if burst.random > 0 { SUSPICIOUS_PAUSE } else { PAUSE };
        if burst.last_change.is_none_or(|last| last.elapsed() >= pause) {
            *burst = Burst { revision, ..Burst::default() };
        }
        burst.last_change = Some(Instant::now());
    }

    /// Notes a new file or version. `random_after` is the revision before it, if its content looks encrypted.
    pub(crate) fn wrote(
        &self,
        path: &str,
        directory: InodeId,
        random_after: Option<u64>,
        is_overwrite: bool,
    ) {
        let mut burst = self.0.lock();
        if let Some(revision) = random_after {
            burst.before_random =
                Some(burst.before_random.map_or(revision, |first| first.min(revision)));
            burst.random = burst.random.saturating_add(1);
            if burst.random_in.len() < DIRECTORIES_MAX {
                burst.random_in.insert(directory);
            }
        }
        burst.changed(path, random_after.is_some() && is_overwrite);
    }

    /// Notes that a name was removed or renamed. Ransomware often writes `a.locked` and then removes `a`.
    pub(crate) fn unlinked(&self, path: &str, directory: InodeId, is_file_gone: bool) {
        let mut burst = self.0.lock();
        let is_replaced = is_file_gone && burst.random_in.contains(&directory);
        burst.changed(path, is_replaced);
    }

    /// Returns a ransomware check if one is due. With `is_last`, one more suspicious file since the previous check is
    /// enough.
    pub(crate) fn take_check(&self, is_last: bool) -> Option<Check> {
        let mut burst = self.0.lock();
        let step = if is_last { 1 } else { burst.checked.min(CHECK_EVERY_MAX) };
        if burst.suspicious() < REPLACED_MIN.max(burst.checked.saturating_add(step)) {
            return None;
        }
        burst.checked = burst.suspicious();
        let samples =
            if burst.is_confirmed { Vec::new() } else { burst.samples.iter().cloned().collect() };
        let revision_before_random =
            burst.before_random.filter(|revision| *revision > burst.revision);
        Some(Check {
            revisions: [burst.revision].into_iter().chain(revision_before_random).collect(),
            samples,
        })
    }

    /// Marks the burst as ransomware, and returns the number of files that were not reported yet.
    pub(crate) fn confirm(&self, revision: u64) -> u32 {
        let mut burst = self.0.lock();
        (burst.is_confirmed, burst.revision) = (true, revision);
        let suspicious = burst.suspicious();
        suspicious.saturating_sub(std::mem::replace(&mut burst.reported, suspicious))
    }

    pub(crate) fn warning(&self) -> Option<RansomwareWarning> {
        let burst = self.0.lock();
        let affected = burst.homes.values().filter(|(_, is_affected)| *is_affected);
        let directories = affected.map(|(directory, _)| directory.clone()).collect();
        let (files, revision) = (burst.suspicious(), burst.revision);
        burst.is_confirmed.then_some(RansomwareWarning { files, revision, directories })
    }
}

impl Burst {
    fn suspicious(&self) -> u32 {
        self.random.min(self.replaced)
    }

    fn changed(&mut self, path: &str, is_replaced: bool) {
        self.last_change = Some(Instant::now());
        if is_replaced {
            if self.replaced.is_multiple_of(SAMPLE_EVERY)
                && self.samples.iter().all(|it| it != path)
            {
                self.samples.push_front(path.to_owned());
                self.samples.truncate(SAMPLES);
            }
            self.replaced = self.replaced.saturating_add(1);
        }
        let Some((home, (directory, _))) = path.split('/').nth(1).zip(path.rsplit_once('/')) else {
            return;
        };
        if let Some((common, is_affected)) = self.homes.get_mut(home) {
            let shared =
                common.split('/').zip(directory.split('/')).take_while(|(one, other)| one == other);
            common
                .truncate(shared.map(|(name, _)| name.len() + 1).sum::<usize>().saturating_sub(1));
            *is_affected |= is_replaced;
        } else if self.homes.len() < HOMES_MAX {
            self.homes.insert(home.to_owned(), (directory.to_owned(), is_replaced));
        }
    }
}
