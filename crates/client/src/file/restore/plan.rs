//! Plans how an item is restored and who can then read it, without changing anything.
//!
//! A restore to the item's previous folder has no explicit destination, so it must not add readers. Missing parents are
//! restricted if their originals were, and a different folder with the same name is rejected if it adds a reader.

use coffer_model::name::RemotePath;
use coffer_model::object::{HeadLeaf, Kind};

use super::Item;
use crate::metadata::verify::Checked;
use crate::namespace::effects::{Audience, Effects, is_restricted};
use crate::namespace::names::{check_etag, check_parent_access};
use crate::namespace::placement::{Destination, Site, guard_of};
use crate::session::Session;
use crate::types::error::ClientError;

const WIDENS_ACCESS: ClientError = ClientError::InvalidArgument {
    field: "to",
    rule: "is required, because more users could read the item at this path than in its own folder; restore that folder, or \
           choose another one as the destination",
};

pub(super) struct Plan {
    /// A session based at the deepest existing directory of the destination.
    pub(super) session: Session,
    /// The directories to create, outermost first, and whether each is restricted.
    pub(super) parents: Vec<(RemotePath, bool)>,
    /// The version to restore; none for a directory.
    pub(super) wanted: Option<Checked<HeadLeaf>>,
    pub(super) method: Method,
    pub(super) effects: Effects,
    /// The etag that a copy requires at the destination.
    pub(super) guard: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    /// The item is already at the path, and reverts to the earlier version.
    Revert,
    /// The item is relinked from the trash.
    Link,
    /// The item stays where it is, and one version is copied.
    Copy { restricts: bool },
}

impl Session {
    pub(super) async fn plan_restore(
        &self,
        item: &Item,
        path: &RemotePath,
        to: &RemotePath,
        if_etag: Option<&str>,
    ) -> Result<Plan, ClientError> {
        // A version that cannot be read fails before anything is changed.
        let wanted = match item.version {
            Some(version) => Some(self.version_leaf(item, version).await?),
            None => None,
        };
        let destination = self.destination(to).await?;
        if destination.is_root {
            return Err(ClientError::IsADirectory { what: to.to_string() });
        }
        let current = destination.current.as_ref();
        check_etag(if_etag, current, to)?;
        let mut plan = Plan {
            session: destination.session.clone(),
            parents: Vec::new(),
            wanted,
            method: Method::Revert,
            effects: Effects::default(),
            guard: guard_of(current),
        };
        if current.is_some_and(|found| found.inode() == item.found.inode()) {
            // Fail if the user lacks the item's keys; the revert would otherwise silently do nothing.
            item.found.secret.keys()?;
            return Ok(plan);
        }
        let is_in_place = path.split().map(|it| it.0) == to.split().map(|it| it.0);
        let (site, is_own_folder) =
            self.plan_parents(item, &destination, is_in_place, &mut plan).await?;
        let source = match item.parent.is_inaccessible() {
            true => None,
            false => Some(self.metadata.current(&item.parent, &item.found).await?),
        };
        let found = source.as_ref().map_or(&item.found, |source| &source.found);
        let is_directory = found.kind() == Kind::Directory;
        let may_widen = !is_in_place || is_own_folder && !is_directory;

        if let Some(source) = source.as_ref().filter(|source| source.live_in.is_none()) {
            let widens = self.widens(found, &site.audience);
            if widens && !may_widen {
                return Err(WIDENS_ACCESS);
            }
            // Do not relink if that would briefly expose a later version to new readers. Copy instead.
            let version =
                |head: &Option<Checked<HeadLeaf>>| head.as_ref().map(|it| it.leaf.version);
            if !widens || version(&plan.wanted) == version(&found.head) {
                check_parent_access(&destination.directory, to)?;
                self.check_writable(&destination.directory.vault, to)?;
                plan.method = Method::Link;
                plan.effects.access =
                    self.link_effects(source, to, &site.audience, current).await?;
                plan.effects.removed.extend(current.map(|_| to.clone()));
                return Ok(plan);
            }
        }

        if is_directory {
            let what = format!(
                "{to} was moved together with its contents; copy it from its new location, or restore the \
                 parent directory with --at"
            );
            return Err(ClientError::Invalid { what });
        }
        item.found.secret.keys()?;
        if current.is_some_and(|found| found.kind() == Kind::Directory) {
            return Err(ClientError::IsADirectory { what: to.to_string() });
        }
        self.check_writable(destination.vault(), to)?;
        let (site, restricts) = match current {
            Some(existing) => (self.site(&existing.vault), false),
            None => site.of_new(is_restricted(found.inode(), &found.vault)),
        };
        let gained = site.audience.difference(&self.audience(&found.vault));
        if !gained.is_empty() && !may_widen {
            return Err(WIDENS_ACCESS);
        }
        // The version may have had fewer readers than the file has today.
        let gained = gained.with(&site.audience.difference(&self.audience(&item.found.vault)));
        plan.method = Method::Copy { restricts };
        plan.effects.access.extend(self.effect(to, &Audience::default(), &gained).await?);
        plan.effects.restricted.extend(restricts.then(|| to.clone()));
        Ok(plan)
    }

    /// Adds the missing parents to the plan. Returns the access context of the destination, and whether that is the
    /// item's original folder or one recreated with the same restrictions.
    async fn plan_parents(
        &self,
        item: &Item,
        destination: &Destination,
        is_in_place: bool,
        plan: &mut Plan,
    ) -> Result<(Site, bool), ClientError> {
        // Find the original folders of the missing paths, from the item upwards.
        let mut original = is_in_place.then_some(item.parent.inode);
        let mut were_restricted = Vec::new();
        for path in destination.missing.iter().rev() {
            let periods = match original {
                Some(_) => match self.periods_with_trash(path).await {
                    Err(ClientError::NotFound { .. } | ClientError::Denied { .. }) => Vec::new(),
                    periods => periods?,
                },
                None => Vec::new(),
            };
            let period = periods.iter().find(|it| Some(it.found.inode()) == original);
            were_restricted
                .push(period.is_some_and(|it| is_restricted(it.found.inode(), &it.found.vault)));
            original = period.map(|it| it.parent.inode);
        }
        let mut is_own_folder = original == Some(destination.directory.inode);
        let mut site = self.site(&destination.directory.vault);
        for (path, was_restricted) in
            destination.missing.iter().zip(were_restricted.into_iter().rev())
        {
            let restricts;
            (site, restricts) = site.of_new(was_restricted);
            is_own_folder &= restricts == was_restricted;
            plan.parents.push((path.clone(), restricts));
            plan.effects.restricted.extend(restricts.then(|| path.clone()));
        }
        Ok((site, is_own_folder))
    }
}
