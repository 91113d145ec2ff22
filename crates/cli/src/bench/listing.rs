//! `coffer bench listing`: paginates a very large directory during concurrent creates and deletes. Every entry that
//! exists throughout must appear exactly once, and no process may hold the whole directory in memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coffer_client::{ClientError, PutOptions, Session};
use coffer_model::name::RemotePath;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::bench::processes::resident;
use crate::bench::{User, path};
use crate::server::dev::TempCluster;
use crate::ui::output;

/// Concurrent creates; the engine batches them into bundles.
const CREATE_CONCURRENCY: u64 = 512;
/// Tasks that create and delete entries during the listing.
const CHURNERS: usize = 4;
/// Attempts at a listing whose snapshot expires.
const ATTEMPTS: u32 = 5;
/// Entries created between progress lines.
const PROGRESS_EVERY: u64 = 100_000;

/// `coffer bench listing`
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ListingArgs {
    /// The number of entries
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    entries: u64,
    /// The number of entries per page
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1000))]
    page: u32,
}

pub(super) struct Measured {
    entries: u64,
    fill: Duration,
    list: Duration,
    pages: u64,
    /// Creates and deletes during the listing.
    changes: u64,
    restarts: u32,
    /// Peak resident bytes: before the listing, and at the end.
    memory: Vec<(String, u64, u64)>,
}

pub(super) async fn measure(
    args: ListingArgs,
    folder: &Path,
    cluster: &TempCluster,
) -> Result<Measured> {
    let user = User::register(folder, cluster).await?;
    let session = user.log_in("filler").await?;
    let directory = path("/bench/many")?;
    session.mkdir(&directory, false).await?;
    output::remark(&format!("creating {} entries", args.entries));
    let started = Instant::now();
    fill(&session, &directory, args.entries).await?;
    let fill = started.elapsed();
    let before = memory(cluster)?;

    output::remark("listing them during concurrent creates and deletes");
    let done = Arc::new(AtomicBool::new(false));
    let churners: Vec<_> = {
        let session = user.log_in("churner").await?;
        (0..CHURNERS)
            .map(|number| tokio::spawn(churn(session.clone(), number, Arc::clone(&done))))
            .collect()
    };
    let lister = user.log_in("lister").await?;
    let started = Instant::now();
    let (mut restarts, mut pages) = (0, Ok(0));
    for attempt in 1..=ATTEMPTS {
        restarts = attempt - 1;
        pages = list(&lister, &directory, args).await;
        if !is_listing_expired(&pages) {
            break;
        }
    }
    let list = started.elapsed();
    done.store(true, Ordering::Relaxed);
    let mut changes = 0;
    for churner in churners {
        changes += churner.await.context("a writer task failed")??;
    }
    let pages = pages?;
    let mut memory_by_name: BTreeMap<String, u64> = before.into_iter().collect();
    let memory = memory(cluster)?
        .into_iter()
        .map(|(name, peak)| {
            let before = memory_by_name.remove(&name).unwrap_or_default();
            (name, before, peak)
        })
        .collect();
    let entries = args.entries;
    Ok(Measured { entries, fill, list, pages, changes, restarts, memory })
}

fn is_listing_expired(pages: &Result<u64>) -> bool {
    let error = pages.as_ref().err().and_then(|error| error.downcast_ref());
    matches!(error, Some(ClientError::ListingExpired))
}

fn name_of(number: u64) -> String {
    format!("entry-{number}")
}

async fn fill(session: &Session, directory: &RemotePath, entries: u64) -> Result<()> {
    let mut writers = JoinSet::new();
    for first in 0..CREATE_CONCURRENCY.min(entries) {
        let (session, directory) = (session.clone(), directory.clone());
        writers.spawn(async move {
            let mut number = first;
            while number < entries {
                let file = path(&format!("{directory}/{}", name_of(number)))?;
                session.put_bytes(b"x", &file, &PutOptions::standard()).await?;
                if number > 0 && number.is_multiple_of(PROGRESS_EVERY) {
                    output::remark(&format!("{number} of {entries}"));
                }
                number += CREATE_CONCURRENCY;
            }
            Ok::<_, anyhow::Error>(())
        });
    }
    while let Some(joined) = writers.join_next().await {
        joined.context("a writer task failed")??;
    }
    Ok(())
}

/// Creates and deletes files until stopped. Returns the number of changes.
async fn churn(session: Session, number: usize, done: Arc<AtomicBool>) -> Result<u64> {
    let mut changes = 0;
    while !done.load(Ordering::Relaxed) {
        let file = path(&format!("/bench/many/passing-{number}-{changes}"))?;
        session.put_bytes(b"x", &file, &PutOptions::standard()).await?;
        session.remove(&file, false).await?;
        changes += 2;
    }
    Ok(changes)
}

/// Lists all pages and returns their number. Fails on a missing or duplicate entry.
async fn list(session: &Session, directory: &RemotePath, args: ListingArgs) -> Result<u64> {
    let mut seen = vec![false; usize::try_from(args.entries)?];
    let (mut pages, mut token) = (0, None::<String>);
    loop {
        let page = session.list_page(directory, false, args.page, token.as_deref()).await?;
        pages += 1;
        for entry in page.items {
            // Skip the churners' entries.
            let Some(number) = entry.name.as_str().strip_prefix("entry-") else { continue };
            let number: usize = number.parse().context("unexpected entry name")?;
            match seen.get_mut(number) {
                Some(seen) if !*seen => *seen = true,
                Some(_) => bail!("{} was listed twice", entry.name.as_str()),
                None => bail!("{} was listed but never created", entry.name.as_str()),
            }
        }
        token = page.next;
        if token.is_none() {
            break;
        }
    }
    let missing = seen.iter().filter(|seen| !**seen).count();
    ensure!(missing == 0, "{missing} of {} entries were not listed", args.entries);
    Ok(pages)
}

/// Peak resident memory of each process; this process is the client.
fn memory(cluster: &TempCluster) -> Result<Vec<(String, u64)>> {
    let client = ("client".to_owned(), std::process::id());
    let all = [client].into_iter().chain(cluster.processes());
    all.map(|(name, pid)| Ok((name, resident(pid)?.peak))).collect()
}

impl Measured {
    pub(super) fn json(&self) -> Value {
        let memory: Vec<_> = self
            .memory
            .iter()
            .map(|(name, before, peak)| {
                json!({ "process": name, "before_listing_bytes": before, "peak_bytes": peak })
            })
            .collect();
        json!({
            "entries": self.entries, "pages": self.pages, "changes_meanwhile": self.changes,
            "begun_anew": self.restarts, "fill_s": self.fill.as_secs_f64(),
            "list_s": self.list.as_secs_f64(), "memory": memory,
        })
    }

    pub(super) fn text(&self) -> String {
        #[allow(clippy::cast_precision_loss)]
        let rate = |time: Duration| self.entries as f64 / time.as_secs_f64();
        let (fill, list) = (self.fill, self.list);
        let mut text = format!(
            "{} entries created in {:.1} s ({:.0}/s), listed in {:.1} s ({:.0}/s) on {} pages, each once",
            self.entries,
            fill.as_secs_f64(),
            rate(fill),
            list.as_secs_f64(),
            rate(list),
            self.pages
        );
        text += &format!(
            "\n{} concurrent changes; listing restarted {} times\n\n{:<14} {:>12} {:>12}  MiB resident",
            self.changes, self.restarts, "peak", "before", "at the end"
        );
        for (name, before, peak) in &self.memory {
            text += &format!("\n{name:<14} {:>12} {:>12}", before >> 20, peak >> 20);
        }
        text
    }
}
