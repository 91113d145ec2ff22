//! Per-user baseline: known login networks and daily activity peaks.

use serde::{Deserialize, Serialize};

use crate::DAY_MS;
use crate::counting::seconds;
use crate::subject::{Network, high_bits};

const NETWORKS_PER_USER: usize = 8;
const HISTORY_DAYS: usize = 30;
/// A network counts as new for this long after the first login from it, so that an attacker's own login does not make
/// it trusted.
const NEW_NETWORK_MS: u64 = DAY_MS;
/// The baseline is the third-highest daily peak: an attacker needs three days to raise it, and a weekly job still sets
/// it.
const BASELINE_RANK: usize = 3;
/// Peaks are stored as one byte, on a logarithmic scale with this many steps for each doubling.
const STEPS_PER_DOUBLING: f64 = 8.0;

/// A quantity whose daily peak is recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Peak {
    Reads,
    DailyReads,
    Changes,
}

/// The long-lived state of one user.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Profile {
    /// (network hash, time of first login in seconds), most recently used first. Unused entries are zero.
    networks: [(u32, u32); NETWORKS_PER_USER],
    /// The latest day with a recorded peak, in days since the Unix epoch.
    day: u32,
    /// Daily values for each [`Peak`], starting at `day` and going back.
    peaks: [[u8; HISTORY_DAYS]; 3],
}

/// How a login changed the user's known networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Learned {
    Nothing,
    /// The user's first network, which is trusted at once.
    First,
    /// A new network other than the user's first.
    Another,
}

fn tag(network: Network) -> u32 {
    high_bits(network.digest()).max(1)
}

impl Profile {
    pub(crate) fn log_in(&mut self, network: Network, time_ms: u64) -> Learned {
        let tag = tag(network);
        if let Some(index) = self.networks.iter().position(|(known, _)| *known == tag) {
            self.networks[..=index].rotate_right(1);
            return Learned::Nothing;
        }
        let is_first = self.networks[0].0 == 0;
        self.networks.rotate_right(1);
        self.networks[0] = (tag, if is_first { 0 } else { seconds(time_ms) });
        if is_first { Learned::First } else { Learned::Another }
    }

    /// Whether this is the user's first network, or has been known for at least `NEW_NETWORK_MS`.
    pub(crate) fn is_familiar(&self, network: Network, time_ms: u64) -> bool {
        let tag = tag(network);
        self.networks.iter().any(|(known, since)| {
            *known == tag && seconds(time_ms).saturating_sub(*since) >= seconds(NEW_NETWORK_MS)
        })
    }

    /// Whether the network is unfamiliar. No network is new to a user whose logins were never seen.
    pub(crate) fn is_new(&self, network: Network, time_ms: u64) -> bool {
        self.networks[0].0 != 0 && !self.is_familiar(network, time_ms)
    }

    /// Whether a network other than the user's first was added in the last `span_ms`.
    pub(crate) fn added_network_within(&self, time_ms: u64, span_ms: u64) -> bool {
        let is_recent = |since: u32| seconds(time_ms).saturating_sub(since) <= seconds(span_ms);
        self.networks.iter().any(|(_, since)| *since > 0 && is_recent(*since))
    }

    /// Records a value, and returns whether it raised today's peak.
    pub(crate) fn record(&mut self, peak: Peak, time_ms: u64, value: u32) -> bool {
        let elapsed_days = self.days_passed(time_ms);
        for days in &mut self.peaks {
            days.rotate_right(elapsed_days);
            days[..elapsed_days].fill(0);
        }
        self.day = self.day.max(day_of(time_ms));
        #[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
        let level = (f64::from(value).log2() * STEPS_PER_DOUBLING).ceil() as u8;
        let today = &mut self.peaks[peak as usize][0];
        let is_raised = level > *today;
        *today = level.max(*today);
        is_raised
    }

    /// The baseline, from the days before today.
    pub(crate) fn baseline(&self, peak: Peak, time_ms: u64) -> f64 {
        let elapsed_days = self.days_passed(time_ms);
        let mut days = self.peaks[peak as usize];
        days[HISTORY_DAYS - elapsed_days..].fill(0);
        if elapsed_days == 0 {
            days[0] = 0;
        }
        let level = *days.select_nth_unstable(HISTORY_DAYS - BASELINE_RANK).1;
        (f64::from(level) / STEPS_PER_DOUBLING).exp2()
    }

    fn days_passed(&self, time_ms: u64) -> usize {
        (day_of(time_ms).saturating_sub(self.day) as usize).min(HISTORY_DAYS)
    }
}

fn day_of(time_ms: u64) -> u32 {
    u32::try_from(time_ms / DAY_MS).unwrap_or(u32::MAX)
}
