//! Entries on their way to one member over a line that is slower than Raft's patience.
//!
//! openraft waits for the answer to an append for one heartbeat, and then sends the same entries again, whole. Over a
//! slow line none of them would ever arrive. So a call goes on after Raft has stopped waiting, and the next attempt waits
//! for its answer instead of sending anew; heartbeats go beside it, or the member would take the leader for lost.

use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::storage::types::{LogId, TypeConfig, Vote};

/// How long entries may take to arrive, on a line that does not lose them, besides the time for their bytes.
const ARRIVED_WITHIN: Duration = Duration::from_secs(1);
/// A line of 1.2 Mbit/s is fast enough: the 4 MiB that one message has at most take half a minute.
const BYTES_PER_SECOND_MIN: usize = 150_000;

type Request = AppendEntriesRequest<TypeConfig>;
type Answer = Result<AppendEntriesResponse<u64>, Status>;

/// What is on its way to one member.
#[derive(Debug, Default)]
pub(crate) struct Appends(Option<Underway>);

#[derive(Debug)]
struct Underway {
    vote: Vote,
    before: Option<LogId>,
    last: LogId,
    answer: AbortOnDropHandle<Answer>,
}

/// How long a message may take. After that it is taken for lost, and sent again.
fn time_for(request: &Request) -> Duration {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.bytes().len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    let millis = bytes.sum::<usize>().saturating_mul(1000) / BYTES_PER_SECOND_MIN;
    ARRIVED_WITHIN + Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

async fn within(limit: Duration, answer: impl Future<Output = Answer>) -> Answer {
    let late = |_| Status::deadline_exceeded("timed out receiving log entries");
    timeout(limit, answer).await.map_err(late)?
}

impl Underway {
    /// Whether the answer to what is on its way is one to this request as well.
    fn answers(&self, request: &Request, last: LogId) -> bool {
        self.vote == request.vote && self.before == request.prev_log_id && self.last <= last
    }
}

impl Appends {
    /// Sends entries by `send`, or goes on waiting for them where they are on their way. It may be given up at any
    /// time, and tried again.
    pub(crate) async fn send<F>(
        &mut self,
        request: Request,
        send: impl Fn(Request, Duration) -> F,
    ) -> Answer
    where
        F: Future<Output = Answer> + Send + 'static,
    {
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else {
            return send(request, ARRIVED_WITHIN).await;
        };
        let underway = match self.0.take() {
            Some(underway) if underway.answers(&request, last) => {
                let heartbeat = Request {
                    vote: request.vote,
                    prev_log_id: request.prev_log_id,
                    leader_commit: None,
                    entries: Vec::new(),
                };
                // Its answer is noted where it arrives.
                tokio::spawn(timeout(ARRIVED_WITHIN, send(heartbeat, ARRIVED_WITHIN)));
                underway
            }
            _ => {
                let (vote, before, limit) = (request.vote, request.prev_log_id, time_for(&request));
                let answer = tokio::spawn(within(limit, send(request, limit)));
                Underway { vote, before, last, answer: AbortOnDropHandle::new(answer) }
            }
        };
        let sent = underway.last;
        // It is kept here while it is waited for: whoever gives up waiting drops this future, not the call.
        let answer = (&mut self.0.insert(underway).answer).await;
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

    /// Goal: entries arrive over a line that takes longer than Raft waits for an answer. Method: a line that takes six
    /// heartbeats, and a leader that waits for one; more entries come meanwhile.
    #[tokio::test(start_paused = true)]
    async fn entries_arrive_however_often_raft_stops_waiting() {
        let heartbeat = Duration::from_millis(150);
        let sent = Arc::new(Mutex::new(Vec::new()));
        let line = |request: Request, _| {
            sent.lock().push(request.entries.len());
            let takes = if request.entries.is_empty() { Duration::ZERO } else { heartbeat * 6 };
            async move {
                sleep(takes).await;
                Ok(AppendEntriesResponse::Success)
            }
        };
        let mut appends = Appends::default();
        let mut answer = None;
        for attempt in 0..20 {
            let request = request(if attempt < 3 { 6 } else { 9 });
            if let Ok(answered) = timeout(heartbeat, appends.send(request, line)).await {
                answer = Some(answered.unwrap());
                break;
            }
        }
        let AppendEntriesResponse::PartialSuccess(Some(last)) = answer.unwrap() else {
            panic!("only what was on its way has arrived")
        };
        assert_eq!(last.index, 6);
        let sent = sent.lock().clone();
        assert_eq!(sent[0], 2);
        assert!(sent.len() > 4 && sent[1..].iter().all(|entries| *entries == 0), "{sent:?}");
    }

    /// Goal: entries that were lost are sent again soon, not after the time that many bytes may take.
    #[tokio::test(start_paused = true)]
    async fn lost_entries_are_sent_again_soon() {
        let line = |_: Request, _| std::future::pending::<Answer>();
        let mut appends = Appends::default();
        let began = tokio::time::Instant::now();
        let lost = appends.send(request(6), line).await.unwrap_err();
        assert_eq!(lost.code(), tonic::Code::DeadlineExceeded);
        assert!(began.elapsed() < Duration::from_secs(2));
    }

    #[tokio::test(start_paused = true)]
    async fn another_term_waits_for_nothing_of_the_one_before() {
        let line = |request: Request, _| async move {
            sleep(Duration::from_secs(u64::from(request.vote.leader_id().term == 1))).await;
            Ok(AppendEntriesResponse::Success)
        };
        let mut appends = Appends::default();
        let soon = Duration::from_millis(100);
        assert!(timeout(soon, appends.send(request(6), line)).await.is_err());
        let next = Request { vote: Vote::new_committed(2, 1), ..request(6) };
        let answer = timeout(soon, appends.send(next, line)).await.unwrap().unwrap();
        assert!(matches!(answer, AppendEntriesResponse::Success));
    }
}
