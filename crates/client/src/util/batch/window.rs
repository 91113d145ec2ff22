//! How many bytes calls may have under way. Calls share one line and each has a time limit: with more under way than the line
//! carries in that time, none of them would ever end.

use std::time::Duration;

use tokio::time::Instant;

/// What is under way should take this long, which is well below every time limit.
const CARRIED_WITHIN: Duration = Duration::from_secs(3);
/// The size before anything is known of the line, and the least: one whole chunk.
const BYTES_MIN: usize = 1 << 20;

/// A congestion window, sized by how long calls take.
pub(super) struct Window {
    bytes: usize,
    underway: usize,
}

/// A call that is under way.
pub(super) struct Call {
    bytes: usize,
    /// Its bytes and those that were under way before it.
    with_earlier: usize,
    began: Instant,
}

impl Window {
    pub(super) const fn new() -> Self {
        Self { bytes: BYTES_MIN, underway: 0 }
    }

    /// How many bytes the next call may take; none where it has to wait, as its first item has too many.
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
            // It may have overtaken the earlier calls, so only its own bytes show how fast the line is.
            self.bytes = self.bytes.max(carried(call.bytes)).max(call.with_earlier + call.bytes);
        }
    }

    /// The call has ended without carrying its bytes. Where that took long, the line is measured anew.
    pub(super) fn failed(&mut self, call: &Call) {
        self.underway -= call.bytes;
        if call.began.elapsed() > CARRIED_WITHIN * 2 {
            self.bytes = BYTES_MIN;
        }
    }
}
