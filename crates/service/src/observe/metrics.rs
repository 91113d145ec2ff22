//! Prometheus metrics. The gRPC metrics use the conventional names and labels, so that standard dashboards work.
//!
//! Label cardinality is bounded: methods and reasons not declared at startup count as `other`. Counters start at zero,
//! so that rate queries see their first increment.

mod collectors;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use prometheus::core::Collector;
use prometheus::process_collector::ProcessCollector;
use prometheus::{
    Encoder, HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry, TextEncoder,
};
pub use prometheus::{Error as MetricsError, Histogram, IntCounter, IntGauge};
use tonic::Code;

pub use self::collectors::Sample;
use self::collectors::{CallbackCollector, Limits};

/// The label value for undeclared methods and reasons.
const OTHER_LABEL: &str = "other";
/// Upper bounds of the latency buckets, in seconds.
const LATENCY_BUCKETS: [f64; 12] =
    [0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 20.0];

/// A method that a process serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Method {
    /// The request path: `/package.Service/Method`.
    pub path: String,
    /// `unary`, `client_stream`, `server_stream` or `bidi_stream`.
    pub kind: &'static str,
}

impl Method {
    pub fn unary(path: &str) -> Self {
        Self { path: path.to_owned(), kind: "unary" }
    }
}

/// The metrics of one method.
#[derive(Debug)]
pub(crate) struct MethodMetrics {
    pub(crate) path: Arc<str>,
    /// The method name in snake case, used as the audit action.
    pub(crate) action: Arc<str>,
    /// Whether the response is a stream, whose status is known only at its end.
    pub(crate) is_streaming: bool,
    labels: [String; 3],
    started: IntCounter,
    succeeded: IntCounter,
    /// Created lazily: histograms are large, and most methods are never called.
    seconds: OnceLock<Histogram>,
}

/// The metrics of a process.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    handled: IntCounterVec,
    seconds: HistogramVec,
    in_flight: IntGauge,
    refused: IntCounterVec,
    lost_events: IntCounter,
    limits: Limits,
    methods: BTreeMap<String, MethodMetrics>,
    other: MethodMetrics,
    reasons: BTreeSet<&'static str>,
}

