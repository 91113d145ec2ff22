//! Compares what one user sees with the model: listings, content, versions, trash, past states and access reports.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;

use coffer_model::id::PrincipalId;
use coffer_model::object::{Kind, Role};

use super::execute::{Cluster, principal, remote};
use super::history::History;
use super::model::{GROUPS, Id, List, Name, Path, Place, State, USERS, join, show};
use super::predict::Expect;
use super::runner::{Failure, judge};
use crate::types::filter::TRASH;
use crate::{ClientError, Moment, Session};

pub(super) struct Checks<'a> {
    cluster: &'a Cluster,
    history: &'a History,
    now: &'a State,
    user: Name,
    session: &'a Session,
}

impl<'a> Checks<'a> {
    pub(super) fn new(cluster: &'a Cluster, history: &'a History, user: Name) -> Self {
        Self { cluster, history, now: history.now(), user, session: &cluster.sessions[user] }
    }

    /// Checks that the cluster confirms the user's recent answers, and that `verify` reports no violation.
    pub(super) async fn verified(&self) -> Result<(), Failure> {
        succeeds("cross-check", &[], self.session.cross_check().await)?;
        // FIXME: `verify` fails as a whole for a user who knows two shares by one path.
        let roots = self.now.roots(self.user);
        let clashes = roots.iter().any(|(path, _)| self.now.start(self.user, path).is_none());
        let result = self.session.verify(&remote(&[])).await;
        let Some(report) = judge("verify", "/", expect_from_bounds(!clashes, true), result)? else {
            return Ok(());
        };
        let is_clean =
            report.is_confirmed_by_all && !report.changes.iter().any(|it| it.1.is_violation());
        is_clean
            .then_some(())
            .ok_or_else(|| Failure::new("verify", "raises an alarm", format!("{report:?}")))
    }

    pub(super) async fn present(&self) -> Result<(), Failure> {
        let (now, user) = (self.now, self.user);
        let live: BTreeSet<Path> = now.paths(user).into_iter().map(|(path, _)| path).collect();
        for path in live.union(&self.history.paths) {
            match now.resolve(user, path) {
                Place::Root(id) | Place::Entry(id) => {
                    let is_open = now.can(user, Role::Reader, id);
                    self.read(self.session, now, path, id, expect_from_bounds(is_open, is_open))
                        .await?;
                    if (is_open || now.owns(user, id))
                        && (now.list(id).is_some() || !now.is_folder(id))
                    {
                        self.access(path, id).await?;
                    }
                }
                Place::ShareAncestor(names) => {
                    let entries =
                        succeeds("list", path, self.session.list(&remote(path), false).await)?;
                    check_same(
                        "list above shares",
                        path,
                        entries.iter().map(|entry| entry.name.as_str()),
                        names,
                    )?;
                }
                _ if live.contains(path) && self.is_boundary(path) => {
                    judge(
                        "stat",
                        show(path),
                        Expect::Rejection,
                        self.session.stat(&remote(path)).await,
                    )?;
                }
                _ => {}
            }
            self.versions(path).await?;
        }
        for (path, id) in now.roots(user) {
            if now.is_folder(id) && now.resolve(user, path).item() == Some(id) {
                self.trash(path, id).await?;
            }
        }
        self.incoming_shares().await?;
        self.outgoing_shares().await?;
        self.groups().await
    }

    /// Reads the user's home and outermost shares as they were `then`.
    pub(super) async fn past(&self, then: &State) -> Result<(), Failure> {
        let moment = Moment::Revision(self.cluster.revisions[then.time]);
        let session = succeeds("--at", &[], self.session.as_of(moment).await)?;
        let roots = self.now.roots(self.user);
        for &(base, root) in roots.iter().filter(|(_, root)| then.is_live(*root)) {
            if roots.iter().any(|(outer, id)| *id != root && base.starts_with(outer)) {
                continue;
            }
            let mut pending = vec![(base.to_vec(), root)];
            while let Some((path, id)) = pending.pop() {
                let must = self.history.must_find(self.user, root, id, then);
                // A grant also reveals the state just before it.
                let next = self.now.time.min(self.time_of(session.metadata.at() + 1));
                let may =
                    [then.time, next].iter().any(|time| self.history.may_see(self.user, id, *time));
                // An individually shared file exposes only its versions.
                let version = then.items[id].versions.len().checked_sub(1).filter(|_| id == root);
                let may = may
                    || version
                        .is_some_and(|index| self.history.may_see_version(self.user, id, index));
                if self.read(&session, then, &path, id, expect_from_bounds(must, may)).await? {
                    pending
                        .extend(then.children(id).map(|id| (join(&path, then.items[id].name), id)));
                }
            }
        }
        Ok(())
    }

