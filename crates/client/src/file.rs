//! Reading and writing the content of one file.

pub(crate) mod append;
pub(crate) mod copy;
pub(crate) mod download;
pub(crate) mod edit;
pub(crate) mod input;
pub(crate) mod lease;
pub(crate) mod ransomware;
pub(crate) mod reader;
pub(crate) mod restore;
pub(crate) mod upload;
