//! gRPC-Web over HTTP/1.1 and HTTP/2, and CORS.

use std::sync::Arc;

use bytes::Bytes;
use coffer_service::grpc::server::Origin;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::raw::tls_to;
use super::*;

const PAGE: &str = "https://files.example.org";
const OTHER_PAGE: &str = "https://elsewhere.example.org";
const CHECK: &str = "/grpc.health.v1.Health/Check";
/// Framed messages: an empty request, and a `SERVING` response.
const ASKED: [u8; 5] = [0; 5];
const SERVED: [u8; 7] = [0, 0, 0, 0, 2, 8, 1];
/// The flag of a gRPC-Web trailers frame.
const TRAILERS: u8 = 0x80;

#[derive(Clone, Copy, Debug)]
enum Http {
    One,
    Two,
}

/// Starts a server that allows these origins. Also returns a client configuration.
async fn open_to(origins: &[&str]) -> (Running, Arc<ClientConfig>) {
    let authority = Authority::new();
    let tls = authority.tls(&peer("keeper"), ClientAuth::None);
    let client = authority.tls(&peer("worker"), ClientAuth::None).client();
    let origins: Vec<Origin> = origins.iter().map(|origin| origin.parse().unwrap()).collect();
    let server = GrpcServer::new(tls, ServerLimits::standard()).with_web(origins);
    (Running::start_server(server, |routes| routes).await, client)
}

/// Sends a request as a browser would.
async fn sent(
    server: &Running,
    tls: &Arc<ClientConfig>,
    http: Http,
    request: Request<Bytes>,
) -> Response<Bytes> {
    let answer = async {
        match http {
            Http::One => by_http1(server, tls, request).await,
            Http::Two => by_http2(server, tls, request).await,
        }
    };
    timeout(LONG, answer).await.expect("the server responds in time")
}

async fn by_http2(
    server: &Running,
    tls: &Arc<ClientConfig>,
    request: Request<Bytes>,
) -> Response<Bytes> {
    let (requests, connection) = h2::client::handshake(tls_to(server, tls).await).await.unwrap();
    let connection = tokio::spawn(connection);
    let (head, body) = request.into_parts();
    let mut requests = requests.ready().await.unwrap();
    let (answer, mut sent) = requests.send_request(Request::from_parts(head, ()), false).unwrap();
    sent.send_data(body, true).unwrap();
    let (head, mut body) = answer.await.unwrap().into_parts();
    let mut bytes = Vec::new();
    while let Some(part) = body.data().await {
        bytes.extend_from_slice(&part.unwrap());
    }
    assert_eq!(body.trailers().await.unwrap(), None, "a page could not read them");
    connection.abort();
    Response::from_parts(head, bytes.into())
}

async fn by_http1(
    server: &Running,
    tls: &Arc<ClientConfig>,
    request: Request<Bytes>,
) -> Response<Bytes> {
    let mut tls = ClientConfig::clone(tls);
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let mut stream = tls_to(server, &Arc::new(tls)).await;
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
    let path = request.uri().path();
    let mut text = format!("{} {path} HTTP/1.1\r\nhost: localhost\r\n", request.method());
    for (name, value) in request.headers() {
        text += &format!("{name}: {}\r\n", value.to_str().unwrap());
    }
    text += &format!("connection: close\r\ncontent-length: {}\r\n\r\n", request.body().len());
    stream.write_all(text.as_bytes()).await.unwrap();
    stream.write_all(request.body()).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();

    let head_bytes = answer.windows(4).position(|four| four == b"\r\n\r\n").unwrap();
    let head = std::str::from_utf8(&answer[..head_bytes]).unwrap();
    let mut lines = head.split("\r\n");
    let status: u16 = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    let headers = lines.map(|line| {
        let (name, value) = line.split_once(": ").unwrap();
        (name.parse::<HeaderName>().unwrap(), value.parse::<HeaderValue>().unwrap())
    });
    let headers: HeaderMap = headers.collect();
    let mut rest = &answer[head_bytes + 4..];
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
    let mut answer = Response::new(body.into());
    *answer.status_mut() = status.try_into().unwrap();
    *answer.headers_mut() = headers;
    answer
}

