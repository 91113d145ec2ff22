//! Tests of the rules against audit log lines, in simulated time.

use serde_json::{Value, json};

use crate::Severity::{Critical, Warning};
use crate::*;

const START_MS: u64 = 20_000 * DAY_MS;
const OFFICE_ADDRESS: &str = "192.0.2.7";
const REMOTE_ADDRESS: &str = "2001:db8:5::1";
const ALICE: u32 = 1;

fn id(number: u32) -> String {
    format!("{number:032x}")
}

/// A detector with a simulated clock. Alice has already logged in from the office.
struct Log {
    detector: Detector,
    now_ms: u64,
    files: u32,
}

impl Log {
    fn new() -> Self {
        let mut log =
            Self { detector: Detector::new(Thresholds::STANDARD), now_ms: START_MS, files: 1000 };
        log.add(OFFICE_ADDRESS, json!({"action": "open_session"}));
        log.now_ms += HOUR_MS;
        log
    }

    /// Logs an event by Alice, and returns the unsuppressed findings that it creates or makes critical.
    fn add(&mut self, from: &str, fields: Value) -> Vec<(Rule, Severity)> {
        let mut line = json!({
            "time_ms": self.now_ms, "role": "metadata", "decision": "allowed", "principal": id(ALICE), "from": from,
            "home": id(2), "instance": format!("coffer://metadata/{}", id(3)),
        });
        line.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let hits = self.detector.replay(&Event::parse(line.to_string().as_bytes()).unwrap());
        hits.iter()
            .filter(|hit| hit.is_new && !hit.expected)
            .map(|hit| (hit.rule, hit.severity))
            .collect()
    }

    fn repeat(
        &mut self,
        times: u32,
        pause_ms: u64,
        from: &str,
        fields: &Value,
    ) -> Vec<(Rule, Severity)> {
        let mut findings = Vec::new();
        for _ in 0..times {
            findings.extend(self.add(from, fields.clone()));
            self.now_ms += pause_ms;
        }
        findings
    }

    /// Reads or overwrites previously untouched files, 100 per audit line.
    fn bulk(
        &mut self,
        action: &str,
        files: u32,
        pause_ms: u64,
        from: &str,
    ) -> Vec<(Rule, Severity)> {
        let mut findings = Vec::new();
        for _ in 0..files / 100 {
            let ids: Vec<String> = (self.files..self.files + 100).map(id).collect();
            self.files += 100;
            findings.extend(self.add(from, json!({"action": action, "ids": ids, "aged": 100})));
            self.now_ms += pause_ms;
        }
        findings
    }

    fn only_finding(&self) -> Finding {
        let all: Vec<_> = self.detector.alerts.findings().cloned().collect();
        assert_eq!(all.len(), 1, "{all:?}");
        all[0].clone()
    }
}

fn failure(account: u32) -> Value {
    json!({"action": "login_unfinished", "decision": "failed", "principal": "", "account": id(account)})
}

fn denial(reason: &str) -> Value {
    json!({"action": "read", "decision": "denied", "reason": reason})
}

#[test]
fn rate_rules_fire_at_threshold() {
    let overloaded = json!({"action": "read", "decision": "failed", "reason": "OVERLOADED"});
    let shared = json!({"action": "share", "granted": [{"principal": id(9), "role": "reader"}]});
    let removed = json!({"action": "remove", "what": "directory", "ids": [id(8)], "aged": 1000});
    for (rule, threshold, window_ms, from, fields) in [
        (Rule::Guessing, 10, 15 * MINUTE_MS, REMOTE_ADDRESS, failure(ALICE)),
        (Rule::Guessing, 60, 15 * MINUTE_MS, OFFICE_ADDRESS, failure(ALICE)),
        (Rule::Probing, 40, 6 * MINUTE_MS, OFFICE_ADDRESS, denial("DENIED")),
        (Rule::Flood, 1000, 5 * MINUTE_MS, OFFICE_ADDRESS, overloaded),
        (Rule::SharingBurst, 20, 10 * MINUTE_MS, OFFICE_ADDRESS, shared),
        (Rule::MassChange, 4, 10 * MINUTE_MS, OFFICE_ADDRESS, removed),
    ] {
        let (mut log, pause_ms) = (Log::new(), window_ms / u64::from(threshold));
        assert_eq!(log.repeat(threshold - 1, pause_ms, from, &fields), [], "{rule:?}");
        assert_eq!(log.repeat(threshold, pause_ms, from, &fields), [(rule, Warning)]);
        assert_eq!(
            Log::new().repeat(3 * threshold, pause_ms * 3 / 2, from, &fields),
            [],
            "{rule:?}, slowly"
        );
    }
}

