//! Publishing: the directory `public` in a home, which every user and every server can read. Each entry directly in it is a
//! publication.
//!
//! A publication is updated in place, so it keeps its inode and with it its download count.

mod search;
mod update;

use std::collections::BTreeSet;

use coffer_crypto::content::Attrs;
use coffer_model::id::InodeId;
use coffer_model::name::{RemotePath, UserName};
use coffer_model::object::{Kind, Role};

pub use self::search::Published;
use self::update::{Pair, update};
use super::disclosure::{Audience, NAMES_MAX, add};
use crate::metadata::shares::PUBLIC;
use crate::namespace::acl::sharing::AccessGrant;
use crate::namespace::entries::{Entry, join, parse_path, tree_size};
use crate::namespace::walk::Visit;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::options::Guards;
use crate::types::progress::Progress;
use crate::util::boxed;

/// Maximum length of a description.
const ABOUT_BYTES_MAX: usize = 1000;
/// Extended attributes of a publication: its description, and the totals of a directory.
const ABOUT: &[u8] = b"user.coffer.about";
const BYTES: &[u8] = b"user.coffer.bytes";
const FILES: &[u8] = b"user.coffer.files";
/// The inode a publication was copied from; its own inode if it was moved and is the only copy.
const SOURCE: &[u8] = b"user.coffer.source";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishOptions {
    /// The description shown in search results; none keeps the previous one.
    pub about: Option<String>,
    /// Whether the item is moved instead of copied.
    pub moves: bool,
    /// Whether a publication of the same name from another source may be replaced.
    pub replace: bool,
}

/// The effects of publishing an item. Each list has at most 10,000 paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishPreview {
    /// Paths that are public afterwards, including other publications.
    pub visible: BTreeSet<String>,
    /// Paths that were not public before.
    pub added: BTreeSet<String>,
    /// Source paths whose content becomes public although they are restricted, or inside a restricted folder.
    pub restricted: BTreeSet<String>,
    /// Published paths that are removed.
    pub removed: BTreeSet<String>,
}

impl PublishPreview {
    fn add_visible(&mut self, path: &RemotePath, was_public: bool) {
        add(&mut self.visible, path);
        if !was_public {
            add(&mut self.added, path);
        }
    }
}

struct Plan {
    /// The snapshot from which the source is read.
    snapshot: Session,
    source: Entry,
    previous: Option<Entry>,
    target: RemotePath,
    /// Whether the `public` directory is already readable by all users.
    is_open: bool,
    preview: PublishPreview,
}

impl Session {
    /// Checks a request to publish and returns its effects, without changing anything.
    #[boxed]
    pub async fn preview_publish(
        &self,
        path: &RemotePath,
        options: &PublishOptions,
    ) -> Result<PublishPreview, ClientError> {
        let Plan { target, is_open, mut preview, .. } = Plan::new(self, path, options).await?;
        let public = public_of(self.name())?;
        preview.add_visible(&public, is_open);
        let mut pending = Vec::from_iter(existing(self, &public).await?);
        while preview.visible.len() < NAMES_MAX
            && let Some(entry) = pending.pop()
        {
            if entry.path != target {
                preview.add_visible(&entry.path, is_open);
                pending.extend(entry.children(self, NAMES_MAX).await?);
            }
        }
        Ok(preview)
    }

