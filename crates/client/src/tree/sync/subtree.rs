//! Examines an item of the target, with everything below it, before it is removed. A skipped entry stays, and so do the
//! directories above it. The same examination is repeated immediately before each removal, and must give the same digest.

use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::Arc;

use coffer_model::name::{FileName, PATH_DEPTH_MAX, RemotePath};
use coffer_model::object::Kind;
use futures_util::future::BoxFuture;

use crate::file::upload::blocking;
use crate::local::dir::{LocalDir, LocalStat};
use crate::local::pairing::{LocalName, LocalNames};
use crate::metadata::inode::{Found, attrs_and_head, join};
use crate::metadata::verify::Listing;
use crate::session::Session;
use crate::tree::get::PAGE;
use crate::tree::sync::access::AccessList;
use crate::types::error::ClientError;
use crate::types::filter::{Selection, below, is_reserved};
use crate::types::progress::{FAILURES_MAX, Note};

/// An entry of the target.
pub(super) enum Item {
    /// `directory` is the path of `dir` below the root of the sync.
    Local { dir: Arc<LocalDir>, directory: PathBuf, name: OsString, seen: Box<LocalStat> },
    /// If the source cannot store symlinks, remote symlinks do not count as extra.
    Remote { directory: RemotePath, found: Box<Found>, source_has_symlinks: bool },
}

/// The location of an entry in the target tree.
pub(super) enum Location {
    Local { directory: PathBuf, name: OsString },
    Remote { directory: RemotePath, name: FileName },
}

/// An entry that can be removed with everything below it.
pub(super) struct Removal {
    /// Path relative to the root of both trees.
    pub(super) path: String,
    pub(super) kind: Kind,
    pub(super) location: Location,
    /// A hash of the subtree, which changes if anything in it is added, removed or edited.
    pub(super) digest: u64,
}

#[derive(Default)]
pub(super) struct Examined {
    pub(super) removals: Vec<Removal>,
    /// The first skipped entries that the user has not excluded.
    pub(super) notes: Vec<(String, Note)>,
}

impl Examined {
    /// The removal of the item at `path`, if nothing in it is skipped.
    pub(super) fn complete_removal(mut self, path: &str) -> Option<Removal> {
        self.removals.pop().filter(|removal| removal.path == path)
    }
}

/// Examines a selected item. Fails if it has or contains an access list, which only an explicit command may delete.
pub(super) async fn examine(
    session: &Session,
    selection: &Selection,
    path: String,
    item: Item,
) -> Result<Examined, ClientError> {
    let mut examination = Examination { session, selection, examined: Examined::default() };
    examination.item(path, item).await?;
    Ok(examination.examined)
}

struct Examination<'a> {
    session: &'a Session,
    selection: &'a Selection,
    examined: Examined,
}

