//! Maps server errors to exit codes, distinguishing configuration errors from volume errors.

use coffer_authority::EnrolError;
use coffer_backup::BackupError;
use coffer_kubernetes::PrepareError;
use coffer_login::SetupError;
use coffer_metadata_raft::{GroupError, RestoreError};
use tonic::Code;

pub(super) fn number_of(error: &anyhow::Error) -> Option<u8> {
    if let Some(error) = error.downcast_ref() {
        return Some(of_backup(error));
    }
    match error.downcast_ref() {
        Some(RestoreError::Foreign { .. } | RestoreError::Invalid(_)) => {
            return Some(super::UNVERIFIED);
        }
        Some(RestoreError::Address | RestoreError::Group(_)) => return Some(super::CONFIGURATION),
        Some(_) => return Some(super::VOLUME),
        None if error.is::<SetupError>() || error.is::<GroupError>() => {
            return Some(super::CONFIGURATION);
        }
        None => {}
    }
    if error.chain().any(is_of_the_configuration) {
        return Some(super::CONFIGURATION);
    }
    error.chain().any(is_of_the_volume).then_some(super::VOLUME)
}

fn of_backup(error: &BackupError) -> u8 {
    match error {
        BackupError::NotFound(_) => 3,
        BackupError::Cluster(status) if status.code() == Code::PermissionDenied => 6,
        BackupError::WrongKey { .. } => 7,
        BackupError::Cluster(_) => 9,
        BackupError::Damaged { .. } | BackupError::Foreign(_) | BackupError::Incomplete { .. } => {
            super::UNVERIFIED
        }
        BackupError::Destination(_) | BackupError::Newer(_) => 11,
        BackupError::Directory { .. } | BackupError::Storage { .. } => super::LOCAL,
    }
}

/// Whether the error comes from the volume, so that a restart on it would fail again.
fn is_of_the_volume(cause: &(dyn std::error::Error + 'static)) -> bool {
    use coffer_metadata_raft::{MemberError, StoreError};
    let is_of_store = |error: &StoreError| {
        matches!(
            error,
            StoreError::Open { .. }
                | StoreError::Foreign { .. }
                | StoreError::Shortened { .. }
                | StoreError::Read { .. }
                | StoreError::Damaged(_)
        )
    };
    // Transparent wrappers hide the inner error from the source chain, so match on the wrapper.
    let is_of_member = |error: &MemberError| match error {
        MemberError::Store(error) => is_of_store(error),
        MemberError::Identity(_)
        | MemberError::Restore(_)
        | MemberError::StoreLost { .. }
        | MemberError::OtherLog { .. } => true,
        _ => false,
    };
    matches!(cause.downcast_ref(), Some(EnrolError::Refused { .. }))
        || matches!(cause.downcast_ref(), Some(coffer_storage_node::Error::Damaged(_)))
        || cause.downcast_ref().is_some_and(is_of_member)
}

/// Whether the configuration, or a file that it refers to, is unusable.
fn is_of_the_configuration(cause: &(dyn std::error::Error + 'static)) -> bool {
    use coffer_gateway::Error as Gateway;
    use coffer_metadata_raft::MemberError;
    use coffer_storage_node::Error as Storage;
    let is_records = |error: &GroupError| {
        matches!(
            error,
            GroupError::Read { .. }
                | GroupError::Malformed { .. }
                | GroupError::Descriptor { .. }
                | GroupError::Layout { .. }
        )
    };
    let is_of_member = |error: &MemberError| match error {
        MemberError::Group(error) => is_records(error),
        MemberError::Tls(_) | MemberError::Setup(_) | MemberError::Certificate { .. } => true,
        _ => false,
    };
    matches!(cause.downcast_ref(), Some(PrepareError::Refused(_)))
        || cause.downcast_ref().is_some_and(is_of_member)
        || matches!(
            cause.downcast_ref(),
            Some(Storage::ReadDescriptor { .. } | Storage::Malformed(_) | Storage::Descriptor(_))
        )
        || matches!(
            cause.downcast_ref(),
            Some(Gateway::ReadDescriptor { .. } | Gateway::Malformed(_) | Gateway::Descriptor(_))
        )
}
