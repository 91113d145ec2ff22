//! Registration, logins, passwords and sessions.

use coffer_client::{ClientError, CustodySession, OpenSessions, SessionInfo};
use coffer_model::name::UserName;
use coffer_model::object::Custody;
use coffer_proto::v1 as pb;
use coffer_proto::v1::account_service_server::AccountService;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::{Note, note_of};
use tonic::{Code, Request, Response, Status};
use zeroize::Zeroizing;

use crate::convert::{error_status, invite_of, timestamp_ms, user_name};
use crate::limits::network;
use crate::sessions::IDLE_MAX;
use crate::{Call, Files};

fn take(secret: &mut String) -> Zeroizing<String> {
    Zeroizing::new(std::mem::take(secret))
}

/// Builds the token response for a new session, and attributes the call to it in the audit log.
fn token_of(login: &CustodySession, audit_note: &Note) -> pb::SessionToken {
    audit_note.user(login.session.name().as_str());
    audit_note.add(|subject| {
        subject.session = Some(login.token.session().as_hash().to_string());
        subject.principal = Some(login.session.principal().to_string());
    });
    let idle = i64::try_from(IDLE_MAX.as_secs()).unwrap_or_default();
    pb::SessionToken {
        token: login.token.to_text().to_string(),
        expires_at: Some(timestamp_ms(login.session.expires().unix_ms())),
        idle_timeout: Some(prost_types::Duration { seconds: idle, nanos: 0 }),
    }
}

fn open_session(info: SessionInfo) -> pb::OpenSession {
    pb::OpenSession {
        id: info.id.as_hash().to_string(),
        started_at: Some(timestamp_ms(info.began_ms)),
        expires_at: Some(timestamp_ms(info.expires_ms)),
        current: info.is_current,
        address: info.from.unwrap_or_default(),
        user_agent: info.program.unwrap_or_default(),
    }
}

impl Files {
    pub(crate) async fn register_user(
        &self,
        mut request: Request<pb::RegisterRequest>,
    ) -> Result<pb::RegisterResponse, Status> {
        let password = take(&mut request.get_mut().password);
        let host = self.sessions.host(&request)?;
        let name = user_name(&request.get_ref().name)?;
        self.sessions.check_login_as(&host, &name).await?;
        let _login = self.limits.login(network(&request)).await?;
        let audit_note = note_of(&request);
        let invite = invite_of(&request.into_inner().invite)?;
        let result = self.sessions.register(host, &name, &password, invite).await;
        let (registered, login) = result.map_err(|error| error_status(&error))?;
        Ok(pb::RegisterResponse {
            session: login.map(|login| token_of(&login, &audit_note)),
            recovery_code: registered.recovery_code.to_text().to_string(),
        })
    }

    pub(crate) async fn log_in(
        &self,
        mut request: Request<pb::LoginRequest>,
    ) -> Result<pb::LoginResponse, Status> {
        let password = take(&mut request.get_mut().password);
        let host = self.sessions.host(&request)?;
        let name = user_name(&request.get_ref().name)?;
        self.sessions.check_login_as(&host, &name).await?;
        let _login = self.limits.login(network(&request)).await?;
        let login = self.sessions.login(host, &name, &password).await;
        let login = login.map_err(|error| error_status(&error))?;
        Ok(pb::LoginResponse { session: Some(token_of(&login, &note_of(&request))) })
    }

    pub(crate) async fn log_out(
        &self,
        request: Request<pb::LogoutRequest>,
    ) -> Result<pb::LogoutResponse, Status> {
        let call = self.admit(request).await?;
        self.end_transfers(&call.hash);
        let closed = call.session.close().await;
        // The machine's keys are erased even if the cluster cannot be reached.
        if let Some(local) = self.sessions.local() {
            local.wipe().await.map_err(|error| error_status(&error))?;
        }
        closed.map_err(|error| self.refused(&call.hash, &error))?;
        self.sessions.forget(&call.hash);
        Ok(pb::LogoutResponse {})
    }

    pub(crate) async fn replace_password(
        &self,
        mut request: Request<pb::ChangePasswordRequest>,
    ) -> Result<pb::ChangePasswordResponse, Status> {
        let old = take(&mut request.get_mut().old_password);
        let new = take(&mut request.get_mut().new_password);
        let (audit_note, from, host) =
            (note_of(&request), network(&request), self.sessions.host(&request)?);
        // On a gateway, a valid token proves gateway custody, so the gateway may see this password.
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let _login = self.limits.login(from).await?;
        let (name, to_status) = (session.name(), |error| self.refused(&hash, &error));
        let open = if message.keep_sessions { OpenSessions::Keep } else { OpenSessions::End };
        self.sessions.engine().change_password(name, &old, &new, open).await.map_err(to_status)?;
        let login = self.sessions.login(host, name, &new).await.map_err(to_status)?;
        if open == OpenSessions::End {
            self.end_transfers(&hash);
            self.sessions.forget(&hash);
        }
        Ok(pb::ChangePasswordResponse { session: Some(token_of(&login, &audit_note)) })
    }

