//! The detection rules, as described in `docs/detection.md`.

use crate::alerts::{Alerts, Hit, Match};
use crate::counting::{DedupFilter, Table, Window};
use crate::event::{Event, Kind};
use crate::profile::{Learned, Peak, Profile};
use crate::record::{Changes, Tracked};
use crate::rule::Rule;
use crate::rule::Severity::{self, Critical, Warning};
use crate::subject::{Id, Network, Subject, mix, mix_bytes};
use crate::{DAY_MS, HOUR_MS, MINUTE_MS};

/// Table sizes. Each is just below a size at which the hash map would double.
const USERS_MAX: usize = 114_000;
const WINDOWS_MAX: usize = 114_000;
const NETWORKS_MAX: usize = 28_000;

/// Activity must also exceed the user's baseline by this factor.
const BASELINE_FACTOR: u32 = 5;
/// A file that is read again within this time counts once.
const READ_DEDUP_MS: u64 = 12 * HOUR_MS;
/// Listing this many files counts as one read, because a listing contains only the content of small files.
const LISTED_FILES_PER_READ: u32 = 10;
/// The daily read threshold applies only while the ten-minute count is at least that threshold divided by this.
const BUSY_THRESHOLD_DIVISOR: u32 = 200;
/// A removed directory counts as at most the mass change threshold divided by this, because deleting an old project is
/// routine.
const TREES_PER_THRESHOLD: u32 = 4;
/// A failed login is logged up to 70 seconds late, so it can appear after a later successful login.
const FAILURE_DELAY_MS: u64 = 2 * MINUTE_MS;
/// A failed login is a typing error if the user logged in from the same network within this time.
const TYPING_ERROR_MS: u64 = 10 * MINUTE_MS;

/// The configurable thresholds of the mass read and mass change rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// The threshold for files read by one user in ten minutes.
    pub mass_read_files: u32,
    /// The threshold for old files overwritten or deleted by one user in ten minutes.
    pub mass_change_files: u32,
}

impl Thresholds {
    pub const STANDARD: Self = Self { mass_read_files: 10_000, mass_change_files: 500 };

    /// The threshold for files read by one user in a day.
    pub(crate) const fn daily_read_files(self) -> u32 {
        self.mass_read_files.saturating_mul(2)
    }

    /// The threshold for files read by one user from new networks in ten minutes.
    pub(crate) const fn new_network_read_files(self) -> u32 {
        self.mass_read_files / 5
    }
}

/// A sliding window that a rule keeps for each subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Counter {
    Failures,
    UnfamiliarFailures,
    HourlyUnfamiliarFailures,
    Accounts,
    Denials,
    Overloads,
    Reads,
    DailyReads,
    NewNetworkReads,
    NewNetworkDailyReads,
    Changes,
    AccessChanges,
    WrongChunks,
}

impl Counter {
    const fn span_ms(self) -> u64 {
        match self {
            Self::Overloads => 5 * MINUTE_MS,
            Self::Denials => 6 * MINUTE_MS,
            Self::Reads | Self::NewNetworkReads | Self::Changes | Self::AccessChanges => {
                10 * MINUTE_MS
            }
            Self::Failures | Self::UnfamiliarFailures => 15 * MINUTE_MS,
            Self::Accounts => 30 * MINUTE_MS,
            Self::HourlyUnfamiliarFailures | Self::WrongChunks => HOUR_MS,
            Self::DailyReads | Self::NewNetworkDailyReads => DAY_MS,
        }
    }
}

/// The state of a window after an event.
#[derive(Clone, Copy)]
struct Count {
    subject: Subject,
    total: u32,
    added: u32,
    since_ms: u64,
}

impl Count {
    /// A count of this event alone, for rules without a sliding window.
    const fn single(subject: Subject, event: &Event) -> Self {
        Self { subject, total: event.count, added: event.count, since_ms: event.time_ms }
    }

    const fn into_match(self, rule: Rule, severity: Severity) -> Match {
        let Self { subject, total, added, since_ms } = self;
        Match { rule, severity, subject, since_ms, total, added, revision: 0 }
    }

    fn if_at_least(self, threshold: u32) -> Option<Self> {
        (self.total >= threshold).then_some(self)
    }
}

/// Applies the rules to a stream of events.
pub struct Detector {
    pub alerts: Alerts,
    thresholds: Thresholds,
    pub(crate) profiles: Table<Id, Tracked<Profile>>,
    pub(crate) profile_changes: Changes,
    windows: Table<(Counter, Subject), Window>,
    /// Logins from each network in the last day, each user counted once.
    network_users: Table<Network, Window>,
    recent: DedupFilter,
}