impl Examination<'_> {
    /// Returns whether the whole item can be removed.
    fn item(&mut self, path: String, item: Item) -> BoxFuture<'_, Result<bool, ClientError>> {
        Box::pin(async move {
            if let Some(note) = item.skip_reason() {
                if self.examined.notes.len() < FAILURES_MAX {
                    self.examined.notes.push((path, note));
                }
                return Ok(false);
            }
            let (first_child_index, mut hasher) =
                (self.examined.removals.len(), DefaultHasher::new());
            let (is_removable, kind, location) = match item {
                Item::Local { dir, directory, name, seen } => {
                    let stat = &seen.stat;
                    let is_removable = match stat.kind {
                        Kind::Directory => {
                            self.local(&path, dir, directory.join(&name), name.clone()).await?
                        }
                        _ => {
                            (stat.length, stat.mtime_ns, &stat.target).hash(&mut hasher);
                            true
                        }
                    };
                    (is_removable, stat.kind, Location::Local { directory, name })
                }
                Item::Remote { directory, found, source_has_symlinks } => {
                    let remote_path = join(&directory, &found.name)?;
                    if let Some(list) = AccessList::of(self.session, &found) {
                        return Err(list.not_deleted(&remote_path));
                    }
                    // Omit a directory's etag, which changes on key rotation.
                    (found.inode(), found.directory().is_none().then(|| found.etag()))
                        .hash(&mut hasher);
                    let is_removable =
                        self.remote(&path, &found, remote_path, source_has_symlinks).await?;
                    (is_removable, found.kind(), Location::Remote { directory, name: found.name })
                }
            };
            if is_removable {
                // Sum the children's digests, so that the listing order does not matter.
                let below = self.examined.removals.drain(first_child_index..);
                (&path, kind, below.fold(0u64, |sum, it| sum.wrapping_add(it.digest)))
                    .hash(&mut hasher);
                self.examined.removals.push(Removal {
                    path,
                    kind,
                    location,
                    digest: hasher.finish(),
                });
            }
            Ok(is_removable)
        })
    }

    /// Examines the entries of the local directory `name` in `parent`.
    async fn local(
        &mut self,
        path: &str,
        parent: Arc<LocalDir>,
        directory: PathBuf,
        name: OsString,
    ) -> Result<bool, ClientError> {
        if directory.iter().count() > PATH_DEPTH_MAX {
            return Err(ClientError::TooDeep { what: path.to_owned() });
        }
        let (dir, entries, mut is_removable) = blocking(move || {
            let dir = Arc::new(parent.enter(&name)?);
            let names = LocalNames::read(&dir)?;
            let mut entries = Vec::new();
            for local in names.storable().chain(names.twins.iter().cloned()) {
                if !is_reserved(&local.spelling) {
                    entries
                        .extend(dir.try_stat(&local.spelling)?.map(|seen| (local, Box::new(seen))));
                }
            }
            // Keep a directory with invalid names: those files were never uploaded, so they may be the only copy.
            Ok((dir, entries, names.invalid.is_empty()))
        })
        .await?;
        for (LocalName { name, spelling }, seen) in entries {
            let item = Item::Local {
                dir: Arc::clone(&dir),
                directory: directory.clone(),
                name: spelling,
                seen,
            };
            is_removable &= self.child(path, &name, item).await?;
        }
        Ok(is_removable)
    }

    /// Examines the entries of a remote item, if it is a directory.
    async fn remote(
        &mut self,
        path: &str,
        found: &Found,
        remote_path: RemotePath,
        source_has_symlinks: bool,
    ) -> Result<bool, ClientError> {
        let Some(directory) = found.directory() else { return Ok(true) };
        let mut listing = Listing::of(Arc::clone(directory), attrs_and_head(), false, PAGE);
        let mut is_removable = true;
        while let Some(page) = listing.next_page_restarting(&self.session.metadata).await? {
            for found in page {
                let (name, found) = (found.name.clone(), Box::new(found));
                let item =
                    Item::Remote { directory: remote_path.clone(), found, source_has_symlinks };
                is_removable &= self.child(path, &name, item).await?;
            }
        }
        Ok(is_removable)
    }

    async fn child(
        &mut self,
        above: &str,
        name: &FileName,
        item: Item,
    ) -> Result<bool, ClientError> {
        Ok(self.selection.includes(above, name.as_str())
            && self.item(below(above, name.as_str()), item).await?)
    }
}

impl Item {
    fn skip_reason(&self) -> Option<Note> {
        match self {
            Self::Local { dir, seen, .. } if dir.is_mount_point(seen) => Some(Note::MountPoint),
            Self::Local { seen, .. } => {
                matches!(seen.stat.kind, Kind::Fifo | Kind::Device).then_some(Note::SpecialFile)
            }
            Self::Remote { found, .. } if found.is_closed() => Some(Note::NotShared),
            Self::Remote { found, source_has_symlinks, .. } => {
                (found.kind() == Kind::Symlink && !source_has_symlinks).then_some(Note::NoSymlinks)
            }
        }
    }
}
