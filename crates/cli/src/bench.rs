//! `coffer bench`: benchmarks a temporary cluster and compares the results with the machine's hardware limits.
//!
//! Every measurement, including the limits, is repeated on a fresh multi-process cluster and reported as median,
//! minimum and maximum. Machines are noisy, so only figures from the same run are comparable.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use coffer_client::{AccountOptions, Authority, ChunkRoute, Endpoint, Engine, Session, StateDir};
use coffer_model::name::{RemotePath, UserName};
use serde_json::json;

use crate::provision::bootstrap::authority_file;
use crate::server::dev::TempCluster;
use crate::ui::{output, sizes};
use ceilings::Ceilings;
use cpu::Processes;
use failover::FailoverArgs;
use groups::GroupsArgs;
use history::HistoryArgs;
use listing::ListingArgs;
use many::ManyArgs;
use repair::RepairArgs;
use sharing::SharingArgs;
use signing::SigningArgs;
use table::Table;
use workloads::Workloads;

mod backup;
mod ceilings;
mod cpu;
mod failover;
mod groups;
mod history;
mod listing;
mod many;
mod noise;
mod processes;
mod repair;
mod sharing;
mod signing;
mod table;
mod workloads;

const MIB: usize = 1 << 20;
/// Size of a small file: the largest that is stored inline, without a chunk.
const SMALL_BYTES: usize = 4096;

/// What is measured, if not throughput and latencies.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BenchCommand {
    /// Measure paginated listing of a large directory under concurrent changes
    Listing(ListingArgs),
    /// Measure throughput, memory, disk use and recovery with many small files
    Many(ManyArgs),
    /// Measure listing after many atomic saves, and restoring a large directory
    History(HistoryArgs),
    /// Measure sharing a large directory and revoking access
    Sharing(SharingArgs),
    /// Measure read latency in a group after many membership changes
    Groups(GroupsArgs),
    /// Measure client stalls when the metadata leader is killed or restarted
    Failover(FailoverArgs),
    /// Measure repair throughput and client latency after losing a storage node
    Repair(RepairArgs),
    /// Measure the CPU time that signed answers and cross-checks add
    Signing(SigningArgs),
    /// Measure the CPU time, memory and disk space of backups
    Backup(backup::BackupArgs),
}

/// `coffer bench`
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    what: Option<BenchCommand>,
    /// Where to create the temporary cluster [default: the system's temporary directory]
    #[arg(long, global = true)]
    dir: Option<PathBuf>,
    /// The number of runs, each on a new cluster
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// The size of the large file, in MiB or with a unit such as 2G
    #[arg(long, default_value_t = 1024, value_parser = |text: &str| sizes::mebibytes_in(text, 16..=1_048_576))]
    large_mib: u32,
    /// The number of small-file operations at concurrency 64; a quarter run at 16 and a twentieth at 1
    #[arg(long, default_value_t = 4000, value_parser = clap::value_parser!(u32).range(64..=1_000_000))]
    operations: u32,
    /// The number of files (1 to 64 KiB each) in the directory tree
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    tree_files: u32,
    /// Run only workloads with this name prefix, such as `put_large`; can be repeated
    #[arg(long, value_name = "WORK")]
    only: Vec<String>,
    /// Also write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Compare two result files written by `--out`, without running a benchmark
    #[arg(long, num_args = 2, value_names = ["BEFORE", "AFTER"])]
    compare: Option<Vec<PathBuf>>,
}

