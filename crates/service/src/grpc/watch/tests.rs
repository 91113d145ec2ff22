use std::convert::Infallible;

use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use serde_json::Value;
use tower::{ServiceExt, service_fn};

use super::*;
use crate::grpc::status::{Reason, status};
use crate::observe::audit::Objects;

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";

fn methods() -> Vec<(String, &'static str)> {
    let unary = ["Good", "Bad", "Mixed", "Slow"].map(|name| (format!("/a.B/{name}"), "unary"));
    [&unary[..], &[("/a.B/GetStream".to_owned(), "server_stream")]].concat()
}

fn request(path: &str) -> http::request::Builder {
    Request::builder()
        .uri(path)
        .header("traceparent", format!("00-{TRACE_ID}-b7ad6b7169203331-01"))
        .header("user-agent", "tool/1.2")
}

/// Runs `calls` against an observed service. Returns the audit log's lines and the metrics text.
async fn run_observed<F: Future<Output = ()>>(
    calls: impl FnOnce(
        Watched<tower::util::BoxCloneService<Request<Body>, Response<Body>, Infallible>>,
    ) -> F,
) -> (Vec<Value>, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.jsonl");
    let service = service_fn(|request: Request<Body>| async move {
        let note = request.extensions().get::<Note>().unwrap().clone();
        note.add(|subject| subject.principal = Some("ab".to_owned()));
        let act = |decision, reason| AuditedAction {
            action: "remove",
            decision,
            reason,
            objects: Objects { ids: vec![[7; 16]], ..Objects::default() },
        };
        let response = match request.uri().path() {
            "/a.B/Mixed" => {
                let denied = act(Decision::Denied, Some("NOT_YOURS"));
                note.acts(vec![act(Decision::Allowed, None), denied]);
                Response::new(Body::empty())
            }
            "/a.B/Slow" => std::future::pending().await,
            "/a.B/GetStream" => {
                let trailers =
                    HeaderMap::from_iter([("grpc-status".parse().unwrap(), "14".parse().unwrap())]);
                let frames = [Frame::data(Bytes::from_static(b"part")), Frame::trailers(trailers)];
                let frames = futures_util::stream::iter(frames.map(Ok::<_, Status>));
                Response::new(Body::new(http_body_util::StreamBody::new(frames)))
            }
            "/a.B/Bad" => {
                note.acts(vec![act(Decision::Allowed, None)]);
                status(Code::PermissionDenied, Reason::NotYours, "no", &[]).into_http()
            }
            _ => Response::new(Body::empty()),
        };
        Ok::<_, Infallible>(response)
    });
    let observer = Observer::start(ObserverOptions {
        methods: methods(),
        reasons: &["NOT_YOURS"],
        audit_log: Some(&path),
        quiet: &["/a.B/Often", "/a.B/OftenBad"],
        ..ObserverOptions::new("worker")
    })
    .unwrap();
    let metrics = observer.metrics();
    calls(observer.layer(tower::util::BoxCloneService::new(service))).await;
    drop(observer);
    let text = std::fs::read_to_string(&path).unwrap();
    let lines = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    (lines, metrics.text().unwrap())
}

#[tokio::test]
async fn calls_are_counted_and_audited_with_reason() {
    let (lines, text) = run_observed(async |service| {
        for path in ["/a.B/Often", "/a.B/Good", "/a.B/Bad", "/a.B/Mixed"] {
            let request = request(path).body(Body::empty()).unwrap();
            service.clone().oneshot(request).await.unwrap();
        }
    })
    .await;
    let fields: Vec<_> = lines
        .iter()
        .map(|line| {
            let fields =
                ["action", "decision", "reason"].map(|key| line[key].as_str().unwrap_or("-"));
            fields.join(" ")
        })
        .collect();
    let expected = [
        "good allowed -",
        "remove denied NOT_YOURS",
        "remove allowed -",
        "remove denied NOT_YOURS",
    ];
    assert_eq!(fields, expected);
    for line in &lines {
        assert_eq!(line["principal"], "ab");
        assert_eq!(line["trace_id"], TRACE_ID);
        assert_eq!(line["user_agent"], "tool/1.2");
    }
    assert!(text.contains("coffer_refused_total{reason=\"NOT_YOURS\"} 2"), "{text}");
    let ok_counter_line =
        "grpc_code=\"OK\",grpc_method=\"Good\",grpc_service=\"a.B\",grpc_type=\"unary\"} 1";
    assert!(text.contains(ok_counter_line), "{text}");
}

#[tokio::test]
async fn cancelled_and_timed_out_calls_are_recorded() {
    let (lines, text) = run_observed(async |service| {
        for timeout in [None, Some("1m")] {
            let request = request("/a.B/Slow");
            let request = match timeout {
                Some(timeout) => request.header("grpc-timeout", timeout),
                None => request,
            };
            let response = service.clone().oneshot(request.body(Body::empty()).unwrap());
            let wait = std::time::Duration::from_millis(if timeout.is_some() { 5 } else { 0 });
            tokio::time::timeout(wait, response).await.unwrap_err();
        }
    })
    .await;
    let codes: Vec<_> = lines.iter().map(|line| line["code"].as_str().unwrap()).collect();
    assert_eq!(codes, ["CANCELLED", "DEADLINE_EXCEEDED"]);
    for code in ["Canceled", "DeadlineExceeded"] {
        assert!(text.contains(&format!("grpc_code=\"{code}\",grpc_method=\"Slow\"")), "{text}");
    }
    assert!(text.contains("grpc_server_in_flight 0"));
}

/// One stream is read to its error trailer, and the client drops another. Neither is a success.
#[tokio::test]
async fn stream_is_recorded_at_its_end() {
    let (lines, _) = run_observed(async |service| {
        let get =
            || service.clone().oneshot(request("/a.B/GetStream").body(Body::empty()).unwrap());
        let body = http_body_util::BodyExt::collect(get().await.unwrap().into_body());
        assert_eq!(body.await.unwrap().to_bytes(), "part");
        drop(get().await.unwrap());
    })
    .await;
    let codes: Vec<_> = lines.iter().map(|line| line["code"].as_str().unwrap()).collect();
    assert_eq!(codes, ["UNAVAILABLE", "CANCELLED"]);
    let decisions: Vec<_> = lines.iter().map(|line| line["decision"].as_str().unwrap()).collect();
    assert_eq!(decisions, ["failed", "allowed"], "a client may end a stream that is being served");
}

/// A caller must not be able to hide a change by cancelling the call.
#[tokio::test]
async fn work_outliving_call_is_audited() {
    let (lines, _) = run_observed(async |mut service| {
        let call = service.watch.start_call(&mut request("/a.B/Slow").body(Body::empty()).unwrap());
        let note = call.1.note.clone();
        note.hold();
        drop(call);
        let objects = Objects { ids: vec![[7; 16]], ..Objects::default() };
        note.acts(vec![AuditedAction {
            action: "remove",
            decision: Decision::Allowed,
            reason: None,
            objects,
        }]);
        note.release(true);
        service.ready().await.unwrap();
    })
    .await;
    let fields: Vec<_> = lines
        .iter()
        .map(|line| ["action", "decision", "code"].map(|key| line[key].as_str().unwrap()))
        .collect();
    assert_eq!(fields, [["remove", "allowed", "CANCELLED"]]);
}
