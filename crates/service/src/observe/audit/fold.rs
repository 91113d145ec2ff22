//! Deduplication of audit events: identical events within a window become one line with a count, so that a flood of
//! rejections cannot displace other lines.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use super::{Decision, Event};

pub(super) const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of distinct events tracked. Further allowed events are logged individually.
const GROUPS_MAX: usize = 10_000;
/// After this many rejections of one caller in a window, they are grouped by action and reason only.
const CALLER_REJECTIONS_MAX: u64 = 100;
/// After this many rejections in total in a window, they are grouped by reason only.
const TOTAL_REJECTIONS_MAX: u64 = 10_000;

/// The events of the current window, grouped by key.
pub(super) struct Deduplicator {
    since: Instant,
    hasher: RandomState,
    groups: HashMap<u64, Group>,
    rejections: HashMap<u64, u64>,
    total_rejections: u64,
}

/// The latest event of a group, and the number of its events not yet logged.
struct Group {
    latest: Option<Event>,
    count: u64,
}

impl Deduplicator {
    pub(super) fn new(now: Instant) -> Self {
        let (hasher, groups, rejections) = (RandomState::new(), HashMap::new(), HashMap::new());
        Self { since: now, hasher, groups, rejections, total_rejections: 0 }
    }

    /// Adds an event. Returns it if it is the first of its group in this window.
    pub(super) fn take(&mut self, event: Event) -> Option<Event> {
        let key = self.group_key(&event);
        match self.groups.get_mut(&key) {
            Some(group) => {
                group.count += event.count.unwrap_or(1);
                group.latest = Some(event);
                None
            }
            None => {
                // Rejections are exempt from `GROUPS_MAX`: the rejection limits already bound their number of groups.
                if self.groups.len() < GROUPS_MAX || event.decision != Decision::Allowed {
                    self.groups.insert(key, Group { latest: None, count: 0 });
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
        self.rejections.clear();
        self.total_rejections = 0;
        let counted = self.take_counted();
        self.groups.clear();
        counted
    }

    /// Returns the events aggregated so far. The window and its limits continue.
    pub(super) fn take_counted(&mut self) -> Vec<Event> {
        let groups = self.groups.values_mut().filter_map(|Group { latest, count }| {
            let count = Some(std::mem::take(count)).filter(|count| *count > 1);
            latest.take().map(|latest| Event { count, ..latest })
        });
        groups.collect()
    }

    /// The grouping key. It ignores time and trace.
    fn group_key(&mut self, event: &Event) -> u64 {
        let Event { subject, decision, reason, user_agent, action, objects, .. } = event;
        // Ignore the port, which differs per connection.
        let from = event.from.as_deref().map(strip_port);
        if *decision == Decision::Allowed {
            return self.hasher.hash_one((action, subject, from, user_agent, objects, reason));
        }
        self.total_rejections += 1;
        let outcome = (decision, reason);
        if self.total_rejections > TOTAL_REJECTIONS_MAX {
            return self.hasher.hash_one(outcome);
        }
        let caller_count = self.rejections.entry(self.hasher.hash_one(from)).or_default();
        *caller_count += 1;
        if *caller_count > CALLER_REJECTIONS_MAX {
            self.hasher.hash_one((from, action, outcome))
        } else {
            self.hasher.hash_one((action, subject, from, user_agent, objects, outcome))
        }
    }
}

/// An address without its port.
fn strip_port(from: &str) -> &str {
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
    fn port_is_stripped() {
        for (from, address) in [
            ("192.0.2.1:7", "192.0.2.1"),
            ("192.0.2.1", "192.0.2.1"),
            ("[2001:db8::1]:7", "[2001:db8::1]"),
            ("2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(strip_port(from), address);
        }
    }

    /// A flood of distinct rejections produces few lines and does not hide another caller's event.
    #[test]
    fn rejection_flood_is_aggregated() {
        let now = Instant::now();
        let mut dedup = Deduplicator::new(now);
        let mut lines = Vec::new();
        for number in 0..100_000_u32 {
            let mut rejected = event("read", Decision::Denied);
            rejected.from = Some(format!("192.0.2.{}:{}", number % 200, number % 60_000));
            rejected.subject.object = Some(number.to_string());
            rejected.reason = Some("DENIED".to_owned());
            lines.extend(dedup.take(rejected));
            if number == 90_000 {
                lines.extend(dedup.take(event("remove", Decision::Allowed)));
            }
        }
        assert!(dedup.end(now).is_empty(), "the window is not over");
        lines.extend(dedup.end(now + WINDOW));
        assert!(lines.len() <= 10_100, "{}", lines.len());
        let total: u64 = lines.iter().map(|line| line.count.unwrap_or(1)).sum();
        assert_eq!(total, 100_001);
        assert_eq!(lines.iter().filter(|line| &*line.action == "remove").count(), 1);
    }
}
