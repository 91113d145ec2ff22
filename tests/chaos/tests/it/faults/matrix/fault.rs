//! The fault types, the roles they apply to, and how each is injected and cleared.

use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use coffer_chaos::faults::Failure;
use coffer_chaos::wait_for;
use coffer_history::SeededRng;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use super::damage::{Corruption, Damage, Part};
use super::net::LinkState;
use super::testbed::Testbed;

/// Free space left on a filled storage volume: less than the 64 MiB reserve that a new segment requires.
const FILLED_VOLUME_FREE_BYTES: u64 = 30 << 20;
const HOUR_MS: i64 = 3_600_000;
/// Address space that a process may still allocate under the memory fault.
const MEMORY_HEADROOM_BYTES: u64 = 1 << 20;
/// Server exit codes; see `coffer --help`.
const EXIT_CONFIGURATION: i32 = 17;
pub(crate) const EXIT_VOLUME: i32 = 18;

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Leader,
    Follower,
    Storage,
    Gateway,
}

impl Role {
    pub(crate) const ALL: [Self; 4] = [Self::Leader, Self::Follower, Self::Storage, Self::Gateway];

    const fn is_member(self) -> bool {
        matches!(self, Self::Leader | Self::Follower)
    }

    /// A random process of this role that is not in `taken`, if any.
    pub(crate) fn choose(
        self,
        testbed: &Testbed,
        taken: &[String],
        rng: &mut SeededRng,
    ) -> Result<Option<String>> {
        let leader = testbed.leader()?;
        let is_of = |name: &str| match self {
            Self::Leader => name == leader,
            Self::Follower => name.starts_with("metadata") && name != leader,
            Self::Storage => name.starts_with("storage"),
            Self::Gateway => name == "gateway",
        };
        let names = testbed.processes.iter().map(|it| it.name.clone());
        let names: Vec<String> = names.filter(|it| is_of(it) && !taken.contains(it)).collect();
        if names.is_empty() {
            return Ok(None);
        }
        Ok(Some(names[usize::try_from(rng.below(names.len() as u64))?].clone()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, and later SIGCONT.
    Stop,
    /// A full network partition.
    Cut,
    /// Inbound connections are blocked, and outbound ones work.
    CutInwards,
    /// Added network latency in both directions.
    SlowNet,
    /// The volume is full.
    Full,
    SyncFails,
    ReadFails,
    WriteFails,
    SlowDisk,
    ClockAhead,
    ClockBehind,
    /// File descriptors are exhausted.
    Descriptors,
    /// Memory allocation fails.
    Memory,
    /// A file is corrupted while the process is down, and it is then started.
    DamageStopped(Part, Corruption),
    /// A file is corrupted while the process runs, and it is restarted later.
    DamageRunning(Part, Corruption),
}

impl Fault {
    pub(crate) fn all() -> Vec<Self> {
        let mut all = vec![
            Self::Kill,
            Self::Stop,
            Self::Cut,
            Self::CutInwards,
            Self::SlowNet,
            Self::Full,
            Self::SyncFails,
            Self::ReadFails,
            Self::WriteFails,
            Self::SlowDisk,
            Self::ClockAhead,
            Self::ClockBehind,
            Self::Descriptors,
            Self::Memory,
        ];
        let parts = [
            Part::Segment,
            Part::Index,
            Part::Store,
            Part::Log,
            Part::Identity,
            Part::Config,
            Part::Certificate,
        ];
        for part in parts {
            for corruption in [Corruption::Flip, Corruption::Truncate, Corruption::Zero] {
                all.extend([
                    Self::DamageStopped(part, corruption),
                    Self::DamageRunning(part, corruption),
                ]);
            }
        }
        all
    }

    /// The kind of file that this fault corrupts, if any.
    pub(crate) const fn part(self) -> Option<Part> {
        match self {
            Self::DamageStopped(part, _) | Self::DamageRunning(part, _) => Some(part),
            _ => None,
        }
    }

    pub(crate) fn applies_to(self, role: Role) -> bool {
        match self {
            Self::Full | Self::SyncFails | Self::ReadFails | Self::WriteFails | Self::SlowDisk => {
                role != Role::Gateway
            }
            _ => match self.part() {
                Some(Part::Segment | Part::Index) => role == Role::Storage,
                Some(Part::Store | Part::Log) => role.is_member(),
                Some(Part::Identity) => role != Role::Gateway,
                _ => true,
            },
        }
    }

    /// Whether the fault can destroy a disk's data.
    pub(crate) fn destroys(self) -> bool {
        let part = self.part();
        matches!(part, Some(Part::Segment | Part::Index | Part::Store | Part::Log))
            || self == Self::ReadFails
    }
}

/// A fault and its target role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Injection {
    pub(crate) fault: Fault,
    pub(crate) role: Role,
}

impl Injection {
    /// Every pair of a fault and a role that it applies to.
    pub(crate) fn all() -> Vec<Self> {
        let of = |fault: Fault| {
            let roles = Role::ALL.into_iter().filter(move |role| fault.applies_to(*role));
            roles.map(move |role| Self { fault, role })
        };
        Fault::all().into_iter().flat_map(of).collect()
    }

    /// Whether the cluster stays fully available: members and storage nodes are redundant, but there is only one
    /// gateway.
    pub(crate) fn keeps_cluster_available(self) -> bool {
        self.role != Role::Gateway
    }

    /// Whether both faults may be injected together: at most one member's disk and one storage node's disk may be lost.
    pub(crate) fn can_pair_with(self, other: Self) -> bool {
        let is_same_server_type = self.role.is_member() == other.role.is_member();
        !(self.fault.destroys() && other.fault.destroys() && is_same_server_type)
    }
}

/// An injected fault that has not yet been cleared.
pub(crate) struct ActiveFault {
    injection: Injection,
    pub(crate) name: String,
    undo: Undo,
}

/// How to clear a fault.
enum Undo {
    Start,
    Continue,
    LinkState,
    FaultControl(Failure),
    Clock,
    Filler,
    Limit(Resource, Rlimit),
    /// There was no file to corrupt.
    Nothing,
    Bytes(Damage),
}

impl ActiveFault {
    pub(crate) fn begin(
        testbed: &Testbed,
        injection: Injection,
        name: String,
        rng: &mut SeededRng,
    ) -> Result<Self> {
        println!("  {:?} of {name}", injection.fault);
        let undo = match injection.fault {
            Fault::Kill => {
                testbed.cluster.kill_child(&name)?;
                Undo::Start
            }
            Fault::Stop => {
                testbed.cluster.signal(&name, Signal::STOP)?;
                Undo::Continue
            }
            Fault::Cut => line(testbed, &name, LinkState::Cut),
            Fault::CutInwards => line(testbed, &name, LinkState::CutInwards),
            Fault::SlowNet => line(testbed, &name, LinkState::Slow),
            Fault::Full if testbed.can_mount() => fill(testbed, &name)?,
            Fault::Full => {
                coffer_chaos::skip(
                    "full-volume",
                    "mounting requires root; injected ENOSPC instead",
                )?;
                panel(testbed, &name, Failure::Full)?
            }
            Fault::SyncFails => panel(testbed, &name, Failure::Sync)?,
            Fault::ReadFails => panel(testbed, &name, Failure::Read)?,
            Fault::WriteFails => panel(testbed, &name, Failure::Write)?,
            Fault::SlowDisk => {
                panel(testbed, &name, Failure::Slow { delay_ms: 20 + rng.below(80) })?
            }
            Fault::ClockAhead | Fault::ClockBehind => {
                let skew_ms = if injection.fault == Fault::ClockAhead { HOUR_MS } else { -HOUR_MS };
                testbed.panel(&name)?.clock(skew_ms)?;
                Undo::Clock
            }
            Fault::Descriptors => {
                let pid = testbed.cluster.pid(&name)?;
                let open = fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()))?.count();
                limit(pid, Resource::Nofile, open as u64)?
            }
            Fault::Memory => {
                let pid = testbed.cluster.pid(&name)?;
                limit(pid, Resource::As, address_space(pid)? + MEMORY_HEADROOM_BYTES)?
            }
            Fault::DamageRunning(part, corruption) => {
                let damage = Damage::make(&testbed.folder(&name), part, corruption, rng)?;
                damage.map_or(Undo::Nothing, Undo::Bytes)
            }
            Fault::DamageStopped(part, corruption) => {
                testbed.cluster.kill_child(&name)?;
                let damage = Damage::make(&testbed.folder(&name), part, corruption, rng)?;
                testbed.start(&name)?;
                damage.map_or(Undo::Nothing, Undo::Bytes)
            }
        };
        Ok(Self { injection, name, undo })
    }

