//! Lists the existing resources of a Helm release in its namespace.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    ConfigMap, PersistentVolumeClaim, PersistentVolumeClaimSpec, Pod,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Api, ListParams};
use kube::{Client, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;

use crate::PrepareError;
use crate::release::{Release, Role, Volume};

/// Annotation on the authority's StatefulSet in which the chart records the bootstrap-only values.
const BOOTSTRAP_ANNOTATION: &str = "coffer/founding";
/// Annotation in which the chart records the Helm value `upgrade.confirmed`.
const CONFIRMED_ANNOTATION: &str = "coffer/confirmed";
const COMPONENT: &str = "app.kubernetes.io/component";

/// The existing resources of a release, or of an earlier one with the same name.
#[derive(Debug, Default)]
pub(crate) struct Existing {
    pub(crate) claims: Vec<Claim>,
    pub(crate) pods: Vec<ExistingPod>,
    pub(crate) sets: Vec<ExistingStatefulSet>,
    pub(crate) recorded: RecordedValues,
}

/// The Helm values that the last applied release recorded in its annotations.
#[derive(Debug, Default)]
pub(crate) struct RecordedValues {
    pub(crate) founding: BTreeMap<String, String>,
    pub(crate) confirmed: BTreeSet<String>,
}

#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) state: ClaimState,
    pub(crate) storage_class: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimState {
    /// Never bound, so it holds no data.
    Pending,
    /// Bound, so it may hold data.
    Kept,
    /// Marked for deletion; it is removed with its pod.
    Deleted,
}

#[derive(Debug)]
pub(crate) struct ExistingPod {
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) is_ready: bool,
}

#[derive(Debug)]
pub(crate) struct ExistingStatefulSet {
    pub(crate) name: String,
    pub(crate) volume: Volume,
}

impl Existing {
    pub(crate) async fn list(client: &Client, release: &Release) -> Result<Self, PrepareError> {
        let claims = list::<PersistentVolumeClaim>(client, release, "volume claims").await?;
        let pods = list::<Pod>(client, release, "pods").await?;
        let sets = list::<StatefulSet>(client, release, "StatefulSets").await?;
        let authority = sets.iter().find(|set| role_of(&set.metadata) == Some(Role::Authority));
        let mut found = Self {
            recorded: authority
                .map(|set| RecordedValues::of(set.annotations()))
                .unwrap_or_default(),
            claims: claims.into_iter().filter_map(Claim::of).collect(),
            pods: pods.into_iter().filter_map(ExistingPod::of).collect(),
            sets: sets.into_iter().map(ExistingStatefulSet::of).collect(),
        };
        if found.recorded.founding.is_empty() && found.has_data() {
            found.recorded = RecordedValues::from_config_map(client, release).await?;
        }
        Ok(found)
    }

    fn has_data(&self) -> bool {
        self.claims.iter().any(|claim| claim.state == ClaimState::Kept)
    }

    /// Whether this is a reinstall: volumes with data exist, but no StatefulSet or ready pod does.
    pub(crate) fn is_reinstall(&self) -> bool {
        self.has_data() && self.sets.is_empty() && !self.pods.iter().any(|pod| pod.is_ready)
    }
}

impl RecordedValues {
    fn of(annotations: &BTreeMap<String, String>) -> Self {
        let text = |key: &str| annotations.get(key).map_or("", String::as_str);
        Self {
            founding: serde_json::from_str(text(BOOTSTRAP_ANNOTATION)).unwrap_or_default(),
            confirmed: serde_json::from_str(text(CONFIRMED_ANNOTATION)).unwrap_or_default(),
        }
    }

    /// Reads the recorded values from the ConfigMap that survives an uninstall (`templates/founding.yaml`).
    async fn from_config_map(client: &Client, release: &Release) -> Result<Self, PrepareError> {
        let Some(set) = release.sets.iter().find(|set| set.role == Role::Authority) else {
            return Ok(Self::default());
        };
        let config_map = Api::<ConfigMap>::default_namespaced(client.clone())
            .get_opt(&format!("{}-founding", set.name))
            .await
            .map_err(|source| PrepareError::List {
                what: "recorded values",
                source: Box::new(source),
            })?;
        Ok(config_map.map(|config_map| Self::of(config_map.annotations())).unwrap_or_default())
    }
}

async fn list<K>(
    client: &Client,
    release: &Release,
    what: &'static str,
) -> Result<Vec<K>, PrepareError>
where
    K: Resource<Scope = k8s_openapi::NamespaceResourceScope>
        + Clone
        + std::fmt::Debug
        + DeserializeOwned,
    K::DynamicType: Default,
{
    // Do not select by chart name: a Helm value can override it, and the previous release's objects must still match.
    let labels = format!(
        "app.kubernetes.io/instance={},{COMPONENT} in (authority,metadata,storage)",
        release.name
    );
    let found = Api::<K>::default_namespaced(client.clone())
        .list(&ListParams::default().labels(&labels))
        .await
        .map_err(|source| PrepareError::List { what, source: Box::new(source) })?;
    Ok(found.items)
}

fn role_of(metadata: &ObjectMeta) -> Option<Role> {
    match metadata.labels.as_ref()?.get(COMPONENT)?.as_str() {
        "authority" => Some(Role::Authority),
        "metadata" => Some(Role::Metadata),
        "storage" => Some(Role::Storage),
        _ => None,
    }
}

impl Claim {
    fn of(claim: PersistentVolumeClaim) -> Option<Self> {
        let role = role_of(&claim.metadata)?;
        let name = claim.name_any();
        // Another chart may use the same component label, so check the claim's name as well.
        let is_coffer_claim =
            name.starts_with("data-") && name.contains(&format!("-{}-", role.component()));
        let phase = claim.status.and_then(|status| status.phase);
        let state = if claim.metadata.deletion_timestamp.is_some() {
            ClaimState::Deleted
        } else if phase.as_deref() == Some("Pending") {
            ClaimState::Pending
        } else {
            ClaimState::Kept
        };
        let storage_class = claim.spec.and_then(|spec| spec.storage_class_name);
        is_coffer_claim.then_some(Self { name, role, state, storage_class })
    }
}

impl ExistingPod {
    fn of(pod: Pod) -> Option<Self> {
        let role = role_of(&pod.metadata)?;
        let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
        let is_ready = pod.metadata.deletion_timestamp.is_none()
            && conditions
                .into_iter()
                .flatten()
                .any(|it| it.type_ == "Ready" && it.status == "True");
        Some(Self { name: pod.name_any(), role, is_ready })
    }
}

impl ExistingStatefulSet {
    fn of(set: StatefulSet) -> Self {
        let name = set.name_any();
        let claims = set.spec.and_then(|spec| spec.volume_claim_templates);
        let claim = claims.into_iter().flatten().next().and_then(|claim| claim.spec);
        Self { name, volume: claim.map(volume).unwrap_or_default() }
    }
}

fn volume(claim: PersistentVolumeClaimSpec) -> Volume {
    let requests = claim.resources.and_then(|resources| resources.requests);
    let size = requests.and_then(|mut requests| requests.remove("storage"));
    Volume {
        size: size.map(|size| size.0).unwrap_or_default(),
        storage_class: claim.storage_class_name.unwrap_or_default(),
        access_modes: claim.access_modes.unwrap_or_default(),
    }
}
