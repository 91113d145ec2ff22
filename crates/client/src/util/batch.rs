//! Adaptive request batching. Items queue while calls are in flight, and the next call takes as many as fit. A lone
//! item is sent at once; under load, batches fill up.
//!
//! One task per batcher owns the queue and the calls. It ends when the last handle is dropped.

mod window;

use std::collections::VecDeque;

use bytes::Bytes;
use coffer_service::grpc::caller::CapturedCaller;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use self::window::Window;
use crate::types::error::ClientError;

/// Queue capacity. Further senders block.
const QUEUE_MAX: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) items_max: usize,
    /// Maximum bytes per call. A larger item is sent alone.
    pub(crate) bytes_max: usize,
    /// While calls are in flight, a batch smaller than this waits for more items.
    pub(crate) eager_bytes: usize,
    pub(crate) calls_max: usize,
}

/// The properties of an item that determine batching.
pub(crate) struct Weight {
    /// Only items of the same group share a call.
    pub(crate) group: Bytes,
    pub(crate) bytes: usize,
}

/// Returns the queue positions of the items for the next call, or none if it is better to wait. Items of one group keep
/// their order.
pub(crate) fn plan(limits: &Limits, queue: &[&Weight], calls: usize) -> Vec<usize> {
    let Some(first) = queue.first() else { return Vec::new() };
    if calls >= limits.calls_max {
        return Vec::new();
    }
    let (mut taken, mut bytes, mut full) = (Vec::new(), 0, false);
    for (index, weight) in queue.iter().enumerate() {
        if weight.group != first.group {
            continue;
        }
        let fits = taken.is_empty() || bytes + weight.bytes <= limits.bytes_max;
        if !fits || taken.len() == limits.items_max {
            full = true;
            break;
        }
        taken.push(index);
        bytes += weight.bytes;
    }
    let should_send = full || calls == 0 || bytes >= limits.eager_bytes;
    if should_send { taken } else { Vec::new() }
}

struct QueuedItem<I, O> {
    weight: Weight,
    item: I,
    /// On a gateway, the API user that the audit log should name.
    caller: CapturedCaller,
    reply: oneshot::Sender<Result<O, ClientError>>,
}

/// The pending response to one item.
pub(crate) struct Pending<O>(oneshot::Receiver<Result<O, ClientError>>);

impl<O> Pending<O> {
    pub(crate) async fn answer(self) -> Result<O, ClientError> {
        self.0.await.unwrap_or(Err(ClientError::Stopped))
    }
}

/// Batches items of type `I` into calls that return an `O` for each.
pub(crate) struct Batcher<I, O> {
    queue: mpsc::Sender<QueuedItem<I, O>>,
}

impl<I: Send + 'static, O: Send + 'static> Batcher<I, O> {
    /// Starts a batcher. `call` handles one batch of one group, and returns one result per item in order, or fails the
    /// whole batch.
    pub(crate) fn start<C, F>(limits: Limits, call: C) -> Self
    where
        C: Fn(Bytes, Vec<I>) -> F + Send + 'static,
        F: Future<Output = Result<Vec<Result<O, ClientError>>, ClientError>> + Send + 'static,
    {
        Self::start_with(limits, |_| true, call)
    }

    /// Like [`Self::start`], for responses that may lack their payload. Only those for which `has_bytes` holds count
    /// towards the measured bandwidth.
    pub(crate) fn start_with<C, F>(limits: Limits, has_bytes: fn(&O) -> bool, call: C) -> Self
    where
        C: Fn(Bytes, Vec<I>) -> F + Send + 'static,
        F: Future<Output = Result<Vec<Result<O, ClientError>>, ClientError>> + Send + 'static,
    {
        let (queue, items) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(run(limits, items, has_bytes, call));
        Self { queue }
    }

    /// Enqueues an item. Items are batched in the order in which they were enqueued.
    pub(crate) async fn enqueue(&self, weight: Weight, item: I) -> Result<Pending<O>, ClientError> {
        let (reply, response) = oneshot::channel();
        let waiting = QueuedItem { weight, item, caller: CapturedCaller::current(), reply };
        self.queue.send(waiting).await.map_err(|_| ClientError::Stopped)?;
        Ok(Pending(response))
    }

    /// Enqueues an item and waits for its response.
    pub(crate) async fn answer(&self, weight: Weight, item: I) -> Result<O, ClientError> {
        self.enqueue(weight, item).await?.answer().await
    }
}

