//! The audit pipeline: a bounded queue, and a worker thread that writes events to the file and the outbox.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use prometheus::{IntCounter, IntCounterVec};
use tokio::sync::oneshot;
use tonic::Code;

use super::file::{FILE_BYTES_MAX, Writer};
use super::fold::Deduplicator;
use super::outbox::{Outbox, Series};
use super::{Decision, Event, Objects, Subject};
use crate::observe::metrics::code_name;
use crate::observe::telemetry::spawn_thread;

const QUEUE_CAPACITY: usize = 16 * 1024;
/// The longest interval between file flushes.
const FLUSH_INTERVAL: Duration = Duration::from_millis(200);
/// Events with more objects are split, to bound the line length.
const IDS_MAX: usize = 1000;

/// Which of a server's events are sent to the cluster's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Collect {
    /// No events: the process belongs to no cluster yet.
    Nothing,
    /// Only the calls that this server rejects itself. The server that executes a call logs it.
    Refusals,
    /// Every call whose outcome this server decides.
    All,
}

/// Adds role-specific details about an event's objects, and may split the event. Runs on the audit thread.
pub type Enricher = Box<dyn FnMut(Event) -> Vec<Event> + Send>;

/// The destinations of events.
pub(crate) struct Sinks {
    pub(crate) role: &'static str,
    pub(crate) complete: Option<Enricher>,
    pub(crate) collect: Collect,
    pub(crate) outbox: Outbox,
    pub(crate) lost: IntCounter,
    /// Counts objects by action and decision.
    pub(crate) operations: IntCounterVec,
}

/// A handle to the process's audit log. Dropping the last clone blocks until all events are written.
#[derive(Clone, Debug)]
pub struct AuditLog {
    queue: Arc<Queue>,
    outbox: Outbox,
    lost: IntCounter,
    /// Events dropped since the worker last checked.
    recently_lost: Arc<AtomicU64>,
}

#[derive(Debug)]
enum Queued {
    Event(Box<Event>),
    /// Acknowledged when all earlier events are in the outbox.
    Flush(oneshot::Sender<()>),
}

#[derive(Debug)]
struct Queue {
    events: Option<SyncSender<Queued>>,
    writer: Option<JoinHandle<()>>,
}

impl Drop for Queue {
    fn drop(&mut self) {
        // Closing the channel makes the worker drain the queue and exit.
        drop(self.events.take());
        if let Some(writer) = self.writer.take() {
            let _ = writer.join();
        }
    }
}

impl AuditLog {
    /// Starts the worker, which appends to `path` if given.
    pub(crate) fn start(path: Option<&Path>, sinks: Sinks) -> io::Result<Self> {
        let (lost, recently_lost) = (sinks.lost.clone(), Arc::<AtomicU64>::default());
        let file = path.map(|path| Writer::open(path, FILE_BYTES_MAX, lost.clone())).transpose()?;
        let (events, queue) = sync_channel(QUEUE_CAPACITY);
        let (dedup, outbox) = (Deduplicator::new(Instant::now()), sinks.outbox.clone());
        let worker = Worker { file, sinks, dedup, recently_lost: Arc::clone(&recently_lost) };
        let writer = Some(spawn_thread("audit", move || worker.run(&queue))?);
        Ok(Self {
            queue: Arc::new(Queue { events: Some(events), writer }),
            outbox,
            lost,
            recently_lost,
        })
    }

