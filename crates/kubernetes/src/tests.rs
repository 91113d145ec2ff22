use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use http::{Method, Request, Response};
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::*;

/// A mock of the Kubernetes API for one namespace.
#[derive(Clone, Default)]
struct Namespace {
    claims: Vec<Value>,
    pods: Vec<Value>,
    sets: Vec<Value>,
    /// The ConfigMap of recorded Helm values, which survives an uninstall.
    config_map: Option<Value>,
    /// The running cluster's registration setting.
    registration: Option<Registration>,
    secrets: Arc<Mutex<BTreeMap<String, Value>>>,
}

fn labelled(name: &str, component: &str) -> Value {
    let labels = json!({
        "app.kubernetes.io/instance": "coffer",
        "app.kubernetes.io/component": component,
    });
    json!({ "name": name, "labels": labels })
}

impl Namespace {
    /// Creates pods with bound claims from strings such as `coffer-storage-0 ready`; any other state means not ready.
    fn with(pods: &[&str]) -> Self {
        let mut namespace = Self::default();
        for text in pods {
            let (name, state) = text.split_once(' ').unwrap();
            let component = name.split('-').nth(1).unwrap();
            let ready = if state == "ready" { "True" } else { "False" };
            namespace.pods.push(json!({
                "metadata": labelled(name, component),
                "status": { "conditions": [{ "type": "Ready", "status": ready }] },
            }));
            namespace.claim(&format!("data-{name}"), component, "Bound", "disks");
        }
        namespace
    }

    fn claim(&mut self, name: &str, component: &str, phase: &str, class: &str) {
        self.claims.push(json!({
            "metadata": labelled(name, component),
            "spec": { "storageClassName": class },
            "status": { "phase": phase },
        }));
    }

    /// Adds a StatefulSet from an earlier release.
    fn set(&mut self, name: &str, volume: &Value, founding: &Value) {
        let mut metadata = labelled(name, name.split('-').nth(1).unwrap());
        metadata["annotations"] = json!({ "coffer/founding": founding.to_string() });
        let claim = json!({ "metadata": { "name": "data" }, "spec": {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": volume["class"],
            "resources": { "requests": { "storage": volume["size"] } },
        } });
        let spec = json!({
            "serviceName": name, "selector": {}, "template": {}, "volumeClaimTemplates": [claim],
        });
        self.sets.push(json!({ "metadata": metadata, "spec": spec }));
    }

    /// Stores a release's values in the StatefulSet annotations and the ConfigMap, as the chart does.
    fn record(&mut self, release: &Release) {
        self.sets.clear();
        let founding = json!({ OPEN_REGISTRATION: release.founding[OPEN_REGISTRATION].value });
        self.set("coffer-authority", &json!({ "class": "disks", "size": "10Gi" }), &founding);
        let metadata = &mut self.sets[0]["metadata"];
        metadata["annotations"]["coffer/confirmed"] = json!(release.confirmed).to_string().into();
        self.config_map = Some(json!({ "metadata": metadata }));
    }

    /// The `upgrade.confirmed` value that the hook suggests when it rejects `release`.
    async fn suggested_confirmations(&self, release: &Release) -> Option<String> {
        let text = self.prepare(release).await.unwrap_err().to_string();
        Some(text.split_once("upgrade.confirmed={")?.1.trim_end_matches("}'").to_owned())
    }

    fn with_secret(self) -> Self {
        let data: BTreeMap<&str, &str> = [("join-token", "dG9rZW4=")].into();
        let secret = json!({ "metadata": { "name": "coffer-secrets" }, "data": data });
        self.secrets.lock().insert("coffer-secrets".to_owned(), secret);
        self
    }

    async fn answer(self, request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let (head, body) = request.into_parts();
        let path = head.uri.path().to_owned();
        let kind = path.split("/namespaces/here/").nth(1).unwrap().to_owned();
        let list = |items: Vec<Value>| (200, json!({ "metadata": {}, "items": items }));
        let (status, answer) = match (head.method, kind.as_str()) {
            (Method::GET, "persistentvolumeclaims") => list(self.claims),
            (Method::GET, "pods") => list(self.pods),
            (Method::GET, "statefulsets") => list(self.sets),
            (Method::GET, "configmaps/coffer-authority-founding") if self.config_map.is_some() => {
                (200, self.config_map.unwrap())
            }
            (Method::GET, secret) => {
                let name = secret.trim_start_matches("secrets/");
                let found = self.secrets.lock().get(name).cloned();
                let not_found = json!({
                    "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
                    "message": "", "reason": "NotFound", "code": 404,
                });
                found.map_or((404, not_found), |secret| (200, secret))
            }
            (Method::POST, "secrets") => {
                let secret: Value =
                    serde_json::from_slice(&body.collect_bytes().await.unwrap()).unwrap();
                let name = secret["metadata"]["name"].as_str().unwrap().to_owned();
                self.secrets.lock().insert(name, secret.clone());
                (201, secret)
            }
            other => panic!("unexpected request {other:?}"),
        };
        let answer = Body::from(serde_json::to_vec(&answer).unwrap());
        Ok(Response::builder().status(status).body(answer).unwrap())
    }

