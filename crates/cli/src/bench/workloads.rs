//! The default workloads, run in sequence on a fresh cluster.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coffer_client::{GetOptions, NoProgress, PutOptions, PutTreeOptions, Session, SyncOptions};
use coffer_model::name::RemotePath;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::cpu::{self, Processes};
use super::noise::Noise;
use super::table::{CpuUnit, Table};
use super::{BenchArgs, MIB, SMALL_BYTES, User, path};
use crate::ui::output;

/// Numbers of concurrent streams in the large-file workloads.
const STREAMS: [u32; 2] = [4, 16];
/// Entries in the directory that is listed.
const LISTED_ENTRIES: u32 = 10_000;
/// In the mixed workload, one operation in this many is a create; the rest are reads.
const OPS_PER_CREATE: u32 = 4;
/// Minimum and maximum file size in the tree workload.
const TREE_BYTES: (usize, usize) = (1 << 10, 64 << 10);
/// Minimum and maximum file size in the sync workload, which compares only metadata.
const SYNCED_BYTES: (usize, usize) = (1, 256);
const TREE_FILES_PER_DIRECTORY: u32 = 100;

/// One run of the selected workloads.
pub(super) struct Workloads<'a> {
    pub(super) args: &'a BenchArgs,
    pub(super) folder: &'a Path,
    pub(super) user: &'a User,
    pub(super) session: Session,
    /// A session that routes chunks through the gateway.
    pub(super) by_gateway: Session,
    pub(super) processes: Processes,
    pub(super) pattern: &'a Arc<[u8]>,
    pub(super) table: &'a mut Table,
}

/// A workload's name and units.
struct Metric {
    work: &'static str,
    unit: &'static str,
    cpu: CpuUnit,
}

impl Metric {
    const fn bytes(work: &'static str) -> Self {
        Self { work, unit: "MiB/s", cpu: CpuUnit::SecondsPerGib }
    }

    const fn operations(work: &'static str) -> Self {
        Self { work, unit: "ops/s", cpu: CpuUnit::MillisecondsPerOperation }
    }

    const fn files(work: &'static str) -> Self {
        Self { unit: "files/s", ..Self::operations(work) }
    }
}

