//! A running `coffer mount`.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Result, bail, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::{Cluster, skip, wait_for};

/// A `coffer mount` process. Dropping it kills the process and detaches the mount.
pub struct Mount {
    pub dir: PathBuf,
    process: Child,
}

impl Mount {
    /// Whether this machine can mount. If not, the check is recorded as skipped.
    pub fn is_possible() -> Result<bool> {
        let dir = tempfile::tempdir()?;
        let succeeds = |command: &mut Command| command.output().is_ok_and(|it| it.status.success());
        // A container may have the device, but not the right to mount.
        let is_possible = File::options().read(true).write(true).open("/dev/fuse").is_ok()
            && succeeds(Command::new("fusermount3").arg("--version"))
            && (!geteuid().is_root()
                || succeeds(
                    Command::new("unshare")
                        .args(["-m", "mount", "-t", "tmpfs", "none"])
                        .arg(dir.path()),
                ));
        if !is_possible {
            skip("mount", "FUSE is unavailable")?;
        }
        Ok(is_possible)
    }

    /// Mounts at a directory of this name in the cluster's work directory.
    pub fn start(cluster: &Cluster, user: &str, name: &str, args: &[&str]) -> Result<Self> {
        Self::start_with(cluster.command(user, &["mount"])?, cluster.work_dir()?.join(name), args)
    }

    /// As [`Self::start`], with a prepared `coffer mount` command.
    pub fn start_with(mut command: Command, dir: PathBuf, args: &[&str]) -> Result<Self> {
        fs::create_dir(&dir).ok();
        command
            .arg(&dir)
            .args(args)
            .stdin(Stdio::null())
            .stderr(File::create(dir.with_extension("log"))?);
        let mut mount = Self { process: command.spawn()?, dir };
        wait_for("the mount", || match mount.process.try_wait()? {
            Some(status) => bail!("`coffer mount` ended with {status}: {}", mount.log()),
            None => Ok(mount.log().contains("mounted /").then_some(())),
        })?;
        ensure!(mount.is_mounted(), "it is not mounted");
        Ok(mount)
    }

    /// Whether anything is mounted at the mount point, even if its process is dead.
    pub fn is_mounted(&self) -> bool {
        let device = |dir: &std::path::Path| fs::metadata(dir).map(|it| it.dev()).ok();
        device(&self.dir) != self.dir.parent().and_then(device)
    }

    /// What the process has printed.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.with_extension("log")).unwrap_or_default()
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.process), signal)?)
    }

    /// Sends a signal and waits for the process to end.
    pub fn end(&mut self, signal: Signal) -> Result<ExitStatus> {
        self.signal(signal)?;
        wait_for("the mount to end", || Ok(self.process.try_wait()?))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
        Command::new("fusermount3").arg("-uzq").arg(&self.dir).status().ok();
    }
}
