//! What is known about a path, a directory entry, a version or an item in the trash.

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use coffer_model::time::LogTime;

use crate::types::directory_id::DirectoryId;

/// What is known about a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stat {
    /// The inode; none for `/`.
    pub inode: Option<InodeId>,
    /// Identifies a directory that the user can open, for [`crate::Session::within`].
    pub directory: Option<Box<DirectoryId>>,
    /// What it is.
    pub kind: Kind,
    /// Permission bits.
    pub mode: u32,
    /// When it was last changed, in nanoseconds since the Unix epoch.
    pub mtime_ns: i64,
    /// The length of a file or of a symlink's target; 0 for directories.
    pub length: u64,
    /// The version; 0 for directories.
    pub version: u64,
    /// How many bytes a slot covers; of files.
    pub class: Option<coffer_model::chunk::ChunkClass>,
    /// Where a symlink points.
    pub target: Option<Vec<u8>>,
    /// Names this content, or this directory as a name: it never comes again for another one. None of `/` and of homes.
    pub etag: Option<String>,
    /// Whether it has an access list of its own.
    pub has_access_list: bool,
    /// Whether only the users on that list have access. False for a public directory.
    pub is_restricted: bool,
}

/// One name of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryInfo {
    /// The name.
    pub name: FileName,
    /// Whether it is a tombstone.
    pub deleted: bool,
    /// What it points at.
    pub stat: Stat,
}

/// One version of a file that a path has held, or a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionInfo {
    /// Its number at this path; 0 where it has none, as in an earlier directory of the same path. [`Self::revision`] names
    /// it all the same.
    pub version: u64,
    /// The first revision at which it was there.
    pub revision: u64,
    /// What it is.
    pub kind: Kind,
    /// How it left the path, if that was the last of it there.
    pub gone: Option<Gone>,
    /// Its length; 0 of directories.
    pub length: u64,
    /// When its content was last changed, in nanoseconds since the Unix epoch.
    pub mtime_ns: i64,
    /// Log time of its commit, as the server says.
    pub committed: LogTime,
    /// Who wrote it.
    pub author: PrincipalId,
    /// The version it brought back; none for new content.
    pub restored: Option<u64>,
}

/// The end of the time for which a path held something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gone {
    /// How it left.
    pub how: How,
    /// Log time, as the server says.
    pub at: LogTime,
    /// Who did it.
    pub by: PrincipalId,
}

/// How something left a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    /// It was removed.
    Removed,
    /// It was moved, and has its story there.
    Moved,
    /// Something else got its name.
    Replaced,
    /// A directory above it was removed, moved or replaced.
    WithDirectory,
}

/// Something that was removed, or gave its name to something else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrashItem {
    /// Where it was.
    pub path: RemotePath,
    /// What it was.
    pub stat: Stat,
    /// How it lost its name.
    pub how: How,
    /// When, in log time, as the server says.
    pub deleted: LogTime,
    /// Who did it.
    pub by: PrincipalId,
    /// Until when it is kept at least, by what the administrators have ordered so far.
    pub kept_until: LogTime,
    /// The last revision at which it was there; names it for `restore`.
    pub revision: u64,
}