#[test]
fn single_event_rules_depend_on_network() {
    let server = format!("server {}", id(7));
    let revoked = json!({"action": "list", "decision": "denied", "principal": "", "account": id(ALICE), "detail": "revoked"});
    for (rule, severity, is_remote_only, fields) in [
        (Rule::Takeover, Critical, true, json!({"action": "update_user"})),
        (Rule::Revoked, Critical, true, revoked),
        (
            Rule::ProtectionLowered,
            Warning,
            false,
            json!({"action": "give_order", "detail": "retention_shortened"}),
        ),
        (
            Rule::Encrypted,
            Critical,
            false,
            json!({"action": "report_finding", "detail": "encrypted", "files": 20}),
        ),
        (Rule::Forged, Warning, false, json!({"action": "report_finding", "detail": "forged"})),
        (Rule::WrongChunk, Warning, false, json!({"action": "wrong_chunk", "object": server})),
        (Rule::OtherLog, Critical, false, json!({"action": "other_log", "object": server})),
        (Rule::AuditGap, Critical, false, json!({"action": "audit_gap", "object": server})),
    ] {
        let mut log = Log::new();
        // An attacker who has the password logs in first.
        log.add(REMOTE_ADDRESS, json!({"action": "open_session"}));
        assert_eq!(log.add(REMOTE_ADDRESS, fields.clone()), [(rule, severity)]);
        assert_eq!(Log::new().add(OFFICE_ADDRESS, fields).is_empty(), is_remote_only, "{rule:?}");
    }
}

#[test]
fn harmless_events_raise_nothing() {
    let gateway = format!("coffer://gateway/{}", id(4));
    let page = json!({"action": "list", "files": 1000, "first": id(5)});
    for fields in [
        denial("SESSION_CLOSED"),
        denial("TICKET_EXPIRED"),
        json!({"action": "list", "decision": "denied", "reason": "DENIED", "operation": "find_path"}),
        json!({"action": "read", "decision": "denied", "reason": "DENIED", "part": true}),
        json!({"action": "create", "decision": "failed", "reason": "VERSION_CONFLICT"}),
        json!({"action": "report_finding", "detail": "watched"}),
        json!({"action": "update_user", "operation": "save_pins"}),
        json!({"action": "update_user", "instance": gateway}),
        json!({"action": "update_user", "process": gateway, "from": "10.0.0.9:4711"}),
        json!({"action": "commit", "ids": [id(5)], "aged": 1}),
        json!({"action": "read", "ids": (0..100).map(id).collect::<Vec<_>>()}),
        page,
    ] {
        assert_eq!(Log::new().repeat(600, 100, REMOTE_ADDRESS, &fields), [], "{fields}");
    }
}

#[test]
fn guessed_password_detected_in_any_order() {
    for failures_before in [5, 2, 0] {
        let mut log = Log::new();
        let mut findings = log.repeat(failures_before, 5000, REMOTE_ADDRESS, &failure(ALICE));
        findings.extend(log.add(REMOTE_ADDRESS, json!({"action": "open_session"})));
        findings.extend(log.repeat(5 - failures_before, 5000, REMOTE_ADDRESS, &failure(ALICE)));
        assert_eq!(findings, [(Rule::Guessed, Critical)], "{failures_before}");
    }
    // A service with an outdated password fails to log in from the office while its user logs in elsewhere: no finding.
    let mut log = Log::new();
    log.repeat(20, MINUTE_MS, OFFICE_ADDRESS, &failure(ALICE));
    assert_eq!(log.add(REMOTE_ADDRESS, json!({"action": "open_session"})), []);
}

#[test]
fn typos_behind_shared_address_raise_nothing() {
    let mut log = Log::new();
    for user in 100..400 {
        let mut events = [failure(user), json!({"action": "open_session", "principal": id(user)})];
        events.rotate_left(user as usize % 2);
        for event in events {
            assert_eq!(log.add(OFFICE_ADDRESS, event), []);
        }
    }
    log.now_ms += HOUR_MS;
    let mut accounts_until_found =
        |from| (100..400).position(|user| !log.add(from, failure(user)).is_empty());
    assert_eq!(accounts_until_found(REMOTE_ADDRESS), Some(14));
    assert_eq!(accounts_until_found(OFFICE_ADDRESS), Some(29), "a tenth of the network's users");
}

