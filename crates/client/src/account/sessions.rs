//! Lists and revokes a user's open sessions on all machines.
//!
//! Session IDs come from the unverified audit log. The owner and state of each session are then verified.

use coffer_model::audit::EventQuery;
use coffer_model::hash::Hash;
use coffer_model::object::{Leaf, LeafHash, Object, SessionLeaf};
use coffer_model::op::{Change, Op};
use coffer_model::session::{CertificateHash, SESSION_MS_MAX, SignedCertificate};
use coffer_proto::QUERIES_PER_READ;

use crate::metadata::commit::PlannedOp;
use crate::session::Session;
use crate::types::clock::wall_clock_ms;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Audit actions that open or end sessions.
const ACTIONS: [&str; 3] = ["open_session", "end_sessions", "renew_user"];
/// Limit on the recent sessions that are checked. Only scripts exceed it in 12 hours.
const SESSIONS_MAX: usize = 1000;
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
    /// The network address of the login.
    pub from: Option<String>,
    /// The user agent of the login.
    pub program: Option<String>,
    certificate: SignedCertificate,
}

fn parse_hash(text: &str) -> Option<Hash> {
    let mut hash = [0; 32];
    hex::decode_to_slice(text, &mut hash).ok()?;
    Some(Hash::from_bytes(hash))
}

/// Where a session was opened, as reported by a server (unverified).
#[derive(Default)]
struct SessionOrigin {
    from: Option<String>,
    program: Option<String>,
}

impl Session {
    /// The user's open sessions, oldest first. The order is that of the audit log, because the start time in a certificate
    /// is only the client's estimate.
    #[boxed]
    pub async fn open_sessions(&self) -> Result<Vec<SessionInfo>, ClientError> {
        let mut opened = self.recently_opened().await?;
        let current = self.connection().login().credentials.certificate();
        if opened.iter().all(|(id, _)| *id != current) {
            opened.insert(0, (current, SessionOrigin::default()));
        }
        let mut open = Vec::new();
        for batch in opened.chunks(QUERIES_PER_READ) {
            let leaves = futures_util::future::try_join_all(
                batch.iter().map(|(id, _)| self.metadata.session_leaf(*id)),
            )
            .await?;
            for ((id, SessionOrigin { from, program }), leaf) in batch.iter().zip(leaves) {
                let Some(SessionLeaf { certificate, closed }) = leaf else { continue };
                let content = &certificate.certificate;
                let is_own = content.principal == self.principal();
                if !is_own || closed || content.expires <= self.connection().clock.now() {
                    continue;
                }
                open.push(SessionInfo {
                    id: *id,
                    began_ms: content.issued.unix_ms(),
                    expires_ms: content.expires.unix_ms(),
                    is_current: *id == current,
                    from: from.clone(),
                    program: program.clone(),
                    certificate,
                });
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

    /// Sessions that may still be open: those opened within the maximum session lifetime and after the last revocation
    /// of all sessions.
    async fn recently_opened(&self) -> Result<Vec<(CertificateHash, SessionOrigin)>, ClientError> {
        let query = EventQuery {
            since_ms: wall_clock_ms().saturating_sub(SESSION_MS_MAX + CLOCK_SKEW_MS),
            user: self.name().to_string(),
            actions: ACTIONS.map(str::to_owned).to_vec(),
            ..EventQuery::default()
        };
        let mut events = self.audit_events(query).await?;
        let mut opened: Vec<(CertificateHash, SessionOrigin)> = Vec::new();
        while let Some(event) = events.next().await? {
            if event.text("decision") != Some("allowed") {
                continue;
            }
            if event.text("action") != Some("open_session") {
                opened.clear();
                continue;
            }
            // Members of an earlier release do not log the session ID.
            let Some(id) = event.text("session").and_then(parse_hash) else { continue };
            let text = |field| event.text(field).map(str::to_owned);
            let origin = SessionOrigin { from: text("from"), program: text("user_agent") };
            let id = CertificateHash::from_hash(id);
            opened.retain(|(known, _)| *known != id);
            opened.push((id, origin));
            if opened.len() > SESSIONS_MAX {
                opened.remove(0);
            }
        }
        Ok(opened)
    }

    /// Closes this session in the log, which invalidates its key. The caller wipes the session file even if this fails.
    #[boxed]
    pub async fn close(&self) -> Result<(), ClientError> {
        self.close_session(self.connection().login().certificate.clone()).await
    }
}
