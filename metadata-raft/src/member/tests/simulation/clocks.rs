//! The members' clocks: each has an offset, runs a little too fast or too slow, and may be set. One member of
//! a run, the stray one, has a clock that may be hours wrong; those of the others are nearly right.

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_history::Numbers;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::BEGIN_UNIX_MS;
use super::group::HOSTS;

/// How far a clock that nobody sets is off when a run begins, at most.
const OFFSET_MS_MAX: u64 = 1500;
/// How much too fast or too slow it runs, at most, in millionths.
const DRIFT_PPM_MAX: u64 = 500;

/// One clock.
#[derive(Clone, Copy, Debug)]
struct Clock {
    offset_ms: i64,
    drift_ppm: i64,
}

impl Clock {
    fn unix_ms(&self, passed_ms: u64) -> u64 {
        let passed = i64::try_from(passed_ms).unwrap();
        let off = self.offset_ms + passed * self.drift_ppm / 1_000_000;
        (BEGIN_UNIX_MS + passed_ms).saturating_add_signed(off)
    }
}

/// The clocks of a run.
pub(super) struct Clocks {
    began: Instant,
    stray: usize,
    clocks: Mutex<[Clock; HOSTS]>,
    /// The moments at which the stray clock was set, in milliseconds of the run: proofs are refused then.
    set: Mutex<BTreeSet<u64>>,
}

impl Clocks {
    pub(super) fn new(began: Instant, mut numbers: Numbers, stray: usize) -> Arc<Self> {
        let mut either = |most: u64| {
            let number = i64::try_from(numbers.below(2 * most + 1)).unwrap();
            number - i64::try_from(most).unwrap()
        };
        let clocks = std::array::from_fn(|_| Clock {
            offset_ms: either(OFFSET_MS_MAX),
            drift_ppm: either(DRIFT_PPM_MAX),
        });
        Arc::new(Self { began, stray, clocks: Mutex::new(clocks), set: Mutex::default() })
    }

    fn passed_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap()
    }

    /// What time it really is.
    pub(super) fn true_unix_ms(&self) -> u64 {
        BEGIN_UNIX_MS + self.passed_ms()
    }

    fn unix_ms(&self, member: usize) -> u64 {
        self.clocks.lock()[member].unix_ms(self.passed_ms())
    }

    /// Sets the stray clock forward or back.
    pub(super) fn set_stray(&self, by_ms: i64) {
        self.clocks.lock()[self.stray].offset_ms += by_ms;
        self.set.lock().insert(self.passed_ms());
    }

    /// Whether the stray clock was ever set: callers may be refused by it until it is noticed.
    pub(super) fn was_set(&self) -> bool {
        !self.set.lock().is_empty()
    }

    /// The latest time that log time may have come to: what the latest of the clocks says that are nearly
    /// right. They never go back, so this was the latest at all times before.
    pub(super) fn latest_of_majority_ms(&self) -> u64 {
        let passed = self.passed_ms();
        let clocks = self.clocks.lock().into_iter().enumerate();
        let right = clocks.filter(|(member, _)| *member != self.stray);
        right.map(|(_, clock)| clock.unix_ms(passed)).max().unwrap_or(0)
    }
}

/// The clock of one member.
#[derive(Clone)]
pub(crate) struct MemberClock {
    clocks: Arc<Clocks>,
    member: usize,
}

impl MemberClock {
    pub(super) fn new(clocks: &Arc<Clocks>, member: usize) -> Self {
        Self { clocks: Arc::clone(clocks), member }
    }

    /// What it says, in milliseconds since the Unix epoch.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.clocks.unix_ms(self.member)
    }
}

impl std::fmt::Debug for MemberClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the clock of member {}", self.member)
    }
}
