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
const PROGRESS_BYTES_MIN: usize = 64 << 10;
/// The most buffered bytes charged to one request. No message is larger, and a stream's messages are consumed one at a
/// time.
const UNFINISHED_BYTES_MAX: usize = 8 << 20;
/// The last bytes of a large response frame are sent separately. hyper polls for the next frame when it queues one, not
/// when the client has read it, but it queues a frame only once flow control has admitted all earlier ones. A poll
/// after the tail therefore shows that the client has consumed the rest.
const TAIL_BYTES: usize = 16;
/// Frames up to this size are not split: the bytes that might stay buffered do not justify another frame.
const UNSPLIT_BYTES_MAX: usize = 16 << 10;
/// The retry hint when too many request bytes are buffered.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(200);

/// The result of checking a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionHealth {
    /// The connection is making progress.
    Active,
    /// The connection is unused and can be closed.
    Idle,
    /// The client is not reading its responses.
    Stalled,
    /// The client sends frames that advance no request.
    Flooding,
}

/// The server-wide count of bytes in incomplete messages.
#[derive(Debug, Default)]
pub(crate) struct BufferedRequestBytes(AtomicUsize);

/// The progress of one connection's requests.
#[derive(Debug)]
pub(crate) struct Traffic {
    limits: ServerLimits,
    server_unfinished: Arc<BufferedRequestBytes>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The sequence number to assign to the next request.
    next: u64,
    in_flight: usize,
    /// When the last request ended.
    idle_since: Instant,
    /// When each response began waiting for the client, by request number.
    unconsumed: BTreeMap<u64, Instant>,
    unfinished: usize,
    /// Bytes received since a request last made progress.
    bytes_without_progress: usize,
    /// Bytes sent since `sent_since`.
    sent: usize,
    sent_since: Instant,
}

impl Traffic {
    pub(crate) fn new(
        limits: ServerLimits,
        server_unfinished: Arc<BufferedRequestBytes>,
    ) -> Arc<Self> {
        let now = Instant::now();
        let state = State {
            next: 0,
            in_flight: 0,
            idle_since: now,
            unconsumed: BTreeMap::new(),
            unfinished: 0,
            bytes_without_progress: 0,
            sent: 0,
            sent_since: now,
        };
        Arc::new(Self { limits, server_unfinished, state: Mutex::new(state) })
    }

    /// The check interval, chosen so that no timeout is exceeded by more than a quarter.
    pub(crate) fn check_interval(&self) -> Duration {
        let ServerLimits { idle_timeout, response_stall_timeout, .. } = self.limits;
        idle_timeout.min(response_stall_timeout) / 4
    }

    pub(crate) fn verdict(&self) -> ConnectionHealth {
        let now = Instant::now();
        let mut state = self.state();
        if state.in_flight == 0 {
            let idle = now.duration_since(state.idle_since);
            return if idle >= self.limits.idle_timeout {
                ConnectionHealth::Idle
            } else {
                ConnectionHealth::Active
            };
        }
        let stall = self.limits.response_stall_timeout;
        if state.sent >= PROGRESS_BYTES_MIN {
            (state.sent, state.sent_since) = (0, now);
        }
        let is_progressing = now.duration_since(state.sent_since) < stall;
        let longest_wait = state.unconsumed.values().map(|since| now.duration_since(*since)).max();
        match longest_wait.unwrap_or_default() {
            waited if waited >= self.limits.response_timeout => ConnectionHealth::Stalled,
            waited if waited >= stall && !is_progressing => ConnectionHealth::Stalled,
            _ => ConnectionHealth::Active,
        }
    }

    /// Records raw bytes received.
    pub(crate) fn received(&self, bytes: usize) -> ConnectionHealth {
        let mut state = self.state();
        state.bytes_without_progress = state.bytes_without_progress.saturating_add(bytes);
        if state.bytes_without_progress > self.limits.no_progress_bytes_max {
            ConnectionHealth::Flooding
        } else {
            ConnectionHealth::Active
        }
    }

    /// Records raw bytes sent.
    pub(crate) fn sent(&self, bytes: usize) {
        let mut state = self.state();
        state.sent = state.sent.saturating_add(bytes);
    }

    fn begin(self: &Arc<Self>) -> InFlightRequest {
        let mut state = self.state();
        let number = state.next;
        state.next += 1;
        state.in_flight += 1;
        state.bytes_without_progress = 0;
        InFlightRequest { traffic: Arc::clone(self), number }
    }

