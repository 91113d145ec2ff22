//! Scans a directory for a download, pairing each remote entry with its local counterpart.

use std::ffi::OsString;
use std::sync::Arc;

use coffer_model::name::FileName;
use coffer_model::object::Kind;

use crate::file::input::Source;
use crate::file::upload::blocking;
use crate::local::dir::{LocalDir, LocalStat};
use crate::local::disk::DiskProfile;
use crate::local::pairing::{LocalName, LocalNames, Pairing, Partner};
use crate::metadata::inode::{Directory, Found};
use crate::metadata::verify::Listing;
use crate::namespace::resolve::want_small_file;
use crate::session::Session;
use crate::tree::compare::{Comparison, Verdict};
use crate::tree::get::PAGE;
use crate::types::error::ClientError;
use crate::types::filter::{Selection, is_reserved};
use crate::types::stat::Stat;

pub(in crate::tree) struct DownloadScan {
    listing: Listing,
    /// The local directory; `None` in a preview if it does not exist.
    dir: Option<Arc<LocalDir>>,
    pairing: Pairing<Found>,
    /// The selection, and the directory's path below the top of the tree.
    selection: Option<(Selection, String)>,
}

/// A selected remote entry, with its local target or the reason why it has none.
pub(in crate::tree) struct Incoming {
    pub(in crate::tree) found: Found,
    pub(in crate::tree) placed: Result<LocalTarget, ClientError>,
}

/// The local name of a remote entry, and the local entry that currently has it.
pub(in crate::tree) struct LocalTarget {
    pub(in crate::tree) spelling: OsString,
    pub(in crate::tree) seen: Option<LocalStat>,
    /// Whether the local and remote names differ in case.
    pub(in crate::tree) has_other_case: bool,
    pub(in crate::tree) disk: DiskProfile,
}

impl DownloadScan {
    pub(in crate::tree) async fn begin(
        remote: Arc<Directory>,
        dir: Option<Arc<LocalDir>>,
        selection: Option<(Selection, String)>,
    ) -> Result<Self, ClientError> {
        let names = match dir.clone() {
            Some(dir) => blocking(move || LocalNames::read(&dir)).await?,
            None => LocalNames::default(),
        };
        let listing = Listing::of(remote, want_small_file(), false, PAGE);
        Ok(Self { listing, dir, pairing: Pairing::new(names), selection })
    }

    /// Returns the next entries, sorted by name, or `None` at the end.
    pub(in crate::tree) async fn next_page(
        &mut self,
        session: &Session,
    ) -> Result<Option<Vec<Incoming>>, ClientError> {
        let mut pairs = Vec::new();
        match self.listing.next_page_restarting(&session.metadata).await? {
            Some(mut page) => {
                page.sort_by(|left, right| left.name.cmp(&right.name));
                for found in page {
                    let name = found.name.clone();
                    match self.includes(&name) {
                        true => pairs.extend(self.pairing.pair(&name, found)),
                        false => self.pairing.skip(&name),
                    }
                }
            }
            None => {
                pairs = self.pairing.finish();
                if pairs.is_empty() {
                    return Ok(None);
                }
            }
        }
        for (_, partner) in &mut pairs {
            // An excluded local entry must not be replaced under another spelling.
            if matches!(partner, Partner::Local(local) if !self.includes(&local.name)) {
                *partner = Partner::Collision;
            }
        }
        let dir = self.dir.clone();
        let selection = self.selection.as_ref().map_or(Selection::all(), |it| it.0.clone());
        let place = move |(found, partner): (Found, Partner)| {
            let placed = place(dir.as_deref(), &selection, &found.name, partner).transpose()?;
            Some(Incoming { found, placed })
        };
        blocking(move || Ok(Some(pairs.into_iter().filter_map(place).collect()))).await
    }

    /// Call after the last page. Returns the selected local names without a remote counterpart, and the count of all
    /// local names.
    pub(in crate::tree) fn unpaired(&self) -> (Vec<LocalName>, usize) {
        let local = &self.pairing.local;
        let names = || local.storable().chain(local.twins.iter().cloned());
        let unpaired = names().filter(|it| self.pairing.is_unpaired(it) && self.includes(&it.name));
        let count = names().filter(|it| !is_reserved(&it.spelling)).count();
        (unpaired.collect(), count + local.invalid.len())
    }

    /// Call after the last page. Returns additional local spellings of remote names, which are left unchanged.
    pub(in crate::tree) fn twins(&self) -> impl Iterator<Item = &LocalName> {
        let twins = self.pairing.local.twins.iter();
        twins.filter(|twin| !self.pairing.is_unpaired(twin) && self.includes(&twin.name))
    }

    fn includes(&self, name: &FileName) -> bool {
        self.selection
            .as_ref()
            .is_none_or(|(it, relative_dir)| it.includes(relative_dir, name.as_str()))
    }
}

/// Finds the local target of a remote entry. Returns `None` for an unselected mount point. Performs blocking I/O.
fn place(
    dir: Option<&LocalDir>,
    selection: &Selection,
    name: &FileName,
    partner: Partner,
) -> Result<Option<LocalTarget>, ClientError> {
    let disk = dir.map_or(DiskProfile::POSIX, LocalDir::disk);
    let absent =
        LocalTarget { spelling: name.as_str().into(), seen: None, has_other_case: false, disk };
    let (dir, local) = match (dir, partner) {
        (_, Partner::Collision) => {
            let what = format!("a name that differs from {name} only in case");
            return Err(ClientError::Exists { what });
        }
        (Some(dir), Partner::Local(local)) => (dir, local),
        _ => return Ok(Some(absent)),
    };
    let Some(seen) = dir.try_stat(&local.spelling)? else { return Ok(Some(absent)) };
    if seen.stat.kind == Kind::Directory && !selection.enters(seen.device, dir.device()) {
        return Ok(None);
    }
    let (disk, has_other_case) = (dir.disk_of(&local.spelling, &seen), local.name != *name);
    Ok(Some(LocalTarget { spelling: local.spelling, seen: Some(seen), has_other_case, disk }))
}

impl LocalTarget {
    /// Compares the local entry in `dir` with the remote one.
    pub(in crate::tree) async fn compare(
        &self,
        session: &Session,
        dir: Option<&Arc<LocalDir>>,
        remote: (&Stat, &Found),
        checksum: bool,
    ) -> Result<Verdict, ClientError> {
        let (Some(seen), Some(dir)) = (&self.seen, dir) else { return Ok(Verdict::Missing) };
        let open = async {
            let (dir, name) = (Arc::clone(dir), self.spelling.clone());
            blocking(move || Source::file(dir.open_file(&name)?, &dir.path().join(&name))).await
        };
        let comparison = Comparison::for_download(self.disk);
        comparison.compare(session, (&seen.stat, open), remote, checksum).await
    }
}
