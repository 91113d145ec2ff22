//! gRPC-Web over HTTP/1.1 and HTTP/2, and CORS.

use std::sync::Arc;

use bytes::Bytes;
use coffer_service::grpc::server::Origin;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::raw::connect_tls;
use super::*;

const ALLOWED_ORIGIN: &str = "https://files.example.org";
const OTHER_ORIGIN: &str = "https://elsewhere.example.org";
const HEALTH_CHECK_PATH: &str = "/grpc.health.v1.Health/Check";
/// Framed messages: an empty request, and a `SERVING` response.
const EMPTY_REQUEST: [u8; 5] = [0; 5];
const SERVING_RESPONSE: [u8; 7] = [0, 0, 0, 0, 2, 8, 1];
/// The flag of a gRPC-Web trailers frame.
const TRAILERS_FLAG: u8 = 0x80;

#[derive(Clone, Copy, Debug)]
enum Http {
    One,
    Two,
}

/// Starts a server that allows these origins. Also returns a client configuration.
async fn start_with_origins(origins: &[&str]) -> (TestServer, Arc<ClientConfig>) {
    let authority = Authority::new();
    let tls = authority.tls(&peer("keeper"), ClientAuth::None);
    let client = authority.tls(&peer("worker"), ClientAuth::None).client();
    let origins: Vec<Origin> = origins.iter().map(|origin| origin.parse().unwrap()).collect();
    let server = GrpcServer::new(tls, ServerLimits::standard()).with_web(origins);
    (TestServer::start_server(server, |routes| routes).await, client)
}

/// Sends a request as a browser would.
async fn send(
    server: &TestServer,
    tls: &Arc<ClientConfig>,
    http: Http,
    request: Request<Bytes>,
) -> Response<Bytes> {
    let response = async {
        match http {
            Http::One => send_http1(server, tls, request).await,
            Http::Two => send_http2(server, tls, request).await,
        }
    };
    timeout(LONG, response).await.expect("the server responds in time")
}

async fn send_http2(
    server: &TestServer,
    tls: &Arc<ClientConfig>,
    request: Request<Bytes>,
) -> Response<Bytes> {
    let (requests, connection) =
        h2::client::handshake(connect_tls(server, tls).await).await.unwrap();
    let connection = tokio::spawn(connection);
    let (head, body) = request.into_parts();
    let mut requests = requests.ready().await.unwrap();
    let (response, mut body_stream) =
        requests.send_request(Request::from_parts(head, ()), false).unwrap();
    body_stream.send_data(body, true).unwrap();
    let (head, mut body) = response.await.unwrap().into_parts();
    let mut bytes = Vec::new();
    while let Some(part) = body.data().await {
        bytes.extend_from_slice(&part.unwrap());
    }
    assert_eq!(body.trailers().await.unwrap(), None, "a page could not read them");
    connection.abort();
    Response::from_parts(head, bytes.into())
}

async fn send_http1(
    server: &TestServer,
    tls: &Arc<ClientConfig>,
    request: Request<Bytes>,
) -> Response<Bytes> {
    let mut tls = ClientConfig::clone(tls);
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let mut stream = connect_tls(server, &Arc::new(tls)).await;
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
    let path = request.uri().path();
    let mut text = format!("{} {path} HTTP/1.1\r\nhost: localhost\r\n", request.method());
    for (name, value) in request.headers() {
        text += &format!("{name}: {}\r\n", value.to_str().unwrap());
    }
    text += &format!("connection: close\r\ncontent-length: {}\r\n\r\n", request.body().len());
    stream.write_all(text.as_bytes()).await.unwrap();
    stream.write_all(request.body()).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();

    let head_bytes = response.windows(4).position(|window| window == b"\r\n\r\n").unwrap();
    let head = std::str::from_utf8(&response[..head_bytes]).unwrap();
    let mut lines = head.split("\r\n");
    let status: u16 = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    let headers = lines.map(|line| {
        let (name, value) = line.split_once(": ").unwrap();
        (name.parse::<HeaderName>().unwrap(), value.parse::<HeaderValue>().unwrap())
    });
    let headers: HeaderMap = headers.collect();
    let mut rest = &response[head_bytes + 4..];
    let mut body = Vec::new();
    if headers.get("transfer-encoding").is_some_and(|coding| coding == "chunked") {
        loop {
            let line = rest.windows(2).position(|two| two == b"\r\n").unwrap();
            let length = std::str::from_utf8(&rest[..line]).unwrap();
            let length = usize::from_str_radix(length, 16).unwrap();
            rest = &rest[line + 2..];
            if length == 0 {
                break;
            }
            body.extend_from_slice(&rest[..length]);
            rest = &rest[length + 2..];
        }
    } else {
        body.extend_from_slice(rest);
    }
    let mut response = Response::new(body.into());
    *response.status_mut() = status.try_into().unwrap();
    *response.headers_mut() = headers;
    response
}

