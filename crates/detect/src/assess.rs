//! Measures recall and false alarms on generated traffic. One detector sees only normal traffic, so its findings are
//! the false alarms. A second sees the same traffic plus labelled attacks.
//!
//! Thresholds are tuned on seeds below 1,000 only.

mod attacks;
mod normal;
mod random;
mod statistics;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use self::attacks::Attack;
use self::normal::{Population, Source, Traffic};
use self::random::Random;
pub use self::statistics::Estimate;
use crate::alerts::Hit;
use crate::detector::{Detector, Thresholds};
use crate::event::Event;
use crate::rule::Rule;
use crate::{DAY_MS, MINUTE_MS};

/// Simulated time starts on a Monday.
const START_MS: u64 = 20_003 * DAY_MS;
/// Weeks in which the detector learns the networks and baselines. Their false alarms are reported separately.
const LEARNING_WEEKS: u32 = 4;
/// A detection counts as late if it comes more than this long after the attack ends, and as missed after `MISSED_MS`.
const LATE_MS: u64 = 2 * MINUTE_MS;
const MISSED_MS: u64 = 30 * MINUTE_MS;

/// The parameters of an assessment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub seed: u64,
    pub users: u32,
    /// Measured weeks, after four weeks of learning.
    pub weeks: u32,
    /// The number of attacks per rule.
    pub attacks: u32,
}

impl Plan {
    /// The parameters of the weekly assessment.
    pub const fn standard(seed: u64) -> Self {
        Self { seed, users: 500, weeks: 10, attacks: 40 }
    }
}

/// The recall and false alarm rate of the detection rules on generated traffic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Assessment {
    /// Always `generated`: no real traffic is involved.
    pub traffic: String,
    /// When the assessment ran, in ms since the Unix epoch.
    pub time_ms: u64,
    /// The release whose rules were assessed.
    pub version: String,
    pub plan: Plan,
    /// The number of generated benign events.
    pub normal_events: u64,
    /// Results per rule for attacks above the thresholds.
    pub rules: Vec<ScenarioResult>,
    /// The fraction of attacks above the thresholds that were detected, on time or late.
    pub recall: Estimate,
    /// Attacks that are designed to stay below the thresholds.
    pub below_thresholds: Vec<ScenarioResult>,
    /// False alarms per 100 users per week, excluding the learning period.
    pub false_alarm_rate: Estimate,
    /// False alarm counts by activity and rule, excluding the learning period.
    pub false_alarms: BTreeMap<String, u32>,
    pub learning_false_alarms: u32,
}

/// The results for one kind of attack.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScenarioResult {
    /// The rule that should detect the attack.
    pub rule: Rule,
    /// The rule's name, or a description of an attack below the thresholds.
    pub name: String,
    /// The number of simulated attacks.
    pub incidents: u32,
    /// Attacks detected within two minutes of their end.
    pub found: u32,
    /// Attacks detected more than two minutes after their end.
    pub late: u32,
    pub missed: u32,
    /// The fraction of attacks detected, on time or late.
    pub recall: Estimate,
    /// The median time from the first event to the finding.
    pub median_detection_seconds: Option<u64>,
    /// The median number of files read or changed before detection.
    pub median_files_affected: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the assessment is invalid: it found the control attack, which was never played")]
pub struct AssessmentError;

