//! Verified directory entries with their extended attributes, which publications and messages use for their own metadata.

use std::str::FromStr;
use std::sync::Arc;

use coffer_crypto::content::Xattrs;
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;

use crate::metadata::inode::{Directory, Found, attrs_and_head, open_attributes};
use crate::metadata::verify::Listing;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::stat::Stat;

const PAGE_SIZE: u32 = 500;

/// A file, directory or symbolic link.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) path: RemotePath,
    pub(crate) stat: Stat,
    pub(crate) xattrs: Xattrs,
    /// Whether the item has its own access list.
    pub(crate) is_share: bool,
    /// Whether the item's own access list excludes the user.
    pub(crate) is_closed: bool,
    directory: Option<Arc<Directory>>,
}

impl Entry {
    /// Looks up a path. The root of a home, or of a share whose parent is hidden, has no attributes here.
    pub(crate) async fn at(session: &Session, path: &RemotePath) -> Result<Self, ClientError> {
        if let Place::Name(located) = session.place(path, attrs_and_head()).await? {
            return Self::of(session, path.clone(), &located.live(path)?);
        }
        Ok(Self {
            path: path.clone(),
            stat: session.stat(path).await?,
            xattrs: Xattrs::default(),
            is_share: true,
            is_closed: false,
            directory: Some(session.directory(path).await?),
        })
    }

    pub(crate) fn of(
        session: &Session,
        path: RemotePath,
        found: &Found,
    ) -> Result<Self, ClientError> {
        let cluster = &session.connection().cluster;
        let xattrs = match &found.attrs {
            Some(attrs) => {
                open_attributes(cluster, found.inode(), found.secret.keys()?, attrs)?.xattrs
            }
            None => Xattrs::default(),
        };
        Ok(Self {
            path,
            stat: session.metadata.describe(found)?,
            xattrs,
            is_share: found.entry.is_vault_root(),
            is_closed: found.is_closed(),
            directory: found.directory().cloned(),
        })
    }

    /// The value of an extended attribute, if it is present and well-formed.
    pub(crate) fn attribute<T: FromStr>(&self, name: &[u8]) -> Option<T> {
        String::from_utf8_lossy(self.xattrs.get(name)?).parse().ok()
    }

    /// Up to `limit` entries of this directory; none if it is not a readable directory.
    pub(crate) async fn children(
        &self,
        session: &Session,
        limit: usize,
    ) -> Result<Vec<Self>, ClientError> {
        match &self.directory {
            Some(directory) => entries_in(session, directory, &self.path, limit).await,
            None => Ok(Vec::new()),
        }
    }
}

/// Up to `limit` entries of the directory at `path`, in no particular order.
pub(crate) async fn entries_in(
    session: &Session,
    directory: &Arc<Directory>,
    path: &RemotePath,
    limit: usize,
) -> Result<Vec<Entry>, ClientError> {
    let mut listing = Listing::of(Arc::clone(directory), attrs_and_head(), false, PAGE_SIZE);
    let mut entries = Vec::new();
    while entries.len() < limit
        && let Some(page) = listing.next_page_restarting(&session.metadata).await?
    {
        for found in page.iter().take(limit - entries.len()) {
            entries.push(Entry::of(session, join(path, &found.name)?, found)?);
        }
    }
    Ok(entries)
}

pub(crate) fn join(path: &RemotePath, name: &FileName) -> Result<RemotePath, ClientError> {
    path.join(name.clone()).map_err(|why| ClientError::invalid_name(name.as_str(), why))
}

pub(crate) fn parse_path(text: String) -> Result<RemotePath, ClientError> {
    text.parse().map_err(|why| ClientError::invalid_name(text, why))
}

/// The total length and the number of the files below a directory.
pub(crate) async fn tree_size(
    session: &Session,
    path: &RemotePath,
) -> Result<(u64, u64), ClientError> {
    let (_, mut walk) = session.walk_tree(path, usize::MAX).await?;
    let (mut bytes, mut files) = (0u64, 0);
    while let Some(visit) = walk.next().await? {
        if visit.stat.kind == Kind::File {
            (bytes, files) = (bytes.saturating_add(visit.stat.length), files + 1);
        }
    }
    Ok((bytes, files))
}

/// Omits an unreadable part of a listing that spans several users, so that one user cannot hide the others.
pub(crate) fn or_omit<T: Default>(
    session: &Session,
    path: &RemotePath,
    part: Result<T, ClientError>,
) -> Result<T, ClientError> {
    match part {
        Ok(part) => return Ok(part),
        Err(ClientError::Tampered { what }) => {
            session.metadata.skip(ClientError::tampered(format!("{path}: {what}")))?
        }
        Err(error) if error.is_verification_failure() => session.metadata.skip(error)?,
        Err(error @ ClientError::Newer { .. }) => session.metadata.skip(error)?,
        Err(error) if error.is_temporary() || error.is_fatal() => return Err(error),
        // The item was removed or unshared during the listing.
        Err(ClientError::NotFound { .. } | ClientError::Denied { .. }) => {}
        // The error may contain a path, which a gateway must not log.
        Err(_) => tracing::warn!("omitting an unreadable item from a listing"),
    }
    Ok(T::default())
}
