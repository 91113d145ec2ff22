//! OTLP export over gRPC of spans and of Coffer's own log lines.
//!
//! Callers never wait for the collector: background threads send batches from bounded queues, overflow is dropped, and
//! failed deliveries are counted. The exporter is reached through the tracing subscriber, so there is no other global
//! state.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_otlp::{LogExporter, SpanExporter, WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::logs::{
    BatchConfigBuilder as LogBatchConfig, BatchLogProcessor, LogBatch, SdkLogger, SdkLoggerProvider,
};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder as SpanBatchConfig, BatchSpanProcessor, SdkTracer, SdkTracerProvider,
    SpanData,
};
use prometheus::IntCounter;
use tonic::transport::Endpoint;
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use super::TelemetryError;
use crate::tls::process_id::ProcessId;

/// The capacity of the span queue and of the log queue. Items take a few hundred bytes; overflow is dropped.
const QUEUE_MAX: usize = 2048;
/// Maximum items per export call.
const BATCH_MAX: usize = 512;
/// How long an item waits for its batch to fill.
const BATCH_DELAY: Duration = Duration::from_secs(2);
/// Timeout for delivering one batch. Connecting may take as long again.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The flush timeout at shutdown, applied first to spans and then to logs.
pub(super) const FLUSH_MAX: Duration = Duration::from_secs(2);
/// The target prefix of Coffer's own log lines. Library logs are not exported, because they might contain sensitive
/// data.
const OWN_TARGETS: &str = "coffer";

/// The collector's address and the identity to export under.
#[derive(Clone, Debug)]
pub struct Otlp {
    /// The collector's receiver for OTLP over gRPC, `http://host:port`.
    pub endpoint: String,
    /// The server's role. The service name is `coffer-<role>`.
    pub role: &'static str,
    /// The identity on the server's volume, if any.
    pub instance: Option<ProcessId>,
}

impl Otlp {
    fn resource(&self) -> Resource {
        let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
        let builder = Resource::builder()
            .with_service_name(format!("coffer-{}", self.role))
            .with_attribute(version);
        match &self.instance {
            Some(peer) => {
                builder.with_attribute(KeyValue::new("service.instance.id", hex::encode(peer.id())))
            }
            None => builder,
        }
        .build()
    }
}

/// Whether `address` is a valid collector endpoint.
pub fn is_valid_collector_endpoint(address: &str) -> bool {
    endpoint_of(address).is_some()
}

fn endpoint_of(address: &str) -> Option<Endpoint> {
    let endpoint = Endpoint::from_shared(address.to_owned()).ok()?;
    // Only http: tonic's TLS would need certificates that are not configurable.
    let is_valid = endpoint.uri().scheme_str() == Some("http") && endpoint.uri().port().is_some();
    is_valid.then_some(endpoint)
}

/// The exporters of a process.
#[derive(Debug)]
pub(super) struct Export {
    spans: SdkTracerProvider,
    lines: SdkLoggerProvider,
    undelivered: IntCounter,
}

impl Export {
    /// Starts the span and log export threads. Connects lazily.
    pub(super) fn start(otlp: &Otlp) -> Result<Self, TelemetryError> {
        let invalid = || TelemetryError::InvalidEndpoint { endpoint: otlp.endpoint.clone() };
        let endpoint = endpoint_of(&otlp.endpoint).ok_or_else(invalid)?;
        let channel =
            endpoint.connect_timeout(EXPORT_TIMEOUT).timeout(EXPORT_TIMEOUT).connect_lazy();
        let undelivered = IntCounter::new(
            "coffer_telemetry_undelivered_total",
            "Spans and log lines that could not be delivered to the collector",
        )
        .map_err(|error| TelemetryError::Export(error.into()))?;
        let spans = SpanExporter::builder()
            .with_tonic()
            .with_timeout(EXPORT_TIMEOUT)
            .with_channel(channel.clone())
            .build()
            .map_err(|error| TelemetryError::Export(error.into()))?;
        let lines = LogExporter::builder()
            .with_tonic()
            .with_timeout(EXPORT_TIMEOUT)
            .with_channel(channel)
            .build()
            .map_err(|error| TelemetryError::Export(error.into()))?;
        let spans =
            BatchSpanProcessor::builder(CountingExporter::new("spans", spans, &undelivered))
                .with_batch_config(
                    SpanBatchConfig::default()
                        .with_max_queue_size(QUEUE_MAX)
                        .with_max_export_batch_size(BATCH_MAX)
                        .with_scheduled_delay(BATCH_DELAY)
                        .build(),
                )
                .build();
        let lines =
            BatchLogProcessor::builder(CountingExporter::new("log lines", lines, &undelivered))
                .with_batch_config(
                    LogBatchConfig::default()
                        .with_max_queue_size(QUEUE_MAX)
                        .with_max_export_batch_size(BATCH_MAX)
                        .with_scheduled_delay(BATCH_DELAY)
                        .build(),
                )
                .build();
        let resource = otlp.resource();
        Ok(Self {
            spans: SdkTracerProvider::builder()
                .with_resource(resource.clone())
                .with_span_processor(spans)
                .build(),
            lines: SdkLoggerProvider::builder()
                .with_resource(resource)
                .with_log_processor(lines)
                .build(),
            undelivered,
        })
    }

