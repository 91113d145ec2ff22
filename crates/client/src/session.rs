//! A logged-in user. Each operation is a method of [`Session`] in the layer that implements it; [`shared`] holds the state
//! that they have in common.

pub(crate) mod listings;
mod shared;
pub(crate) mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_model::object::Kind;
use coffer_model::signing::PublicKey;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;

use self::shared::Shared;
use crate::admin::audit::names;
use crate::file::input::PieceStream;
use crate::file::reader::FileReader;
use crate::file::{append, download, edit, restore, upload};
use crate::history::past::{self, Moment};
use crate::history::trash;
use crate::history::versions::{self, Which};
use crate::local::state_dir::StateDir;
use crate::metadata::{Metadata, known_keys};
use crate::namespace::acl::groups::{self, GroupChange, GroupItem, GroupMember};
use crate::namespace::acl::sharing::SharedItem;
use crate::namespace::find::{self, FindLimits, Hit};
use crate::namespace::names::{self, Page};
use crate::namespace::relink::AccessEffect;
use crate::namespace::usage::HomeUsage;
use crate::namespace::walk::{self, TreeWalk, Visit};
use crate::peer::messages::{self, Inbox, Message, Outgoing, Wanted};
use crate::peer::published::{self, PublishOptions, PublishPreview, Published};
use crate::session::state::SessionState;
use crate::transport::{ChunkRoute, Reach, Ways};
use crate::tree::restore::{self, SetBack, SetBackMode};
use crate::tree::sync::{self, SyncReport};
use crate::tree::{check, get, put};
use crate::types::error::ClientError;
use crate::types::options::{
    GetOptions, Guards, PutOptions, PutTreeOptions, SyncOptions, WriteOptions,
};
use crate::types::progress::{Progress, Report, TreeReport};
use crate::types::stat::{Gone, TrashItem};

/// A logged-in user. Clones share everything.
#[derive(Clone)]
pub struct Session {
    shared: Arc<Shared>,
    pub(crate) metadata: Metadata,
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
        self.shared.certificate.certificate.expires
    }

    /// The state of the cluster.
    pub async fn status(&self) -> Result<pb::GetStatusResponse, ClientError> {
        let status = self.connection().transport.get_status().await;
        status.map_err(|status| ClientError::of_status(&status))
    }

    /// Which storage nodes are within reach of this machine; none where it is not known.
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
    pub async fn settle(&self) {
        self.connection().transport.settle().await;
    }

    /// Whose session it is.
    pub fn principal(&self) -> PrincipalId {
        self.connection().principal
    }

    /// Whether this machine can remember what it sees of the cluster. Who works on without that finds a rollback only by chance.
    pub async fn can_save_marks(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(self.connection());
        tokio::task::spawn_blocking(move || connection.seen.can_save())
            .await
            .map_err(|_| ClientError::Stopped)?
    }

    /// Writes down what was seen of the cluster. Operations do this themselves every few seconds; a
    /// command does it once more at its end.
    pub async fn save_marks(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(self.connection());
        tokio::task::spawn_blocking(move || {
            connection.seen.save().map(|()| connection.verifier.checkpoints.save())
        })
        .await
        .map_err(|_| ClientError::Stopped)?
    }

    /// What names the session.
    pub fn certificate(&self) -> coffer_model::session::CertificateHash {
        self.connection().credentials.certificate()
    }

    /// The root of the user's home.
    pub fn home(&self) -> InodeId {
        self.metadata.own_home().inode
    }

    /// The same session, whose listings skip what fails verification. The caller must report [`Self::skipped`].
    #[must_use]
    pub fn tolerant(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), metadata: self.metadata.tolerant() }
    }

    /// Takes the failures that a tolerant session has recorded.
    pub fn skipped(&self) -> Vec<ClientError> {
        self.metadata.take_skipped()
    }
}
