//! The Helm chart's pre-install and pre-upgrade hook, and Coffer's only use of the Kubernetes API.
//!
//! [`prepare`] inspects the namespace, rejects a release that would destroy the cluster or its data, and creates the
//! release's Secret if it is missing. The checks in [`release`] are pure; [`existing`] and [`secret`] call the API.

mod confirmations;
mod existing;
mod release;
mod secret;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kube::{Client, Config};
use zeroize::Zeroizing;

use existing::Existing;
pub use release::{BootstrapValue, Fault, Registration, Rejection, Release, Role, Set, Volume};
pub use secret::{Ensured, SecretError};

/// How long to wait for pods to become ready before rejecting an upgrade. An earlier upgrade may still be replacing
/// some.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    #[error(
        "cannot find the Kubernetes API; run this in a pod with a mounted service account token"
    )]
    NoCluster(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot list the {what} in this namespace through the Kubernetes API")]
    List {
        what: &'static str,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Refused(#[from] Rejection),
}

/// Runs the hook: rejects `release`, if given, when it would destroy the cluster or its data, then creates the Secret
/// in this pod's namespace if it is missing. Calls `on_wait` once if it has to wait for unready pods.
pub async fn prepare(
    secret: &str,
    contents: BTreeMap<String, Zeroizing<Vec<u8>>>,
    release: Option<&Release>,
    registration: Registration,
    on_wait: impl FnOnce(&Rejection),
) -> Result<Ensured, PrepareError> {
    let config = Config::infer().await.map_err(|error| PrepareError::NoCluster(Box::new(error)))?;
    let client =
        Client::try_from(config).map_err(|error| PrepareError::NoCluster(Box::new(error)))?;
    if let Some(release) = release {
        check(&client, secret, release, registration, READY_TIMEOUT, on_wait).await?;
    }
    Ok(secret::ensure(&client, secret, contents).await?)
}

async fn check(
    client: &Client,
    secret: &str,
    release: &Release,
    registration: Registration,
    ready_timeout: Duration,
    on_wait: impl FnOnce(&Rejection),
) -> Result<(), PrepareError> {
    let (started, mut on_wait) = (Instant::now(), Some(on_wait));
    loop {
        let has_secret = secret::exists(client, secret).await?;
        let existing = Existing::list(client, release).await?;
        let Err(rejection) = release.check(secret, has_secret, &existing, registration) else {
            return Ok(());
        };
        if !rejection.is_transient() || started.elapsed() >= ready_timeout {
            return Err(rejection.into());
        }
        if let Some(on_wait) = on_wait.take() {
            on_wait(&rejection);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests;
