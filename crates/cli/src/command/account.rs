//! Commands for accounts and sessions.

mod change;
pub(crate) mod console;
pub(crate) mod fingerprint;
pub(crate) mod login;
pub(crate) mod logout;
pub(crate) mod options;
pub(crate) mod passwd;
pub(crate) mod quota;
pub(crate) mod recover;
pub(crate) mod register;
pub(crate) mod sessions;
pub(crate) mod whoami;
