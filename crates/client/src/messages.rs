//! Messages between people: small files in `.coffer/messages/NAME` of the sender's home, which is shared with their recipient.
//! So they are sealed to that person, signed, in order, and there for as long as the sender keeps them.
//!
//! Each is named by its number. A file that is sent has its own name as an extended attribute; what has none is a text. What was
//! read stands in `.coffer/read` of the recipient, as JSON:
//!
//! ```text
//! { "read": { "alice": 12, "alice/design": 3 }, "received": { "alice": [9, 11] } }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_model::object::{Kind, Role};
use serde::{Deserialize, Serialize};

use crate::account::now_ns;
use crate::content::Content;
use crate::error::ClientError;
use crate::node::{Found, Secret, open_attributes};
use crate::options::PutOptions;
use crate::progress::Progress;
use crate::resolve::attrs_and_head;
use crate::session::Session;
use crate::shares::MESSAGES;
use crate::sharing::AccessChange;
use crate::verify::Listing;
use crate::verify::SharedRoot;

/// The longest text.
const TEXT_BYTES_MAX: usize = 4096;
/// The extended attribute of a file that was sent.
const NAME: &[u8] = b"user.coffer.name";
/// Messages to one recipient that are kept, and for how long.
const KEPT: usize = 1000;
const KEPT_NS: i64 = 30 * 24 * 3600 * 1_000_000_000;
/// The most messages that are given at a time, and bytes of texts in them.
const GIVEN: usize = 1000;
const GIVEN_BYTES: usize = 2 << 20;
/// The most names that are looked at in one directory. No client leaves so many there.
const NAMES_MAX: usize = 8 * KEPT;
/// People of whom it is looked whether the user shares something with them.
const STRANGERS_MAX: usize = 32;
/// Old ones that one new message clears away.
const CLEARED: usize = 64;
/// How often a number is tried that somebody else takes.
const ATTEMPTS: u32 = 32;
const PAGE: u32 = 500;

/// What is sent.
#[derive(Clone, Copy, Debug)]
pub enum Outgoing<'a> {
    /// A text.
    Text(&'a str),
    /// A file of this machine.
    Local(&'a Path),
    /// A stored file, of which a copy is sent.
    Stored(&'a RemotePath),
}

/// A message to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Who has sent it.
    pub from: UserName,
    /// The group that it was sent to; none where it is for the user alone.
    pub group: Option<UserName>,
    /// Its number among those from the same sender.
    pub number: u64,
    /// When it was sent, by the sender's clock, in nanoseconds since the Unix epoch.
    pub time_ns: i64,
    /// What it is.
    pub content: Incoming,
}

/// What was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Incoming {
    /// A text.
    Text(String),
    /// A file.
    File {
        /// Where it is.
        path: RemotePath,
        /// Its name, as its sender had it.
        name: FileName,
        /// Its length.
        bytes: u64,
    },
}

/// Messages that were looked at.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inbox {
    /// Those that are shown, by sender and number.
    pub messages: Vec<Message>,
    /// People whom the user has nothing to do with yet, and how many messages they have sent.
    pub unknown: BTreeMap<UserName, u64>,
    /// Whether it could be noted that they were shown. If not, they come again.
    pub is_noted: bool,
    /// Whether there are more than these, which come the next time; of all messages these are the latest.
    pub has_more: bool,
}

/// Which messages are wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// Those that no machine of the user has shown.
    New,
    /// All that there are.
    All,
    /// New ones from this person, whoever that is.
    From(UserName),
    /// Files that were not received yet.
    Files,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Marks {
    #[serde(default)]
    read: BTreeMap<String, u64>,
    #[serde(default)]
    received: BTreeMap<String, BTreeSet<u64>>,
}

fn path(text: String) -> Result<RemotePath, ClientError> {
    text.parse().map_err(|why| ClientError::InvalidName { name: text.clone(), why })
}

fn folder(from: &UserName, to: &UserName) -> Result<RemotePath, ClientError> {
    path(format!("/{from}/{MESSAGES}/messages/{to}"))
}

