//! Fault schedules, derived from the seed before a run. Only the target of a leader fault is resolved at injection
//! time.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_simulation::{FaultRates, Host, Net};

use super::administrator::{Administrator, Change};
use super::group::{Files, Group, MEMBERS};
use super::play::RunSize;
use super::present;
use crate::storage::store::WriteFault;

/// Power failures in an outage run.
const OUTAGES: u32 = 8;
/// Maximum clock step, which exceeds the validity of proofs and sessions.
const CLOCK_MS_MAX: u64 = 2 * 3_600_000;
/// Maximum extra disk latency.
const DISK_SLOW_MS_MAX: u64 = 400;

/// The members that a fault affects.
#[derive(Clone, Copy, Debug)]
pub(super) enum Victims {
    /// The current leader, or this member if there is none.
    Leader(usize),
    One(usize),
    AllBut(usize),
    All,
}

/// The blocked directions of a partition.
#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    Out,
    In,
    Both,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Crash(Victims),
    /// Partitions the victim from the other members, but not from clients.
    Partition {
        victim: Victims,
        direction: Direction,
        cut: bool,
    },
    FaultRates(FaultRates),
    /// Steps the faulty clock, and steps it back afterwards.
    Clock {
        by_ms: i64,
    },
    /// Fails a member's writes, so that it exits and is restarted.
    Disk {
        victim: Victims,
        how: WriteFault,
    },
    /// Adds latency to all disks.
    SlowDisks {
        ms: u64,
    },
    Change(Change),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedFault {
    pub(super) at: Duration,
    pub(super) duration: Duration,
    pub(super) fault: Fault,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// All fault types.
    Mixed,
    /// Repeated short power failures of all members.
    Outages,
}

/// Generates a fault schedule, ordered by start time.
pub(super) fn plan(kind: Kind, size: &RunSize, rng: &mut SeededRng) -> Vec<PlannedFault> {
    match kind {
        Kind::Mixed => mixed(size, rng),
        Kind::Outages => outages(rng),
    }
}

fn mixed(size: &RunSize, rng: &mut SeededRng) -> Vec<PlannedFault> {
    let ms = Duration::from_millis;
    let mut at = ms(200);
    let count = size.faults_min + rng.below(size.faults_max - size.faults_min + 1);
    let mut changes = size.changes_max;
    (0..count)
        .map(|_| {
            at += ms(rng.below(size.gap_ms_max));
            let duration = ms(50 + rng.below(size.lasts_ms_max));
            PlannedFault { at, duration, fault: fault(rng, &mut changes) }
        })
        .collect()
}

fn outages(rng: &mut SeededRng) -> Vec<PlannedFault> {
    let ms = Duration::from_millis;
    (1..=OUTAGES)
        .map(|count| PlannedFault {
            at: ms(u64::from(count) * 1500 + rng.below(1000)),
            duration: ms(50 + rng.below(300)),
            fault: Fault::Crash(Victims::All),
        })
        .collect()
}

fn fault(rng: &mut SeededRng, changes: &mut u64) -> Fault {
    let member = usize::try_from(rng.below(MEMBERS as u64)).unwrap();
    let victims = match rng.below(10) {
        0..3 => Victims::Leader(member),
        3..7 => Victims::One(member),
        7..9 => Victims::AllBut(member),
        _ => Victims::All,
    };
    let victim = match victims {
        Victims::Leader(_) | Victims::One(_) => victims,
        Victims::AllBut(_) | Victims::All => Victims::Leader(member),
    };
    match rng.below(20) {
        0..6 => Fault::Crash(victims),
        6..11 => {
            let direction = match rng.below(4) {
                0 => Direction::Out,
                1 => Direction::In,
                _ => Direction::Both,
            };
            Fault::Partition { victim, direction, cut: rng.below(2) == 0 }
        }
        11..13 => {
            let by = 1 + rng.below(CLOCK_MS_MAX);
            // Half of the steps are small enough to go unnoticed.
            let by = if rng.below(2) == 0 { by } else { by % 90_000 };
            let by_ms = i64::try_from(by).unwrap();
            Fault::Clock { by_ms: if rng.below(2) == 0 { by_ms } else { -by_ms } }
        }
        13..15 => {
            let how = match rng.below(2) {
                0 => WriteFault::FailsBeforeWrite,
                _ => WriteFault::FailsAfterWrite,
            };
            Fault::Disk { victim: victims, how }
        }
        15 => Fault::SlowDisks { ms: 1 + rng.below(DISK_SLOW_MS_MAX) },
        16..18 if *changes > 0 => {
            *changes -= 1;
            Fault::Change(match rng.below(3) {
                0 => Change::Add,
                1 => Change::Remove(member),
                _ => Change::ReplaceLost(member),
            })
        }
        _ => Fault::FaultRates(FaultRates {
            lost: rng.below(100),
            reset: rng.below(30),
            doubled: rng.below(200),
            slow: rng.below(300),
            slow_ms: 1 + rng.below(1500),
        }),
    }
}

