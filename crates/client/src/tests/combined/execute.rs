//! Executes steps on the real client, with one session per user on the in-memory cluster.

mod placing;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use coffer_model::name::{RemotePath, UserName};
use coffer_model::object::Role;
use coffer_model::order::RETENTION_MS;
use coffer_model::retention::{DAY_MS, PurgeParts};
use tempfile::TempDir;

use super::history::History;
use super::model::{GROUPS, Name, USERS, show};
use super::operations::{After, ListChange, Operation, Step};
use super::runner::is_rejection;
use crate::local::state_dir::StateDir;
use crate::testing::{FakeCluster, START_MS, TestUser};
use crate::tests::drafts;
use crate::{
    AccessChange, AccessEffect, ClientError, GroupChange, Moment, NoProgress, PublishOptions,
    PutOptions, Session, SyncOptions, VersionSelector, WriteOptions,
};

pub(super) struct Cluster {
    servers: Arc<FakeCluster>,
    users: BTreeMap<Name, TestUser>,
    machines: BTreeMap<Name, StateDir>,
    pub(super) sessions: BTreeMap<Name, Session>,
    /// The cluster's revision after each step, indexed by `State::time`.
    pub(super) revisions: Vec<u64>,
    /// The access changes that the dry run of the last step reported.
    pub(super) announced: Vec<AccessEffect>,
    dir: TempDir,
}

pub(super) fn remote(path: &[Name]) -> RemotePath {
    show(path).parse().unwrap()
}

pub(super) fn principal(name: Name) -> UserName {
    name.parse().unwrap()
}

impl Cluster {
    pub(super) async fn start() -> Self {
        let (servers, dir) = (FakeCluster::start_signing(), tempfile::tempdir().unwrap());
        let (users, machines, sessions, revisions, announced) = Default::default();
        let mut cluster = Self { servers, users, machines, sessions, revisions, announced, dir };
        for user in USERS {
            cluster.users.insert(user, cluster.servers.register(user).await);
            cluster.login(user).await;
        }
        cluster.note_revision(USERS[0]).await;
        cluster
    }

    pub(super) async fn execute(
        &mut self,
        history: &History,
        step: &Step,
    ) -> Result<(), ClientError> {
        // The cached share list expires by the wall clock, which would make runs differ.
        self.sessions[step.user].metadata.invalidate_shares();
        self.servers.tick(START_MS + 1000 * history.states.len() as u64);
        self.announced.clear();
        let result = match &step.operation {
            Operation::Lose(lost) => Box::pin(self.run_then_recover(history, lost)).await,
            _ => Box::pin(self.call(history, step)).await,
        };
        self.note_revision(step.user).await;
        result
    }

    /// The local folder that `pull` writes.
    pub(super) fn pulled(&self) -> PathBuf {
        self.dir.path().join("pulled")
    }

    async fn login(&mut self, user: Name) {
        let state = StateDir::at(self.dir.path().join(format!("{user}-{}", self.revisions.len())));
        self.sessions.insert(user, self.servers.login(&self.users[user], &state).await);
        self.machines.insert(user, state);
    }

    /// Runs a step, then recovers the cluster from a backup taken before it. Only the acting machine may report new
    /// lost changes, and none may raise an alarm.
    async fn run_then_recover(
        &mut self,
        history: &History,
        step: &Step,
    ) -> Result<(), ClientError> {
        let (backup, before) = (self.servers.snapshot(), self.losses().await?);
        let result = Box::pin(self.call(history, step)).await;
        let has_changed = result.is_ok() && self.servers.snapshot() != backup;
        for session in self.sessions.values() {
            session.verify(&remote(&[])).await?;
            session.save_watermarks().await?;
        }
        self.servers.recover(&backup);
        for (user, machine) in &self.machines {
            self.sessions.insert(user, self.servers.login(&self.users[user], machine).await);
        }
        for (user, count) in self.losses().await? {
            let is_actor = user == step.user;
            if (count > before[user]) != (is_actor && has_changed) && !(is_actor && result.is_err())
            {
                return Err(ClientError::tampered(format!(
                    "{user} lists {count} lost changes, and {} before",
                    before[user]
                )));
            }
        }
        result
    }

    async fn losses(&self) -> Result<BTreeMap<Name, usize>, ClientError> {
        let mut counts = BTreeMap::new();
        for (user, session) in &self.sessions {
            counts.insert(*user, session.losses().await?.map_or(0, |losses| losses.changes.len()));
        }
        Ok(counts)
    }

    async fn set_rule(&self, user: Name, path: &[Name], rule: &str) -> Result<(), ClientError> {
        let key = self.users[user].unlock();
        self.sessions[user].set_retention(&key, &remote(path), rule.parse().ok()).await.map(drop)
    }

    async fn note_revision(&mut self, user: Name) {
        let now = self.sessions[user].as_of(Moment::Revision(u64::MAX)).await.unwrap();
        self.revisions.push(now.metadata.at());
    }