    pub(super) fn pulled(&self, path: &[Name]) -> Result<(), Failure> {
        let now = self.now;
        let root = now.resolve(self.user, path).item().unwrap();
        for id in now.subtree(root) {
            let names = now.path_from((&[], root), id);
            let local = self.cluster.pulled().join(names.join("/"));
            if let Some(content) = now.content(id) {
                check_same(
                    "pull",
                    &names,
                    fs::read(local).map(|bytes| digest(&bytes)),
                    [digest(content)],
                )?;
            } else {
                let found = fs::read_dir(local).unwrap().map(|entry| entry.unwrap().file_name());
                let expected = now.children(id).map(|id| now.items[id].name.into());
                check_same("pull", &names, found.filter(|name| name != TRASH), expected)?;
            }
        }
        Ok(())
    }

    /// Whether a path hidden from the user is worth probing: it is a share, or is directly below a home or a visible
    /// folder.
    fn is_boundary(&self, path: &[Name]) -> bool {
        let now = self.now;
        let item = now.home(path[0]).and_then(|home| now.descend(home, &path[1..]));
        path.len() > 1
            && (path.len() == 2
                || item.is_none_or(|id| now.list(id).is_some())
                || now.resolve(self.user, &path[..path.len() - 1]) != Place::Blocked)
    }

    /// Reads a file or lists a folder, and compares it with the model. Returns whether the call succeeded.
    async fn read(
        &self,
        session: &Session,
        state: &State,
        path: &[Name],
        id: Id,
        expect: Expect,
    ) -> Result<bool, Failure> {
        let call = if state.time == self.now.time { "read" } else { "read --at" };
        if let Some(content) = state.content(id) {
            let result = session.read_range(&remote(path), None, 0, u64::MAX).await;
            let Some(bytes) = judge(call, show(path), expect, result)? else { return Ok(false) };
            check_same(call, path, [digest(&bytes)], [digest(content)])?;
        } else {
            let result = session.list(&remote(path), false).await;
            let Some(entries) = judge(call, show(path), expect, result)? else { return Ok(false) };
            let found =
                entries.iter().map(|it| (it.name.as_str(), it.stat.kind == Kind::Directory));
            check_same(
                call,
                path,
                found,
                state.children(id).map(|id| (state.items[id].name, state.is_folder(id))),
            )?;
        }
        Ok(true)
    }

    fn name_of(&self, id: PrincipalId) -> Name {
        USERS.into_iter().find(|user| self.cluster.sessions[user].principal() == id).unwrap()
    }

    /// The model's time of the step that led to a revision.
    fn time_of(&self, revision: u64) -> usize {
        self.cluster.revisions.partition_point(|after| *after < revision)
    }

    /// Checks the versions of a path, compared as (time, author, length).
    async fn versions(&self, path: &[Name]) -> Result<(), Failure> {
        let Self { history, now, user, .. } = *self;
        let Some((base, root)) = now.start(user, path) else { return Ok(()) };
        let names = &path[base.len()..];
        let row = |id: Id, index: usize| {
            let version = &now.items[id].versions[index];
            (version.time, history.states[version.time].actor, version.content.len() as u64)
        };
        let mut permitted = Vec::from_iter(history.versions_held(root, names));
        if permitted.is_empty() {
            return Ok(());
        }
        permitted.retain(|(id, index)| history.may_see_version(user, *id, *index));
        let mut required = Vec::new();
        for (id, then) in history.holders(root, names) {
            let versions = &then.items[id].versions;
            for index in (0..versions.len()).rev() {
                let last_current = versions.get(index + 1).map_or(then.time, |next| next.time - 1);
                if history.must_find(user, root, id, then)
                    && history.must_see(user, id, last_current)
                {
                    required.push(row(id, index));
                }
            }
        }
        // A restricted item hides the history of its path. After an expiry, `past` checks what must be kept.
        if now.is_expired
            || now.descend(root, names).is_some_and(|id| !now.can(user, Role::Reader, id))
        {
            required.clear();
        }
        let result = self.session.versions(&remote(path)).await;
        let mut listed =
            judge("versions", show(path), expect_from_bounds(!required.is_empty(), true), result)?
                .unwrap_or_default();
        listed.retain(|version| version.kind == Kind::File);
        let found: Vec<_> = listed
            .iter()
            .map(|it| (self.time_of(it.revision), self.name_of(it.author), it.length))
            .collect();
        let allowed: Vec<_> = permitted.iter().map(|(id, index)| row(*id, *index)).collect();
        check_bounded("versions", path, &required, &found, &allowed)?;
        for (version, found) in listed.iter().zip(found).filter(|(it, _)| it.version > 0) {
            let result =
                self.session.read_range(&remote(path), Some(version.version), 0, u64::MAX).await;
            let bytes = succeeds("read --version", path, result)?;
            let (id, index) = permitted[allowed.iter().position(|row| *row == found).unwrap()];
            check_same(
                "read --version",
                path,
                [digest(&bytes)],
                [digest(&now.items[id].versions[index].content)],
            )?;
        }
        Ok(())
    }

