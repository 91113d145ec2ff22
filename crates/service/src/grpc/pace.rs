//! Slow-client protection: tracks the progress of each connection's requests and responses, and closes connections that
//! are idle, stalled or flooding.
//!
//! Each connection has one [`Traffic`]. The [`Paced`] layer reports to it the requests that start and end, the bytes of
//! incomplete messages, and the responses that the client has not consumed. The connection's stream polls
//! [`Traffic::verdict`] periodically. HTTP/2 protocol errors are left to the library.
//!
//! Only waits caused by the client time out. A handler may take any time, and a streaming response may be idle. A
//! client must not stall within a message or stop reading a response. It may pause between messages if the handler
//! allows that.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{Extensions, Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, Sleep, sleep};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use crate::grpc::server::{ConnectionInfo, ServerLimits};
use crate::grpc::status::{Reason, status, status_with_retry};

/// The bytes that must be transferred to reset a timeout. A client at 2 KiB/s is still served.
const MOVED_BYTES_MIN: usize = 64 << 10;
/// The most buffered bytes charged to one request. No message is larger, and a stream's messages are consumed one at a
/// time.
const UNFINISHED_BYTES_MAX: usize = 8 << 20;
/// The last bytes of a large response frame are sent separately. hyper polls for the next frame when it queues one, not
/// when the client has read it, but it queues a frame only once flow control has admitted all earlier ones. A poll
/// after the tail therefore shows that the client has consumed the rest.
const TAIL_BYTES: usize = 16;
/// Frames up to this size are not split: the bytes that might stay buffered do not justify another frame.
const WHOLE_BYTES_MAX: usize = 16 << 10;
/// The retry hint when too many request bytes are buffered.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(200);

/// The result of checking a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It is making progress.
    GoOn,
    /// It is unused and can be closed.
    Idle,
    /// The client is not reading its responses.
    Stalled,
    /// It sends frames that advance no request.
    Useless,
}

/// The server-wide count of bytes in incomplete messages.
#[derive(Debug, Default)]
pub(crate) struct Unfinished(AtomicUsize);

/// The progress of one connection's requests.
#[derive(Debug)]
pub(crate) struct Traffic {
    limits: ServerLimits,
    unfinished_of_all: Arc<Unfinished>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The number of the next request.
    next: u64,
    under_way: usize,
    /// When the last request ended.
    quiet_since: Instant,
    /// When each response began waiting for the client, by request number.
    untaken: BTreeMap<u64, Instant>,
    unfinished: usize,
    /// Bytes received since a request last made progress.
    useless: usize,
    /// Bytes sent since `sent_since`.
    sent: usize,
    sent_since: Instant,
}

impl Traffic {
    pub(crate) fn new(limits: ServerLimits, unfinished_of_all: Arc<Unfinished>) -> Arc<Self> {
        let now = Instant::now();
        let state = State {
            next: 0,
            under_way: 0,
            quiet_since: now,
            untaken: BTreeMap::new(),
            unfinished: 0,
            useless: 0,
            sent: 0,
            sent_since: now,
        };
        Arc::new(Self { limits, unfinished_of_all, state: Mutex::new(state) })
    }

    /// The check interval, chosen so that no timeout is exceeded by more than a quarter.
    pub(crate) fn judge_every(&self) -> Duration {
        let ServerLimits { idle_timeout, answer_stall_timeout, .. } = self.limits;
        idle_timeout.min(answer_stall_timeout) / 4
    }

    pub(crate) fn verdict(&self) -> Verdict {
        let now = Instant::now();
        let mut state = self.state();
        if state.under_way == 0 {
            let quiet = now.duration_since(state.quiet_since);
            return if quiet >= self.limits.idle_timeout { Verdict::Idle } else { Verdict::GoOn };
        }
        let stall = self.limits.answer_stall_timeout;
        if state.sent >= MOVED_BYTES_MIN {
            (state.sent, state.sent_since) = (0, now);
        }
        let moves = now.duration_since(state.sent_since) < stall;
        let longest = state.untaken.values().map(|since| now.duration_since(*since)).max();
        match longest.unwrap_or_default() {
            waited if waited >= self.limits.answer_timeout => Verdict::Stalled,
            waited if waited >= stall && !moves => Verdict::Stalled,
            _ => Verdict::GoOn,
        }
    }

    /// Records raw bytes received.
    pub(crate) fn received(&self, bytes: usize) -> Verdict {
        let mut state = self.state();
        state.useless = state.useless.saturating_add(bytes);
        if state.useless > self.limits.useless_bytes_max { Verdict::Useless } else { Verdict::GoOn }
    }

    /// Records raw bytes sent.
    pub(crate) fn sent(&self, bytes: usize) {
        let mut state = self.state();
        state.sent = state.sent.saturating_add(bytes);
    }

