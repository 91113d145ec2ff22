//! What was removed or replaced below a path, and until when it can be brought back.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::RemotePath;
use coffer_model::time::LogTime;

use crate::history::versions::How;
use crate::namespace::names::Page;
use crate::types::error::ClientError;

use crate::session::{Session, Stat};

/// Rows asked for at a time.
const PAGE: u32 = 256;
/// What the token of a page begins with; one of another listing is no token.
const TRASH_TOKEN: u8 = 4;

/// Something that was removed, or gave its name to something else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrashItem {
    /// Where it was.
    pub path: RemotePath,
    /// What it was.
    pub stat: Stat,
    /// How it lost its name.
    pub how: How,
    /// When, in log time, as the server says.
    pub deleted: LogTime,
    /// Who did it.
    pub by: PrincipalId,
    /// Until when it is kept at least, by what the administrators have ordered so far.
    pub kept_until: LogTime,
    /// The last revision at which it was there; names it for `restore`.
    pub revision: u64,
}

/// Where a list goes on.
#[derive(BorshSerialize, BorshDeserialize)]
struct Token {
    since_ms: u64,
    inode: [u8; 16],
}

pub(crate) async fn trash(
    session: &Session,
    path: &RemotePath,
    replaced: bool,
) -> Result<Vec<TrashItem>, ClientError> {
    let (mut items, mut token) = (Vec::new(), None::<String>);
    loop {
        let page = trash_page(session, path, replaced, PAGE, token.as_deref()).await?;
        items.extend(page.items);
        token = page.next;
        if token.is_none() {
            break;
        }
    }
    if path.home().is_none() {
        for group in session.groups().await? {
            let home = RemotePath::of_home(group.name);
            items.extend(Box::pin(trash(session, &home, replaced)).await?);
        }
    }
    Ok(items)
}

pub(crate) async fn trash_page(
    session: &Session,
    path: &RemotePath,
    replaced: bool,
    page_size: u32,
    token: Option<&str>,
) -> Result<Page<TrashItem>, ClientError> {
    let (path, directory) = match path.home() {
        Some(_) => (path.clone(), session.directory(path).await?),
        None => (session.home_path()?, Arc::clone(session.own_home())),
    };
    let after = match token {
        Some(token) => {
            let token = hex::decode(token).ok();
            let token = token.and_then(|bytes| decode::<(u8, Token)>("page token", &bytes).ok());
            let token = token.filter(|(kind, _)| *kind == TRASH_TOKEN);
            let (_, Token { since_ms, inode }) = token.ok_or(ClientError::WrongPageToken)?;
            Some((since_ms, InodeId::from_bytes(inode)))
        }
        None => None,
    };
    let (items, next) =
        session.trashed((&path, directory), replaced, (page_size.clamp(1, PAGE), after)).await?;
    let next = next.map(|(since_ms, inode)| {
        hex::encode(encode(&(TRASH_TOKEN, Token { since_ms, inode: *inode.as_bytes() })))
    });
    Ok(Page { items, next })
}

impl Session {
    /// The path of the user's own home.
    pub(crate) fn home_path(&self) -> Result<RemotePath, ClientError> {
        let path = format!("/{}", self.name());
        path.parse().map_err(|why| ClientError::invalid_name(path, why))
    }
}
