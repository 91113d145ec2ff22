//! Measures failover time after the leader crashes.

use std::sync::Arc;
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_simulation::Host;
use tokio::time::{Instant, sleep, timeout};

use super::CURRENT;
use super::clients::{Account, CLIENTS, Client, Record, Roster};
use super::group::{Files, Group, MEMBERS};
use super::play::{begin, formed, in_simulated_time};
use crate::config::Timing;
use crate::storage::truncation::LogPolicy;

/// Each seed gives different election timeouts.
const SEEDS: u64 = 16;
/// Allowance for messages, disk writes and polling, in addition to the election timeout.
const ELECTION_OVERHEAD: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The new leader must stay in place for this long.
const STABLE_FOR: Duration = Duration::from_secs(2);

/// The state of the group after the leader crashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scenario {
    /// One of the two followers lacks the last entries.
    LaggingFollower,
    /// As `LaggingFollower`, and that follower lost contact with the leader much earlier.
    IsolatedFollower,
    /// As `LaggingFollower`, and the leader restarts immediately.
    LeaderRestarts,
}

/// Proves S23 of docs/semantics.md.
///
/// Failover takes one election timeout, even if a lagging follower that cannot win campaigns first. The new leader is
/// stable.
#[test]
fn leader_crash_costs_one_election() {
    let files = Files::prepared();
    let Timing { heartbeat, election_max, .. } = Timing::STANDARD;
    // Voters honour the leader's lease (`election_max`), then wait for their own timeout. They poll once per heartbeat,
    // and defer to another candidate for one more.
    let limit = election_max * 2 + heartbeat * 2 + ELECTION_OVERHEAD;
    for scenario in
        [Scenario::LaggingFollower, Scenario::IsolatedFollower, Scenario::LeaderRestarts]
    {
        let times: Vec<Duration> =
            (1..=SEEDS).map(|seed| failover_time(&files, seed, scenario)).collect();
        assert!(
            times.iter().all(|time| *time <= limit),
            "{scenario:?}: {times:?}, and not {limit:?}"
        );
    }
}

fn failover_time(files: &Files, seed: u64, scenario: Scenario) -> Duration {
    in_simulated_time(seed, async {
        let mut rng = SeededRng::of(seed);
        let simulation = begin(files, &mut rng, None);
        let all = Roster::new((0..MEMBERS).collect());
        let net = &simulation.net;
        let mut group = Group::new(files, net, LogPolicy::STANDARD, &all, rng.split());
        for member in 0..MEMBERS {
            group.start(member).await.unwrap();
        }
        formed(&group).await.unwrap();
        let leader = group.leader().unwrap();
        let account = Arc::new(Account::new(files.cluster));
        let (began, only_leader) = (Instant::now(), Roster::new(vec![leader]));
        let mut client = Client::new(CLIENTS, &account, net, &only_leader, rng.split(), began);

        let behind = (leader + 1 + usize::try_from(seed % 2).unwrap()) % MEMBERS;
        let link = [(Host::Member(leader), Host::Member(behind))];
        net.block(&link, false);
        if scenario == Scenario::IsolatedFollower {
            sleep(Timing::STANDARD.election_max).await;
        }
        let records = client.prepare().await;
        let is_answered = |record: &Record| matches!(record, Record::Write { answer: Some(_), .. });
        assert!(records.iter().any(is_answered), "{records:?}");
        group.crash(leader);
        net.unblock(&link);

        let crashed_at = Instant::now();
        if scenario == Scenario::LeaderRestarts {
            group.start(leader).await.unwrap();
        }
        let has_leader = async {
            while group.leader().is_none() {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(Duration::from_secs(60), has_leader).await.unwrap();
        let (time, elected_term) = (crashed_at.elapsed(), group.term());
        sleep(STABLE_FOR).await;
        assert_eq!(group.term(), elected_term, "{scenario:?}, seed {seed}: another election");
        group.end().await;
        CURRENT.set(None);
        time
    })
}
