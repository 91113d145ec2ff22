//! Each command is a trace: whatever it leads to, in whatever processes, has its id in their logs. Where a collector is named, the
//! command is a span there as well.

use anyhow::Result;
use coffer_service::observe::telemetry::{self, LogFormat, Otlp};
use coffer_service::observe::trace::CommandSpan;

use crate::command::Cli;
use crate::ui::logging::collector;
use crate::ui::output;

/// The variable by which a program that starts others says what they belong to.
const PARENT: &str = "TRACEPARENT";

/// Runs a command. Servers make a trace of each call, and not of themselves.
pub(crate) async fn run(cli: Cli, name: &str) -> Result<()> {
    #[cfg(feature = "server")]
    if matches!(&cli.command, crate::command::Command::Server(command) if command.is_server()) {
        return cli.command.run(cli.global).await;
    }
    let otlp = collector().map(|endpoint| Otlp { endpoint, role: "client", instance: None });
    // What is logged is for servers; a person is told what matters.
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
