//! Idempotent uploads. Members remember a request's outcome for an hour, so a caller that lost the response gets the
//! original result, regardless of later writes.

use coffer_model::hash::Hash;
use coffer_model::id::{RequestId, WriteId};
use coffer_model::name::RemotePath;

use super::Committed;
use crate::history::past::Moment;
use crate::session::Session;
use crate::types::error::ClientError;

/// Derives the request IDs of one upload from its idempotency key. Each rejection advances to the next ID.
pub(super) struct IdempotentRequest {
    name: Option<WriteId>,
    attempt: u32,
}

impl IdempotentRequest {
    pub(super) fn of(name: Option<WriteId>) -> Self {
        Self { name, attempt: 0 }
    }

    /// The next request's ID, or `None` without an idempotency key.
    pub(super) fn id(&self) -> Option<RequestId> {
        let seed = [self.name?.as_bytes().as_slice(), &self.attempt.to_le_bytes()].concat();
        let hash = Hash::of("coffer/v1/client/request", &seed);
        hash.as_bytes().first_chunk().map(|id| RequestId::from_bytes(*id))
    }

    /// The result of an earlier attempt, if it was applied and the members still remember it.
    pub(super) async fn earlier_result(
        &mut self,
        session: &Session,
        path: &str,
    ) -> Result<Option<Committed>, ClientError> {
        while let Some(id) = self.id() {
            let response = match session.metadata.outcomes_of(id).await {
                // The cluster runs a release that does not store request outcomes.
                Err(ClientError::ReleaseMismatch) => {
                    self.name = None;
                    return Ok(None);
                }
                response => response?,
            };
            let Some((outcomes, revision)) = response else { return Ok(None) };
            if outcomes.iter().all(Result::is_ok) {
                return result_at_revision(session, path, revision).await.map(Some);
            }
            self.attempt += 1;
        }
        Ok(None)
    }
}

/// Reconstructs an upload's result from the state of the path at its revision.
async fn result_at_revision(
    session: &Session,
    path: &str,
    revision: u64,
) -> Result<Committed, ClientError> {
    let path: RemotePath = path.parse().map_err(|why| ClientError::invalid_name(path, why))?;
    let stat = session.as_of(Moment::Revision(revision)).await?.stat(&path).await?;
    Ok(Committed { version: stat.version, length: stat.length, etag: stat.etag })
}
