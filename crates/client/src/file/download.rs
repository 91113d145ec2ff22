//! Downloads one file: writes it under a temporary name, flushes it and renames it into place.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::sync::Arc;

use coffer_crypto::content::Attrs;
use coffer_crypto::plaintext::Plaintext;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use coffer_model::op::Op;
use futures_util::stream::{StreamExt, TryStreamExt};

use crate::file::reader::{Content, FileReader, SLOTS_AHEAD};
use crate::file::upload::blocking;
use crate::local::arrival::{Destination, StagedEntry};
use crate::local::dir::LocalDir;
use crate::local::pairing::spelling_in;
use crate::local::unfinished::{PartialDownload, remove_expired_downloads};
use crate::metadata::commit::PlannedOp;
use crate::metadata::inode::{Found, open_attributes, plain_attrs};
use crate::metadata::shares::PUBLIC;
use crate::namespace::resolve::want_small_file;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::options::GetOptions;
use crate::types::progress::Progress;
use crate::util::boxed;

/// Mode of a downloaded file whose remote file has no attributes.
const FILE_MODE: u32 = 0o600;

impl Session {
    /// Opens a file, or one of its versions, for sequential reading.
    #[boxed]
    pub async fn open(
        &self,
        path: &RemotePath,
        version: Option<u64>,
    ) -> Result<FileReader, ClientError> {
        let (_, mut content) = self.content(path, version).await?;
        let (length, file) = (content.length, (content.inode, content.head.version));
        content.sources = self.sources().of_file(file, length, false).await;
        Ok(FileReader::new(self, content, 0, length).with_download_of(Some(path)))
    }

    /// Opens the byte range `from..to` of a file or version, clamped to its length.
    #[boxed]
    pub async fn open_range(
        &self,
        path: &RemotePath,
        version: Option<u64>,
        from: u64,
        to: u64,
    ) -> Result<FileReader, ClientError> {
        let (_, content) = self.content(path, version).await?;
        Ok(FileReader::new(self, content, from, to).with_download_of(Some(path)))
    }

    /// Reads up to `count` bytes at `offset` into memory. Returns fewer at the end of the file.
    #[boxed]
    pub async fn read_range(
        &self,
        path: &RemotePath,
        version: Option<u64>,
        offset: u64,
        count: u64,
    ) -> Result<Vec<u8>, ClientError> {
        let (_, content) = self.content(path, version).await?;
        let mut reader = FileReader::new(self, content, offset, offset.saturating_add(count));
        let mut bytes = Vec::new();
        while let Some(piece) = reader.next().await? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes)
    }

    /// Downloads a file to a temporary name beside `local`, and renames it when complete.
    #[boxed]
    pub async fn get_file(
        &self,
        path: &RemotePath,
        local: &Path,
        options: &GetOptions,
        progress: &dyn Progress,
    ) -> Result<u64, ClientError> {
        let (found, content) = match self.content(path, options.version).await {
            Err(not_a_file @ ClientError::NotAFile { .. }) => {
                let link = self.stat(path).await?;
                let target = OsString::from_vec(link.target.ok_or(not_a_file)?.to_vec());
                let (local, overwrite) = (local.to_owned(), options.overwrite);
                blocking(move || {
                    let destination = destination(&local, overwrite)?;
                    StagedEntry::symlink(destination, &target, link.mtime_ns)?.publish()
                })
                .await?;
                progress.done(&path.to_string());
                return Ok(0);
            }
            content => content?,
        };
        let (to, overwrite, length) = (local.to_owned(), options.overwrite, content.length);
        let destination = blocking(move || destination(&to, overwrite)).await?;
        progress.found(1, length);
        let staged = self.fetch_to(&found, content, destination, progress).await;
        let staged = staged.map_err(|error| error.about(local))?;
        blocking(move || staged.publish()).await?;
        progress.done(&path.to_string());
        count_download(self, path).await?;
        self.save_watermarks_if_due().await?;
        Ok(length)
    }

    /// The current version of a file that is about to be modified.
    pub(crate) async fn content_to_change(
        &self,
        path: &RemotePath,
    ) -> Result<(Found, Content), ClientError> {
        let found = self.locate_to_change(path, want_small_file()).await?.live(path)?;
        let what = path.to_string();
        require_file(&found, &what)?;
        let content = Content::current(self, &found, &what)?;
        Ok((found, content))
    }

    /// Writes a version under a temporary name next to its destination.
    pub(crate) async fn fetch_to(
        &self,
        found: &Found,
        mut content: Content,
        destination: Destination,
        progress: &dyn Progress,
    ) -> Result<StagedEntry, ClientError> {
        let (length, mtime_ns) = (content.length, content.mtime_ns);
        let attrs = match &found.attrs {
            Some(attrs) => {
                let key = found.secret.keys()?;
                open_attributes(&self.connection().cluster, found.inode(), key, attrs)?
            }
            None => plain_attrs(FILE_MODE, mtime_ns),
        };
        let attrs = Attrs { mtime_ns, ..attrs };
        let (dir, mark) = (Arc::clone(&destination.dir), mark(&content, &destination.name));
        if let Some(inline) = content.inline.as_ref().map(|inline| inline.to_vec()) {
            let staged = blocking(move || {
                let file = Arc::new(PartialDownload::resume(dir, mark)?);
                file.write_at(0, &inline)?;
                StagedEntry::file(destination, file, length, &attrs)
            });
            return staged.await.inspect(|_| progress.bytes(length));
        }
        let file = Arc::new(blocking(move || PartialDownload::resume(dir, mark)).await?);
        let version = (content.inode, content.head.version);
        content.sources = self.sources().of_file(version, length, true).await;
        let content = Arc::new(content);
        let slots = content.head.slots;
        let class = content.head.class.bytes();
        let (source, target) = (&content, &file);
        let jobs = match &content.sources {
            Some(sources) => {
                self.jobs_for_peer_download(Arc::clone(&content), Arc::clone(sources)).boxed()
            }
            None => self.jobs(Arc::clone(&content), 0, slots).boxed(),
        };
        let fetched = jobs
            .map_ok(|job| async move {
                let file = Arc::clone(target);
                let bytes = (length - job.slot * class).min(class);
                if target.has_data() {
                    let (offset, count) = (job.slot * class, usize::try_from(bytes));
                    let partial = Arc::clone(target);
                    let read = move || partial.read_at(offset, count.ok()?);
                    if self.matches_slot(source, &job, read).await? {
                        progress.bytes(bytes);
                        return Ok(());
                    }
                }
                let write =
                    move |slot, plaintext: Plaintext| file.write_at(slot * class, &plaintext);
                let written = self.open_slot(Arc::clone(source), job, write).await?;
                drop(written);
                progress.bytes(bytes);
                Ok(())
            })
            .try_buffer_unordered(SLOTS_AHEAD)
            .try_collect::<()>()
            .await;
        if let Err(error) = fetched {
            if matches!(error, ClientError::Unavailable { .. }) {
                file.keep();
            }
            return Err(error);
        }
        if let Some(sources) = content.sources.clone() {
            blocking(move || {
                sources.finish();
                Ok(())
            })
            .await?;
        }
        blocking(move || StagedEntry::file(destination, file, length, &attrs)).await
    }

    /// Resolves a path and opens the current or the given version. That version may belong to an earlier file at the
    /// path.
    pub(crate) async fn content(
        &self,
        path: &RemotePath,
        version: Option<u64>,
    ) -> Result<(Found, Content), ClientError> {
        let what = path.to_string();
        let located = self.locate(path, want_small_file()).await;
        let found = located.and_then(|located| located.live(path));
        let (found, version) = match (found, version) {
            (Ok(found), None) => {
                require_file(&found, &what)?;
                let content = Content::current(self, &found, &what)?;
                return Ok((found, content));
            }
            (Err(error), None) => return Err(error),
            (Ok(found), Some(version)) => (Some(found), version),
            (Err(ClientError::NotFound { .. }), Some(version)) => (None, version),
            (Err(error), Some(_)) => return Err(error),
        };
        let current = found.filter(|found| found.kind() == Kind::File);
        if let Some(found) = current.as_ref().filter(|found| found.version() == version) {
            let content = Content::current(self, found, &what)?;
            return Ok((found.clone(), content));
        }
        let (found, inode_version) = match current.filter(|found| version > found.versions_before) {
            Some(found) => {
                let inode_version = version - found.versions_before;
                (found, inode_version)
            }
            None => {
                let (period, inode_version) = self.version_at(path, version).await?;
                (period.found, inode_version)
            }
        };
        require_file(&found, &what)?;
        let content =
            self.version_of(&found, inode_version, &what).await.map_err(|error| match error {
                // Report the requested version number, not the inode's internal one.
                ClientError::NotFound { .. } => {
                    ClientError::not_found(format!("version {version} of {path}"))
                }
                error => error,
            });
        Ok((found, content?))
    }
}

