//! The journal of resumable uploads, which records each upload's write ID. A resumed upload encrypts the same bytes
//! under the same write ID, so it sends only the missing chunks.
//!
//! Each upload has one small file, named by the hash of its source and destination, and removed on completion.
//!
//! ```text
//! file = borsh { format: u8 = 1, length: u64, mtime_ns: i64, write: [u8; 16] }
//! ```

use std::path::{Path, PathBuf};
use std::{fs, io};

use coffer_crypto::random::write_id;
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::WriteId;
use coffer_model::name::RemotePath;
use coffer_service::files::{PRIVATE_FILE, write_atomically};

use crate::local::state_dir::{make_parent, read_if_exists};
use crate::types::error::ClientError;

const FORMAT: u8 = 1;
/// Smaller files are not journalled: they are simply uploaded again.
pub(crate) const JOURNALED_BYTES_MIN: u64 = 4 << 20;

/// The journal of one user in one cluster. Disabled if there is no state directory.
#[derive(Clone)]
pub(crate) struct Journal(Option<PathBuf>);

/// The journal entry of one upload.
pub(crate) struct Upload {
    path: Option<PathBuf>,
    pub(crate) write: WriteId,
    /// Whether an earlier attempt used this write ID.
    pub(crate) resumed: bool,
}

/// The length and mtime by which changes to a local file are detected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Stamp {
    pub(crate) length: u64,
    pub(crate) mtime_ns: i64,
}

impl Journal {
    pub(crate) fn at(path: Option<PathBuf>) -> Self {
        Self(path)
    }

    /// Starts an upload, or resumes an interrupted one if the file is unchanged. Blocks.
    pub(crate) fn begin(
        &self,
        local: &Path,
        remote: &RemotePath,
        stamp: Stamp,
    ) -> Result<Upload, ClientError> {
        let Some(dir) = &self.0 else {
            return Ok(Upload { path: None, write: write_id(), resumed: false });
        };
        let absolute =
            std::path::absolute(local).map_err(|error| ClientError::local("name", local, error))?;
        let key = encode(&(remote.to_string(), absolute.as_os_str().as_encoded_bytes()));
        let path = dir.join(Hash::of("coffer/v1/client/upload", &key).to_string());
        // If the entry cannot be decoded, the upload starts again.
        let existing = read_if_exists(&path)?
            .and_then(|bytes| decode::<(u8, u64, i64, WriteId)>("upload", &bytes).ok());
        if let Some((FORMAT, length, mtime_ns, write)) = existing
            && stamp == (Stamp { length, mtime_ns })
        {
            return Ok(Upload { path: Some(path), write, resumed: true });
        }
        let mut upload = Upload { path: Some(path), write: write_id(), resumed: false };
        upload.record(stamp)?;
        Ok(upload)
    }
}

impl Upload {
    /// Restarts the upload with a new write ID. Blocks.
    pub(crate) fn renew(&mut self, stamp: Stamp) -> Result<(), ClientError> {
        self.write = write_id();
        self.resumed = false;
        self.record(stamp)
    }

    /// Removes the entry of an upload that is complete or abandoned. Blocks.
    pub(crate) fn finish(self) -> Result<(), ClientError> {
        let Some(path) = &self.path else { return Ok(()) };
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(ClientError::local("remove", path, error))
            }
            _ => Ok(()),
        }
    }

    fn record(&mut self, stamp: Stamp) -> Result<(), ClientError> {
        let Some(path) = &self.path else { return Ok(()) };
        make_parent(path)?;
        let bytes = encode(&(FORMAT, stamp.length, stamp.mtime_ns, self.write));
        write_atomically(path, &bytes, PRIVATE_FILE)
            .map_err(|error| ClientError::local("write", path, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_resumes_until_finished_or_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::at(Some(dir.path().join("uploads")));
        let (local, remote) = (Path::new("some/file"), "/ada/file".parse().unwrap());
        let stamp = Stamp { length: 1 << 30, mtime_ns: 17 };
        let first = journal.begin(local, &remote, stamp).unwrap();
        assert!(!first.resumed);

        let resumed = journal.begin(local, &remote, stamp).unwrap();
        assert!(resumed.resumed && resumed.write == first.write);

        let other_destination =
            journal.begin(local, &"/ada/other".parse().unwrap(), stamp).unwrap();
        assert!(!other_destination.resumed && other_destination.write != first.write);

        let changed = Stamp { mtime_ns: 18, ..stamp };
        let mut restarted = journal.begin(local, &remote, changed).unwrap();
        assert!(!restarted.resumed && restarted.write != first.write);
        let old_write_id = restarted.write;
        restarted.renew(changed).unwrap();
        assert_ne!(restarted.write, old_write_id);
        assert_eq!(journal.begin(local, &remote, changed).unwrap().write, restarted.write);

        restarted.finish().unwrap();
        assert!(!journal.begin(local, &remote, changed).unwrap().resumed);
    }

    #[test]
    fn corrupt_entry_restarts_upload() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::at(Some(dir.path().to_owned()));
        let (local, remote) = (Path::new("file"), "/ada/file".parse().unwrap());
        let stamp = Stamp { length: 5 << 20, mtime_ns: 0 };
        let first = journal.begin(local, &remote, stamp).unwrap();
        fs::write(first.path.as_ref().unwrap(), b"?").unwrap();
        assert!(!journal.begin(local, &remote, stamp).unwrap().resumed);
    }
}
