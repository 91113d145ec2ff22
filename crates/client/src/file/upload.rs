//! Uploads one file: splits it into slots, encrypts them, stores each chunk on two nodes, and commits one signed op.
//! The version exists once that op is applied. Until then the chunks are unreferenced, and are garbage collected when
//! their receipts expire.
//!
//! Start reading at [`Session::put_content`].

mod attempt;
mod commit_target;
mod idempotency_key;
mod previous;
mod seal;
mod slots;

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use coffer_crypto::content::Xattrs;
use coffer_crypto::keys::{ChildSecret, DirectorySecret};
use coffer_crypto::random::{random_bytes, write_id};
use coffer_model::chunk::ChunkClass;
use coffer_model::id::{ChunkId, InodeId, WriteId};
use coffer_model::manifest::Slot;
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, Kind, Leaf, LeafHash, Object};
use coffer_model::op::{Base, Change, Op};
use coffer_model::time::LogTime;

use self::attempt::UploadAttempt;
use self::commit_target::CommitTarget;
pub(crate) use self::seal::{SlotEncryptor, class_bytes};
use crate::file::lease::Lease;
use crate::file::ransomware::looks_encrypted;
use crate::local::cache::ChunkCache;
use crate::local::journal::{JOURNALED_BYTES_MIN, Stamp};
use crate::metadata::commit::PlannedOp;
use crate::metadata::inode::{Directory, FIRST_KEY, Found, Wrapped, seal_entry};
use crate::types::clock::now_ns;
use crate::types::error::ClientError;
use crate::types::options::PutOptions;
use crate::types::progress::{NoProgress, Note, Progress, Report, TransferCounters};
use crate::util::boxed;

use crate::file::input::{PieceStream, Source};
use crate::metadata::inode::attrs_and_head;
use crate::session::Session;

const FILE_MODE: u32 = 0o644;

pub(crate) struct Target<'a> {
    pub(crate) parent: Arc<Directory>,
    pub(crate) name: &'a FileName,
    /// The existing entry or tombstone at the name.
    pub(crate) found: Option<Found>,
    /// The remote path.
    pub(crate) path: &'a str,
}

impl Target<'_> {
    /// The parsed path, and a session in which it always resolves to this parent directory.
    fn pinned(&self, session: &Session) -> Result<(Session, RemotePath), ClientError> {
        let path = remote_path(self.path)?;
        Ok((session.within_parent(&path, &self.parent), path))
    }
}

/// The content to upload, with its attributes and preconditions.
#[derive(Clone)]
pub(crate) struct NewContent<'a> {
    pub(crate) kind: Kind,
    pub(crate) source: Source,
    pub(crate) mode: Option<u32>,
    pub(crate) xattrs: Option<Xattrs>,
    pub(crate) mtime_ns: i64,
    /// Whether the caller set the mtime. If so, a different mtime counts as different content.
    pub(crate) mtime_given: bool,
    pub(crate) class: Option<ChunkClass>,
    pub(crate) if_version: Option<u64>,
    pub(crate) if_etag: Option<String>,
    /// Idempotency key: a retry returns the original result.
    pub(crate) idempotency_key: Option<WriteId>,
    pub(crate) write: WriteId,
    /// Whether chunks of this write may already be stored.
    pub(crate) resumed: bool,
    /// Set for a stream, which cannot be re-encrypted. A new file's key and inode ID then derive from this secret
    /// instead of the directory's, so they survive a key rotation during the upload.
    pub(crate) seed: Option<Arc<DirectorySecret>>,
    pub(crate) tally: &'a TransferCounters,
    pub(crate) progress: &'a dyn Progress,
}

impl NewContent<'_> {
    /// The secret from which a new file's key and inode derive.
    fn origin<'a>(&'a self, parent: &'a Directory) -> &'a DirectorySecret {
        self.seed.as_deref().unwrap_or(&parent.secret)
    }

    fn is_guarded(&self) -> bool {
        self.if_version.is_some() || self.if_etag.is_some()
    }
}

#[derive(Clone)]
pub(crate) struct Committed {
    pub(crate) version: u64,
    pub(crate) length: u64,
    pub(crate) etag: Option<String>,
}

