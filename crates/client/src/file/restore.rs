//! Restores one item from a path's history: a previous version, or a removed or replaced item. Whatever occupies the
//! path moves to the trash in the same op.

mod plan;

use std::sync::Arc;

use coffer_model::name::RemotePath;
use coffer_model::object::{HeadLeaf, Kind};
use coffer_model::op::{Base, Change, HeadChange, Op};

use self::plan::{Method, Plan};
use crate::file::reader::Content;
use crate::history::past::{Moment, history_since};
use crate::history::versions::{Period, VersionSelector};
use crate::metadata::commit::PlannedOp;
use crate::metadata::inode::{Directory, Found, attrs_and_head};
use crate::metadata::verify::Checked;
use crate::namespace::effects::{AccessEffect, Effects};
use crate::namespace::names::{self, check_etag, head_guard, new_directory_attributes};
use crate::namespace::relink::Target;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::options::PutOptions;
use crate::types::progress::NoProgress;
use crate::types::stat::{DepartureKind, Stat};
use crate::util::boxed;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The item's attributes after the restore.
    pub stat: Stat,
    /// The users who lost or regained access.
    pub access: Vec<AccessEffect>,
    /// The new items that are restricted because their originals are.
    pub restricted: Vec<RemotePath>,
    /// The existing item that the restore moved to the trash, if any.
    pub removed: Vec<RemotePath>,
}

struct Item {
    /// The directory that contained the item.
    parent: Arc<Directory>,
    /// The item's directory entry at the time.
    found: Found,
    /// The inode's own version number. `None` selects the latest.
    version: Option<u64>,
    /// How errors refer to the item.
    label: String,
}

impl Session {
    /// Like [`Self::restore`], but only if the destination has the etag `if_etag`. An empty etag requires that it does
    /// not exist.
    #[boxed]
    pub async fn restore_if(
        &self,
        path: &RemotePath,
        which: VersionSelector,
        to: &RemotePath,
        if_etag: Option<&str>,
    ) -> Result<Restored, ClientError> {
        let item = Box::pin(self.without_base().item(path, which)).await?;
        let plan = Box::pin(self.plan_restore(&item, path, to, if_etag)).await?;
        let Plan { mut session, parents, wanted, method, effects, guard } = plan;
        for (parent, restricts) in parents {
            let attributes = new_directory_attributes();
            session = Box::pin(session.enter_new_directory(&parent, attributes, restricts)).await?;
        }
        match (method, &wanted) {
            (Method::Copy { restricts }, Some(head)) => {
                let if_etag = if_etag.or(guard.as_deref());
                Box::pin(session.restore_by_copy(&item.found, head, to, if_etag, restricts))
                    .await?;
            }
            _ => Box::pin(session.restore_by_link(&item, wanted, method, to, if_etag)).await?,
        }
        self.save_watermarks_if_due().await?;
        let Effects { access, restricted, removed, .. } = effects;
        Ok(Restored { stat: session.stat(to).await?, access, restricted, removed })
    }

    /// The effects that [`Self::restore_if`] would have. Nothing is changed.
    #[boxed]
    pub async fn preview_restore(
        &self,
        path: &RemotePath,
        which: VersionSelector,
        to: &RemotePath,
        if_etag: Option<&str>,
    ) -> Result<Effects, ClientError> {
        if which == VersionSelector::Last && path == to && !self.keeps_history().await? {
            return Ok(Effects::default());
        }
        let item = Box::pin(self.without_base().item(path, which)).await?;
        let plan = Box::pin(self.plan_restore(&item, path, to, if_etag)).await?;
        Ok(plan.effects)
    }

    /// Restores an item from the history of `path` to `to`. An existing item at `to` moves to the trash.
    #[boxed]
    pub async fn restore(
        &self,
        path: &RemotePath,
        which: VersionSelector,
        to: &RemotePath,
    ) -> Result<Stat, ClientError> {
        self.restore_if(path, which, to, None).await.map(|restored| restored.stat)
    }

