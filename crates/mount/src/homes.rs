//! Per-home write state: the quota, closed files whose commit is being retried, and discarded changes.
//!
//! Many programs ignore the result of `close`, so a write that cannot be stored fails at once, and discarded changes
//! are reported by `sync DIR` and the exit status. One home's state never affects writes in another.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coffer_client::{ClientError, Draft, HomeUsage};
use coffer_model::name::{RemotePath, UserName};
use fuser::Errno;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::attributes::BLOCK_BYTES;
use crate::error::Result;
use crate::inode::{CACHE_TIME, Inode};
use crate::vfs::Vfs;

/// How long a home counts as full after a quota rejection, if the user may not read its usage.
const FULL_TTL: Duration = Duration::from_secs(5);
/// How long `open` relies on the cached usage.
const USAGE_TTL: Duration = Duration::from_secs(5);
/// The timeout of a usage query: `df` lists every mount, and must not hang on this one.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most lost paths recorded per home. Further losses are recorded under the home's root.
const LOST_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct Homes(Mutex<BTreeMap<UserName, Home>>);

#[derive(Default)]
struct Home {
    usage: Option<HomeUsage>,
    /// When the usage was last queried, or a change was rejected for the quota.
    checked: Option<Instant>,
    /// When a change was last rejected for the quota, unless the usage has been read since.
    full: Option<Instant>,
    /// The closed files that are being retried, by inode number.
    stuck: BTreeMap<u64, Stuck>,
    lost: BTreeMap<RemotePath, Loss>,
}

struct Stuck {
    path: RemotePath,
    errno: Errno,
    since: Instant,
}

struct Loss {
    /// When the changes were discarded, if the file's `close` had already succeeded.
    queued: Option<Instant>,
    is_reported: bool,
}

impl Home {
    fn free_bytes(&self) -> u64 {
        if self.full.is_some_and(|at| at.elapsed() < FULL_TTL) {
            return 0;
        }
        let free = self.usage.and_then(|it| Some(it.quota_bytes?.saturating_sub(it.used_bytes)));
        free.unwrap_or(u64::MAX)
    }
}

impl Homes {
    fn with<T>(&self, name: &UserName, update: impl FnOnce(&mut Home) -> T) -> T {
        let mut homes = self.0.lock();
        match homes.get_mut(name) {
            Some(home) => update(home),
            None => update(homes.entry(name.clone()).or_default()),
        }
    }

    fn at<T>(&self, path: &RemotePath, update: impl FnOnce(&mut Home) -> T) -> Option<T> {
        path.home().map(|name| self.with(name, update))
    }

    /// Marks the home as full if the error is a quota rejection.
    pub(crate) fn record_error(&self, error: &ClientError) {
        if let ClientError::QuotaExceeded { owner: Some(name) } = error {
            let now = Some(Instant::now());
            self.with(name, |home| (home.full, home.checked) = (now, now));
        }
    }

    pub(crate) fn record_stuck(&self, number: u64, path: &RemotePath, errno: Errno) {
        self.at(path, |home| {
            let since = home.stuck.get(&number).map_or_else(Instant::now, |it| it.since);
            home.stuck.insert(number, Stuck { path: path.clone(), errno, since });
        });
    }

    pub(crate) fn clear_stuck(&self, number: u64) {
        for home in self.0.lock().values_mut() {
            home.stuck.remove(&number);
        }
    }

    /// Records discarded changes. `was_queued` means that `close` had already reported success.
    pub(crate) fn record_lost(&self, path: &RemotePath, was_queued: bool) {
        let Some(name) = path.home() else { return };
        self.with(name, |home| {
            let has_capacity = home.lost.len() < LOST_MAX;
            let path = if has_capacity { path.clone() } else { RemotePath::of_home(name.clone()) };
            let loss = home.lost.entry(path).or_insert(Loss { queued: None, is_reported: true });
            let earlier = loss.queued.filter(|_| !loss.is_reported);
            *loss = Loss { queued: was_queued.then(Instant::now).or(earlier), is_reported: false };
        });
    }

