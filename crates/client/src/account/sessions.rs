//! Lists and revokes a user's open sessions on all machines.
//!
//! The sessions come from the replicated state, in a signed answer. The audit log only adds where each was opened.

use std::collections::BTreeMap;
use std::time::Duration;

use coffer_model::audit::EventQuery;
use coffer_model::encoding::decode;
use coffer_model::hash::Hash;
use coffer_model::object::{Leaf, LeafHash, Object, SessionLeaf};
use coffer_model::op::{Change, Op};
use coffer_model::session::{CertificateHash, SESSION_MS_MAX, SignedCertificate};
use coffer_proto::v1::inquiry_request::Subject;
use coffer_proto::{QUERIES_PER_READ, v1 as pb};

use crate::metadata::commit::PlannedOp;
use crate::session::Session;
use crate::types::clock::wall_clock_ms;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Limit on the pages of a listing, which have up to 512 sessions each.
const PAGES_MAX: usize = 256;
/// Limit on the logins that are read from the audit log. Only scripts exceed it in 12 hours.
const LOGINS_MAX: usize = 1000;
/// A listing does not wait longer for the audit log, which a failed member can delay.
const ORIGINS_TIMEOUT: Duration = Duration::from_secs(5);
/// Allowed clock skew between members.
const CLOCK_SKEW_MS: u64 = 60 * 60 * 1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    pub id: CertificateHash,
    /// Start time, in ms since the Unix epoch.
    pub began_ms: u64,
    /// Expiry time, in ms since the Unix epoch.
    pub expires_ms: u64,
    /// Whether this is the caller's own session.
    pub is_current: bool,
    /// The network address of the login, if known (unverified).
    pub from: Option<String>,
    /// The user agent of the login, if known (unverified).
    pub program: Option<String>,
    certificate: SignedCertificate,
}

fn parse_hash(text: &str) -> Option<Hash> {
    let mut hash = [0; 32];
    hex::decode_to_slice(text, &mut hash).ok()?;
    Some(Hash::from_bytes(hash))
}

/// A login in the audit log.
struct LoggedLogin {
    id: CertificateHash,
    from: Option<String>,
    program: Option<String>,
}

impl Session {
    /// The user's open sessions, oldest first, without their origins. The order is that of the log, because the start time
    /// in a certificate is only the client's estimate.
    #[boxed]
    pub async fn open_sessions(&self) -> Result<Vec<SessionInfo>, ClientError> {
        let certificates = match self.indexed_sessions().await? {
            Some(certificates) => certificates,
            None => self.audited_sessions().await?,
        };
        let current = self.connection().login().credentials.certificate();
        let info = |certificate: SignedCertificate| {
            let content = &certificate.certificate;
            SessionInfo {
                id: content.hash(),
                began_ms: content.issued.unix_ms(),
                expires_ms: content.expires.unix_ms(),
                is_current: content.hash() == current,
                from: None,
                program: None,
                certificate,
            }
        };
        Ok(certificates.into_iter().map(info).collect())
    }

    /// Fills in the address and program of each login, as far as the audit log has them.
    #[boxed]
    pub async fn add_origins(&self, sessions: &mut [SessionInfo]) {
        let Ok(Ok((logins, _))) = tokio::time::timeout(ORIGINS_TIMEOUT, self.logins()).await else {
            return;
        };
        let mut logins: BTreeMap<_, _> = logins.into_iter().map(|it| (it.id, it)).collect();
        for session in sessions {
            if let Some(login) = logins.remove(&session.id) {
                (session.from, session.program) = (login.from, login.program);
            }
        }
    }

    /// The open sessions according to the members. `None` if they are of an earlier release.
    async fn indexed_sessions(&self) -> Result<Option<Vec<SignedCertificate>>, ClientError> {
        let (members, login) = (&self.connection().members, self.connection().login());
        let (mut sessions, mut after) = (Vec::new(), bytes::Bytes::new());
        for _ in 0..PAGES_MAX {
            let subject = Subject::Sessions(pb::SessionsInquiry { after });
            let page = members.inquire(Some(&login.credentials), Some(subject)).await?;
            let Some(mut page) = page else { return Ok(None) };
            sessions.append(&mut page.sessions);
            after = page.next_sessions;
            if after.is_empty() {
                sessions.sort_by_key(|session| session.sequence);
                let certificates = sessions.iter().map(|it| decode("session", &it.certificate));
                return Ok(Some(certificates.collect::<Result<_, _>>()?));
            }
        }
        let what = "there are too many sessions to list; `coffer passwd` revokes them all";
        Err(ClientError::Invalid { what: what.to_owned() })
    }

