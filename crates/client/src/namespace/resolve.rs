//! Path resolution. If the directory keys along a path are cached, all name tags are computed locally and the lookup
//! takes one query. The response is verified step by step; a replaced directory is detected by its different inode.

mod base;
mod start;

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_model::id::NameTag;
use coffer_model::name::{FileName, RemotePath};
use coffer_proto::v1 as pb;

use crate::metadata::inode::attrs_and_head;
use crate::metadata::inode::{Directory, Found, Located, Secret, nothing};
use crate::metadata::verify::Vault;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Requests the attributes, the head and the first manifest page, which covers a small file.
pub(crate) fn want_small_file() -> pb::Want {
    pb::Want { to_slot: SMALL_FILE_SLOTS, share_tickets: true, ..attrs_and_head() }
}

/// Slots returned with a lookup: one manifest page.
pub(crate) const SMALL_FILE_SLOTS: u64 = 64;

/// The result of resolving a path.
pub(crate) enum Place {
    /// The virtual directory `/`.
    Top,
    /// The root directory of a home or share.
    Home(Arc<Directory>),
    /// An inaccessible directory in another home above the user's shares, with the child names that lead to them.
    ShareAncestor(BTreeSet<FileName>),
    /// A directory entry, which may not exist.
    Name(Box<Located>),
}

impl Place {
    /// Returns the directory entry, for operations that cannot apply to the root of a home or share.
    pub(crate) fn named(self, path: &RemotePath) -> Result<Located, ClientError> {
        match self {
            Self::Name(located) => Ok(*located),
            Self::Top | Self::Home(_) | Self::ShareAncestor(_) => {
                Err(ClientError::IsADirectory { what: path.to_string() })
            }
        }
    }

    /// Returns the keys and the enclosing share of the resolved item.
    pub(crate) fn opened(&self, path: &RemotePath) -> Result<(Secret, Arc<Vault>), ClientError> {
        match self {
            Self::Home(root) => Ok((Secret::Directory(Arc::clone(root)), Arc::clone(&root.vault))),
            Self::Name(located) => {
                let found = located.current().ok_or_else(|| ClientError::not_found(path))?;
                Ok((found.secret.clone(), Arc::clone(&found.vault)))
            }
            Self::Top | Self::ShareAncestor(_) => {
                Err(ClientError::Denied { what: format!("{path} is not shared with you") })
            }
        }
    }
}

impl Session {
    /// Resolves a path. All components but the last must exist.
    #[boxed]
    pub(crate) async fn place(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Place, ClientError> {
        match self.base_of(path) {
            Some(base) => Box::pin(self.place_within(base, path, want)).await,
            None => self.place_by_path(path, want).await,
        }
    }

    async fn place_by_path(&self, path: &RemotePath, want: pb::Want) -> Result<Place, ClientError> {
        match self.place_by_known_keys(path, want).await {
            // The cached share keys have been rotated: reload them and retry.
            Err(ClientError::Conflict { .. }) => {
                self.metadata.invalidate_shares();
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
        match (self.start_for(path, want).await?, path.names().last()) {
            ((Place::Home(root), depth), Some(last)) if depth < path.names().len() => {
                let (parent, found) = self.walk(root, path, depth, want).await?;
                Ok(Place::Name(Box::new(Located { parent, name: last.clone(), found })))
            }
            ((place, _), _) => Ok(place),
        }
    }

    /// Returns the root from which a path is resolved, and its depth in the path.
    pub(crate) async fn start(&self, path: &RemotePath) -> Result<(Place, usize), ClientError> {
        self.start_for(path, nothing()).await
    }

    async fn start_for(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<(Place, usize), ClientError> {
        let Some(home) = path.home() else { return Ok((Place::Top, 0)) };
        if home == self.name() {
            return Ok((Place::Home(Arc::clone(self.metadata.own_home())), 0));
        }
        Box::pin(self.start_in_share(path, want)).await
    }

    /// Resolves a path to a directory entry. Fails for the root of a home or share.
    pub(crate) async fn locate(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Located, ClientError> {
        self.place(path, want).await?.named(path)
    }

    /// Resolves a path to an existing directory.
    pub(crate) async fn directory(&self, path: &RemotePath) -> Result<Arc<Directory>, ClientError> {
        match self.place(path, nothing()).await? {
            Place::Top => Err(ClientError::Denied {
                what: "cannot write to `/`; use a path inside a home directory".to_owned(),
            }),
            Place::Home(root) => Ok(root),
            Place::ShareAncestor(_) => {
                let what = format!("only part of {path} is shared with you");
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

    /// Resolves the components of `path` after the first `done`, starting at `root`. Returns the last component's
    /// parent and entry.
    async fn walk(
        &self,
        root: Arc<Directory>,
        path: &RemotePath,
        mut resolved_count: usize,
        want: pb::Want,
    ) -> Result<(Arc<Directory>, Option<Found>), ClientError> {
        let names = path.names();
        let mut directory = root;
        // Each iteration resolves at least one component.
        loop {
            let guess = self.predict(&directory, &names[resolved_count..]);
            let complete = resolved_count + guess.tags.len() == names.len();
            let wanted = if complete { want } else { nothing() };
            let mut steps = self
                .metadata
                .follow_tags(&directory, &guess.tags, &guess.directories, wanted)
                .await?
                .into_iter();
            for number in 0..guess.tags.len() {
                let is_last = resolved_count + 1 == names.len();
                let Some((parent, found)) = steps.next() else {
                    return if is_last {
                        Ok((directory, None))
                    } else {
                        Err(missing(path, resolved_count))
                    };
                };
                if is_last {
                    self.cache_directory(&found);
                    return Ok((parent, Some(found)));
                }
                if !found.is_live() {
                    return Err(missing(path, resolved_count));
                }
                let next = found.directory().cloned();
                self.cache_directory(&found);
                if matches!(found.secret, Secret::Closed) {
                    let what =
                        format!("{} is not shared with you", path_prefix(path, resolved_count));
                    return Err(ClientError::Denied { what });
                }
                directory = next.ok_or_else(|| ClientError::NotADirectory {
                    what: path_prefix(path, resolved_count),
                })?;
                resolved_count += 1;
                if guess.directories.get(number).is_some_and(|guessed| *guessed != directory.inode)
                {
                    break;
                }
            }
        }
    }

    /// Computes name tags as far as cached directory keys allow. Returns at least one.
    fn predict(&self, from: &Arc<Directory>, names: &[FileName]) -> PredictedPath {
        let mut guess = PredictedPath { tags: Vec::new(), directories: Vec::new() };
        let mut directory = Arc::clone(from);
        for name in names {
            let tag = directory.secret.name_tag(name);
            guess.tags.push(tag);
            let Some(next) = self.cached_directory(directory.inode, tag) else { break };
            guess.directories.push(next.inode);
            directory = next;
        }
        guess
    }
}

/// Name tags, and the directories that the cache predicts for them.
struct PredictedPath {
    tags: Vec<NameTag>,
    directories: Vec<coffer_model::id::InodeId>,
}

/// Formats the prefix of `path` up to and including component `last`.
fn path_prefix(path: &RemotePath, last: usize) -> String {
    let mut text = format!("/{}", path.home().map_or("", |home| home.as_str()));
    for name in path.names().iter().take(last + 1) {
        text.push('/');
        text.push_str(name.as_str());
    }
    text
}

fn missing(path: &RemotePath, component: usize) -> ClientError {
    ClientError::not_found(path_prefix(path, component))
}