impl Detector {
    pub fn new(thresholds: Thresholds) -> Self {
        Self {
            alerts: Alerts::default(),
            thresholds,
            profiles: Table::new(USERS_MAX),
            profile_changes: Changes::default(),
            windows: Table::new(WINDOWS_MAX),
            network_users: Table::new(NETWORKS_MAX),
            recent: DedupFilter::default(),
        }
    }

    /// Applies the rules to an event, and returns the findings that it created or was added to.
    pub fn observe(&mut self, event: &Event) -> Vec<Hit> {
        let mut hits = Vec::new();
        let caller = event.user.map(Subject::User).or(event.network.map(Subject::Network));
        if let (Kind::Read | Kind::Changed { .. }, Some(caller)) = (event.kind, caller) {
            let decoys = event.ids.iter().filter(|id| self.alerts.is_decoy(id));
            let decoys: Vec<Id> = decoys.copied().collect();
            if !decoys.is_empty() {
                let matched = Count::single(caller, event).into_match(Rule::Watched, Critical);
                hits.push(self.alerts.raise(matched, event, &decoys));
            }
        }
        let matches = match event.kind {
            Kind::LoginFailed(account) => self.on_login_failure(account, event),
            _ => [self.apply(caller, event), None, None],
        };
        for matched in matches.into_iter().flatten() {
            hits.push(self.alerts.raise(matched, event, &event.ids));
        }
        hits
    }

    /// Like [`Self::observe`], but also adds and removes decoys as the event records. Used for saved logs.
    pub fn replay(&mut self, event: &Event) -> Vec<Hit> {
        // The cluster accepted these changes, so they are within the bounds unless the log is incomplete.
        let _ = match (event.kind, event.ids.first(), event.home, event.user) {
            (Kind::DecoyAdded, Some(inode), Some(home), Some(user)) => {
                self.alerts.add_decoy(*inode, home, user, event.time_ms)
            }
            (Kind::DecoyRemoved, Some(inode), ..) => {
                self.alerts.remove_decoy(*inode, event.time_ms)
            }
            _ => Ok(()),
        };
        self.observe(event)
    }

    fn apply(&mut self, caller: Option<Subject>, event: &Event) -> Option<Match> {
        let mut rate = |counter, threshold, rule| {
            let count = self.count(counter, caller?, event, event.count);
            Some(count.if_at_least(threshold)?.into_match(rule, Warning))
        };
        match event.kind {
            Kind::Denied => rate(Counter::Denials, 40, Rule::Probing),
            Kind::Overloaded => rate(Counter::Overloads, 1000, Rule::Flood),
            Kind::AccessChanged => rate(Counter::AccessChanges, 20, Rule::SharingBurst),
            Kind::Login => self.on_login(event.user?, event.network?, event),
            Kind::KeyringRequested(account) => self.check_many_accounts(account, event),
            Kind::CredentialsChanged => self.match_if_new_network(Rule::Takeover, event),
            Kind::RevokedUsed => self.match_if_new_network(Rule::Revoked, event),
            Kind::Read => {
                let files = self.count_distinct(Counter::Reads, event, &event.ids, READ_DEDUP_MS);
                self.check_mass_read(event.user?, event, files)
            }
            Kind::Listed { files, first } => {
                let page = Id((u128::from_le_bytes(first.0) ^ u128::from(files)).to_le_bytes());
                let pages = self.count_distinct(Counter::DailyReads, event, &[page], READ_DEDUP_MS);
                // Round randomly, by the first file's ID, so that short pages add up to the right total on average.
                let reads = files.saturating_add(u32::from(first.0[0]) % LISTED_FILES_PER_READ)
                    / LISTED_FILES_PER_READ;
                self.check_mass_read(event.user?, event, pages * reads)
            }
            Kind::Changed { is_aged: true } => {
                let span_ms = Counter::Changes.span_ms();
                let files = self.count_distinct(Counter::Changes, event, &event.ids, span_ms);
                self.check_mass_change(event.user?, event, files)
            }
            Kind::TreesRemoved { aged } => {
                let trees = u32::try_from(event.ids.len()).unwrap_or(u32::MAX);
                let files_per_tree_max =
                    self.thresholds.mass_change_files.div_ceil(TREES_PER_THRESHOLD);
                self.check_mass_change(
                    event.user?,
                    event,
                    aged.min(trees.saturating_mul(files_per_tree_max)),
                )
            }
            Kind::ProtectionLowered | Kind::DecoyRemoved => Some(
                Count::single(Subject::Cluster, event).into_match(Rule::ProtectionLowered, Warning),
            ),
            Kind::Reported { rule, files, revision } => {
                // A single client's report against a server may be false or caused by a local fault.
                let is_certain =
                    rule == Rule::Encrypted || self.alerts.is_confirmed(rule, caller?, event);
                let added = files.max(1);
                let count = Count { total: added, added, ..Count::single(caller?, event) };
                let matched = count.into_match(rule, if is_certain { Critical } else { Warning });
                Some(Match { revision, ..matched })
            }
            Kind::ServerFault(Rule::WrongChunk, server) => {
                let count =
                    self.count(Counter::WrongChunks, Subject::Server(server), event, event.count);
                Some(count.into_match(
                    Rule::WrongChunk,
                    if count.total >= 3 { Critical } else { Warning },
                ))
            }
            Kind::ServerFault(rule, server) => {
                Some(Count::single(Subject::Server(server), event).into_match(rule, Critical))
            }
            Kind::Changed { is_aged: false }
            | Kind::LoginFailed(_)
            | Kind::DecoyAdded
            | Kind::Information => None,
        }
    }

