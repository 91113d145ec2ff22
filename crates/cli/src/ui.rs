//! The terminal: argument types, prompts, output and exit codes.

pub(crate) mod args;
pub(crate) mod exit;
pub(crate) mod logging;
pub(crate) mod many;
pub(crate) mod moment;
pub(crate) mod output;
pub(crate) mod password;
pub(crate) mod path;
pub(crate) mod progress;
pub(crate) mod selected;
pub(crate) mod sizes;