pub(crate) async fn send(
    session: &Session,
    to: &UserName,
    what: Outgoing<'_>,
    progress: &dyn Progress,
) -> Result<u64, ClientError> {
    if let Outgoing::Text(text) = what
        && (text.is_empty() || text.len() > TEXT_BYTES_MAX)
    {
        let what = format!("a text has 1 to {TEXT_BYTES_MAX} bytes; send a longer one as a file");
        return Err(ClientError::Invalid { what });
    }
    if to == session.name() {
        return Err(ClientError::Invalid { what: "a message to yourself".to_owned() });
    }
    let folder = folder(session.name(), to)?;
    let sent = match session.list(&folder, false).await {
        Ok(sent) => sent,
        Err(ClientError::NotFound { .. }) => Vec::new(),
        Err(error) => return Err(error),
    };
    // Also where the directory is there: the first attempt may have ended before the recipient could open it.
    if sent.is_empty() {
        prepare(session, to, &folder).await?;
    }
    let numbers = sent.iter().filter_map(|entry| Some((number_of(&entry.name)?, entry)));
    let mut sent: Vec<_> = numbers.collect();
    sent.sort_by_key(|(number, _)| *number);
    // The time in seconds, so that no number comes again after messages were removed.
    let now = u64::try_from(now_ns() / 1_000_000_000).unwrap_or_default();
    let mut number = sent.last().map_or(0, |(number, _)| *number + 1).max(now);
    let mut attempt = 0;
    loop {
        let place = path(format!("{folder}/{number:010}"))?;
        match put(session, &place, what, progress).await {
            Ok(()) => break,
            // Another machine of the user was faster.
            Err(ClientError::Exists { .. } | ClientError::Conflict { .. })
                if attempt < ATTEMPTS =>
            {
                (number, attempt) = (number + 1, attempt + 1);
            }
            Err(error) => return Err(error),
        }
    }
    session.notify(to).await;
    let oldest = now_ns().saturating_sub(KEPT_NS);
    let over = sent.len().saturating_sub(KEPT);
    let is_old = |(place, (_, entry)): &(usize, (u64, &crate::EntryInfo))| {
        *place < over || entry.stat.mtime_ns < oldest
    };
    for (_, (_, old)) in sent.into_iter().enumerate().filter(is_old).take(CLEARED) {
        let old = folder.join(old.name.clone());
        let old = old.map_err(|why| ClientError::invalid_name("a message", why))?;
        if let Err(error) = session.remove(&old, false).await {
            tracing::debug!(%error, "an old message stays");
        }
    }
    Ok(number)
}

async fn put(
    session: &Session,
    place: &RemotePath,
    what: Outgoing<'_>,
    progress: &dyn Progress,
) -> Result<(), ClientError> {
    let named = |name: &[u8]| PutOptions {
        xattrs: Some(vec![(NAME.to_vec(), name.to_vec())]),
        // When it was sent, not when it was made.
        mtime_ns: Some(now_ns()),
        if_version: Some(0),
        ..PutOptions::standard()
    };
    match what {
        Outgoing::Text(text) => {
            let options = PutOptions { if_version: Some(0), ..PutOptions::standard() };
            session.put_bytes(text.as_bytes(), place, &options).await?;
        }
        Outgoing::Local(file) => {
            let name = file.file_name().map(|name| name.to_string_lossy().into_owned());
            let name = name.unwrap_or_default();
            session.put_file(file, place, &named(name.as_bytes()), progress).await?;
        }
        Outgoing::Stored(from) => {
            let name = from.names().last().map_or("", FileName::as_str);
            session.copy_as(from, place, &named(name.as_bytes()), progress).await?;
        }
    }
    Ok(())
}

/// Makes the directory of messages to somebody, which only that person and the user can open.
async fn prepare(session: &Session, to: &UserName, folder: &RemotePath) -> Result<(), ClientError> {
    // Whoever it is has to be there before anything is made.
    session.meet(to).await?;
    let top = path(format!("/{}/{MESSAGES}", session.name()))?;
    match session.list(&top, false).await {
        Ok(entries) => {
            let is_ours = |name: &str| matches!(name, "messages" | "read");
            if !entries.iter().all(|entry| is_ours(entry.name.as_str())) {
                let what = format!("{top}, which has other things in it than messages; rename it");
                return Err(ClientError::Exists { what });
            }
        }
        Err(ClientError::NotFound { .. }) => session.mkdir(&top, false).await?,
        Err(error) => return Err(error),
    }
    session.change_access(&top, &AccessChange::Restrict(true)).await?;
    session.mkdir(folder, true).await?;
    let change = AccessChange::Give { user: to.clone(), role: Role::Reader, until: None };
    session.change_access(folder, &change).await.map(drop)
}

fn number_of(name: &FileName) -> Option<u64> {
    let digits = name.as_str();
    let is_number = digits.len() == 10 && digits.bytes().all(|digit| digit.is_ascii_digit());
    is_number.then(|| digits.parse().ok()).flatten()
}

pub(crate) async fn inbox(session: &Session, wanted: &Wanted) -> Result<Inbox, ClientError> {
    let marks_at = path(format!("/{}/{MESSAGES}/read", session.name()))?;
    let mut attempts = session.attempts(marks_at.to_string());
    loop {
        let (mut marks, version) = read_marks(session, &marks_at).await?;
        let mut inbox = gather(session, wanted, &mut marks).await?;
        if matches!(wanted, Wanted::All | Wanted::Files) || inbox.messages.is_empty() {
            inbox.is_noted = true;
            return Ok(inbox);
        }
        // First it is noted and then shown, so that two machines do not show the same.
        match write_marks(session, &marks_at, &marks, version).await {
            Ok(()) => inbox.is_noted = true,
            Err(ClientError::Conflict { .. } | ClientError::Exists { .. }) => {
                attempts.next_attempt().await?;
                continue;
            }
            Err(error) if error.is_temporary() => return Err(error),
            Err(error) => tracing::warn!(%error, "it is not noted which messages were read"),
        }
        return Ok(inbox);
    }
}