    /// Whether this is a gateway and the user is in local custody, so that their keys must not be unlocked here.
    async fn needs_local_console(&self, name: &UserName) -> Result<bool, Status> {
        if self.sessions.local().is_some() {
            return Ok(false);
        }
        self.sessions.engine().has_local_custody(name).await.map_err(|error| error_status(&error))
    }
}

#[tonic::async_trait]
impl AccountService for Files {
    async fn get_account(
        &self,
        request: Request<pb::GetAccountRequest>,
    ) -> Result<Response<pb::GetAccountResponse>, Status> {
        let Call { hash, session, permit: _permit, .. } = self.admit(request).await?;
        let at_gateway = session.is_in_gateway_custody().await;
        Ok(Response::new(pb::GetAccountResponse {
            name: session.name().to_string(),
            at_gateway: at_gateway.map_err(|error| self.refused(&hash, &error))?,
            expires_at: Some(timestamp_ms(session.expires().unix_ms())),
        }))
    }

    async fn get_login_options(
        &self,
        request: Request<pb::GetLoginOptionsRequest>,
    ) -> Result<Response<pb::GetLoginOptionsResponse>, Status> {
        self.sessions.host(&request)?;
        let needs_local_console = match &request.get_ref().name[..] {
            "" => false,
            name => {
                let _permit = self.limits.take_up(&request, name.len()).await?;
                self.needs_local_console(&user_name(name)?).await?
            }
        };
        let gateway = self.sessions.local().is_none();
        Ok(Response::new(pb::GetLoginOptionsResponse { gateway, needs_local_console }))
    }

    async fn open_console(
        &self,
        mut request: Request<pb::OpenConsoleRequest>,
    ) -> Result<Response<pb::OpenConsoleResponse>, Status> {
        let code = take(&mut request.get_mut().code);
        let local = self.sessions.local().ok_or_else(|| {
            status(
                Code::Unimplemented,
                Reason::Unsupported,
                "only `coffer console` issues codes",
                &[],
            )
        })?;
        let token = local.open(&code, self.sessions.engine()).await?;
        Ok(Response::new(pb::OpenConsoleResponse { token: token.to_text().to_string() }))
    }

    async fn recover(
        &self,
        mut request: Request<pb::RecoverRequest>,
    ) -> Result<Response<pb::RecoverResponse>, Status> {
        let code = take(&mut request.get_mut().recovery_code);
        let password = take(&mut request.get_mut().new_password);
        let host = self.sessions.host(&request)?;
        let name = user_name(&request.get_ref().name)?;
        self.sessions.check_login_as(&host, &name).await?;
        let _login = self.limits.login(network(&request)).await?;
        let custody =
            if self.sessions.local().is_some() { Custody::Local } else { Custody::Gateway };
        let recovered = self
            .sessions
            .engine()
            .recover_at(custody, &name, &code, &password, OpenSessions::End)
            .await;
        let recovered = recovered.map_err(|error| match error {
            ClientError::NotFound { .. } => {
                error_status(&ClientError::UnknownUser { name: String::new() })
            }
            ClientError::Invalid { .. } => error_status(&ClientError::WrongRecoveryCode),
            error => error_status(&error),
        })?;
        // The new recovery code is not stored anywhere, so a failed login must not fail the call.
        let login = self.sessions.login(host, &name, &password).await.ok();
        Ok(Response::new(pb::RecoverResponse {
            session: login.map(|login| token_of(&login, &note_of(&request))),
            recovery_code: recovered.recovery_code.to_text().to_string(),
        }))
    }

    async fn list_sessions(
        &self,
        request: Request<pb::ListSessionsRequest>,
    ) -> Result<Response<pb::ListSessionsResponse>, Status> {
        let Call { hash, session, permit: _permit, .. } = self.admit(request).await?;
        let mut open =
            session.open_sessions().await.map_err(|error| self.refused(&hash, &error))?;
        session.add_origins(&mut open).await;
        Ok(Response::new(pb::ListSessionsResponse {
            sessions: open.into_iter().map(open_session).collect(),
        }))
    }

    async fn end_session(
        &self,
        request: Request<pb::EndSessionRequest>,
    ) -> Result<Response<pb::EndSessionResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let to_status = |error| self.refused(&hash, &error);
        let open = session.open_sessions().await.map_err(to_status)?;
        let ended = open.iter().find(|it| it.id.as_hash().to_string() == message.id);
        let text = "you have no open session with this ID";
        let ended =
            ended.ok_or_else(|| status(Code::NotFound, Reason::SessionUnknown, text, &[]))?;
        session.end_session(ended).await.map_err(to_status)?;
        self.end_transfers(&ended.id);
        self.sessions.forget(&ended.id);
        Ok(Response::new(pb::EndSessionResponse {}))
    }
}
