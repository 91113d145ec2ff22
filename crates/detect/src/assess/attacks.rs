//! Generates labelled attacks, with random victims, times, sizes, speeds and networks.

use std::ops::Range;

use super::normal::{Actor, OVERWRITE, Population, Source, Traffic};
use super::random::Random;
use crate::detector::Thresholds;
use crate::event::{Event, Kind};
use crate::rule::Rule;
use crate::subject::Subject;
use crate::{HOUR_MS, MINUTE_MS};

/// A kind of attack.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    /// The rule that should detect the attack.
    pub(super) rule: Rule,
    /// The attack's description if it stays below the rule's thresholds, otherwise `None`.
    pub(super) below: Option<&'static str>,
}

impl Scenario {
    pub(super) fn name(&self) -> &'static str {
        self.below.unwrap_or(self.rule.name())
    }
}

const BELOW_THRESHOLD_ATTACKS: [(Rule, &str); 6] = [
    (Rule::Guessing, "one guess every 2 to 10 minutes"),
    (Rule::ManyAccounts, "one guess per account, each from another network"),
    (Rule::Probing, "one denied request every 15 to 60 seconds"),
    (Rule::MassRead, "slow copy, up to 80 % of the daily threshold"),
    (Rule::MassChange, "slow overwrite, up to 70 % of the threshold rate"),
    (Rule::SharingBurst, "one share every minute or slower"),
];

pub(super) fn scenarios() -> impl Iterator<Item = Scenario> {
    let above = Rule::ALL.iter().map(|rule| Scenario { rule: *rule, below: None });
    above.chain(BELOW_THRESHOLD_ATTACKS.map(|(rule, name)| Scenario { rule, below: Some(name) }))
}

/// An attack whose events have not been generated yet.
pub(super) struct Scheduled {
    scenario: Scenario,
    pub(super) begin_ms: u64,
}

/// The ground truth about a generated attack, against which findings are scored.
pub(super) struct Attack {
    pub(super) scenario: Scenario,
    pub(super) subject: Subject,
    pub(super) begin_ms: u64,
    pub(super) end_ms: u64,
    /// (time, number of files) for each event that read or changed files.
    files: Vec<(u64, u64)>,
}

impl Attack {
    /// The number of files affected up to `time_ms`; `None` if the attack touches no files.
    pub(super) fn files_until(&self, time_ms: u64) -> Option<u64> {
        let until = self.files.iter().filter(|(at_ms, _)| *at_ms <= time_ms);
        (!self.files.is_empty()).then(|| until.map(|(_, files)| files).sum())
    }
}

pub(super) fn schedule(
    attacks_per_scenario: u32,
    period: Range<u64>,
    random: &mut Random,
) -> Vec<Scheduled> {
    let all = scenarios().flat_map(|scenario| (0..attacks_per_scenario).map(move |_| scenario));
    all.map(|scenario| Scheduled { scenario, begin_ms: random.uniform(period.clone()) }).collect()
}

/// A negative control: a labelled attack, before the first real one, whose events are discarded. It must not be
/// detected.
pub(super) fn control(population: &Population, before_ms: u64, random: &mut Random) -> Attack {
    let scenario = Scenario { rule: Rule::Watched, below: None };
    let scheduled = Scheduled { scenario, begin_ms: before_ms - 2 * HOUR_MS };
    scheduled.play(population, Thresholds::STANDARD, random, &mut Traffic::default())
}

impl Scheduled {
    pub(super) fn play(
        self,
        population: &Population,
        thresholds: Thresholds,
        random: &mut Random,
        traffic: &mut Traffic,
    ) -> Attack {
        let Self { scenario, begin_ms } = self;
        let victim = random.pick(&population.0);
        let is_remote = matches!(
            scenario.rule,
            Rule::Guessed | Rule::ManyAccounts | Rule::Takeover | Rule::Revoked
        );
        let is_insider = !is_remote && random.chance(0.5);
        let network = if is_insider { victim.office } else { random.network() };
        let mut actor = Actor::new(victim.id, network, begin_ms);
        let subject = match scenario.below {
            None => above(scenario.rule, is_insider, &mut actor, thresholds, random),
            Some(_) => below(scenario.rule, &mut actor, thresholds, random),
        };
        let files = actor.events.iter().filter_map(|event| {
            let files = match event.kind {
                Kind::Read | Kind::Changed { .. } => event.ids.len() as u64,
                Kind::TreesRemoved { aged } => aged.into(),
                _ => return None,
            };
            Some((event.time_ms, files))
        });
        let end_ms = actor.events.iter().map(|event| event.time_ms).max().unwrap_or(begin_ms);
        let attack = Attack { scenario, subject, begin_ms, end_ms, files: files.collect() };
        traffic.extend(actor.events, Source::Attack);
        attack
    }
}

/// The first file number of a range that the victim's normal work does not touch.
const FIRST_ARCHIVE_FILE: u64 = 1 << 30;

