//! The options that select log levels and the OpenTelemetry collector.

use coffer_service::observe::telemetry;

/// Environment variable with the collector's URL.
const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

/// What is logged, and where traces go.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LogArgs {
    /// The log filter, in `RUST_LOG` syntax
    #[arg(long, env = "COFFER_LOG", default_value = "info")]
    pub(crate) log: String,
    /// Export traces and logs to this OTLP/gRPC collector, such as `http://127.0.0.1:4317`
    #[arg(long, value_name = "URL", env = ENDPOINT)]
    otlp: Option<String>,
}

#[cfg(feature = "server")]
impl LogArgs {
    /// Options for child servers, which inherit the collector from this process's environment.
    pub(crate) fn from_env() -> Self {
        let log = std::env::var("COFFER_LOG").unwrap_or_else(|_| "info".to_owned());
        Self { log, otlp: None }
    }

    pub(crate) fn collector(&self) -> Option<&str> {
        // The OpenTelemetry specification treats an empty variable as unset.
        let configured = self.otlp.as_deref().filter(|endpoint| !endpoint.is_empty());
        configured.filter(|_| self.ignored_collector().is_none())
    }

    /// A collector from the environment that is unusable and therefore ignored. One given with `--otlp` is never
    /// ignored.
    fn ignored_collector(&self) -> Option<&str> {
        let configured = self.otlp.as_deref().filter(|endpoint| !endpoint.is_empty())?;
        let is_from_env = std::env::var(ENDPOINT).is_ok_and(|variable| variable == configured);
        (is_from_env && !telemetry::is_valid_collector_endpoint(configured)).then_some(configured)
    }

    /// Warns of an ignored collector. Call this after logging is initialised.
    pub(crate) fn warn_of_ignored_collector(&self) {
        if let Some(endpoint) = self.ignored_collector() {
            tracing::warn!(endpoint, "ignoring {ENDPOINT}: expected http://host:port");
        }
    }
}

/// The collector from the environment. The variable is often set machine-wide, so an unusable value is ignored.
pub(crate) fn collector() -> Option<String> {
    std::env::var(ENDPOINT).ok().filter(|endpoint| telemetry::is_valid_collector_endpoint(endpoint))
}
