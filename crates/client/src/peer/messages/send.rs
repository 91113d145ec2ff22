//! Sends messages, and removes expired ones. A message gets its number only when it is completely stored.

use std::path::Path;
use std::sync::Arc;

use coffer_crypto::content::Attrs;
use coffer_crypto::random::write_id;
use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_model::object::{Kind, Role};

use super::{BYTES, NAME, RETAINED_MAX, number_of, require_complete};
use crate::metadata::shares::MESSAGES;
use crate::namespace::acl::sharing::AccessChange;
use crate::namespace::entries::{join, parse_path, tree_size};
use crate::session::Session;
use crate::types::clock::now_ns;
use crate::types::error::ClientError;
use crate::types::options::{Guards, PutOptions, PutTreeOptions};
use crate::types::progress::Progress;
use crate::types::stat::EntryInfo;
use crate::util::boxed;

const TEXT_BYTES_MAX: usize = 4096;
const RETENTION_NS: i64 = 30 * 24 * 3600 * 1_000_000_000;
/// Maximum expired messages removed per message sent.
const EXPIRED_PER_SEND_MAX: usize = 64;
/// Maximum message numbers tried when racing with the user's other machines.
const DELIVERY_ATTEMPTS_MAX: u64 = 32;
/// A directory that is being sent is named `partial-TIME-ID`.
const STAGING_PREFIX: &str = "partial-";

