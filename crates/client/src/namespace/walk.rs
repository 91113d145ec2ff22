//! Recursive traversal of a remote tree, reading metadata only.

use coffer_model::name::RemotePath;
use coffer_model::object::Kind;

use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::stat::{EntryInfo, Stat};
use crate::util::boxed;

/// One entry of a tree walk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Visit {
    pub path: RemotePath,
    /// Levels below the starting path, which has depth 0.
    pub depth: usize,
    /// Whether this is the last entry of its directory.
    pub last: bool,
    pub stat: Stat,
    /// Whether it is a directory that the user may not open.
    pub is_denied: bool,
}

/// A pre-order walk in name order. Only the listings along the current path are held in memory.
pub struct TreeWalk {
    session: Session,
    open: Vec<Level>,
    max_depth: usize,
}

/// The unvisited entries of one directory, in reverse order.
struct Level {
    path: RemotePath,
    rest: Vec<EntryInfo>,
}

impl Session {
    /// Starts a walk of at most `max_depth` levels. Returns the visit of `path` itself, and the walk for the rest.
    #[boxed]
    pub async fn walk_tree(
        &self,
        path: &RemotePath,
        max_depth: usize,
    ) -> Result<(Visit, TreeWalk), ClientError> {
        let stat = self.stat(path).await?;
        let mut walk = TreeWalk { session: self.clone(), open: Vec::new(), max_depth };
        let root_visit = Visit { path: path.clone(), depth: 0, last: true, stat, is_denied: false };
        walk.enter(&root_visit).await?;
        Ok((root_visit, walk))
    }
}

impl TreeWalk {
    /// Returns the next entry, or `None` at the end. Directories removed during the walk are skipped.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<Visit>, ClientError> {
        loop {
            let depth = self.open.len();
            let Some(level) = self.open.last_mut() else { return Ok(None) };
            let Some(entry) = level.rest.pop() else {
                self.open.pop();
                continue;
            };
            let last = level.rest.is_empty();
            let path = level.path.join(entry.name.clone());
            let path = path.map_err(|why| ClientError::invalid_name(entry.name.as_str(), why))?;
            let visit = Visit { path, depth, last, stat: entry.stat, is_denied: false };
            match self.enter(&visit).await {
                Ok(()) => return Ok(Some(visit)),
                // Report an inaccessible directory without descending into it.
                Err(ClientError::Denied { .. }) => {
                    return Ok(Some(Visit { is_denied: true, ..visit }));
                }
                Err(ClientError::NotFound { .. } | ClientError::NotADirectory { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn enter(&mut self, visit: &Visit) -> Result<(), ClientError> {
        if visit.stat.kind == Kind::Directory && visit.depth < self.max_depth {
            let mut rest = self.session.list(&visit.path, false).await?;
            rest.reverse();
            self.open.push(Level { path: visit.path.clone(), rest });
        }
        Ok(())
    }
}
