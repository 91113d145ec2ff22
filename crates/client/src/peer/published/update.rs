//! Makes a publication match its source. Only changed files are copied, and nothing is removed until every copy is stored.

use std::collections::BTreeMap;

use coffer_crypto::content::{Attrs, Mode};
use coffer_crypto::random::write_id;
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;

use super::{ABOUT, SOURCE};
use crate::file::reader::Content;
use crate::file::upload::listed;
use crate::namespace::entries::{Entry, join, parse_path};
use crate::namespace::resolve::want_small_file;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::options::PutOptions;
use crate::types::progress::Progress;

/// The extended attribute with the etag of the version that a file was copied from. It saves reading unchanged files.
const SOURCE_ETAG: &[u8] = b"user.coffer.copied";

/// A path of a publication, with the entries that the source and the publication have for it.
pub(super) struct Pair {
    pub(super) target: RemotePath,
    pub(super) source: Option<Entry>,
    pub(super) published: Option<Entry>,
}

impl Pair {
    pub(super) fn changes_kind(&self) -> bool {
        let both = self.source.as_ref().zip(self.published.as_ref());
        both.is_some_and(|(source, published)| source.stat.kind != published.stat.kind)
    }

    /// Pairs the entries of both directories by name.
    pub(super) async fn children(
        &self,
        session: &Session,
        snapshot: &Session,
    ) -> Result<Vec<Self>, ClientError> {
        let mut published = by_name(session, self.published.as_ref()).await?;
        let mut pairs = Vec::new();
        for (name, source) in by_name(snapshot, self.source.as_ref()).await? {
            let target = join(&self.target, &name)?;
            pairs.push(Self { target, source: Some(source), published: published.remove(&name) });
        }
        for entry in published.into_values() {
            pairs.push(Self { target: entry.path.clone(), source: None, published: Some(entry) });
        }
        Ok(pairs)
    }
}

/// A published path to remove at the end.
struct Obsolete {
    path: RemotePath,
    /// The temporary path of the replacement, if the entry changes kind (such as from file to directory).
    staged: Option<RemotePath>,
}

pub(super) async fn update(
    session: &Session,
    snapshot: &Session,
    root: Pair,
    progress: &dyn Progress,
) -> Result<(), ClientError> {
    let mut obsolete = Vec::new();
    if let Err(error) = copy_changes(session, snapshot, root, &mut obsolete, progress).await {
        for Obsolete { staged, .. } in obsolete {
            // The first error is the one to report.
            if let Some(staged) = staged
                && !error.is_verification_failure()
            {
                let _ = session.remove(&staged, true).await;
            }
        }
        return Err(error);
    }
    for Obsolete { path, staged } in obsolete {
        session.remove(&path, true).await?;
        if let Some(staged) = staged {
            session.rename(&staged, &path).await?;
        }
    }
    Ok(())
}

async fn copy_changes(
    session: &Session,
    snapshot: &Session,
    root: Pair,
    obsolete: &mut Vec<Obsolete>,
    progress: &dyn Progress,
) -> Result<(), ClientError> {
    let mut pending = vec![root];
    while let Some(mut pair) = pending.pop() {
        let Some(source) = &pair.source else {
            obsolete.push(Obsolete { path: pair.target, staged: None });
            continue;
        };
        if pair.changes_kind()
            && let Some((parent, _)) = pair.target.split()
        {
            let staged = parse_path(format!("{}/.partial-{}", parent.exact(), write_id()))?;
            obsolete.push(Obsolete { path: pair.target, staged: Some(staged.clone()) });
            (pair.target, pair.published) = (staged, None);
        }
        let (target, published) = (&pair.target, pair.published.as_ref());
        if source.stat.kind != Kind::Directory {
            update_file(session, snapshot, source, target, published, progress).await?;
            continue;
        }
        // List first: a write may rotate the directory's key.
        pending.extend(pair.children(session, snapshot).await?);
        let (mode, mtime_ns) = (source.stat.mode, source.stat.mtime_ns);
        match published {
            None => session.mkdir_as(target, true, (mode, mtime_ns)).await?,
            Some(it) if (it.stat.mode, it.stat.mtime_ns) == (mode, mtime_ns) => {}
            Some(_) => {
                let change = |attrs: &mut Attrs| {
                    (attrs.mode, attrs.mtime_ns) = (Mode::from_bits(mode), mtime_ns)
                };
                session.set_attributes(target, change).await?;
            }
        }
    }
    Ok(())
}

async fn update_file(
    session: &Session,
    snapshot: &Session,
    source: &Entry,
    target: &RemotePath,
    published: Option<&Entry>,
    progress: &dyn Progress,
) -> Result<(), ClientError> {
    let Entry { path, stat, .. } = source;
    let mut xattrs = source.xattrs.clone();
    let kept = |name| (name, published.and_then(|it| it.xattrs.get(name)));
    for (name, value) in
        [kept(SOURCE), kept(ABOUT), (SOURCE_ETAG, stat.etag.as_deref().map(str::as_bytes))]
    {
        xattrs.remove(name);
        if let Some(value) = value {
            // A file whose own attributes leave no space is still published.
            let _ = xattrs.insert(name, value);
        }
    }
    if let Some(published) = published
        && has_same_content(session, snapshot, source, published).await?
    {
        if published.stat.mtime_ns != stat.mtime_ns {
            session.set_mtime(target, stat.mtime_ns).await?;
        }
        if published.stat.mode != stat.mode || published.xattrs != xattrs {
            let change = |attrs: &mut Attrs| {
                (attrs.mode, attrs.xattrs) = (Mode::from_bits(stat.mode), xattrs.clone())
            };
            session.set_attributes(target, change).await?;
        }
        return Ok(());
    }
    let options = PutOptions {
        class: stat.class,
        mode: Some(stat.mode),
        mtime_ns: Some(stat.mtime_ns),
        xattrs: Some(listed(&xattrs)),
        ..PutOptions::standard()
    };
    let found = snapshot.locate(path, want_small_file()).await?.live(path)?;
    let content = Content::current(session, &found, &path.to_string())?;
    session.copy_content(&found, content, target, &options, progress).await
}

async fn has_same_content(
    session: &Session,
    snapshot: &Session,
    source: &Entry,
    published: &Entry,
) -> Result<bool, ClientError> {
    let (wanted, stored) = (&source.stat, &published.stat);
    if wanted.kind == Kind::Symlink {
        return Ok(wanted.target == stored.target);
    }
    if wanted.length != stored.length {
        return Ok(false);
    }
    if wanted.mtime_ns == stored.mtime_ns && published.attribute(SOURCE_ETAG) == wanted.etag {
        return Ok(true);
    }
    Ok(digest(snapshot, &source.path).await? == digest(session, &published.path).await?)
}

async fn digest(session: &Session, path: &RemotePath) -> Result<blake3::Hash, ClientError> {
    let (mut reader, mut hasher) = (session.open(path, None).await?, blake3::Hasher::new());
    while let Some(piece) = reader.next().await? {
        hasher.update(&piece);
    }
    Ok(hasher.finalize())
}

async fn by_name(
    session: &Session,
    directory: Option<&Entry>,
) -> Result<BTreeMap<FileName, Entry>, ClientError> {
    let Some(directory) = directory else { return Ok(BTreeMap::new()) };
    let entries = directory.children(session, usize::MAX).await?.into_iter();
    Ok(entries.filter_map(|entry| Some((entry.path.names().last()?.clone(), entry))).collect())
}