/// Notes that a file was received, so that it is not fetched again.
pub(crate) async fn note_received(session: &Session, message: &Message) -> Result<(), ClientError> {
    let marks_at = path(format!("/{}/{MESSAGES}/read", session.name()))?;
    let key = key_of(&message.from, message.group.as_ref());
    let mut attempts = session.attempts(marks_at.to_string());
    loop {
        let (mut marks, version) = read_marks(session, &marks_at).await?;
        let received = marks.received.entry(key.clone()).or_default();
        received.insert(message.number);
        while received.len() > KEPT {
            received.pop_first();
        }
        match write_marks(session, &marks_at, &marks, version).await {
            Err(ClientError::Conflict { .. } | ClientError::Exists { .. }) => {
                attempts.next_attempt().await?;
            }
            done => return done,
        }
    }
}

/// Under which name it is noted what was read.
fn key_of(from: &UserName, group: Option<&UserName>) -> String {
    group.map_or_else(|| from.to_string(), |group| format!("{from}/{group}"))
}

async fn read_marks(session: &Session, at: &RemotePath) -> Result<(Marks, u64), ClientError> {
    let stat = match session.stat(at).await {
        Ok(stat) => stat,
        Err(ClientError::NotFound { .. }) => return Ok((Marks::default(), 0)),
        Err(error) => return Err(error),
    };
    let bytes = session.read_range(at, Some(stat.version), 0, stat.length).await?;
    Ok((serde_json::from_slice(&bytes).unwrap_or_default(), stat.version))
}

