//! Maps ops and queries to audited actions, each with its objects and outcome.

use std::collections::BTreeMap;

use coffer_detect::marks;
use coffer_metadata_core::{TableError, Tables, query};
use coffer_model::access::Member;
use coffer_model::bundle::{Outcomes, Payloads};
use coffer_model::encoding::decode;
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{EntryKey, EntryLeaf, LeafHash, Object, Role};
use coffer_model::op::{Change, Op, Rejection};
use coffer_model::time::LogTime;
use coffer_service::grpc::status::Reason;
use coffer_service::observe::audit::{AuditedAction, Decision, Grant, Objects};

use crate::audit::kind_name;
use crate::rpc::directory::queries::ParsedQuery;
use crate::rpc::login::LOGIN_UNFINISHED;

/// The audit action for returning content or a read ticket.
const READ: &str = "read";
/// The audit action for all other queries.
const LIST: &str = "list";
/// The audit action for a chunk with no intact replica left.
pub(crate) const LOSE_CHUNK: &str = "lose_chunk";
/// The audit action for an administrator's signature on an accepted recovery.
pub(crate) const ACCEPT_RECOVERY: &str = "accept_recovery";
/// Maximum principals recorded per access list.
const PEOPLE_MAX: usize = 100;

/// Administrative actions, named after their RPC methods.
const ADMINISTRATION: [&str; 6] =
    ["change_descriptor", "change_layout", "give_order", "join", "list_events", "list_users"];

/// The actions whose counters are registered at startup.
pub(crate) fn actions() -> impl Iterator<Item = &'static str> {
    Op::VERBS.into_iter().chain(ADMINISTRATION).chain([READ, LIST, LOGIN_UNFINISHED, LOSE_CHUNK])
}

/// One audited action per op, before the outcomes are known.
pub(crate) fn of_ops(ops: &[Op], payloads: &Payloads) -> Vec<AuditedAction> {
    ops.iter().map(|op| act(op, payloads)).collect()
}

/// An op that replaces an access list.
pub(crate) struct ListChange {
    /// The index of the op in the submission.
    pub(crate) op: usize,
    previous: Option<LeafHash>,
    owner: PrincipalId,
    members: Vec<Member>,
}

pub(crate) fn list_changes(ops: &[Op], payloads: &Payloads) -> Vec<ListChange> {
    let change = |(at, op): (usize, &Op)| {
        let (Op::Share { vault, .. } | Op::Revoke { vault }) = op else { return None };
        let members = access_list(&vault.leaf.members, payloads);
        Some(ListChange { op: at, previous: vault.expected, owner: vault.leaf.owner, members })
    };
    ops.iter().enumerate().filter_map(change).collect()
}

/// Adds the principals that gain or lose access to each audited action.
pub(crate) fn add_list_changes(
    tables: &impl Tables,
    changes: Vec<ListChange>,
    acts: &mut [AuditedAction],
) -> Result<(), TableError> {
    for ListChange { op, previous, owner, members } in changes {
        let previous =
            previous.map_or(Ok(Vec::new()), |record| query::listed_in(tables, &record))?;
        let active = |list: &[Member]| -> BTreeMap<_, _> {
            let active = list.iter().filter(|member| !member.is_revoked());
            active.map(|member| (member.principal, (member.role, member.until))).collect()
        };
        let (before, after) = (active(&previous), active(&members));
        // The owner is on every initial list, but already had access.
        let granted = after.iter().filter(|(principal, grant)| {
            before.get(*principal) != Some(*grant) && (**principal != owner || !previous.is_empty())
        });
        let grant = |(principal, (role, until)): (&PrincipalId, &(Role, Option<LogTime>))| Grant {
            principal: principal.to_string(),
            role: role_name(*role),
            until_ms: until.map(LogTime::unix_ms),
        };
        let revoked = before.keys().filter(|principal| !after.contains_key(*principal));
        let Some(AuditedAction { objects, .. }) = acts.get_mut(op) else { continue };
        objects.granted = granted.take(PEOPLE_MAX).map(grant).collect();
        objects.revoked = revoked.take(PEOPLE_MAX).map(|principal| *principal.as_bytes()).collect();
        objects.operation = (!objects.revoked.is_empty()).then_some("unshare");
    }
    Ok(())
}

const fn role_name(role: Role) -> &'static str {
    match role {
        Role::Reader => "reader",
        Role::Writer => "writer",
        Role::Admin => "admin",
    }
}

/// Decodes an op's access list from the payloads.
fn access_list(list: &Hash, payloads: &Payloads) -> Vec<Member> {
    let list = payloads.blobs.iter().find(|blob| payload_hash(blob) == *list);
    list.and_then(|list| decode("members", list).ok()).unwrap_or_default()
}

