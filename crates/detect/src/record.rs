//! The long-lived state as records, which members save and exchange (`docs/formats/detection.md`).
//!
//! Each record has a key and a version, and the highest version wins. Members therefore converge whatever the order in
//! which they merge. Sliding windows are not records: they start empty on a new leader.

use serde::{Deserialize, Serialize};

use crate::alerts::{Decoy, Expectation, Finding, insert_bounded, would_be_evicted};
use crate::assess::Assessment;
use crate::detector::Detector;
use crate::profile::Profile;
use crate::subject::Id;

/// A versioned finding, suppression, decoy, assessment or user profile.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    version: u64,
    #[serde(flatten)]
    value: Value,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Value {
    Finding(Finding),
    Expectation(Expectation),
    Decoy(Decoy),
    Assessment(Assessment),
    Profile(Id, Profile),
}

/// A group of records with its own change sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Findings, expectations, decoys and the last assessment: small, and urgent to save.
    Alerts,
    /// User profiles: large, and losing recent changes does little harm.
    Profiles,
}

impl Scope {
    pub const ALL: [Self; 2] = [Self::Alerts, Self::Profiles];
}

/// A value with its version, and the process-local sequence number of its last change.
#[derive(Default)]
pub(crate) struct Tracked<T> {
    pub(crate) value: T,
    /// The time of the last change in ms, raised as needed to exceed the previous version.
    pub(crate) version: u64,
    sequence: u64,
}

/// Allocates change sequence numbers for one scope.
#[derive(Default)]
pub(crate) struct Changes(u64);

impl Changes {
    pub(crate) fn track<T>(&mut self, value: T, version: u64) -> Tracked<T> {
        self.0 += 1;
        Tracked { value, version, sequence: self.0 }
    }

    /// Bumps the version and sequence, and returns the value for modification.
    pub(crate) fn update<'a, T>(&mut self, tracked: &'a mut Tracked<T>, now_ms: u64) -> &'a mut T {
        self.0 += 1;
        (tracked.version, tracked.sequence) =
            (now_ms.max(tracked.version.saturating_add(1)), self.0);
        &mut tracked.value
    }

    fn merge<T>(&mut self, existing: &mut Tracked<T>, value: T, version: u64) {
        if version > existing.version {
            *existing = self.track(value, version);
        }
    }
}

impl Detector {
    /// The sequence number of the last change in a scope.
    pub const fn sequence(&self, scope: Scope) -> u64 {
        match scope {
            Scope::Alerts => self.alerts.changes.0,
            Scope::Profiles => self.profile_changes.0,
        }
    }

    /// Up to `limit` records changed after sequence number `after`, and the sequence number to continue from.
    pub fn records_after(&self, scope: Scope, after: u64, limit: usize) -> (Vec<Record>, u64) {
        let end = after.saturating_add(limit as u64).min(self.sequence(scope));
        if after >= end {
            return (Vec::new(), end);
        }
        let mut sequences: Vec<u64> = Vec::new();
        self.visit(scope, &mut |sequence, _| {
            sequences.extend((sequence > after).then_some(sequence))
        });
        let end = match sequences.len() > limit {
            true => *sequences.select_nth_unstable(limit - 1).1,
            false => self.sequence(scope),
        };
        let mut records = Vec::new();
        self.visit(scope, &mut |sequence, record| {
            records.extend((after < sequence && sequence <= end).then(record));
        });
        (records, end)
    }

    /// Merges a record; the highest version wins.
    pub fn merge(&mut self, Record { version, value }: Record) {
        let alerts = &mut self.alerts;
        let changes = &mut alerts.changes;
        match value {
            Value::Finding(finding) => {
                let findings = alerts.findings.entry(finding.rule).or_default();
                if let Some(existing) = findings.iter_mut().find(|it| it.value.id == finding.id) {
                    changes.merge(existing, finding, version);
                } else if !would_be_evicted(findings, &finding) {
                    insert_bounded(findings, changes.track(finding, version));
                }
            }
            Value::Expectation(incoming) => {
                match alerts.expectations.iter_mut().find(|it| it.value.has_same_key(&incoming)) {
                    Some(existing) => changes.merge(existing, incoming, version),
                    None => alerts.expectations.push(changes.track(incoming, version)),
                }
            }
            Value::Decoy(decoy) => match alerts.decoys.get_mut(&decoy.inode) {
                Some(existing) => changes.merge(existing, decoy, version),
                None => drop(alerts.decoys.insert(decoy.inode, changes.track(decoy, version))),
            },
            Value::Assessment(assessment) => match &mut alerts.assessment {
                Some(existing) => changes.merge(existing, assessment, version),
                None => alerts.assessment = Some(changes.track(assessment, version)),
            },
            Value::Profile(user, profile) => {
                self.profile_changes.merge(self.profiles.entry(user), profile, version);
            }
        }
    }

    /// Calls `visit` with each record's sequence number and a function that builds the record.
    fn visit(&self, scope: Scope, visit: &mut Visitor<'_>) {
        fn each<'a, T: Clone + 'a>(
            all: impl IntoIterator<Item = &'a Tracked<T>>,
            wrap: impl Fn(T) -> Value,
            visit: &mut Visitor<'_>,
        ) {
            for Tracked { value, version, sequence } in all {
                visit(*sequence, &|| Record { version: *version, value: wrap(value.clone()) });
            }
        }
        match scope {
            Scope::Alerts => {
                each(self.alerts.findings.values().flatten(), Value::Finding, visit);
                each(&self.alerts.expectations, Value::Expectation, visit);
                each(self.alerts.decoys.values(), Value::Decoy, visit);
                each(&self.alerts.assessment, Value::Assessment, visit);
            }
            Scope::Profiles => {
                for (user, profile) in self.profiles.iter() {
                    each([profile], |profile| Value::Profile(*user, profile), visit);
                }
            }
        }
    }
}

type Visitor<'a> = dyn FnMut(u64, &dyn Fn() -> Record) + 'a;
