//! Traces: all that one command leads to, in whatever processes, has one id. It stands in the audit log, whether anything is
//! exported or not.
//!
//! Where spans are exported there is one for each call that is handled, below the one the caller sent along, above those of
//! the calls that are made while it is handled. A span says which method, of which role, with which code and for how long.
//! It has nothing of what the call was about, nor of who made it: that is for the audit log.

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

/// The one header of W3C trace context that is read and sent. `tracestate` may hold anything, so it is
/// neither exported nor passed on.
const TRACEPARENT: &str = "traceparent";
/// Service and method of a call that nobody knows: what it asks for may be anything.
const OTHER: &str = "other";

/// The span that all calls of this process belong to which are made while no other is handled.
static COMMAND: OnceLock<SpanContext> = OnceLock::new();

/// The one command that this process runs for a person.
#[derive(Debug)]
pub struct CommandSpan {
    context: SpanContext,
    /// Where it is exported.
    exported: Option<Context>,
}

impl CommandSpan {
    /// Begins it: calls that are made from now on belong to it. `parent`, in the form of `traceparent`, says what it is a
    /// part of itself. A process begins one at most.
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
            None => remote(new_id()),
        };
        // Where there is one already, that one stays.
        let _ = COMMAND.set(context.clone());
        Self { context, exported }
    }

    /// The id of its trace, by which it is found in logs.
    pub fn trace_id(&self) -> String {
        self.context.trace_id().to_string()
    }

    /// Ends it.
    pub fn end(self, is_failure: bool) {
        if let Some(exported) = self.exported {
            if is_failure {
                exported.span().set_status(Status::error(""));
            }
            exported.span().end();
        }
    }
}

/// A new trace.
pub(crate) fn new_id() -> TraceId {
    let mut bytes = [0; 16];
    // Without randomness the id is none, and the lines are told apart by time only.
    let _ = getrandom::fill(&mut bytes);
    TraceId::from_bytes(bytes)
}

/// A span of this trace in another process, of which nothing else is known.
fn remote(trace: TraceId) -> SpanContext {
    let half = trace.to_bytes().first_chunk().copied().unwrap_or_default();
    // Who gets it exports what belongs to it only if it is sampled.
    let (span, flags) = (SpanId::from_bytes(half), TraceFlags::SAMPLED);
    SpanContext::new(trace, span, flags, true, TraceState::default())
}

fn parent_of(headers: &HeaderMap) -> Context {
    TraceContextPropagator::new().extract_with_context(&Context::new(), &Parent(headers))
}

/// The trace that a caller names.
pub(crate) fn named(headers: &HeaderMap) -> Option<TraceId> {
    headers.get(TRACEPARENT)?;
    let parent = parent_of(headers);
    parent.has_active_span().then(|| parent.span().span_context().trace_id())
}

/// The span of a call that is being handled. It ends with [`Self::end`], or without a code when it is
/// dropped: then the caller has gone away.
#[derive(Clone, Debug)]
pub(crate) struct CallSpan(Context);

impl CallSpan {
    /// Begins the span of `request`. Its path is named only if the method is known.
    pub(crate) fn begin(
        traces: &Traces,
        role: &'static str,
        request: &Request<Body>,
        known_path: Option<&str>,
    ) -> Self {
        let path = known_path.and_then(|path| path.strip_prefix('/')).unwrap_or(OTHER);
        let (service, method) = path.split_once('/').unwrap_or((OTHER, OTHER));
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

    /// The trace it belongs to.
    pub(crate) fn trace_id(&self) -> TraceId {
        self.0.span().span_context().trace_id()
    }

    /// What has to be in force while the call is handled.
    pub(crate) fn context(&self) -> Context {
        self.0.clone()
    }

    /// The answer has begun.
    pub(crate) fn end(&self, code: Code) {
        let span = self.0.span();
        span.set_attribute(KeyValue::new("rpc.grpc.status_code", i64::from(i32::from(code))));
        if is_fault(code) {
            // A text could name what the call was about.
            span.set_status(Status::error(""));
        }
        span.end();
    }
}

/// Whether the server, not the caller, is at fault.
const fn is_fault(code: Code) -> bool {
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

/// Names to whoever is called the span in force; or else the trace of the call that is being handled; or else the command
/// that this process runs.
pub(crate) fn pass_on(headers: &mut HeaderMap, handled: Option<TraceId>) {
    let context = Context::current();
    let context = match (context.has_active_span(), handled) {
        (true, _) => context,
        (false, Some(trace)) => Context::new().with_remote_span_context(remote(trace)),
        (false, None) => match COMMAND.get() {
            Some(command) => Context::new().with_remote_span_context(command.clone()),
            None => return,
        },
    };
    TraceContextPropagator::new().inject_context(&context, &mut Child(headers));
}

/// What a propagator may see of a request.
struct Parent<'a>(&'a HeaderMap);

impl Extractor for Parent<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let value = self.0.get(TRACEPARENT).filter(|_| key == TRACEPARENT);
        value.and_then(|value| value.to_str().ok())
    }

    fn keys(&self) -> Vec<&str> {
        vec![TRACEPARENT]
    }
}

/// What a propagator may put on a request.
struct Child<'a>(&'a mut HeaderMap);

impl Injector for Child<'_> {
    fn set(&mut self, key: &str, value: String) {
        if key != TRACEPARENT {
            return;
        }
        if let Ok(value) = HeaderValue::from_str(&value) {
            self.0.insert(TRACEPARENT, value);
        }
    }
}
