//! Partial writes, truncation, attribute changes and version restores. Only changed slots are encrypted and uploaded;
//! the others are shared with the previous version.

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_crypto::content::{Attrs, INLINE_BYTES_MAX, Mode, VersionInfo};
use coffer_crypto::plaintext::Plaintext;
use coffer_crypto::random::write_id;
use coffer_model::chunk::ChunkClass;
use coffer_model::hash::payload_hash;
use coffer_model::id::{InodeId, WriteId};
use coffer_model::manifest::{CHANGES_MAX, Slot};
use coffer_model::name::RemotePath;
use coffer_model::object::{AttrsLeaf, HeadLeaf, Kind};
use coffer_model::op::{Base, Change, HeadChange, Op, Rejection};
use coffer_model::time::LogTime;
use coffer_proto::SLOTS_PER_QUERY;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::chunk::manifest::Manifest;
use crate::file::input::Source;
use crate::file::reader::{Content, FileReader};
use crate::file::upload::{SlotEncryptor, earliest};
use crate::history::versions::VersionSelector;
use crate::metadata::commit::{PlannedOp, SLOT_CHANGE_BYTES};
use crate::metadata::inode::{
    Found, Keys, Secret, attrs_and_head, open_attributes, seal_attributes, seal_version_info,
};
use crate::metadata::verify::{Checked, Vault};
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::clock::now_ns;
use crate::types::error::ClientError;
use crate::types::options::{PutOptions, WriteOptions};
use crate::types::progress::{NoProgress, Report, TransferCounters};
use crate::util::boxed;

/// Slots read, encrypted and stored concurrently.
const SLOTS_IN_FLIGHT: usize = 64;

#[derive(Clone, Copy)]
enum Edit<'a> {
    /// Writes at an offset, extending the file if needed.
    Write {
        offset: u64,
        bytes: &'a [u8],
    },
    Append {
        bytes: &'a [u8],
    },
    /// Truncates the file, or extends it with zeros.
    Resize {
        length: u64,
    },
}

/// An edit resolved against the file's length: the new length, and the bytes to write at `offset`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EditPlan<'a> {
    pub(crate) old_length: u64,
    pub(crate) length: u64,
    pub(crate) offset: u64,
    pub(crate) bytes: &'a [u8],
}

impl<'a> Edit<'a> {
    fn plan(self, old_length: u64) -> Result<EditPlan<'a>, ClientError> {
        let (offset, bytes, length) = match self {
            Self::Write { offset, bytes } => (offset, bytes, None),
            Self::Append { bytes } => (old_length, bytes, None),
            Self::Resize { length } => (0, &[] as &[u8], Some(length)),
        };
        let too_long = || ClientError::Invalid {
            what: "the file would exceed the maximum file size".to_owned(),
        };
        let count = u64::try_from(bytes.len()).map_err(|_| too_long())?;
        let end = offset.checked_add(count).ok_or_else(too_long)?;
        let length = length.unwrap_or(if count == 0 { old_length } else { end.max(old_length) });
        Ok(EditPlan { old_length, length, offset, bytes })
    }
}

impl EditPlan<'_> {
    /// The slots whose content or length changes: those written, and the partial slot at the old or new end. Other
    /// added slots are holes.
    fn slots(&self, slot_size: u64) -> BTreeSet<u64> {
        let mut slots = BTreeSet::new();
        let count = u64::try_from(self.bytes.len()).unwrap_or(u64::MAX);
        if count > 0 {
            slots.extend(self.offset / slot_size..=(self.offset + count - 1) / slot_size);
        }
        let boundary = self.old_length.min(self.length);
        if self.old_length != self.length && !boundary.is_multiple_of(slot_size) {
            slots.insert(boundary / slot_size);
        }
        slots
    }

    /// Whether the edit replaces all of a slot's old content.
    fn covers(&self, slot: u64, slot_size: u64) -> bool {
        let start = slot * slot_size;
        let end = (start + slot_size).min(self.old_length).min(self.length);
        let count = u64::try_from(self.bytes.len()).unwrap_or(u64::MAX);
        end <= start || (self.offset <= start && end <= self.offset + count)
    }

    /// Applies the edit to a slot's old content.
    fn content(&self, slot: u64, slot_size: u64, old: &[u8]) -> Vec<u8> {
        let start = slot * slot_size;
        let size = index(self.length.saturating_sub(start).min(slot_size));
        let mut content = vec![0; size];
        let kept = old.len().min(size);
        content[..kept].copy_from_slice(&old[..kept]);
        let end = start + slot_size;
        let bytes_end = self.offset + u64::try_from(self.bytes.len()).unwrap_or(u64::MAX);
        let (from, to) = (self.offset.max(start), bytes_end.min(end));
        if from < to {
            let bytes = &self.bytes[index(from - self.offset)..index(to - self.offset)];
            content[index(from - start)..index(to - start)].copy_from_slice(bytes);
        }
        content
    }
}

