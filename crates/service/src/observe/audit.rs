//! The audit log: who did what, from where, with which program, allowed or not and why. Ids only: no name of a file, no
//! content, no key.
//!
//! A call makes an [`Event`] for each kind of thing that it did, or was to do. Each process writes its own into a file, if it
//! was told to, and hands those that count for the cluster's log to an [`Outbox`] ([`AuditLog`]). A call never waits for
//! that: events go through a bounded queue to a thread, and one that finds the queue full is lost, and counted.

mod file;
mod fold;
pub(crate) mod log;
pub(crate) mod outbox;

use std::sync::Arc;

use coffer_model::encoding::decode;
use coffer_model::op::{Outcome, Rejection};
use parking_lot::Mutex;
use serde::{Serialize, Serializer};

pub use self::log::{AuditLog, Collect, Complete};
pub use self::outbox::{Batch, Outbox, Series};

/// What became of something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Decision {
    /// It was done.
    Allowed,
    /// Whoever called may not do this, or did not prove who they are.
    Denied,
    /// It was not done for another reason.
    Failed,
}

impl Decision {
    /// All of them, by the names that they have in the log.
    pub const NAMES: [&str; 3] = ["allowed", "denied", "failed"];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Allowed => Self::NAMES[0],
            Self::Denied => Self::NAMES[1],
            Self::Failed => Self::NAMES[2],
        }
    }
}

/// One line of the log. Fields that have nothing to say are left out.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// When it was decided, in milliseconds since the Unix epoch, by this machine's clock.
    pub time_ms: u64,
    /// What kind of process writes.
    pub role: &'static str,
    /// The method that was called.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "optional_text")]
    pub method: Option<Arc<str>>,
    /// Where the call came from first: an address, with its port where it came from there directly.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The process that called, where it showed a certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub process: Option<String>,
    /// Who it is for.
    #[serde(flatten)]
    pub subject: Subject,
    /// What became of it.
    pub decision: Decision,
    /// The gRPC code of the call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<&'static str>,
    /// Why not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// How long the call took until its answer began.
    pub micros: u64,
    /// The trace that the call belongs to: the same for all that one command did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace_id: Option<String>,
    /// What the program says of itself.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "optional_text")]
    pub user_agent: Option<Arc<str>>,
    /// What was done, or was to be done.
    #[serde(serialize_with = "text")]
    pub action: Arc<str>,
    /// To which objects.
    #[serde(flatten)]
    pub objects: Objects,
    /// For how many equal events this one stands, if for more than itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// Another process decides, and has a line of its own.
    #[serde(skip_serializing_if = "is_default")]
    pub part: bool,
    /// Processes call each other so all the time: of interest elsewhere only where the caller had no right to it.
    #[serde(skip)]
    pub is_routine: bool,
}

/// Who a call is for, as far as whoever handles it knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct Subject {
    /// The session, by its certificate's hash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// The user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
    /// The user whose account a login attempt or a revoked session is for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// What the call is about, where that is no object with an id: a user's name, or how many of what.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// What else an administrator may look for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// Objects that the same became of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct Objects {
    /// The tree that they belong to.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "optional_id")]
    pub home: Option<[u8; 16]>,
    /// The object that they are in, where the call names it.
    #[serde(
        rename = "in",
        skip_serializing_if = "Option::is_none",
        serialize_with = "optional_id"
    )]
    pub within: Option<[u8; 16]>,
    /// Their ids.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "ids")]
    pub ids: Vec<[u8; 16]>,
    /// What they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub what: Option<&'static str>,
    /// For whom they are from then on.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "ids")]
    pub people: Vec<[u8; 16]>,
    /// Access that was added or changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub granted: Vec<Grant>,
    /// Users and groups whose access was revoked.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "ids")]
    pub revoked: Vec<[u8; 16]>,
    /// The user operation that the action is part of, if that has another name.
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
    /// The name of the role.
    pub role: &'static str,
    /// The expiry, in ms since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
}

/// One kind of thing that a call did, or was to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Act {
    /// What.
    pub action: &'static str,
    /// What became of it.
    pub decision: Decision,
    /// Why not.
    pub reason: Option<&'static str>,
    /// To which objects.
    pub objects: Objects,
}

fn text<S: Serializer>(text: &Arc<str>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(text)
}

// These are what serde calls them with.
#[allow(clippy::ref_option)]
fn optional_text<S: Serializer>(text: &Option<Arc<str>>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(text.as_deref().unwrap_or_default())
}

#[allow(clippy::ref_option)]
fn optional_id<S: Serializer>(id: &Option<[u8; 16]>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&hex::encode(id.unwrap_or_default()))
}

