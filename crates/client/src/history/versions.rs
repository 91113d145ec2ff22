//! The version history of a path. At any revision, a path refers to at most one inode. These periods are resolved one
//! component at a time, because each ancestor may have been a different directory earlier.

use std::collections::BTreeSet;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{InodeId, WriteId};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use coffer_model::time::LogTime;

use crate::metadata::inode::{Directory, Found, Located, open_version_info};
use crate::metadata::verify::NamePeriod;
use crate::metadata::verify::{PERIODS_MAX, VERSIONS_PAGE};
use crate::namespace::names::Page;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::stat::{Departure, DepartureKind, VersionInfo};
use crate::util::boxed;

/// Type tag of a page token, so that tokens of other listings are rejected.
const VERSIONS_TOKEN: u8 = 3;

/// Selects an item from a path's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionSelector {
    /// The most recent item.
    Last,
    Version(u64),
    Revision(u64),
}

/// A range of revisions during which a path referred to one inode.
#[derive(Clone)]
pub(crate) struct Period {
    /// The parent directory at the time.
    pub(crate) parent: Arc<Directory>,
    /// The entry at the time.
    pub(crate) found: Found,
    /// The sequences of the ops that began and ended the period. `to` is `None` while it lasts.
    from: u64,
    pub(crate) to: Option<u64>,
    /// When the period began, in log time (unverified).
    since: LogTime,
    pub(crate) gone: Option<Departure>,
    /// Whether all ancestors are still on the path. Only then do the period's versions have numbers.
    is_numbered: bool,
}

impl Period {
    /// The single period of a directly shared file. The user may not see other items that had its name.
    fn of_shared(located: Located, path: &RemotePath) -> Result<Self, ClientError> {
        let parent = Arc::clone(&located.parent);
        let (from, to, since, gone) = (0, None, LogTime::ZERO, None);
        let found = located.live(path)?;
        Ok(Self { parent, found, from, to, since, gone, is_numbered: true })
    }
}

/// Whether a path's history includes items trashed before their directory got its current name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Path,
    WithTrash,
}

/// An ancestor directory of a path, and the period during which it was one.
struct Ancestor {
    directory: Arc<Directory>,
    from: u64,
    to: Option<u64>,
    since: LogTime,
    gone: Option<Departure>,
    is_numbered: bool,
}

impl Session {
    /// The periods during which the path referred to an inode, newest first.
    pub(crate) async fn periods(&self, path: &RemotePath) -> Result<Vec<Period>, ClientError> {
        self.periods_of(path, Scope::Path).await
    }

    /// Like [`Self::periods`], plus items removed from the directory before it got its name, which the trash lists
    /// under this path.
    pub(crate) async fn periods_with_trash(
        &self,
        path: &RemotePath,
    ) -> Result<Vec<Period>, ClientError> {
        self.periods_of(path, Scope::WithTrash).await
    }

    async fn periods_of(
        &self,
        path: &RemotePath,
        scope: Scope,
    ) -> Result<Vec<Period>, ClientError> {
        let is_a_directory = || ClientError::IsADirectory { what: path.to_string() };
        let (root, depth) = match self.start(path).await? {
            (Place::Home(root), depth) => (root, depth),
            (Place::Name(located), _) => return Ok(vec![Period::of_shared(*located, path)?]),
            (Place::Top, _) => return Err(ClientError::not_found(path)),
            (Place::ShareAncestor(_), _) => return Err(is_a_directory()),
        };
        let (file_name, ancestor_names) =
            path.names()[depth..].split_last().ok_or_else(is_a_directory)?;
        let (from, to, since, gone) = (0, None, LogTime::ZERO, None);
        let mut ancestors =
            vec![Ancestor { directory: root, from, to, since, gone, is_numbered: true }];
        for name in ancestor_names {
            let periods = self.child_periods(&ancestors, name, scope).await?;
            let directories = periods.into_iter().filter_map(|period| {
                let directory = period.found.directory().cloned()?;
                let Period { from, to, since, gone, is_numbered, .. } = period;
                let is_numbered = is_numbered && to.is_none();
                Some(Ancestor { directory, from, to, since, gone, is_numbered })
            });
            ancestors = directories.collect();
        }
        let mut periods = self.child_periods(&ancestors, file_name, scope).await?;
        if periods.is_empty() {
            return Err(ClientError::not_found(path));
        }
        // In data from before per-name version numbering, a replaced file and its successor have overlapping numbers.
        // Only the successor keeps them.
        let mut newer: Option<(InodeId, u64)> = None;
        for period in periods.iter_mut().filter(|period| period.is_numbered) {
            let (inode, versions_before) = (period.found.inode(), period.found.versions_before);
            period.is_numbered =
                newer.is_none_or(|(it, from)| it == inode || versions_before < from);
            if period.is_numbered {
                newer = Some((inode, versions_before));
            }
        }
        Ok(periods)
    }

