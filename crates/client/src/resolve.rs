//! From paths to inodes. A path whose directories were met before takes one question: the tags of all
//! its names are computed from remembered keys. What comes back is verified step by step, and a
//! directory that has been replaced meanwhile is noticed, for its inode is another.

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_model::id::NameTag;
use coffer_model::name::{FileName, RemotePath};
use coffer_proto::v1 as pb;

use crate::error::ClientError;
use crate::node::{Directory, Found, Secret};
use crate::read::{walk_query, walked};
use crate::session::Session;
use crate::shares::{MESSAGES, SharedRoot};

/// What is wanted beyond the name.
pub(crate) fn nothing() -> pb::Want {
    pb::Want::default()
}

/// Mode, times, and the current version without slots.
pub(crate) fn attrs_and_head() -> pb::Want {
    pb::Want { attrs: true, head: true, ..pb::Want::default() }
}

/// The slots of a small file as well.
pub(crate) fn all_of_a_small_file() -> pb::Want {
    pb::Want { to_slot: SMALL_FILE_SLOTS, share_tickets: true, ..attrs_and_head() }
}

/// Slots that come along with a name: one page of the manifest.
pub(crate) const SMALL_FILE_SLOTS: u64 = 64;

/// Where a path leads.
pub(crate) enum Place {
    /// `/`, which is not stored anywhere.
    Top,
    /// The root of a home, or a directory that is shared by itself.
    Home(Arc<Directory>),
    /// In somebody's home, above what is shared with the user: the names that lead there.
    Way(BTreeSet<FileName>),
    /// A name in a directory.
    Name(Box<Located>),
}

/// A name in a directory that exists.
pub(crate) struct Located {
    pub(crate) parent: Arc<Directory>,
    pub(crate) name: FileName,
    /// What stands under the name: live, a tombstone, or nothing.
    pub(crate) found: Option<Found>,
}

impl Located {
    /// Whether keys have to be renewed before something is sealed here.
    pub(crate) fn is_exposed(&self) -> bool {
        let live = self.found.as_ref().filter(|found| found.is_live());
        self.parent.is_exposed || live.is_some_and(|found| found.is_exposed)
    }

    /// What stands under the name, if it is live.
    pub(crate) fn live(self, path: &RemotePath) -> Result<Found, ClientError> {
        self.found.filter(Found::is_live).ok_or_else(|| ClientError::not_found(path))
    }
}

