//! `coffer send`, `inbox` and `receive`

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use coffer_client::{
    ClientError, Inbox, Incoming, Message, MessageFilter, NoProgress, Outgoing, Session,
};
use coffer_model::name::UserName;
use coffer_model::time::utc_text;
use coffer_proto::v1::watch_peers_response::Event;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::command::peers::list::PeerWatch;
use crate::context::{Console, SkipReport};
use crate::ui::many::each;
use crate::ui::output::{self, entry_mark, kind_name, size_text};
use crate::ui::path::user;
use crate::ui::progress::Progress;

/// With `--follow`, the inbox is polled at least this often.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct Send {
    /// A user or group
    to: String,
    /// Local files to send, or the text of a message if any argument is not a file
    #[arg(required = true)]
    what: Vec<String>,
    /// Send the arguments as text, even if they name files
    #[arg(long, conflicts_with = "file")]
    text: bool,
    /// Send the arguments as files or directories
    #[arg(long)]
    file: bool,
}

impl Send {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let (to, files) = (user(&self.to)?, self.files()?);
        let send = async |session: &Session| {
            if files.is_empty() {
                let number =
                    session.send(&to, Outgoing::Text(&self.what.join(" ")), &NoProgress).await?;
                let value = json!({ "to": to.as_str(), "kind": "text", "number": number });
                console.report_status(&value, &format!("message sent to {to}"));
                return Ok(());
            }
            let send_one = async |file: &PathBuf| {
                let progress = Arc::new(Progress::new("send", console.global.json));
                let (kind, number) = if file.is_dir() {
                    ("directory", session.send_directory(&to, file, progress.clone()).await?)
                } else {
                    ("file", session.send(&to, Outgoing::Local(file), &*progress).await?)
                };
                progress.finish();
                let path = file.display().to_string();
                let value =
                    json!({ "to": to.as_str(), "kind": kind, "number": number, "path": path });
                console.report_status(&value, &format!("{path}: sent to {to} as a {kind}"));
                Ok(())
            };
            if files.len() > 1 {
                // Look up the recipient first, so that an unknown one gives one error rather than one per file.
                session.fingerprint(&to).await?;
            }
            each(&files, send_one).await
        };
        console.in_session(send).await
    }

    /// The local paths to send; none if the arguments are a text.
    fn files(&self) -> Result<Vec<PathBuf>, ClientError> {
        if self.text {
            return Ok(Vec::new());
        }
        let paths: Vec<PathBuf> = self.what.iter().map(PathBuf::from).collect();
        let all_exist = paths.iter().all(|path| path.exists());
        // The arguments may be one unquoted file name with spaces.
        let joined = PathBuf::from(self.what.join(" "));
        if self.file {
            return Ok(if !all_exist && joined.exists() { vec![joined] } else { paths });
        }
        if paths.iter().all(|path| path.is_file()) {
            return Ok(paths);
        }
        if all_exist && paths.iter().any(|path| path.is_file()) {
            let what = "the arguments name both files and directories; use --file to send them, or --text to send their names";
            return Err(ClientError::Invalid { what: what.to_owned() });
        }
        if let Some(path) = [&joined].into_iter().chain(&paths).find(|path| path.exists()) {
            let kind = if path.is_dir() { "directory" } else { "file" };
            output::remark(&format!(
                "warning: sending as text, but '{}' is also a {kind}; use --file to send the {kind}, or --text to \
                 hide this warning",
                path.display()
            ));
        } else if let [path] = &paths[..]
            && path.is_relative()
            && path.parent().is_some_and(std::path::Path::is_dir)
        {
            output::remark(&format!(
                "warning: sending as text, because the file '{}' does not exist",
                path.display()
            ));
        }
        Ok(Vec::new())
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct InboxArgs {
    /// Include messages that you have already read
    #[arg(short, long)]
    all: bool,
    /// Show only messages from this user, who may be a new sender
    #[arg(long, value_name = "USER")]
    from: Option<String>,
    /// Keep running and show messages as they arrive
    #[arg(short, long, conflicts_with = "all")]
    follow: bool,
}

impl InboxArgs {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let filter = if self.all { MessageFilter::All } else { MessageFilter::New };
        let filter = filter.sent_by(self.from.as_deref().map(user).transpose()?);
        let show = async |session: &Session| {
            if !self.follow {
                return show_all(console, session, &filter, console.global.json).await;
            }
            let mut skipped = SkipReport::default();
            let mut events = PeerWatch::of(session, true);
            loop {
                // Subscribe before reading the inbox, so that no message is missed in between. Also poll, because a
                // burst of messages may not raise an event for each.
                let event = match timeout(POLL_INTERVAL, events.next()).await {
                    Ok(event) => event?,
                    Err(_) => None,
                };
                if event.is_none_or(|event| event.event() == Event::Message) {
                    show_all(console, session, &filter, false).await?;
                    skipped.print_new(session);
                }
            }
        };
        console.in_session(show).await
    }
}

