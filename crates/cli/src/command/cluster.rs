//! Commands that report the cluster's state.

pub(crate) mod df;
pub(crate) mod doctor;
pub(crate) mod status;
pub(crate) mod version;
