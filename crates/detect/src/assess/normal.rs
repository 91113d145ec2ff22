//! Generates benign traffic. The frequencies and sizes are assumptions, not measurements; `docs/detection.md` lists
//! them.

use super::random::Random;
use crate::event::{Event, Kind};
use crate::subject::{Id, Network, Subject, mix_bytes};
use crate::{HOUR_MS, MINUTE_MS};

/// The number of users who share one office network.
const USERS_PER_OFFICE: u32 = 300;
/// The maximum number of files per audit line in a bulk transfer: the client's batch size.
const FILES_PER_LINE: u32 = 64;
/// A wrong password is logged when the login times out.
const FAILURE_DELAY_MS: u64 = 65_000;

/// What caused an event.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    Activity(&'static str),
    Job(&'static str),
    Attack,
}

/// Events that have not been replayed yet.
#[derive(Default)]
pub(super) struct Traffic(Vec<(Event, Source)>);

impl Traffic {
    pub(super) fn extend(&mut self, events: Vec<Event>, source: Source) {
        self.0.extend(events.into_iter().map(|event| (event, source)));
    }

    /// Removes the events before `end_ms` and returns them in time order.
    pub(super) fn take_until(&mut self, end_ms: u64) -> Vec<(Event, Source)> {
        self.0.sort_by_key(|(event, _)| event.time_ms);
        let remaining =
            self.0.split_off(self.0.partition_point(|(event, _)| event.time_ms < end_ms));
        std::mem::replace(&mut self.0, remaining)
    }
}

/// Generates the events of one user on one network, advancing its own clock.
pub(super) struct Actor {
    pub(super) user: Id,
    pub(super) network: Network,
    pub(super) time_ms: u64,
    pub(super) events: Vec<Event>,
}

impl Actor {
    pub(super) const fn new(user: Id, network: Network, time_ms: u64) -> Self {
        Self { user, network, time_ms, events: Vec::new() }
    }

    pub(super) fn act(&mut self, kind: Kind, ids: Vec<Id>) {
        let (user, network) = (Some(self.user), Some(self.network));
        self.events.push(Event {
            user,
            network,
            home: user,
            ids,
            ..Event::new(self.time_ms, kind)
        });
    }

    pub(super) fn repeat(&mut self, kind: Kind, times: u32, pause_ms: u32) {
        for _ in 0..times {
            self.act(kind, Vec::new());
            self.time_ms += u64::from(pause_ms);
        }
    }

    pub(super) fn fail_logins(&mut self, account: Subject, times: u32, pause_ms: u32) {
        for _ in 0..times {
            let event = Event::new(self.time_ms + FAILURE_DELAY_MS, Kind::LoginFailed(account));
            self.events.push(Event { network: Some(self.network), ..event });
            self.time_ms += u64::from(pause_ms);
        }
    }

    /// Reads or changes files of the user's collection, starting at file number `first`.
    pub(super) fn bulk(&mut self, kind: Kind, first: u64, files: u32, per_minute: u32) {
        let per_line = (per_minute / 60).clamp(1, FILES_PER_LINE);
        for offset in (0..files).step_by(per_line as usize) {
            let numbers = offset..files.min(offset + per_line);
            self.act(kind, numbers.map(|number| self.file(first + u64::from(number))).collect());
            self.time_ms += MINUTE_MS * u64::from(per_line) / u64::from(per_minute.max(1));
        }
    }

    pub(super) fn list(&mut self, files: u32, random: &mut Random) {
        for offset in (0..files).step_by(256) {
            self.act(
                Kind::Listed { files: (files - offset).min(256), first: random.id() },
                Vec::new(),
            );
            self.time_ms += 30;
        }
    }

    pub(super) fn remove_trees(&mut self, trees: u32, files: (u32, u32), random: &mut Random) {
        for _ in 0..trees {
            self.act(Kind::TreesRemoved { aged: random.size(files.0, files.1) }, vec![random.id()]);
            self.time_ms += random.uniform(100..20_000);
        }
    }

