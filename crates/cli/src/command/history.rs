//! Commands for versions, the trash and restoring.

pub(crate) mod restore;
pub(crate) mod trash;
pub(crate) mod versions;
