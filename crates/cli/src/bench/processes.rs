//! What the processes of a cluster take, as the system tells it, and whether they serve.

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

/// How often it is asked whether a process serves.
const ASK_EVERY: Duration = Duration::from_millis(10);
/// How long one answer may take.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);

/// Resident bytes of a process.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(super) struct Resident {
    pub(super) now: u64,
    /// The most so far.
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

/// The peak is counted from now on ("clear_refs" in proc(5)).
pub(super) fn forget_peak(pid: u32) -> Result<()> {
    Ok(std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?)
}

/// What a folder takes on the disk, with everything below it. Files may come and go meanwhile.
pub(super) fn disk_bytes(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    let of = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => disk_bytes(&entry.path()),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    };
    entries.flatten().map(of).sum()
}

/// Calls that the audit logs of a cluster tell of.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Audited {
    pub(super) calls: u64,
    pub(super) denied: u64,
}

impl Audited {
    pub(super) fn text(self) -> String {
        format!("audit logs: {} calls, {} of them denied", self.calls, self.denied)
    }
}

/// Reads the audit logs of all processes that have their folders in `dir`.
pub(super) fn audited(dir: &Path) -> Result<Audited> {
    let mut audited = Audited::default();
    for process in std::fs::read_dir(dir)? {
        let Ok(log) = File::open(process?.path().join("audit.jsonl")) else { continue };
        for line in BufReader::new(log).lines() {
            audited.calls += 1;
            audited.denied += u64::from(line?.contains("\"denied\""));
        }
    }
    Ok(audited)
}

/// Waits until the process whose health is served there wants work.
pub(super) async fn until_ready(health: SocketAddr) -> Result<()> {
    let channel: Channel = Endpoint::from_shared(format!("http://{health}"))?.connect_lazy().into();
    while !matches!(timeout(ASK_TIMEOUT, is_ready(channel.clone())).await, Ok(Ok(true))) {
        sleep(ASK_EVERY).await;
    }
    Ok(())
}
