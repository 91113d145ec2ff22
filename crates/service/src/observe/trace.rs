//! Distributed tracing. All calls that one command causes share a trace ID, which the audit log records even if nothing
//! is exported.
//!
//! With export enabled, each handled call has a span, a child of the caller's. A span records the method, role, status
//! code and duration. The caller's identity and the call's content appear only in the audit log.

use std::sync::OnceLock;

use http::{HeaderMap, HeaderName, HeaderValue, Request};
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
pub(crate) use opentelemetry::trace::TraceId;
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceState, Tracer as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tonic::Code;
use tonic::body::Body;

use crate::observe::telemetry::Traces;

/// The only W3C trace context header in use. `tracestate` can hold arbitrary data, so it is neither exported nor
/// propagated.
const TRACEPARENT: &str = "traceparent";
/// The service and method label of an unknown call, whose path is untrusted.
const UNKNOWN_LABEL: &str = "other";

/// The parent span of outgoing calls that are not made while handling a call.
static COMMAND_SPAN: OnceLock<SpanContext> = OnceLock::new();

/// The span of the CLI command that this process runs.
#[derive(Debug)]
pub struct CommandSpan {
    context: SpanContext,
    /// The span's OpenTelemetry context, if spans are exported.
    exported: Option<Context>,
}

impl CommandSpan {
    /// Starts the span, which becomes the parent of later calls. `parent` is an optional `traceparent` value. Call it
    /// at most once per process.
    pub fn begin(name: String, parent: Option<&str>) -> Self {
        let parent = parent.and_then(|parent| HeaderValue::from_str(parent).ok());
        let headers = parent
            .map(|parent| HeaderMap::from_iter([(HeaderName::from_static(TRACEPARENT), parent)]));
        let parent = headers.map_or_else(Context::new, |headers| parent_of(&headers));
        let exported = Traces::present().map(|traces| {
            let span = traces.tracer.span_builder(name).with_kind(SpanKind::Client);
            parent.with_span(span.start_with_context(&traces.tracer, &parent))
        });
        let context = match &exported {
            Some(exported) => exported.span().span_context().clone(),
            None if parent.has_active_span() => parent.span().span_context().clone(),
            None => remote_span_context(new_id()),
        };
        // If a command span is already set, keep it.
        let _ = COMMAND_SPAN.set(context.clone());
        Self { context, exported }
    }

    /// The trace ID, for searching logs.
    pub fn trace_id(&self) -> String {
        self.context.trace_id().to_string()
    }

    pub fn end(self, is_failure: bool) {
        if let Some(exported) = self.exported {
            if is_failure {
                exported.span().set_status(Status::error(""));
            }
            exported.span().end();
        }
    }
}

pub(crate) fn new_id() -> TraceId {
    let mut bytes = [0; 16];
    // Without randomness the ID is all zeros, and events can only be correlated by time.
    let _ = getrandom::fill(&mut bytes);
    TraceId::from_bytes(bytes)
}

/// A synthetic remote span context for `trace`.
fn remote_span_context(trace: TraceId) -> SpanContext {
    let span_id_bytes = trace.to_bytes().first_chunk().copied().unwrap_or_default();
    // Mark it as sampled, or receivers would not export their spans.
    let (span, flags) = (SpanId::from_bytes(span_id_bytes), TraceFlags::SAMPLED);
    SpanContext::new(trace, span, flags, true, TraceState::default())
}

fn parent_of(headers: &HeaderMap) -> Context {
    TraceContextPropagator::new().extract_with_context(&Context::new(), &HeaderExtractor(headers))
}

/// The trace ID in a request's `traceparent` header.
pub(crate) fn named(headers: &HeaderMap) -> Option<TraceId> {
    headers.get(TRACEPARENT)?;
    let parent = parent_of(headers);
    parent.has_active_span().then(|| parent.span().span_context().trace_id())
}

/// The span of a call being handled. It ends with [`Self::end`], or without a status code on drop if the caller has
/// gone.
#[derive(Clone, Debug)]
pub(crate) struct CallSpan(Context);

impl CallSpan {
    /// Starts the span of `request`. The path is recorded only for known methods.
    pub(crate) fn begin(
        traces: &Traces,
        role: &'static str,
        request: &Request<Body>,
        known_path: Option<&str>,
    ) -> Self {
        let path = known_path.and_then(|path| path.strip_prefix('/')).unwrap_or(UNKNOWN_LABEL);
        let (service, method) = path.split_once('/').unwrap_or((UNKNOWN_LABEL, UNKNOWN_LABEL));
        let parent = parent_of(request.headers());
        let span = traces
            .tracer
            .span_builder(path.to_owned())
            .with_kind(SpanKind::Server)
            .with_attributes([
                KeyValue::new("rpc.system", "grpc"),
                KeyValue::new("rpc.service", service.to_owned()),
                KeyValue::new("rpc.method", method.to_owned()),
                KeyValue::new("coffer.role", role),
            ])
            .start_with_context(&traces.tracer, &parent);
        Self(parent.with_span(span))
    }

    pub(crate) fn trace_id(&self) -> TraceId {
        self.0.span().span_context().trace_id()
    }

    /// The context to attach while the call is handled.
    pub(crate) fn context(&self) -> Context {
        self.0.clone()
    }

    /// Ends the span with the call's status code.
    pub(crate) fn end(&self, code: Code) {
        let span = self.0.span();
        span.set_attribute(KeyValue::new("rpc.grpc.status_code", i64::from(i32::from(code))));
        if is_server_error(code) {
            // No message: it could reveal the call's content.
            span.set_status(Status::error(""));
        }
        span.end();
    }
}

/// Whether the server, not the caller, is at fault.
const fn is_server_error(code: Code) -> bool {
    matches!(
        code,
        Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
    )
}

/// Injects `traceparent` from the active span, else from the trace of the call being handled, else from the command
/// span.
pub(crate) fn propagate(headers: &mut HeaderMap, current_call_trace: Option<TraceId>) {
    let context = Context::current();
    let context = match (context.has_active_span(), current_call_trace) {
        (true, _) => context,
        (false, Some(trace)) => Context::new().with_remote_span_context(remote_span_context(trace)),
        (false, None) => match COMMAND_SPAN.get() {
            Some(command) => Context::new().with_remote_span_context(command.clone()),
            None => return,
        },
    };
    TraceContextPropagator::new().inject_context(&context, &mut HeaderInjector(headers));
}

/// Exposes only `traceparent` to the propagator.
struct HeaderExtractor<'a>(&'a HeaderMap);

impl Extractor for HeaderExtractor<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let value = self.0.get(TRACEPARENT).filter(|_| key == TRACEPARENT);
        value.and_then(|value| value.to_str().ok())
    }

    fn keys(&self) -> Vec<&str> {
        vec![TRACEPARENT]
    }
}

/// Lets the propagator set only `traceparent`.
struct HeaderInjector<'a>(&'a mut HeaderMap);

impl Injector for HeaderInjector<'_> {
    fn set(&mut self, key: &str, value: String) {
        if key != TRACEPARENT {
            return;
        }
        if let Ok(value) = HeaderValue::from_str(&value) {
            self.0.insert(TRACEPARENT, value);
        }
    }
}
