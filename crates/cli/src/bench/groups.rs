//! `coffer bench groups`: how a long membership history affects a member's `coffer cat`.
//!
//! Each `cat` is a separate process, so it benefits only from what earlier ones saved in the state directory.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use coffer_client::{AccountOptions, GroupChange, PutOptions};
use coffer_model::name::UserName;
use serde::Serialize;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use crate::bench::{User, path};
use crate::provision::bootstrap::authority_file;
use crate::server::dev::TempCluster;
use crate::ui::output;

const CONTENT: &[u8] = b"written before the membership changes";
/// Machines per group. An odd number, so that the median is a measured value.
const MACHINES: usize = 5;
const CHANGES_PER_PROGRESS_LINE: u32 = 500;

/// `coffer bench groups`
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct GroupsArgs {
    /// Membership changes; every second one is a removal, which rotates the group key
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    changes: u32,
}

#[derive(Serialize)]
pub(super) struct Measured {
    changes: u32,
    changes_s: f64,
    new_group: Reads,
    old_group: Reads,
}

/// The duration of the first two `cat` processes on a new machine.
#[derive(Serialize)]
struct Reads {
    first_cat_s: f64,
    second_cat_s: f64,
}

pub(super) async fn measure(
    args: GroupsArgs,
    folder: &Path,
    cluster: &TempCluster,
) -> Result<Measured> {
    let user = User::register(folder, cluster).await?;
    let (admin, engine) = (user.log_in("admin").await?, user.engine("members").await?);
    let register = async |name: &str| {
        let name: UserName = name.parse()?;
        engine.register(&name, &user.password, &AccountOptions::standard()).await?;
        anyhow::Ok(name)
    };
    let add = |user| GroupChange::Add { user, is_admin: false };
    // Each group has its own member, so that the long history cannot slow down the baseline.
    let (new, old): (UserName, UserName) = ("new".parse()?, "old".parse()?);
    for group in [&new, &old] {
        admin.create_group(group, None).await?;
        admin.change_group(group, &add(register(&format!("{group}-member")).await?)).await?;
        admin
            .put_bytes(CONTENT, &path(&format!("/{group}/file"))?, &PutOptions::standard())
            .await?;
    }

    let visitor = register("visitor").await?;
    let changes = [add(visitor.clone()), GroupChange::Remove { user: visitor }];
    let started = Instant::now();
    for (done, change) in (0..args.changes).zip(changes.iter().cycle()) {
        if done.is_multiple_of(CHANGES_PER_PROGRESS_LINE) {
            output::remark(&format!(
                "{done} of {} membership changes after {:.1?}",
                args.changes,
                started.elapsed()
            ));
        }
        admin.change_group(&old, change).await?;
    }
    let changes_s = started.elapsed().as_secs_f64();

    // Alternate between the groups, so that background load affects both equally.
    let (mut in_new, mut in_old) = (Vec::new(), Vec::new());
    for _ in 0..MACHINES {
        in_new.push(read_on_new_machine(&user, cluster, &new).await?);
        in_old.push(read_on_new_machine(&user, cluster, &old).await?);
    }
    Ok(Measured {
        changes: args.changes,
        changes_s,
        new_group: Reads::median(&in_new),
        old_group: Reads::median(&in_old),
    })
}

async fn read_on_new_machine(
    user: &User,
    cluster: &TempCluster,
    group: &UserName,
) -> Result<Reads> {
    let runtime = TempDir::new_in("/dev/shm").context("cannot create a session directory")?;
    let run = async |state: &TempDir, args: [&str; 2]| {
        let output = Command::new(std::env::current_exe()?)
            .args(args)
            .env_clear()
            .env("COFFER_SERVER", &user.endpoint.server)
            .env("COFFER_CA", authority_file(cluster.dir()))
            .env("COFFER_PASSWORD", &user.password)
            .env("XDG_RUNTIME_DIR", runtime.path())
            .env("XDG_STATE_HOME", state.path())
            .output()
            .await?;
        ensure!(
            output.status.success(),
            "`coffer {}` failed: {}",
            args.join(" "),
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(output.stdout)
    };
    // The login has its own state directory, so it cannot do any of the first read's work.
    run(&TempDir::new_in(&user.folder)?, ["login", &format!("{group}-member")]).await?;
    let (state, file) = (TempDir::new_in(&user.folder)?, format!("/{group}/file"));
    let cat = async || {
        let started = Instant::now();
        let content = run(&state, ["cat", &file]).await?;
        ensure!(content == CONTENT, "{file} has the wrong content");
        Ok(started.elapsed().as_secs_f64())
    };
    Ok(Reads { first_cat_s: cat().await?, second_cat_s: cat().await? })
}

impl Reads {
    fn median(machines: &[Self]) -> Self {
        let median = |field: fn(&Self) -> f64| {
            let mut seconds: Vec<f64> = machines.iter().map(field).collect();
            seconds.sort_by(f64::total_cmp);
            seconds[seconds.len() / 2]
        };
        Self {
            first_cat_s: median(|it| it.first_cat_s),
            second_cat_s: median(|it| it.second_cat_s),
        }
    }
}

impl Measured {
    pub(super) fn json(&self) -> Value {
        json!(self)
    }

    pub(super) fn text(&self) -> String {
        let row = |name: &str, new: f64, old: f64| {
            let (ratio, new, old) = (old / new, new * 1000.0, old * 1000.0);
            format!("{name}: {old:.1} ms, {ratio:.2} times the {new:.1} ms in a new group")
        };
        format!(
            "{} membership changes took {:.1} s; medians of {MACHINES} new machines:\n{}\n{}",
            self.changes,
            self.changes_s,
            row("first cat", self.new_group.first_cat_s, self.old_group.first_cat_s),
            row("second cat", self.new_group.second_cat_s, self.old_group.second_cat_s),
        )
    }
}
