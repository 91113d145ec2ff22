//! Finds the restricted content that a publication or a message discloses, so that the user can be told beforehand.

use std::collections::BTreeSet;

use coffer_model::access::Member;
use coffer_model::name::RemotePath;

use crate::metadata::inode::nothing;
use crate::metadata::verify::Vault;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Maximum paths in each list of a preview.
pub(super) const NAMES_MAX: usize = 10_000;

/// Who can read an item.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    Everybody,
    /// Restricted, or inside a restricted folder.
    Restricted,
    Ordinary,
}

impl Audience {
    pub(super) async fn of(session: &Session, path: &RemotePath) -> Result<Self, ClientError> {
        let (_, vault) = session.place(path, nothing()).await?.opened(path)?;
        let is_public = vault
            .effective_chain()
            .filter_map(Vault::shared)
            .any(|list| list.members.iter().any(Member::is_everybody));
        Ok(match (is_public, vault.is_restricted()) {
            (true, _) => Self::Everybody,
            (false, true) => Self::Restricted,
            (false, false) => Self::Ordinary,
        })
    }
}

impl Session {
    /// Lists up to 10,000 restricted items below `path`, including `path` itself if it is restricted or inside a
    /// restricted folder.
    #[boxed]
    pub async fn restricted_content(
        &self,
        path: &RemotePath,
    ) -> Result<BTreeSet<String>, ClientError> {
        let (_, mut walk) = self.walk_tree(path, usize::MAX).await?;
        let mut paths = BTreeSet::new();
        if Audience::of(self, path).await? == Audience::Restricted {
            add(&mut paths, path);
        }
        while let Some(visit) = walk.next().await? {
            if visit.stat.is_restricted {
                add(&mut paths, &visit.path);
            }
        }
        Ok(paths)
    }
}

pub(super) fn add(paths: &mut BTreeSet<String>, path: &RemotePath) {
    if paths.len() < NAMES_MAX {
        paths.insert(path.to_string());
    }
}
