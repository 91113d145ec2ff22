//! Retention rules and purge requests. Both remove history, so they are signed with the identity key, which requires
//! the password.

use coffer_crypto::sign::IdentityKey;
use coffer_model::bundle::Author;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{RemotePath, UserName};
use coffer_model::op::{Op, Rejection};
use coffer_model::retention::{PurgeParts, PurgeTarget, RetentionRule};
use coffer_model::time::LogTime;

use crate::metadata::commit::{OpOutcome, PlannedOp, Signing, submit};
use crate::metadata::inode::{Secret, join, nothing};
use crate::metadata::verify::RetentionOp;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// A user's identity key, from [`crate::Engine::unlock`]. It is erased when it is dropped.
pub struct Unlocked(pub(crate) IdentityKey);

/// The retention rules and pending purges of a home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Sorted by path.
    pub rules: Vec<DirectoryRule>,
    /// Oldest first.
    pub purges: Vec<PendingPurge>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryRule {
    /// The directory, or the enclosing restricted folder if the user cannot open it.
    pub path: RemotePath,
    pub rule: RetentionRule,
    /// When the rule takes effect.
    pub effective: LogTime,
    /// The user who set the rule.
    pub author: PrincipalId,
}

/// A purge that was requested and has not finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingPurge {
    /// The path whose history is purged, or the enclosing restricted folder if the user cannot open it.
    pub path: RemotePath,
    pub parts: PurgeParts,
    /// When the purge starts.
    pub effective: LogTime,
    /// The user who requested the purge.
    pub author: PrincipalId,
    target: PurgeTarget,
}

/// The error for a user who does not own the home of a path.
pub(super) fn not_owner(path: &RemotePath) -> ClientError {
    let what = format!(
        "only the owner of a home, or an admin of its group, can manage the history of {path}"
    );
    ClientError::Denied { what }
}

fn check_outcome(
    outcome: OpOutcome,
    path: &RemotePath,
    not_found_prefix: &str,
) -> Result<(), ClientError> {
    outcome.map(drop).map_err(|rejection| match rejection {
        Rejection::Denied => not_owner(path),
        Rejection::NotFound => ClientError::not_found(format!("{not_found_prefix}{path}")),
        rejection => ClientError::rejected(rejection, &path.to_string()),
    })
}

fn home_of(path: &RemotePath) -> Result<&UserName, ClientError> {
    let what = || "specify a home or a path inside one".to_owned();
    path.home().ok_or_else(|| ClientError::Invalid { what: what() })
}

impl Session {
    /// Schedules the permanent removal of the history at and below a path. Returns when it starts.
    #[boxed]
    pub async fn request_purge(
        &self,
        key: &Unlocked,
        path: &RemotePath,
        parts: PurgeParts,
    ) -> Result<LogTime, ClientError> {
        let op = Op::RequestPurge { target: self.purge_target(path).await?, parts };
        self.apply_after_hold(key, op, path, "").await
    }

    /// Sets or removes the retention rule of a directory. Returns when that takes effect.
    #[boxed]
    pub async fn set_retention(
        &self,
        key: &Unlocked,
        path: &RemotePath,
        rule: Option<RetentionRule>,
    ) -> Result<LogTime, ClientError> {
        home_of(path)?;
        let op = Op::SetRetention { directory: self.directory(path).await?.inode, rule };
        self.apply_after_hold(key, op, path, "a retention rule for ").await
    }

    /// Cancels the pending purges at and below a path, and returns them.
    #[boxed]
    pub async fn cancel_purges(&self, path: &RemotePath) -> Result<Vec<PendingPurge>, ClientError> {
        const MISSING: &str = "a pending purge of ";
        let mut purges = self.retention(home_of(path)?).await?.purges;
        purges.retain(|purge| purge.path.names().starts_with(path.names()));
        if purges.is_empty() {
            return Err(ClientError::not_found(format!("{MISSING}{path}")));
        }
        for (index, purge) in purges.iter().enumerate() {
            if purges[..index].iter().all(|earlier| earlier.target != purge.target) {
                let op = PlannedOp::new(Op::CancelPurge { target: purge.target }, Vec::new());
                check_outcome(self.metadata.changes()?.apply(op).await?, &purge.path, MISSING)?;
            }
        }
        Ok(purges)
    }

