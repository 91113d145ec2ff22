//! Reads the audit log. Each member stores the events from its time as leader, so all members are queried and their
//! events merged.
//!
//! Events are unverified server reports, unlike a path's history ([`crate::history::versions`]), which its authors
//! sign. [`seals`] detects events that were modified or removed after they were written.

pub(crate) mod names;
mod seals;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coffer_model::audit::{EVENT_QUERY_MS_MAX, EventQuery};
use coffer_model::hash::payload_hash;
use coffer_model::id::{ClusterId, InodeId};
use coffer_model::signing::Signer;
use coffer_proto::v1 as pb;
use serde_json::Value;

pub use self::seals::{LogCheck, LogReport};
use crate::admin::Administration;
use crate::metadata::connection::Connection;
use crate::session::Session;
use crate::transport::Transport;
use crate::types::clock::own_ms;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Events per page.
const PAGE_SIZE: u32 = 1000;
/// Number of recent events remembered, to drop those that two members both store.
const REMEMBERED: usize = 10_000;

/// One line of the audit log.
#[derive(Clone, Debug, PartialEq)]
pub struct AuditEvent {
    /// The raw JSON line.
    pub line: String,
    /// The parsed line.
    pub fields: Value,
    /// Names of the users and groups that the event mentions, by ID (unverified).
    pub names: BTreeMap<String, String>,
    /// The member that stores the event.
    pub member: String,
}

impl AuditEvent {
    /// The event's time, in ms since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.fields["time_ms"].as_u64().unwrap_or(0)
    }

    /// The value of a string field.
    pub fn text(&self, field: &str) -> Option<&str> {
        self.fields[field].as_str()
    }

    /// The name of the user who acted.
    pub fn user(&self) -> Option<String> {
        self.name(&self.fields["principal"])
    }

    /// The names of the users and groups in a field that is a list of IDs.
    pub fn named(&self, field: &str) -> Vec<String> {
        list(&self.fields[field]).filter_map(|id| self.name(id)).collect()
    }

    /// The access that a share added or changed.
    pub fn granted(&self) -> Vec<pb::AuditGrant> {
        let grant = |grant: &Value| {
            Some(pb::AuditGrant {
                name: self.name(&grant["principal"])?,
                role: grant["role"].as_str()?.to_owned(),
                until_ms: grant["until_ms"].as_u64().unwrap_or(0),
            })
        };
        list(&self.fields["granted"]).filter_map(grant).collect()
    }

    /// The files and directories that the event refers to.
    pub fn inodes(&self) -> impl Iterator<Item = InodeId> {
        list(&self.fields["ids"]).filter_map(|id| id.as_str()?.parse().ok())
    }

    /// The directory that contains them, if the event names it.
    pub fn directory(&self) -> Option<InodeId> {
        self.text("in")?.parse().ok()
    }

    fn parse(line: String, names: &BTreeMap<String, String>, member: &str) -> Option<Self> {
        let fields: Value = serde_json::from_str(&line).ok()?;
        let granted = list(&fields["granted"]).map(|grant| &grant["principal"]);
        let ids = list(&fields["people"])
            .chain(list(&fields["revoked"]))
            .chain(granted)
            .chain([&fields["principal"]]);
        let names = ids.filter_map(|id| names.get_key_value(id.as_str()?));
        let names = names.map(|(id, name)| (id.clone(), name.clone())).collect();
        Some(Self { line, fields, names, member: member.to_owned() })
    }

    fn name(&self, id: &Value) -> Option<String> {
        self.names.get(id.as_str()?).cloned()
    }

    /// Identifies the line within a page.
    fn digest(&self) -> String {
        payload_hash(self.line.as_bytes()).to_string()[..16].to_owned()
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

enum Asks<'a> {
    User(&'a Connection),
    Administrator(ClusterId, &'a (dyn Signer + Sync)),
}

/// A paging cursor over one member's events.
struct Pages {
    member: String,
    token: String,
    events: VecDeque<AuditEvent>,
    is_over: bool,
    /// The token with which `events` was fetched.
    fetched_with: String,
    /// The digest of the last event consumed from that page, or empty if none was.
    taken: String,
}

impl Pages {
    fn take(&mut self) -> Option<AuditEvent> {
        let event = self.events.pop_front()?;
        self.taken = if self.events.is_empty() { String::new() } else { event.digest() };
        Some(event)
    }
}

/// The merged events of all members, oldest first.
pub struct AuditEvents<'a> {
    transport: &'a dyn Transport,
    asks: Asks<'a>,
    query: EventQuery,
    members: Vec<Pages>,
    silent: BTreeMap<String, String>,
    /// Whether to return duplicates of events that two members both store.
    gives_all: bool,
    remembered: VecDeque<String>,
    known: BTreeSet<String>,
}

impl Session {
    /// The audit events that the user may see: their own, those about their name, and a reduced view of others' actions
    /// in their home.
    #[boxed]
    pub async fn audit_events(&self, query: EventQuery) -> Result<AuditEvents<'_>, ClientError> {
        let connection = self.connection();
        AuditEvents::begin(&*connection.transport, Asks::User(connection), query).await
    }
}

