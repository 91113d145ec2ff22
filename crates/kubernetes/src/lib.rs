//! What Coffer does in a Kubernetes cluster by its API. Nothing else of Coffer speaks to it.
//!
//! Before a release of the chart is installed or upgraded, [`prepare`] looks at what its namespace has, refuses what
//! would take a cluster or its data away, and makes the release's Secret where there is none. [`release`] decides,
//! from values to values; [`found`] and [`secret`] ask the API.

mod confirmations;
mod found;
mod release;
mod secret;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kube::{Client, Config};
use zeroize::Zeroizing;

use found::Found;
pub use release::{Fault, FoundingValue, Refusal, Registration, Release, Role, Set, Volume};
pub use secret::{Ensured, SecretError};

/// For so long pods may take to be ready before an upgrade is refused because of them: an earlier upgrade may still
/// be replacing some.
const READY_WITHIN: Duration = Duration::from_secs(120);
/// How often it is looked meanwhile.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Why a release is not prepared.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    #[error(
        "cannot find the Kubernetes API; run this in a pod with a mounted service account token"
    )]
    NoCluster(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot list the {what} in this namespace through the Kubernetes API")]
    List {
        /// What was asked for.
        what: &'static str,
        /// What it says.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Makes a secret in this pod's namespace, if there is none of that name; one that is there is never changed. Where
/// `release` says what is about to be installed, that is refused if it would take a cluster or its data away.
/// `waits` is called once if pods have to become ready first.
pub async fn prepare(
    secret: &str,
    contents: BTreeMap<String, Zeroizing<Vec<u8>>>,
    release: Option<&Release>,
    registration: Registration,
    waits: impl FnOnce(&Refusal),
) -> Result<Ensured, PrepareError> {
    let config = Config::infer().await.map_err(|error| PrepareError::NoCluster(Box::new(error)))?;
    let client =
        Client::try_from(config).map_err(|error| PrepareError::NoCluster(Box::new(error)))?;
    if let Some(release) = release {
        check(&client, secret, release, registration, READY_WITHIN, waits).await?;
    }
    Ok(secret::ensure(&client, secret, contents).await?)
}

async fn check(
    client: &Client,
    secret: &str,
    release: &Release,
    registration: Registration,
    ready_within: Duration,
    waits: impl FnOnce(&Refusal),
) -> Result<(), PrepareError> {
    let (began, mut waits) = (Instant::now(), Some(waits));
    loop {
        let has_secret = secret::exists(client, secret).await?;
        let found = Found::list(client, release).await?;
        let Err(refusal) = release.check(secret, has_secret, &found, registration) else {
            return Ok(());
        };
        if !refusal.may_pass() || began.elapsed() >= ready_within {
            return Err(refusal.into());
        }
        if let Some(waits) = waits.take() {
            waits(&refusal);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests;
