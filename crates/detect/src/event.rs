//! Parses audit log lines (`docs/formats/audit.md`) and classifies them for the detection rules.

use std::net::SocketAddr;

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::rule::Rule;
use crate::subject::{Id, Network, Subject, Text, mix_bytes};

/// Values that servers write into the audit log for the detector.
pub mod marks {
    /// Value of `operation` for a keyring update that keeps the password, as when a login stores pinned keys.
    pub const SAVE_PINS: &str = "save_pins";
    /// Value of `detail` when the session was revoked before it expired, or the user is suspended.
    pub const REVOKED: &str = "revoked";
    /// Value of `detail` when an order shortens the retention period.
    pub const RETENTION_SHORTENED: &str = "retention_shortened";
    /// Value of `detail` when a descriptor opens registration.
    pub const REGISTRATION_OPENED: &str = "registration_opened";
    /// Prefix of `detail` when an administrator suppresses an alert. The expiry time follows.
    pub const UNTIL: &str = "until ";
    /// Value of `detail` when an administrator removes an alert suppression or a decoy.
    pub const ENDED: &str = "ended";
    /// Value of `operation` for a path lookup by ID, which `coffer audit log` makes for every event.
    pub const FIND_PATH: &str = "find_path";
}

/// Denial reasons that suggest probing. Excludes those caused by expired sessions, expired tickets or mistyped
/// passwords.
const PROBING_REASONS: [&str; 12] = [
    "DENIED",
    "ENROLMENT_DENIED",
    "NOT_AN_ADMINISTRATOR",
    "NOT_YOURS",
    "SESSION_PROOF_INVALID",
    "TICKET_FOREIGN",
    "TICKET_FORGED",
    "TICKET_NOT_ALLOWED",
    "TOKEN_MALFORMED",
    "TOKEN_UNKNOWN",
    "TOKEN_WRONG",
    "WRONG_TOKEN",
];
const OVERLOAD_REASONS: [&str; 4] =
    ["BUSY", "OVERLOADED", "TOO_MANY_ATTEMPTS", "TOO_MANY_REJECTIONS"];

/// One line of the audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The event's time by the leader's clock, in ms since the Unix epoch.
    pub time_ms: u64,
    pub kind: Kind,
    pub user: Option<Id>,
    pub network: Option<Network>,
    /// The home that contains the files.
    pub home: Option<Id>,
    /// The inode IDs of the affected files or directories.
    pub ids: Vec<Id>,
    /// The number of identical events that the line represents.
    pub count: u32,
    /// The trace ID of the client command that caused the event.
    pub trace: Option<Id>,
}

/// The classification of an audit event for the detection rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A session was opened.
    Login,
    /// A login to this account failed or was abandoned.
    LoginFailed(Subject),
    /// This account's encrypted keyring was requested.
    KeyringRequested(Subject),
    /// A password, recovery code or key was changed.
    CredentialsChanged,
    /// A revoked session or suspended account was used.
    RevokedUsed,
    /// File content was read.
    Read,
    /// A page of a directory was listed with versions, which contain the content of small files.
    Listed {
        /// The number of files on the page.
        files: u32,
        /// The ID of the first file on the page.
        first: Id,
    },
    /// Files were overwritten, replaced or removed.
    Changed {
        /// Whether the files were old enough to count for the mass change rule.
        is_aged: bool,
    },
    /// Directories were removed with their contents.
    TreesRemoved {
        /// The number of old files in the directories.
        aged: u32,
    },
    /// A share or a group was changed.
    AccessChanged,
    /// A request was denied for a reason that suggests probing.
    Denied,
    /// A request was rejected because of a limit.
    Overloaded,
    /// An administrator weakened a security setting, such as the retention period.
    ProtectionLowered,
    DecoyAdded,
    DecoyRemoved,
    /// A client reported an attack that servers cannot detect.
    Reported {
        rule: Rule,
        /// The number of affected files.
        files: u32,
        /// The last revision before the damage; 0 if unknown.
        revision: u64,
    },
    /// Another server has evidence against the server with this ID.
    ServerFault(Rule, Id),
    /// No rule uses the event.
    Information,
}

#[derive(Debug, thiserror::Error)]
#[error("not an audit event: {0}")]
pub struct LineError(serde_json::Error);

#[derive(Deserialize)]
#[serde(expecting = "a JSON object")]
struct Line<'a> {
    time_ms: u64,
    #[serde(borrow)]
    action: Text<'a>,
    #[serde(borrow)]
    decision: Text<'a>,
    #[serde(default, borrow)]
    role: Text<'a>,
    #[serde(default, borrow)]
    instance: Text<'a>,
    #[serde(default, borrow)]
    reason: Text<'a>,
    #[serde(default, borrow)]
    principal: Text<'a>,
    #[serde(default, borrow)]
    from: Text<'a>,
    #[serde(default, borrow)]
    object: Text<'a>,
    #[serde(default, borrow)]
    detail: Text<'a>,
    #[serde(default, borrow)]
    operation: Text<'a>,
    #[serde(default, borrow)]
    what: Text<'a>,
    #[serde(default)]
    late_ms: i64,
    #[serde(default)]
    ids: Vec<Id>,
    #[serde(default)]
    aged: u32,
    #[serde(default)]
    files: u32,
    #[serde(default)]
    revision: u64,
    #[serde(default)]
    part: bool,
    count: Option<u64>,
    account: Option<Id>,
    home: Option<Id>,
    first: Option<Id>,
    trace_id: Option<Id>,
    process: Option<IgnoredAny>,
    granted: Option<IgnoredAny>,
    revoked: Option<IgnoredAny>,
}