pub(crate) async fn run(args: BenchArgs, route: ChunkRoute, as_json: bool) -> Result<()> {
    if let Some([before, after]) = args.compare.as_deref() {
        let read = |file: &PathBuf| {
            let text = std::fs::read_to_string(file);
            text.map_err(anyhow::Error::from)
                .and_then(|text| table::read(&text))
                .with_context(|| format!("cannot read {}", file.display()))
        };
        output::line(&table::compare(&read(before)?, &read(after)?));
        return Ok(());
    }
    let mut folder = tempfile::Builder::new();
    let folder = folder.prefix("coffer-bench");
    let folder = match &args.dir {
        Some(dir) => folder.tempdir_in(dir),
        None => folder.tempdir(),
    }
    .context("cannot create the benchmark directory")?;
    if let Some(command) = args.what {
        let mut cluster = start(&folder.path().join("cluster")).await?;
        let report = measure_one(command, folder.path(), &mut cluster).await;
        cluster.stop().await;
        let (value, text) = report?;
        if as_json {
            output::json(&value);
        } else {
            output::line(&text);
        }
        return Ok(());
    }
    let (table, ceilings) = measure(&args, route, folder.path()).await?;
    let rows = table.written();
    let results = json!({ "runs": args.runs, "ceilings": ceilings.json(), "results": rows });
    if let Some(file) = &args.out {
        std::fs::write(file, format!("{results:#}\n"))
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    if as_json {
        output::json(&results);
    } else {
        output::line(&format!(
            "\n{}\n\n{}\n\n{}",
            ceilings.text(),
            table::text(&rows),
            table::text_of_roles(&rows)
        ));
    }
    Ok(())
}

/// Runs one benchmark subcommand and returns its result as JSON and as text.
async fn measure_one(
    command: BenchCommand,
    folder: &Path,
    cluster: &mut TempCluster,
) -> Result<(serde_json::Value, String)> {
    Ok(match command {
        BenchCommand::Listing(args) => {
            let measured = listing::measure(args, folder, cluster).await?;
            (measured.json(), measured.text())
        }
        BenchCommand::Many(args) => {
            let measured = many::measure(args, folder, cluster).await?;
            (measured.json(), measured.text())
        }
        BenchCommand::History(args) => {
            let measured = history::measure(args, folder, cluster).await?;
            (measured.json(), measured.text())
        }
        BenchCommand::Sharing(args) => {
            let measured = sharing::measure(args, folder, cluster).await?;
            (measured.json(), measured.text())
        }
        BenchCommand::Groups(args) => {
            let measured = groups::measure(args, folder, cluster).await?;
            (measured.json(), measured.text())
        }
        BenchCommand::Failover(args) => {
            let measured = failover::measure(args, folder, cluster).await?;
            (measured.json(), measured.text())
        }
        BenchCommand::Repair(args) => {
            let measured = repair::measure(args, folder, cluster).await?;
            (measured.json(), measured.text())
        }
        BenchCommand::Backup(args) => {
            let measured = backup::measure(args, folder, cluster).await?;
            (measured.json(), measured.text())
        }
        BenchCommand::Signing(args) => {
            let measured = signing::measure(args, folder, cluster).await?;
            (measured.json(), measured.text())
        }
    })
}

async fn start(dir: &Path) -> Result<TempCluster> {
    output::remark("starting a cluster: 3 metadata members, 3 storage nodes, 1 gateway");
    TempCluster::start(dir).await
}

async fn measure(args: &BenchArgs, route: ChunkRoute, folder: &Path) -> Result<(Table, Ceilings)> {
    let pattern = noise::pattern()?;
    let (mut table, mut ceilings) = (Table::default(), Ceilings::default());
    for run in 1..=args.runs {
        output::remark(&format!("run {run} of {}: measuring hardware limits", args.runs));
        ceilings.add(ceilings::measure(folder).await?);
        let run_dir = folder.join(format!("run-{run}"));
        let cluster_dir = run_dir.join("cluster");
        let cluster = start(&cluster_dir).await?;
        let done = measure_on(args, route, &run_dir, &cluster, &pattern, &mut table).await;
        cluster.stop().await;
        done?;
        // Keep the local trees until the end: some file systems create files several times more slowly just after a
        // mass deletion.
        std::fs::remove_dir_all(&cluster_dir)?;
    }
    table.set_ceilings(|work| ceilings.of(work));
    Ok((table, ceilings))
}

async fn measure_on(
    args: &BenchArgs,
    route: ChunkRoute,
    folder: &Path,
    cluster: &TempCluster,
    pattern: &Arc<[u8]>,
    table: &mut Table,
) -> Result<()> {
    let mut user = User::register(folder, cluster).await?;
    user.by = ChunkRoute::Gateway;
    let gateway_session = user.log_in("by-gateway").await?;
    user.by = route;
    let session = user.log_in("state").await?;
    let workloads = Workloads {
        args,
        folder,
        user: &user,
        session: session.clone(),
        by_gateway: gateway_session.clone(),
        processes: Processes::of(cluster),
        pattern,
        table,
    };
    workloads.all().await?;
    gateway_session.close().await?;
    session.close().await?;
    Ok(())
}

struct User {
    folder: PathBuf,
    endpoint: Endpoint,
    name: UserName,
    password: String,
    /// Route for file data.
    by: ChunkRoute,
}

impl User {
    /// Registers a user with a random password.
    async fn register(folder: &Path, cluster: &TempCluster) -> Result<Self> {
        let gateway = cluster.spec.gateway().context("the cluster has no gateway")?;
        let endpoint = Endpoint {
            server: gateway.to_string(),
            server_name: None,
            authority: Authority::PemFile(authority_file(&folder.join("cluster"))),
        };
        let mut password = [0; 16];
        getrandom::fill(&mut password)
            .context("cannot get random bytes from the operating system")?;
        let password = hex::encode(password);
        let (folder, route) = (folder.to_owned(), ChunkRoute::Auto);
        let user = Self { folder, endpoint, name: "bench".parse()?, password, by: route };
        let engine = user.engine("registration").await?;
        engine.register(&user.name, &user.password, &AccountOptions::standard()).await?;
        Ok(user)
    }

    async fn engine(&self, client: &str) -> Result<Engine> {
        let state = StateDir::at(self.folder.join(client));
        Ok(Engine::connect_with_route(&self.endpoint, state, self.by, None).await?)
    }

    /// Logs in with a separate state directory named `client`.
    async fn log_in(&self, client: &str) -> Result<Session> {
        let engine = self.engine(client).await?;
        Ok(engine.session(engine.login(&self.name, &self.password).await?)?)
    }
}

fn path(text: &str) -> Result<RemotePath> {
    Ok(text.parse()?)
}