    /// Copies a file or directory to the public directory, which every user and server can read. Returns its new path.
    #[boxed]
    pub async fn publish(
        &self,
        path: &RemotePath,
        options: &PublishOptions,
        progress: &dyn Progress,
    ) -> Result<RemotePath, ClientError> {
        let mut plan = Plan::new(self, path, options).await?;
        self.open_to_everybody(&public_of(self.name())?).await?;
        // A rename would keep the restrictions inside the item, or disclose the earlier versions from a restricted folder.
        let is_renamed =
            options.moves && plan.previous.is_none() && plan.preview.restricted.is_empty();
        if is_renamed {
            let guards = Guards { source: None, target: Some(String::new()) };
            self.rename_if(path, &plan.target, &guards).await?;
        } else {
            if plan.previous.is_some() {
                // Opening the directory to everybody may have rotated its keys.
                plan.previous = existing(self, &plan.target).await?;
            }
            update(self, &plan.snapshot, plan.root(), progress).await?;
        }
        plan.describe(self, options).await?;
        if options.moves && !is_renamed {
            if !is_unchanged(&plan.snapshot, self, path).await? {
                return Err(ClientError::Conflict { what: path.to_string() });
            }
            self.remove(path, true).await?;
        }
        Ok(plan.target)
    }

    /// Removes an item from the public directory, given its name there or its full path. Returns its path.
    #[boxed]
    pub async fn unpublish(&self, what: &str) -> Result<RemotePath, ClientError> {
        let public = public_of(self.name())?;
        let path = if what.starts_with('/') {
            parse_path(what.to_owned())?
        } else {
            join(&public, &what.parse().map_err(|why| ClientError::invalid_name(what, why))?)?
        };
        if !public.contains(&path) || path == public {
            return Err(ClientError::InvalidArgument {
                field: "path",
                rule: "must be inside your public directory",
            });
        }
        self.remove(&path, true).await?;
        Ok(path)
    }
}

/// Whether a tree has the same names and content in both sessions.
async fn is_unchanged(
    before: &Session,
    now: &Session,
    path: &RemotePath,
) -> Result<bool, ClientError> {
    let ((old_root, mut old_walk), (new_root, mut new_walk)) =
        (before.walk_tree(path, usize::MAX).await?, now.walk_tree(path, usize::MAX).await?);
    let (mut old_entry, mut new_entry) = (Some(old_root), Some(new_root));
    let identity = |visit: Option<Visit>| visit.map(|visit| (visit.path, visit.stat.etag));
    while old_entry.is_some() || new_entry.is_some() {
        if identity(old_entry) != identity(new_entry) {
            return Ok(false);
        }
        (old_entry, new_entry) = (old_walk.next().await?, new_walk.next().await?);
    }
    Ok(true)
}

impl Plan {
    async fn new(
        session: &Session,
        path: &RemotePath,
        options: &PublishOptions,
    ) -> Result<Self, ClientError> {
        let invalid = |field, rule| Err(ClientError::InvalidArgument { field, rule });
        let public = public_of(session.name())?;
        let Some(name) = path.names().last() else {
            return invalid("path", "must be a file or directory inside a home");
        };
        if public.contains(path) {
            return invalid("path", "is already published");
        }
        if options.about.as_ref().is_some_and(|about| about.len() > ABOUT_BYTES_MAX) {
            return invalid("about", "must be at most 1,000 bytes");
        }
        require_admin(session, path).await?;
        if options.moves && path.home() != Some(session.name()) {
            return Err(ClientError::CrossHome { what: path.to_string() });
        }
        let (target, snapshot) = (join(&public, name)?, session.snapshot(path).await?);
        let (source, previous) =
            (Entry::at(&snapshot, path).await?, existing(session, &target).await?);
        let is_open = match Audience::of(session, &public).await {
            Err(ClientError::NotFound { .. }) => false,
            audience => audience? == Audience::Everybody,
        };
        let mut preview = PublishPreview::default();
        if Audience::of(&snapshot, path).await? == Audience::Restricted {
            add(&mut preview.restricted, path);
        }
        let mut plan = Self { snapshot, source, previous, target, is_open, preview };
        plan.compare(session).await?;
        if !options.replace && !plan.is_update(session).await? {
            let what = format!("a different publication at {}", plan.target);
            return Err(ClientError::Exists { what });
        }
        Ok(plan)
    }

    fn root(&self) -> Pair {
        let (source, published) = (Some(self.source.clone()), self.previous.clone());
        Pair { target: self.target.clone(), source, published }
    }

