//! Decides whether an upload creates a file or a new version of an existing one, and builds its op.

use std::sync::Arc;

use coffer_crypto::content::{Attrs, Mode, VersionInfo};
use coffer_crypto::keys::ChildSecret;
use coffer_crypto::padding::Padding;
use coffer_crypto::plaintext::Plaintext;
use coffer_model::chunk::ChunkClass;
use coffer_model::hash::payload_hash;
use coffer_model::id::{ClusterId, InodeId};
use coffer_model::object::{AttrsLeaf, EntryKey, HeadLeaf, Kind, LeafHash};
use coffer_model::op::{Change, HeadChange, Op};

use super::previous::PreviousChunks;
use super::{FILE_MODE, NewContent, Target, Uploaded};
use crate::local::xattrs::OWNER;
use crate::metadata::commit::PlannedOp;
use crate::metadata::inode::{
    FIRST_KEY, FileKeys, Found, Keys, Wrapped, open_attributes, plain_attrs, seal_attributes,
    seal_entry, seal_version_info,
};
use crate::metadata::verify::Vault;
use crate::namespace::names::check_etag;
use crate::types::error::ClientError;

/// The file that an upload creates or updates.
pub(super) enum CommitTarget {
    /// A new file. `previous` is the tombstone at its name, if any.
    New {
        inode: InodeId,
        previous: Option<LeafHash>,
        versions_before: u64,
    },
    Existing(Box<Existing>),
}

pub(super) struct Existing {
    pub(super) inode: InodeId,
    vault: Arc<Vault>,
    pub(super) key: Arc<FileKeys>,
    pub(super) head: crate::metadata::verify::Checked<HeadLeaf>,
    versions_before: u64,
    attrs: Option<crate::metadata::verify::Checked<AttrsLeaf>>,
}

impl CommitTarget {
    pub(super) fn at(target: &Target<'_>, content: &NewContent<'_>) -> Result<Self, ClientError> {
        let what = || target.path.to_owned();
        let Some(found) = target.found.as_ref().filter(|found| found.is_live()) else {
            if content.if_version.is_some_and(|version| version > 0) {
                return Err(ClientError::NotFound { what: what() });
            }
            check_etag(content.if_etag.as_deref(), None, &target.path)?;
            let inode = content.origin(&target.parent).inode_for(&content.write);
            let previous = target.found.as_ref().map(|found| found.hash);
            let versions_before = target.found.as_ref().map_or(0, Found::versions_so_far);
            return Ok(Self::New { inode, previous, versions_before });
        };
        found.secret.keys()?;
        let key = match (found.kind(), found.file_keys()) {
            (Kind::Directory, _) => return Err(ClientError::IsADirectory { what: what() }),
            _ if content.if_version == Some(0) => {
                return Err(ClientError::Exists { what: what() });
            }
            (kind, Some(key)) if kind == content.kind => Arc::clone(key),
            (Kind::File, _) => return Err(ClientError::Exists { what: what() }),
            _ => return Err(ClientError::NotAFile { what: what() }),
        };
        let head = found.head.clone();
        let head = head.ok_or_else(|| ClientError::tampered("a file has no version"))?;
        if content.if_version.is_some_and(|version| version != found.version()) {
            return Err(ClientError::Conflict { what: what() });
        }
        check_etag(content.if_etag.as_deref(), Some(found), &target.path)?;
        let (attrs, versions_before) = (found.attrs.clone(), found.versions_before);
        let (inode, vault) = (found.inode(), Arc::clone(&found.vault));
        Ok(Self::Existing(Box::new(Existing { inode, vault, key, head, versions_before, attrs })))
    }

    pub(super) fn inode(&self) -> InodeId {
        match self {
            Self::New { inode, .. } => *inode,
            Self::Existing(existing) => existing.inode,
        }
    }

