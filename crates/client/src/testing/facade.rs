//! The in-memory cluster's API for the tests of other crates.

use std::sync::Arc;

use coffer_model::order::Decision;

use super::{FakeCluster, Outage};
use crate::{Session, StateDir};

/// A cluster in memory, with the real state machine.
pub struct TestCluster(Arc<FakeCluster>);

impl TestCluster {
    /// Starts a cluster without users.
    pub fn start() -> Self {
        Self(FakeCluster::start())
    }

    /// Registers a user, and logs in on `N` machines.
    pub async fn register<const N: usize>(&self, name: &str) -> [Session; N] {
        let (user, mut sessions) = (self.0.register(name).await, Vec::new());
        for _ in 0..N {
            sessions.push(self.0.login(&user, &StateDir::in_memory()).await);
        }
        sessions.try_into().ok().unwrap()
    }

    /// Sets or lifts the quota of a user's home.
    pub fn set_quota(&self, user: &Session, bytes: Option<u64>) {
        self.0.order(Decision::Quota { home: Some(user.home()), bytes });
    }

    /// Starts or ends an outage, and returns the previous one.
    pub fn set_outage(&self, outage: Option<Outage>) -> Option<Outage> {
        std::mem::replace(&mut self.0.outage.lock(), outage)
    }

    /// The number of reads and submissions so far.
    pub fn round_trips(&self) -> u64 {
        self.0.calls("read") + self.0.calls("submit")
    }
}
