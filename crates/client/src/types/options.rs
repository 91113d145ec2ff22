//! Options of client operations. Each type's `standard` constructor returns the defaults.

use coffer_model::chunk::ChunkClass;
use coffer_model::id::WriteId;

use crate::types::filter::Selection;

#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct PutOptions {
    /// The slot size. Defaults to 1 MiB; 64 KiB suits random writes.
    pub class: Option<ChunkClass>,
    /// Permission bits. Defaults to those of the local file or the previous version, or else 0644.
    pub mode: Option<u32>,
    /// Modification time in Unix nanoseconds. Defaults to that of the local file, or else the current time.
    pub mtime_ns: Option<i64>,
    /// Precondition: the current version number, or 0 for a file that must not exist. Without it, concurrent puts
    /// become successive versions.
    pub if_version: Option<u64>,
    /// Precondition: the current [`crate::Stat::etag`].
    pub if_etag: Option<String>,
    /// Extended attributes. Defaults to those of the local file or the previous version.
    pub xattrs: Option<Vec<(Vec<u8>, Vec<u8>)>>,
    /// The ID of an upload to resume. Uploads of local files record theirs automatically.
    pub write_id: Option<WriteId>,
}

impl PutOptions {
    pub const fn standard() -> Self {
        Self {
            class: None,
            mode: None,
            mtime_ns: None,
            if_version: None,
            if_etag: None,
            xattrs: None,
            write_id: None,
        }
    }
}

/// Etag preconditions of a rename.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Guards {
    /// The required [`crate::Stat::etag`] of the source.
    pub source: Option<String>,
    /// The required etag of the target. An empty string requires that the target does not exist.
    pub target: Option<String>,
}

impl Guards {
    pub const fn none() -> Self {
        Self { source: None, target: None }
    }
}

/// Options for writing part of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct WriteOptions {
    /// Write only if this is the current version.
    pub if_version: Option<u64>,
    /// Modification time in Unix nanoseconds. Defaults to the current time.
    pub mtime_ns: Option<i64>,
}

impl WriteOptions {
    pub const fn standard() -> Self {
        Self { if_version: None, mtime_ns: None }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct GetOptions {
    /// The version to download. Defaults to the current one.
    pub version: Option<u64>,
    pub overwrite: bool,
}

impl GetOptions {
    /// Downloads the current version, without overwriting local files.
    pub const fn standard() -> Self {
        Self { version: None, overwrite: false }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct PutTreeOptions {
    /// The slot size of each file.
    pub class: Option<ChunkClass>,
    /// Whether to skip files whose length and mtime match the remote file.
    pub skip_unchanged: bool,
    /// The entries to upload.
    pub selection: Selection,
}

impl PutTreeOptions {
    /// Uploads everything, including unchanged files.
    pub const fn standard() -> Self {
        Self { class: None, skip_unchanged: false, selection: Selection::all() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct SyncOptions {
    /// Whether to apply the changes. Otherwise they are only reported.
    pub apply: bool,
    /// Whether to delete entries that exist only in the target, and replace those of another kind.
    pub delete: bool,
    /// Whether to compare content instead of relying on length and mtime. A file that differs only in mtime is then not
    /// transferred.
    pub compare_content: bool,
    /// The entries to compare. Others are neither changed nor deleted.
    pub selection: Selection,
}

impl SyncOptions {
    /// A dry run without deletions.
    pub const fn standard() -> Self {
        Self { apply: false, delete: false, compare_content: false, selection: Selection::all() }
    }
}