    /// The periods of a name in each of these directories, limited to the time that the directory was on the path.
    async fn child_periods(
        &self,
        above: &[Ancestor],
        name: &FileName,
        scope: Scope,
    ) -> Result<Vec<Period>, ClientError> {
        let mut periods = Vec::new();
        for above in above {
            let with_trash = scope == Scope::WithTrash
                && above.gone.is_none_or(|gone| gone.how != DepartureKind::Moved);
            let tag = above.directory.secret.name_tag(name);
            let name_periods = match self
                .metadata
                .name_history(&above.directory, tag, if with_trash { 0 } else { above.from })
                .await
            {
                // The directory was purged, or moved where the user has no access.
                Err(ClientError::NotFound { .. }) => continue,
                Err(ClientError::Denied { .. }) if above.to.is_some() => continue,
                name_periods => name_periods?,
            };
            for NamePeriod { parent, found, began, since, ended } in name_periods {
                let begins_later = above.to.is_some_and(|to| began >= to);
                let ended_before = ended.is_some_and(|(end, gone)| {
                    end < above.from && !(with_trash && gone.how != DepartureKind::Moved)
                });
                if begins_later || ended_before || periods.len() >= PERIODS_MAX {
                    continue;
                }
                let (end, gone) =
                    ended.filter(|(end, _)| above.to.is_none_or(|to| *end <= to)).unzip();
                periods.push(Period {
                    parent,
                    found,
                    from: if end.is_some_and(|end| end < above.from) {
                        began
                    } else {
                        began.max(above.from)
                    },
                    to: end.or(above.to),
                    since: since.max(above.since),
                    gone: gone.or(above
                        .gone
                        .map(|gone| Departure { how: DepartureKind::WithDirectory, ..gone })),
                    is_numbered: above.is_numbered,
                });
            }
        }
        Ok(periods)
    }

    /// One page of an inode's versions, newest first. A mount's empty placeholder version is listed only if it is the
    /// newest.
    async fn versions_of(
        &self,
        period: &Period,
        page_size: u32,
        page_token: String,
        has_newer: bool,
    ) -> Result<(Vec<VersionInfo>, String), ClientError> {
        let (connection, found) = (self.connection(), &period.found);
        if found.kind() == Kind::Directory {
            return Ok((vec![directory_version(period)], String::new()));
        }
        let key = found
            .file_keys()
            .ok_or_else(|| ClientError::Denied { what: found.name.to_string() })?;
        let inode = found.inode();
        let (heads, next) =
            self.metadata.heads(inode, &found.vault, period.to, (page_size, page_token)).await?;
        let mut versions = Vec::with_capacity(heads.len());
        for (head, committed) in heads {
            let number = head.leaf.version;
            let info = open_version_info(&connection.cluster, inode, key, &head)?;
            let is_placeholder =
                number == 1 && info.length == 0 && head.leaf.write == placeholder_write(inode);
            if is_placeholder && (has_newer || !versions.is_empty()) {
                continue;
            }
            let before = found.versions_before;
            let numbered =
                |number: u64| if period.is_numbered { before.saturating_add(number) } else { 0 };

            let version = VersionInfo {
                version: numbered(number),
                revision: head.sequence + 1,
                kind: found.kind(),
                gone: None,
                length: info.length,
                mtime_ns: info.mtime_ns,
                committed,
                author: head.author,
                restored: Some(head.leaf.restored)
                    .filter(|it| *it > 0)
                    .map(numbered)
                    .filter(|it| *it > 0),
            };
            versions.push(version);
        }
        Ok((versions, next))
    }

    /// A path's full history, newest first: file versions and directories.
    #[boxed]
    pub async fn versions(&self, path: &RemotePath) -> Result<Vec<VersionInfo>, ClientError> {
        let mut page = self.versions_page(path, VERSIONS_PAGE, None).await?;
        let mut versions = page.items;
        while let Some(token) = page.next {
            page = self.versions_page(path, VERSIONS_PAGE, Some(&token)).await?;
            versions.extend(page.items);
        }
        Ok(versions)
    }

    /// One page of [`Self::versions`].
    #[boxed]
    pub async fn versions_page(
        &self,
        path: &RemotePath,
        page_size: u32,
        token: Option<&str>,
    ) -> Result<Page<VersionInfo>, ClientError> {
        let periods = self.periods(path).await?;
        let is_file = |period: &Period| period.found.kind() != Kind::Directory;
        if !periods.iter().any(is_file) && periods.len() == 1 && periods[0].to.is_none() {
            return Err(ClientError::IsADirectory { what: path.to_string() });
        }
        let page_limit = usize::try_from(page_size.max(1)).unwrap_or(usize::MAX);
        let token = match token {
            Some(token) => Some(VersionsToken::decode(token).ok_or(ClientError::WrongPageToken)?),
            None => None,
        };
        let is_next = |period: &Period| {
            token.as_ref().is_none_or(|token| {
                (period.from, period.found.inode()) == (token.from, token.inode)
            })
        };
        let start = periods.iter().position(is_next).ok_or(ClientError::WrongPageToken)?;
        let mut seen: BTreeSet<InodeId> =
            periods[..start].iter().map(|period| period.found.inode()).collect();
        let (mut page_token, mut is_started) =
            token.map_or_else(Default::default, |token| (token.page_token, token.is_started));
        let mut items = Vec::new();
        for period in &periods[start..] {
            // An inode that returned to the path is listed once, under its latest period.
            if !seen.insert(period.found.inode()) && !is_started {
                continue;
            }
            loop {
                if items.len() >= page_limit {
                    let (from, inode) = (period.from, period.found.inode());
                    let token = VersionsToken { from, inode, page_token, is_started };
                    return Ok(Page { items, next: Some(token.encode()) });
                }
                let remaining = u32::try_from(page_limit - items.len()).unwrap_or(u32::MAX);
                let token = std::mem::take(&mut page_token);
                let result = self.versions_of(period, remaining, token, is_started).await;
                let (versions, next) = match result {
                    // The file was purged during the listing.
                    Err(ClientError::NotFound { .. }) => break,
                    // The file has moved where the user has no access.
                    Err(ClientError::Denied { .. }) if period.to.is_some() => break,
                    result => result?,
                };
                for mut version in versions {
                    if !is_started {
                        version.gone = period.gone;
                        is_started = true;
                    }
                    items.push(version);
                }
                page_token = next;
                if page_token.is_empty() {
                    break;
                }
            }
            (page_token, is_started) = (String::new(), false);
        }
        Ok(Page { items, next: None })
    }

