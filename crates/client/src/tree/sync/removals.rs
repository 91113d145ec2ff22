//! The last phase of a sync: removals. Nothing is removed until the whole source is stored in the target, because a removed
//! name may hold the target's only copy of a file that was moved.
//!
//! The replacement for a name of another kind is staged next to it under a temporary name, and renamed in this phase. If the sync
//! is interrupted, the next one treats the staged name like any other name that only the target has.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use coffer_crypto::random::random_bytes;
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use coffer_proto::QUERIES_PER_READ;
use futures_util::future::try_join_all;

use crate::metadata::inode::{Found, join, nothing};
use crate::metadata::verify::CheckPolicy;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::tree::sync::remover::Remover;
use crate::tree::sync::subtree::{Examined, Item, Location, Removal, examine};
use crate::tree::sync::{Pass, ROOT, difference, kind_conflict};
use crate::types::error::ClientError;
use crate::types::progress::{Difference, Step};
use crate::types::stat::Stat;

/// Maximum removals, and replacements, held in memory. Further removals are found by another walk.
pub(crate) const REMOVALS_MAX: usize = if cfg!(test) { 50 } else { 100_000 };

/// The removals that wait for the end of a walk.
pub(super) struct Removals {
    /// The prefix of this sync's staged names.
    prefix: String,
    extra: Vec<Removal>,
    has_overflowed: bool,
    /// Pending replacements by display path, each with its staged name.
    replaced: BTreeMap<String, (Removal, FileName)>,
    /// Counts to subtract from the report if the staged entries are discarded.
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
    /// Schedules the removal of an item that only the target has, except for skipped entries inside it. Returns whether
    /// anything was scheduled.
    pub(super) async fn remove_later(
        &mut self,
        path: String,
        item: Item,
    ) -> Result<bool, ClientError> {
        let removals = self.examine(path, item).await?.removals;
        let removes_any = !removals.is_empty();
        for removal in removals {
            if self.removals.extra.len() < REMOVALS_MAX {
                self.removals.extra.push(removal);
            } else if self.options.apply {
                self.removals.has_overflowed = true;
            } else {
                self.apply_now(deletion(&removal), async { Ok(()) }).await?;
            }
        }
        Ok(removes_any)
    }

    /// Schedules the replacement of an item of another kind, and returns the name under which the caller must store the new one.
    pub(super) async fn replace_later(
        &mut self,
        path: &str,
        item: Item,
        stat: &Stat,
    ) -> Result<FileName, ClientError> {
        if !self.options.delete {
            return Err(kind_conflict(stat));
        }
        let count = self.removals.replaced.len();
        if count >= REMOVALS_MAX {
            let what = format!(
                "more than {REMOVALS_MAX} entries changed type; sync each subdirectory separately"
            );
            return Err(ClientError::Invalid { what });
        }
        let full_removal = self.examine(path.to_owned(), item).await?.complete_removal(path);
        let removal = full_removal.ok_or_else(|| match stat.kind {
            Kind::Directory => ClientError::Exists {
                what: "a directory with this name and skipped entries".to_owned(),
            },
            _ => kind_conflict(stat),
        })?;
        let staged = format!("{}{count}.new", self.removals.prefix);
        let staged: FileName = staged.parse().expect("a short ASCII name is valid");
        self.removals.replaced.insert(path.to_owned(), (removal, staged.clone()));
        Ok(staged)
    }

    async fn examine(&mut self, path: String, item: Item) -> Result<Examined, ClientError> {
        let examined = examine(&self.session, &self.options.selection, path, item).await?;
        examined.notes.iter().for_each(|(path, note)| self.skip(path, *note));
        Ok(examined)
    }

    /// Looks up every entry scheduled for local removal again in `source`, and fails those that have reappeared. A
    /// second member confirms the answers; otherwise one member could delete local files by hiding them.
    pub(super) async fn confirm_local_removals(
        &mut self,
        source: &Session,
        root: &RemotePath,
    ) -> Result<(), ClientError> {
        let connection = source.connection();
        let is_needed = !(self.removals.extra.is_empty() && self.removals.replaced.is_empty());
        if !(is_needed && self.options.apply && self.join_without_failures().await?) {
            return Ok(());
        }
        let extra = self.removals.extra.iter().map(|it| (it.path.clone(), None));
        let replaced =
            self.removals.replaced.values().map(|(it, _)| (it.path.clone(), Some(it.kind)));
        let names: Vec<(String, Option<Kind>)> = extra.chain(replaced).collect();
        let guard = connection.members.cross_checks().then(|| connection.members.guard());
        let reappeared = async {
            let mut reappeared = Vec::new();
            for batch in names.chunks(QUERIES_PER_READ) {
                let lookups =
                    batch.iter().map(|(relative_path, _)| kind_at(source, root, relative_path));
                for ((relative_path, kind), current_kind) in
                    batch.iter().zip(try_join_all(lookups).await?)
                {
                    if current_kind
                        .is_some_and(|current_kind| kind.is_none_or(|kind| kind == current_kind))
                    {
                        reappeared.push(relative_path.clone());
                    }
                }
            }
            Ok::<_, ClientError>(reappeared)
        };
        let reappeared = reappeared.await;
        // Confirm before handling reappeared entries: a contradiction between members would be their real cause.
        if guard.is_some() {
            connection.confirm(CheckPolicy::Confirmation).await?;
        }
        for relative_path in reappeared? {
            let what = format!("{root}/{relative_path}");
            self.fail(relative_path, ClientError::Conflict { what });
        }
        Ok(())
    }

