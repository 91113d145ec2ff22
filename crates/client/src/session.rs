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
use crate::transport::{ChunkRoute, Reach, RouteStats};
use crate::types::clock::wall_clock_ms;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Clones share their connections, caches and keys.
#[derive(Clone)]
pub struct Session {
    shared: Arc<Shared>,
    pub(crate) metadata: Metadata,
    base: Option<Arc<Base>>,
}

impl Session {
    /// Resumes a saved session. Connects lazily. Requires a tokio runtime.
    pub fn resume(state: SessionState, state_dir: &StateDir) -> Result<Self, ClientError> {
        Self::resume_with_route(state, state_dir, ChunkRoute::Auto)
    }

    /// Like [`Self::resume`], with an explicit route for chunk traffic.
    pub fn resume_with_route(
        state: SessionState,
        state_dir: &StateDir,
        route: ChunkRoute,
    ) -> Result<Self, ClientError> {
        let transport = Arc::new(state.pinned.transport(route)?);
        Self::resume_over(transport, state, state_dir)
    }

    pub fn name(&self) -> &UserName {
        self.metadata.name()
    }

    /// The session's expiry, in log time.
    pub fn expires(&self) -> LogTime {
        self.connection().login().certificate.certificate.expires
    }

    /// How long the login is still valid, by this machine's clock.
    pub fn time_left_ms(&self) -> u64 {
        self.expires().unix_ms().saturating_sub(wall_clock_ms())
    }

    /// Fails if the cluster rejects the login.
    #[boxed]
    pub async fn check_login(&self) -> Result<(), ClientError> {
        let home = self.metadata.own_home();
        self.metadata.attrs_of(home.inode, &home.vault).await.map(drop)
    }

    /// The past revision that this session reads, or `None` for the current state.
    pub fn revision(&self) -> Option<u64> {
        self.metadata.is_past().then(|| self.metadata.at())
    }

    #[boxed]
    pub async fn status(&self) -> Result<pb::GetStatusResponse, ClientError> {
        let status = self.connection().transport.get_status(None, pb::GetStatusRequest {}).await;
        status.map_err(|status| ClientError::of_status(&status))
    }

    /// Probes which storage nodes are reachable from this machine. Returns `None` if that is unknown.
    #[boxed]
    pub async fn reach(&self) -> Option<Reach> {
        self.connection().transport.reach().await
    }

    /// Chunk traffic so far, by route.
    pub fn ways(&self) -> RouteStats {
        let peers = self.sources().traffic();
        RouteStats { peers, ..self.connection().transport.ways() }
    }

    /// Limits the upload rate and the download rate of chunks, each separately. 0 is unlimited.
    pub fn limit_bandwidth(&self, bytes_per_second: u64) {
        self.chunks().upload_limit.set(bytes_per_second);
        self.chunks().download_limit.set(bytes_per_second);
    }

    /// Waits briefly for third replicas that are still being written. Storage nodes repair any that remain missing.
    #[boxed]
    pub async fn settle(&self) {
        self.connection().transport.settle().await;
    }

    pub fn principal(&self) -> PrincipalId {
        self.connection().principal
    }

    /// Checks that the watermarks (the latest revision and versions seen) can be saved. Rollback detection depends on
    /// them.
    #[boxed]
    pub async fn check_watermarks_writable(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(self.connection());
        tokio::task::spawn_blocking(move || connection.seen.can_save())
            .await
            .map_err(|_| ClientError::Stopped)?
    }

    /// Saves the watermarks and other verified state. Operations do this every few seconds; commands call it again
    /// before exiting.
    #[boxed]
    pub async fn save_watermarks(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(self.connection());
        tokio::task::spawn_blocking(move || {
            connection.members.changes.iter().try_for_each(ChangeLog::save)?;
            connection.members.sync_file(true)?;
            connection.seen.save().map(|()| connection.verifier.checkpoints.save())
        })
        .await
        .map_err(|_| ClientError::Stopped)?
    }

    /// Loads the watermarks saved by other processes on this machine, so that this one accepts no older state.
    #[boxed]
    pub async fn load_watermarks(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(self.connection());
        tokio::task::spawn_blocking(move || {
            connection.members.sync_file(false).and(connection.seen.reload())
        })
        .await
        .map_err(|_| ClientError::Stopped)?
    }

    /// The hash of the session certificate, which identifies the session.
    pub fn certificate(&self) -> coffer_model::session::CertificateHash {
        self.connection().login().credentials.certificate()
    }

    /// The root of the user's home.
    pub fn home(&self) -> InodeId {
        self.metadata.own_home().inode
    }

    /// Returns a clone whose listings skip entries that fail verification. The caller must report `Self::skipped`.
    #[must_use]
    pub fn tolerant(&self) -> Self {
        Self { metadata: self.metadata.tolerant(), ..self.clone() }
    }

    /// Returns a clone whose listings fail if an entry fails verification.
    #[must_use]
    pub fn strict(&self) -> Self {
        Self { metadata: self.metadata.strict(), ..self.clone() }
    }

    /// Takes the failures that a tolerant session has recorded.
    pub fn skipped(&self) -> Vec<ClientError> {
        self.metadata.take_skipped()
    }
}
