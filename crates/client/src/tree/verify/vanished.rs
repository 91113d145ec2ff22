//! Explains why entries of the inventory are gone: first from the history of their names, then from the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use coffer_model::id::{InodeId, NameTag};
use coffer_model::object::{Kind, LeafHash};
use coffer_model::retention::PurgeTarget;
use coffer_model::session::CLOCK_SKEW_MS_MAX;
use coffer_proto::{NAMES_PER_ENDINGS, QUERIES_PER_READ};
use futures_util::future::try_join_all;

use super::{EntryStatus, Folder, Verification};
use crate::file::upload::blocking;
use crate::local::inventory::Record;
use crate::metadata::inode::join;
use crate::metadata::verify::SignedPurge;
use crate::types::error::ClientError;
use crate::types::stat::{Departure, DepartureKind};

/// Maximum key rotations to follow. Each rewrites an entry without removing it, and needs another log search.
const ROTATIONS_MAX: usize = 256;

/// An entry of the inventory that the servers do not list.
pub(super) struct Vanished {
    folder: Folder,
    tag: NameTag,
    record: Record,
    /// The entry that currently has its name.
    replacement: Option<Record>,
    /// The entry's last known leaf hash, and the log sequence from which to search for its successor.
    leaf: (LeafHash, u64),
    /// Whether the entry is still in the retained history.
    is_retained: bool,
    status: Option<EntryStatus>,
}

impl Vanished {
    pub(super) fn new(
        folder: Folder,
        tag: NameTag,
        record: Record,
        replacement: Option<Record>,
    ) -> Self {
        let leaf = (record.leaf, record.seen.revision);
        Self { folder, tag, record, replacement, leaf, is_retained: false, status: None }
    }

    /// Whether a purge of `target` covers this entry. Guests cannot see above a share, so an unknown target is assumed
    /// to.
    fn is_covered_by(&self, target: &PurgeTarget) -> bool {
        let own_name = (self.folder.directory.inode, self.tag);
        let above = self.folder.above.iter().map(|key| (key.directory, key.tag));
        let mut names = [own_name].into_iter().chain(above);
        let top_directory = self.folder.above.first().map_or(own_name.0, |key| key.directory);
        match names.find(|(directory, _)| *directory == target.directory) {
            Some((_, tag)) => target.tag.is_none_or(|purged| purged == tag),
            None => top_directory != self.folder.directory.vault.home(),
        }
    }
}

impl Verification {
    pub(super) async fn explain_if_many(&mut self) -> Result<(), ClientError> {
        if self.vanished.len() >= NAMES_PER_ENDINGS { self.explain().await } else { Ok(()) }
    }

    /// Determines the status of every vanished entry, and deletes the legitimately removed ones from the inventory.
    pub(super) async fn explain(&mut self) -> Result<(), ClientError> {
        let mut vanished = std::mem::take(&mut self.vanished);
        for batch in vanished.chunks_mut(QUERIES_PER_READ) {
            try_join_all(batch.iter_mut().map(|item| self.search_history(item))).await?;
        }
        let mut unexplained: Vec<&mut Vanished> =
            vanished.iter_mut().filter(|it| it.status.is_none()).collect();
        for batch in unexplained.chunks_mut(NAMES_PER_ENDINGS) {
            self.search_log(batch).await?;
        }
        let mut explained = BTreeMap::<InodeId, Vec<_>>::new();
        for Vanished { folder, tag, record, replacement, status, .. } in vanished {
            let (cluster, status) =
                (self.session.connection().cluster, status.unwrap_or(EntryStatus::Missing));
            let name = folder.directory.open_sealed_name(
                &cluster,
                record.inode,
                &tag,
                (record.name.0, &record.name.1),
            );
            let path = name.and_then(|name| join(&folder.path, &name));
            let path = path.map_or_else(
                |_| format!("{}/(inode {})", folder.path, record.inode),
                |it| it.to_string(),
            );
            if !status.is_violation() {
                let is_moved = matches!(
                    status,
                    EntryStatus::Ended(Departure { how: DepartureKind::Moved, .. })
                );
                let tree = (record.kind == Kind::Directory && !is_moved).then_some(record.inode);
                explained.entry(folder.directory.inode).or_default().push((tag, replacement, tree));
            }
            self.report.changes.push((path, status));
        }
        let inventory = self.inventory.clone();
        blocking(move || {
            for (directory, names) in explained {
                let mut records = inventory.read(directory)?;
                for (tag, replacement, tree) in names {
                    records.remove(&tag);
                    records.extend(replacement.map(|record| (tag, record)));
                    tree.map(|tree| inventory.forget_tree(tree)).transpose()?;
                }
                inventory.write(directory, &records)?;
            }
            Ok(())
        })
        .await
    }