/// Runs an assessment. `time_ms` is only recorded in the result.
pub fn assess(
    plan: Plan,
    thresholds: Thresholds,
    time_ms: u64,
) -> Result<Assessment, AssessmentError> {
    let mut random = Random::new(plan.seed);
    let mut population = Population::draw(plan.users, &mut random);
    let (first_day, end_day) = (LEARNING_WEEKS * 7, (LEARNING_WEEKS + plan.weeks) * 7);
    let day_ms = |day: u32| START_MS + u64::from(day) * DAY_MS;
    let mut attacks =
        attacks::schedule(plan.attacks, day_ms(first_day)..day_ms(end_day), &mut random);
    let (mut normal, mut mixed_detector) = (Detector::new(thresholds), Detector::new(thresholds));
    let (mut false_alarms, mut learning_false_alarms) = (BTreeMap::new(), 0);
    let (mut traffic, mut hits, mut normal_events) = (Traffic::default(), Vec::new(), 0);
    let mut executed_attacks = Vec::new();
    // Two more days let the last attacks finish.
    for day in 0..end_day + 2 {
        if day < end_day {
            population.work(day, day_ms(day), &mut random, &mut traffic);
        }
        for attack in attacks.extract_if(.., |attack| attack.begin_ms < day_ms(day + 1)) {
            executed_attacks.push(attack.play(&population, thresholds, &mut random, &mut traffic));
        }
        for (event, source) in traffic.take_until(day_ms(day + 1)) {
            let raised = observe(&mut mixed_detector, &event, source);
            hits.extend(raised.map(|hit| ((hit.rule, hit.subject.digest()), event.time_ms)));
            let (Source::Activity(activity) | Source::Job(activity)) = source else { continue };
            normal_events += 1;
            for hit in observe(&mut normal, &event, source).filter(|hit| hit.is_new) {
                if day < first_day {
                    learning_false_alarms += 1;
                } else {
                    *false_alarms
                        .entry(format!("{activity} ({})", hit.rule.name()))
                        .or_default() += 1;
                }
            }
        }
    }
    hits.sort_unstable();
    let detected_ms = |attack: &Attack| {
        let key = (attack.scenario.rule, attack.subject.digest());
        let (found, time_ms) =
            hits.get(hits.partition_point(|hit| *hit < (key, attack.begin_ms)))?;
        (*found == key && *time_ms <= attack.end_ms + MISSED_MS).then_some(*time_ms)
    };
    if detected_ms(&attacks::control(&population, day_ms(first_day), &mut random)).is_some() {
        return Err(AssessmentError);
    }
    let result = |scenario: &attacks::Scenario| {
        let scenario_attacks =
            executed_attacks.iter().filter(|attack| attack.scenario.name() == scenario.name());
        score(scenario, scenario_attacks.map(|attack| (attack, detected_ms(attack))).collect())
    };
    let (above, below): (Vec<_>, Vec<_>) = attacks::scenarios().partition(|it| it.below.is_none());
    let rules: Vec<ScenarioResult> = above.iter().map(result).collect();
    let incidents: u32 = rules.iter().map(|rule| rule.incidents).sum();
    let missed: u32 = rules.iter().map(|rule| rule.missed).sum();
    let hundred_user_weeks = f64::from(plan.users) * f64::from(plan.weeks) / 100.0;
    Ok(Assessment {
        traffic: "generated".to_owned(),
        time_ms,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        plan,
        normal_events,
        rules,
        recall: Estimate::of_proportion(incidents - missed, incidents),
        below_thresholds: below.iter().map(result).collect(),
        false_alarm_rate: Estimate::of_rate(false_alarms.values().sum(), hundred_user_weeks),
        false_alarms,
        learning_false_alarms,
    })
}

/// Returns the hits that raise an alert. As the manual advises, a scheduled job's first finding is marked as expected.
fn observe(
    detector: &mut Detector,
    event: &Event,
    source: Source,
) -> impl Iterator<Item = Hit> + use<> {
    let mut hits = detector.replay(event);
    hits.retain(|hit| !hit.expected);
    if let Source::Job(_) = source {
        for hit in &hits {
            // If the limit on suppressions is reached, the job keeps raising false alarms, which the result counts.
            let _ =
                detector.alerts.expect(&hit.id, event.time_ms + 365 * DAY_MS, false, event.time_ms);
        }
    }
    hits.into_iter()
}

fn score(scenario: &attacks::Scenario, attacks: Vec<(&Attack, Option<u64>)>) -> ScenarioResult {
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let detected: Vec<(&Attack, u64)> =
        attacks.iter().filter_map(|(attack, time_ms)| Some((*attack, (*time_ms)?))).collect();
    let late = detected.iter().filter(|(attack, time_ms)| *time_ms > attack.end_ms + LATE_MS);
    let (incidents, late) = (count(attacks.len()), count(late.count()));
    let seconds = detected.iter().map(|(attack, time_ms)| (time_ms - attack.begin_ms) / 1000);
    let files = detected.iter().filter_map(|(attack, time_ms)| attack.files_until(*time_ms));
    ScenarioResult {
        rule: scenario.rule,
        name: scenario.name().to_owned(),
        incidents,
        found: count(detected.len()) - late,
        late,
        missed: incidents - count(detected.len()),
        recall: Estimate::of_proportion(count(detected.len()), incidents),
        median_detection_seconds: statistics::median(seconds.collect()),
        median_files_affected: statistics::median(files.collect()),
    }
}
