//! How long a group is without a leader when it loses the one it has.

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

/// Seeds, each with other waits before members campaign.
const SEEDS: u64 = 16;
/// What an election takes besides waiting for it: messages, disks, and the moment at which it is looked.
const ELECTED_WITHIN: Duration = Duration::from_millis(250);
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// Who is elected leads for longer than this.
const LASTS: Duration = Duration::from_secs(2);

/// What is left when the leader is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Left {
    /// Two followers, of which one lacks the last entries.
    Uneven,
    /// The same, and that one lost the leader long before the other.
    UnevenAndLate,
    /// The same as the first, and the leader, which is back at once.
    All,
}

/// Proves S23 of docs/semantics.md.
///
/// Goal: a leader that is lost at work costs one wait for an election, though it leaves followers of which one can
/// win and the other campaigns first; and who wins stays.
/// Method: one follower does not get the last entries before the leader crashes; the time without a leader is that
/// of the simulation.
#[test]
fn a_leader_lost_at_work_costs_one_election() {
    let files = Files::founded();
    let Timing { heartbeat, election_max, .. } = Timing::STANDARD;
    // Voters hold to a leader for the longest wait, and then wait for their own; they look at each heartbeat, and
    // give another candidate a heartbeat's time.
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
