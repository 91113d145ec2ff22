//! Purges, retention rules and the size of history.

use std::time::Duration;

use coffer_client::{ClientError, Unlocked};
use coffer_model::retention::{InvalidRule, PurgeParts};
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::{Reason, status};
use prost::Message;
use tonic::{Code, Request, Status};
use zeroize::Zeroizing;

use crate::convert::{invalid, remote_path, timestamp_ms, user_name};
use crate::limits::network;
use crate::{Call, Files};

/// Time budget of one history size query.
const MEASURE_FOR: Duration = Duration::from_secs(10);
const PATH_RULE: &str = "`path` must be a home or a path inside one";

impl Files {
    pub(crate) async fn measure_history(
        &self,
        request: Request<pb::GetHistorySizeRequest>,
    ) -> Result<pb::GetHistorySizeResponse, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let size = session.history_size(&remote_path(&message.path)?, MEASURE_FOR).await;
        let size = size.map_err(|error| self.rejected_by(&hash, &error, PATH_RULE))?;
        Ok(pb::GetHistorySizeResponse {
            version_bytes: size.total.versions,
            trash_bytes: size.total.trash,
            complete: size.is_complete,
        })
    }

    pub(crate) async fn request_purge(
        &self,
        mut request: Request<pb::PurgeRequest>,
    ) -> Result<pb::PurgeResponse, Status> {
        let password = Zeroizing::new(std::mem::take(&mut request.get_mut().password));
        let (Call { hash, session, permit: _permit, message }, key) =
            self.admit_with_password(request, &password).await?;
        let parts = PurgeParts::selected(message.trash, message.versions);
        let effective = session.request_purge(&key, &remote_path(&message.path)?, parts).await;
        let effective = effective.map_err(|error| self.rejected_by(&hash, &error, PATH_RULE))?;
        Ok(pb::PurgeResponse { effective_at: Some(timestamp_ms(effective.unix_ms())) })
    }

    pub(crate) async fn cancel_purges(
        &self,
        request: Request<pb::CancelPurgeRequest>,
    ) -> Result<pb::CancelPurgeResponse, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let cancelled = session.cancel_purges(&remote_path(&message.path)?).await;
        cancelled.map_err(|error| match error {
            ClientError::NotFound { .. } => status(
                Code::NotFound,
                Reason::FileNotFound,
                "no purge is pending at or below that path",
                &[],
            ),
            error => self.rejected_by(&hash, &error, PATH_RULE),
        })?;
        Ok(pb::CancelPurgeResponse {})
    }

    pub(crate) async fn set_rule(
        &self,
        mut request: Request<pb::SetRetentionRuleRequest>,
    ) -> Result<pb::SetRetentionRuleResponse, Status> {
        let password = Zeroizing::new(std::mem::take(&mut request.get_mut().password));
        let (Call { hash, session, permit: _permit, message }, key) =
            self.admit_with_password(request, &password).await?;
        let rule =
            Some(message.rule).filter(|rule| !rule.is_empty()).map(|rule| rule.parse()).transpose();
        let rule = rule
            .map_err(|error: InvalidRule| invalid(Reason::ArgumentInvalid, &error.to_string()))?;
        let effective = session.set_retention(&key, &remote_path(&message.path)?, rule).await;
        let effective = effective.map_err(|error| self.rejected_by(&hash, &error, PATH_RULE))?;
        Ok(pb::SetRetentionRuleResponse { effective_at: Some(timestamp_ms(effective.unix_ms())) })
    }

    pub(crate) async fn retention(
        &self,
        request: Request<pb::ListRetentionRequest>,
    ) -> Result<pb::ListRetentionResponse, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let home = if message.group.is_empty() {
            session.name().clone()
        } else {
            user_name(&message.group)?
        };
        let retention =
            session.retention(&home).await.map_err(|error| self.refused(&hash, &error))?;
        let rules = retention.rules.into_iter().map(|it| pb::DirectoryRule {
            path: it.path.exact(),
            rule: it.rule.to_string(),
            effective_at: Some(timestamp_ms(it.effective.unix_ms())),
            author: it.author.to_string(),
        });
        let purges = retention.purges.into_iter().map(|it| pb::PendingPurge {
            path: it.path.exact(),
            trash: it.parts.trash,
            versions: it.parts.versions,
            effective_at: Some(timestamp_ms(it.effective.unix_ms())),
            author: it.author.to_string(),
        });
        Ok(pb::ListRetentionResponse { rules: rules.collect(), purges: purges.collect() })
    }

    /// Admits a call and verifies its password, subject to the login concurrency limit.
    async fn admit_with_password<M: Message>(
        &self,
        request: Request<M>,
        password: &str,
    ) -> Result<(Call<M>, Unlocked), Status> {
        let from = network(&request);
        let call = self.admit(request).await?;
        let _login = self.limits.login(from).await?;
        let key = self.sessions.engine().unlock(call.session.name(), password).await;
        let key = key.map_err(|error| self.refused(&call.hash, &error))?;
        Ok((call, key))
    }
}