async fn run<I, O, C, F>(
    limits: Limits,
    mut items: mpsc::Receiver<QueuedItem<I, O>>,
    has_bytes: fn(&O) -> bool,
    call: C,
) where
    I: Send + 'static,
    O: Send + 'static,
    C: Fn(Bytes, Vec<I>) -> F + Send + 'static,
    F: Future<Output = Result<Vec<Result<O, ClientError>>, ClientError>> + Send + 'static,
{
    let mut queue: VecDeque<QueuedItem<I, O>> = VecDeque::new();
    let mut calls = JoinSet::new();
    let mut window = Window::new();
    let mut is_channel_open = true;
    while is_channel_open || !queue.is_empty() || !calls.is_empty() {
        while let Some(capacity) =
            queue.front().and_then(|first| window.budget_for(first.weight.bytes))
        {
            let limits = Limits { bytes_max: limits.bytes_max.min(capacity), ..limits };
            let weights: Vec<&Weight> = queue.iter().map(|waiting| &waiting.weight).collect();
            let next = plan(&limits, &weights, calls.len());
            let mut batch = take(&mut queue, &next);
            let Some(first) = batch.first_mut() else { break };
            let (group, caller) = (first.weight.group.clone(), std::mem::take(&mut first.caller));
            let started_call = window.begin(batch.iter().map(|waiting| waiting.weight.bytes).sum());
            let (items, replies): (Vec<I>, Vec<_>) =
                batch.into_iter().map(|waiting| (waiting.item, waiting.reply)).unzip();
            let responses = caller.scope(call(group, items));
            calls.spawn(async move {
                let responses = responses.await;
                let has_all = |all: &Vec<Result<O, _>>| all.iter().flatten().all(has_bytes);
                let delivered = responses.as_ref().map(has_all).map_err(Clone::clone);
                reply_all(replies, responses);
                (started_call, delivered)
            });
        }
        let is_held_back =
            queue.front().is_some_and(|first| window.budget_for(first.weight.bytes).is_none());
        tokio::select! {
            item = items.recv(), if is_channel_open && queue.len() < QUEUE_MAX => match item {
                Some(item) => {
                    queue.push_back(item);
                    // Drain the channel, so that items that arrived together share a batch.
                    while queue.len() < QUEUE_MAX && let Ok(item) = items.try_recv() {
                        queue.push_back(item);
                    }
                }
                None => is_channel_open = false,
            },
            Some(ended) = calls.join_next(), if !calls.is_empty() => match ended {
                Ok((call, Ok(true))) => window.succeeded(&call),
                // Fail the queue during an outage. Otherwise each held-back call would exhaust its retries in turn.
                Ok((call, Err(outage @ ClientError::Unavailable { .. }))) if is_held_back => {
                    window.failed(&call);
                    reply_all(queue.drain(..).map(|waiting| waiting.reply).collect(), Err(outage));
                }
                Ok((call, _)) => window.failed(&call),
                // A call panicked. Dropping the queue fails all waiters with `Stopped`.
                Err(_) => return,
            },
        }
    }
}

/// Takes the items at these ascending positions out of the queue.
fn take<T>(queue: &mut VecDeque<T>, positions: &[usize]) -> Vec<T> {
    let is_prefix = positions.iter().enumerate().all(|(index, position)| index == *position);
    if is_prefix {
        return queue.drain(..positions.len()).collect();
    }
    let mut taken = Vec::with_capacity(positions.len());
    let mut rest = VecDeque::with_capacity(queue.len());
    for (index, item) in queue.drain(..).enumerate() {
        if positions.binary_search(&index).is_ok() {
            taken.push(item);
        } else {
            rest.push_back(item);
        }
    }
    *queue = rest;
    taken
}

