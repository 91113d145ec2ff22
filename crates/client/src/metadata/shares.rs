//! Lists and caches the shares that the user can access: the roots from which paths in other homes are resolved.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coffer_model::access::EVERYBODY;
use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, VAULT_ROOT_WRAP};
use coffer_proto::v1 as pb;
use tokio::sync::Mutex;

use crate::metadata::Metadata;
use crate::metadata::inode::{Directory, Found, Located, Secret};
use crate::metadata::verify::{ShareList, SharedRoot};
use crate::types::error::ClientError;

/// How long the list of shares is cached. Servers reject a revoked user regardless.
const SHARES_AGE_MAX: Duration = Duration::from_secs(3);

/// The directory in a home that holds messages. It is listed only on request.
pub(crate) const MESSAGES: &str = ".coffer";

/// The cached lists of the user's shares and of published folders. Concurrent callers share one query.
#[derive(Default)]
pub(crate) struct Shares {
    own: Mutex<Option<Cached>>,
    public: Mutex<Option<Cached>>,
    /// Counts how often the lists were invalidated.
    generation: AtomicU64,
}

struct Cached {
    generation: u64,
    at: Instant,
    list: ShareList,
}

impl Shares {
    async fn cached(
        &self,
        slot: &Mutex<Option<Cached>>,
        fetch: impl Future<Output = Result<ShareList, ClientError>>,
    ) -> Result<ShareList, ClientError> {
        let (min_generation, requested_at) =
            (self.generation.load(Ordering::SeqCst), Instant::now());
        let mut slot = slot.lock().await;
        let is_fresh =
            |it: &&Cached| it.generation >= min_generation && requested_at < it.at + SHARES_AGE_MAX;
        if let Some(cached) = slot.as_ref().filter(is_fresh) {
            return Ok(cached.list.clone());
        }
        let generation = self.generation.load(Ordering::SeqCst);
        let list = fetch.await?;
        *slot = Some(Cached { generation, at: Instant::now(), list: list.clone() });
        Ok(list)
    }
}

impl SharedRoot {
    /// Whether the share is a messages directory.
    pub(crate) fn has_messages(&self) -> bool {
        self.path.names().first().is_some_and(|name| name.as_str() == MESSAGES)
    }
}

impl Metadata {
    /// Everything that others have shared with the user, directly or through a group.
    pub(crate) async fn own_shares(&self) -> Result<ShareList, ClientError> {
        self.shares().cached(&self.shares().own, Box::pin(self.fetch_own_shares())).await
    }

    /// The published folders.
    pub(crate) async fn public_shares(&self) -> Result<ShareList, ClientError> {
        self.shares().cached(&self.shares().public, Box::pin(self.shares_listing(EVERYBODY))).await
    }

    /// The user's shares, for a listing: those that fail verification are reported.
    pub(crate) async fn listed_roots(&self) -> Result<Arc<Vec<SharedRoot>>, ClientError> {
        self.report_failures(self.own_shares().await?)
    }

    /// Like [`Self::listed_roots`], for published folders.
    pub(crate) async fn listed_public_roots(&self) -> Result<Arc<Vec<SharedRoot>>, ClientError> {
        self.report_failures(self.public_shares().await?)
    }

    /// Like [`Self::listed_roots`], for the visible shares whose access list includes `listed`.
    pub(crate) async fn shares_of(
        &self,
        listed: PrincipalId,
    ) -> Result<Vec<SharedRoot>, ClientError> {
        // Load the user's group keys first: they decrypt what is shared with those groups.
        self.own_shares().await?;
        self.report_failures(self.shares_listing(listed).await?).map(Arc::unwrap_or_clone)
    }

    fn report_failures(&self, list: ShareList) -> Result<Arc<Vec<SharedRoot>>, ClientError> {
        list.failures.into_iter().try_for_each(|(_, error)| self.skip(error))?;
        Ok(list.roots)
    }

    /// Whether the user can read a path only because it is published.
    pub(crate) async fn is_public(&self, path: &RemotePath) -> Result<bool, ClientError> {
        let covers = |list: ShareList| list.roots.iter().any(|root| root.path.contains(path));
        if path.home().is_none_or(|home| home == self.name()) || covers(self.own_shares().await?) {
            return Ok(false);
        }
        // Refresh the cache: the path may have been shared or published just now.
        self.invalidate_shares();
        Ok(!covers(self.own_shares().await?) && covers(self.public_shares().await?))
    }

    pub(crate) fn invalidate_shares(&self) {
        self.shares().generation.fetch_add(1, Ordering::SeqCst);
    }

