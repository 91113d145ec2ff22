//! The inode table. The kernel may reference millions of inodes, so each holds only a name and attributes, without keys
//! or content.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use coffer_client::{InodeInfo, Session};
use coffer_model::id::InodeId;
use coffer_model::name::{FileName, PATH_DEPTH_MAX, RemotePath};
use coffer_model::object::Kind;
use fuser::Errno;
use parking_lot::{Mutex, MutexGuard};

use crate::error::Result;

/// How long names and attributes are cached, here and in the kernel together.
pub(crate) const CACHE_TIME: Duration = Duration::from_secs(1);
pub(crate) const ROOT: u64 = 1;
/// The directory `.coffer-at`.
pub(crate) const HISTORY: u64 = 2;

/// A read-only view of the mounted directory at a past revision.
pub(crate) struct Past {
    pub(crate) session: Session,
    pub(crate) root: RemotePath,
}

pub(crate) struct Inode {
    pub(crate) number: u64,
    /// For an inode below `.coffer-at`, the past revision that it belongs to.
    pub(crate) past: Option<Arc<Past>>,
    state: Mutex<State>,
}

pub(crate) struct State {
    /// The inode's parent and name; `None` for the root of the mount or of a past revision.
    pub(crate) link: Option<(Arc<Inode>, FileName)>,
    pub(crate) info: InodeInfo,
    /// When the request for `info` began, or when this machine last changed the inode. Older responses are ignored.
    pub(crate) verified: Instant,
    /// Kept in memory only, like `ctime_ns` and `entries_changed_ns`: the cluster does not store them.
    pub(crate) atime_ns: i64,
    pub(crate) ctime_ns: i64,
    /// When a directory's entries last changed; 0 to show its stored time.
    pub(crate) entries_changed_ns: i64,
    /// Identifies what the kernel has cached: a file's version, or a directory's last complete listing.
    pub(crate) cached_tag: u64,
    lookups: u64,
    pub(crate) is_removed: bool,
    /// While a file is open, its draft is the only source of `info`.
    pub(crate) is_open: bool,
    /// Whether `info` has changes that are not committed yet.
    pub(crate) has_queued_attributes: bool,
    /// Whether changes were discarded after `close` had succeeded, and no `fsync` has reported that yet.
    pub(crate) has_lost_changes: bool,
    /// When the file was last opened for reading. A file that was closed later may be a copy of it.
    pub(crate) read: Option<tokio::time::Instant>,
}

pub(crate) fn now_ns() -> i64 {
    to_ns(SystemTime::now())
}

pub(crate) fn to_ns(time: SystemTime) -> i64 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_nanos()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_nanos()).map_or(i64::MIN, |ns| -ns),
    }
}

