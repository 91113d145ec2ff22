//! Paged directory listing, with incremental refresh of cached listings.
//!
//! A repeated listing requests only the leaf hashes of each entry. A cached entry that was verified and decrypted
//! earlier stays valid while its hashes are unchanged.

use std::sync::Arc;

use bytes::Bytes;
use coffer_model::id::NameTag;
use coffer_proto::{PAGE_SIZE_MAX, QUERIES_PER_READ};

use crate::metadata::inode::{Directory, Found, attrs_and_head};
use crate::metadata::verify::{LIST_ATTEMPTS, ListError, Listing};
use crate::session::Session;
use crate::session::listings::{CachedEntry, CachedListing};
use crate::types::error::ClientError;
use crate::types::stat::EntryInfo;

const LIST_PAGE_SIZE: u32 = 500;
/// If more entries than this have changed, the cached listing is discarded.
const CHANGED_MAX: usize = QUERIES_PER_READ;

/// Concatenates an entry's leaf hashes in the format of the server's digests.
fn leaf_hashes(found: &Found) -> Bytes {
    let attrs = found.attrs.as_ref().map(|attrs| attrs.hash);
    let head = found.head.as_ref().map(|head| head.hash);
    let hashes = [Some(found.hash), attrs, head].into_iter().flatten();
    hashes.flat_map(|hash| *hash.as_hash().as_bytes()).collect()
}

fn sorted_entries(names: &CachedListing) -> Vec<EntryInfo> {
    let shown = names.values().filter(|listed| !listed.hidden);
    let mut entries: Vec<EntryInfo> = shown.map(|listed| listed.info.clone()).collect();
    entries.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    entries
}

impl Session {
    /// Lists a directory, sorted by name.
    pub(crate) async fn list_directory(
        &self,
        directory: Arc<Directory>,
        deleted: bool,
    ) -> Result<Vec<EntryInfo>, ClientError> {
        if self.metadata.at() > 0 {
            let names = self.list_uncached(directory, false).await?;
            return Ok(sorted_entries(&names));
        }
        let key = (directory.inode, deleted);
        let refreshed = match self.listing_cache().get(&key) {
            Some(cached) => self.refresh_listing(&directory, deleted, &cached).await?,
            None => None,
        };
        let names = match refreshed {
            Some(names) => names,
            None => Arc::new(self.list_uncached(directory, deleted).await?),
        };
        let entries = sorted_entries(&names);
        self.listing_cache().keep(key, names);
        Ok(entries)
    }

    async fn list_uncached(
        &self,
        directory: Arc<Directory>,
        deleted: bool,
    ) -> Result<CachedListing, ClientError> {
        let mut names = CachedListing::new();
        let mut listing = Listing::of(directory, attrs_and_head(), deleted, LIST_PAGE_SIZE);
        listing.prefetches = true;
        let mut attempt = 1;
        loop {
            match listing.next_page(&self.metadata).await {
                Ok(Some(page)) => {
                    for found in page {
                        names.insert(found.key.tag, self.listed(&found)?);
                    }
                }
                Ok(None) => return Ok(names),
                Err(ListError::SnapshotGone) if attempt < LIST_ATTEMPTS => {
                    attempt += 1;
                    names.clear();
                    listing.restart();
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn listed(&self, found: &Found) -> Result<CachedEntry, ClientError> {
        let (name, deleted) = (found.name.clone(), !found.is_live());
        let info = EntryInfo { name, deleted, stat: self.metadata.describe(found)? };
        let version = found.head.as_ref().map_or(0, |head| head.leaf.version);
        Ok(CachedEntry { leaves: leaf_hashes(found), version, info, hidden: found.has_messages() })
    }

    /// Refreshes a cached listing by fetching only the changed entries. Returns `None` if a full listing is needed.
    async fn refresh_listing(
        &self,
        directory: &Arc<Directory>,
        deleted: bool,
        cached: &Arc<CachedListing>,
    ) -> Result<Option<Arc<CachedListing>>, ClientError> {
        let (mut unchanged, mut changed) = (Vec::with_capacity(cached.len()), Vec::new());
        let directory = Arc::clone(directory);
        let mut listing =
            Listing::of(Arc::clone(&directory), attrs_and_head(), deleted, PAGE_SIZE_MAX);
        (listing.prefetches, listing.digests) = (true, true);
        loop {
            let (digests, revision) = match listing.next_digests(&self.metadata).await {
                Ok(Some(page)) => page,
                Ok(None) => break,
                Err(ListError::SnapshotGone) => return Ok(None),
                Err(ListError::Failed(error)) => return Err(error),
            };
            let Some(digests) = digests else { return Ok(None) };
            for (tag, leaves) in digests {
                match cached.get(&tag).filter(|listed| listed.leaves == leaves) {
                    Some(listed) => {
                        self.check_not_rolled_back(listed, revision)?;
                        unchanged.push((tag, listed));
                    }
                    None if changed.len() == CHANGED_MAX => return Ok(None),
                    None => changed.push((tag, leaves)),
                }
            }
        }
        // Pages are sorted, so there are no duplicate names.
        if changed.is_empty() && unchanged.len() == cached.len() {
            return Ok(Some(Arc::clone(cached)));
        }
        let fetched = self.fetch_all(&directory, &changed).await?;
        Ok(fetched.map(|fetched| {
            let unchanged = unchanged.into_iter().map(|(tag, listed)| (tag, listed.clone()));
            Arc::new(unchanged.chain(fetched).collect())
        }))
    }

    /// Rollback check: a cached version must not be older than one seen since.
    fn check_not_rolled_back(
        &self,
        listed: &CachedEntry,
        revision: u64,
    ) -> Result<(), ClientError> {
        match listed.info.stat.inode.filter(|_| listed.version > 0) {
            Some(inode) => self.connection().seen.check_head(inode, listed.version, revision),
            None => Ok(()),
        }
    }

    /// Fetches entries with exactly these leaf hashes. Returns `None` if any has changed, so that the merged listing is
    /// a consistent snapshot.
    async fn fetch_all(
        &self,
        directory: &Arc<Directory>,
        wanted: &[(NameTag, Bytes)],
    ) -> Result<Option<Vec<(NameTag, CachedEntry)>>, ClientError> {
        let mut fetched = Vec::with_capacity(wanted.len());
        let tags: Vec<NameTag> = wanted.iter().map(|(tag, _)| *tag).collect();
        for ((tag, leaves), found) in
            wanted.iter().zip(self.metadata.look_up_tags(directory, &tags).await?)
        {
            let Some(found) = found else { return Ok(None) };
            let listed = self.listed(&found)?;
            if listed.leaves != *leaves {
                return Ok(None);
            }
            fetched.push((*tag, listed));
        }
        Ok(Some(fetched))
    }
}
