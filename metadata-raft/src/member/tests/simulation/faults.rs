//! Fault schedules, derived from the seed before a run. Only the target of a leader fault is resolved at injection
//! time.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coffer_history::Numbers;
use coffer_simulation::{Host, Net, Weather};

use super::administrator::{Change, Office};
use super::group::{Files, Group, MEMBERS};
use super::play::Length;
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
pub(super) enum Ways {
    Out,
    In,
    Both,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Crash(Victims),
    /// Partitions the victim from the other members, but not from clients.
    Part {
        victim: Victims,
        ways: Ways,
        cut: bool,
    },
    Weather(Weather),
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
    /// A membership change.
    Change(Change),
}

/// A fault with its start time and duration.
#[derive(Clone, Copy, Debug)]
pub(super) struct Planned {
    pub(super) at: Duration,
    pub(super) lasts: Duration,
    pub(super) fault: Fault,
}

/// The kind of fault schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// All fault types.
    Mixed,
    /// Repeated short power failures of all members.
    Outages,
}

/// Generates a fault schedule, ordered by start time.
pub(super) fn plan(kind: Kind, length: &Length, numbers: &mut Numbers) -> Vec<Planned> {
    match kind {
        Kind::Mixed => mixed(length, numbers),
        Kind::Outages => outages(numbers),
    }
}

fn mixed(length: &Length, numbers: &mut Numbers) -> Vec<Planned> {
    let ms = Duration::from_millis;
    let mut at = ms(200);
    let count = length.faults_min + numbers.below(length.faults_max - length.faults_min + 1);
    let mut changes = length.changes_max;
    (0..count)
        .map(|_| {
            at += ms(numbers.below(length.gap_ms_max));
            let lasts = ms(50 + numbers.below(length.lasts_ms_max));
            Planned { at, lasts, fault: fault(numbers, &mut changes) }
        })
        .collect()
}

fn outages(numbers: &mut Numbers) -> Vec<Planned> {
    let ms = Duration::from_millis;
    (1..=OUTAGES)
        .map(|count| Planned {
            at: ms(u64::from(count) * 1500 + numbers.below(1000)),
            lasts: ms(50 + numbers.below(300)),
            fault: Fault::Crash(Victims::All),
        })
        .collect()
}

fn fault(numbers: &mut Numbers, changes: &mut u64) -> Fault {
    let member = usize::try_from(numbers.below(MEMBERS as u64)).unwrap();
    let victims = match numbers.below(10) {
        0..3 => Victims::Leader(member),
        3..7 => Victims::One(member),
        7..9 => Victims::AllBut(member),
        _ => Victims::All,
    };
    let victim = match victims {
        Victims::Leader(_) | Victims::One(_) => victims,
        Victims::AllBut(_) | Victims::All => Victims::Leader(member),
    };
    match numbers.below(20) {
        0..6 => Fault::Crash(victims),
        6..11 => {
            let ways = match numbers.below(4) {
                0 => Ways::Out,
                1 => Ways::In,
                _ => Ways::Both,
            };
            Fault::Part { victim, ways, cut: numbers.below(2) == 0 }
        }
        11..13 => {
            let by = 1 + numbers.below(CLOCK_MS_MAX);
            // Half of the steps are small enough to go unnoticed.
            let by = if numbers.below(2) == 0 { by } else { by % 90_000 };
            let by_ms = i64::try_from(by).unwrap();
            Fault::Clock { by_ms: if numbers.below(2) == 0 { by_ms } else { -by_ms } }
        }
        13..15 => {
            let how = match numbers.below(2) {
                0 => WriteFault::NotDone,
                _ => WriteFault::DoneButReported,
            };
            Fault::Disk { victim: victims, how }
        }
        15 => Fault::SlowDisks { ms: 1 + numbers.below(DISK_SLOW_MS_MAX) },
        16..18 if *changes > 0 => {
            *changes -= 1;
            Fault::Change(match numbers.below(3) {
                0 => Change::Add,
                1 => Change::Remove(member),
                _ => Change::ReplaceLost(member),
            })
        }
        _ => Fault::Weather(Weather {
            lost: numbers.below(100),
            reset: numbers.below(30),
            doubled: numbers.below(200),
            slow: numbers.below(300),
            slow_ms: 1 + numbers.below(1500),
        }),
    }
}

/// An injected fault, with what is needed to undo it.
pub(super) enum Present {
    Crashed(Vec<usize>),
    Parted(Vec<(Host, Host)>),
    Weather,
    ClockSet(i64),
    DiskFails(Vec<usize>),
    DisksSlow,
    /// Membership changes are not undone.
    Changed,
}

impl Victims {
    fn of(self, group: &Group) -> BTreeSet<usize> {
        match self {
            Self::Leader(otherwise) => BTreeSet::from([group.leader().unwrap_or(otherwise)]),
            Self::One(member) => BTreeSet::from([member]),
            Self::AllBut(spared) => {
                group.present().into_iter().filter(|member| *member != spared).collect()
            }
            Self::All => group.present(),
        }
    }
}

impl Fault {
    pub(super) async fn come(
        self,
        files: &Files,
        group: &mut Group,
        office: &mut Office,
        net: &Net,
    ) -> Result<Present, String> {
        Ok(match self {
            Self::Crash(victims) => {
                let victims = victims.of(group);
                for member in &victims {
                    group.crash(*member);
                }
                Present::Crashed(victims.into_iter().collect())
            }
            Self::Part { victim, ways, cut } => {
                let mut blocked = Vec::new();
                for member in victim.of(group) {
                    for other in group.present().into_iter().filter(|other| *other != member) {
                        let (member, other) = (Host::Member(member), Host::Member(other));
                        if matches!(ways, Ways::Out | Ways::Both) {
                            blocked.push((member, other));
                        }
                        if matches!(ways, Ways::In | Ways::Both) {
                            blocked.push((other, member));
                        }
                    }
                }
                net.block(&blocked, cut);
                Present::Parted(blocked)
            }
            Self::Weather(weather) => {
                net.set_weather(weather);
                Present::Weather
            }
            Self::Clock { by_ms } => {
                set_stray_clock(by_ms);
                Present::ClockSet(by_ms)
            }
            Self::Disk { victim, how } => {
                let victims = victim.of(group);
                for member in &victims {
                    group.fail_writes(*member, Some(how));
                }
                Present::DiskFails(victims.into_iter().collect())
            }
            Self::SlowDisks { ms } => {
                slow_disks(ms);
                Present::DisksSlow
            }
            Self::Change(change) => {
                office.change(change, files, group).await?;
                Present::Changed
            }
        })
    }
}

fn set_stray_clock(by_ms: i64) {
    if let Some(simulation) = present() {
        simulation.clocks.set_stray(by_ms);
    }
}

pub(super) fn slow_disks(ms: u64) {
    if let Some(simulation) = present() {
        simulation.disk_slow_ms.store(ms, Ordering::Relaxed);
    }
}

impl Present {
    pub(super) async fn go(self, group: &mut Group, net: &Net) -> Result<(), String> {
        match self {
            Self::Crashed(members) => {
                for member in members {
                    group.start(member).await?;
                }
            }
            Self::Parted(ways) => net.unblock(&ways),
            Self::Weather => net.set_weather(Weather::default()),
            Self::ClockSet(by_ms) => set_stray_clock(-by_ms),
            Self::DiskFails(members) => {
                for member in members {
                    group.mend_disk(member).await?;
                }
            }
            Self::DisksSlow => slow_disks(0),
            Self::Changed => {}
        }
        Ok(())
    }
}
