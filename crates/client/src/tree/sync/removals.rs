//! The last phase of a sync: removals. Nothing is removed until the whole source is stored in the target, because a removed
//! name may hold the target's only copy of a file that was moved.
//!
//! The replacement for a name of another kind is staged next to it under a temporary name, and renamed in this phase. If the sync
//! is interrupted, the next one treats the staged name like any other name that only the target has.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::mem::take;
use std::path::PathBuf;
use std::sync::Arc;

use coffer_crypto::random::random_bytes;
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use coffer_proto::QUERIES_PER_READ;
use futures_util::future::try_join_all;

use crate::file::upload::blocking;
use crate::local::trash::LocalTrash;
use crate::metadata::inode::{Found, nothing};
use crate::metadata::verify::Need;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::tree::sync::{Pass, ROOT};
use crate::types::error::ClientError;
use crate::types::options::Guards;
use crate::types::progress::{Difference, Step};

/// Removals, and replacements, that are held in memory. Further removals are found by another walk.
pub(crate) const REMOVALS_MAX: usize = if cfg!(test) { 50 } else { 100_000 };

/// A name in the target.
pub(super) enum Location {
    Remote {
        directory: RemotePath,
        name: FileName,
    },
    /// `directory` is relative to the root of the sync. A preview has no trash.
    Local {
        trash: Option<Arc<LocalTrash>>,
        directory: PathBuf,
        name: OsString,
    },
}

/// The removals that wait for the end of a walk.
pub(super) struct Removals {
    /// Starts every staged name of this sync.
    prefix: String,
    extra: Vec<(Difference, Location)>,
    has_overflowed: bool,
    /// By displayed path, with the staged name.
    replaced: BTreeMap<String, (Kind, Location, FileName)>,
    /// The part of the report that is void if the staged names are discarded.
    staged_names: u64,
    staged_bytes: u64,
}

impl Removals {
    pub(super) fn new() -> Self {
        Self {
            prefix: format!(".coffer-{}-", hex::encode(random_bytes::<4>())),
            extra: Vec::new(),
            has_overflowed: false,
            replaced: BTreeMap::new(),
            staged_names: 0,
            staged_bytes: 0,
        }
    }

    /// Schedules a replacement, and returns the name under which the caller must store it.
    pub(super) fn stage(
        &mut self,
        path: &str,
        kind: Kind,
        location: Location,
    ) -> Result<FileName, ClientError> {
        if self.replaced.len() >= REMOVALS_MAX {
            let what = format!(
                "more than {REMOVALS_MAX} entries changed type; sync each subdirectory separately"
            );
            return Err(ClientError::Invalid { what });
        }
        let staged = format!("{}{}.new", self.prefix, self.replaced.len());
        let staged: FileName = staged.parse().expect("a short ASCII name is valid");
        self.replaced.insert(path.to_owned(), (kind, location, staged.clone()));
        Ok(staged)
    }

    /// Whether this sync has staged the name.
    pub(super) fn is_staged(&self, name: &str) -> bool {
        name.starts_with(&self.prefix)
    }

    /// Counts an addition if it is at or below a staged name.
    pub(super) fn count(&mut self, Difference { path, bytes, .. }: &Difference) {
        let mut ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        if ends.any(|end| self.replaced.contains_key(&path[..end])) {
            self.staged_names += 1;
            self.staged_bytes += bytes;
        }
    }
}

impl Pass {
    /// Schedules the removal of a name that only the target has.
    pub(super) fn remove_later(&mut self, path: String, kind: Kind, location: Location) {
        let difference = deletion(path, kind);
        if self.removals.extra.len() < REMOVALS_MAX {
            self.removals.extra.push((difference, location));
        } else if self.options.apply {
            self.removals.has_overflowed = true;
        } else {
            self.progress.differs(&difference);
            self.count((difference, Ok(())));
        }
    }

    /// Looks up again in `source` every name that is to be removed locally, and has a second member confirm that it is absent
    /// or of another kind. Otherwise one member could delete local files by hiding them.
    pub(super) async fn confirm_local_removals(
        &mut self,
        source: &Session,
        root: &RemotePath,
    ) -> Result<(), ClientError> {
        let connection = source.connection();
        let is_needed = !(self.removals.extra.is_empty() && self.removals.replaced.is_empty());
        if !(is_needed
            && self.options.apply
            && connection.members.cross_checks()
            && self.all_is_well().await?)
        {
            return Ok(());
        }
        let extra = self.removals.extra.iter().map(|(it, _)| (it.path.clone(), None));
        let replaced = self.removals.replaced.iter().map(|(path, it)| (path.clone(), Some(it.0)));
        let names: Vec<(String, Option<Kind>)> = extra.chain(replaced).collect();
        let _guard = connection.members.guard();
        let mut found = Ok(());
        for some in names.chunks(QUERIES_PER_READ) {
            let lookups =
                some.iter().map(|(below, kind)| expect_absent(source, root, below, *kind));
            found = try_join_all(lookups).await.map(drop);
            if found.is_err() {
                break;
            }
        }
        // A contradiction explains an entry that has appeared, so it is reported first.
        connection.confirm(Need::Confirmation).await.and(found)
    }

