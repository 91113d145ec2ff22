//! `coffer cluster restore`: rebuilds a cluster on new machines from a backup, the backup key and `secret`.
//!
//! [`prepare`] changes only the cluster directory. [`servers`] waits until that has been copied to the machines, and
//! [`complete`] changes the cluster. Every step is idempotent, so repeating the command resumes it.

mod complete;
mod prepare;
mod servers;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use coffer_client::ClientError;
use coffer_service::config::units;
use serde_json::json;

use crate::command::backup::interruptible;
use crate::command::backup::restore::until;
use crate::context::Console;
use crate::provision::bootstrap::{Role, authority_file};
use crate::provision::machines::restore::{MachinesArgs, NewMachines, Progress, Step, lock};
use crate::ui::args::Global;
use crate::ui::exit::Partial;
use crate::ui::output::{self, log_time_text, shell_word, time_text};

/// `coffer cluster restore`
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// The backup: a directory, or s3://BUCKET/PREFIX
    source: String,
    /// The secret key file from `coffer backup key`
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    #[command(flatten)]
    machines: MachinesArgs,
    /// Restore the state at a time, such as `3h` (ago) or `2026-12-01 14:00` [default: the latest state that the copy
    /// of the chunks has reached]
    #[arg(long, value_name = "TIME", value_parser = until_text)]
    until: Option<String>,
    /// Restore this set, as far as it can be read; `coffer backup verify` lists the sets
    #[arg(long, value_name = "ID")]
    set: Option<u64>,
    /// The directory that contains the administrator key [default: `secret` in --dir]
    #[arg(long = "admin-key", value_name = "DIR", env = "COFFER_ADMIN")]
    admin_key: Option<PathBuf>,
    /// Show what would be restored and lost, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, conflicts_with = "dry_run")]
    yes: bool,
    /// How long to wait for you to start the servers, before exiting with 9
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = wait)]
    wait: Duration,
}

fn until_text(text: &str) -> Result<String, String> {
    until(text).map(|_| text.to_owned())
}

fn wait(text: &str) -> Result<Duration, String> {
    units::duration(text).map_err(|error| error.to_string())
}

impl RestoreArgs {
    pub(crate) async fn run(&self, console: &Console) -> Result<()> {
        interruptible(async |_| self.restore(console).await).await
    }

    fn dir(&self) -> &Path {
        &self.machines.dir
    }

    /// The options that select the state to restore.
    fn selection(&self) -> String {
        let until = shell_word(self.until.as_deref().unwrap_or("chunks"));
        let set = self.set.map(|set| format!(" --set {set}")).unwrap_or_default();
        format!("--until {until}{set}")
    }

    async fn restore(&self, console: &Console) -> Result<()> {
        let dir = self.dir();
        let _lock = lock(dir)?;
        let mut earlier = Progress::load(dir)?;
        if let Some(earlier) = earlier.as_mut().filter(|_| !self.dry_run) {
            earlier.install(dir)?;
        }
        let target = self.machines.target()?;
        let mut progress = match earlier {
            Some(earlier) if self.resumes(&earlier, &target)? => {
                let text = format!("the restore of {}", state_text(&earlier));
                if self.dry_run {
                    let value = json!({ "resumes": true, "step": earlier.step });
                    console.show(&value, &format!("without --dry-run, this resumes {text}"));
                    return Ok(());
                }
                output::remark(&format!("resuming {text}"));
                earlier
            }
            earlier => {
                target.check_names(dir, earlier.as_ref())?;
                let Some(progress) = self.prepare(console, target).await? else { return Ok(()) };
                progress
            }
        };
        // The environment may still name the old cluster's gateways.
        let global = Global {
            server: Some(progress.target.address(progress.target.first(), Role::Gateway)),
            ca: Some(authority_file(dir)),
            server_name: None,
            ..console.global.clone()
        };
        let operator = self.wait_for_servers(&global, &progress).await?;
        let lost_chunks = self.complete(operator, &mut progress).await?;
        self.report(console, &progress, lost_chunks)
    }

    /// Whether the arguments continue an earlier restore. Otherwise they start another.
    fn resumes(&self, earlier: &Progress, target: &NewMachines) -> Result<bool> {
        if earlier.target.machines != target.machines {
            return Ok(false);
        }
        let is_same_state = earlier.selection == self.selection() && earlier.target == *target;
        if earlier.step < Step::Signed {
            return Ok(is_same_state && earlier.source == self.source);
        }
        // The backup may have moved: from here on, it supplies only chunks, which the restored state names by hash.
        if is_same_state {
            return Ok(true);
        }
        let what = format!(
            "the restore of {} to these machines is already signed. Repeat it with its original options ({}), or use \
             new machine names to restore another state",
            state_text(earlier),
            earlier.selection
        );
        Err(ClientError::Invalid { what }.into())
    }

    fn report(&self, console: &Console, progress: &Progress, lost_chunks: u64) -> Result<()> {
        let (recovery, gateways) = (progress.recovery(), progress.target.gateways());
        let value = json!({
            "cluster": progress.state.cluster,
            "revision": recovery.common,
            "time_ms": recovery.time_ms(),
            "retention_ms": progress.state.retention_ms,
            "plan": progress.state.plan,
            "gateways": gateways,
            "lost_chunks": lost_chunks,
        });
        let dir = shell_word(&self.dir().to_string_lossy());
        let text = format!(
            "restored {}. Users must log in again, with:\n  \
             export COFFER_SERVER={} COFFER_CA={dir}/ca.pem\n\n\
             Next:\n  \
             1. Repeat the revocations, suspensions, password changes and quotas that the restore has undone.\n  \
             2. Once no data is missed, resume purging. The retention period was {}:\n     \
             coffer cluster set retention DURATION --dir {dir}\n  \
             3. Restart the backup, on the machine of a metadata member:\n     \
             coffer backup DEST --to KEY --chunks --follow --config metadata/config.toml\n  \
             4. Delete the local copies of the machines' directories, and back up {dir}.",
            state_text(progress),
            gateways.join(","),
            time_text(progress.state.retention_ms),
        );
        console.show(&value, &text);
        if lost_chunks > 0 {
            output::remark(&format!(
                "{lost_chunks} chunks are neither in the backup nor on a node; `coffer check` lists the damaged files"
            ));
            return Err(Partial.into());
        }
        Ok(())
    }
}

fn state_text(progress: &Progress) -> String {
    let recovery = progress.recovery();
    format!("revision {} of {}", recovery.common, log_time_text(recovery.time_ms()))
}
