//! Messages between users: small files in the sender's `.coffer/messages/NAME`, which is shared with the recipient.
//! They are therefore encrypted, signed and ordered, and last as long as the sender keeps them.
//!
//! Each is named by its number. A file or directory has its original name as an extended attribute; a text has none.
//! Read marks are stored in the recipient's `.coffer/read`, as JSON:
//!
//! ```text
//! { "read": { "alice": 12, "alice/design": 3 }, "received": { "alice": [9, 11] } }
//! ```

mod receive;
mod send;

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_model::object::Kind;
use serde::{Deserialize, Serialize};

pub use self::send::Outgoing;
use crate::file::reader::Content;
use crate::metadata::inode::{Found, Secret, attrs_and_head};
use crate::metadata::shares::MESSAGES;
use crate::metadata::verify::{Listing, SharedRoot};
use crate::namespace::acl::sharing::AccessChange;
use crate::namespace::entries::{Entry, join, or_omit, parse_path};
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::options::PutOptions;
use crate::types::progress::TreeReport;
use crate::util::boxed;

/// Extended attributes of a message: the name of the file or directory, and the total length of a directory.
const NAME: &[u8] = b"user.coffer.name";
const BYTES: &[u8] = b"user.coffer.bytes";
/// Messages retained per recipient.
const RETAINED_MAX: usize = 1000;
/// Maximum messages, and bytes of message text, returned by one call.
const RESULT_MESSAGES_MAX: usize = 1000;
const RESULT_BYTES_MAX: usize = 2 << 20;
/// Maximum entries scanned in one message directory. A well-behaved client stays far below this.
const NAMES_MAX: usize = 8 * RETAINED_MAX;
/// Maximum unknown senders per call that are checked for an existing share with the user.
const UNKNOWN_SENDERS_MAX: usize = 32;
const PAGE: u32 = 500;

/// A message to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub from: UserName,
    /// The recipient group, or `None` for a direct message.
    pub group: Option<UserName>,
    /// Sequence number among the sender's messages to this recipient.
    pub number: u64,
    /// The send time by the sender's clock, in nanoseconds since the Unix epoch.
    pub time_ns: i64,
    pub content: Incoming,
    /// Whether the message was already marked as read.
    pub is_read: bool,
}

/// The content of a received message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Incoming {
    Text(String),
    /// A file or directory.
    File {
        /// Path in the sender's home.
        path: RemotePath,
        /// The original file name.
        name: FileName,
        kind: Kind,
        /// The total size of the file or directory.
        bytes: u64,
    },
}

/// The result of reading messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inbox {
    /// The selected messages, sorted by sender and number.
    pub messages: Vec<Message>,
    /// Message counts of senders with whom the user has had no contact yet.
    pub unknown: BTreeMap<UserName, u64>,
    /// Whether the read marks were saved. If not, the messages are returned again.
    pub is_marked_read: bool,
    /// Whether the result was truncated. Unread messages continue in the next call; a request for all messages returns
    /// the latest.
    pub has_more: bool,
}

/// Selects which messages to return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageFilter {
    /// Messages not yet read on any of the user's machines.
    New,
    /// Read and unread messages.
    All,
    /// Unread messages from one sender, even an unknown one.
    From(UserName),
    /// Files that were not received yet.
    Files,
    /// All messages from one sender, even an unknown one.
    AllFrom(UserName),
    /// Files not yet received from one sender, even an unknown one.
    FilesFrom(UserName),
}

impl MessageFilter {
    /// Narrows the selection to one sender, if one is given.
    #[must_use]
    pub fn sent_by(self, sender: Option<UserName>) -> Self {
        let Some(sender) = sender else { return self };
        match self {
            Self::New | Self::From(_) => Self::From(sender),
            Self::All | Self::AllFrom(_) => Self::AllFrom(sender),
            Self::Files | Self::FilesFrom(_) => Self::FilesFrom(sender),
        }
    }

    /// Whether the filter includes messages that were already read.
    pub const fn is_all(&self) -> bool {
        matches!(self, Self::All | Self::AllFrom(_))
    }

