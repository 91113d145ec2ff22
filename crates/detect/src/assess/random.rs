//! Seeded random numbers for generated traffic.

use std::ops::Range;

use crate::subject::{Id, Network, high_bits, mix};

pub(super) struct Random {
    seed: u64,
    counter: u64,
}

impl Random {
    pub(super) const fn new(seed: u64) -> Self {
        Self { seed: mix(0, seed), counter: 0 }
    }

    pub(super) const fn next(&mut self) -> u64 {
        self.counter += 1;
        mix(self.seed, self.counter)
    }

    pub(super) fn chance(&mut self, probability: f64) -> bool {
        self.fraction() < probability
    }

    /// Whether an event that occurs `times` times a year occurs today.
    pub(super) fn yearly(&mut self, times: f64) -> bool {
        self.chance(times / 365.0)
    }

    pub(super) fn uniform(&mut self, range: Range<u64>) -> u64 {
        range.start + self.next() % (range.end - range.start).max(1)
    }

    /// A log-uniform number: each order of magnitude is equally likely.
    #[expect(clippy::cast_possible_truncation, reason = "the result is within the range")]
    pub(super) fn size(&mut self, low: u32, high: u32) -> u32 {
        let ratio = (f64::from(high) + 1.0) / f64::from(low.max(1));
        (f64::from(low.max(1)) * ratio.powf(self.fraction())) as u32
    }

    pub(super) fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[high_bits(self.next()) as usize % items.len()]
    }

    pub(super) fn id(&mut self) -> Id {
        Id((u128::from(self.next()) << 64 | u128::from(self.next())).to_le_bytes())
    }

    pub(super) fn network(&mut self) -> Network {
        let [a, b, c, d, e, f, ..] = self.next().to_le_bytes();
        if self.chance(0.7) { Network::V4([a, b, c]) } else { Network::V6([a, b, c, d, e, f]) }
    }

    fn fraction(&mut self) -> f64 {
        f64::from(high_bits(self.next())) / (f64::from(u32::MAX) + 1.0)
    }
}
