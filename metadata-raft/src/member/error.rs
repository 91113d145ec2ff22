//! Fatal member errors.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use coffer_join::token::TokenError;
use coffer_login::SetupError;
use coffer_model::id::MemberId;
use coffer_service::grpc::channel::ChannelError;
use coffer_service::grpc::watch::ObserverError;
use coffer_service::tls::TlsError;
use coffer_service::tls::identity::IdentityError;
use coffer_service::tls::process_id::ProcessId;

use crate::cluster::group::GroupError;
use crate::recovery::restore::RestoreError;
use crate::storage::store::StoreError;

#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Setup(#[from] SetupError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(
        "the certificate {} does not belong to this member: it must be issued to {expected}",
        path.display()
    )]
    Certificate {
        path: PathBuf,
        /// The ID that the certificate must contain.
        expected: ProcessId,
    },
    #[error("the descriptor contains an invalid address")]
    Address(#[from] ChannelError),
    #[error(
        "{} is missing, but this volume was a member of cluster {cluster}; its Raft state is lost. Replace \
         the member with one on an empty volume (`coffer member replace`)",
        path.display()
    )]
    StoreLost { path: PathBuf, cluster: coffer_model::id::ClusterId },
    #[error(transparent)]
    JoinToken(#[from] TokenError),
    #[error("cannot write {}", path.display())]
    WriteDescriptors {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("Raft stopped: {0}")]
    Raft(String),
    #[error(transparent)]
    Watch(#[from] ObserverError),
    #[error("member {member} was removed from the cluster, and its volume cannot rejoin")]
    Dismissed { member: MemberId },
    #[error(
        "member {member} has stopped because administrators accepted a restore of this cluster at revision \
         {revision}. Keep this volume: it is intact, and may hold later changes. If the restore was a mistake or a \
         test, stop the restored servers and start this member again"
    )]
    Superseded { member: MemberId, revision: u64 },
    #[error(
        "the log of member {member} has diverged from the majority's: a volume was restored from an old copy, \
         or the cluster was bootstrapped again. If the majority is correct, give this member an empty volume \
         (`coffer member replace`); otherwise stop the other members first. Nothing was changed"
    )]
    OtherLog { member: MemberId },
    #[error("the gRPC server failed")]
    Server(#[source] tonic::transport::Error),
    #[error("the member stopped: {0}")]
    Task(String),
}
