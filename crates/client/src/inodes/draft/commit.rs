//! Commits a draft as one op. After a conflict, the op is signed again on the draft's own base: the last writer wins in
//! full, and bytes from two machines are never mixed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use coffer_crypto::content::{INLINE_BYTES_MAX, VersionInfo};
use coffer_crypto::keys::ChildSecret;
use coffer_crypto::plaintext::Plaintext;
use coffer_crypto::random::write_id;
use coffer_model::chunk::ChunkClass;
use coffer_model::hash::payload_hash;
use coffer_model::manifest::Slot;
use coffer_model::object::{EntryKey, HeadLeaf, Leaf, LeafHash, Object};
use coffer_model::op::{self, Change, HeadChange, Op, Rejection};

use super::changed::ChangedSlots;
use super::identity::State;
use super::{Base, Draft, no_attributes};
use crate::chunk::manifest::Manifest;
use crate::file::lease::Lease;
use crate::file::upload::SlotEncryptor;
use crate::history::versions::placeholder_write;
use crate::inodes::attributes::{AttrChange, version_tag};
use crate::inodes::lookup::last_name;
use crate::metadata::commit::PlannedOp;
use crate::metadata::inode::{
    FIRST_KEY, Keys, Wrapped, open_attributes, seal_attributes, seal_entry, seal_version_info,
};
use crate::types::error::ClientError;
use crate::util::boxed;

/// A version whose chunks are stored.
struct NewVersion {
    head: HeadChange,
    payload: Vec<u8>,
    changes: Vec<(u64, Slot)>,
}

impl Draft {
    /// Commits a new file as an empty placeholder, so that no other machine can take its name. The placeholder version
    /// is hidden once the file has another.
    #[boxed]
    pub async fn reserve(&mut self) -> Result<(), ClientError> {
        self.is_placeholder = self.is_new() && self.length == 0;
        self.commit().await
    }

    /// Commits all changes as one version. On error the draft keeps its changes, and the commit may or may not have
    /// been applied.
    #[boxed]
    pub async fn commit(&mut self) -> Result<(), ClientError> {
        if !self.is_dirty() {
            return Ok(());
        }
        let session = self.session.clone();
        let revision = session.begin_change();
        let mut attempts = session.attempts(self.file.path.to_string());
        let (head, attrs, sent_at) = loop {
            self.prepare().await?;
            // An attribute-only change must not revert the content to the draft's base.
            if let Some(found) =
                self.file.found().filter(|_| !self.is_written && !self.is_pinned).cloned()
            {
                self.rebase_content(&found)?;
            }
            let version = if self.is_modified { Some(self.new_version().await?) } else { None };
            let head = version.as_ref().map(|version| version.head.change.clone());
            let op = self.op(version)?;
            let (attrs, sent_at) = (self.placeholder_attrs(&op.op), Instant::now());
            // Whatever the outcome, the file has to be looked up before it is changed again.
            self.file.verified = None;
            match session.metadata.changes()?.apply(op).await? {
                Ok(_) => break (head, attrs, sent_at),
                Err(rejection) => {
                    if rejection == Rejection::ReceiptsExpired {
                        self.renew_receipts().await?;
                    }
                    session.retry(&mut attempts, rejection, &self.file.path).await?;
                }
            }
        };
        drop(attempts);
        let is_overwrite = !self.is_new() && !self.is_placeholder;
        self.is_placeholder = attrs.is_some();
        (self.file.state, self.attr_change) = (State::Outdated, AttrChange::default());
        let Some(Change { key, expected, leaf }) = head else { return Ok(()) };
        let replaced_tag = expected.as_ref().map_or(0, version_tag);
        self.file.had_conflict |= self.version_tag != 0 && replaced_tag != self.version_tag;
        (self.base, self.class) = (Base::Committed(leaf.version), leaf.class);
        let hash = LeafHash::of(
            &session.connection().cluster,
            &Object::Head(key),
            expected,
            &Leaf::Head(leaf),
        );
        (self.version_tag, self.base_length, self.base_valid_length) =
            (version_tag(&hash), self.length, self.length);
        self.slots = ChangedSlots::new(&self.budget, self.file.vault.inode());
        (self.is_modified, self.is_written) = (false, false);
        if let Some(attrs) = attrs {
            // The accepted op proves that the keys are current, so the next commit needs no lookup.
            (self.file.state, self.file.verified) =
                (State::Reserved { head: hash, attrs }, Some(sent_at));
            self.base = Base::Empty;
        }
        self.file.rotate_if_exposed(&session).await?;
        // If this fails, the content stays in the conflict copy.
        Box::pin(self.file.displace(&session)).await?;
        let encrypted_since = std::mem::take(&mut self.is_random).then_some(revision);
        session.bursts().wrote(
            &self.file.path.exact(),
            self.file.parent.inode,
            encrypted_since,
            is_overwrite,
        );
        session.check_for_ransomware(false).await;
        Ok(())
    }

