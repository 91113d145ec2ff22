//! `coffer assess`

use std::fmt::Write as _;

use anyhow::Result;
use coffer_detect::{Assessment, Estimate, Plan, ScenarioResult, assess};
use jiff::Timestamp;

use crate::command::security::detect::ThresholdArgs;
use crate::context::Console;
use crate::ui::output::log_time_text;

const DEFAULT_PLAN: Plan = Plan::standard(0);
/// Minimum random seed. Lower seeds were used to tune the rules, and would bias the result.
const SEED_MIN: u64 = 1000;

#[derive(Debug, clap::Args)]
pub(crate) struct Assess {
    /// The seed of the generated traffic [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Simulated users
    #[arg(long, value_name = "N", default_value_t = DEFAULT_PLAN.users, value_parser = clap::value_parser!(u32).range(10..=10_000))]
    users: u32,
    /// Measured weeks, after four weeks of learning
    #[arg(long, value_name = "N", default_value_t = DEFAULT_PLAN.weeks, value_parser = clap::value_parser!(u32).range(1..=52))]
    weeks: u32,
    /// Attacks for each rule
    #[arg(long, value_name = "N", default_value_t = DEFAULT_PLAN.attacks, value_parser = clap::value_parser!(u32).range(1..=1000))]
    attacks: u32,
    #[command(flatten)]
    thresholds: ThresholdArgs,
}

impl Assess {
    pub(crate) fn run(self, console: &Console) -> Result<()> {
        let Self { seed, users, weeks, attacks, thresholds } = self;
        let seed = match seed {
            Some(seed) => seed,
            None => SEED_MIN + u64::from(getrandom::u32().map_err(std::io::Error::other)?),
        };
        let now_ms = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0);
        let result = assess(Plan { seed, users, weeks, attacks }, thresholds.into(), now_ms)?;
        console.show(&serde_json::to_value(&result)?, &report(&result)?);
        Ok(())
    }
}

/// Formats the detection rate and the false alarm rate on one line.
pub(super) fn summary(result: &Assessment) -> String {
    format!(
        "{:.1} % of generated attacks found, {:.2} false alarms per 100 users and week",
        result.recall.value * 100.0,
        result.false_alarm_rate.value
    )
}

fn report(result: &Assessment) -> Result<String, std::fmt::Error> {
    let Plan { seed, users, weeks, .. } = result.plan;
    let mut text = String::new();
    writeln!(
        text,
        "All traffic in this assessment is generated from a model. Your cluster's results will differ."
    )?;
    writeln!(text, "Coffer {}, {}, seed {seed}", result.version, log_time_text(result.time_ms))?;
    writeln!(
        text,
        "{users} users, {weeks} weeks, {} normal events; intervals are 95 %\n",
        result.normal_events
    )?;
    let (found, time, files) = ("found (interval)", "median time", "median files");
    writeln!(text, "{:<19} attacks  on time  late  missed  {found:<26} {time}  {files}", "rule")?;
    for rule in &result.rules {
        let ScenarioResult { name, incidents, found, late, missed, .. } = rule;
        let time =
            rule.median_detection_seconds.map_or_else(|| "-".to_owned(), |it| format!("{it} s"));
        let files = rule.median_files_affected.map_or_else(|| "-".to_owned(), |it| it.to_string());
        let recall = percent(rule.recall);
        writeln!(
            text,
            "{name:<19} {incidents:>7}  {found:>7}  {late:>4}  {missed:>6}  {recall:<26} {time:>11}  {files:>12}"
        )?;
    }
    let incidents: u32 = result.rules.iter().map(|rule| rule.incidents).sum();
    writeln!(
        text,
        "\nFound: {} of {incidents} attacks above the thresholds",
        percent(result.recall)
    )?;
    writeln!(text, "\nAttacks below the thresholds:")?;
    for ScenarioResult { rule, name, incidents, missed, .. } in &result.below_thresholds {
        writeln!(
            text,
            "  {:>4} of {incidents} found  {name} ({})",
            incidents - missed,
            rule.name()
        )?;
    }
    let (Estimate { value, low, high }, total) =
        (result.false_alarm_rate, result.false_alarms.values().sum::<u32>());
    writeln!(
        text,
        "\nFalse alarms: {value:.2} ({low:.2} to {high:.2}) per 100 users and week; {total} in total"
    )?;
    for (cause, count) in &result.false_alarms {
        writeln!(text, "  {count:>4}  {cause}")?;
    }
    write!(
        text,
        "The four weeks of learning before had {}. Each scheduled job was marked as expected after its first.",
        result.learning_false_alarms
    )?;
    Ok(text)
}

fn percent(Estimate { value, low, high }: Estimate) -> String {
    format!("{:.1} % ({:.1} to {:.1})", value * 100.0, low * 100.0, high * 100.0)
}
