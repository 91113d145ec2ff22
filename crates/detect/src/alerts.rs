//! Findings, alert suppressions (`Expectation`) and decoy files.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::assess::Assessment;
use crate::event::Event;
use crate::record::{Changes, Tracked};
use crate::rule::{Rule, Severity};
use crate::subject::{Id, Network, Subject, mix};
use crate::{DAY_MS, HOUR_MS, MINUTE_MS};

/// New matches are grouped into an existing finding for this long after its detection.
const GROUPING_WINDOW_MS: u64 = 3 * HOUR_MS;
/// A finding is active for this long after its last event.
const ACTIVE_MS: u64 = 10 * MINUTE_MS;
/// Retention period of findings, expired suppressions and removed decoys.
const RETENTION_MS: u64 = 90 * DAY_MS;
/// The limit is per rule, so a flood of one kind of finding cannot evict the others.
const FINDINGS_PER_RULE: usize = 200;
/// When a rule's list is full, a subject with this many findings evicts only its own.
const FINDINGS_PER_SUBJECT: usize = 10;
/// The maximum number of sample inodes, and of trace IDs, in a finding.
const SAMPLES_MAX: usize = 20;
const EXPECTATIONS_MAX: usize = 1000;
const DECOYS_PER_HOME: usize = 16;
const DECOYS_MAX: usize = 20_000;

/// The events that matched one rule for one subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Twelve hexadecimal digits.
    pub id: String,
    pub rule: Rule,
    /// The highest severity of its events.
    pub severity: Severity,
    pub subject: Subject,
    /// The network of the event that determined the severity.
    pub network: Option<Network>,
    /// The home that contains `inodes`.
    pub home: Option<Id>,
    /// A lower bound for the time of the first counted event, in ms since the Unix epoch.
    pub first_ms: u64,
    /// When the rule fired.
    pub detected_ms: u64,
    pub last_ms: u64,
    /// The number of files, requests, logins or names, depending on the rule.
    pub count: u64,
    /// A sample of the affected files.
    pub inodes: Vec<Id>,
    /// A sample of the events' trace IDs.
    pub traces: Vec<Id>,
    /// The last revision before the damage; 0 if unknown.
    pub revision: u64,
    /// Whether an administrator marked the finding as expected, which suppresses its alert.
    pub expected: bool,
}

impl Finding {
    /// Whether the finding currently raises an alert.
    pub const fn is_active(&self, now_ms: u64) -> bool {
        !self.expected && now_ms < self.last_ms.saturating_add(ACTIVE_MS)
    }
}

/// An alert suppression: findings of this rule and subject raise no alert before `until_ms`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Expectation {
    rule: Rule,
    subject: Subject,
    /// `None` matches any network.
    network: Option<Network>,
    until_ms: u64,
}

/// A file that nobody has a reason to open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decoy {
    pub inode: Id,
    pub home: Id,
    /// The user who added the decoy.
    pub user: Id,
    /// When the decoy was added.
    pub since_ms: u64,
    /// A tombstone flag, so that the removal replicates to other members.
    removed: bool,
}

/// The finding that an event created or was added to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hit {
    pub id: String,
    pub rule: Rule,
    pub severity: Severity,
    pub subject: Subject,
    /// Whether the event created the finding or raised its severity.
    pub is_new: bool,
    /// Whether the finding's alert is suppressed.
    pub expected: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AlertsError {
    #[error("there is no such finding")]
    NoFinding,
    #[error("findings of protection_lowered cannot be marked as expected")]
    NotExpectable,
    #[error("there is no such decoy")]
    NoDecoy,
    #[error("a home can have {DECOYS_PER_HOME} decoys, and a cluster {DECOYS_MAX}")]
    TooManyDecoys,
    #[error("at most {EXPECTATIONS_MAX} findings can be marked as expected")]
    TooManyExpectations,
}

/// A rule that an event triggered.
#[derive(Clone, Copy)]
pub(crate) struct Match {
    pub(crate) rule: Rule,
    pub(crate) severity: Severity,
    pub(crate) subject: Subject,
    pub(crate) since_ms: u64,
    /// The sum over the rule's sliding window, of which this event contributed `added`.
    pub(crate) total: u32,
    pub(crate) added: u32,
    pub(crate) revision: u64,
}

#[derive(Default)]
pub struct Alerts {
    pub(crate) findings: BTreeMap<Rule, Vec<Tracked<Finding>>>,
    pub(crate) expectations: Vec<Tracked<Expectation>>,
    pub(crate) decoys: BTreeMap<Id, Tracked<Decoy>>,
    pub(crate) assessment: Option<Tracked<Assessment>>,
    pub(crate) changes: Changes,
}

