//! Counts the ticks of an idle group.

use std::sync::Arc;
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_metadata_core::query;
use coffer_proto::v1 as pb;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use tokio::time::{Instant, sleep};

use super::CURRENT;
use super::clients::{Account, CLIENTS, Client, Roster};
use super::group::{Files, Group, MEMBERS};
use super::play::{begin, formed, in_simulated_time};
use crate::cluster::clock::unix_ms;
use crate::config::Timing;
use crate::member::tests::{reason, ticks_and_others};
use crate::storage::store::View;
use crate::storage::truncation::LogPolicy;

const MINUTE: Duration = Duration::from_secs(60);
/// The sessions expire a little after the idle hour, and so after its tick.
const SESSION_MS: u64 = 63 * 60_000;
/// Allowance for the offset and drift of the members' clocks.
const CLOCK_ERROR_MS: u64 = 5000;

/// Proves S24 of docs/semantics.md.
#[test]
fn idle_hour_logs_one_tick_and_next_read_sees_expiry() {
    // Fewer heartbeats make the hour cheaper to simulate.
    let [heartbeat, election_min, election_max] = [5, 11, 15].map(Duration::from_secs);
    let timing = Timing { heartbeat, election_min, election_max, ..Timing::STANDARD };
    let files = Files::prepared().with_timing(timing);
    in_simulated_time(1, async {
        let mut rng = SeededRng::of(1);
        let simulation = begin(&files, &mut rng, None);
        let (net, all) = (&simulation.net, Roster::new((0..MEMBERS).collect()));
        let mut group = Group::new(&files, net, LogPolicy::STANDARD, &all, rng.split());
        for member in 0..MEMBERS {
            group.start(member).await.unwrap();
        }
        formed(&group).await.unwrap();
        let leader = group.leader().unwrap();
        let follower = (leader + 1) % MEMBERS;
        let expiry_ms = unix_ms() + SESSION_MS;
        let account = Arc::new(Account::with_sessions_of(SESSION_MS, files.cluster));
        let only_leader = Roster::new(vec![leader]);
        let mut client =
            Client::new(CLIENTS, &account, net, &only_leader, rng.split(), Instant::now());
        client.prepare().await;
        sleep(MINUTE).await;
        client.read_once(follower).await.unwrap();

        let store = Arc::clone(group.store(leader).unwrap());
        let (ticks, others) = ticks_and_others(&store);
        for minute in 0..61 {
            sleep(MINUTE).await;
            // A gateway's polls.
            let mut cluster = ClusterServiceClient::new(client.channel(minute % MEMBERS));
            cluster.get_descriptor(pb::GetDescriptorRequest::default()).await.unwrap();
            let status = cluster.get_status(pb::GetStatusRequest {}).await.unwrap().into_inner();
            assert!(status.log_time_ms.abs_diff(unix_ms()) < CLOCK_ERROR_MS, "minute {minute}");
        }
        sleep(MINUTE * 2).await;
        assert_eq!(ticks_and_others(&store), (ticks + 1, others));

        let log_time_ms = query::log_time(&View::of(&store)).unwrap().unix_ms();
        assert!((log_time_ms..unix_ms()).contains(&expiry_ms));
        assert_eq!(reason(&client.read_once(follower).await.unwrap_err()), "SESSION_CLOSED");
        drop(store);
        group.end().await;
        CURRENT.set(None);
    });
}
