//! Metadata of paths, directory entries, versions and items in the trash.

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use coffer_model::time::LogTime;

use crate::types::directory_id::DirectoryId;

/// Metadata of a file, directory or symlink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stat {
    /// The inode; none for `/`.
    pub inode: Option<InodeId>,
    /// Identifies a directory that the user can open, for [`crate::Session::within`].
    pub directory: Option<Box<DirectoryId>>,
    pub kind: Kind,
    pub mode: u32,
    /// Modification time, in Unix nanoseconds.
    pub mtime_ns: i64,
    /// The length of a file or of a symlink's target; 0 for directories.
    pub length: u64,
    /// The version; 0 for directories.
    pub version: u64,
    /// The slot size, for files.
    pub class: Option<coffer_model::chunk::ChunkClass>,
    /// The target of a symlink.
    pub target: Option<Vec<u8>>,
    /// Identifies this content or directory, and is never reused. `None` for `/` and for homes.
    pub etag: Option<String>,
    /// Whether the item has its own access list.
    pub has_access_list: bool,
    /// Whether access is limited to the item's own access list. False for a public directory.
    pub is_restricted: bool,
}

/// One entry of a directory listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryInfo {
    pub name: FileName,
    /// Whether the entry is a tombstone.
    pub deleted: bool,
    pub stat: Stat,
}

/// One version in the history of a path: a file version or a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionInfo {
    /// The version number at this path, or 0 if there is none, as for an item in an earlier directory of the same name.
    /// [`Self::revision`] identifies the version in either case.
    pub version: u64,
    /// The first revision at which the path had this version.
    pub revision: u64,
    pub kind: Kind,
    /// How the item left the path, if this was its last version there.
    pub gone: Option<Departure>,
    /// The length in bytes; 0 for directories.
    pub length: u64,
    /// Modification time, in Unix nanoseconds.
    pub mtime_ns: i64,
    /// Log time of the commit, as reported by the server.
    pub committed: LogTime,
    pub author: PrincipalId,
    /// The earlier version that this one restores, or `None` for new content.
    pub restored: Option<u64>,
}

/// How, when and by whom an item was removed from a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Departure {
    pub how: DepartureKind,
    /// Log time, as reported by the server.
    pub at: LogTime,
    pub by: PrincipalId,
}

/// The way in which an item left a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DepartureKind {
    Removed,
    /// The item was moved, together with its history.
    Moved,
    /// Another item took over the name.
    Replaced,
    /// An ancestor directory was removed, moved or replaced.
    WithDirectory,
}

/// An item that was removed or replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrashItem {
    /// The path before the removal.
    pub path: RemotePath,
    /// Metadata at the time of the removal.
    pub stat: Stat,
    pub how: DepartureKind,
    /// Log time of the removal, as reported by the server.
    pub deleted: LogTime,
    /// The user who removed it.
    pub by: PrincipalId,
    /// The earliest time at which the item expires, under the current retention settings.
    pub kept_until: LogTime,
    /// The last revision at which the item existed. Identifies it for `restore`.
    pub revision: u64,
}
