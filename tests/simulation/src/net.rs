//! The simulated network. Each connection is an in-memory pipe that carries gRPC, with a fault injection layer in front
//! of the server.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use coffer_history::SeededRng;
use coffer_service::grpc::channel::Channel;
use coffer_service::tls::process_id::ProcessId;
use http::{Request, Response};
use http_body::Frame;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::body::Body;
use tonic::transport::server::Connected;
use tonic::transport::{Endpoint, Server};
use tower::{Service, ServiceExt as _, service_fn};

const PIPE_BYTES: usize = 256 << 10;
/// How often a blocked message checks whether its link has reopened.
const BLOCKED_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The path suffix of the only streaming RPC. Faults apply to its whole stream, not to single messages.
const STREAMING_METHOD: &str = "/StreamSnapshot";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Host {
    Member(usize),
    /// A caller outside the cluster.
    Client(usize),
    Node(usize),
}

/// Message fault rates, per thousand.
#[derive(Clone, Copy, Debug, Default)]
pub struct FaultRates {
    /// The rate of messages that are silently dropped.
    pub lost: u64,
    /// The rate of messages that reset their connection instead of arriving.
    pub reset: u64,
    /// The rate of messages that are delivered twice.
    pub doubled: u64,
    /// The rate of messages that are delayed by up to `slow_ms`, which reorders them.
    pub slow: u64,
    /// The maximum extra delay of a slow message.
    pub slow_ms: u64,
}

type Error = Box<dyn std::error::Error + Send + Sync>;
type BoxedService = tower::util::BoxCloneSyncService<Request<Body>, Response<Body>, Error>;

/// A host's gRPC service, and a token that is cancelled when the host dies.
#[derive(Clone)]
struct RegisteredServer {
    service: BoxedService,
    alive: CancellationToken,
}

pub struct Net {
    peers: BTreeMap<Host, ProcessId>,
    state: Mutex<State>,
}

struct State {
    /// Each directed link has its own RNG, derived from this seed and its two hosts.
    seed: u64,
    links: BTreeMap<(Host, Host), SeededRng>,
    registered: BTreeMap<Host, RegisteredServer>,
    blocked: BTreeSet<(Host, Host)>,
    rates: FaultRates,
    connections: Vec<(Host, Host, CancellationToken)>,
    stats: NetStats,
    trace: Trace,
}

/// An FNV-1a hash of all messages of a run and their outcomes.
struct Trace {
    hash: u64,
    began: Instant,
}

impl Trace {
    fn note(&mut self, event: impl fmt::Debug) {
        let ms = self.began.elapsed().as_millis();
        for byte in format!("{ms} {event:?}").bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

/// Message and fault counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetStats {
    pub messages: u64,
    pub lost: u64,
    pub reset: u64,
    pub doubled: u64,
    pub slow: u64,
    /// The number of snapshot streams started.
    pub snapshots: u64,
}

/// The outcome of one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Delivery {
    Arrives,
    Lost,
    Resets,
}

impl fmt::Debug for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Net").finish_non_exhaustive()
    }
}

async fn pause(ms: u64) {
    if ms > 0 {
        sleep(Duration::from_millis(ms)).await;
    }
}

