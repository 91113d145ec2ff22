//! `coffer mount`

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use coffer_client::{ClientError, Session};
use coffer_model::layout::REPLICAS;
use coffer_model::name::RemotePath;
use coffer_mount::{FreeSpace, Mount, MountError, MountOptions};
use coffer_service::process::shutdown::Shutdown;
use jiff::Zoned;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{interval, timeout};

use crate::context::Console;
use crate::context::login::StayLoggedIn;
use crate::ui::exit::Partial;
use crate::ui::moment::{self, At};
use crate::ui::output;
use crate::ui::path::path;
use coffer_health as health;

/// Interval for checking for signs of ransomware and saving verification state.
const CHECK_EVERY: Duration = Duration::from_secs(5);
const FREE_SPACE_EVERY: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
pub(crate) struct MountArgs {
    /// An empty local directory
    dir: PathBuf,
    /// The remote directory; `/` also shows your groups and what is shared with you [default: your home]
    remote: Option<String>,
    #[command(flatten)]
    at: At,
    /// Reject all changes (implied by --at)
    #[arg(long)]
    read_only: bool,
    /// Store closed files in the background. Faster for many small files, but only `sync DIR` guarantees that they
    /// are stored. For trees with one writer
    #[arg(long, conflicts_with_all = ["read_only", "at"])]
    write_back: bool,
    /// Store and show numeric user and group IDs, instead of showing you as the owner of every file
    #[arg(long)]
    owners: bool,
    /// Let other local users access the mount, as far as file modes allow
    #[arg(long)]
    allow_other: bool,
    #[command(flatten)]
    login: StayLoggedIn,
}

impl MountArgs {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let shutdown = Shutdown::new();
        shutdown.listen_for_signals().context("cannot listen for signals")?;
        stop_on_hangup(&shutdown).context("cannot listen for signals")?;
        // Each thread would otherwise pin several huge pages that it barely uses. A failure costs only memory.
        rustix::thread::disable_transparent_huge_pages(true).ok();
        let root = self.remote.as_deref().map(path).transpose()?;
        let serve = async |session: &Session| {
            session.disable_name_recording();
            let root = root.unwrap_or_else(|| RemotePath::of_home(session.name().clone()));
            let value = json!({ "mounted": root.to_string(), "dir": self.dir.to_string_lossy() });
            let text = format!("mounted {root} at {}; press Ctrl-C to unmount", self.dir.display());
            let options = MountOptions {
                root,
                read_only: self.read_only || self.at.is_given(),
                write_back: self.write_back,
                owners: self.owners,
                allow_other: self.allow_other,
                parse_moment: |text| moment::parse(text, &Zoned::now()),
                notify: output::remark,
            };
            // A listing must fail rather than omit what it cannot verify.
            let view = self.at.session(session).await?.strict();
            let mount = Mount::start(view, &self.dir, options).await.map_err(classify_error)?;
            let free_space = mount.free_space();
            update_free_space(session, &free_space).await;
            console.report_status(&value, &text);
            tokio::select! {
                served = mount.serve(shutdown.cancelled()) => served.map_err(classify_error),
                () = watch(session, &free_space) => Ok(()),
            }
        };
        console.in_long_session(&self.login, serve).await
    }
}

/// Requests shutdown on SIGHUP, unless the signal is ignored, as under `nohup`.
fn stop_on_hangup(shutdown: &Shutdown) -> std::io::Result<()> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    // The lowest bit is SIGHUP.
    if ignored.is_none_or(|mask| mask & 1 == 0) {
        let (mut hangup, shutdown) = (signal(SignalKind::hangup())?, shutdown.clone());
        tokio::spawn(async move {
            hangup.recv().await;
            shutdown.request("received SIGHUP");
        });
    }
    Ok(())
}

/// Converts the error to the type that determines the exit code.
fn classify_error(error: MountError) -> anyhow::Error {
    match error {
        MountError::Client(error) => error.into(),
        MountError::MountPoint { dir, why } => ClientError::Local {
            doing: "mount at",
            path: dir,
            why: std::io::Error::other(why).into(),
        }
        .into(),
        MountError::Unstored { .. } => {
            output::remark(&error.to_string());
            Partial.into()
        }
        MountError::Fuse(_) => error.into(),
    }
}

async fn watch(session: &Session, free_space: &FreeSpace) {
    let (mut checks, mut updates) = (interval(CHECK_EVERY), interval(FREE_SPACE_EVERY));
    let mut warned = None;
    loop {
        tokio::select! {
            _ = updates.tick() => update_free_space(session, free_space).await,
            _ = checks.tick() => {
                // Ignore errors: the command saves again on exit and reports a failure then.
                session.save_watermarks().await.ok();
                let warning = session.ransomware_warning().await;
                if let Some(warning) = warning.as_ref().filter(|_| warning != warned) {
                    output::warn_of_ransomware(warning);
                }
                warned = warning;
            }
        }
    }
}

async fn update_free_space(session: &Session, free_space: &FreeSpace) {
    if let Ok(Ok(status)) = timeout(STATUS_TIMEOUT, session.status()).await {
        let (space, nodes) = health::space_of_all(&status);
        free_space.set(space.free_bytes / nodes.clamp(1, REPLICAS.into()) as u64);
    }
}
