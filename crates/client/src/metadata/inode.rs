//! Inodes with their decrypted keys. Decrypts the name and wrapped key of a verified entry with its directory's key,
//! and encrypts new entries.
//!
//! A file's or directory's key is rotated when a user who knows it loses access. Existing data is not re-encrypted, so
//! previous keys are kept beside the latest.

use std::sync::Arc;

use bytes::Bytes;
use coffer_crypto::content::{Attrs, Mode, VersionInfo, Xattrs};
use coffer_crypto::keys::{ChildSecret, DirectorySecret, FileKey, ObjectKey};
use coffer_crypto::names::NameContext;
use coffer_crypto::padding::Padding;
use coffer_crypto::random::random_bytes;
use coffer_crypto::seal::{
    AttrsContext, VersionContext, open_attrs, open_version, seal_attrs, seal_version,
};
use coffer_crypto::wrap::WrapContext;
use coffer_model::hash::payload_hash;
use coffer_model::id::{ClusterId, InodeId, NameTag, PrincipalId, WriteId};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::{
    AttrsLeaf, EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind, LeafHash, VAULT_ROOT_WRAP,
    key_in_wrap,
};
use coffer_proto::v1 as pb;

use crate::metadata::Metadata;
use crate::metadata::shares::MESSAGES;
use crate::metadata::verify::{Checked, Vault};
use crate::types::directory_id::DirectoryId;
use crate::types::error::ClientError;
use crate::types::stat::Stat;

/// The key generation of a new inode.
pub(crate) const FIRST_KEY: u32 = 1;

/// A directory with its decrypted keys.
pub(crate) struct Directory {
    pub(crate) inode: InodeId,
    /// The latest keys.
    pub(crate) secret: DirectorySecret,
    /// The generation of `secret`.
    pub(crate) generation: u32,
    previous: Vec<(u32, DirectorySecret)>,
    /// The share or home that contains the directory.
    pub(crate) vault: Arc<Vault>,
    /// Whether a revoked user knows the latest keys. If so, they must be rotated before anything is encrypted.
    pub(crate) is_exposed: bool,
}

impl Directory {
    pub(crate) fn new(inode: InodeId, secret: DirectorySecret, vault: &Arc<Vault>) -> Self {
        let vault = Arc::clone(vault);
        Self {
            inode,
            secret,
            generation: FIRST_KEY,
            previous: Vec::new(),
            vault,
            is_exposed: false,
        }
    }

    /// The root of a home, with its current key generation and all previous keys.
    pub(crate) fn of_home(
        inode: InodeId,
        (generation, secret): (u32, DirectorySecret),
        previous: Vec<DirectorySecret>,
        vault: &Arc<Vault>,
    ) -> Self {
        let previous = (FIRST_KEY..).zip(previous).collect();
        Self { generation, previous, ..Self::new(inode, secret, vault) }
    }

    /// A placeholder for the inaccessible parent of a directly shared item.
    pub(crate) fn inaccessible(vault: &Arc<Vault>) -> Self {
        Self::new(InodeId::from_bytes([0; 16]), DirectorySecret::generate(), vault)
    }

    /// Whether this is the placeholder from [`Self::inaccessible`].
    pub(crate) fn is_inaccessible(&self) -> bool {
        self.inode == InodeId::from_bytes([0; 16])
    }

    /// The directory's identifier, which commits to its current key.
    pub(crate) fn id(&self, cluster: &ClusterId) -> DirectoryId {
        let Self { inode, generation, .. } = *self;
        DirectoryId {
            inode,
            generation,
            commitment: self.secret.commitment(cluster, &inode, generation),
        }
    }

    /// Whether its keys include the one that `id` commits to.
    pub(crate) fn has_id(&self, cluster: &ClusterId, id: &DirectoryId) -> bool {
        let secret = self.of(id.generation);
        secret.is_ok_and(|it| it.commitment(cluster, &self.inode, id.generation) == id.commitment)
    }

    /// Encrypts the name of `inode` with the current key, and returns that key's generation too.
    pub(crate) fn seal_name(
        &self,
        cluster: &ClusterId,
        inode: InodeId,
        name: &FileName,
    ) -> (u32, Vec<u8>) {
        let context = NameContext { cluster: *cluster, directory: self.inode, inode };
        (self.generation, self.secret.seal_name(&context, &random_bytes(), name))
    }