    fn file(&self, number: u64) -> Id {
        Id((u128::from(mix_bytes(0, &self.user.0)) << 64 | u128::from(number)).to_le_bytes())
    }
}

pub(super) const OVERWRITE: Kind = Kind::Changed { is_aged: true };

/// A job that runs under a user's account, on a machine in the office.
#[derive(Clone, Copy)]
struct Job {
    name: &'static str,
    every_days: u32,
    files: u32,
    kind: Kind,
}

pub(super) struct User {
    pub(super) id: Id,
    pub(super) office: Network,
    /// The user's home network; `None` if the ISP assigns a new address every day.
    home: Option<Network>,
    is_developer: bool,
    job: Option<Job>,
    travels_until: u32,
    absent_until: u32,
}

pub(super) struct Population(pub(super) Vec<User>);

impl Population {
    pub(super) fn draw(users: u32, random: &mut Random) -> Self {
        let mut office = random.network();
        let user = |number| {
            if number % USERS_PER_OFFICE == 0 {
                office = random.network();
            }
            let (files, outputs) = (random.size(2000, 50_000), random.size(100, 3000));
            let job = |name, every_days, files, kind| Some(Job { name, every_days, files, kind });
            let job = match random.uniform(0..100) {
                0 | 1 => job("nightly backup", 1, files, Kind::Read),
                2 => job("weekly backup", 7, files, Kind::Read),
                3 => job("monthly backup", 30, files, Kind::Read),
                4 => job("search indexer", 1, files, Kind::Listed { files, first: random.id() }),
                5 => job("build machine", 1, outputs, OVERWRITE),
                _ => None,
            };
            let home = Some(random.network()).filter(|_| random.chance(0.8));
            let (id, is_developer) = (random.id(), random.chance(0.15));
            User { id, office, home, is_developer, job, travels_until: 0, absent_until: 0 }
        };
        Self((0..users.max(1)).map(user).collect())
    }

    /// Generates one day of traffic for all users.
    pub(super) fn work(
        &mut self,
        day: u32,
        day_ms: u64,
        random: &mut Random,
        traffic: &mut Traffic,
    ) {
        for (number, user) in (0_u32..).zip(&mut self.0) {
            if let Some(job) = user.job.filter(|job| (day + number).is_multiple_of(job.every_days))
            {
                let mut actor =
                    Actor::new(user.id, user.office, day_ms + random.uniform(0..3 * HOUR_MS));
                actor.act(Kind::Login, Vec::new());
                let files = random.size(job.files * 4 / 5, job.files * 6 / 5);
                match job.kind {
                    Kind::Listed { .. } => actor.list(files, random),
                    kind => actor.bulk(kind, 0, files, random.size(3000, 30_000)),
                }
                traffic.extend(actor.events, Source::Job(job.name));
            }
            if random.yearly(0.2) {
                user.absent_until = day + 35;
            } else if random.yearly(4.0) {
                user.travels_until = day + 7;
            }
            if day % 7 < 5 && day >= user.absent_until {
                user.work(day, day_ms, random, traffic);
            }
        }
    }
}

