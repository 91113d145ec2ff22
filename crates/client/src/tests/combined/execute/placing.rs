//! Executes the operations that can change who reads an item. Each is preceded by its dry run, which must write nothing
//! and predict its effects.

use std::fmt::Debug;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use coffer_model::name::RemotePath;

use super::{Cluster, remote, worst_failure};
use crate::session::base::rebased;
use crate::tests::combined::model::{Name, join};
use crate::tests::combined::operations::ConcurrentChange;
use crate::{
    AccessEffect, ClientError, CopyOptions, Effects, Guards, Moment, NoProgress, Restored,
    RollbackMode, RollbackReport, Session, VersionSelector,
};

impl Cluster {
    pub(super) async fn rename(
        &mut self,
        session: &Session,
        from: &RemotePath,
        to: &RemotePath,
    ) -> Result<(), ClientError> {
        let planned = self.dry_run(session.preview_rename(from, to, &Guards::none())).await;
        let planned = planned.map(|effects| self.announce(effects).access);
        check_matches_dry_run(planned, session.rename(from, to).await?)
    }

    pub(super) async fn restore(
        &mut self,
        session: &Session,
        (path, selector): (&RemotePath, VersionSelector),
        to: &RemotePath,
        if_etag: Option<&str>,
    ) -> Result<(), ClientError> {
        let planned = self.dry_run(session.preview_restore(path, selector, to, if_etag)).await;
        let planned = planned.map(|effects| self.announce(effects));
        let Restored { access, restricted, removed, .. } =
            session.restore_if(path, selector, to, if_etag).await?;
        check_matches_dry_run(planned, Effects { access, restricted, removed, skipped: Vec::new() })
    }

    pub(super) async fn roll_back(
        &mut self,
        session: &Session,
        path: &RemotePath,
        moment: Moment,
    ) -> Result<(), ClientError> {
        let run = |mode| session.restore_tree(path, moment, mode, Arc::new(NoProgress));
        let planned = self.dry_run(run(RollbackMode::Preview)).await;
        self.announced.extend(planned.iter().flat_map(|plan| plan.access.clone()));
        let done = run(RollbackMode::Apply).await?;
        let effects = |report: &RollbackReport| {
            let (mut access, mut removed) = (report.access.clone(), report.removed.clone());
            access.sort_by_key(|effect| format!("{effect:?}"));
            removed.sort_by_key(RemotePath::exact);
            (access, removed)
        };
        worst_failure(done.failures.clone())?;
        check_matches_dry_run(planned.map(|plan| effects(&plan)), effects(&done))
    }

    pub(super) async fn copy(
        &mut self,
        session: &Session,
        from: &[Name],
        to: &[Name],
        concurrent_change: Option<ConcurrentChange>,
    ) -> Result<(), ClientError> {
        let (source, target, parent_path) = (remote(from), remote(to), &to[..to.len() - 1]);
        let options = |dry_run| CopyOptions { recursive: true, guards: Guards::none(), dry_run };
        let (preview, apply) = (options(true), options(false));
        let planned =
            self.dry_run(session.copy_with(&source, &target, &preview, &NoProgress)).await;
        let planned = planned.map(|effects| self.announce(effects));
        let mut copy = session.copy_with(&source, &target, &apply, &NoProgress);
        let mut done = None;
        if let Some(concurrent_change) = concurrent_change
            && session.stat(&target).await.is_err()
        {
            // The copy pauses once it has created its top directory.
            while done.is_none() && session.stat(&target).await.is_err() {
                done = self.until_next_write(Pin::new(&mut copy)).await;
            }
            match concurrent_change {
                _ if done.is_some() => {}
                ConcurrentChange::Remove => session.remove(&remote(parent_path), true).await?,
                ConcurrentChange::Rename(name) => {
                    let renamed = remote(&join(&parent_path[..parent_path.len() - 1], name));
                    session.rename(&remote(parent_path), &renamed).await?;
                    for AccessEffect { path, .. } in &mut self.announced {
                        *path = rebased(path, &remote(parent_path), renamed.clone())?;
                    }
                }
            }
        }
        let done = match done {
            Some(done) => done?,
            None => copy.await?,
        };
        check_matches_dry_run(planned, done.clone())?;
        done.require_complete()
    }

    /// Polls an operation until it ends or submits a write. In the second case it is paused before it sees the
    /// response.
    async fn until_next_write<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        let writes = self.servers.calls("submit");
        poll_fn(|context| match self.servers.calls("submit") > writes {
            true => Poll::Ready(None),
            false => work.as_mut().poll(context).map(Some),
        })
        .await
    }

    async fn dry_run<T>(&self, preview: impl Future<Output = T>) -> T {
        let writes = self.servers.calls("submit");
        let planned = Box::pin(preview).await;
        assert_eq!(self.servers.calls("submit"), writes, "a dry run has written");
        planned
    }

    fn announce(&mut self, effects: Effects) -> Effects {
        self.announced.extend(effects.access.clone());
        effects
    }
}

/// An operation that succeeds must have the effects of its dry run.
fn check_matches_dry_run<T: PartialEq + Debug>(
    planned: Result<T, ClientError>,
    done: T,
) -> Result<(), ClientError> {
    if planned.as_ref().is_ok_and(|planned| *planned == done) {
        return Ok(());
    }
    Err(ClientError::tampered(format!("the dry run gave {planned:?}, and the operation {done:?}")))
}
