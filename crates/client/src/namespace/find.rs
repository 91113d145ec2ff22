//! Looking for names below a directory, a bounded number of them at a time.
//!
//! A search goes into each directory as soon as it meets it. So the way down to the last name that was looked at says all about where
//! it goes on, also when names have come and gone meanwhile.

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

/// What the token of a search begins with; one of another listing is no token.
const FIND_TOKEN: u8 = 5;
/// Names asked for at a time.
const PAGE: u32 = 500;

/// Where a part of a search ends, at the latest.
#[derive(Clone, Copy, Debug)]
pub struct FindLimits {
    /// Names that are found.
    pub found: usize,
    /// Names that are looked at.
    pub looked_at: usize,
}

/// A name that was looked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hit {
    /// The directory that has it.
    pub directory: RemotePath,
    /// The name, and what it stands for.
    pub entry: EntryInfo,
}

impl Session {
    /// A part of what has a wanted name below a directory, in no order, and how to go on.
    #[boxed]
    pub async fn find_page(
        &self,
        below: &RemotePath,
        is_wanted: &(dyn Fn(&str) -> bool + Sync),
        limits: FindLimits,
        token: Option<&str>,
    ) -> Result<Page<Hit>, ClientError> {
        let mut search = match token {
            Some(token) => Search::resumed(below, token).ok_or(ClientError::WrongPageToken)?,
            None => Search { levels: vec![Level::of(below.clone(), Mark::default())] },
        };
        let (mut items, mut looked_at) = (Vec::new(), 0);
        loop {
            let (is_full, is_over) = (items.len() >= limits.found, looked_at >= limits.looked_at);
            let next = (is_full || is_over).then(|| search.token());
            let Some(hit) = search.next(self).await? else { return Ok(Page { items, next: None }) };
            let is_hit = is_wanted(hit.entry.name.as_str());
            if is_over || is_full && is_hit {
                return Ok(Page { items, next });
            }
            looked_at += 1;
            if is_hit {
                items.push(hit);
            }
        }
    }
}

/// The directories on the way to the last name that was looked at.
struct Search {
    levels: Vec<Level>,
}

/// One of them.
struct Level {
    path: RemotePath,
    /// How to come back to the page that is being looked at.
    mark: Mark,
    names: Names,
    page: VecDeque<(NameTag, EntryInfo)>,
}

#[derive(Clone, Default, BorshSerialize, BorshDeserialize)]
struct Mark {
    /// Of which directory it is. Another one may be at the path by now.
    directory: Option<InodeId>,
    page: Position,
    /// The last name of it that was looked at.
    last: Option<NameTag>,
}

/// What is left of a directory beyond the page.
enum Names {
    Unopened,
    Pages(Box<Listing>),
    Nothing,
}

impl Search {
    /// The next name; none at the end. Directories that were removed meanwhile, or are not shared with the user, have none.
    async fn next(&mut self, session: &Session) -> Result<Option<Hit>, ClientError> {
        loop {
            let is_below = self.levels.len() > 1;
            let Some(level) = self.levels.last_mut() else { return Ok(None) };
            let entry = match level.next(session).await {
                Ok(entry) => entry,
                Err(
                    ClientError::NotFound { .. }
                    | ClientError::NotADirectory { .. }
                    | ClientError::Denied { .. },
                ) if is_below => None,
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
                self.levels.push(Level::of(path, Mark::default()));
            }
            return Ok(Some(Hit { directory, entry }));
        }
    }

    /// Where it goes on. As with the pages of a listing, there is nothing in it that its user may not know.
    fn token(&self) -> String {
        let path = self.levels.last().map(|level| level.path.exact()).unwrap_or_default();
        let marks: Vec<&Mark> = self.levels.iter().map(|level| &level.mark).collect();
        hex::encode(encode(&(FIND_TOKEN, path, marks)))
    }

    fn resumed(below: &RemotePath, token: &str) -> Option<Self> {
        let (kind, path, marks): (u8, String, Vec<Mark>) =
            decode("page token", &hex::decode(token).ok()?).ok()?;
        let path: RemotePath = path.parse().ok()?;
        let top = (below.home().is_none() && path.home().is_some()).then(|| below.clone());
        let on_the_way = path.prefixes().filter(|prefix| below.contains(prefix));
        let paths: Vec<RemotePath> = top.into_iter().chain(on_the_way).collect();
        let is_token = kind == FIND_TOKEN && !paths.is_empty() && paths.len() == marks.len();
        let levels = paths.into_iter().zip(marks).map(|(path, mark)| Level::of(path, mark));
        is_token.then(|| Self { levels: levels.collect() })
    }
}

impl Level {
    fn of(path: RemotePath, mark: Mark) -> Self {
        Self { path, mark, names: Names::Unopened, page: VecDeque::new() }
    }

    async fn next(&mut self, session: &Session) -> Result<Option<EntryInfo>, ClientError> {
        loop {
            if let Some((tag, entry)) = self.page.pop_front() {
                self.mark.last = Some(tag);
                return Ok(Some(entry));
            }
            match &mut self.names {
                Names::Unopened => self.open(session).await?,
                Names::Nothing => return Ok(None),
                Names::Pages(listing) => {
                    self.mark.page = listing.position();
                    let Some(page) = listing.next_page_of_any(&session.metadata).await? else {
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

    /// Forgets the mark of another directory, which was at this path before.
    fn begin_anew_unless(&mut self, directory: Option<InodeId>) {
        if self.mark.directory != directory {
            self.mark = Mark { directory, ..Mark::default() };
        }
    }

    async fn open(&mut self, session: &Session) -> Result<(), ClientError> {
        let is_stored = self.path.home().is_some()
            && !matches!(session.start(&self.path).await?, (Place::Way(_), _));
        if is_stored {
            let directory = session.directory(&self.path).await?;
            self.begin_anew_unless(Some(directory.inode));
            let mut listing = Listing::of(directory, attrs_and_head(), false, PAGE);
            listing.resume(self.mark.clone().page, self.mark.last);
            self.names = Names::Pages(Box::new(listing));
            return Ok(());
        }
        self.begin_anew_unless(None);
        // Homes, and directories on the way to what is shared, are few, and stored nowhere. They get an order of the same kind.
        let tagged = |entry: EntryInfo| {
            let hash = Hash::of("coffer/v1/find", entry.name.as_str().as_bytes());
            (NameTag::from_bytes(*hash.as_bytes()), entry)
        };
        let entries = session.list(&self.path, false).await?;
        let mut page: Vec<_> = entries.into_iter().map(tagged).collect();
        page.retain(|(tag, _)| self.mark.last.is_none_or(|last| *tag > last));
        page.sort_unstable_by_key(|(tag, _)| *tag);
        (self.page, self.names) = (page.into(), Names::Nothing);
        Ok(())
    }
}
