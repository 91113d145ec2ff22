//! Malformed calls: each gets a status, and the server keeps serving.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request};
use rustls::ClientConfig;
use tokio::time::timeout;

use super::raw::*;
use super::*;

/// A valid request, for tests to modify.
fn call() -> http::request::Builder {
    Request::builder()
        .method("POST")
        .uri("https://localhost/grpc.health.v1.Health/Check")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
}

/// Adds the gRPC length prefix to a message.
fn message(compressed: u8, bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap().to_be_bytes();
    [&[compressed], &length[..], bytes].concat()
}

/// Sends a call, and returns the HTTP status and the gRPC code.
async fn send_call(
    server: &TestServer,
    tls: &Arc<ClientConfig>,
    request: http::request::Builder,
    body: Vec<u8>,
) -> (u16, Option<Code>) {
    let (requests, connection) =
        h2::client::handshake(connect_tls(server, tls).await).await.unwrap();
    let connection = tokio::spawn(connection);
    let outcome = async {
        let mut requests = requests.ready().await?;
        let (response, mut stream) = requests.send_request(request.body(()).unwrap(), false)?;
        // The server may respond before the body is sent.
        let _ = stream.send_data(Bytes::from(body), true);
        let (head, mut body) = response.await?.into_parts();
        while let Some(part) = body.data().await {
            body.flow_control().release_capacity(part?.len())?;
        }
        let trailers = body.trailers().await?.unwrap_or_default();
        let outcome =
            |headers: &HeaderMap| Status::from_header_map(headers).map(|status| status.code());
        Result::<_, h2::Error>::Ok((
            head.status.as_u16(),
            outcome(&head.headers).or(outcome(&trailers)),
        ))
    };
    let outcome = timeout(LONG, outcome)
        .await
        .expect("the server responds in time")
        .expect("the stream is not reset");
    connection.abort();
    outcome
}

#[tokio::test]
async fn malformed_calls_get_expected_status() {
    let (server, tls) = start_open_server(ServerLimits::standard()).await;
    let name = [0x0a, 0, 0xf8, 0x07, 1, 0x82, 0x40, 3, 1, 2, 3];
    let mut oversized = vec![0x0a, 0xff, 0xff, 0xff, 0x01];
    oversized.resize(5 << 20, b'x');
    let gzip = || call().header("grpc-encoding", "gzip");
    let rows = [
        ("as it should be", call(), message(0, &[]), (200, Some(Code::Ok))),
        ("fields nobody knows yet", call(), message(0, &name), (200, Some(Code::Ok))),
        ("no message", call(), Vec::new(), (200, Some(Code::Internal))),
        ("rubbish", call(), message(0, &[0xff; 40]), (200, Some(Code::Internal))),
        (
            "a name that is no text",
            call(),
            message(0, &[0x0a, 1, 0xff]),
            (200, Some(Code::Internal)),
        ),
        (
            "half a message",
            call(),
            message(0, &[0; 40])[..20].to_vec(),
            (200, Some(Code::Internal)),
        ),
        ("half a frame head", call(), vec![0, 0], (200, Some(Code::Internal))),
        ("longer than any", call(), message(0, &oversized), (200, Some(Code::OutOfRange))),
        ("said to be 4 GiB", call(), vec![0, 255, 255, 255, 255], (200, Some(Code::OutOfRange))),
        ("gzip", gzip(), message(1, &[0x1f, 0x8b, 8]), (200, Some(Code::Unimplemented))),
        (
            "zstd",
            call().header("grpc-encoding", "zstd"),
            message(1, &[0x28, 0xb5, 0x2f, 0xfd]),
            (200, Some(Code::Unimplemented)),
        ),
        ("gzip, said to be none", call(), message(1, &[0x1f, 0x8b]), (200, Some(Code::Internal))),
        ("compressed how nobody knows", call(), message(9, &[]), (200, Some(Code::Internal))),
        (
            "no such method",
            call().uri("https://localhost/grpc.health.v1.Health/Cure"),
            message(0, &[]),
            (200, Some(Code::Unimplemented)),
        ),
        (
            "no such service",
            call().uri("https://localhost/no.such.Service/Check"),
            message(0, &[]),
            (200, Some(Code::Unimplemented)),
        ),
        (
            "a path that is none",
            call().uri("https://localhost/%2e%2e/%00"),
            message(0, &[]),
            (200, Some(Code::Unimplemented)),
        ),
    ];
    for (case, request, body, expected) in rows {
        assert_eq!(send_call(&server, &tls, request, body).await, expected, "{case}");
        assert_eq!(check(server.channel(Arc::clone(&tls))).await.unwrap(), SERVING, "{case}");
    }
    let other = |kind: &'static str| {
        let mut request = call();
        request.headers_mut().unwrap().insert("content-type", HeaderValue::from_static(kind));
        request
    };
    for (case, request, expected) in [
        ("GET", call().method("GET"), 405),
        ("CONNECT in disguise", call().method("OPTIONS"), 405),
        ("JSON", other("application/json"), 415),
        ("almost", other("application/grpcs"), 415),
        ("for browsers", other("application/grpc-web+proto"), 415),
        ("with its encoding", other("application/grpc+proto"), 200),
        ("with a parameter", other("application/grpc;v=1"), 200),
    ] {
        let outcome = send_call(&server, &tls, request, message(0, &[])).await;
        assert_eq!(outcome, (expected, (expected == 200).then_some(Code::Ok)), "{case}");
    }
    let without_content_type =
        Request::builder().method("POST").uri("https://localhost/grpc.health.v1.Health/Check");
    assert_eq!(send_call(&server, &tls, without_content_type, message(0, &[])).await, (415, None));
}