impl User {
    fn work(&self, day: u32, day_ms: u64, random: &mut Random, traffic: &mut Traffic) {
        let network = match self.home {
            _ if day < self.travels_until => random.network(),
            _ if random.chance(0.7) => self.office,
            home => home.unwrap_or_else(|| random.network()),
        };
        let (account, login_ms) =
            (Subject::User(self.id), day_ms + random.uniform(7 * HOUR_MS..10 * HOUR_MS));
        let mut actor = Actor::new(self.id, network, login_ms);
        if random.yearly(0.3 * WORKDAY_FACTOR) {
            actor.fail_logins(account, random.size(3, 12), 15_000);
            actor.act(Kind::KeyringRequested(account), Vec::new());
            actor.act(Kind::Login, Vec::new());
            actor.act(Kind::CredentialsChanged, Vec::new());
            traffic
                .extend(std::mem::take(&mut actor.events), Source::Activity("forgotten password"));
        } else if random.chance(0.05) {
            actor.fail_logins(account, random.size(1, 2), 8000);
        }
        actor.act(Kind::Login, Vec::new());
        for _ in 0..random.size(3, 30) {
            actor.time_ms += random.uniform(MINUTE_MS..20 * MINUTE_MS);
            match random.uniform(0..10) {
                0..5 => actor.bulk(Kind::Read, random.uniform(0..5000), random.size(1, 10), 60),
                5..8 => actor.list(random.size(5, 300), random),
                _ => actor.bulk(OVERWRITE, random.uniform(0..5000), random.size(1, 3), 10),
            }
        }
        traffic.extend(actor.events, Source::Activity("office work"));
        for (name, times_a_year, is_for_developers, play) in OCCASIONAL_ACTIVITIES {
            if (self.is_developer || !is_for_developers)
                && random.yearly(times_a_year * WORKDAY_FACTOR)
            {
                let mut actor = Actor::new(
                    self.id,
                    network,
                    login_ms + random.uniform(10 * MINUTE_MS..8 * HOUR_MS),
                );
                play(&mut actor, random);
                traffic.extend(actor.events, Source::Activity(name));
            }
        }
    }
}

/// Scales a yearly frequency for events that happen only on workdays.
const WORKDAY_FACTOR: f64 = 7.0 / 5.0;

/// (name, occurrences per user per year, developers only, event generator).
type OccasionalActivity = (&'static str, f64, bool, fn(&mut Actor, &mut Random));

const OCCASIONAL_ACTIVITIES: [OccasionalActivity; 14] = [
    ("new laptop", 0.33, false, |actor, random| {
        actor.bulk(Kind::Read, 0, random.size(200, 50_000), random.size(1000, 30_000));
    }),
    ("checkout", 4.0, true, |actor, random| {
        actor.bulk(Kind::Read, 1 << 20, random.size(100, 10_000), random.size(3000, 30_000));
    }),
    ("formatter", 2.0, true, |actor, random| {
        actor.bulk(OVERWRITE, 1 << 20, random.size(20, 2000), random.size(3000, 30_000));
    }),
    // No rule counts new files.
    ("photo import", 2.0, false, |actor, random| {
        actor.repeat(Kind::Information, random.size(2, 50), 5000);
    }),
    ("migration or first day", 0.2, false, |actor, random| {
        let files = random.size(200, 50_000);
        actor.repeat(Kind::Information, files / FILES_PER_LINE, 500);
        actor.list(files, random);
    }),
    ("deleting old projects", 2.0, false, |actor, random| {
        actor.remove_trees(random.size(1, 3), (10, 1000), random);
    }),
    ("deleting old files", 2.0, false, |actor, random| {
        actor.bulk(OVERWRITE, 0, random.size(5, 300), 3000);
    }),
    ("restoring a folder", 0.1, false, |actor, random| {
        actor.bulk(OVERWRITE, 0, random.size(10, 2000), 10_000);
    }),
    ("password change", 0.5, false, |actor, _| actor.act(Kind::CredentialsChanged, Vec::new())),
    ("sharing", 20.0, false, |actor, random| {
        actor.repeat(Kind::AccessChanged, random.size(1, 3), 20_000);
    }),
    ("setting up a project", 0.1, false, |actor, random| {
        actor.repeat(Kind::AccessChanged, random.size(5, 40), random.size(1000, 60_000));
    }),
    ("outdated link", 10.0, false, |actor, random| {
        actor.repeat(Kind::Denied, random.size(1, 5), 10_000);
    }),
    ("access revoked during a transfer", 0.02, false, |actor, random| {
        actor.repeat(Kind::Denied, random.size(10, 256), 10);
    }),
    ("service with an old password", 0.05, false, |actor, random| {
        let pause_ms = random.size(30_000, 600_000);
        actor.fail_logins(Subject::User(actor.user), 8 * 3_600_000 / pause_ms, pause_ms);
    }),
];