    /// Clears the fault. `wait_until_healthy` restarts any process that has died.
    pub(crate) fn end(self, testbed: &Testbed) -> Result<()> {
        let Self { injection, name, undo } = self;
        match undo {
            Undo::Start | Undo::Nothing => {}
            Undo::Continue => testbed.cluster.signal(&name, Signal::CONT)?,
            Undo::LinkState => testbed.net.set(testbed.process(&name).number, LinkState::Good),
            Undo::FaultControl(failure) => testbed.panel(&name)?.end(failure)?,
            Undo::Clock => testbed.panel(&name)?.clock(0)?,
            Undo::Filler => fs::remove_file(testbed.volume(&name).join("filler"))?,
            Undo::Limit(resource, before) => {
                if testbed.cluster.is_child(&name) && testbed.cluster.ended(&name)?.is_none() {
                    prlimit(Some(testbed.cluster.pid(&name)?), resource, before)?;
                }
            }
            Undo::Bytes(damage) => {
                check_corruption_handling(testbed, injection.fault, &name, damage)?
            }
        }
        Ok(())
    }
}

/// Checks that a process with a corrupt file either repairs it or exits with the right code. In the latter case,
/// restores the file.
fn check_corruption_handling(
    testbed: &Testbed,
    fault: Fault,
    name: &str,
    damage: Damage,
) -> Result<()> {
    let part = fault.part().context("bytes were damaged")?;
    if matches!(fault, Fault::DamageRunning(..)) && testbed.cluster.is_child(name) {
        // It may already have exited because of the corruption.
        testbed.cluster.kill_child(name)?;
        testbed.start(name)?;
    }
    let Some(status) = wait_for_exit_or_ready(testbed, name)? else {
        ensure!(
            matches!(part, Part::Segment | Part::Index | Part::Store | Part::Log),
            "{name} serves with {} damaged",
            damage.path.display()
        );
        testbed.remember_damage(name, damage);
        return Ok(());
    };
    let log = testbed.cluster.log(name)?;
    let last: Vec<&str> = log.lines().rev().take(8).collect();
    let expected = match part {
        Part::Config | Part::Certificate => EXIT_CONFIGURATION,
        _ => EXIT_VOLUME,
    };
    // Corruption that is detected after the store is open poisons it, like any disk failure.
    let is_failed_later = matches!(part, Part::Store | Part::Log) && log.contains("poisoned");
    if status.code() != Some(expected) && !is_failed_later {
        bail!("{name} ended with {status} for {}:\n{last:#?}", damage.path.display());
    }
    ensure!(!matches!(part, Part::Segment | Part::Index), "{name} does not repair it: {last:#?}");
    damage.undo()
}

