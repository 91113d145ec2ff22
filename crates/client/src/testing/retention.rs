//! Simulates the passage of time, and the leader's removal of expired history.

use coffer_metadata_core::retention::{Scan, pending_requests, unfinished};
use coffer_metadata_core::{Command, query};
use coffer_model::log::SystemOp;
use coffer_model::order::{Decision, Order};
use coffer_model::retention::DAY_MS;

use super::{FakeCluster, TestUser};
use crate::Unlocked;

impl TestUser {
    pub(crate) fn unlock(&self) -> Unlocked {
        Unlocked(self.sealed.open_with_recovery(&self.owner, &self.code).unwrap().keyring.identity)
    }
}

impl FakeCluster {
    pub(crate) fn now_ms(&self) -> u64 {
        query::log_time(&self.state().tables).unwrap().unix_ms()
    }

    /// Advances log time, in steps too small to look like a clock jump. Sessions expire.
    pub(crate) fn pass(&self, ms: u64) {
        let end = self.now_ms() + ms;
        while self.now_ms() < end {
            self.tick(end.min(self.now_ms() + DAY_MS));
        }
    }

    /// Signs and applies an administrative order.
    pub(crate) fn order(&self, what: Decision) {
        let number = query::policy(&self.state().tables).unwrap().order_number + 1;
        let (order, signatures) =
            Order { number, what }.sign(&self.cluster, &[&self.administrator]);
        self.apply(Command::System(SystemOp::Order { order, signatures }));
    }

    /// Removes all history that is due, and the chunks that nothing references then.
    pub(crate) fn remove_history(&self) {
        let revision = || query::revision(&self.state().tables).unwrap();
        let mut before = 0;
        while before != revision() {
            before = revision();
            let tables = self.snapshot();
            let hold_ms = query::policy(&tables).unwrap().hold_ms;
            let requests = pending_requests(&tables).unwrap();
            let due = requests.iter().filter(|it| it.due(hold_ms).unix_ms() <= self.now_ms());
            for mut scan in due.map(Scan::of_request).chain([Scan::of_rules()]) {
                let mut is_busy = true;
                while is_busy {
                    let mut ops = scan.advance(&self.state().tables, 8).unwrap();
                    ops.extend(unfinished(&self.state().tables, 8).unwrap());
                    is_busy = !scan.is_done() || !ops.is_empty();
                    for op in ops {
                        self.apply(Command::System(op));
                    }
                }
            }
        }
        let tables = self.snapshot();
        self.lose_chunks(|chunk| query::files_of(&tables, chunk, 1).unwrap().is_empty());
    }
}
