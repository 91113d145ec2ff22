//! Commands for files and directories.

pub(crate) mod check;
pub(crate) mod cp;
pub(crate) mod du;
pub(crate) mod effects;
pub(crate) mod find;
pub(crate) mod get;
pub(crate) mod ls;
pub(crate) mod mkdir;
pub(crate) mod mount;
pub(crate) mod mv;
pub(crate) mod put;
pub(crate) mod rm;
pub(crate) mod stat;
pub(crate) mod sync;
pub(crate) mod tree;
