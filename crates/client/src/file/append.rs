//! Appends or writes a pipe or local file of any length into a remote file. Slots are encrypted and stored as they
//! arrive, and committed as one version.
//!
//! Input that fits in [`BUFFER_BYTES_MAX`] is buffered, so it can be re-encrypted after a concurrent change. A longer
//! local file is read again. A longer pipe cannot be replayed, so the write fails with a conflict.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use coffer_crypto::random::write_id;
use coffer_model::id::WriteId;
use coffer_model::manifest::{CHANGES_MAX, Slot};
use coffer_model::name::RemotePath;
use coffer_model::op::{Base, Rejection};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::file::edit::{EditPlan, PreparedVersion, too_many_slots};
use crate::file::reader::Content;
use crate::metadata::commit::SLOT_CHANGE_BYTES;
use crate::types::clock::now_ns;
use crate::types::error::ClientError;
use crate::util::boxed;

use crate::file::input::Source;
use crate::file::lease::{Lease, due};
use crate::file::upload::SlotEncryptor;
use crate::session::Session;
use crate::types::options::WriteOptions;
use crate::types::progress::{Report, TransferCounters};

/// Maximum input buffered in memory.
const BUFFER_BYTES_MAX: usize = 16 << 20;
/// Slots encrypted and stored concurrently.
const SLOTS_IN_FLIGHT: usize = 8;

/// Sequential input, whose first bytes are already buffered.
struct Incoming {
    source: Source,
    ahead: Bytes,
    /// Bytes read from the source so far.
    read: u64,
    /// The file offset of the next byte.
    at: u64,
}

impl Incoming {
    async fn next(&mut self, count: usize) -> Result<Vec<u8>, ClientError> {
        let mut bytes = self.ahead.split_to(count.min(self.ahead.len())).to_vec();
        if bytes.len() < count {
            let more = self.source.read_at_offset(self.read, count - bytes.len()).await?;
            self.read += more.len() as u64;
            bytes.extend_from_slice(&more);
        }
        self.at += bytes.len() as u64;
        Ok(bytes)
    }
}

impl Session {
    /// Writes everything from `reader` at `offset`, or appends it if `offset` is `None`. `name` identifies the reader
    /// in errors.
    #[boxed]
    pub async fn write_from(
        &self,
        reader: Box<dyn Read + Send>,
        name: &Path,
        path: &RemotePath,
        offset: Option<u64>,
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        self.write_source(Source::stream(reader, name), path, offset, options).await
    }

    /// As [`Self::write_from`], with the content of a local file.
    #[boxed]
    pub async fn write_from_file(
        &self,
        local: &Path,
        path: &RemotePath,
        offset: Option<u64>,
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        let file = File::open(local).map_err(|error| ClientError::local("read", local, error))?;
        let metadata = file.metadata().map_err(|error| ClientError::local("stat", local, error))?;
        if !metadata.is_file() {
            return self.write_from(Box::new(file), local, path, offset, options).await;
        }
        self.write_source(Source::file(file, local)?, path, offset, options).await
    }

