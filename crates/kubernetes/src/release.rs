//! Pure checks that a Helm release is safe for the existing cluster and its data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Deserialize;

use crate::confirmations::Confirmations;
use crate::existing::{Claim, ClaimState, Existing, ExistingPod};

/// The Helm value for open registration. It is checked against the running cluster's setting.
const OPEN_REGISTRATION_VALUE: &str = "authority.openRegistration";

/// The running cluster's user registration setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Registration {
    /// Anyone can register.
    Open,
    /// Registration requires an invite.
    Closed,
    /// The cluster is unreachable or does not exist yet.
    Unknown,
}

/// The release that the chart is about to install, as rendered by the `coffer.release` template.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Release {
    pub name: String,
    pub namespace: String,
    pub sets: Vec<Set>,
    /// Helm values that apply only when the cluster is bootstrapped, by name.
    pub founding: BTreeMap<String, BootstrapValue>,
    /// The entries of the Helm value `upgrade.confirmed`. Each overrides a failed pre-upgrade check.
    pub confirmed: BTreeSet<String>,
}

/// A StatefulSet of the release.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Set {
    pub name: String,
    pub role: Role,
    /// Number of replicas.
    pub pods: u32,
    /// Whether an upgrade restarts this StatefulSet's pods.
    pub is_replaced: bool,
    pub volume: Volume,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Authority,
    Metadata,
    Storage,
}

/// The settings of a volume claim template.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Volume {
    /// A Kubernetes quantity, such as `10Gi`.
    pub size: String,
    /// Empty for the default storage class.
    pub storage_class: String,
    pub access_modes: Vec<String>,
}

/// A chart value that applies only at bootstrap.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BootstrapValue {
    pub value: String,
    /// Instructions for changing the setting in a running cluster.
    pub instead: String,
}

impl Role {
    pub(crate) const fn component(self) -> &'static str {
        match self {
            Self::Authority => "authority",
            Self::Metadata => "metadata",
            Self::Storage => "storage",
        }
    }

    /// Whether this role is available when `ready` of its `total` pods are ready.
    const fn is_available_with(self, ready: usize, total: usize) -> bool {
        match self {
            Self::Authority => true,
            Self::Metadata => ready > total / 2,
            // A write needs two storage nodes.
            Self::Storage => ready >= 2,
        }
    }
}

/// The pre-upgrade checks that a release failed.
#[derive(Debug)]
pub struct Rejection {
    pub faults: Vec<Fault>,
    namespace: String,
    /// The value to suggest for `upgrade.confirmed` to override the failed checks; empty if none can be overridden.
    suggested_confirmations: BTreeSet<String>,
}

/// A failed pre-install or pre-upgrade check.
#[derive(Debug, PartialEq, Eq)]
pub enum Fault {
    /// A cluster's volumes exist, but the Secret that it was bootstrapped with is missing.
    SecretLost { secret: String, claims: Vec<String> },
    /// Pods that hold data would be removed.
    PodsRemoved { role: Role, pods: Vec<String> },
    /// A StatefulSet's volume claim template would change, which Kubernetes does not allow.
    VolumesChanged {
        set: String,
        /// Claims that were never bound, and can be deleted safely.
        waiting: Vec<String>,
    },
    /// PersistentVolumeClaims left by an earlier release request a different storage class, and would stay pending
    /// forever.
    StalePendingClaims { claims: Vec<String> },
    /// A Helm value that applies only at bootstrap has changed.
    BootstrapValueChanged {
        name: String,
        /// The value that the installed release recorded.
        was: String,
        /// The value in the new release.
        is: String,
        /// Instructions for changing the setting in a running cluster.
        instead: String,
    },
    /// The Helm values disable open registration, but it is enabled in the running cluster. `upgrade.confirmed` cannot
    /// override this.
    RegistrationOpen,
    /// The Helm values disable open registration, but the setting of the cluster on the existing volumes is unknown.
    RegistrationUnknown,
    /// Pods are not ready, and a rolling update would stop more pods than the cluster tolerates.
    PodsDown { role: Role, pods: Vec<String> },
}

impl Rejection {
    /// Whether the only failures are unready pods, which may become ready.
    pub(crate) fn is_transient(&self) -> bool {
        self.faults.iter().all(|fault| matches!(fault, Fault::PodsDown { .. }))
    }
}

