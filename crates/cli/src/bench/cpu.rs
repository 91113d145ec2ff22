//! CPU time of a cluster's processes and of this one, the client.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use rustix::param::clock_ticks_per_second;

use crate::server::dev::TempCluster;

/// The role and PID of each process whose CPU time is measured.
pub(super) struct Processes(Vec<(&'static str, u32)>);

impl Processes {
    pub(super) fn of(cluster: &TempCluster) -> Self {
        let roles = cluster.roles().into_iter().map(|(role, pid)| (role.name(), pid));
        Self(roles.chain([("client", std::process::id())]).collect())
    }

    /// CPU-seconds so far, by role.
    pub(super) fn seconds(&self) -> Result<BTreeMap<&'static str, f64>> {
        let mut by_role = BTreeMap::new();
        for (role, pid) in &self.0 {
            *by_role.entry(*role).or_default() += seconds_of(*pid)?;
        }
        Ok(by_role)
    }
}

/// CPU time used by each role since `before`, multiplied by `factor`.
pub(super) fn since(
    before: &BTreeMap<&'static str, f64>,
    now: &BTreeMap<&'static str, f64>,
    factor: f64,
) -> BTreeMap<&'static str, f64> {
    let used = |(role, now): (&&'static str, &f64)| {
        (*role, (now - before.get(role).copied().unwrap_or_default()) * factor)
    };
    now.iter().map(used).collect()
}

fn seconds_of(pid: u32) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("process {pid} has exited"))?;
    // The second field is the command name in parentheses, and may contain any character.
    let fields = text.rsplit(')').next().unwrap_or_default();
    let times: Vec<u64> =
        fields.split_whitespace().skip(11).take(2).filter_map(|it| it.parse().ok()).collect();
    ensure!(times.len() == 2, "cannot parse /proc/{pid}/stat");
    #[allow(clippy::cast_precision_loss)]
    let seconds = times.iter().sum::<u64>() as f64 / clock_ticks_per_second() as f64;
    Ok(seconds)
}