    /// Restores the item last removed from a path, even if its directory has since been removed or replaced.
    #[boxed]
    pub async fn undelete(&self, path: &RemotePath) -> Result<Vec<AccessEffect>, ClientError> {
        if !self.keeps_history().await? {
            return names::undelete(self, path).await.map(|()| Vec::new());
        }
        // An empty etag means "must not exist", so an item created concurrently is not replaced.
        self.restore_if(path, VersionSelector::Last, path, Some(""))
            .await
            .map(|restored| restored.access)
    }

    /// False if the cluster runs, or is still upgrading from, a release without history.
    async fn keeps_history(&self) -> Result<bool, ClientError> {
        match history_since(self).await {
            Err(ClientError::ReleaseMismatch) => Ok(false),
            since => Ok(since? > 0),
        }
    }

    async fn item(&self, path: &RemotePath, which: VersionSelector) -> Result<Item, ClientError> {
        let label = match which {
            VersionSelector::Version(number) => format!("version {number} of {path}"),
            VersionSelector::Last | VersionSelector::Revision(_) => path.to_string(),
        };
        Ok(match which {
            VersionSelector::Last => {
                let period = self.periods_with_trash(path).await?.into_iter().next();
                let period = period.ok_or_else(|| ClientError::not_found(path))?;
                if period.gone.is_none() {
                    return Err(ClientError::Exists { what: path.to_string() });
                }
                // A moved file may have gained versions at its new path.
                let version = self.version_at_departure(path, &period).await?;
                Item { parent: period.parent, found: period.found, version, label }
            }
            VersionSelector::Version(number) => {
                let (period, inode_version) = self.version_at(path, number).await?;
                let version = (period.found.kind() != Kind::Directory).then_some(inode_version);
                Item { parent: period.parent, found: period.found, version, label }
            }
            VersionSelector::Revision(revision) => {
                // A trash row is identified by its current path and the revision of its removal.
                let is_row = |period: &Period| {
                    period.to == Some(revision)
                        && period.gone.is_some_and(|gone| {
                            matches!(gone.how, DepartureKind::Removed | DepartureKind::Replaced)
                        })
                };
                let row = match self.periods_with_trash(path).await {
                    Err(ClientError::NotFound { .. }) => None,
                    periods => periods?.into_iter().rfind(is_row),
                };
                if let Some(period) = row {
                    let version = self.version_at_departure(path, &period).await?;
                    return Ok(Item { parent: period.parent, found: period.found, version, label });
                }
                let past_item = match revision < history_since(self).await? {
                    true => Err(ClientError::not_found(path)),
                    false => self.found_at(path, revision).await,
                };
                match past_item {
                    Ok((parent, found)) => {
                        let version = found.head.as_ref().map(|head| head.leaf.version);
                        Item { parent, found, version, label }
                    }
                    // Versions are listed with the revision that wrote them, which may precede the file's arrival at
                    // this path.
                    Err(ClientError::NotFound { .. }) => {
                        let (period, version) = self.version_written_at(path, revision).await?;
                        Item { parent: period.parent, found: period.found, version, label }
                    }
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// The version that a file had when it left the path; `None` for a directory. Fails if that version was purged.
    async fn version_at_departure(
        &self,
        path: &RemotePath,
        period: &Period,
    ) -> Result<Option<u64>, ClientError> {
        let version = self.last_version(period).await?;
        if version.is_none() && period.found.file_keys().is_some() {
            return Err(ClientError::Purged);
        }
        // A file that still exists elsewhere may have had just that version purged.
        let has_moved =
            version.is_some() && period.gone.is_some_and(|gone| gone.how == DepartureKind::Moved);
        if let Some(departure_revision) = period.to.filter(|_| has_moved)
            && let Err(error) = self.found_at(path, departure_revision).await
            && (matches!(error, ClientError::Purged)
                || error.is_verification_failure()
                || error.is_temporary())
        {
            return Err(error);
        }
        Ok(version)
    }

    /// The item at a path as of a revision, and its parent directory.
    async fn found_at(
        &self,
        path: &RemotePath,
        revision: u64,
    ) -> Result<(Arc<Directory>, Found), ClientError> {
        let past = self.as_of(Moment::Revision(revision)).await?;
        let located = past.locate(path, attrs_and_head()).await?;
        Ok((Arc::clone(&located.parent), located.live(path)?))
    }

    /// Links the item at `to` if needed, then makes the wanted version current.
    async fn restore_by_link(
        &self,
        item: &Item,
        wanted: Option<Checked<HeadLeaf>>,
        method: Method,
        to: &RemotePath,
        mut if_etag: Option<&str>,
    ) -> Result<(), ClientError> {
        let (mut attempts, mut is_linked) = (self.attempts(to.to_string()), false);
        loop {
            let located = self.locate_to_link(to, attrs_and_head()).await?;
            check_etag(if_etag, located.current(), to)?;
            let rejection = match located
                .current()
                .filter(|found| found.inode() == item.found.inode())
            {
                Some(found) => {
                    let differing_heads = wanted
                        .as_ref()
                        .zip(found.head.as_ref())
                        .filter(|(past, latest)| past.leaf.version != latest.leaf.version);
                    let Some((past, latest)) = differing_heads else { return Ok(()) };
                    match self
                        .metadata
                        .changes()?
                        .apply(restore_version_op(found, past, latest))
                        .await?
                    {
                        Ok(_) => return Ok(()),
                        Err(rejection) => rejection,
                    }
                }
                // Another user removed the item after it was relinked.
                None if is_linked => return Ok(()),
                None => {
                    let source = self.metadata.current(&item.parent, &item.found).await?;
                    if method != Method::Link || source.live_in.is_some() {
                        return Err(ClientError::Conflict { what: to.to_string() });
                    }
                    names::check_parent_access(&located.parent, to)?;
                    let guards =
                        if_etag.and(located.current()).and_then(head_guard).into_iter().collect();
                    match self
                        .link_displacing(&source, Target { path: to, located: &located }, guards)
                        .await?
                    {
                        Ok(()) => {
                            let version = |head: &Option<Checked<HeadLeaf>>| {
                                head.as_ref().map(|head| head.leaf.version)
                            };
                            if wanted.is_none() || version(&wanted) == version(&source.found.head) {
                                return Ok(());
                            }
                            (is_linked, if_etag) = (true, None);
                            continue;
                        }
                        Err(rejection) => rejection,
                    }
                }
            };
            self.retry(&mut attempts, rejection, to).await?;
        }
    }

    /// Restores one version by copying it. The original file stays where it is.
    async fn restore_by_copy(
        &self,
        found: &Found,
        head: &Checked<HeadLeaf>,
        to: &RemotePath,
        if_etag: Option<&str>,
        restricts: bool,
    ) -> Result<(), ClientError> {
        let content = Content::open(self, found, head, &to.to_string())?;
        let options = PutOptions {
            class: Some(content.head.class),
            mtime_ns: Some(content.mtime_ns),
            if_etag: if_etag.map(str::to_owned),
            ..PutOptions::standard()
        };
        if restricts {
            self.copy_content_restricted(found, content, to, &options, &NoProgress).await
        } else {
            self.copy_content(found, content, to, &options, &NoProgress).await
        }
    }

    /// The head leaf of a version, even if the file was removed. Version 0 is the current one.
    async fn version_leaf(
        &self,
        item: &Item,
        version: u64,
    ) -> Result<Checked<HeadLeaf>, ClientError> {
        let head = self.metadata.head_of(item.found.inode(), &item.found.vault, version, 0).await?;
        head.map(|(head, _)| head).ok_or_else(|| ClientError::not_found(&item.label))
    }
}

/// Builds the op that makes a previous version the file's new head, without re-encryption.
pub(crate) fn restore_version_op(
    file: &Found,
    past: &Checked<HeadLeaf>,
    latest: &Checked<HeadLeaf>,
) -> PlannedOp {
    let restored = past.leaf.version;
    let leaf = HeadLeaf { version: latest.leaf.version + 1, restored, ..past.leaf.clone() };
    let head = HeadChange {
        change: Change { key: file.inode(), expected: Some(latest.hash), leaf },
        base: Base::Version(restored),
        receipts_until: None,
    };
    PlannedOp::within(&file.vault, Op::Commit { head, attrs: None }, vec![past.payload.to_vec()])
}