impl Net {
    /// Creates a network of hosts with the given identities.
    pub fn new(mut rng: SeededRng, peers: BTreeMap<Host, ProcessId>) -> Arc<Self> {
        let state = State {
            seed: rng.next_number(),
            links: BTreeMap::new(),
            registered: BTreeMap::new(),
            blocked: BTreeSet::new(),
            rates: FaultRates::default(),
            connections: Vec::new(),
            stats: NetStats::default(),
            trace: Trace { hash: 0xcbf2_9ce4_8422_2325, began: Instant::now() },
        };
        Arc::new(Self { peers, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Serves a gRPC service at `host` until `alive` is cancelled.
    pub fn serve<S>(&self, host: Host, service: S, alive: CancellationToken)
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send,
    {
        let service = BoxedService::new(service.map_err(|never| match never {}));
        self.state().registered.insert(host, RegisteredServer { service, alive });
    }

    /// Stops serving at `host`.
    pub fn forget(&self, host: Host) {
        self.state().registered.remove(&host);
    }

    pub fn set_fault_rates(&self, rates: FaultRates) {
        self.state().rates = rates;
    }

    /// Blocks these directed links. If `reset_connections` is set, existing connections in both directions are reset;
    /// otherwise they stall.
    pub fn block(&self, links: &[(Host, Host)], reset_connections: bool) {
        let mut state = self.state();
        state.blocked.extend(links);
        if reset_connections {
            for (from, to, connection) in &state.connections {
                if links.contains(&(*from, *to)) || links.contains(&(*to, *from)) {
                    connection.cancel();
                }
            }
        }
    }

    pub fn unblock(&self, links: &[(Host, Host)]) {
        self.state().blocked.retain(|link| !links.contains(link));
    }

    /// Clears all partitions and faults.
    pub fn calm(&self) {
        let mut state = self.state();
        state.blocked.clear();
        state.rates = FaultRates::default();
    }

    pub fn stats(&self) -> NetStats {
        self.state().stats
    }

    /// A hash of all messages and their outcomes, to check that a seed reproduces its run.
    pub fn trace(&self) -> u64 {
        self.state().trace.hash
    }

    fn is_blocked(&self, from: Host, to: Host) -> bool {
        self.state().blocked.contains(&(from, to))
    }

    /// Calls `draw` with the RNG of the link from `from` to `to`, and the current fault rates.
    fn draw<T>(
        &self,
        from: Host,
        to: Host,
        draw: impl FnOnce(&mut SeededRng, &FaultRates) -> T,
    ) -> T {
        let State { seed, links, rates, .. } = &mut *self.state();
        let place = |host| match host {
            Host::Member(n) => n as u64,
            Host::Client(n) => 100 + n as u64,
            Host::Node(n) => 200 + n as u64,
        };
        let link_id = 1 + place(from) * 1000 + place(to);
        let link =
            links.entry((from, to)).or_insert_with(|| SeededRng::of(*seed ^ link_id).split());
        draw(link, rates)
    }

    /// Delays a message and decides its outcome.
    async fn transmit(&self, from: Host, to: Host, method: &str) -> Delivery {
        let (delivery, delay_ms, is_slow, is_held) = self.draw(from, to, |rng, rates| {
            let delivery = match rng.below(1000) {
                roll if roll < rates.lost => Delivery::Lost,
                roll if roll < rates.lost + rates.reset => Delivery::Resets,
                _ => Delivery::Arrives,
            };
            let is_slow = rng.below(1000) < rates.slow;
            let (base_delay_ms, extra_delay_ms) = (rng.below(4), rng.below(rates.slow_ms.max(1)));
            let delay_ms = if is_slow { base_delay_ms + extra_delay_ms } else { base_delay_ms };
            (delivery, delay_ms, is_slow, rng.below(2) == 0)
        });
        pause(delay_ms).await;
        // On a blocked link, a message is either lost or held until the link reopens.
        let delivery = if self.is_blocked(from, to) && !is_held {
            Delivery::Lost
        } else {
            while self.is_blocked(from, to) {
                sleep(BLOCKED_POLL_INTERVAL).await;
            }
            delivery
        };
        let mut state = self.state();
        state.trace.note((from, to, method, delivery));
        let stats = &mut state.stats;
        stats.messages += 1;
        stats.slow += u64::from(is_slow);
        stats.lost += u64::from(delivery == Delivery::Lost);
        stats.reset += u64::from(delivery == Delivery::Resets);
        delivery
    }

    fn duplicate_delay(&self, from: Host, to: Host) -> Option<u64> {
        let (is_duplicated, ms) = self.draw(from, to, |rng, rates| {
            (rng.below(1000) < rates.doubled, rng.below(rates.slow_ms.max(50)))
        });
        if is_duplicated {
            self.state().stats.doubled += 1;
        }
        is_duplicated.then_some(ms)
    }
}

/// A directed link between two hosts.
#[derive(Clone)]
pub struct Link {
    net: Arc<Net>,
    from: Host,
    from_alive: CancellationToken,
    to: Host,
}

impl Link {
    /// Creates a link that works until `from_alive` is cancelled.
    pub fn new(net: &Arc<Net>, from: Host, from_alive: CancellationToken, to: Host) -> Self {
        Self { net: Arc::clone(net), from, from_alive, to }
    }

    /// A lazily connected channel over this link.
    pub fn channel(self, endpoint: Endpoint) -> Channel {
        let connector = service_fn(move |_: http::Uri| {
            let link = self.clone();
            async move { link.connect().await.map(TokioIo::new) }
        });
        endpoint.connect_with_connector_lazy(connector).into()
    }

    async fn connect(self) -> io::Result<PipeEnd> {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        // Connecting has the same latency and blocking as a message. The caller applies its own timeout.
        pause(self.net.draw(self.from, self.to, |rng, _| rng.below(4))).await;
        while self.net.is_blocked(self.from, self.to) || self.net.is_blocked(self.to, self.from) {
            sleep(BLOCKED_POLL_INTERVAL).await;
        }
        if self.from_alive.is_cancelled() {
            return Err(refused());
        }
        let registered = self.net.state().registered.get(&self.to).cloned().ok_or_else(refused)?;
        let reset_token = CancellationToken::new();
        {
            let mut state = self.net.state();
            state.connections.retain(|(.., connection)| !connection.is_cancelled());
            state.connections.push((self.from, self.to, reset_token.clone()));
        }
        let (client_end, server_end) = duplex(PIPE_BYTES);
        let close_tokens = [self.from_alive.clone(), registered.alive.clone(), reset_token.clone()];
        let (client_end, server_end) =
            (PipeEnd::new(client_end, &close_tokens), PipeEnd::new(server_end, &close_tokens));
        let service = FaultyService { link: self, registered, reset_token };
        let incoming = tokio_stream::once(Ok::<_, Infallible>(server_end));
        tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
        Ok(client_end)
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} to {:?}", self.from, self.to)
    }
}

/// The server side of one connection, which injects faults into its calls.
#[derive(Clone)]
struct FaultyService {
    link: Link,
    registered: RegisteredServer,
    reset_token: CancellationToken,
}

impl Service<Request<Body>> for FaultyService {
    type Response = Response<Body>;
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (reply_tx, response) = oneshot::channel();
        // A message in flight is delivered even if its sender has given up or died.
        tokio::spawn(self.clone().take(request, reply_tx));
        Box::pin(async move {
            match response.await {
                Ok(reply_tx) => reply_tx,
                // The message was dropped silently.
                Err(_) => std::future::pending().await,
            }
        })
    }
}

impl FaultyService {
    async fn take(
        self,
        request: Request<Body>,
        reply_tx: oneshot::Sender<Result<Response<Body>, Error>>,
    ) {
        let Link { net, from, to, .. } = &self.link;
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(net.peers[from].clone());
        let path = parts.uri.path().to_owned();
        let body = if parts.uri.path().ends_with(STREAMING_METHOD) {
            net.state().stats.snapshots += 1;
            body
        } else {
            let Ok(bytes) = collect_body(body).await else { return };
            if let Some(delay_ms) = net.duplicate_delay(*from, *to) {
                let duplicate = Request::from_parts(
                    parts.clone(),
                    Body::new(SingleFrameBody(Some(bytes.clone()))),
                );
                let (link, registered) = (self.link.clone(), self.registered.clone());
                let duplicate_path = path.clone();
                tokio::spawn(async move {
                    pause(delay_ms).await;
                    if matches!(
                        link.net.transmit(link.from, link.to, &duplicate_path).await,
                        Delivery::Arrives
                    ) {
                        let _ = handle(registered, duplicate).await;
                    }
                });
            }
            Body::new(SingleFrameBody(Some(bytes)))
        };
        match net.transmit(*from, *to, &path).await {
            Delivery::Arrives => {}
            Delivery::Lost => return,
            Delivery::Resets => return self.reset_token.cancel(),
        }
        let Some(response) =
            handle(self.registered.clone(), Request::from_parts(parts, body)).await
        else {
            return;
        };
        match net.transmit(*to, *from, &path).await {
            Delivery::Arrives => {
                // The caller may have given up.
                let _ = reply_tx.send(response);
            }
            Delivery::Lost => {}
            Delivery::Resets => self.reset_token.cancel(),
        }
    }
}

/// Handles a call; `None` if the host dies meanwhile.
async fn handle(
    registered: RegisteredServer,
    request: Request<Body>,
) -> Option<Result<Response<Body>, Error>> {
    let RegisteredServer { service, alive } = registered;
    tokio::select! {
        biased;
        () = alive.cancelled() => None,
        answer = service.oneshot(request) => Some(answer),
    }
}

async fn collect_body(mut body: Body) -> Result<Bytes, tonic::Status> {
    use http_body::Body as _;
    let mut bytes = BytesMut::new();
    while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        if let Ok(data) = frame?.into_data() {
            bytes.extend_from_slice(&data);
        }
    }
    Ok(bytes.freeze())
}