impl Session {
    /// Uploads a local file, resuming an interrupted attempt. The content is read once, so a file that is modified
    /// meanwhile is stored as it was read.
    #[boxed]
    pub async fn put_file(
        &self,
        local: &Path,
        remote: &RemotePath,
        options: &PutOptions,
        progress: &dyn Progress,
    ) -> Result<Report, ClientError> {
        let file = File::open(local).map_err(|error| ClientError::local("open", local, error))?;
        let metadata = file.metadata().map_err(|error| ClientError::local("stat", local, error))?;
        if !metadata.is_file() {
            let mut options = options.clone();
            options.mode = options.mode.or(Some(FILE_MODE));
            return self.put(Box::new(file), local, remote, &options, progress).await;
        }
        let stamp = Stamp { length: metadata.len(), mtime_ns: mtime_ns(&metadata) };
        let xattrs = crate::local::xattrs::read(&file, local);
        let options = PutOptions {
            xattrs: options.xattrs.clone().or_else(|| Some(listed(&xattrs))),
            mode: options.mode.or(Some(metadata.mode())),
            mtime_ns: options.mtime_ns.or(Some(stamp.mtime_ns)),
            ..options.clone()
        };
        let source = {
            let path = local.to_owned();
            blocking(move || Source::file(file, &path)).await?
        };
        if stamp.length < JOURNALED_BYTES_MIN || options.write_id.is_some() {
            let resumed = options.write_id.is_some();
            return self.put_source(Kind::File, source, remote, &options, resumed, progress).await;
        }

        let (journal, path, to) = (self.journal().clone(), local.to_owned(), remote.clone());
        let mut upload = blocking(move || journal.begin(&path, &to, stamp)).await?;
        let put = |write: WriteId, resumed: bool, source: Source| {
            let options = PutOptions { write_id: Some(write), ..options.clone() };
            async move { self.put_source(Kind::File, source, remote, &options, resumed, progress).await }
        };
        let mut result = put(upload.write, upload.resumed, source.clone()).await;
        if upload.resumed && matches!(result, Err(ClientError::SourceChanged { .. })) {
            // The staged parts do not match this content, although its length and mtime do. Start again.
            upload = blocking(move || upload.renew(stamp).map(|()| upload)).await?;
            result = put(upload.write, false, source).await;
        }
        if matches!(result, Ok(_) | Err(ClientError::IsADirectory { .. })) {
            blocking(move || upload.finish()).await?;
        }
        result
    }

    /// Uploads from a reader. `name` identifies it in errors.
    #[boxed]
    pub async fn put(
        &self,
        reader: Box<dyn Read + Send>,
        name: &Path,
        remote: &RemotePath,
        options: &PutOptions,
        progress: &dyn Progress,
    ) -> Result<Report, ClientError> {
        let source = Source::stream(reader, name);
        self.put_source(Kind::File, source, remote, options, options.write_id.is_some(), progress)
            .await
    }

    /// Uploads bytes from memory. With a write ID the upload is idempotent: a retry returns the version that it
    /// created, while that version is current.
    #[boxed]
    pub async fn put_bytes(
        &self,
        bytes: &[u8],
        remote: &RemotePath,
        options: &PutOptions,
    ) -> Result<Report, ClientError> {
        let source = Source::Memory(bytes.into());
        self.put_source(
            Kind::File,
            source,
            remote,
            options,
            options.write_id.is_some(),
            &NoProgress,
        )
        .await
    }

    /// Uploads an async stream. The file is committed only if the stream ends without an error.
    #[boxed]
    pub async fn put_pieces(
        &self,
        pieces: PieceStream,
        remote: &RemotePath,
        options: &PutOptions,
    ) -> Result<Report, ClientError> {
        self.put_source(Kind::File, Source::pieces(pieces), remote, options, false, &NoProgress)
            .await
    }

