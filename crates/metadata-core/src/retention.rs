//! Which history may be removed: by the retention period, by retention rules and by purge requests.
//!
//! [`scope`] decides for one inode. The leader walks the tree with a [`Scan`] and proposes what may go, and every member
//! decides again when it applies the proposal. Nothing that a session alone can sign makes history go sooner than one
//! retention period later: moving an item does not bring it under a purge request, and restarts its retention period.

pub(crate) mod children;
pub(crate) mod predecessors;
pub(crate) mod records;
pub(crate) mod rules;
mod scan;
pub(crate) mod scope;

pub use rules::{PurgeRequest, default_rule, has_any_rule, has_gap, pending_requests};
pub use scan::{Scan, needs_scan, unfinished};
