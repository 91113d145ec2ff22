//! A bounded buffer of audit lines awaiting delivery to the cluster's log. When it is full, lines are dropped, and the
//! next line reports how many.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use borsh::{BorshDeserialize, BorshSerialize};
use parking_lot::{Mutex, MutexGuard};
use prometheus::{Gauge, IntCounter};
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

/// Maximum buffered bytes per series.
pub(crate) const OUTBOX_BYTES_MAX: usize = 8 << 20;
/// Maximum bytes per batch.
const BATCH_BYTES_MAX: usize = 1 << 20;
const SEND_INTERVAL: Duration = Duration::from_secs(1);
/// When idle, an empty request is sent after this many intervals, to measure the clock offset.
const IDLE_INTERVALS_MAX: u32 = 15;
/// Timeout for the final delivery at shutdown.
const FINAL_SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// An audit log stream with its own storage, hash chain and expiry, so that many reads cannot displace changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Series {
    /// Reads and listings.
    Reads,
    /// All actions other than reads and listings.
    Changes,
}

impl Series {
    pub const ALL: [Self; 2] = [Self::Reads, Self::Changes];

    /// The series of an action's events.
    pub(super) fn of(action: &str) -> Self {
        if ["read", "list"].contains(&action) { Self::Reads } else { Self::Changes }
    }
}

/// Consecutive lines of one series.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct Batch {
    pub series: Series,
    /// A random ID, generated at each process start.
    pub run: u32,
    /// The sequence number of the first line within this run.
    pub first: u64,
    /// JSON objects, without newlines.
    pub lines: Vec<Vec<u8>>,
}

/// The delivery buffer. Clones share it.
#[derive(Clone, Debug)]
pub struct Outbox(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    queues: [Mutex<Queue>; 2],
    lost: IntCounter,
    clock_offset: Gauge,
    /// Requests an immediate delivery.
    wake: Notify,
    delivered: Notify,
}

#[derive(Debug)]
struct Queue {
    run: u32,
    /// The sequence number of the oldest queued line.
    first: u64,
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Lines dropped since the last one was queued.
    lost: u64,
}

impl Outbox {
    pub(crate) fn new(lost: IntCounter, clock_offset: Gauge) -> Self {
        let queue = || {
            // Random, so that lines of a new run are not mistaken for retries.
            let run = getrandom::u32().unwrap_or(0) % 100_000_000;
            let (lines, bytes, lost) = (VecDeque::new(), 0, 0);
            Mutex::new(Queue { run, first: 1, lines, bytes, lost })
        };
        let (wake, delivered) = (Notify::new(), Notify::new());
        Self(Arc::new(Shared { queues: [queue(), queue()], lost, clock_offset, wake, delivered }))
    }

