//! Verifies a tree. Every member must confirm every listing. Every entry that this machine verified before must still
//! exist at the same or a newer version, or have been removed by a signed op; that check trusts no server.

mod vanished;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coffer_model::id::{NameTag, PrincipalId};
use coffer_model::name::RemotePath;
use coffer_model::object::{EntryKey, Kind};
use coffer_model::retention::DAY_MS;
use tokio::time::Instant;

use self::vanished::Vanished;
use crate::file::upload::blocking;
use crate::local::inventory::{Inventory, Observation, Record, Records};
use crate::metadata::inode::{Directory, Found, attrs_and_head, join};
use crate::metadata::verify::{CheckPolicy, Listing, Position};
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::stat::Departure;
use crate::util::boxed;

const PAGE: u32 = 500;
/// A longer listing continues from a new revision, because the other members retain the old one only briefly.
const LISTING_AGE_MAX: Duration = Duration::from_secs(15);

/// How an entry has changed since this machine verified it.
#[derive(Clone, Debug)]
pub enum EntryStatus {
    /// A user removed, moved or replaced the entry.
    Ended(Departure),
    /// Removed, and its history was purged at the signed request of this owner.
    Purged(Departure, PrincipalId),
    /// Removed, and its history was purged after the retention period.
    Expired(Departure),
    /// Removed by a user, but its history disappeared before the retention period ended and no purge request was found.
    PurgedEarly(Departure),
    /// The user has lost access, so the entry cannot be compared.
    Inaccessible,
    /// The entry is gone, and no signed op explains why.
    Missing,
    /// The entry has an older version, or different content under the same version number.
    RolledBack {
        /// The version that was verified.
        seen: u64,
        /// The version that the servers show.
        now: u64,
    },
    /// The listing of this directory failed verification.
    Invalid(ClientError),
}

impl EntryStatus {
    /// Whether the status proves that a server is faulty.
    pub const fn is_violation(&self) -> bool {
        matches!(self, Self::Missing | Self::RolledBack { .. } | Self::Invalid(_))
    }

    /// Whether the change could be neither explained nor proven to be a server fault.
    pub const fn is_unconfirmed(&self) -> bool {
        matches!(self, Self::PurgedEarly(_) | Self::Inaccessible)
    }
}

#[derive(Clone, Debug, Default)]
pub struct VerifyReport {
    /// The entries that were compared.
    pub entries: u64,
    /// The entries that this machine had not verified before.
    pub new: u64,
    /// The paths that have changed, in the order in which they were found.
    pub changes: Vec<(String, EntryStatus)>,
    /// The number of members compared: 1 in a single-member cluster, and 0 if the cluster does not sign its answers.
    pub members: usize,
    /// Whether every member confirmed every answer.
    pub is_confirmed_by_all: bool,
}

/// A directory to verify.
#[derive(Clone)]
struct Folder {
    directory: Arc<Directory>,
    path: RemotePath,
    /// The entries of its ancestors, as far as the user can see them.
    above: Vec<EntryKey>,
}

struct Verification {
    session: Session,
    inventory: Inventory,
    retention_ms: u64,
    report: VerifyReport,
    vanished: Vec<Vanished>,
}

impl Session {
    /// Verifies a path and everything below it, and updates the inventory. No content is read.
    #[boxed]
    pub async fn verify(&self, path: &RemotePath) -> Result<VerifyReport, ClientError> {
        let (connection, session) = (self.connection(), self.strict());
        let guard = connection.members.unanimous_guard();
        let inventory = Inventory::of(connection.members.timeline_dir());
        let retention_ms = self.status().await?.retention_ms;
        let (report, vanished) = Default::default();
        let mut run = Verification { session, inventory, retention_ms, report, vanished };
        self.metadata.invalidate_shares();
        let walked = Box::pin(run.path(path)).await;
        // Confirm even if the walk failed: a "not found" answer may be false too.
        let confirmed = connection.confirm(CheckPolicy::Confirmation).await;
        if let Some(error) = confirmed.clone().err().filter(ClientError::is_verification_failure) {
            return Err(error);
        }
        connection.members.take_alarm().map_or(walked, Err)?;
        let signs = connection.members.signs();
        let members = if signs { connection.members.descriptors.get().members.len() } else { 0 };
        let is_confirmed_by_all = signs && confirmed.is_ok() && guard.is_complete();
        self.save_watermarks().await?;
        Ok(VerifyReport { members, is_confirmed_by_all, ..run.report })
    }
}

