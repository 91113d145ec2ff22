//! Files on their way out as streams. How fast one goes is up to its client; what it costs here while the client is
//! slow is not. What was read ahead is given back then, and read again later; and a client that takes nothing at all
//! keeps its place for a bounded time.

use std::time::Duration;

use bytes::Bytes;
use coffer_client::{FileReader, Session};
use coffer_service::grpc::caller::for_present_caller;
use coffer_service::grpc::status::{Reason, status};
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::sync::mpsc::{self, Permit, Sender};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::answers::{refusal, report};

/// Content of one message: small, so that a slow client is seen to take some of it.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Messages that wait for the client.
const MESSAGES_AHEAD: usize = 4;
/// A client that takes no message for so long is slow: nothing is read ahead for it.
pub(crate) const SLOW_AFTER: Duration = Duration::from_secs(2);
/// How long a client may then go on taking none. At 1 KiB/s one has gone by that time.
const UNTAKEN_MAX: Duration = Duration::from_secs(5 * 60);

/// What is sent.
pub(crate) trait Content: Send + 'static {
    /// The next bytes; none at the end.
    fn next(&mut self) -> impl Future<Output = Result<Option<Bytes>, Status>> + Send;
    /// Gives back what was read ahead.
    fn pause(&mut self);
}

/// The session reports a failed verification.
impl Content for (FileReader, Session) {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let piece = self.0.next().await.inspect_err(|error| report(&self.1, error));
        let piece = piece.map_err(|error| refusal(&error))?;
        Ok(piece.map(|piece| Bytes::from(piece.into_vec())))
    }

    fn pause(&mut self) {
        self.0.pause();
    }
}

/// What the client gets: some bytes, or the end. A stream that only stops was cut off.
type Message = Result<Option<Bytes>, Status>;

/// The messages of a file. `place` is given back when all are taken, or it is given up.
pub(crate) fn messages(
    content: impl Content,
    place: impl Send + 'static,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let (to, messages) = mpsc::channel(MESSAGES_AHEAD);
    tokio::spawn(for_present_caller(async move {
        // Where this ends early, the client is gone or too slow, and is told so by the channel.
        let _ = send(content, &to).await;
        drop(place);
    }));
    let next = |mut messages: mpsc::Receiver<Message>| async move {
        let message = messages.recv().await.unwrap_or_else(|| Err(too_slow()))?;
        Ok(message.map(|bytes| (bytes, messages)))
    };
    stream::try_unfold(messages, next).boxed()
}

async fn send(mut content: impl Content, to: &Sender<Message>) -> Option<()> {
    loop {
        let next = tokio::select! {
            next = content.next() => next,
            () = to.closed() => return None,
        };
        let Ok(Some(mut bytes)) = next else {
            room(&mut content, to).await?.send(next);
            return Some(());
        };
        while !bytes.is_empty() {
            let message = bytes.split_to(bytes.len().min(MESSAGE_BYTES_MAX));
            room(&mut content, to).await?.send(Ok(Some(message)));
        }
    }
}

/// Room for one more message, as soon as the client has taken one.
async fn room<'a>(
    content: &mut impl Content,
    to: &'a Sender<Message>,
) -> Option<Permit<'a, Message>> {
    if let Ok(room) = timeout(SLOW_AFTER, to.reserve()).await {
        return room.ok();
    }
    content.pause();
    timeout(UNTAKEN_MAX, to.reserve()).await.ok()?.ok()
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

    /// Some pieces of more than a message each.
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

    /// Goal: a slow client gets the whole file, and nothing is read ahead for it meanwhile. Method: one that takes a
    /// message each minute, and one that takes them at once, on a clock of the test's own.
    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_everything_and_holds_little() {
        for (each, is_slow) in [(Duration::from_secs(60), true), (Duration::ZERO, false)] {
            let (pauses, place) = (Arc::new(AtomicUsize::new(0)), Arc::new(()));
            let content = Pieces { left: 5, pauses: Arc::clone(&pauses) };
            let mut messages = messages(content, Arc::clone(&place));
            let mut bytes = 0;
            while let Some(message) = messages.next().await {
                bytes += message.unwrap().len();
                tokio::time::sleep(each).await;
            }
            assert_eq!(bytes, 5 * PIECE_BYTES);
            assert_eq!(pauses.load(Ordering::Relaxed) > 0, is_slow);
            tokio::task::yield_now().await;
            assert_eq!(Arc::strong_count(&place), 1, "the place is free");
        }
    }

    /// Goal: a client that takes nothing loses its place in bounded time, and never mistakes what it has for the
    /// whole file. Method: it takes one message, and goes on after the place was given back.
    #[tokio::test(start_paused = true)]
    async fn a_client_that_takes_nothing_loses_its_place() {
        let place = Arc::new(());
        let content = Pieces { left: 5, pauses: Arc::default() };
        let mut messages = messages(content, Arc::clone(&place));
        messages.next().await.unwrap().unwrap();
        tokio::time::sleep(UNTAKEN_MAX / 2).await;
        assert_eq!(Arc::strong_count(&place), 2, "it is waited for");
        tokio::time::sleep(UNTAKEN_MAX).await;
        assert_eq!(Arc::strong_count(&place), 1, "the place is free");
        let rest: Vec<_> = messages.collect().await;
        let (last, before) = rest.split_last().unwrap();
        assert!(before.iter().all(Result::is_ok));
        let refused = last.as_ref().unwrap_err();
        assert_eq!(refused.code(), Code::DeadlineExceeded);
        assert_eq!(reason_of(refused).unwrap().code, "TOO_SLOW");
    }

    /// A client that is gone gives its place back at once.
    #[tokio::test(start_paused = true)]
    async fn a_client_that_is_gone_holds_nothing() {
        let place = Arc::new(());
        let content = Pieces { left: 5, pauses: Arc::default() };
        let mut messages = messages(content, Arc::clone(&place));
        messages.next().await.unwrap().unwrap();
        drop(messages);
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(Arc::strong_count(&place), 1);
    }
}
