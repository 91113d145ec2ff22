//! Benchmark results: aggregation, text tables, JSON and comparison.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CpuUnit {
    SecondsPerGib,
    MillisecondsPerOperation,
}

impl CpuUnit {
    const fn text(self) -> &'static str {
        match self {
            Self::SecondsPerGib => "s/GiB",
            Self::MillisecondsPerOperation => "ms/op",
        }
    }
}

/// One workload's measurements across all runs.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) work: &'static str,
    unit: &'static str,
    cpu_unit: CpuUnit,
    /// One rate per run.
    pub(super) rates: Vec<f64>,
    /// The latency of every operation, in milliseconds.
    pub(super) latencies: Vec<f64>,
    /// CPU time by role, one entry per run.
    cpu: Vec<BTreeMap<&'static str, f64>>,
    /// The hardware limit for this workload and a description of its bottleneck.
    ceiling: Option<(f64, String)>,
}

/// The nearest-rank quantile; `share` is between 0 and 1.
pub(super) fn quantile(values: &[f64], share: f64) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let index = ((sorted.len().saturating_sub(1)) as f64 * share).round() as usize;
    sorted.get(index).copied()
}

pub(super) fn median(values: &[f64]) -> Option<f64> {
    quantile(values, 0.5)
}

/// The serialised summary of a `Row`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) work: String,
    pub(super) rate: f64,
    pub(super) rate_unit: String,
    rate_lowest: f64,
    rate_highest: f64,
    runs: usize,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cpu_s_per_gib: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cpu_ms_per_op: Option<f64>,
    #[serde(default)]
    cpu_by_role: BTreeMap<String, f64>,
    #[serde(default)]
    pub(super) p50_ms: Option<f64>,
    #[serde(default)]
    p90_ms: Option<f64>,
    #[serde(default)]
    pub(super) p99_ms: Option<f64>,
    #[serde(default)]
    p999_ms: Option<f64>,
    #[serde(default)]
    ceiling: Option<f64>,
    #[serde(default)]
    ceiling_of: Option<String>,
}

impl Summary {
    fn cpu(&self) -> Option<(f64, CpuUnit)> {
        let per_gib = self.cpu_s_per_gib.map(|cpu| (cpu, CpuUnit::SecondsPerGib));
        per_gib.or(self.cpu_ms_per_op.map(|cpu| (cpu, CpuUnit::MillisecondsPerOperation)))
    }
}

impl Row {
    fn written(&self) -> Option<Summary> {
        let totals: Vec<f64> = self.cpu.iter().map(|roles| roles.values().sum()).collect();
        let cpu = |unit| median(&totals).filter(|_| self.cpu_unit == unit);
        let roles = self.cpu.iter().flat_map(BTreeMap::keys);
        let cpu_by_role = roles
            .map(|role| {
                let of_role: Vec<f64> =
                    self.cpu.iter().filter_map(|roles| roles.get(role)).copied().collect();
                ((*role).to_owned(), median(&of_role).unwrap_or_default())
            })
            .collect();
        Some(Summary {
            work: self.work.to_owned(),
            rate: median(&self.rates)?,
            rate_unit: self.unit.to_owned(),
            rate_lowest: quantile(&self.rates, 0.0)?,
            rate_highest: quantile(&self.rates, 1.0)?,
            runs: self.rates.len(),
            cpu_s_per_gib: cpu(CpuUnit::SecondsPerGib),
            cpu_ms_per_op: cpu(CpuUnit::MillisecondsPerOperation),
            cpu_by_role,
            p50_ms: median(&self.latencies),
            p90_ms: quantile(&self.latencies, 0.9),
            p99_ms: quantile(&self.latencies, 0.99),
            p999_ms: quantile(&self.latencies, 0.999),
            ceiling: self.ceiling.as_ref().map(|(rate, _)| *rate),
            ceiling_of: self.ceiling.as_ref().map(|(_, what)| what.clone()),
        })
    }

