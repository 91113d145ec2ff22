//! Inodes with their opened keys: what a verified entry becomes once the directory's key has opened its
//! name and its wrap, and how a new entry is sealed.
//!
//! A file or directory gets another key when somebody has lost access who knows the present one. What was sealed before
//! stays as it is, so the former keys are kept beside the latest.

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

/// The generation of the key that something new has.
pub(crate) const FIRST_KEY: u32 = 1;

/// A directory whose keys are open.
pub(crate) struct Directory {
    pub(crate) inode: InodeId,
    /// Its latest keys.
    pub(crate) secret: DirectorySecret,
    /// Their generation.
    pub(crate) generation: u32,
    former: Vec<(u32, DirectorySecret)>,
    /// The vault it lies in.
    pub(crate) vault: Arc<Vault>,
    /// Whether somebody who has lost access knows the latest keys, so that they are renewed before anything is sealed.
    pub(crate) is_exposed: bool,
}

impl Directory {
    /// One whose keys nobody has renewed.
    pub(crate) fn new(inode: InodeId, secret: DirectorySecret, vault: &Arc<Vault>) -> Self {
        let vault = Arc::clone(vault);
        Self { inode, secret, generation: FIRST_KEY, former: Vec::new(), vault, is_exposed: false }
    }

    /// The root of a home, whose key is of this generation, with those before it.
    pub(crate) fn of_home(
        inode: InodeId,
        (generation, secret): (u32, DirectorySecret),
        former: Vec<DirectorySecret>,
        vault: &Arc<Vault>,
    ) -> Self {
        let former = (FIRST_KEY..).zip(former).collect();
        Self { generation, former, ..Self::new(inode, secret, vault) }
    }

    /// One that cannot be opened: what is shared by itself lies in it.
    pub(crate) fn out_of_reach(vault: &Arc<Vault>) -> Self {
        Self::new(InodeId::from_bytes([0; 16]), DirectorySecret::generate(), vault)
    }

    /// Whether it is such a directory.
    pub(crate) fn is_out_of_reach(&self) -> bool {
        self.inode == InodeId::from_bytes([0; 16])
    }

    /// Its identifier by the current key.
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

    /// The same with the oldest known key, which servers that were set back still provide.
    pub(crate) fn seal_name_lastingly(
        &self,
        cluster: &ClusterId,
        inode: InodeId,
        name: &FileName,
    ) -> (u32, Vec<u8>) {
        let Some((generation, secret)) =
            self.former.iter().min_by_key(|(generation, _)| *generation)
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

    /// The keys of a generation.
    fn of(&self, generation: u32) -> Result<&DirectorySecret, ClientError> {
        if generation == self.generation {
            return Ok(&self.secret);
        }
        let former = self.former.iter().find(|(it, _)| *it == generation);
        former.map(|(_, secret)| secret).ok_or_else(|| unknown_key(generation, self.generation))
    }
}

/// The keys of a file.
pub(crate) struct FileKeys {
    generation: u32,
    latest: FileKey,
    former: Vec<(u32, FileKey)>,
}

impl FileKeys {
    /// Those of a new file.
    pub(crate) const fn new(key: FileKey) -> Self {
        Self { generation: FIRST_KEY, latest: key, former: Vec::new() }
    }

    /// The latest, with which everything new is sealed.
    pub(crate) const fn latest(&self) -> &FileKey {
        &self.latest
    }

    /// Its generation.
    pub(crate) const fn generation(&self) -> u32 {
        self.generation
    }

    /// The key of a generation.
    pub(crate) fn of(&self, generation: u32) -> Result<&FileKey, ClientError> {
        if generation == self.generation {
            return Ok(&self.latest);
        }
        let former = self.former.iter().find(|(it, _)| *it == generation);
        former.map(|(_, key)| key).ok_or_else(|| unknown_key(generation, self.generation))
    }
}

fn unknown_key(generation: u32, latest: u32) -> ClientError {
    if generation > latest {
        // It was renewed after its keys were asked for.
        return ClientError::Conflict { what: "a key".to_owned() };
    }
    ClientError::tampered(format!("the key of generation {generation} is missing"))
}

fn another_kind() -> ClientError {
    ClientError::tampered("a key's type does not match its entry")
}

fn directory_key(key: (u32, ChildSecret)) -> Result<(u32, DirectorySecret), ClientError> {
    match key {
        (generation, ChildSecret::Directory(secret)) => Ok((generation, secret)),
        (_, ChildSecret::File(_)) => Err(another_kind()),
    }
}

fn file_key(key: (u32, ChildSecret)) -> Result<(u32, FileKey), ClientError> {
    match key {
        (generation, ChildSecret::File(key)) => Ok((generation, key)),
        (_, ChildSecret::Directory(_)) => Err(another_kind()),
    }
}

/// The keys behind a name.
#[derive(Clone)]
pub(crate) enum Secret {
    Directory(Arc<Directory>),
    File(Arc<FileKeys>),
    /// It has an access list of its own, and this user is not on it.
    Closed,
}

impl Secret {
    /// Whether these keys include the current key of `earlier`. Only a user who knew that key can have made them.
    pub(crate) fn continues(&self, earlier: Keys<'_>, cluster: &ClusterId, inode: InodeId) -> bool {
        let (generation, key) = earlier.latest();
        let commitment = |key: ObjectKey<'_>| key.commitment(cluster, &inode, generation);
        self.keys()
            .and_then(|keys| keys.of(generation))
            .is_ok_and(|own| commitment(own) == commitment(key))
    }

    /// The keys, where the user has them.
    pub(crate) fn keys(&self) -> Result<Keys<'_>, ClientError> {
        match self {
            Self::Directory(directory) => Ok(Keys::Directory(directory)),
            Self::File(keys) => Ok(Keys::File(keys)),
            Self::Closed => Err(ClientError::Denied { what: "it is not shared with you".into() }),
        }
    }
}

