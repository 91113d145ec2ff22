//! Paginated search for names below a directory.
//!
//! The search is depth-first, so the path to the last visited name fully determines where it resumes, even if entries
//! are added or removed meanwhile.

use std::collections::VecDeque;

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, NameTag};
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;

use crate::metadata::inode::attrs_and_head;
use crate::metadata::verify::{Listing, Position};
use crate::namespace::names::Page;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::stat::EntryInfo;
use crate::util::boxed;

/// Type tag of a search token, so that tokens of other listings are rejected.
const FIND_TOKEN: u8 = 5;
const PAGE_SIZE: u32 = 500;

/// Limits on one page of a search.
#[derive(Clone, Copy, Debug)]
pub struct FindLimits {
    /// Maximum matches.
    pub found: usize,
    /// Maximum entries visited.
    pub looked_at: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hit {
    /// The directory that contains the entry.
    pub directory: RemotePath,
    pub entry: EntryInfo,
}

impl Session {
    /// One page of the entries below a directory whose names match, unordered, with a continuation token.
    #[boxed]
    pub async fn find_page(
        &self,
        root: &RemotePath,
        is_wanted: &(dyn Fn(&str) -> bool + Sync),
        limits: FindLimits,
        token: Option<&str>,
    ) -> Result<Page<Hit>, ClientError> {
        let mut search = match token {
            Some(token) => Search::resumed(root, token).ok_or(ClientError::WrongPageToken)?,
            None => Search { levels: vec![Level::of(root.clone(), Cursor::default())] },
        };
        let (mut items, mut visited) = (Vec::new(), 0);
        loop {
            let (is_full, is_budget_spent) =
                (items.len() >= limits.found, visited >= limits.looked_at);
            let next = (is_full || is_budget_spent).then(|| search.token());
            let Some(hit) = search.next(self).await? else { return Ok(Page { items, next: None }) };
            let is_hit = is_wanted(hit.entry.name.as_str());
            if is_budget_spent || is_full && is_hit {
                return Ok(Page { items, next });
            }
            visited += 1;
            if is_hit {
                items.push(hit);
            }
        }
    }
}

/// The stack of directories leading to the last visited entry.
struct Search {
    levels: Vec<Level>,
}

/// One directory on the search stack.
struct Level {
    path: RemotePath,
    /// The cursor of the current page.
    cursor: Cursor,
    names: PageSource,
    page: VecDeque<(NameTag, EntryInfo)>,
}

#[derive(Clone, Default, BorshSerialize, BorshDeserialize)]
struct Cursor {
    /// The directory that the cursor belongs to. Another one may since have taken its path.
    directory: Option<InodeId>,
    page: Position,
    /// The last entry visited in it.
    last: Option<NameTag>,
}

/// The source of a directory's remaining pages.
enum PageSource {
    Unopened,
    Pages(Box<Listing>),
    Nothing,
}

impl Search {
    /// The next entry, or `None` at the end. Skips directories that were removed meanwhile or are not shared with the
    /// user.
    async fn next(&mut self, session: &Session) -> Result<Option<Hit>, ClientError> {
        loop {
            let is_subdirectory = self.levels.len() > 1;
            let Some(level) = self.levels.last_mut() else { return Ok(None) };
            let entry = match level.next(session).await {
                Ok(entry) => entry,
                Err(
                    ClientError::NotFound { .. }
                    | ClientError::NotADirectory { .. }
                    | ClientError::Denied { .. },
                ) if is_subdirectory => None,
                Err(error) => return Err(error),
            };
            let Some(entry) = entry else {
                self.levels.pop();
                continue;
            };
            let directory = level.path.clone();
            if entry.stat.kind == Kind::Directory {
                let path = directory.join(entry.name.clone());
                let path =
                    path.map_err(|why| ClientError::invalid_name(entry.name.as_str(), why))?;
                self.levels.push(Level::of(path, Cursor::default()));
            }
            return Ok(Some(Hit { directory, entry }));
        }
    }

