//! Point-in-time reads: sessions that read an earlier revision.

use coffer_model::name::RemotePath;
use coffer_model::time::LogTime;

use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// A point in history, by time or by revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    Time(LogTime),
    Revision(u64),
}

impl Session {
    /// A read-only session that sees the cluster as it was at `moment`.
    #[boxed]
    pub async fn as_of(&self, moment: Moment) -> Result<Session, ClientError> {
        let time = match moment {
            Moment::Time(time) => time.unix_ms(),
            Moment::Revision(_) => u64::MAX,
        };
        let revisions = self.metadata.revisions_at(time).await?;
        let now = revisions.now;
        let target_revision = match moment {
            Moment::Time(_) => revisions.then,
            Moment::Revision(u64::MAX) => now,
            Moment::Revision(revision) if revision > now => {
                let what =
                    format!("revision {revision} does not exist yet: the latest revision is {now}");
                return Err(ClientError::Invalid { what });
            }
            Moment::Revision(revision) => revision,
        };
        if revisions.first == 0 {
            let what = "reading history before all metadata members have finished upgrading";
            return Err(ClientError::Unsupported { what: what.to_owned() });
        }
        if target_revision < revisions.first {
            let what = "no history is available for that time: the cluster's history starts later"
                .to_owned();
            return Err(ClientError::Invalid { what });
        }
        Ok(self.at_revision(target_revision))
    }

    /// A session fixed at the current revision, so that a tree walk is unaffected by concurrent moves and removals.
    /// Returns this session unchanged if the cluster keeps no history yet, or if the user has only public access to the
    /// path, which excludes history.
    #[boxed]
    pub async fn snapshot(&self, path: &RemotePath) -> Result<Self, ClientError> {
        if self.metadata.at() > 0 || self.metadata.is_public(path).await? {
            return Ok(self.clone());
        }
        match self.as_of(Moment::Revision(u64::MAX)).await {
            Err(ClientError::Unsupported { .. } | ClientError::ReleaseMismatch) => Ok(self.clone()),
            result => result,
        }
    }
}

/// The earliest revision that is fully readable, or 0 if the cluster keeps no history yet.
pub(crate) async fn history_since(session: &Session) -> Result<u64, ClientError> {
    Ok(session.metadata.revisions_at(u64::MAX).await?.first)
}
