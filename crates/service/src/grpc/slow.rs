//! Channels for a slow link, on which one message takes longer than any fixed timeout.
//!
//! They send no pings, which would queue behind the data, and use small frames and windows, so that the server sees progress and
//! gets its own pings answered. Calls on them are bounded by a [`Progress`] instead.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;

/// The largest HTTP/2 frame in either direction. The receiver sees nothing of a frame until it is complete.
pub(super) const FRAME_BYTES: u32 = 16 << 10;
/// The most data that a server's ping can queue behind: four seconds at 256 kbit/s.
pub(super) const WINDOW_BYTES: u32 = 128 << 10;
/// Each byte transferred extends the deadline by this much, so a transfer slower than 4 kB/s times out.
const TIME_PER_BYTE: Duration = Duration::from_micros(250);
/// The most that sent bytes can extend the deadline. Buffers and proxies accept bytes long before delivering them.
const SEND_EXTENSION_MAX: Duration = Duration::from_secs(60);
/// The most that received bytes can extend the deadline.
const RECEIVE_EXTENSION_MAX: Duration = Duration::from_secs(10);
/// The hard limit for one call, regardless of progress.
const CALL_DURATION_MAX: Duration = Duration::from_secs(15 * 60);

/// A deadline that traffic on a set of connections extends. Clones share it.
#[derive(Clone, Debug)]
pub struct Progress(Arc<Mutex<Instant>>);

impl Default for Progress {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl Progress {
    fn record(&self, bytes: usize, extension_max: Duration) {
        let (now, mut until) = (Instant::now(), self.0.lock());
        let extension = TIME_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
        *until = (now.max(*until) + extension).min(now + extension_max).max(*until);
    }

    /// Awaits `call` for `base_timeout`, and beyond that for as long as there is progress.
    pub async fn timeout<T>(
        &self,
        base_timeout: Duration,
        call: impl Future<Output = T>,
    ) -> Option<T> {
        let (mut call, start) = (pin!(call), Instant::now());
        let mut deadline = start + base_timeout;
        loop {
            if let Ok(output) = timeout_at(deadline, &mut call).await {
                return Some(output);
            }
            // Require a margin: otherwise a few bytes per second would keep the deadline just ahead of the clock.
            let until = *self.0.lock();
            if until < Instant::now() + Duration::from_secs(1)
                || start.elapsed() > CALL_DURATION_MAX
            {
                return None;
            }
            deadline = until;
        }
    }
}

/// A connection that reports its traffic, if it has a [`Progress`].
pub(super) struct Metered(pub(super) TcpStream, pub(super) Option<Progress>);

impl Metered {
    fn count(&self, bytes: usize, extension_max: Duration) -> usize {
        self.1.iter().for_each(|progress| progress.record(bytes, extension_max));
        bytes
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        Pin::new(&mut self.0)
            .poll_read(cx, buffer)
            .map_ok(|()| _ = self.count(buffer.filled().len() - before, RECEIVE_EXTENSION_MAX))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0)
            .poll_write(cx, bytes)
            .map_ok(|written| self.count(written, SEND_EXTENSION_MAX))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0)
            .poll_write_vectored(cx, slices)
            .map_ok(|written| self.count(written, SEND_EXTENSION_MAX))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Splits a request body into frames of at most [`FRAME_BYTES`].
pub(super) fn in_small_frames(body: Body) -> Body {
    Body::new(SmallFrameBody { body, rest: Bytes::new() })
}

struct SmallFrameBody {
    body: Body,
    rest: Bytes,
}

impl HttpBody for SmallFrameBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)?).map(Frame::into_data) {
                Some(Ok(data)) => self.rest = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }
        let length = self.rest.len().min(FRAME_BYTES as usize);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;

    /// Seconds until a call that never completes times out, if traffic flows for `seconds`.
    async fn times_out_after(bytes_per_second: usize, seconds: u32) -> u64 {
        let (progress, start) = (Progress::default(), Instant::now());
        let call = async {
            for _ in 0..seconds {
                progress.record(bytes_per_second, SEND_EXTENSION_MAX);
                sleep(Duration::from_secs(1)).await;
            }
            pending::<()>().await;
        };
        assert_eq!(progress.timeout(Duration::from_secs(8), call).await, None);
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn progress_extends_deadline_but_trickle_does_not() {
        assert_eq!(times_out_after(0, 0).await, 8);
        assert_eq!(times_out_after(500, 3600).await, 8);
        assert!((300..=360).contains(&times_out_after(32_000, 300).await));
        assert!((900..=960).contains(&times_out_after(32_000, 3600).await));
    }
}
