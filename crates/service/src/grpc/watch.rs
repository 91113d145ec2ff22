//! The observability layer: counts, times, audits and optionally traces every call, including calls that are cancelled
//! or exceed their deadline.

mod answer;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http::{Request, Response};
use opentelemetry::context::FutureExt;
use prometheus::{Gauge, IntCounterVec, Opts};
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};
use tower::{Layer, Service};

use self::answer::Watched as WatchedAnswer;
use crate::grpc::caller::{Caller, Network};
use crate::grpc::deadline;
use crate::grpc::server::ConnectionInfo;
use crate::grpc::status::reason_of;
use crate::observe::audit::log::Sinks;
use crate::observe::audit::outbox::OUTBOX_BYTES_MAX;
use crate::observe::audit::{
    AuditLog, AuditedAction, Collect, Decision, Enricher, Event, Note, Outbox,
};
use crate::observe::metrics::{InFlight, Method, Metrics, code_name};
use crate::observe::telemetry::Traces;
use crate::observe::trace::CallSpan;

/// The audit action of a call to an unknown method.
const UNKNOWN_ACTION: &str = "other";
/// The reason recorded when another server denied an op of the call.
const DENIED: &str = "DENIED";

/// The header that names the method wrapped by an `Ask` call. The handler must verify it with [`wraps`].
const METHOD_HEADER: &str = "coffer-method";

/// Attributes an `Ask` call to the method that it wraps, in metrics, traces and the audit log.
pub fn set_wrapped_method<T>(request: &mut tonic::Request<T>, method: &'static str) {
    request.metadata_mut().insert(METHOD_HEADER, AsciiMetadataValue::from_static(method));
}

/// Whether an `Ask` call's method header is absent or equals `method`.
pub fn wraps<T>(request: &tonic::Request<T>, method: &str) -> bool {
    request.metadata().get(METHOD_HEADER).is_none_or(|header| header == method)
}

/// Settings of the observability layer. Start from [`ObserverOptions::new`].
pub struct ObserverOptions<'a> {
    pub role: &'static str,
    /// The served method paths, each with its [`Method::kind`].
    pub methods: Vec<(String, &'static str)>,
    /// The reason codes that have their own counter.
    pub reasons: &'static [&'static str],
    /// The local audit log file, if any.
    pub audit_log: Option<&'a Path>,
    /// Frequent internal calls, such as heartbeats. They are never traced, and are audited only if they fail.
    pub quiet: &'static [&'static str],
    /// Proxies whose `x-forwarded-for` is trusted.
    pub proxies: Vec<Network>,
    /// Which events are sent to the cluster's audit log.
    pub collect: Collect,
    /// A callback that adds role-specific details about an event's objects.
    pub complete: Option<Enricher>,
}

impl ObserverOptions<'_> {
    /// Defaults: no methods, and no events for the cluster's log.
    pub const fn new(role: &'static str) -> Self {
        Self {
            role,
            methods: Vec::new(),
            reasons: &[],
            audit_log: None,
            quiet: &[],
            proxies: Vec::new(),
            collect: Collect::Nothing,
            complete: None,
        }
    }
}

/// A server's metrics, audit log and tracer, usable as a tower layer.
#[derive(Clone, Debug)]
pub struct Observer {
    role: &'static str,
    metrics: Arc<Metrics>,
    audit: AuditLog,
    outbox: Outbox,
    operations: IntCounterVec,
    traces: Option<Traces>,
    quiet: &'static [&'static str],
    proxies: Arc<[Network]>,
}

