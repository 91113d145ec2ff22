//! The audit log: who did what, from where, with which client, and with what outcome. Events contain IDs, never file
//! names, content or keys.
//!
//! A call produces one [`Event`] per kind of action. [`AuditLog`] writes events to an optional local file, and passes
//! those for the cluster's log to an [`Outbox`]. Calls never wait for it: events go through a bounded queue to a
//! thread, and are dropped and counted if the queue is full.

mod file;
mod fold;
pub(crate) mod log;
pub(crate) mod outbox;

use std::sync::Arc;

use coffer_model::encoding::decode;
use coffer_model::op::{Outcome, Rejection};
use parking_lot::Mutex;
use serde::{Serialize, Serializer};

pub use self::log::{AuditLog, Collect, Enricher};
pub use self::outbox::{Batch, Outbox, Series};

/// The outcome of an audited action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Decision {
    /// The action was carried out.
    Allowed,
    /// The caller was unauthenticated or unauthorised.
    Denied,
    /// The action failed for another reason.
    Failed,
}

impl Decision {
    /// The names of the variants in the log.
    pub const NAMES: [&str; 3] = ["allowed", "denied", "failed"];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Allowed => Self::NAMES[0],
            Self::Denied => Self::NAMES[1],
            Self::Failed => Self::NAMES[2],
        }
    }
}

/// One line of the audit log. Empty fields are omitted.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// When the outcome was decided, in milliseconds since the Unix epoch, by this machine's clock.
    pub time_ms: u64,
    /// The role of the server that logs the event.
    pub role: &'static str,
    /// The gRPC method that was called.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "optional_text")]
    pub method: Option<Arc<str>>,
    /// The original caller's address, with its port if the connection was direct.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The calling server, if it presented a certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub process: Option<String>,
    #[serde(flatten)]
    pub subject: Subject,
    pub decision: Decision,
    /// The gRPC code of the call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<&'static str>,
    /// The reason code of a failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Microseconds until the response started.
    pub micros: u64,
    /// The trace ID, which all calls of one command share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "optional_text")]
    pub user_agent: Option<Arc<str>>,
    /// The attempted action.
    #[serde(serialize_with = "text")]
    pub action: Arc<str>,
    #[serde(flatten)]
    pub objects: Objects,
    /// The number of identical events that this line represents, if more than one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// Set if this server only forwarded the call: another server decides it and logs its own event.
    #[serde(skip_serializing_if = "is_default")]
    pub part: bool,
    /// A routine internal call. Sent to the cluster's log only if it was denied.
    #[serde(skip)]
    pub is_routine: bool,
}

/// The user and session of a call, as far as the handler knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct Subject {
    /// The session, by its certificate's hash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// The authenticated user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
    /// The user whose account a login attempt or a revoked session is for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The target of the call if it has no ID, such as a user name or a count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// Further detail for administrators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// Objects that share one action and outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct Objects {
    /// The home that contains the objects.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "optional_id")]
    pub home: Option<[u8; 16]>,
    /// The containing object, if the call names it.
    #[serde(
        rename = "in",
        skip_serializing_if = "Option::is_none",
        serialize_with = "optional_id"
    )]
    pub within: Option<[u8; 16]>,
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "ids")]
    pub ids: Vec<[u8; 16]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub what: Option<&'static str>,
    /// The users and groups with access after the action.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "ids")]
    pub people: Vec<[u8; 16]>,
    /// Access that was added or changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub granted: Vec<Grant>,
    /// Users and groups whose access was revoked.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "ids")]
    pub revoked: Vec<[u8; 16]>,
    /// The name of the user operation that the action is part of, if it differs from the action's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation: Option<&'static str>,
    /// The number of old files that were overwritten, replaced or removed.
    #[serde(skip_serializing_if = "is_default")]
    pub aged: u32,
    /// The number of files that were listed with their versions, or that a client reports.
    #[serde(skip_serializing_if = "is_default")]
    pub files: u32,
    /// The first of the listed files, which identifies the page.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "optional_id")]
    pub first: Option<[u8; 16]>,
    /// The revision that a client's report refers to.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: u64,
}

/// One entry of an access list.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize)]
pub struct Grant {
    /// The ID of the user or group.
    pub principal: String,
    pub role: &'static str,
    /// The expiry, in ms since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
}

/// One kind of action that a call attempted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditedAction {
    pub action: &'static str,
    pub decision: Decision,
    /// The reason code of a failure.
    pub reason: Option<&'static str>,
    pub objects: Objects,
}

fn text<S: Serializer>(text: &Arc<str>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(text)
}

// serde requires these signatures.
#[allow(clippy::ref_option)]
fn optional_text<S: Serializer>(text: &Option<Arc<str>>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(text.as_deref().unwrap_or_default())
}

#[allow(clippy::ref_option)]
fn optional_id<S: Serializer>(id: &Option<[u8; 16]>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&hex::encode(id.unwrap_or_default()))
}