/// Waits until a process exits, or serves (`None`).
fn wait_for_exit_or_ready(
    testbed: &Testbed,
    name: &str,
) -> Result<Option<std::process::ExitStatus>> {
    wait_for("a process with damaged files to serve or end", || {
        if !testbed.cluster.is_child(name) {
            bail!("{name} has ended before");
        }
        if let Some(status) = testbed.cluster.ended(name)? {
            return Ok(Some(Some(status)));
        }
        Ok(testbed.cluster.is_serving(name).then_some(None))
    })
}

fn line(testbed: &Testbed, name: &str, line: LinkState) -> Undo {
    testbed.net.set(testbed.process(name).number, line);
    Undo::LinkState
}

fn panel(testbed: &Testbed, name: &str, failure: Failure) -> Result<Undo> {
    testbed.panel(name)?.begin(failure)?;
    Ok(Undo::FaultControl(failure))
}

/// Fills a member's volume completely, or a storage node's until no new segment fits.
fn fill(testbed: &Testbed, name: &str) -> Result<Undo> {
    let volume = testbed.volume(name);
    let space = statvfs(&volume)?;
    let free = space.f_bavail * space.f_frsize;
    let left = if name.starts_with("storage") { FILLED_VOLUME_FREE_BYTES } else { 0 };
    let mut file = fs::File::create(volume.join("filler"))?;
    let zeros = vec![0_u8; 1 << 20];
    let mut rest = free.saturating_sub(left);
    // Allocate most of it, to avoid writing a gigabyte of zeros.
    let allocated = rest.saturating_sub(FILLED_VOLUME_FREE_BYTES);
    if fallocate(&file, FallocateFlags::empty(), 0, allocated).is_ok() {
        file.seek(SeekFrom::End(0))?;
        rest -= allocated;
    }
    while rest > 0 {
        let piece = rest.min(zeros.len() as u64);
        // The process also writes, and may have taken the remaining space.
        if file.write_all(&zeros[..usize::try_from(piece)?]).is_err() {
            break;
        }
        rest -= piece;
    }
    Ok(Undo::Filler)
}

/// Lowers a soft resource limit of a running process. The hard limit stays, because it could not be raised again.
fn limit(pid: Pid, resource: Resource, to: u64) -> Result<Undo> {
    let maximum = getrlimit(resource).maximum;
    let before = prlimit(Some(pid), resource, Rlimit { current: Some(to), maximum })?;
    Ok(Undo::Limit(resource, before))
}

fn address_space(pid: Pid) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmSize:")).context("VmSize")?;
    let kib: u64 = line.trim().trim_end_matches("kB").trim().parse()?;
    Ok(kib * 1024)
}

/// A random fault duration.
pub(crate) fn length(rng: &mut SeededRng) -> Duration {
    Duration::from_millis(1500 + rng.below(2500))
}
