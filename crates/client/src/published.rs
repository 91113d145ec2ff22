//! What people publish: the directory `public` in their homes, which everybody in the cluster can read, and every server too.
//! Names and texts are searched on this machine.

use coffer_crypto::content::Attrs;
use coffer_model::id::InodeId;
use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_model::object::Kind;
use coffer_model::op::Op;
use coffer_proto::FILES_PER_FIND;
use coffer_proto::v1 as pb;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::change::PlannedOp;
use crate::error::ClientError;
use crate::node::{Found, Secret, open_attributes};
use crate::progress::Progress;
use crate::resolve::attrs_and_head;
use crate::session::Session;
use crate::verify::Listing;
use crate::verify::SharedRoot;
use crate::verify::id_bytes;

/// The name of the directory.
const PUBLIC: &str = "public";
/// The longest text about something.
const ABOUT_BYTES_MAX: usize = 1000;
/// Extended attributes of what is published: what its publisher says of it, and how much is in a directory.
const ABOUT: &[u8] = b"user.coffer.about";
const BYTES: &[u8] = b"user.coffer.bytes";
const FILES: &[u8] = b"user.coffer.files";
/// Directories that are looked at together.
const AT_ONCE: usize = 8;
/// Names on a page of a directory.
const PAGE: u32 = 500;
/// Names that are listed before something is published.
const NAMES_MAX: usize = 10_000;

/// Something that everybody may fetch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// Where it is.
    pub path: RemotePath,
    /// Who has published it.
    pub user: UserName,
    /// What it is.
    pub kind: Kind,
    /// What the publisher says of it.
    pub about: String,
    /// Bytes of all files.
    pub bytes: u64,
    /// How many files it has.
    pub files: u64,
    /// How many users have fetched it.
    pub downloads: u64,
    inode: InodeId,
}

/// How something is published.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishOptions {
    /// What people read of it in a search; none leaves what there is.
    pub about: Option<String>,
    /// Whether it leaves its place, instead of being copied.
    pub moves: bool,
}

fn join(path: &RemotePath, name: &FileName) -> Result<RemotePath, ClientError> {
    path.join(name.clone()).map_err(|why| ClientError::invalid_name(name.as_str(), why))
}

/// The public directory of somebody.
fn public_of(user: &UserName) -> Result<RemotePath, ClientError> {
    let path = format!("/{user}/{PUBLIC}");
    path.parse().map_err(|why| ClientError::InvalidName { name: path.clone(), why })
}

/// Where something is once it is published.
fn published_at(session: &Session, path: &RemotePath) -> Result<RemotePath, ClientError> {
    let public = public_of(session.name())?;
    let Some(name) = path.names().last() else {
        let what = format!("{path} is a whole home; publish a file or directory in it");
        return Err(ClientError::Invalid { what });
    };
    if public.contains(path) || path.contains(&public) {
        let what = format!("{path} is published already, or has what is published in it");
        return Err(ClientError::Invalid { what });
    }
    join(&public, name)
}