    fn begin(self: &Arc<Self>) -> UnderWay {
        let mut state = self.state();
        let number = state.next;
        state.next += 1;
        state.under_way += 1;
        state.useless = 0;
        UnderWay { traffic: Arc::clone(self), number }
    }

    /// Reserves buffer space for bytes of an incomplete message. Returns false if a limit would be exceeded.
    fn hold(&self, bytes: usize) -> bool {
        let mut state = self.state();
        state.useless = 0;
        let of_this = state.unfinished + bytes;
        let of_all = self.unfinished_of_all.0.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let fits = of_this <= self.limits.unfinished_bytes_per_connection_max
            && of_all <= self.limits.unfinished_bytes_max;
        if fits {
            state.unfinished = of_this;
        } else {
            self.unfinished_of_all.0.fetch_sub(bytes, Ordering::Relaxed);
        }
        fits
    }

    fn release(&self, bytes: usize) {
        self.state().unfinished -= bytes;
        self.unfinished_of_all.0.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// No code panics while holding this lock.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Counts a request as in flight until dropped.
struct UnderWay {
    traffic: Arc<Traffic>,
    number: u64,
}

impl UnderWay {
    /// Records that response data is waiting for the client.
    fn given(&self) {
        let now = Instant::now();
        let mut state = self.traffic.state();
        if state.untaken.is_empty() {
            (state.sent, state.sent_since) = (0, now);
        }
        state.untaken.insert(self.number, now);
    }

    /// Records that the client has consumed all response data so far.
    fn taken(&self) {
        let mut state = self.traffic.state();
        state.useless = 0;
        state.untaken.remove(&self.number);
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let mut state = self.traffic.state();
        state.untaken.remove(&self.number);
        state.under_way -= 1;
        if state.under_way == 0 {
            state.quiet_since = Instant::now();
        }
    }
}

/// A guard, such as a permit, that is held until the client has consumed the response.
#[derive(Clone)]
struct Held(#[expect(dead_code, reason = "held only for its destructor")] Arc<dyn Any + Send + Sync>);

impl fmt::Debug for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Held")
    }
}

/// Keeps `held` until the client has consumed the whole response or disconnected. Otherwise a permit is released when
/// the handler returns, while a slow client keeps the response in memory.
pub fn hold_until_taken(answer: &mut Extensions, held: impl Any + Send + Sync) {
    answer.insert(Held(Arc::new(held)));
}

/// The longest pause allowed between a call's messages. If unset, the timeout within a message applies.
#[derive(Clone, Debug, Default)]
struct Pauses(Arc<OnceLock<Duration>>);

/// Lets the client pause for up to `pause_max` before each message. A streaming handler must call this before it reads
/// the first one.
pub fn allow_pauses<T>(request: &tonic::Request<T>, pause_max: Duration) {
    if let Some(Pauses(pauses)) = request.extensions().get() {
        // Only the first call has an effect.
        let _ = pauses.set(pause_max);
    }
}

/// Tracks gRPC message boundaries. Each message has a five-byte header: a flag and its length.
#[derive(Debug, Default)]
struct Progress {
    head_bytes: usize,
    /// The message length: the last four bytes of the header.
    length: u32,
    /// Bytes of the message body still to arrive.
    left: usize,
    /// Bytes received of the current message, including its header.
    begun: usize,
}

impl Progress {
    /// Consumes `bytes`. Returns whether a message was completed.
    fn pass(&mut self, mut bytes: &[u8]) -> bool {
        const HEAD_BYTES: usize = 5;
        let mut ended = false;
        while let Some((first, rest)) = bytes.split_first() {
            if self.left > 0 {
                let come = self.left.min(bytes.len());
                self.left -= come;
                self.begun += come;
                bytes = &bytes[come..];
            } else {
                self.length = (self.length << 8) | u32::from(*first);
                self.head_bytes += 1;
                self.begun += 1;
                bytes = rest;
                if self.head_bytes < HEAD_BYTES {
                    continue;
                }
                self.left = usize::try_from(self.length).unwrap_or(usize::MAX);
            }
            if self.left == 0 {
                *self = Self::default();
                ended = true;
            }
        }
        ended
    }

