//! Deduplication of audit events: identical events within a window become one line with a count, so that a flood of
//! rejections cannot displace other lines.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use super::{Decision, Event};

/// The deduplication window.
pub(super) const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of distinct events tracked. Further allowed events are logged individually.
const KINDS_MAX: usize = 10_000;
/// After this many rejections of one caller in a window, they are grouped by action and reason only.
const OF_CALLER_MAX: u64 = 100;
/// After this many rejections in total in a window, they are grouped by reason only.
const OF_ALL_MAX: u64 = 10_000;

/// The events of the current window, grouped by key.
pub(super) struct Folding {
    since: Instant,
    hasher: RandomState,
    kinds: HashMap<u64, Folded>,
    refusals: HashMap<u64, u64>,
    refusals_of_all: u64,
}

/// The latest event of a group, and the number not yet logged.
struct Folded {
    latest: Option<Event>,
    count: u64,
}

impl Folding {
    pub(super) fn new(now: Instant) -> Self {
        let (hasher, kinds, refusals) = (RandomState::new(), HashMap::new(), HashMap::new());
        Self { since: now, hasher, kinds, refusals, refusals_of_all: 0 }
    }

    /// Adds an event. Returns it if it is the first of its group in this window.
    pub(super) fn take(&mut self, event: Event) -> Option<Event> {
        let kind = self.kind(&event);
        match self.kinds.get_mut(&kind) {
            Some(folded) => {
                folded.count += event.count.unwrap_or(1);
                folded.latest = Some(event);
                None
            }
            None => {
                // Rejection groups are already bounded by the coarser keys.
                if self.kinds.len() < KINDS_MAX || event.decision != Decision::Allowed {
                    self.kinds.insert(kind, Folded { latest: None, count: 0 });
                }
                Some(event)
            }
        }
    }

    /// Returns the aggregated events if the window has ended.
    pub(super) fn end(&mut self, now: Instant) -> Vec<Event> {
        if now.saturating_duration_since(self.since) < WINDOW {
            return Vec::new();
        }
        self.finish(now)
    }

    /// Ends the window immediately.
    pub(super) fn finish(&mut self, now: Instant) -> Vec<Event> {
        self.since = now;
        self.refusals.clear();
        self.refusals_of_all = 0;
        let counted = self.take_counted();
        self.kinds.clear();
        counted
    }

    /// Returns the events aggregated so far. The window and its limits continue.
    pub(super) fn take_counted(&mut self) -> Vec<Event> {
        let kinds = self.kinds.values_mut().filter_map(|Folded { latest, count }| {
            let count = Some(std::mem::take(count)).filter(|count| *count > 1);
            latest.take().map(|latest| Event { count, ..latest })
        });
        kinds.collect()
    }

    /// The grouping key. It ignores time and trace.
    fn kind(&mut self, event: &Event) -> u64 {
        let Event { subject, decision, reason, user_agent, action, objects, .. } = event;
        // Ignore the port, which differs per connection.
        let from = event.from.as_deref().map(address_of);
        if *decision == Decision::Allowed {
            return self.hasher.hash_one((action, subject, from, user_agent, objects, reason));
        }
        self.refusals_of_all += 1;
        let why = (decision, reason);
        if self.refusals_of_all > OF_ALL_MAX {
            return self.hasher.hash_one(why);
        }
        let of_caller = self.refusals.entry(self.hasher.hash_one(from)).or_default();
        *of_caller += 1;
        if *of_caller > OF_CALLER_MAX {
            self.hasher.hash_one((from, action, why))
        } else {
            self.hasher.hash_one((action, subject, from, user_agent, objects, why))
        }
    }
}

/// An address without its port.
fn address_of(from: &str) -> &str {
    match from.rsplit_once(':') {
        Some((address, _)) if !address.contains(':') || address.ends_with(']') => address,
        _ => from,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::audit::log::tests::event;

    #[test]
    fn addresses_are_told_from_ports() {
        for (from, address) in [
            ("192.0.2.1:7", "192.0.2.1"),
            ("192.0.2.1", "192.0.2.1"),
            ("[2001:db8::1]:7", "[2001:db8::1]"),
            ("2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(address_of(from), address);
        }
    }

    /// A flood of distinct rejections produces few lines and does not hide another caller's event.
    #[test]
    fn a_flood_makes_few_lines() {
        let now = Instant::now();
        let mut folding = Folding::new(now);
        let mut lines = Vec::new();
        for number in 0..100_000_u32 {
            let mut refused = event("read", Decision::Denied);
            refused.from = Some(format!("192.0.2.{}:{}", number % 200, number % 60_000));
            refused.subject.object = Some(number.to_string());
            refused.reason = Some("DENIED".to_owned());
            lines.extend(folding.take(refused));
            if number == 90_000 {
                lines.extend(folding.take(event("remove", Decision::Allowed)));
            }
        }
        assert!(folding.end(now).is_empty(), "the window is not over");
        lines.extend(folding.end(now + WINDOW));
        assert!(lines.len() <= 10_100, "{}", lines.len());
        let told: u64 = lines.iter().map(|line| line.count.unwrap_or(1)).sum();
        assert_eq!(told, 100_001);
        assert_eq!(lines.iter().filter(|line| &*line.action == "remove").count(), 1);
    }
}