fn request(
    method: &str,
    path: &str,
    origin: &str,
    extra_headers: &[(&str, &str)],
) -> Request<Bytes> {
    let mut request = Request::builder()
        .method(method)
        .uri(format!("https://localhost{path}"))
        .header("origin", origin);
    for (name, value) in extra_headers {
        request = request.header(*name, *value);
    }
    let body = if method == "POST" { Bytes::from_static(&EMPTY_REQUEST) } else { Bytes::new() };
    request.body(body).unwrap()
}

/// A CORS preflight request.
fn preflight(origin: &str) -> Request<Bytes> {
    let headers = [
        ("access-control-request-method", "POST"),
        ("access-control-request-headers", "authorization,content-type,x-grpc-web"),
    ];
    request("OPTIONS", HEALTH_CHECK_PATH, origin, &headers)
}

fn call(path: &str, origin: &str) -> Request<Bytes> {
    let headers = [("content-type", "application/grpc-web+proto"), ("x-grpc-web", "1")];
    request("POST", path, origin, &headers)
}

fn header<'a>(response: &'a Response<Bytes>, name: &str) -> Option<&'a str> {
    response.headers().get(name).map(|value| value.to_str().unwrap())
}

/// An allowed origin can call, and can read both responses and error statuses.
#[tokio::test]
async fn allowed_origin_can_call() {
    let (server, tls) = start_with_origins(&["http://localhost:5173", ALLOWED_ORIGIN]).await;
    for http in [Http::One, Http::Two] {
        let cors = send(&server, &tls, http, preflight(ALLOWED_ORIGIN)).await;
        assert_eq!(cors.status(), 200, "{http:?}");
        assert_eq!(header(&cors, "access-control-allow-origin"), Some(ALLOWED_ORIGIN));
        assert_eq!(header(&cors, "access-control-allow-methods"), Some("POST"));
        let allowed = header(&cors, "access-control-allow-headers").unwrap();
        assert_eq!(allowed, "authorization,content-type,x-grpc-web");

        let response = send(&server, &tls, http, call(HEALTH_CHECK_PATH, ALLOWED_ORIGIN)).await;
        assert_eq!(response.status(), 200, "{http:?}");
        assert_eq!(header(&response, "content-type"), Some("application/grpc-web+proto"));
        assert_eq!(header(&response, "access-control-allow-origin"), Some(ALLOWED_ORIGIN));
        let trailers = response.body().strip_prefix(&SERVING_RESPONSE[..]).expect("it serves");
        assert_eq!(trailers.first(), Some(&TRAILERS_FLAG));
        assert!(String::from_utf8_lossy(trailers).contains("grpc-status:0"), "{trailers:?}");

        let rejected =
            send(&server, &tls, http, call("/no.such.Service/Check", ALLOWED_ORIGIN)).await;
        assert_eq!(header(&rejected, "grpc-status"), Some("12"), "{http:?}");
        let exposed = header(&rejected, "access-control-expose-headers").unwrap();
        assert!(exposed.contains("grpc-status") && exposed.contains("grpc-status-details-bin"));
    }
    assert_eq!(check(server.channel(tls)).await.unwrap(), SERVING, "plain gRPC still works");
}

#[tokio::test]
async fn other_origins_fail_preflight() {
    let (server, tls) = start_with_origins(&[ALLOWED_ORIGIN]).await;
    for http in [Http::One, Http::Two] {
        let cors = send(&server, &tls, http, preflight(OTHER_ORIGIN)).await;
        assert_eq!(header(&cors, "access-control-allow-origin"), None, "{http:?}");
    }
}

/// Without origins, the server speaks only gRPC over HTTP/2.
#[tokio::test]
async fn grpc_web_is_disabled_without_origins() {
    let (server, tls) = start_with_origins(&[]).await;
    let cors = send(&server, &tls, Http::Two, preflight(ALLOWED_ORIGIN)).await;
    assert_eq!((cors.status().as_u16(), header(&cors, "access-control-allow-origin")), (405, None));
    let response = send(&server, &tls, Http::Two, call(HEALTH_CHECK_PATH, ALLOWED_ORIGIN)).await;
    assert_eq!(response.status(), 415);

    let mut only_http1 = ClientConfig::clone(&tls);
    only_http1.alpn_protocols = vec![b"http/1.1".to_vec()];
    let stream = tokio::net::TcpStream::connect(server.addr).await.unwrap();
    let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
    let connected = tokio_rustls::TlsConnector::from(Arc::new(only_http1)).connect(name, stream);
    assert!(timeout(LONG, connected).await.unwrap().is_err(), "HTTP/1.1 is not offered");
}
