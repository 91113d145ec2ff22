//! The enrolment authority and its client (docs/formats/enrolment.md).
//!
//! The authority holds the CA key and bootstraps the cluster: once every initial server has enrolled, it signs the
//! first descriptor and layout with the administrator's key, persists them and hands them out. An enrolling server
//! proves that it holds the join token and the key on its volume. A certificate alone does not grant membership; the
//! descriptor does.

mod bootstrap;
mod config;
mod enrol;
mod inquiry;
mod names;
mod serve;

pub use bootstrap::{BootstrapError, First, Records};
pub use config::{Admit, Config, EnrolConfig, read_config, read_enrol_config};
pub use enrol::{EnrolError, Enrolled, enrol};
pub use inquiry::{Inquiry, InquiryError};
pub use serve::{Error, run};

/// The authority's role name in logs and certificates.
pub const ROLE: &str = "authority";
/// The role name of an administrator's key.
pub const ADMINISTRATOR: &str = "administrator";
