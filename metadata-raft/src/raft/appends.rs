//! Keeps append RPCs in flight over links that are slower than openraft's timeout.
//!
//! openraft waits one heartbeat for a response and then resends all entries, so on a slow link none would ever arrive.
//! Here the call continues after that timeout, and the next attempt waits for it instead of resending. Separate
//! heartbeats keep the follower from starting an election.

use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::storage::types::{LogId, TypeConfig, Vote};

/// Base timeout of an append, in addition to its transfer time.
const BASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Slowest supported link, 1.2 Mbit/s: the largest message, 4 MiB, takes half a minute.
const BYTES_PER_SECOND_MIN: usize = 150_000;

type Request = AppendEntriesRequest<TypeConfig>;
type Answer = Result<AppendEntriesResponse<u64>, Status>;

/// The append in flight to one member.
#[derive(Debug, Default)]
pub(crate) struct Appends(Option<InFlightAppend>);

#[derive(Debug)]
struct InFlightAppend {
    vote: Vote,
    prev_log_id: Option<LogId>,
    last: LogId,
    answer: AbortOnDropHandle<Answer>,
}

/// The timeout after which a request counts as lost and is resent.
fn timeout_for(request: &Request) -> Duration {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.bytes().len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    let millis = bytes.sum::<usize>().saturating_mul(1000) / BYTES_PER_SECOND_MIN;
    BASE_TIMEOUT + Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

async fn within(limit: Duration, answer: impl Future<Output = Answer>) -> Answer {
    let late = |_| Status::deadline_exceeded("timed out receiving log entries");
    timeout(limit, answer).await.map_err(late)?
}

impl InFlightAppend {
    /// Whether the response to this append is also valid for `request`.
    fn covers(&self, request: &Request, last: LogId) -> bool {
        self.vote == request.vote && self.prev_log_id == request.prev_log_id && self.last <= last
    }
}

impl Appends {
    /// Sends entries, or resumes waiting if they are already in flight. Cancellation-safe.
    pub(crate) async fn send<F>(
        &mut self,
        request: Request,
        send: impl Fn(Request, Duration) -> F,
    ) -> Answer
    where
        F: Future<Output = Answer> + Send + 'static,
    {
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else {
            return send(request, BASE_TIMEOUT).await;
        };
        let in_flight = match self.0.take() {
            Some(in_flight) if in_flight.covers(&request, last) => {
                let heartbeat = Request {
                    vote: request.vote,
                    prev_log_id: request.prev_log_id,
                    leader_commit: None,
                    entries: Vec::new(),
                };
                // `send` records the response itself.
                tokio::spawn(timeout(BASE_TIMEOUT, send(heartbeat, BASE_TIMEOUT)));
                in_flight
            }
            _ => {
                let (vote, prev_log_id, limit) =
                    (request.vote, request.prev_log_id, timeout_for(&request));
                let answer = tokio::spawn(within(limit, send(request, limit)));
                InFlightAppend { vote, prev_log_id, last, answer: AbortOnDropHandle::new(answer) }
            }
        };
        let sent = in_flight.last;
        // Keep the call in `self`, so that dropping this future does not cancel it.
        let answer = (&mut self.0.insert(in_flight).answer).await;
        self.0 = None;
        match answer {
            Ok(Ok(AppendEntriesResponse::Success)) if sent < last => {
                Ok(AppendEntriesResponse::PartialSuccess(Some(sent)))
            }
            Ok(answer) => answer,
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;
    use std::sync::Arc;

    use openraft::CommittedLeaderId;
    use tokio::time::sleep;

    use super::*;
    use crate::storage::types::Entry;

    fn request(upto: u64) -> Request {
        let id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
        let entry = |index| Entry { log_id: id(index), payload: EntryPayload::Blank };
        Request {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(4)),
            leader_commit: None,
            entries: (5..=upto).map(entry).collect(),
        }
    }

    /// An append takes six heartbeat intervals, openraft waits for only one, and more entries arrive meanwhile.
    #[tokio::test(start_paused = true)]
    async fn slow_append_survives_raft_timeouts() {
        let heartbeat = Duration::from_millis(150);
        let sent = Arc::new(Mutex::new(Vec::new()));
        let link = |request: Request, _| {
            sent.lock().push(request.entries.len());
            let latency = if request.entries.is_empty() { Duration::ZERO } else { heartbeat * 6 };
            async move {
                sleep(latency).await;
                Ok(AppendEntriesResponse::Success)
            }
        };
        let mut appends = Appends::default();
        let mut answer = None;
        for attempt in 0..20 {
            let request = request(if attempt < 3 { 6 } else { 9 });
            if let Ok(answered) = timeout(heartbeat, appends.send(request, link)).await {
                answer = Some(answered.unwrap());
                break;
            }
        }
        let AppendEntriesResponse::PartialSuccess(Some(last)) = answer.unwrap() else {
            panic!("expected a partial success")
        };
        assert_eq!(last.index, 6);
        let sent = sent.lock().clone();
        assert_eq!(sent[0], 2);
        assert!(sent.len() > 4 && sent[1..].iter().all(|entries| *entries == 0), "{sent:?}");
    }

    /// A small append times out quickly, because the timeout scales with its size.
    #[tokio::test(start_paused = true)]
    async fn lost_small_append_times_out_quickly() {
        let link = |_: Request, _| std::future::pending::<Answer>();
        let mut appends = Appends::default();
        let began = tokio::time::Instant::now();
        let lost = appends.send(request(6), link).await.unwrap_err();
        assert_eq!(lost.code(), tonic::Code::DeadlineExceeded);
        assert!(began.elapsed() < Duration::from_secs(2));
    }

    #[tokio::test(start_paused = true)]
    async fn new_term_ignores_earlier_append() {
        let link = |request: Request, _| async move {
            sleep(Duration::from_secs(u64::from(request.vote.leader_id().term == 1))).await;
            Ok(AppendEntriesResponse::Success)
        };
        let mut appends = Appends::default();
        let soon = Duration::from_millis(100);
        assert!(timeout(soon, appends.send(request(6), link)).await.is_err());
        let next = Request { vote: Vote::new_committed(2, 1), ..request(6) };
        let answer = timeout(soon, appends.send(next, link)).await.unwrap().unwrap();
        assert!(matches!(answer, AppendEntriesResponse::Success));
    }
}
