//! Access control, redaction and query filters for audit events.

use coffer_model::audit::EventQuery;
use serde_json::Value;

/// Fields that a user sees of other users' events in their home. The address and user agent stay private.
const UNREDACTED_FIELDS: [&str; 18] = [
    "time_ms",
    "late_ms",
    "role",
    "action",
    "decision",
    "reason",
    "principal",
    "home",
    "in",
    "ids",
    "what",
    "people",
    "granted",
    "revoked",
    "operation",
    "count",
    "instance",
    "seq",
];

/// Actions that would reveal decoy files to an attacker with a stolen session.
const DECOY_ACTIONS: [&str; 2] = ["watch_file", "unwatch_file"];

/// The caller of an audit query.
pub(crate) enum Viewer {
    /// Sees everything.
    Administrator,
    /// Sees their own events, events about their user name, and redacted events of others in their home.
    User {
        principal: String,
        /// The user name as it appears in `object`: plain and hashed.
        objects: [String; 2],
        /// The roots of their home, and of the homes of the groups that they administer.
        homes: Vec<String>,
    },
}

/// The user filter of a query.
pub(crate) struct Person {
    pub(crate) principal: String,
    pub(crate) objects: [String; 2],
}

/// A query and its caller, which together decide which lines are shown.
pub(crate) struct Visibility {
    pub(crate) viewer: Viewer,
    pub(crate) query: EventQuery,
    pub(crate) person: Option<Person>,
}

impl Visibility {
    /// Returns the line, redacted if necessary, or `None` if it does not match or the viewer may not see it.
    pub(crate) fn show(&self, line: &str) -> Option<String> {
        // A substring search is much faster than parsing.
        let may_match =
            self.required_substrings().iter().all(|any| any.iter().any(|it| line.contains(it)));
        if !may_match {
            return None;
        }
        let value: Value = serde_json::from_str(line).ok()?;
        if !self.matches_query(&value) {
            return None;
        }
        match &self.viewer {
            Viewer::Administrator => Some(line.to_owned()),
            Viewer::User { .. } if DECOY_ACTIONS.iter().any(|it| value["action"] == *it) => None,
            Viewer::User { principal, objects, homes } => {
                if is_about_user(&value, principal, objects) {
                    return Some(line.to_owned());
                }
                if !is_one_of(&value["home"], homes) {
                    return None;
                }
                let Value::Object(mut fields) = value else { return None };
                fields.retain(|key, _| UNREDACTED_FIELDS.contains(&key.as_str()));
                Some(Value::Object(fields).to_string())
            }
        }
    }

    /// Prefilter: a matching line contains at least one string from each list.
    fn required_substrings(&self) -> Vec<Vec<String>> {
        let mut all = Vec::new();
        if let Viewer::User { principal, objects, homes } = &self.viewer {
            all.push([std::slice::from_ref(principal), homes, objects].concat());
        }
        if let Some(Person { principal, objects }) = &self.person {
            all.push([&[principal.clone()][..], objects].concat());
        }
        if !self.query.inodes.is_empty() {
            all.push(self.query.inodes.iter().map(ToString::to_string).collect());
        }
        if !self.query.trace_id.is_empty() {
            all.push(vec![self.query.trace_id.clone()]);
        }
        all
    }

    fn matches_query(&self, value: &Value) -> bool {
        let EventQuery { inodes, trace_id, actions, refused, .. } = &self.query;
        let matches_user =
            |person: &Person| is_about_user(value, &person.principal, &person.objects);
        let is_about = |value: &Value| {
            let id = value.as_str();
            id.is_some_and(|id| inodes.iter().any(|inode| inode.to_string() == id))
        };
        let ids = value["ids"].as_array().map(Vec::as_slice).unwrap_or_default();
        self.person.as_ref().is_none_or(matches_user)
            && (inodes.is_empty() || ids.iter().any(is_about) || is_about(&value["in"]))
            && (trace_id.is_empty() || value["trace_id"] == **trace_id)
            && (actions.is_empty()
                || is_one_of(&value["action"], actions)
                || is_one_of(&value["operation"], actions))
            && (!refused || value["decision"] != "allowed")
    }
}

fn is_about_user(value: &Value, principal: &str, objects: &[String]) -> bool {
    value["principal"] == principal
        || value["account"] == principal
        || is_one_of(&value["object"], objects)
}

fn is_one_of(value: &Value, texts: &[String]) -> bool {
    texts.iter().any(|text| *value == **text)
}
