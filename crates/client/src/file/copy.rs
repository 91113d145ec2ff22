//! Copies files and trees. Content is downloaded and re-encrypted, because every file has its own keys. A dry run does
//! the same walk without writing.

use std::sync::Arc;

use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use futures_util::future::{FutureExt, try_join_all};

use crate::file::input::Source;
use crate::file::reader::{Content, FileReader};
use crate::file::upload::listed;
use crate::metadata::inode::{Directory, Found, attrs_and_head, join, open_attributes};
use crate::metadata::verify::{Listing, Vault};
use crate::namespace::effects::{Audience, Effects, is_restricted, record_access, record_path};
use crate::namespace::names::{check_etag, new_directory_attributes};
use crate::namespace::placement::{Site, guard_of};
use crate::namespace::resolve::want_small_file;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::options::{Guards, PutOptions};
use crate::types::progress::{NoProgress, Progress};
use crate::util::boxed;

/// Entries listed per page. The small files of a page are copied concurrently.
const PAGE_SIZE: u32 = 64;
/// Larger files are copied one by one, so that no copy waits for transfer buffers that another one holds.
const SMALL_BYTES_MAX: u64 = 128 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct CopyOptions {
    pub recursive: bool,
    /// Etag preconditions on the source and the destination.
    pub guards: Guards,
    /// Report the effects without copying.
    pub dry_run: bool,
}

struct CopyJob<'a> {
    /// Reads the source as it was when the copy started.
    snapshot: Session,
    options: &'a CopyOptions,
    restrictions: Restrictions,
    progress: &'a dyn Progress,
    effects: Effects,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Restrictions {
    Keep,
    Drop,
}

/// A directory that receives copies, or a file that receives content.
#[derive(Clone)]
struct CopyTarget {
    /// A session that resolves paths relative to this directory.
    session: Session,
    site: Site,
    is_new: bool,
    /// Principals whose new access is already reported for this directory or an ancestor.
    reported: Audience,
}

/// A directory whose entries are still to be copied.
struct PendingDirectory {
    from: RemotePath,
    source: Arc<Directory>,
    to: RemotePath,
    target: CopyTarget,
}

impl Session {
    /// Copies a file or symlink, or with `recursive` a directory and everything in it, to the name `to`. Modes and times are
    /// kept. If the user cannot open a part of the source, the rest is copied and the result is [`ClientError::Denied`].
    #[boxed]
    pub async fn copy(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        recursive: bool,
        progress: &dyn Progress,
    ) -> Result<(), ClientError> {
        self.copy_if(from, to, recursive, &Guards::none(), progress).await
    }

    /// Like [`Self::copy`], but only if the etags in `guards` still match.
    #[boxed]
    pub async fn copy_if(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        recursive: bool,
        guards: &Guards,
        progress: &dyn Progress,
    ) -> Result<(), ClientError> {
        let options = CopyOptions { recursive, guards: guards.clone(), dry_run: false };
        self.copy_with(from, to, &options, progress).await?.require_complete()
    }

    /// Like [`Self::copy`], but returns the access changes and skipped items. A new copy of a restricted item is
    /// restricted to the user, if the user is an admin at the destination.
    #[boxed]
    pub async fn copy_with(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        options: &CopyOptions,
        progress: &dyn Progress,
    ) -> Result<Effects, ClientError> {
        // Detect name conflicts with a dry run first, because a copy that fails halfway reports no effects.
        if !options.dry_run && self.stat(to).await.is_ok_and(|stat| stat.kind == Kind::Directory) {
            let dry_run_options = CopyOptions { dry_run: true, ..options.clone() };
            Box::pin(self.copy_item(from, to, &dry_run_options, Restrictions::Keep, &NoProgress))
                .await?;
        }
        Box::pin(self.copy_item(from, to, options, Restrictions::Keep, progress)).await
    }

