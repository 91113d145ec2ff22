//! The attributes of an inode, and changes to them. Owners, special file types and the original (non-NFC) form of names
//! are stored as reserved extended attributes; see `docs/formats/objects.md`.

use std::collections::BTreeMap;

use coffer_crypto::content::{Attrs, Mode, Xattrs};
use coffer_model::id::InodeId;
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::{Kind, LeafHash};

use crate::local::xattrs::{OWNER, USER_XATTR_PREFIX};
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

const SPELLING: &[u8] = b"coffer.name";
const SPECIAL: &[u8] = b"coffer.special";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InodeInfo {
    /// None for `/` and for the directories that only lead to a share.
    pub id: Option<InodeId>,
    pub kind: Kind,
    pub mode: u32,
    /// The modification time in nanoseconds since the Unix epoch.
    pub mtime_ns: i64,
    /// The length of a file, or of a link's target.
    pub length: u64,
    /// Differs between any two versions of a file.
    pub version_tag: u64,
    /// Whether it has `user.*` extended attributes.
    pub has_xattrs: bool,
    /// The stored user and group ID.
    pub owner: Option<(u32, u32)>,
    /// For a FIFO, socket or device: the `S_IFMT` bits and the device number.
    pub special: Option<(u32, u32)>,
}

impl InodeInfo {
    /// An inode whose attributes are not known, or not stored.
    pub const fn bare(id: Option<InodeId>, kind: Kind, mode: u32) -> Self {
        Self {
            id,
            kind,
            mode,
            mtime_ns: 0,
            length: 0,
            version_tag: 0,
            has_xattrs: false,
            owner: None,
            special: None,
        }
    }

    pub(crate) fn of(id: InodeId, kind: Kind, attrs: &Attrs) -> Self {
        let pair = |name: &[u8]| borsh::from_slice(attrs.xattrs.get(name)?).ok();
        Self {
            mtime_ns: attrs.mtime_ns,
            has_xattrs: attrs.xattrs.iter().any(|(name, _)| name.starts_with(USER_XATTR_PREFIX)),
            owner: pair(OWNER),
            special: pair(SPECIAL).filter(|_| kind == Kind::File),
            ..Self::bare(Some(id), kind, attrs.mode.bits())
        }
    }
}

pub(crate) fn version_tag(head: &LeafHash) -> u64 {
    u64::from_le_bytes(head.as_hash().as_bytes().first_chunk().copied().unwrap_or_default())
}

/// The recorded original spelling of a name. `None` if it does not normalise to `name`, as after a rename.
pub(crate) fn spelling_of(name: &FileName, attrs: &Attrs) -> Option<String> {
    let spelling =
        attrs.xattrs.get(SPELLING).filter(|it| FileName::from_bytes(it).as_ref() == Ok(name))?;
    String::from_utf8(spelling.to_vec()).ok()
}

/// The `user.*` extended attributes, by name.
pub type UserXattrs = BTreeMap<Vec<u8>, Vec<u8>>;

pub(crate) fn user_xattrs(xattrs: &Xattrs) -> UserXattrs {
    let user_entries = xattrs.iter().filter(|(name, _)| name.starts_with(USER_XATTR_PREFIX));
    user_entries.map(|(name, value)| (name.to_vec(), value.to_vec())).collect()
}

/// A partial attribute update. It is applied to the latest attributes, so concurrent changes to other fields survive.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AttrChange {
    pub mode: Option<u32>,
    pub mtime_ns: Option<i64>,
    /// User and group ID.
    pub owner: Option<(u32, u32)>,
    /// The `S_IFMT` bits and device number of a FIFO, socket or device.
    pub special: Option<(u32, u32)>,
    /// Extended attributes to set, or with `None` to remove.
    pub xattrs: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl AttrChange {
    /// Records how a name that is not in NFC was spelled. See [`crate::DirectoryEntry::spelling`].
    pub fn spelling(name: &[u8]) -> Self {
        Self { xattrs: [(SPELLING.to_vec(), Some(name.to_vec()))].into(), ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Merges a later change into this one. The later values win.
    pub fn merge(&mut self, later: Self) {
        self.mode = later.mode.or(self.mode);
        self.mtime_ns = later.mtime_ns.or(self.mtime_ns);
        self.owner = later.owner.or(self.owner);
        self.special = later.special.or(self.special);
        self.xattrs.extend(later.xattrs);
    }

    pub(crate) fn applied_to(&self, attrs: &Attrs) -> Result<Attrs, ClientError> {
        let mut xattrs = attrs.xattrs.clone();
        for name in self.xattrs.keys() {
            xattrs.remove(name);
        }
        let reserved = [(OWNER, self.owner), (SPECIAL, self.special)];
        let reserved = reserved.map(|(name, pair)| {
            (name, pair.map(|(first, second)| [first.to_le_bytes(), second.to_le_bytes()].concat()))
        });
        let reserved = reserved.iter().map(|(name, value)| (*name, value));
        for (name, value) in
            self.xattrs.iter().map(|(name, value)| (&name[..], value)).chain(reserved)
        {
            if let Some(value) = value {
                xattrs.insert(name, value).map_err(|_| ClientError::InvalidArgument {
                    field: "xattrs",
                    rule: "are limited to 128 attributes and 16 KiB",
                })?;
            }
        }
        let mode = self.mode.map_or(attrs.mode, Mode::from_bits);
        Ok(Attrs { mode, mtime_ns: self.mtime_ns.unwrap_or(attrs.mtime_ns), xattrs })
    }
}

impl Session {
    /// Changes the attributes of a directory, and returns them.
    #[boxed]
    pub async fn change_attributes(
        &self,
        path: &RemotePath,
        change: &AttrChange,
    ) -> Result<InodeInfo, ClientError> {
        let (id, attrs) = self.try_set_attributes(path, |attrs| change.applied_to(attrs)).await?;
        Ok(InodeInfo::of(id, Kind::Directory, &attrs))
    }
}
