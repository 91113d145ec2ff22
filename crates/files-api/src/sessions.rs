//! The gateway's session cache, keyed by bearer token. On a miss, the session is loaded from the cluster, so any
//! gateway can serve any session and a restart ends none.
//!
//! A cached session holds keys in memory. The cache is bounded, and an entry is dropped, which wipes its keys, on
//! logout, revocation, idle timeout or expiry.
//!
//! On the user's own machine, [`LocalLogin`] replaces the cache.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use coffer_client::{
    AccountOptions, BearerToken, ClientError, CustodySession, Engine, Registered, Session,
    TokenDigest,
};
use coffer_model::name::UserName;
use coffer_model::session::{CertificateHash, SESSION_MS_MAX};
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::note;
use parking_lot::Mutex;
use tonic::{Code, Request, Status};

use super::convert::{error_status, unauthenticated};
use super::limits::Limits;
use super::local_login::LocalLogin;

/// Idle timeout of a cached session.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(15 * 60);
/// Maximum lifetime of a cached session; the cluster expires it no later.
const OPEN_MAX: Duration = Duration::from_millis(SESSION_MS_MAX);
/// Cache capacity. The least recently used session is evicted, and reloaded on its next call.
const SESSIONS_MAX: usize = 1024;

pub(crate) struct Sessions {
    engine: Engine,
    open: Mutex<HashMap<CertificateHash, CachedSession>>,
    local: Option<LocalLogin>,
}

/// Where a login takes place: on a gateway or in the local console.
pub(crate) enum Host<'a> {
    Gateway,
    /// The local console, with the token that will be bound to the new login.
    Local(&'a LocalLogin, BearerToken),
}

struct CachedSession {
    session: Session,
    check: TokenDigest,
    times: SessionTimes,
}

/// When a session was cached, and when it was last used.
#[derive(Clone, Copy)]
struct SessionTimes {
    opened: Instant,
    used: Instant,
}

impl SessionTimes {
    fn is_stale(self, now: Instant) -> bool {
        now.duration_since(self.used) >= IDLE_MAX || now.duration_since(self.opened) >= OPEN_MAX
    }
}

impl Sessions {
    pub(crate) fn new(engine: Engine, local: Option<LocalLogin>) -> Self {
        Self { engine, open: Mutex::new(HashMap::new()), local }
    }

    pub(crate) const fn local(&self) -> Option<&LocalLogin> {
        self.local.as_ref()
    }