    async fn call(&mut self, history: &History, step: &Step) -> Result<(), ClientError> {
        let session = self.sessions[step.user].clone();
        let revision = |moment: &After| self.revisions[history.at(*moment).time];
        let mirror = SyncOptions {
            apply: true,
            delete: true,
            compare_content: true,
            ..SyncOptions::standard()
        };
        match &step.operation {
            Operation::Mkdir(path) => session.mkdir(&remote(path), false).await,
            Operation::Put(path) => session
                .put_bytes(&step.content(0), &remote(path), &PutOptions::standard())
                .await
                .map(drop),
            Operation::Edit(path) => {
                let options = WriteOptions::standard();
                session
                    .overwrite_range(&remote(path), 1, &step.content(0), &options)
                    .await
                    .map(drop)
            }
            Operation::Save(path) => {
                let mut draft = drafts::open(&session, &remote(path)).await?;
                draft.check_writable()?;
                draft.set_length(0).await?;
                draft.write(0, &step.content(0)).await?;
                draft.commit().await
            }
            Operation::Patch(path) => {
                let lookup = session.lookup(&remote(path), true).await?;
                let mut draft = session.open_draft(lookup, &Default::default())?;
                draft.write(1, &step.content(0)).await?;
                draft.commit().await
            }
            Operation::Move(from, to) => self.rename(&session, &remote(from), &remote(to)).await,
            Operation::Copy(from, to, meanwhile) => self.copy(&session, from, to, *meanwhile).await,
            Operation::Remove(path) => session.remove(&remote(path), true).await,
            Operation::List(path, change) => {
                let change = match *change {
                    ListChange::Share(who, role) => {
                        AccessChange::Grant { user: principal(who), role, until: None }
                    }
                    ListChange::Unshare(who) => AccessChange::Revoke { user: principal(who) },
                    ListChange::Restrict(restricted) => AccessChange::Restrict(restricted),
                };
                session.change_access(&remote(path), &change).await.map(drop)
            }
            Operation::CreateGroup(group) => session.create_group(&principal(group), None).await,
            Operation::Membership(group, who, role) => {
                let user = principal(who);
                let change = match role {
                    Some(role) => GroupChange::Add { user, is_admin: *role == Role::Admin },
                    None => GroupChange::Remove { user },
                };
                session.change_group(&principal(group), &change).await.map(drop)
            }
            Operation::RotateKeys(path) => session.rotate_keys(&remote(path)).await.map(drop),
            Operation::Sync(path, files) => {
                let local = self.dir.path().join(step.label.to_string());
                for (index, file) in files.iter().enumerate() {
                    let file = local.join(file.join("/"));
                    fs::create_dir_all(file.parent().unwrap()).unwrap();
                    fs::write(file, step.content(index)).unwrap();
                }
                worst_failure(
                    session
                        .sync_to_remote(&local, &remote(path), &mirror, Arc::new(NoProgress))
                        .await?
                        .failures,
                )
            }
            Operation::Pull(path) => {
                let (path, local) = (remote(path), self.pulled());
                let report =
                    session.sync_to_local(&path, &local, &mirror, Arc::new(NoProgress)).await?;
                worst_failure(report.failures)?;
                // The model expects an incomplete copy if the user cannot open every item.
                match report.skipped {
                    0 => Ok(()),
                    _ => Err(ClientError::Denied { what: path.to_string() }),
                }
            }
            Operation::Publish(path) => {
                let options = PublishOptions { replace: true, ..PublishOptions::default() };
                session.publish(&remote(path), &options, &NoProgress).await.map(drop)
            }
            Operation::Unpublish(name) => session.unpublish(name).await.map(drop),
            Operation::Undelete(path) => {
                self.restore(
                    &session,
                    (&remote(path), VersionSelector::Last),
                    &remote(path),
                    Some(""),
                )
                .await
            }
            Operation::Untrash(path, removal, to) => {
                let base = history.now().start(step.user, path).map_or(&path[..1], |root| root.0);
                let during =
                    self.revisions[history.at(*removal).time.saturating_sub(1)]..revision(removal);
                let (rows, path) = (session.trash(&remote(base), true).await?, remote(path));
                let row =
                    rows.iter().find(|row| row.path == path && during.contains(&row.revision));
                let row = row.ok_or_else(|| ClientError::not_found("the trash row"))?;
                self.restore(
                    &session,
                    (&path, VersionSelector::Revision(row.revision)),
                    &remote(to),
                    None,
                )
                .await
            }
            Operation::Revert(path) => {
                let previous = session.stat(&remote(path)).await?.version.saturating_sub(1);
                session.restore_version(&remote(path), previous).await.map(drop)
            }
            Operation::Restore(path, moment) => {
                let (path, which) = (remote(path), VersionSelector::Revision(revision(moment)));
                self.restore(&session, (&path, which), &path, None).await
            }
            Operation::Rollback(path, moment) => {
                let (path, moment) = (remote(path), Moment::Revision(revision(moment)));
                self.roll_back(&session, &path, moment).await
            }
            Operation::Purge(path) => {
                let key = self.users[step.user].unlock();
                session
                    .request_purge(&key, &remote(path), PurgeParts::selected(true, true))
                    .await
                    .map(drop)
            }
            Operation::Keep(path) => self.set_rule(step.user, path, "1s:forever").await,
            Operation::Expire => {
                let now = history.now();
                for home in USERS.into_iter().chain(GROUPS) {
                    let owns = |user: &Name| now.home(home).is_some_and(|id| now.owns(user, id));
                    let Some(owner) = USERS.into_iter().find(owns) else { continue };
                    self.sessions[owner].metadata.invalidate_shares();
                    self.set_rule(owner, &[home], "4s:forever").await?;
                }
                self.servers.pass(RETENTION_MS + DAY_MS);
                self.servers.remove_history();
                for user in USERS {
                    self.login(user).await;
                }
                Ok(())
            }
            Operation::Lose(_) => unreachable!("a lost step is an ordinary one"),
            Operation::Login => {
                self.login(step.user).await;
                Ok(())
            }
            Operation::Check | Operation::Past(_) => Ok(()),
        }
    }
}

/// Returns the most serious failure of a tree operation, so that an ordinary rejection does not hide an unexpected
/// error.
fn worst_failure(failures: Vec<(String, ClientError)>) -> Result<(), ClientError> {
    failures.into_iter().map(|(_, error)| error).min_by_key(is_rejection).map_or(Ok(()), Err)
}
