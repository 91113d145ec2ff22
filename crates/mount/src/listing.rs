//! Directory listing. An entry's offset derives from its name, so offsets stay valid when other entries are added or
//! removed.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use coffer_client::{DirectoryEntry, DirectoryReader};
use fuser::{Errno, Generation, ReplyDirectoryPlus};

use crate::attributes;
use crate::error::Result;
use crate::inode::{CACHE_TIME, HISTORY, Inode, hash_of, now_ns};
use crate::vfs::Vfs;

/// The lowest directory offset of a stored entry. Lower ones are for `.`, `..` and uncommitted files.
const STORED_OFFSET_MIN: u64 = 1 << 32;

enum Entry {
    Dot(Arc<Inode>, &'static str),
    Uncommitted(Arc<Inode>, String),
    Stored(DirectoryEntry),
}

pub(crate) struct OpenDirectory {
    /// `None` at the end of the listing.
    reader: Option<DirectoryReader>,
    entries: VecDeque<(u64, Entry)>,
    /// The offset up to which entries have been dropped from `entries`; `None` if the listing must restart.
    dropped: Option<u64>,
    began: Instant,
    /// When the current page arrived.
    fetched: Instant,
    ctime_ns: i64,
    uncommitted: HashSet<String>,
    /// A hash of the stored entries read so far, to detect remote changes.
    tag: u64,
}

impl Vfs {
    /// Fetches the first page, because some programs take a failed `readdir` for an empty directory.
    pub(crate) async fn open_directory(&self, number: u64) -> Result<u64> {
        let inode = self.inodes.get(number)?;
        let mut directory = self.start_listing(&inode).await?;
        directory.next_page(&inode).await?;
        let handle = self.next_handle.fetch_add(1, Ordering::Relaxed);
        self.directories.lock().insert(handle, Arc::new(directory.into()));
        Ok(handle)
    }

    async fn start_listing(&self, inode: &Arc<Inode>) -> Result<OpenDirectory> {
        self.check_reachable()?;
        let (began, ctime_ns) = (Instant::now(), inode.state().ctime_ns);
        let parent = inode
            .state()
            .link
            .as_ref()
            .map_or_else(|| Arc::clone(inode), |(parent, _)| Arc::clone(parent));
        // List uncommitted files first, so that one that is committed meanwhile appears in at least one of the two
        // lists.
        let new = self.uncommitted_in(inode.number);
        let uncommitted = new.iter().map(|(name, _)| name.clone()).collect();
        let new = new.into_iter().map(|(name, inode)| Entry::Uncommitted(inode, name));
        let dots = [Entry::Dot(Arc::clone(inode), "."), Entry::Dot(parent, "..")];
        let entries = (1..).zip(dots.into_iter().chain(new)).collect();
        let mut reader = None;
        if inode.number != HISTORY && !inode.state().is_removed {
            let opened = self.session_of(inode).read_directory(&self.path(inode)?).await?;
            self.check_directory(inode, opened.id)?;
            reader = Some(opened);
        }
        Ok(OpenDirectory {
            reader,
            entries,
            dropped: Some(0),
            began,
            fetched: began,
            ctime_ns,
            uncommitted,
            tag: 0,
        })
    }

    /// Adds the entries after `offset` to the reply, with their attributes.
    pub(crate) async fn read_directory(
        &self,
        (number, handle): (u64, u64),
        offset: u64,
        list: &mut ReplyDirectoryPlus,
    ) -> Result<()> {
        let inode = self.inodes.get(number)?;
        let directory = self.directories.lock().get(&handle).cloned().ok_or(Errno::EBADF)?;
        let mut directory = directory.lock().await;
        let is_changed = |directory: &OpenDirectory| directory.ctime_ns != inode.state().ctime_ns;
        let is_outdated =
            offset == 0 && (directory.began.elapsed() > CACHE_TIME || is_changed(&directory));
        if is_outdated || directory.dropped.is_none_or(|dropped| offset < dropped) {
            *directory = self.start_listing(&inode).await?;
        }
        loop {
            while directory
                .entries
                .pop_front_if(|(entry_offset, _)| *entry_offset <= offset)
                .is_some()
            {}
            directory.dropped = Some(offset);
            if !directory.entries.is_empty() || directory.reader.is_none() {
                break;
            }
            directory.next_page(&inode).await?;
        }
        // After a local change, an entry may be stale, so the kernel must not cache it.
        let ttl = if is_changed(&directory) {
            Duration::ZERO
        } else {
            CACHE_TIME.saturating_sub(directory.fetched.elapsed())
        };
        for (entry_offset, entry) in &directory.entries {
            let (child, name) = match entry {
                Entry::Dot(dot, name) => (Arc::clone(dot), *name),
                Entry::Uncommitted(child, name) => {
                    self.inodes.count(child);
                    (Arc::clone(child), name.as_str())
                }
                Entry::Stored(DirectoryEntry { name, spelling, info, .. }) => {
                    let child = self.inodes.child((&inode, name), *info, directory.began, true);
                    (child, spelling.as_deref().unwrap_or(name.as_str()))
                }
            };
            let attributes::Entry { attr_valid, name_valid, attr } = self.entry(&child, ttl);
            let is_full = list.add_with_ttls(
                attr.ino,
                *entry_offset,
                name,
                &attr_valid,
                &name_valid,
                &attr,
                Generation(0),
            );
            if is_full {
                self.inodes.forget(child.number, u64::from(!matches!(entry, Entry::Dot(..))));
                break;
            }
        }
        Ok(())
    }
}

impl OpenDirectory {
    async fn next_page(&mut self, inode: &Inode) -> Result<()> {
        let Some(reader) = &mut self.reader else { return Ok(()) };
        // A failed read may skip names, so leave `dropped` unset on failure to restart the listing.
        let dropped = self.dropped.take();
        let page = reader.next_page().await?;
        (self.dropped, self.fetched) = (dropped, Instant::now());
        let Some(page) = page else {
            self.reader = None;
            self.detect_remote_changes(inode);
            return Ok(());
        };
        for entry in page {
            self.tag = hash_of((self.tag, entry.position, entry.info.id));
            if !self.uncommitted.contains(entry.name.as_str()) {
                let offset = (entry.position >> 1).max(STORED_OFFSET_MIN);
                self.entries.push_back((offset, Entry::Stored(entry)));
            }
        }
        Ok(())
    }

    /// The cluster does not update a directory's mtime when its entries change, so advance it when the listing differs.
    fn detect_remote_changes(&self, inode: &Inode) {
        let (mut state, tag) = (inode.state(), self.tag | 1);
        if state.ctime_ns == self.ctime_ns && self.uncommitted.is_empty() {
            if ![0, tag].contains(&state.cached_tag) {
                state.entries_changed_ns = now_ns();
            }
            state.cached_tag = tag;
        }
    }
}
