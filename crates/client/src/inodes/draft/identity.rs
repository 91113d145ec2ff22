//! Tracks a draft's file across renames and key rotations, without confusing it with another file at the same path.

use std::sync::Arc;
use std::time::Instant;

use coffer_crypto::keys::DirectorySecret;
use coffer_crypto::random::write_id;
use coffer_model::id::{InodeId, WriteId};
use coffer_model::name::{FileName, NAME_BYTES_MAX, RemotePath};
use coffer_model::object::{Kind, LeafHash};
use coffer_model::time::utc_text;

use crate::inodes::guard::is_restricted_itself;
use crate::inodes::lookup::{Vacancy, last_name};
use crate::metadata::inode::{
    Directory, FileKeys, Found, Keys, Located, Secret, attrs_and_head, join,
};
use crate::metadata::verify::Vault;
use crate::namespace::relink::Target;
use crate::session::Session;
use crate::types::clock::now_ns;
use crate::types::error::ClientError;
use crate::types::options::Guards;

/// Maximum attempts to locate a file that keeps moving.
const TRACE_ATTEMPTS: u32 = 8;
/// Maximum conflict copies of one file per second.
const COPIES_MAX: u32 = 8;
/// A longer suffix is treated as part of the name, not as an extension.
const EXTENSION_BYTES_MAX: usize = 16;

pub(super) struct Identity {
    pub(super) path: RemotePath,
    pub(super) inode: InodeId,
    pub(super) kind: Kind,
    pub(super) keys: Arc<FileKeys>,
    pub(super) vault: Arc<Vault>,
    pub(super) parent: Arc<Directory>,
    pub(super) state: State,
    /// When the keys were last verified. `None` if they must be verified again.
    pub(super) verified: Option<Instant>,
    /// After a name conflict, the path to rename the file to once it is committed.
    displaces: Option<RemotePath>,
    pub(super) had_conflict: bool,
    /// Whether a revoked user could recover the file's key from a rejected op.
    is_key_exposed: bool,
}

pub(super) enum State {
    New(Box<NewFile>),
    /// The draft committed an empty placeholder with these leaf hashes.
    Reserved {
        head: LeafHash,
        attrs: LeafHash,
    },
    Stored(Box<Found>),
    /// The file has been committed since its last lookup.
    Outdated,
}

/// A file that is not yet committed. Its key and inode ID derive from a random seed instead of the directory's key, so
/// that its chunks survive a rotation of that key.
pub(super) struct NewFile {
    pub(super) seed: DirectorySecret,
    pub(super) write: WriteId,
    pub(super) tombstone: Option<LeafHash>,
    is_exclusive: bool,
    /// The generation of the directory's key with which the file's key has been sent to a server.
    pub(super) sent_under: Option<u32>,
}

impl Identity {
    pub(super) fn new(
        vacancy: Vacancy,
        kind: Kind,
        is_exclusive: bool,
    ) -> Result<Self, ClientError> {
        let Vacancy { path, parent, tombstone, verified } = vacancy;
        last_name(&path)?;
        let (seed, write) = (DirectorySecret::generate(), write_id());
        let tombstone = tombstone.map(|found| found.hash);
        Ok(Self {
            path,
            inode: seed.inode_for(&write),
            kind,
            keys: Arc::new(FileKeys::new(seed.file_key_for(&write))),
            vault: Arc::clone(&parent.vault),
            parent,
            state: State::New(Box::new(NewFile {
                seed,
                write,
                tombstone,
                is_exclusive,
                sent_under: None,
            })),
            verified: Some(verified),
            displaces: None,
            had_conflict: false,
            is_key_exposed: false,
        })
    }