impl std::error::Error for Rejection {}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("rejected; nothing was changed:")?;
        let kubectl = format!("kubectl -n {}", self.namespace);
        for fault in &self.faults {
            f.write_str("\n- ")?;
            fault.describe(f, &kubectl)?;
        }
        if !self.suggested_confirmations.is_empty() {
            let all: Vec<&str> = self.suggested_confirmations.iter().map(String::as_str).collect();
            write!(
                f,
                "\nTo confirm, run the command again with --set 'upgrade.confirmed={{{}}}'",
                all.join(",")
            )?;
        }
        Ok(())
    }
}

impl Fault {
    fn describe(&self, f: &mut fmt::Formatter<'_>, kubectl: &str) -> fmt::Result {
        match self {
            Self::SecretLost { secret, claims } => write!(
                f,
                "the Secret {secret} is missing, but the cluster's volumes still exist. With a new Secret, no \
                 user could log in. Restore it from your backup. To discard all of the cluster's data \
                 instead: {kubectl} delete pvc {}",
                claims.join(" ")
            ),
            Self::PodsRemoved { role, pods } => {
                write!(
                    f,
                    "these pods hold data, but the new values would remove them: {}. ",
                    pods.join(", ")
                )?;
                let claims: Vec<String> = pods.iter().map(|pod| format!("data-{pod}")).collect();
                let instructions = match role {
                    Role::Authority => {
                        "If you renamed the release, restore its previous name. Otherwise"
                    }
                    Role::Metadata => {
                        "To scale down, remove the members from the cluster one at a time: `coffer member \
                         remove ID`. Then"
                    }
                    Role::Storage => {
                        "To scale down, remove the storage nodes from the cluster one at a time: `coffer node \
                         drain ID --wait`, then `coffer node remove ID`. Then"
                    }
                };
                write!(
                    f,
                    "{instructions} delete their volumes and try again: {kubectl} delete pvc {} --wait=false",
                    claims.join(" ")
                )
            }
            Self::VolumesChanged { set, waiting } if waiting.is_empty() => write!(
                f,
                "Kubernetes cannot change the volumes of a StatefulSet, and those of {set} differ from the \
                 values. To enlarge them, see \"Larger volumes\" in docs/kubernetes.md; otherwise restore the \
                 previous values"
            ),
            Self::VolumesChanged { set, waiting } => write!(
                f,
                "Kubernetes cannot change the volumes of a StatefulSet. Those of {set} were never \
                 provisioned, so you can recreate it: {kubectl} delete statefulset {set}; {kubectl} delete \
                 pvc {}; then try again",
                waiting.join(" ")
            ),
            Self::StalePendingClaims { claims } => write!(
                f,
                "claims from an earlier installation are still pending and hold no data. Delete them and try \
                 again: {kubectl} delete pvc {}",
                claims.join(" ")
            ),
            Self::BootstrapValueChanged { name, was, is, instead } => write!(
                f,
                "{name} would change from {was:?} to {is:?}, but it applies only when the cluster is \
                 bootstrapped. {instead}. Confirm once that is done, or if there is no cluster yet. If the \
                 release was uninstalled, reinstall it with the previous value first"
            ),
            Self::RegistrationOpen => write!(
                f,
                "{OPEN_REGISTRATION_VALUE} is false, but registration is open in the cluster. Close it with `coffer \
                 cluster set registration invited --admin-key coffer-admin`, or set {OPEN_REGISTRATION_VALUE}=true"
            ),
            Self::RegistrationUnknown => write!(
                f,
                "{OPEN_REGISTRATION_VALUE} is false, but the cluster on the existing volumes keeps its own setting, \
                 which is unknown. Confirm, and as soon as the cluster is up run `coffer cluster set \
                 registration invited --admin-key coffer-admin`"
            ),
            Self::PodsDown { role, pods } => write!(
                f,
                "not ready: {}. The upgrade would stop another {}, which the cluster cannot tolerate. Find \
                 the cause: {kubectl} describe pod {0}. If an upgrade caused this, undo it with `helm \
                 rollback`. Confirm to continue anyway",
                pods.join(" "),
                if *role == Role::Storage { "storage node" } else { "metadata member" },
            ),
        }
    }

