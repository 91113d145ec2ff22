//! `coffer bench failover`: repeatedly kills or gracefully restarts the metadata leader under load, and measures the
//! longest client stall.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use coffer_client::{PutOptions, Session};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::bench::processes::until_ready;
use crate::bench::table::quantile;
use crate::bench::{User, path};
use crate::server::dev::TempCluster;
use crate::ui::output;

/// Pause between events, so that each is measured in isolation.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Timeout for a restarted member to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Poll interval while waiting for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a leader election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The content of each file that a client writes.
const CONTENT: [u8; 512] = [7; 512];

/// `coffer bench failover`
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct FailoverArgs {
    /// How many times to kill the leader, and how many times to restart it gracefully
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    times: u32,
    /// The number of concurrent clients, each with its own connection
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256))]
    clients: u32,
}

/// What happens to the leader. The events are tested in this order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Event {
    Killed,
    /// The killed member was started again.
    Rejoined,
    /// The leader was stopped gracefully and restarted immediately.
    Restarted,
}

impl Event {
    const ALL: [Self; 3] = [Self::Killed, Self::Rejoined, Self::Restarted];

    const fn name(self) -> &'static str {
        match self {
            Self::Killed => "leader killed",
            Self::Rejoined => "the killed one came back",
            Self::Restarted => "leader restarted in order",
        }
    }
}

/// An event and the longest client stall that it caused.
struct Sample {
    event: Event,
    stall: Duration,
}

pub(super) struct Measured {
    clients: u32,
    samples: Vec<Sample>,
    /// Successful requests, over all clients.
    done: u64,
    /// Requests that failed after retries.
    failed: u64,
    /// The longest stall in the baseline period, without events.
    baseline: Duration,
}

/// Counters shared by all clients.
#[derive(Default)]
struct Counters {
    /// The longest gap between two responses to one client since the last `take_stall`.
    stall: Duration,
    done: u64,
    failed: u64,
}

#[derive(Default)]
struct LoadStats {
    counters: Mutex<Counters>,
    /// The time of each client's last response.
    last_responses: Mutex<Vec<Instant>>,
    stop: AtomicBool,
}

impl LoadStats {
    fn counters(&self) -> parking_lot::MutexGuard<'_, Counters> {
        self.counters.lock()
    }

    fn last_responses(&self) -> parking_lot::MutexGuard<'_, Vec<Instant>> {
        self.last_responses.lock()
    }

    fn record_response(&self, client: usize) {
        let stall = self.last_responses().get_mut(client).map(|since| {
            let stall = since.elapsed();
            *since = Instant::now();
            stall
        });
        let mut counters = self.counters();
        counters.done += 1;
        counters.stall = counters.stall.max(stall.unwrap_or_default());
    }

    /// Returns and resets the longest stall, including stalls still in progress.
    fn take_stall(&self) -> Duration {
        let ongoing = self.last_responses().iter().map(Instant::elapsed).max().unwrap_or_default();
        std::mem::take(&mut self.counters().stall).max(ongoing)
    }
}

pub(super) async fn measure(
    args: FailoverArgs,
    folder: &Path,
    cluster: &mut TempCluster,
) -> Result<Measured> {
    let user = User::register(folder, cluster).await?;
    let watcher = user.log_in("watcher").await?;
    watcher.mkdir(&path("/bench/failover")?, false).await?;
    let log = Arc::new(LoadStats::default());
    let mut clients = Vec::new();
    for number in 0..args.clients {
        let session = user.log_in(&format!("client-{number}")).await?;
        log.last_responses().push(Instant::now());
        clients.push(tokio::spawn(work(session, number, Arc::clone(&log))));
    }
    sleep(SETTLE_TIME).await;
    log.take_stall();
    sleep(SETTLE_TIME).await;
    let baseline = log.take_stall();
    let mut samples = Vec::new();
    let mut note = |event: Event| {
        let stall = log.take_stall();
        output::remark(&format!("{}: {:.2} s", event.name(), stall.as_secs_f64()));
        samples.push(Sample { event, stall });
    };
    for _ in 0..args.times {
        let leader = leader(&watcher, cluster).await?;
        log.take_stall();
        cluster.end(&leader, Signal::KILL).await?;
        sleep(SETTLE_TIME).await;
        note(Event::Killed);
        start(&leader, cluster).await?;
        sleep(SETTLE_TIME).await;
        note(Event::Rejoined);
    }
    for _ in 0..args.times {
        let leader = leader(&watcher, cluster).await?;
        log.take_stall();
        cluster.end(&leader, Signal::TERM).await?;
        start(&leader, cluster).await?;
        sleep(SETTLE_TIME).await;
        note(Event::Restarted);
    }
    log.stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.context("a client task failed")??;
    }
    let counters = log.counters();
    Ok(Measured {
        clients: args.clients,
        samples,
        done: counters.done,
        failed: counters.failed,
        baseline,
    })
}

