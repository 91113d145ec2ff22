//! HTTP/2 frame floods: the server closes the connection and keeps serving other clients.

use tokio::time::timeout;

use super::raw::*;
use super::*;

/// A kind of frame flood, and how the server is expected to close the connection.
struct Flood {
    name: &'static str,
    /// Frames sent once, before the flood.
    first: Vec<u8>,
    /// Builds the nth frame. Client stream IDs are odd.
    nth_frame: fn(u32) -> Vec<u8>,
    /// The expected GOAWAY error code; `None` if the connection is simply closed.
    goaway_code: Option<u32>,
}

const PROTOCOL_ERROR: u32 = 1;
const ENHANCE_YOUR_CALM: u32 = 11;

/// Each flood is sent until the server closes the connection. Another client is served during and after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_closes_only_its_connection() {
    let limits = ServerLimits { no_progress_bytes_max: 256 << 10, ..ServerLimits::standard() };
    let (server, tls) = start_open_server(limits).await;
    let other_client = server.channel(Arc::clone(&tls));
    assert_eq!(check(other_client.clone()).await.unwrap(), SERVING);

    let call = || frame(HEADERS, END_HEADERS, 1, &call_headers());
    let floods = [
        Flood {
            name: "pings",
            first: Vec::new(),
            nth_frame: |index| frame(PING, 0, 0, &[index.to_be_bytes(), [0; 4]].concat()),
            goaway_code: None,
        },
        Flood {
            name: "answers to pings nobody sent",
            first: Vec::new(),
            nth_frame: |_| frame(PING, ACK, 0, &[7; 8]),
            goaway_code: None,
        },
        Flood {
            name: "settings",
            first: Vec::new(),
            nth_frame: |_| frame(SETTINGS, 0, 0, &[0, 3, 0, 0, 0, 100]),
            goaway_code: None,
        },
        Flood {
            name: "priorities of streams that are not there",
            first: Vec::new(),
            nth_frame: |index| frame(PRIORITY, 0, index * 2 + 1, &[0, 0, 0, 0, 1]),
            goaway_code: None,
        },
        Flood {
            name: "frames of a kind nobody knows",
            first: Vec::new(),
            nth_frame: |_| frame(UNKNOWN_FRAME, 0, 0, &[0; 64]),
            goaway_code: None,
        },
        Flood {
            name: "empty data",
            first: call(),
            nth_frame: |_| frame(DATA, 0, 1, &[]),
            goaway_code: Some(ENHANCE_YOUR_CALM),
        },
        Flood {
            name: "larger and larger windows",
            first: call(),
            nth_frame: |_| frame(WINDOW, 0, 1, &[0, 0, 0, 1]),
            goaway_code: None,
        },
        Flood {
            name: "requests that are reset at once (CVE-2023-44487)",
            first: Vec::new(),
            nth_frame: |index| {
                let stream = index * 2 + 1;
                let begin = frame(HEADERS, END_HEADERS, stream, &call_headers());
                [begin, frame(RESET, 0, stream, &[0, 0, 0, 8])].concat()
            },
            goaway_code: Some(ENHANCE_YOUR_CALM),
        },
        Flood {
            name: "requests that make the server reset them",
            first: Vec::new(),
            nth_frame: |index| {
                let stream = index * 2 + 1;
                // Declares a body but sends none.
                let header_block = [call_headers(), headers(&[("content-length", "5")])].concat();
                frame(HEADERS, END_HEADERS | END_STREAM, stream, &header_block)
            },
            goaway_code: Some(ENHANCE_YOUR_CALM),
        },
        Flood {
            name: "headers without end (CVE-2024-27316)",
            first: frame(HEADERS, 0, 1, &call_headers()),
            nth_frame: |_| frame(CONTINUATION, 0, 1, &headers(&[("x", &"y".repeat(100))])),
            goaway_code: Some(ENHANCE_YOUR_CALM),
        },
        Flood {
            name: "continuations of nothing",
            first: frame(HEADERS, 0, 1, &call_headers()),
            nth_frame: |_| frame(CONTINUATION, 0, 1, &[]),
            goaway_code: Some(ENHANCE_YOUR_CALM),
        },
        Flood {
            name: "a push from a client",
            first: Vec::new(),
            nth_frame: |_| frame(5, END_HEADERS, 1, &[0, 0, 0, 2]),
            goaway_code: Some(PROTOCOL_ERROR),
        },
    ];
    for Flood { name, first, nth_frame, goaway_code } in floods {
        let RawConnection { reader, mut writer } = RawConnection::open(&server, &tls).await;
        let flooding = tokio::spawn(async move {
            use tokio::io::AsyncWriteExt;
            writer.write_all(&first).await?;
            // Tens of MiB: far more than any limit plus the socket buffers.
            for batch in 0..30_000u32 {
                let frames: Vec<u8> =
                    (batch * 100..batch * 100 + 100).flat_map(nth_frame).collect();
                writer.write_all(&frames).await?;
                writer.flush().await?;
            }
            std::io::Result::Ok(())
        });
        assert_eq!(check(other_client.clone()).await.unwrap(), SERVING, "during {name}");
        let code = timeout(LONG, reader.until_closed()).await.expect(name);
        // The GOAWAY may be lost, because closing with unread data resets the connection.
        assert!(code == goaway_code || code.is_none(), "{name}: {code:?}");
        let flood_result = timeout(LONG, flooding).await.expect(name).unwrap();
        assert!(flood_result.is_err(), "{name}: the server accepted the whole flood");
        assert_eq!(check(other_client.clone()).await.unwrap(), SERVING, "after {name}");
        assert_eq!(check(server.channel(Arc::clone(&tls))).await.unwrap(), SERVING, "{name}");
    }
    assert!(!server.task.is_finished());
    // At least four floods are stopped by our progress check; the HTTP/2 library alone would tolerate them.
    assert!(server.stats.connections_stuck.load(Ordering::Relaxed) >= 4);
}