    pub(super) fn stored(
        path: RemotePath,
        parent: Arc<Directory>,
        found: &Found,
        verified: Instant,
    ) -> Result<Self, ClientError> {
        found.secret.keys()?;
        let keys = found
            .file_keys()
            .ok_or_else(|| ClientError::IsADirectory { what: path.to_string() })?;
        Ok(Self {
            path,
            inode: found.inode(),
            kind: found.kind(),
            keys: Arc::clone(keys),
            vault: Arc::clone(&found.vault),
            parent,
            state: State::Stored(Box::new(found.clone())),
            verified: Some(verified),
            displaces: None,
            had_conflict: false,
            is_key_exposed: false,
        })
    }

    pub(super) fn is_new(&self) -> bool {
        matches!(self.state, State::New(_))
    }

    pub(super) fn may_exist(&self) -> bool {
        matches!(&self.state, State::New(new) if new.sent_under.is_some())
    }

    pub(super) fn found(&self) -> Option<&Found> {
        match &self.state {
            State::Stored(found) => Some(found),
            State::New(_) | State::Reserved { .. } | State::Outdated => None,
        }
    }

    /// The number and hash of the current version, if it is known.
    pub(super) fn head(&self) -> Option<(u64, LeafHash)> {
        match self.state {
            State::Reserved { head, .. } => Some((1, head)),
            _ => self.found()?.head.as_ref().map(|head| (head.leaf.version, head.hash)),
        }
    }

    /// Ensures that the file is linked and its keys are current, before encrypting or committing.
    pub(super) async fn prepare(&mut self, session: &Session) -> Result<(), ClientError> {
        let is_fresh = self.verified.is_some_and(|at| session.are_keys_fresh(at));
        if is_fresh && !session.must_resolve(&self.parent, self.found()) {
            return Ok(());
        }
        if !self.follow(session, true).await? {
            Box::pin(self.restore(session)).await?;
        }
        if self.rotate_if_exposed(session).await? {
            self.follow(session, true).await?;
        }
        Ok(())
    }

    /// Refreshes the file's path and state, and returns whether it is still linked. A new file is located through its
    /// directory.
    pub(super) async fn follow(
        &mut self,
        session: &Session,
        to_change: bool,
    ) -> Result<bool, ClientError> {
        self.verified = None;
        for attempt in 0..TRACE_ATTEMPTS {
            let verified = Instant::now();
            let located = if to_change {
                session.locate_to_change(&self.path, attrs_and_head()).await
            } else {
                session.locate(&self.path, attrs_and_head()).await
            };
            match located {
                Ok(located) if self.adopt(session, &located, verified) => return Ok(true),
                Ok(located) if self.is_new() && self.is_parent(session, &located.parent) => {
                    if self.claim(located, verified, attempt)? {
                        return Ok(true);
                    }
                    continue;
                }
                Err(error @ ClientError::Denied { .. }) if attempt > 0 => return Err(error),
                Ok(_)
                | Err(
                    ClientError::NotFound { .. }
                    | ClientError::NotADirectory { .. }
                    | ClientError::IsADirectory { .. }
                    | ClientError::Denied { .. },
                ) => {}
                Err(error) => return Err(error),
            }
            if !Box::pin(self.trace(session)).await? {
                return Ok(false);
            }
        }
        Err(ClientError::Conflict { what: self.path.to_string() })
    }

    /// Adopts an entry's state if it is this file. Any writer can sign an entry with any ID, so the keys must match
    /// too.
    pub(super) fn adopt(
        &mut self,
        session: &Session,
        located: &Located,
        verified: Instant,
    ) -> bool {
        let cluster = &session.connection().cluster;
        let is_same = |found: &&Found| {
            found.inode() == self.inode
                && found.secret.continues(Keys::File(&self.keys), cluster, self.inode)
        };
        let Some(found) = located.current().filter(is_same) else { return false };
        self.take_state(&located.parent, found);
        self.verified = Some(verified);
        true
    }

    fn take_state(&mut self, parent: &Arc<Directory>, found: &Found) {
        if let Some(keys) = found.file_keys() {
            self.keys = Arc::clone(keys);
        }
        (self.vault, self.parent) = (Arc::clone(&found.vault), Arc::clone(parent));
        self.state = State::Stored(Box::new(found.clone()));
    }

