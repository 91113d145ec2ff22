//! The cluster's bootstrap Secret, which is created once and never changed.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Client;
use kube::api::{Api, PostParams};
use zeroize::Zeroizing;

#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("cannot {action} the secret {name} through the Kubernetes API")]
    Api {
        action: &'static str,
        name: String,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error(
        "the secret {name} exists but has no {missing}, and was left unchanged; add the missing keys, or \
         delete the secret if no cluster was ever bootstrapped with it"
    )]
    Incomplete {
        name: String,
        /// The missing keys, separated by commas.
        missing: String,
    },
}

/// Whether the Secret was created or already existed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ensured {
    Created,
    Kept,
}

pub(crate) async fn exists(client: &Client, name: &str) -> Result<bool, SecretError> {
    let existing = secrets(client).get_opt(name).await.map_err(api_error("read", name))?;
    Ok(existing.is_some())
}

/// Creates the Secret if it is missing; an existing one is never changed.
pub(crate) async fn ensure(
    client: &Client,
    name: &str,
    contents: BTreeMap<String, Zeroizing<Vec<u8>>>,
) -> Result<Ensured, SecretError> {
    let secrets = secrets(client);
    let required_keys: BTreeSet<String> = contents.keys().cloned().collect();
    if let Some(existing) = secrets.get_opt(name).await.map_err(api_error("read", name))? {
        return check_existing(name, &required_keys, &existing);
    }
    let labels = BTreeMap::from([("app.kubernetes.io/part-of".to_owned(), "coffer".to_owned())]);
    let data = contents.into_iter().map(|(key, bytes)| (key, ByteString(bytes.to_vec()))).collect();
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            labels: Some(labels),
            ..ObjectMeta::default()
        },
        immutable: Some(false),
        data: Some(data),
        ..Secret::default()
    };
    match secrets.create(&PostParams::default(), &secret).await {
        Ok(_) => Ok(Ensured::Created),
        // Another process created the Secret concurrently, so use that one.
        Err(kube::Error::Api(status)) if status.code == 409 => {
            let existing = secrets.get(name).await.map_err(api_error("read", name))?;
            check_existing(name, &required_keys, &existing)
        }
        Err(error) => Err(api_error("make", name)(error)),
    }
}

fn secrets(client: &Client) -> Api<Secret> {
    Api::default_namespaced(client.clone())
}

fn api_error(action: &'static str, name: &str) -> impl FnOnce(kube::Error) -> SecretError {
    let name = name.to_owned();
    move |source| SecretError::Api { action, name, source: Box::new(source) }
}

fn check_existing(
    name: &str,
    required_keys: &BTreeSet<String>,
    existing: &Secret,
) -> Result<Ensured, SecretError> {
    let has = |key: &&String| existing.data.as_ref().is_some_and(|data| data.contains_key(*key));
    let missing: Vec<&str> =
        required_keys.iter().filter(|key| !has(key)).map(String::as_str).collect();
    if missing.is_empty() {
        return Ok(Ensured::Kept);
    }
    Err(SecretError::Incomplete { name: name.to_owned(), missing: missing.join(", ") })
}