    /// Like [`Self::seal_name`], with the oldest known key, which remains available after a server rollback.
    pub(crate) fn seal_name_with_oldest_key(
        &self,
        cluster: &ClusterId,
        inode: InodeId,
        name: &FileName,
    ) -> (u32, Vec<u8>) {
        let Some((generation, secret)) =
            self.previous.iter().min_by_key(|(generation, _)| *generation)
        else {
            return self.seal_name(cluster, inode, name);
        };
        let context = NameContext { cluster: *cluster, directory: self.inode, inode };
        (*generation, secret.seal_name(&context, &random_bytes(), name))
    }

    /// Decrypts the name of `inode`, which must have this tag.
    pub(crate) fn open_sealed_name(
        &self,
        cluster: &ClusterId,
        inode: InodeId,
        tag: &NameTag,
        (generation, sealed): (u32, &[u8]),
    ) -> Result<FileName, ClientError> {
        let context = NameContext { cluster: *cluster, directory: self.inode, inode };
        Ok(self.of(generation)?.open_name(&context, sealed, tag)?)
    }

    fn of(&self, generation: u32) -> Result<&DirectorySecret, ClientError> {
        if generation == self.generation {
            return Ok(&self.secret);
        }
        let previous = self.previous.iter().find(|(it, _)| *it == generation);
        previous.map(|(_, secret)| secret).ok_or_else(|| unknown_key(generation, self.generation))
    }
}

/// A file's current and previous keys.
pub(crate) struct FileKeys {
    generation: u32,
    latest: FileKey,
    previous: Vec<(u32, FileKey)>,
}

impl FileKeys {
    pub(crate) const fn new(key: FileKey) -> Self {
        Self { generation: FIRST_KEY, latest: key, previous: Vec::new() }
    }

    /// The latest key, which encrypts all new data.
    pub(crate) const fn latest(&self) -> &FileKey {
        &self.latest
    }

    pub(crate) const fn generation(&self) -> u32 {
        self.generation
    }

    pub(crate) fn of(&self, generation: u32) -> Result<&FileKey, ClientError> {
        if generation == self.generation {
            return Ok(&self.latest);
        }
        let previous = self.previous.iter().find(|(it, _)| *it == generation);
        previous.map(|(_, key)| key).ok_or_else(|| unknown_key(generation, self.generation))
    }
}

fn unknown_key(generation: u32, latest: u32) -> ClientError {
    if generation > latest {
        // The key was rotated after it was fetched.
        return ClientError::Conflict { what: "a key".to_owned() };
    }
    ClientError::tampered(format!("the key of generation {generation} is missing"))
}

fn key_kind_mismatch() -> ClientError {
    ClientError::tampered("a key's type does not match its entry")
}

fn directory_key(key: (u32, ChildSecret)) -> Result<(u32, DirectorySecret), ClientError> {
    match key {
        (generation, ChildSecret::Directory(secret)) => Ok((generation, secret)),
        (_, ChildSecret::File(_)) => Err(key_kind_mismatch()),
    }
}

fn file_key(key: (u32, ChildSecret)) -> Result<(u32, FileKey), ClientError> {
    match key {
        (generation, ChildSecret::File(key)) => Ok((generation, key)),
        (_, ChildSecret::Directory(_)) => Err(key_kind_mismatch()),
    }
}

/// The decrypted keys of an entry.
#[derive(Clone)]
pub(crate) enum Secret {
    Directory(Arc<Directory>),
    File(Arc<FileKeys>),
    /// The item has its own access list, which excludes this user.
    Closed,
}

impl Secret {
    /// Whether these keys include the current key of `earlier`, which proves that their creator knew that key.
    pub(crate) fn continues(&self, earlier: Keys<'_>, cluster: &ClusterId, inode: InodeId) -> bool {
        let (generation, key) = earlier.latest();
        let commitment = |key: ObjectKey<'_>| key.commitment(cluster, &inode, generation);
        self.keys()
            .and_then(|keys| keys.of(generation))
            .is_ok_and(|own_key| commitment(own_key) == commitment(key))
    }

    /// The keys, or `Denied` if the user has none.
    pub(crate) fn keys(&self) -> Result<Keys<'_>, ClientError> {
        match self {
            Self::Directory(directory) => Ok(Keys::Directory(directory)),
            Self::File(keys) => Ok(Keys::File(keys)),
            Self::Closed => Err(ClientError::Denied { what: "it is not shared with you".into() }),
        }
    }
}

