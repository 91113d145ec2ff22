//! Puts with a name of the caller's. Members remember for an hour what became of a request, so whoever has lost the answer
//! gets it again, whatever was written since.

use coffer_model::hash::Hash;
use coffer_model::id::{RequestId, WriteId};
use coffer_model::name::RemotePath;

use super::Committed;
use crate::history::past::Moment;
use crate::session::Session;
use crate::types::error::ClientError;

/// The requests of one put, of which each next one follows on a refusal.
pub(super) struct NamedRequest {
    name: Option<WriteId>,
    attempt: u32,
}

impl NamedRequest {
    pub(super) fn of(name: Option<WriteId>) -> Self {
        Self { name, attempt: 0 }
    }

    /// The id of the next request; none for a put without a name.
    pub(super) fn id(&self) -> Option<RequestId> {
        let seed = [self.name?.as_bytes().as_slice(), &self.attempt.to_le_bytes()].concat();
        let hash = Hash::of("coffer/v1/client/request", &seed);
        hash.as_bytes().first_chunk().map(|id| RequestId::from_bytes(*id))
    }

    /// What became of this put before, if it was applied and that is remembered.
    pub(super) async fn answered(
        &mut self,
        session: &Session,
        path: &str,
    ) -> Result<Option<Committed>, ClientError> {
        while let Some(id) = self.id() {
            let answer = match session.metadata.outcomes_of(id).await {
                // A cluster of a release that does not remember.
                Err(ClientError::OtherRelease) => {
                    self.name = None;
                    return Ok(None);
                }
                answer => answer?,
            };
            let Some((outcomes, revision)) = answer else { return Ok(None) };
            if outcomes.iter().all(Result::is_ok) {
                return held(session, path, revision).await.map(Some);
            }
            self.attempt += 1;
        }
        Ok(None)
    }
}

/// What the put made: what the path held right after it.
async fn held(session: &Session, path: &str, revision: u64) -> Result<Committed, ClientError> {
    let path: RemotePath = path.parse().map_err(|why| ClientError::invalid_name(path, why))?;
    let stat = session.as_of(Moment::Revision(revision)).await?.stat(&path).await?;
    Ok(Committed { version: stat.version, length: stat.length, etag: stat.etag })
}
