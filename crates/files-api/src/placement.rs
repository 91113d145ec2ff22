//! Base directories, and moves, copies and restores with their dry runs. The client engine decides what is created or
//! restricted; this module only converts requests and results.

use std::sync::Arc;

use coffer_client::{
    ClientError, CopyOptions, Effects, Guards, Moment, NoProgress, Restored, RollbackMode, Session,
    VersionSelector,
};
use coffer_model::name::RemotePath;
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::Reason;
use tonic::{Request, Status};

use crate::convert::{access_effects, error_status, exact, file, invalid, moment_of, remote_path};
use crate::{Call, Files};

/// The session for writing `path`. With a base, the base's path resolves to that directory's ID, even if it has moved.
pub(crate) fn with_base_directory(
    session: Session,
    base: Option<&pb::BaseDirectory>,
    path: &RemotePath,
) -> Result<Session, Status> {
    let Some(base) = base else { return Ok(session) };
    let rejected = |field, rule| error_status(&ClientError::InvalidArgument { field, rule });
    let directory = remote_path(&base.path)?;
    if directory.home().is_none() || directory == *path || !directory.contains(path) {
        return Err(rejected("base.path", "must be a directory above the destination"));
    }
    let id = base.id.parse().map_err(|error| error_status(&error))?;
    Ok(session.within(&directory, id))
}

impl Files {
    pub(crate) async fn move_item(
        &self,
        request: Request<pb::MoveRequest>,
    ) -> Result<pb::MoveResponse, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let (from, to) = (remote_path(&message.from)?, remote_path(&message.to)?);
        let guards = Guards { source: message.if_etag, target: message.if_target_etag };
        let effects = if message.dry_run {
            session.preview_rename(&from, &to, &guards).await
        } else {
            let access = session.rename_if(&from, &to, &guards).await;
            access.map(|access| Effects { access, ..Effects::default() })
        };
        let Effects { access, removed, .. } =
            effects.map_err(|error| self.refused(&hash, &error))?;
        Ok(pb::MoveResponse { access: access_effects(&access), removed: exact(&removed) })
    }

    pub(crate) async fn copy_item(
        &self,
        request: Request<pb::CopyRequest>,
    ) -> Result<pb::CopyResponse, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let (from, to) = (remote_path(&message.from)?, remote_path(&message.to)?);
        let session = with_base_directory(session, message.base.as_ref(), &to)?;
        let guards = Guards { source: message.if_etag, target: message.if_target_etag };
        let options =
            CopyOptions { recursive: message.recursive, guards, dry_run: message.dry_run };
        let effects = session.copy_with(&from, &to, &options, &NoProgress).await;
        let effects = effects.map_err(|error| self.refused(&hash, &error))?;
        if !message.dry_run && !effects.skipped.is_empty() {
            return Err(error_status(&ClientError::Denied { what: String::new() }));
        }
        Ok(pb::CopyResponse {
            access: access_effects(&effects.access),
            restricted: exact(&effects.restricted),
        })
    }

    pub(crate) async fn restore_item(
        &self,
        request: Request<pb::RestoreRequest>,
    ) -> Result<pb::RestoreResponse, Status> {
        let call = self.admit(request).await?;
        let Call { hash, session, message, .. } = &call;
        let path = remote_path(&message.path)?;
        if let Some(at) = moment_of(message.at, message.at_revision)? {
            return self.roll_back(&call, &path, at).await;
        }
        if message.dry_run_revision > 0 {
            return Err(invalid(
                Reason::ArgumentInvalid,
                "`dry_run_revision` needs `at` or `at_revision`",
            ));
        }
        let selector = match (message.version, message.revision) {
            (0, 0) => VersionSelector::Last,
            (version, 0) => VersionSelector::Version(version),
            (0, revision) => VersionSelector::Revision(revision),
            _ => {
                return Err(invalid(
                    Reason::ArgumentInvalid,
                    "specify a version or a revision, not both",
                ));
            }
        };
        let to = if message.to.is_empty() { path.clone() } else { remote_path(&message.to)? };
        // Undeleting never replaces an item that is created at the path meanwhile.
        let is_undelete = matches!(selector, VersionSelector::Last) && message.to.is_empty();
        let if_etag = message.if_etag.as_deref().or(is_undelete.then_some(""));
        let to_status = |error: ClientError| self.refused(hash, &error);
        let (stat, access, restricted, removed) = if message.dry_run {
            let Effects { access, restricted, removed, .. } =
                session.preview_restore(&path, selector, &to, if_etag).await.map_err(to_status)?;
            (None, access, restricted, removed)
        } else {
            let Restored { stat, access, restricted, removed } =
                session.restore_if(&path, selector, &to, if_etag).await.map_err(to_status)?;
            (Some(stat), access, restricted, removed)
        };
        Ok(pb::RestoreResponse {
            file: stat.map(|stat| file(&to, stat)),
            access: access_effects(&access),
            restricted: exact(&restricted),
            removed: exact(&removed),
            ..Default::default()
        })
    }

    async fn roll_back(
        &self,
        call: &Call<pb::RestoreRequest>,
        path: &RemotePath,
        at: Moment,
    ) -> Result<pb::RestoreResponse, Status> {
        let Call { hash, session, message, .. } = call;
        if message.version > 0 || message.revision > 0 || !message.to.is_empty() {
            let text =
                "`at` restores a directory in place and cannot be combined with other options";
            return Err(invalid(Reason::ArgumentInvalid, text));
        }
        let mode = match (message.dry_run, message.dry_run_revision) {
            (true, 0) => RollbackMode::Preview,
            (true, revision) => RollbackMode::PreviewUntil(revision),
            (false, 0) => RollbackMode::Apply,
            (false, revision) => RollbackMode::ApplyPreviewed(revision),
        };
        let to_status = |error: ClientError| self.refused(hash, &error);
        let report =
            session.restore_tree(path, at, mode, Arc::new(NoProgress)).await.map_err(to_status)?;
        if let Some((_, error)) =
            report.failures.iter().find(|(_, it)| it.is_verification_failure())
        {
            return Err(self.refused(hash, error));
        }
        let stat = match message.dry_run {
            true => None,
            false => Some(session.stat(path).await.map_err(to_status)?),
        };
        Ok(pb::RestoreResponse {
            file: stat.map(|stat| file(path, stat)),
            added: report.added,
            changed: report.changed,
            deleted: report.deleted,
            kept: report.failures.into_iter().map(|(path, _)| path).collect(),
            revision_before: report.revision,
            revision_after: report.revision_after,
            access: access_effects(&report.access),
            removed: exact(&report.removed),
            restricted: Vec::new(),
        })
    }
}