    fn on_login(&mut self, user: Id, network: Network, event: &Event) -> Option<Match> {
        let (account, now_ms) = (Subject::User(user), event.time_ms);
        let key = login_key(account, network);
        if self.recent.remove(mix(key, TAG_LOGIN_TRIED), now_ms, Counter::Accounts.span_ms()) {
            self.windows.entry((Counter::Accounts, Subject::Network(network))).remove_one();
        }
        // A span of zero always updates the key's timestamp.
        self.recent.insert(mix(key, TAG_LOGIN_SUCCEEDED), now_ms, 0);
        if self.recent.insert(mix(key, TAG_USER_COUNTED), now_ms, DAY_MS) {
            self.network_users.entry(network).add(DAY_MS, now_ms, 1);
        }
        let profile = self.profiles.entry(user);
        let network_change = profile.value.log_in(network, now_ms);
        if network_change != Learned::Nothing {
            self.profile_changes.update(profile, now_ms);
        }
        if network_change != Learned::Another {
            return None;
        }
        let failures = self.count(Counter::HourlyUnfamiliarFailures, account, event, 0);
        Some(failures.if_at_least(SUSPICIOUS_LOGIN_FAILURES)?.into_match(Rule::Guessed, Critical))
    }

    fn on_login_failure(&mut self, account: Subject, event: &Event) -> [Option<Match>; 3] {
        let profile = match account {
            Subject::User(user) => self.profiles.get(&user).map(|profile| &profile.value),
            _ => None,
        };
        let is_familiar = profile
            .zip(event.network)
            .is_some_and(|(profile, network)| profile.is_familiar(network, event.time_ms));
        let has_succeeded = profile
            .is_some_and(|profile| profile.added_network_within(event.time_ms, FAILURE_DELAY_MS));
        let mut guessing_count =
            self.count(Counter::Failures, account, event, event.count).if_at_least(60);
        let mut guessed_password_count = None;
        if !is_familiar {
            let count = self.count(Counter::UnfamiliarFailures, account, event, event.count);
            guessing_count = count.if_at_least(10).or(guessing_count);
            let count = self.count(Counter::HourlyUnfamiliarFailures, account, event, event.count);
            guessed_password_count =
                count.if_at_least(SUSPICIOUS_LOGIN_FAILURES).filter(|_| has_succeeded);
        }
        [
            guessing_count.map(|count| count.into_match(Rule::Guessing, Warning)),
            guessed_password_count.map(|count| count.into_match(Rule::Guessed, Critical)),
            self.check_many_accounts(account, event),
        ]
    }

    fn check_many_accounts(&mut self, account: Subject, event: &Event) -> Option<Match> {
        let (network, now_ms) = (event.network?, event.time_ms);
        let key = login_key(account, network);
        if self.recent.contains(mix(key, TAG_LOGIN_SUCCEEDED), now_ms, TYPING_ERROR_MS)
            || !self.recent.insert(mix(key, TAG_LOGIN_TRIED), now_ms, Counter::Accounts.span_ms())
        {
            return None;
        }
        // The threshold grows with the number of users on the network, because more users mistype more passwords.
        let users = self.network_users.get(&network).copied();
        let users = users.map_or(0, |mut users| users.add(DAY_MS, now_ms, 0));
        let count = self.count(Counter::Accounts, Subject::Network(network), event, 1);
        Some(count.if_at_least((users / 10).max(15))?.into_match(Rule::ManyAccounts, Warning))
    }

