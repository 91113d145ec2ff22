//! The local file system: the user's files, and the state that this machine keeps.

pub(crate) mod arrival;
pub(crate) mod cache;
pub(crate) mod changes;
pub(crate) mod dir;
pub(crate) mod disk;
pub(crate) mod evidence;
pub(crate) mod finder;
pub(crate) mod inventory;
pub(crate) mod journal;
pub(crate) mod known_log;
pub(crate) mod pairing;
pub(crate) mod signing_pin;
pub(crate) mod state_dir;
pub(crate) mod timeline;
pub(crate) mod trash;
pub(crate) mod unfinished;
pub(crate) mod watermarks;
pub(crate) mod xattrs;
