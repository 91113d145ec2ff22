//! Slow and stalled clients: every wait has a timeout, and other clients are unaffected.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use bytes::Bytes;
use coffer_service::grpc::pace::{allow_pauses, hold_until_consumed};
use coffer_service::grpc::status::{is_retryable, reason_of};
use futures_util::stream::FuturesUnordered;
use h2::client::SendRequest;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_stream::StreamExt;
use tonic::metadata::MetadataMap;

use super::raw::*;
use super::*;

/// A timeout that is short for a test but ample for loopback.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
const LARGE_BYTES: usize = 1 << 20;

/// How long the server keeps a connection open that sends only the bytes `send`.
async fn connection_lifetime(
    server: &TestServer,
    tls: &Arc<ClientConfig>,
    send: &[u8],
) -> Duration {
    let began = Instant::now();
    let mut stream = connect_tls(server, tls).await;
    stream.write_all(send).await.unwrap();
    stream.flush().await.unwrap();
    let mut rest = Vec::new();
    // A clean close and a reset are both fine.
    let _ = timeout(LONG, stream.read_to_end(&mut rest)).await.expect("it is closed");
    began.elapsed()
}

/// With one handshake permit, many clients stall before, within and after their ClientHello. Another is served long
/// before they time out.
#[tokio::test]
async fn stalled_handshakes_do_not_block_others() {
    let limits =
        ServerLimits { handshakes_max: 1, handshake_timeout: LONG, ..ServerLimits::standard() };
    let (server, tls) = start_open_server(limits).await;
    let name = ServerName::try_from("localhost").unwrap();
    let mut stalled = Vec::new();
    for round in 0..8 {
        let mut hello = Vec::new();
        let mut session = rustls::ClientConnection::new(Arc::clone(&tls), name.clone()).unwrap();
        session.write_tls(&mut hello).unwrap();
        // The first two rounds also send a complete ClientHello, which takes a permit.
        let prefix_lengths = if round < 2 { vec![0, 3, 40, hello.len()] } else { vec![0, 3, 40] };
        for prefix_length in prefix_lengths {
            let mut stream = TcpStream::connect(server.addr).await.unwrap();
            stream.write_all(&hello[..prefix_length]).await.unwrap();
            stalled.push(stream);
        }
    }
    let began = Instant::now();
    let options = ChannelOptions { connect_timeout: LONG, ..ChannelOptions::standard() };
    assert_eq!(check(server.channel_with(Arc::clone(&tls), &options)).await.unwrap(), SERVING);
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    assert_eq!(server.handshakes_failed(), 0, "the stalled handshakes have not timed out");
}

#[tokio::test]
async fn missing_preface_times_out() {
    let limits = ServerLimits { handshake_timeout: SHORT_TIMEOUT, ..ServerLimits::standard() };
    let (server, tls) = start_open_server(limits).await;
    let other_client = server.channel(Arc::clone(&tls));
    assert_eq!(check(other_client.clone()).await.unwrap(), SERVING);
    for prefix in [&b""[..], b"P", &PREFACE[..23]] {
        assert!(connection_lifetime(&server, &tls, prefix).await < LONG / 2);
    }
    assert_eq!(server.stats.connections_stuck.load(Ordering::Relaxed), 3);
    // Invalid input is closed immediately.
    connection_lifetime(&server, &tls, b"GET / HTTP/1.1\r\nhost: here\r\n\r\n").await;
    assert_eq!(server.stats.connections_stuck.load(Ordering::Relaxed), 3);
    assert_eq!(check(other_client).await.unwrap(), SERVING);
}

