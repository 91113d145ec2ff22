//! History: versions, the trash, retention, and point-in-time reads.

pub(crate) mod past;
pub(crate) mod retention;
pub(crate) mod size;
pub(crate) mod trash;
pub(crate) mod versions;