fn request(method: &str, path: &str, page: &str, more: &[(&str, &str)]) -> Request<Bytes> {
    let mut request = Request::builder()
        .method(method)
        .uri(format!("https://localhost{path}"))
        .header("origin", page);
    for (name, value) in more {
        request = request.header(*name, *value);
    }
    let body = if method == "POST" { Bytes::from_static(&ASKED) } else { Bytes::new() };
    request.body(body).unwrap()
}

/// A CORS preflight request.
fn question(page: &str) -> Request<Bytes> {
    let asked = [
        ("access-control-request-method", "POST"),
        ("access-control-request-headers", "authorization,content-type,x-grpc-web"),
    ];
    request("OPTIONS", CHECK, page, &asked)
}

fn call(path: &str, page: &str) -> Request<Bytes> {
    let headers = [("content-type", "application/grpc-web+proto"), ("x-grpc-web", "1")];
    request("POST", path, page, &headers)
}

fn header<'a>(answer: &'a Response<Bytes>, name: &str) -> Option<&'a str> {
    answer.headers().get(name).map(|value| value.to_str().unwrap())
}

/// An allowed origin can call, and can read both responses and error statuses.
#[tokio::test]
async fn pages_of_named_origins_call() {
    let (server, tls) = open_to(&["http://localhost:5173", PAGE]).await;
    for http in [Http::One, Http::Two] {
        let leave = sent(&server, &tls, http, question(PAGE)).await;
        assert_eq!(leave.status(), 200, "{http:?}");
        assert_eq!(header(&leave, "access-control-allow-origin"), Some(PAGE));
        assert_eq!(header(&leave, "access-control-allow-methods"), Some("POST"));
        let allowed = header(&leave, "access-control-allow-headers").unwrap();
        assert_eq!(allowed, "authorization,content-type,x-grpc-web");

        let answer = sent(&server, &tls, http, call(CHECK, PAGE)).await;
        assert_eq!(answer.status(), 200, "{http:?}");
        assert_eq!(header(&answer, "content-type"), Some("application/grpc-web+proto"));
        assert_eq!(header(&answer, "access-control-allow-origin"), Some(PAGE));
        let trailers = answer.body().strip_prefix(&SERVED[..]).expect("it serves");
        assert_eq!(trailers.first(), Some(&TRAILERS));
        assert!(String::from_utf8_lossy(trailers).contains("grpc-status:0"), "{trailers:?}");

        let refused = sent(&server, &tls, http, call("/no.such.Service/Check", PAGE)).await;
        assert_eq!(header(&refused, "grpc-status"), Some("12"), "{http:?}");
        let readable = header(&refused, "access-control-expose-headers").unwrap();
        assert!(readable.contains("grpc-status") && readable.contains("grpc-status-details-bin"));
    }
    assert_eq!(check(server.channel(tls)).await.unwrap(), SERVING, "plain gRPC still works");
}

#[tokio::test]
async fn pages_of_other_origins_get_no_leave() {
    let (server, tls) = open_to(&[PAGE]).await;
    for http in [Http::One, Http::Two] {
        let leave = sent(&server, &tls, http, question(OTHER_PAGE)).await;
        assert_eq!(header(&leave, "access-control-allow-origin"), None, "{http:?}");
    }
}

/// Without origins, the server speaks only gRPC over HTTP/2.
#[tokio::test]
async fn without_an_origin_nothing_is_for_browsers() {
    let (server, tls) = open_to(&[]).await;
    let leave = sent(&server, &tls, Http::Two, question(PAGE)).await;
    assert_eq!(
        (leave.status().as_u16(), header(&leave, "access-control-allow-origin")),
        (405, None)
    );
    let answer = sent(&server, &tls, Http::Two, call(CHECK, PAGE)).await;
    assert_eq!(answer.status(), 415);

    let mut only_http1 = ClientConfig::clone(&tls);
    only_http1.alpn_protocols = vec![b"http/1.1".to_vec()];
    let stream = tokio::net::TcpStream::connect(server.addr).await.unwrap();
    let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
    let connected = tokio_rustls::TlsConnector::from(Arc::new(only_http1)).connect(name, stream);
    assert!(timeout(LONG, connected).await.unwrap().is_err(), "HTTP/1.1 is not offered");
}
