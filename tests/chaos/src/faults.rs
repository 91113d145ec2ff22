//! Fault injection for real processes: clock skew, a full, slow or failing disk, and network partitions.
//!
//! `faults.c` is preloaded and intercepts C library calls. A [`FaultControl`] switches faults on and off at run time.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

const SOURCE: &str = include_str!("faults.c");
/// Size of the control file.
const CONTROL_FILE_BYTES: u64 = 32;

/// Environment variables for a process.
pub type Settings = Vec<(String, String)>;

/// The compiled fault injection library and its control file.
pub struct Machine {
    dir: TempDir,
}

impl Machine {
    /// Compiles `faults.c`. A C compiler is available, because Rust links with it.
    pub fn new() -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("coffer-faults").tempdir()?;
        let source = dir.path().join("faults.c");
        fs::write(&source, SOURCE)?;
        let output = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-o"])
            .args([&dir.path().join("faults.so"), &source])
            .arg("-ldl")
            .output()
            .context("cannot run the C compiler `cc`")?;
        if !output.status.success() {
            bail!("faults.c does not compile: {}", String::from_utf8_lossy(&output.stderr));
        }
        let machine = Self { dir };
        FaultControl::make(&machine.control_file())?;
        Ok(machine)
    }

    fn preload(&self) -> (String, String) {
        let library = self.dir.path().join("faults.so");
        ("LD_PRELOAD".to_owned(), library.display().to_string())
    }

    /// The path of the control file; see [`FaultControl`].
    pub fn control_file(&self) -> PathBuf {
        self.dir.path().join("switch")
    }

    /// Environment for servers that each have a control file in their own directory.
    pub fn server_env(&self) -> Settings {
        vec![self.preload()]
    }

    /// Environment that offsets the wall clock by `offset_ms`.
    pub fn clock(&self, offset_ms: i64) -> Settings {
        vec![self.preload(), ("COFFER_FAULTS_CLOCK_MS".to_owned(), offset_ms.to_string())]
    }

    /// Environment in which I/O below `folder` fails as set by [`Self::fail`].
    pub fn volume(&self, folder: &Path) -> Settings {
        vec![
            self.preload(),
            ("COFFER_FAULTS_FOLDER".to_owned(), folder.display().to_string()),
            ("COFFER_FAULTS_SWITCH".to_owned(), self.control_file().display().to_string()),
        ]
    }

    /// Replaces the active disk faults with `failure`; `None` clears them.
    pub fn fail(&self, failure: Option<Failure>) -> Result<()> {
        let control = FaultControl::at(&self.control_file())?;
        control.set(0, 0)?;
        failure.map_or(Ok(()), |failure| control.begin(failure))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Every write fails with `ENOSPC`.
    Full,
    /// Every sync fails with `EIO`.
    Sync,
    /// Every read fails with `EIO`.
    Read,
    /// Every write fails with `EIO`.
    Write,
    /// Every write and sync is delayed.
    Slow { delay_ms: u64 },
}

impl Failure {
    const fn flag(self) -> u64 {
        match self {
            Self::Full => 1,
            Self::Sync => 2,
            Self::Read => 4,
            Self::Write => 8,
            Self::Slow { .. } => 16,
        }
    }
}

/// The control file that sets the injected faults of one process.
#[derive(Debug)]
pub struct FaultControl(File);

impl FaultControl {
    /// Creates a control file with no active faults.
    pub fn make(path: &Path) -> Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        file.set_len(CONTROL_FILE_BYTES)?;
        Ok(Self(file))
    }

    pub fn at(path: &Path) -> Result<Self> {
        Ok(Self(File::options().read(true).write(true).open(path)?))
    }

    fn set(&self, at: u64, value: u64) -> Result<()> {
        self.0.write_all_at(&value.to_le_bytes(), at).context("cannot write the fault control file")
    }

    fn flags(&self) -> Result<u64> {
        let mut flags = [0; 8];
        self.0.read_exact_at(&mut flags, 0)?;
        Ok(u64::from_le_bytes(flags))
    }

    /// Enables a disk fault, in addition to the active ones.
    pub fn begin(&self, failure: Failure) -> Result<()> {
        if let Failure::Slow { delay_ms } = failure {
            self.set(16, delay_ms)?;
        }
        self.set(0, self.flags()? | failure.flag())
    }

    pub fn end(&self, failure: Failure) -> Result<()> {
        self.set(0, self.flags()? & !failure.flag())
    }

    /// Offsets the wall clock by `offset_ms`.
    pub fn clock(&self, offset_ms: i64) -> Result<()> {
        self.set(8, offset_ms.cast_unsigned())
    }

    /// Redirects loopback connections to 127.0.2.1, with the source address 127.0.1.`number`, so that a proxy there can
    /// forward or drop them.
    pub fn set_source_address(&self, number: u8) -> Result<()> {
        self.set(24, u64::from(number))
    }
}
