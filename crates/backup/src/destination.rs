//! Backup destinations: a directory, or a prefix in an S3 bucket.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use coffer_service::files::create_private_dir;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectStore, ObjectStoreExt as _, RetryConfig};

use crate::error::{BackupError, storage};

/// Timeout of one S3 request, which transfers at most 16 MiB.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Retries per S3 request. Low, because the backup job also retries a failed round.
const RETRIES: usize = 3;
/// A temporary file that has not changed for this long was left by a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
/// Variables that select a credential source. If none is set, `object_store` would probe the cloud metadata endpoint
/// for minutes.
const CREDENTIALS: [&str; 5] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_METADATA_ENDPOINT",
];

/// A handle to a backup directory or bucket prefix.
#[derive(Clone, Debug)]
pub struct Destination {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) name: String,
    dir: Option<PathBuf>,
}

impl Destination {
    /// Opens a directory or `s3://BUCKET/PREFIX`. With `create`, a missing directory is made.
    pub fn open(location: &str, create: bool) -> Result<Self, BackupError> {
        let Some((scheme, rest)) = location.trim().split_once("://") else {
            let path = PathBuf::from(location);
            let opened = if create { create_private_dir(&path) } else { Ok(()) };
            let dir = opened.and_then(|()| fs::read_dir(&path)).and_then(|_| path.canonicalize());
            let dir = dir.map_err(|source| BackupError::Directory { path, source })?;
            let store = LocalFileSystem::new_with_prefix(&dir).map_err(storage("open"))?;
            return Ok(Self {
                store: Arc::new(store.with_fsync(true).with_automatic_cleanup(true)),
                name: dir.display().to_string(),
                dir: Some(dir),
            });
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
        if !scheme.eq_ignore_ascii_case("s3") || bucket.is_empty() || !bucket.chars().all(is_name) {
            let text = "expected a directory or s3://BUCKET/PREFIX; set AWS_ENDPOINT for the server's address";
            return Err(BackupError::Destination(text.to_owned()));
        }
        let prefix = object_store::path::Path::parse(prefix)
            .map_err(|error| BackupError::Destination(error.to_string()))?;
        Ok(Self {
            store: Arc::new(PrefixStore::new(bucket_store(bucket)?, prefix)),
            name: location.trim().to_owned(),
            dir: None,
        })
    }

    pub(crate) async fn remove(&self, name: &object_store::path::Path) -> Result<(), BackupError> {
        match self.store.delete(name).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            removed => removed.map_err(storage("remove an expired file of")),
        }
    }

    /// Removes temporary files left by interrupted writes. A bucket needs a lifecycle rule instead.
    pub(crate) async fn remove_abandoned(&self) {
        fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
            fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
        }
        let Some(dir) = self.dir.clone() else { return };
        let removing = move || {
            let folders = [crate::catalog::SETS, crate::catalog::PACKS]
                .into_iter()
                .flat_map(|kind| entries(&dir.join(kind)));
            for file in folders.flat_map(|folder| entries(&folder)) {
                let name = file.file_name().unwrap_or_default().to_string_lossy();
                let is_temporary =
                    name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u32>().is_ok());
                let age = || file.metadata().ok()?.modified().ok()?.elapsed().ok();
                if is_temporary && age() > Some(ABANDONED_AFTER) {
                    // On failure, the next run tries again.
                    let _ = fs::remove_file(&file);
                }
            }
        };
        let _ = tokio::task::spawn_blocking(removing).await;
    }
}

/// The environment, and the `AWS_*` files in `COFFER_AWS_DIR`, such as those of a mounted Secret.
fn variables() -> Result<BTreeMap<String, String>, BackupError> {
    let mut variables: BTreeMap<String, String> = env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect();
    if let Some(dir) = env::var_os("COFFER_AWS_DIR").filter(|dir| !dir.is_empty()) {
        let failed = |source| BackupError::Directory { path: PathBuf::from(&dir), source };
        for entry in fs::read_dir(&dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("AWS_") {
                variables.insert(name, fs::read_to_string(entry.path()).map_err(failed)?);
            }
        }
    }
    Ok(variables)
}

fn bucket_store(bucket: &str) -> Result<impl ObjectStore + use<>, BackupError> {
    let invalid = |text: &str| BackupError::Destination(text.to_owned());
    let variables = variables()?;
    if CREDENTIALS.iter().all(|name| variables.get(*name).is_none_or(String::is_empty)) {
        return Err(invalid("no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
    }
    let mut options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT);
    if !Path::new("/etc/ssl/certs").exists() && env::var_os("SSL_CERT_FILE").is_none() {
        let roots = webpki_root_certs::TLS_SERVER_ROOT_CERTS
            .iter()
            .filter_map(|root| Certificate::from_der(root).ok());
        options = roots.fold(options, ClientOptions::with_root_certificate);
    }
    let mut builder = AmazonS3Builder::new().with_client_options(options);
    let variable =
        |name: &str| variables.get(name).map_or("", String::as_str).trim().to_ascii_lowercase();
    // Values are trimmed, because one from a file or a Secret often ends with a line break.
    for (name, value) in &variables {
        let Some(key) =
            name.starts_with("AWS_").then(|| name.to_ascii_lowercase().parse().ok()).flatten()
        else {
            continue;
        };
        let value = value.trim();
        if !value.chars().all(|it| it.is_ascii_graphic() || it == ' ') {
            return Err(invalid(&format!("{name} contains invalid characters")));
        }
        if name.starts_with("AWS_ENDPOINT") && !value.is_empty() {
            let uri =
                value.parse::<tonic::transport::Uri>().ok().filter(|uri| uri.host().is_some());
            match uri.as_ref().and_then(|uri| uri.scheme_str()) {
                Some("https") => {}
                Some("http")
                    if ["true", "1", "yes", "on"].contains(&&*variable("AWS_ALLOW_HTTP")) => {}
                Some("http") => {
                    return Err(invalid(&format!(
                        "{name} does not use TLS; to allow that, set AWS_ALLOW_HTTP=true"
                    )));
                }
                _ => {
                    return Err(invalid(&format!(
                        "{name} must be a URL, such as https://s3.example.org"
                    )));
                }
            }
        }
        if !value.is_empty() {
            builder = builder.with_config(key, value);
        }
    }
    let retries = RetryConfig { max_retries: RETRIES, ..RetryConfig::default() };
    builder
        .with_bucket_name(bucket)
        .with_retry(retries)
        .build()
        .map_err(|error| invalid(&format!("invalid S3 settings: {error}")))
}
