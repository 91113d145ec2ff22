//! Lists a directory page by page, in an order that does not depend on which other names exist.

use coffer_model::id::InodeId;
use coffer_model::name::{FileName, RemotePath};

use crate::inodes::attributes::{InodeInfo, spelling_of};
use crate::metadata::inode::{attrs_and_head, join};
use crate::metadata::verify::Listing;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

const PAGE_SIZE: u32 = 500;

pub struct DirectoryEntry {
    /// The `readdir` offset: increases through the listing, and is stable while the name exists.
    pub position: u64,
    pub name: FileName,
    /// The name as originally given to a mount, if it was not in Unicode NFC.
    pub spelling: Option<String>,
    pub info: InodeInfo,
}

pub struct DirectoryReader {
    session: Session,
    /// The directory's inode; `None` for a virtual directory that only leads to shares.
    pub id: Option<InodeId>,
    pages: Option<Listing>,
    /// The entries of a virtual directory.
    ready: Option<Vec<DirectoryEntry>>,
}

impl DirectoryReader {
    /// The next page, which may be empty; none at the end.
    #[boxed]
    pub async fn next_page(&mut self) -> Result<Option<Vec<DirectoryEntry>>, ClientError> {
        let Some(pages) = &mut self.pages else { return Ok(self.ready.take()) };
        let Some(page) = pages.next_page_restarting(&self.session.metadata).await? else {
            return Ok(None);
        };
        let entries = page.into_iter().map(|found| {
            let tag = found.key.tag.as_bytes().first_chunk().copied().unwrap_or_default();
            let (info, attrs, _) = self.session.inode_info(&found)?;
            let spelling = attrs.and_then(|attrs| spelling_of(&found.name, &attrs));
            Ok(DirectoryEntry {
                position: u64::from_be_bytes(tag),
                name: found.name,
                spelling,
                info,
            })
        });
        entries.collect::<Result<_, _>>().map(Some)
    }
}

impl Session {
    #[boxed]
    pub async fn read_directory(&self, path: &RemotePath) -> Result<DirectoryReader, ClientError> {
        let session = self.clone();
        if let (Place::Top | Place::ShareAncestor(_), _) = self.start(path).await? {
            let mut entries = Vec::new();
            for listed in self.list(path, false).await? {
                let info = match self.lookup(&join(path, &listed.name)?, false).await {
                    Err(ClientError::Denied { .. }) => None,
                    lookup => lookup?.info,
                };
                let info = info.unwrap_or(InodeInfo::bare(None, listed.stat.kind, 0));
                let hash = blake3::hash(listed.name.as_str().as_bytes());
                let position = hash.as_bytes().first_chunk().copied().unwrap_or_default();
                let position = u64::from_be_bytes(position);
                entries.push(DirectoryEntry { position, name: listed.name, spelling: None, info });
            }
            entries.sort_by_key(|entry| entry.position);
            return Ok(DirectoryReader { session, id: None, pages: None, ready: Some(entries) });
        }
        let directory = self.directory(path).await?;
        let id = Some(directory.inode);
        let mut pages = Listing::of(directory, attrs_and_head(), false, PAGE_SIZE);
        pages.prefetches = true;
        Ok(DirectoryReader { session, id, pages: Some(pages), ready: None })
    }
}
