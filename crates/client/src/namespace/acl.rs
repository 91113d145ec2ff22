//! Access control: shares, groups and key rotation.

mod fingerprints;
pub(crate) mod groups;
pub(crate) mod rotate;
pub(crate) mod sharing;