/// Why the observability layer failed to start.
#[derive(Debug, thiserror::Error)]
pub enum ObserverError {
    #[error("conflicting metric definitions")]
    Metrics(#[from] prometheus::Error),
    #[error("cannot open the audit log {}", path.display())]
    AuditLog {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl Observer {
    /// Starts the layer. Spans are created only if telemetry was started with a collector.
    pub fn start(options: ObserverOptions<'_>) -> Result<Self, ObserverError> {
        let ObserverOptions { role, methods, audit_log, quiet, collect, .. } = options;
        let methods = methods.into_iter().map(|(path, kind)| Method { path, kind });
        let metrics = Metrics::new(role, methods, options.reasons.iter().copied())?;
        let operations = IntCounterVec::new(
            Opts::new(
                "coffer_operations_total",
                "Objects affected by audited operations, including rejected operations",
            ),
            &["action", "decision"],
        )?;
        let clock_offset = Gauge::new(
            "coffer_clock_offset_seconds",
            "Offset of this machine's clock from the metadata leader's; positive if ahead",
        )?;
        if collect != Collect::Nothing {
            metrics.add(Box::new(operations.clone()))?;
            metrics.add(Box::new(clock_offset.clone()))?;
        }
        let lost = metrics.lost_events().clone();
        let outbox = Outbox::new(lost.clone(), clock_offset);
        if collect != Collect::Nothing {
            let queue = outbox.clone();
            metrics.limit("audit_bytes", move || (queue.bytes(), 2 * OUTBOX_BYTES_MAX));
        }
        let sinks = Sinks {
            role,
            complete: options.complete,
            collect,
            outbox: outbox.clone(),
            lost,
            operations: operations.clone(),
        };
        let audit = AuditLog::start(audit_log, sinks).map_err(|source| {
            ObserverError::AuditLog { path: audit_log.unwrap_or(Path::new("")).to_owned(), source }
        })?;
        let traces = Traces::present();
        if let Some(traces) = &traces {
            metrics.register_counter(&traces.undelivered)?;
        }
        let proxies = options.proxies.into();
        Ok(Self { role, metrics, audit, outbox, operations, traces, quiet, proxies })
    }

    /// Initialises the counters of these actions to zero, so that rate queries see their first occurrence.
    #[must_use]
    pub fn with_actions(self, actions: impl IntoIterator<Item = &'static str>) -> Self {
        for action in actions {
            for decision in [Decision::Allowed, Decision::Denied] {
                self.operations.with_label_values(&[action, decision.name()]);
            }
        }
        self
    }

    pub fn metrics(&self) -> Arc<Metrics> {
        Arc::clone(&self.metrics)
    }

    /// The audit log, for events outside calls.
    pub fn audit(&self) -> AuditLog {
        self.audit.clone()
    }

    /// The queue of events for the cluster's audit log.
    pub fn outbox(&self) -> Outbox {
        self.outbox.clone()
    }

    /// The path under which a call is counted.
    fn path_of(&self, request: &Request<Body>) -> Arc<str> {
        let path = request.uri().path();
        let wrapped = path.strip_suffix("/Ask").and_then(|service| {
            let method = request.headers().get(METHOD_HEADER)?.to_str().ok()?;
            self.metrics.known(&format!("{service}/{method}"))
        });
        let known = wrapped.or_else(|| self.metrics.known(path));
        known.map_or_else(|| path.into(), |known| Arc::clone(&known.path))
    }

    fn span(&self, request: &Request<Body>, path: &str) -> Option<CallSpan> {
        let traces = self.traces.as_ref().filter(|_| !self.quiet.contains(&path))?;
        Some(CallSpan::begin(traces, self.role, request, self.metrics.known(path).map(|_| path)))
    }

    fn start_call(&self, request: &mut Request<Body>) -> (Call, Caller) {
        let path = self.path_of(request);
        let span = self.span(request, &path);
        let caller = Caller::of(request, &self.proxies, span.as_ref().map(CallSpan::trace_id));
        request.extensions_mut().insert(caller.note.clone());
        request.extensions_mut().insert(caller.clone());
        let known = self.metrics.known(&path);
        let connection = request.extensions().get::<ConnectionInfo>();
        let direct = connection.and_then(ConnectionInfo::remote_addr);
        let direct =
            direct.map(|remote| SocketAddr::new(remote.ip().to_canonical(), remote.port()));
        let from = match direct {
            Some(direct) if caller.is_direct => Some(direct.to_string()),
            _ => caller.address.map(|address| address.to_string()),
        };
        let event = Event {
            method: Some(Arc::clone(&path)),
            from,
            process: connection.and_then(ConnectionInfo::peer).map(ToString::to_string),
            trace_id: Some(caller.trace.to_string()),
            user_agent: caller.program.clone(),
            ..Event::of_process(self.role, known.map_or(UNKNOWN_ACTION, |known| &known.action))
        };
        let call = Call {
            watch: self.clone(),
            began: Instant::now(),
            response_started: None,
            limit: deadline::requested_timeout(request.headers()),
            is_streaming: known.is_some_and(|known| known.is_streaming),
            event: Some(event),
            note: caller.note.clone(),
            span,
            _in_flight: self.metrics.start_call(&path),
        };
        (call, caller)
    }
}

/// A call that is being handled, or whose response is still streaming.
pub(crate) struct Call {
    watch: Observer,
    began: Instant,
    /// The time until the response started.
    response_started: Option<Duration>,
    /// The timeout that the client requested.
    limit: Option<Duration>,
    is_streaming: bool,
    /// The call's audit event, taken when it ends.
    event: Option<Event>,
    note: Note,
    span: Option<CallSpan>,
    _in_flight: InFlight,
}

impl Call {
    /// Records the start of the response. Returns the call if it continues with a streamed body.
    fn response_started(mut self, response: Option<&Response<Body>>) -> Option<Self> {
        self.response_started = Some(self.began.elapsed());
        let status = response.and_then(|response| Status::from_header_map(response.headers()));
        match (status.or_else(|| self.note.take_refusal()), response) {
            (Some(status), _) => self.end(status.code(), Some(&status)),
            // No status in the headers means success so far.
            (None, Some(_)) if self.is_streaming => return Some(self),
            (None, Some(_)) => self.end(Code::Ok, None),
            // The service failed without a response.
            (None, None) => self.end(Code::Internal, None),
        }
        None
    }

    fn end(&mut self, code: Code, status: Option<&Status>) {
        let Some(event) = self.event.take() else { return };
        let metrics = &self.watch.metrics;
        let elapsed = self.began.elapsed();
        let path = event.method.clone().unwrap_or_default();
        metrics.handled(&path, code, elapsed.as_secs_f64());
        if let Some(span) = &self.span {
            span.end(code);
        }
        let abandoned =
            || (Event { code: Some(code_name(code)), ..event.clone() }, self.watch.audit.clone());
        if self.note.keep_if_held(abandoned) {
            return;
        }
        let annotations = self.note.take();
        let reason = status.and_then(reason_of).map(|reason| reason.code);
        if let Some(reason) = &reason {
            metrics.refused(reason);
        }
        let is_routine = annotations.is_routine || self.watch.quiet.contains(&&*path);
        if code == Code::Ok && is_routine {
            return;
        }
        // A stream that was being served was allowed, even if its client ends it.
        let is_served = code == Code::Cancelled && self.response_started.is_some();
        let elapsed = self.response_started.unwrap_or(elapsed);
        let event = Event {
            subject: annotations.subject,
            code: Some(code_name(code)),
            reason,
            micros: u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX),
            part: annotations.is_decided_elsewhere,
            is_routine,
            decision: if is_served { Decision::Allowed } else { decision_of(code) },
            ..event
        };
        if annotations.acts.is_empty() {
            let event = match code {
                Code::Ok if annotations.is_denied => {
                    metrics.refused(DENIED);
                    let reason = Some(DENIED.to_owned());
                    Event { decision: Decision::Denied, reason, ..event }
                }
                _ => event,
            };
            self.watch.audit.write(event);
            return;
        }
        for AuditedAction { action, decision, reason, objects } in annotations.acts {
            let mut event = Event { action: action.into(), objects, ..event.clone() };
            // If the call failed, its status applies to every action.
            if code == Code::Ok {
                event.decision = decision;
                event.reason = reason.map(str::to_owned);
            }
            if code == Code::Ok && decision == Decision::Denied {
                metrics.refused(reason.unwrap_or(DENIED));
            }
            self.watch.audit.write(event);
        }
    }
}

impl Drop for Call {
    /// Records an unfinished call as cancelled or timed out.
    fn drop(&mut self) {
        let is_timed_out =
            self.limit.is_some_and(|limit| self.began.elapsed() + deadline::LEAD >= limit);
        self.end(if is_timed_out { Code::DeadlineExceeded } else { Code::Cancelled }, None);
    }
}

const fn decision_of(code: Code) -> Decision {
    match code {
        Code::Ok => Decision::Allowed,
        Code::Unauthenticated | Code::PermissionDenied => Decision::Denied,
        _ => Decision::Failed,
    }
}

impl<S> Layer<S> for Observer {
    type Service = Watched<S>;

    fn layer(&self, inner: S) -> Watched<S> {
        Watched { inner, watch: self.clone() }
    }
}

/// A service wrapped in the observability layer.
#[derive(Clone, Debug)]
pub struct Watched<S> {
    inner: S,
    watch: Observer,
}

impl<S> Service<Request<Body>> for Watched<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let (call, caller) = self.watch.start_call(&mut request);
        let response = caller.scope(self.inner.call(request));
        Box::pin(async move {
            let response = match &call.span {
                Some(span) => response.with_context(span.context()).await,
                None => response.await,
            };
            match call.response_started(response.as_ref().ok()) {
                Some(call) => response.map(|response| WatchedAnswer::of(response, call)),
                None => response,
            }
        })
    }
}

#[cfg(test)]
mod tests;