impl Administration {
    /// All audit events that match `query`. Users can see that their events were read.
    #[boxed]
    pub async fn audit_events<'a>(
        &'a self,
        administrator: &'a (dyn Signer + Sync),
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
        let status = transport
            .get_status(None, pb::GetStatusRequest {})
            .await
            .map_err(|error| ClientError::of_status(&error))?;
        let mut silent = BTreeMap::new();
        let mut members = Vec::new();
        for member in status.members {
            if !query.member.is_empty() && query.member != member.id {
                continue;
            }
            // Do not wait for a call that would time out.
            if !member.reachable {
                silent.insert(member.id.clone(), "unreachable".to_owned());
            }
            members.push(Pages {
                member: member.id,
                token: String::new(),
                events: VecDeque::new(),
                is_over: !member.reachable,
                fetched_with: String::new(),
                taken: String::new(),
            });
        }
        let (remembered, known, gives_all) = (VecDeque::new(), BTreeSet::new(), false);
        Ok(Self { transport, asks, members, query, silent, gives_all, remembered, known })
    }

    /// Returns events as stored, including duplicates, for a [`LogCheck`].
    #[must_use]
    pub fn as_stored(self) -> Self {
        Self { gives_all: true, ..self }
    }

    pub fn members(&self) -> Vec<String> {
        self.members.iter().map(|pages| pages.member.clone()).collect()
    }

    /// The members that did not respond, each with the error. Their events are missing.
    pub const fn silent(&self) -> &BTreeMap<String, String> {
        &self.silent
    }

    /// A token with which another reader of the same query can resume after the events returned so far. `None` at the
    /// end.
    pub fn position(&self) -> Option<String> {
        let places = self.members.iter().filter_map(|pages| match pages.events.is_empty() {
            true if pages.is_over => None,
            true => Some(format!("{}:{}:", pages.member, pages.token)),
            false => Some(format!("{}:{}:{}", pages.member, pages.fetched_with, pages.taken)),
        });
        Some(places.collect::<Vec<_>>().join(";")).filter(|position| !position.is_empty())
    }

    /// Continues at a [position](Self::position).
    pub fn resume(&mut self, position: &str) -> Result<(), ClientError> {
        let places = position.split(';').map(|place| {
            let (member, rest) = place.split_once(':')?;
            Some((member, rest.split_once(':')?))
        });
        let places: BTreeMap<_, _> =
            places.collect::<Option<_>>().ok_or(ClientError::WrongPageToken)?;
        for pages in &mut self.members {
            match places.get(&*pages.member) {
                Some((token, taken)) => {
                    (pages.token, pages.taken) = ((*token).to_owned(), (*taken).to_owned())
                }
                None => pages.is_over = true,
            }
        }
        Ok(())
    }

    #[boxed]
    pub async fn next(&mut self) -> Result<Option<AuditEvent>, ClientError> {
        loop {
            for at in 0..self.members.len() {
                while self.members[at].events.is_empty() && !self.members[at].is_over {
                    self.fill(at).await?;
                }
            }
            let first = self.members.iter_mut().filter(|pages| !pages.events.is_empty());
            let first = first.min_by_key(|pages| pages.events.front().map(AuditEvent::time_ms));
            let Some(event) = first.and_then(Pages::take) else {
                return Ok(None);
            };
            // After a leader change, two members may store the same event.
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
            Asks::User(connection) => {
                let login = connection.login();
                self.transport.list_events(Some(&login.credentials), request(query, None)).await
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
                pages.fetched_with = std::mem::replace(&mut pages.token, answer.next_page_token);
                // Skip lines that cannot be parsed.
                let lines = answer.events.into_iter();
                pages.events = lines
                    .filter_map(|it| AuditEvent::parse(it, &answer.names, &answer.member))
                    .collect();
                if !pages.taken.is_empty() {
                    let taken = pages.events.iter().position(|event| event.digest() == pages.taken);
                    pages.events.drain(..taken.map_or(0, |at| at + 1));
                }
                if pages.events.is_empty() {
                    pages.taken.clear();
                }
            }
            // Continue with the other members' events.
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
        ..pb::ListEventsRequest::default()
    }
}
