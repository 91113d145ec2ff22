//! Backup destinations: a directory, or a prefix in an S3 bucket.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use coffer_service::files::create_private_dir;
use object_store::local::LocalFileSystem;
use object_store::path::Path as Name;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};
use tokio::task::spawn_blocking;

use crate::bucket::{Bucket, Variables};
use crate::catalog::{PACKS, SETS};
use crate::error::{BackupError, directory_error, storage};
use crate::status::STATUS;

/// A temporary file that has not changed for this long was left by a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// A handle to a backup directory or bucket prefix.
#[derive(Clone, Debug)]
pub struct Destination {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) name: String,
    place: Place,
}

#[derive(Clone, Debug)]
enum Place {
    Directory(PathBuf),
    Bucket(Arc<Bucket>),
}

impl Destination {
    /// Opens a directory or `s3://BUCKET/PREFIX`. With `for_writing`, a missing directory is created in its existing parent.
    pub fn open(location: &str, for_writing: bool) -> Result<Self, BackupError> {
        let Some((scheme, rest)) = location.trim().split_once("://") else {
            return Self::in_directory(location, for_writing);
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
        if !scheme.eq_ignore_ascii_case("s3") || bucket.is_empty() || !bucket.chars().all(is_name) {
            let text = "expected a directory or s3://BUCKET/PREFIX; set AWS_ENDPOINT for the server's address";
            return Err(BackupError::Destination(text.to_owned()));
        }
        let bucket = Bucket::open(bucket, prefix, &Variables::of_process()?)?;
        Ok(Self::in_bucket(location.trim(), bucket))
    }

    pub(crate) fn in_bucket(name: &str, bucket: Bucket) -> Self {
        let store = Arc::new(bucket.store());
        Self { store, name: name.to_owned(), place: Place::Bucket(Arc::new(bucket)) }
    }

    fn in_directory(location: &str, for_writing: bool) -> Result<Self, BackupError> {
        let path = Path::new(location);
        // A backup that an earlier release wrote to such a directory can still be read.
        if for_writing || !path.exists() {
            check_is_local(location)?;
        }
        if for_writing {
            // A missing parent is usually a share that is not mounted.
            if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                fs::metadata(parent).map_err(directory_error(parent))?;
            }
            create_private_dir(path).map_err(directory_error(path))?;
        }
        let dir = fs::read_dir(path).and_then(|_| path.canonicalize());
        let dir = dir.map_err(directory_error(path))?;
        let store = LocalFileSystem::new_with_prefix(&dir).map_err(storage("open"))?;
        Ok(Self {
            store: Arc::new(store.with_fsync(true).with_automatic_cleanup(true)),
            name: dir.display().to_string(),
            place: Place::Directory(dir),
        })
    }

    pub(crate) fn directory(&self) -> Option<&Path> {
        if let Place::Directory(dir) = &self.place { Some(dir) } else { None }
    }

    /// Fails quickly if a bucket's server cannot be reached. Other requests retry for minutes.
    pub(crate) async fn probe(&self) -> Result<(), BackupError> {
        if let Place::Bucket(bucket) = &self.place { bucket.probe().await } else { Ok(()) }
    }

    /// Fails if the directory has disappeared. A write would create it again, perhaps below an unmounted share.
    pub(crate) async fn ensure_present(&self) -> Result<(), BackupError> {
        let Some(dir) = self.directory() else { return Ok(()) };
        tokio::fs::metadata(dir).await.map(drop).map_err(directory_error(dir))
    }

    /// Lists the folders of the sets and series. Skips names that no backup file can have.
    pub(crate) async fn list(&self) -> Result<Vec<ObjectMeta>, BackupError> {
        self.ensure_present().await?;
        match self.place.clone() {
            Place::Bucket(bucket) => {
                Ok([bucket.list(SETS).await?, bucket.list(PACKS).await?].concat())
            }
            Place::Directory(dir) => {
                let listed = spawn_blocking(move || list_directory(&dir)).await;
                listed.map_err(storage("list"))?.map_err(storage("list"))
            }
        }
    }

    pub(crate) async fn remove(&self, name: &Name) -> Result<(), BackupError> {
        match self.store.delete(name).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            removed => removed.map_err(storage("remove a file of")),
        }
    }

    /// Removes temporary files left by interrupted writes. A bucket needs a lifecycle rule instead.
    pub(crate) async fn remove_abandoned(&self) {
        let Some(dir) = self.directory().map(Path::to_owned) else { return };
        let removing = move || {
            let of_status = names_in(&dir)?.into_iter().filter(|name| name.starts_with(STATUS));
            for name in file_names(&dir)?.into_iter().chain(of_status) {
                let is_temporary =
                    name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u32>().is_ok());
                let file = dir.join(name);
                let age = || file.metadata().ok()?.modified().ok()?.elapsed().ok();
                if is_temporary && age() > Some(ABANDONED_AFTER) {
                    let _ = fs::remove_file(&file);
                }
            }
            io::Result::Ok(())
        };
        // On failure, the next run tries again.
        let _ = spawn_blocking(removing).await;
    }
}

/// Rejects a path that was probably meant to be somewhere else.
fn check_is_local(location: &str) -> Result<(), BackupError> {
    let first = location.split('/').next().unwrap_or_default();
    let why = if first.contains(':') {
        "looks like a remote location, but only s3://BUCKET/PREFIX is supported"
    } else if first.starts_with('~') {
        "begins with a ~ that no shell has expanded"
    } else {
        return Ok(());
    };
    // The rest is not printed, because it may contain a password.
    let start = first.split_inclusive(':').next().unwrap_or_default();
    Err(BackupError::Destination(format!(
        "the location `{start}…` {why}; for a local directory of that name, put ./ in front"
    )))
}

/// Treats a file or folder that has just been removed as absent.
fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match result {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let entries = if_present(fs::read_dir(dir))?.into_iter().flatten();
    entries
        .filter_map(|entry| entry.map(|it| it.file_name().into_string().ok()).transpose())
        .collect()
}

/// The relative paths of everything in the folders of the sets and series.
fn file_names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for kind in [SETS, PACKS] {
        for id in names_in(&dir.join(kind))?.iter().filter(|id| id.parse::<u64>().is_ok()) {
            let files = names_in(&dir.join(kind).join(id))?;
            names.extend(files.iter().map(|file| format!("{kind}/{id}/{file}")));
        }
    }
    Ok(names)
}

fn list_directory(dir: &Path) -> io::Result<Vec<ObjectMeta>> {
    let mut files = Vec::new();
    for name in file_names(dir)? {
        let is_plausible = name.ends_with(|it: char| it.is_ascii_digit());
        let Some(location) = Name::parse(&name).ok().filter(|_| is_plausible) else { continue };
        if let Some(file) = if_present(fs::metadata(dir.join(name)))?.filter(fs::Metadata::is_file)
        {
            let (last_modified, size) = (file.modified()?.into(), file.len());
            files.push(ObjectMeta { location, last_modified, size, e_tag: None, version: None });
        }
    }
    Ok(files)
}