#[test]
fn backup_baseline_does_not_mask_theft() {
    let mut log = Log::new();
    for week in 0..5 {
        log.now_ms = START_MS + week * 7 * DAY_MS;
        assert_eq!(
            log.bulk("read", 12_000, 100, OFFICE_ADDRESS).len(),
            usize::from(week < 3),
            "week {week}"
        );
    }
    log.add(REMOTE_ADDRESS, json!({"action": "open_session"}));
    assert_eq!(log.bulk("read", 2100, 100, REMOTE_ADDRESS), [(Rule::MassRead, Critical)]);
    log.now_ms += 2 * DAY_MS;
    assert_eq!(log.bulk("read", 70_000, 100, OFFICE_ADDRESS), [(Rule::MassRead, Warning)]);
    // After a month without backups, the baseline has expired.
    log.now_ms += 31 * DAY_MS;
    assert_eq!(log.bulk("read", 12_000, 100, OFFICE_ADDRESS), [(Rule::MassRead, Warning)]);
}

#[test]
fn daily_sum_detects_slow_copy() {
    let mut log = Log::new();
    assert_eq!(log.bulk("read", 19_900, 5 * MINUTE_MS, OFFICE_ADDRESS), []);
    assert_eq!(log.bulk("read", 200, 5 * MINUTE_MS, OFFICE_ADDRESS), [(Rule::MassRead, Warning)]);
    log.now_ms += 4 * HOUR_MS;
    assert_eq!(
        log.add(OFFICE_ADDRESS, json!({"action": "read", "ids": [id(5)]})),
        [],
        "one finding is enough"
    );
}

#[test]
fn events_join_finding_for_three_hours() {
    let mut log = Log::new();
    assert_eq!(log.bulk("commit", 1500, 1000, OFFICE_ADDRESS), [(Rule::MassChange, Warning)]);
    let finding = log.only_finding();
    assert_eq!((finding.count, finding.inodes.len()), (1500, 20));
    assert_eq!(finding.first_ms, START_MS + HOUR_MS);
    assert!(
        finding.is_active(log.now_ms + 9 * MINUTE_MS)
            && !finding.is_active(log.now_ms + 10 * MINUTE_MS)
    );
    log.now_ms += 2 * HOUR_MS;
    assert_eq!(log.bulk("commit", 500, 1000, OFFICE_ADDRESS), []);
    assert!(log.only_finding().is_active(log.now_ms));
    log.now_ms += HOUR_MS;
    assert_eq!(log.bulk("commit", 500, 1000, OFFICE_ADDRESS).len(), 1);
}

#[test]
fn suppression_covers_one_network_until_expiry() {
    let mut log = Log::new();
    log.repeat(40, 10, OFFICE_ADDRESS, &denial("DENIED"));
    let finding = log.only_finding();
    log.detector.alerts.expect(&finding.id, log.now_ms + 2 * DAY_MS, false, log.now_ms).unwrap();
    assert!(!log.only_finding().is_active(log.now_ms));
    assert_eq!(log.repeat(40, 10, REMOTE_ADDRESS, &denial("DENIED")).len(), 1);
    log.now_ms += DAY_MS;
    assert_eq!(log.repeat(40, 10, OFFICE_ADDRESS, &denial("DENIED")), []);
    log.now_ms += DAY_MS;
    assert_eq!(log.repeat(40, 10, OFFICE_ADDRESS, &denial("DENIED")).len(), 1);
}

#[test]
fn confirmed_report_becomes_critical() {
    let mut log = Log::new();
    let report =
        |user| json!({"action": "report_finding", "detail": "rolled_back", "principal": id(user)});
    assert_eq!(log.add(OFFICE_ADDRESS, report(1)), [(Rule::RolledBack, Warning)]);
    assert_eq!(log.add(OFFICE_ADDRESS, report(2)), [(Rule::RolledBack, Warning)]);
    assert_eq!(log.add(REMOTE_ADDRESS, report(3)), [(Rule::RolledBack, Critical)]);
}

