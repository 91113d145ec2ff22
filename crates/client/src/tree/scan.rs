//! Reads one local directory together with its remote counterpart, a page at a time. Only the names of that directory are held
//! in memory, so memory does not grow with the tree.

mod download;
mod upload;

pub(super) use self::download::{DownloadScan, Incoming, LocalTarget};
pub(super) use self::upload::{Local, Page, UploadScan};