impl Event {
    /// An event without a caller or files.
    pub const fn new(time_ms: u64, kind: Kind) -> Self {
        let ids = Vec::new();
        Self { time_ms, kind, user: None, network: None, home: None, ids, count: 1, trace: None }
    }

    pub fn parse(line: &[u8]) -> Result<Self, LineError> {
        let line: Line<'_> = serde_json::from_slice(line).map_err(LineError)?;
        // A port means a direct connection. If a server made it, the address is the server's and not the user's.
        let is_server_address = line.process.is_some() && line.from.0.parse::<SocketAddr>().is_ok();
        let kind = line.kind();
        // A submission's author is logged before the session proof is checked, so ignore it if that check failed.
        let is_authenticated = line.reason.0 != "SESSION_PROOF_INVALID";
        let user = if kind == Kind::RevokedUsed { line.account } else { None };
        Ok(Self {
            time_ms: line.time_ms.saturating_add_signed(line.late_ms),
            kind,
            // An administrator's key is longer than an ID, and is not a user.
            user: user.or_else(|| line.principal.0.parse().ok()).filter(|_| is_authenticated),
            network: if is_server_address { None } else { line.from.0.parse().ok() },
            home: line.home,
            count: u32::try_from(line.count.unwrap_or(1)).unwrap_or(u32::MAX),
            trace: line.trace_id,
            ids: line.ids,
        })
    }
}

impl Line<'_> {
    fn kind(&self) -> Kind {
        let (action, reason) = (&*self.action.0, &*self.reason.0);
        let is_allowed = self.decision.0 == "allowed";
        if self.part {
            return Kind::Information;
        }
        if action == Rule::WrongChunk.name() {
            return self.server_fault(Rule::WrongChunk);
        }
        // Trust only events from members, so that another server's stolen certificate cannot poison the detector.
        let is_from_member = match &*self.instance.0 {
            "" => self.role.0 == "metadata",
            instance => instance.starts_with("coffer://metadata/"),
        };
        match action {
            _ if OVERLOAD_REASONS.contains(&reason) => Kind::Overloaded,
            _ if self.operation.0 == marks::FIND_PATH => Kind::Information,
            "update_user" if is_allowed && self.operation.0 == marks::SAVE_PINS => {
                Kind::Information
            }
            _ if self.decision.0 == "denied" && PROBING_REASONS.contains(&reason) => Kind::Denied,
            _ if !is_from_member => Kind::Information,
            _ if self.detail.0 == marks::REVOKED => Kind::RevokedUsed,
            "login_unfinished" => Kind::LoginFailed(self.account()),
            "finish_login" if reason == "WRONG_PASSWORD" => Kind::LoginFailed(self.account()),
            "get_keyring" if is_allowed || reason == "USER_UNKNOWN" => {
                Kind::KeyringRequested(self.account())
            }
            // These `detail` values mean that the change was made, even if the call failed afterwards.
            "expect_finding" if self.detail.0.starts_with(marks::UNTIL) => Kind::ProtectionLowered,
            "unwatch_file" if self.detail.0 == marks::ENDED => Kind::DecoyRemoved,
            "other_log" => self.server_fault(Rule::OtherLog),
            "audit_gap" => self.server_fault(Rule::AuditGap),
            _ if is_allowed => self.allowed_kind(),
            _ => Kind::Information,
        }
    }

    fn allowed_kind(&self) -> Kind {
        let is_directory = self.what.0 == "directory";
        match (&*self.action.0, &*self.detail.0) {
            ("open_session", _) => Kind::Login,
            ("update_user" | "renew_user", _) => Kind::CredentialsChanged,
            ("read", _) if !is_directory => Kind::Read,
            ("list", _) => match self.first {
                Some(first) => Kind::Listed { files: self.files, first },
                None => Kind::Information,
            },
            ("remove", _) if is_directory => Kind::TreesRemoved { aged: self.aged },
            ("commit" | "remove", _) => Kind::Changed { is_aged: self.aged > 0 },
            ("rename" | "move", _) if self.aged > 0 => Kind::Changed { is_aged: true },
            ("share" | "revoke", _) if self.granted.is_some() || self.revoked.is_some() => {
                Kind::AccessChanged
            }
            ("create_group", _) => Kind::AccessChanged,
            ("give_order", marks::RETENTION_SHORTENED)
            | ("change_descriptor", marks::REGISTRATION_OPENED) => Kind::ProtectionLowered,
            ("watch_file", _) => Kind::DecoyAdded,
            ("report_finding", rule) => match Rule::named(rule) {
                Some(rule) if rule.is_reported_by_clients() => {
                    Kind::Reported { rule, files: self.files, revision: self.revision }
                }
                _ => Kind::Information,
            },
            _ => Kind::Information,
        }
    }

    /// The account targeted by a login. Logs of earlier releases contain only its name.
    fn account(&self) -> Subject {
        let hashed = || Subject::Name(mix_bytes(0, self.object.0.as_bytes()).to_le_bytes());
        match (self.account, self.object.0.parse()) {
            (Some(user), _) => Subject::User(user),
            (None, Ok(name @ Subject::Name(_))) => name,
            (None, _) => hashed(),
        }
    }

    fn server_fault(&self, rule: Rule) -> Kind {
        match self.object.0.parse() {
            Ok(Subject::Server(server)) => Kind::ServerFault(rule, server),
            _ => Kind::Information,
        }
    }
}