    /// Writes an event, or counts it as lost.
    pub fn write(&self, event: Event) {
        let queue = self.queue.events.as_ref();
        if queue.is_none_or(|queue| queue.try_send(Queued::Event(Box::new(event))).is_err()) {
            self.lost.inc();
            self.recently_lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until the events written so far are in the cluster's log. The caller must bound the wait.
    pub async fn flush(&self) {
        let (done, flushed) = oneshot::channel();
        let queue = self.queue.events.as_ref();
        // If the queue is full, events are being lost anyway.
        if queue.is_some_and(|queue| queue.try_send(Queued::Flush(done)).is_ok()) {
            let _ = flushed.await;
        }
        self.outbox.flush().await;
    }
}

impl Event {
    /// Creates an event that the process itself raises, outside any call.
    pub fn of_process(role: &'static str, action: &str) -> Self {
        Self {
            time_ms: crate::clock::now_ms(),
            role,
            method: None,
            from: None,
            process: None,
            subject: Subject::default(),
            decision: Decision::Allowed,
            code: None,
            reason: None,
            micros: 0,
            trace_id: None,
            user_agent: None,
            action: action.into(),
            objects: Objects::default(),
            count: None,
            part: false,
            is_routine: false,
        }
    }

    /// Creates an event that reports misbehaviour by another server.
    pub fn against_server(role: &'static str, action: &str, server: &[u8; 16]) -> Self {
        let object = Some(format!("server {}", hex::encode(server)));
        let subject = Subject { object, ..Subject::default() };
        Self { subject, decision: Decision::Failed, ..Self::of_process(role, action) }
    }

    fn is_collected(&self, collect: Collect) -> bool {
        match collect {
            _ if self.part || self.is_routine && self.decision != Decision::Denied => false,
            Collect::Nothing => false,
            // `Unavailable` means that another server was unreachable, which is not the caller's doing.
            Collect::Refusals => {
                self.method.is_none()
                    || self.decision != Decision::Allowed
                        && self.code != Some(code_name(Code::Unavailable))
            }
            Collect::All => true,
        }
    }
}

struct Worker {
    file: Option<Writer>,
    sinks: Sinks,
    dedup: Deduplicator,
    recently_lost: Arc<AtomicU64>,
}

impl Worker {
    fn run(mut self, queue: &Receiver<Queued>) {
        let mut flush_at = Instant::now() + FLUSH_INTERVAL;
        loop {
            let event = queue.recv_timeout(flush_at.saturating_duration_since(Instant::now()));
            let is_closed = matches!(event, Err(RecvTimeoutError::Disconnected));
            match event {
                Ok(Queued::Event(event)) => self.take(*event),
                Ok(Queued::Flush(done)) => {
                    self.dedup.take_counted().iter().for_each(|event| self.send(event));
                    let _ = done.send(());
                }
                Err(_) => {}
            }
            let now = Instant::now();
            if is_closed || now >= flush_at {
                flush_at = now + FLUSH_INTERVAL;
                let aggregated =
                    if is_closed { self.dedup.finish(now) } else { self.dedup.end(now) };
                aggregated.iter().for_each(|event| self.send(event));
                let lost = self.recently_lost.swap(0, Ordering::Relaxed);
                if lost > 0 {
                    self.sinks.outbox.lose(lost);
                }
                if let Some(file) = &mut self.file {
                    file.flush();
                }
            }
            if is_closed {
                return;
            }
        }
    }

    fn take(&mut self, mut event: Event) {
        let rest = event.objects.ids.len().min(IDS_MAX);
        let rest = event.objects.ids.split_off(rest);
        let next = (!rest.is_empty()).then(|| {
            let objects = Objects { ids: rest, ..event.objects.clone() };
            Event { objects, ..event.clone() }
        });
        let enriched = match &mut self.sinks.complete {
            Some(complete) if !event.objects.ids.is_empty() => complete(event),
            _ => vec![event],
        };
        for event in enriched {
            if let Some(file) = &mut self.file {
                match serde_json::to_vec(&event) {
                    Ok(line) => file.write(&line),
                    Err(_) => self.sinks.lost.inc(),
                }
            }
            if !event.is_collected(self.sinks.collect) {
                continue;
            }
            let objects = u64::try_from(event.objects.ids.len()).unwrap_or(u64::MAX).max(1);
            let labels = [&*event.action, event.decision.name()];
            self.sinks.operations.with_label_values(&labels).inc_by(objects);
            if let Some(event) = self.dedup.take(event) {
                self.send(&event);
            }
        }
        if let Some(next) = next {
            self.take(next);
        }
    }

    fn send(&self, event: &Event) {
        let Ok(line) = serde_json::to_vec(event) else {
            self.sinks.lost.inc();
            return;
        };
        let lost = |count| {
            let lost = Event::of_process(self.sinks.role, "lost");
            serde_json::to_vec(&Event { count: Some(count), ..lost }).ok()
        };
        self.sinks.outbox.push(Series::of(&event.action), line, lost);
    }
}

#[cfg(test)]
pub(super) mod tests {

    use prometheus::{Gauge, Opts};

    use super::*;

    pub(crate) fn event(action: &str, decision: Decision) -> Event {
        let subject = Subject { principal: Some("ab".to_owned()), ..Subject::default() };
        Event { subject, decision, micros: 12, ..Event::of_process("worker", action) }
    }

    fn sinks(collect: Collect) -> Sinks {
        let lost = IntCounter::new("lost", "lost").unwrap();
        let outbox = Outbox::new(lost.clone(), Gauge::new("offset", "offset").unwrap());
        let operations = Opts::new("operations", "operations");
        let operations = IntCounterVec::new(operations, &["action", "decision"]).unwrap();
        Sinks { role: "worker", complete: None, collect, outbox, lost, operations }
    }

    /// Each event is one JSON line without empty fields, and an event with many objects is split.
    #[test]
    fn events_are_written_as_json_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let sinks = sinks(Collect::All);
        let (outbox, operations) = (sinks.outbox.clone(), sinks.operations.clone());
        let log = AuditLog::start(Some(&path), sinks).unwrap();
        let mut rejected = event("remove", Decision::Denied);
        rejected.reason = Some("DENIED".to_owned());
        rejected.objects.within = Some([1; 16]);
        log.write(rejected);
        log.write(Event { part: true, ..event("put", Decision::Allowed) });
        let mut large = event("read", Decision::Allowed);
        large.objects.ids = vec![[7; 16]; 2500];
        log.write(large);
        drop(log);
        let text = std::fs::read_to_string(&path).unwrap();
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 5);
        assert!(text.lines().all(|line| line.len() < 64 << 10));
        assert_eq!(lines[0]["decision"], "denied");
        assert_eq!(lines[0]["principal"], "ab");
        assert_eq!(lines[0]["reason"], "DENIED");
        assert_eq!(lines[0]["in"], "01".repeat(16));
        for absent in ["object", "ids", "part", "count", "method"] {
            assert!(lines[0].get(absent).is_none(), "{absent}");
        }
        assert_eq!(lines[4]["ids"].as_array().unwrap().len(), 500);
        assert_eq!(operations.with_label_values(&["read", "allowed"]).get(), 2500);
        // Events that another server decided are not sent to the cluster's log.
        assert!(outbox.bytes() > 0 && outbox.bytes() < text.len());
    }

    #[test]
    fn forwarding_servers_collect_only_rejections() {
        let mut call_event = event("put", Decision::Allowed);
        call_event.method = Some("/a.B/Put".into());
        assert!(call_event.is_collected(Collect::All));
        assert!(!call_event.is_collected(Collect::Refusals));
        let rejected = Event { decision: Decision::Failed, ..call_event };
        assert!(rejected.is_collected(Collect::Refusals));
        assert!(!rejected.is_collected(Collect::Nothing));
        let unavailable = Event { code: Some("UNAVAILABLE"), ..rejected.clone() };
        assert!(!unavailable.is_collected(Collect::Refusals));
        assert!(!Event { part: true, ..rejected }.is_collected(Collect::Refusals));
    }
}