/// An injected fault, with what is needed to undo it.
pub(super) enum ActiveFault {
    Crashed(Vec<usize>),
    Partitioned(Vec<(Host, Host)>),
    FaultRates,
    ClockSet(i64),
    DiskFails(Vec<usize>),
    DisksSlow,
    /// Membership changes are not undone.
    Changed,
}

impl Victims {
    fn of(self, group: &Group) -> BTreeSet<usize> {
        match self {
            Self::Leader(fallback) => BTreeSet::from([group.leader().unwrap_or(fallback)]),
            Self::One(member) => BTreeSet::from([member]),
            Self::AllBut(spared) => {
                group.present().into_iter().filter(|member| *member != spared).collect()
            }
            Self::All => group.present(),
        }
    }
}

impl Fault {
    pub(super) async fn inject(
        self,
        files: &Files,
        group: &mut Group,
        administrator: &mut Administrator,
        net: &Net,
    ) -> Result<ActiveFault, String> {
        Ok(match self {
            Self::Crash(victims) => {
                let victims = victims.of(group);
                for member in &victims {
                    group.crash(*member);
                }
                ActiveFault::Crashed(victims.into_iter().collect())
            }
            Self::Partition { victim, direction, cut } => {
                let mut blocked = Vec::new();
                for member in victim.of(group) {
                    for other in group.present().into_iter().filter(|other| *other != member) {
                        let (member, other) = (Host::Member(member), Host::Member(other));
                        if matches!(direction, Direction::Out | Direction::Both) {
                            blocked.push((member, other));
                        }
                        if matches!(direction, Direction::In | Direction::Both) {
                            blocked.push((other, member));
                        }
                    }
                }
                net.block(&blocked, cut);
                ActiveFault::Partitioned(blocked)
            }
            Self::FaultRates(rates) => {
                net.set_fault_rates(rates);
                ActiveFault::FaultRates
            }
            Self::Clock { by_ms } => {
                step_faulty_clock(by_ms);
                ActiveFault::ClockSet(by_ms)
            }
            Self::Disk { victim, how } => {
                let victims = victim.of(group);
                for member in &victims {
                    group.fail_writes(*member, Some(how));
                }
                ActiveFault::DiskFails(victims.into_iter().collect())
            }
            Self::SlowDisks { ms } => {
                slow_disks(ms);
                ActiveFault::DisksSlow
            }
            Self::Change(change) => {
                administrator.change(change, files, group).await?;
                ActiveFault::Changed
            }
        })
    }
}

fn step_faulty_clock(by_ms: i64) {
    if let Some(simulation) = present() {
        simulation.clocks.step_faulty(by_ms);
    }
}

pub(super) fn slow_disks(ms: u64) {
    if let Some(simulation) = present() {
        simulation.disk_slow_ms.store(ms, Ordering::Relaxed);
    }
}

impl ActiveFault {
    pub(super) async fn go(self, group: &mut Group, net: &Net) -> Result<(), String> {
        match self {
            Self::Crashed(members) => {
                for member in members {
                    group.start(member).await?;
                }
            }
            Self::Partitioned(direction) => net.unblock(&direction),
            Self::FaultRates => net.set_fault_rates(FaultRates::default()),
            Self::ClockSet(by_ms) => step_faulty_clock(-by_ms),
            Self::DiskFails(members) => {
                for member in members {
                    group.repair_disk(member).await?;
                }
            }
            Self::DisksSlow => slow_disks(0),
            Self::Changed => {}
        }
        Ok(())
    }
}