    /// Ends a walk: applies the scheduled removals if nothing has failed. Returns whether another walk is needed.
    pub(super) async fn remove_last(
        &mut self,
        remover: &Arc<Remover>,
        walked: Result<(), ClientError>,
    ) -> Result<bool, ClientError> {
        if walked.is_ok() && self.removals.extra.is_empty() && self.removals.replaced.is_empty() {
            return Ok(false);
        }
        let is_stored = match walked {
            Ok(()) => self.join_without_failures().await,
            Err(error) => Err(error),
        };
        if !matches!(is_stored, Ok(true)) {
            self.discard_staged(remover, is_stored.as_ref().err()).await;
            is_stored?;
            self.report_skipped_removals();
            return Ok(false);
        }
        let removals = std::mem::replace(&mut self.removals, Removals::new());
        for (path, (removal, staged)) in removals.replaced {
            let replaced =
                self.apply_now(deletion(&removal), remover.remove(&removal, Some(staged))).await;
            self.record(&path, replaced)?;
        }
        if self.report.failed > 0 && !removals.extra.is_empty() {
            self.report_skipped_removals();
            return Ok(false);
        }
        for removal in removals.extra {
            // A local removal temporarily changes its directory's mode, so local removals run one at a time.
            if matches!(removal.location, Location::Local { .. }) {
                let removed =
                    self.apply_now(deletion(&removal), remover.remove(&removal, None)).await;
                self.record(&removal.path, removed)?;
            } else {
                let (remover, deletion) = (Arc::clone(remover), deletion(&removal));
                let work = |permit| async move {
                    let _permit = permit;
                    remover.remove(&removal, None).await
                };
                self.apply_difference(deletion, work).await?;
                self.reap()?;
            }
        }
        if !removals.has_overflowed {
            return Ok(false);
        }
        self.options.compare_content = false;
        self.first_walk.get_or_insert_with(|| self.report.clone());
        self.join_without_failures().await
    }

    async fn discard_staged(&mut self, remover: &Remover, fatal: Option<&ClientError>) {
        self.tasks.shutdown().await;
        self.report.added -= take(&mut self.removals.staged_names);
        self.report.bytes -= take(&mut self.removals.staged_bytes);
        for (path, (Removal { location, .. }, staged)) in take(&mut self.removals.replaced) {
            let is_unreachable = matches!(location, Location::Remote { .. })
                && fatal.or(self.fatal.as_ref()).is_some_and(ClientError::is_temporary);
            if !self.options.apply || is_unreachable {
                continue;
            }
            match remover.discard(&location, staged).await {
                Ok(()) | Err(ClientError::NotFound { .. }) => {}
                Err(error) => self.fail(path, error),
            }
        }
    }

    fn report_skipped_removals(&mut self) {
        let what = "entries that exist only in the destination, or have a different type there, were kept because of \
            the errors above; fix those and sync again";
        self.fail(ROOT.to_owned(), ClientError::Invalid { what: what.to_owned() });
    }
}

/// The kind of the entry at `relative_path` under `root`, if there is one.
async fn kind_at(
    source: &Session,
    root: &RemotePath,
    relative_path: &str,
) -> Result<Option<Kind>, ClientError> {
    let path = relative_path.split('/').try_fold(root.clone(), |path, name| {
        join(&path, &name.parse().map_err(|why| ClientError::invalid_name(name, why))?)
    })?;
    match source.place(&path, nothing()).await {
        Ok(Place::Name(located)) => Ok(located.current().map(Found::kind)),
        Ok(_) => Ok(Some(Kind::Directory)),
        Err(ClientError::NotFound { .. } | ClientError::NotADirectory { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn deletion(removal: &Removal) -> Difference {
    difference(Step::Delete, &removal.path, removal.kind)
}