    /// The `upgrade.confirmed` entries, without suffix, that override this failed check.
    fn confirmations(&self) -> Vec<String> {
        match self {
            Self::BootstrapValueChanged { name, is, .. } => vec![confirmation(name, is)],
            Self::RegistrationUnknown => vec![confirmation(OPEN_REGISTRATION_VALUE, "false")],
            Self::PodsDown { pods, .. } => pods.clone(),
            _ => Vec::new(),
        }
    }
}

/// The `upgrade.confirmed` entry, without suffix, that confirms a changed Helm value.
fn confirmation(name: &str, value: &str) -> String {
    format!("{name}={value}")
}

impl Release {
    /// Runs all pre-upgrade checks against the existing resources.
    pub(crate) fn check(
        &self,
        secret: &str,
        has_secret: bool,
        existing: &Existing,
        registration: Registration,
    ) -> Result<(), Rejection> {
        let mut faults = Vec::new();
        let kept = || existing.claims.iter().filter(|claim| claim.state == ClaimState::Kept);
        if !has_secret && kept().next().is_some() {
            let claims = kept().map(|claim| claim.name.clone()).collect();
            faults.push(Fault::SecretLost { secret: secret.to_owned(), claims });
        } else {
            faults.extend(self.removed_pods(kept()));
            faults.extend(self.changed_volumes(existing));
            faults.extend(self.changed_bootstrap_values(existing, registration));
            faults.extend(self.check_registration_closed(existing, registration));
            faults.extend(
                [Role::Metadata, Role::Storage]
                    .map(|role| self.unsafe_unready_pods(role, existing))
                    .into_iter()
                    .flatten(),
            );
        }
        if faults.is_empty() {
            return Ok(());
        }
        let suggested_confirmations =
            self.confirmations(existing).extended(faults.iter().flat_map(Fault::confirmations));
        Err(Rejection { faults, namespace: self.namespace.clone(), suggested_confirmations })
    }

    fn confirmations<'a>(&'a self, existing: &'a Existing) -> Confirmations<'a> {
        Confirmations { given: &self.confirmed, used: &existing.recorded.confirmed }
    }

    /// The StatefulSet and ordinal of a pod in the new release; `None` if it would be removed.
    fn placement(&self, pod: &str) -> Option<(&Set, u32)> {
        let (set, ordinal) = pod.rsplit_once('-')?;
        let ordinal = ordinal.parse().ok()?;
        let set = self.sets.iter().find(|it| it.name == set && ordinal < it.pods)?;
        Some((set, ordinal))
    }