    async fn write_source(
        &self,
        source: Source,
        path: &RemotePath,
        offset: Option<u64>,
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        let mut head_bytes = Bytes::from(source.read_at_offset(0, BUFFER_BYTES_MAX).await?);
        if head_bytes.len() < BUFFER_BYTES_MAX {
            return match offset {
                Some(offset) => self.overwrite_range(path, offset, &head_bytes, options).await,
                None => self.append(path, &head_bytes, options).await,
            };
        }
        let (what, counters) = (path.to_string(), TransferCounters::default());
        let mut attempts = self.attempts(path.to_string());
        // An already uploaded stream and the etag that it is based on, kept across retries because a stream cannot be
        // read again.
        let mut stored: Option<(String, WriteId, PreparedVersion)> = None;
        loop {
            let (found, content) = self.content_to_change(path).await?;
            let current = content.number;
            if options.if_version.is_some_and(|version| version != current) {
                return Err(ClientError::Conflict { what });
            }
            let (bytes_read, write_offset) =
                (head_bytes.len() as u64, offset.unwrap_or(content.length));
            let buffered = std::mem::take(&mut head_bytes);
            let incoming = Incoming {
                source: source.clone(),
                ahead: buffered,
                read: bytes_read,
                at: write_offset,
            };
            let (write, prepared) = match stored.take() {
                Some((etag, write, prepared)) if etag == found.etag() => (write, prepared),
                Some(_) => return Err(ClientError::Conflict { what }),
                None => {
                    let write = write_id();
                    (write, self.upload_incoming(&content, incoming, write, &counters).await?)
                }
            };
            stored = (!source.is_repeatable()).then(|| (found.etag(), write, prepared.clone()));
            let (length, mtime_ns) = (prepared.length, options.mtime_ns.unwrap_or_else(now_ns));
            match self.commit(&found, &content, prepared, write, mtime_ns).await? {
                Ok(()) => {
                    self.save_watermarks_if_due().await?;
                    let (version, transfer) = (current + 1, counters.transfer());
                    return Ok(Report { version, length, etag: None, transfer });
                }
                Err(rejection @ Rejection::ReceiptsExpired) if stored.is_some() => {
                    return Err(ClientError::rejected(rejection, &what));
                }
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
        }
    }

    /// Encrypts and stores the input slot by slot, and returns a version based on `content`.
    async fn upload_incoming(
        &self,
        content: &Content,
        incoming: Incoming,
        write: WriteId,
        counters: &TransferCounters,
    ) -> Result<PreparedVersion, ClientError> {
        let (class, old_length, offset) = (content.head.class, content.length, incoming.at);
        let encryptor = Arc::new(SlotEncryptor {
            cluster: self.connection().cluster,
            inode: content.inode,
            key: Arc::clone(&content.key),
            write,
            class,
            vault: Arc::clone(&content.vault),
        });
        let (mut changes, mut lease) = (Vec::new(), Lease::of(content.vault.inode()));
        // A partial last slot must be extended to full size once data follows it.
        let last_slot = old_length / class.bytes();
        if last_slot < offset / class.bytes() && !old_length.is_multiple_of(class.bytes()) {
            let plan = EditPlan { old_length, length: offset, offset, bytes: &[] };
            let (slot, entry, keep_until) =
                self.edit_slot(content, &plan, &encryptor, last_slot, counters).await?;
            changes.push((slot, entry));
            lease.add(self.connection().clock.now(), keep_until);
        }
        let parts = stream::try_unfold(incoming, move |mut incoming| async move {
            let (at, slot) = (incoming.at, incoming.at / class.bytes());
            let slot_remaining =
                usize::try_from((slot + 1) * class.bytes() - at).unwrap_or(usize::MAX);
            let bytes = incoming.next(slot_remaining).await?;
            Ok::<_, ClientError>((!bytes.is_empty()).then_some(((slot, at, bytes), incoming)))
        });
        let mut stored = parts
            .map_ok(|(slot, offset, bytes)| {
                let encryptor = Arc::clone(&encryptor);
                async move {
                    let end = offset + bytes.len() as u64;
                    let length = end.max(old_length);
                    let plan = EditPlan { old_length, length, offset, bytes: &bytes };
                    let stored = self.edit_slot(content, &plan, &encryptor, slot, counters).await?;
                    Ok::<_, ClientError>((stored, end))
                }
            })
            .try_buffered(SLOTS_IN_FLIGHT)
            .boxed();
        let mut length = old_length;
        loop {
            let due_in = lease.due_in(self.connection().clock.now());
            let next = tokio::select! {
                next = stored.try_next() => next?,
                () = due(due_in) => {
                    self.renew_if_due(&mut lease, &changes, 0).await?;
                    continue;
                }
            };
            let Some(((slot, entry, keep_until), end)) = next else { break };
            if changes.len() == CHANGES_MAX {
                return Err(too_many_slots(class));
            }
            changes.push((slot, entry));
            lease.add(self.connection().clock.now(), keep_until);
            length = length.max(end);
        }
        drop(stored);
        self.renew_if_due(&mut lease, &changes, 0).await?;
        counters.slot_changes((changes.len() * SLOT_CHANGE_BYTES) as u64);
        let slots: BTreeSet<u64> = changes.iter().map(|(slot, _): &(u64, Slot)| *slot).collect();
        let plan = EditPlan { old_length, length, offset, bytes: &[] };
        let mut manifest = self.manifest_for(content, plan.length, &slots).await?;
        manifest.change(length.div_ceil(class.bytes()), &changes)?;
        Ok(PreparedVersion {
            length,
            inline: None,
            base: match content.inline {
                Some(_) => Base::Empty,
                None => Base::Version(content.head.version),
            },
            slots: manifest.slots,
            root: manifest.root,
            changes,
            receipts_until: lease.until(),
            restored: 0,
        })
    }
}