    pub(super) fn add(&mut self, rate: f64, cpu: BTreeMap<&'static str, f64>) {
        self.rates.push(rate);
        self.cpu.push(cpu);
    }
}

/// Rows in the order in which they were first measured.
#[derive(Debug, Default)]
pub(super) struct Table(Vec<Row>);

impl Table {
    pub(super) fn row(
        &mut self,
        work: &'static str,
        unit: &'static str,
        cpu_unit: CpuUnit,
    ) -> &mut Row {
        let index = self.0.iter().position(|row| row.work == work).unwrap_or_else(|| {
            self.0.push(Row {
                work,
                unit,
                cpu_unit,
                rates: Vec::new(),
                latencies: Vec::new(),
                cpu: Vec::new(),
                ceiling: None,
            });
            self.0.len() - 1
        });
        &mut self.0[index]
    }

    pub(super) fn set_ceilings(&mut self, ceiling: impl Fn(&str) -> Option<(f64, String)>) {
        for row in &mut self.0 {
            row.ceiling = ceiling(row.work);
        }
    }

    pub(super) fn written(&self) -> Vec<Summary> {
        self.0.iter().filter_map(Row::written).collect()
    }
}

fn number(value: Option<f64>) -> String {
    match value {
        None => String::new(),
        Some(value) if value.abs() < 10.0 => format!("{value:.2}"),
        Some(value) if value.abs() < 1000.0 => format!("{value:.1}"),
        Some(value) => format!("{value:.0}"),
    }
}

pub(super) fn text(rows: &[Summary]) -> String {
    let mut text = format!(
        "{:<18} {:>9} {:>9} {:>9} {:<9} {:>8} {:>8} {:>8} {:>8}  {:>13}  ceiling of this run",
        "work",
        "median",
        "lowest",
        "highest",
        "",
        "p50 ms",
        "p90 ms",
        "p99 ms",
        "p99.9 ms",
        "CPU, all"
    );
    for row in rows {
        let cpu = row
            .cpu()
            .map_or(String::new(), |(cpu, unit)| format!("{} {}", number(Some(cpu)), unit.text()));
        let ceiling = match (&row.ceiling, &row.ceiling_of) {
            (Some(ceiling), Some(what)) => format!("{} ({what})", number(Some(*ceiling))),
            _ => String::new(),
        };
        text += &format!(
            "\n{:<18} {:>9} {:>9} {:>9} {:<9} {:>8} {:>8} {:>8} {:>8}  {cpu:>13}  {ceiling}",
            row.work,
            number(Some(row.rate)),
            number(Some(row.rate_lowest)),
            number(Some(row.rate_highest)),
            row.rate_unit,
            number(row.p50_ms),
            number(row.p90_ms),
            number(row.p99_ms),
            number(row.p999_ms),
        );
    }
    text
}

/// Formats each workload's CPU time by role.
pub(super) fn text_of_roles(rows: &[Summary]) -> String {
    let mut text = String::from("CPU by role:");
    for row in rows.iter().filter(|row| !row.cpu_by_role.is_empty()) {
        let unit = row.cpu().map_or("", |(_, unit)| unit.text());
        let of_role = |(role, cpu): (&String, &f64)| format!("{role} {}", number(Some(*cpu)));
        let roles: Vec<String> = row.cpu_by_role.iter().map(of_role).collect();
        text += &format!("\n{:<18} {unit}: {}", row.work, roles.join(", "));
    }
    text
}

/// Parses a result file written by `--out`.
pub(super) fn read(text: &str) -> Result<Vec<Summary>> {
    #[derive(Deserialize)]
    struct File {
        results: Vec<Summary>,
    }
    let file: File = serde_json::from_str(text).context("not a `coffer bench` result file")?;
    Ok(file.results)
}