/// All names that everybody sees once a path is published, with those that are there already; of very many the first.
pub(crate) async fn visible_names(
    session: &Session,
    path: &RemotePath,
) -> Result<Vec<String>, ClientError> {
    let to = published_at(session, path)?;
    let mut names = Vec::new();
    let public = public_of(session.name())?;
    for (start, shown_as) in [(path, &to), (&public, &public)] {
        let (first, mut walk) = match session.walk_tree(start, usize::MAX).await {
            Err(ClientError::NotFound { .. }) if start == &public => continue,
            walk => walk?,
        };
        let shown = |path: &RemotePath| {
            let below = path.names().get(start.names().len()..).unwrap_or_default();
            let below: String = below.iter().map(|name| format!("/{name}")).collect();
            format!("{shown_as}{below}")
        };
        names.push(shown(&first.path));
        while let Some(visit) = walk.next().await? {
            if names.len() >= NAMES_MAX {
                return Ok(names);
            }
            names.push(shown(&visit.path));
        }
    }
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

pub(crate) async fn publish(
    session: &Session,
    path: &RemotePath,
    options: &PublishOptions,
    progress: &dyn Progress,
) -> Result<RemotePath, ClientError> {
    let to = published_at(session, path)?;
    if options.about.as_ref().is_some_and(|about| about.len() > ABOUT_BYTES_MAX) {
        let what = format!("a text about something has at most {ABOUT_BYTES_MAX} bytes");
        return Err(ClientError::Invalid { what });
    }
    let stat = session.stat(path).await?;
    session.open_to_everybody(&public_of(session.name())?).await?;
    // What a directory has lost since must not stay.
    match session.stat(&to).await {
        Ok(former) if former.kind == Kind::Directory || former.kind != stat.kind => {
            session.remove(&to, true).await?;
        }
        Ok(_) | Err(ClientError::NotFound { .. }) => {}
        Err(error) => return Err(error),
    }
    if options.moves {
        session.rename(path, &to).await?;
    } else {
        session.copy(path, &to, true, progress).await?;
    }
    let (mut bytes, mut files) = (0u64, 0u64);
    if stat.kind == Kind::Directory {
        let (_, mut walk) = session.walk_tree(&to, usize::MAX).await?;
        while let Some(visit) = walk.next().await? {
            if visit.stat.kind == Kind::File {
                (bytes, files) = (bytes + visit.stat.length, files + 1);
            }
        }
    }
    let is_directory = stat.kind == Kind::Directory;
    let about = options.about.clone();
    if is_directory || about.is_some() {
        let describe = move |attrs: &mut Attrs| {
            let mut set = |name: &[u8], value: &str| {
                // Where there is no room left for it, the files are published all the same.
                let _ = attrs.xattrs.insert(name, value.as_bytes());
            };
            if let Some(about) = &about {
                set(ABOUT, about);
            }
            if is_directory {
                set(BYTES, &bytes.to_string());
                set(FILES, &files.to_string());
            }
        };
        session.set_attributes(&to, describe).await?;
    }
    Ok(to)
}

/// Takes something out of the public directory, by its name there or its whole path.
pub(crate) async fn unpublish(session: &Session, what: &str) -> Result<RemotePath, ClientError> {
    let public = public_of(session.name())?;
    let invalid = |why| ClientError::InvalidName { name: what.to_owned(), why };
    let path: RemotePath = if what.starts_with('/') {
        what.parse().map_err(invalid)?
    } else {
        join(&public, &what.parse().map_err(|why| ClientError::invalid_name(what, why))?)?
    };
    if !public.contains(&path) || path == public {
        let what = format!("{path} is not in {public}, so it is not published");
        return Err(ClientError::Invalid { what });
    }
    session.remove(&path, true).await?;
    Ok(path)
}

/// What people have published that has all of the words in it.
pub(crate) async fn search(session: &Session, words: &str) -> Result<Vec<Published>, ClientError> {
    session.forget_shares();
    let roots = session.listed_public_roots().await?;
    let listed = stream::iter(roots.iter().cloned()).map(|root| async move {
        let owner = root.owner.clone();
        listed_in(session, root).await.or_else(|error| {
            if error.is_temporary() {
                return Err(error);
            }
            // One that does not hold must not hide the others.
            tracing::warn!(%error, user = %owner, "what somebody has published cannot be read");
            Ok(Vec::new())
        })
    });
    let found: Vec<Vec<Published>> = listed.buffer_unordered(AT_ONCE).try_collect().await?;
    let words: Vec<String> = words.split_whitespace().map(str::to_lowercase).collect();
    let fits = |item: &Published| {
        let text = format!("{} {}", item.path, item.about).to_lowercase();
        words.iter().all(|word| text.contains(word))
    };
    let mut found: Vec<Published> = found.into_iter().flatten().filter(fits).collect();
    found.sort_by_cached_key(|item| item.path.to_string());
    count_downloads(session, &mut found).await?;
    Ok(found)
}

async fn listed_in(session: &Session, root: SharedRoot) -> Result<Vec<Published>, ClientError> {
    let Secret::Directory(directory) = &root.secret else { return Ok(Vec::new()) };
    let mut listing = Listing::of(directory.clone(), attrs_and_head(), false, PAGE);
    let mut items = Vec::new();
    while let Some(page) = listing.next_page_of_any(session).await? {
        for found in page {
            items.push(item(session, &root, &found)?);
        }
    }
    Ok(items)
}

fn item(session: &Session, root: &SharedRoot, found: &Found) -> Result<Published, ClientError> {
    let cluster = &session.connection().cluster;
    let attrs = match &found.attrs {
        Some(attrs) => Some(open_attributes(cluster, found.inode(), found.secret.keys()?, attrs)?),
        None => None,
    };
    let text = |name: &[u8]| {
        let value = attrs.as_ref().and_then(|attrs| attrs.xattrs.get(name)).unwrap_or_default();
        String::from_utf8_lossy(value).into_owned()
    };
    let number = |name| text(name).parse().unwrap_or(0);
    let stat = session.describe(found)?;
    let is_directory = stat.kind == Kind::Directory;
    Ok(Published {
        path: join(&root.path, &found.name)?,
        user: root.owner.clone(),
        kind: stat.kind,
        about: text(ABOUT),
        bytes: if is_directory { number(BYTES) } else { stat.length },
        files: if is_directory { number(FILES) } else { 1 },
        downloads: 0,
        inode: found.inode(),
    })
}

async fn count_downloads(session: &Session, found: &mut [Published]) -> Result<(), ClientError> {
    for some in found.chunks_mut(FILES_PER_FIND) {
        let file = |item: &Published| pb::VersionOfFile { inode: id_bytes(item.inode), version: 0 };
        let files = some.iter().map(file).collect();
        let request = pb::FindSourcesRequest { files, fetching: false };
        let answer = session.find_sources(request).await?;
        for (item, told) in some.iter_mut().zip(answer.files) {
            item.downloads = told.downloads;
        }
    }
    Ok(())
}

/// Counts that the user has fetched something, if it is published. Nobody is kept from a file by a number.
pub(crate) async fn count_fetched(session: &Session, path: &RemotePath, inode: Option<InodeId>) {
    let is_item = path.names().len() == 2 && path.names()[0].as_str() == PUBLIC;
    if !is_item || path.home() == Some(session.name()) {
        return;
    }
    let counted = async {
        let inode = match inode {
            Some(inode) => inode,
            None => session.stat(path).await?.inode.ok_or(ClientError::Stopped)?,
        };
        let op = PlannedOp::new(Op::CountDownload { inode }, Vec::new());
        let outcome = session.changes()?.apply(op).await?;
        outcome.map_err(|rejection| ClientError::rejected(rejection, &path.to_string()))
    };
    if let Err(error) = counted.await {
        tracing::debug!(%error, "the download is not counted");
    }
}