    /// Ends a walk: applies the scheduled removals if nothing has failed. Returns whether another walk is needed.
    pub(super) async fn remove_last(
        &mut self,
        walked: Result<(), ClientError>,
    ) -> Result<bool, ClientError> {
        if walked.is_ok() && self.removals.extra.is_empty() && self.removals.replaced.is_empty() {
            return Ok(false);
        }
        let is_stored = match walked {
            Ok(()) => self.all_is_well().await,
            Err(error) => Err(error),
        };
        if !matches!(is_stored, Ok(true)) {
            self.discard_staged(is_stored.as_ref().err()).await;
            is_stored?;
            self.keep_extra();
            return Ok(false);
        }
        let removals = std::mem::replace(&mut self.removals, Removals::new());
        for (path, (kind, location, staged)) in removals.replaced {
            let work = location.remove(self.session.clone(), Some(staged));
            self.settle_now(deletion(path, kind), work).await?;
        }
        if self.report.failed > 0 && !removals.extra.is_empty() {
            self.keep_extra();
            return Ok(false);
        }
        for (difference, location) in removals.extra {
            // A local removal changes and restores its directory's mode, so those must not overlap.
            let is_local = matches!(location, Location::Local { .. });
            let work = location.remove(self.session.clone(), None);
            if is_local {
                self.settle_now(difference, work).await?;
            } else {
                self.settle(difference, work).await?;
            }
        }
        if !removals.has_overflowed {
            return Ok(false);
        }
        self.options.compare_content = false;
        self.first_walk.get_or_insert_with(|| self.report.clone());
        self.all_is_well().await
    }

    async fn discard_staged(&mut self, fatal: Option<&ClientError>) {
        self.tasks.shutdown().await;
        self.report.added -= take(&mut self.removals.staged_names);
        self.report.bytes -= take(&mut self.removals.staged_bytes);
        for (path, (_, location, staged)) in take(&mut self.removals.replaced) {
            let is_unreachable = matches!(location, Location::Remote { .. })
                && fatal.or(self.fatal.as_ref()).is_some_and(ClientError::is_temporary);
            if !self.options.apply || is_unreachable {
                continue;
            }
            match location.discard(&self.session, staged).await {
                Ok(()) | Err(ClientError::NotFound { .. }) => {}
                Err(error) => self.fail(path, error),
            }
        }
    }

    fn keep_extra(&mut self) {
        let what = "entries that exist only in the destination, or have a different type there, were kept because part \
            of the source could not be copied; fix those errors and sync again";
        self.fail(ROOT.to_owned(), ClientError::Invalid { what: what.to_owned() });
    }
}

impl Location {
    /// Moves the name to the trash, and renames `staged` to it.
    async fn remove(self, session: Session, staged: Option<FileName>) -> Result<(), ClientError> {
        match self {
            Self::Remote { directory, name } => {
                let path = join(&directory, &name)?;
                let staged = staged.map(|staged| join(&directory, &staged)).transpose()?;
                session.remove(&path, true).await?;
                let Some(staged) = staged else { return Ok(()) };
                let is_free = Guards { source: None, target: Some(String::new()) };
                let renamed = session.rename_if(&staged, &path, &is_free).await;
                if renamed.is_err() {
                    session.undelete(&path).await?;
                }
                renamed.map(|_| ())
            }
            Self::Local { trash, directory, name } => {
                let trash = trash.ok_or(ClientError::Stopped)?;
                let remove = move || {
                    trash.root().edit_below(&directory, |dir| {
                        trash.take(dir, &directory.to_string_lossy(), &name)?;
                        staged.map_or(Ok(()), |it| dir.rename(OsStr::new(it.as_str()), &name))
                    })
                };
                blocking(remove).await
            }
        }
    }

    /// Removes the staged replacement, and keeps the name as it is.
    async fn discard(self, session: &Session, staged: FileName) -> Result<(), ClientError> {
        match self {
            Self::Remote { directory, .. } => {
                session.remove(&join(&directory, &staged)?, true).await
            }
            Self::Local { trash, directory, .. } => {
                let trash = trash.ok_or(ClientError::Stopped)?;
                let staged = OsString::from(staged.as_str());
                blocking(move || trash.root().edit_below(&directory, |dir| dir.remove(&staged)))
                    .await
            }
        }
    }
}

/// Fails if the path `below` the root exists; with a `kind`, only if it has that kind.
async fn expect_absent(
    source: &Session,
    root: &RemotePath,
    below: &str,
    kind: Option<Kind>,
) -> Result<(), ClientError> {
    let path = below.split('/').try_fold(root.clone(), |path, name| {
        join(&path, &name.parse().map_err(|why| ClientError::invalid_name(name, why))?)
    })?;
    let now = match source.place(&path, nothing()).await {
        Ok(Place::Name(located)) => located.current().map(Found::kind),
        Ok(_) => Some(Kind::Directory),
        Err(ClientError::NotFound { .. } | ClientError::NotADirectory { .. }) => None,
        Err(error) => return Err(error),
    };
    match now {
        Some(now) if kind.is_none_or(|kind| kind == now) => {
            Err(ClientError::Conflict { what: path.to_string() })
        }
        _ => Ok(()),
    }
}

pub(super) fn join(directory: &RemotePath, name: &FileName) -> Result<RemotePath, ClientError> {
    directory.join(name.clone()).map_err(|why| ClientError::invalid_name(name.as_str(), why))
}

fn deletion(path: String, kind: Kind) -> Difference {
    Difference { step: Step::Delete, path, kind, bytes: 0, is_newer: false }
}
