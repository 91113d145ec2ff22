//! The files of `coffer cluster restore` in the cluster directory.
//!
//! ```text
//! <dir>/restore.json    what was restored, and the last step that is complete
//! <dir>/.restore/       machine directories that are not installed yet, and temporary credentials
//! ```
//!
//! Writing `restore.json` commits a restore. Until then, the staging directory is all that it has changed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use coffer_client::ClientError;
use coffer_model::recovery::Recovery;
use coffer_service::files::{PRIVATE_FILE, create_private_dir, sync_directory, write_atomically};
use rustix::fs::{FlockOperation, flock, syncfs};
use serde::{Deserialize, Serialize};

use super::folder::{MachineSetup, port_of};
use super::record::{Added, Record};
use super::{
    DEFAULT_CLUSTER_DIR, Machine, RESTORE_FILE, certificates, check_machines, first_port,
    member_count, newcomer, parse_machine,
};
use crate::provision::bootstrap::Role;

const STAGING_DIR: &str = ".restore";

/// The machines to which a cluster is restored.
#[derive(Debug, clap::Args)]
pub(crate) struct MachinesArgs {
    /// A new machine's name and its host name or IP address; repeat for each machine
    #[arg(long = "machine", value_name = "NAME=HOST", required = true, value_parser = parse_machine)]
    machines: Vec<Machine>,
    /// The directory created by `coffer cluster init`; only its `secret` directory is required
    #[arg(long, default_value = DEFAULT_CLUSTER_DIR)]
    pub(crate) dir: PathBuf,
    /// An additional host name or IP address for the gateway certificates
    #[arg(long = "san", value_name = "HOST")]
    also: Vec<String>,
    /// The first of each machine's six ports [default: as recorded in --dir, or 7420]
    #[arg(long, value_parser = first_port())]
    port: Option<u16>,
}

/// The new machines. The first runs the restored member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NewMachines {
    pub(crate) machines: Vec<Machine>,
    port: u16,
    also: Vec<String>,
}

/// The last complete step of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step {
    /// The administrator has confirmed the plan, and the machine directories are complete.
    Staged,
    /// The machine directories are in the cluster directory.
    Prepared,
    /// A signed recovery may exist, so the machines may be in use.
    Signed,
    Accepted,
    ChunksRestored,
    Finished,
}

/// The restored state, as this machine has computed it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RestoredState {
    pub(crate) cluster: String,
    pub(crate) descriptor_number: u64,
    /// The encoding of a [`Recovery`].
    pub(crate) nonce: [u8; 16],
    pub(crate) retention_ms: u64,
    pub(crate) needed_chunks: u64,
    /// The restore plan, for the final report.
    pub(crate) plan: serde_json::Value,
}

/// The contents of `restore.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) step: Step,
    pub(crate) source: String,
    /// The options that select the state, as typed: a relative time means another state when it is repeated.
    pub(crate) selection: String,
    pub(crate) target: NewMachines,
    pub(crate) servers: BTreeMap<String, Added>,
    pub(crate) state: RestoredState,
}

impl MachinesArgs {
    /// Checks the arguments, and fills in the defaults.
    pub(crate) fn target(&self) -> Result<NewMachines> {
        check_machines(&self.machines)
            .map_err(|error| ClientError::Invalid { what: error.to_string() })?;
        let record = Record::load_for_restore(&self.dir)?;
        let also = record.also.iter().chain(&self.also).cloned().collect();
        let port = self.port.unwrap_or(record.port);
        Ok(NewMachines { machines: self.machines.clone(), port, also })
    }
}

impl NewMachines {
    /// The machine of the restored member.
    pub(crate) fn first(&self) -> &Machine {
        self.machines.first().expect("the arguments were checked")
    }

    /// The machines with a metadata member.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().take(member_count(self.machines.len()))
    }

    pub(crate) fn address(&self, machine: &Machine, role: Role) -> String {
        machine.host_port(port_of(role, self.port))
    }

    pub(crate) fn gateways(&self) -> Vec<String> {
        self.machines.iter().map(|machine| self.address(machine, Role::Gateway)).collect()
    }

    /// Fails if a name is taken, unless by an earlier restore that was never used.
    pub(crate) fn check_names(&self, dir: &Path, earlier: Option<&Progress>) -> Result<()> {
        let unsigned = earlier.filter(|earlier| earlier.step < Step::Signed);
        for Machine { name, .. } in &self.machines {
            let has_stored_chunks = dir.join(name).join("storage/data/segments").exists();
            if has_stored_chunks || !unsigned.is_some_and(|it| it.servers.contains_key(name)) {
                newcomer::check_name(dir, name)?;
            }
        }
        Ok(())
    }

    /// Generates the machine directories in `staging`, without the first descriptor and layout.
    pub(crate) fn generate(&self, dir: &Path, staging: &Path) -> Result<BTreeMap<String, Added>> {
        let authority = newcomer::load_authority(dir)?;
        let members: Vec<_> = self.members().map(|it| self.address(it, Role::Metadata)).collect();
        let generate = |(number, machine): (usize, &Machine)| {
            let setup = MachineSetup {
                machine,
                home: staging.join(&machine.name),
                authority: &authority,
                port: self.port,
                also: &self.also,
                is_later: true,
                restored_members: &members,
            };
            let added = newcomer::generate(&setup, dir, number < members.len(), &[])?;
            Ok((machine.name.clone(), added))
        };
        self.machines.iter().enumerate().map(generate).collect()
    }
}

