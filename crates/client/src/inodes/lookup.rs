//! Looks up one path with all its attributes, and creates directories where a lookup found nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_crypto::content::Attrs;
use coffer_model::id::InodeId;
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;

use crate::inodes::attributes::{InodeInfo, UserXattrs, user_xattrs, version_tag};
use crate::metadata::inode::{
    Directory, Found, Keys, Located, attrs_and_head, join, open_attributes, open_version_info,
};
use crate::namespace::resolve::{Place, want_small_file};
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Keys verified longer ago than this are verified again before encrypting, because a revocation may have rotated them.
const KEYS_AGE_MAX: Duration = Duration::from_secs(1);
/// The mode of `/`, and of the directories that only lead to a share.
const VIRTUAL_MODE: u32 = 0o555;

/// An entry's summary, its attributes if the user can open them, and a link's target.
type Described = (InodeInfo, Option<Attrs>, Option<Vec<u8>>);

/// The verified result of a lookup.
pub struct Lookup {
    /// None if the directory exists, but has no such name.
    pub info: Option<InodeInfo>,
    pub xattrs: UserXattrs,
    /// The target of a symbolic link.
    pub target: Option<Vec<u8>>,
    pub(crate) path: RemotePath,
    pub(crate) located: Option<Located>,
    pub(crate) verified: Instant,
}

impl Lookup {
    /// The directory that contains the name, if the user can open it.
    pub fn parent(&self) -> Option<InodeId> {
        let parent = &self.located.as_ref()?.parent;
        (!parent.is_inaccessible()).then_some(parent.inode)
    }

    /// If the name does not exist, a handle for creating an item there.
    pub fn vacancy(&self) -> Option<Vacancy> {
        let Located { parent, found, .. } =
            self.located.as_ref().filter(|_| self.info.is_none())?;
        let (path, parent, tombstone) = (self.path.clone(), Arc::clone(parent), found.clone());
        Some(Vacancy { path, parent, tombstone, verified: self.verified })
    }
}

/// A name that is presumed free, with the keys of its directory. Creating an item there needs no further lookup.
#[derive(Clone)]
pub struct Vacancy {
    pub(crate) path: RemotePath,
    pub(crate) parent: Arc<Directory>,
    pub(crate) tombstone: Option<Found>,
    pub(crate) verified: Instant,
}

impl Vacancy {
    /// A vacancy for another name in the same directory; `None` if the keys are due to be verified again.
    pub fn at(&self, path: RemotePath) -> Option<Self> {
        (self.verified.elapsed() < KEYS_AGE_MAX / 2).then(|| self.at_any_age(path))
    }

    /// Like [`Self::at`], without the age limit. Old keys are verified again before use.
    pub fn at_any_age(&self, path: RemotePath) -> Self {
        let tombstone = self.tombstone.clone().filter(|it| path.names().last() == Some(&it.name));
        Self { path, parent: Arc::clone(&self.parent), tombstone, verified: self.verified }
    }
}

pub(crate) fn last_name(path: &RemotePath) -> Result<&FileName, ClientError> {
    path.names().last().ok_or_else(|| ClientError::IsAHome { what: path.to_string() })
}

impl Session {
    pub(crate) fn are_keys_fresh(&self, verified: Instant) -> bool {
        verified.elapsed() < KEYS_AGE_MAX && !self.has_moved_since(verified)
    }

    /// Looks up a path whose directory must exist. With `to_read`, the response includes a ticket for the first chunks.
    #[boxed]
    pub async fn lookup(&self, path: &RemotePath, to_read: bool) -> Result<Lookup, ClientError> {
        let (verified, xattrs) = (Instant::now(), UserXattrs::new());
        let mut lookup = Lookup {
            info: None,
            xattrs,
            target: None,
            path: path.clone(),
            located: None,
            verified,
        };
        let cluster = &self.connection().cluster;
        match self.place(path, if to_read { want_small_file() } else { attrs_and_head() }).await? {
            Place::Top | Place::ShareAncestor(_) => {
                lookup.info = Some(InodeInfo::bare(None, Kind::Directory, VIRTUAL_MODE));
            }
            Place::Home(root) => {
                let attrs = self.metadata.attrs_of(root.inode, &root.vault).await?;
                let attrs = open_attributes(cluster, root.inode, Keys::Directory(&root), &attrs)?;
                lookup.info = Some(InodeInfo::of(root.inode, Kind::Directory, &attrs));
                lookup.xattrs = user_xattrs(&attrs.xattrs);
            }
            Place::Name(located) => {
                if let Some(found) = located.current() {
                    let (info, attrs, target) = self.inode_info(found)?;
                    let xattrs = attrs.map(|attrs| user_xattrs(&attrs.xattrs)).unwrap_or_default();
                    (lookup.info, lookup.xattrs, lookup.target) = (Some(info), xattrs, target);
                }
                lookup.located = Some(*located);
            }
        }
        Ok(lookup)
    }

    pub(crate) fn inode_info(&self, found: &Found) -> Result<Described, ClientError> {
        let (cluster, id, kind) = (&self.connection().cluster, found.inode(), found.kind());
        let (mut info, mut opened) = (InodeInfo::bare(Some(id), kind, 0), None);
        if let Some(attrs) = &found.attrs {
            let attrs = open_attributes(cluster, id, found.secret.keys()?, attrs)?;
            (info, opened) = (InodeInfo::of(id, kind, &attrs), Some(attrs));
        }
        let mut target = None;
        if let (Some(keys), Some(head)) = (found.file_keys(), &found.head) {
            let version = open_version_info(cluster, id, keys, head)?;
            (info.length, info.version_tag) = (version.length, version_tag(&head.hash));
            match kind {
                Kind::Symlink => target = version.inline.map(|target| target.to_vec()),
                _ => info.mtime_ns = version.mtime_ns,
            }
        }
        Ok((info, opened, target))
    }

    /// Creates a directory in the vacancy's parent, even if another directory has since taken the parent's path.
    /// Returns its attributes, and a vacancy inside it.
    #[boxed]
    pub async fn create_directory(
        &self,
        vacancy: Vacancy,
        mode: u32,
        mtime_ns: i64,
    ) -> Result<(InodeInfo, Option<Vacancy>), ClientError> {
        let Vacancy { path, mut parent, mut tombstone, verified } = vacancy;
        let name = last_name(&path)?.clone();
        let mut is_current = self.are_keys_fresh(verified) && !self.must_resolve(&parent, None);
        let mut attempts = self.attempts(path.to_string());
        let (parent, verified) = loop {
            if !std::mem::take(&mut is_current) {
                let located = self.locate_to_link(&path, attrs_and_head()).await?;
                if located.parent.inode != parent.inode {
                    return Err(ClientError::not_found(format!("the directory of {path}")));
                }
                if located.current().is_some() {
                    return Err(ClientError::Exists { what: path.to_string() });
                }
                (parent, tombstone) = (located.parent, located.found);
            }
            let previous = tombstone.as_ref().map(|found| found.hash);
            let (directory, op) = self.new_directory(&parent, &name, previous, mode, mtime_ns);
            // A successful op proves that the keys were current at this time.
            let verified = Instant::now();
            match self.metadata.changes()?.apply(op).await? {
                Ok(_) => break (directory, verified),
                Err(rejection) => self.retry(&mut attempts, rejection, &path).await?,
            }
        };
        let info =
            InodeInfo { mtime_ns, ..InodeInfo::bare(Some(parent.inode), Kind::Directory, mode) };
        let child_path = join(&path, &name).ok();
        Ok((info, child_path.map(|path| Vacancy { path, parent, tombstone: None, verified })))
    }
}