    fn is_parent(&self, session: &Session, directory: &Arc<Directory>) -> bool {
        let (cluster, known) = (&session.connection().cluster, Keys::Directory(&self.parent));
        directory.inode == self.parent.inode
            && Secret::Directory(Arc::clone(directory)).continues(known, cluster, directory.inode)
    }

    /// Tries to claim the name for a new file, and returns whether it is free. If it is taken, switches to a conflict
    /// name; fails instead if the draft is exclusive, or the existing item is restricted or of another kind.
    fn claim(
        &mut self,
        located: Located,
        verified: Instant,
        attempt: u32,
    ) -> Result<bool, ClientError> {
        let State::New(new) = &mut self.state else { return Ok(false) };
        if let Some(existing) = located.current() {
            if new.is_exclusive || existing.kind() != self.kind || is_restricted_itself(existing) {
                return Err(ClientError::Exists { what: self.path.to_string() });
            }
            self.had_conflict = true;
            let intended_path = self.displaces.get_or_insert_with(|| self.path.clone());
            let conflict_copy = conflict_name(last_name(intended_path)?, now_ns(), attempt)?;
            self.path = sibling(&self.path, &conflict_copy)?;
            return Ok(false);
        }
        new.tombstone = located.found.map(|found| found.hash);
        (self.vault, self.parent) = (Arc::clone(&located.parent.vault), located.parent);
        self.verified = Some(verified);
        Ok(true)
    }

    /// Looks up the current path of the file, or of a new file's directory. Returns whether it is still in the tree.
    async fn trace(&mut self, session: &Session) -> Result<bool, ClientError> {
        let (inode, keys) = match self.state {
            State::New(_) => (self.parent.inode, Keys::Directory(&self.parent)),
            State::Reserved { .. } | State::Stored(_) | State::Outdated => {
                (self.inode, Keys::File(&self.keys))
            }
        };
        let traced = session.metadata.retrace(inode, &self.vault, Some(keys)).await?;
        traced.secret.keys()?;
        if traced.is_live {
            self.path = if self.is_new() {
                join(&traced.path, last_name(&self.path)?)?
            } else {
                traced.path
            };
        } else if let Some((parent, found)) = traced.entry.filter(|_| !self.is_new()) {
            self.take_state(&parent, &found);
            self.path = traced.path;
        }
        Ok(traced.is_live)
    }

    /// Restores a file that another machine removed or replaced from the trash, as a conflict copy. A file with its own
    /// access list stays removed, because the list would be restored too.
    async fn restore(&mut self, session: &Session) -> Result<(), ClientError> {
        let not_found = ClientError::not_found(&self.path);
        let Some(found) = self.found().filter(|found| !session.has_access_list(found)) else {
            return Err(not_found);
        };
        let source = session.metadata.current(&self.parent, found).await?;
        let mut copies = 0..COPIES_MAX;
        let (path, located) = loop {
            let Some(copy) = copies.next() else { return Err(not_found) };
            let name = conflict_name(last_name(&self.path)?, now_ns(), copy)?;
            let path = sibling(&self.path, &name)?;
            let located = session.locate_to_link(&path, attrs_and_head()).await?;
            // Another directory at that path may have more readers.
            if !self.is_parent(session, &located.parent) {
                return Err(not_found);
            }
            if located.current().is_none() {
                break (path, located);
            }
        };
        let linked =
            session.link(&source, Target { path: &path, located: &located }, Vec::new()).await?;
        linked.map_err(|rejection| ClientError::rejected(rejection, &path.to_string()))?;
        (self.path, self.had_conflict) = (path, true);
        if self.follow(session, true).await? { Ok(()) } else { Err(not_found) }
    }

    /// Rotates a stored file's key if it was exposed and could not be replaced before creation. Returns whether it
    /// rotated.
    pub(super) async fn rotate_if_exposed(
        &mut self,
        session: &Session,
    ) -> Result<bool, ClientError> {
        if !self.is_key_exposed || self.is_new() {
            return Ok(false);
        }
        Box::pin(session.rotate_one(&self.path)).await?;
        self.is_key_exposed = false;
        Ok(true)
    }

