//! Reading the cluster's audit log: every member has the lines of the time for which it led, and all are asked.
//!
//! What a line says is by the word of servers. What the log of ops says of a path ([`crate::history::versions`]) is signed by whoever did
//! it; [`seals`] tells whether lines were changed or taken out since they were written.

pub(crate) mod names;
mod seals;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coffer_model::audit::{EVENT_QUERY_MS_MAX, EventQuery};
use coffer_model::id::ClusterId;
use coffer_model::signing::Signer;
use coffer_proto::v1 as pb;
use serde_json::Value;

pub use self::seals::{LogCheck, LogReport};
use crate::admin::Administration;
use crate::session::Session;
use crate::transport::{Credentials, Transport};
use crate::types::clock::own_ms;
use crate::types::error::ClientError;

/// Lines of one page.
const PAGE_SIZE: u32 = 1000;
/// Lines that are remembered, to tell one that two members have.
const REMEMBERED: usize = 10_000;

/// One line of the log.
#[derive(Clone, Debug, PartialEq)]
pub struct AuditEvent {
    /// The line as it was given.
    pub line: String,
    /// The same, parsed.
    pub fields: Value,
    /// The name of whoever did it, by the word of a server.
    pub user: Option<String>,
    /// For whom something is from then on, by name.
    pub people: Vec<String>,
    /// The member that has it.
    pub member: String,
}

impl AuditEvent {
    /// When it was written, ms since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.fields["time_ms"].as_u64().unwrap_or(0)
    }

    /// A field that is a text.
    pub fn text(&self, field: &str) -> Option<&str> {
        self.fields[field].as_str()
    }
}

/// Who asks.
enum Asks<'a> {
    User(&'a Credentials),
    Administrator(ClusterId, &'a dyn Signer),
}

/// The lines of one member, page by page.
struct Pages {
    member: String,
    token: String,
    events: VecDeque<AuditEvent>,
    is_over: bool,
}

/// Lines of all members, the oldest first.
pub struct AuditEvents<'a> {
    transport: &'a dyn Transport,
    asks: Asks<'a>,
    query: EventQuery,
    members: Vec<Pages>,
    silent: BTreeMap<String, String>,
    /// Whether a line is given again that two members have.
    gives_all: bool,
    remembered: VecDeque<String>,
    known: BTreeSet<String>,
}

impl Session {
    /// Lines of the audit log that the user may see: their own, those about their name, and something of what others did in their
    /// home.
    pub async fn audit_events(&self, query: EventQuery) -> Result<AuditEvents<'_>, ClientError> {
        let connection = self.connection();
        let asks = Asks::User(&connection.credentials);
        AuditEvents::begin(&*connection.transport, asks, query).await
    }
}

impl Administration {
    /// All lines of the audit log that are asked for. Users see that somebody looked at theirs.
    pub async fn audit_events<'a>(
        &'a self,
        administrator: &'a dyn Signer,
        query: EventQuery,
    ) -> Result<AuditEvents<'a>, ClientError> {
        let asks = Asks::Administrator(self.cluster(), administrator);
        AuditEvents::begin(self.transport(), asks, query).await
    }
}

impl<'a> AuditEvents<'a> {
    async fn begin(
        transport: &'a dyn Transport,
        asks: Asks<'a>,
        query: EventQuery,
    ) -> Result<Self, ClientError> {
        let status =
            transport.get_status().await.map_err(|error| ClientError::of_status(&error))?;
        let mut silent = BTreeMap::new();
        let mut members = Vec::new();
        for member in status.members {
            if !query.member.is_empty() && query.member != member.id {
                continue;
            }
            // A call to it would be waited for in vain.
            if !member.reachable {
                silent.insert(member.id.clone(), "unreachable".to_owned());
            }
            members.push(Pages {
                member: member.id,
                token: String::new(),
                events: VecDeque::new(),
                is_over: !member.reachable,
            });
        }
        let (remembered, known, gives_all) = (VecDeque::new(), BTreeSet::new(), false);
        Ok(Self { transport, asks, members, query, silent, gives_all, remembered, known })
    }