impl Metrics {
    /// Creates the metrics for a role with these methods and reason codes.
    pub fn new(
        role: &str,
        methods: impl IntoIterator<Item = Method>,
        reasons: impl IntoIterator<Item = &'static str>,
    ) -> Result<Arc<Self>, prometheus::Error> {
        let registry = Registry::new();
        let by_method = ["grpc_type", "grpc_service", "grpc_method"];
        let by_code = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];
        let started = IntCounterVec::new(
            Opts::new("grpc_server_started_total", "Calls started, by method"),
            &by_method,
        )?;
        let handled = IntCounterVec::new(
            Opts::new("grpc_server_handled_total", "Calls completed, by method and status code"),
            &by_code,
        )?;
        let seconds = HistogramVec::new(
            HistogramOpts::new(
                "grpc_server_handling_seconds",
                "Latency until the response starts, or for a stream until it ends",
            )
            .buckets(LATENCY_BUCKETS.to_vec()),
            &by_method,
        )?;
        let in_flight = IntGauge::new("grpc_server_in_flight", "Calls in flight")?;
        let refused = IntCounterVec::new(
            Opts::new("coffer_refused_total", "Calls rejected, by reason"),
            &["reason"],
        )?;
        let lost_events = IntCounter::new(
            "coffer_audit_events_lost_total",
            "Audit events that could not be written",
        )?;
        let build = IntGaugeVec::new(
            Opts::new(
                "coffer_build_info",
                "Always 1; the labels give the role and version of the process",
            ),
            &["role", "version"],
        )?;
        build.with_label_values(&[role, env!("CARGO_PKG_VERSION")]).set(1);
        let limits = Limits::new()?;
        registry.register(Box::new(started.clone()))?;
        registry.register(Box::new(handled.clone()))?;
        registry.register(Box::new(seconds.clone()))?;
        registry.register(Box::new(in_flight.clone()))?;
        registry.register(Box::new(refused.clone()))?;
        registry.register(Box::new(lost_events.clone()))?;
        registry.register(Box::new(build))?;
        registry.register(Box::new(limits.clone()))?;
        registry.register(Box::new(ProcessCollector::for_self()))?;
        let reasons: BTreeSet<&'static str> = reasons.into_iter().collect();
        for reason in reasons.iter().copied().chain([OTHER_LABEL]) {
            refused.with_label_values(&[reason]);
        }
        let known = |path: &str, kind: &str| {
            let (service, name) =
                path.trim_start_matches('/').split_once('/').unwrap_or((OTHER_LABEL, OTHER_LABEL));
            let labels = [kind, service, name];
            MethodMetrics {
                path: path.into(),
                action: snake_case(name).into(),
                is_streaming: ["server_stream", "bidi_stream"].contains(&kind),
                started: started.with_label_values(&labels),
                succeeded: handled.with_label_values(&[kind, service, name, code_label(Code::Ok)]),
                seconds: OnceLock::new(),
                labels: labels.map(str::to_owned),
            }
        };
        let methods = methods.into_iter();
        let methods = methods.map(|it| (it.path.clone(), known(&it.path, it.kind))).collect();
        let other = known(OTHER_LABEL, "unary");
        Ok(Arc::new(Self {
            registry,
            handled,
            seconds,
            in_flight,
            refused,
            lost_events,
            limits,
            methods,
            other,
            reasons,
        }))
    }

    /// Registers a gauge. The name must be unique.
    pub fn gauge(&self, name: &str, help: &str) -> Result<IntGauge, prometheus::Error> {
        let gauge = IntGauge::new(name, help)?;
        self.registry.register(Box::new(gauge.clone()))?;
        Ok(gauge)
    }

    /// Registers a counter. The name must be unique.
    pub fn counter(&self, name: &str, help: &str) -> Result<IntCounter, prometheus::Error> {
        let counter = IntCounter::new(name, help)?;
        self.registry.register(Box::new(counter.clone()))?;
        Ok(counter)
    }

    /// Registers a counter for each value of one label.
    pub fn counters<const N: usize>(
        &self,
        name: &str,
        help: &str,
        label: &str,
        values: [&str; N],
    ) -> Result<[IntCounter; N], prometheus::Error> {
        let counters = IntCounterVec::new(Opts::new(name, help), &[label])?;
        self.registry.register(Box::new(counters.clone()))?;
        Ok(values.map(|value| counters.with_label_values(&[value])))
    }

    /// Registers a latency histogram, in seconds.
    pub fn seconds(&self, name: &str, help: &str) -> Result<Histogram, prometheus::Error> {
        let seconds =
            Histogram::with_opts(HistogramOpts::new(name, help).buckets(LATENCY_BUCKETS.to_vec()))?;
        self.registry.register(Box::new(seconds.clone()))?;
        Ok(seconds)
    }

    /// Registers gauges that `read` computes at scrape time. It must not block.
    pub fn gauges(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
        read: impl Fn() -> Vec<Sample> + Send + Sync + 'static,
    ) -> Result<(), prometheus::Error> {
        self.add(Box::new(CallbackCollector::gauges(name, help, labels, read)?))
    }

    /// Like [`Self::gauges`], for counters that are maintained elsewhere.
    pub fn counted(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
        read: impl Fn() -> Vec<Sample> + Send + Sync + 'static,
    ) -> Result<(), prometheus::Error> {
        self.add(Box::new(CallbackCollector::counters(name, help, labels, read)?))
    }

    /// Exports a resource limit. At scrape time, `usage` returns the amount used and the limit.
    pub fn limit(
        &self,
        name: &'static str,
        usage: impl Fn() -> (usize, usize) + Send + Sync + 'static,
    ) {
        self.limits.add(name, usage);
    }

    pub(crate) fn register_counter(&self, counter: &IntCounter) -> Result<(), prometheus::Error> {
        self.add(Box::new(counter.clone()))
    }

    pub(crate) fn add(&self, collector: Box<dyn Collector>) -> Result<(), prometheus::Error> {
        self.registry.register(collector)
    }

    /// The metrics of a method; `None` if the process does not serve it.
    pub(crate) fn known(&self, path: &str) -> Option<&MethodMetrics> {
        self.methods.get(path)
    }

    /// Renders all metrics in the Prometheus text format.
    pub fn text(&self) -> Result<String, prometheus::Error> {
        let mut text = Vec::new();
        TextEncoder::new().encode(&self.registry.gather(), &mut text)?;
        String::from_utf8(text).map_err(|error| prometheus::Error::Msg(error.to_string()))
    }

    /// The counter of dropped audit events.
    pub fn lost_events(&self) -> &IntCounter {
        &self.lost_events
    }

    /// Records the start of a call.
    pub(crate) fn start_call(&self, path: &str) -> InFlight {
        self.known(path).unwrap_or(&self.other).started.inc();
        self.in_flight.inc();
        InFlight(self.in_flight.clone())
    }

    /// Records the end of a call.
    pub(crate) fn handled(&self, path: &str, code: Code, seconds: f64) {
        let method = self.known(path).unwrap_or(&self.other);
        let [kind, service, name] = &method.labels;
        let timed = || self.seconds.with_label_values(&[kind, service, name]);
        method.seconds.get_or_init(timed).observe(seconds);
        if code == Code::Ok {
            method.succeeded.inc();
            return;
        }
        self.handled.with_label_values(&[kind, service, name, code_label(code)]).inc();
    }

    /// Counts a rejection by its reason code.
    pub(crate) fn refused(&self, reason: &str) {
        let reason = if self.reasons.contains(reason) { reason } else { OTHER_LABEL };
        self.refused.with_label_values(&[reason]).inc();
    }
}

