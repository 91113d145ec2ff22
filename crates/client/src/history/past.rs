//! Moments: a session that reads what there was.

use coffer_model::name::RemotePath;
use coffer_model::time::LogTime;

use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// A moment that can be read, by its time or as the cluster counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// What there was at this time.
    Time(LogTime),
    /// What there was at this revision.
    Revision(u64),
}

impl Session {
    /// The same session as it would have been at another moment: whatever it reads was there then. Nothing can be
    /// changed through it.
    #[boxed]
    pub async fn as_of(&self, moment: Moment) -> Result<Session, ClientError> {
        let time = match moment {
            Moment::Time(time) => time.unix_ms(),
            Moment::Revision(_) => u64::MAX,
        };
        let found = self.metadata.revisions_at(time).await?;
        let now = found.now;
        let at = match moment {
            Moment::Time(_) => found.then,
            Moment::Revision(u64::MAX) => now,
            Moment::Revision(revision) if revision > now => {
                let what =
                    format!("revision {revision} does not exist yet: the latest revision is {now}");
                return Err(ClientError::Invalid { what });
            }
            Moment::Revision(revision) => revision,
        };
        if found.first == 0 {
            let what = "reading history before all metadata members have finished upgrading";
            return Err(ClientError::Unsupported { what: what.to_owned() });
        }
        if at < found.first {
            let what = "no history is available for that time: the cluster's history starts later"
                .to_owned();
            return Err(ClientError::Invalid { what });
        }
        Ok(self.at_revision(at))
    }

    /// The same session, to which the present stands still: what is moved or removed while it goes through a tree is
    /// found where it was. Where the cluster keeps no history yet, or the path is there for the user only because everybody may
    /// read it, which shows the present only, it is the session itself.
    #[boxed]
    pub async fn snapshot(&self, path: &RemotePath) -> Result<Self, ClientError> {
        if self.metadata.at() > 0 || self.metadata.is_public(path).await? {
            return Ok(self.clone());
        }
        match self.as_of(Moment::Revision(u64::MAX)).await {
            Err(ClientError::Unsupported { .. } | ClientError::OtherRelease) => Ok(self.clone()),
            still => still,
        }
    }
}

/// The first revision that can be read as a whole; 0 where the cluster keeps no history yet.
pub(crate) async fn history_since(session: &Session) -> Result<u64, ClientError> {
    Ok(session.metadata.revisions_at(u64::MAX).await?.first)
}