    /// Uploads content as a file or symlink.
    pub(crate) async fn put_source(
        &self,
        kind: Kind,
        source: Source,
        remote: &RemotePath,
        options: &PutOptions,
        resumed: bool,
        progress: &dyn Progress,
    ) -> Result<Report, ClientError> {
        let located = self.locate_to_change(remote, attrs_and_head()).await?;
        let is_directory = |found: &Found| found.is_live() && found.kind() == Kind::Directory;
        if located.found.as_ref().is_some_and(is_directory) {
            return Err(ClientError::IsADirectory { what: remote.to_string() });
        }
        let is_in_memory = matches!(source, Source::Memory(_));
        let checked_source = source.clone();
        let counters = TransferCounters::default();
        let path = remote.exact();
        progress.found(1, source.length().unwrap_or(0));
        let content = NewContent {
            kind,
            seed: (!source.is_repeatable() && !resumed)
                .then(|| Arc::new(DirectorySecret::generate())),
            source,
            mode: options.mode,
            xattrs: options.xattrs.as_deref().map(attributes_of).transpose()?,
            mtime_ns: options.mtime_ns.unwrap_or_else(now_ns),
            mtime_given: options.mtime_ns.is_some(),
            class: options.class,
            if_version: options.if_version,
            if_etag: options.if_etag.clone(),
            idempotency_key: options.write_id.filter(|_| is_in_memory),
            write: options.write_id.unwrap_or_else(write_id),
            resumed,
            tally: &counters,
            progress,
        };
        let target = Target {
            parent: located.parent,
            name: &located.name,
            found: located.found,
            path: &path,
        };
        let committed = self.put_content(target, content).await?;
        if !is_in_memory && blocking(move || Ok(checked_source.has_changed())).await? {
            progress.noted(&path, Note::ChangedDuringRead);
        }
        progress.done(&path);
        self.save_watermarks_if_due().await?;
        let Committed { version, length, etag } = committed;
        Ok(Report { version, length, etag, transfer: counters.transfer() })
    }

    /// Uploads and commits content as a new file, or as a new version of the existing one. Retries after conflicts.
    pub(crate) async fn put_content(
        &self,
        target: Target<'_>,
        content: NewContent<'_>,
    ) -> Result<Committed, ClientError> {
        let mut attempt = UploadAttempt::new(self, target, content);
        loop {
            attempt.resolve().await?;
            if let Some(committed) = attempt.earlier_result().await? {
                return Ok(committed);
            }
            let destination = attempt.destination()?;
            let mut uploaded = match attempt.take_reusable(&destination) {
                Some(uploaded) if uploaded.inode == destination.inode() => uploaded,
                Some(uploaded) => return attempt.replace_winner(uploaded).await,
                None => self.upload(&attempt.target, &destination, &attempt.content).await?,
            };
            match attempt.commit(&destination, &mut uploaded).await? {
                Ok(committed) => {
                    return attempt.finish(&destination, uploaded).await.map(|()| committed);
                }
                Err(rejection) => attempt.recover(rejection, &destination, uploaded).await?,
            }
        }
    }

    /// Detects a resumed write that was already committed but whose response was lost.
    fn already_committed(
        &self,
        target: &Target<'_>,
        content: &NewContent<'_>,
    ) -> Result<Option<Committed>, ClientError> {
        let Some(found) = target.found.as_ref().filter(|found| found.is_live()) else {
            return Ok(None);
        };
        let (Some(key), Some(head)) = (found.file_keys(), found.head.as_ref()) else {
            return Ok(None);
        };
        if head.leaf.write != content.write || !content.resumed {
            return Ok(None);
        }
        let cluster = &self.connection().cluster;
        let info = crate::metadata::inode::open_version_info(cluster, found.inode(), key, head)?;
        let mtime_matches = !content.mtime_given || info.mtime_ns == content.mtime_ns;
        if content.source.length() == Some(info.length) && mtime_matches {
            let (version, etag) = (found.version(), Some(found.etag()));
            Ok(Some(Committed { version, length: info.length, etag }))
        } else {
            Err(ClientError::Conflict { what: "this write was already committed".to_owned() })
        }
    }