/// A borrowed view of a file's or directory's keys.
#[derive(Clone, Copy)]
pub(crate) enum Keys<'a> {
    Directory(&'a Directory),
    File(&'a FileKeys),
    /// The first key of an inode that is being created.
    New(ObjectKey<'a>),
}

impl<'a> Keys<'a> {
    /// The current key with its generation.
    pub(crate) fn latest(self) -> (u32, ObjectKey<'a>) {
        match self {
            Self::Directory(directory) => (directory.generation, (&directory.secret).into()),
            Self::File(keys) => (keys.generation, (&keys.latest).into()),
            Self::New(key) => (FIRST_KEY, key),
        }
    }

    fn of(self, generation: u32) -> Result<ObjectKey<'a>, ClientError> {
        match self {
            Self::Directory(directory) => directory.of(generation).map(Into::into),
            Self::File(keys) => keys.of(generation).map(Into::into),
            Self::New(key) if generation == FIRST_KEY => Ok(key),
            Self::New(_) => Err(unknown_key(generation, FIRST_KEY)),
        }
    }
}

/// An inode's decrypted keys, current and previous.
pub(crate) struct DecryptedKeys {
    pub(crate) generation: u32,
    pub(crate) latest: ChildSecret,
    pub(crate) previous: Vec<(u32, ChildSecret)>,
}

impl DecryptedKeys {
    /// All keys with their generations, latest first.
    pub(crate) fn all(&self) -> impl DoubleEndedIterator<Item = (u32, &ChildSecret)> {
        let previous = self.previous.iter().map(|(generation, secret)| (*generation, secret));
        std::iter::once((self.generation, &self.latest)).chain(previous)
    }
}

/// A verified directory entry, with the requested parts of its inode.
#[derive(Clone)]
pub(crate) struct Found {
    pub(crate) key: EntryKey,
    pub(crate) entry: EntryLeaf,
    pub(crate) hash: LeafHash,
    /// The user who created the entry.
    pub(crate) author: PrincipalId,

    pub(crate) name: FileName,
    pub(crate) secret: Secret,
    /// The share or home that contains the item.
    pub(crate) vault: Arc<Vault>,
    /// Whether the keys must be rotated before anything is encrypted with them.
    pub(crate) is_exposed: bool,
    pub(crate) attrs: Option<Checked<AttrsLeaf>>,
    pub(crate) head: Option<Checked<HeadLeaf>>,
    pub(crate) pages: Vec<Bytes>,
    pub(crate) ticket: Bytes,
    /// The number of versions that earlier files had at this name. For a tombstone, includes the deleted file's.
    pub(crate) versions_before: u64,
}

impl Found {
    pub(crate) fn is_live(&self) -> bool {
        self.entry.state == EntryState::Live
    }

    /// Whether the item has its own access list, which excludes the user.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.secret, Secret::Closed)
    }

    pub(crate) fn inode(&self) -> InodeId {
        self.entry.inode
    }

    /// Whether this is a home's messages directory.
    pub(crate) fn has_messages(&self) -> bool {
        self.entry.is_vault_root()
            && self.name.as_str() == MESSAGES
            && self.key.directory == self.vault.home()
    }

    /// The current version's number at this name, or 0 for a directory.
    pub(crate) fn version(&self) -> u64 {
        self.head.as_ref().map_or(0, |head| self.versions_before + head.leaf.version)
    }

    /// The etag: the hash of a file's head leaf, or of a directory's entry.
    pub(crate) fn etag(&self) -> String {
        self.head.as_ref().map_or(self.hash, |head| head.hash).as_hash().to_string()
    }

    /// The number of versions at this name so far, from which a successor continues.
    pub(crate) fn versions_so_far(&self) -> u64 {
        match (self.is_live(), &self.head) {
            (false, _) => self.versions_before,
            (true, Some(head)) => self.versions_before + head.leaf.version,
            (true, None) => self.versions_before + 1,
        }
    }

    pub(crate) fn kind(&self) -> Kind {
        self.entry.kind
    }

    pub(crate) fn directory(&self) -> Option<&Arc<Directory>> {
        match &self.secret {
            Secret::Directory(directory) => Some(directory),
            Secret::File(_) | Secret::Closed => None,
        }
    }

    pub(crate) fn file_keys(&self) -> Option<&Arc<FileKeys>> {
        match &self.secret {
            Secret::File(keys) => Some(keys),
            Secret::Directory(_) | Secret::Closed => None,
        }
    }
}