fn ids<S: Serializer>(ids: &[[u8; 16]], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(ids.iter().map(hex::encode))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Audit details that only a call's handler knows. Stored in the request's extensions.
#[derive(Clone, Debug, Default)]
pub struct Note(Arc<Mutex<NoteState>>);

#[derive(Debug, Default)]
pub(crate) struct NoteState {
    pub(crate) subject: Subject,
    pub(crate) acts: Vec<AuditedAction>,
    /// The call succeeded, but some of its ops were denied.
    pub(crate) is_denied: bool,
    /// Another server made the decision and logged it.
    pub(crate) is_decided_elsewhere: bool,
    /// The call succeeded, but its response carries this rejection.
    pub(crate) refusal: Option<tonic::Status>,
    /// The call is logged only if it fails.
    pub(crate) is_routine: bool,
    /// Whether [`Note::hold`] was called: the handler's work continues even if the caller disconnects.
    is_held: bool,
    /// The event of a call that was cancelled while held, and the log to write it to on release.
    abandoned: Option<(Event, AuditLog)>,
}

impl Note {
    /// Records the user that a call is about. Pass only existing users: people sometimes type a password as the user
    /// name.
    pub fn user(&self, name: &str) {
        self.add(|subject| subject.object = Some(format!("user {name}")));
    }

    fn with(&self, add: impl FnOnce(&mut NoteState)) {
        add(&mut self.0.lock());
    }

    /// Updates the call's subject.
    pub fn add(&self, add: impl FnOnce(&mut Subject)) {
        self.with(|state| add(&mut state.subject));
    }

    /// Sets the call's actions, replacing any set earlier.
    pub fn acts(&self, acts: Vec<AuditedAction>) {
        self.with(|state| state.acts = acts);
    }

    /// Records that another server decided the call and logs its own event.
    pub fn decided_elsewhere(&self) {
        self.with(|state| state.is_decided_elsewhere = true);
    }

    /// Counts and logs the call as if it had failed with this status, which its response carries.
    pub fn refused(&self, refusal: tonic::Status) {
        self.with(|state| state.refusal = Some(refusal));
    }

    /// Leaves the call out of the log if it succeeds.
    pub fn routine(&self) {
        self.with(|state| state.is_routine = true);
    }

    pub(crate) fn take_refusal(&self) -> Option<tonic::Status> {
        self.0.lock().refusal.take()
    }

    /// If the caller disconnects, defers the call's events until [`Self::release`], so that cancelling a call cannot
    /// hide its effects.
    pub fn hold(&self) {
        self.with(|state| state.is_held = true);
    }

    /// Ends a [`Self::hold`] and writes any deferred events. Unless `is_decided`, the actions are logged as failed.
    pub fn release(&self, is_decided: bool) {
        self.with(|state| {
            state.is_held = false;
            let Some((event, log)) = state.abandoned.take() else { return };
            for AuditedAction { action, decision, reason, objects } in state.acts.drain(..) {
                let decision = if is_decided { decision } else { Decision::Failed };
                let (action, reason, subject) =
                    (action.into(), reason.map(str::to_owned), state.subject.clone());
                log.write(Event { action, decision, reason, subject, objects, ..event.clone() });
            }
        });
    }

    /// Defers the event of an ended call if [`Self::hold`] is in effect. Returns whether it did.
    pub(crate) fn keep_if_held(&self, event: impl FnOnce() -> (Event, AuditLog)) -> bool {
        let mut state = self.0.lock();
        state.abandoned = state.is_held.then(event);
        state.is_held
    }

    pub(crate) fn take(&self) -> NoteState {
        std::mem::take(&mut *self.0.lock())
    }
}

/// The request's audit [`Note`], for handlers that consume the request before they know the outcome.
pub fn note_of<T>(request: &tonic::Request<T>) -> Note {
    request.extensions().get::<Note>().cloned().unwrap_or_default()
}

/// Updates the subject of a request's audit event.
pub fn note<T>(request: &tonic::Request<T>, add: impl FnOnce(&mut Subject)) {
    if let Some(note) = request.extensions().get::<Note>() {
        note.add(add);
    }
}

/// Records that another server decided a forwarded submission. Returns whether that server denied any op; the call
/// itself succeeds, with one outcome per op.
pub fn note_outcomes(note: &Note, outcomes: &[u8]) -> bool {
    let outcomes: Result<Vec<Result<Outcome, Rejection>>, _> = decode("outcomes", outcomes);
    let is_denial = |outcome: &Result<Outcome, Rejection>| {
        matches!(outcome, Err(Rejection::Denied | Rejection::Restricted))
    };
    let is_denied = outcomes.is_ok_and(|outcomes| outcomes.iter().any(is_denial));
    note.with(|state| {
        state.is_decided_elsewhere = true;
        state.is_denied |= is_denied;
    });
    is_denied
}