impl Alerts {
    /// All findings, in no particular order.
    pub fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.findings.values().flatten().map(|finding| &finding.value)
    }

    pub fn decoys(&self) -> impl Iterator<Item = &Decoy> {
        self.decoys.values().map(|decoy| &decoy.value).filter(|decoy| !decoy.removed)
    }

    pub fn assessment(&self) -> Option<&Assessment> {
        self.assessment.as_ref().map(|assessment| &assessment.value)
    }

    pub fn set_assessment(&mut self, assessment: Assessment) {
        let previous = self.assessment.as_ref().map_or(0, |previous| previous.version);
        let version = assessment.time_ms.max(previous + 1);
        self.assessment = Some(self.changes.track(assessment, version));
    }

    /// The expiry time of the alert suppression that covers this finding, if any.
    pub fn expected_until_ms(&self, finding: &Finding) -> Option<u64> {
        self.expectation(finding.rule, finding.subject, finding.network)
    }

    /// Suppresses alerts for a finding, and for later ones with its rule, subject and network, until `until_ms`. A time
    /// in the past removes the suppression.
    pub fn expect(
        &mut self,
        id: &str,
        until_ms: u64,
        any_network: bool,
        now_ms: u64,
    ) -> Result<(), AlertsError> {
        let finding = self.findings.values_mut().flatten().find(|it| it.value.id == id);
        let finding = finding.ok_or(AlertsError::NoFinding)?;
        let Finding { rule, subject, network, .. } = finding.value;
        if rule == Rule::ProtectionLowered {
            return Err(AlertsError::NotExpectable);
        }
        let is_removal = until_ms <= now_ms;
        let requested =
            Expectation { rule, subject, network: network.filter(|_| !any_network), until_ms };
        let is_known = self.expectations.iter().any(|it| it.value.has_same_key(&requested));
        if !is_known && !is_removal {
            if self.expectations.len() >= EXPECTATIONS_MAX {
                return Err(AlertsError::TooManyExpectations);
            }
            self.expectations.push(self.changes.track(requested.clone(), now_ms));
        }
        for existing in &mut self.expectations {
            let is_removed = is_removal && existing.value.covers(rule, subject, network);
            if is_removed || existing.value.has_same_key(&requested) {
                self.changes.update(existing, now_ms).until_ms = until_ms;
            }
        }
        self.changes.update(finding, now_ms).expected = !is_removal;
        Ok(())
    }

    pub fn add_decoy(
        &mut self,
        inode: Id,
        home: Id,
        user: Id,
        now_ms: u64,
    ) -> Result<(), AlertsError> {
        // The response must not depend on whether the file is already a decoy, or an attacker could probe for decoys.
        let in_home = self.decoys().filter(|decoy| decoy.home == home);
        let existing = self.decoys.get(&inode);
        if in_home.count() >= DECOYS_PER_HOME || self.decoys.len() >= DECOYS_MAX {
            return Err(AlertsError::TooManyDecoys);
        }
        let version = now_ms.max(existing.map_or(0, |existing| existing.version + 1));
        let decoy = Decoy { inode, home, user, since_ms: now_ms, removed: false };
        self.decoys.insert(inode, self.changes.track(decoy, version));
        Ok(())
    }

    pub fn remove_decoy(&mut self, inode: Id, now_ms: u64) -> Result<(), AlertsError> {
        let decoy = self.decoys.get_mut(&inode).ok_or(AlertsError::NoDecoy)?;
        self.changes.update(decoy, now_ms).removed = true;
        Ok(())
    }

    /// Drops findings, expired suppressions and decoy tombstones older than `RETENTION_MS`.
    pub fn prune(&mut self, now_ms: u64) {
        let is_kept = |time_ms: u64| time_ms.saturating_add(RETENTION_MS) > now_ms;
        for findings in self.findings.values_mut() {
            findings.retain(|finding| is_kept(finding.value.last_ms));
        }
        self.expectations.retain(|it| is_kept(it.value.until_ms.max(it.version)));
        self.decoys.retain(|_, decoy| !decoy.value.removed || is_kept(decoy.version));
    }

    pub(crate) fn is_decoy(&self, inode: &Id) -> bool {
        self.decoys.get(inode).is_some_and(|decoy| !decoy.value.removed)
    }

    /// Whether another user recently reported the same rule from another network.
    pub(crate) fn is_confirmed(&self, rule: Rule, subject: Subject, event: &Event) -> bool {
        self.findings.get(&rule).into_iter().flatten().any(|Tracked { value: other, .. }| {
            other.subject != subject
                && other.network != event.network
                && event.time_ms < other.last_ms.saturating_add(GROUPING_WINDOW_MS)
        })
    }

    /// Adds an event to the matching open finding, or creates one. `inodes` are the affected files.
    pub(crate) fn raise(&mut self, matched: Match, event: &Event, inodes: &[Id]) -> Hit {
        let Match { rule, severity, subject, .. } = matched;
        let now_ms = event.time_ms;
        let until_ms = self.expectation(rule, subject, event.network);
        let expected = until_ms.is_some_and(|until_ms| now_ms < until_ms);
        let findings = self.findings.entry(rule).or_default();
        let open = findings.iter().position(|Tracked { value: open, .. }| {
            (open.subject, open.expected) == (subject, expected)
                && now_ms < open.detected_ms.saturating_add(GROUPING_WINDOW_MS)
                // Decoy findings are kept separate per home, because each is shown to that home's owner.
                && (rule != Rule::Watched || open.home == event.home)
        });
        let index = open.unwrap_or_else(|| {
            let finding = Finding::start(matched, event, expected);
            insert_bounded(findings, self.changes.track(finding, now_ms))
        });
        let finding = self.changes.update(&mut findings[index], now_ms);
        let is_raised = severity > finding.severity;
        if is_raised {
            (finding.severity, finding.network) = (severity, event.network);
        }
        finding.last_ms = finding.last_ms.max(now_ms);
        finding.count = finding.count.saturating_add(matched.added.into());
        if finding.home == event.home {
            add_samples(&mut finding.inodes, inodes);
        }
        add_samples(&mut finding.traces, event.trace.as_slice());
        let (id, severity) = (finding.id.clone(), finding.severity);
        Hit { id, rule, severity, subject, is_new: open.is_none() || is_raised, expected }
    }

    fn expectation(&self, rule: Rule, subject: Subject, network: Option<Network>) -> Option<u64> {
        let covering = self.expectations.iter().map(|it| &it.value);
        covering.filter(|it| it.covers(rule, subject, network)).map(|it| it.until_ms).max()
    }
}

