//! Tests OTLP export against a local collector, including what must never be exported.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use http::{Request, Response};
use opentelemetry_proto::tonic::collector::logs::v1::logs_service_server::{
    LogsService, LogsServiceServer,
};
use opentelemetry_proto::tonic::collector::logs::v1::{
    ExportLogsServiceRequest, ExportLogsServiceResponse,
};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use prost::Message;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tower::{Layer as _, ServiceExt, service_fn};
use tracing::subscriber::DefaultGuard;

use super::*;
use crate::grpc::channel::Channel;
use crate::grpc::status::{Reason, status};
use crate::grpc::watch::{Observer, ObserverOptions};
use crate::observe::metrics::Metrics;
use crate::process::shutdown::Shutdown;
use crate::tls::process_id::ProcessId;

/// A marker in call data that must never be exported.
const CANARY: &str = "canary-7f3a";
const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const SPAN_ID: &str = "00f067aa0ba902b7";

/// A collector that records what it receives.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Collected>>);

#[derive(Debug, Default)]
struct Collected {
    spans: Vec<ExportTraceServiceRequest>,
    lines: Vec<ExportLogsServiceRequest>,
    /// The `traceparent` header of each span export call.
    parents: Vec<Option<String>>,
}

impl Collector {
    async fn serve() -> (Self, SocketAddr) {
        let collector = Self::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tonic::transport::Server::builder()
            .add_service(TraceServiceServer::new(collector.clone()))
            .add_service(LogsServiceServer::new(collector.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(serving);
        (collector, address)
    }
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> Result<tonic::Response<ExportTraceServiceResponse>, Status> {
        let parent = request.metadata().get("traceparent");
        let parent = parent.map(|parent| parent.to_str().unwrap().to_owned());
        let mut collected = self.0.lock();
        collected.parents.push(parent);
        collected.spans.push(request.into_inner());
        Ok(tonic::Response::new(Default::default()))
    }
}

#[tonic::async_trait]
impl LogsService for Collector {
    async fn export(
        &self,
        request: tonic::Request<ExportLogsServiceRequest>,
    ) -> Result<tonic::Response<ExportLogsServiceResponse>, Status> {
        self.0.lock().lines.push(request.into_inner());
        Ok(tonic::Response::new(Default::default()))
    }
}

/// Installs an exporter to `address` for this thread.
fn start_export(address: SocketAddr) -> (Export, DefaultGuard) {
    let otlp = Otlp {
        endpoint: format!("http://{address}"),
        role: "worker",
        instance: Some(ProcessId::new("worker", [0x0a; 16]).unwrap()),
    };
    let export = Export::start(&otlp).unwrap();
    let subscriber = tracing_subscriber::registry().with(export.layer());
    let guard = tracing::subscriber::set_default(subscriber);
    (export, guard)
}

/// Handles a successful, a failing, an unknown and a quiet call, each with the canary in every caller-controlled field.
async fn handle_calls() -> Arc<Metrics> {
    let methods = ["/a.B/Good", "/a.B/Bad", "/a.B/Often"].map(|path| (path.to_owned(), "unary"));
    let service = service_fn(|request: Request<Body>| async move {
        tokio::task::yield_now().await;
        tracing::info!(parts = 3, "something was done");
        tracing::info!(target: "library", text = CANARY, "a library has said something");
        let response = match request.uri().path() {
            "/a.B/Good" | "/a.B/Often" => Response::new(Body::empty()),
            "/a.B/Bad" => {
                status(Code::Internal, Reason::DiskFailed, CANARY, &[("name", CANARY.to_owned())])
                    .into_http()
            }
            _ => Status::unimplemented(CANARY).into_http(),
        };
        Ok::<_, Infallible>(response)
    });
    let observer = Observer::start(ObserverOptions {
        methods: methods.into(),
        reasons: &["DISK_FAILED"],
        quiet: &["/a.B/Often"],
        ..ObserverOptions::new("worker")
    })
    .unwrap();
    let metrics = observer.metrics();
    let watched = observer.layer(service);
    for path in ["/a.B/Good", "/a.B/Bad", "/canary-7f3a/canary-7f3a", "/a.B/Often"] {
        let request = Request::builder()
            .uri(format!("{path}?{CANARY}"))
            .header("traceparent", format!("00-{TRACE_ID}-{SPAN_ID}-01"))
            .header("tracestate", format!("vendor={CANARY}"))
            .header("authorization", CANARY)
            .body(Body::new(CANARY.to_owned()))
            .unwrap();
        watched.clone().oneshot(request).await.unwrap();
    }
    metrics
}

fn attribute_map(attributes: &[KeyValue]) -> BTreeMap<String, String> {
    let text = |value: &Option<AnyValue>| match value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text.clone()),
        Value::IntValue(number) => Some(number.to_string()),
        _ => None,
    };
    let named = |it: &KeyValue| Some((it.key.clone(), text(&it.value)?));
    attributes.iter().filter_map(named).collect()
}