impl Workloads<'_> {
    pub(super) async fn all(mut self) -> Result<()> {
        self.session.mkdir(&path("/bench/small")?, false).await?;
        if self.wants(&["put_large", "get_large"]) {
            output::remark("  large files");
            self.large().await?;
        }
        if self.wants(&["create_4k", "read_4k", "mixed_4k", "stat", "rename", "delete"]) {
            output::remark("  small files");
            self.small().await?;
        }
        if self.wants(&["ls_10k"]) {
            output::remark("  listing");
            self.listing().await?;
        }
        if self.wants(&["tree"]) {
            output::remark("  a tree");
            self.tree().await?;
        }
        if self.wants(&["sync"]) {
            output::remark("  an unchanged tree");
            self.sync().await?;
        }
        Ok(())
    }

    fn wants(&self, works: &[&str]) -> bool {
        let only = &self.args.only;
        only.is_empty()
            || only
                .iter()
                .any(|only| works.iter().any(|it| it.starts_with(only) || only.starts_with(it)))
    }

    /// Times `work`, whose size is `amount` MiB or operations, and records the result.
    async fn measure(
        &mut self,
        metric: &Metric,
        amount: f64,
        work: impl Future<Output = Result<Vec<f64>>>,
    ) -> Result<()> {
        let (before, started) = (self.processes.seconds()?, Instant::now());
        let latencies = work.await?;
        let elapsed = started.elapsed();
        self.session.save_watermarks().await?;
        let factor = match metric.cpu {
            CpuUnit::SecondsPerGib => 1024.0 / amount,
            CpuUnit::MillisecondsPerOperation => 1000.0 / amount,
        };
        let cpu = cpu::since(&before, &self.processes.seconds()?, factor);
        let row = self.table.row(metric.work, metric.unit, metric.cpu);
        row.add(amount / elapsed.as_secs_f64(), cpu);
        row.latencies.extend(latencies);
        Ok(())
    }

    async fn large(&mut self) -> Result<()> {
        let bytes = usize::try_from(self.args.large_mib)? * MIB;
        let (session, by_gateway) = (self.session.clone(), self.by_gateway.clone());
        self.streams(&session, "put_large", "get_large", 1, bytes).await?;
        self.streams(&by_gateway, "put_large_gateway", "get_large_gateway", 1, bytes).await?;
        // Keep the total size independent of the stream count, so that the disk does not fill up.
        let names = [("put_large_4", "get_large_4"), ("put_large_16", "get_large_16")];
        for (streams, (put, get)) in STREAMS.into_iter().zip(names) {
            let each = bytes / 4 / usize::try_from(streams)?;
            self.streams(&session, put, get, streams, each).await?;
        }
        Ok(())
    }

    /// Uploads `streams` files concurrently, then downloads them.
    async fn streams(
        &mut self,
        client: &Session,
        put: &'static str,
        get: &'static str,
        streams: u32,
        bytes: usize,
    ) -> Result<()> {
        let mib = f64::from(streams) * mebibytes(bytes);
        let file = move |stream: u32| path(&format!("/bench/{put}-{stream}"));
        let (session, pattern) = (client.clone(), Arc::clone(self.pattern));
        let puts = each(streams, streams, move |stream| {
            let session = session.clone();
            let number = u64::from(streams) << 32 | u64::from(stream);
            let source = Box::new(Noise::new(&pattern, number, bytes));
            async move {
                let options = PutOptions::standard();
                session.put(source, Path::new("-"), &file(stream)?, &options, &NoProgress).await?;
                Ok(())
            }
        });
        self.measure(&Metric::bytes(put), mib, puts).await?;
        let session = client.clone();
        let gets = each(streams, streams, move |stream| {
            let session = session.clone();
            async move { read_to_end(&session, &file(stream)?, bytes).await }
        });
        self.measure(&Metric::bytes(get), mib, gets).await
    }

    async fn small(&mut self) -> Result<()> {
        let names = [
            (1, "create_4k_1", "read_4k_1"),
            (16, "create_4k_16", "read_4k_16"),
            (64, "create_4k", "read_4k"),
        ];
        for (concurrency, create, read) in names {
            let count = self.operations(concurrency);
            let session = self.session.clone();
            let creates = each(count, concurrency, move |number| {
                create_small(session.clone(), format!("{concurrency}-{number}"))
            });
            self.measure(&Metric::operations(create), f64::from(count), creates).await?;
            let session = self.session.clone();
            let reads = each(count, concurrency, move |number| {
                read_small(session.clone(), format!("{concurrency}-{number}"))
            });
            self.measure(&Metric::operations(read), f64::from(count), reads).await?;
        }
        let count = self.operations(64);
        let session = self.session.clone();
        let mixed = each(count, 64, move |number| {
            let session = session.clone();
            async move {
                if number.is_multiple_of(OPS_PER_CREATE) {
                    create_small(session, format!("mixed-{number}")).await
                } else {
                    read_small(session, format!("64-{number}")).await
                }
            }
        });
        self.measure(&Metric::operations("mixed_4k"), f64::from(count), mixed).await?;
        self.names().await
    }

    /// Measures stat, rename and delete at concurrency 16.
    async fn names(&mut self) -> Result<()> {
        let count = self.operations(16);
        let session = self.session.clone();
        let stats = each(count, 16, move |number| {
            let session = session.clone();
            async move {
                session.stat(&small_file(&format!("16-{number}"))?).await?;
                Ok(())
            }
        });
        self.measure(&Metric::operations("stat"), f64::from(count), stats).await?;
        let session = self.session.clone();
        let renames = each(count, 16, move |number| {
            let session = session.clone();
            async move {
                let (from, to) = (format!("16-{number}"), format!("renamed-{number}"));
                session.rename(&small_file(&from)?, &small_file(&to)?).await?;
                Ok(())
            }
        });
        self.measure(&Metric::operations("rename"), f64::from(count), renames).await?;
        let session = self.session.clone();
        let deletes = each(count, 16, move |number| {
            let session = session.clone();
            async move {
                session.remove(&small_file(&format!("renamed-{number}"))?, false).await?;
                Ok(())
            }
        });
        self.measure(&Metric::operations("delete"), f64::from(count), deletes).await
    }

    /// Operations per run: fewer at low concurrency.
    fn operations(&self, concurrency: u32) -> u32 {
        match concurrency {
            1 => self.args.operations.div_ceil(20),
            16 => self.args.operations.div_ceil(4),
            _ => self.args.operations,
        }
    }

    async fn listing(&mut self) -> Result<()> {
        let directory = path("/bench/listed")?;
        self.session.mkdir(&directory, false).await?;
        let session = self.session.clone();
        each(LISTED_ENTRIES, 256, move |number| {
            let session = session.clone();
            async move {
                let file = path(&format!("/bench/listed/{number}"))?;
                session.put_bytes(b"x", &file, &PutOptions::standard()).await?;
                Ok(())
            }
        })
        .await?;
        // Use a new session, so that the cache is cold.
        let session = self.user.log_in("lister").await?;
        for work in ["ls_10k_cold", "ls_10k_warm"] {
            let list = async {
                let started = Instant::now();
                let entries = session.list(&directory, false).await?;
                ensure!(
                    entries.len() == LISTED_ENTRIES as usize,
                    "unexpected entry count {}",
                    entries.len()
                );
                Ok(vec![milliseconds(started.elapsed())])
            };
            let entries = Metric { unit: "names/s", ..Metric::operations(work) };
            self.measure(&entries, f64::from(LISTED_ENTRIES), list).await?;
        }
        session.close().await?;
        Ok(())
    }

    async fn tree(&mut self) -> Result<()> {
        let (local, downloaded) = (self.folder.join("tree"), self.folder.join("back"));
        let count = self.args.tree_files;
        create_tree(&local, count, TREE_BYTES, self.pattern)?;
        let remote = path("/bench/tree")?;
        let session = self.session.clone();
        let put = async {
            let options = PutTreeOptions::standard();
            let report = session.put_tree(&local, &remote, &options, Arc::new(NoProgress)).await?;
            ensure!(report.failed == 0, "{} files failed", report.failed);
            Ok(Vec::new())
        };
        self.measure(&Metric::files("tree_put"), f64::from(count), put).await?;
        let get = async {
            let options = GetOptions::standard();
            let report =
                session.get_tree(&remote, &downloaded, &options, Arc::new(NoProgress)).await?;
            ensure!(report.failed == 0, "{} files failed", report.failed);
            Ok(Vec::new())
        };
        self.measure(&Metric::files("tree_get"), f64::from(count), get).await
    }

    /// Compares `sync` of an unchanged tree with a walk of the local tree.
    async fn sync(&mut self) -> Result<()> {
        let (local, remote) = (self.folder.join("synced"), path("/bench/synced")?);
        let count = self.args.tree_files;
        create_tree(&local, count, SYNCED_BYTES, self.pattern)?;
        self.session
            .put_tree(&local, &remote, &PutTreeOptions::standard(), Arc::new(NoProgress))
            .await?;
        let walk = async {
            for directory in std::fs::read_dir(&local)? {
                for file in std::fs::read_dir(directory?.path())? {
                    file?.metadata()?;
                }
            }
            Ok(Vec::new())
        };
        self.measure(&Metric::files("sync_local_walk"), f64::from(count), walk).await?;
        // Use a new session, so that the cache is cold, as it is for a CLI command.
        let session = self.user.log_in("sync").await?;
        let sync = async {
            let report = session
                .sync_to_remote(&local, &remote, &SyncOptions::standard(), Arc::new(NoProgress))
                .await?;
            ensure!(
                report.unchanged >= u64::from(count),
                "only {} files are unchanged",
                report.unchanged
            );
            Ok(Vec::new())
        };
        self.measure(&Metric::files("sync_unchanged"), f64::from(count), sync).await?;
        Ok(session.close().await?)
    }
}