    /// The share or home that contains, or will contain, the file.
    pub(super) fn vault<'a>(&'a self, target: &'a Target<'_>) -> &'a Arc<Vault> {
        match self {
            Self::New { .. } => &target.parent.vault,
            Self::Existing(existing) => &existing.vault,
        }
    }

    /// The new version's number as shown for the path, counting earlier files of the same name.
    pub(super) fn number(&self) -> u64 {
        match self {
            Self::New { versions_before, .. } => versions_before + 1,
            Self::Existing(existing) => existing.versions_before + self.version(),
        }
    }

    pub(super) fn version(&self) -> u64 {
        match self {
            Self::New { .. } => 1,
            Self::Existing(existing) => existing.head.leaf.version + 1,
        }
    }

    pub(super) fn class(&self, content: &NewContent<'_>) -> ChunkClass {
        content.class.unwrap_or(match self {
            Self::New { .. } => ChunkClass::Large,
            Self::Existing(existing) => existing.head.leaf.class,
        })
    }

    /// The chunks that the new version can share with the current one.
    pub(super) fn previous(&self, class: ChunkClass) -> Option<PreviousChunks> {
        match self {
            Self::Existing(it) if it.head.leaf.class == class => {
                PreviousChunks::of(it.inode, &it.head.leaf)
            }
            _ => None,
        }
    }

    pub(super) fn file_key(&self, target: &Target<'_>, content: &NewContent<'_>) -> Arc<FileKeys> {
        match self {
            Self::New { .. } => {
                Arc::new(FileKeys::new(content.origin(&target.parent).file_key_for(&content.write)))
            }
            Self::Existing(existing) => Arc::clone(&existing.key),
        }
    }

    /// Builds the op that commits the uploaded content.
    pub(super) fn op(
        &self,
        cluster: ClusterId,
        target: &Target<'_>,
        content: &NewContent<'_>,
        uploaded: &Uploaded,
    ) -> Result<PlannedOp, ClientError> {
        let key = self.file_key(target, content);
        let (inode, vault) = (self.inode(), self.vault(target));
        let padding = vault.padding();
        let info = VersionInfo {
            length: uploaded.length,
            mtime_ns: content.mtime_ns,
            inline: uploaded.inline.as_ref().map(|bytes| Plaintext::from(bytes.to_vec())),
        };
        let payload =
            seal_version_info(&cluster, inode, content.write, key.latest(), &info, padding)?;
        let leaf = HeadLeaf {
            version: self.version(),
            write: content.write,
            generation: key.generation(),
            class: uploaded.class,
            slots: uploaded.slots,
            root: uploaded.root,
            payload: payload_hash(&payload),
            restored: 0,
        };
        let expected = match self {
            Self::New { .. } => None,
            Self::Existing(existing) => Some(existing.head.hash),
        };
        let head = HeadChange {
            change: Change { key: inode, expected, leaf },
            base: uploaded.base,
            receipts_until: uploaded.lease.until(),
        };
        let object_key = Keys::File(&key);
        let (op, blobs) = match self {
            Self::New { previous, .. } => {
                let mode = content.mode.unwrap_or(FILE_MODE);
                let xattrs = content.xattrs.clone().unwrap_or_default();
                let attrs = Attrs { xattrs, ..plain_attrs(mode, content.mtime_ns) };
                let (attrs, sealed) = seal_attributes(&cluster, inode, object_key, &attrs, padding);
                let secret =
                    ChildSecret::File(content.origin(&target.parent).file_key_for(&content.write));
                let (entry, sealed_name) = seal_entry(
                    &cluster,
                    &target.parent,
                    target.name,
                    (inode, content.kind),
                    &Wrapped::Key(FIRST_KEY, &secret),
                    0,
                );
                let tag = target.parent.secret.name_tag(target.name);
                let name = EntryKey { directory: target.parent.inode, tag };
                let op = Op::Create {
                    entry: Change { key: name, expected: *previous, leaf: entry },
                    attrs: Change { key: inode, expected: None, leaf: attrs },
                    head: Some(head),
                };
                (op, vec![payload, sealed, sealed_name])
            }
            Self::Existing(existing) => {
                let changed = existing.changed_attrs(&cluster, object_key, content, padding)?;
                let (attrs, sealed) = changed.unzip();
                let blobs = [payload].into_iter().chain(sealed).collect();
                (Op::Commit { head, attrs }, blobs)
            }
        };
        Ok(PlannedOp::within(vault, op, blobs)
            .linking(target.name)
            .with_slots(uploaded.changes.clone()))
    }
}

/// An attribute change with its encrypted payload.
type SealedAttrs = (Change<InodeId, AttrsLeaf>, Vec<u8>);

impl Existing {
    /// The attribute change, if the upload changes any.
    fn changed_attrs(
        &self,
        cluster: &ClusterId,
        key: Keys<'_>,
        content: &NewContent<'_>,
        padding: Padding,
    ) -> Result<Option<SealedAttrs>, ClientError> {
        let Some(existing) = &self.attrs else { return Ok(None) };
        if content.mode.is_none() && content.xattrs.is_none() {
            return Ok(None);
        }
        let previous = open_attributes(cluster, self.inode, key, existing)?;
        let mut xattrs = content.xattrs.clone().unwrap_or_else(|| previous.xattrs.clone());
        // Keep the owner attribute that a mount stored: a local file never has it.
        if let Some(owner) = previous.xattrs.get(OWNER).filter(|_| xattrs.get(OWNER).is_none()) {
            xattrs.insert(OWNER, owner)?;
        }
        let attrs = Attrs {
            mode: content.mode.map_or(previous.mode, Mode::from_bits),
            xattrs,
            mtime_ns: previous.mtime_ns,
        };
        if attrs == previous {
            return Ok(None);
        }
        let (leaf, sealed) = seal_attributes(cluster, self.inode, key, &attrs, padding);
        Ok(Some((Change { key: self.inode, expected: Some(existing.hash), leaf }, sealed)))
    }
}
