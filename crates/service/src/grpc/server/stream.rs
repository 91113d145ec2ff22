//! A served connection, which closes on server shutdown or when it is idle or stalled.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use super::accept::ConnectionPermit;
use super::{ConnectionInfo, ServerStats};
use crate::grpc::pace::{ConnectionHealth, Traffic};
use crate::tls::process_id::process_of_certificate;

/// Size of the HTTP/2 client preface (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;

/// An established connection. It holds its permit until dropped, and fails once the server is closing or the client
/// stalls.
pub(super) struct ServedStream {
    pub(super) stream: TlsStream<TcpStream>,
    pub(super) info: ConnectionInfo,
    pub(super) closing: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Bytes of the HTTP/2 preface still to arrive.
    preface_left: usize,
    preface_deadline: Instant,
    /// The timer of the next progress check.
    next_check: Pin<Box<Sleep>>,
    /// Whether the connection was closed as idle, after which reads return end of file.
    ended: bool,
    /// The reason that the connection failed, if it did.
    failed: Option<&'static str>,
    pub(super) stats: Arc<ServerStats>,
    _permit: ConnectionPermit,
}

impl ServedStream {
    pub(super) fn new(
        stream: TlsStream<TcpStream>,
        permit: ConnectionPermit,
        closing: CancellationToken,
        traffic: Arc<Traffic>,
        preface_deadline: Instant,
        stats: Arc<ServerStats>,
    ) -> Self {
        let first_check = Instant::now() + traffic.check_interval();
        let peer = stream.get_ref().1.peer_certificates().and_then(process_of_certificate);
        Self {
            info: ConnectionInfo { tls: stream.connect_info(), peer, traffic },
            stream,
            closing: Box::pin(closing.cancelled_owned()),
            preface_left: PREFACE_BYTES,
            preface_deadline,
            next_check: Box::pin(sleep_until(preface_deadline.min(first_check))),
            ended: false,
            failed: None,
            stats,
            _permit: permit,
        }
    }

    /// Returns the stream unless the connection must close. Registers the waker for shutdown and the next check.
    fn poll_checked(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TlsStream<TcpStream>>> {
        if self.closing.as_mut().poll(cx).is_ready() {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the server is shutting down",
            ));
        }
        if let Some(why) = self.failed {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, why));
        }
        while !self.ended && self.next_check.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            if self.preface_left > 0 && now >= self.preface_deadline {
                return Err(self.fail("no HTTP/2 preface was received"));
            }
            match self.info.traffic.verdict() {
                ConnectionHealth::Active => {}
                ConnectionHealth::Idle => {
                    self.stats.connections_idle.fetch_add(1, Ordering::Relaxed);
                    self.ended = true;
                }
                ConnectionHealth::Stalled => {
                    return Err(self.fail("the client is not reading its responses"));
                }
                ConnectionHealth::Flooding => {
                    return Err(self.fail("the client sends frames without making progress"));
                }
            }
            let next = now + self.info.traffic.check_interval();
            let due = if self.preface_left > 0 { next.min(self.preface_deadline) } else { next };
            self.next_check.as_mut().reset(due);
        }
        Ok(Pin::new(&mut self.stream))
    }

    fn count(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = &written {
            self.info.traffic.sent(*bytes);
        }
        written
    }

    /// Fails the connection permanently.
    fn fail(&mut self, why: &'static str) -> io::Error {
        self.failed = Some(why);
        self.stats.connections_stuck.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(connection = ?self.info, why, "a connection is closed");
        io::Error::new(io::ErrorKind::ConnectionAborted, why)
    }
}

impl Connected for ServedStream {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.info.clone()
    }
}

impl AsyncRead for ServedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        self.poll_checked(cx)?;
        if self.ended {
            return Poll::Ready(Ok(()));
        }
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        let bytes = buffer.filled().len() - before;
        self.preface_left = self.preface_left.saturating_sub(bytes);
        if self.info.traffic.received(bytes) == ConnectionHealth::Flooding {
            return Poll::Ready(Err(self.fail("the client sends frames without making progress")));
        }
        read
    }
}

impl AsyncWrite for ServedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = self.poll_checked(cx)?.poll_write(cx, bytes);
        self.count(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.poll_checked(cx)?.poll_write_vectored(cx, slices);
        self.count(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_checked(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_checked(cx)?.poll_shutdown(cx)
    }
}
