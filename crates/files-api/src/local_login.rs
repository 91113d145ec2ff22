//! Authentication for the local console. It shares the command line's login: the session file decides who is logged in.
//!
//! A one-time code is exchanged for a token. The token gives access to the login that existed at that time or was made
//! with it, and to renewals of that login. After a logout it can only log in again.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use coffer_client::{
    BearerToken, ClientError, Engine, Session, SessionFile, SessionState, TokenDigest,
};
use coffer_model::hash::Hash;
use coffer_model::session::CertificateHash;
use coffer_model::time::LogTime;
use coffer_service::grpc::status::Reason;
use parking_lot::Mutex;
use tonic::Status;
use zeroize::Zeroizing;

use crate::convert::{error_status, unauthenticated};
use crate::random::random_bytes;

const CODE_LIFETIME: Duration = Duration::from_secs(120);
/// Maximum number of codes, and of tokens. The oldest is evicted.
const KEPT_MAX: usize = 64;

pub(crate) struct LocalLogin {
    file: SessionFile,
    /// Hashes of unused codes, and when each expires.
    codes: Mutex<VecDeque<(Hash, Instant)>>,
    tokens: Mutex<VecDeque<Token>>,
    current: tokio::sync::Mutex<Option<CurrentLogin>>,
}

struct Token {
    check: TokenDigest,
    login: Option<CertificateHash>,
}

/// The login in the session file.
struct CurrentLogin {
    /// The hash of the login's first certificate, which identifies it across renewals.
    id: CertificateHash,
    expires: LogTime,
    session: Session,
}

fn push_bounded<T>(queue: &Mutex<VecDeque<T>>, item: T) {
    let mut queue = queue.lock();
    if queue.len() >= KEPT_MAX {
        queue.pop_front();
    }
    queue.push_back(item);
}

fn hash_of(code: &str) -> Hash {
    Hash::of("coffer/v1/console/code", code.as_bytes())
}

impl LocalLogin {
    pub(crate) fn new(file: SessionFile) -> Self {
        let (codes, tokens, current) = Default::default();
        Self { file, codes, tokens, current }
    }

    pub(crate) fn new_code(&self, now: Instant) -> Result<Zeroizing<String>, Status> {
        let code = Zeroizing::new(hex::encode(random_bytes::<16>()?));
        push_bounded(&self.codes, (hash_of(&code), now + CODE_LIFETIME));
        Ok(code)
    }

    fn redeem_code(&self, code: &str, now: Instant) -> Result<(), Status> {
        let (mut codes, hash) = (self.codes.lock(), hash_of(code));
        let at = codes.iter().position(|(it, expires)| *it == hash && now < *expires);
        at.and_then(|at| codes.remove(at)).map(drop).ok_or_else(|| {
            let text = "this link was already used or has expired; press Enter in the terminal for a new one";
            unauthenticated(Reason::TokenUnknown, text)
        })
    }

    /// Exchanges a code for a token.
    pub(crate) async fn open(&self, code: &str, engine: &Engine) -> Result<BearerToken, Status> {
        self.redeem_code(code, Instant::now())?;
        let login = self.current(engine).await.map(|(id, _)| id);
        let token =
            BearerToken::generate(CertificateHash::from_hash(Hash::from_bytes(random_bytes()?)));
        push_bounded(&self.tokens, Token { check: token.check(), login });
        Ok(token)
    }

    /// The login that a token was issued for, if any.
    pub(crate) fn check(&self, token: &BearerToken) -> Result<Option<CertificateHash>, Status> {
        let tokens = self.tokens.lock();
        tokens.iter().find(|it| it.check.is_of(token)).map(|it| it.login).ok_or_else(|| {
            unauthenticated(
                Reason::TokenUnknown,
                "unknown token; open the link that `coffer console` prints",
            )
        })
    }

    pub(crate) async fn session_of(
        &self,
        token: &BearerToken,
        engine: &Engine,
    ) -> Result<(CertificateHash, Session), Status> {
        let login = self.check(token)?;
        let current = self.current(engine).await.filter(|(id, _)| Some(*id) == login);
        let (id, session) = current.ok_or_else(|| error_status(&ClientError::SessionExpired))?;
        session.load_watermarks().await.map_err(|error| error_status(&error))?;
        Ok((id, session))
    }

    /// Reloads the session file, and returns its login. Follows renewals, logouts and new logins.
    pub(crate) async fn current(&self, engine: &Engine) -> Option<(CertificateHash, Session)> {
        let mut current = self.current.lock().await;
        let load = || self.file.load().ok().filter(|it| it.cluster() == engine.pinned().cluster);
        let Some(state) = load() else {
            close(current.take()).await;
            return None;
        };
        let expires = state.expires();
        let is_kept = match current.as_mut() {
            Some(known) if (known.expires, known.session.name()) == (expires, state.name()) => true,
            // Treat the changed file as a renewal only if the known login is still valid.
            Some(known) => {
                known.session.check_login().await.is_ok() && known.session.continue_as(state)
            }
            None => false,
        };
        match current.as_mut().filter(|_| is_kept) {
            Some(known) => known.expires = expires,
            None => {
                close(current.take()).await;
                *current = load().and_then(|state| CurrentLogin::of(engine, state).ok());
            }
        }
        current.as_ref().map(|it| (it.id, it.session.clone()))
    }

    /// Saves a new login to the session file, and gives `token` access to it.
    pub(crate) async fn replace(
        &self,
        token: &BearerToken,
        engine: &Engine,
        state: SessionState,
    ) -> Result<Session, ClientError> {
        let mut current = self.current.lock().await;
        self.file.save(&state)?;
        close(current.take()).await;
        let new = current.insert(CurrentLogin::of(engine, state)?);
        if let Some(token) = self.tokens.lock().iter_mut().find(|it| it.check.is_of(token)) {
            token.login = Some(new.id);
        }
        Ok(new.session.clone())
    }

    /// The session with this ID. Does not wait: returns `None` while the session file is being read.
    pub(crate) fn find(&self, id: &CertificateHash) -> Option<Session> {
        let current = self.current.try_lock().ok()?;
        current.as_ref().filter(|it| it.id == *id).map(|it| it.session.clone())
    }

    /// Erases the keys, here and in the session file.
    pub(crate) async fn wipe(&self) -> Result<(), ClientError> {
        let mut current = self.current.lock().await;
        close(current.take()).await;
        self.file.wipe()
    }
}

/// Saves the cluster state that a login has verified.
pub(crate) async fn save_watermarks(session: &Session) {
    if let Err(error) = session.save_watermarks().await {
        tracing::warn!(%error, "cannot save the verified cluster state");
    }
}

async fn close(login: Option<CurrentLogin>) {
    if let Some(login) = login {
        save_watermarks(&login.session).await;
    }
}

impl CurrentLogin {
    fn of(engine: &Engine, state: SessionState) -> Result<Self, ClientError> {
        let session = engine.session(state)?;
        Ok(Self { id: session.certificate(), expires: session.expires(), session })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_is_single_use_and_expires() {
        let (login, now) = (LocalLogin::new(SessionFile::at("unused")), Instant::now());
        let [first, second] = [(); 2].map(|()| login.new_code(now).unwrap());
        assert!(login.redeem_code("", now).is_err());
        assert!(login.redeem_code(&first, now + CODE_LIFETIME / 2).is_ok());
        assert!(login.redeem_code(&first, now).is_err());
        assert!(login.redeem_code(&second, now + CODE_LIFETIME).is_err());
    }
}