    /// Reserves buffer space for bytes of an incomplete message. Returns false if a limit would be exceeded.
    fn try_reserve(&self, bytes: usize) -> bool {
        let mut state = self.state();
        state.bytes_without_progress = 0;
        let connection_bytes = state.unfinished + bytes;
        let server_bytes = self.server_unfinished.0.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let fits = connection_bytes <= self.limits.unfinished_bytes_per_connection_max
            && server_bytes <= self.limits.unfinished_bytes_max;
        if fits {
            state.unfinished = connection_bytes;
        } else {
            self.server_unfinished.0.fetch_sub(bytes, Ordering::Relaxed);
        }
        fits
    }

    fn release(&self, bytes: usize) {
        self.state().unfinished -= bytes;
        self.server_unfinished.0.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Counts a request as in flight until dropped.
struct InFlightRequest {
    traffic: Arc<Traffic>,
    number: u64,
}

impl InFlightRequest {
    /// Records that response data is waiting for the client.
    fn mark_pending(&self) {
        let now = Instant::now();
        let mut state = self.traffic.state();
        if state.unconsumed.is_empty() {
            (state.sent, state.sent_since) = (0, now);
        }
        state.unconsumed.insert(self.number, now);
    }

    /// Records that the client has consumed all response data so far.
    fn mark_consumed(&self) {
        let mut state = self.traffic.state();
        state.bytes_without_progress = 0;
        state.unconsumed.remove(&self.number);
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        let mut state = self.traffic.state();
        state.unconsumed.remove(&self.number);
        state.in_flight -= 1;
        if state.in_flight == 0 {
            state.idle_since = Instant::now();
        }
    }
}

/// A guard, such as a permit, that is held until the client has consumed the response.
#[derive(Clone)]
struct ResponseGuard(
    #[expect(dead_code, reason = "held only for its destructor")] Arc<dyn Any + Send + Sync>,
);

impl fmt::Debug for ResponseGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Held")
    }
}

/// Keeps `guard` until the client has consumed the whole response or disconnected. Otherwise a permit is released when
/// the handler returns, while a slow client keeps the response in memory.
pub fn hold_until_consumed(response: &mut Extensions, guard: impl Any + Send + Sync) {
    response.insert(ResponseGuard(Arc::new(guard)));
}

/// The longest pause allowed between a call's messages. If unset, the timeout within a message applies.
#[derive(Clone, Debug, Default)]
struct AllowedPause(Arc<OnceLock<Duration>>);

/// Lets the client pause for up to `pause_max` before each message. A streaming handler must call this before it reads
/// the first one.
pub fn allow_pauses<T>(request: &tonic::Request<T>, pause_max: Duration) {
    if let Some(AllowedPause(pauses)) = request.extensions().get() {
        // Only the first call to `allow_pauses` has an effect.
        let _ = pauses.set(pause_max);
    }
}

/// Tracks gRPC message boundaries. Each message has a five-byte header: a flag and its length.
#[derive(Debug, Default)]
struct MessageFraming {
    head_bytes: usize,
    /// The message length: the last four bytes of the header.
    length: u32,
    /// Bytes of the message body still to arrive.
    remaining_bytes: usize,
    /// Bytes received of the current message, including its header.
    received_bytes: usize,
}

impl MessageFraming {
    /// Consumes `bytes`. Returns whether a message was completed.
    fn advance(&mut self, mut bytes: &[u8]) -> bool {
        const HEAD_BYTES: usize = 5;
        let mut is_complete = false;
        while let Some((first, rest)) = bytes.split_first() {
            if self.remaining_bytes > 0 {
                let count = self.remaining_bytes.min(bytes.len());
                self.remaining_bytes -= count;
                self.received_bytes += count;
                bytes = &bytes[count..];
            } else {
                self.length = (self.length << 8) | u32::from(*first);
                self.head_bytes += 1;
                self.received_bytes += 1;
                bytes = rest;
                if self.head_bytes < HEAD_BYTES {
                    continue;
                }
                self.remaining_bytes = usize::try_from(self.length).unwrap_or(usize::MAX);
            }
            if self.remaining_bytes == 0 {
                *self = Self::default();
                is_complete = true;
            }
        }
        is_complete
    }

