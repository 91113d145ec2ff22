//! Simulates a recovery from backup: the steps of the restored member and the administrator.

use coffer_metadata_core::{Command, MemoryTables, Overlay, query, recovery};
use coffer_model::descriptor::SignedDescriptor;
use coffer_model::encoding::encode;
use coffer_model::log::SystemOp;
use coffer_model::order::Decision;
use coffer_model::recovery::Recovery;

use super::FakeCluster;

impl FakeCluster {
    /// Continues from `backup` on a new timeline, with the same members and retention period.
    pub(crate) fn recover(&self, backup: &MemoryTables) {
        let (mut next, successors) =
            (self.pinned().descriptor().unwrap(), self.pinned().successors);
        self.restore(backup);
        let recovery = Recovery {
            salt: u16::try_from(successors.len()).unwrap().to_le_bytes(),
            common: query::revision(backup).unwrap(),
            time_s: self.now_ms() / 1000,
        };
        next.previous = Some(next.hash());
        (next.number, next.nonce) = (next.number + 1, recovery.nonce());
        let descriptor =
            encode(&SignedDescriptor::next(&self.cluster, &next, &[&self.administrator]));
        self.state().successors.push(descriptor.clone());
        self.apply(Command::System(SystemOp::NextDescriptor { descriptor }));
        let tables = self.snapshot();
        let mut overlay = Overlay::new(&tables);
        recovery::begin_timeline(&mut overlay, next.number, recovery).unwrap();
        self.state().tables.write(overlay.into_changes());
        self.order(Decision::Retention { ms: query::policy(backup).unwrap().retention_ms });
    }
}
