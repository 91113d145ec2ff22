//! Estimates with 95 % confidence intervals.

use serde::{Deserialize, Serialize};

/// The 97.5th percentile of the standard normal distribution.
const Z: f64 = 1.959_964;

/// A measured value and its 95 % confidence interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Estimate {
    pub value: f64,
    pub low: f64,
    pub high: f64,
}

impl Estimate {
    /// A proportion, with the Wilson score interval.
    pub(super) fn of_proportion(successes: u32, total: u32) -> Self {
        let total = f64::from(total.max(1));
        let (value, widening) = (f64::from(successes) / total, Z * Z / total);
        let margin = Z * ((value * (1.0 - value) + widening / 4.0) / total).sqrt();
        let end =
            |margin: f64| ((value + widening / 2.0 + margin) / (1.0 + widening)).clamp(0.0, 1.0);
        Self { value, low: end(-margin), high: end(margin) }
    }

    /// A rate of events, with Byar's approximation of the exact Poisson interval.
    pub(super) fn of_rate(events: u32, exposure: f64) -> Self {
        let end = |count: f64, z: f64| {
            count * (1.0 - 1.0 / (9.0 * count) + z / (3.0 * count.sqrt())).powi(3) / exposure
        };
        let count = f64::from(events);
        let low = if events == 0 { 0.0 } else { end(count, -Z) };
        Self { value: count / exposure, low, high: end(count + 1.0, Z) }
    }
}

pub(super) fn median(mut values: Vec<u64>) -> Option<u64> {
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are from Newcombe (1998), table II, and from tables of the exact Poisson interval.
    #[test]
    fn intervals_match_published_values() {
        for (estimate, low, high, tolerance) in [
            (Estimate::of_proportion(81, 263), 0.2553, 0.3662, 0.0001),
            (Estimate::of_proportion(0, 20), 0.0, 0.1611, 0.0001),
            (Estimate::of_rate(10, 1.0), 4.795, 18.390, 0.02),
            (Estimate::of_rate(0, 2.0), 0.0, 3.689 / 2.0, 0.02),
        ] {
            let error = (estimate.low - low).abs().max((estimate.high - high).abs());
            assert!(error < tolerance, "{estimate:?}");
        }
    }
}
