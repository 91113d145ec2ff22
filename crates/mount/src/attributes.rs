//! Attributes, extended attributes, link targets and free space.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use coffer_client::{AttrChange, LENGTH_MAX, UserXattrs};
use coffer_model::name::FileName;
use coffer_model::object::Kind;
use fuser::{Errno, FileAttr, FileType, INodeNo, TimeOrNow, XattrFlags};
use nix::libc::{S_IFBLK, S_IFCHR, S_IFIFO, S_IFSOCK};

use crate::error::Result;
use crate::inode::{CACHE_TIME, Inode, now_ns, to_ns};
use crate::vfs::Vfs;

/// The preferred I/O size (`st_blksize`), from which programs choose their buffer size.
const IO_BYTES: u32 = 1 << 20;
pub(crate) const BLOCK_BYTES: u32 = 4096;
/// The free inode count that `statfs` reports, since the number of files is not limited.
pub(crate) const FILES_FREE: u64 = 1 << 32;
/// The only supported xattr namespace. The others are specific to a machine and its kernel.
const XATTR_PREFIX: &[u8] = b"user.";

/// The special file types, by their `S_IFMT` bits.
pub(crate) const SPECIAL: [(u32, FileType); 4] = [
    (S_IFIFO, FileType::NamedPipe),
    (S_IFSOCK, FileType::Socket),
    (S_IFCHR, FileType::CharDevice),
    (S_IFBLK, FileType::BlockDevice),
];

/// A lookup result: the attributes, and how long the kernel may cache them and the name.
pub(crate) struct Entry {
    pub(crate) attr_valid: Duration,
    pub(crate) name_valid: Duration,
    pub(crate) attr: FileAttr,
}

/// The attributes that a request changes.
pub(crate) struct SetAttr {
    pub(crate) mode: Option<u32>,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) size: Option<u64>,
    pub(crate) atime: Option<TimeOrNow>,
    pub(crate) mtime: Option<TimeOrNow>,
}

fn time(ns: i64) -> SystemTime {
    let distance = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
}

fn requested_ns(time: TimeOrNow) -> i64 {
    match time {
        TimeOrNow::SpecificTime(time) => to_ns(time),
        TimeOrNow::Now => now_ns(),
    }
}

impl Vfs {
    fn attr(&self, inode: &Inode) -> FileAttr {
        let state = inode.state();
        let info = state.info;
        // A special file that `put` has overwritten is a regular file again.
        let special = info.special.filter(|_| info.length == 0);
        let special = special
            .and_then(|(bits, device)| Some((SPECIAL.iter().find(|it| it.0 == bits)?.1, device)));
        let (kind, rdev) = special.unwrap_or(match info.kind {
            Kind::File => (FileType::RegularFile, 0),
            Kind::Directory => (FileType::Directory, 0),
            Kind::Symlink => (FileType::Symlink, 0),
            Kind::Fifo => (FileType::NamedPipe, 0),
            Kind::Device => (FileType::CharDevice, 0),
        });
        let (uid, gid) = info.owner.filter(|_| self.options.owners).unwrap_or(self.owner);
        let mtime = time(if state.entries_changed_ns == 0 {
            info.mtime_ns
        } else {
            state.entries_changed_ns
        });
        FileAttr {
            ino: INodeNo(inode.number),
            size: info.length,
            blocks: info.length.div_ceil(512),
            atime: time(state.atime_ns),
            mtime,
            ctime: time(state.ctime_ns),
            crtime: mtime,
            kind,
            perm: u16::try_from(info.mode).unwrap_or_default(),
            // For a directory, 1 tells `find` that the number of subdirectories is unknown.
            nlink: u32::from(!state.is_removed),
            uid,
            gid,
            rdev,
            blksize: IO_BYTES,
            flags: 0,
        }
    }