fn mebibytes(bytes: usize) -> f64 {
    #[allow(clippy::cast_precision_loss)]
    let mib = bytes as f64 / MIB as f64;
    mib
}

fn milliseconds(elapsed: Duration) -> f64 {
    elapsed.as_secs_f64() * 1000.0
}

/// Runs `operation` `count` times with bounded concurrency, and returns each latency in milliseconds.
pub(super) async fn each<F>(
    count: u32,
    concurrency: u32,
    operation: impl Fn(u32) -> F + Send + Sync + 'static,
) -> Result<Vec<f64>>
where
    F: Future<Output = Result<()>> + Send,
{
    let next = Arc::new(AtomicU32::new(0));
    let latencies = Arc::new(Mutex::new(Vec::new()));
    let operation = Arc::new(operation);
    let mut workers = JoinSet::new();
    for _ in 0..concurrency.min(count) {
        let (next, latencies) = (Arc::clone(&next), Arc::clone(&latencies));
        let operation = Arc::clone(&operation);
        workers.spawn(async move {
            let mut samples = Vec::new();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    break;
                }
                let started = Instant::now();
                operation(number).await?;
                samples.push(milliseconds(started.elapsed()));
            }
            latencies.lock().extend(samples);
            Ok::<_, anyhow::Error>(())
        });
    }
    while let Some(joined) = workers.join_next().await {
        joined.context("a worker task failed")??;
    }
    let latencies = std::mem::take(&mut *latencies.lock());
    Ok(latencies)
}

