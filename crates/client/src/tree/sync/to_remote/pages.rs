//! Reads a local directory a page at a time, with the remote entry of each name. Pages are read ahead of the walk, so that the
//! local disk, the members and the verification work at the same time.

use std::fs::ReadDir;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio_util::task::AbortOnDropHandle;

use crate::file::upload::blocking;
use crate::metadata::inode::{Directory, Found};
use crate::session::Session;
use crate::tree::put::{Local, NAMES_AT_ONCE, read_names};
use crate::types::error::ClientError;

/// Local names that are read and sorted at a time.
const PAGE_NAMES: usize = 1024;
/// Lookups in flight for one page.
const LOOKUPS_MAX: usize = 4;

/// Some names of a directory.
pub(super) struct Page {
    /// In order, each with its remote entry.
    pub(super) names: Vec<(Local, Option<Found>)>,
    /// Paths that cannot be synchronised.
    pub(super) unusable: Vec<(String, ClientError)>,
    /// None after the last page.
    pub(super) rest: Option<ReadDir>,
}

pub(super) type Reading = AbortOnDropHandle<Result<Page, ClientError>>;

/// Starts to read the first page of `path`, or the one at `rest`. Without `remote`, no name has an entry.
pub(super) fn read(
    session: Session,
    (path, rest): (PathBuf, Option<ReadDir>),
    remote: Option<Arc<Directory>>,
    is_selected: impl Fn(&Local) -> bool + Send + 'static,
) -> Reading {
    AbortOnDropHandle::new(tokio::spawn(async move {
        let (rest, read, is_last) = blocking(move || read_names(&path, rest, PAGE_NAMES)).await?;
        let (mut locals, mut unusable) = (Vec::with_capacity(read.len()), Vec::new());
        for one in read {
            match one {
                Ok(local) if is_selected(&local) => locals.push(local),
                Ok(_) => {}
                Err(failure) => unusable.push(failure),
            }
        }
        locals.sort_by(|one, other| one.name.cmp(&other.name));
        let batches: Vec<Vec<_>> = locals
            .chunks(NAMES_AT_ONCE)
            .map(|some| some.iter().map(|it| it.name.clone()).collect())
            .collect();
        let look_up = |names: Vec<_>| {
            let (session, remote) = (session.clone(), remote.clone());
            async move {
                match remote {
                    Some(remote) => session.metadata.look_up_all(&remote, &names).await,
                    None => Ok(vec![None; names.len()]),
                }
            }
        };
        let found: Vec<_> =
            stream::iter(batches).map(look_up).buffered(LOOKUPS_MAX).try_concat().await?;
        Ok(Page {
            names: locals.into_iter().zip(found).collect(),
            unusable,
            rest: (!is_last).then_some(rest),
        })
    }))
}