/// The content of a message.
#[derive(Clone, Copy, Debug)]
pub enum Outgoing<'a> {
    Text(&'a str),
    /// A local file.
    Local(&'a Path),
    /// A copy of a stored file.
    Stored(&'a RemotePath),
    /// A copy of a stored file, or of a stored directory with everything in it.
    StoredTree(&'a RemotePath),
}

impl Session {
    /// Sends a message to a user or group, and returns its number.
    pub async fn send(
        &self,
        to: &UserName,
        content: Outgoing<'_>,
        progress: &dyn Progress,
    ) -> Result<u64, ClientError> {
        if matches!(content, Outgoing::Text(text) if text.is_empty() || text.len() > TEXT_BYTES_MAX)
        {
            let rule = "must be 1 to 4,096 bytes; send a longer text as a file";
            return Err(ClientError::InvalidArgument { field: "text", rule });
        }
        let outbox = Outbox::open(self, to).await?;
        if let Outgoing::Stored(from) | Outgoing::StoredTree(from) = content
            && self.stat(from).await?.kind == Kind::Directory
        {
            if matches!(content, Outgoing::Stored(_)) {
                return Err(ClientError::IsADirectory { what: from.to_string() });
            }
            let staged = outbox.staging_path()?;
            let copied = self.copy_unrestricted(from, &staged, progress).await;
            return outbox.deliver_directory(&staged, stored_name(from), copied).await;
        }
        outbox.deliver(|path| put(self, path, content, progress)).await
    }

    /// Sends a local directory as one message and returns its number. If any file fails, nothing is delivered.
    #[boxed]
    pub async fn send_directory(
        &self,
        to: &UserName,
        local: &Path,
        progress: Arc<dyn Progress>,
    ) -> Result<u64, ClientError> {
        // `.` and `..` have no name of their own.
        let name = match local.file_name() {
            Some(_) => local_name(local),
            None => local_name(
                &local.canonicalize().map_err(|why| ClientError::local("read", local, why))?,
            ),
        };
        let outbox = Outbox::open(self, to).await?;
        let staged = outbox.staging_path()?;
        let report = self.put_tree(local, &staged, &PutTreeOptions::standard(), progress).await;
        outbox.deliver_directory(&staged, &name, report.and_then(require_complete)).await
    }
}

/// The directory of messages to one recipient.
struct Outbox<'a> {
    session: &'a Session,
    to: &'a UserName,
    folder: RemotePath,
    /// The directory's entries, sorted by name and therefore by message number.
    entries: Vec<EntryInfo>,
}

impl<'a> Outbox<'a> {
    async fn open(session: &'a Session, to: &'a UserName) -> Result<Self, ClientError> {
        if to == session.name() {
            return Err(ClientError::InvalidArgument {
                field: "to",
                rule: "must be another user or a group",
            });
        }
        let folder = parse_path(format!("/{}/{MESSAGES}/messages/{to}", session.name()))?;
        let entries = match session.list(&folder, false).await {
            Err(ClientError::NotFound { .. }) => Vec::new(),
            entries => entries?,
        };
        // An earlier attempt may have been interrupted, or the recipient's access revoked.
        if entries.is_empty() || !session.access(&folder).await?.iter().any(|it| it.user == *to) {
            prepare(session, to, &folder).await?;
        }
        Ok(Self { session, to, folder, entries })
    }

    fn staging_path(&self) -> Result<RemotePath, ClientError> {
        parse_path(format!("{}/{STAGING_PREFIX}{}-{}", self.folder, now_ns(), write_id()))
    }

    /// Delivers a staged directory, or removes it if it could not be `stored` completely.
    async fn deliver_directory(
        mut self,
        staged: &RemotePath,
        name: &str,
        stored: Result<(), ClientError>,
    ) -> Result<u64, ClientError> {
        let session = self.session;
        if let Err(error) = stored {
            if !error.is_verification_failure() {
                // If this fails too, the directory expires like a message.
                let _ = session.remove(staged, true).await;
            }
            return Err(error);
        }
        let (bytes, _) = tree_size(session, staged).await?;
        let xattrs = [(NAME, name.to_owned()), (BYTES, bytes.to_string())];
        let set_attrs = |attrs: &mut Attrs| {
            attrs.mtime_ns = now_ns();
            for (name, value) in &xattrs {
                // Cannot fail: both attributes fit in a new directory.
                let _ = attrs.xattrs.insert(name, value.as_bytes());
            }
        };
        session.set_attributes(staged, set_attrs).await?;
        // The number must be above those of messages sent during the upload.
        self.entries = session.list(&self.folder, false).await?;
        let guards = &Guards { source: None, target: Some(String::new()) };
        self.deliver(|path| async move { session.rename_if(staged, &path, guards).await.map(drop) })
            .await
    }

    /// Stores a message under the next free number, and notifies the recipient.
    async fn deliver<F>(&self, store: impl Fn(RemotePath) -> F) -> Result<u64, ClientError>
    where
        F: Future<Output = Result<(), ClientError>>,
    {
        // Starts no lower than the Unix time in seconds, so that numbers of removed messages are not reused.
        let now = u64::try_from(now_ns() / 1_000_000_000).unwrap_or_default();
        let last = self.entries.iter().filter_map(|entry| number_of(&entry.name)).max();
        let first = last.map_or(0, |last| last + 1).max(now);
        let mut number = first;
        loop {
            match store(parse_path(format!("{}/{number:010}", self.folder))?).await {
                Ok(()) => break,
                Err(
                    ClientError::Exists { .. }
                    | ClientError::Conflict { .. }
                    | ClientError::IsADirectory { .. },
                ) if number < first + DELIVERY_ATTEMPTS_MAX => number += 1,
                Err(error) => return Err(error),
            }
        }
        self.session.notify(self.to).await;
        for name in self.expired() {
            match self.session.remove(&join(&self.folder, name)?, true).await {
                Ok(()) => {}
                Err(error) if error.is_verification_failure() => return Err(error),
                Err(error) => tracing::debug!(%error, "cannot remove an expired message"),
            }
        }
        Ok(number)
    }

    fn expired(&self) -> Vec<&FileName> {
        let cutoff_ns = now_ns().saturating_sub(RETENTION_NS);
        let (messages, others): (Vec<_>, Vec<_>) =
            self.entries.iter().partition(|entry| number_of(&entry.name).is_some());
        let (excess, kept) = messages.split_at(messages.len().saturating_sub(RETAINED_MAX));
        let old = kept.iter().filter(|entry| entry.stat.mtime_ns < cutoff_ns);
        let staged_at =
            |name: &str| name.strip_prefix(STAGING_PREFIX)?.split('-').next()?.parse::<i64>().ok();
        let abandoned = others
            .iter()
            .filter(|entry| staged_at(entry.name.as_str()).is_some_and(|time| time < cutoff_ns));
        excess
            .iter()
            .chain(old)
            .chain(abandoned)
            .take(EXPIRED_PER_SEND_MAX)
            .map(|entry| &entry.name)
            .collect()
    }
}

async fn put(
    session: &Session,
    path: RemotePath,
    content: Outgoing<'_>,
    progress: &dyn Progress,
) -> Result<(), ClientError> {
    let create_options =
        PutOptions { mtime_ns: Some(now_ns()), if_version: Some(0), ..PutOptions::standard() };
    let named = |name: &str| PutOptions {
        xattrs: Some(vec![(NAME.to_vec(), name.into())]),
        ..create_options.clone()
    };
    match content {
        Outgoing::Text(text) => {
            session.put_bytes(text.as_bytes(), &path, &create_options).await.map(drop)
        }
        Outgoing::Local(file) => {
            session.put_file(file, &path, &named(&local_name(file)), progress).await.map(drop)
        }
        Outgoing::Stored(from) | Outgoing::StoredTree(from) => {
            session.copy_as(from, &path, &named(stored_name(from)), progress).await
        }
    }
}

fn local_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn stored_name(path: &RemotePath) -> &str {
    path.names()
        .last()
        .map(FileName::as_str)
        .or(path.home().map(UserName::as_str))
        .unwrap_or_default()
}

/// Creates the directory of messages, which only the sender and the recipient can open.
async fn prepare(session: &Session, to: &UserName, folder: &RemotePath) -> Result<(), ClientError> {
    // Nothing is created for an unknown recipient.
    session.metadata.meet(to).await?;
    let messages_root = parse_path(format!("/{}/{MESSAGES}", session.name()))?;
    match session.list(&messages_root, false).await {
        Ok(entries) => {
            let is_ours = |name: &str| matches!(name, "messages" | "read");
            if !entries.iter().all(|entry| is_ours(entry.name.as_str())) {
                let what = format!("{messages_root} (not a messages directory; rename it)");
                return Err(ClientError::Exists { what });
            }
        }
        Err(ClientError::NotFound { .. }) => session.mkdir(&messages_root, true).await?,
        Err(error) => return Err(error),
    }
    session.change_access(&messages_root, &AccessChange::Restrict(true)).await?;
    session.mkdir(folder, true).await?;
    let change = AccessChange::Grant { user: to.clone(), role: Role::Reader, until: None };
    session.change_access(folder, &change).await.map(drop)
}