    /// Gives a new file a fresh key and inode ID if its key was sent under a since-rotated directory key, which a
    /// revoked user knows. Returns whether it did. A file that cannot be re-encrypted keeps its key until it is
    /// committed.
    pub(super) fn reseed_if_exposed(&mut self, can_encrypt_again: bool) -> bool {
        let State::New(new) = &mut self.state else { return false };
        self.is_key_exposed |=
            new.sent_under.is_some_and(|generation| generation != self.parent.generation);
        if !self.is_key_exposed || !can_encrypt_again {
            return false;
        }
        (new.sent_under, self.is_key_exposed) = (None, false);
        new.seed = DirectorySecret::generate();
        self.inode = new.seed.inode_for(&new.write);
        self.keys = Arc::new(FileKeys::new(new.seed.file_key_for(&new.write)));
        true
    }

    /// After a name conflict, renames this file over the other one, unless that would drop the other's access list.
    pub(super) async fn displace(&mut self, session: &Session) -> Result<(), ClientError> {
        let Some(path) = self.displaces.take() else { return Ok(()) };
        let located = session.locate(&path, attrs_and_head()).await?;
        let winner = located.current();
        if self.is_parent(session, &located.parent)
            && winner.is_none_or(|it| !session.has_access_list(it))
        {
            let guards =
                Guards { source: None, target: Some(winner.map(Found::etag).unwrap_or_default()) };
            session.rename_if(&self.path, &path, &guards).await?;
            self.path = path;
        }
        Ok(())
    }
}

fn sibling(path: &RemotePath, name: &FileName) -> Result<RemotePath, ClientError> {
    let (directory, _) =
        path.split().ok_or_else(|| ClientError::IsAHome { what: path.to_string() })?;
    join(&directory, name)
}

/// `STEM.conflict-TIME.EXTENSION`, with the time in UTC. Copies after the first also get a number.
fn conflict_name(name: &FileName, time_ns: i64, copy: u32) -> Result<FileName, ClientError> {
    let name = name.as_str();
    let dot = name.rfind('.').filter(|at| *at > 0 && name.len() - at <= EXTENSION_BYTES_MAX);
    let stem = &name[..dot.unwrap_or(name.len())];
    let (stem, extension) = name.split_at(stem.strip_suffix(".tar").unwrap_or(stem).len());
    let time = utc_text(time_ns).replace(' ', "-").replace(':', "");
    let number = if copy == 0 { String::new() } else { format!("-{}", copy + 1) };
    let suffix = format!(".conflict-{time}{number}{extension}");
    let name =
        format!("{}{suffix}", &stem[..stem.floor_char_boundary(NAME_BYTES_MAX - suffix.len())]);
    name.parse().map_err(|why| ClientError::invalid_name(name, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflict_name_has_extension_and_timestamp() {
        let (long_name, truncated_stem) = (format!("{}.odt", "é".repeat(125)), "é".repeat(111));
        for (name, copy, expected) in [
            ("r.odt", 0, "r.conflict-2023-11-14-221320Z.odt"),
            ("r.odt", 1, "r.conflict-2023-11-14-221320Z-2.odt"),
            ("v1.2.tar.gz", 0, "v1.2.conflict-2023-11-14-221320Z.tar.gz"),
            (".profile", 0, ".profile.conflict-2023-11-14-221320Z"),
            (
                "1. Minutes of the meeting",
                0,
                "1. Minutes of the meeting.conflict-2023-11-14-221320Z",
            ),
            (&long_name, 0, &format!("{truncated_stem}.conflict-2023-11-14-221320Z.odt")),
        ] {
            let actual = conflict_name(&name.parse().unwrap(), 1_700_000_000_000_000_000, copy);
            assert_eq!(actual.unwrap().as_str(), expected);
        }
    }
}
