//! Attack detection metrics. Every member exports its copy of the findings, so alerts survive a change of leader.

use std::sync::Arc;

use coffer_detect::{Assessment, Rule, Severity};
use coffer_service::observe::metrics::{Metrics, MetricsError, Sample};

use super::metrics::number;
use crate::audit::detection::Detection;
use crate::cluster::clock::unix_ms;

const LABELS: &[&str] = &["rule", "severity"];

pub(super) fn show(metrics: &Metrics, detection: &Arc<Detection>) -> Result<(), MetricsError> {
    // A weak reference, because the detector holds the audit log, which must close when the member stops.
    let collector = |read: fn(&Detection) -> Vec<Sample>| {
        let detection = Arc::downgrade(detection);
        move || detection.upgrade().map_or_else(Vec::new, |detection| read(&detection))
    };
    let help = "Audit events that the detector has examined; only the leader receives them";
    let events = collector(|detection| Sample::single(number(detection.counts().events)));
    metrics.counted("coffer_detector_events_total", help, &[], events)?;
    let raised = collector(|detection| {
        let counts = detection.counts();
        by_rule(|rule, severity| counts.findings.get(&(rule, severity)).copied().unwrap_or(0))
    });
    let help = "Findings that this member raised as the leader, excluding expected ones";
    metrics.counted("coffer_findings_total", help, LABELS, raised)?;
    let active = collector(|detection| {
        let (detector, now_ms) = (detection.detector(), unix_ms());
        let active: Vec<_> = detector.alerts.findings().filter(|it| it.is_active(now_ms)).collect();
        by_rule(|rule, severity| {
            active.iter().filter(|it| (it.rule, it.severity) == (rule, severity)).count() as u64
        })
    });
    let help = "Findings with an event in the last ten minutes, excluding expected ones";
    metrics.gauges("coffer_findings_active", help, LABELS, active)?;
    let time =
        collector(|it| assessment_samples(it, |last| Sample::single(number(last.time_ms / 1000))));
    metrics.gauges("coffer_assess_timestamp_seconds", "Time of the last assessment", &[], time)?;
    let help = "False alarms per 100 users and week in the last assessment, on generated traffic";
    let rate =
        collector(|it| assessment_samples(it, |last| Sample::single(last.false_alarm_rate.value)));
    metrics.gauges("coffer_assess_false_alarms", help, &[], rate)?;
    let help = "Lower end of the 95% confidence interval of coffer_assess_false_alarms";
    let low =
        collector(|it| assessment_samples(it, |last| Sample::single(last.false_alarm_rate.low)));
    metrics.gauges("coffer_assess_false_alarms_low", help, &[], low)?;
    let found = collector(|detection| {
        assessment_samples(detection, |last| {
            let rules = last.rules.iter();
            rules
                .map(|it| Sample { labels: vec![it.name.clone()], value: it.recall.value })
                .collect()
        })
    });
    let help = "Share of generated attacks that the last assessment found";
    metrics.gauges("coffer_assess_found_ratio", help, &["rule"], found)
}

fn by_rule(count: impl Fn(Rule, Severity) -> u64) -> Vec<Sample> {
    let pairs = Rule::ALL.iter().flat_map(|rule| Severity::ALL.map(|severity| (*rule, severity)));
    let sample = |(rule, severity): (Rule, Severity)| Sample {
        labels: vec![rule.name().to_owned(), severity.name().to_owned()],
        value: number(count(rule, severity)),
    };
    pairs.map(sample).collect()
}

/// Samples from the last assessment, or none before the first.
fn assessment_samples(detection: &Detection, read: fn(&Assessment) -> Vec<Sample>) -> Vec<Sample> {
    detection.detector().alerts.assessment().map_or_else(Vec::new, read)
}
