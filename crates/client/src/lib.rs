//! The client engine, the only code that handles plaintext. It talks to a cluster through a [`transport::Transport`],
//! signs and encrypts everything that it sends, and verifies everything that it receives before use.
//!
//! Each module is a layer that uses only those before it: `types`, `util`, `local`, `transport`, `metadata`, `chunk`,
//! `session`, `namespace`, `history`, `file`, `inodes`, `tree`, `peer`, `admin`, `account`.
//!
//! The crate prints nothing, and no task outlives the session that started it.

mod account;
pub mod admin;
mod chunk;
mod file;
mod history;
mod inodes;
mod local;
mod metadata;
mod namespace;
mod peer;
mod session;
pub mod transport;
mod tree;
mod types;
mod util;

#[cfg(any(test, feature = "testing"))]
#[cfg_attr(not(test), expect(dead_code, reason = "other crates use only a part"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use account::sessions::SessionInfo;
pub use account::{
    AccountOptions, CustodySession, Engine, OpenSessions, Registered, check_recovery_code,
};
pub use admin::Administration;
pub use admin::audit::{AuditEvent, AuditEvents, LogCheck, LogReport};
pub use admin::recovery::{Losses, LostChange};
pub use coffer_crypto::session::{BearerToken, TokenDigest};
pub use file::copy::CopyOptions;
pub use file::input::PieceStream;
pub use file::reader::FileReader;
pub use file::restore::Restored;
pub use history::past::Moment;
pub use history::retention::{DirectoryRule, PendingPurge, Retention, Unlocked};
pub use history::size::{HistoryBytes, HistorySize};
pub use history::versions::VersionSelector;
pub use inodes::anchor::Anchor;
pub use inodes::attributes::{AttrChange, InodeInfo, UserXattrs};
pub use inodes::budget::MemoryBudget;
pub use inodes::draft::{Draft, LENGTH_MAX};
pub use inodes::guard::AccessRisk;
pub use inodes::listing::{DirectoryEntry, DirectoryReader};
pub use inodes::lookup::{Lookup, Vacancy};
pub use local::cache::{CacheState, ChunkCache, Serving};
pub use local::state_dir::StateDir;
pub use metadata::verify::CosignedCheckpoint;
pub use namespace::acl::groups::{GroupChange, GroupItem, GroupMember};
pub use namespace::acl::rotate::Rotation;
pub use namespace::acl::sharing::{AccessChange, AccessChanged, AccessGrant, SharedItem};
pub use namespace::effects::{AccessEffect, Effects};
pub use namespace::find::{FindLimits, Hit};
pub use namespace::names::Page;
pub use namespace::usage::HomeUsage;
pub use namespace::walk::{TreeWalk, Visit};
pub use peer::lend::{LendOptions, LendReport};
pub use peer::messages::{Inbox, Incoming, Message, MessageFilter, Outgoing};
pub use peer::published::{PublishOptions, PublishPreview, Published};
pub use session::Session;
pub use session::bursts::RansomwareWarning;
pub use session::reports::FailureKind;
pub use session::state::{SessionFile, SessionState};
pub use session::verification::{VerificationStatus, forget_verified_state};
pub use transport::pinning::{
    Authority, Endpoint, Pinned, fetch_authority, is_user_of, known_clusters,
};
pub use transport::{
    ChunkRoute, ClusterTransport, GatewayTransport, PeerEvents, PeersTransport, Reach, RouteStats,
    Traffic, Transport, on_waiting, tls_advice,
};
pub use tree::restore::{RollbackMode, RollbackReport};
pub use tree::sync::{EmptiedDirectory, SyncReport};
pub use tree::verify::{EntryStatus, VerifyReport};
pub use types::directory_id::DirectoryId;
pub use types::error::ClientError;
pub use types::filter::Selection;
pub use types::options::{
    GetOptions, Guards, PutOptions, PutTreeOptions, SyncOptions, WriteOptions,
};
pub use types::progress::{
    Difference, NoProgress, Note, Progress, Report, Step, Transfer, TreeReport,
};
pub use types::stat::{Departure, DepartureKind, EntryInfo, Stat, TrashItem, VersionInfo};
pub use types::warning::{Warning, on_warning};
pub use util::rate_limit::RateLimit;