    /// The rules and pending purges of the user's home, or of a group that the user is a member of.
    #[boxed]
    pub async fn retention(&self, home: &UserName) -> Result<Retention, ClientError> {
        let home = self.directory(&RemotePath::of_home(home.clone())).await?.inode;
        let mut retention = Retention::default();
        for RetentionOp { op, author, effective } in self.metadata.retention_ops(home).await? {
            match op {
                Op::SetRetention { directory, rule: Some(rule) } => {
                    let path =
                        self.path_of_target(home, PurgeTarget { directory, tag: None }).await?;
                    retention.rules.extend(path.map(|path| DirectoryRule {
                        path,
                        rule,
                        effective,
                        author,
                    }));
                }
                Op::RequestPurge { target, parts } => {
                    let path = self.path_of_target(home, target).await?;
                    retention.purges.extend(path.map(|path| PendingPurge {
                        path,
                        parts,
                        effective,
                        author,
                        target,
                    }));
                }
                _ => {}
            }
        }
        retention.rules.sort_by_cached_key(|rule| rule.path.to_string());
        Ok(retention)
    }

    /// Resolves a path to a purge target. The parent directory must exist; the item itself may be deleted.
    pub(super) async fn purge_target(&self, path: &RemotePath) -> Result<PurgeTarget, ClientError> {
        home_of(path)?;
        match self.place(path, nothing()).await? {
            Place::Home(root) => Ok(PurgeTarget { directory: root.inode, tag: None }),
            Place::Name(located) if !located.parent.is_inaccessible() => {
                let tag = located.parent.secret.name_tag(&located.name);
                if located.found.is_none()
                    && self.metadata.name_history(&located.parent, tag, u64::MAX).await?.is_empty()
                {
                    return Err(ClientError::not_found(path));
                }
                Ok(PurgeTarget { directory: located.parent.inode, tag: Some(tag) })
            }
            _ => Err(not_owner(path)),
        }
    }

    /// The path of a purge target. `None` if it was purged or is hidden from the user.
    async fn path_of_target(
        &self,
        home: InodeId,
        target: PurgeTarget,
    ) -> Result<Option<RemotePath>, ClientError> {
        let traced = match self.metadata.trace(target.directory).await {
            Err(ClientError::NotFound { .. } | ClientError::Denied { .. }) => return Ok(None),
            traced => traced?,
        };
        let directory = match &traced.secret {
            Secret::Directory(directory) => Some(directory),
            _ => None,
        };
        let parent = traced.entry.as_ref().map(|(parent, _)| parent);
        if directory.or(parent).is_none_or(|directory| directory.vault.home() != home) {
            return Err(ClientError::tampered("a rule of a different home"));
        }
        let Some((directory, tag)) = directory.zip(target.tag) else {
            return Ok(Some(traced.path));
        };
        let name_periods = self.metadata.name_history(directory, tag, u64::MAX).await?;
        // A group member may not see items deleted before they joined.
        name_periods
            .first()
            .map(|name_periods| join(&traced.path, &name_periods.found.name))
            .transpose()
    }

    async fn apply_after_hold(
        &self,
        key: &Unlocked,
        op: Op,
        path: &RemotePath,
        not_found_prefix: &str,
    ) -> Result<LogTime, ClientError> {
        let hold_ms = self.purge_hold_ms().await?;
        let connection = self.connection();
        let signing = Signing {
            members: &connection.members,
            session: None,
            principal: connection.principal,
            author: Author::Identity,
            clock: &connection.clock,
        };
        let mut submitted = submit(&signing, &key.0, &[PlannedOp::new(op, Vec::new())]).await?;
        check_outcome(
            submitted.outcomes.pop().ok_or(ClientError::Stopped)?,
            path,
            not_found_prefix,
        )?;
        connection.admit_revision(submitted.revision, 0, &submitted.position).await?;
        Ok(connection.clock.now().plus_ms(hold_ms))
    }

    /// The delay before a purge request or a changed retention rule takes effect.
    #[boxed]
    pub async fn purge_hold_ms(&self) -> Result<u64, ClientError> {
        let what = || {
            "purging or a retention rule before all metadata members have finished upgrading"
                .to_owned()
        };
        self.status().await?.purge_hold_ms.ok_or_else(|| ClientError::Unsupported { what: what() })
    }
}