    /// Admits a call that needs no login. On the user's machine it still needs a console token.
    pub(crate) fn host<T>(&self, request: &Request<T>) -> Result<Host<'_>, Status> {
        let Some(local) = &self.local else { return Ok(Host::Gateway) };
        let token = bearer_token(request)?;
        local.check(&token)?;
        Ok(Host::Local(local, token))
    }

    /// Rejects logging in as a different user while the machine has a valid session, unless the console token belongs
    /// to that session.
    pub(crate) async fn check_login_as(
        &self,
        host: &Host<'_>,
        name: &UserName,
    ) -> Result<(), Status> {
        let Host::Local(local, token) = host else { return Ok(()) };
        if let Some((id, session)) = local.current(&self.engine).await
            && session.name() != name
            && session.time_left_ms() > 0
            && local.check(token)? != Some(id)
        {
            let text = "another user has logged in on this computer; press Enter in the terminal for a new link";
            return Err(status(Code::FailedPrecondition, Reason::Refused, text, &[]));
        }
        Ok(())
    }

    pub(crate) async fn login(
        &self,
        host: Host<'_>,
        name: &UserName,
        password: &str,
    ) -> Result<CustodySession, ClientError> {
        match host {
            Host::Gateway => {
                let login = self.engine.login_in_custody(name, password).await?;
                self.keep(&login.token, login.session.clone());
                Ok(login)
            }
            Host::Local(local, token) => {
                let state = self.engine.login(name, password).await?;
                let session = local.replace(&token, &self.engine, state).await?;
                Ok(CustodySession { token, session })
            }
        }
    }

    /// Registers a user, in gateway or local custody according to `host`, and logs in.
    pub(crate) async fn register(
        &self,
        host: Host<'_>,
        name: &UserName,
        password: &str,
        invite: Option<Vec<u8>>,
    ) -> Result<(Registered, Option<CustodySession>), ClientError> {
        if let Host::Gateway = host {
            let (registered, login) =
                self.engine.register_in_custody(name, password, invite).await?;
            self.keep(&login.token, login.session.clone());
            return Ok((registered, Some(login)));
        }
        let options = AccountOptions { invite, ..AccountOptions::standard() };
        let registered = self.engine.register(name, password, &options).await?;
        // The recovery code is not stored anywhere, so a failed login must not fail the call.
        Ok((registered, self.login(host, name, password).await.ok()))
    }

    /// Cached sessions, and the limit.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.open.lock().len(), SESSIONS_MAX)
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Resolves a request's token to its session, and attributes the call in the audit log. `bytes` is the size of the
    /// request.
    pub(crate) async fn of<T>(
        &self,
        request: &Request<T>,
        bytes: usize,
        limits: &Limits,
    ) -> Result<(CertificateHash, Session), Status> {
        let token = bearer_token(request)?;
        if let Some(local) = &self.local {
            return local.session_of(&token, &self.engine).await;
        }
        let hash = token.session();
        let session = match self.open_session(&token)? {
            Some(session) => session,
            None => {
                let _permit = limits.take_up(request, bytes).await?;
                // A concurrent call may have loaded the session meanwhile.
                match self.open_session(&token)? {
                    Some(session) => session,
                    None => {
                        let session = self.engine.take_up(&token).await;
                        let session = session.map_err(|error| error_status(&error))?;
                        self.keep(&token, session.clone());
                        session
                    }
                }
            }
        };
        note(request, |subject| {
            subject.session = Some(hash.as_hash().to_string());
            subject.principal = Some(session.principal().to_string());
        });
        Ok((hash, session))
    }

    fn open_session(&self, token: &BearerToken) -> Result<Option<Session>, Status> {
        let now = Instant::now();
        let mut open = self.open.lock();
        let Some(found) = open.get_mut(&token.session()) else { return Ok(None) };
        if !found.check.is_of(token) {
            return Err(error_status(&ClientError::WrongToken));
        }
        if found.times.is_stale(now) {
            open.remove(&token.session());
            return Ok(None);
        }
        found.times.used = now;
        Ok(Some(found.session.clone()))
    }

    fn keep(&self, token: &BearerToken, session: Session) {
        let now = Instant::now();
        let mut open = self.open.lock();
        if open.len() >= SESSIONS_MAX && !open.contains_key(&token.session()) {
            let oldest = open.iter().min_by_key(|(_, open)| open.times.used).map(|(hash, _)| *hash);
            oldest.map(|hash| open.remove(&hash));
        }
        let entry = CachedSession {
            session,
            check: token.check(),
            times: SessionTimes { opened: now, used: now },
        };
        open.insert(token.session(), entry);
    }

    /// Looks up the session of a call that was already admitted.
    pub(crate) fn find(&self, hash: &CertificateHash) -> Option<Session> {
        match &self.local {
            Some(local) => local.find(hash),
            None => self.open.lock().get(hash).map(|open| open.session.clone()),
        }
    }

    /// Looks up the session of a download link, and resets its idle timer.
    pub(crate) async fn touch(&self, hash: &CertificateHash) -> Option<Session> {
        if let Some(local) = &self.local {
            return local.current(&self.engine).await.filter(|(id, _)| id == hash).map(|it| it.1);
        }
        let mut open = self.open.lock();
        let found = open.get_mut(hash)?;
        found.times.used = Instant::now();
        Some(found.session.clone())
    }

    /// Evicts a session, which wipes its keys.
    pub(crate) fn forget(&self, hash: &CertificateHash) {
        self.open.lock().remove(hash);
    }

    /// Evicts idle and expired sessions.
    pub(crate) fn sweep(&self, now: Instant) {
        self.open.lock().retain(|_, open| !open.times.is_stale(now));
    }
}

fn bearer_token<T>(request: &Request<T>) -> Result<BearerToken, Status> {
    let required = || {
        let text = "missing header `authorization: Bearer <token>`; log in first";
        unauthenticated(Reason::TokenRequired, text)
    };
    let header = request.metadata().get("authorization").ok_or_else(required)?;
    let (scheme, token) =
        header.to_str().ok().and_then(|text| text.split_once(' ')).ok_or_else(required)?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return Err(required());
    }
    BearerToken::parse(token.trim())
        .map_err(|_| unauthenticated(Reason::TokenMalformed, "malformed token"))
}

#[cfg(test)]
mod tests {
    use coffer_service::grpc::status::reason_of;

    use super::*;

    #[test]
    fn idle_or_expired_session_is_stale() {
        let start = Instant::now();
        let at = |minutes: u64| start + Duration::from_secs(60 * minutes);
        let used = |minutes| SessionTimes { opened: start, used: at(minutes) };
        for (used, now, stale) in [
            (used(0), at(14), false),
            (used(0), at(15), true),
            (used(100), at(114), false),
            (used(100), at(115), true),
            (used(12 * 60 - 1), at(12 * 60 - 1), false),
            (used(12 * 60 - 1), at(12 * 60), true),
        ] {
            assert_eq!(used.is_stale(now), stale, "after {:?}", now.duration_since(start));
        }
    }

    #[test]
    fn token_errors_are_distinct_and_redacted() {
        let rows = [
            (None, "TOKEN_REQUIRED"),
            (Some("Basic canary-secret"), "TOKEN_REQUIRED"),
            (Some("canary-secret"), "TOKEN_REQUIRED"),
            (Some("Bearer canary-secret"), "TOKEN_MALFORMED"),
        ];
        for (header, expected) in rows {
            let mut request = Request::new(());
            if let Some(value) = header.and_then(|header| header.parse().ok()) {
                request.metadata_mut().insert("authorization", value);
            }
            let rejected = bearer_token(&request).err();
            let reason = rejected.as_ref().and_then(reason_of).map(|reason| reason.code);
            assert_eq!(reason.as_deref(), Some(expected));
            assert!(!format!("{rejected:?}").contains("canary"));
        }
    }
}