    async fn search_history(&self, item: &mut Vanished) -> Result<(), ClientError> {
        let history = self
            .session
            .metadata
            .name_history(&item.folder.directory, item.tag, item.leaf.1)
            .await?;
        // The last entry of a name survives a purge, so also check that the inode is not purged.
        item.is_retained = history.iter().any(|held| held.found.inode() == item.record.inode)
            && !self.session.metadata.is_purged(item.record.inode).await?;
        let matching_entry = history.into_iter().find(|held| held.found.hash == item.record.leaf);
        // Leave replacements to the log search: for old entries, the history reports them without a signed op.
        let departure = matching_entry
            .and_then(|held| held.ended)
            .filter(|(_, departure)| departure.how != DepartureKind::Replaced);
        item.status = departure
            .filter(|_| item.is_retained)
            .map(|(_, departure)| EntryStatus::Ended(departure));
        Ok(())
    }

    async fn search_log(&self, items: &mut [&mut Vanished]) -> Result<(), ClientError> {
        let mut unexplained: Vec<&mut Vanished> =
            items.iter_mut().map(|item| &mut **item).collect();
        for _ in 0..ROTATIONS_MAX {
            let Some(from) = unexplained.iter().map(|item| item.leaf.1).min() else { break };
            let entry =
                |it: &&mut Vanished| (it.leaf.0, (Arc::clone(&it.folder.directory), it.tag));
            let entries = unexplained.iter().map(entry).collect();
            let found = self.session.metadata.endings(&entries, from).await?;
            unexplained.retain_mut(|item| match found.replaced.get(&item.leaf.0) {
                Some((next, departure))
                    if departure.how == DepartureKind::Replaced
                        && next.leaf.inode == item.record.inode =>
                {
                    item.leaf = (next.hash, next.sequence);
                    true
                }
                Some((_, departure)) => {
                    item.status = Some(self.status_of_removed(item, *departure, &found.purges));
                    false
                }
                None => false,
            });
        }
        Ok(())
    }

    fn status_of_removed(
        &self,
        item: &Vanished,
        departure: Departure,
        purges: &[SignedPurge],
    ) -> EntryStatus {
        // A moved item's history is at its new location.
        if item.is_retained || departure.how == DepartureKind::Moved {
            return EntryStatus::Ended(departure);
        }
        let connection = self.session.connection();
        let owner = item.folder.directory.vault.owner();
        let is_group = owner.is_some_and(|owner| connection.verifier.founder(owner).is_some());
        let request = purges.iter().find(|SignedPurge { target, parts, author, at }| {
            // A replaced file is a version of its successor.
            let is_version =
                departure.how == DepartureKind::Replaced && item.record.kind != Kind::Directory;
            (parts.trash || parts.versions && is_version)
                && item.is_covered_by(target)
                && *at >= departure.at
                && (is_group || Some(*author) == owner)
        });
        let age_ms = (connection.transport.local_ms() + CLOCK_SKEW_MS_MAX)
            .saturating_sub(departure.at.unix_ms());
        match request {
            Some(request) => EntryStatus::Purged(departure, request.author),
            None if age_ms >= item.record.seen.retention_ms => EntryStatus::Expired(departure),
            None => EntryStatus::PurgedEarly(departure),
        }
    }
}
