//! Lists the removed and replaced items below a path, and until when they can be restored.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;

use crate::namespace::names::Page;
use crate::types::error::ClientError;
use crate::util::boxed;

use crate::session::Session;
use crate::types::stat::TrashItem;

const PAGE_SIZE: u32 = 256;
/// Type tag of a page token, so that tokens of other listings are rejected.
const TRASH_TOKEN: u8 = 4;

/// The position at which a trash listing resumes.
#[derive(BorshSerialize, BorshDeserialize)]
struct Token {
    since_ms: u64,
    inode: [u8; 16],
}

impl Session {
    /// Lists the trash below a path, most recent first. `replaced` includes files replaced by a save, which otherwise
    /// count as versions.
    #[boxed]
    pub async fn trash(
        &self,
        path: &RemotePath,
        replaced: bool,
    ) -> Result<Vec<TrashItem>, ClientError> {
        let (mut items, mut token) = (Vec::new(), None::<String>);
        loop {
            let page = self.trash_page(path, replaced, PAGE_SIZE, token.as_deref()).await?;
            items.extend(page.items);
            token = page.next;
            if token.is_none() {
                break;
            }
        }
        if path.home().is_none() {
            for group in self.groups().await? {
                let home = RemotePath::of_home(group.name);
                items.extend(self.trash(&home, replaced).await?);
            }
        }
        Ok(items)
    }

    /// One page of [`Self::trash`].
    #[boxed]
    pub async fn trash_page(
        &self,
        path: &RemotePath,
        replaced: bool,
        page_size: u32,
        token: Option<&str>,
    ) -> Result<Page<TrashItem>, ClientError> {
        let (path, directory) = match path.home() {
            Some(_) => (path.clone(), self.directory(path).await?),
            None => (self.metadata.home_path()?, Arc::clone(self.metadata.own_home())),
        };
        let after = match token {
            Some(token) => {
                let token = hex::decode(token).ok();
                let token =
                    token.and_then(|bytes| decode::<(u8, Token)>("page token", &bytes).ok());
                let token = token.filter(|(kind, _)| *kind == TRASH_TOKEN);
                let (_, Token { since_ms, inode }) = token.ok_or(ClientError::WrongPageToken)?;
                Some((since_ms, InodeId::from_bytes(inode)))
            }
            None => None,
        };
        let (mut items, next) = self
            .metadata
            .trashed((&path, directory), replaced, (page_size.clamp(1, PAGE_SIZE), after))
            .await?;
        // Break ties by revision, because log time advances only in ticks.
        items.sort_by_key(|item| std::cmp::Reverse((item.deleted, item.revision)));
        let next = next.map(|(since_ms, inode)| {
            hex::encode(encode(&(TRASH_TOKEN, Token { since_ms, inode: *inode.as_bytes() })))
        });
        Ok(Page { items, next })
    }
}