    /// The open sessions among the logins in the audit log, for a cluster of an earlier release.
    async fn audited_sessions(&self) -> Result<Vec<SignedCertificate>, ClientError> {
        let (logins, is_complete) = self.logins().await?;
        if !is_complete {
            let detail = "this cluster lists sessions from its audit log, which is incomplete; `coffer passwd` revokes \
                all sessions";
            return Err(ClientError::Unavailable { detail: detail.to_owned() });
        }
        let mut ids: Vec<CertificateHash> = logins.iter().map(|login| login.id).collect();
        let current = self.connection().login().credentials.certificate();
        if !ids.contains(&current) {
            ids.insert(0, current);
        }
        let (mut open, now) = (Vec::new(), self.connection().clock.now());
        for batch in ids.chunks(QUERIES_PER_READ) {
            let leaves = batch.iter().map(|id| self.metadata.session_leaf(*id));
            for leaf in futures_util::future::try_join_all(leaves).await?.into_iter().flatten() {
                let content = &leaf.certificate.certificate;
                if content.principal == self.principal() && !leaf.closed && content.expires > now {
                    open.push(leaf.certificate);
                }
            }
        }
        Ok(open)
    }

    /// Revokes a session, which invalidates its key.
    #[boxed]
    pub async fn end_session(&self, session: &SessionInfo) -> Result<(), ClientError> {
        self.close_session(session.certificate.clone()).await
    }

    pub(crate) async fn close_session(
        &self,
        certificate: SignedCertificate,
    ) -> Result<(), ClientError> {
        let key = certificate.certificate.hash();
        let object = Object::Session(key);
        let open = Leaf::Session(SessionLeaf { certificate: certificate.clone(), closed: false });
        let expected = Some(LeafHash::of(&self.connection().cluster, &object, None, &open));
        let leaf = SessionLeaf { certificate, closed: true };
        let op = Op::CloseSession { session: Change { key, expected, leaf } };
        let outcome = self.metadata.changes()?.apply(PlannedOp::new(op, Vec::new())).await?;
        outcome.map_err(|rejection| ClientError::rejected(rejection, "the session"))?;
        self.save_watermarks().await
    }

    /// The logins within the maximum session lifetime and after the last revocation of all sessions, and whether every
    /// member has returned its events.
    async fn logins(&self) -> Result<(Vec<LoggedLogin>, bool), ClientError> {
        let query = EventQuery {
            since_ms: wall_clock_ms().saturating_sub(SESSION_MS_MAX + CLOCK_SKEW_MS),
            user: self.name().to_string(),
            actions: ["open_session", "end_sessions", "renew_user"].map(str::to_owned).to_vec(),
            ..EventQuery::default()
        };
        let mut events = self.audit_events(query).await?;
        let (mut logins, mut is_complete) = (Vec::<LoggedLogin>::new(), true);
        while let Some(event) = events.next().await? {
            if event.text("decision") != Some("allowed") {
                continue;
            }
            if event.text("action") != Some("open_session") {
                (logins, is_complete) = (Vec::new(), true);
                continue;
            }
            // Members of an earlier release do not log the session ID.
            let Some(id) = event.text("session").and_then(parse_hash) else { continue };
            let (id, text) =
                (CertificateHash::from_hash(id), |it| event.text(it).map(str::to_owned));
            logins.retain(|login| login.id != id);
            logins.push(LoggedLogin { id, from: text("from"), program: text("user_agent") });
            if logins.len() > LOGINS_MAX {
                logins.remove(0);
                is_complete = false;
            }
        }
        Ok((logins, is_complete && events.silent().is_empty()))
    }

    /// Revokes the sessions that this one has replaced in its [`crate::SessionFile`].
    #[boxed]
    pub async fn close_replaced(
        &self,
        replaced: Vec<SignedCertificate>,
    ) -> Result<(), ClientError> {
        for certificate in replaced {
            match self.close_session(certificate).await {
                // It was lost in a recovery or a rollback.
                Err(ClientError::NotFound { .. }) => {}
                closed => closed?,
            }
        }
        Ok(())
    }

    /// Closes this session in the log, which invalidates its key. The caller wipes the session file even if this fails.
    #[boxed]
    pub async fn close(&self) -> Result<(), ClientError> {
        self.close_session(self.connection().login().certificate.clone()).await
    }
}