/// The keys of a file or directory, where it does not matter which it is.
#[derive(Clone, Copy)]
pub(crate) enum Keys<'a> {
    Directory(&'a Directory),
    File(&'a FileKeys),
    /// Of something that is being made.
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

/// Keys that were opened: the latest, and those before it.
pub(crate) struct Opened {
    pub(crate) generation: u32,
    pub(crate) latest: ChildSecret,
    pub(crate) former: Vec<(u32, ChildSecret)>,
}

impl Opened {
    /// All of them with their generations, the latest first.
    pub(crate) fn all(&self) -> impl DoubleEndedIterator<Item = (u32, &ChildSecret)> {
        let former = self.former.iter().map(|(generation, secret)| (*generation, secret));
        std::iter::once((self.generation, &self.latest)).chain(former)
    }
}

/// A name that was found, with what was asked for of its inode.
#[derive(Clone)]
pub(crate) struct Found {
    pub(crate) key: EntryKey,
    pub(crate) entry: EntryLeaf,
    pub(crate) hash: LeafHash,
    /// Who gave the name to it.
    pub(crate) author: PrincipalId,

    pub(crate) name: FileName,
    pub(crate) secret: Secret,
    /// The vault it lies in.
    pub(crate) vault: Arc<Vault>,
    /// Whether its keys are to be renewed before anything is sealed with them.
    pub(crate) is_exposed: bool,
    pub(crate) attrs: Option<Checked<AttrsLeaf>>,
    pub(crate) head: Option<Checked<HeadLeaf>>,
    pub(crate) pages: Vec<Bytes>,
    pub(crate) ticket: Bytes,
    /// Versions that the name had counted before those of this file; of a tombstone, before those of the next.
    pub(crate) versions_before: u64,
}

impl Found {
    pub(crate) fn is_live(&self) -> bool {
        self.entry.state == EntryState::Live
    }

    /// Whether it has an access list of its own that the user is not on.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.secret, Secret::Closed)
    }

    pub(crate) fn inode(&self) -> InodeId {
        self.entry.inode
    }

    /// Whether it is the directory in a home where messages are.
    pub(crate) fn has_messages(&self) -> bool {
        self.entry.is_vault_root()
            && self.name.as_str() == MESSAGES
            && self.key.directory == self.vault.home()
    }

    /// The number of its current version at this name; 0 of a directory.
    pub(crate) fn version(&self) -> u64 {
        self.head.as_ref().map_or(0, |head| self.versions_before + head.leaf.version)
    }

    /// What names this content, or a directory as a name.
    pub(crate) fn etag(&self) -> String {
        self.head.as_ref().map_or(self.hash, |head| head.hash).as_hash().to_string()
    }

    /// What the name will have counted when it gets something else.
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

/// Opened keys as those of a file or directory, whichever the entry says.
pub(crate) fn keys_of(
    inode: InodeId,
    kind: Kind,
    opened: Opened,
    vault: &Arc<Vault>,
    is_exposed: bool,
) -> Result<Secret, ClientError> {
    let Opened { generation, latest, former } = opened;
    match (latest, kind) {
        (ChildSecret::Directory(secret), Kind::Directory) => {
            let former = former.into_iter().map(directory_key).collect::<Result<_, _>>()?;
            let vault = Arc::clone(vault);
            let directory = Directory { inode, secret, generation, former, vault, is_exposed };
            Ok(Secret::Directory(Arc::new(directory)))
        }
        (ChildSecret::File(latest), Kind::File | Kind::Symlink) => {
            let former = former.into_iter().map(file_key).collect::<Result<_, _>>()?;
            Ok(Secret::File(Arc::new(FileKeys { generation, latest, former })))
        }
        _ => Err(another_kind()),
    }
}

/// The latest key behind an entry, as it is wrapped for a directory, with its generation.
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

/// What a new entry says of the key behind it.
pub(crate) enum Wrapped<'a> {
    /// The key of this generation.
    Key(u32, &'a ChildSecret),
    /// Nothing: it is the root of a vault.
    VaultRoot,
}

/// A live entry for `inode` under `name`, and the sealed name that travels beside it.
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

/// Opens verified attributes.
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

/// Seals attributes, with the payload that travels beside the leaf.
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

/// Opens what a verified version carries, and checks that its length fits its slots.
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

/// Seals what a version carries.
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

/// What a leaf of a name is called.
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

/// A name in a directory that exists.
pub(crate) struct Located {
    pub(crate) parent: Arc<Directory>,
    pub(crate) name: FileName,
    /// What stands under the name: live, a tombstone, or nothing.
    pub(crate) found: Option<Found>,
}

impl Located {
    /// The live entry under the name.
    pub(crate) fn current(&self) -> Option<&Found> {
        self.found.as_ref().filter(|found| found.is_live())
    }

    /// What stands under the name, if it is live.
    pub(crate) fn live(self, path: &RemotePath) -> Result<Found, ClientError> {
        self.found.filter(Found::is_live).ok_or_else(|| ClientError::not_found(path))
    }
}

/// Mode, times, and the current version without slots.
pub(crate) fn attrs_and_head() -> pb::Want {
    pb::Want { attrs: true, head: true, ..pb::Want::default() }
}

/// What is wanted beyond the name.
pub(crate) fn nothing() -> pb::Want {
    pb::Want::default()
}

/// The path of a name in a directory.
pub(crate) fn join(directory: &RemotePath, name: &FileName) -> Result<RemotePath, ClientError> {
    directory.join(name.clone()).map_err(|why| ClientError::invalid_name(name.as_str(), why))
}

impl Metadata {
    /// What is known about a verified name.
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
