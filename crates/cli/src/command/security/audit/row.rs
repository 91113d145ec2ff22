//! One row of the audit log, as text and as JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;

use coffer_client::AuditEvent;
use coffer_detect::marks;
use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;
use coffer_model::text::one_line;
use coffer_proto::v1::AuditGrant;
use serde_json::{Value, json};

use crate::ui::output::log_time_text;

/// An audit event or a signed change, with names and paths.
#[derive(Default)]
pub(crate) struct Row {
    pub(super) time_ms: u64,
    pub(super) who: Option<String>,
    pub(super) action: String,
    pub(super) operation: Option<String>,
    /// The decision and its reason, unless the request was allowed.
    pub(super) refused: Option<(String, String)>,
    pub(super) about: Vec<String>,
    /// The principals with access after the change.
    pub(super) people: Vec<String>,
    pub(super) granted: Vec<AuditGrant>,
    pub(super) revoked: Vec<String>,
    pub(super) from: Option<String>,
    pub(super) program: Option<String>,
    pub(super) is_signed: bool,
    pub(super) count: u64,
    pub(super) fields: Option<Value>,
}

impl Row {
    pub(crate) fn of(event: AuditEvent, paths: &BTreeMap<InodeId, RemotePath>) -> Self {
        let about = event.inodes().map(|id| {
            // An item that was deleted with its directory has no path of its own.
            let within = || event.directory().and_then(|directory| paths.get(&directory));
            let path = paths.get(&id).map(RemotePath::exact);
            path.or_else(|| within().map(|directory| format!("{id} in {directory}")))
                .unwrap_or_else(|| id.to_string())
        });
        let mut about: Vec<String> = about.collect();
        let text = |field| event.text(field).map(str::to_owned);
        if about.is_empty() {
            about.extend(text("object").or_else(|| text("detail")));
        }
        let is_unexpect = (event.text("action"), event.text("detail"))
            == (Some("expect_finding"), Some(marks::ENDED));
        let default_reason = match event.text("action") {
            Some("login_unfinished") => "wrong password or abandoned login",
            _ => "no reason given",
        };
        let reason =
            || event.text("reason").or(event.text("code")).unwrap_or(default_reason).to_owned();
        Self {
            time_ms: event.time_ms(),
            who: event.user().or_else(|| event.text("principal").map(principal_label)),
            action: text("action").unwrap_or_default(),
            operation: text("operation")
                .or_else(|| is_unexpect.then(|| "unexpect_finding".to_owned())),
            refused: text("decision")
                .filter(|it| it != "allowed")
                .map(|decision| (decision, reason())),
            about,
            people: event.named("people"),
            granted: event.granted(),
            revoked: event.named("revoked"),
            from: text("from"),
            program: text("user_agent"),
            is_signed: false,
            count: event.fields["count"].as_u64().unwrap_or(1),
            fields: Some(event.fields),
        }
    }

    pub(crate) fn json(&self) -> Value {
        let grant = |it: &AuditGrant| json!({ "name": it.name, "role": it.role, "until_ms": Some(it.until_ms).filter(|ms| *ms > 0) });
        json!({
            "time_ms": self.time_ms,
            "user": self.who,
            "action": self.action,
            "operation": self.operation,
            "decision": self.refused.as_ref().map_or("allowed", |(decision, _)| decision),
            "refused": self.refused.as_ref().map(|(_, reason)| reason),
            "about": self.about,
            "people": self.people,
            "granted": self.granted.iter().map(grant).collect::<Vec<_>>(),
            "revoked": self.revoked,
            "from": self.from,
            "program": self.program,
            "signed": self.is_signed,
            "count": self.count,
            "event": self.fields,
        })
    }

    pub(crate) fn line(&self) -> String {
        let (who, action) =
            (self.who.as_deref().unwrap_or("-"), self.operation.as_ref().unwrap_or(&self.action));
        let mut text = format!("{}  {who:<14} {action:<14}", log_time_text(self.time_ms));
        if let Some((decision, reason)) = &self.refused {
            text.push_str(&format!(" {decision} ({reason})"));
        }
        match self.about.as_slice() {
            [] => {}
            [one] => text.push_str(&format!(" {}", path_column(one))),
            [first, rest @ ..] => {
                text.push_str(&format!(" {} and {} more", path_column(first), rest.len()))
            }
        }
        for AuditGrant { name, role, until_ms } in &self.granted {
            text.push_str(&format!(", {name} as {role}"));
            if *until_ms > 0 {
                text.push_str(&format!(" until {}", log_time_text(*until_ms)));
            }
        }
        if !self.revoked.is_empty() {
            text.push_str(&format!(", revoked {}", self.revoked.join(", ")));
        }
        // Events from older releases record only the resulting access list, not the grants and revocations.
        if self.granted.is_empty() && self.revoked.is_empty() && !self.people.is_empty() {
            text.push_str(&format!(", now for {}", self.people.join(", ")));
        }
        if self.count > 1 {
            text.push_str(&format!(", {} times", self.count));
        }
        if let Some(from) = &self.from {
            text.push_str(&format!("  from {from}"));
        }
        if let Some(program) = &self.program {
            text.push_str(&format!("  {program}"));
        }
        text
    }
}

/// An administrator is identified by a public key, which is twice as long as a user ID.
pub(super) const fn is_administrator(principal: &str) -> bool {
    principal.len() == 64
}

fn principal_label(principal: &str) -> String {
    let prefix = &principal[..principal.floor_char_boundary(8)];
    if is_administrator(principal) { format!("admin {prefix}") } else { principal.to_owned() }
}

/// Quotes a path that could be mistaken for several columns.
fn path_column(path: &str) -> Cow<'_, str> {
    if path.contains("  ") { format!("{path:?}").into() } else { one_line(path) }
}
