//! The options that select log levels and the OpenTelemetry collector.

use coffer_service::observe::telemetry;

/// The variable that names a collector.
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
    /// For servers that are started with this process's environment, where the collector stands.
    pub(crate) fn of_environment() -> Self {
        let log = std::env::var("COFFER_LOG").unwrap_or_else(|_| "info".to_owned());
        Self { log, otlp: None }
    }

    /// The collector, if there is one.
    pub(crate) fn collector(&self) -> Option<&str> {
        // An empty variable is one that is not set: OpenTelemetry says so.
        let named = self.otlp.as_deref().filter(|endpoint| !endpoint.is_empty());
        named.filter(|_| self.left_out().is_none())
    }

    /// What the environment names as a collector and cannot be used. What is asked for by an option has to work.
    fn left_out(&self) -> Option<&str> {
        let named = self.otlp.as_deref().filter(|endpoint| !endpoint.is_empty())?;
        let is_of_environment = std::env::var(ENDPOINT).is_ok_and(|variable| variable == named);
        (is_of_environment && !telemetry::is_collector(named)).then_some(named)
    }

    /// Tells of it, once something can be logged.
    pub(crate) fn warn_of_left_out(&self) {
        if let Some(endpoint) = self.left_out() {
            tracing::warn!(endpoint, "ignoring {ENDPOINT}: expected http://host:port");
        }
    }
}

/// The collector that the environment names. The variable is often set for all programs of a machine: one that cannot be
/// used keeps nothing from working.
pub(crate) fn collector() -> Option<String> {
    std::env::var(ENDPOINT).ok().filter(|endpoint| telemetry::is_collector(endpoint))
}
