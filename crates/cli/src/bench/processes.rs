//! Resource usage, audit log totals and readiness of a cluster's processes.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use coffer_service::grpc::channel::Channel;
use coffer_service::process::health::is_ready;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Resident bytes of a process.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(super) struct Resident {
    pub(super) now: u64,
    pub(super) peak: u64,
}

pub(super) fn resident(pid: u32) -> Result<Resident> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status"))
        .with_context(|| format!("process {pid} has exited"))?;
    let bytes = |key: &str| -> Result<u64> {
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix(key))
            .context("missing field in the process status")?;
        Ok(line.trim().trim_end_matches("kB").trim().parse::<u64>()? * 1024)
    };
    Ok(Resident { now: bytes("VmRSS:")?, peak: bytes("VmHWM:")? })
}

/// Resets the peak resident size (`clear_refs` in proc(5)).
pub(super) fn reset_peak(pid: u32) -> Result<()> {
    Ok(std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?)
}

/// Recursive disk usage of a directory. Tolerates concurrent changes.
pub(super) fn disk_bytes(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    let of = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => disk_bytes(&entry.path()),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    };
    entries.flatten().map(of).sum()
}

/// Call counts from a cluster's audit logs.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct AuditTotals {
    pub(super) calls: u64,
    pub(super) denied: u64,
}

impl AuditTotals {
    pub(super) fn text(self) -> String {
        format!("audit logs: {} calls, {} of them denied", self.calls, self.denied)
    }
}

/// Reads the audit log of every process directory in `dir`.
pub(super) fn audited(dir: &Path) -> Result<AuditTotals> {
    let mut audited = AuditTotals::default();
    for process in std::fs::read_dir(dir)? {
        let Ok(log) = File::open(process?.path().join("audit.jsonl")) else { continue };
        for line in BufReader::new(log).lines() {
            audited.calls += 1;
            audited.denied += u64::from(line?.contains("\"denied\""));
        }
    }
    Ok(audited)
}

/// Waits until the health endpoint reports ready.
pub(super) async fn until_ready(health: SocketAddr) -> Result<()> {
    let channel: Channel = Endpoint::from_shared(format!("http://{health}"))?.connect_lazy().into();
    while !matches!(timeout(PROBE_TIMEOUT, is_ready(channel.clone())).await, Ok(Ok(true))) {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