async fn write_marks(
    session: &Session,
    at: &RemotePath,
    marks: &Marks,
    version: u64,
) -> Result<(), ClientError> {
    if version == 0
        && let Some((top, _)) = at.split()
    {
        match session.mkdir(&top, false).await {
            Ok(()) => session.change_access(&top, &AccessChange::Restrict(true)).await.map(drop)?,
            Err(ClientError::Exists { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let bytes = serde_json::to_vec(marks).map_err(|_| ClientError::Stopped)?;
    let options = PutOptions { if_version: Some(version), ..PutOptions::standard() };
    session.put_bytes(&bytes, at, &options).await.map(|_| ())
}

/// Looks at all directories of messages to the user, and notes in `marks` what is shown.
async fn gather(
    session: &Session,
    wanted: &Wanted,
    marks: &mut Marks,
) -> Result<Inbox, ClientError> {
    session.forget_shares();
    let roots = session.listed_roots().await?;
    let mut inbox = Inbox::default();
    let own = path(format!("/{}/{MESSAGES}/messages", session.name()))?;
    let written_to = match session.list(&own, false).await {
        Ok(entries) => entries.into_iter().map(|entry| entry.name.to_string()).collect(),
        Err(ClientError::NotFound { .. }) => Vec::new(),
        Err(error) => return Err(error),
    };
    let mut strangers = 0;
    for root in roots.iter().filter(|root| root.has_messages()) {
        let Some(to) = root.path.names().get(2) else { continue };
        let Ok(to) = to.as_str().parse::<UserName>() else { continue };
        let group = Some(to).filter(|to| to != session.name());
        let key = key_of(&root.owner, group.as_ref());
        let seen = marks.read.get(&key).copied().unwrap_or(0);
        let received = marks.received.get(&key);
        let is_wanted = |number: u64| match wanted {
            Wanted::New | Wanted::From(_) => number > seen,
            Wanted::Files => received.is_none_or(|received| !received.contains(&number)),
            Wanted::All => true,
        };
        let found = match messages_in(session, root, group, wanted, is_wanted).await {
            Ok(found) => found,
            Err(error) if error.is_temporary() => return Err(error),
            // One sender must not hide the others.
            Err(error) => {
                tracing::warn!(%error, from = %root.owner, "messages cannot be read");
                continue;
            }
        };
        if found.is_empty() {
            continue;
        }
        let is_known = marks.read.contains_key(&key)
            || written_to.iter().any(|name| name == root.owner.as_str())
            || strangers < STRANGERS_MAX && shares_with(session, root).await?;
        strangers += usize::from(!is_known);
        let is_asked_for = match wanted {
            Wanted::From(from) => *from == root.owner,
            Wanted::New | Wanted::All | Wanted::Files => is_known,
        };
        if is_asked_for {
            inbox.messages.extend(found);
        } else if !is_known {
            let count = u64::try_from(found.len()).unwrap_or(u64::MAX);
            *inbox.unknown.entry(root.owner.clone()).or_default() += count;
        }
    }
    cut(&mut inbox, *wanted == Wanted::All);
    if matches!(wanted, Wanted::New | Wanted::From(_)) {
        for message in &inbox.messages {
            marks.read.insert(key_of(&message.from, message.group.as_ref()), message.number);
        }
    }
    Ok(inbox)
}

/// Leaves as many messages as are given at a time, in order: the first ones, or the latest.
fn cut(inbox: &mut Inbox, latest: bool) {
    let place = |message: &Message| (message.from.clone(), message.group.clone(), message.number);
    if latest {
        inbox.messages.sort_by_key(|message| std::cmp::Reverse(message.time_ns));
    } else {
        inbox.messages.sort_by_cached_key(place);
    }
    let mut bytes = 0;
    let mut fits = |message: &Message| {
        bytes += if let Incoming::Text(text) = &message.content { text.len() } else { 0 };
        bytes <= GIVEN_BYTES
    };
    let count = inbox.messages.iter().take(GIVEN).take_while(|it| fits(it)).count();
    inbox.has_more |= count < inbox.messages.len();
    inbox.messages.truncate(count);
    inbox.messages.sort_by_cached_key(place);
}

/// Whether the user shares something with whoever has sent messages.
async fn shares_with(session: &Session, root: &SharedRoot) -> Result<bool, ClientError> {
    let Some(sender) = root.vault.owner() else { return Ok(false) };
    let shared = session.shares_of(sender).await?;
    Ok(shared.iter().any(|it| it.owner == *session.name() && !it.has_messages()))
}

/// The wanted messages in one directory, in order. Of very many these are the first ones, or where all are asked for the latest.
async fn messages_in(
    session: &Session,
    root: &SharedRoot,
    group: Option<UserName>,
    wanted: &Wanted,
    is_wanted: impl Fn(u64) -> bool,
) -> Result<Vec<Message>, ClientError> {
    let Secret::Directory(directory) = &root.secret else { return Ok(Vec::new()) };
    let mut listing = Listing::of(directory.clone(), attrs_and_head(), false, PAGE);
    let (mut chosen, mut names) = (BTreeMap::new(), 0);
    while let Some(page) = listing.next_page_of_any(session).await? {
        names += page.len();
        if names > NAMES_MAX {
            let what = format!("more than {NAMES_MAX} messages of one sender");
            return Err(ClientError::Unsupported { what });
        }
        for found in page.into_iter().filter(|found| found.kind() == Kind::File) {
            if let Some(number) = number_of(&found.name).filter(|number| is_wanted(*number)) {
                chosen.insert(number, found);
            }
            if chosen.len() > GIVEN {
                let _ = if *wanted == Wanted::All { chosen.pop_first() } else { chosen.pop_last() };
            }
        }
    }
    let mut messages = Vec::new();
    for (number, found) in chosen {
        match opened(session, root, &group, number, &found) {
            Ok(message) => messages.push(message),
            // Its sender may have made it so; the others are there all the same.
            Err(error) => tracing::warn!(%error, from = %root.owner, "a message cannot be opened"),
        }
    }
    let is_file = |message: &Message| matches!(message.content, Incoming::File { .. });
    messages.retain(|message| *wanted != Wanted::Files || is_file(message));
    Ok(messages)
}

fn opened(
    session: &Session,
    root: &SharedRoot,
    group: &Option<UserName>,
    number: u64,
    found: &Found,
) -> Result<Message, ClientError> {
    let place = root.path.join(found.name.clone());
    let place = place.map_err(|why| ClientError::invalid_name(found.name.as_str(), why))?;
    let content = Content::current(session, found, &place.to_string())?;
    let attrs = match &found.attrs {
        Some(attrs) => {
            let (cluster, key) = (&session.connection().cluster, found.secret.keys()?);
            Some(open_attributes(cluster, found.inode(), key, attrs)?)
        }
        None => None,
    };
    let name = attrs.as_ref().and_then(|attrs| attrs.xattrs.get(NAME));
    let name = name.map(|name| String::from_utf8_lossy(name).into_owned());
    let incoming = match (name, &content.inline) {
        (None, Some(text)) => Incoming::Text(String::from_utf8_lossy(text).into_owned()),
        (name, _) => {
            // A name that leads elsewhere is none.
            let named = name.and_then(|name| name.parse().ok());
            let name = named.unwrap_or_else(|| found.name.clone());
            Incoming::File { path: place, name, bytes: content.length }
        }
    };
    Ok(Message {
        from: root.owner.clone(),
        group: group.clone(),
        number,
        time_ns: content.mtime_ns,
        content: incoming,
    })
}