    /// Fills the preview, and checks that the user may publish every share inside the source.
    async fn compare(&mut self, session: &Session) -> Result<(), ClientError> {
        let mut pending = vec![self.root()];
        while let Some(pair) = pending.pop() {
            if let Some(source) = &pair.source {
                if source.is_share {
                    require_admin(session, &source.path).await?;
                }
                if source.is_closed {
                    return Err(ClientError::Denied {
                        what: format!("{} is not shared with you", source.path),
                    });
                }
                if source.stat.is_restricted {
                    add(&mut self.preview.restricted, &source.path);
                }
                self.preview.add_visible(&pair.target, self.is_open && pair.published.is_some());
            }
            if pair.source.is_none() || pair.changes_kind() {
                add(&mut self.preview.removed, &pair.target);
            }
            pending.extend(pair.children(session, &self.snapshot).await?);
        }
        Ok(())
    }

    /// Whether the previous publication, if any, is a copy of this item or of an earlier item at its path.
    async fn is_update(&self, session: &Session) -> Result<bool, ClientError> {
        let Some(previous) = &self.previous else { return Ok(true) };
        Ok(match previous.attribute::<InodeId>(SOURCE) {
            // The source is unknown. Overwritten files keep their versions, so only a removal loses data.
            None => self.preview.removed.is_empty(),
            source if source == self.source.stat.inode => true,
            source if source == previous.stat.inode => false,
            Some(source) => session.inodes_of(&self.source.path).await?.contains(&source),
        })
    }

    /// Stores the description, source and totals of the publication, where they changed.
    async fn describe(
        &self,
        session: &Session,
        options: &PublishOptions,
    ) -> Result<(), ClientError> {
        let published = Entry::at(session, &self.target).await?;
        let about = options.about.clone().or_else(|| self.previous.as_ref()?.attribute(ABOUT));
        let source = if options.moves { &published } else { &self.source };
        let mut values = Vec::from_iter(source.stat.inode.map(|inode| (SOURCE, inode.to_string())));
        values.extend(about.map(|about| (ABOUT, about)));
        if published.stat.kind == Kind::Directory {
            let (bytes, files) = tree_size(session, &self.target).await?;
            values.extend([(BYTES, bytes.to_string()), (FILES, files.to_string())]);
        }
        values.retain(|(name, value)| published.xattrs.get(name) != Some(value.as_bytes()));
        if values.is_empty() {
            return Ok(());
        }
        let set_attrs = |attrs: &mut Attrs| {
            for (name, value) in &values {
                // A file whose own attributes leave no space is still published.
                let _ = attrs.xattrs.insert(name, value.as_bytes());
            }
        };
        session.set_attributes(&self.target, set_attrs).await
    }
}

/// Publishing shares an item with everybody, so it needs the same role as sharing.
async fn require_admin(session: &Session, path: &RemotePath) -> Result<(), ClientError> {
    if path.home() == Some(session.name()) {
        return Ok(());
    }
    let (grants, groups) = (session.access(path).await?, session.groups().await?);
    let is_own = |grant: &AccessGrant| {
        grant.user == *session.name()
            || groups.iter().any(|group| group.is_admin && group.name == grant.user)
    };
    if grants.iter().any(|grant| grant.role == Role::Admin && is_own(grant)) {
        return Ok(());
    }
    Err(ClientError::Denied {
        what: format!("only the owner or an admin of {path} can publish it"),
    })
}

fn public_of(user: &UserName) -> Result<RemotePath, ClientError> {
    parse_path(format!("/{user}/{PUBLIC}"))
}

async fn existing(session: &Session, path: &RemotePath) -> Result<Option<Entry>, ClientError> {
    match Entry::at(session, path).await {
        Err(ClientError::NotFound { .. }) => Ok(None),
        entry => entry.map(Some),
    }
}
