//! Logging: one line per event on standard error, as text or JSON. If an OTLP collector is configured, Coffer's own log
//! lines and spans ([`crate::observe::trace`]) are exported too.
//!
//! A process usually has one global subscriber ([`init`]). When several servers share a process, each has its own
//! ([`ScopedLogger`]), installed on its threads.

mod export;

use std::fs::File;
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;
use tracing::{Dispatch, dispatcher};
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

pub(crate) use export::Traces;
pub use export::{Otlp, is_valid_collector_endpoint};

use export::Export;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("invalid log level {level:?}: expected error, warn, info, debug, trace or off")]
    UnknownLevel { level: String },
    #[error(
        "invalid log filter {filter:?}: expected a filter such as \"info\" or \"info,h2=warn\""
    )]
    InvalidFilter {
        filter: String,
        #[source]
        source: tracing_subscriber::filter::ParseError,
    },
    #[error("invalid collector address {endpoint:?}: expected http://host:port")]
    InvalidEndpoint { endpoint: String },
    #[error("cannot export traces and logs")]
    Export(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Held by `main`, which must [stop](Self::stop) it before exiting to flush queued telemetry.
#[derive(Debug)]
#[must_use = "what is still queued for the collector is lost unless it is stopped"]
pub struct TelemetryGuard(Option<Export>);

impl TelemetryGuard {
    /// Flushes queued telemetry within a few seconds and stops exporting. Later lines go only to standard error.
    pub async fn stop(self) {
        if let Some(export) = self.0 {
            export.stop().await;
        }
    }
}

static STARTED: Mutex<bool> = Mutex::new(false);

/// Starts logging to standard error, and exporting if a collector is given, which requires a tokio runtime. Does
/// nothing if a subscriber is already installed, so that every test may call it.
pub fn init(
    format: LogFormat,
    filter: &str,
    otlp: Option<&Otlp>,
) -> Result<TelemetryGuard, TelemetryError> {
    let filter = parse(filter)?;
    let mut started = STARTED.lock();
    if *started {
        return Ok(TelemetryGuard(None));
    }
    let export = otlp.map(Export::start).transpose()?;
    let _ = subscriber(format, filter, io::stderr, io::stderr().is_terminal(), export.as_ref())
        .try_init();
    *started = true;
    Ok(TelemetryGuard(export))
}

/// Like [`init`], but logs to a file. For processes whose standard error is a user's terminal.
pub fn init_to(log: File, filter: &str) -> Result<(), TelemetryError> {
    let filter = parse(filter)?;
    let mut started = STARTED.lock();
    if !*started {
        let _ = subscriber(LogFormat::Text, filter, Arc::new(log), false, None).try_init();
        *started = true;
    }
    Ok(())
}

/// The subscriber of one of several servers in a process. Clones share it.
#[derive(Clone, Debug)]
pub struct ScopedLogger(Dispatch);

impl ScopedLogger {
    /// Like [`init`], but logs to a file, and only for threads that [`enter`](Self::enter) it.
    pub fn start(
        format: LogFormat,
        filter: &str,
        log: File,
        otlp: Option<&Otlp>,
    ) -> Result<(Self, TelemetryGuard), TelemetryError> {
        let filter = parse(filter)?;
        let export = otlp.map(Export::start).transpose()?;
        let subscriber = subscriber(format, filter, Arc::new(log), false, export.as_ref());
        Ok((Self(Dispatch::new(subscriber)), TelemetryGuard(export)))
    }

    /// The calling thread's subscriber.
    pub(crate) fn current() -> Self {
        Self(dispatcher::get_default(Dispatch::clone))
    }

    /// Installs this subscriber for the rest of the calling thread's life.
    pub fn enter(&self) {
        std::mem::forget(dispatcher::set_default(&self.0));
    }
}

/// Spawns a thread that inherits the caller's subscriber.
pub fn spawn_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let logger = ScopedLogger::current();
    thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || dispatcher::with_default(&logger.0, work))
}

/// Libraries that log every frame and handshake at `debug`.
const VERBOSE_TARGETS: [&str; 5] = ["h2", "hyper", "hyper_util", "rustls", "tower"];

/// rustls warns about clients that send an IP address as SNI, as Node.js does. That is harmless.
const SNI_WARNING_FILTER: &str = "rustls::msgs::handshake=error";

/// Normalises a filter and rejects unknown levels, which would otherwise be read as module names and silence all
/// logging.
fn normalise_filter(filter: &str) -> Result<String, TelemetryError> {
    let part = |part: &str| {
        // Accept `warning` as an alias of `warn`.
        let word = part.trim().replace("=warning", "=warn");
        let word = word.as_str();
        let is_module_directive =
            word.contains(['=', '[', ':', '_']) || VERBOSE_TARGETS.contains(&word);
        match word.to_ascii_lowercase().as_str() {
            "warning" => Ok("warn".to_owned()),
            "" | "off" | "error" | "warn" | "info" | "debug" | "trace" => Ok(word.to_owned()),
            _ if is_module_directive => Ok(word.to_owned()),
            _ => Err(TelemetryError::UnknownLevel { level: word.to_owned() }),
        }
    };
    Ok(filter.split(',').map(part).collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Parses a filter. A bare level also suppresses noise from the network libraries.
fn parse(filter: &str) -> Result<EnvFilter, TelemetryError> {
    let invalid = |source| TelemetryError::InvalidFilter { filter: filter.to_owned(), source };
    let filter = &normalise_filter(filter)?;
    let parsed = EnvFilter::try_new(filter).map_err(invalid)?;
    let mut quiet = vec![SNI_WARNING_FILTER.to_owned()];
    match filter.trim().to_ascii_lowercase().as_str() {
        "info" | "warn" => {}
        "debug" | "trace" => {
            quiet.extend(VERBOSE_TARGETS.iter().map(|target| format!("{target}=info")))
        }
        _ => return Ok(parsed),
    }
    EnvFilter::try_new(format!("{filter},{}", quiet.join(","))).map_err(invalid)
}

fn subscriber<W>(
    format: LogFormat,
    filter: EnvFilter,
    writer: W,
    colours: bool,
    export: Option<&Export>,
) -> impl tracing::Subscriber + Send + Sync
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let lines = fmt::layer().with_writer(writer).with_ansi(colours);
    let lines = match format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    tracing_subscriber::registry().with(filter).with(lines).with(export.map(Export::layer))
}

#[cfg(test)]
mod tests;
