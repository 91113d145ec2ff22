//! A prefix in an S3 bucket: its settings, from the environment, and its listing.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{HttpError, HttpErrorKind};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::{Error as PathError, Path as Key};
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, Certificate, ClientOptions, ObjectMeta, ObjectStoreExt as _, RetryConfig,
};

use crate::error::{BackupError, directory_error, storage};
use crate::status::STATUS;

/// Timeout of one S3 request, which usually transfers at most 16 MiB.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// A request is retried for longer than its timeout, so that a stalled one is repeated, but within the 15 minutes for which
/// its signature is valid.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(250),
        max_backoff: Duration::from_secs(30),
        base: 3.0,
    },
    max_retries: 200,
    retry_timeout: Duration::from_secs(360),
};
/// Retries of the first connection. Few, so that a wrong address fails quickly.
const PROBE_RETRIES: usize = 2;
/// The most that S3 returns in one response.
const KEYS_PER_PAGE: usize = 1000;
/// Objects with unusable names that a listing skips. Each costs about twenty requests.
const STRAY_KEYS_MAX: usize = 1000;
/// The complete sets of credentials. Without one, `object_store` would contact the cloud's instance metadata service.
const CREDENTIALS: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    &["AWS_METADATA_ENDPOINT"],
];

/// `AWS_*` variables, trimmed and without the empty ones.
pub(crate) struct Variables(BTreeMap<String, String>);

#[derive(Debug)]
pub(crate) struct Bucket {
    client: AmazonS3,
    /// The same bucket, with [`PROBE_RETRIES`].
    probe_client: AmazonS3,
    prefix: Key,
}

fn invalid(text: impl Into<String>) -> BackupError {
    BackupError::Destination(text.into())
}

impl Variables {
    /// Values are trimmed, because one from a file or a Secret often ends with a line break.
    pub(crate) fn new(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let trimmed = variables.into_iter().map(|(name, value)| (name, value.trim().to_owned()));
        let mut variables: BTreeMap<_, _> = trimmed.collect();
        variables.retain(|name, value| name.starts_with("AWS_") && !value.is_empty());
        Self(variables)
    }

    /// The environment, and the files in `COFFER_AWS_DIR`, such as those of a mounted Secret.
    pub(crate) fn of_process() -> Result<Self, BackupError> {
        let mut variables: Vec<(String, String)> = env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .collect();
        if let Some(dir) = env::var_os("COFFER_AWS_DIR").filter(|dir| !dir.is_empty()) {
            let failed = directory_error(Path::new(&dir));
            for entry in fs::read_dir(&dir).map_err(&failed)? {
                let entry = entry.map_err(&failed)?;
                let name = entry.file_name().to_string_lossy().into_owned();
                if name.starts_with("AWS_") {
                    variables.push((name, fs::read_to_string(entry.path()).map_err(&failed)?));
                }
            }
        }
        Ok(Self::new(variables))
    }

    pub(crate) fn check_credentials(&self) -> Result<(), BackupError> {
        let is_set = |name: &&str| self.0.contains_key(*name);
        if CREDENTIALS.iter().any(|names| names.iter().all(is_set)) {
            return Ok(());
        }
        Err(invalid(match CREDENTIALS.iter().find(|names| names.iter().any(is_set)) {
            Some(names) => format!("incomplete S3 credentials; set both {}", names.join(" and ")),
            None => format!("no S3 credentials; set {}", CREDENTIALS[0].join(" and ")),
        }))
    }

    fn check_endpoint(&self, name: &str, value: &str) -> Result<(), BackupError> {
        let allow_http = self.0.get("AWS_ALLOW_HTTP").map(|it| it.to_ascii_lowercase());
        let uri = value.parse::<tonic::transport::Uri>().ok().filter(|uri| uri.host().is_some());
        match (uri.as_ref().and_then(|uri| uri.scheme_str()), allow_http.as_deref()) {
            (Some("https"), _) | (Some("http"), Some("true" | "1" | "yes" | "on")) => Ok(()),
            (Some("http"), _) => Err(invalid(format!(
                "{name} does not use TLS; to allow that, set AWS_ALLOW_HTTP=true"
            ))),
            _ => Err(invalid(format!("{name} must be a URL, such as https://s3.example.org"))),
        }
    }
}