    const fn is_between_messages(&self) -> bool {
        self.received_bytes == 0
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
        let (in_flight, pauses) = (traffic.begin(), AllowedPause::default());
        request.extensions_mut().insert(pauses.clone());
        let wrap_body = |body| Body::new(RequestBody::new(body, traffic, pauses));
        let future = self.inner.call(request.map(wrap_body));
        Box::pin(async move {
            let mut response = future.await?;
            let guard = response.extensions_mut().remove::<ResponseGuard>();
            Ok(response.map(|body| Body::new(ResponseBody::new(body, in_flight, guard))))
        })
    }
}

/// A request body with a stall timeout and buffer accounting.
struct RequestBody {
    inner: Body,
    traffic: Arc<Traffic>,
    pauses: AllowedPause,
    progress: MessageFraming,
    unfinished: usize,
    /// Bytes received since the timeout was last reset.
    progress_bytes: usize,
    /// The timeout, armed while waiting for the client.
    limit: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    fn new(inner: Body, traffic: Arc<Traffic>, pauses: AllowedPause) -> Self {
        let progress = MessageFraming::default();
        Self { inner, traffic, pauses, progress, unfinished: 0, progress_bytes: 0, limit: None }
    }

    fn on_data(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.progress_bytes = self.progress_bytes.saturating_add(bytes.len());
        let mut unfinished = self.unfinished.saturating_add(bytes.len());
        let mut has_progress = self.progress_bytes >= PROGRESS_BYTES_MIN;
        if self.pauses.0.get().is_some() {
            // Each message has its own timeout, and stops counting as buffered once complete.
            let starts_message = self.progress.is_between_messages() && !bytes.is_empty();
            has_progress |= self.progress.advance(bytes) || starts_message;
            unfinished = self.progress.received_bytes;
        }
        if has_progress {
            (self.progress_bytes, self.limit) = (0, None);
        }
        let unfinished = unfinished.min(UNFINISHED_BYTES_MAX);
        let additional_bytes = unfinished.saturating_sub(self.unfinished);
        if unfinished < self.unfinished {
            self.traffic.release(self.unfinished - unfinished);
            self.unfinished = unfinished;
        }
        if !self.traffic.try_reserve(additional_bytes) {
            let text = "the server is receiving too many requests; try again shortly";
            let (code, reason) = (Code::ResourceExhausted, Reason::Overloaded);
            return Err(status_with_retry(code, reason, text, &[], OVERLOAD_PAUSE));
        }
        self.unfinished = unfinished;
        Ok(())
    }

    /// The stall timeout that applies at the current position.
    fn stall_timeout(&self) -> Duration {
        let pause = self.pauses.0.get().filter(|_| self.progress.is_between_messages());
        pause.copied().unwrap_or(self.traffic.limits.arrival_timeout)
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                let result = self.on_data(frame.data_ref().map_or(&[][..], Bytes::as_ref));
                Poll::Ready(Some(result.map(|()| frame)))
            }
            Poll::Ready(other) => Poll::Ready(other),
            Poll::Pending => {
                let stall_timeout = self.stall_timeout();
                let limit = self.limit.get_or_insert_with(|| Box::pin(sleep(stall_timeout)));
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

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.traffic.release(self.unfinished);
    }
}

/// A response body that tracks consumption. It is polled only when the client can accept more.
struct ResponseBody {
    inner: Body,
    /// The tail split off the previous frame.
    tail: Option<Bytes>,
    in_flight: InFlightRequest,
    _held: Option<ResponseGuard>,
}

impl ResponseBody {
    fn new(inner: Body, in_flight: InFlightRequest, guard: Option<ResponseGuard>) -> Self {
        in_flight.mark_pending();
        Self { inner, tail: None, in_flight, _held: guard }
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(tail) = self.tail.take() {
            return Poll::Ready(Some(Ok(Frame::data(tail))));
        }
        self.in_flight.mark_consumed();
        let Some(part) = ready!(Pin::new(&mut self.inner).poll_frame(cx)) else {
            return Poll::Ready(None);
        };
        self.in_flight.mark_pending();
        Poll::Ready(Some(part.map(|part| match part.into_data() {
            Ok(mut head) if head.len() > UNSPLIT_BYTES_MAX => {
                self.tail = Some(head.split_off(head.len() - TAIL_BYTES));
                Frame::data(head)
            }
            Ok(data) => Frame::data(data),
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