    /// If the op creates a placeholder, returns the leaf hash of its attributes.
    fn placeholder_attrs(&self, op: &Op) -> Option<LeafHash> {
        let Op::Create { attrs, .. } = op else { return None };
        let (object, leaf) = (Object::Attrs(attrs.key), Leaf::Attrs(attrs.leaf.clone()));
        let cluster = &self.session.connection().cluster;
        self.is_placeholder.then(|| LeafHash::of(cluster, &object, None, &leaf))
    }

    /// Starts uploading the pending slots under the current key.
    pub(super) async fn upload(&mut self, except: Option<u64>) -> Result<(), ClientError> {
        self.prepare().await?;
        let encryptor = Arc::new(SlotEncryptor {
            cluster: self.session.connection().cluster,
            inode: self.file.inode,
            key: Arc::clone(&self.file.keys),
            write: write_id(),
            class: self.class,
            vault: Arc::clone(&self.file.vault),
        });
        self.slots.upload(&self.session, &encryptor, except).await
    }

    async fn prepare(&mut self) -> Result<(), ClientError> {
        self.file.prepare(&self.session).await?;
        if self.file.may_exist() {
            self.slots.collect(&self.session, true).await?;
            if self.file.reseed_if_exposed(!self.slots.has_evicted()) {
                self.slots.requeue(|_| true);
            }
        }
        Ok(())
    }

    async fn renew_receipts(&mut self) -> Result<(), ClientError> {
        let changes: Vec<_> =
            self.slots.stored().iter().map(|(slot, content)| (*slot, *content)).collect();
        if self.session.renew(&mut self.slots.lease, &changes, 0).await? {
            return Ok(());
        }
        if self.slots.has_evicted() {
            let detail = format!("the uncommitted chunks of {} have expired", self.file.path);
            return Err(ClientError::Refused { detail });
        }
        self.slots.requeue(|_| true);
        self.slots.lease = Lease::of(self.file.vault.inode());
        Ok(())
    }

    /// Uploads until every changed slot is stored, under the current key if its plaintext is still held.
    async fn store_slots(&mut self) -> Result<(), ClientError> {
        loop {
            self.upload(None).await?;
            self.slots.collect(&self.session, true).await?;
            let current = self.file.keys.generation();
            self.slots
                .requeue(|slot| matches!(slot, Slot::Chunk(chunk) if chunk.generation < current));
            if self.slots.pending() == 0 {
                return Ok(());
            }
        }
    }