impl Bucket {
    pub(crate) fn open(
        name: &str,
        prefix: &str,
        variables: &Variables,
    ) -> Result<Self, BackupError> {
        let prefix = Key::parse(prefix).map_err(|error| invalid(error.to_string()))?;
        variables.check_credentials()?;
        let mut options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT);
        if !Path::new("/etc/ssl/certs").exists() && env::var_os("SSL_CERT_FILE").is_none() {
            let roots = webpki_root_certs::TLS_SERVER_ROOT_CERTS
                .iter()
                .filter_map(|root| Certificate::from_der(root).ok());
            options = roots.fold(options, ClientOptions::with_root_certificate);
        }
        // Files are removed one at a time, and not every server implements bulk deletion.
        let mut builder =
            AmazonS3Builder::new().with_client_options(options).with_disable_bulk_delete(true);
        for (name, value) in &variables.0 {
            let Ok(key) = name.to_ascii_lowercase().parse() else { continue };
            if !value.chars().all(|it| it.is_ascii_graphic() || it == ' ') {
                return Err(invalid(format!("{name} contains invalid characters")));
            }
            if name.starts_with("AWS_ENDPOINT") {
                variables.check_endpoint(name, value)?;
            }
            builder = builder.with_config(key, value);
        }
        let build = |max_retries| {
            let retry = RetryConfig { max_retries, ..RETRY };
            let built = builder.clone().with_bucket_name(name).with_retry(retry).build();
            built.map_err(|error| invalid(format!("invalid S3 settings: {error}")))
        };
        Ok(Self { client: build(RETRY.max_retries)?, probe_client: build(PROBE_RETRIES)?, prefix })
    }

    pub(crate) fn store(&self) -> PrefixStore<AmazonS3> {
        PrefixStore::new(self.client.clone(), self.prefix.clone())
    }

    /// Fails if no connection can be made. Any other failure is left to the requests that follow.
    pub(crate) async fn probe(&self) -> Result<(), BackupError> {
        let store = PrefixStore::new(self.probe_client.clone(), self.prefix.clone());
        let Err(error) = store.head(&STATUS.into()).await else { return Ok(()) };
        let first: &(dyn Error + 'static) = &error;
        let is_unreachable = std::iter::successors(Some(first), |cause| (*cause).source())
            .filter_map(|cause| cause.downcast_ref::<HttpError>())
            .any(|cause| cause.kind() == HttpErrorKind::Connect);
        if is_unreachable { Err(storage("reach")(error)) } else { Ok(()) }
    }

    /// Lists a folder. `object_store` rejects a whole page for one key that it cannot represent, so the page is halved until
    /// it has only that key, which is then skipped.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<ObjectMeta>, BackupError> {
        let root = if self.prefix.is_root() { String::new() } else { format!("{}/", self.prefix) };
        let (prefix, mut files, mut stray_keys) = (format!("{root}{folder}/"), Vec::new(), 0);
        let (mut options, mut keys) = (PaginatedListOptions::default(), KEYS_PER_PAGE);
        loop {
            options.max_keys = Some(keys);
            let page = match self.client.list_paginated(Some(&prefix), options.clone()).await {
                Err(object_store::Error::InvalidPath { .. }) if keys > 1 => {
                    keys /= 2;
                    continue;
                }
                Err(object_store::Error::InvalidPath {
                    source: PathError::BadSegment { path, .. } | PathError::EmptySegment { path },
                }) if stray_keys < STRAY_KEYS_MAX => {
                    // XML may have altered a control character, so skip all of them: a space sorts next.
                    let start =
                        path.split_once(|it| it < ' ').map(|(start, _)| format!("{start} "));
                    (options.offset, options.page_token) = (start.or(Some(path)), None);
                    (keys, stray_keys) = (KEYS_PER_PAGE, stray_keys + 1);
                    continue;
                }
                page => page.map_err(storage("list"))?,
            };
            files.extend(page.result.objects.into_iter().filter_map(|file| {
                let location = Key::parse(file.location.as_ref().strip_prefix(&root)?).ok()?;
                Some(ObjectMeta { location, ..file })
            }));
            match page.page_token.filter(|token| !token.is_empty()) {
                None => return Ok(files),
                token if token == options.page_token => {
                    return Err(storage("list")("the server repeats a page"));
                }
                token => (options.offset, options.page_token) = (None, token),
            }
        }
    }
}
