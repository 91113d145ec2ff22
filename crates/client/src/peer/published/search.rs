//! Searches publications and the entries inside them. Matching happens on this machine, so servers do not see the words.
//!
//! A matching directory is one result: the entries inside it, whose paths match too, are not repeated.

use std::collections::{BTreeMap, VecDeque};

use coffer_model::id::InodeId;
use coffer_model::name::{RemotePath, UserName};
use coffer_model::object::Kind;
use coffer_proto::{FILES_PER_FIND, v1 as pb};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use unicode_normalization::UnicodeNormalization;

use super::{ABOUT, BYTES, FILES};
use crate::metadata::inode::Secret;
use crate::metadata::verify::{SharedRoot, id_bytes};
use crate::namespace::entries::{Entry, entries_in, or_omit};
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Publishers that are searched concurrently.
const SEARCH_CONCURRENCY: usize = 8;
/// Entries searched per publisher, upper levels first, so that one user cannot stall every search.
const ENTRIES_MAX: usize = 100_000;

/// A search result: a publication, or an entry inside one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// Full path in the publisher's home.
    pub path: RemotePath,
    pub user: UserName,
    pub kind: Kind,
    /// The description of the publication.
    pub about: String,
    /// Total size of the files in this result.
    pub bytes: u64,
    pub files: u64,
    /// How many users have downloaded the publication, or a file in it.
    pub downloads: u64,
    publication: InodeId,
}

impl Session {
    /// Finds the published items whose path and description contain all the words, ordered by path.
    #[boxed]
    pub async fn search(&self, words: &str) -> Result<Vec<Published>, ClientError> {
        let words: Vec<String> = fold(words).split_whitespace().map(str::to_owned).collect();
        self.metadata.invalidate_shares();
        let roots = self.metadata.listed_public_roots().await?.to_vec();
        let searches = stream::iter(roots).map(|root| search_in(self, root, &words));
        let mut found: Vec<Published> =
            searches.buffer_unordered(SEARCH_CONCURRENCY).try_concat().await?;
        found.sort_by_cached_key(|item| item.path.exact());
        add_downloads(self, &mut found).await?;
        Ok(found)
    }
}

async fn search_in(
    session: &Session,
    root: SharedRoot,
    words: &[String],
) -> Result<Vec<Published>, ClientError> {
    let Secret::Directory(directory) = &root.secret else { return Ok(Vec::new()) };
    let listed = entries_in(session, directory, &root.path, ENTRIES_MAX).await;
    let publications = or_omit(session, &root.path, listed)?;
    let mut budget = ENTRIES_MAX - publications.len();
    let mut found: Vec<Published> = Vec::new();
    // Each entry comes with its publication, and with the index of the result that contains it.
    let mut pending: VecDeque<(Entry, &Entry, Option<usize>)> =
        publications.iter().map(|it| (it.clone(), it, None)).collect();
    while let Some((entry, publication, mut result)) = pending.pop_front() {
        let Some(inode) = publication.stat.inode.filter(|_| !entry.is_closed) else { continue };
        let (about, kind) =
            (publication.attribute::<String>(ABOUT).unwrap_or_default(), entry.stat.kind);
        if let Some(index) = result {
            if kind == Kind::File {
                let item = &mut found[index];
                (item.bytes, item.files) =
                    (item.bytes.saturating_add(entry.stat.length), item.files + 1);
            }
        } else if matches(words, &format!("{} {about}", entry.path)) {
            let totals = match kind {
                Kind::Directory => entry.attribute(BYTES).zip(entry.attribute(FILES)),
                _ => Some((entry.stat.length, 1)),
            };
            let (bytes, files) = totals.unwrap_or_default();
            let (path, user) = (entry.path.clone(), root.owner.clone());
            result = Some(found.len());
            found.push(Published {
                path,
                user,
                kind,
                about,
                bytes,
                files,
                downloads: 0,
                publication: inode,
            });
            if totals.is_some() {
                continue;
            }
        }
        let children = or_omit(session, &entry.path, entry.children(session, budget).await)?;
        budget -= children.len();
        pending.extend(children.into_iter().map(|child| (child, publication, result)));
    }
    Ok(found)
}

async fn add_downloads(session: &Session, found: &mut [Published]) -> Result<(), ClientError> {
    let mut counts: BTreeMap<InodeId, u64> =
        found.iter().map(|item| (item.publication, 0)).collect();
    let inodes: Vec<InodeId> = counts.keys().copied().collect();
    for batch in inodes.chunks(FILES_PER_FIND) {
        let file = |inode: &InodeId| pb::VersionOfFile { inode: id_bytes(*inode), version: 0 };
        let request =
            pb::FindSourcesRequest { files: batch.iter().map(file).collect(), fetching: false };
        // The counts are unsigned hints.
        let files = session.find_sources(request).await?.files;
        counts.extend(batch.iter().zip(files).map(|(inode, file)| (*inode, file.downloads)));
    }
    for item in found {
        item.downloads = counts[&item.publication];
    }
    Ok(())
}

fn matches(words: &[String], text: &str) -> bool {
    let text = fold(text);
    words.iter().all(|word| text.contains(word))
}

/// Removes differences in case, accents and Unicode form. Combining marks of other scripts, such as vowel signs, are kept.
fn fold(text: &str) -> String {
    let letters = text.nfkd().filter(|it| !('\u{300}'..='\u{36f}').contains(it));
    letters.flat_map(char::to_lowercase).flat_map(char::to_uppercase).collect()
}