    /// Checks the trash of a folder, compared as (path, time, remover, is a folder).
    async fn trash(&self, path: &[Name], folder: Id) -> Result<(), Failure> {
        let Self { history, now, user, .. } = *self;
        let (mut required, mut permitted) = (Vec::new(), Vec::new());
        for id in now.ids().filter(|id| now.is_within(*id, folder)) {
            let Some((time, parent)) = now.items[id].removed.zip(now.items[id].parent) else {
                continue;
            };
            let row = (
                show(&now.path_from((path, folder), id)),
                time,
                history.states[time].actor,
                now.is_folder(id),
            );
            if !now.is_expired && history.must_list_in_trash(user, folder, id) {
                required.push(row.clone());
            }
            if now.reaches(user, folder, parent)
                && [id, parent].iter().any(|id| history.may_see(user, *id, time))
            {
                permitted.push(row);
            }
        }
        let rows = succeeds("trash", path, self.session.trash(&remote(path), true).await)?;
        let found = rows.iter().map(|row| {
            (
                row.path.to_string(),
                self.time_of(row.revision + 1),
                self.name_of(row.by),
                row.stat.kind == Kind::Directory,
            )
        });
        check_bounded("trash", path, &required, &found.collect::<Vec<_>>(), &permitted)
    }

    /// Checks an item's grants, compared as (principal, role, granting folder). Guests may not know that folder's path.
    async fn access(&self, path: &[Name], id: Id) -> Result<(), Failure> {
        let (now, owner) = (self.now, path[0]);
        let knows_real_path = now.start(self.user, path).is_some_and(|(base, _)| base.len() == 1);
        let known = |path: String| if knows_real_path { path } else { String::new() };
        let is_personal = USERS.contains(&owner);
        let mut expected = Vec::from_iter(is_personal.then_some((owner, Role::Admin, None)));
        for (at, list) in now.lists(id) {
            let through = (at != id).then(|| known(show(&now.path(at))));
            let listed = members(list).filter(|(who, _)| !is_personal || *who != owner);
            expected.extend(listed.map(|(who, role)| (who, role, through.clone())));
        }
        let grants = succeeds("access", path, self.session.access(&remote(path)).await)?;
        let found = grants.iter().map(|it| {
            (it.user.as_str(), it.role, it.through.as_ref().map(|at| known(at.to_string())))
        });
        check_same("access", path, found, expected)
    }

    /// Checks the output of `shared` and `ls /`.
    async fn incoming_shares(&self) -> Result<(), Failure> {
        let Self { now, user, .. } = *self;
        let roots = now.roots(user);
        let (mut expected, mut homes) = (Vec::new(), BTreeSet::from([user]));
        for &(stored, id) in roots.iter().filter(|(stored, _)| stored[0] != user) {
            let Some(role) = now.listed_role(user, id) else { continue };
            let outer = roots.iter().filter(|(_, outer)| now.reaches(user, *outer, id));
            let outermost = outer.min_by_key(|(_, outer)| now.ancestry(*outer).count()).unwrap();
            expected.push((show(&now.path_from(*outermost, id)), role));
            homes.insert(stored[0]);
        }
        let items = succeeds("shared", &[], self.session.shared().await)?;
        check_same("shared", &[], items.iter().map(|it| (it.path.to_string(), it.role)), expected)?;
        let entries = succeeds("list", &[], self.session.list(&remote(&[]), false).await)?;
        check_same("list", &[], entries.iter().map(|entry| entry.name.as_str()), homes)
    }