/// Prints the messages, either as one JSON document or one by one.
async fn show_all(
    console: &Console,
    session: &Session,
    filter: &MessageFilter,
    single_document: bool,
) -> Result<()> {
    loop {
        let inbox = session.inbox(filter).await?;
        if single_document {
            let messages: Vec<Value> = inbox.messages.iter().map(message_json).collect();
            let (unknown, more) = (unknown(&inbox), inbox.has_more);
            output::json(&json!({ "messages": messages, "unknown": unknown, "more": more }));
            return Ok(());
        }
        show(console, &inbox);
        if filter.is_all() && inbox.has_more {
            output::remark("showing only the most recent messages");
        }
        // Stop if the messages could not be marked as read: they would be returned forever.
        if !inbox.has_more || !inbox.is_marked_read || filter.is_all() {
            return Ok(());
        }
    }
}

fn show(console: &Console, inbox: &Inbox) {
    for message in &inbox.messages {
        console.show(&message_json(message), &message_line(message));
    }
    for (name, count) in &inbox.unknown {
        let text =
            format!("{count} messages from new sender {name}: run `coffer inbox --from {name}`");
        output::remark(&text);
    }
    if !inbox.is_marked_read {
        output::remark("could not mark these messages as read; they will be shown again");
    }
}

fn unknown(inbox: &Inbox) -> Value {
    inbox.unknown.iter().map(|(name, count)| (name.to_string(), json!(count))).collect()
}

fn message_json(message: &Message) -> Value {
    let (text, file) = match &message.content {
        Incoming::Text(text) => (Some(text), None),
        Incoming::File { path, name, kind, bytes } => {
            let file = json!({ "path": path.exact(), "name": name.as_str(), "kind": kind_name(*kind), "bytes": bytes });
            (None, Some(file))
        }
    };
    json!({
        "from": message.from.as_str(),
        "group": message.group.as_ref().map(UserName::as_str),
        "number": message.number,
        "time_ms": message.time_ns / 1_000_000,
        "text": text,
        "file": file,
    })
}

fn message_line(message: &Message) -> String {
    let to = message.group.as_ref().map_or_else(String::new, |group| format!(" to {group}"));
    let content = match &message.content {
        // Indent continuation lines, so that a message cannot forge a sender line.
        Incoming::Text(text) => text.trim_end().replace('\n', "\n    "),
        Incoming::File { name, kind, bytes, .. } => {
            format!(
                "[{name}{}, {}: download with `coffer receive`]",
                entry_mark(*kind),
                size_text(*bytes)
            )
        }
    };
    format!("{} {}{to}: {content}", utc_text(message.time_ns), message.from)
}

#[derive(Debug, clap::Args)]
pub(crate) struct Receive {
    /// The destination directory
    #[arg(default_value = ".")]
    dir: PathBuf,
    /// Only files from this user, who may be a new sender
    #[arg(long, value_name = "USER")]
    from: Option<String>,
}

impl Receive {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let filter = MessageFilter::Files.sent_by(self.from.as_deref().map(user).transpose()?);
        let receive = async |session: &Session| {
            let inbox = session.inbox(&filter).await?;
            let (mut received, mut failed) = (Vec::new(), None);
            for message in &inbox.messages {
                let Message { from, content: Incoming::File { name, .. }, .. } = message else {
                    continue;
                };
                let progress =
                    Arc::new(Progress::new("receive", console.global.json).with_sources(session));
                let local = match session.receive(message, &self.dir, progress.clone()).await {
                    Ok(local) => local.display().to_string(),
                    // One failure must not block the other files.
                    Err(error) => {
                        output::report_file(&format!("{name} from {from}"), &error);
                        let is_fatal = error.is_fatal();
                        failed.get_or_insert(error);
                        if is_fatal {
                            break;
                        }
                        continue;
                    }
                };
                progress.finish();
                if !console.global.json {
                    output::line(&format!("{local} from {from}"));
                }
                received.push(json!({ "path": local, "from": from.as_str() }));
            }
            if console.global.json {
                output::json(&received.into());
            } else if inbox.messages.is_empty() && inbox.unknown.is_empty() {
                output::remark("no files are waiting");
            }
            for (sender, count) in &inbox.unknown {
                let files = if *count == 1 { "file" } else { "files" };
                output::remark(&format!(
                    "{count} {files} waiting from new sender {sender}: run `coffer receive --from {sender}`"
                ));
            }
            if inbox.has_more {
                output::remark("more files are waiting: run the command again");
            }
            failed.map_or(Ok(()), |error| Err(error.into()))
        };
        console.in_session(receive).await
    }
}
