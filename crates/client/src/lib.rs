//! The end-to-end engine: the one place where plaintext exists. It speaks to a cluster through a
//! [`transport::Transport`], signs and seals whatever it sends, and verifies whatever it is handed
//! before a byte of it is used.
//!
//! Read it in the order of a command: [`contact`] finds and pins a cluster, [`account`] registers and
//! logs in, [`session`] holds what a logged-in user can do. Below that lie reading with verification
//! (`verify`, `resolve`), writing (`write`, `change`, `upload`, `chunks`) and local files (`local`).
//!
//! Nothing here prints, and no task outlives the session that started it.

pub mod account;
pub mod admin;
mod chunk;
mod file;
mod history;
mod local;
mod metadata;
pub mod namespace;
mod peer;
pub mod session;
pub mod transport;
pub mod tree;
pub mod types;
mod util;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use crate::account::sessions::SessionInfo;
pub use crate::admin::audit::{AuditEvent, AuditEvents, LogCheck, LogReport};
pub use crate::file::input::PieceStream;
pub use crate::file::reader::FileReader;
pub use crate::file::restore::Restored;
pub use crate::history::past::Moment;
pub use crate::history::trash::TrashItem;
pub use crate::history::versions::{Gone, How, Which};
pub use crate::local::cache::{CacheState, ChunkCache, Serving};
pub use crate::namespace::acl::groups::{GroupChange, GroupItem, GroupMember};
pub use crate::namespace::acl::rotate::Rotation;
pub use crate::namespace::acl::sharing::{AccessChange, AccessChanged, AccessGrant, SharedItem};
pub use crate::namespace::find::{FindLimits, Hit};
pub use crate::namespace::names::Page;
pub use crate::namespace::relink::AccessEffect;
pub use crate::namespace::usage::HomeUsage;
pub use crate::namespace::walk::{TreeWalk, Visit};
pub use crate::peer::lend::{LendOptions, Lent};
pub use crate::peer::messages::{Inbox, Incoming, Message, Outgoing, Wanted};
pub use crate::peer::published::{PublishOptions, PublishPreview, Published};
pub use crate::session::state::{SessionFile, SessionState};
pub use crate::transport::pinning::{Authority, Endpoint, Pinned};
pub use crate::tree::restore::{SetBack, SetBackMode};
pub use crate::tree::sync::{Difference, Emptied, Step, SyncReport};
pub use crate::types::error::ClientError;
pub use crate::types::filter::Selection;
pub use crate::types::options::{
    GetOptions, Guards, PutOptions, PutTreeOptions, SyncOptions, WriteOptions,
};
pub use crate::types::progress::{Note, Progress, Report, Silent, TreeReport};
pub use crate::util::rate_limit::RateLimit;
pub use account::{
    AccountOptions, CustodySession, Engine, OpenSessions, Registered, check_recovery_code,
};
pub use admin::Administration;
pub use coffer_crypto::session::{BearerToken, TokenCheck};
pub use session::{EntryInfo, Session, Stat, VersionInfo};
pub use transport::{
    ChunkRoute, ClusterTransport, GatewayTransport, PeerEvents, PeersTransport, Reach, Traffic,
    Transport, Ways, way_out, when_waiting,
};