/// Alternates writes and reads until stopped.
async fn work(session: Session, number: u32, log: Arc<LoadStats>) -> Result<()> {
    let client_index = usize::try_from(number)?;
    let mut count = 0u64;
    while !log.stop.load(Ordering::Relaxed) {
        let file = path(&format!("/bench/failover/{number}-{}", count / 2))?;
        let result = match count.is_multiple_of(2) {
            true => session.put_bytes(&CONTENT, &file, &PutOptions::standard()).await.map(drop),
            false => session.stat(&file).await.map(drop),
        };
        match result {
            Ok(()) => {
                log.record_response(client_index);
                count += 1;
            }
            Err(error) => {
                output::remark(&format!("client {number}: {error}"));
                log.counters().failed += 1;
            }
        }
    }
    Ok(())
}

async fn leader(session: &Session, cluster: &TempCluster) -> Result<String> {
    let poll = async {
        loop {
            let status = session.status().await;
            let id = status.ok().and_then(|status| {
                status.members.into_iter().find(|member| member.leader).map(|member| member.id)
            });
            let leader_process =
                cluster.spec.processes.iter().find(|it| Some(&it.id) == id.as_ref());
            if let Some(process) = leader_process {
                return process.name.clone();
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(ELECTION_TIMEOUT, poll).await.context("no leader was elected in time")
}

async fn start(name: &str, cluster: &mut TempCluster) -> Result<()> {
    cluster.restart_server(name)?;
    let health = cluster.spec.processes.iter().find(|process| process.name == name);
    let health =
        health.and_then(|process| process.health).context("the server has no health address")?;
    timeout(READY_TIMEOUT, until_ready(health))
        .await
        .context("the server did not become ready in time")?
}

impl Measured {
    fn stalls(&self, event: Event) -> Vec<f64> {
        let matching = self.samples.iter().filter(|samples| samples.event == event);
        matching.map(|samples| samples.stall.as_secs_f64()).collect()
    }

    pub(super) fn json(&self) -> Value {
        let events: Value = Event::ALL
            .into_iter()
            .map(|event| {
                let stalls = self.stalls(event);
                let (median, longest) = (quantile(&stalls, 0.5), quantile(&stalls, 1.0));
                let summary =
                    json!({ "stalls_s": stalls, "median_s": median, "longest_s": longest });
                (event.name().to_owned(), summary)
            })
            .collect();
        json!({
            "clients": self.clients, "events": events, "answered": self.done, "failed": self.failed,
            "quiet_longest_s": self.baseline.as_secs_f64(),
        })
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!(
            "{} clients, {} requests succeeded, {} failed; longest client stall, in seconds\n\
             {:<28} {:>8} {:>8}\n\
             {:<28} {:>8} {:>8.2}",
            self.clients,
            self.done,
            self.failed,
            "",
            "median",
            "longest",
            "baseline",
            "",
            self.baseline.as_secs_f64()
        );
        for event in Event::ALL {
            let stalls = self.stalls(event);
            text += &format!(
                "\n{:<28} {:>8.2} {:>8.2}",
                event.name(),
                quantile(&stalls, 0.5).unwrap_or_default(),
                quantile(&stalls, 1.0).unwrap_or_default()
            );
        }
        text
    }
}