    pub(super) fn layer(&self) -> ExportLayer {
        let traces =
            Traces { tracer: self.spans.tracer("coffer"), undelivered: self.undelivered.clone() };
        ExportLayer { lines: OpenTelemetryTracingBridge::new(&self.lines), traces }
    }

    pub(super) async fn stop(self) {
        // The exporters need the runtime, so do not block its threads on them.
        let stopped = tokio::task::spawn_blocking(move || {
            // Ignore shutdown errors: failed exports have already been counted.
            let _ = self.spans.shutdown_with_timeout(FLUSH_MAX);
            let _ = self.lines.shutdown_with_timeout(FLUSH_MAX);
        });
        let _ = stopped.await;
    }
}

/// Exports log lines, and holds the tracer for spans.
pub(super) struct ExportLayer {
    lines: OpenTelemetryTracingBridge<SdkLoggerProvider, SdkLogger>,
    traces: Traces,
}

impl<S> Layer<S> for ExportLayer
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        if event.metadata().target().starts_with(OWN_TARGETS) {
            self.lines.on_event(event, context);
        }
    }
}

/// The tracer for exported spans.
#[derive(Clone, Debug)]
pub(crate) struct Traces {
    pub(crate) tracer: SdkTracer,
    pub(crate) undelivered: IntCounter,
}

impl Traces {
    /// The current subscriber's tracer; `None` if nothing is exported.
    pub(crate) fn present() -> Option<Self> {
        let traces =
            |dispatch: &Dispatch| Some(dispatch.downcast_ref::<ExportLayer>()?.traces.clone());
        tracing::dispatcher::get_default(traces)
    }
}

/// An exporter that counts failures, and logs when an outage begins and ends.
#[derive(Debug)]
struct CountingExporter<E> {
    what: &'static str,
    exporter: E,
    undelivered: IntCounter,
    failing: AtomicBool,
}

impl<E> CountingExporter<E> {
    fn new(what: &'static str, exporter: E, undelivered: &IntCounter) -> Self {
        let failing = AtomicBool::new(false);
        Self { what, exporter, undelivered: undelivered.clone(), failing }
    }

    fn record_result(&self, count: usize, outcome: &OTelSdkResult) {
        let what = self.what;
        match outcome {
            Ok(()) => {
                if self.failing.swap(false, Ordering::Relaxed) {
                    tracing::info!(what, "telemetry delivery resumed");
                }
            }
            Err(error) => {
                self.undelivered.inc_by(u64::try_from(count).unwrap_or(u64::MAX));
                if !self.failing.swap(true, Ordering::Relaxed) {
                    tracing::warn!(what, %error, "cannot reach the collector; dropping telemetry");
                }
            }
        }
    }
}

impl opentelemetry_sdk::trace::SpanExporter for CountingExporter<SpanExporter> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let count = batch.len();
        let outcome = self.exporter.export(batch).await;
        self.record_result(count, &outcome);
        outcome
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

impl opentelemetry_sdk::logs::LogExporter for CountingExporter<LogExporter> {
    async fn export(&self, batch: LogBatch<'_>) -> OTelSdkResult {
        let count = batch.iter().count();
        let outcome = self.exporter.export(batch).await;
        self.record_result(count, &outcome);
        outcome
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