    /// Runs the hook against this namespace, without waiting for pods.
    async fn prepare(&self, release: &Release) -> Result<Ensured, PrepareError> {
        let namespace = self.clone();
        let service = tower::service_fn(move |request| namespace.clone().answer(request));
        let client = Client::new(service, "here");
        let registration = self.registration.unwrap_or(Registration::Unknown);
        check(&client, "coffer-secrets", release, registration, Duration::ZERO, |_| ()).await?;
        let contents = [("join-token".to_owned(), Zeroizing::new(b"token".to_vec()))].into();
        Ok(secret::ensure(&client, "coffer-secrets", contents).await?)
    }

    async fn faults(&self, release: &Release) -> Vec<Fault> {
        match self.prepare(release).await {
            Ok(_) => Vec::new(),
            Err(PrepareError::Refused(rejection)) => rejection.faults,
            Err(other) => panic!("{other}"),
        }
    }
}

/// A release with the given numbers of members and storage nodes.
fn release(members: u32, nodes: u32) -> Release {
    let set = |name: &str, component: &str, pods: u32| {
        json!({
            "name": name, "role": component, "pods": pods, "isReplaced": true,
            "volume": { "size": "10Gi", "storageClass": "disks", "accessModes": ["ReadWriteOnce"] },
        })
    };
    let release = json!({
        "name": "coffer",
        "namespace": "here",
        "sets": [
            set("coffer-authority", "authority", 1),
            set("coffer-metadata", "metadata", members),
            set("coffer-storage", "storage", nodes),
        ],
        "founding": { "authority.openRegistration": {
            "value": "false", "instead": "Run `coffer order registration invited`",
        } },
        "confirmed": [],
    });
    serde_json::from_value(release).unwrap()
}

const OPEN_REGISTRATION: &str = "authority.openRegistration";
const CONFIRM_CLOSED_REGISTRATION: &str = "authority.openRegistration=false";

fn with_registration(open: &str, confirmed: &[&str]) -> Release {
    let mut release = release(3, 3);
    release.founding.get_mut(OPEN_REGISTRATION).unwrap().value = open.to_owned();
    release.confirmed.extend(pods(confirmed));
    release
}

const ALL_PODS_READY: [&str; 7] = [
    "coffer-authority-0 ready",
    "coffer-metadata-0 ready",
    "coffer-metadata-1 ready",
    "coffer-metadata-2 ready",
    "coffer-storage-0 ready",
    "coffer-storage-1 ready",
    "coffer-storage-2 ready",
];

/// A namespace with the default pods, of which those in `down` are not ready.
fn with_unready_pods(down: &[&str]) -> Namespace {
    let pods: Vec<String> = ALL_PODS_READY
        .iter()
        .map(|text| match down.iter().any(|pod| text.starts_with(pod)) {
            true => text.replace(" ready", " down"),
            false => (*text).to_owned(),
        })
        .collect();
    Namespace::with(&pods.iter().map(String::as_str).collect::<Vec<_>>()).with_secret()
}