fn reply_all<O>(
    replies: Vec<oneshot::Sender<Result<O, ClientError>>>,
    responses: Result<Vec<Result<O, ClientError>>, ClientError>,
) {
    // Callers may have gone away, so send errors are ignored.
    match responses {
        Ok(responses) => {
            for (reply, response) in replies.into_iter().zip(responses) {
                let _ = reply.send(response);
            }
        }
        Err(error) => {
            for reply in replies {
                let _ = reply.send(Err(error.clone()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::sync::Arc;

    use futures_util::future::join_all;
    use tokio::time::{Duration, Instant, sleep, timeout};

    use super::*;

    const LIMITS: Limits = Limits { items_max: 3, bytes_max: 100, eager_bytes: 50, calls_max: 2 };

    fn weight(group: &'static str, bytes: usize) -> Weight {
        Weight { group: Bytes::from_static(group.as_bytes()), bytes }
    }

    /// Sends 24 MiB over a simulated link with a 1 s round trip and a 20 s call timeout. Returns the MiB delivered and
    /// the seconds elapsed.
    async fn send_over_link(per_mib: Duration) -> (usize, u64) {
        let limits = Limits { items_max: 4, bytes_max: 4 << 20, eager_bytes: 0, calls_max: 16 };
        let link = Arc::new(tokio::sync::Mutex::new(()));
        let batcher = Batcher::start(limits, move |_, items: Vec<()>| {
            let link = Arc::clone(&link);
            let delivered = async move {
                sleep(Duration::from_secs(1)).await;
                for () in &items {
                    let _link = link.lock().await;
                    sleep(per_mib).await;
                }
                items.into_iter().map(Ok).collect()
            };
            let timeout_error = ClientError::Unavailable { detail: "no answer in time".to_owned() };
            async { timeout(Duration::from_secs(20), delivered).await.or(Err(timeout_error)) }
        });
        let started = Instant::now();
        let responses = join_all((0..24).map(|_| batcher.answer(weight("a", 1 << 20), ()))).await;
        (responses.iter().flatten().count(), started.elapsed().as_secs())
    }

    /// A slow link is not overloaded, a high-latency link is filled, and a dead link fails quickly.
    #[tokio::test(start_paused = true)]
    async fn window_adapts_to_link_speed() {
        for ms in [1000, 1900, 4000, 8000] {
            assert_eq!(send_over_link(Duration::from_millis(ms)).await.0, 24, "{ms} ms for a MiB");
        }
        let (arrived, seconds) = send_over_link(Duration::ZERO).await;
        assert!(arrived == 24 && seconds <= 5, "{arrived} in {seconds} s");
        assert_eq!(send_over_link(Duration::from_secs(3600)).await, (0, 20));
    }

    #[test]
    fn planned_batches_respect_limits() {
        type Row<'a> = (&'a [(&'a str, usize)], usize, &'a [usize]);
        let rows: &[Row<'_>] = &[
            (&[], 0, &[]),
            // A lone item is sent at once, but waits while calls are in flight.
            (&[("a", 1)], 0, &[0]),
            (&[("a", 1)], 1, &[]),
            (&[("a", 60)], 1, &[0]),
            (&[("a", 60)], 2, &[]),
            // Full by items, full by bytes.
            (&[("a", 1), ("a", 1), ("a", 1), ("a", 1)], 1, &[0, 1, 2]),
            (&[("a", 40), ("a", 40), ("a", 40)], 1, &[0, 1]),
            (&[("a", 500), ("a", 1)], 1, &[0]),
            // Order within a group is kept: nothing overtakes what did not fit.
            (&[("a", 80), ("a", 40), ("a", 1)], 0, &[0]),
            // Other groups wait for their own call.
            (&[("a", 1), ("b", 1), ("a", 1)], 0, &[0, 2]),
        ];
        for (queue, calls, expected) in rows {
            let weights: Vec<Weight> = queue
                .iter()
                .map(|(group, bytes)| Weight {
                    group: group.as_bytes().to_vec().into(),
                    bytes: *bytes,
                })
                .collect();
            let queue: Vec<&Weight> = weights.iter().collect();
            assert_eq!(plan(&LIMITS, &queue, *calls), *expected, "{calls}");
        }
    }

    #[tokio::test]
    async fn items_get_own_responses_in_order() {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&seen);
        let limits = Limits { calls_max: 1, ..LIMITS };
        let batcher = Batcher::start(limits, move |_, items: Vec<u32>| {
            log.lock().extend(items.clone());
            async move {
                tokio::task::yield_now().await;
                if items.contains(&13) {
                    return Err(ClientError::NotLoggedIn);
                }
                Ok(items.into_iter().map(|item| Ok(item * 2)).collect())
            }
        });
        let mut pending = Vec::new();
        for item in 0..50u32 {
            pending.push((item, batcher.enqueue(weight("a", 30), item).await.unwrap()));
        }
        let mut failed = 0;
        for (item, response) in pending {
            match response.answer().await {
                Ok(response) => assert_eq!(response, item * 2),
                Err(_) => failed += 1,
            }
        }
        assert!((1..=3).contains(&failed));
        assert_eq!(*seen.lock(), (0..50).collect::<Vec<u32>>());
    }
}
