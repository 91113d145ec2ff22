//! Simulated member clocks with offset and drift. One faulty clock per run may be stepped by hours; the others stay
//! nearly correct.

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_history::SeededRng;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::BEGIN_UNIX_MS;
use super::group::HOSTS;

/// Maximum initial offset.
const OFFSET_MS_MAX: u64 = 1500;
/// Maximum drift.
const DRIFT_PPM_MAX: u64 = 500;

#[derive(Clone, Copy, Debug)]
struct Clock {
    offset_ms: i64,
    drift_ppm: i64,
}

impl Clock {
    fn unix_ms(&self, elapsed_ms: u64) -> u64 {
        let elapsed = i64::try_from(elapsed_ms).unwrap();
        let off = self.offset_ms + elapsed * self.drift_ppm / 1_000_000;
        (BEGIN_UNIX_MS + elapsed_ms).saturating_add_signed(off)
    }
}

pub(super) struct Clocks {
    began: Instant,
    faulty: usize,
    clocks: Mutex<[Clock; HOSTS]>,
    /// When the faulty clock was stepped, in milliseconds since the start of the run.
    set: Mutex<BTreeSet<u64>>,
}

impl Clocks {
    pub(super) fn new(began: Instant, mut rng: SeededRng, faulty: usize) -> Arc<Self> {
        let mut signed_below = |bound: u64| {
            let number = i64::try_from(rng.below(2 * bound + 1)).unwrap();
            number - i64::try_from(bound).unwrap()
        };
        let clocks = std::array::from_fn(|_| Clock {
            offset_ms: signed_below(OFFSET_MS_MAX),
            drift_ppm: signed_below(DRIFT_PPM_MAX),
        });
        Arc::new(Self { began, faulty, clocks: Mutex::new(clocks), set: Mutex::default() })
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap()
    }

    pub(super) fn true_unix_ms(&self) -> u64 {
        BEGIN_UNIX_MS + self.elapsed_ms()
    }

    fn unix_ms(&self, member: usize) -> u64 {
        self.clocks.lock()[member].unix_ms(self.elapsed_ms())
    }

    /// Steps the faulty clock forward or back.
    pub(super) fn step_faulty(&self, by_ms: i64) {
        self.clocks.lock()[self.faulty].offset_ms += by_ms;
        self.set.lock().insert(self.elapsed_ms());
    }

    /// Whether the faulty clock was ever stepped, which can make its member reject callers for a while.
    pub(super) fn was_stepped(&self) -> bool {
        !self.set.lock().is_empty()
    }

    /// Upper bound on log time: the latest reading of the non-faulty clocks. They are monotonic, so this also bounds
    /// all earlier ticks.
    pub(super) fn latest_of_majority_ms(&self) -> u64 {
        let elapsed = self.elapsed_ms();
        let clocks = self.clocks.lock().into_iter().enumerate();
        let correct = clocks.filter(|(member, _)| *member != self.faulty);
        correct.map(|(_, clock)| clock.unix_ms(elapsed)).max().unwrap_or(0)
    }
}

#[derive(Clone)]
pub(crate) struct MemberClock {
    clocks: Arc<Clocks>,
    member: usize,
}

impl MemberClock {
    pub(super) fn new(clocks: &Arc<Clocks>, member: usize) -> Self {
        Self { clocks: Arc::clone(clocks), member }
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        self.clocks.unix_ms(self.member)
    }
}

impl std::fmt::Debug for MemberClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the clock of member {}", self.member)
    }
}
