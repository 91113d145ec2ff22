//! The access invariant: after a copy, move or restore, a user can read only content that they could read before, or
//! that the operation's dry run said they would gain. The check queries the real client, so it also covers steps that
//! the model cannot predict. Content is identified by its length.

use std::collections::BTreeSet;

use coffer_model::name::RemotePath;
use coffer_model::object::{Kind, Role};

use super::execute::{Cluster, remote};
use super::history::History;
use super::model::{GROUPS, Id, State, USERS};
use super::operations::{Operation, Step};
use super::runner::Failure;
use crate::Session;

/// Checks a step that has just run. `history` ends before it.
pub(super) async fn check(
    cluster: &Cluster,
    history: &History,
    step: &Step,
) -> Result<(), Failure> {
    let (home, is_restore) = match &step.operation {
        Operation::Move(_, to) | Operation::Copy(_, to, _) => (to[0], false),
        Operation::Undelete(to)
        | Operation::Untrash(_, _, to)
        | Operation::Restore(to, _)
        | Operation::Rollback(to, _) => (to[0], true),
        _ => return Ok(()),
    };
    let now = history.now();
    let all_lengths = lengths(now, |_| true);
    for user in USERS.into_iter().filter(|user| *user != step.user) {
        let mut allowed_lengths = BTreeSet::from([0]);
        for state in &history.states {
            allowed_lengths.extend(lengths(state, |id| state.can(user, Role::Reader, id)));
        }
        if all_lengths.is_subset(&allowed_lengths) {
            continue;
        }
        let is_named = |name: &str| {
            name == "everybody"
                || name == user
                || GROUPS.iter().any(|it| *it == name && now.membership(user, it).is_some())
        };
        let mut gains_access = false;
        for effect in &cluster.announced {
            if effect.gained.iter().any(|name| is_named(name.as_str())) {
                let files = readable(&cluster.sessions[step.user], &effect.path, false).await;
                allowed_lengths.extend(files.into_iter().map(|(_, length)| length));
                gains_access = true;
            }
        }
        // A group's admins see the whole history of the items that they gain access to (S61).
        let with_past =
            is_restore && !(gains_access && now.membership(user, home) == Some(Role::Admin));
        let session = &cluster.sessions[user];
        session.metadata.invalidate_shares();
        for (path, length) in readable(session, &remote(&[home]), with_past).await {
            if !allowed_lengths.contains(&length) {
                let detail = format!("{user} reads {length} bytes at {path} after `{}`", step.line);
                return Err(Failure::new(step.verb(), "exposes content unannounced", detail));
            }
        }
    }
    Ok(())
}

/// The lengths of all versions of the files that `includes` selects, including removed ones.
fn lengths(state: &State, includes: impl Fn(Id) -> bool) -> BTreeSet<u64> {
    let files = state.ids().filter(|id| !state.is_folder(*id) && includes(*id));
    files.flat_map(|id| &state.items[id].versions).map(|it| it.content.len() as u64).collect()
}

/// Returns the files that a session can decrypt at and below a path, with their lengths. `with_past` includes earlier
/// versions and the trash.
async fn readable(session: &Session, root: &RemotePath, with_past: bool) -> Vec<(RemotePath, u64)> {
    let mut files = Vec::new();
    let Ok((first, mut walk)) = session.walk_tree(root, usize::MAX).await else { return files };
    let mut next = Some(first);
    let mut searched: Option<RemotePath> = None;
    while let Some(visit) = next {
        let (path, stat) = (visit.path, visit.stat);
        if stat.kind == Kind::File && with_past && stat.version > 1 {
            let versions = session.versions(&path).await.unwrap_or_default();
            files.extend(versions.iter().map(|version| (path.clone(), version.length)));
        }
        if stat.kind == Kind::File {
            files.push((path, stat.length));
        } else if with_past
            && stat.inode.is_some()
            && !searched.as_ref().is_some_and(|above| above.contains(&path))
        {
            let rows = session.trash(&path, true).await.unwrap_or_default();
            files.extend(rows.into_iter().map(|row| (row.path, row.stat.length)));
            searched = Some(path);
        }
        next = walk.next().await.unwrap();
    }
    files
}