/// A reading client sends only pings and window updates. That is not a flood while its requests make progress.
#[tokio::test]
async fn pings_with_progress_are_tolerated() {
    let limits = ServerLimits { no_progress_bytes_max: 16 << 10, ..ServerLimits::standard() };
    let (server, tls) = start_open_server(limits).await;
    let mut raw = RawConnection::open(&server, &tls).await;
    let pings: Vec<u8> = (0..400).flat_map(|_| frame(PING, 0, 0, &[1; 8])).collect();
    for index in 0..8u32 {
        raw.send(&pings).await.unwrap();
        let stream = index * 2 + 1;
        let call = frame(HEADERS, END_HEADERS, stream, &call_headers());
        let message = frame(DATA, END_STREAM, stream, &[0; 5]);
        raw.send(&[call, message].concat()).await.unwrap();
        // The response: headers, message, trailers.
        let mut parts = 0;
        while parts < 3 {
            let next = timeout(LONG, raw.reader.next()).await.unwrap();
            let (kind, _, _) = next.expect("the connection stays open");
            parts += u32::from(matches!(kind, HEADERS | DATA));
        }
    }
}

/// Headers beyond `HEADER_BYTES_MAX` are rejected per request.
#[tokio::test]
async fn headers_are_bounded() {
    let (server, tls) = start_open_server(ServerLimits::standard()).await;
    for (bytes, served) in [(16 << 10, true), (40 << 10, false), (1 << 20, false)] {
        let mut client =
            tonic_health::pb::health_client::HealthClient::new(server.channel(Arc::clone(&tls)));
        let mut request = tonic::Request::new(HealthCheckRequest { service: String::new() });
        // Use many headers: the limit applies to their total.
        for index in 0..bytes / 4096 {
            let name = format!("x-{index}").parse::<tonic::metadata::AsciiMetadataKey>().unwrap();
            request.metadata_mut().insert(name, "y".repeat(4096).parse().unwrap());
        }
        let response = timeout(LONG, client.check(request)).await.unwrap();
        assert_eq!(response.is_ok(), served, "{bytes}: {response:?}");
        // The server still serves the next request.
        let small = HealthCheckRequest { service: String::new() };
        let next_request = timeout(LONG, async {
            while client.check(small.clone()).await.is_err() {
                tokio::task::yield_now().await;
            }
        });
        next_request.await.unwrap();
    }
}