impl Session {
    /// Writes bytes at an offset, extending the file if needed.
    #[boxed]
    pub async fn overwrite_range(
        &self,
        path: &RemotePath,
        offset: u64,
        bytes: &[u8],
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        self.edit(path, Edit::Write { offset, bytes }, options).await
    }

    /// Appends bytes. The offset is the file's length at commit time.
    #[boxed]
    pub async fn append(
        &self,
        path: &RemotePath,
        bytes: &[u8],
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        self.edit(path, Edit::Append { bytes }, options).await
    }

    /// Truncates a file, or extends it with zeros.
    #[boxed]
    pub async fn truncate(
        &self,
        path: &RemotePath,
        length: u64,
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        self.edit(path, Edit::Resize { length }, options).await
    }

    /// Restores a previous version as a new version with the same content.
    #[boxed]
    pub async fn restore_version(
        &self,
        path: &RemotePath,
        version: u64,
    ) -> Result<Report, ClientError> {
        let stat = self.restore(path, VersionSelector::Version(version), path).await?;
        let transfer = TransferCounters::default().transfer();
        Ok(Report { version: stat.version, length: stat.length, etag: stat.etag, transfer })
    }

    /// Creates a symlink to `target`, which is not validated.
    #[boxed]
    pub async fn symlink(&self, path: &RemotePath, target: &[u8]) -> Result<(), ClientError> {
        let source = Source::Memory(target.into());
        let options =
            PutOptions { mode: Some(0o777), if_version: Some(0), ..PutOptions::standard() };
        let put = self.put_source(Kind::Symlink, source, path, &options, false, &NoProgress).await;
        put.map(|_| ())
    }

    #[boxed]
    pub async fn set_mode(&self, path: &RemotePath, mode: u32) -> Result<(), ClientError> {
        self.set_attributes(path, |attrs| attrs.mode = Mode::from_bits(mode)).await
    }