    /// Builds a lookup result that the kernel may cache for `ttl`. An open file's attributes expire sooner, because
    /// only `getattr` refreshes them.
    pub(crate) fn entry(&self, inode: &Inode, ttl: Duration) -> Entry {
        let attr_valid = if inode.state().is_open { cache_time_left(inode).min(ttl) } else { ttl };
        Entry { attr_valid, name_valid: ttl, attr: self.attr(inode) }
    }

    pub(crate) async fn getattr(&self, number: u64) -> Result<(Duration, FileAttr)> {
        let inode = self.inodes.get(number)?;
        // `getattr` on the root never fails, so that the mount can always be examined and unmounted.
        let is_fixed = inode.state().link.is_none() || inode.state().is_removed;
        if is_fixed {
            return Ok((CACHE_TIME, self.attr(&inode)));
        }
        if cache_time_left(&inode).is_zero() {
            Box::pin(self.refresh(&inode)).await?;
        }
        Ok((cache_time_left(&inode), self.attr(&inode)))
    }

    async fn refresh(&self, inode: &Arc<Inode>) -> Result<()> {
        let requested_at = Instant::now();
        if inode.state().is_open
            && let Some(draft) = &mut self.lock_file(inode).await.draft
        {
            self.check_reachable()?;
            let is_linked = draft.revalidate().await?;
            let mut state = inode.state();
            (state.verified, state.is_removed) = (state.verified.max(requested_at), !is_linked);
        } else if let Some(info) = self.revalidate_path(inode, false).await?.info {
            inode.update(info, requested_at);
        }
        Ok(())
    }

    pub(crate) async fn setattr(
        &self,
        number: u64,
        changes: SetAttr,
    ) -> Result<(Duration, FileAttr)> {
        let inode = self.inodes.get(number)?;
        self.check_writable(&inode)?;
        if changes.size.is_some_and(|size| size > LENGTH_MAX) {
            return Err(Errno::EFBIG.into());
        }
        let (uid, gid) = inode.info().owner.unwrap_or(self.owner);
        let sets_owner = self.options.owners && changes.uid.or(changes.gid).is_some();
        let change = AttrChange {
            mode: changes.mode,
            mtime_ns: changes.mtime.map(requested_ns),
            owner: sets_owner.then_some((changes.uid.unwrap_or(uid), changes.gid.unwrap_or(gid))),
            ..AttrChange::default()
        };
        if !change.is_empty() || changes.size.is_some() {
            self.change(&inode, changes.size, change).await?;
        }
        let mut state = inode.state();
        (state.atime_ns, state.ctime_ns) =
            (changes.atime.map_or(state.atime_ns, requested_ns), now_ns());
        drop(state);
        Ok((cache_time_left(&inode), self.attr(&inode)))
    }

    /// Records the original spelling of a new name that is not in Unicode NFC. The name exists even if this fails.
    pub(crate) async fn keep_spelling(&self, inode: &Arc<Inode>, name: &[u8]) {
        if FileName::from_bytes(name).is_ok_and(|normal| normal.as_str().as_bytes() != name)
            && let Err(error) = Box::pin(self.change(inode, None, AttrChange::spelling(name))).await
        {
            self.errno(error).await;
        }
    }

    /// Applies an attribute or length change. For a file that is being written, it goes into the draft; otherwise it is
    /// committed.
    async fn change(
        &self,
        inode: &Arc<Inode>,
        length: Option<u64>,
        change: AttrChange,
    ) -> Result<()> {
        if inode.info().kind == Kind::Directory {
            self.check_accepting(&self.path(inode)?)?;
            if !self.try_queue_attributes(inode, &change) {
                Box::pin(self.store_attributes(inode, &change)).await?;
            }
            if change.mtime_ns.is_some() {
                inode.state().entries_changed_ns = 0;
            }
            return Ok(());
        }
        let mut file = self.lock_file(inode).await;
        if file.draft.is_none() {
            self.open_draft(&mut file, false).await?;
        }
        let (is_queued, has_writers) = (file.is_queued, file.writers > 0);
        let draft = self.accepting_draft(&mut file)?;
        let is_deferred = is_queued
            || has_writers && (draft.is_dirty() || draft.is_placeholder() || length.is_some());
        draft.check_writable()?;
        if let Some(length) = length {
            self.check_quota(draft).await?;
            draft.set_length(length).await?;
        }
        draft.change_attributes(change)?;
        file.mark_written();
        if file.writers == 0 {
            file.draft()?.unpin();
        }
        if is_deferred { Ok(()) } else { file.commit_or_revert().await }
    }