pub(super) async fn read_to_end(session: &Session, file: &RemotePath, bytes: usize) -> Result<()> {
    let mut reader = session.open(file, None).await?;
    let mut received_bytes = 0;
    while let Some(piece) = reader.next().await? {
        received_bytes += piece.len();
    }
    ensure!(received_bytes == bytes, "downloaded {received_bytes} of {bytes} bytes");
    Ok(())
}

fn small_file(name: &str) -> Result<RemotePath> {
    path(&format!("/bench/small/{name}"))
}

async fn create_small(session: Session, name: String) -> Result<()> {
    let content = vec![7; SMALL_BYTES];
    session.put_bytes(&content, &small_file(&name)?, &PutOptions::standard()).await?;
    Ok(())
}

async fn read_small(session: Session, name: String) -> Result<()> {
    let content = session.read_range(&small_file(&name)?, None, 0, SMALL_BYTES as u64).await?;
    ensure!(content.len() == SMALL_BYTES, "unexpected file size: {} bytes", content.len());
    Ok(())
}

/// Creates a local tree of files with sizes spread evenly over the given range.
fn create_tree(
    root: &Path,
    files: u32,
    (min, max): (usize, usize),
    pattern: &Arc<[u8]>,
) -> Result<()> {
    for number in 0..files {
        let folder = root.join(format!("{:04}", number / TREE_FILES_PER_DIRECTORY));
        if number.is_multiple_of(TREE_FILES_PER_DIRECTORY) {
            std::fs::create_dir_all(&folder)?;
        }
        // A prime multiplier visits every size before repeating one.
        let bytes = min + (usize::try_from(number)? * 7919) % (max - min + 1);
        let mut noise = Noise::new(pattern, u64::from(number), bytes);
        let mut file = std::fs::File::create(folder.join(number.to_string()))?;
        io::copy(&mut noise, &mut file)?;
    }
    Ok(())
}

/// The mean file size of the tree workload, in MiB.
pub(super) fn tree_mib_per_file() -> f64 {
    mebibytes(TREE_BYTES.0 + TREE_BYTES.1) / 2.0
}