    /// The path and keys of the user's home, or of a share.
    pub(crate) async fn root(&self, inode: InodeId) -> Result<(RemotePath, Secret), ClientError> {
        if inode == self.home() {
            return Ok((self.home_path()?, Secret::Directory(Arc::clone(self.own_home()))));
        }
        let mut failure = None;
        for is_public in [false, true, false] {
            let list =
                if is_public { self.public_shares().await? } else { self.own_shares().await? };
            if let Some(root) = list.roots.iter().find(|root| root.vault.inode() == inode) {
                return Ok((root.path.clone(), root.secret.clone()));
            }
            failure = failure.or(list.failures.into_iter().next().map(|(_, error)| error));
            if is_public {
                // Refresh the cache: the item may have been shared just now.
                self.invalidate_shares();
            }
        }
        Err(failure.unwrap_or_else(|| ClientError::Denied {
            what: "it is not shared with you".to_owned(),
        }))
    }

    async fn fetch_own_shares(&self) -> Result<ShareList, ClientError> {
        let mut list = self.fetch_with_groups().await?;
        // Retry once: a group's key was rotated between two queries.
        if list.failures.iter().any(|(_, error)| matches!(error, ClientError::Conflict { .. })) {
            list = self.fetch_with_groups().await?;
        }
        Ok(list)
    }

    async fn fetch_with_groups(&self) -> Result<ShareList, ClientError> {
        let ShareList { roots: direct, mut failures } =
            self.shares_listing(self.principal()).await?;
        let homes = direct.iter().filter(|root| root.vault.is_group_home());
        let homes: Vec<_> = homes.filter_map(|home| Some((home.vault.owner()?, home))).collect();
        *self.connection().groups.lock() =
            homes.iter().map(|(group, home)| (*group, Arc::clone(&home.vault))).collect();
        let mut roots = direct.to_vec();
        for (group, home) in homes {
            let list = self.shares_listing(group).await?;
            let through = |root: &SharedRoot| SharedRoot {
                role: root.role.min(home.role),
                group: Some(home.owner.clone()),
                ..root.clone()
            };
            roots.extend(list.roots.iter().map(through));
            failures.extend(list.failures);
        }
        roots.retain(|root| root.vault.is_open() && root.vault.owner() != Some(self.principal()));
        Ok(ShareList { roots: Arc::new(highest_roles(roots)), failures })
    }

    /// Builds a lookup result for a directly shared file, whose directory the user cannot open.
    pub(crate) async fn shared_file(
        &self,
        root: &SharedRoot,
        name: &FileName,
        want: pb::Want,
    ) -> Result<Located, ClientError> {
        let (vault, inode) = (&root.vault, root.vault.inode());
        let parent = Arc::new(Directory::inaccessible(vault));
        let version = match self.at() {
            0 => 0,
            at => self
                .newest_version(inode, vault, at)
                .await?
                .ok_or_else(|| ClientError::not_found(&root.path))?,
        };
        let (attrs, head) = tokio::try_join!(
            self.attrs_of(inode, vault),
            self.head_of(inode, vault, version, want.to_slot)
        )?;
        let (head, pages) = head.ok_or_else(|| ClientError::tampered("a file has no version"))?;
        if head.leaf.generation.max(attrs.leaf.generation) > root.secret.keys()?.latest().0 {
            return Err(ClientError::Conflict { what: "a key".to_owned() });
        }
        let entry = EntryLeaf {
            inode,
            kind: root.kind,
            state: EntryState::Live,
            name: Hash::from_bytes([0; 32]),
            wrap: VAULT_ROOT_WRAP.to_vec(),
            generation: 0,
            adopted_at: 0,
        };
        let found = Found {
            key: EntryKey { directory: parent.inode, tag: parent.secret.name_tag(name) },
            entry,
            hash: vault.hash(),
            author: vault.owner().unwrap_or(self.principal()),

            name: name.clone(),
            secret: root.secret.clone(),
            vault: Arc::clone(vault),
            is_exposed: !vault.is_current(),
            attrs: Some(attrs),
            head: Some(head),
            pages: pages.pages,
            ticket: pages.ticket,
            versions_before: 0,
        };
        Ok(Located { parent, name: name.clone(), found: Some(found) })
    }

    pub(crate) fn home_path(&self) -> Result<RemotePath, ClientError> {
        let path = format!("/{}", self.name());
        path.parse().map_err(|why| ClientError::invalid_name(path, why))
    }
}

/// Deduplicates shares, keeping the highest role for each, and sorts them by path.
pub(crate) fn highest_roles(roots: Vec<SharedRoot>) -> Vec<SharedRoot> {
    let mut best: BTreeMap<InodeId, SharedRoot> = BTreeMap::new();
    for root in roots {
        if best.get(&root.vault.inode()).is_none_or(|known| known.role < root.role) {
            best.insert(root.vault.inode(), root);
        }
    }
    let mut roots: Vec<_> = best.into_values().collect();
    roots.sort_by_cached_key(|root| root.path.to_string());
    roots
}

/// The directory in a home that holds published folders.
pub(crate) const PUBLIC: &str = "public";
