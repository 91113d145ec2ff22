//! Downloads files and directories that were sent to the user. The sender chooses the name, so it is sanitised (no
//! leading dot or control characters) and never replaces a local file.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_model::name::{FileName, NAME_BYTES_MAX, RemotePath};
use coffer_model::object::Kind;

use super::{Incoming, Message, require_complete};
use crate::file::upload::blocking;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::options::GetOptions;
use crate::types::progress::Progress;
use crate::util::boxed;

/// Maximum numbered copies of one file name.
const COPIES_MAX: u32 = 1000;
/// A longer suffix is not treated as an extension.
const EXTENSION_BYTES_MAX: usize = 16;

impl Session {
    /// Downloads the file or directory of a message into `dir` under a free name, marks it as received, and returns its path.
    #[boxed]
    pub async fn receive(
        &self,
        message: &Message,
        dir: &Path,
        progress: Arc<dyn Progress>,
    ) -> Result<PathBuf, ClientError> {
        let Incoming::File { path, name, kind, .. } = &message.content else {
            return Err(ClientError::NotAFile { what: format!("message {}", message.number) });
        };
        for copy in 1..=COPIES_MAX {
            let local = dir.join(local_name(name, *kind, copy));
            if *kind == Kind::Directory {
                match DirBuilder::new().mode(0o700).create(&local) {
                    Ok(()) => download_directory(self, path, local.clone(), progress).await?,
                    Err(why) if why.kind() == ErrorKind::AlreadyExists => continue,
                    Err(why) => return Err(ClientError::local("create", &local, why)),
                }
            } else {
                match self.get_file(path, &local, &GetOptions::standard(), &*progress).await {
                    Ok(_) => {}
                    Err(ClientError::Exists { .. }) => continue,
                    Err(error) => return Err(error),
                }
            }
            self.mark_received(message).await?;
            return Ok(local);
        }
        Err(ClientError::Exists { what: local_name(name, *kind, COPIES_MAX) })
    }
}

/// Fills a new directory, and removes it on failure so that it is not mistaken for a complete copy.
async fn download_directory(
    session: &Session,
    path: &RemotePath,
    local: PathBuf,
    progress: Arc<dyn Progress>,
) -> Result<(), ClientError> {
    let report = session.get_tree(path, &local, &GetOptions::standard(), progress).await;
    let result = report.and_then(require_complete);
    if result.is_err() {
        // The download's error is the one to report.
        let _ = blocking(move || Ok(fs::remove_dir_all(local))).await;
    }
    result
}

/// `a.pdf` for the first copy and `a (2).pdf` for the second, shortened to fit a file name.
fn local_name(name: &FileName, kind: Kind, copy: u32) -> String {
    let mut name = name.to_string();
    if name.starts_with('.') {
        name.replace_range(..1, "_");
    }
    let dot = name.rfind('.').map(|dot| name[..dot].strip_suffix(".tar").map_or(dot, str::len));
    let dot = dot.filter(|dot| kind != Kind::Directory && name.len() - dot <= EXTENSION_BYTES_MAX);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let suffix = if copy == 1 { extension.to_owned() } else { format!(" ({copy}){extension}") };
    format!("{}{suffix}", &stem[..stem.floor_char_boundary(NAME_BYTES_MAX - suffix.len())])
}