    fn removed_pods<'a>(&self, bound_claims: impl Iterator<Item = &'a Claim>) -> Vec<Fault> {
        let mut removed: BTreeMap<Role, Vec<String>> = BTreeMap::new();
        for claim in bound_claims {
            let pod = claim.name.trim_start_matches("data-");
            if self.placement(pod).is_none() {
                removed.entry(claim.role).or_default().push(pod.to_owned());
            }
        }
        removed.into_iter().map(|(role, pods)| Fault::PodsRemoved { role, pods }).collect()
    }

    fn changed_volumes(&self, existing: &Existing) -> Vec<Fault> {
        let mut faults = Vec::new();
        for set in &self.sets {
            let waiting = existing.claims.iter().filter(|claim| {
                let pod = claim.name.trim_start_matches("data-");
                claim.state == ClaimState::Pending
                    && self.placement(pod).is_some_and(|(claim_set, _)| claim_set.name == set.name)
            });
            match existing.sets.iter().find(|it| it.name == set.name) {
                Some(previous) if !previous.volume.is(&set.volume) => {
                    let waiting = waiting.map(|claim| claim.name.clone()).collect();
                    faults.push(Fault::VolumesChanged { set: set.name.clone(), waiting });
                }
                Some(_) => {}
                None => {
                    let wanted_class = Some(&set.volume.storage_class);
                    let claims: Vec<String> = waiting
                        .filter(|claim| claim.storage_class.as_ref() != wanted_class)
                        .map(|claim| claim.name.clone())
                        .collect();
                    if !claims.is_empty() {
                        faults.push(Fault::StalePendingClaims { claims });
                    }
                }
            }
        }
        faults
    }

    /// Fails if the Helm values disable open registration but the cluster has it enabled, or might have.
    fn check_registration_closed(
        &self,
        existing: &Existing,
        registration: Registration,
    ) -> Option<Fault> {
        self.founding.get(OPEN_REGISTRATION_VALUE).filter(|wanted| wanted.value == "false")?;
        match registration {
            Registration::Open => Some(Fault::RegistrationOpen),
            Registration::Closed => None,
            Registration::Unknown => (existing.is_reinstall()
                && !existing.recorded.founding.contains_key(OPEN_REGISTRATION_VALUE)
                && !self
                    .confirmations(existing)
                    .covers(&confirmation(OPEN_REGISTRATION_VALUE, "false")))
            .then_some(Fault::RegistrationUnknown),
        }
    }

    fn changed_bootstrap_values(
        &self,
        existing: &Existing,
        registration: Registration,
    ) -> Vec<Fault> {
        existing
            .recorded
            .founding
            .iter()
            .filter_map(|(name, was)| {
                let BootstrapValue { value, instead } = self.founding.get(name)?;
                // A changed registration value is not an error here if the cluster already has that setting, or if
                // `check_registration_closed` reports that registration is still open.
                let is_checked_elsewhere = name == OPEN_REGISTRATION_VALUE
                    && matches!(
                        (registration, value.as_str()),
                        (Registration::Open, _) | (Registration::Closed, "false")
                    );
                if value == was
                    || is_checked_elsewhere
                    || self.confirmations(existing).covers(&confirmation(name, value))
                {
                    return None;
                }
                Some(Fault::BootstrapValueChanged {
                    name: name.clone(),
                    was: was.clone(),
                    is: value.clone(),
                    instead: instead.clone(),
                })
            })
            .collect()
    }

    /// Finds unready pods that make a rolling update unsafe. A StatefulSet updates from the highest ordinal down,
    /// regardless of readiness, so an unready pod is safe only if it is replaced before any ready pod is stopped.
    fn unsafe_unready_pods(&self, role: Role, existing: &Existing) -> Option<Fault> {
        let retained: Vec<(&ExistingPod, &Set, u32)> = existing
            .pods
            .iter()
            .filter(|pod| pod.role == role)
            .filter_map(|pod| self.placement(&pod.name).map(|(set, ordinal)| (pod, set, ordinal)))
            .collect();
        let ready = retained.iter().filter(|(pod, ..)| pod.is_ready).count();
        // If the role is already unavailable, an upgrade cannot make it worse.
        let is_available = role.is_available_with(ready, retained.len());
        let tolerates_one_more = role == Role::Metadata
            && role.is_available_with(ready.saturating_sub(1), retained.len());
        let blocking_pods = retained.iter().filter(|(pod, set, ordinal)| {
            let is_replaced_earlier =
                |(other, other_set, other_ordinal): &&(&ExistingPod, &Set, u32)| {
                    other.is_ready
                        && other_set.is_replaced
                        && (other_set.name != set.name || other_ordinal > ordinal)
                };
            !pod.is_ready
                && !self.confirmations(existing).covers(&pod.name)
                && retained.iter().any(|other| is_replaced_earlier(&other))
        });
        let pods: Vec<String> = blocking_pods.map(|(pod, ..)| pod.name.clone()).collect();
        (is_available && !tolerates_one_more && !pods.is_empty())
            .then_some(Fault::PodsDown { role, pods })
    }
}

impl Volume {
    /// Whether Kubernetes considers the two volume claim templates equal.
    fn is(&self, other: &Self) -> bool {
        let same_size = match (bytes(&self.size), bytes(&other.size)) {
            (Some(one), Some(other)) => one == other,
            // Leave an unparseable size to Kubernetes.
            _ => true,
        };
        same_size
            && self.storage_class == other.storage_class
            && self.access_modes == other.access_modes
    }
}

/// Parses a Kubernetes quantity into bytes, so that `1024Mi` equals `1Gi`.
fn bytes(quantity: &str) -> Option<u128> {
    let end = quantity.find(|it: char| !it.is_ascii_digit()).unwrap_or(quantity.len());
    let (number, unit) = quantity.split_at(end);
    let shift = ["", "Ki", "Mi", "Gi", "Ti", "Pi"].iter().position(|it| *it == unit)?;
    Some(number.parse::<u64>().map(u128::from).ok()? << (10 * shift))
}
