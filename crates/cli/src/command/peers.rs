//! Commands for peers, publishing and messages.

pub(crate) mod discover;
pub(crate) mod list;
pub(crate) mod messages;
pub(crate) mod peer;
pub(crate) mod publish;