#[track_caller]
fn check_resource(attributes: &[KeyValue]) {
    let resource = attribute_map(attributes);
    assert_eq!(resource["service.name"], "coffer-worker");
    assert_eq!(resource["service.version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(resource["service.instance.id"], "0a".repeat(16));
}

#[tokio::test]
async fn exports_spans_and_logs_without_call_data() {
    let (collector, address) = Collector::serve().await;
    let (export, _guard) = start_export(address);
    let metrics = handle_calls().await;
    export.stop().await;

    let collected = collector.0.lock();
    let mut bytes: Vec<u8> = Vec::new();
    collected.spans.iter().for_each(|export_request| export_request.encode(&mut bytes).unwrap());
    collected.lines.iter().for_each(|export_request| export_request.encode(&mut bytes).unwrap());
    assert!(
        bytes.windows(6).any(|window| window == b"a.B/Go"),
        "the search must find exported strings"
    );
    assert!(
        !bytes.windows(CANARY.len()).any(|window| window == CANARY.as_bytes()),
        "{collected:?}"
    );

    let resources =
        collected.spans.iter().flat_map(|export_request| &export_request.resource_spans);
    let resources: Vec<_> = resources.collect();
    resources.iter().for_each(|it| check_resource(&it.resource.as_ref().unwrap().attributes));
    let spans: Vec<_> = resources
        .iter()
        .flat_map(|it| it.scope_spans.iter().flat_map(|scope| &scope.spans))
        .collect();
    let names: Vec<_> = spans.iter().map(|span| span.name.as_str()).collect();
    assert_eq!(names, ["a.B/Good", "a.B/Bad", "other"]);
    let expected = [("a.B", "Good", "0"), ("a.B", "Bad", "13"), ("other", "other", "12")];
    for (span, (service, method, code)) in spans.iter().zip(expected) {
        let attributes = attribute_map(&span.attributes);
        let expected = [
            ("coffer.role", "worker"),
            ("rpc.grpc.status_code", code),
            ("rpc.method", method),
            ("rpc.service", service),
            ("rpc.system", "grpc"),
        ];
        assert!(
            attributes.iter().map(|(key, value)| (key.as_str(), value.as_str())).eq(expected),
            "{attributes:?}"
        );
        assert_eq!(hex::encode(&span.trace_id), TRACE_ID);
        assert_eq!(hex::encode(&span.parent_span_id), SPAN_ID);
        assert!(span.trace_state.is_empty() && span.events.is_empty(), "{span:?}");
    }

    let resources = collected.lines.iter().flat_map(|export_request| &export_request.resource_logs);
    let resources: Vec<_> = resources.collect();
    resources.iter().for_each(|it| check_resource(&it.resource.as_ref().unwrap().attributes));
    let lines: Vec<_> = resources
        .iter()
        .flat_map(|it| it.scope_logs.iter().flat_map(|scope| &scope.log_records))
        .collect();
    assert_eq!(lines.len(), 4, "{lines:?}");
    for line in &lines {
        let text = line.body.as_ref().and_then(|body| body.value.clone());
        assert_eq!(text, Some(Value::StringValue("something was done".to_owned())));
        assert_eq!(attribute_map(&line.attributes)["parts"], "3");
    }
    // A log line carries the trace and span of its call.
    assert_eq!(lines[0].trace_id, spans[0].trace_id);
    assert_eq!(lines[0].span_id, spans[0].span_id);

    let text = metrics.text().unwrap();
    assert!(text.contains("coffer_telemetry_undelivered_total 0"), "{text}");
}

/// Makes an arbitrary call, to observe the propagated headers.
async fn call(channel: Channel) {
    let mut client = TraceServiceClient::new(channel);
    client.export(ExportTraceServiceRequest::default()).await.unwrap();
}

#[tokio::test]
async fn nested_call_propagates_trace() {
    let (collector, address) = Collector::serve().await;
    let (downstream, downstream_address) = Collector::serve().await;
    let (export, _guard) = start_export(address);
    let endpoint = Endpoint::from_shared(format!("http://{downstream_address}")).unwrap();
    let channel = Channel::from(endpoint.connect_lazy());
    let (inner_channel, shutdown) = (channel.clone(), Shutdown::new());
    let service = service_fn(move |_: Request<Body>| {
        let (channel, shutdown) = (inner_channel.clone(), shutdown.clone());
        async move {
            call(channel.clone()).await;
            shutdown.spawn("call on the side", call(channel)).await.unwrap();
            Ok::<_, Infallible>(Response::new(Body::empty()))
        }
    });
    let methods = vec![("/a.B/Good".to_owned(), "unary")];
    let observer =
        Observer::start(ObserverOptions { methods, ..ObserverOptions::new("worker") }).unwrap();
    let request = Request::builder()
        .uri("/a.B/Good")
        .header("traceparent", format!("00-{TRACE_ID}-{SPAN_ID}-01"))
        .header("tracestate", format!("vendor={CANARY}"));
    observer.layer(service).oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
    call(channel).await;
    export.stop().await;

    let collected = collector.0.lock();
    assert_eq!(collected.parents, [None]);
    let span = &collected.spans[0].resource_spans[0].scope_spans[0].spans[0];
    let expected_traceparent = Some(format!("00-{TRACE_ID}-{}-01", hex::encode(&span.span_id)));
    assert_eq!(
        downstream.0.lock().parents,
        [expected_traceparent.clone(), expected_traceparent, None]
    );
}

#[tokio::test]
async fn no_endpoint_disables_export() {
    let subscriber = tracing_subscriber::registry().with(None::<export::ExportLayer>);
    let _guard = tracing::subscriber::set_default(subscriber);
    assert!(Traces::present().is_none());
    let metrics = handle_calls().await;
    assert!(!metrics.text().unwrap().contains("coffer_telemetry"));
    TelemetryGuard(None).stop().await;
}

#[tokio::test]
async fn unreachable_collector_counts_losses() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    drop(listener);
    let (export, _guard) = start_export(address);
    let metrics = handle_calls().await;
    export.stop().await;
    let text = metrics.text().unwrap();
    assert!(text.contains("coffer_telemetry_undelivered_total 7"), "{text}");
}

#[tokio::test]
async fn unresponsive_collector_does_not_block_shutdown() {
    // The kernel accepts connections, but nothing responds on them.
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (export, _guard) = start_export(unresponsive.local_addr().unwrap());
    handle_calls().await;
    tokio::time::timeout(export::FLUSH_MAX * 3, export.stop()).await.unwrap();
}

#[tokio::test]
async fn invalid_endpoints_are_rejected() {
    let bad = ["", "host:4317", "http://host", "https://host:4317", "http://", "unix:/path"];
    for endpoint in bad {
        let otlp = Otlp { endpoint: endpoint.to_owned(), role: "worker", instance: None };
        let result = Export::start(&otlp);
        assert!(matches!(result, Err(TelemetryError::InvalidEndpoint { .. })), "{endpoint}");
    }
}

#[test]
fn init_is_idempotent_and_reports_bad_filter() {
    let _first = init(LogFormat::Text, "off", None).unwrap();
    let _second = init(LogFormat::Json, "info", None).unwrap();
    let error = init(LogFormat::Text, "coffer=loud", None).unwrap_err();
    assert!(error.to_string().contains("\"coffer=loud\""), "{error}");
}

/// A bare `debug` suppresses the network libraries, which can still be enabled by name.
#[test]
fn bare_level_suppresses_network_libraries() {
    assert!(parse("DEBUG").unwrap().to_string().contains("h2=info"));
    for (named, is_quiet) in [("info", true), ("warn", true), ("off", false), ("rustls", false)] {
        let rendered = parse(named).unwrap().to_string();
        assert_eq!(rendered.contains(SNI_WARNING_FILTER), is_quiet, "{named}: {rendered}");
    }
    for named in ["info", "debug,h2=debug", "coffer_gateway=trace"] {
        let rendered = parse(named).unwrap().to_string();
        assert!(!rendered.contains("h2=info"), "{named}: {rendered}");
    }
    assert!(parse("no=such=level").is_err());
}

/// Aliases are accepted, and an unknown level is an error instead of silencing the log.
#[test]
fn unknown_levels_are_rejected() {
    for filter in ["info", "warning", "WARN", "info,h2=warning", "coffer_gateway", "off"] {
        assert!(parse(filter).is_ok(), "{filter}");
    }
    let rendered = parse("warning").unwrap().to_string();
    assert!(rendered.split(',').any(|part| part == "warn"), "{rendered}");
    for filter in ["verbose", "info,loud"] {
        assert!(matches!(parse(filter), Err(TelemetryError::UnknownLevel { .. })), "{filter}");
    }
}
