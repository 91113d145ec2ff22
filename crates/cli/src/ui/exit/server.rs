//! Maps server errors to exit codes, distinguishing configuration errors from volume errors.

use coffer_authority::EnrolError;
use coffer_backup::BackupError;
use coffer_kubernetes::PrepareError;
use coffer_login::SetupError;
use coffer_metadata_raft::{GroupError, RestoreError};
use tonic::Code;

pub(super) fn code_of(error: &anyhow::Error) -> Option<u8> {
    if let Some(error) = error.downcast_ref() {
        return Some(backup_exit_code(error));
    }
    if error.is::<super::UnusableBackup>() {
        return Some(super::UNVERIFIED);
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
    if error.chain().any(is_configuration_error) {
        return Some(super::CONFIGURATION);
    }
    error.chain().any(is_volume_error).then_some(super::VOLUME)
}

fn backup_exit_code(error: &BackupError) -> u8 {
    match error {
        BackupError::NotFound(_) => 3,
        BackupError::Cluster(status) if status.code() == Code::PermissionDenied => 6,
        BackupError::WrongKey { .. } => 7,
        BackupError::Cluster(_) => 9,
        BackupError::Damaged { .. }
        | BackupError::Foreign(_)
        | BackupError::Incomplete { .. }
        | BackupError::LostChunks { .. }
        | BackupError::Overlap { .. } => super::UNVERIFIED,
        BackupError::InUse(_) => super::VOLUME,
        BackupError::Destination(_) | BackupError::Newer(_) => 11,
        BackupError::Directory { .. } | BackupError::Storage { .. } => super::LOCAL,
    }
}

/// Whether the error comes from the volume, so that a restart on it would fail again.
fn is_volume_error(cause: &(dyn std::error::Error + 'static)) -> bool {
    use coffer_metadata_raft::{MemberError, StoreError};
    let is_store_error = |error: &StoreError| {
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
    let is_member_error = |error: &MemberError| match error {
        MemberError::Store(error) => is_store_error(error),
        MemberError::Identity(_)
        | MemberError::Restore(_)
        | MemberError::StoreLost { .. }
        | MemberError::OtherLog { .. } => true,
        _ => false,
    };
    matches!(cause.downcast_ref(), Some(EnrolError::Refused { .. }))
        || matches!(cause.downcast_ref(), Some(coffer_storage_node::Error::Damaged(_)))
        || cause.downcast_ref().is_some_and(is_member_error)
}

/// Whether the configuration, or a file that it refers to, is unusable.
fn is_configuration_error(cause: &(dyn std::error::Error + 'static)) -> bool {
    use coffer_gateway::Error as Gateway;
    use coffer_metadata_raft::MemberError;
    use coffer_storage_node::Error as Storage;
    let is_records_error = |error: &GroupError| {
        matches!(
            error,
            GroupError::Read { .. }
                | GroupError::Malformed { .. }
                | GroupError::Descriptor { .. }
                | GroupError::Layout { .. }
        )
    };
    let is_member_error = |error: &MemberError| match error {
        MemberError::Group(error) => is_records_error(error),
        MemberError::Tls(_) | MemberError::Setup(_) | MemberError::Certificate { .. } => true,
        _ => false,
    };
    matches!(cause.downcast_ref(), Some(PrepareError::Refused(_)))
        || cause.downcast_ref().is_some_and(is_member_error)
        || matches!(
            cause.downcast_ref(),
            Some(Storage::ReadDescriptor { .. } | Storage::Malformed(_) | Storage::Descriptor(_))
        )
        || matches!(
            cause.downcast_ref(),
            Some(Gateway::ReadDescriptor { .. } | Gateway::Malformed(_) | Gateway::Descriptor(_))
        )
}
