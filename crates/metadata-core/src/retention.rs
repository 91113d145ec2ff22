//! Decides which history may be removed under the retention period, retention rules and purge requests.
//!
//! [`scope`] decides for one inode. The leader walks the tree with a [`Scan`] and proposes removals, and every member
//! checks them again when it applies them. No op that a session alone can sign removes history sooner than one
//! retention period later: moving an item does not bring it under a purge request, and restarts its retention period.

pub(crate) mod children;
pub(crate) mod predecessors;
pub(crate) mod records;
pub(crate) mod rules;
mod scan;
pub(crate) mod scope;

pub use rules::{PurgeRequest, default_rule, has_any_rule, has_gap, pending_requests};
pub use scan::{Scan, needs_scan, unfinished};
