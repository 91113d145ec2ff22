//! Signed clock readings, from which log time is derived, and the clock used to check callers' timestamps: the local
//! clock, corrected if a majority of members disagrees with it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use coffer_model::encoding::{decode, encode};
use coffer_model::id::MemberId;
use coffer_model::log::ClockReading;
use coffer_model::session::CLOCK_SKEW_MS_MAX;
use coffer_model::signing::{Domain, Signer};
use coffer_model::time::LogTime;
use coffer_proto::internal as pb;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::cluster::group::Group;
use crate::cluster::member_channels::MemberChannels;

/// Extra wait for the remaining members once a majority has replied. With all readings the median excludes outliers;
/// with a bare majority it is the slowest clock.
const STRAGGLERS_TIMEOUT: Duration = Duration::from_millis(40);

/// How often a member compares its clock with the others'.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);
/// Retry interval while too few members reply.
const COMPARE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether the local clock was stepped.
const STEP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a clock comparison. No caller waits for it, and it is small relative to `CORRECTION_THRESHOLD_MS`.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(3);
/// Offset at which a clock is corrected: half the skew allowed to callers, so that a timestamp that is right by one
/// member's clock is not rejected by another.
const CORRECTION_THRESHOLD_MS: u64 = CLOCK_SKEW_MS_MAX / 2;

/// The clock used to check session proofs. Without correction, a member with a wrong clock would reject all callers
/// and, as leader, block all writes. Readings for log time are never corrected.
#[derive(Debug)]
pub(crate) struct Clock {
    correction_ms: AtomicI64,
    #[cfg(test)]
    simulated: Option<crate::member::simulation::MemberClock>,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self {
            correction_ms: AtomicI64::new(0),
            #[cfg(test)]
            simulated: crate::member::simulation::clock(),
        }
    }

    /// The corrected time, in milliseconds since the Unix epoch.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.uncorrected_unix_ms().saturating_add_signed(self.correction_ms.load(Ordering::Relaxed))
    }

    fn uncorrected_unix_ms(&self) -> u64 {
        #[cfg(test)]
        if let Some(clock) = &self.simulated {
            return clock.unix_ms();
        }
        unix_ms()
    }

    /// Periodically compares this member's clock with the others' until cancelled.
    pub(crate) async fn watch(
        group: Arc<Group>,
        channels: MemberChannels,
        stop: CancellationToken,
    ) {
        loop {
            let readings = tokio::select! {
                () = stop.cancelled() => return,
                readings = others(&group, &channels) => readings,
            };
            let members = group.descriptor().members.len();
            let own_ms = group.clock.uncorrected_unix_ms();
            let pause = match correction(own_ms, &readings, members) {
                Some(correction) => {
                    group.clock.correct(correction);
                    COMPARE_INTERVAL
                }
                None => COMPARE_RETRY_INTERVAL,
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = sleep_unless_stepped(|| group.clock.uncorrected_unix_ms(), own_ms, pause) => {}
            }
        }
    }

    fn correct(&self, correction_ms: i64) {
        let before = self.correction_ms.swap(correction_ms, Ordering::Relaxed);
        match (before, correction_ms) {
            (0, 0) => {}
            (0, wrong) => tracing::warn!(
                off_ms = -wrong,
                "this member's clock differs from the other members'; using their time until it is corrected"
            ),
            (_, 0) => tracing::info!("this member's clock is back in sync"),
            _ => {}
        }
    }
}

/// Sleeps for `pause`, but returns early if the clock is stepped, which invalidates the correction. `own_ms` is the
/// clock's current reading.
async fn sleep_unless_stepped(clock: impl Fn() -> u64, own_ms: u64, pause: Duration) {
    let start = Instant::now();
    while let Some(left) = pause.checked_sub(start.elapsed()).filter(|left| !left.is_zero()) {
        sleep(left.min(STEP_CHECK_INTERVAL)).await;
        let elapsed_ms = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        if clock().abs_diff(own_ms.saturating_add(elapsed_ms)) >= CORRECTION_THRESHOLD_MS {
            return;
        }
    }
}

/// Reads the clocks of the other members that reply in time.
async fn others(group: &Group, channels: &MemberChannels) -> Vec<u64> {
    let mut requests: FuturesUnordered<_> =
        group.others().iter().map(|member| fetch_reading(group, channels, member.id)).collect();
    let deadline = Instant::now() + COMPARE_TIMEOUT;
    let mut readings = Vec::new();
    while let Ok(Some(answer)) = timeout_at(deadline, requests.next()).await {
        readings.extend(answer.map(|reading| reading.time.unix_ms()));
    }
    readings
}

/// The offset from this member's clock to the median, or zero if it is small. `None` if the other members that replied
/// are not a majority on their own.
fn correction(own_ms: u64, others: &[u64], members: usize) -> Option<i64> {
    if others.len() <= members / 2 {
        return None;
    }
    let mut all = [others, &[own_ms]].concat();
    all.sort_unstable();
    let median = all[(all.len() - 1) / 2];
    if own_ms.abs_diff(median) < CORRECTION_THRESHOLD_MS {
        return Some(0);
    }
    i64::try_from(i128::from(median) - i128::from(own_ms)).ok()
}