/// Converts decrypted keys to file or directory keys, checking them against the entry's kind.
pub(crate) fn keys_of(
    inode: InodeId,
    kind: Kind,
    opened: DecryptedKeys,
    vault: &Arc<Vault>,
    is_exposed: bool,
) -> Result<Secret, ClientError> {
    let DecryptedKeys { generation, latest, previous } = opened;
    match (latest, kind) {
        (ChildSecret::Directory(secret), Kind::Directory) => {
            let previous = previous.into_iter().map(directory_key).collect::<Result<_, _>>()?;
            let vault = Arc::clone(vault);
            let directory = Directory { inode, secret, generation, previous, vault, is_exposed };
            Ok(Secret::Directory(Arc::new(directory)))
        }
        (ChildSecret::File(latest), Kind::File | Kind::Symlink) => {
            let previous = previous.into_iter().map(file_key).collect::<Result<_, _>>()?;
            Ok(Secret::File(Arc::new(FileKeys { generation, latest, previous })))
        }
        _ => Err(key_kind_mismatch()),
    }
}

/// Unwraps an entry's key with its directory's key. Returns it with its generation.
pub(crate) fn child_secret(
    cluster: &ClusterId,
    directory: &Directory,
    entry: &EntryLeaf,
) -> Result<(u32, ChildSecret), ClientError> {
    let (generation, wrap) = key_in_wrap(&entry.wrap);
    let context = WrapContext {
        cluster: *cluster,
        directory: directory.inode,
        child: entry.inode,
        generation: entry.generation,
    };
    Ok((generation, directory.of(entry.generation)?.unwrap(&context, wrap)?))
}

/// The key to wrap in a new entry.
pub(crate) enum Wrapped<'a> {
    /// A key generation and its key.
    Key(u32, &'a ChildSecret),
    /// No key: the entry is a share root, whose key is in its access record.
    VaultRoot,
}

/// Builds a live entry for `inode` under `name`, and the encrypted name that is its payload.
pub(crate) fn seal_entry(
    cluster: &ClusterId,
    directory: &Directory,
    name: &FileName,
    (inode, kind): (InodeId, Kind),
    wrapped: &Wrapped<'_>,
    adopted_at: u64,
) -> (EntryLeaf, Vec<u8>) {
    let (_, sealed_name) = directory.seal_name(cluster, inode, name);
    let context = WrapContext {
        cluster: *cluster,
        directory: directory.inode,
        child: inode,
        generation: directory.generation,
    };
    let wrap = match wrapped {
        Wrapped::Key(FIRST_KEY, secret) => directory.secret.wrap(&context, secret),
        Wrapped::Key(generation, secret) => {
            [generation.to_le_bytes().to_vec(), directory.secret.wrap(&context, secret)].concat()
        }
        Wrapped::VaultRoot => VAULT_ROOT_WRAP.to_vec(),
    };
    let leaf = EntryLeaf {
        inode,
        kind,
        state: EntryState::Live,
        name: payload_hash(&sealed_name),
        wrap,
        generation: directory.generation,
        adopted_at,
    };
    (leaf, sealed_name)
}

/// Decrypts verified attributes.
pub(crate) fn open_attributes(
    cluster: &ClusterId,
    inode: InodeId,
    keys: Keys<'_>,
    attrs: &Checked<AttrsLeaf>,
) -> Result<Attrs, ClientError> {
    let context = AttrsContext { cluster: *cluster, inode };
    let key = keys.of(attrs.leaf.generation)?;
    Ok(Attrs::decode(&open_attrs(key, &context, &attrs.payload)?)?)
}

/// Encrypts attributes, and returns their leaf and payload.
pub(crate) fn seal_attributes(
    cluster: &ClusterId,
    inode: InodeId,
    keys: Keys<'_>,
    attrs: &Attrs,
    padding: Padding,
) -> (AttrsLeaf, Vec<u8>) {
    let context = AttrsContext { cluster: *cluster, inode };
    let (generation, key) = keys.latest();
    let payload = seal_attrs(key, &context, &random_bytes(), &attrs.encode(padding));
    (AttrsLeaf { payload: payload_hash(&payload), generation }, payload)
}