    /// Checks `shared --by-me` and `access --user`: exactly for the user's home, and as a lower bound for group homes.
    async fn outgoing_shares(&self) -> Result<(), Failure> {
        let Self { now, user, .. } = *self;
        let other_user = USERS
            .into_iter()
            .filter(|other_user| *other_user != user)
            .cycle()
            .nth(now.label)
            .unwrap();
        let (mut by_me, mut with_other) = (Vec::new(), Vec::new());
        for id in now
            .ids()
            .filter(|id| now.list(*id).is_some() && now.is_live(*id) && now.owns(user, *id))
        {
            let (path, list) = (now.path(id), now.list(id).unwrap());
            if now.items[id]
                .parent
                .is_some_and(|parent| now.reaches(user, now.home(path[0]).unwrap(), parent))
            {
                // FIXME: servers index lists by member, so one that names neither the group nor an admin of it is found only by `access --user`.
                let is_indexed = members(list).any(|(who, _)| who == path[0] || now.owns(who, id));
                let guests =
                    members(list).filter(|(who, _)| is_indexed && ![user, path[0]].contains(who));
                by_me.extend(guests.map(|(who, role)| (show(&path), who, role)));
                let grants = now
                    .grants(other_user, id)
                    .into_iter()
                    .filter(|it| is_indexed || it.principal == other_user);
                let listed = grants.filter(|it| {
                    it.list == id && (it.principal != path[0] || now.is_restricted(id))
                });
                with_other.extend(listed.map(|it| it.role).max().map(|role| (show(&path), role)));
            }
        }
        let home = show(&[user]);

        let report = succeeds("shared --by-me", &[], self.session.shared_by_me().await)?;
        let found = report.iter().flat_map(|(path, grants)| {
            grants.iter().map(|it| (path.to_string(), it.user.as_str(), it.role))
        });
        let found: BTreeSet<_> =
            found.filter(|row| row.0.starts_with(&home) || by_me.contains(row)).collect();
        check_same("shared --by-me", &[], found, by_me)?;

        let items = succeeds(
            "access --user",
            &[other_user],
            self.session.shared_with(&principal(other_user)).await,
        )?;
        let found = items.iter().map(|it| (it.path.to_string(), it.role));
        let found: BTreeSet<_> =
            found.filter(|row| row.0.starts_with(&home) || with_other.contains(row)).collect();
        check_same("access --user", &[other_user], found, with_other)
    }

    async fn groups(&self) -> Result<(), Failure> {
        for group in GROUPS {
            let Some(list) = self.now.home(group).and_then(|home| self.now.list(home)) else {
                continue;
            };
            let members =
                succeeds("members", &[group], self.session.group_members(&principal(group)).await)?;
            let expected = list.members.iter().map(|(who, role)| (*who, *role == Role::Admin));
            check_same(
                "members",
                &[group],
                members.iter().map(|it| (it.user.as_str(), it.is_admin)),
                expected,
            )?;
        }
        Ok(())
    }
}

fn members(list: &List) -> impl Iterator<Item = (Name, Role)> {
    list.members.clone().into_iter().chain(list.public.then_some(("everybody", Role::Reader)))
}

fn expect_from_bounds(must: bool, may: bool) -> Expect {
    match (must, may) {
        (true, _) => Expect::Success,
        (false, true) => Expect::Either,
        (false, false) => Expect::Rejection,
    }
}

fn digest(bytes: &[u8]) -> String {
    format!("{} bytes, hash {:.8}", bytes.len(), blake3::hash(bytes).to_hex())
}

fn succeeds<T>(call: &str, path: &[Name], result: Result<T, ClientError>) -> Result<T, Failure> {
    judge(call, show(path), Expect::Success, result).map(Option::unwrap)
}

/// Checks that both sides have the same rows, in any order.
fn check_same<T: PartialEq + Debug>(
    call: &str,
    path: &[Name],
    found: impl IntoIterator<Item = T>,
    expected: impl IntoIterator<Item = T>,
) -> Result<(), Failure> {
    let expected = Vec::from_iter(expected);
    check_bounded(call, path, &expected, &Vec::from_iter(found), &expected)
}

/// Checks that `found` has at least the rows of `required` and at most those of `permitted`, counting duplicates.
fn check_bounded<T: PartialEq + Debug>(
    call: &str,
    path: &[Name],
    required: &[T],
    found: &[T],
    permitted: &[T],
) -> Result<(), Failure> {
    let count = |rows: &[T], row: &T| rows.iter().filter(|it| *it == row).count();
    for (problem, subset, superset) in
        [("lacks a row", required, found), ("has an extra row", found, permitted)]
    {
        if let Some(row) = subset.iter().find(|row| count(subset, row) > count(superset, row)) {
            return Err(Failure::new(
                call,
                problem,
                format!("{}: {row:?}; found {found:?}", show(path)),
            ));
        }
    }
    Ok(())
}
