//! The fault types, the roles they apply to, and how each is injected and cleared.

use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use coffer_chaos::faults::Failure;
use coffer_chaos::wait_for;
use coffer_history::Numbers;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use super::damage::{Damage, How, Part};
use super::net::Line;
use super::stage::Stage;

/// Free space left on a filled storage volume: less than the 64 MiB reserve that a new segment requires.
const LEFT_BYTES: u64 = 30 << 20;
const HOUR_MS: i64 = 3_600_000;
/// Address space that a process may still allocate under the memory fault.
const MEMORY_LEFT: u64 = 1 << 20;
/// Server exit codes; see `coffer --help`.
const CONFIGURATION: i32 = 17;
pub(crate) const VOLUME: i32 = 18;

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
        stage: &Stage,
        taken: &[String],
        numbers: &mut Numbers,
    ) -> Result<Option<String>> {
        let leader = stage.leader()?;
        let is_of = |name: &str| match self {
            Self::Leader => name == leader,
            Self::Follower => name.starts_with("metadata") && name != leader,
            Self::Storage => name.starts_with("storage"),
            Self::Gateway => name == "gateway",
        };
        let names = stage.processes.iter().map(|it| it.name.clone());
        let names: Vec<String> = names.filter(|it| is_of(it) && !taken.contains(it)).collect();
        if names.is_empty() {
            return Ok(None);
        }
        Ok(Some(names[usize::try_from(numbers.below(names.len() as u64))?].clone()))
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
    DamageStopped(Part, How),
    /// A file is corrupted while the process runs, and it is restarted later.
    DamageRunning(Part, How),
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
            for how in [How::Flip, How::Truncate, How::Zero] {
                all.extend([Self::DamageStopped(part, how), Self::DamageRunning(part, how)]);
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

    /// Whether the fault applies to this role.
    pub(crate) fn meets(self, role: Role) -> bool {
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
pub(crate) struct Shot {
    pub(crate) fault: Fault,
    pub(crate) role: Role,
}

impl Shot {
    /// All valid combinations.
    pub(crate) fn all() -> Vec<Self> {
        let of = |fault: Fault| {
            let roles = Role::ALL.into_iter().filter(move |role| fault.meets(*role));
            roles.map(move |role| Self { fault, role })
        };
        Fault::all().into_iter().flat_map(of).collect()
    }

    /// Whether the cluster stays fully available: members and storage nodes are redundant, but there is only one
    /// gateway.
    pub(crate) fn leaves_others_at_work(self) -> bool {
        self.role != Role::Gateway
    }

    /// Whether the pair is within the guarantees: only one disk of each kind may be lost.
    pub(crate) fn goes_with(self, other: Self) -> bool {
        let is_one_kind = self.role.is_member() == other.role.is_member();
        !(self.fault.destroys() && other.fault.destroys() && is_one_kind)
    }
}

/// An injected fault that has not yet been cleared.
pub(crate) struct Active {
    shot: Shot,
    pub(crate) name: String,
    undo: Undo,
}

/// How to clear a fault.
enum Undo {
    Start,
    Continue,
    Line,
    Panel(Failure),
    Clock,
    Filler,
    Limit(Resource, Rlimit),
    /// There was no file to corrupt.
    Nothing,
    Bytes(Damage),
}

impl Active {
    /// Injects a fault.
    pub(crate) fn begin(
        stage: &Stage,
        shot: Shot,
        name: String,
        numbers: &mut Numbers,
    ) -> Result<Self> {
        println!("  {:?} of {name}", shot.fault);
        let undo = match shot.fault {
            Fault::Kill => {
                stage.cluster.end_process(&name)?;
                Undo::Start
            }
            Fault::Stop => {
                stage.cluster.signal(&name, Signal::STOP)?;
                Undo::Continue
            }
            Fault::Cut => line(stage, &name, Line::Cut),
            Fault::CutInwards => line(stage, &name, Line::CutInwards),
            Fault::SlowNet => line(stage, &name, Line::Slow),
            Fault::Full if stage.can_mount() => fill(stage, &name)?,
            Fault::Full => {
                coffer_chaos::skip(
                    "full-volume",
                    "mounting requires root; injected ENOSPC instead",
                )?;
                panel(stage, &name, Failure::Full)?
            }
            Fault::SyncFails => panel(stage, &name, Failure::Sync)?,
            Fault::ReadFails => panel(stage, &name, Failure::Read)?,
            Fault::WriteFails => panel(stage, &name, Failure::Write)?,
            Fault::SlowDisk => {
                panel(stage, &name, Failure::Slow { delay_ms: 20 + numbers.below(80) })?
            }
            Fault::ClockAhead | Fault::ClockBehind => {
                let off = if shot.fault == Fault::ClockAhead { HOUR_MS } else { -HOUR_MS };
                stage.panel(&name)?.clock(off)?;
                Undo::Clock
            }
            Fault::Descriptors => {
                let pid = stage.cluster.pid(&name)?;
                let open = fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()))?.count();
                limit(pid, Resource::Nofile, open as u64)?
            }
            Fault::Memory => {
                let pid = stage.cluster.pid(&name)?;
                limit(pid, Resource::As, address_space(pid)? + MEMORY_LEFT)?
            }
            Fault::DamageRunning(part, how) => {
                let damage = Damage::make(&stage.folder(&name), part, how, numbers)?;
                damage.map_or(Undo::Nothing, Undo::Bytes)
            }
            Fault::DamageStopped(part, how) => {
                stage.cluster.end_process(&name)?;
                let damage = Damage::make(&stage.folder(&name), part, how, numbers)?;
                stage.start(&name)?;
                damage.map_or(Undo::Nothing, Undo::Bytes)
            }
        };
        Ok(Self { shot, name, undo })
    }

    /// Clears the fault. `wait_until_green` restarts any process that has died.
    pub(crate) fn end(self, stage: &Stage) -> Result<()> {
        let Self { shot, name, undo } = self;
        match undo {
            Undo::Start | Undo::Nothing => {}
            Undo::Continue => stage.cluster.signal(&name, Signal::CONT)?,
            Undo::Line => stage.net.set(stage.process(&name).number, Line::Good),
            Undo::Panel(failure) => stage.panel(&name)?.end(failure)?,
            Undo::Clock => stage.panel(&name)?.clock(0)?,
            Undo::Filler => fs::remove_file(stage.volume(&name).join("filler"))?,
            Undo::Limit(resource, before) => {
                if stage.cluster.is_own(&name) && stage.cluster.ended(&name)?.is_none() {
                    prlimit(Some(stage.cluster.pid(&name)?), resource, before)?;
                }
            }
            Undo::Bytes(damage) => meet(stage, shot.fault, &name, damage)?,
        }
        Ok(())
    }
}

/// Checks that a process with a corrupt file either repairs it or exits with the right code. In the latter case,
/// restores the file.
fn meet(stage: &Stage, fault: Fault, name: &str, damage: Damage) -> Result<()> {
    let part = fault.part().context("bytes were damaged")?;
    if matches!(fault, Fault::DamageRunning(..)) && stage.cluster.is_own(name) {
        // It may already have exited because of the corruption.
        stage.cluster.end_process(name)?;
        stage.start(name)?;
    }
    let Some(status) = end_or_serve(stage, name)? else {
        ensure!(
            matches!(part, Part::Segment | Part::Index | Part::Store | Part::Log),
            "{name} serves with {} damaged",
            damage.path.display()
        );
        stage.remember_damage(name, damage);
        return Ok(());
    };
    let log = stage.cluster.log(name)?;
    let last: Vec<&str> = log.lines().rev().take(8).collect();
    let expected = match part {
        Part::Config | Part::Certificate => CONFIGURATION,
        _ => VOLUME,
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
fn end_or_serve(stage: &Stage, name: &str) -> Result<Option<std::process::ExitStatus>> {
    wait_for("a process with damaged files to serve or end", || {
        if !stage.cluster.is_own(name) {
            bail!("{name} has ended before");
        }
        if let Some(status) = stage.cluster.ended(name)? {
            return Ok(Some(Some(status)));
        }
        Ok(stage.cluster.serves(name).then_some(None))
    })
}

fn line(stage: &Stage, name: &str, line: Line) -> Undo {
    stage.net.set(stage.process(name).number, line);
    Undo::Line
}

fn panel(stage: &Stage, name: &str, failure: Failure) -> Result<Undo> {
    stage.panel(name)?.begin(failure)?;
    Ok(Undo::Panel(failure))
}

/// Fills a member's volume completely, or a storage node's until no new segment fits.
fn fill(stage: &Stage, name: &str) -> Result<Undo> {
    let volume = stage.volume(name);
    let room = statvfs(&volume)?;
    let free = room.f_bavail * room.f_frsize;
    let left = if name.starts_with("storage") { LEFT_BYTES } else { 0 };
    let mut file = fs::File::create(volume.join("filler"))?;
    let zeros = vec![0_u8; 1 << 20];
    let mut rest = free.saturating_sub(left);
    // Allocate most of it, to avoid writing a gigabyte of zeros.
    let allocated = rest.saturating_sub(LEFT_BYTES);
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
pub(crate) fn length(numbers: &mut Numbers) -> Duration {
    Duration::from_millis(1500 + numbers.below(2500))
}