/// The clock of this machine, in milliseconds since the Unix epoch.
pub(crate) fn unix_ms() -> u64 {
    #[cfg(test)]
    if let Some(now) = crate::member::simulation::unix_ms() {
        return now;
    }
    coffer_service::clock::now_ms()
}

/// A signed reading of this member's uncorrected clock.
pub(crate) fn own_reading(group: &Group) -> ClockReading {
    let time = LogTime::from_unix_ms(group.clock.uncorrected_unix_ms());
    let bytes = encode(&(group.me, time));
    let signature = group.identity.sign(Domain::ClockReading, &group.cluster(), &bytes);
    ClockReading { member: group.me, time, signature }
}

/// Collects valid readings, sorted by member. `None` if no majority replies within `timeout`.
pub(crate) async fn readings(
    group: &Arc<Group>,
    channels: &MemberChannels,
    timeout: Duration,
) -> Option<Vec<ClockReading>> {
    let mut requests: FuturesUnordered<_> =
        group.others().iter().map(|member| fetch_reading(group, channels, member.id)).collect();
    let majority = group.descriptor().members.len() / 2 + 1;
    let mut readings = vec![own_reading(group)];
    let mut deadline = Instant::now() + timeout;
    let mut is_deadline_shortened = false;
    loop {
        if readings.len() >= majority && !is_deadline_shortened {
            deadline = deadline.min(Instant::now() + STRAGGLERS_TIMEOUT);
            is_deadline_shortened = true;
        }
        match timeout_at(deadline, requests.next()).await {
            Ok(Some(Some(reading))) => readings.push(reading),
            Ok(Some(None)) => {}
            Ok(None) | Err(_) => break,
        }
    }
    readings.sort_by_key(|reading| reading.member);
    (readings.len() >= majority).then_some(readings)
}

/// The time to which a tick with these readings advances the log: their lower median.
pub(crate) fn tick_time(readings: &[ClockReading]) -> Option<LogTime> {
    let mut times: Vec<LogTime> = readings.iter().map(|reading| reading.time).collect();
    times.sort_unstable();
    times.get(times.len().checked_sub(1)? / 2).copied()
}

/// Fetches and verifies one member's reading.
async fn fetch_reading(
    group: &Group,
    channels: &MemberChannels,
    member: MemberId,
) -> Option<ClockReading> {
    let answer =
        channels.raft(member)?.read_clock(pb::ReadClockRequest {}).await.ok()?.into_inner();
    let reading: ClockReading = decode("clock reading", &answer.reading).ok()?;
    let bytes = encode(&(reading.member, reading.time));
    let key = group.descriptor().member_key(member)?;
    let is_valid = reading.member == member
        && key.verify(Domain::ClockReading, &group.cluster(), &bytes, &reading.signature).is_ok();
    if !is_valid {
        // One invalid reading would invalidate the whole tick.
        tracing::warn!(%member, "a member sent another member's clock reading");
    }
    is_valid.then_some(reading)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const NOW: u64 = 1_800_000_000_000;

    #[tokio::test(start_paused = true)]
    async fn stepped_clock_is_rechecked_immediately() {
        let start = Instant::now();
        let elapsed_ms = || u64::try_from(start.elapsed().as_millis()).unwrap_or(0);
        sleep_unless_stepped(|| NOW + elapsed_ms(), NOW, COMPARE_INTERVAL).await;
        assert_eq!(start.elapsed().as_secs(), 10);
        let own_ms = NOW + elapsed_ms();
        let set = || NOW + elapsed_ms() - if elapsed_ms() < 14_000 { 0 } else { HOUR };
        sleep_unless_stepped(set, own_ms, COMPARE_INTERVAL).await;
        assert_eq!(start.elapsed().as_secs(), 14);
    }

    /// A single member with a wrong clock cannot cause another to correct its own.
    #[test]
    fn clock_correction_requires_majority() {
        type Row = (&'static str, u64, &'static [u64], usize, Option<i64>);
        let rows: [Row; 10] = [
            ("right", NOW, &[NOW + 5, NOW - 7], 3, Some(0)),
            ("an hour ahead", NOW + HOUR, &[NOW, NOW + 9], 3, Some(9 - 3_600_000)),
            ("an hour behind", NOW - HOUR, &[NOW, NOW + 9], 3, Some(3_600_000)),
            ("one liar behind", NOW, &[NOW - HOUR, NOW + 1], 3, Some(0)),
            ("one liar ahead", NOW, &[NOW + HOUR, NOW + 1], 3, Some(0)),
            ("one silent, one liar", NOW, &[NOW + HOUR], 3, None),
            ("alone", NOW, &[], 1, None),
            ("one of two", NOW, &[NOW + HOUR], 2, None),
            ("two liars of five", NOW, &[0, 1, NOW + 2, NOW + 3], 5, Some(0)),
            ("nearly wrong", NOW, &[NOW + 59_999, NOW + 60_000], 3, Some(0)),
        ];
        for (what, own_ms, others, members, expected) in rows {
            assert_eq!(correction(own_ms, others, members), expected, "{what}");
        }
    }
}
