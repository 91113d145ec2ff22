//! Finds the local entry that currently corresponds to a remote path. The listings of the directories on the last path
//! are cached while they are unchanged, so that many lookups in one directory read it once.

use std::ffi::OsString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_model::object::Kind;

use crate::local::dir::{EntryState, LocalDir, LocalStat};
use crate::local::pairing::LocalNames;
use crate::types::error::ClientError;

/// How long listings are cached. Coarse timestamps can hide a change to a directory.
const LISTING_TTL: Duration = Duration::from_secs(1);

pub(crate) struct Finder {
    root: Arc<LocalDir>,
    levels: Vec<Level>,
}

struct Level {
    dir: Arc<LocalDir>,
    state: EntryState,
    names: LocalNames,
    read: Instant,
}

/// How much of a path exists locally.
pub(crate) struct Reach {
    /// The last entry that exists, which may be the root.
    pub(crate) last: LocalStat,
    /// The number of trailing components that do not exist.
    pub(crate) missing: usize,
}

impl Reach {
    /// The kind of the entry, if the full path exists.
    pub(crate) fn kind(&self) -> Option<Kind> {
        (self.missing == 0).then_some(self.last.stat.kind)
    }
}

impl Finder {
    pub(crate) const fn new(root: Arc<LocalDir>) -> Self {
        Self { root, levels: Vec::new() }
    }

    /// Resolves a relative path of remote names. Blocks.
    pub(crate) fn follow(&mut self, path: &str) -> Result<Reach, ClientError> {
        let mut resolved = Reach { last: self.root.stat_self()?, missing: path.split('/').count() };
        let (mut parent, mut spelling) = (Arc::clone(&self.root), OsString::new());
        for (depth, name) in path.split('/').enumerate() {
            if resolved.last.stat.kind != Kind::Directory {
                break;
            }
            let is_current = self.levels.get(depth).is_some_and(|level| {
                level.state == resolved.last.state
                    && level.dir.path() == parent.path().join(&spelling)
                    && level.read.elapsed() < LISTING_TTL
            });
            if !is_current {
                let dir = if depth == 0 { parent } else { Arc::new(parent.enter(&spelling)?) };
                let names = LocalNames::read(&dir)?;
                self.levels.truncate(depth);
                self.levels.push(Level {
                    dir,
                    state: resolved.last.state,
                    names,
                    read: Instant::now(),
                });
            }
            let level = &self.levels[depth];
            let remote = name.parse().map_err(|why| ClientError::invalid_name(name, why))?;
            let Some(local) = level.names.find(&remote) else { break };
            let Some(last) = level.dir.try_stat(&local.spelling)? else { break };
            resolved = Reach { last, missing: resolved.missing - 1 };
            (parent, spelling) = (Arc::clone(&level.dir), local.spelling);
        }
        Ok(resolved)
    }
}