/// Resolves the local destination of a single download. Blocks.
fn destination(local: &Path, overwrite: bool) -> Result<Destination, ClientError> {
    let (dir, name) = LocalDir::of_file(local)?;
    remove_expired_downloads(&dir);
    let name = spelling_in(&dir, name)?;
    let existing_state = dir.try_stat(&name)?.map(|seen| seen.state);
    if existing_state.is_some() && !overwrite {
        return Err(ClientError::Exists { what: local.display().to_string() });
    }
    Ok(Destination { dir: Arc::new(dir), name, compared: existing_state })
}

/// Identifies a download by version and local name, so that a retry finds the partial file.
fn mark(content: &Content, name: &OsStr) -> [u8; 8] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(content.inode.as_bytes());
    hasher.update(&content.head.version.to_le_bytes());
    hasher.update(name.as_encoded_bytes());
    hasher.finalize().as_bytes()[..8].try_into().expect("a hash has 32 bytes")
}

fn require_file(found: &Found, path: &str) -> Result<(), ClientError> {
    let what = path.to_owned();
    match found.kind() {
        Kind::File => Ok(()),
        Kind::Directory => Err(ClientError::IsADirectory { what }),
        _ => Err(ClientError::NotAFile { what }),
    }
}

/// Increments the download counter of the published item that contains `path`, if any. Errors are ignored, except
/// verification failures.
pub(crate) async fn count_download(
    session: &Session,
    path: &RemotePath,
) -> Result<(), ClientError> {
    let is_publication =
        |path: &RemotePath| matches!(path.names(), [first, _] if first.as_str() == PUBLIC);
    let publication = path.prefixes().find(is_publication);
    let Some(publication) = publication.filter(|_| path.home() != Some(session.name())) else {
        return Ok(());
    };
    let increment = async {
        let inode = session.stat(&publication).await?.inode.ok_or(ClientError::Stopped)?;
        session
            .metadata
            .changes()?
            .apply(PlannedOp::new(Op::CountDownload { inode }, Vec::new()))
            .await
    };
    match Box::pin(increment).await {
        Ok(Ok(_)) => {}
        Err(error) if error.is_verification_failure() => return Err(error),
        Ok(Err(_)) | Err(_) => tracing::debug!("the download was not counted"),
    }
    Ok(())
}