/// Clients that stall after the preface, or within a frame or header block, do not acknowledge keepalive pings.
#[tokio::test]
async fn missed_keepalive_closes_connection() {
    let limits = ServerLimits {
        keepalive_interval: SHORT_TIMEOUT,
        keepalive_timeout: SHORT_TIMEOUT,
        ..ServerLimits::standard()
    };
    let (server, tls) = start_open_server(limits).await;
    let other_client = server.channel(Arc::clone(&tls));
    assert_eq!(check(other_client.clone()).await.unwrap(), SERVING);
    let preface_and_settings = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    let head = frame(HEADERS, END_HEADERS, 1, &call_headers());
    let rows = [
        ("no settings", PREFACE.to_vec()),
        ("half a frame", [&preface_and_settings[..], &[0, 0]].concat()),
        ("half the headers", [&preface_and_settings[..], &head[..head.len() - 5]].concat()),
        (
            "headers to be continued",
            [&preface_and_settings[..], &frame(HEADERS, 0, 1, &call_headers())].concat(),
        ),
        (
            "half a body",
            [&preface_and_settings[..], &head, &frame(DATA, 0, 1, &[0, 0, 0, 0, 9, 1])].concat(),
        ),
    ];
    for (case, prefix) in rows {
        assert!(connection_lifetime(&server, &tls, &prefix).await < LONG / 2, "{case}");
    }
    assert_eq!(check(other_client).await.unwrap(), SERVING);
}

/// Both connections acknowledge pings. The older one has an open watch and must survive.
#[tokio::test]
async fn idle_timeout_spares_open_streams() {
    let limits = ServerLimits { idle_timeout: SHORT_TIMEOUT, ..ServerLimits::standard() };
    let (server, tls) = start_open_server(limits).await;
    let watching = server.channel(Arc::clone(&tls));
    let watch_request = HealthCheckRequest { service: String::new() };
    let mut watch = HealthClient::new(watching).watch(watch_request).await.unwrap().into_inner();
    assert_eq!(watch.next().await.unwrap().unwrap().status, SERVING);

    let mut idle = connect_h2(&server, &tls, 1 << 20).await;
    assert_eq!(call_path(&mut idle.requests, "/unheard-of").await.unwrap().status(), 200);
    timeout(LONG, idle.connection).await.expect("it is closed").unwrap().unwrap();
    assert_eq!(server.stats.connections_idle.load(Ordering::Relaxed), 1);

    server.health.set_not_serving().await;
    assert_eq!(watch.next().await.unwrap().unwrap().status, NOT_SERVING);
    // A channel reconnects after an idle close. Only a call that races with the close fails, and it is retryable.
    let channel = server.channel(Arc::clone(&tls));
    while server.stats.connections_ready.load(Ordering::Relaxed) < 4 {
        match check(channel.clone()).await {
            Ok(received) => assert_eq!(received, NOT_SERVING),
            Err(error) => {
                assert!(is_retryable(&error), "{error:?}");
                continue;
            }
        }
        let idle = server.stats.connections_idle.load(Ordering::Relaxed);
        let closed = async {
            while server.stats.connections_idle.load(Ordering::Relaxed) == idle {
                tokio::task::yield_now().await;
            }
        };
        timeout(LONG, closed).await.unwrap();
    }
}

/// A bare `h2` connection with manual flow control.
struct H2 {
    requests: SendRequest<Bytes>,
    connection: tokio::task::JoinHandle<Result<(), h2::Error>>,
}

async fn connect_h2(server: &TestServer, tls: &Arc<ClientConfig>, window: u32) -> H2 {
    let (requests, connection) = h2::client::Builder::new()
        .initial_window_size(window)
        .initial_connection_window_size(1 << 30)
        .handshake(connect_tls(server, tls).await)
        .await
        .unwrap();
    H2 { requests, connection: tokio::spawn(connection) }
}

