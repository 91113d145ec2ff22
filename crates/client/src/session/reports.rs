//! Reports verification failures, which only a client can detect, to the cluster. Best effort: it never fails an
//! operation.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coffer_proto::v1 as pb;
use parking_lot::Mutex;

use super::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// A session reports each kind of failure at most this often.
const REPORT_EVERY: Duration = Duration::from_secs(60);
/// A command that has already failed must not hang on its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureKind {
    /// A response failed signature verification or decryption.
    Forged,
    /// A response was older than one seen before.
    RolledBack,
    /// A user's key differs from the pinned one.
    ChangedKey,
    /// A chunk did not match its ID.
    WrongChunk,
}

impl FailureKind {
    /// The kind of an error, if it is a failed verification.
    pub const fn of(error: &ClientError) -> Option<Self> {
        match error {
            ClientError::Tampered { .. } | ClientError::WrongCluster { .. } => Some(Self::Forged),
            ClientError::RolledBack { .. }
            | ClientError::Contradicted { is_about_log: true, .. } => Some(Self::RolledBack),
            ClientError::Contradicted { .. } => Some(Self::Forged),
            ClientError::KeyChanged { .. } => Some(Self::ChangedKey),
            _ => None,
        }
    }

    const fn rule(self) -> &'static str {
        match self {
            Self::Forged => "forged",
            Self::RolledBack => "rolled_back",
            Self::ChangedKey => "changed_key",
            Self::WrongChunk => "wrong_chunk",
        }
    }
}

/// When each kind was last reported.
#[derive(Default)]
pub(super) struct Reported(Mutex<BTreeMap<FailureKind, Instant>>);

impl Reported {
    fn is_due(&self, kind: FailureKind) -> bool {
        let mut last = self.0.lock();
        let is_due = last.get(&kind).is_none_or(|last| last.elapsed() >= REPORT_EVERY);
        if is_due {
            last.insert(kind, Instant::now());
        }
        is_due
    }
}

impl Session {
    /// Reports a failed verification, which raises a finding. The report contains only its kind.
    #[boxed]
    pub async fn report(&self, kind: FailureKind) {
        if self.shared.reported.is_due(kind) {
            let rule = kind.rule().to_owned();
            self.send_report(pb::ReportFindingRequest { rule, ..Default::default() }).await;
        }
    }

    pub(crate) async fn send_report(&self, report: pb::ReportFindingRequest) {
        let connection = self.connection();
        let login = connection.login();
        let sent = connection.transport.report_finding(Some(&login.credentials), report);
        let _ = tokio::time::timeout(REPORT_TIMEOUT, sent).await;
    }
}