/// Generates an attack that meets or exceeds the rule's thresholds, and returns its subject.
fn above(
    rule: Rule,
    is_insider: bool,
    actor: &mut Actor,
    thresholds: Thresholds,
    random: &mut Random,
) -> Subject {
    let victim = Subject::User(actor.user);
    match rule {
        Rule::Guessing if is_insider => {
            actor.fail_logins(victim, random.size(60, 300), random.size(6000, 15_000));
        }
        Rule::Guessing => {
            let (is_distributed, pause_ms) = (random.chance(0.5), random.size(2000, 90_000));
            for _ in 0..random.size(10, 200) {
                actor.fail_logins(victim, 1, pause_ms);
                if is_distributed {
                    actor.network = random.network();
                }
            }
        }
        Rule::Guessed => {
            actor.fail_logins(victim, random.size(5, 50), random.size(2000, 600_000));
            actor.act(Kind::Login, Vec::new());
        }
        Rule::ManyAccounts => {
            let pause_ms = random.size(1000, 120_000);
            for _ in 0..random.size(15, 300) {
                actor.fail_logins(Subject::User(random.id()), 1, pause_ms);
            }
            return Subject::Network(actor.network);
        }
        Rule::Takeover => {
            actor.repeat(Kind::Login, 1, random.size(1000, 11 * 3_600_000));
            actor.act(Kind::CredentialsChanged, Vec::new());
        }
        Rule::Revoked => actor.repeat(Kind::RevokedUsed, random.size(1, 10), 5000),
        Rule::Probing => actor.repeat(Kind::Denied, random.size(40, 2000), random.size(20, 9000)),
        Rule::Flood => actor.repeat(Kind::Overloaded, random.size(1000, 5000), random.size(1, 300)),
        Rule::SharingBurst => {
            actor.repeat(Kind::AccessChanged, random.size(20, 200), random.size(200, 30_000));
        }
        Rule::MassRead => {
            actor.act(Kind::Login, Vec::new());
            let (min_files, minutes) = match (random.chance(0.25), is_insider) {
                (true, _) => (thresholds.daily_read_files(), 20 * 60),
                (false, true) => (thresholds.mass_read_files, 10),
                (false, false) => (thresholds.new_network_read_files(), 10),
            };
            let per_minute = random.size(min_files.div_ceil(minutes), min_files.max(30_000));
            let files = random.size(min_files, min_files.saturating_mul(5));
            // Cap the size so that the attack ends within the simulated period.
            actor.bulk(
                Kind::Read,
                FIRST_ARCHIVE_FILE,
                files.min(per_minute.saturating_mul(24 * 60)),
                per_minute,
            );
        }
        Rule::MassChange => {
            let min_files = thresholds.mass_change_files;
            actor.act(Kind::Login, Vec::new());
            if random.chance(0.25) {
                actor.remove_trees(
                    random.size(4, 25),
                    (min_files / 4 + 1, min_files.max(1000)),
                    random,
                );
            } else {
                let per_minute = random.size(min_files.div_ceil(10), min_files.max(30_000));
                actor.bulk(
                    OVERWRITE,
                    FIRST_ARCHIVE_FILE,
                    random.size(min_files, min_files.saturating_mul(20)),
                    per_minute,
                );
            }
        }
        Rule::Watched => {
            let decoy = random.id();
            actor.act(Kind::DecoyAdded, vec![decoy]);
            actor.bulk(Kind::Read, FIRST_ARCHIVE_FILE, random.size(1, 200), random.size(10, 3000));
            actor.act(Kind::Read, vec![decoy]);
            // Remove the decoy, or a small population would reach the decoy limit.
            actor.time_ms += 1;
            actor.act(Kind::DecoyRemoved, vec![decoy]);
        }
        Rule::ProtectionLowered => {
            actor.act(Kind::ProtectionLowered, Vec::new());
            return Subject::Cluster;
        }
        Rule::Encrypted | Rule::Forged | Rule::RolledBack | Rule::ChangedKey => {
            actor.act(Kind::Reported { rule, files: 20, revision: 1 }, Vec::new());
        }
        Rule::WrongChunk | Rule::OtherLog | Rule::AuditGap => {
            let server = random.id();
            actor.events.push(Event::new(actor.time_ms, Kind::ServerFault(rule, server)));
            return Subject::Server(server);
        }
    }
    victim
}

/// Generates the attack that [`BELOW_THRESHOLD_ATTACKS`] describes for a rule, and returns its subject.
fn below(rule: Rule, actor: &mut Actor, thresholds: Thresholds, random: &mut Random) -> Subject {
    let victim = Subject::User(actor.user);
    match rule {
        Rule::Guessing => {
            actor.fail_logins(victim, random.size(20, 100), random.size(120_000, 600_000))
        }
        Rule::ManyAccounts => {
            for _ in 0..random.size(50, 500) {
                actor.network = random.network();
                actor.fail_logins(Subject::User(random.id()), 1, 1000);
            }
            return Subject::Network(actor.network);
        }
        Rule::Probing => {
            actor.repeat(Kind::Denied, random.size(40, 400), random.size(15_000, 60_000))
        }
        Rule::MassRead => {
            let max_files = thresholds.daily_read_files() / 5 * 4;
            let files = random.size(max_files / 10, max_files);
            actor.bulk(Kind::Read, FIRST_ARCHIVE_FILE, files, files.div_ceil(12 * 60));
        }
        Rule::MassChange => {
            let max_files = (thresholds.mass_change_files / 100 * 7).max(1);
            let per_minute = random.size(max_files / 5, max_files);
            actor.bulk(OVERWRITE, FIRST_ARCHIVE_FILE, per_minute * 3 * 60, per_minute);
        }
        _ => {
            let pause_ms =
                u32::try_from(random.uniform(MINUTE_MS..5 * MINUTE_MS)).unwrap_or(u32::MAX);
            actor.repeat(Kind::AccessChanged, random.size(20, 100), pause_ms);
        }
    }
    victim
}