/// Decrypts a verified version's metadata, and checks that its length matches its slot count.
pub(crate) fn open_version_info(
    cluster: &ClusterId,
    inode: InodeId,
    keys: &FileKeys,
    head: &Checked<HeadLeaf>,
) -> Result<VersionInfo, ClientError> {
    let leaf = &head.leaf;
    let context = VersionContext { cluster: *cluster, inode, write: leaf.write };
    let key = keys.of(leaf.generation)?;
    let info = VersionInfo::decode(&open_version(key, &context, &head.payload)?)?;
    let slots = match info.inline {
        Some(_) => 0,
        None => info.length.div_ceil(leaf.class.bytes()),
    };
    if slots != leaf.slots {
        return Err(ClientError::tampered("a version's length does not match its slots"));
    }
    Ok(info)
}

/// Encrypts a version's metadata.
pub(crate) fn seal_version_info(
    cluster: &ClusterId,
    inode: InodeId,
    write: WriteId,
    key: &FileKey,
    info: &VersionInfo,
    padding: Padding,
) -> Result<Vec<u8>, ClientError> {
    let context = VersionContext { cluster: *cluster, inode, write };
    Ok(seal_version(key, &context, &info.encode(padding)?))
}

/// Permission bits of a new home.
pub(crate) const HOME_MODE: u32 = 0o755;

pub(crate) fn plain_attrs(mode: u32, mtime_ns: i64) -> Attrs {
    Attrs { mode: Mode::from_bits(mode), mtime_ns, xattrs: Xattrs::default() }
}

/// The tombstone that deletes an entry, and its leaf hash.
pub(crate) fn tombstone(
    cluster: &coffer_model::id::ClusterId,
    found: &Found,
) -> (EntryLeaf, LeafHash) {
    let leaf = EntryLeaf { state: EntryState::Deleted, ..found.entry.clone() };
    let object = coffer_model::object::Object::Entry(found.key);
    let sealed = coffer_model::object::Leaf::Entry(leaf.clone());
    let hash = LeafHash::of(cluster, &object, Some(found.hash), &sealed);
    (leaf, hash)
}

/// The result of looking up a name in an existing directory.
pub(crate) struct Located {
    pub(crate) parent: Arc<Directory>,
    pub(crate) name: FileName,
    /// The live entry or tombstone at the name, if any.
    pub(crate) found: Option<Found>,
}

impl Located {
    pub(crate) fn current(&self) -> Option<&Found> {
        self.found.as_ref().filter(|found| found.is_live())
    }

    /// The live entry, or `NotFound`.
    pub(crate) fn live(self, path: &RemotePath) -> Result<Found, ClientError> {
        self.found.filter(Found::is_live).ok_or_else(|| ClientError::not_found(path))
    }
}

/// Query options that select the attributes and the current version, without slots.
pub(crate) fn attrs_and_head() -> pb::Want {
    pb::Want { attrs: true, head: true, ..pb::Want::default() }
}

/// Query options that select only the entry.
pub(crate) fn nothing() -> pb::Want {
    pb::Want::default()
}

pub(crate) fn join(directory: &RemotePath, name: &FileName) -> Result<RemotePath, ClientError> {
    directory.join(name.clone()).map_err(|why| ClientError::invalid_name(name.as_str(), why))
}

impl Metadata {
    /// Decrypts a verified entry's metadata into a [`Stat`].
    pub(crate) fn describe(&self, found: &Found) -> Result<Stat, ClientError> {
        let (cluster, inode) = (&self.connection().cluster, found.inode());
        let mut stat = Stat {
            inode: Some(inode),
            directory: found.directory().map(|directory| Box::new(directory.id(cluster))),
            kind: found.kind(),
            mode: 0,
            mtime_ns: 0,
            length: 0,
            version: 0,
            class: None,
            target: None,
            etag: Some(found.etag()),
            has_access_list: found.entry.is_vault_root(),
            is_restricted: found.is_closed()
                || found.entry.is_vault_root()
                    && found.vault.shared().is_some_and(|list| {
                        list.leaf.restricted && !list.members.iter().any(|it| it.is_everybody())
                    }),
        };
        if let Some(attrs) = &found.attrs {
            let attrs = open_attributes(cluster, inode, found.secret.keys()?, attrs)?;
            (stat.mode, stat.mtime_ns) = (attrs.mode.bits(), attrs.mtime_ns);
        }
        if let (Secret::File(key), Some(head)) = (&found.secret, &found.head) {
            let info = open_version_info(cluster, inode, key, head)?;
            (stat.length, stat.version) = (info.length, found.version());
            if found.kind() == Kind::Symlink {
                stat.target = info.inline.map(|target| target.to_vec());
            } else {
                stat.mtime_ns = info.mtime_ns;
                stat.class = Some(head.leaf.class);
            }
        }
        Ok(stat)
    }
}
