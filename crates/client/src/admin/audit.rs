//! Reads the audit log. Each member stores the events from its time as leader, so all members are queried and their
//! events merged.
//!
//! Events are servers' reports, unlike a path's history ([`crate::history::versions`]), which its authors
//! sign. [`seals`] detects events that were modified or removed after they were written.

pub(crate) mod names;
mod seals;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coffer_crypto::random::random_bytes;
use coffer_model::acknowledgement::{Acknowledged, Nonce};
use coffer_model::audit::{EVENT_QUERY_MS_MAX, EventQuery};
use coffer_model::hash::payload_hash;
use coffer_model::id::InodeId;
use coffer_model::signing::Signer;
use coffer_proto::v1 as pb;
use serde_json::Value;

pub use self::seals::{LogCheck, LogReport};
use crate::admin::{Administration, signature_message};
use crate::metadata::connection::Connection;
use crate::metadata::verify::Members;
use crate::session::Session;
use crate::transport::Transport;
use crate::types::clock::wall_clock_ms;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Events per page.
const PAGE_SIZE: u32 = 1000;
/// Number of recent events remembered for deduplication across members.
const DEDUP_WINDOW: usize = 10_000;

/// One line of the audit log.
#[derive(Clone, Debug, PartialEq)]
pub struct AuditEvent {
    /// The raw JSON line.
    pub line: String,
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

    /// The roles that the event granted or changed.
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

    /// The parent directory of the event's inodes, if recorded.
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

    /// A short hash that identifies the event within a page.
    fn digest(&self) -> String {
        payload_hash(self.line.as_bytes()).to_string()[..16].to_owned()
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

enum Requester<'a> {
    User(&'a Connection),
    Administrator(&'a (dyn Signer + Sync)),
}

/// A paging cursor over one member's events.
struct MemberCursor {
    member: String,
    token: String,
    events: VecDeque<AuditEvent>,
    is_exhausted: bool,
    /// The token with which `events` was fetched.
    fetched_with: String,
    /// The digest of the last event consumed from that page, or empty if none was.
    last_digest: String,
}

impl MemberCursor {
    fn take(&mut self) -> Option<AuditEvent> {
        let event = self.events.pop_front()?;
        self.last_digest = if self.events.is_empty() { String::new() } else { event.digest() };
        Some(event)
    }
}

/// The merged events of all members, oldest first.
pub struct AuditEvents<'a> {
    transport: &'a dyn Transport,
    verifier: &'a Members,
    requester: Requester<'a>,
    query: EventQuery,
    members: Vec<MemberCursor>,
    silent: BTreeMap<String, String>,
    /// Whether each page must be signed by its member, and duplicates of events that two members store are returned.
    is_exact: bool,
    /// The latest time before which a member says that events may have expired.
    expired_before_ms: u64,
    recent_order: VecDeque<String>,
    recent_keys: BTreeSet<String>,
}

impl Session {
    /// The audit events that the user may see: their own, those about their name, and a reduced view of others' actions
    /// in their home.
    #[boxed]
    pub async fn audit_events<'a>(
        &'a self,
        query: EventQuery,
    ) -> Result<AuditEvents<'a>, ClientError> {
        let connection = self.connection();
        let (members, requester) = (&connection.members, Requester::User(connection));
        members.descriptors.knows_later(members.descriptors.get().number).await?;
        AuditEvents::begin(&*connection.transport, members, requester, query).await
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
        let requester = Requester::Administrator(administrator);
        AuditEvents::begin(&*self.transport, &self.members, requester, query).await
    }
}

impl<'a> AuditEvents<'a> {
    async fn begin(
        transport: &'a dyn Transport,
        verifier: &'a Members,
        requester: Requester<'a>,
        query: EventQuery,
    ) -> Result<Self, ClientError> {
        let status = transport
            .get_status(None, pb::GetStatusRequest {})
            .await
            .map_err(|error| ClientError::of_status(&error))?;
        let mut unreachable = BTreeMap::new();
        let mut members = Vec::new();
        // The status is unsigned, so it must not be able to hide a member.
        for member in verifier.descriptors.get().members.iter().map(|it| it.id.to_string()) {
            if !query.member.is_empty() && query.member != member {
                continue;
            }
            // Do not wait for a call that would time out.
            let is_reachable = status.members.iter().any(|it| it.id == member && it.reachable);
            if !is_reachable {
                unreachable.insert(member.clone(), "unreachable".to_owned());
            }
            members.push(MemberCursor {
                member,
                token: String::new(),
                events: VecDeque::new(),
                is_exhausted: !is_reachable,
                fetched_with: String::new(),
                last_digest: String::new(),
            });
        }
        Ok(Self {
            transport,
            verifier,
            requester,
            members,
            query,
            silent: unreachable,
            is_exact: false,
            expired_before_ms: 0,
            recent_order: VecDeque::new(),
            recent_keys: BTreeSet::new(),
        })
    }

    /// Returns events as stored, including duplicates, for a [`LogCheck`]. Each page must be signed by its member.
    #[must_use]
    pub fn as_stored(self) -> Self {
        Self { is_exact: true, ..self }
    }

    /// For one member and series: the time before which events may have expired.
    pub const fn expired_before_ms(&self) -> u64 {
        self.expired_before_ms
    }

    pub fn members(&self) -> Vec<String> {
        self.members.iter().map(|cursor| cursor.member.clone()).collect()
    }

