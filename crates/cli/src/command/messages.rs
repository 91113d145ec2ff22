//! `coffer send`, `inbox` and `receive`

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use coffer_client::{ClientError, GetOptions, Inbox, Incoming, Message, Outgoing, Session, Wanted};
use coffer_model::name::{RemotePath, UserName};
use coffer_model::time::utc_text;
use coffer_proto::v1::watch_peers_response::Event;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::path::user;
use super::peers::Watching;
use crate::console::Console;
use crate::output::{self, size_text};
use crate::progress::Progress;

/// How often messages are looked for at least, where they are followed.
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// How many files of one name are kept side by side.
const NAMESAKES_MAX: u32 = 1000;

#[derive(Debug, clap::Args)]
pub(crate) struct Send {
    /// A user or group
    to: String,
    /// A file of this machine, if there is one of that name; otherwise a text
    #[arg(required = true)]
    what: Vec<String>,
    /// It is a text, whatever files there are
    #[arg(long, conflicts_with = "file")]
    text: bool,
    /// It is a file
    #[arg(long)]
    file: bool,
}

impl Send {
    pub(super) async fn run(self, console: &Console) -> Result<()> {
        let to = user(&self.to)?;
        let words = self.what.join(" ");
        let is_file =
            !self.text && (self.file || self.what.len() == 1 && Path::new(&words).is_file());
        let send = async |session: &Session| {
            let progress = Arc::new(Progress::new("send", console.global.json || !is_file));
            let what =
                if is_file { Outgoing::Local(Path::new(&words)) } else { Outgoing::Text(&words) };
            let number = session.send(&to, what, &*progress).await?;
            progress.finish();
            let kind = if is_file { "file" } else { "text" };
            let value = json!({ "to": to.as_str(), "kind": kind, "number": number });
            console.told(&value, &format!("sent to {to} as a {kind}"));
            Ok(())
        };
        console.in_session(send).await
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct InboxArgs {
    /// Also messages that were shown before
    #[arg(short, long, conflicts_with = "from")]
    all: bool,
    /// Only messages of this user, also if you have nothing to do with each other yet
    #[arg(long, value_name = "USER")]
    from: Option<String>,
    /// Go on, and show messages as they come
    #[arg(short, long, conflicts_with = "all")]
    follow: bool,
}

impl InboxArgs {
    pub(super) async fn run(self, console: &Console) -> Result<()> {
        let wanted = match &self.from {
            Some(from) => Wanted::From(user(from)?),
            None if self.all => Wanted::All,
            None => Wanted::New,
        };
        let show = async |session: &Session| {
            if !self.follow {
                return show_all(console, session, &wanted, console.global.json).await;
            }
            let mut events = Watching::of(session, true);
            loop {
                // First the stream: what comes between the two is then told of. Of very many messages not each is.
                let event = match timeout(LOOK_EVERY, events.next()).await {
                    Ok(event) => event?,
                    Err(_) => None,
                };
                if event.is_none_or(|event| event.event() == Event::Message) {
                    show_all(console, session, &wanted, false).await?;
                }
            }
        };
        console.in_session(show).await
    }
}

/// Shows messages: in one document, or each by itself.
async fn show_all(
    console: &Console,
    session: &Session,
    wanted: &Wanted,
    in_one: bool,
) -> Result<()> {
    loop {
        let inbox = session.inbox(wanted).await?;
        if in_one {
            let messages: Vec<Value> = inbox.messages.iter().map(message_json).collect();
            let (unknown, more) = (unknown(&inbox), inbox.has_more);
            output::json(&json!({ "messages": messages, "unknown": unknown, "more": more }));
            return Ok(());
        }
        show(console, &inbox);
        if *wanted == Wanted::All && inbox.has_more {
            output::remark("these are the latest; older ones are left out");
        }
        // What cannot be noted would come again and again.
        if !inbox.has_more || !inbox.is_noted || *wanted == Wanted::All {
            return Ok(());
        }
    }
}

fn show(console: &Console, inbox: &Inbox) {
    for message in &inbox.messages {
        console.show(&message_json(message), &message_line(message));
    }
    for (name, count) in &inbox.unknown {
        let text = format!(
            "{count} messages of {name}, with whom you have nothing to do yet: `coffer inbox --from {name}` shows them"
        );
        output::remark(&text);
    }
    if !inbox.is_noted {
        output::remark("it could not be noted that these were shown: they come again");
    }
}

fn unknown(inbox: &Inbox) -> Value {
    inbox.unknown.iter().map(|(name, count)| (name.to_string(), json!(count))).collect()
}

fn message_json(message: &Message) -> Value {
    let (text, file) = match &message.content {
        Incoming::Text(text) => (Some(text), None),
        Incoming::File { path, name, bytes } => {
            let file = json!({ "path": path.exact(), "name": name.as_str(), "bytes": bytes });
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
        // Only a line that begins at the left says who has sent something.
        Incoming::Text(text) => text.trim_end().replace('\n', "\n    "),
        Incoming::File { name, bytes, .. } => {
            format!("[{name}, {}: `coffer receive` fetches it]", size_text(*bytes))
        }
    };
    format!("{} {}{to}: {content}", utc_text(message.time_ns), message.from)
}

#[derive(Debug, clap::Args)]
pub(crate) struct Receive {
    /// Into this directory
    #[arg(default_value = ".")]
    dir: PathBuf,
}

impl Receive {
    pub(super) async fn run(self, console: &Console) -> Result<()> {
        let receive = async |session: &Session| {
            let inbox = session.inbox(&Wanted::Files).await?;
            let (mut received, mut failed) = (Vec::new(), None);
            for message in &inbox.messages {
                let Incoming::File { path, name, .. } = &message.content else { continue };
                // Its sender chose the name; here it has nothing that steers a terminal.
                let fetched = self.fetch(console, session, path, &name.to_string()).await;
                let local = match fetched {
                    Ok(local) => local,
                    // One that cannot be fetched must not hold up the others.
                    Err(error) => {
                        output::remark(&format!("{name} from {} is not received", message.from));
                        failed.get_or_insert(error);
                        continue;
                    }
                };
                session.note_received(message).await?;
                let shown = local.display().to_string();
                if !console.global.json {
                    output::line(&format!("{shown} from {}", message.from));
                }
                received.push(json!({ "path": shown, "from": message.from.as_str() }));
            }
            if console.global.json {
                output::json(&received.into());
            } else if received.is_empty() {
                output::remark("nobody has sent a file");
            }
            failed.map_or(Ok(()), |error| Err(error.into()))
        };
        console.in_session(receive).await
    }

    /// Fetches a file, and says where it is now. Nothing that is there is replaced by what somebody else sends, and nothing is
    /// put where programs look for their settings.
    async fn fetch(
        &self,
        console: &Console,
        session: &Session,
        path: &RemotePath,
        name: &str,
    ) -> Result<PathBuf, ClientError> {
        let progress =
            Arc::new(Progress::new("receive", console.global.json).with_sources(session));
        let options = GetOptions::standard();
        let name =
            name.strip_prefix('.').map_or_else(|| name.to_owned(), |rest| format!("_{rest}"));
        let (mut local, mut number) = (self.dir.join(&name), 2);
        while let Err(error) = session.get_file(path, &local, &options, &*progress).await {
            if !matches!(error, ClientError::Exists { .. }) || number > NAMESAKES_MAX {
                return Err(error);
            }
            local = self.dir.join(format!("{name} ({number})"));
            number += 1;
        }
        progress.finish();
        Ok(local)
    }
}
