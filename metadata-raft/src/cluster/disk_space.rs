//! Admission control by the members' free disk space.
//!
//! A member exits when its disk is full, and all members fill at the same rate. The leader therefore rejects ops that
//! add data unless a majority has free space. Logins and deletions stay allowed, so that users can free space.

use std::sync::atomic::{AtomicBool, Ordering};

use coffer_model::op::Op;
use coffer_service::grpc::status::{Reason, status};
use tonic::{Code, Status};

/// Space reserved for deletion, purging and compaction: a fraction of the volume, within these bounds.
const RESERVE_DIVISOR: u64 = 20;
const RESERVE_BYTES_MIN: u64 = 32 << 20;
const RESERVE_BYTES_MAX: u64 = 1 << 30;

/// A member's reported disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Volume {
    /// Zero if unknown.
    pub(crate) size_bytes: u64,
    pub(crate) free_bytes: u64,
}

impl Volume {
    fn has_space(self) -> bool {
        let reserve =
            (self.size_bytes / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX);
        self.size_bytes == 0 || self.free_bytes >= reserve
    }
}

/// Whether too few members have free space, as of the last probes.
#[derive(Debug, Default)]
pub(crate) struct DiskSpace(AtomicBool);

impl DiskSpace {
    /// Updates the state from all members' volumes. Returns whether it changed.
    pub(crate) fn note(&self, volumes: &[Volume]) -> bool {
        let with_space = volumes.iter().filter(|volume| volume.has_space()).count();
        let is_low = with_space * 2 <= volumes.len();
        self.0.swap(is_low, Ordering::Relaxed) != is_low
    }

    pub(crate) fn is_low(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Rejects ops that add data while space is low.
    pub(crate) fn check(&self, ops: &[Op]) -> Result<(), Status> {
        if !self.is_low() || !ops.iter().any(consumes_space) {
            return Ok(());
        }
        let text = "the metadata members' disks are nearly full";
        Err(status(Code::ResourceExhausted, Reason::DiskFull, text, &[]))
    }
}

fn consumes_space(op: &Op) -> bool {
    match op {
        Op::Register { .. }
        | Op::Create { .. }
        | Op::Commit { .. }
        | Op::Stage { .. }
        | Op::CreateGroup { .. } => true,
        Op::UpdateUser { .. }
        | Op::OpenSession { .. }
        | Op::CloseSession { .. }
        | Op::SetAttrs { .. }
        | Op::Rename { .. }
        | Op::Remove { .. }
        | Op::Undelete { .. }
        | Op::SealSession { .. }
        | Op::Require { .. }
        | Op::Share { .. }
        | Op::Rekey { .. }
        | Op::Renew { .. }
        | Op::Move { .. }
        | Op::EndSessions
        | Op::RenewUser { .. }
        | Op::Revoke { .. }
        | Op::CountDownload { .. }
        | Op::SetRetention { .. }
        | Op::RequestPurge { .. }
        | Op::CancelPurge { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_low_unless_majority_has_reserve() {
        let volume = |size_mib: u64, free_mib: u64| Volume {
            size_bytes: size_mib << 20,
            free_bytes: free_mib << 20,
        };
        let space = DiskSpace::default();
        let full = volume(100, 31);
        let (small, large) = (volume(100, 32), volume(100 << 10, 1 << 10));
        for (volumes, is_low) in [
            (vec![small, large, Volume::default()], false),
            (vec![full, small, large], false),
            (vec![full, full, large], true),
            (vec![volume(100 << 10, 1 << 9), full, small], true),
            (vec![full], true),
            (vec![small], false),
        ] {
            space.note(&volumes);
            assert_eq!(space.is_low(), is_low, "{volumes:?}");
        }
        assert!(space.note(&[full]) && !space.note(&[full]));
    }
}
