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
pub mod contact;
pub mod error;
pub mod options;
pub mod progress;
mod selection;
pub mod session;
pub mod state;
pub mod sync;
pub mod transport;

mod append;
mod audit;
mod batch;
mod cache;
mod change;
mod check;
mod chunks;
mod clock;
mod conflict;
mod connection;
mod content;
mod download;
mod edit;
mod entries;
mod find;
mod get_tree;
mod groups;
mod history;
mod journal;
mod lend;
mod listing;
mod local;
mod local_trash;
mod manifest;
mod messages;
mod names;
mod node;
mod past;
mod peers;
mod people;
mod promise;
mod proxy;
mod published;
mod put_tree;
mod rate_limit;
mod relink;
mod resolve;
mod restore;
mod restore_tree;
mod rotate;
mod seen;
mod sessions;
mod shares;
mod sharing;
mod source;
mod sources;
mod state_dir;
mod trash;
mod upload;
mod usage;
mod verify;
pub mod walk;
mod whose;
mod write;
mod xattrs;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use account::{
    AccountOptions, CustodySession, Engine, OpenSessions, Registered, check_recovery_code,
};
pub use admin::Administration;
pub use audit::{AuditEvent, AuditEvents, LogCheck, LogReport};
pub use cache::{CacheState, ChunkCache, Serving};
pub use coffer_crypto::session::{BearerToken, TokenCheck};
pub use contact::{Authority, Endpoint, Pinned};
pub use content::FileReader;
pub use error::ClientError;
pub use find::{FindLimits, Hit};
pub use groups::{GroupChange, GroupItem, GroupMember};
pub use history::{Gone, How, Which};
pub use lend::{LendOptions, Lent};
pub use messages::{Inbox, Incoming, Message, Outgoing, Wanted};
pub use names::Page;
pub use options::{GetOptions, Guards, PutOptions, PutTreeOptions, SyncOptions, WriteOptions};
pub use past::Moment;
pub use progress::{Note, Progress, Report, Silent, TreeReport};
pub use published::{PublishOptions, PublishPreview, Published};
pub use rate_limit::RateLimit;
pub use relink::AccessEffect;
pub use restore::Restored;
pub use restore_tree::{SetBack, SetBackMode};
pub use rotate::Rotation;
pub use selection::Selection;
pub use session::{EntryInfo, Session, Stat, VersionInfo};
pub use sessions::SessionInfo;
pub use sharing::{AccessChange, AccessChanged, AccessGrant, SharedItem};
pub use source::PieceStream;
pub use state::{SessionFile, SessionState};
pub use sync::{Difference, Emptied, Step, SyncReport};
pub use transport::{
    ChunkRoute, ClusterTransport, GatewayTransport, PeerEvents, PeersTransport, Reach, Traffic,
    Transport, Ways, way_out, when_waiting,
};
pub use trash::TrashItem;
pub use usage::HomeUsage;
pub use walk::{TreeWalk, Visit};
