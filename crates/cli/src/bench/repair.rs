//! `coffer bench repair`: kills a storage node and wipes its volume under load. Measures how fast its replacement
//! fetches the data, and the effect on client latency.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coffer_client::{NoProgress, PutOptions, Session};
use coffer_proto::v1::NodeStatus;
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{interval, sleep};

use super::ceilings::{self, Ceilings};
use super::many::set_policy;
use super::noise::{self, Noise};
use super::table::quantile;
use super::{MIB, SMALL_BYTES, User, path};
use crate::server::dev::TempCluster;
use crate::ui::{output, sizes};

/// The node whose volume is wiped.
const WIPED_NODE: &str = "storage-3";
/// Size of each file to repair.
const FILE_MIB: u32 = 64;
/// Duration of the baseline measurement.
const BASELINE: Duration = Duration::from_secs(10);
/// Interval between a client's scheduled operations, regardless of how long they take.
const OPERATION_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(3600);

/// `coffer bench repair`
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct RepairArgs {
    /// The amount of data to repair, in MiB or with a unit such as 2G
    #[arg(long, default_value_t = 2048, value_parser = |text: &str| sizes::mebibytes_in(text, 64..=1_048_576))]
    mib: u32,
    /// The number of concurrent clients; each creates or reads 20 small files per second
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(0..=256))]
    clients: u32,
}

pub(super) struct Measured {
    /// Bytes the new node has fetched.
    bytes: u64,
    /// Time from the first fetched byte to the last.
    took: Duration,
    /// Time from the loss until full redundancy, including the replacement policy's delay.
    until_healthy: Duration,
    ceiling: Option<(f64, String)>,
    before: Vec<f64>,
    during: Vec<f64>,
}

/// Foreground client load and its latencies in milliseconds.
#[derive(Default)]
struct Foreground {
    latencies: Mutex<Vec<f64>>,
    stop: AtomicBool,
    failed: AtomicU64,
}

impl Foreground {
    fn take(&self) -> Vec<f64> {
        std::mem::take(&mut *self.latencies.lock())
    }

    async fn work(&self, session: &Session, client: u32) -> Result<()> {
        let content = vec![7; SMALL_BYTES];
        let mut number = 0u64;
        let mut ticker = interval(OPERATION_INTERVAL);
        while !self.stop.load(Ordering::Relaxed) {
            let file = path(&format!("/bench/small/{client}-{}", number / 2))?;
            // Measure from the scheduled time, to avoid coordinated omission.
            let started = ticker.tick().await;
            let result = if number.is_multiple_of(2) {
                session.put_bytes(&content, &file, &PutOptions::standard()).await.map(drop)
            } else {
                session.read_range(&file, None, 0, SMALL_BYTES as u64).await.map(drop)
            };
            if result.is_err() {
                self.failed.fetch_add(1, Ordering::Relaxed);
            }
            let took = started.elapsed().as_secs_f64() * 1000.0;
            self.latencies.lock().push(took);
            number += 1;
        }
        Ok(())
    }
}

pub(super) async fn measure(
    args: RepairArgs,
    folder: &Path,
    cluster: &mut TempCluster,
) -> Result<Measured> {
    let mut ceilings = Ceilings::default();
    ceilings.add(ceilings::measure(folder).await?);
    let user = User::register(folder, cluster).await?;
    let session = user.log_in("filler").await?;
    session.mkdir(&path("/bench/small")?, false).await?;
    set_policy(folder, cluster).await?;
    fill(&session, args.mib).await?;

    let foreground = Arc::new(Foreground::default());
    let mut clients = Vec::new();
    for client in 0..args.clients {
        let session = user.log_in(&format!("client-{client}")).await?;
        let foreground = Arc::clone(&foreground);
        clients.push(tokio::spawn(async move { foreground.work(&session, client).await }));
    }
    sleep(BASELINE).await;
    let before = foreground.take();

    output::remark(&format!("deleting the volume of {WIPED_NODE}"));
    let lost_at = Instant::now();
    let (bytes, took) = replace(cluster, &session).await?;
    let until_healthy = lost_at.elapsed();
    let during = foreground.take();
    foreground.stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.context("a client task failed")??;
    }
    let failed = foreground.failed.load(Ordering::Relaxed);
    ensure!(failed == 0, "{failed} client operations failed");
    Ok(Measured { bytes, took, until_healthy, ceiling: ceilings.of("repair"), before, during })
}

