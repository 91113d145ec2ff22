//! Commands for versions, the trash, restoring and purging.

pub(crate) mod purge;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod trash;
pub(crate) mod versions;
