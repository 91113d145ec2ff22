//! The accept loop: global and per-address connection limits, and bounded concurrent TLS handshakes.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::server::Acceptor;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use super::stream::ServedStream;
use super::{ServerLimits, ServerStats};
use crate::grpc::caller::network_of;
use crate::grpc::pace::{BufferedRequestBytes, Traffic};
use crate::tls::LiveTls;

/// How long a handshake may hold a permit. A slower one continues without it.
const HANDSHAKE_PERMIT_MAX: Duration = Duration::from_millis(500);
/// The ALPN ID of HTTP/1.1, offered after HTTP/2.
const ALPN_HTTP1: &[u8] = b"http/1.1";
/// The delay after `accept` fails, typically for lack of file descriptors, to avoid spinning.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct AddressCounts(pub(super) Mutex<HashMap<IpAddr, usize>>);

impl AddressCounts {
    /// Counts a connection, unless there are `max` already.
    pub(super) fn try_acquire(self: &Arc<Self>, from: IpAddr, max: usize) -> Option<AddressPermit> {
        let from = network_of(from);
        let mut counts = self.0.lock();
        let count = counts.entry(from).or_default();
        // Treat a limit of zero as one, so that a new entry always admits its connection.
        if *count >= max.max(1) {
            return None;
        }
        *count += 1;
        Some(AddressPermit { addresses: Arc::clone(self), from })
    }
}

/// Counts a connection against its address until dropped.
pub(super) struct AddressPermit {
    pub(super) addresses: Arc<AddressCounts>,
    pub(super) from: IpAddr,
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut counts = self.addresses.0.lock();
        if let Some(count) = counts.get_mut(&self.from) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.from);
            }
        }
    }
}

/// A connection's share of the global and per-address limits.
pub(super) struct ConnectionPermit {
    _global: OwnedSemaphorePermit,
    _address: AddressPermit,
}

/// Accepts connections and performs their handshakes.
pub(super) struct ConnectionAcceptor {
    pub(super) tls: Arc<LiveTls>,
    /// Whether clients may choose HTTP/1.1, as browsers behind some proxies do.
    pub(super) serves_web: bool,
    pub(super) limits: ServerLimits,
    pub(super) stats: Arc<ServerStats>,
    pub(super) connections: Arc<Semaphore>,
    pub(super) addresses: Arc<AddressCounts>,
    pub(super) handshakes: Arc<Semaphore>,
    pub(super) unfinished: Arc<BufferedRequestBytes>,
    pub(super) closing: CancellationToken,
    pub(super) ready: mpsc::Sender<Result<ServedStream, io::Error>>,
}

impl ConnectionAcceptor {
    /// Accepts connections until `shutdown`, then closes the listener and aborts pending handshakes.
    pub(super) async fn accept_until(self, listener: TcpListener, shutdown: &CancellationToken) {
        // Bounded by the connection limit: each task holds a permit.
        let mut handshakes = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                () = shutdown.cancelled() => return,
                accepted = listener.accept() => accepted,
                Some(_) = handshakes.join_next() => continue,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "temporarily unable to accept connections");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Some(permit) = self.try_admit(from.ip()) else {
                // Close instead of queueing, so that the client fails fast.
                self.stats.connections_refused.fetch_add(1, Ordering::Relaxed);
                continue;
            };
            handshakes.spawn(self.handshake(stream, permit));
        }
    }

    fn try_admit(&self, from: IpAddr) -> Option<ConnectionPermit> {
        let global = Arc::clone(&self.connections).try_acquire_owned().ok()?;
        let address = self.addresses.try_acquire(from, self.limits.connections_per_address_max)?;
        Some(ConnectionPermit { _global: global, _address: address })
    }

    /// Performs the handshake and passes the connection to tonic.
    fn handshake(
        &self,
        stream: TcpStream,
        permit: ConnectionPermit,
    ) -> impl Future<Output = ()> + Send + 'static {
        let (tls, stats) = (Arc::clone(&self.tls), Arc::clone(&self.stats));
        let (handshakes, ready) = (Arc::clone(&self.handshakes), self.ready.clone());
        let (limits, closing, serves_web) = (self.limits, self.closing.clone(), self.serves_web);
        let traffic = Traffic::new(limits, Arc::clone(&self.unfinished));
        async move {
            let deadline = Instant::now() + limits.handshake_timeout;
            let result = timeout_at(deadline, handshake(stream, &tls, serves_web, &handshakes));
            match result.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(stream) => {
                    stats.connections_ready.fetch_add(1, Ordering::Relaxed);
                    let served =
                        ServedStream::new(stream, permit, closing, traffic, deadline, stats);
                    // The send fails if tonic has already stopped.
                    let _ = ready.send(Ok(served)).await;
                }
                // Any remote host can cause a failed handshake, so log it only at debug level.
                Err(error) => {
                    stats.handshakes_failed.fetch_add(1, Ordering::Relaxed);
                    tracing::debug!(%error, "a handshake failed");
                }
            }
        }
    }
}

/// The TLS handshake. A permit is taken only after the ClientHello and is held for a bounded time, so that a few
/// stalled clients cannot block all others.
async fn handshake(
    stream: TcpStream,
    tls: &LiveTls,
    serves_web: bool,
    handshakes: &Semaphore,
) -> io::Result<TlsStream<TcpStream>> {
    stream.set_nodelay(true)?;
    let started = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    // The semaphore is never closed; if it were, handshakes would merely be unbounded.
    let permit = handshakes.acquire().await;
    let mut config = tls.server();
    if serves_web {
        Arc::make_mut(&mut config).alpn_protocols.push(ALPN_HTTP1.to_vec());
    }
    let mut pending = Box::pin(started.into_stream(config));
    match timeout(HANDSHAKE_PERMIT_MAX, &mut pending).await {
        Ok(result) => result,
        Err(_) => {
            drop(permit);
            pending.await
        }
    }
}
