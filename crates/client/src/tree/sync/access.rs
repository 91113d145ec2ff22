//! Keeps a local rename from changing who has access. A one-way sync sees a rename as an upload and a removal, and the
//! uploaded copy has no access list. So all additions are blocked while an item with an access list is missing locally,
//! and a file that has left a restricted folder is not uploaded elsewhere.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use coffer_model::access::Member;
use coffer_model::id::InodeId;
use coffer_model::name::{FileName, PATH_DEPTH_MAX, RemotePath};
use coffer_model::object::Kind;

use crate::file::upload::blocking;
use crate::local::dir::{LocalDir, LocalStat};
use crate::local::disk::DiskProfile;
use crate::local::finder::{Finder, Reach};
use crate::local::pairing::LocalNames;
use crate::metadata::inode::{Directory, Found, attrs_and_head};
use crate::metadata::verify::{Listing, Vault};
use crate::namespace::effects::is_restricted;
use crate::session::Session;
use crate::tree::get::PAGE;
use crate::tree::scan::Local;
use crate::types::error::ClientError;
use crate::types::filter::{Selection, below};
use crate::types::options::SyncOptions;
use crate::types::stat::Stat;

/// Maximum tracked files that have left restricted folders. Beyond this, their folder counts as missing.
const DEPARTED_MAX: usize = 1_000_000;

/// Whether an item's own access list restricts access or shares it with guests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AccessList {
    Restricts,
    Shares,
}

impl AccessList {
    pub(super) fn of(session: &Session, found: &Found) -> Option<Self> {
        let record = found.vault.shared().filter(|_| found.entry.is_vault_root())?;
        let now = session.connection().clock.now();
        let is_guest =
            |member: &Member| member.is_active(now) && member.principal != record.leaf.owner;
        match is_restricted(found.inode(), &found.vault) {
            true => Some(Self::Restricts),
            false => record.members.iter().any(is_guest).then_some(Self::Shares),
        }
    }

    pub(super) fn not_deleted(self, remote_path: &RemotePath) -> ClientError {
        self.missing("not deleted", &remote_path.to_string())
    }

    fn missing(self, outcome: &str, remote_path: &str) -> ClientError {
        let state = if self == Self::Restricts { "restricted" } else { "shared" };
        let what = format!(
            "{outcome}: {remote_path} is {state} and missing from the source. If you renamed or moved it, do the same with \
             `coffer mv`; otherwise delete it with `coffer rm -r`. Excluding it disables this check, and a renamed \
             copy is then uploaded without its access list"
        );
        ClientError::Invalid { what }
    }
}

/// The remote items with an access list that are missing from the source.
#[derive(Default)]
pub(super) struct AccessSurvey {
    /// Set if an item with an access list is missing locally. Every addition then fails with this error.
    missing: Option<ClientError>,
    /// Files that have left a restricted folder: (length, mtime) to (folder, remote path).
    departed: BTreeMap<(u64, i64), (InodeId, String)>,
}

impl AccessSurvey {
    /// Compares the items with an access list below the top directory `remote` with the local tree.
    pub(super) async fn of(
        session: &Session,
        (remote, remote_path): (&Directory, &RemotePath),
        root: &Arc<LocalDir>,
        options: &SyncOptions,
    ) -> Result<Self, ClientError> {
        let shares = match session.metadata.shares_below(remote.inode).await {
            Err(ClientError::ReleaseMismatch) => Vec::new(),
            shares => shares?,
        };
        let (mut survey, selection) = (Self::default(), &options.selection);
        for share in shares {
            let Some((_, found)) = share.entry.filter(|(_, found)| !found.is_closed()) else {
                continue;
            };
            let depth =
                share.inodes.iter().rev().take_while(|inode| **inode != remote.inode).count();
            let names = share.path.names();
            let mut names = names[names.len().saturating_sub(depth)..].iter().map(FileName::as_str);
            let select =
                |above: String, name| selection.includes(&above, name).then(|| below(&above, name));
            let Some(path) = names.try_fold(String::new(), select) else { continue };
            // Without `delete`, the remote shared item stays for its guests, and an unshared copy discloses nothing.
            let list = AccessList::of(session, &found);
            let Some(list) = list.filter(|list| options.delete || *list == AccessList::Restricts)
            else {
                continue;
            };
            let is_missing =
                !missing_locally(root, selection, vec![(path.clone(), found.kind(), ())])
                    .await?
                    .is_empty();
            if !is_missing && list == AccessList::Restricts {
                survey
                    .find_departed(session, (&found, &path), (root, remote_path), selection)
                    .await?;
            }
            if is_missing || survey.departed.len() > DEPARTED_MAX {
                survey.missing.get_or_insert_with(|| {
                    list.missing("not uploaded", &format!("{remote_path}/{path}"))
                });
            }
        }
        Ok(survey)
    }