    /// Sets the modification time. A file's mtime is part of its version, so this creates a new version with the same
    /// content.
    #[boxed]
    pub async fn set_mtime(&self, path: &RemotePath, mtime_ns: i64) -> Result<(), ClientError> {
        if !matches!(self.place(path, attrs_and_head()).await?, Place::Name(located)
            if located.found.as_ref().is_some_and(|found| found.kind() == Kind::File))
        {
            return self.set_attributes(path, |attrs| attrs.mtime_ns = mtime_ns).await;
        }
        let mut attempts = self.attempts(path.to_string());
        loop {
            let (found, content) = self.content_to_change(path).await?;
            let prepared = PreparedVersion::same_as(&content);
            match self.commit(&found, &content, prepared, write_id(), mtime_ns).await? {
                Ok(()) => return self.save_watermarks_if_due().await,
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
        }
    }

    async fn edit(
        &self,
        path: &RemotePath,
        edit: Edit<'_>,
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        let what = path.to_string();
        let counters = TransferCounters::default();
        let mut attempts = self.attempts(path.to_string());
        loop {
            let (found, content) = self.content_to_change(path).await?;
            let current = found.version();
            if options.if_version.is_some_and(|version| version != current) {
                return Err(ClientError::Conflict { what });
            }
            let plan = edit.plan(content.length)?;
            let write = write_id();
            let prepared = self.prepare_version(&content, &plan, write, &counters).await?;
            let mtime_ns = options.mtime_ns.unwrap_or_else(now_ns);
            match self.commit(&found, &content, prepared, write, mtime_ns).await? {
                Ok(()) => {
                    self.save_watermarks_if_due().await?;
                    let (version, length) = (current + 1, plan.length);
                    let transfer = counters.transfer();
                    return Ok(Report { version, length, etag: None, transfer });
                }
                Err(Rejection::Conflict { .. }) if options.if_version.is_some() => {
                    return Err(ClientError::Conflict { what });
                }
                // A concurrent write won, or the receipts expired: retry from the current version.
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
        }
    }

    /// Prepares the next version by encrypting and storing the changed slots.
    async fn prepare_version(
        &self,
        content: &Content,
        plan: &EditPlan<'_>,
        write: WriteId,
        counters: &TransferCounters,
    ) -> Result<PreparedVersion, ClientError> {
        let class = content.head.class;
        if plan.length <= u64::try_from(INLINE_BYTES_MAX).unwrap_or(u64::MAX) {
            let old = self.first_bytes(content, plan.old_length.min(plan.length)).await?;
            let inline = plan.content(0, class.bytes(), &old);
            return Ok(PreparedVersion {
                length: plan.length,
                inline: Some(inline),
                ..PreparedVersion::empty()
            });
        }
        let slots = plan.slots(class.bytes());
        if slots.len() > CHANGES_MAX {
            return Err(too_many_slots(class));
        }
        let encryptor = Arc::new(SlotEncryptor {
            cluster: self.connection().cluster,
            inode: content.inode,
            key: Arc::clone(&content.key),
            write,
            class,
            vault: Arc::clone(&content.vault),
        });
        let mut manifest = self.manifest_for(content, plan.length, &slots).await?;
        let stored: Vec<(u64, Slot, Option<LogTime>)> = stream::iter(slots)
            .map(|slot| self.edit_slot(content, plan, &encryptor, slot, counters))
            .buffered(SLOTS_IN_FLIGHT)
            .try_collect()
            .await?;
        let receipts_until = stored.iter().fold(None, |until, (_, _, at)| earliest(until, *at));
        let changes: Vec<(u64, Slot)> =
            stored.into_iter().map(|(slot, entry, _)| (slot, entry)).collect();
        let slot_bytes = changes.len() * SLOT_CHANGE_BYTES;
        counters.slot_changes(u64::try_from(slot_bytes).unwrap_or(u64::MAX));
        manifest.change(plan.length.div_ceil(class.bytes()), &changes)?;
        Ok(PreparedVersion {
            length: plan.length,
            inline: None,
            base: match content.inline {
                Some(_) => Base::Empty,
                None => Base::Version(content.head.version),
            },
            slots: manifest.slots,
            root: manifest.root,
            changes,
            receipts_until,
            restored: 0,
        })
    }

    /// Read-modify-write of one slot. Returns its new manifest entry and receipt expiry.
    pub(crate) async fn edit_slot(
        &self,
        content: &Content,
        plan: &EditPlan<'_>,
        encryptor: &Arc<SlotEncryptor>,
        slot: u64,
        counters: &TransferCounters,
    ) -> Result<(u64, Slot, Option<LogTime>), ClientError> {
        let slot_size = encryptor.class.bytes();
        let old = match &content.inline {
            Some(inline) if slot == 0 => inline.to_vec(),
            Some(_) => Vec::new(),
            None if plan.covers(slot, slot_size) => Vec::new(),
            None => self.old_slot(content, slot).await?,
        };
        let permit = self.chunks().reserve_upload(slot_size).await?;
        let (bytes, worker_encryptor) =
            (plan.content(slot, slot_size, &old), Arc::clone(encryptor));
        let Some((chunk, entry)) =
            self.compute(move || worker_encryptor.slot(slot, bytes)).await??
        else {
            counters.hole();
            return Ok((slot, Slot::Hole, None));
        };
        let stored = self.chunks().store(encryptor.vault.inode(), chunk, false).await?;
        drop(permit);
        counters.chunk(stored.sent, u64::from(entry.length));
        Ok((slot, Slot::Chunk(entry), Some(stored.keep_until)))
    }

    async fn old_slot(&self, content: &Content, slot: u64) -> Result<Vec<u8>, ClientError> {
        let slot_size = content.head.class.bytes();
        self.read_part(content, slot * slot_size, (slot + 1) * slot_size).await
    }

    /// The first `count` bytes of a version, inline or from slots.
    async fn first_bytes(&self, content: &Content, count: u64) -> Result<Vec<u8>, ClientError> {
        match &content.inline {
            Some(inline) => Ok(inline.get(..index(count)).unwrap_or_default().to_vec()),
            None => self.read_part(content, 0, count).await,
        }
    }

    async fn read_part(
        &self,
        content: &Content,
        from: u64,
        to: u64,
    ) -> Result<Vec<u8>, ClientError> {
        let mut reader = FileReader::new(self, content.without_inline(), from, to);
        let mut bytes = Vec::new();
        while let Some(piece) = reader.next().await? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes)
    }

    /// The manifest of the current version with the pages that the changed slots touch.
    pub(crate) async fn manifest_for(
        &self,
        content: &Content,
        length: u64,
        slots: &BTreeSet<u64>,
    ) -> Result<Manifest, ClientError> {
        if content.inline.is_some() {
            return Ok(Manifest::default());
        }
        let head = &content.head;
        // Truncation needs the pages on the path to the new last slot. Extension needs those above the old last slot.
        let last = length.div_ceil(head.class.bytes()).saturating_sub(1);
        let touched: BTreeSet<u64> = match head.slots.checked_sub(1) {
            Some(old_last) => {
                slots.iter().chain([&last]).map(|slot| *slot.min(&old_last)).collect()
            }
            None => BTreeSet::new(),
        };
        let mut pages = Vec::new();
        for (from, to) in ranges(&touched) {
            pages.extend(
                self.metadata.pages((content.inode, content.head.version), from, to).await?.pages,
            );
        }
        Ok(Manifest::of_version(head.root, head.slots, &pages))
    }

    /// Commits a prepared version as the file's new head.
    #[boxed]
    pub(crate) async fn commit(
        &self,
        found: &Found,
        current: &Content,
        prepared: PreparedVersion,
        write: WriteId,
        mtime_ns: i64,
    ) -> Result<Result<(), Rejection>, ClientError> {
        let (cluster, inode, key) = (self.connection().cluster, current.inode, &current.key);
        let inline = prepared.inline.map(Plaintext::from);
        let info = VersionInfo { length: prepared.length, mtime_ns, inline };
        let padding = current.vault.padding();
        let payload = seal_version_info(&cluster, inode, write, key.latest(), &info, padding)?;
        let expected = found.head.as_ref().map(|head| head.hash);
        let leaf = HeadLeaf {
            version: found.head.as_ref().map_or(0, |head| head.leaf.version) + 1,
            write,
            generation: key.generation(),
            class: current.head.class,
            slots: prepared.slots,
            root: prepared.root,
            payload: payload_hash(&payload),
            restored: prepared.restored,
        };
        let head = HeadChange {
            change: Change { key: inode, expected, leaf },
            base: prepared.base,
            receipts_until: prepared.receipts_until,
        };
        let op = Op::Commit { head, attrs: None };
        let op = PlannedOp::within(&current.vault, op, vec![payload]).with_slots(prepared.changes);
        Ok(self.metadata.changes()?.apply(op).await?.map(|_| ()))
    }

    pub(crate) async fn set_attributes(
        &self,
        path: &RemotePath,
        change: impl Fn(&mut Attrs),
    ) -> Result<(), ClientError> {
        let changed = |attrs: &Attrs| {
            let mut attrs = attrs.clone();
            change(&mut attrs);
            Ok(attrs)
        };
        self.try_set_attributes(path, changed).await.map(drop)
    }

    /// Updates the attributes at a path, and returns its inode and the new attributes.
    pub(crate) async fn try_set_attributes(
        &self,
        path: &RemotePath,
        changed: impl Fn(&Attrs) -> Result<Attrs, ClientError>,
    ) -> Result<(InodeId, Attrs), ClientError> {
        let mut attempts = self.attempts(path.to_string());
        loop {
            let (inode, vault, secret, existing) =
                match self.place_to_change(path, attrs_and_head()).await? {
                    Place::Top | Place::ShareAncestor(_) => {
                        return Err(ClientError::Denied {
                            what: "cannot write to `/`; use a path inside a home directory"
                                .to_owned(),
                        });
                    }
                    Place::Home(root) => {
                        let attrs = self.metadata.attrs_of(root.inode, &root.vault).await?;
                        (root.inode, Arc::clone(&root.vault), Secret::Directory(root), Some(attrs))
                    }
                    Place::Name(located) => {
                        let found = located.live(path)?;
                        (found.inode(), found.vault, found.secret, found.attrs)
                    }
                };
            let keys = secret.keys()?;
            let existing =
                existing.ok_or_else(|| ClientError::tampered("an inode has no attributes"))?;
            let attrs =
                changed(&open_attributes(&self.connection().cluster, inode, keys, &existing)?)?;
            let op = self.attrs_op(&vault, inode, keys, &existing, &|it| it.clone_from(&attrs))?;
            match self.metadata.changes()?.apply(op).await? {
                Ok(_) => return self.save_watermarks_if_due().await.map(|()| (inode, attrs)),
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
        }
    }

    pub(crate) fn attrs_op(
        &self,
        vault: &Vault,
        inode: InodeId,
        key: Keys<'_>,
        existing: &Checked<AttrsLeaf>,
        change: &impl Fn(&mut Attrs),
    ) -> Result<PlannedOp, ClientError> {
        let (cluster, padding) = (self.connection().cluster, vault.padding());
        let mut attrs = open_attributes(&cluster, inode, key, existing)?;
        change(&mut attrs);
        let (leaf, sealed) = seal_attributes(&cluster, inode, key, &attrs, padding);
        let attrs = Change { key: inode, expected: Some(existing.hash), leaf };
        Ok(PlannedOp::within(vault, Op::SetAttrs { attrs }, vec![sealed]))
    }
}

pub(crate) fn too_many_slots(class: ChunkClass) -> ClientError {
    let what = format!(
        "a single write can change at most {CHANGES_MAX} slots of {} bytes; upload the whole file instead",
        class.bytes()
    );
    ClientError::Invalid { what }
}

/// A version that is ready to be committed.
#[derive(Clone)]
pub(crate) struct PreparedVersion {
    pub(crate) length: u64,
    pub(crate) inline: Option<Vec<u8>>,
    pub(crate) base: Base,
    pub(crate) slots: u64,
    pub(crate) root: coffer_model::manifest::Root,
    pub(crate) changes: Vec<(u64, Slot)>,
    pub(crate) receipts_until: Option<LogTime>,
    pub(crate) restored: u64,
}

impl PreparedVersion {
    const fn empty() -> Self {
        Self {
            length: 0,
            inline: None,
            base: Base::Empty,
            slots: 0,
            root: None,
            changes: Vec::new(),
            receipts_until: None,
            restored: 0,
        }
    }

    fn same_as(content: &Content) -> Self {
        Self {
            length: content.length,
            inline: content.inline.as_ref().map(|inline| inline.to_vec()),
            base: Base::Version(content.head.version),
            slots: content.head.slots,
            root: content.head.root,
            ..Self::empty()
        }
    }
}

/// Covers the slots with ranges that each fit in one manifest query.
fn ranges(slots: &BTreeSet<u64>) -> Vec<(u64, u64)> {
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for slot in slots {
        match ranges.last_mut() {
            Some((from, to))
                if slot < to || (*slot == *to && to.abs_diff(*from) < SLOTS_PER_QUERY) =>
            {
                *to = slot + 1;
            }
            // Align ranges to manifest pages, so that no ticket exceeds its chunk limit.
            _ => ranges.push((slot - slot % 64, slot + 1)),
        }
    }
    ranges
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLASS: u64 = 10;

    /// Applies an edit to in-memory content, slot by slot as the client does.
    fn apply(old: &[u8], edit: Edit<'_>) -> (Vec<u8>, Vec<u64>) {
        let plan = edit.plan(old.len() as u64).unwrap();
        let mut content = old.to_vec();
        content.resize(index(plan.length), 0);
        let slots = plan.slots(CLASS);
        for slot in &slots {
            let (from, to) = (index(slot * CLASS), index((slot + 1) * CLASS));
            let old = if plan.covers(*slot, CLASS) {
                &[] as &[u8]
            } else {
                &old[from.min(old.len())..to.min(old.len())]
            };
            let new = plan.content(*slot, CLASS, old);
            content[from..to.min(index(plan.length))].copy_from_slice(&new);
        }
        (content, slots.into_iter().collect())
    }

    #[test]
    fn edit_touches_only_affected_slots() {
        let old: Vec<u8> = (1..=35).collect();
        let rows: &[(Edit<'_>, &[u64])] = &[
            (Edit::Write { offset: 3, bytes: b"xy" }, &[0]),
            (Edit::Write { offset: 9, bytes: b"xy" }, &[0, 1]),
            (Edit::Write { offset: 10, bytes: b"0123456789" }, &[1]),
            (Edit::Write { offset: 34, bytes: b"xyz" }, &[3]),
            (Edit::Write { offset: 55, bytes: b"x" }, &[3, 5]),
            (Edit::Write { offset: 3, bytes: b"" }, &[]),
            (Edit::Append { bytes: b"123456789" }, &[3, 4]),
            (Edit::Resize { length: 35 }, &[]),
            (Edit::Resize { length: 33 }, &[3]),
            (Edit::Resize { length: 30 }, &[]),
            (Edit::Resize { length: 12 }, &[1]),
            (Edit::Resize { length: 99 }, &[3]),
            (Edit::Resize { length: 0 }, &[]),
        ];
        for (edit, expected) in rows {
            let (content, slots) = apply(&old, *edit);
            assert_eq!(slots, *expected);
            let mut reference = old.clone();
            match *edit {
                Edit::Resize { length } => reference.resize(index(length), 0),
                Edit::Append { bytes } => reference.extend_from_slice(bytes),
                Edit::Write { offset, bytes } => {
                    let end = index(offset) + bytes.len();
                    if !bytes.is_empty() {
                        reference.resize(reference.len().max(end), 0);
                    }
                    reference[index(offset)..end].copy_from_slice(bytes);
                }
            }
            assert_eq!(content, reference);
        }
    }

    #[test]
    fn write_with_overflowing_offset_is_rejected() {
        let edit = Edit::Write { offset: u64::MAX, bytes: b"x" };
        assert!(matches!(edit.plan(0), Err(ClientError::Invalid { .. })));
    }

    #[test]
    fn ranges_cover_slots_within_query_limit() {
        type Row<'a> = (&'a [u64], &'a [(u64, u64)]);
        let rows: &[Row<'_>] = &[
            (&[], &[]),
            (&[0], &[(0, 1)]),
            (&[70, 71, 72], &[(64, 73)]),
            (&[5, 130], &[(0, 6), (128, 131)]),
        ];
        for (slots, expected) in rows {
            assert_eq!(ranges(&slots.iter().copied().collect()), *expected);
        }
        let all: BTreeSet<u64> = (100..5000).collect();
        let ranges = ranges(&all);
        assert!(ranges.iter().all(|(from, to)| to - from <= SLOTS_PER_QUERY));
        assert!(all.iter().all(|slot| ranges.iter().any(|(from, to)| (from..to).contains(&slot))));
    }
}