    fn queue(&self, series: Series) -> MutexGuard<'_, Queue> {
        let queue = &self.0.queues[usize::from(series == Series::Changes)];
        queue.lock()
    }

    /// Queues a line. If lines were dropped before it, `lost` builds a line that reports the count.
    pub(super) fn push(
        &self,
        series: Series,
        line: Vec<u8>,
        lost: impl FnOnce(u64) -> Option<Vec<u8>>,
    ) {
        let mut queue = self.queue(series);
        if queue.bytes + line.len() > OUTBOX_BYTES_MAX {
            queue.lost += 1;
            self.0.lost.inc();
            return;
        }
        let missing = std::mem::take(&mut queue.lost);
        let missing = if missing > 0 { lost(missing) } else { None };
        for line in missing.into_iter().chain([line]) {
            queue.bytes += line.len();
            queue.lines.push_back(line);
        }
    }

    /// Records lines that were dropped before they reached the outbox.
    pub(super) fn lose(&self, count: u64) {
        self.queue(Series::Changes).lost += count;
    }

    pub(crate) fn bytes(&self) -> usize {
        Series::ALL.iter().map(|series| self.queue(*series).bytes).sum()
    }

    /// Waits until the currently buffered lines have been delivered.
    pub(super) async fn flush(&self) {
        let end_positions = Series::ALL.map(|series| {
            let queue = self.queue(series);
            (series, queue.first + queue.lines.len() as u64)
        });
        loop {
            let delivered = self.0.delivered.notified();
            if end_positions.iter().all(|(series, end)| self.queue(*series).first >= *end) {
                return;
            }
            self.0.wake.notify_one();
            delivered.await;
        }
    }

    /// The next batches to send. They stay queued until [`Self::acknowledge`] is called.
    fn next(&self) -> Vec<Batch> {
        let batch = |series: Series| {
            let queue = self.queue(series);
            let mut bytes = 0;
            let fits = |line: &&Vec<u8>| {
                bytes += line.len();
                bytes <= BATCH_BYTES_MAX
            };
            let lines: Vec<Vec<u8>> = queue.lines.iter().take_while(fits).cloned().collect();
            Batch { series, run: queue.run, first: queue.first, lines }
        };
        let batches = Series::ALL.map(batch).into_iter();
        batches.filter(|batch| !batch.lines.is_empty()).collect()
    }

    fn acknowledge(&self, batches: &[Batch]) {
        for batch in batches {
            let mut queue = self.queue(batch.series);
            for line in &batch.lines {
                queue.lines.pop_front();
                queue.bytes -= line.len();
                queue.first += 1;
            }
        }
        self.0.delivered.notify_waiters();
    }

    /// Delivers batches periodically until `stop`, then once more. `send` returns the receiver's clock in ms since the
    /// Unix epoch.
    pub async fn deliver<F, E>(self, stop: CancellationToken, send: impl Fn(Vec<Batch>) -> F)
    where
        F: Future<Output = Result<u64, E>>,
    {
        self.deliver_every(SEND_INTERVAL, stop, send).await;
    }

    async fn deliver_every<F, E>(
        &self,
        period: Duration,
        stop: CancellationToken,
        send: impl Fn(Vec<Batch>) -> F,
    ) where
        F: Future<Output = Result<u64, E>>,
    {
        let mut ticker = interval(period);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut idle = 0;
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                _ = ticker.tick() => {}
                () = self.0.wake.notified() => {}
            }
            loop {
                let batches = self.next();
                if batches.is_empty() && idle > 0 && idle < IDLE_INTERVALS_MAX {
                    idle += 1;
                    break;
                }
                let sent_at = Instant::now();
                let result = tokio::select! {
                    () = stop.cancelled() => break,
                    result = send(batches.clone()) => result,
                };
                let Ok(clock_ms) = result else { break };
                self.compare_clocks(clock_ms, sent_at.elapsed());
                self.acknowledge(&batches);
                idle = 1;
                // New lines wait for the next interval unless they fill a batch.
                if self.bytes() < BATCH_BYTES_MAX {
                    break;
                }
            }
        }
        let batches = self.next();
        if !batches.is_empty() {
            // Best effort: do not delay shutdown.
            let _ = timeout(FINAL_SEND_TIMEOUT, send(batches)).await;
        }
    }

    fn compare_clocks(&self, remote_ms: u64, round_trip: Duration) {
        let local = crate::clock::since_epoch();
        let remote = Duration::from_millis(remote_ms) + round_trip / 2;
        self.0.clock_offset.set(local.as_secs_f64() - remote.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {

    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn outbox() -> (Outbox, IntCounter) {
        let lost = IntCounter::new("lost", "lost").unwrap();
        (Outbox::new(lost.clone(), Gauge::new("offset", "offset").unwrap()), lost)
    }

    fn loss_line(count: u64) -> Option<Vec<u8>> {
        Some(format!("lost {count}").into_bytes())
    }

    /// Lines beyond the buffer limit are counted, and reported in a later line.
    #[test]
    fn overflow_is_counted_and_reported() {
        let (outbox, lost) = outbox();
        for _ in 0..10 {
            outbox.push(Series::Changes, vec![b'x'; OUTBOX_BYTES_MAX / 8], loss_line);
        }
        outbox.push(Series::Reads, b"read".to_vec(), loss_line);
        assert_eq!(lost.get(), 2);
        assert!(outbox.bytes() <= 2 * OUTBOX_BYTES_MAX);
        let mut lines = 0;
        while lines < 9 {
            let batches = outbox.next();
            lines += batches.iter().map(|batch| batch.lines.len()).sum::<usize>();
            outbox.acknowledge(&batches);
        }
        outbox.push(Series::Changes, b"next".to_vec(), loss_line);
        let batches = outbox.next();
        assert_eq!(batches[0].lines, [b"lost 2".to_vec(), b"next".to_vec()]);
        assert_eq!(batches[0].first, 9, "numbers have no gap");
    }

    /// Failed deliveries are retried with the same sequence numbers.
    #[tokio::test]
    async fn lines_are_retried_until_delivered() {
        let (outbox, _) = outbox();
        outbox.push(Series::Changes, b"one".to_vec(), loss_line);
        let stop = CancellationToken::new();
        let (attempts, first_sequence_numbers) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
        let send = |batches: Vec<Batch>| {
            let attempt = attempts.fetch_add(1, Ordering::Relaxed);
            first_sequence_numbers.lock().extend(batches.iter().map(|batch| batch.first));
            if attempt == 3 {
                stop.cancel();
            }
            std::future::ready(if attempt < 2 { Err(()) } else { Ok(0) })
        };
        outbox.deliver_every(Duration::from_millis(1), stop.clone(), send).await;
        assert_eq!(*first_sequence_numbers.lock(), [1, 1, 1]);
        assert_eq!(outbox.bytes(), 0);
    }
}