    /// Copies a tree without its restrictions, because the user has chosen to disclose all of it.
    pub(crate) async fn copy_unrestricted(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        progress: &dyn Progress,
    ) -> Result<(), ClientError> {
        let options = CopyOptions { recursive: true, guards: Guards::none(), dry_run: false };
        let copied = Box::pin(self.copy_item(from, to, &options, Restrictions::Drop, progress));
        copied.await?.require_complete()
    }

    /// Copies one file, with the attributes in `options` instead of its own.
    pub(crate) async fn copy_as(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        options: &PutOptions,
        progress: &dyn Progress,
    ) -> Result<(), ClientError> {
        let (found, content) = self.content(from, None).await?;
        self.copy_content(&found, content, to, options, progress).await
    }

    pub(crate) async fn copy_content(
        &self,
        found: &Found,
        content: Content,
        to: &RemotePath,
        options: &PutOptions,
        progress: &dyn Progress,
    ) -> Result<(), ClientError> {
        let length = content.length;
        let source = Source::remote(FileReader::new(self, content, 0, length));
        self.put_source(found.kind(), source, to, options, false, progress).await.map(drop)
    }

    /// Copies content to a new restricted file. Only an existing file can be restricted, so its first version is empty.
    pub(crate) async fn copy_content_restricted(
        &self,
        found: &Found,
        content: Content,
        to: &RemotePath,
        options: &PutOptions,
        progress: &dyn Progress,
    ) -> Result<(), ClientError> {
        let (empty, create_options) = (Source::Memory([].into()), PutOptions::standard());
        let create_options = PutOptions { if_version: Some(0), ..create_options };
        let etag = self
            .put_source(found.kind(), empty, to, &create_options, false, &NoProgress)
            .await?
            .etag;
        let options = PutOptions { if_version: None, if_etag: etag.clone(), ..options.clone() };
        let copied = async {
            self.restrict(to).await?;
            // Another file may have replaced this one before it was restricted.
            let stat = self.stat(to).await?;
            if !stat.is_restricted || stat.etag != etag {
                return Err(ClientError::Conflict { what: to.to_string() });
            }
            self.copy_content(found, content, to, &options, progress).await
        };
        let copied = Box::pin(copied).await;
        if let (Err(_), Some(etag)) = (&copied, etag) {
            // Report the original error, not a cleanup failure.
            let _ = self.remove_if(to, false, &etag).await;
        }
        copied
    }

    async fn copy_item(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        options: &CopyOptions,
        restrictions: Restrictions,
        progress: &dyn Progress,
    ) -> Result<Effects, ClientError> {
        let snapshot = self.without_base().snapshot(from).await?;
        let stat = snapshot.stat(from).await?;
        let Guards { source: source_etag, target: target_etag } = &options.guards;
        if source_etag.is_some() && *source_etag != stat.etag {
            return Err(ClientError::Conflict { what: from.to_string() });
        }
        let is_directory = stat.kind == Kind::Directory;
        if is_directory && !options.recursive {
            return Err(ClientError::IsADirectory { what: from.to_string() });
        }
        if is_directory && from.contains(&self.real_path(to)?) {
            return Err(ClientError::IntoItself { what: from.to_string() });
        }
        let destination = self.destination(to).await?;
        if destination.is_root && (!is_directory || target_etag.is_some()) {
            return Err(ClientError::IsADirectory { what: to.to_string() });
        }
        let current = destination.current.as_ref();
        check_etag(target_etag.as_deref(), current, to)?;
        if options.dry_run && current.is_none_or(|found| found.kind() != Kind::Directory) {
            self.check_writable(destination.vault(), to)?;
        }
        let mut target = CopyTarget {
            session: destination.session.clone(),
            site: self.site(&destination.directory.vault),
            is_new: false,
            reported: Audience::default(),
        };
        let effects = Effects::default();
        let mut job = CopyJob { snapshot, options, restrictions, progress, effects };
        if is_directory {
            let source = job.snapshot.directory(from).await?;
            for path in destination.missing.iter().filter(|_| !options.dry_run) {
                let attributes = new_directory_attributes();
                target.session =
                    target.session.enter_new_directory(path, attributes, false).await?;
            }
            let existing = match current {
                None if destination.is_root => Some(&destination.directory),
                current => current.map(|found| directory_of(found, to)).transpose()?,
            };
            let attributes = (stat.mode, stat.mtime_ns);
            let target = job.enter(&source, attributes, to, existing, &target).await?;
            job.tree(PendingDirectory { from: from.clone(), source, to: to.clone(), target })
                .await?;
        } else {
            if let Some(parent) = destination.missing.first() {
                return Err(ClientError::not_found(parent));
            }
            let found = job.snapshot.locate(from, attrs_and_head()).await?.live(from)?;
            let restricts = job.place_file(&found, to, current, &target).await?;
            let if_etag = target_etag.clone().or_else(|| guard_of(current));
            job.file(from, to, &target.session, if_etag, restricts).await?;
        }
        self.save_watermarks_if_due().await?;
        Ok(job.effects)
    }
}

