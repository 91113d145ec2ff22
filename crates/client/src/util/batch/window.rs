//! Congestion window for batched calls. Calls share one link and each has a timeout, so with more bytes in flight than
//! the link carries in that time, all of them would fail.

use std::time::Duration;

use tokio::time::Instant;

/// Target time to transfer the bytes in flight, well below every timeout.
const TARGET_TRANSFER_TIME: Duration = Duration::from_secs(3);
/// Initial and minimum window size: one full chunk.
const BYTES_MIN: usize = 1 << 20;

/// A congestion window, sized by how long calls take.
pub(super) struct Window {
    bytes: usize,
    in_flight: usize,
}

/// A call in flight.
pub(super) struct Call {
    bytes: usize,
    /// Total bytes in flight when the call started, including its own.
    in_flight_at_start: usize,
    began: Instant,
}

impl Window {
    pub(super) const fn new() -> Self {
        Self { bytes: BYTES_MIN, in_flight: 0 }
    }

    /// Returns the byte budget of the next call, or `None` if its first item does not fit yet.
    pub(super) fn budget_for(&self, first_bytes: usize) -> Option<usize> {
        let available = self.bytes.saturating_sub(self.in_flight);
        (self.in_flight == 0 || first_bytes <= available).then_some(available)
    }

    pub(super) fn begin(&mut self, bytes: usize) -> Call {
        self.in_flight += bytes;
        Call { bytes, in_flight_at_start: self.in_flight, began: Instant::now() }
    }

    pub(super) fn succeeded(&mut self, call: &Call) {
        self.in_flight -= call.bytes;
        let elapsed = call.began.elapsed();
        let scale_to_target = |bytes: usize| {
            let bytes =
                bytes as u128 * TARGET_TRANSFER_TIME.as_micros() / elapsed.as_micros().max(1);
            usize::try_from(bytes).unwrap_or(usize::MAX)
        };
        if elapsed > TARGET_TRANSFER_TIME * 2 {
            self.bytes = scale_to_target(call.in_flight_at_start).clamp(BYTES_MIN, self.bytes);
        } else if elapsed < TARGET_TRANSFER_TIME {
            // The call may have overtaken earlier ones, so only its own bytes measure the link speed.
            self.bytes = self
                .bytes
                .max(scale_to_target(call.bytes))
                .max(call.in_flight_at_start + call.bytes);
        }
    }

    /// Records a call that did not transfer its bytes. A slow failure resets the window.
    pub(super) fn failed(&mut self, call: &Call) {
        self.in_flight -= call.bytes;
        if call.began.elapsed() > TARGET_TRANSFER_TIME * 2 {
            self.bytes = BYTES_MIN;
        }
    }
}