/// A body with one buffered frame.
struct SingleFrameBody(Option<Bytes>);

impl http_body::Body for SingleFrameBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.take().map(|bytes| Ok(Frame::data(bytes))))
    }
}

/// One end of an in-memory connection. It breaks when either host dies or the connection is reset.
struct PipeEnd {
    pipe: DuplexStream,
    close_tokens: Vec<CancellationToken>,
    close_futures: Vec<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl PipeEnd {
    fn new(pipe: DuplexStream, close_tokens: &[CancellationToken]) -> Self {
        let close_futures =
            close_tokens.iter().map(|end| Box::pin(end.clone().cancelled_owned())).collect();
        Self { pipe, close_tokens: close_tokens.to_vec(), close_futures }
    }

    fn broken(&self) -> Option<io::Error> {
        let is_broken = self.close_tokens.iter().any(CancellationToken::is_cancelled);
        is_broken.then(|| io::ErrorKind::ConnectionReset.into())
    }
}

impl AsyncRead for PipeEnd {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        for end in &mut self.close_futures {
            if end.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
        }
        Pin::new(&mut self.pipe).poll_read(cx, buffer)
    }
}

impl AsyncWrite for PipeEnd {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.broken() {
            Some(error) => Poll::Ready(Err(error)),
            None => Pin::new(&mut self.pipe).poll_write(cx, bytes),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(cx)
    }
}

impl Connected for PipeEnd {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}
