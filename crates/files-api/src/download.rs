//! Streaming downloads with backpressure. For a slow client, read-ahead is dropped and fetched again later. A stalled
//! client loses its permit after a timeout.

use std::time::Duration;

use bytes::Bytes;
use coffer_client::{FileReader, Session};
use coffer_service::grpc::caller::with_current_caller;
use coffer_service::grpc::status::{Reason, status};
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::sync::mpsc::{self, Permit, Sender};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::convert::{error_status, report};

/// Bytes per message. Small, so that a slow client still shows progress.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Messages buffered for the client.
const MESSAGES_AHEAD: usize = 4;
/// Read-ahead stops if the client accepts no message for this long.
pub(crate) const SLOW_AFTER: Duration = Duration::from_secs(2);
/// The download fails after this further time without progress. At 1 KiB/s, one message takes less.
const STALL_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// A source of download bytes.
pub(crate) trait Content: Send + 'static {
    /// The next bytes, or `None` at the end.
    fn next(&mut self) -> impl Future<Output = Result<Option<Bytes>, Status>> + Send;
    /// Drops the read-ahead buffers.
    fn pause(&mut self);
}

/// A file download. The session is used to report verification failures.
impl Content for (FileReader, Session) {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let piece = self.0.next().await.inspect_err(|error| report(&self.1, error));
        let piece = piece.map_err(|error| error_status(&error))?;
        Ok(piece.map(|piece| Bytes::from(piece.into_vec())))
    }

    fn pause(&mut self) {
        self.0.pause();
    }
}

/// `Ok(None)` marks the end. A channel that closes without it means that the download was aborted.
type Message = Result<Option<Bytes>, Status>;

/// Streams `content` as messages. `permit` is released when the download completes or is abandoned.
pub(crate) fn messages(
    content: impl Content,
    permit: impl Send + 'static,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let (sender, messages) = mpsc::channel(MESSAGES_AHEAD);
    tokio::spawn(with_current_caller(async move {
        // An early return means that the client is gone or too slow; the closed channel signals that.
        let _ = send(content, &sender).await;
        drop(permit);
    }));
    let next = |mut messages: mpsc::Receiver<Message>| async move {
        let message = messages.recv().await.unwrap_or_else(|| Err(too_slow()))?;
        Ok(message.map(|bytes| (bytes, messages)))
    };
    stream::try_unfold(messages, next).boxed()
}

async fn send(mut content: impl Content, sender: &Sender<Message>) -> Option<()> {
    loop {
        let next = tokio::select! {
            next = content.next() => next,
            () = sender.closed() => return None,
        };
        let Ok(Some(mut bytes)) = next else {
            reserve_capacity(&mut content, sender).await?.send(next);
            return Some(());
        };
        while !bytes.is_empty() {
            let message = bytes.split_to(bytes.len().min(MESSAGE_BYTES_MAX));
            reserve_capacity(&mut content, sender).await?.send(Ok(Some(message)));
        }
    }
}

/// Waits for channel capacity, pausing read-ahead if the client is slow. `None` if it is gone or stalled.
async fn reserve_capacity<'a>(
    content: &mut impl Content,
    sender: &'a Sender<Message>,
) -> Option<Permit<'a, Message>> {
    if let Ok(slot) = timeout(SLOW_AFTER, sender.reserve()).await {
        return slot.ok();
    }
    content.pause();
    timeout(STALL_TIMEOUT, sender.reserve()).await.ok()?.ok()
}

fn too_slow() -> Status {
    let text = "timed out waiting for the client to read; resume with `offset` and `version`";
    status(Code::DeadlineExceeded, Reason::TooSlow, text, &[])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use coffer_service::grpc::status::reason_of;

    use super::*;

    /// Yields `left` pieces, each larger than one message.
    struct Pieces {
        left: usize,
        pauses: Arc<AtomicUsize>,
    }

    const PIECE_BYTES: usize = 3 * MESSAGE_BYTES_MAX + 1;

    impl Content for Pieces {
        async fn next(&mut self) -> Result<Option<Bytes>, Status> {
            let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
            self.left = left;
            Ok(Some(Bytes::from(vec![7; PIECE_BYTES])))
        }

        fn pause(&mut self) {
            self.pauses.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Read-ahead is paused for a client that reads one message per minute, and not for a fast one.
    #[tokio::test(start_paused = true)]
    async fn slow_client_completes_without_read_ahead() {
        for (interval, is_slow) in [(Duration::from_secs(60), true), (Duration::ZERO, false)] {
            let (pauses, permit) = (Arc::new(AtomicUsize::new(0)), Arc::new(()));
            let content = Pieces { left: 5, pauses: Arc::clone(&pauses) };
            let mut messages = messages(content, Arc::clone(&permit));
            let mut bytes = 0;
            while let Some(message) = messages.next().await {
                bytes += message.unwrap().len();
                tokio::time::sleep(interval).await;
            }
            assert_eq!(bytes, 5 * PIECE_BYTES);
            assert_eq!(pauses.load(Ordering::Relaxed) > 0, is_slow);
            tokio::task::yield_now().await;
            assert_eq!(Arc::strong_count(&permit), 1, "the permit is released");
        }
    }

    /// A stalled client loses its permit, and then gets an error instead of a truncated file.
    #[tokio::test(start_paused = true)]
    async fn stalled_client_times_out() {
        let permit = Arc::new(());
        let content = Pieces { left: 5, pauses: Arc::default() };
        let mut messages = messages(content, Arc::clone(&permit));
        messages.next().await.unwrap().unwrap();
        tokio::time::sleep(STALL_TIMEOUT / 2).await;
        assert_eq!(Arc::strong_count(&permit), 2, "the permit is still held");
        tokio::time::sleep(STALL_TIMEOUT).await;
        assert_eq!(Arc::strong_count(&permit), 1, "the permit is released");
        let rest: Vec<_> = messages.collect().await;
        let (last, before) = rest.split_last().unwrap();
        assert!(before.iter().all(Result::is_ok));
        let error = last.as_ref().unwrap_err();
        assert_eq!(error.code(), Code::DeadlineExceeded);
        assert_eq!(reason_of(error).unwrap().code, "TOO_SLOW");
    }

    #[tokio::test(start_paused = true)]
    async fn disconnected_client_releases_permit() {
        let permit = Arc::new(());
        let content = Pieces { left: 5, pauses: Arc::default() };
        let mut messages = messages(content, Arc::clone(&permit));
        messages.next().await.unwrap().unwrap();
        drop(messages);
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(Arc::strong_count(&permit), 1);
    }
}
