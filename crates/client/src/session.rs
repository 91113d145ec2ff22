//! A logged-in user. Each operation is a method of [`Session`] in the layer that implements it; [`shared`] holds the state
//! that they have in common.

pub(crate) mod base;
pub(crate) mod bursts;
pub(crate) mod listings;
pub(crate) mod reports;
mod shared;
pub(crate) mod state;
pub(crate) mod verification;

use std::sync::Arc;

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;

use self::base::Base;
use self::shared::Shared;
use crate::local::changes::ChangeLog;
use crate::local::state_dir::StateDir;
use crate::metadata::Metadata;
use crate::session::state::SessionState;
use crate::transport::{ChunkRoute, Reach, Ways};
use crate::types::clock::own_ms;
use crate::types::error::ClientError;
use crate::util::boxed;

/// A logged-in user. Clones share everything.
#[derive(Clone)]
pub struct Session {
    shared: Arc<Shared>,
    pub(crate) metadata: Metadata,
    base: Option<Arc<Base>>,
}

impl Session {
    /// Takes up a session that was kept. Nothing is connected yet. Needs a tokio runtime.
    pub fn resume(state: SessionState, state_dir: &StateDir) -> Result<Self, ClientError> {
        Self::resume_by(state, state_dir, ChunkRoute::Auto)
    }

    /// As [`Self::resume`], with chunks by `route`.
    pub fn resume_by(
        state: SessionState,
        state_dir: &StateDir,
        route: ChunkRoute,
    ) -> Result<Self, ClientError> {
        let transport = Arc::new(state.pinned.transport(route)?);
        Self::resume_over(transport, state, state_dir)
    }

    /// The user's name.
    pub fn name(&self) -> &UserName {
        self.metadata.name()
    }

    /// When the session ends by itself, in log time.
    pub fn expires(&self) -> LogTime {
        self.connection().login().certificate.certificate.expires
    }

    /// How long the login is still valid, by this machine's clock.
    pub fn time_left_ms(&self) -> u64 {
        self.expires().unix_ms().saturating_sub(own_ms())
    }

    /// Fails if the cluster rejects the login.
    #[boxed]
    pub async fn check_login(&self) -> Result<(), ClientError> {
        let home = self.metadata.own_home();
        self.metadata.attrs_of(home.inode, &home.vault).await.map(drop)
    }

    /// The past revision that this session reads; none for the present.
    pub fn revision(&self) -> Option<u64> {
        self.metadata.is_past().then(|| self.metadata.at())
    }

    /// The state of the cluster.
    #[boxed]
    pub async fn status(&self) -> Result<pb::GetStatusResponse, ClientError> {
        let status = self.connection().transport.get_status(None, pb::GetStatusRequest {}).await;
        status.map_err(|status| ClientError::of_status(&status))
    }

    /// Which storage nodes are within reach of this machine; none where it is not known.
    #[boxed]
    pub async fn reach(&self) -> Option<Reach> {
        self.connection().transport.reach().await
    }

    /// By which ways chunks went so far.
    pub fn ways(&self) -> Ways {
        let peers = self.sources().traffic();
        Ways { peers, ..self.connection().transport.ways() }
    }

    /// Stores no more than so many bytes of chunks a second, and fetches no more; 0 is no limit.
    pub fn limit_bandwidth(&self, bytes_per_second: u64) {
        self.chunks().upload_limit.set(bytes_per_second);
        self.chunks().download_limit.set(bytes_per_second);
    }

    /// Waits, not for long, for third copies of chunks that are still on their way. What is left then, storage
    /// nodes fetch from each other.
    #[boxed]
    pub async fn settle(&self) {
        self.connection().transport.settle().await;
    }

    /// Whose session it is.
    pub fn principal(&self) -> PrincipalId {
        self.connection().principal
    }

    /// Whether this machine can remember what it sees of the cluster. Who works on without that finds a rollback only by chance.
    #[boxed]
    pub async fn can_save_marks(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(self.connection());
        tokio::task::spawn_blocking(move || connection.seen.can_save())
            .await
            .map_err(|_| ClientError::Stopped)?
    }

    /// Writes down what was seen of the cluster. Operations do this themselves every few seconds; a
    /// command does it once more at its end.
    #[boxed]
    pub async fn save_marks(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(self.connection());
        tokio::task::spawn_blocking(move || {
            connection.members.changes.iter().try_for_each(ChangeLog::save)?;
            connection.members.sync_file(true)?;
            connection.seen.save().map(|()| connection.verifier.checkpoints.save())
        })
        .await
        .map_err(|_| ClientError::Stopped)?
    }

    /// Adopts what other processes on this machine have seen of the cluster, so that this one accepts nothing older.
    #[boxed]
    pub async fn load_marks(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(self.connection());
        tokio::task::spawn_blocking(move || {
            connection.members.sync_file(false).and(connection.seen.reload())
        })
        .await
        .map_err(|_| ClientError::Stopped)?
    }

    /// What names the session.
    pub fn certificate(&self) -> coffer_model::session::CertificateHash {
        self.connection().login().credentials.certificate()
    }

    /// The root of the user's home.
    pub fn home(&self) -> InodeId {
        self.metadata.own_home().inode
    }

    /// The same session, whose listings skip what fails verification. The caller must report [`Self::skipped`].
    #[must_use]
    pub fn tolerant(&self) -> Self {
        Self { metadata: self.metadata.tolerant(), ..self.clone() }
    }

    /// The same session, whose listings fail if an item fails verification.
    #[must_use]
    pub fn strict(&self) -> Self {
        Self { metadata: self.metadata.strict(), ..self.clone() }
    }

    /// Takes the failures that a tolerant session has recorded.
    pub fn skipped(&self) -> Vec<ClientError> {
        self.metadata.take_skipped()
    }
}
