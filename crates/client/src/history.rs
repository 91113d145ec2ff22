//! The past: versions, the trash, and sessions that read an earlier revision.

pub(crate) mod past;
pub(crate) mod retention;
pub(crate) mod size;
pub(crate) mod trash;
pub(crate) mod versions;
