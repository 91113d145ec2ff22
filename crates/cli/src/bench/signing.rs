//! `coffer bench signing`: the CPU time that signed answers and cross-checks add. Two users of one cluster do the same work in
//! alternating rounds, one with signed answers and one with the unsigned calls of earlier releases. Adjacent rounds share the
//! machine's noise, so their ratio is steadier than either figure.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use coffer_client::{AccountOptions, NoProgress, PutOptions, Session};
use coffer_model::name::UserName;
use serde::Serialize;
use serde_json::{Value, json};

use super::cpu::Processes;
use super::noise::{self, Noise};
use super::table::quantile;
use super::workloads::{each, read_to_end};
use super::{MIB, SMALL_BYTES, User, path};
use crate::server::dev::TempCluster;
use crate::ui::{output, sizes};

/// `coffer bench signing`
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct SigningArgs {
    /// The number of rounds for each user
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// The number of small files per round at concurrency 64; a twentieth are used at 1
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(64..=1_000_000))]
    operations: u32,
    /// The size of each round's large file, in MiB or with a unit such as 2G
    #[arg(long, default_value_t = 128, value_parser = |text: &str| sizes::mebibytes_in(text, 16..=65_536))]
    large_mib: u32,
}

#[derive(Clone, Copy)]
enum Work {
    Create { concurrency: u32 },
    Read { concurrency: u32 },
    Put,
    Get,
}

const WORKS: [(&str, Work); 6] = [
    ("create_4k", Work::Create { concurrency: 64 }),
    ("read_4k", Work::Read { concurrency: 64 }),
    ("create_4k_1", Work::Create { concurrency: 1 }),
    ("read_4k_1", Work::Read { concurrency: 1 }),
    ("put_large", Work::Put),
    ("get_large", Work::Get),
];
/// Reads are cheap, and are repeated so that a round lasts many clock ticks.
const READ_PASSES: u32 = 3;

/// The CPU time of one workload, over all processes.
#[derive(Serialize)]
struct Row {
    work: &'static str,
    unit: &'static str,
    unsigned: f64,
    signed: f64,
    /// The first quartile, median and third quartile of the CPU overhead per round, in per cent.
    added_percent: [f64; 3],
}

pub(super) struct Measured(Vec<Row>);

/// The session and measurements of one of the two users.
struct Side {
    session: Session,
    home: String,
    /// For each workload, the CPU time of each round.
    costs: [Vec<f64>; WORKS.len()],
}

pub(super) async fn measure(
    args: SigningArgs,
    folder: &Path,
    cluster: &TempCluster,
) -> Result<Measured> {
    let user = User::register(folder, cluster).await?;
    let name: UserName = "plain".parse()?;
    let engine = user.engine("unsigned").await?.without_signed_answers();
    engine.register(&name, &user.password, &AccountOptions::standard()).await?;
    let unsigned = engine.session(engine.login(&name, &user.password).await?)?;
    let signed = user.log_in("signed").await?;
    anyhow::ensure!(
        signed.has_signed_answers() && !unsigned.has_signed_answers(),
        "the two users do not differ in whether their answers are signed"
    );
    let side = |session, name| Side { session, home: format!("/{name}"), costs: <_>::default() };
    let mut sides = [side(unsigned, &name), side(signed, &user.name)];
    let (processes, pattern) = (Processes::of(cluster), noise::pattern()?);
    let seconds = || processes.seconds().map(|by_role| by_role.values().sum::<f64>());
    for round in 0..args.rounds {
        output::remark(&format!("round {} of {}", round + 1, args.rounds));
        for side in &sides {
            side.session.mkdir(&path(&format!("{}/{round}", side.home))?, false).await?;
        }
        for (index, (_, work)) in WORKS.into_iter().enumerate() {
            // The order alternates, because the second user inherits background work from the first.
            for turn in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                let (side, before) = (&mut sides[turn], seconds()?);
                let amount = side.run(args, work, round, &pattern).await?;
                side.session.settle().await;
                side.session.cross_check().await?;
                side.session.save_watermarks().await?;
                side.costs[index].push((seconds()? - before) / amount);
            }
        }
    }
    let [unsigned, signed] = sides.map(|side| side.costs);
    let rows = WORKS.into_iter().zip(unsigned.iter().zip(&signed));
    Ok(Measured(rows.map(|(work, (unsigned, signed))| Row::new(work, unsigned, signed)).collect()))
}

impl Side {
    /// Runs one round of a workload and returns its size, in thousands of operations or in GiB.
    async fn run(
        &self,
        args: SigningArgs,
        work: Work,
        round: u32,
        pattern: &Arc<[u8]>,
    ) -> Result<f64> {
        let (session, directory) = (self.session.clone(), format!("{}/{round}", self.home));
        let (large, bytes) =
            (path(&format!("{directory}/large"))?, usize::try_from(args.large_mib)? * MIB);
        let gib = f64::from(args.large_mib) / 1024.0;
        match work {
            Work::Create { concurrency } | Work::Read { concurrency } => {
                let files = if concurrency == 1 { args.operations / 20 } else { args.operations };
                let is_read = matches!(work, Work::Read { .. });
                let count = if is_read { files * READ_PASSES } else { files };
                let operation = move |number| {
                    let file = path(&format!("{directory}/{concurrency}-{}", number % files));
                    let session = session.clone();
                    async move {
                        if is_read {
                            session.read_range(&file?, None, 0, SMALL_BYTES as u64).await?;
                        } else {
                            let (content, options) = ([7; SMALL_BYTES], PutOptions::standard());
                            session.put_bytes(&content, &file?, &options).await?;
                        }
                        Ok(())
                    }
                };
                each(count, concurrency, operation).await?;
                Ok(f64::from(count) / 1000.0)
            }
            Work::Put => {
                let source = Box::new(Noise::new(pattern, u64::from(round), bytes));
                let options = PutOptions::standard();
                session.put(source, Path::new("-"), &large, &options, &NoProgress).await?;
                Ok(gib)
            }
            Work::Get => {
                for _ in 0..READ_PASSES {
                    read_to_end(&session, &large, bytes).await?;
                }
                Ok(gib * f64::from(READ_PASSES))
            }
        }
    }
}

impl Row {
    fn new((work, kind): (&'static str, Work), unsigned: &[f64], signed: &[f64]) -> Self {
        let pairs = unsigned.iter().zip(signed).filter(|(unsigned, _)| **unsigned > 0.0);
        let added: Vec<f64> =
            pairs.map(|(unsigned, signed)| (signed / unsigned - 1.0) * 100.0).collect();
        let at = |values: &[f64], share| quantile(values, share).unwrap_or_default();
        Self {
            work,
            unit: if matches!(kind, Work::Put | Work::Get) { "s/GiB" } else { "ms" },
            unsigned: at(unsigned, 0.5),
            signed: at(signed, 0.5),
            added_percent: [0.25, 0.5, 0.75].map(|share| at(&added, share)),
        }
    }
}

impl Measured {
    pub(super) fn json(&self) -> Value {
        json!({ "results": self.0 })
    }

    pub(super) fn text(&self) -> String {
        let line =
            |Row { work, unit, unsigned, signed, added_percent: [low, median, high] }: &Row| {
                format!(
                    "{work:<12} {unsigned:>8.3} {signed:>8.3} {unit:<6} {median:>+6.1} % ({low:+.1} to {high:+.1})"
                )
            };
        let header = "CPU time     unsigned   signed        added (median, quartiles)".to_owned();
        [header].into_iter().chain(self.0.iter().map(line)).collect::<Vec<_>>().join("\n")
    }
}
