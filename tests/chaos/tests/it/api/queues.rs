//! Fair queueing of concurrent calls and logins.

use std::sync::atomic::{AtomicUsize, Ordering};

use coffer_chaos::Cluster;
use futures_util::future::join_all;

use crate::api::encrypted::channel;
use crate::api::files::{get, list, login, put, register};

/// The number of concurrent puts: far more than the per-user concurrency limit.
const PUTS: usize = 200;
/// The number of concurrent logins: more than the gateway's limit.
const LOGINS: usize = 9;

#[test]
fn concurrent_puts_succeed_without_starving_others() {
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let alice_channel = channel(&cluster, &cluster.address);
        let (alice, bob) =
            (register(&alice_channel, "alice").await, register(&alice_channel, "bob").await);
        let bob_channel = channel(&cluster, &cluster.address);
        put(&bob_channel, &bob, "/bob/file", "content").await.unwrap();

        let done = AtomicUsize::new(0);
        let puts = (0..PUTS).map(async |number| {
            assert_eq!(
                put(&alice_channel, &alice, &format!("/alice/{number}"), "x").await.unwrap(),
                1
            );
            done.fetch_add(1, Ordering::Relaxed);
        });
        let other_read = async {
            assert_eq!(get(&bob_channel, &bob, "/bob/file").await.unwrap(), "content");
            done.load(Ordering::Relaxed)
        };
        let (_, done_before) = tokio::join!(join_all(puts), other_read);
        assert!(done_before < PUTS / 2, "bob was served after {done_before} puts of alice");
        assert_eq!(list(&alice_channel, &alice, "/alice").await.unwrap().len(), PUTS);
    });
}

#[test]
fn concurrent_logins_all_succeed() {
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        register(&channel, "alice").await;
        let password = "canary-password-of-alice-31d6";
        let logins = (0..LOGINS).map(|_| login(&channel, "alice", password));
        for token in join_all(logins).await {
            assert_eq!(list(&channel, &token.unwrap(), "/alice").await.unwrap().len(), 0);
        }
    });
}
