//! Uploads one file: splits it into slots, encrypts them, stores each chunk on two nodes, and commits one signed op.
//! The version exists once that op is applied. Until then the chunks are unreferenced, and are garbage collected when
//! their receipts expire.
//!
//! Start reading at [`Session::put_content`]. Its helpers follow in call order.

mod commit_target;
mod idempotency_key;
mod previous;
mod seal;

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use coffer_crypto::content::{INLINE_BYTES_MAX, Xattrs};
use coffer_crypto::keys::{ChildSecret, DirectorySecret};
use coffer_crypto::random::{random_bytes, write_id};
use coffer_model::chunk::ChunkClass;
use coffer_model::id::{ChunkId, InodeId, WriteId};
use coffer_model::manifest::{CHANGES_MAX, Slot, SlotChunk};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::{
    EntryKey, EntryLeaf, EntryState, Kind, Leaf, LeafHash, Object, StagedKey, StagedLeaf,
};
use coffer_model::op::{Base, Change, Op, Rejection};
use coffer_model::time::LogTime;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::sync::OwnedSemaphorePermit;

use self::commit_target::CommitTarget;
use self::idempotency_key::IdempotentRequest;
use self::previous::PreviousChunks;
pub(crate) use self::seal::{SlotEncryptor, class_bytes};
use crate::chunk::manifest::Manifest;
use crate::file::lease::{Lease, due};
use crate::file::ransomware::looks_encrypted;
use crate::local::cache::ChunkCache;
use crate::local::journal::{JOURNALED_BYTES_MIN, Stamp};
use crate::metadata::commit::{PlannedOp, SLOT_CHANGE_BYTES};
use crate::metadata::inode::{Directory, FIRST_KEY, Found, Wrapped, seal_entry};
use crate::types::clock::now_ns;
use crate::types::error::ClientError;
use crate::types::options::PutOptions;
use crate::types::progress::{Note, Progress, Report, NoProgress, TransferCounters};
use crate::util::boxed;

use crate::chunk::peers::FILE_BYTES_MIN;
use crate::file::input::{PieceStream, Source};
use crate::metadata::inode::attrs_and_head;
use crate::namespace::effects::is_restricted;
use crate::session::Session;

/// New files of at least this size are checked against the quota before the upload starts.
const QUOTA_CHECK_BYTES_MIN: u64 = 4 << 20;
const SLOTS_IN_FLIGHT: usize = 256;
/// Large files are staged in parts of this many slots, the most that one op can change.
const PART_SLOTS: u64 = CHANGES_MAX as u64;
/// Default mode of a new file.
const FILE_MODE: u32 = 0o644;

/// The destination of an upload.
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
    /// For a stream, which cannot be encrypted again: a new file's key and inode derive from this secret instead of the directory's,
    /// so that they stay valid if a user is revoked during the upload.
    pub(crate) seed: Option<Arc<DirectorySecret>>,
    pub(crate) tally: &'a TransferCounters,
    pub(crate) progress: &'a dyn Progress,
}

impl NewContent<'_> {
    /// The secret from which a new file's key and inode derive.
    fn origin<'a>(&'a self, parent: &'a Directory) -> &'a DirectorySecret {
        self.seed.as_deref().unwrap_or(&parent.secret)
    }

    /// Whether the write has a version or etag precondition.
    fn is_guarded(&self) -> bool {
        self.if_version.is_some() || self.if_etag.is_some()
    }
}