    async fn new_version(&mut self) -> Result<NewVersion, ClientError> {
        let (mut base, mut manifest, mut changes) =
            (op::Base::Empty, Manifest::default(), Vec::new());
        let (mut inline, mut class, mut receipts_until) = (None, ChunkClass::Large, None);
        if self.length <= INLINE_BYTES_MAX as u64 {
            inline = Some(Plaintext::from(self.read_buffered(0, self.length).await?));
        } else {
            self.store_slots().await?;
            let mut slots = self.slots.stored().clone();
            for slot in self.superseded(self.length) {
                slots.entry(slot).or_insert(Slot::Hole);
            }
            let (session, length) = (self.session.clone(), self.length);
            if self.base_valid_length > 0
                && let Some(content) = self.open_base().await?.filter(|it| it.inline.is_none())
            {
                let numbers: BTreeSet<u64> = slots.keys().copied().collect();
                manifest = session.manifest_for(content, length, &numbers).await?;
                base = op::Base::Version(content.head.version);
            }
            changes = Vec::from_iter(slots);
            (class, receipts_until) = (self.class, self.slots.lease.until());
            manifest.change(length.div_ceil(class.bytes()), &changes)?;
        }
        let file = &self.file;
        let reserves = self.is_placeholder && file.is_new();
        let write = if reserves { placeholder_write(file.inode) } else { write_id() };
        let info = VersionInfo { length: self.length, mtime_ns: self.mtime_ns, inline };
        let (cluster, padding) = (&self.session.connection().cluster, file.vault.padding());
        let payload =
            seal_version_info(cluster, file.inode, write, file.keys.latest(), &info, padding)?;
        let (current, expected) = file.head().unzip();
        let leaf = HeadLeaf {
            version: current.unwrap_or(0) + 1,
            write,
            generation: file.keys.generation(),
            class,
            slots: manifest.slots,
            root: manifest.root,
            payload: payload_hash(&payload),
            restored: 0,
        };
        let change = Change { key: file.inode, expected, leaf };
        Ok(NewVersion { head: HeadChange { change, base, receipts_until }, payload, changes })
    }

    fn op(&mut self, version: Option<NewVersion>) -> Result<PlannedOp, ClientError> {
        let (cluster, file) = (&self.session.connection().cluster, &mut self.file);
        let (inode, keys) = (file.inode, Keys::File(&file.keys));
        let mut expected = None;
        if let State::Stored(found) = &file.state {
            let current = found.attrs.as_ref().ok_or_else(no_attributes)?;
            self.attrs =
                self.attr_change.applied_to(&open_attributes(cluster, inode, keys, current)?)?;
            expected = Some(current.hash);
        } else if let State::Reserved { attrs, .. } = file.state {
            expected = Some(attrs);
        }
        let (leaf, sealed_attrs) =
            seal_attributes(cluster, inode, keys, &self.attrs, file.vault.padding());
        let attrs = Change { key: inode, expected, leaf };
        let Some(NewVersion { head, payload, changes }) = version else {
            return Ok(PlannedOp::within(&file.vault, Op::SetAttrs { attrs }, vec![sealed_attrs]));
        };
        let (op, blobs) = match &mut file.state {
            State::New(new) => {
                let (name, secret) =
                    (last_name(&file.path)?, ChildSecret::File(new.seed.file_key_for(&new.write)));
                let wrapped = Wrapped::Key(FIRST_KEY, &secret);
                let (leaf, sealed_name) =
                    seal_entry(cluster, &file.parent, name, (inode, file.kind), &wrapped, 0);
                let key = EntryKey {
                    directory: file.parent.inode,
                    tag: file.parent.secret.name_tag(name),
                };
                new.sent_under = Some(file.parent.generation);
                let entry = Change { key, expected: new.tombstone, leaf };
                (
                    Op::Create { entry, attrs, head: Some(head) },
                    vec![payload, sealed_attrs, sealed_name],
                )
            }
            _ if self.attr_change.is_empty() => (Op::Commit { head, attrs: None }, vec![payload]),
            _ => (Op::Commit { head, attrs: Some(attrs) }, vec![payload, sealed_attrs]),
        };
        Ok(PlannedOp::within(&file.vault, op, blobs).with_slots(changes))
    }
}