/// Counts a call as in flight until dropped.
pub(crate) struct InFlight(IntGauge);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Converts `PutChunks` to `put_chunks`.
pub fn snake_case(name: &str) -> String {
    let mut text = String::with_capacity(name.len() + 4);
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !text.is_empty() {
            text.push('_');
        }
        text.push(letter.to_ascii_lowercase());
    }
    text
}

/// The canonical gRPC name of a code.
pub(crate) const fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// The label value of a code, spelled as in grpc-go.
const fn code_label(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn labels_are_bounded_and_counters_start_at_zero() {
        let methods = [Method::unary("/a.B/GetAll")];
        let metrics = Metrics::new("worker", methods, ["SESSION_CLOSED"]).unwrap();
        let text = metrics.text().unwrap();
        for line in [
            "coffer_refused_total{reason=\"SESSION_CLOSED\"} 0",
            "coffer_build_info{role=\"worker\",version=\"",
            "grpc_server_started_total{grpc_method=\"GetAll\",grpc_service=\"a.B\",grpc_type=\"unary\"} 0",
            "process_resident_memory_bytes",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        let call = metrics.start_call("/a.B/GetAll");
        metrics.handled("/a.B/GetAll", Code::Ok, 0.002);
        for number in 0..100 {
            let (path, reason) = (format!("/a.B/{number}"), format!("REASON_{number}"));
            metrics.handled(&path, Code::Unimplemented, 0.0);
            metrics.refused(&reason);
        }
        metrics.handled("/a.B/GetAll", Code::Unauthenticated, 30.0);
        metrics.refused("SESSION_CLOSED");
        let text = metrics.text().unwrap();
        for line in [
            "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"GetAll\",grpc_service=\"a.B\",grpc_type=\"unary\"} 1",
            "grpc_server_handled_total{grpc_code=\"Unauthenticated\",grpc_method=\"GetAll\"",
            "grpc_server_handled_total{grpc_code=\"Unimplemented\",grpc_method=\"other\",grpc_service=\"other\",grpc_type=\"unary\"} 100",
            "coffer_refused_total{reason=\"other\"} 100",
            "coffer_refused_total{reason=\"SESSION_CLOSED\"} 1",
            "grpc_server_in_flight 1",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        drop(call);
        assert!(metrics.text().unwrap().contains("grpc_server_in_flight 0"));
        assert_eq!(&*metrics.known("/a.B/GetAll").unwrap().action, "get_all");
    }
}