    /// The continuation token. Like a listing's, it contains nothing that the user may not know.
    fn token(&self) -> String {
        let path = self.levels.last().map(|level| level.path.exact()).unwrap_or_default();
        let cursors: Vec<&Cursor> = self.levels.iter().map(|level| &level.cursor).collect();
        hex::encode(encode(&(FIND_TOKEN, path, cursors)))
    }

    fn resumed(below: &RemotePath, token: &str) -> Option<Self> {
        let (kind, path, cursors): (u8, String, Vec<Cursor>) =
            decode("page token", &hex::decode(token).ok()?).ok()?;
        let path: RemotePath = path.parse().ok()?;
        let top = (below.home().is_none() && path.home().is_some()).then(|| below.clone());
        let ancestors = path.prefixes().filter(|prefix| below.contains(prefix));
        let paths: Vec<RemotePath> = top.into_iter().chain(ancestors).collect();
        let is_token = kind == FIND_TOKEN && !paths.is_empty() && paths.len() == cursors.len();
        let levels = paths.into_iter().zip(cursors).map(|(path, cursor)| Level::of(path, cursor));
        is_token.then(|| Self { levels: levels.collect() })
    }
}

impl Level {
    fn of(path: RemotePath, cursor: Cursor) -> Self {
        Self { path, cursor, names: PageSource::Unopened, page: VecDeque::new() }
    }

    async fn next(&mut self, session: &Session) -> Result<Option<EntryInfo>, ClientError> {
        loop {
            if let Some((tag, entry)) = self.page.pop_front() {
                self.cursor.last = Some(tag);
                return Ok(Some(entry));
            }
            match &mut self.names {
                PageSource::Unopened => self.open(session).await?,
                PageSource::Nothing => return Ok(None),
                PageSource::Pages(listing) => {
                    self.cursor.page = listing.position();
                    let Some(page) = listing.next_page_restarting(&session.metadata).await? else {
                        return Ok(None);
                    };
                    for found in page {
                        let (name, stat) = (found.name.clone(), session.metadata.describe(&found)?);
                        let entry = EntryInfo { name, deleted: false, stat };
                        self.page.push_back((found.key.tag, entry));
                    }
                }
            }
        }
    }

    /// Resets the cursor if it belongs to a different directory that had this path.
    fn reset_cursor_unless(&mut self, directory: Option<InodeId>) {
        if self.cursor.directory != directory {
            self.cursor = Cursor { directory, ..Cursor::default() };
        }
    }

    async fn open(&mut self, session: &Session) -> Result<(), ClientError> {
        let is_stored = self.path.home().is_some()
            && !matches!(session.start(&self.path).await?, (Place::ShareAncestor(_), _));
        if is_stored {
            let directory = session.directory(&self.path).await?;
            self.reset_cursor_unless(Some(directory.inode));
            let mut listing = Listing::of(directory, attrs_and_head(), false, PAGE_SIZE);
            listing.resume(self.cursor.clone().page, self.cursor.last);
            self.names = PageSource::Pages(Box::new(listing));
            return Ok(());
        }
        self.reset_cursor_unless(None);
        // Virtual directories (the list of homes, and the ancestors of shares) are small and not stored. Order them by
        // a hash, like name tags.
        let tagged = |entry: EntryInfo| {
            let hash = Hash::of("coffer/v1/find", entry.name.as_str().as_bytes());
            (NameTag::from_bytes(*hash.as_bytes()), entry)
        };
        let entries = session.list(&self.path, false).await?;
        let mut page: Vec<_> = entries.into_iter().map(tagged).collect();
        page.retain(|(tag, _)| self.cursor.last.is_none_or(|last| *tag > last));
        page.sort_unstable_by_key(|(tag, _)| *tag);
        (self.page, self.names) = (page.into(), PageSource::Nothing);
        Ok(())
    }
}