fn ids<S: Serializer>(ids: &[[u8; 16]], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(ids.iter().map(hex::encode))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What only the one who handles a call knows of it. It is among the request's extensions.
#[derive(Clone, Debug, Default)]
pub struct Note(Arc<Mutex<Noted>>);

#[derive(Debug, Default)]
pub(crate) struct Noted {
    pub(crate) subject: Subject,
    pub(crate) acts: Vec<Act>,
    /// Something in the call was not allowed, although the call itself was answered.
    pub(crate) is_denied: bool,
    /// Another process has decided, and written it down.
    pub(crate) is_decided_elsewhere: bool,
    /// The call succeeded, but its response carries this refusal.
    pub(crate) refusal: Option<tonic::Status>,
    /// The call belongs in the log only if it fails.
    pub(crate) is_routine: bool,
    /// The handler's work continues even if the caller leaves.
    is_held: bool,
    /// The event of a call whose caller has left meanwhile, and where to write it.
    abandoned: Option<(Event, AuditLog)>,
}

impl Note {
    /// Names the user that a call is about. Pass only existing users: people type passwords as names.
    pub fn user(&self, name: &str) {
        self.add(|subject| subject.object = Some(format!("user {name}")));
    }

    fn with(&self, add: impl FnOnce(&mut Noted)) {
        add(&mut self.0.lock());
    }

    /// Adds what is known of who the call is for.
    pub fn add(&self, add: impl FnOnce(&mut Subject)) {
        self.with(|noted| add(&mut noted.subject));
    }

    /// Says what was done, each kind by itself. What was said last counts.
    pub fn acts(&self, acts: Vec<Act>) {
        self.with(|noted| noted.acts = acts);
    }

    /// Another process has decided about the call, and has a line of its own.
    pub fn decided_elsewhere(&self) {
        self.with(|noted| noted.is_decided_elsewhere = true);
    }

    /// Counts and logs the call as if it had failed with this status, which its response carries.
    pub fn refused(&self, refusal: tonic::Status) {
        self.with(|noted| noted.refusal = Some(refusal));
    }

    /// Leaves the call out of the log if it succeeds.
    pub fn routine(&self) {
        self.with(|noted| noted.is_routine = true);
    }

    pub(crate) fn take_refusal(&self) -> Option<tonic::Status> {
        self.0.lock().refusal.take()
    }

    /// Delays the call's events until [`Self::release`] if the caller leaves. Cancelling a call must not hide what it did.
    pub fn hold(&self) {
        self.with(|noted| noted.is_held = true);
    }

    /// Ends a hold. `is_decided` says whether the acts have their outcomes.
    pub fn release(&self, is_decided: bool) {
        self.with(|noted| {
            noted.is_held = false;
            let Some((event, log)) = noted.abandoned.take() else { return };
            for Act { action, decision, reason, objects } in noted.acts.drain(..) {
                let decision = if is_decided { decision } else { Decision::Failed };
                let (action, reason, subject) =
                    (action.into(), reason.map(str::to_owned), noted.subject.clone());
                log.write(Event { action, decision, reason, subject, objects, ..event.clone() });
            }
        });
    }

    /// Keeps the event of a call that has ended, if the note is held.
    pub(crate) fn keep_if_held(&self, event: impl FnOnce() -> (Event, AuditLog)) -> bool {
        let mut noted = self.0.lock();
        noted.abandoned = noted.is_held.then(event);
        noted.is_held
    }

    pub(crate) fn take(&self) -> Noted {
        std::mem::take(&mut *self.0.lock())
    }
}

/// What a request's handler adds to, for one that hands the request on before it knows.
pub fn note_of<T>(request: &tonic::Request<T>) -> Note {
    request.extensions().get::<Note>().cloned().unwrap_or_default()
}

/// Adds to what the audit log will say of a request.
pub fn note<T>(request: &tonic::Request<T>, add: impl FnOnce(&mut Subject)) {
    if let Some(note) = request.extensions().get::<Note>() {
        note.add(add);
    }
}

/// Says that another process decided about a call which was passed on to it, and that some of the changes in it were not
/// allowed, if so; gives whether that is so. The call itself goes well, with an outcome for each.
pub fn note_outcomes(note: &Note, outcomes: &[u8]) -> bool {
    let outcomes: Result<Vec<Result<Outcome, Rejection>>, _> = decode("outcomes", outcomes);
    let is_denial = |outcome: &Result<Outcome, Rejection>| {
        matches!(outcome, Err(Rejection::Denied | Rejection::Restricted))
    };
    let is_denied = outcomes.is_ok_and(|outcomes| outcomes.iter().any(is_denial));
    note.with(|noted| {
        noted.is_decided_elsewhere = true;
        noted.is_denied |= is_denied;
    });
    is_denied
}