#[test]
fn finding_flood_spares_other_rules() {
    let mut log = Log::new();
    log.add(OFFICE_ADDRESS, json!({"action": "watch_file", "ids": [id(5)]}));
    assert_eq!(
        log.add(OFFICE_ADDRESS, json!({"action": "read", "ids": [id(6), id(5)]})),
        [(Rule::Watched, Critical)]
    );
    for user in 0..1000 {
        log.add(OFFICE_ADDRESS, json!({"action": "read", "decision": "denied", "reason": "DENIED", "count": 40, "principal": id(user)}));
    }
    assert_eq!(log.detector.alerts.findings().count(), 201);
    let decoy =
        log.detector.alerts.findings().find(|finding| finding.rule == Rule::Watched).unwrap();
    assert_eq!(decoy.inodes, [id(5).parse().unwrap()]);
}

fn records(detector: &Detector) -> Vec<String> {
    let mut lines = Vec::new();
    for scope in Scope::ALL {
        let mut position = 0;
        while position < detector.sequence(scope) {
            let (page, next) = detector.records_after(scope, position, 2);
            lines.extend(page.iter().map(|record| serde_json::to_string(record).unwrap()));
            position = next;
        }
    }
    lines
}

#[test]
fn records_merge_in_any_order() {
    let mut log = Log::new();
    for file in [5, 6] {
        log.add(OFFICE_ADDRESS, json!({"action": "watch_file", "ids": [id(file)]}));
    }
    for _ in 0..3 {
        log.bulk("commit", 600, 10, OFFICE_ADDRESS);
        log.now_ms += DAY_MS;
    }
    let mut lines = records(&log.detector);
    log.add(OFFICE_ADDRESS, json!({"action": "unwatch_file", "detail": "ended", "ids": [id(6)]}));
    lines.extend(records(&log.detector));
    let findings = log.detector.alerts.findings().count();
    for _ in 0..2 {
        lines.reverse();
        let mut next = Log { detector: Detector::new(Thresholds::STANDARD), ..log };
        lines.iter().for_each(|line| next.detector.merge(serde_json::from_str(line).unwrap()));
        assert_eq!(next.detector.alerts.findings().count(), findings);
        assert_eq!(next.bulk("commit", 600, 10, OFFICE_ADDRESS), []);
        assert_eq!(
            next.add(REMOTE_ADDRESS, json!({"action": "update_user"})),
            [(Rule::Takeover, Critical)]
        );
        assert_eq!(next.add(OFFICE_ADDRESS, json!({"action": "read", "ids": [id(6)]})), []);
        assert_eq!(next.add(OFFICE_ADDRESS, json!({"action": "read", "ids": [id(5)]})).len(), 1);
    }
}

/// `records.jsonl` was written by the first release with detection. All later releases must read it.
#[test]
fn stored_records_stay_readable() {
    let mut detector = Detector::new(Thresholds::STANDARD);
    for line in include_str!("../testdata/records.jsonl").lines() {
        detector.merge(serde_json::from_str(line).unwrap());
    }
    assert_eq!(records(&detector).len(), include_str!("../testdata/records.jsonl").lines().count());
    assert!(detector.alerts.decoys().count() > 0 && detector.alerts.assessment().is_some());
    assert!(detector.alerts.findings().any(|it| detector.alerts.expected_until_ms(it).is_some()));
    assert!(detector.sequence(Scope::Profiles) > 0);
}

#[test]
fn assessment_is_deterministic_and_flags_bad_thresholds() {
    let plan = Plan { seed: 7, users: 60, weeks: 4, attacks: 3 };
    let standard = assess(plan, Thresholds::STANDARD, 0).unwrap();
    assert_eq!(assess(plan, Thresholds::STANDARD, 0).unwrap(), standard);
    assert!(
        standard.recall.value >= 0.95 && standard.rules.len() == Rule::ALL.len(),
        "{standard:?}"
    );
    assert!(standard.below_thresholds.iter().all(|it| it.missed == it.incidents), "{standard:?}");
    let oversensitive =
        assess(plan, Thresholds { mass_read_files: 100, mass_change_files: 20 }, 0).unwrap();
    assert!(
        oversensitive.false_alarm_rate.low > standard.false_alarm_rate.high,
        "{oversensitive:?}"
    );
}

#[test]
fn every_rule_has_docs_and_runbook() {
    let (manual, runbook) = (
        include_str!("../../../docs/detection.md"),
        include_str!("../../../docs/runbooks/findings.md"),
    );
    for rule in Rule::ALL {
        let row = format!("| `{}` |", rule.name());
        assert!(manual.contains(&row) && runbook.contains(&row), "{row}");
    }
}