/// Adds each op's outcome and merges similar actions.
pub(crate) fn with_outcomes(
    mut acts: Vec<AuditedAction>,
    outcomes: &Outcomes,
) -> Vec<AuditedAction> {
    for (act, outcome) in acts.iter_mut().zip(outcomes) {
        if let Err(rejection) = outcome {
            let (decision, reason) = decision_and_reason(rejection);
            (act.decision, act.reason) = (decision, Some(reason));
        }
    }
    grouped(acts)
}

fn act(op: &Op, payloads: &Payloads) -> AuditedAction {
    let entry_objects = |entry: &Change<EntryKey, EntryLeaf>| Objects {
        within: Some(*entry.key.directory.as_bytes()),
        ids: vec![*entry.leaf.inode.as_bytes()],
        what: Some(kind_name(entry.leaf.kind)),
        ..Objects::default()
    };
    let object_by_id = |id: &[u8; 16]| Objects { ids: vec![*id], ..Objects::default() };
    let objects = match op {
        Op::Create { entry, .. }
        | Op::Remove { entry, .. }
        | Op::Undelete { entry }
        | Op::Renew { entry, .. } => entry_objects(entry),
        Op::Rename { to, .. } | Op::Move { to, .. } => entry_objects(to),
        Op::Commit { head, .. } => object_by_id(head.change.key.as_bytes()),
        Op::Stage { staged, .. } => object_by_id(staged.key.inode.as_bytes()),
        Op::SetAttrs { attrs } => object_by_id(attrs.key.as_bytes()),
        Op::Require { inode, .. } | Op::CountDownload { inode } => object_by_id(inode.as_bytes()),
        Op::Share { vault, .. } | Op::Revoke { vault } => {
            let members = access_list(&vault.leaf.members, payloads)
                .into_iter()
                .filter(|it| !it.is_revoked());
            let people = members.take(PEOPLE_MAX).map(|it| *it.principal.as_bytes()).collect();
            Objects { people, ..object_by_id(vault.key.as_bytes()) }
        }
        Op::SetRetention { directory, .. } => object_by_id(directory.as_bytes()),
        Op::RequestPurge { target, .. } | Op::CancelPurge { target } => {
            object_by_id(target.directory.as_bytes())
        }
        Op::Rekey { vault } => object_by_id(vault.key.as_bytes()),
        Op::Register { vault, .. } | Op::RenewUser { vault, .. } => {
            object_by_id(vault.key.as_bytes())
        }
        Op::CreateGroup { vault, .. } => object_by_id(vault.key.as_bytes()),
        Op::UpdateUser { user } => {
            let has_login =
                payloads.blobs.iter().any(|blob| payload_hash(blob) == user.leaf.login_record);
            Objects { operation: (!has_login).then_some(marks::SAVE_PINS), ..Objects::default() }
        }
        Op::OpenSession { .. }
        | Op::CloseSession { .. }
        | Op::SealSession { .. }
        | Op::EndSessions => Objects::default(),
    };
    AuditedAction { action: op.verb(), decision: Decision::Allowed, reason: None, objects }
}

/// Maps an op's rejection to an audit decision and the reason code of the equivalent RPC error.
const fn decision_and_reason(rejection: &Rejection) -> (Decision, &'static str) {
    let reason = match rejection {
        Rejection::Denied | Rejection::Restricted => {
            return (Decision::Denied, Reason::Denied.as_str());
        }
        Rejection::Conflict { .. }
        | Rejection::InodeExists
        | Rejection::AccessChanged
        | Rejection::KeysStale => Reason::VersionConflict,
        Rejection::NotFound => Reason::NotFound,
        Rejection::NotADirectory => Reason::NotADirectory,
        Rejection::IsADirectory => Reason::IsADirectory,
        Rejection::NotEmpty => Reason::DirectoryNotEmpty,
        Rejection::IntoItself => Reason::IntoItself,
        Rejection::CrossHome => Reason::OtherHome,
        Rejection::TooDeep => Reason::TooDeep,
        Rejection::NameTaken => Reason::NameTaken,
        Rejection::InviteRequired => Reason::InviteRequired,
        Rejection::QuotaExceeded => Reason::QuotaExceeded,
        Rejection::ReceiptsExpired
        | Rejection::Manifest
        | Rejection::Payload
        | Rejection::Invalid(_) => Reason::Refused,
    };
    (Decision::Failed, reason.as_str())
}