    const fn is_between_messages(&self) -> bool {
        self.begun == 0
    }
}

/// A service that enforces progress on requests and responses.
#[derive(Clone, Debug)]
pub(crate) struct Paced<S> {
    inner: S,
}

impl<S> Paced<S> {
    pub(crate) const fn new(inner: S) -> Self {
        Self { inner }
    }
}

impl<S> Service<Request<Body>> for Paced<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let connection = request.extensions().get::<ConnectionInfo>();
        let Some(traffic) = connection.map(|info| Arc::clone(info.traffic())) else {
            return Box::pin(self.inner.call(request));
        };
        let (under_way, pauses) = (traffic.begin(), Pauses::default());
        request.extensions_mut().insert(pauses.clone());
        let arriving = |body| Body::new(Arriving::new(body, traffic, pauses));
        let answered = self.inner.call(request.map(arriving));
        Box::pin(async move {
            let mut answer = answered.await?;
            let held = answer.extensions_mut().remove::<Held>();
            Ok(answer.map(|body| Body::new(Leaving::new(body, under_way, held))))
        })
    }
}

/// A request body with a stall timeout and buffer accounting.
struct Arriving {
    inner: Body,
    traffic: Arc<Traffic>,
    pauses: Pauses,
    progress: Progress,
    unfinished: usize,
    /// Bytes received since the timeout was last reset.
    moved: usize,
    /// The timeout, armed while waiting for the client.
    limit: Option<Pin<Box<Sleep>>>,
}

impl Arriving {
    fn new(inner: Body, traffic: Arc<Traffic>, pauses: Pauses) -> Self {
        let progress = Progress::default();
        Self { inner, traffic, pauses, progress, unfinished: 0, moved: 0, limit: None }
    }

    fn arrived(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.moved = self.moved.saturating_add(bytes.len());
        let mut unfinished = self.unfinished.saturating_add(bytes.len());
        let mut gets_on = self.moved >= MOVED_BYTES_MIN;
        if self.pauses.0.get().is_some() {
            // Each message has its own timeout, and stops counting as buffered once complete.
            let begins = self.progress.is_between_messages() && !bytes.is_empty();
            gets_on |= self.progress.pass(bytes) || begins;
            unfinished = self.progress.begun;
        }
        if gets_on {
            (self.moved, self.limit) = (0, None);
        }
        let unfinished = unfinished.min(UNFINISHED_BYTES_MAX);
        let more = unfinished.saturating_sub(self.unfinished);
        if unfinished < self.unfinished {
            self.traffic.release(self.unfinished - unfinished);
            self.unfinished = unfinished;
        }
        if !self.traffic.hold(more) {
            let text = "the server is receiving too many requests; try again shortly";
            let (code, reason) = (Code::ResourceExhausted, Reason::Overloaded);
            return Err(status_with_retry(code, reason, text, &[], OVERLOAD_PAUSE));
        }
        self.unfinished = unfinished;
        Ok(())
    }

    /// The stall timeout that applies at the current position.
    fn silence_max(&self) -> Duration {
        let pause = self.pauses.0.get().filter(|_| self.progress.is_between_messages());
        pause.copied().unwrap_or(self.traffic.limits.arrival_timeout)
    }
}

impl HttpBody for Arriving {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                let arrived = self.arrived(frame.data_ref().map_or(&[][..], Bytes::as_ref));
                Poll::Ready(Some(arrived.map(|()| frame)))
            }
            Poll::Ready(other) => Poll::Ready(other),
            Poll::Pending => {
                let silence_max = self.silence_max();
                let limit = self.limit.get_or_insert_with(|| Box::pin(sleep(silence_max)));
                ready!(limit.as_mut().poll(cx));
                let text = "timed out receiving the request";
                Poll::Ready(Some(Err(status(Code::DeadlineExceeded, Reason::TooSlow, text, &[]))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Drop for Arriving {
    fn drop(&mut self) {
        self.traffic.release(self.unfinished);
    }
}

/// A response body that tracks consumption. It is polled only when the client can accept more.
struct Leaving {
    inner: Body,
    /// The tail split off the previous frame.
    tail: Option<Bytes>,
    under_way: UnderWay,
    _held: Option<Held>,
}

impl Leaving {
    fn new(inner: Body, under_way: UnderWay, held: Option<Held>) -> Self {
        under_way.given();
        Self { inner, tail: None, under_way, _held: held }
    }
}

impl HttpBody for Leaving {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(tail) = self.tail.take() {
            return Poll::Ready(Some(Ok(Frame::data(tail))));
        }
        self.under_way.taken();
        let Some(part) = ready!(Pin::new(&mut self.inner).poll_frame(cx)) else {
            return Poll::Ready(None);
        };
        self.under_way.given();
        Poll::Ready(Some(part.map(|part| match part.into_data() {
            Ok(mut head) if head.len() > WHOLE_BYTES_MAX => {
                self.tail = Some(head.split_off(head.len() - TAIL_BYTES));
                Frame::data(head)
            }
            Ok(whole) => Frame::data(whole),
            Err(trailers) => trailers,
        })))
    }

    fn is_end_stream(&self) -> bool {
        self.tail.is_none() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