fn request_to(path: &str) -> http::request::Builder {
    http::Request::builder()
        .method("POST")
        .uri(format!("https://localhost{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
}

async fn call_path(
    requests: &mut SendRequest<Bytes>,
    path: &str,
) -> Result<http::Response<h2::RecvStream>, h2::Error> {
    let mut ready = requests.clone().ready().await?;
    let (response, _) = ready.send_request(request_to(path).body(()).unwrap(), true)?;
    timeout(LONG, response).await.expect("the server responds in time")
}

/// A server whose `/large` response holds a single permit, with routes that consume a body or never respond.
async fn start_server_with_routes(
    limits: ServerLimits,
) -> (TestServer, Arc<ClientConfig>, Arc<Semaphore>) {
    let authority = Authority::new();
    let tls = authority.tls(&peer("keeper"), ClientAuth::None);
    let client = authority.tls(&peer("worker"), ClientAuth::None).client();
    let permits = Arc::new(Semaphore::new(1));
    let large = {
        let permits = Arc::clone(&permits);
        move || async move {
            let permit = permits.acquire_owned().await.unwrap();
            let mut response = http::Response::new(Body::from(vec![7; LARGE_BYTES]));
            hold_until_consumed(response.extensions_mut(), permit);
            response
        }
    };
    let add = |routes: Router| {
        routes
            .route("/large", post(large))
            .route(
                "/take",
                post(async |body: Body| match axum::body::to_bytes(body, usize::MAX).await {
                    Ok(bytes) => bytes.len().to_string(),
                    Err(error) => error.into_inner().to_string(),
                }),
            )
            .route("/collect", post(collect))
            .route("/think", post(async || std::future::pending::<()>().await))
    };
    (TestServer::start_with(tls, limits, add).await, client, permits)
}

/// The client acknowledges pings but never opens its window. The server closes the connection and releases the
/// response's permit.
#[tokio::test]
async fn unread_response_closes_connection() {
    let limits = ServerLimits { response_stall_timeout: SHORT_TIMEOUT, ..ServerLimits::standard() };
    let (server, tls, permits) = start_server_with_routes(limits).await;
    let other_client = server.channel(Arc::clone(&tls));
    for window in [0, 1, 65_535] {
        let mut slow = connect_h2(&server, &tls, window).await;
        let response = call_path(&mut slow.requests, "/large").await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(
            permits.available_permits(),
            0,
            "window {window}: the response holds its permit"
        );
        assert_eq!(check(other_client.clone()).await.unwrap(), SERVING);
        let closed = timeout(LONG, slow.connection).await.expect("it is closed").unwrap();
        drop((closed, response));
        drop(timeout(LONG, permits.acquire()).await.expect("the permit is released").unwrap());
        assert_eq!(check(other_client.clone()).await.unwrap(), SERVING);
    }
    assert_eq!(server.stats.connections_stuck.load(Ordering::Relaxed), 3);
}

/// A response may outlast the stall timeout while bytes flow. Its permit is held until the end.
#[tokio::test]
async fn slow_reader_receives_full_response() {
    let limits = ServerLimits { response_stall_timeout: SHORT_TIMEOUT, ..ServerLimits::standard() };
    let (server, tls, permits) = start_server_with_routes(limits).await;
    let mut slow = connect_h2(&server, &tls, 65_535).await;
    let mut body = call_path(&mut slow.requests, "/large").await.unwrap().into_body();
    let began = Instant::now();
    let mut received_bytes = 0;
    while let Some(part) = timeout(LONG, body.data()).await.unwrap() {
        let part = part.unwrap().len();
        received_bytes += part;
        if received_bytes <= LARGE_BYTES / 2 {
            assert_eq!(permits.available_permits(), 0);
        }
        // Each pause is below the timeout, but their total is far above it.
        tokio::time::sleep(SHORT_TIMEOUT / 8).await;
        body.flow_control().release_capacity(part).unwrap();
    }
    assert_eq!(received_bytes, LARGE_BYTES);
    assert!(began.elapsed() > SHORT_TIMEOUT * 2, "{:?}", began.elapsed());
    drop(timeout(LONG, permits.acquire()).await.expect("the permit is released").unwrap());
    assert_eq!(server.stats.connections_stuck.load(Ordering::Relaxed), 0);
}

/// An incomplete message times out without affecting other calls on the connection.
#[tokio::test]
async fn stalled_message_returns_too_slow() {
    let limits = ServerLimits { arrival_timeout: SHORT_TIMEOUT, ..ServerLimits::standard() };
    let (server, tls) = start_open_server(limits).await;
    let mut client = connect_h2(&server, &tls, 1 << 20).await;
    let request = request_to("/grpc.health.v1.Health/Check").body(()).unwrap();
    for prefix in [&[][..], &[0, 0, 0], &[0, 0, 0, 0, 9, 1, 1]] {
        let (response, mut body) = client.requests.send_request(request.clone(), false).unwrap();
        body.send_data(Bytes::copy_from_slice(prefix), false).unwrap();
        let response = timeout(LONG, response).await.expect("the server responds in time").unwrap();
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::DeadlineExceeded, "{prefix:?}: {status:?}");
        assert_eq!(reason_of(&status).unwrap().code, "TOO_SLOW");
        assert!(is_retryable(&status));
    }
    assert_eq!(call_path(&mut client.requests, "/unheard-of").await.unwrap().status(), 200);
}

/// The pause allowed between messages to `/collect`, far longer than the stall timeout within a message.
const PAUSE_MAX: Duration = Duration::from_secs(6);

/// Consumes a stream that allows pauses. Returns the byte count or the error.
async fn collect(request: http::Request<Body>) -> String {
    let (head, body) = request.into_parts();
    let request = tonic::Request::from_parts(MetadataMap::new(), head.extensions, ());
    allow_pauses(&request, PAUSE_MAX);
    let (mut body, mut bytes) = (body.into_data_stream(), 0);
    loop {
        match body.next().await {
            Some(Ok(part)) => bytes += part.len(),
            Some(Err(error)) => return error.into_inner().to_string(),
            None => return bytes.to_string(),
        }
    }
}

/// One stream pauses between messages, one trickles within a message, and one exceeds the allowed pause.
#[tokio::test]
async fn pauses_are_allowed_only_between_messages() {
    let limits = ServerLimits { arrival_timeout: SHORT_TIMEOUT, ..ServerLimits::standard() };
    let (server, tls, _) = start_server_with_routes(limits).await;
    let mut client = connect_h2(&server, &tls, 1 << 20).await;
    let message = Bytes::from_static(&[0, 0, 0, 0, 3, 7, 7, 7]);
    let begin = async |client: &mut H2| {
        let mut ready = client.requests.clone().ready().await.unwrap();
        ready.send_request(request_to("/collect").body(()).unwrap(), false).unwrap()
    };

    let (response, mut body) = begin(&mut client).await;
    for _ in 0..3 {
        tokio::time::sleep(SHORT_TIMEOUT * 3 / 2).await;
        body.send_data(message.clone(), false).unwrap();
    }
    body.send_data(Bytes::new(), true).unwrap();
    assert_eq!(response_text(response).await, "24");

    let (response, mut body) = begin(&mut client).await;
    let began = Instant::now();
    body.send_data(message.clone(), false).unwrap();
    let trickle = async {
        for byte in 0..message.len() - 1 {
            // The call may already have been rejected.
            let _ = body.send_data(message.slice(byte..=byte), false);
            tokio::time::sleep(SHORT_TIMEOUT / 4).await;
        }
        std::future::pending::<()>().await;
    };
    let error_text = tokio::select! { error_text = response_text(response) => error_text, () = trickle => unreachable!() };
    assert!(error_text.contains("timed out receiving the request"), "{error_text}");
    assert!(began.elapsed() < PAUSE_MAX, "{:?}", began.elapsed());

    let (response, mut body) = begin(&mut client).await;
    let began = Instant::now();
    body.send_data(message, false).unwrap();
    let error_text = response_text(response).await;
    assert!(error_text.contains("timed out receiving the request"), "{error_text}");
    assert!(began.elapsed() >= PAUSE_MAX, "{:?}", began.elapsed());
}

/// Sends many times the connection's buffer limit through one stream.
#[tokio::test]
async fn complete_messages_release_buffer_space() {
    const MESSAGE_BYTES: usize = 400 << 10;
    let limits = ServerLimits {
        unfinished_bytes_per_connection_max: 2 * MESSAGE_BYTES,
        ..ServerLimits::standard()
    };
    let (server, tls, _) = start_server_with_routes(limits).await;
    let mut client = connect_h2(&server, &tls, 1 << 20).await;
    let request = request_to("/collect").body(()).unwrap();
    let (response, mut body) = client.requests.send_request(request, false).unwrap();
    let length = u32::try_from(MESSAGE_BYTES).unwrap().to_be_bytes();
    let message = Bytes::from([&[0][..], &length, &vec![1; MESSAGE_BYTES]].concat());
    for _ in 0..20 {
        body.send_data(message.clone(), false).unwrap();
    }
    body.send_data(Bytes::new(), true).unwrap();
    assert_eq!(response_text(response).await, (20 * message.len()).to_string());
}

/// Calls to a handler that never responds always get `DeadlineExceeded`, from the client's deadline or the server's
/// limit.
#[tokio::test]
async fn late_response_returns_deadline_exceeded() {
    let limits = ServerLimits { request_timeout: Some(LONG / 10), ..ServerLimits::standard() };
    let (server, tls, _) = start_server_with_routes(limits).await;
    let client = connect_h2(&server, &tls, 1 << 20).await;
    let mut responses = FuturesUnordered::new();
    for call in 0..200 {
        let request = match call {
            0 => request_to("/think"),
            _ => request_to("/think").header("grpc-timeout", format!("{}m", 40 + call % 10)),
        };
        let mut ready = client.requests.clone().ready().await.unwrap();
        responses.push(ready.send_request(request.body(()).unwrap(), true).unwrap().0);
    }
    while let Some(response) = timeout(LONG, responses.next()).await.unwrap() {
        let status = Status::from_header_map(response.unwrap().headers()).unwrap();
        assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
        assert_eq!(reason_of(&status).unwrap().code, "DEADLINE_PASSED");
    }
    drop(client.requests);
}

/// Incomplete messages are limited per connection and in total. One too many is rejected, and the space is released
/// afterwards.
#[tokio::test]
async fn unfinished_messages_are_bounded() {
    const PARTIAL_MESSAGE_BYTES: usize = 400 << 10;
    // The per-connection limit, the total limit, and the messages started on each connection: one more than fits.
    for (per_connection, total, messages_per_connection) in [
        (2 * PARTIAL_MESSAGE_BYTES, 9 * PARTIAL_MESSAGE_BYTES, &[3][..]),
        (9 * PARTIAL_MESSAGE_BYTES, 2 * PARTIAL_MESSAGE_BYTES, &[3]),
        (2 * PARTIAL_MESSAGE_BYTES, 3 * PARTIAL_MESSAGE_BYTES, &[2, 2]),
    ] {
        let limits = ServerLimits {
            unfinished_bytes_per_connection_max: per_connection,
            unfinished_bytes_max: total,
            ..ServerLimits::standard()
        };
        let (server, tls, _) = start_server_with_routes(limits).await;
        let (mut responses, mut bodies) = (FuturesUnordered::new(), Vec::new());
        let mut clients = Vec::new();
        for &count in messages_per_connection {
            let mut client = connect_h2(&server, &tls, 1 << 20).await;
            for _ in 0..count {
                let (response, mut body) = begin(&mut client).await;
                body.send_data(Bytes::from(vec![1; PARTIAL_MESSAGE_BYTES]), false).unwrap();
                responses.push(response_text(response));
                bodies.push(body);
            }
            clients.push(client);
        }
        let error_text =
            timeout(LONG, responses.next()).await.expect("one message exceeds the limit").unwrap();
        assert!(error_text.contains("receiving too many requests"), "{error_text}");
        for body in &mut bodies {
            // The rejected stream is already closed.
            let _ = body.send_data(Bytes::new(), true);
        }
        while let Some(received) = timeout(LONG, responses.next()).await.unwrap() {
            assert_eq!(received, PARTIAL_MESSAGE_BYTES.to_string());
        }
        // All buffer space has been released.
        let (response, mut body) = begin(&mut clients[0]).await;
        body.send_data(Bytes::from(vec![1; 2 * PARTIAL_MESSAGE_BYTES]), true).unwrap();
        assert_eq!(response_text(response).await, (2 * PARTIAL_MESSAGE_BYTES).to_string());
    }
}

async fn begin(client: &mut H2) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
    let mut ready = timeout(LONG, client.requests.clone().ready()).await.unwrap().unwrap();
    ready.send_request(request_to("/take").body(()).unwrap(), false).unwrap()
}

async fn response_text(response: h2::client::ResponseFuture) -> String {
    let mut body = timeout(LONG, response).await.unwrap().unwrap().into_body();
    let text = timeout(LONG, body.data()).await.unwrap().unwrap().unwrap();
    String::from_utf8(text.to_vec()).unwrap()
}