/// Formats the differences between two sets of results.
pub(super) fn compare(before: &[Summary], after: &[Summary]) -> String {
    let change = |before: Option<f64>, after: Option<f64>| match (before, after) {
        (Some(before), Some(after)) if before > 0.0 => {
            format!("{:+.0} %", (after / before - 1.0) * 100.0)
        }
        _ => String::new(),
    };
    let mut text = format!(
        "{:<18} {:>9} {:>9} {:>7}  {:>9} {:>9} {:>7}  {:>9} {:>9} {:>7}",
        "work", "rate", "then", "", "CPU", "then", "", "p50 ms", "then", ""
    );
    for old in before {
        let Some(new) = after.iter().find(|new| new.work == old.work) else {
            text += &format!("\n{:<18} is only in the first file", old.work);
            continue;
        };
        let cpu = |row: &Summary| row.cpu().map(|(cpu, _)| cpu);
        text += &format!(
            "\n{:<18} {:>9} {:>9} {:>7}  {:>9} {:>9} {:>7}  {:>9} {:>9} {:>7}",
            old.work,
            number(Some(old.rate)),
            number(Some(new.rate)),
            change(Some(old.rate), Some(new.rate)),
            number(cpu(old)),
            number(cpu(new)),
            change(cpu(old), cpu(new)),
            number(old.p50_ms),
            number(new.p50_ms),
            change(old.p50_ms, new.p50_ms),
        );
    }
    for new in after.iter().filter(|new| before.iter().all(|old| old.work != new.work)) {
        text += &format!("\n{:<18} is only in the second file", new.work);
    }
    text
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn quantiles_do_not_interpolate() {
        assert_eq!(quantile(&[], 0.5), None);
        assert_eq!(quantile(&[3.0, 1.0, 2.0], 0.5), Some(2.0));
        let values: Vec<f64> = (1..=100).map(f64::from).collect();
        assert_eq!(quantile(&values, 0.0), Some(1.0));
        assert_eq!(quantile(&values, 0.99), Some(99.0));
        assert_eq!(quantile(&values, 1.0), Some(100.0));
    }

    fn table(rate: f64, cpu: f64) -> Vec<Summary> {
        let mut table = Table::default();
        let row = table.row("put_large", "MiB/s", CpuUnit::SecondsPerGib);
        for run in [rate - 1.0, rate, rate + 2.0] {
            row.add(run, BTreeMap::from([("client", cpu), ("storage", 2.0 * cpu)]));
        }
        table.row("stat", "ops/s", CpuUnit::MillisecondsPerOperation).add(5.0, BTreeMap::new());
        table.set_ceilings(|work| (work == "put_large").then(|| (300.0, "disk".to_owned())));
        table.written()
    }

    #[test]
    fn results_use_medians_and_round_trip() {
        let rows = table(100.0, 4.0);
        assert_eq!(rows[0].rate, 100.0);
        assert_eq!((rows[0].rate_lowest, rows[0].rate_highest, rows[0].runs), (99.0, 102.0, 3));
        assert_eq!((rows[0].cpu_s_per_gib, rows[0].cpu_ms_per_op), (Some(12.0), None));
        assert_eq!(rows[0].cpu_by_role["storage"], 8.0);
        assert_eq!(rows[0].ceiling, Some(300.0));
        assert_eq!((rows[1].cpu_s_per_gib, rows[1].cpu_ms_per_op), (None, Some(0.0)));
        let json = serde_json::json!({ "runs": 3, "results": rows });
        assert_eq!(read(&json.to_string()).unwrap(), rows);
        assert!(read("{}").is_err());
        assert!(text(&rows).contains("12.0 s/GiB") && text(&rows).contains("300.0 (disk)"));
        assert!(text_of_roles(&rows).contains("client 4.00, storage 8.00"));
    }

    #[test]
    fn two_results_are_compared_row_by_row() {
        let (before, mut after) = (table(100.0, 4.0), table(150.0, 3.0));
        after.pop();
        let text = compare(&before, &after);
        assert!(text.contains("+50 %") && text.contains("-25 %"), "{text}");
        assert!(text.contains("stat               is only in the first"), "{text}");
    }
}