pub(crate) fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Inode {
    pub(crate) fn new(
        number: u64,
        past: Option<Arc<Past>>,
        info: InodeInfo,
        verified: Instant,
    ) -> Self {
        let state = State {
            link: None,
            info,
            verified,
            atime_ns: info.mtime_ns,
            ctime_ns: info.mtime_ns,
            entries_changed_ns: 0,
            cached_tag: 0,
            lookups: 0,
            is_removed: false,
            is_open: false,
            has_queued_attributes: false,
            has_lost_changes: false,
            read: None,
        };
        Self { number, past, state: Mutex::new(state) }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn info(&self) -> InodeInfo {
        self.state().info
    }

    /// The inode's remote path. `root` is the path of the mounted directory.
    pub(crate) fn path(self: &Arc<Self>, root: RemotePath) -> Result<RemotePath> {
        let (mut names, mut current) = (Vec::new(), Arc::clone(self));
        while names.len() <= PATH_DEPTH_MAX {
            let link = {
                let state = current.state();
                if state.is_removed {
                    return Err(Errno::ENOENT.into());
                }
                state.link.clone()
            };
            let Some((parent, name)) = link else {
                return Ok(names.into_iter().rev().try_fold(root, |path, name| path.join(name))?);
            };
            names.push(name);
            current = parent;
        }
        Err(Errno::ESTALE.into())
    }

    /// Applies attributes from a request that began at `requested_at`, unless newer ones are known.
    pub(crate) fn update(&self, info: InodeInfo, requested_at: Instant) {
        let mut state = self.state();
        if requested_at >= state.verified && !state.is_open && !state.has_queued_attributes {
            state.set_info(info);
            state.verified = requested_at;
        }
    }

    /// Records that this machine added or removed an entry in this directory.
    pub(crate) fn entries_changed(&self) {
        let (mut state, now) = (self.state(), now_ns());
        (state.entries_changed_ns, state.ctime_ns, state.cached_tag) = (now, now, 0);
    }

    /// Records a local move, or a removal for `None`.
    pub(crate) fn moved(&self, link: Option<(Arc<Self>, FileName)>) {
        let mut state = self.state();
        (state.verified, state.ctime_ns, state.is_removed) =
            (Instant::now(), now_ns(), link.is_none());
        state.link = link.or(state.link.take());
    }
}

impl State {
    pub(crate) fn set_info(&mut self, info: InodeInfo) {
        if info.mtime_ns != self.info.mtime_ns {
            self.entries_changed_ns = 0;
        }
        // A commit changes only `version_tag`, which must not update the ctime.
        if (InodeInfo { version_tag: self.info.version_tag, ..info }) != self.info {
            self.ctime_ns = now_ns();
        }
        self.info = info;
    }
}

/// The inodes by number. A number derives from the inode's ID, so it is the same in every mount.
pub(crate) struct Inodes(Mutex<Table>);

struct Table {
    inodes: HashMap<u64, Arc<Inode>>,
    /// Inode numbers by ID, for files whose ID changed between their creation and their first commit.
    aliases: HashMap<InodeId, u64>,
}

impl Inodes {
    pub(crate) fn new(root: InodeInfo) -> Self {
        let history = InodeInfo::bare(None, Kind::Directory, 0o555);
        let fixed = [(ROOT, root), (HISTORY, history)];
        let inodes = fixed.map(|(number, info)| {
            (number, Arc::new(Inode::new(number, None, info, Instant::now())))
        });
        Self(Mutex::new(Table { inodes: inodes.into(), aliases: HashMap::new() }))
    }

    pub(crate) fn get(&self, number: u64) -> Result<Arc<Inode>> {
        Ok(self.0.lock().inodes.get(&number).cloned().ok_or(Errno::ESTALE)?)
    }

    /// Finds or creates the inode for a lookup result. `is_counted` adds a kernel reference, which `forget` releases.
    pub(crate) fn child(
        &self,
        (parent, name): (&Arc<Inode>, &FileName),
        info: InodeInfo,
        requested_at: Instant,
        is_counted: bool,
    ) -> Arc<Inode> {
        let revision = parent.past.as_ref().and_then(|past| past.session.revision());
        let key =
            info.id.map_or_else(|| hash_of((parent.number, name)), |id| hash_of((revision, id)));
        let (inode, is_new) = self.intern(key, parent.past.clone(), info, requested_at, is_counted);
        let mut state = inode.state();
        if is_new || requested_at >= state.verified {
            (state.link, state.is_removed) = (Some((Arc::clone(parent), name.clone())), false);
        }
        drop(state);
        inode.update(info, requested_at);
        inode
    }

    /// Finds or creates the inode of the mounted directory at a past revision.
    pub(crate) fn past_root(&self, past: Arc<Past>, info: InodeInfo) -> Arc<Inode> {
        let key = hash_of((HISTORY, past.session.revision()));
        self.intern(key, Some(past), info, Instant::now(), true).0
    }

    fn intern(
        &self,
        key: u64,
        past: Option<Arc<Past>>,
        info: InodeInfo,
        requested_at: Instant,
        is_counted: bool,
    ) -> (Arc<Inode>, bool) {
        let mut table = self.0.lock();
        let alias = info.id.filter(|_| past.is_none()).and_then(|id| table.aliases.get(&id));
        let mut number = alias.copied().unwrap_or(key);
        let existing = loop {
            match table.inodes.get(&number) {
                None if number != 0 => break None,
                Some(inode)
                    if number > HISTORY
                        && (inode.info().id, inode.info().kind) == (info.id, info.kind) =>
                {
                    break Some(Arc::clone(inode));
                }
                _ => number = number.wrapping_add(1),
            }
        };
        let is_new = existing.is_none();
        let inode =
            existing.unwrap_or_else(|| Arc::new(Inode::new(number, past, info, requested_at)));
        if is_counted {
            inode.state().lookups += 1;
            table.inodes.insert(number, Arc::clone(&inode));
        }
        (inode, is_new)
    }

    /// Increments the kernel's lookup count.
    pub(crate) fn count(&self, inode: &Arc<Inode>) {
        let mut table = self.0.lock();
        let inode = table.inodes.entry(inode.number).or_insert_with(|| Arc::clone(inode));
        inode.state().lookups += 1;
    }

    pub(crate) fn alias(&self, id: InodeId, number: u64) {
        self.0.lock().aliases.insert(id, number);
    }

    pub(crate) fn forget(&self, number: u64, count: u64) {
        let mut table = self.0.lock();
        let Some(inode) = table.inodes.get(&number).filter(|_| number > HISTORY).cloned() else {
            return;
        };
        let mut state = inode.state();
        state.lookups = state.lookups.saturating_sub(count);
        // Keep open and uncommitted files, so that lookups find them again.
        if state.lookups == 0 && !state.is_open {
            table.inodes.remove(&number);
            if let Some(id) = state.info.id.filter(|_| inode.past.is_none()) {
                table.aliases.remove(&id);
            }
        }
    }
}
