//! Measures failover time after the leader crashes.

use std::sync::Arc;
use std::time::Duration;

use coffer_history::Numbers;
use coffer_simulation::Host;
use tokio::time::{Instant, sleep, timeout};

use super::PRESENT;
use super::clients::{Account, CLIENTS, Client, Record, Roster};
use super::group::{Files, Group, MEMBERS};
use super::play::{begin, formed, in_simulated_time};
use crate::config::Timing;
use crate::storage::truncation::LogPolicy;

/// Each seed gives different election timeouts.
const SEEDS: u64 = 16;
/// Allowance for messages, disk writes and polling, in addition to the election timeout.
const ELECTED_WITHIN: Duration = Duration::from_millis(250);
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// The new leader must stay in place for this long.
const LASTS: Duration = Duration::from_secs(2);

/// The state of the group after the leader crashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Left {
    /// One of the two followers lacks the last entries.
    Uneven,
    /// As `Uneven`, and that follower lost contact with the leader much earlier.
    UnevenAndLate,
    /// As `Uneven`, and the leader restarts immediately.
    All,
}

/// Proves S23 of docs/semantics.md.
///
/// Failover takes one election timeout, even if a lagging follower that cannot win campaigns first. The new leader is
/// stable.
#[test]
fn a_leader_lost_at_work_costs_one_election() {
    let files = Files::founded();
    let Timing { heartbeat, election_max, .. } = Timing::STANDARD;
    // Voters honour the leader's lease (`election_max`), then wait for their own timeout. They poll once per heartbeat,
    // and defer to another candidate for one more.
    let most = election_max * 2 + heartbeat * 2 + ELECTED_WITHIN;
    for left in [Left::Uneven, Left::UnevenAndLate, Left::All] {
        let times: Vec<Duration> = (1..=SEEDS).map(|seed| leaderless(&files, seed, left)).collect();
        assert!(times.iter().all(|time| *time <= most), "{left:?}: {times:?}, and not {most:?}");
    }
}

fn leaderless(files: &Files, seed: u64, left: Left) -> Duration {
    in_simulated_time(seed, async {
        let mut numbers = Numbers::of(seed);
        let simulation = begin(files, &mut numbers, None);
        let all = Roster::new((0..MEMBERS).collect());
        let net = &simulation.net;
        let mut group = Group::new(files, net, LogPolicy::STANDARD, &all, numbers.split());
        for member in 0..MEMBERS {
            group.start(member).await.unwrap();
        }
        formed(&group).await.unwrap();
        let leader = group.leader().unwrap();
        let account = Arc::new(Account::new(files.cluster));
        let (began, only_leader) = (Instant::now(), Roster::new(vec![leader]));
        let mut client = Client::new(CLIENTS, &account, net, &only_leader, numbers.split(), began);

        let behind = (leader + 1 + usize::try_from(seed % 2).unwrap()) % MEMBERS;
        let way = [(Host::Member(leader), Host::Member(behind))];
        net.block(&way, false);
        if left == Left::UnevenAndLate {
            sleep(Timing::STANDARD.election_max).await;
        }
        let wrote = client.prepare().await;
        let is_answered = |record: &Record| matches!(record, Record::Wrote { answer: Some(_), .. });
        assert!(wrote.iter().any(is_answered), "{wrote:?}");
        group.crash(leader);
        net.unblock(&way);

        let lost = Instant::now();
        if left == Left::All {
            group.start(leader).await.unwrap();
        }
        let led = async {
            while group.leader().is_none() {
                sleep(LOOK_EVERY).await;
            }
        };
        timeout(Duration::from_secs(60), led).await.unwrap();
        let (time, elected) = (lost.elapsed(), group.term());
        sleep(LASTS).await;
        assert_eq!(group.term(), elected, "{left:?}, seed {seed}: another election");
        group.end().await;
        PRESENT.set(None);
        time
    })
}