impl Progress {
    pub(crate) fn load(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(RESTORE_FILE);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let is_valid = |progress: &Self| {
            check_machines(&progress.target.machines).is_ok()
                && progress.target.machines.iter().all(|it| progress.servers.contains_key(&it.name))
                && Recovery::of_nonce(&progress.state.nonce).is_some()
        };
        let progress = serde_json::from_slice(&text).ok().filter(is_valid);
        progress.map(Some).with_context(|| format!("{} is corrupt", path.display()))
    }

    pub(crate) fn recovery(&self) -> Recovery {
        Recovery::of_nonce(&self.state.nonce).expect("the nonce was checked")
    }

    /// Records that `step` is complete.
    pub(crate) fn advance(&mut self, dir: &Path, step: Step) -> Result<()> {
        self.step = self.step.max(step);
        let path = dir.join(RESTORE_FILE);
        write_atomically(&path, &serde_json::to_vec_pretty(self)?, PRIVATE_FILE)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Commits the restore, once the first machine's directory holds the restored volume.
    pub(crate) fn commit(&mut self, dir: &Path, staging: Staging) -> Result<()> {
        let first = staging.0.join(&self.target.first().name);
        for machine in &self.target.machines[1..] {
            newcomer::copy_records(&first, &staging.0.join(&machine.name))?;
        }
        newcomer::copy_records(&first, dir)?;
        syncfs(File::open(&staging.0)?).context("cannot flush the machine directories")?;
        // From here on, the next run may need the staged directories.
        std::mem::forget(staging);
        self.advance(dir, Step::Staged)
    }

    /// Moves the staged directories into the cluster directory, and records their machines. Idempotent.
    pub(crate) fn install(&mut self, dir: &Path) -> Result<()> {
        if self.step > Step::Staged {
            return Ok(());
        }
        let authority = newcomer::load_authority(dir)?;
        for name in self.servers.keys() {
            let (staged, home) = (dir.join(STAGING_DIR).join(name), dir.join(name));
            if staged.exists() {
                certificates::save_all(dir, name, &staged, &authority)?;
                // `check_names` has allowed only the unused directory of an earlier restore here.
                remove_dir(&home)?;
                fs::rename(&staged, &home)
                    .with_context(|| format!("cannot create {}", home.display()))?;
            }
        }
        sync_directory(dir)?;
        let mut record = Record::load_for_restore(dir)?;
        if !Record::is_in(dir) {
            record.port = self.target.port;
        }
        record.cluster.clone_from(&self.state.cluster);
        record.added.extend(self.servers.clone());
        record.save_for_restore(dir, &authority)?;
        self.advance(dir, Step::Prepared)?;
        remove_dir(&dir.join(STAGING_DIR))
    }

    /// Makes the new gateways the only ones that commands with `--dir` use.
    pub(crate) fn record_gateways(&self, dir: &Path) -> Result<()> {
        let mut record = Record::load(dir)?;
        record.gateways = self.target.gateways();
        record.added.values_mut().for_each(|added| added.restore_gateway = None);
        record.save(dir)
    }
}

/// The staging directory, which is removed on drop.
pub(crate) struct Staging(pub(crate) PathBuf);

impl Staging {
    /// Creates it in `parent`, and removes what an interrupted run has left there.
    pub(crate) fn new(parent: &Path) -> Result<Self> {
        let path = parent.join(STAGING_DIR);
        remove_dir(&path)?;
        create_private_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // On failure, the next run removes it.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Excludes other restores from the cluster directory until the file is closed.
pub(crate) fn lock(dir: &Path) -> Result<File> {
    let file = File::open(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(rustix::io::Errno::WOULDBLOCK) => {
            bail!("another `coffer cluster restore` is using {}", dir.display())
        }
        // Some network file systems cannot lock a directory, which must not prevent a restore.
        _ => Ok(file),
    }
}

fn remove_dir(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}