impl CopyJob<'_> {
    async fn tree(&mut self, root: PendingDirectory) -> Result<(), ClientError> {
        let mut pending = vec![root];
        while let Some(directory) = pending.pop() {
            let source = Arc::clone(&directory.source);
            let mut listing = Listing::of(source, attrs_and_head(), false, PAGE_SIZE);
            while let Some(page) = listing.next_page_restarting(&self.snapshot.metadata).await? {
                pending.extend(self.page(&directory, &page).await?);
            }
        }
        Ok(())
    }

    /// Copies a page of directory entries, and returns the subdirectories among them.
    async fn page(
        &mut self,
        parent: &PendingDirectory,
        page: &[Found],
    ) -> Result<Vec<PendingDirectory>, ClientError> {
        let CopyTarget { session, is_new, .. } = &parent.target;
        let look_up = |found: &Found| {
            let to = join(&parent.to, &found.name);
            async move {
                let to = to?;
                if *is_new {
                    return Ok((to, None));
                }
                let current = session.locate(&to, attrs_and_head()).await?.current().cloned();
                Ok::<_, ClientError>((to, current))
            }
        };
        let targets = try_join_all(Vec::from_iter(page.iter().map(look_up))).await?;
        let (mut directories, mut small_files) = (Vec::new(), Vec::new());
        for (found, (to, current)) in page.iter().zip(targets) {
            let from = join(&parent.from, &found.name)?;
            if found.is_closed() {
                record_path(&mut self.effects.skipped, &from);
                continue;
            }
            let stat = self.snapshot.metadata.describe(found)?;
            if let Some(source) = found.directory().cloned() {
                let existing = current.as_ref().map(|it| directory_of(it, &to)).transpose()?;
                let attributes = (stat.mode, stat.mtime_ns);
                let target = self.enter(&source, attributes, &to, existing, &parent.target).await?;
                directories.push(PendingDirectory { from, source, to, target });
                continue;
            }
            let restricts = self.place_file(found, &to, current.as_ref(), &parent.target).await?;
            let if_etag = guard_of(current.as_ref());
            if restricts || if_etag.is_some() || stat.length > SMALL_BYTES_MAX {
                self.file(&from, &to, session, if_etag, restricts).await?;
            } else {
                small_files.push((from, to));
            }
        }
        let mut copies = Vec::new();
        for (from, to) in &small_files {
            copies.push(self.file(from, to, session, None, false).boxed());
        }
        try_join_all(copies).await?;
        Ok(directories)
    }

    /// Determines and records who can read an item's copy. Also returns whether the copy must be restricted.
    async fn place(
        &mut self,
        (inode, vault): (InodeId, &Vault),
        to: &RemotePath,
        existing: Option<&Vault>,
        parent: &CopyTarget,
    ) -> Result<(CopyTarget, bool), ClientError> {
        let session = parent.session.clone();
        let is_restricted = self.restrictions == Restrictions::Keep && is_restricted(inode, vault);
        let (site, restricts) = match existing {
            Some(existing) => (session.site(existing), false),
            None => parent.site.of_new(is_restricted),
        };
        if restricts {
            record_path(&mut self.effects.restricted, to);
        }
        let gained = site.audience.difference(&session.audience(vault));
        // An access change reported for a directory covers its contents, except restricted items.
        if (is_restricted || !gained.difference(&parent.reported).is_empty())
            && let Some(effect) = session.effect(to, &Audience::default(), &gained).await?
        {
            record_access(&mut self.effects.access, effect);
        }
        let reported = parent.reported.with(&gained);
        Ok((CopyTarget { session, site, is_new: existing.is_none(), reported }, restricts))
    }

    async fn place_file(
        &mut self,
        source: &Found,
        to: &RemotePath,
        current: Option<&Found>,
        parent: &CopyTarget,
    ) -> Result<bool, ClientError> {
        source.secret.keys()?;
        if let Some(current) = current {
            if current.kind() == Kind::Directory {
                return Err(ClientError::IsADirectory { what: to.to_string() });
            }
            current.secret.keys()?;
        }
        let existing = current.map(|found| &*found.vault);
        Ok(self.place((source.inode(), &source.vault), to, existing, parent).await?.1)
    }

    /// Finds or creates the copy of a directory.
    async fn enter(
        &mut self,
        source: &Directory,
        attributes: (u32, i64),
        to: &RemotePath,
        existing: Option<&Arc<Directory>>,
        parent: &CopyTarget,
    ) -> Result<CopyTarget, ClientError> {
        let vault = existing.map(|directory| &*directory.vault);
        let (target, restricts) =
            self.place((source.inode, &source.vault), to, vault, parent).await?;
        let session = match existing {
            Some(directory) => parent.session.within_directory(to, directory),
            None if self.options.dry_run => return Ok(target),
            None => parent.session.enter_new_directory(to, attributes, restricts).await?,
        };
        Ok(CopyTarget { session, ..target })
    }

    async fn file(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        session: &Session,
        if_etag: Option<String>,
        restricts: bool,
    ) -> Result<(), ClientError> {
        if self.options.dry_run {
            return Ok(());
        }
        let found = self.snapshot.locate(from, want_small_file()).await?.live(from)?;
        let content = Content::current(session, &found, &from.to_string())?;
        let cluster = &session.connection().cluster;
        let open = |attrs| open_attributes(cluster, found.inode(), found.secret.keys()?, attrs);
        let attrs = found.attrs.as_ref().map(open).transpose()?;
        let options = PutOptions {
            class: Some(content.head.class),
            mode: attrs.as_ref().map(|attrs| attrs.mode.bits()),
            xattrs: attrs.map(|attrs| listed(&attrs.xattrs)),
            mtime_ns: Some(content.mtime_ns),
            if_etag,
            ..PutOptions::standard()
        };
        if restricts {
            session.copy_content_restricted(&found, content, to, &options, self.progress).await
        } else {
            session.copy_content(&found, content, to, &options, self.progress).await
        }
    }
}

impl Effects {
    /// Fails if a part of the source was skipped.
    pub fn require_complete(&self) -> Result<(), ClientError> {
        match self.skipped.first() {
            Some(path) => {
                Err(ClientError::Denied { what: format!("{path} is not shared with you") })
            }
            None => Ok(()),
        }
    }
}

fn directory_of<'a>(
    found: &'a Found,
    path: &RemotePath,
) -> Result<&'a Arc<Directory>, ClientError> {
    if found.is_closed() {
        return Err(ClientError::Denied { what: format!("{path} is not shared with you") });
    }
    found.directory().ok_or_else(|| ClientError::NotADirectory { what: path.to_string() })
}