    fn match_if_new_network(&mut self, rule: Rule, event: &Event) -> Option<Match> {
        let user = event.user?;
        let count = Count::single(Subject::User(user), event);
        self.is_new_network(user, event).then(|| count.into_match(rule, Critical))
    }

    fn check_mass_read(&mut self, user: Id, event: &Event, files: u32) -> Option<Match> {
        if files == 0 {
            return None;
        }
        let (subject, limits) = (Subject::User(user), self.thresholds);
        // The daily sum stays high after a large download. Ordinary reads must not raise a second finding for it.
        let is_busy =
            |recent: Count| recent.total >= limits.daily_read_files() / BUSY_THRESHOLD_DIVISOR;
        // An attacker's reads could hide within the user's nightly backup volume, so the baseline does not apply to a
        // new network.
        if self.is_new_network(user, event) {
            let recent = self.count(Counter::NewNetworkReads, subject, event, files);
            let daily = self.count(Counter::NewNetworkDailyReads, subject, event, files);
            let count = recent.if_at_least(limits.new_network_read_files());
            let count = count
                .or(daily.if_at_least(limits.daily_read_files()).filter(|_| is_busy(recent)))?;
            return Some(count.into_match(Rule::MassRead, Critical));
        }
        let recent = self.count(Counter::Reads, subject, event, files);
        let count =
            self.check_against_baseline(user, Peak::Reads, recent, limits.mass_read_files, event);
        let daily = self.count(Counter::DailyReads, subject, event, files);
        let daily = self.check_against_baseline(
            user,
            Peak::DailyReads,
            daily,
            limits.daily_read_files(),
            event,
        );
        Some(count.or(daily.filter(|_| is_busy(recent)))?.into_match(Rule::MassRead, Warning))
    }

    fn check_mass_change(&mut self, user: Id, event: &Event, files: u32) -> Option<Match> {
        if files == 0 {
            return None;
        }
        let count = self.count(Counter::Changes, Subject::User(user), event, files);
        let count = self.check_against_baseline(
            user,
            Peak::Changes,
            count,
            self.thresholds.mass_change_files,
            event,
        )?;
        Some(count.into_match(Rule::MassChange, Warning))
    }

    /// Records a count in the user's profile, and returns it if it exceeds both the threshold and the baseline.
    fn check_against_baseline(
        &mut self,
        user: Id,
        peak: Peak,
        count: Count,
        threshold: u32,
        event: &Event,
    ) -> Option<Count> {
        // Smaller peaks cannot raise the effective threshold. Skipping them avoids most profile updates.
        count.if_at_least(threshold / BASELINE_FACTOR)?;
        let profile = self.profiles.entry(user);
        if profile.value.record(peak, event.time_ms, count.total) {
            self.profile_changes.update(profile, event.time_ms);
        }
        let baseline = profile.value.baseline(peak, event.time_ms);
        count
            .if_at_least(threshold)
            .filter(|_| f64::from(count.total) >= baseline * f64::from(BASELINE_FACTOR))
    }

    fn is_new_network(&self, user: Id, event: &Event) -> bool {
        let known = self.profiles.get(&user).zip(event.network);
        known.is_some_and(|(profile, network)| profile.value.is_new(network, event.time_ms))
    }

    /// Counts the `ids` not already counted for this user and network in the last `span_ms`.
    fn count_distinct(&mut self, counter: Counter, event: &Event, ids: &[Id], span_ms: u64) -> u32 {
        let network = event.network.map_or(0, Network::digest);
        let caller =
            mix_bytes(mix(counter as u64, network), event.user.as_ref().map_or(&[], |id| &id.0));
        let is_new = |id: &Id| self.recent.insert(mix_bytes(caller, &id.0), event.time_ms, span_ms);
        ids.iter().map(is_new).map(u32::from).sum()
    }

    fn count(&mut self, counter: Counter, subject: Subject, event: &Event, added: u32) -> Count {
        let window = self.windows.entry((counter, subject));
        let total = window.add(counter.span_ms(), event.time_ms, added);
        Count { subject, total, added, since_ms: window.since_ms(counter.span_ms()) }
    }
}

/// This many failed logins in an hour make a login from a new network suspicious.
const SUSPICIOUS_LOGIN_FAILURES: u32 = 5;

/// Tags mixed into the [`DedupFilter`] key of an (account, network) pair.
const TAG_LOGIN_TRIED: u64 = 1;
const TAG_LOGIN_SUCCEEDED: u64 = 2;
const TAG_USER_COUNTED: u64 = 3;

fn login_key(account: Subject, network: Network) -> u64 {
    mix(account.digest(), network.digest())
}