    /// Commits a streamed file whose name was taken concurrently: creates it under a temporary name and renames it over
    /// the other file.
    async fn commit_over_winner(
        &self,
        target: &Target<'_>,
        content: &NewContent<'_>,
        uploaded: Uploaded,
    ) -> Result<Committed, ClientError> {
        let cluster = self.connection().cluster;
        let conflict = || ClientError::Conflict { what: target.path.to_owned() };
        let parent = &target.parent;
        if uploaded.inode != content.origin(parent).inode_for(&content.write) {
            return Err(conflict());
        }
        let temp_name: FileName = format!(".coffer-{}", hex::encode(random_bytes::<8>()))
            .parse()
            .map_err(|_| ClientError::Stopped)?;
        let temp_target =
            Target { parent: Arc::clone(parent), name: &temp_name, found: None, path: target.path };
        let commit_target =
            CommitTarget::New { inode: uploaded.inode, previous: None, versions_before: 0 };
        let create = commit_target.op(cluster, &temp_target, content, &uploaded)?;
        let Op::Create { entry, .. } = &create.op else { return Err(ClientError::Stopped) };
        let from_key = entry.key;
        let created_hash = LeafHash::of(
            &cluster,
            &Object::Entry(from_key),
            None,
            &Leaf::Entry(entry.leaf.clone()),
        );
        let to_key = EntryKey { directory: parent.inode, tag: parent.secret.name_tag(target.name) };
        let moved_tombstone =
            EntryLeaf { state: EntryState::Moved { to: to_key }, ..entry.leaf.clone() };
        let secret = ChildSecret::File(content.origin(parent).file_key_for(&content.write));
        let inode = (uploaded.inode, content.kind);
        let wrapped = Wrapped::Key(FIRST_KEY, &secret);
        let (leaf, sealed_name) = seal_entry(&cluster, parent, target.name, inode, &wrapped, 0);
        let expected = target.found.as_ref().map(|found| found.hash);
        let rename = Op::Rename {
            from: Change { key: from_key, expected: Some(created_hash), leaf: moved_tombstone },
            to: Change { key: to_key, expected, leaf },
        };
        let ops = vec![
            create,
            PlannedOp::within(&parent.vault, rename, vec![sealed_name]).linking(target.name),
        ];
        let etag = ops[0].etag(&cluster);
        for outcome in self.metadata.changes()?.apply_together(ops).await? {
            outcome.map_err(|rejection| ClientError::rejected(rejection, target.path))?;
        }
        let version = target.found.as_ref().map_or(0, Found::versions_so_far) + 1;
        Ok(Committed { version, length: uploaded.length, etag })
    }
}

pub(crate) fn remote_path(text: &str) -> Result<RemotePath, ClientError> {
    text.parse().map_err(|why| ClientError::InvalidName { name: text.to_owned(), why })
}

/// Content that is stored but not yet committed.
struct Uploaded {
    inode: InodeId,
    length: u64,
    class: ChunkClass,
    inline: Option<Vec<u8>>,
    base: Base,
    root: coffer_model::manifest::Root,
    slots: u64,
    changes: Vec<(u64, Slot)>,
    /// Slots before this one were staged by an earlier attempt.
    found: u64,
    lease: Lease,
    /// The chunks cached locally for peers.
    cached: Option<(Arc<ChunkCache>, Vec<ChunkId>)>,
    /// Whether the plaintext looks encrypted.
    is_random: bool,
}

impl Uploaded {
    fn inline(encryptor: &SlotEncryptor, content: Vec<u8>, length: u64) -> Self {
        Self {
            inode: encryptor.inode,
            length,
            class: ChunkClass::Large,
            is_random: looks_encrypted(&content),
            inline: Some(content),
            base: Base::Empty,
            root: None,
            slots: 0,
            changes: Vec::new(),
            found: 0,
            lease: Lease::of(encryptor.vault.inode()),
            cached: None,
        }
    }
}

pub(crate) fn earliest(one: Option<LogTime>, other: Option<LogTime>) -> Option<LogTime> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

/// Converts extended attributes to name-value pairs.
pub(crate) fn listed(xattrs: &Xattrs) -> Vec<(Vec<u8>, Vec<u8>)> {
    xattrs.iter().map(|(name, value)| (name.to_vec(), value.to_vec())).collect()
}

fn attributes_of(listed: &[(Vec<u8>, Vec<u8>)]) -> Result<Xattrs, ClientError> {
    let mut xattrs = Xattrs::default();
    for (name, value) in listed {
        xattrs.insert(name, value)?;
    }
    Ok(xattrs)
}

/// A local file's mtime in nanoseconds since the Unix epoch.
pub(crate) fn mtime_ns(metadata: &std::fs::Metadata) -> i64 {
    metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec())
}

fn source_changed(path: &str) -> ClientError {
    ClientError::SourceChanged { path: path.into() }
}

/// Runs blocking file I/O off the async runtime.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ClientError> + Send + 'static,
) -> Result<T, ClientError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| ClientError::Stopped)?
}