impl Finding {
    fn start(matched: Match, event: &Event, expected: bool) -> Self {
        let Match { rule, severity, subject, since_ms, total, added, revision } = matched;
        let home = event.home.map_or(0, |home| Subject::User(home).digest());
        let id = [rule as u64, event.time_ms, home, expected.into()].into_iter();
        Self {
            id: format!("{:012x}", id.fold(subject.digest(), mix) >> 16),
            rule,
            severity,
            subject,
            network: event.network,
            home: event.home,
            first_ms: since_ms.min(event.time_ms),
            detected_ms: event.time_ms,
            last_ms: event.time_ms,
            count: total.saturating_sub(added).into(),
            inodes: Vec::new(),
            traces: Vec::new(),
            revision,
            expected,
        }
    }
}

impl Expectation {
    pub(crate) fn has_same_key(&self, other: &Self) -> bool {
        (self.rule, self.subject, self.network) == (other.rule, other.subject, other.network)
    }

    fn covers(&self, rule: Rule, subject: Subject, network: Option<Network>) -> bool {
        (self.rule, self.subject) == (rule, subject)
            && (self.network.is_none() || self.network == network)
    }
}

/// Inserts a finding and returns its index. If the list is full, evicts the one with the lowest priority.
pub(crate) fn insert_bounded(findings: &mut Vec<Tracked<Finding>>, new: Tracked<Finding>) -> usize {
    if findings.len() >= FINDINGS_PER_RULE {
        let same_subject_indices =
            (0..findings.len()).filter(|index| findings[*index].value.subject == new.value.subject);
        let oldest = match same_subject_indices.clone().count() >= FINDINGS_PER_SUBJECT {
            true => {
                same_subject_indices.min_by_key(|index| retention_priority(&findings[*index].value))
            }
            false => lowest_priority_index(findings),
        };
        findings.swap_remove(oldest.unwrap_or(0));
    }
    findings.push(new);
    findings.len() - 1
}

/// Whether a finding from another member would be the first to be evicted from this full list.
pub(crate) fn would_be_evicted(findings: &[Tracked<Finding>], other: &Finding) -> bool {
    findings.len() >= FINDINGS_PER_RULE
        && lowest_priority_index(findings).is_some_and(|index| {
            retention_priority(&findings[index].value) >= retention_priority(other)
        })
}

fn lowest_priority_index(findings: &[Tracked<Finding>]) -> Option<usize> {
    (0..findings.len()).min_by_key(|index| retention_priority(&findings[*index].value))
}

/// Priority for eviction, lowest first: the time of the last event, plus a week if the finding is critical.
fn retention_priority(finding: &Finding) -> u64 {
    let bonus_ms = if finding.severity == Severity::Critical { 7 * DAY_MS } else { 0 };
    finding.last_ms.saturating_add(bonus_ms)
}

/// Appends samples. When the list is full, its first half is kept and its second half holds the most recent ones.
fn add_samples(samples: &mut Vec<Id>, new: &[Id]) {
    for id in new.iter().take(SAMPLES_MAX) {
        if samples.contains(id) {
            continue;
        }
        if samples.len() >= SAMPLES_MAX {
            samples.remove(SAMPLES_MAX / 2);
        }
        samples.push(*id);
    }
}