    /// As they lie there, for a [`LogCheck`].
    #[must_use]
    pub fn as_stored(self) -> Self {
        Self { gives_all: true, ..self }
    }

    /// The members.
    pub fn members(&self) -> Vec<String> {
        self.members.iter().map(|pages| pages.member.clone()).collect()
    }

    /// The members that did not answer, each with why: their lines are missing.
    pub const fn silent(&self) -> &BTreeMap<String, String> {
        &self.silent
    }

    /// The next line; none where there are no more.
    pub async fn next(&mut self) -> Result<Option<AuditEvent>, ClientError> {
        loop {
            for at in 0..self.members.len() {
                while self.members[at].events.is_empty() && !self.members[at].is_over {
                    self.fill(at).await?;
                }
            }
            let first = self.members.iter_mut().filter(|pages| !pages.events.is_empty());
            let first = first.min_by_key(|pages| pages.events.front().map(AuditEvent::time_ms));
            let Some(event) = first.and_then(|pages| pages.events.pop_front()) else {
                return Ok(None);
            };
            // Where the leader changed, two members may have been sent one line.
            let instance = event.text("instance").unwrap_or_default();
            let number = event.text("seq").filter(|_| !self.gives_all);
            let Some(number) = number else { return Ok(Some(event)) };
            let key = format!("{instance} {number}");
            if !self.known.insert(key.clone()) {
                continue;
            }
            self.remembered.push_back(key);
            if self.remembered.len() > REMEMBERED
                && let Some(oldest) = self.remembered.pop_front()
            {
                self.known.remove(&oldest);
            }
            return Ok(Some(event));
        }
    }

    async fn fill(&mut self, at: usize) -> Result<(), ClientError> {
        let pages = &self.members[at];
        let query = EventQuery {
            member: pages.member.clone(),
            page_token: pages.token.clone(),
            page_size: PAGE_SIZE,
            ..self.query.clone()
        };
        let answer = match &self.asks {
            Asks::User(credentials) => {
                self.transport.list_events(Some(credentials), request(query, None)).await
            }
            Asks::Administrator(cluster, signer) => {
                let signed_until_ms = own_ms().saturating_add(EVENT_QUERY_MS_MAX / 2);
                let query = EventQuery { signed_until_ms, ..query };
                let (key, signature) = query.sign(cluster, *signer);
                let signature = pb::AdministratorSignature {
                    key: key.as_bytes().to_vec().into(),
                    signature: signature.as_bytes().to_vec().into(),
                };
                self.transport.list_events(None, request(query, Some(signature))).await
            }
        };
        let pages = &mut self.members[at];
        match answer.map_err(|error| ClientError::of_status(&error)) {
            Ok(answer) => {
                pages.is_over = answer.next_page_token.is_empty();
                pages.token = answer.next_page_token;
                for line in answer.events {
                    // A line that is none says nothing.
                    let Ok(fields) = serde_json::from_str::<Value>(&line) else { continue };
                    let named = |id: &Value| answer.names.get(id.as_str()?).cloned();
                    let user = named(&fields["principal"]);
                    let people = fields["people"].as_array().map(Vec::as_slice);
                    let people = people.unwrap_or_default().iter().filter_map(named).collect();
                    pages.events.push_back(AuditEvent {
                        line,
                        fields,
                        user,
                        people,
                        member: answer.member.clone(),
                    });
                }
            }
            // The others have the lines of other times.
            Err(error) if error.is_temporary() => {
                self.silent.insert(pages.member.clone(), error.to_string());
                pages.is_over = true;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

fn request(
    query: EventQuery,
    signature: Option<pb::AdministratorSignature>,
) -> pb::ListEventsRequest {
    pb::ListEventsRequest {
        member: query.member,
        since_ms: query.since_ms,
        until_ms: query.until_ms,
        user: query.user,
        inodes: query.inodes.iter().map(|inode| inode.as_bytes().to_vec().into()).collect(),
        trace_id: query.trace_id,
        actions: query.actions,
        refused: query.refused,
        series: i32::try_from(query.series).unwrap_or(0),
        page_token: query.page_token,
        page_size: query.page_size,
        signed_until_ms: query.signed_until_ms,
        signature,
    }
}