impl Verification {
    async fn path(&mut self, path: &RemotePath) -> Result<(), ClientError> {
        let (mut starts, mut folders) = (vec![path.clone()], Vec::new());
        while let Some(start) = starts.pop() {
            match self.session.start(&start).await? {
                (Place::Home(root), depth) => {
                    folders.extend(self.descend(root, &start, depth).await?)
                }
                // The user cannot list the parent of an individually shared file.
                (Place::Name(_), _) => self.report.entries += 1,
                (Place::Top | Place::ShareAncestor(_), _) => {
                    for entry in self.session.list(&start, false).await? {
                        starts.push(join(&start, &entry.name)?);
                    }
                }
            }
            while let Some(folder) = folders.pop() {
                match self.compare(&folder, None).await {
                    Ok(below) => folders.extend(below),
                    Err(error @ ClientError::Tampered { .. }) => {
                        self.report
                            .changes
                            .push((folder.path.to_string(), EntryStatus::Invalid(error)));
                    }
                    // The directory was unshared or purged during the walk.
                    Err(ClientError::Denied { .. } | ClientError::NotFound { .. }) => {
                        self.report
                            .changes
                            .push((folder.path.to_string(), EntryStatus::Inaccessible));
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        self.explain().await
    }

    /// Compares each name on the way from `root` to `path`. Returns the directory at its end, if there is one.
    async fn descend(
        &mut self,
        root: Arc<Directory>,
        path: &RemotePath,
        depth: usize,
    ) -> Result<Option<Folder>, ClientError> {
        let start = path.prefixes().find(|it| it.home().is_some() && it.names().len() == depth);
        let mut folder = Folder {
            directory: root,
            path: start.unwrap_or_else(|| path.clone()),
            above: Vec::new(),
        };
        let names = &path.names()[depth..];
        for (number, name) in names.iter().enumerate() {
            let (tag, entries) = (folder.directory.secret.name_tag(name), self.report.entries);
            let known = self.report.changes.len() + self.vanished.len();
            let below = self.compare(&folder, Some(tag)).await?.pop();
            let is_last = number + 1 == names.len();
            let has_changed = self.report.changes.len() + self.vanished.len() > known;
            match below {
                Some(below) => folder = below,
                None if has_changed || is_last && self.report.entries > entries => return Ok(None),
                None => {
                    return self
                        .session
                        .directory(path)
                        .await
                        .and(Err(ClientError::not_found(path)));
                }
            }
        }
        Ok(Some(folder))
    }

    /// Compares a directory, or only one name in it, with the inventory. Returns its subdirectories.
    async fn compare(
        &mut self,
        folder: &Folder,
        only_tag: Option<NameTag>,
    ) -> Result<Vec<Folder>, ClientError> {
        let (inventory, inode) = (self.inventory.clone(), folder.directory.inode);
        let stored_records = blocking(move || inventory.read(inode)).await?;
        let connection = self.session.connection();
        let (revision, time_ms) = (connection.seen.revision(), connection.transport.local_ms());
        let seen = Observation { revision, time_ms, retention_ms: self.retention_ms };
        let (mut updated_records, mut subfolders, mut listed) =
            (stored_records.clone(), Vec::new(), BTreeSet::new());
        let mut listing = Listing::of(Arc::clone(&folder.directory), attrs_and_head(), false, PAGE);
        let mut started = Instant::now();
        loop {
            let metadata = &self.session.metadata;
            let page = match only_tag {
                Some(tag) => metadata
                    .look_up_tags(&folder.directory, &[tag])
                    .await?
                    .into_iter()
                    .flatten()
                    .collect(),
                None => listing.next_page_restarting(metadata).await?.unwrap_or_default(),
            };
            for found in page.iter().filter(|found| found.is_live()) {
                if stored_records
                    .get(&found.key.tag)
                    .is_none_or(|known| known.inode == found.inode())
                {
                    listed.insert(found.key.tag);
                }
                subfolders
                    .extend(self.compare_entry(folder, found, seen, &mut updated_records).await?);
            }
            if only_tag.is_some() || listing.ended {
                break;
            }
            if let Some(last) = page.last().filter(|_| started.elapsed() > LISTING_AGE_MAX) {
                listing.resume(Position::default(), Some(last.key.tag));
                started = Instant::now();
            }
        }
        let is_gone = |tag: &NameTag| {
            !listed.contains(tag) && only_tag.is_none_or(|only_tag| only_tag == *tag)
        };
        for (tag, record) in stored_records.iter().filter(|(tag, _)| is_gone(tag)) {
            // A replacement is recorded only once the loss of its predecessor is explained.
            let replacement =
                updated_records.insert(*tag, record.clone()).filter(|it| it.inode != record.inode);
            self.vanished.push(Vanished::new(folder.clone(), *tag, record.clone(), replacement));
        }
        if updated_records != stored_records {
            let inventory = self.inventory.clone();
            blocking(move || inventory.write(inode, &updated_records)).await?;
        }
        self.explain_if_many().await?;
        Ok(subfolders)
    }

    async fn compare_entry(
        &mut self,
        folder: &Folder,
        found: &Found,
        seen: Observation,
        records: &mut Records,
    ) -> Result<Option<Folder>, ClientError> {
        let (path, inode) = (join(&folder.path, &found.name)?, found.inode());
        let version = found.head.as_ref().map(|head| (head.leaf.version, head.hash));
        let known = records.get(&found.key.tag).filter(|known| known.inode == inode);
        self.report.entries += 1;
        self.report.new += u64::from(known.is_none());
        let entry_status = match (known.and_then(|known| known.version), version) {
            (Some((seen, hash)), Some((now, current)))
                if now < seen || now == seen && hash != current =>
            {
                self.report.changes.push((path.to_string(), EntryStatus::RolledBack { seen, now }));
                return Ok(None);
            }
            (Some(_), None) => Some(EntryStatus::Inaccessible),
            _ if found.is_closed() && found.kind() == Kind::Directory => {
                let inventory = self.inventory.clone();
                blocking(move || inventory.forget_tree(inode))
                    .await?
                    .then_some(EntryStatus::Inaccessible)
            }
            _ => None,
        };
        self.report
            .changes
            .extend(entry_status.map(|entry_status| (path.to_string(), entry_status)));
        // Refresh an unchanged record daily, so that a later log search can start at a recent position.
        let is_current = |known: &Record| {
            (known.leaf, known.version) == (found.hash, version)
                && known.seen.time_ms.abs_diff(seen.time_ms) < DAY_MS
        };
        if !known.is_some_and(is_current) {
            let name = folder.directory.seal_name_with_oldest_key(
                &self.session.connection().cluster,
                inode,
                &found.name,
            );
            let record =
                Record { inode, kind: found.kind(), leaf: found.hash, version, name, seen };
            records.insert(found.key.tag, record);
        }
        let above = || [&folder.above[..], &[found.key]].concat();
        Ok(found.directory().map(|it| Folder { directory: Arc::clone(it), path, above: above() }))
    }
}
