//! Batches metadata queries and verifies their answers.

use std::sync::Arc;

use bytes::Bytes;
use coffer_model::encoding::encode;
use coffer_model::id::{InodeId, NameTag};
use coffer_model::object::Object;

use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;
use coffer_proto::{QUERIES_PER_READ, v1 as pb};
use futures_util::future::join_all;

use super::proofs::Proven;
use super::wrong_answer;
use crate::metadata::connection::Connection;
use crate::types::error::ClientError;
use crate::util::batch::{Batcher, Limits, Weight};

/// Answers with their proofs. Each leaf is verified when it is used.
pub(crate) struct QueryResult {
    pub(crate) proven: Arc<Proven>,
    pub(crate) answers: Vec<Answer>,
    pub(crate) revision: u64,
}

impl QueryResult {
    /// Extracts the single answer to an object query.
    pub(crate) fn into_object(
        mut self,
    ) -> Result<(Arc<Proven>, Option<pb::ProvenLeaf>), ClientError> {
        match (self.answers.pop(), self.answers.is_empty()) {
            (Some(Answer::Object(answer)), true) => Ok((self.proven, answer.leaf)),
            _ => Err(wrong_answer()),
        }
    }
}

/// Estimated size of one query's answer: a few leaves, their proofs and inline content.
const QUERY_BYTES: usize = 8 << 10;
/// Estimated answer size per requested slot.
const SLOT_BYTES: usize = 128;
/// Maximum estimated size of a batch, so that its response fits in one message.
const QUERY_BATCH_BYTES_MAX: usize = 2 << 20;
/// While a call is in flight, the next one waits until it has this many queries.
const EAGER_QUERIES: usize = 16;
/// Maximum query calls in flight.
const CALLS_MAX: usize = 4;

/// Batches a session's concurrent queries into one call. Sixteen queries cost little more than one.
pub(crate) struct QueryBatcher(Batcher<Query, QueryResult>);

impl QueryBatcher {
    pub(crate) fn start(connection: &Arc<Connection>) -> Self {
        let limits = Limits {
            items_max: QUERIES_PER_READ,
            bytes_max: QUERY_BATCH_BYTES_MAX,
            eager_bytes: EAGER_QUERIES * QUERY_BYTES,
            calls_max: CALLS_MAX,
        };
        let connection = Arc::clone(connection);
        Self(Batcher::start(limits, move |_, queries| {
            let connection = Arc::clone(&connection);
            async move { run_query_batch(&connection, queries).await }
        }))
    }

    pub(super) async fn ask(&self, query: Query) -> Result<QueryResult, ClientError> {
        let weight = Weight { group: Bytes::new(), bytes: weight_of(&query) };
        self.0.answer(weight, query).await
    }
}

fn weight_of(query: &Query) -> usize {
    let slots = match query {
        Query::Walk(pb::WalkQuery { want: Some(want), .. }) => {
            want.to_slot.saturating_sub(want.from_slot)
        }
        // A path response has several entries, each with its access record.
        Query::Path(_) => return 4 * QUERY_BYTES,
        Query::Content(content) => content.to_slot.saturating_sub(content.from_slot),
        Query::Walk(_)
        | Query::Object(_)
        | Query::Moment(_)
        | Query::Holdings(_)
        | Query::Trash(_)
        | Query::Request(_)
        | Query::Whereabouts(_)
        | Query::Vaults(_)
        | Query::Shared(_)
        | Query::Record(_)
        | Query::VaultsBelow(_)
        | Query::EarlierKeys(_)
        | Query::Retention(_)
        | Query::HistorySize(_)
        | Query::Endings(_)
        | Query::User(_) => 0,
    };
    let slots = usize::try_from(slots).unwrap_or(usize::MAX);
    QUERY_BYTES.saturating_add(slots.saturating_mul(SLOT_BYTES))
}

async fn run_query_batch(
    connection: &Connection,
    queries: Vec<Query>,
) -> Result<Vec<Result<QueryResult, ClientError>>, ClientError> {
    match connection.read(queries.clone()).await {
        Ok(QueryResult { proven, answers, revision }) => Ok(answers
            .into_iter()
            .map(|answer| {
                Ok(QueryResult { proven: Arc::clone(&proven), answers: vec![answer], revision })
            })
            .collect()),
        // The error may concern only one query, so retry each alone. A temporary error affects them all, and retrying
        // would only double the wait.
        Err(error) if queries.len() > 1 && !error.is_temporary() => {
            let individually = queries.into_iter().map(|query| connection.read(vec![query]));
            Ok(join_all(individually).await)
        }
        Err(error) => Err(error),
    }
}

impl Connection {
    /// Runs several queries at one revision, and verifies the authors of their ops.
    pub(crate) async fn read(&self, queries: Vec<Query>) -> Result<QueryResult, ClientError> {
        let result = self.ask(queries).await?;
        self.admit_authors(&result.proven.ops).await?;
        Ok(result)
    }

    /// Like [`Self::read`], but does not verify the authors.
    pub(crate) async fn ask(&self, queries: Vec<Query>) -> Result<QueryResult, ClientError> {
        debug_assert!(queries.len() <= QUERIES_PER_READ);
        let query_count = queries.len();
        let min_revision = self.seen.revision();
        let request = pb::ReadRequest {
            queries: queries.into_iter().map(|query| pb::Query { query: Some(query) }).collect(),
            min_revision,
        };
        let response = self
            .members
            .read(&self.login().credentials, request)
            .await?
            .map_err(|status| ClientError::of_status(&status))?;
        let proven = self.verifier.prove(&response.proofs.unwrap_or_default())?;
        self.admit_revision(response.revision, min_revision, &response.position).await?;
        proven.check_before(response.revision)?;
        self.clock.note(response.log_time_ms);
        let answers: Option<Vec<Answer>> =
            response.answers.into_iter().map(|answer| answer.answer).collect();
        match answers {
            Some(answers) if answers.len() == query_count => {
                Ok(QueryResult { proven: Arc::new(proven), answers, revision: response.revision })
            }
            _ => Err(ClientError::tampered("more or fewer answers than questions")),
        }
    }
}

pub(crate) fn object_query(object: &Object) -> Query {
    Query::Object(pb::ObjectQuery { object: encode(object).into() })
}

/// A query that follows a sequence of name tags.
pub(super) fn walk_query(directory: InodeId, tags: &[NameTag], want: pb::Want, at: u64) -> Query {
    Query::Walk(pb::WalkQuery {
        directory: id_bytes(directory),
        tags: tags.iter().map(|tag| tag.as_bytes().to_vec().into()).collect(),
        want: Some(want),
        at,
    })
}

/// Extracts the steps of a walk answer. Checks its revision, because a server without history would return the latest
/// state.
pub(super) fn walked(answer: Answer, at: u64) -> Result<Vec<pb::Entry>, ClientError> {
    match answer {
        Answer::Walk(answer) if answer.at == at => Ok(answer.steps),
        Answer::Walk(_) => Err(ClientError::ReleaseMismatch),
        _ => Err(wrong_answer()),
    }
}

pub(crate) fn id_bytes(inode: InodeId) -> bytes::Bytes {
    inode.as_bytes().to_vec().into()
}