    /// Whether there are unreported losses in a directory, or anywhere for `None`. Marks them as reported.
    pub(crate) fn report_losses(&self, directory: Option<&RemotePath>) -> bool {
        let mut has_loss = false;
        for (path, loss) in self.0.lock().values_mut().flat_map(|home| &mut home.lost) {
            if directory.is_none_or(|it| it.contains(path) || path.names().is_empty()) {
                has_loss |= !std::mem::replace(&mut loss.is_reported, true);
            }
        }
        has_loss
    }

    /// The paths of all files whose changes were discarded, reported or not.
    pub(crate) fn lost(&self) -> Vec<RemotePath> {
        self.0.lock().values().flat_map(|home| home.lost.keys().cloned()).collect()
    }

    /// Whether a draft fits into its home's quota, according to the cached usage.
    pub(crate) fn fits_quota(&self, draft: &Draft) -> bool {
        let free = self.at(draft.path(), |home| home.free_bytes()).unwrap_or(u64::MAX);
        free >= BLOCK_BYTES.into() && !draft.exceeds(free)
    }

    /// Finds a closed but unstored file that a change at `path` may depend on:
    /// - Any file in the same home that is being retried, unless the change removes such a file.
    /// - Any file that failed after `removed` was opened for reading, and so may be its only copy.
    pub(crate) fn unstored_before(
        &self,
        path: &RemotePath,
        removed: Option<&Inode>,
    ) -> Option<(RemotePath, Errno)> {
        let last_read = removed.and_then(|inode| inode.state().read);
        let may_be_copy = |failed: Instant| last_read.is_some_and(|last_read| last_read <= failed);
        self.0.lock().iter().find_map(|(name, home)| {
            let is_same_home = path.home() == Some(name);
            if is_same_home && removed.is_some_and(|it| home.stuck.contains_key(&it.number)) {
                return None;
            }
            let stuck = home.stuck.values().find(|it| is_same_home || may_be_copy(it.since));
            let mut lost = home.lost.iter();
            let lost = lost.find(|(_, it)| !it.is_reported && it.queued.is_some_and(may_be_copy));
            let lost = lost.map(|(path, _)| (path.clone(), Errno::EIO));
            stuck.map(|it| (it.path.clone(), it.errno)).or(lost)
        })
    }
}

impl Vfs {
    /// The usage of a home, if the user may see it.
    pub(crate) async fn usage(&self, name: &UserName, age_max: Duration) -> Option<HomeUsage> {
        if self.homes.with(name, |home| home.checked.is_none_or(|at| at.elapsed() >= age_max)) {
            let requested_at = Instant::now();
            let usage = Box::pin(timeout(USAGE_TIMEOUT, self.session.usage_of(name))).await;
            self.homes.with(name, |home| {
                home.checked = Some(Instant::now());
                match usage {
                    Ok(Ok(usage)) => {
                        (home.usage, home.full) =
                            (Some(usage), home.full.filter(|at| *at > requested_at));
                    }
                    Ok(Err(ClientError::Denied { .. })) => home.usage = None,
                    Ok(Err(_)) | Err(_) => {}
                }
            });
        }
        self.homes.with(name, |home| home.usage)
    }

    /// Fails during shutdown, and while a closed file in the same home cannot be stored.
    pub(crate) fn check_accepting(&self, path: &RemotePath) -> Result<()> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err(Errno::EIO.into());
        }
        let stuck = self.homes.at(path, |home| home.stuck.values().next().map(|it| it.errno));
        stuck.flatten().map_or(Ok(()), |errno| Err(errno.into()))
    }

    /// Fails if writes to the file are known to be impossible to store.
    pub(crate) async fn check_storable(&self, draft: &Draft) -> Result<()> {
        self.check_accepting(draft.path())?;
        if let Some(name) = draft.path().home() {
            self.usage(name, USAGE_TTL).await;
        }
        self.check_quota(draft).await
    }

    /// Fails if a draft exceeds its home's quota. Queries the cluster only to confirm a failure.
    pub(crate) async fn check_quota(&self, draft: &Draft) -> Result<()> {
        if self.homes.fits_quota(draft) {
            return Ok(());
        }
        if let Some(name) = draft.path().home() {
            self.usage(name, CACHE_TIME).await;
        }
        if self.homes.fits_quota(draft) { Ok(()) } else { Err(Errno::EDQUOT.into()) }
    }
}
