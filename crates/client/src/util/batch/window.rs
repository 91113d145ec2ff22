//! Congestion window for batched calls. Calls share one link and each has a timeout, so with more bytes in flight than
//! the link carries in that time, all of them would fail.

use std::time::Duration;

use tokio::time::Instant;

/// Target time to transfer the bytes in flight, well below every timeout.
const CARRIED_WITHIN: Duration = Duration::from_secs(3);
/// Initial and minimum window size: one full chunk.
const BYTES_MIN: usize = 1 << 20;

/// A congestion window, sized by how long calls take.
pub(super) struct Window {
    bytes: usize,
    underway: usize,
}

/// A call in flight.
pub(super) struct Call {
    bytes: usize,
    /// Total bytes in flight when the call started, including its own.
    with_earlier: usize,
    began: Instant,
}

impl Window {
    pub(super) const fn new() -> Self {
        Self { bytes: BYTES_MIN, underway: 0 }
    }

    /// Returns the byte budget of the next call, or `None` if its first item does not fit yet.
    pub(super) fn room_for(&self, first_bytes: usize) -> Option<usize> {
        let room = self.bytes.saturating_sub(self.underway);
        (self.underway == 0 || first_bytes <= room).then_some(room)
    }

    pub(super) fn begin(&mut self, bytes: usize) -> Call {
        self.underway += bytes;
        Call { bytes, with_earlier: self.underway, began: Instant::now() }
    }

    pub(super) fn answered(&mut self, call: &Call) {
        self.underway -= call.bytes;
        let took = call.began.elapsed();
        let carried = |bytes: usize| {
            let bytes = bytes as u128 * CARRIED_WITHIN.as_micros() / took.as_micros().max(1);
            usize::try_from(bytes).unwrap_or(usize::MAX)
        };
        if took > CARRIED_WITHIN * 2 {
            self.bytes = carried(call.with_earlier).clamp(BYTES_MIN, self.bytes);
        } else if took < CARRIED_WITHIN {
            // The call may have overtaken earlier ones, so only its own bytes measure the link speed.
            self.bytes = self.bytes.max(carried(call.bytes)).max(call.with_earlier + call.bytes);
        }
    }

    /// Records a call that did not transfer its bytes. A slow failure resets the window.
    pub(super) fn failed(&mut self, call: &Call) {
        self.underway -= call.bytes;
        if call.began.elapsed() > CARRIED_WITHIN * 2 {
            self.bytes = BYTES_MIN;
        }
    }
}