    const fn is_files(&self) -> bool {
        matches!(self, Self::Files | Self::FilesFrom(_))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ReadMarks {
    #[serde(default)]
    read: BTreeMap<String, u64>,
    #[serde(default)]
    received: BTreeMap<String, BTreeSet<u64>>,
}

/// Turns the first failure in a tree, preferably a failed verification, into an error.
fn require_complete(report: TreeReport) -> Result<(), ClientError> {
    let errors = report.failures.into_iter().map(|(_, error)| error);
    errors.min_by_key(|error| !error.is_verification_failure()).map_or(Ok(()), Err)
}

fn number_of(name: &FileName) -> Option<u64> {
    let digits = name.as_str();
    let is_number = digits.len() == 10 && digits.bytes().all(|digit| digit.is_ascii_digit());
    is_number.then(|| digits.parse().ok()).flatten()
}

impl Session {
    /// Returns the selected messages, and marks new ones as read.
    #[boxed]
    pub async fn inbox(&self, filter: &MessageFilter) -> Result<Inbox, ClientError> {
        let marks_path = parse_path(format!("/{}/{MESSAGES}/read", self.name()))?;
        let mut attempts = self.attempts(marks_path.to_string());
        loop {
            let (mut marks, version) = read_marks(self, &marks_path).await?;
            let mut inbox = collect_messages(self, filter, &mut marks).await?;
            if filter.is_all() || filter.is_files() || inbox.messages.is_empty() {
                inbox.is_marked_read = true;
                return Ok(inbox);
            }
            // Save the read marks before returning, so that two machines never show the same message.
            match write_marks(self, &marks_path, &marks, version).await {
                Ok(()) => inbox.is_marked_read = true,
                Err(ClientError::Conflict { .. } | ClientError::Exists { .. }) => {
                    attempts.next_attempt().await?;
                    continue;
                }
                Err(error) if error.is_temporary() || error.is_verification_failure() => {
                    return Err(error);
                }
                Err(error) => tracing::warn!(%error, "cannot mark messages as read"),
            }
            return Ok(inbox);
        }
    }

    /// The newest messages that the user has sent. [`Message::group`] is the recipient, whether a user or a group.
    #[boxed]
    pub async fn sent_messages(&self) -> Result<Inbox, ClientError> {
        self.metadata.invalidate_shares();
        let mut sent = Inbox::default();
        for root in self.metadata.shares_of(self.principal()).await? {
            let [_, _, to] = root.path.names() else { continue };
            if root.has_messages()
                && root.owner == *self.name()
                && let Ok(to) = to.as_str().parse()
            {
                let found = messages_in(self, &root, Some(to), &MessageFilter::All, |_| true).await;
                sent.messages.extend(or_omit(self, &root.path, found)?);
                truncate_inbox(&mut sent, true);
            }
        }
        sent.messages.iter_mut().for_each(|message| message.is_read = true);
        Ok(sent)
    }

    /// Marks the messages of one sender, to the user or to `group`, as read up to `number`.
    #[boxed]
    pub async fn mark_read(
        &self,
        from: &UserName,
        group: Option<&UserName>,
        number: u64,
    ) -> Result<(), ClientError> {
        // A mark beyond the last message would hide later ones.
        let inbox = self.inbox(&MessageFilter::AllFrom(from.clone())).await?;
        let is_covered = |it: &&Message| it.group.as_ref() == group && it.number <= number;
        let last = inbox.messages.iter().rfind(is_covered);
        let last = last.ok_or_else(|| ClientError::not_found(format!("message {number}")))?;
        if last.is_read {
            return Ok(());
        }
        self.change_marks(|marks| {
            let read = marks.read.entry(conversation_key(from, group)).or_default();
            *read = last.number.max(*read);
        })
        .await
    }

    /// Marks a file message as received.
    #[boxed]
    pub async fn mark_received(&self, message: &Message) -> Result<(), ClientError> {
        let key = conversation_key(&message.from, message.group.as_ref());
        self.change_marks(|marks| {
            let received = marks.received.entry(key.clone()).or_default();
            received.insert(message.number);
            while received.len() > RETAINED_MAX {
                received.pop_first();
            }
        })
        .await
    }

    async fn change_marks(&self, change: impl Fn(&mut ReadMarks)) -> Result<(), ClientError> {
        let marks_path = parse_path(format!("/{}/{MESSAGES}/read", self.name()))?;
        let mut attempts = self.attempts(marks_path.to_string());
        loop {
            let (mut marks, version) = read_marks(self, &marks_path).await?;
            change(&mut marks);
            match write_marks(self, &marks_path, &marks, version).await {
                Err(ClientError::Conflict { .. } | ClientError::Exists { .. }) => {
                    attempts.next_attempt().await?;
                }
                result => return result,
            }
        }
    }
}

/// The key of a conversation in the read marks.
fn conversation_key(from: &UserName, group: Option<&UserName>) -> String {
    group.map_or_else(|| from.to_string(), |group| format!("{from}/{group}"))
}

async fn read_marks(
    session: &Session,
    marks_path: &RemotePath,
) -> Result<(ReadMarks, u64), ClientError> {
    let stat = match session.stat(marks_path).await {
        Ok(stat) => stat,
        Err(ClientError::NotFound { .. }) => return Ok((ReadMarks::default(), 0)),
        Err(error) => return Err(error),
    };
    let bytes = session.read_range(marks_path, Some(stat.version), 0, stat.length).await?;
    Ok((serde_json::from_slice(&bytes).unwrap_or_default(), stat.version))
}

async fn write_marks(
    session: &Session,
    marks_path: &RemotePath,
    marks: &ReadMarks,
    version: u64,
) -> Result<(), ClientError> {
    if version == 0
        && let Some((parent, _)) = marks_path.split()
    {
        match session.mkdir(&parent, false).await {
            Ok(()) => {
                session.change_access(&parent, &AccessChange::Restrict(true)).await?;
            }
            Err(ClientError::Exists { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let bytes = serde_json::to_vec(marks).map_err(|_| ClientError::Stopped)?;
    let options = PutOptions { if_version: Some(version), ..PutOptions::standard() };
    session.put_bytes(&bytes, marks_path, &options).await.map(|_| ())
}

/// Collects messages from all message directories shared with the user, and updates `marks` for those returned.
async fn collect_messages(
    session: &Session,
    filter: &MessageFilter,
    marks: &mut ReadMarks,
) -> Result<Inbox, ClientError> {
    session.metadata.invalidate_shares();
    let roots = session.metadata.listed_roots().await?;
    let mut inbox = Inbox::default();
    let outbox_path = parse_path(format!("/{}/{MESSAGES}/messages", session.name()))?;
    let written_to = match session.list(&outbox_path, false).await {
        Ok(entries) => entries.into_iter().map(|entry| entry.name.to_string()).collect(),
        Err(ClientError::NotFound { .. }) => Vec::new(),
        Err(error) => return Err(error),
    };
    let mut unknown_senders = 0;
    for root in roots.iter().filter(|root| root.has_messages()) {
        let [_, _, to] = root.path.names() else { continue };
        let Ok(to) = to.as_str().parse::<UserName>() else { continue };
        let group = Some(to).filter(|to| to != session.name());
        // The sender names the directory; only its access list shows that it is addressed to a group.
        if group.is_some() && group != root.group {
            continue;
        }
        let key = conversation_key(&root.owner, group.as_ref());
        let last_read = marks.read.get(&key).copied().unwrap_or(0);
        let received = marks.received.get(&key);
        let is_wanted = |number: u64| match filter {
            MessageFilter::New | MessageFilter::From(_) => number > last_read,
            MessageFilter::Files | MessageFilter::FilesFrom(_) => {
                received.is_none_or(|received| !received.contains(&number))
            }
            MessageFilter::All | MessageFilter::AllFrom(_) => true,
        };
        let found = messages_in(session, root, group, filter, is_wanted).await;
        let mut found = or_omit(session, &root.path, found)?;
        found.iter_mut().for_each(|message| message.is_read = message.number <= last_read);
        if found.is_empty() {
            continue;
        }
        let is_known = marks.read.contains_key(&key)
            || received.is_some()
            || written_to.iter().any(|name| name == root.owner.as_str())
            || unknown_senders < UNKNOWN_SENDERS_MAX
                && or_omit(session, &root.path, shares_with(session, root).await)?;
        unknown_senders += usize::from(!is_known);
        let is_asked_for = match filter {
            MessageFilter::From(from)
            | MessageFilter::AllFrom(from)
            | MessageFilter::FilesFrom(from) => *from == root.owner,
            MessageFilter::New | MessageFilter::All | MessageFilter::Files => is_known,
        };
        if is_asked_for {
            inbox.messages.extend(found);
        } else if !is_known {
            let count = u64::try_from(found.len()).unwrap_or(u64::MAX);
            *inbox.unknown.entry(root.owner.clone()).or_default() += count;
        }
    }
    truncate_inbox(&mut inbox, filter.is_all());
    if matches!(filter, MessageFilter::New | MessageFilter::From(_)) {
        for message in &inbox.messages {
            marks
                .read
                .insert(conversation_key(&message.from, message.group.as_ref()), message.number);
        }
    }
    Ok(inbox)
}

/// Truncates the inbox to the per-call limits, keeping the first or the latest messages, and sorts it.
fn truncate_inbox(inbox: &mut Inbox, latest: bool) {
    let sort_key =
        |message: &Message| (message.from.clone(), message.group.clone(), message.number);
    if latest {
        inbox.messages.sort_by_key(|message| std::cmp::Reverse(message.time_ns));
    } else {
        inbox.messages.sort_by_cached_key(sort_key);
    }
    let mut bytes = 0;
    let mut fits = |message: &Message| {
        bytes += if let Incoming::Text(text) = &message.content { text.len() } else { 0 };
        bytes <= RESULT_BYTES_MAX
    };
    let count = inbox.messages.iter().take(RESULT_MESSAGES_MAX).take_while(|it| fits(it)).count();
    inbox.has_more |= count < inbox.messages.len();
    inbox.messages.truncate(count);
    inbox.messages.sort_by_cached_key(sort_key);
}

/// Whether the user shares anything with the owner of a message directory.
async fn shares_with(session: &Session, root: &SharedRoot) -> Result<bool, ClientError> {
    let Some(sender) = root.vault.owner() else { return Ok(false) };
    let shared = session.metadata.shares_of(sender).await?;
    Ok(shared.iter().any(|it| it.owner == *session.name() && !it.has_messages()))
}

/// Returns the selected messages of one directory, in order. Above the limit it keeps the first, or the latest if all
/// were requested.
async fn messages_in(
    session: &Session,
    root: &SharedRoot,
    group: Option<UserName>,
    filter: &MessageFilter,
    is_wanted: impl Fn(u64) -> bool,
) -> Result<Vec<Message>, ClientError> {
    let Secret::Directory(directory) = &root.secret else { return Ok(Vec::new()) };
    let mut listing = Listing::of(directory.clone(), attrs_and_head(), false, PAGE);
    let (mut chosen, mut names) = (BTreeMap::new(), 0);
    while let Some(page) = listing.next_page_restarting(&session.metadata).await? {
        names += page.len();
        if names > NAMES_MAX {
            let what = format!("more than {NAMES_MAX} messages from one sender");
            return Err(ClientError::Unsupported { what });
        }
        for found in page.into_iter().filter(|found| found.kind() != Kind::Symlink) {
            if let Some(number) = number_of(&found.name).filter(|number| is_wanted(*number)) {
                chosen.insert(number, found);
            }
            if chosen.len() > RESULT_MESSAGES_MAX {
                let _ = if filter.is_all() { chosen.pop_first() } else { chosen.pop_last() };
            }
        }
    }
    let mut messages = Vec::new();
    for (number, found) in chosen {
        let message = decode_message(session, root, &group, number, &found).map(Some);
        messages.extend(or_omit(session, &root.path, message)?);
    }
    let is_file = |message: &Message| matches!(message.content, Incoming::File { .. });
    messages.retain(|message| !filter.is_files() || is_file(message));
    Ok(messages)
}

fn decode_message(
    session: &Session,
    root: &SharedRoot,
    group: &Option<UserName>,
    number: u64,
    found: &Found,
) -> Result<Message, ClientError> {
    let attrs = found.attrs.as_ref().map(|attrs| attrs.author);
    let signers = [Some(found.author), attrs, found.head.as_ref().map(|head| head.author)];
    if signers.into_iter().flatten().any(|signer| Some(signer) != root.vault.owner()) {
        return Err(ClientError::tampered(format!(
            "message {number} is not signed by {}",
            root.owner
        )));
    }
    let entry = Entry::of(session, join(&root.path, &found.name)?, found)?;
    let (kind, time_ns) = (entry.stat.kind, entry.stat.mtime_ns);
    let file = |bytes| {
        // An invalid name, such as one with a slash, is replaced by the number.
        let name = entry.attribute(NAME).unwrap_or_else(|| found.name.clone());
        Incoming::File { path: entry.path.clone(), name, kind, bytes }
    };
    let content = if kind == Kind::Directory {
        file(entry.attribute(BYTES).unwrap_or(0))
    } else {
        let content = Content::current(session, found, &entry.path.to_string())?;
        match (entry.xattrs.get(NAME), &content.inline) {
            (None, Some(text)) => Incoming::Text(String::from_utf8_lossy(text).into_owned()),
            _ => file(content.length),
        }
    };
    Ok(Message {
        from: root.owner.clone(),
        group: group.clone(),
        number,
        time_ns,
        content,
        is_read: false,
    })
}
