//! Scans a directory for an upload, pairing each local entry with its remote counterpart.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::mem::take;
use std::path::PathBuf;
use std::sync::Arc;
use std::vec;

use coffer_model::name::FileName;
use coffer_model::object::Kind;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::file::upload::blocking;
use crate::local::dir::LocalDir;
use crate::local::disk::DiskProfile;
use crate::local::pairing::{LocalName, LocalNames, NAMES_MAX, Pairing, Partner, too_many_names};
use crate::metadata::inode::{Directory, Found, nothing};
use crate::metadata::verify::Listing;
use crate::session::Session;
use crate::tree::put::NAMES_PER_LOOKUP;
use crate::types::error::ClientError;
use crate::types::filter::Selection;
use crate::types::stat::Stat;

/// Local entries per page.
const PAGE_NAMES: usize = 1024;
/// Lookups in flight for one page.
const LOOKUPS_MAX: usize = 4;
/// Remote entries per listing page.
const LIST_PAGE: u32 = 500;

pub(in crate::tree) struct UploadScan {
    dir: Arc<LocalDir>,
    pub(in crate::tree) disk: DiskProfile,
    remote: Option<Arc<Directory>>,
    selection: Selection,
    names: vec::IntoIter<LocalName>,
    /// The remote names that differ in case from their local ones.
    other_case: BTreeMap<FileName, FileName>,
    unusable: Vec<(String, ClientError)>,
    /// The selected remote names without a local counterpart, sorted.
    pub(in crate::tree) extra: Vec<FileName>,
    /// The selected remote names that collide with another on the local file system.
    pub(in crate::tree) collisions: Vec<FileName>,
    /// The number of remote entries, selected or not.
    pub(in crate::tree) remote_count: usize,
}

/// A selected local entry.
pub(in crate::tree) struct Local {
    pub(in crate::tree) path: PathBuf,
    pub(in crate::tree) name: FileName,
    pub(in crate::tree) stat: Stat,
    pub(in crate::tree) disk: DiskProfile,
    /// Whether the entry is a directory to descend into.
    pub(in crate::tree) is_entered: bool,
}

pub(in crate::tree) struct Page {
    /// The local entries sorted by name, each with the remote entry or tombstone of the same name.
    pub(in crate::tree) entries: Vec<(Local, Option<Found>)>,
    /// Selected local paths that cannot be uploaded, each with the reason.
    pub(in crate::tree) unusable: Vec<(String, ClientError)>,
}

impl UploadScan {
    /// Reads the names of the directory at `path`, whose path relative to `root` is `above`. Without `remote`, no name
    /// has a remote entry. Extra remote names are collected only if `finds_extra` is set.
    pub(in crate::tree) async fn begin(
        session: &Session,
        (root, path, above): (Arc<LocalDir>, PathBuf, &str),
        remote: Option<Arc<Directory>>,
        selection: Selection,
        finds_extra: bool,
    ) -> Result<Self, ClientError> {
        let (dir, disk, local) = blocking(move || {
            let dir = Arc::new(root.reopen(&path)?);
            Ok((Arc::clone(&dir), dir.disk(), LocalNames::read(&dir)?))
        })
        .await?;
        let takes = |name: &str| selection.includes(above, name);
        let mut pairing = Pairing::new(local);
        let (mut pairs, mut remote_count) = (Vec::new(), 0);
        // List the remote directory only if needed: otherwise a lookup of each local name finds all pairs.
        if let Some(remote) = remote.clone().filter(|_| finds_extra || disk.folds_case) {
            let mut listing = Listing::of(remote, nothing(), false, LIST_PAGE);
            while let Some(page) = listing.next_page_restarting(&session.metadata).await? {
                remote_count += page.len();
                if remote_count > NAMES_MAX {
                    return Err(too_many_names());
                }
                for Found { name, .. } in page.into_iter().filter(|it| takes(it.name.as_str())) {
                    pairs.extend(pairing.pair(&name, name.clone()));
                }
            }
            pairs.extend(pairing.finish());
        }
        let (mut other_case, mut extra, mut collisions) = (BTreeMap::new(), Vec::new(), Vec::new());
        for (name, partner) in pairs {
            match partner {
                Partner::Local(local) if local.name != name => {
                    _ = other_case.insert(local.name, name)
                }
                Partner::Local(_) => {}
                _ if !finds_extra => {}
                Partner::Collision if pairing.local.find(&name).is_some() => collisions.push(name),
                Partner::Absent | Partner::Collision => extra.push(name),
            }
        }
        extra.sort();

        let local = pairing.local;
        let display_path = |name: &OsStr| dir.path().join(name).display().to_string();
        let invalid = local.invalid.iter().filter(|(text, _)| takes(text)).map(|(text, why)| {
            (display_path(text.as_ref()), ClientError::invalid_name(text, why.clone()))
        });
        let twins = local.twins.iter().filter(|twin| takes(twin.name.as_str())).map(|twin| {
            let what =
                format!("{} (the same name in a different Unicode normalisation)", twin.name);
            (display_path(&twin.spelling), ClientError::Exists { what })
        });
        let unusable = invalid.chain(twins).collect();
        let names: Vec<_> = local.storable().filter(|local| takes(local.name.as_str())).collect();
        let names = names.into_iter();
        Ok(Self {
            dir,
            disk,
            remote,
            selection,
            names,
            other_case,
            unusable,
            extra,
            collisions,
            remote_count,
        })
    }

    pub(in crate::tree) fn has_ended(&self) -> bool {
        self.names.len() == 0 && self.unusable.is_empty()
    }

    pub(in crate::tree) async fn next_page(
        &mut self,
        session: &Session,
    ) -> Result<Page, ClientError> {
        let names: Vec<_> = self.names.by_ref().take(PAGE_NAMES).collect();
        let (dir, selection) = (Arc::clone(&self.dir), self.selection.clone());
        let mut unusable = take(&mut self.unusable);
        let (locals, unusable) = blocking(move || {
            let mut locals = Vec::with_capacity(names.len());
            for LocalName { name, spelling } in names {
                let path = dir.path().join(&spelling);
                match dir.seen(&spelling) {
                    Ok(seen) => {
                        let is_entered = seen.stat.kind == Kind::Directory
                            && selection.enters(seen.device, dir.device());
                        let disk =
                            if is_entered { dir.disk_of(&spelling, &seen) } else { dir.disk() };
                        locals.push(Local { path, name, stat: seen.stat, disk, is_entered });
                    }
                    Err(error) => unusable.push((path.display().to_string(), error)),
                }
            }
            Ok((locals, unusable))
        })
        .await?;
        let remote_name =
            |local: &Local| self.other_case.get(&local.name).unwrap_or(&local.name).clone();
        let batches: Vec<Vec<_>> = locals
            .chunks(NAMES_PER_LOOKUP)
            .map(|batch| batch.iter().map(remote_name).collect())
            .collect();
        let look_up = |names: Vec<_>| {
            let (session, remote) = (session.clone(), self.remote.clone());
            async move {
                match remote {
                    Some(remote) => session.metadata.look_up_all(&remote, &names).await,
                    None => Ok(vec![None; names.len()]),
                }
            }
        };
        let found: Vec<_> =
            stream::iter(batches).map(look_up).buffered(LOOKUPS_MAX).try_concat().await?;
        Ok(Page { entries: locals.into_iter().zip(found).collect(), unusable })
    }
}