    /// Maps a path's version number to its period and the inode's own version number.
    pub(crate) async fn version_at(
        &self,
        path: &RemotePath,
        number: u64,
    ) -> Result<(Period, u64), ClientError> {
        let missing = || ClientError::not_found(format!("version {number} of {path}"));
        let periods = match self.periods(path).await {
            Err(ClientError::NotFound { .. }) => return Err(missing()),
            periods => periods?,
        };
        // Find the newest period whose numbering starts before `number`.
        let of_number =
            |period: &Period| period.is_numbered && number > period.found.versions_before;
        let period = periods.into_iter().find(of_number).ok_or_else(missing)?;
        let inode_version = number - period.found.versions_before;
        // Later versions belong to the file's new path, and use its keys.
        let has_left = period.to.is_some() && period.found.file_keys().is_some();
        if has_left && self.last_version(&period).await?.is_none_or(|last| inode_version > last) {
            return Err(missing());
        }
        Ok((period, inode_version))
    }

    /// Finds the newest item in a path's history that was written at or before `revision`. It may have reached the path
    /// later, or predate history, in which case only the end of its period is known. Returns the inode's own version
    /// number, or `None` for a directory.
    pub(crate) async fn version_written_at(
        &self,
        path: &RemotePath,
        revision: u64,
    ) -> Result<(Period, Option<u64>), ClientError> {
        for period in self.periods(path).await? {
            if period.to.is_some_and(|to| to < revision) {
                continue;
            }
            if period.found.kind() == Kind::Directory {
                if period.from < revision || period.to == Some(period.from) {
                    return Ok((period, None));
                }
                continue;
            }
            if let Some(number) = self
                .metadata
                .newest_version(period.found.inode(), &period.found.vault, revision)
                .await?
            {
                return Ok((period, Some(number)));
            }
        }
        Err(ClientError::not_found(format!("the content of {path} at revision {revision}")))
    }

    /// The inode's own version number when the file left the path. `None` for a directory.
    pub(crate) async fn last_version(&self, period: &Period) -> Result<Option<u64>, ClientError> {
        match period.to {
            Some(to) if period.found.file_keys().is_some() => {
                self.metadata.newest_version(period.found.inode(), &period.found.vault, to).await
            }
            _ => Ok(None),
        }
    }

    /// All inodes that a path has referred to, newest first.
    #[boxed]
    pub async fn inodes_of(&self, path: &RemotePath) -> Result<Vec<InodeId>, ClientError> {
        let periods = self.periods(path).await?;
        Ok(periods.into_iter().map(|period| period.found.inode()).collect())
    }
}

/// The write ID of the empty first version with which a mount reserves a file's name.
pub(crate) fn placeholder_write(inode: InodeId) -> WriteId {
    WriteId::from_bytes(*inode.as_bytes())
}

/// A directory counts as one version in a path's history.
fn directory_version(period: &Period) -> VersionInfo {
    let found = &period.found;
    let version = if period.is_numbered { found.versions_before + 1 } else { 0 };
    VersionInfo {
        version,
        revision: period.from + 1,
        kind: Kind::Directory,
        gone: None,
        length: 0,
        mtime_ns: 0,
        committed: period.since,
        author: found.author,
        restored: None,
    }
}

/// The position at which a version listing resumes.
#[derive(BorshSerialize, BorshDeserialize)]
struct VersionsToken {
    /// The next or unfinished period, identified by its first op and its inode.
    from: u64,
    inode: InodeId,
    page_token: String,
    /// Whether that period's newest version was already returned.
    is_started: bool,
}

impl VersionsToken {
    fn encode(&self) -> String {
        hex::encode(encode(&(VERSIONS_TOKEN, self)))
    }

    fn decode(text: &str) -> Option<Self> {
        let (kind, token): (u8, Self) = decode("page token", &hex::decode(text).ok()?).ok()?;
        Some(token).filter(|_| kind == VERSIONS_TOKEN)
    }
}
