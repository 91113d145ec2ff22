//! Runs each command as a trace, whose ID appears in the logs of every server that it reaches. With a collector
//! configured, the command is also exported as a span.

use anyhow::Result;
use coffer_service::observe::telemetry::{self, LogFormat, Otlp};
use coffer_service::observe::trace::CommandSpan;

use crate::command::Cli;
use crate::ui::logging::collector;
use crate::ui::output;

/// Environment variable with the W3C trace context of the parent process.
const PARENT: &str = "TRACEPARENT";

/// Runs a command in a trace. Server commands are exempt: they trace each call instead.
pub(crate) async fn run(cli: Cli, name: &str) -> Result<()> {
    #[cfg(feature = "server")]
    if matches!(&cli.command, crate::command::Command::Server(command) if command.is_server()) {
        return cli.command.run(cli.global).await;
    }
    let otlp = collector().map(|endpoint| Otlp { endpoint, role: "client", instance: None });
    // Client commands export spans but print no logs.
    let telemetry = match &otlp {
        Some(otlp) => Some(telemetry::init(LogFormat::Text, "off", Some(otlp))?),
        None => None,
    };
    let parent = std::env::var(PARENT).ok();
    let span = CommandSpan::begin(format!("coffer {name}"), parent.as_deref());
    if cli.global.verbose {
        output::remark(&format!("trace {}", span.trace_id()));
    }
    let outcome = cli.command.run(cli.global).await;
    span.end(outcome.is_err());
    if let Some(telemetry) = telemetry {
        telemetry.stop().await;
    }
    outcome
}