impl Session {
    /// Finds what a path leads to. Everything but the last name must exist.
    pub(crate) async fn place(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Place, ClientError> {
        match self.place_by_known_keys(path, want).await {
            // The keys of what is shared have been renewed since they were asked for.
            Err(ClientError::Conflict { .. }) => {
                self.forget_shares();
                self.place_by_known_keys(path, want).await
            }
            place => place,
        }
    }

    async fn place_by_known_keys(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Place, ClientError> {
        match (self.start_for(path, want, false).await?, path.names().last()) {
            ((Place::Home(root), depth), Some(last)) if depth < path.names().len() => {
                let (parent, found) = self.walk(root, path, depth, want).await?;
                Ok(Place::Name(Box::new(Located { parent, name: last.clone(), found })))
            }
            ((place, _), _) => Ok(place),
        }
    }

    /// From where a path is followed, and how many of its names lead there.
    pub(crate) async fn start(&self, path: &RemotePath) -> Result<(Place, usize), ClientError> {
        self.start_for(path, nothing(), false).await
    }

    /// With `from_above` the way leads through the directory that the last name is in, where the user may look into that.
    async fn start_for(
        &self,
        path: &RemotePath,
        want: pb::Want,
        from_above: bool,
    ) -> Result<(Place, usize), ClientError> {
        let Some(home) = path.home() else { return Ok((Place::Top, 0)) };
        if home == self.name() {
            return Ok((Place::Home(Arc::clone(self.own_home())), 0));
        }
        let names = path.names();
        let is_asked_for = names.first().is_some_and(|name| name.as_str() == MESSAGES);
        let mut roots = self.shared_roots().await?;
        let leads_there = |root: &SharedRoot| {
            let theirs = root.path.names();
            root.owner == *home
                && (is_asked_for || !root.has_messages())
                && (names.starts_with(theirs) || theirs.starts_with(names))
        };
        if !roots.iter().any(leads_there) {
            // It may have been shared just now.
            self.forget_shares();
            roots = self.shared_roots().await?;
        }
        // In a home stands also what everybody may read.
        if names.is_empty() || !roots.iter().any(leads_there) {
            let public = self.listed_public_roots().await?;
            let others = public.iter().filter(|root| roots.iter().all(|it| it.path != root.path));
            roots = Arc::new(roots.iter().chain(others).cloned().collect());
        }
        let of_home = || {
            let of_home = roots.iter().filter(|root| root.owner == *home);
            of_home.filter(|root| is_asked_for || !root.has_messages())
        };
        let leads = |root: &&SharedRoot| names.starts_with(root.path.names());
        let nearest = |roots: &mut dyn Iterator<Item = &'_ SharedRoot>| {
            roots.max_by_key(|root| root.path.names().len()).cloned()
        };
        let is_above = |root: &&SharedRoot| root.path.names().len() < names.len();
        let above = from_above.then(|| nearest(&mut of_home().filter(leads).filter(is_above)));
        // The nearest one has the latest keys.
        if let Some(root) = &above.flatten().or_else(|| nearest(&mut of_home().filter(leads))) {
            let depth = root.path.names().len();
            return match (&root.secret, names.last()) {
                (Secret::Directory(directory), _) => {
                    Ok((Place::Home(Arc::clone(directory)), depth))
                }
                (_, Some(name)) if depth == names.len() => {
                    let located = self.shared_file(root, name, want).await?;
                    Ok((Place::Name(Box::new(located)), depth))
                }
                _ => Err(ClientError::NotADirectory { what: root.path.to_string() }),
            };
        }
        let next = |root: &SharedRoot| {
            let rest = root.path.names().strip_prefix(names)?;
            rest.first().cloned()
        };
        let below: BTreeSet<FileName> = of_home().filter_map(next).collect();
        if below.is_empty() {
            return Err(ClientError::Denied {
                what: format!("{path} is not shared with {}, whose home is /{0}", self.name()),
            });
        }
        Ok((Place::Way(below), names.len()))
    }

    /// What is shared by itself may lie in something that is shared too, where it can be renamed and removed.
    async fn locate_from_above(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Option<Located>, ClientError> {
        let Some(name) = path.names().last() else { return Ok(None) };
        match self.start_for(path, want, true).await? {
            (Place::Home(root), depth) if depth < path.names().len() => {
                let (parent, found) = self.walk(root, path, depth, want).await?;
                Ok(Some(Located { parent, name: name.clone(), found }))
            }
            _ => Ok(None),
        }
    }

    /// Finds a name that must lie below a home.
    pub(crate) async fn locate(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Located, ClientError> {
        let from_above = match self.locate_from_above(path, want).await {
            // As in `place`.
            Err(ClientError::Conflict { .. }) => {
                self.forget_shares();
                self.locate_from_above(path, want).await
            }
            // A directory in between is restricted, but what lies in it may be shared by itself.
            Err(ClientError::Denied { .. }) => Ok(None),
            located => located,
        };
        if let Some(located) = from_above? {
            return Ok(located);
        }
        match self.place(path, want).await? {
            Place::Name(located) => Ok(*located),
            Place::Top | Place::Home(_) | Place::Way(_) => {
                Err(ClientError::IsADirectory { what: path.to_string() })
            }
        }
    }

    /// Finds a directory that must exist.
    pub(crate) async fn directory(&self, path: &RemotePath) -> Result<Arc<Directory>, ClientError> {
        match self.place(path, nothing()).await? {
            Place::Top => Err(ClientError::Denied { what: "`/` belongs to nobody".to_owned() }),
            Place::Home(root) => Ok(root),
            Place::Way(_) => {
                let what = format!("only some of what is in {path} is shared with you");
                Err(ClientError::Denied { what })
            }
            Place::Name(located) => {
                let found = located.live(path)?;
                match found.secret {
                    Secret::Directory(directory) => Ok(directory),
                    Secret::File(_) => Err(ClientError::NotADirectory { what: path.to_string() }),
                    Secret::Closed => {
                        Err(ClientError::Denied { what: format!("{path} is not shared with you") })
                    }
                }
            }
        }
    }

    /// Follows the names of a path that come after the first `done`, from where those lead: the directory of the last one, and
    /// what stands under it.
    async fn walk(
        &self,
        root: Arc<Directory>,
        path: &RemotePath,
        mut done: usize,
        want: pb::Want,
    ) -> Result<(Arc<Directory>, Option<Found>), ClientError> {
        let names = path.names();
        let mut at = root;
        // Each turn takes at least one step.
        loop {
            let guess = self.guess(&at, &names[done..]);
            let complete = done + guess.tags.len() == names.len();
            let wanted = if complete { want } else { nothing() };
            let mut reading =
                self.questions().ask(walk_query(at.inode, &guess.tags, wanted, self.at())).await?;
            let answer = reading.answers.pop().ok_or(ClientError::Stopped)?;
            let steps = walked(answer, self.at())?;
            if steps.len() > guess.tags.len() {
                return Err(ClientError::tampered("more steps than names"));
            }
            let mut steps = steps.into_iter();
            for (number, tag) in guess.tags.iter().enumerate() {
                let last = done + 1 == names.len();
                let Some(step) = steps.next() else {
                    return if last { Ok((at, None)) } else { Err(missing(path, done)) };
                };
                let (proven, revision) = (&reading.proven, self.read_at(reading.revision));
                let found =
                    self.connection().open_found(&at, Some(*tag), proven, step, revision)?;
                if last {
                    self.remember(&found);
                    return Ok((at, Some(found)));
                }
                if !found.is_live() {
                    return Err(missing(path, done));
                }
                let next = found.directory().cloned();
                self.remember(&found);
                if matches!(found.secret, Secret::Closed) {
                    let what = format!("{} is not shared with you", above(path, done));
                    return Err(ClientError::Denied { what });
                }
                at = next.ok_or_else(|| ClientError::NotADirectory { what: above(path, done) })?;
                done += 1;
                if guess.directories.get(number).is_some_and(|guessed| *guessed != at.inode) {
                    break;
                }
            }
        }
    }

    /// The tags of as many names as remembered keys reach, at least one.
    fn guess(&self, from: &Arc<Directory>, names: &[FileName]) -> Guess {
        let mut guess = Guess { tags: Vec::new(), directories: Vec::new() };
        let mut at = Arc::clone(from);
        for name in names {
            let tag = at.secret.name_tag(name);
            guess.tags.push(tag);
            let Some(next) = self.remembered(at.inode, tag) else { break };
            guess.directories.push(next.inode);
            at = next;
        }
        guess
    }
}

/// Tags of names, and the directories they were guessed to lead to.
struct Guess {
    tags: Vec<NameTag>,
    directories: Vec<coffer_model::id::InodeId>,
}

/// The first names of a path, up to the one at `last`.
fn above(path: &RemotePath, last: usize) -> String {
    let mut shown = format!("/{}", path.home().map_or("", |home| home.as_str()));
    for name in path.names().iter().take(last + 1) {
        shown.push('/');
        shown.push_str(name.as_str());
    }
    shown
}

fn missing(path: &RemotePath, at: usize) -> ClientError {
    ClientError::not_found(above(path, at))
}
