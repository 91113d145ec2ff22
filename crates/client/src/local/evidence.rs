//! Stores evidence of dishonest metadata members as files in the user's state directory.

use std::path::{Path, PathBuf};

use coffer_model::evidence::Evidence;
use coffer_model::hash::Hash;
use coffer_service::files::{PRIVATE_FILE, write_atomically};

use crate::local::state_dir::make_parent;

const EVIDENCE_DIR: &str = "evidence";
/// Limit on evidence files, so that a dishonest member cannot fill the disk.
const FILES_MAX: usize = 64;

/// The evidence files of a user, sorted by name.
pub(crate) fn saved(user_dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(user_dir.join(EVIDENCE_DIR)).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.sort();
    files
}

/// Saves evidence about the answer to `request`, and returns its path. The first file about an answer is kept.
pub(crate) fn save(user_dir: &Path, request: &Hash, evidence: &Evidence) -> Option<PathBuf> {
    let name = format!("{}.evidence", hex::encode(&request.as_bytes()[..8]));
    let path = user_dir.join(EVIDENCE_DIR).join(name);
    let is_saved = path.exists()
        || saved(user_dir).len() < FILES_MAX
            && make_parent(&path).is_ok()
            && write_atomically(&path, &evidence.to_file(), PRIVATE_FILE).is_ok();
    is_saved.then_some(path)
}