fn pods(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// A Secret is created only for a new cluster: in an empty namespace, or one whose claims are pending or being deleted.
#[tokio::test]
async fn lost_secret_is_not_recreated() {
    let empty = Namespace::default();
    assert_eq!(empty.prepare(&release(3, 3)).await.unwrap(), Ensured::Created);
    assert_eq!(empty.prepare(&release(3, 3)).await.unwrap(), Ensured::Kept);

    let without_secret = Namespace::with(&ALL_PODS_READY);
    let error = without_secret.prepare(&release(3, 3)).await.unwrap_err();
    assert!(without_secret.secrets.lock().is_empty(), "no Secret is created");
    let text = error.to_string();
    assert!(text.contains("coffer-secrets is missing"), "{text}");
    assert!(text.contains("kubectl -n here delete pvc data-coffer-authority-0"), "{text}");

    let mut unbound = Namespace::default();
    unbound.claim("data-coffer-storage-0", "storage", "Pending", "disks");
    unbound.claim("data-coffer-metadata-0", "metadata", "Bound", "disks");
    unbound.claims[1]["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    // Another chart's `storage` component is ignored.
    unbound.claim("data-seaweed-0", "storage", "Bound", "disks");
    assert_eq!(unbound.prepare(&release(3, 3)).await.unwrap(), Ensured::Created);
}

/// Scaling down is allowed only after the claims have been deleted.
#[tokio::test]
async fn removing_pods_with_data_is_rejected() {
    let mut namespace = Namespace::with(&ALL_PODS_READY).with_secret();
    assert_eq!(namespace.faults(&release(3, 3)).await, []);
    assert_eq!(namespace.faults(&release(5, 4)).await, []);
    let removed = |role, names: &[&str]| Fault::PodsRemoved { role, pods: pods(names) };
    let expected = [
        removed(Role::Metadata, &["coffer-metadata-1", "coffer-metadata-2"]),
        removed(Role::Storage, &["coffer-storage-2"]),
    ];
    assert_eq!(namespace.faults(&release(1, 2)).await, expected);
    // A renamed StatefulSet, as with a name override or zones.
    let mut renamed = release(3, 3);
    renamed.sets[2].name = "coffer-storage-a".to_owned();
    let nodes = ["coffer-storage-0", "coffer-storage-1", "coffer-storage-2"];
    assert_eq!(namespace.faults(&renamed).await, [removed(Role::Storage, &nodes)]);

    let last = namespace.claims.last_mut().unwrap();
    last["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    assert_eq!(namespace.faults(&release(3, 2)).await, []);
}

/// An upgrade must not stop a pod that the cluster needs. Rows are (unready pods, pods that block the upgrade). A
/// StatefulSet replaces the highest ordinal first, and waits only for pods that it has replaced.
#[tokio::test]
async fn upgrade_waits_for_unready_pods() {
    let rows: [(&[&str], &[&str]); 8] = [
        (&[], &[]),
        (&["coffer-metadata-0"], &["coffer-metadata-0"]),
        (&["coffer-metadata-1"], &["coffer-metadata-1"]),
        // The highest ordinal is replaced first, so no ready pod stops while it is down.
        (&["coffer-metadata-2"], &[]),
        // The quorum is already lost, so the upgrade cannot make it worse.
        (&["coffer-metadata-0", "coffer-metadata-1"], &[]),
        (&["coffer-storage-0"], &["coffer-storage-0"]),
        (&["coffer-storage-2"], &[]),
        (&["coffer-storage-0", "coffer-storage-1"], &[]),
    ];
    for (down, expected) in rows {
        let faults = with_unready_pods(down).faults(&release(3, 3)).await;
        let found: Vec<String> = faults
            .iter()
            .flat_map(|fault| match fault {
                Fault::PodsDown { pods, .. } => pods.clone(),
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(found, expected, "{down:?}");
    }
    let mut confirmed = release(3, 3);
    confirmed.confirmed.insert("coffer-metadata-0".to_owned());
    assert_eq!(with_unready_pods(&["coffer-metadata-0"]).faults(&confirmed).await, []);
    // The upgrade does not restart this StatefulSet, so its unready pod is harmless.
    let mut not_replaced = release(3, 3);
    not_replaced.sets[2].is_replaced = false;
    assert_eq!(with_unready_pods(&["coffer-storage-0"]).faults(&not_replaced).await, []);
    // Five members tolerate two failures.
    let five_members: Vec<String> = (0..5)
        .map(|ordinal| {
            format!("coffer-metadata-{ordinal} {}", if ordinal == 0 { "down" } else { "ready" })
        })
        .collect();
    let five_members =
        Namespace::with(&five_members.iter().map(String::as_str).collect::<Vec<_>>()).with_secret();
    assert_eq!(five_members.faults(&release(5, 3)).await, []);
}

/// The error names the command that changes the setting, and `upgrade.confirmed` overrides it.
#[tokio::test]
async fn changed_bootstrap_value_is_rejected() {
    let mut namespace = Namespace::with(&ALL_PODS_READY).with_secret();
    let volume = json!({ "class": "disks", "size": "10Gi" });
    namespace.set("coffer-authority", &volume, &json!({ "authority.openRegistration": "false" }));
    assert_eq!(namespace.faults(&release(3, 3)).await, []);
    namespace.sets.clear();
    namespace.set("coffer-authority", &volume, &json!({ "authority.openRegistration": "true" }));
    let text = namespace.prepare(&release(3, 3)).await.unwrap_err().to_string();
    assert!(text.contains("Run `coffer order registration invited`"), "{text}");
    let expected_hint = "--set 'upgrade.confirmed={authority.openRegistration=false}'";
    assert!(text.ends_with(expected_hint), "{text}");
    let mut confirmed = release(3, 3);
    confirmed.confirmed.insert("authority.openRegistration=false".to_owned());
    assert_eq!(namespace.faults(&confirmed).await, []);
}

/// A first installation left pending claims of the wrong storage class. With or without their StatefulSet, the error
/// names what to delete.
#[tokio::test]
async fn wrong_storage_class_can_be_corrected() {
    let mut namespace = Namespace::default().with_secret();
    namespace.claim("data-coffer-storage-0", "storage", "Pending", "fast-ssd");
    let claims = pods(&["data-coffer-storage-0"]);
    let expected = [Fault::StalePendingClaims { claims: claims.clone() }];
    assert_eq!(namespace.faults(&release(3, 3)).await, expected);
    let wrong_volume = json!({ "class": "fast-ssd", "size": "10Gi" });
    namespace.set("coffer-storage", &wrong_volume, &json!({}));
    let expected = [Fault::VolumesChanged { set: "coffer-storage".to_owned(), waiting: claims }];
    assert_eq!(namespace.faults(&release(3, 3)).await, expected);
    // The same size in another unit is not a change.
    namespace.sets.clear();
    namespace.set("coffer-storage", &json!({ "class": "disks", "size": "10240Mi" }), &json!({}));
    assert_eq!(namespace.faults(&release(3, 3)).await, []);
}

#[tokio::test]
async fn confirmation_applies_to_one_upgrade() {
    let mut namespace = with_unready_pods(&["coffer-metadata-0"]);
    let mut list = format!("{CONFIRM_CLOSED_REGISTRATION},coffer-metadata-0");
    for number in 2..5 {
        let entries: Vec<&str> = list.split(',').collect();
        let closed_release = with_registration("false", &entries);
        assert_eq!(namespace.faults(&closed_release).await, []);
        namespace.record(&with_registration("true", &entries));
        list = namespace.suggested_confirmations(&closed_release).await.unwrap();
        assert_eq!(
            list,
            format!("{CONFIRM_CLOSED_REGISTRATION}@{number},coffer-metadata-0@{number}")
        );
    }
}

#[tokio::test]
async fn registration_is_compared_with_the_running_cluster() {
    let mut namespace = with_unready_pods(&[]);
    for recorded in ["true", "false"] {
        namespace.record(&with_registration(recorded, &[]));
        namespace.registration = Some(Registration::Open);
        let confirmed = with_registration("false", &[CONFIRM_CLOSED_REGISTRATION]);
        assert_eq!(namespace.faults(&confirmed).await, [Fault::RegistrationOpen]);
        assert_eq!(namespace.suggested_confirmations(&confirmed).await, None);
        assert_eq!(namespace.faults(&with_registration("true", &[])).await, []);

        namespace.registration = Some(Registration::Closed);
        assert_eq!(namespace.faults(&with_registration("false", &[])).await, []);
        // Closing registration with the CLI does not block later upgrades that leave the Helm value unchanged.
        let faults = namespace.faults(&with_registration("true", &[])).await;
        assert_eq!(faults.is_empty(), recorded == "true");
    }
}

#[tokio::test]
async fn reinstall_over_existing_volumes_is_checked() {
    let mut namespace = with_unready_pods(&[]);
    namespace.pods.clear();
    let (closed, confirmed) = (
        with_registration("false", &[]),
        with_registration("false", &[CONFIRM_CLOSED_REGISTRATION]),
    );
    // An older chart version did not record its values.
    assert_eq!(namespace.faults(&closed).await, [Fault::RegistrationUnknown]);
    assert_eq!(namespace.faults(&confirmed).await, []);

    namespace.record(&closed);
    namespace.sets.clear();
    assert_eq!(namespace.faults(&closed).await, []);

    namespace.record(&with_registration("true", &[CONFIRM_CLOSED_REGISTRATION]));
    namespace.sets.clear();
    assert_eq!(
        namespace.suggested_confirmations(&confirmed).await,
        Some(format!("{CONFIRM_CLOSED_REGISTRATION}@2"))
    );
    // Without the volumes, the release installs a new cluster.
    namespace.claims.clear();
    assert_eq!(namespace.faults(&closed).await, []);
}