/// The audited action for a query: a read or a listing, and its object.
pub(crate) fn of_query(query: &ParsedQuery) -> AuditedAction {
    let (action, id) = match query {
        ParsedQuery::Walk { directory, want, .. } if want.to_slot > 0 => (READ, Some(directory)),
        ParsedQuery::Content { inode, .. } => (READ, Some(inode)),
        ParsedQuery::Walk { directory, .. } | ParsedQuery::Trash { directory, .. } => {
            (LIST, Some(directory))
        }
        ParsedQuery::Holdings { name, .. } => (LIST, Some(&name.directory)),
        ParsedQuery::HistorySize { target, .. } => (LIST, Some(&target.directory)),
        ParsedQuery::Whereabouts(inode)
        | ParsedQuery::Retention { home: inode, .. }
        | ParsedQuery::Vaults { inode, .. }
        | ParsedQuery::Path(inode)
        | ParsedQuery::VaultsBelow(inode)
        | ParsedQuery::EarlierKeys { inode, .. }
        | ParsedQuery::Object(Object::Attrs(inode) | Object::Head(inode) | Object::Vault(inode)) => {
            (LIST, Some(inode))
        }
        ParsedQuery::Object(Object::Entry(key)) => (LIST, Some(&key.directory)),
        ParsedQuery::Object(_)
        | ParsedQuery::Moment(_)
        | ParsedQuery::Endings { .. }
        | ParsedQuery::Request(_)
        | ParsedQuery::Shared { .. }
        | ParsedQuery::Record { .. }
        | ParsedQuery::Principal { .. } => (LIST, None),
    };
    let mut act = act_on(action, id);
    act.objects.operation = matches!(query, ParsedQuery::Path(_)).then_some(marks::FIND_PATH);
    act
}

/// An allowed action on at most one object.
pub(crate) fn act_on(action: &'static str, id: Option<&InodeId>) -> AuditedAction {
    let ids = id.map(|id| *id.as_bytes()).into_iter().collect();
    let objects = Objects { ids, ..Objects::default() };
    AuditedAction { action, decision: Decision::Allowed, reason: None, objects }
}

/// A read of the content of files in a directory.
pub(crate) fn read_in(directory: &InodeId, files: Vec<[u8; 16]>) -> AuditedAction {
    let objects = Objects { within: Some(*directory.as_bytes()), ids: files, ..Objects::default() };
    AuditedAction { action: READ, decision: Decision::Allowed, reason: None, objects }
}

/// A directory listing, with the files whose versions it included.
pub(crate) fn list(directory: &InodeId, files: &[[u8; 16]]) -> AuditedAction {
    let mut act = act_on(LIST, Some(directory));
    act.objects.files = u32::try_from(files.len()).unwrap_or(u32::MAX);
    act.objects.first = files.first().copied();
    act
}

/// Merges actions that differ only in their object IDs, preserving order.
pub(crate) fn grouped(acts: Vec<AuditedAction>) -> Vec<AuditedAction> {
    let mut groups: Vec<AuditedAction> = Vec::with_capacity(1);
    for act in acts {
        let is_same = |other: &&mut AuditedAction| {
            let of = |act: &AuditedAction| {
                let Objects { within, what, operation, .. } = &act.objects;
                (act.action, act.decision, act.reason, *within, *what, *operation)
            };
            let (one, another) = (&other.objects, &act.objects);
            of(other) == of(&act)
                && (&one.people, &one.granted, &one.revoked)
                    == (&another.people, &another.granted, &another.revoked)
        };
        match groups.iter_mut().find(is_same) {
            Some(group) => {
                // Consecutive queries often concern the same object.
                let last = group.objects.ids.last().copied();
                let more = act.objects.ids.into_iter().filter(|id| Some(*id) != last);
                group.objects.ids.extend(more);
            }
            None => groups.push(act),
        }
    }
    groups
}

#[cfg(test)]
mod tests {

    use std::collections::BTreeSet;

    use super::*;

    /// Actions that are not named after an RPC method or an op.
    const OTHER_ACTIONS: [&str; 12] = [
        ACCEPT_RECOVERY,
        READ,
        LIST,
        LOGIN_UNFINISHED,
        LOSE_CHUNK,
        "lost",
        "other",
        "seal",
        "finding",
        "audit_gap",
        "other_log",
        "wrong_chunk",
    ];

    /// `docs/formats/audit.md` must list exactly the actions that exist.
    #[test]
    fn every_action_is_documented() {
        let page = include_str!("../../../docs/formats/audit.md");
        let table = page.split("## Actions").nth(1).unwrap().split("\n## ").next().unwrap();
        let rows = table.lines().filter(|line| line.starts_with("| "));
        let documented: BTreeSet<&str> =
            rows.flat_map(|row| row.split('`').skip(1).step_by(2)).collect();
        let metrics = coffer_service::observe::metrics::snake_case;
        let methods: BTreeSet<String> = coffer_proto::methods()
            .iter()
            .map(|(path, _)| metrics(path.rsplit('/').next().unwrap()))
            .collect();
        let known = methods.iter().map(String::as_str).chain(Op::VERBS).chain(OTHER_ACTIONS);
        let known: BTreeSet<&str> = known.collect();
        let missing: Vec<_> = known.difference(&documented).collect();
        assert!(missing.is_empty(), "not in the tables of docs/formats/audit.md: {missing:?}");
        let unknown: Vec<_> = documented.difference(&known).collect();
        assert!(unknown.is_empty(), "nothing writes these any more: {unknown:?}");
    }
}