async fn fill(session: &Session, mib: u32) -> Result<()> {
    output::remark(&format!("storing {mib} MiB"));
    let pattern = noise::pattern()?;
    for number in 0..mib.div_ceil(FILE_MIB) {
        let bytes = usize::try_from(FILE_MIB)? * MIB;
        let source = Box::new(Noise::new(&pattern, u64::from(number), bytes));
        let file = path(&format!("/bench/large-{number}"))?;
        session.put(source, Path::new("-"), &file, &PutOptions::standard(), &NoProgress).await?;
    }
    Ok(())
}

/// Wipes a node's volume and waits until its replacement is fully repaired. Returns the bytes fetched and the time
/// taken.
async fn replace(cluster: &mut TempCluster, session: &Session) -> Result<(u64, Duration)> {
    let id_of = |cluster: &TempCluster| {
        let found = cluster.spec.processes.iter().find(|process| process.name == WIPED_NODE);
        found.map(|process| process.id.clone()).context("the cluster has no third storage node")
    };
    let expected_bytes = node(session, &id_of(cluster)?).await?.map_or(0, |node| node.used_bytes);
    cluster.end(WIPED_NODE, Signal::KILL).await?;
    std::fs::remove_dir_all(crate::provision::bootstrap::data_dir(cluster.dir(), WIPED_NODE))?;
    cluster.restart_server(WIPED_NODE)?;
    let new_id = id_of(cluster)?;
    let started = Instant::now();
    let (mut first, mut reported) = (None, 0);
    loop {
        ensure!(started.elapsed() < REPAIR_TIMEOUT, "repair did not finish within an hour");
        if let Some(node) = node(session, &new_id).await? {
            if node.used_bytes > 0 && first.is_none() {
                first = Some((Instant::now(), node.used_bytes));
            }
            if let Some((since, initial_bytes)) = first
                && node.used_bytes >= expected_bytes
                && node.missing_chunks == 0
            {
                return Ok((node.used_bytes - initial_bytes, since.elapsed()));
            }
            let quarter = node.used_bytes * 4 / expected_bytes.max(1);
            if quarter > reported {
                reported = quarter;
                output::remark(&format!(
                    "{} of {} MiB repaired",
                    node.used_bytes >> 20,
                    expected_bytes >> 20
                ));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn node(session: &Session, id: &str) -> Result<Option<NodeStatus>> {
    let nodes = session.status().await?.nodes;
    Ok(nodes.into_iter().find(|node| node.id == id))
}

impl Measured {
    fn rate(&self) -> f64 {
        #[allow(clippy::cast_precision_loss)]
        let mib = self.bytes as f64 / MIB as f64;
        mib / self.took.as_secs_f64()
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "bytes": self.bytes,
            "rate": self.rate(),
            "rate_unit": "MiB/s",
            "until_green_s": self.until_healthy.as_secs_f64(),
            "ceiling": self.ceiling.as_ref().map(|(rate, _)| rate),
            "ceiling_of": self.ceiling.as_ref().map(|(_, what)| what),
            "before_p50_ms": quantile(&self.before, 0.5),
            "before_p99_ms": quantile(&self.before, 0.99),
            "during_p50_ms": quantile(&self.during, 0.5),
            "during_p99_ms": quantile(&self.during, 0.99),
        })
    }

    pub(super) fn text(&self) -> String {
        let of = |values: &[f64], share| quantile(values, share).unwrap_or_default();
        let ceiling = self.ceiling.as_ref().map_or(String::new(), |(ceiling, what)| {
            format!(", {:.0} % of {ceiling:.0} ({what})", self.rate() / ceiling * 100.0)
        });
        format!(
            "repaired {} MiB at {:.0} MiB/s{ceiling}; healthy {:.1} s after the loss\n\
             client latency: {:.1} ms (p50), {:.1} ms (p99) before; {:.1} ms, {:.1} ms during repair",
            self.bytes >> 20,
            self.rate(),
            self.until_healthy.as_secs_f64(),
            of(&self.before, 0.5),
            of(&self.before, 0.99),
            of(&self.during, 0.5),
            of(&self.during, 0.99),
        )
    }
}