    async fn find_departed(
        &mut self,
        session: &Session,
        (folder, path): (&Found, &str),
        (root, remote_path): (&Arc<LocalDir>, &RemotePath),
        selection: &Selection,
    ) -> Result<(), ClientError> {
        let mut pending_dirs =
            Vec::from_iter(folder.directory().map(|it| (Arc::clone(it), path.to_owned())));
        while let Some((directory, relative_dir)) =
            pending_dirs.pop().filter(|_| self.departed.len() <= DEPARTED_MAX)
        {
            let (mut listing, mut files) =
                (Listing::of(directory, attrs_and_head(), false, PAGE), Vec::new());
            while let Some(page) = listing.next_page_restarting(&session.metadata).await? {
                for found in page {
                    // A nested restricted folder is surveyed separately.
                    let is_separate = found.is_closed()
                        || found.kind() == Kind::Directory
                            && AccessList::of(session, &found) == Some(AccessList::Restricts);
                    if is_separate || !selection.includes(&relative_dir, found.name.as_str()) {
                        continue;
                    }
                    let path = below(&relative_dir, found.name.as_str());
                    let Stat { kind, length, mtime_ns, .. } = session.metadata.describe(&found)?;
                    match found.directory() {
                        Some(directory) => pending_dirs.push((Arc::clone(directory), path)),
                        None if kind == Kind::File && length > 0 => {
                            files.push((path, kind, (length, mtime_ns)))
                        }
                        None => {}
                    }
                }
            }
            for (path, _, key) in missing_locally(root, selection, files).await? {
                self.departed.insert(key, (folder.inode(), format!("{remote_path}/{path}")));
            }
        }
        Ok(())
    }

    /// Fails if uploading this entry, with everything below it, into `vault` may be the result of a rename.
    pub(super) async fn check(
        self: &Arc<Self>,
        (root, selection): (&Arc<LocalDir>, &Selection),
        (local, path): (&Local, &str),
        vault: &Vault,
        is_addition: bool,
    ) -> Result<(), ClientError> {
        if let Some(error) = self.missing.clone().filter(|_| is_addition) {
            return Err(error);
        }
        if self.departed.is_empty() {
            return Ok(());
        }
        let search = Search {
            survey: Arc::clone(self),
            selection: selection.clone(),
            destination_vaults: vault.effective_chain().map(Vault::inode).collect(),
        };
        if !local.is_entered {
            return search.file(&local.stat, local.disk);
        }
        let (root, local, path) = (Arc::clone(root), local.path.clone(), path.to_owned());
        blocking(move || search.directory(&root, &local, &path)).await
    }
}

/// A search of new local files for those that have left a restricted folder.
struct Search {
    survey: Arc<AccessSurvey>,
    selection: Selection,
    /// The items whose access lists apply at the destination.
    destination_vaults: Vec<InodeId>,
}

impl Search {
    fn file(&self, stat: &Stat, disk: DiskProfile) -> Result<(), ClientError> {
        let near = |offset_ns: i64| (stat.length, stat.mtime_ns.saturating_add(offset_ns));
        let mut candidates =
            self.survey.departed.range(near(-disk.time_unit_ns)..=near(disk.time_unit_ns));
        let origin = candidates.find(|((_, mtime_ns), (folder, _))| {
            stat.kind == Kind::File
                && disk.is_same_time(stat.mtime_ns, *mtime_ns)
                && !self.destination_vaults.contains(folder)
        });
        origin.map_or(Ok(()), |(_, (_, remote_path))| {
            Err(AccessList::Restricts.missing("not uploaded", remote_path))
        })
    }

    /// Searches a local directory. Unreadable entries are ignored: they cannot be uploaded, and the walk reports them.
    /// Performs blocking I/O.
    fn directory(&self, root: &LocalDir, local: &Path, path: &str) -> Result<(), ClientError> {
        let read = root.reopen(local).and_then(|dir| Ok((LocalNames::read(&dir)?, dir)));
        let (Ok((names, dir)), ..=PATH_DEPTH_MAX) = (read, path.split('/').count()) else {
            return Ok(());
        };
        for name in names.storable().filter(|it| self.selection.includes(path, it.name.as_str())) {
            let spelling: &OsStr = &name.spelling;
            let Ok(LocalStat { stat, device, .. }) = dir.seen(spelling) else { continue };
            self.file(&stat, dir.disk())?;
            if stat.kind == Kind::Directory && self.selection.enters(device, dir.device()) {
                self.directory(root, &local.join(spelling), &below(path, name.name.as_str()))?;
            }
        }
        Ok(())
    }
}

/// Returns the paths at which the local tree has no entry of the given kind. Paths in unreadable or unselected
/// directories do not count as missing.
async fn missing_locally<T: Send + 'static>(
    root: &Arc<LocalDir>,
    selection: &Selection,
    mut paths: Vec<(String, Kind, T)>,
) -> Result<Vec<(String, Kind, T)>, ClientError> {
    let (mut finder, device, selection) =
        (Finder::new(Arc::clone(root)), root.device(), selection.clone());
    blocking(move || {
        let lacks = |reach: Reach, kind| {
            let is_selected = reach.last.stat.kind != Kind::Directory
                || selection.enters(reach.last.device, device);
            is_selected && reach.kind() != Some(kind)
        };
        paths.retain(|(path, kind, _)| finder.follow(path).is_ok_and(|reach| lacks(reach, *kind)));
        Ok(paths)
    })
    .await
}