    /// The members that did not respond, each with the error. Their events are missing.
    pub const fn silent(&self) -> &BTreeMap<String, String> {
        &self.silent
    }

    /// A token with which another reader of the same query can resume after the events returned so far. `None` at the
    /// end.
    pub fn position(&self) -> Option<String> {
        let cursors = self.members.iter().filter_map(|cursor| match cursor.events.is_empty() {
            true if cursor.is_exhausted => None,
            true => Some(format!("{}:{}:", cursor.member, cursor.token)),
            false => {
                Some(format!("{}:{}:{}", cursor.member, cursor.fetched_with, cursor.last_digest))
            }
        });
        Some(cursors.collect::<Vec<_>>().join(";")).filter(|position| !position.is_empty())
    }

    /// Resumes from a token returned by [`Self::position`].
    pub fn resume(&mut self, position: &str) -> Result<(), ClientError> {
        let cursors = position.split(';').map(|part| {
            let (member, rest) = part.split_once(':')?;
            Some((member, rest.split_once(':')?))
        });
        let cursors: BTreeMap<_, _> =
            cursors.collect::<Option<_>>().ok_or(ClientError::WrongPageToken)?;
        for cursor in &mut self.members {
            match cursors.get(&*cursor.member) {
                Some((token, last_digest)) => {
                    (cursor.token, cursor.last_digest) =
                        ((*token).to_owned(), (*last_digest).to_owned())
                }
                None => cursor.is_exhausted = true,
            }
        }
        Ok(())
    }

    #[boxed]
    pub async fn next(&mut self) -> Result<Option<AuditEvent>, ClientError> {
        loop {
            for index in 0..self.members.len() {
                while self.members[index].events.is_empty() && !self.members[index].is_exhausted {
                    self.fill(index).await?;
                }
            }
            let earliest = self.members.iter_mut().filter(|cursor| !cursor.events.is_empty());
            let earliest =
                earliest.min_by_key(|cursor| cursor.events.front().map(AuditEvent::time_ms));
            let Some(event) = earliest.and_then(MemberCursor::take) else {
                return Ok(None);
            };
            // After a leader change, two members may store the same event.
            let instance = event.text("instance").unwrap_or_default();
            let number = event.text("seq").filter(|_| !self.is_exact);
            let Some(number) = number else { return Ok(Some(event)) };
            let key = format!("{instance} {number}");
            if !self.recent_keys.insert(key.clone()) {
                continue;
            }
            self.recent_order.push_back(key);
            if self.recent_order.len() > DEDUP_WINDOW
                && let Some(oldest) = self.recent_order.pop_front()
            {
                self.recent_keys.remove(&oldest);
            }
            return Ok(Some(event));
        }
    }

    async fn fill(&mut self, index: usize) -> Result<(), ClientError> {
        let cursor = &self.members[index];
        let query = EventQuery {
            member: cursor.member.clone(),
            page_token: cursor.token.clone(),
            page_size: PAGE_SIZE,
            ..self.query.clone()
        };
        let response = self.fetch(query).await;
        let cursor = &mut self.members[index];
        match response {
            Ok(response) => {
                self.expired_before_ms = self.expired_before_ms.max(response.expired_before_ms);
                cursor.is_exhausted = response.next_page_token.is_empty();
                cursor.fetched_with =
                    std::mem::replace(&mut cursor.token, response.next_page_token);
                // Skip lines that cannot be parsed.
                let lines = response.events.into_iter();
                cursor.events = lines
                    .filter_map(|it| AuditEvent::parse(it, &response.names, &response.member))
                    .collect();
                if !cursor.last_digest.is_empty() {
                    let last_consumed_index =
                        cursor.events.iter().position(|event| event.digest() == cursor.last_digest);
                    cursor.events.drain(..last_consumed_index.map_or(0, |index| index + 1));
                }
                if cursor.events.is_empty() {
                    cursor.last_digest.clear();
                }
            }
            // Continue with the other members' events.
            Err(error) if error.is_temporary() => {
                self.silent.insert(cursor.member.clone(), error.to_string());
                cursor.is_exhausted = true;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn fetch(&self, mut query: EventQuery) -> Result<pb::ListEventsResponse, ClientError> {
        let (login, signature) = match &self.requester {
            Requester::User(connection) => (Some(connection.login()), None),
            Requester::Administrator(signer) => {
                query.signed_until_ms = wall_clock_ms().saturating_add(EVENT_QUERY_MS_MAX / 2);
                (None, Some(signature_message(&query.sign(&self.verifier.cluster(), *signer))))
            }
        };
        let nonce: Option<Nonce> = self.is_exact.then(random_bytes);
        let request = pb::ListEventsRequest {
            nonce: nonce.map(Vec::from).unwrap_or_default().into(),
            ..request(query.clone(), signature)
        };
        let credentials = login.as_ref().map(|login| &login.credentials);
        let response = self.transport.list_events(credentials, request).await;
        let response = response.map_err(|status| ClientError::of_status(&status))?;
        if let Some(nonce) = nonce {
            let page = Acknowledged::Events {
                query: &query,
                events: &response.events,
                next_page_token: &response.next_page_token,
                expired_before_ms: response.expired_before_ms,
            };
            let (signed, member) = (&response.acknowledgement, query.member.parse().ok());
            self.verifier.check_acknowledgement(signed, (&nonce, &page), member).await?;
        }
        Ok(response)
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