/// The result of a committed upload.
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
        let mut done = put(upload.write, upload.resumed, source.clone()).await;
        if upload.resumed && matches!(done, Err(ClientError::SourceChanged { .. })) {
            // The staged parts do not match this content, although its length and mtime do. Start again.
            upload = blocking(move || upload.renew(stamp).map(|()| upload)).await?;
            done = put(upload.write, false, source).await;
        }
        if matches!(done, Ok(_) | Err(ClientError::IsADirectory { .. })) {
            blocking(move || upload.finish()).await?;
        }
        done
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
        self.put_source(Kind::File, source, remote, options, options.write_id.is_some(), &NoProgress)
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
        self.put_source(Kind::File, Source::pieces(pieces), remote, options, false, &NoProgress).await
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
        let read = source.clone();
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
        if !is_in_memory && blocking(move || Ok(read.has_changed())).await? {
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
        mut target: Target<'_>,
        mut content: NewContent<'_>,
    ) -> Result<Committed, ClientError> {
        let mut uploaded: Option<Uploaded> = None;
        // The error of a renewal that could not confirm that the chunks still exist.
        let mut renewal_error: Option<ClientError> = None;
        let mut attempts = self.attempts(target.path);
        let (mut reencrypted, mut needs_lookup) = (false, false);
        // The directory key generation under which a stream's file key was first sent.
        let mut sent_under = None;
        let mut request = IdempotentRequest::of(content.idempotency_key);
        let revision = self.begin_change();
        // Content meant for a restricted file must not go to another file that takes its name.
        let restricted = target.found.as_ref().filter(|found| found.is_live());
        let restricted =
            restricted.filter(|it| is_restricted(it.inode(), &it.vault)).map(Found::inode);
        loop {
            if std::mem::take(&mut needs_lookup)
                || self.must_resolve(&target.parent, target.found.as_ref())
            {
                let (session, path) = target.pinned(self)?;
                let located = session.locate_to_change(&path, attrs_and_head()).await?;
                (target.parent, target.found) = (located.parent, located.found);
            }
            if let Some(done) = request.earlier_result(self, target.path).await? {
                return Ok(done);
            }
            if let Some(done) = self.already_committed(&target, &content)? {
                return Ok(done);
            }
            let commit_target = CommitTarget::at(&target, &content)?;
            if restricted.is_some_and(|inode| inode != commit_target.inode()) {
                return Err(ClientError::Conflict { what: target.path.to_owned() });
            }
            if let CommitTarget::Existing(existing) = &commit_target
                && content.source.is_repeatable()
            {
                let is_stale = |(_, slot): &(u64, Slot)| matches!(slot, Slot::Chunk(chunk) if chunk.generation < existing.key.generation());
                if uploaded.take_if(|stored| stored.changes.iter().any(is_stale)).is_some() {
                    (content.write, content.resumed) = (write_id(), false);
                }
            }
            let mut current = match uploaded.take() {
                Some(current) if current.inode == commit_target.inode() => current,
                // Inline content is not encrypted yet, so it can go to any inode.
                Some(current) if current.inline.is_some() => {
                    Uploaded { inode: commit_target.inode(), ..current }
                }
                Some(mut lost) if !content.source.is_repeatable() => {
                    // The winning file has a different key, and the source cannot be re-encrypted.
                    self.renew_if_due(&mut lost.lease, &lost.changes, lost.found).await?;
                    return self.commit_over_winner(&target, &content, lost).await;
                }
                _ => self.upload(&target, &commit_target, &content).await?,
            };
            self.renew_if_due(&mut current.lease, &current.changes, current.found).await?;
            let op = commit_target.op(self.connection().cluster, &target, &content, &current)?;
            let (slot_bytes, etag) = (op.slot_bytes(), op.etag(&self.connection().cluster));
            let generation = target.parent.generation;
            let is_exposed = content.seed.is_some()
                && matches!(commit_target, CommitTarget::New { .. })
                && *sent_under.get_or_insert(generation) != generation;
            let outcome = self.metadata.changes()?.apply(op.idempotency_key(request.id())).await?;
            content.tally.slot_changes(slot_bytes);
            match outcome {
                Ok(_) => {
                    if is_exposed {
                        // A revoked user could get the key from the rejected op, and read later versions.
                        drop(attempts);
                        let (session, path) = target.pinned(self)?;
                        Box::pin(session.rotate_one(&path)).await?;
                    }
                    if let Some((cache, chunks)) = current.cached.take() {
                        let (inode, version) = (commit_target.inode(), commit_target.version());
                        blocking(move || Ok(cache.finish(inode, version, &chunks))).await?;
                    }
                    let is_overwrite = matches!(commit_target, CommitTarget::Existing(_));
                    let random_after = current.is_random.then_some(revision);
                    self.bursts().wrote(
                        target.path,
                        target.parent.inode,
                        random_after,
                        is_overwrite,
                    );
                    self.check_for_ransomware(false).await;
                    return Ok(Committed { version: commit_target.number(), length: current.length, etag });
                }
                Err(Rejection::Conflict { .. }) if content.is_guarded() => {
                    return Err(ClientError::Conflict { what: target.path.to_owned() });
                }
                // A concurrent write won: repeat the lookup. The stored chunks stay valid for the same inode.
                Err(Rejection::Conflict { .. }) => uploaded = Some(current),
                // The file was removed, and another may have taken its name.
                Err(Rejection::NotFound) if matches!(commit_target, CommitTarget::Existing(_)) => {
                    uploaded = Some(current);
                }
                // This write's inode ID is taken: the same upload was committed at another path.
                Err(Rejection::InodeExists) if content.source.is_repeatable() => {
                    content.write = write_id();
                    content.resumed = false;
                }
                // Another file has claimed one of the chunk IDs. A new write ID changes them all.
                Err(Rejection::Manifest) if content.source.is_repeatable() && !reencrypted => {
                    reencrypted = true;
                    content.write = write_id();
                    content.resumed = false;
                }
                // The receipts expired: renew them, and resend only missing chunks.
                Err(rejection @ Rejection::ReceiptsExpired) => {
                    match self.renew(&mut current.lease, &current.changes, current.found).await {
                        Ok(true) => uploaded = Some(current),
                        Err(error) if !error.is_temporary() => return Err(error),
                        _ if content.source.is_repeatable() => content.resumed = true,
                        Ok(false) => return Err(ClientError::rejected(rejection, target.path)),
                        // The chunks may all still exist: retry the nodes that did not respond.
                        Err(error) => (uploaded, renewal_error) = (Some(current), Some(error)),
                    }
                }
                // Access has changed. Re-encrypt the content under the new key, unless it came from a stream.
                Err(rejection @ (Rejection::AccessChanged | Rejection::KeysStale)) => {
                    if current.inline.is_some() || !content.source.is_repeatable() {
                        uploaded = Some(current);
                    } else {
                        (content.write, content.resumed) = (write_id(), false);
                    }
                    self.retry(&mut attempts, rejection, &remote_path(target.path)?).await?;
                    needs_lookup = true;
                    continue;
                }
                Err(rejection) => return Err(ClientError::rejected(rejection, target.path)),
            }
            attempts.next_attempt().await.map_err(|lost| renewal_error.take().unwrap_or(lost))?;
            target.found = self.metadata.look_up(&target.parent, target.name).await?;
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
        let same_time = !content.mtime_given || info.mtime_ns == content.mtime_ns;
        if content.source.length() == Some(info.length) && same_time {
            let (version, etag) = (found.version(), Some(found.etag()));
            Ok(Some(Committed { version, length: info.length, etag }))
        } else {
            Err(ClientError::Conflict { what: "this write was already committed".to_owned() })
        }
    }

    /// Encrypts and stores all content under the target file's key, and stages all parts but the last.
    async fn upload(
        &self,
        target: &Target<'_>,
        commit_target: &CommitTarget,
        content: &NewContent<'_>,
    ) -> Result<Uploaded, ClientError> {
        let inline_max = u64::try_from(INLINE_BYTES_MAX).unwrap_or(u64::MAX);
        if !content.resumed && matches!(commit_target, CommitTarget::New { .. }) {
            self.check_quota(target.path, content.source.length()).await?;
        }
        let class = commit_target.class(content);
        let encryptor = Arc::new(SlotEncryptor {
            cluster: self.connection().cluster,
            inode: commit_target.inode(),
            key: commit_target.file_key(target, content),
            write: content.write,
            class,
            vault: Arc::clone(commit_target.vault(target)),
        });
        // Reading the first slot shows whether a stream is short enough to be inline.
        let class_bytes = class_bytes(class);
        let first = match content.source.length() {
            Some(length) if length > inline_max => None,
            _ => Some(content.source.read_at_offset(0, class_bytes).await?),
        };
        if let Some(first) = &first
            && first.len() <= INLINE_BYTES_MAX
        {
            let length = u64::try_from(first.len()).unwrap_or(u64::MAX);
            content.progress.bytes(length);
            return Ok(Uploaded::inline(&encryptor, first.clone(), length));
        }
        if content.kind == Kind::Symlink {
            return Err(ClientError::Unsupported {
                what: format!("a symlink target of more than {INLINE_BYTES_MAX} bytes"),
            });
        }

        let mut staging = self.staging(target, &encryptor, content).await?;
        let previous = commit_target.previous(class);
        staging.first_base = previous.as_ref().map_or(Base::Empty, PreviousChunks::base);
        let long = content.source.length().is_none_or(|length| length >= FILE_BYTES_MIN);
        let cache = if long { self.sources().cache() } else { None };
        let (mut cached, mut is_random) = (Vec::new(), false);
        let slots = self.read_slots(content.source.clone(), class, first, previous);
        let staged_slots = staging.found;
        let mut stored = slots
            .map_ok(|part| self.store_slot(&encryptor, part, staged_slots, content, cache.clone()))
            .try_buffered(SLOTS_IN_FLIGHT)
            .boxed();
        loop {
            let due_in = staging.lease.due_in(self.connection().clock.now());
            let next = tokio::select! {
                next = stored.try_next() => next?,
                () = due(due_in) => {
                    let Staging { lease, changes, found, .. } = &mut staging;
                    self.renew_if_due(lease, changes, *found).await?;
                    continue;
                }
            };
            let Some(done) = next else { break };
            if done.slot > 0 && done.slot.is_multiple_of(PART_SLOTS) {
                self.stage(&mut staging, done.slot, &encryptor, target, content).await?;
            }
            if let (Some(_), Some(Slot::Chunk(entry))) = (&cache, done.entry) {
                cached.push(entry.chunk);
            }
            is_random |= done.is_random;
            staging.take(done, self.connection().clock.now());
        }
        drop(stored);
        let slots = staging.length.div_ceil(class.bytes());
        staging.manifest.change(slots, &staging.changes)?;
        Ok(Uploaded {
            inode: encryptor.inode,
            length: staging.length,
            class,
            inline: None,
            base: staging.base(),
            root: staging.manifest.root,
            slots,
            changes: staging.changes,
            found: staging.found,
            lease: staging.lease,
            cached: cache.map(|cache| (cache, cached)),
            is_random,
        })
    }

    /// Rejects a new file that exceeds the quota before any data is sent. Overwrites are not checked, because the
    /// amount of new data is unknown.
    async fn check_quota(&self, path: &str, length: Option<u64>) -> Result<(), ClientError> {
        let Some(length) = length.filter(|length| *length >= QUOTA_CHECK_BYTES_MIN) else {
            return Ok(());
        };
        let home = path.parse::<RemotePath>().ok().and_then(|path| path.home().cloned());
        if home.as_ref() != Some(self.name()) {
            return Ok(());
        }
        // If usage is unavailable, the members still enforce the quota at commit.
        let Ok(usage) = self.usage().await else { return Ok(()) };
        let fits = |quota: u64| usage.used_bytes.saturating_add(length) <= quota;
        if usage.quota_bytes.is_none_or(fits) {
            Ok(())
        } else {
            Err(ClientError::QuotaExceeded { owner: home })
        }
    }

    /// Reads a source's slots in order, reserving upload budget for each.
    fn read_slots(
        &self,
        source: Source,
        class: ChunkClass,
        first: Option<Vec<u8>>,
        previous: Option<PreviousChunks>,
    ) -> impl futures_util::Stream<Item = Result<SlotPlaintext, ClientError>> + Send + '_ {
        let start = Reader { source, slot: 0, first, previous, ended: false };
        stream::try_unfold(start, move |mut reader| async move {
            let offset = reader.slot * class.bytes();
            let is_past_end = reader.source.length().is_some_and(|length| offset >= length);
            if reader.ended || is_past_end {
                return Ok(None);
            }
            let left = reader.source.length().map_or(u64::MAX, |length| length - offset);
            let mut bytes = reader.first.take();
            if bytes.is_none() && matches!(reader.source, Source::Pieces(_)) {
                // A stream may stall, so read before reserving budget that other uploads need.
                bytes = Some(reader.source.read_at_offset(offset, class_bytes(class)).await?);
            }
            let previous = match &mut reader.previous {
                Some(chunks) => chunks.at(self, reader.slot).await?,
                None => None,
            };
            let permit = self.chunks().reserve_upload(class.bytes().min(left)).await?;
            let bytes = match bytes {
                Some(bytes) => bytes,
                None => reader.source.read_at_offset(offset, class_bytes(class)).await?,
            };
            if bytes.is_empty() {
                return Ok(None);
            }
            reader.ended = bytes.len() < class_bytes(class);
            let part = SlotPlaintext { slot: reader.slot, bytes, previous, permit };
            reader.slot += 1;
            Ok(Some((part, reader)))
        })
    }

    /// Encrypts and stores one slot.
    async fn store_slot(
        &self,
        encryptor: &Arc<SlotEncryptor>,
        part: SlotPlaintext,
        staged_slots: u64,
        content: &NewContent<'_>,
        cache: Option<Arc<ChunkCache>>,
    ) -> Result<StoredSlot, ClientError> {
        let SlotPlaintext { slot, bytes, previous, permit } = part;
        let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        let is_random = slot == 0 && looks_encrypted(&bytes);
        let worker_encryptor = Arc::clone(encryptor);
        let sealed = self.compute(move || worker_encryptor.slot_replacing(slot, bytes, previous)).await??;
        let Some((chunk, entry)) = sealed else {
            content.tally.hole();
            content.progress.bytes(length);
            let entry = previous.map(|_| Slot::Hole);
            return Ok(StoredSlot { slot, length, entry, keep_until: None, is_random });
        };
        if let Some(cache) = cache {
            let (id, sealed) = chunk.parts();
            blocking(move || {
                cache.put(&id, &sealed);
                Ok(())
            })
            .await?;
        }
        // A staged version keeps its chunks alive, so only the ID is needed.
        let keep_until = if slot < staged_slots {
            content.tally.chunk(false, 0);
            None
        } else {
            // An unchanged chunk is sent only if the nodes have lost it.
            let renew_first = content.resumed || previous == Some(entry);
            let stored = self.chunks().store(encryptor.vault.inode(), chunk, renew_first).await?;
            content.tally.chunk(stored.sent, u64::from(entry.length));
            Some(stored.keep_until)
        };
        drop(permit);
        content.progress.bytes(length);
        Ok(StoredSlot { slot, length, entry: Some(Slot::Chunk(entry)), keep_until, is_random })
    }

    /// Loads the parts that an earlier attempt of a resumed write has staged.
    async fn staging(
        &self,
        target: &Target<'_>,
        encryptor: &SlotEncryptor,
        content: &NewContent<'_>,
    ) -> Result<Staging, ClientError> {
        let mut staging = Staging::of(encryptor.vault.inode());
        let long = content.source.length().is_none_or(|all| all > PART_SLOTS * encryptor.class.bytes());
        if !content.resumed || !long {
            return Ok(staging);
        }
        let key = StagedKey { inode: encryptor.inode, write: encryptor.write };
        if let Some(staged) = self.metadata.staged(key, &encryptor.vault).await? {
            let fits =
                staged.leaf.class == encryptor.class && staged.leaf.directory == target.parent.inode;
            if !fits || !staged.leaf.slots.is_multiple_of(PART_SLOTS) {
                return Err(source_changed(target.path));
            }
            staging.found = staged.leaf.slots;
            staging.found_root = staged.leaf.root;
            staging.leaf = Some(staged.hash);
        }
        Ok(staging)
    }

    /// Ends a part: adds all slots before `slots` to the staged version.
    async fn stage(
        &self,
        staging: &mut Staging,
        slots: u64,
        encryptor: &SlotEncryptor,
        target: &Target<'_>,
        content: &NewContent<'_>,
    ) -> Result<(), ClientError> {
        let Staging { lease, changes, found, .. } = staging;
        self.renew_if_due(lease, changes, *found).await?;
        staging.manifest.change(slots, &staging.changes)?;
        staging.manifest.keep_right_edge()?;
        let changes = std::mem::take(&mut staging.changes);
        let next = Lease::of(encryptor.vault.inode());
        let mut lease = std::mem::replace(&mut staging.lease, next);
        if slots <= staging.found {
            let differs = slots == staging.found && staging.manifest.root != staging.found_root;
            return if differs { Err(source_changed(target.path)) } else { Ok(()) };
        }
        let key = StagedKey { inode: encryptor.inode, write: encryptor.write };
        let leaf = StagedLeaf {
            directory: target.parent.inode,
            class: encryptor.class,
            slots,
            root: staging.manifest.root,
        };
        let base = staging.base();
        let staged = Change { key, expected: staging.leaf, leaf };
        let next = LeafHash::of(
            &encryptor.cluster,
            &Object::Staged(key),
            staged.expected,
            &Leaf::Staged(staged.leaf.clone()),
        );
        let slot_bytes = changes.len() * SLOT_CHANGE_BYTES;
        content.tally.slot_changes(u64::try_from(slot_bytes).unwrap_or(u64::MAX));
        let (mut vault, mut is_renewed) = (Arc::clone(&encryptor.vault), false);
        // Use a separate conflict queue, because the upload may already hold the one for its path.
        let mut attempts = crate::util::conflict::ConflictQueues::default().attempts(target.path);
        loop {
            let op = Op::Stage { staged: staged.clone(), base, receipts_until: lease.until() };
            let planned = PlannedOp::within(&vault, op, Vec::new());
            match self.metadata.changes()?.apply(planned.with_slots(changes.clone())).await? {
                Ok(_) => break,
                Err(Rejection::ReceiptsExpired)
                    if !is_renewed && self.renew(&mut lease, &changes, staging.found).await? =>
                {
                    is_renewed = true
                }
                Err(rejection @ (Rejection::AccessChanged | Rejection::KeysStale)) => {
                    let (session, path) = target.pinned(self)?;
                    self.retry(&mut attempts, rejection, &path).await?;
                    let located = session.locate_to_change(&path, attrs_and_head()).await?;
                    vault = Arc::clone(
                        located.current().map_or(&located.parent.vault, |found| &found.vault),
                    );
                }
                Err(rejection) => return Err(ClientError::rejected(rejection, target.path)),
            }
        }
        staging.leaf = Some(next);
        Ok(())
    }

    /// Commits a streamed file that lost the race for its name: creates it under a temporary name and renames it over
    /// the winner.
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
        let commit_target = CommitTarget::New { inode: uploaded.inode, previous: None, versions_before: 0 };
        let create = commit_target.op(cluster, &temp_target, content, &uploaded)?;
        let Op::Create { entry, .. } = &create.op else { return Err(ClientError::Stopped) };
        let from_key = entry.key;
        let created = LeafHash::of(
            &cluster,
            &Object::Entry(from_key),
            None,
            &Leaf::Entry(entry.leaf.clone()),
        );
        let to_key = EntryKey { directory: parent.inode, tag: parent.secret.name_tag(target.name) };
        let moved = EntryLeaf { state: EntryState::Moved { to: to_key }, ..entry.leaf.clone() };
        let secret = ChildSecret::File(content.origin(parent).file_key_for(&content.write));
        let inode = (uploaded.inode, content.kind);
        let wrapped = Wrapped::Key(FIRST_KEY, &secret);
        let (leaf, sealed_name) = seal_entry(&cluster, parent, target.name, inode, &wrapped, 0);
        let expected = target.found.as_ref().map(|found| found.hash);
        let rename = Op::Rename {
            from: Change { key: from_key, expected: Some(created), leaf: moved },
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

/// Parses a displayed path.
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

/// An upload's state within its current part.
struct Staging {
    manifest: Manifest,
    changes: Vec<(u64, Slot)>,
    lease: Lease,
    length: u64,
    /// The base version of the first part.
    first_base: Base,
    /// The hash of the staged version's leaf.
    leaf: Option<LeafHash>,
    /// The number of slots that an earlier attempt staged, and their manifest root.
    found: u64,
    found_root: coffer_model::manifest::Root,
}

impl Staging {
    fn of(home: InodeId) -> Self {
        Self {
            manifest: Manifest::default(),
            changes: Vec::new(),
            lease: Lease::of(home),
            length: 0,
            first_base: Base::Empty,
            leaf: None,
            found: 0,
            found_root: None,
        }
    }

    fn base(&self) -> Base {
        if self.leaf.is_some() { Base::Staged } else { self.first_base }
    }

    fn take(&mut self, stored: StoredSlot, now: LogTime) {
        self.length += stored.length;
        self.changes.extend(stored.entry.map(|entry| (stored.slot, entry)));
        self.lease.add(now, stored.keep_until);
    }
}

/// The earlier of two optional times.
pub(crate) fn earliest(one: Option<LogTime>, other: Option<LogTime>) -> Option<LogTime> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

struct Reader {
    source: Source,
    slot: u64,
    first: Option<Vec<u8>>,
    previous: Option<PreviousChunks>,
    ended: bool,
}

/// One slot's plaintext, with its share of the upload budget.
struct SlotPlaintext {
    slot: u64,
    bytes: Vec<u8>,
    previous: Option<SlotChunk>,
    permit: OwnedSemaphorePermit,
}

/// A stored slot or a hole.
struct StoredSlot {
    slot: u64,
    length: u64,
    /// `None` for a hole that replaces no chunk.
    entry: Option<Slot>,
    keep_until: Option<LogTime>,
    /// Whether it is the first slot, and its plaintext looks encrypted.
    is_random: bool,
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