    async fn store_attributes(&self, directory: &Arc<Inode>, change: &AttrChange) -> Result<()> {
        self.commit_attributes().await?;
        let requested_at = Instant::now();
        let info = self.session.change_attributes(&self.path(directory)?, change).await?;
        self.check_directory(directory, info.id)?;
        let mut state = directory.state();
        state.set_info(info);
        state.verified = state.verified.max(requested_at);
        Ok(())
    }

    pub(crate) async fn readlink(&self, number: u64) -> Result<Vec<u8>> {
        let inode = self.inodes.get(number)?;
        if inode.state().is_open
            && let Some(draft) = &mut self.lock_file(&inode).await.draft
        {
            return Ok(draft.read(0, usize::MAX).await?);
        }
        Ok(self.revalidate_path(&inode, false).await?.target.ok_or(Errno::EINVAL)?)
    }

    pub(crate) async fn xattrs(&self, number: u64) -> Result<UserXattrs> {
        let inode = self.inodes.get(number)?;
        if !inode.info().has_xattrs {
            return Ok(UserXattrs::new());
        }
        if inode.state().is_open
            && let Some(draft) = &self.lock_file(&inode).await.draft
        {
            return Ok(draft.xattrs());
        }
        Ok(self.revalidate_path(&inode, false).await?.xattrs)
    }

    pub(crate) async fn getxattr(&self, number: u64, name: &[u8]) -> Result<Vec<u8>> {
        if !name.starts_with(XATTR_PREFIX) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        Ok(self.xattrs(number).await?.remove(name).ok_or(Errno::ENODATA)?)
    }

    /// Sets an extended attribute, or with `None` removes it.
    pub(crate) async fn setxattr(
        &self,
        number: u64,
        name: &[u8],
        value: Option<&[u8]>,
        flags: XattrFlags,
    ) -> Result<()> {
        let inode = self.inodes.get(number)?;
        if !name.starts_with(XATTR_PREFIX) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        self.check_writable(&inode)?;
        match self.xattrs(number).await?.contains_key(name) {
            true if flags.contains(XattrFlags::XATTR_CREATE) => Err(Errno::EEXIST.into()),
            false if flags.contains(XattrFlags::XATTR_REPLACE) => Err(Errno::ENODATA.into()),
            _ => {
                let xattrs = [(name.to_vec(), value.map(<[u8]>::to_vec))].into();
                self.change(&inode, None, AttrChange { xattrs, ..AttrChange::default() }).await
            }
        }
    }

    /// Returns total blocks, free blocks and files, from the quota of the inode's home. If there is no quota, or the
    /// user may not see it, the free space is the cluster's.
    pub(crate) async fn statfs(&self, number: u64) -> (u64, u64, u64) {
        let path = self.inodes.get(number).and_then(|inode| self.path(&inode));
        let path = path.unwrap_or_else(|_| self.root.path());
        let usage = self.usage(path.home().unwrap_or(self.session.name()), CACHE_TIME).await;
        let (used, files, quota) =
            usage.map_or((0, 0, None), |it| (it.used_bytes, it.used_inodes, it.quota_bytes));
        let total =
            quota.unwrap_or(used.saturating_add(self.cluster_free_bytes.load(Ordering::Relaxed)));
        let free = total.saturating_sub(used) / u64::from(BLOCK_BYTES);
        (total / u64::from(BLOCK_BYTES), free, files.saturating_add(FILES_FREE))
    }
}

/// How much longer an inode's attributes may be cached.
fn cache_time_left(inode: &Inode) -> Duration {
    CACHE_TIME.saturating_sub(inode.state().verified.elapsed())
}
