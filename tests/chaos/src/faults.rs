//! Machines that fail the process on them: a clock that is off, a volume that is full, slow or broken, a
//! network that can be cut.
//!
//! The process is a real one, and so are its files: what `faults.c` puts between it and the C library answers
//! in the system's place. A [`Panel`] turns it on and off while the process runs.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

const SOURCE: &str = include_str!("faults.c");
/// What a panel takes up.
const PANEL_BYTES: u64 = 32;

/// Settings of a process's environment.
pub type Settings = Vec<(String, String)>;

/// A machine that can fail.
pub struct Machine {
    dir: TempDir,
}

impl Machine {
    /// Compiles what goes between. A C compiler is there: Rust links with it.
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
        Panel::make(&machine.switch())?;
        Ok(machine)
    }

    fn preload(&self) -> (String, String) {
        let library = self.dir.path().join("faults.so");
        ("LD_PRELOAD".to_owned(), library.display().to_string())
    }

    /// The file of this machine's [`Panel`].
    pub fn switch(&self) -> PathBuf {
        self.dir.path().join("switch")
    }

    /// For servers that have a panel in their folder each.
    pub fn of_servers(&self) -> Settings {
        vec![self.preload()]
    }

    /// The clock of the day is off by so much.
    pub fn clock(&self, off_ms: i64) -> Settings {
        vec![self.preload(), ("COFFER_FAULTS_CLOCK_MS".to_owned(), off_ms.to_string())]
    }

    /// What lies in this folder fails when [`Self::fail`] says so.
    pub fn volume(&self, folder: &Path) -> Settings {
        vec![
            self.preload(),
            ("COFFER_FAULTS_FOLDER".to_owned(), folder.display().to_string()),
            ("COFFER_FAULTS_SWITCH".to_owned(), self.switch().display().to_string()),
        ]
    }

    /// From now on the volume fails in this way, or no more.
    pub fn fail(&self, how: Option<Failure>) -> Result<()> {
        let panel = Panel::at(&self.switch())?;
        panel.set(0, 0)?;
        how.map_or(Ok(()), |how| panel.begin(how))
    }
}

/// How a volume fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Every write: no space is left.
    Full,
    /// Every sync: an input/output error.
    Sync,
    /// Every read: an input/output error.
    Read,
    /// Every write: an input/output error.
    Write,
    /// Nothing, but every write and sync takes so long.
    Slow {
        /// How much longer, in milliseconds.
        delay_ms: u64,
    },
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

/// What steers the faults of one process.
#[derive(Debug)]
pub struct Panel(File);

impl Panel {
    /// Makes one on which nothing is on.
    pub fn make(path: &Path) -> Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        file.set_len(PANEL_BYTES)?;
        Ok(Self(file))
    }

    /// Takes up one that is there.
    pub fn at(path: &Path) -> Result<Self> {
        Ok(Self(File::options().read(true).write(true).open(path)?))
    }

    fn set(&self, at: u64, value: u64) -> Result<()> {
        self.0.write_all_at(&value.to_le_bytes(), at).context("cannot turn the switch")
    }

    fn flags(&self) -> Result<u64> {
        let mut flags = [0; 8];
        self.0.read_exact_at(&mut flags, 0)?;
        Ok(u64::from_le_bytes(flags))
    }

    /// From now on the volume fails in this way too.
    pub fn begin(&self, how: Failure) -> Result<()> {
        if let Failure::Slow { delay_ms } = how {
            self.set(16, delay_ms)?;
        }
        self.set(0, self.flags()? | how.flag())
    }

    /// From now on it does not fail in this way any more.
    pub fn end(&self, how: Failure) -> Result<()> {
        self.set(0, self.flags()? & !how.flag())
    }

    /// From now on the clock of the day is off by so much.
    pub fn clock(&self, off_ms: i64) -> Result<()> {
        self.set(8, off_ms.cast_unsigned())
    }

    /// Connections to loopback come from 127.0.1.`number` and go to 127.0.2.1, so that what listens there can pass
    /// them on, or not.
    pub fn connects_as(&self, number: u8) -> Result<()> {
        self.set(24, u64::from(number))
    }
}
