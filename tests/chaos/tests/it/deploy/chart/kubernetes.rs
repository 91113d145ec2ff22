//! Simulated Kubernetes controllers for StatefulSets, Deployments and Jobs, with the real rollout order and waits.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, mem};

use anyhow::{Context, Result, bail, ensure};
use coffer_chaos::wait_for;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;
use tempfile::TempDir;

use super::api::Api;
use super::node::{API, Node};
use super::plan::{Identity, Plan};
use super::pod::{Image, Pod, PodContext, address_of, claim_dir, found};
use super::rendered::Rendered;

/// A single-node Kubernetes cluster.
pub(crate) struct Kubernetes {
    // Declared first, so that pods are dropped before the node.
    pods: Vec<Pod>,
    pub(crate) rendered: Rendered,
    pub(crate) api: Arc<Api>,
    image: Image,
    pub(crate) node: Node,
    dir: TempDir,
    /// The number of pods started so far.
    started: u32,
    /// The `kubectl rollout restart` count of each workload, which is part of its revision.
    restarts: BTreeMap<String, u32>,
    /// For each terminated pod: its name, the time until it was ready, and the time until its probe reported that.
    start_times: Vec<(String, Duration, Duration)>,
}

/// The reason why this machine cannot run the simulation, if any.
pub(crate) fn missing_prerequisite() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("this is not root".to_owned());
    }
    let tools = ["ip", "unshare", "nsenter", "setpriv", "chroot", "mount", "ldd", "env", "sleep"];
    if let Some(tool) = tools.into_iter().find(|tool| found(tool).is_err()) {
        return Some(format!("there is no {tool}"));
    }
    // A container may forbid these operations.
    let script = "ip link add name try type bridge && \
                  ip link add name try0 type veth peer name try1 && mount -t tmpfs try /tmp";
    let namespace_check = std::process::Command::new("unshare")
        .args([
            "--net", "--mount", "--pid", "--fork", "--cgroup", "--uts", "--ipc", "sh", "-c", script,
        ])
        .output();
    match namespace_check {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(format!(
            "namespaces cannot be made: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(error) => Some(format!("namespaces cannot be made: {error}")),
    }
}

impl Kubernetes {
    pub(crate) fn start() -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("coffer-chart").tempdir()?;
        let image = Image::pack(&dir.path().join("image"))?;
        let node = Node::start()?;
        let api = Api::new()?;
        node.runtime.block_on(Arc::clone(&api).serve((API, 443).into()))?;
        Ok(Self {
            pods: Vec::new(),
            rendered: Rendered::default(),
            api,
            image,
            node,
            dir,
            started: 0,
            restarts: BTreeMap::new(),
            start_times: Vec::new(),
        })
    }

    /// A directory for the test's own files.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Simulates `helm install` or `helm upgrade`: runs the hook, then applies the objects without waiting. A failed
    /// hook changes nothing.
    pub(crate) fn apply(&mut self, rendered: Rendered, hook: &str) -> Result<()> {
        self.api.apply(&rendered);
        self.publish_objects()?;
        let previous = mem::replace(&mut self.rendered, rendered);
        if let Some(job) = self.rendered.hook(hook).cloned()
            && let Err(error) = self.run(&job)
        {
            self.rendered = previous;
            return Err(error);
        }
        for service in &self.rendered.services {
            self.node.apply_service(service)?;
        }
        Ok(())
    }

    /// Runs the hook of `helm install` against what `helm uninstall` would leave in the API.
    pub(crate) fn check_reinstall(&mut self, rendered: &Rendered) -> Result<String> {
        self.publish_objects()?;
        let kept = self.rendered.config_maps.values().map(|map| json!(map));
        let kept =
            kept.filter(|map| map["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep");
        self.api.list("configmaps", kept.collect());
        self.api.list("statefulsets", Vec::new());
        self.api.list("pods", Vec::new());
        self.run(rendered.hook("pre-install").context("the chart has a hook")?)
    }

    /// Publishes the StatefulSets, their pods and their volume claims in the API.
    fn publish_objects(&self) -> Result<()> {
        let (mut pods, mut claims) = (Vec::new(), Vec::new());
        for set in &self.rendered.sets {
            let owner = format!("StatefulSet {}", set.metadata.name.as_deref().unwrap_or_default());
            for pod in self.pods.iter().filter(|pod| pod.owner == owner) {
                let metadata = json!({ "name": pod.name, "labels": set.metadata.labels });
                let ready = if pod.is_ready() { "True" } else { "False" };
                let status = json!({ "conditions": [{ "type": "Ready", "status": ready }] });
                pods.push(json!({ "metadata": metadata, "status": status }));
                let metadata =
                    json!({ "name": format!("data-{}", pod.name), "labels": set.metadata.labels });
                claims.push(json!({ "metadata": metadata, "status": { "phase": "Bound" } }));
            }
        }
        let sets = self.rendered.sets.iter().map(serde_json::to_value).collect::<Result<_, _>>()?;
        self.api.list("statefulsets", sets);
        self.api.list("pods", pods);
        self.api.list("persistentvolumeclaims", claims);
        Ok(())
    }

    /// Runs a Job to completion, and returns its log.
    pub(crate) fn run(&mut self, job: &Job) -> Result<String> {
        let owner = format!("Job {}", job.metadata.name.as_deref().unwrap_or_default());
        let spec = job.spec.as_ref().context("a Job has a spec")?;
        let name = format!("{}-{}", job.metadata.name.as_deref().unwrap_or_default(), self.started);
        let mut pod = self.start_pod(&owner, &spec.template, &name, &BTreeMap::new(), None)?;
        let status = wait_for(&format!("{owner} to end"), || {
            self.poll_pods()?;
            pod.poll(&self.node)
        })?;
        ensure!(status.success(), "{owner} ended with {status}\n{}", pod.log_tail());
        Ok(pod.log())
    }

    /// `kubectl rollout restart`: all pods of an object are replaced.
    pub(crate) fn restart(&mut self, owner: &str) {
        *self.restarts.entry(owner.to_owned()).or_default() += 1;
    }

    /// The workloads that own pods, StatefulSets first.
    pub(crate) fn owners(&self) -> Vec<String> {
        let sets = self.rendered.sets.iter().map(|it| ("StatefulSet", &it.metadata));
        let deployments = self.rendered.deployments.iter().map(|it| ("Deployment", &it.metadata));
        sets.chain(deployments)
            .map(|(kind, it)| format!("{kind} {}", it.name.as_deref().unwrap_or_default()))
            .collect()
    }

    /// Pod serial numbers by workload. A replaced pod gets a new number.
    pub(crate) fn pod_numbers(&self) -> BTreeMap<String, BTreeSet<u32>> {
        let mut all: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
        for pod in &self.pods {
            all.entry(pod.owner.clone()).or_default().insert(pod.number);
        }
        all
    }

    /// Kills a pod and removes its volume, as if its machine were lost.
    pub(crate) fn lose_volume(&mut self, name: &str) -> Result<()> {
        let index = self.pods.iter().position(|pod| pod.name == name).context("the pod exists")?;
        let mut pod = self.pods.remove(index);
        pod.kill(&self.node)?;
        let claim = claim_dir(self.dir.path(), &format!("data-{name}"));
        Ok(fs::rename(&claim, self.dir.path().join(format!("lost-{name}-{}", self.started)))?)
    }

    /// Waits until all pods match their templates and are available, and returns the time taken. The timeout applies to
    /// each pod of a rollout.
    pub(crate) fn settle(&mut self, what: &str) -> Result<Duration> {
        let began = Instant::now();
        let settled = loop {
            let started = self.started;
            let progress = wait_for(what, || {
                let is_settled = self.step()?;
                Ok((is_settled || self.started > started).then_some(is_settled))
            });
            if !matches!(progress, Ok(false)) {
                break progress.map(|_| began.elapsed());
            }
        };
        if settled.is_err() {
            for pod in self.pods.iter().filter(|pod| !pod.is_ready()) {
                eprintln!("{} is not ready:\n{}\n", pod.name, pod.log_tail());
            }
        }
        settled
    }

    /// Runs one reconciliation step of each controller. Returns whether everything has converged.
    pub(crate) fn step(&mut self) -> Result<bool> {
        self.poll_pods()?;
        self.node.check()?;
        let mut settled = true;
        for set in self.rendered.sets.clone() {
            settled &= self.step_set(&set)?;
        }
        for deployment in self.rendered.deployments.clone() {
            settled &= self.step_deployment(&deployment)?;
        }
        Ok(settled)
    }

    /// Probes all pods and removes those that have terminated. Fails if one exits unexpectedly.
    fn poll_pods(&mut self) -> Result<()> {
        let mut index = 0;
        while index < self.pods.len() {
            let pod = &mut self.pods[index];
            match pod.poll(&self.node)? {
                None => index += 1,
                Some(status) => {
                    let pod = self.pods.remove(index);
                    ensure!(
                        pod.is_stopping() && status.success(),
                        "{} ended with {status}{}\n{}",
                        pod.name,
                        if pod.is_stopping() { "" } else { " unexpectedly" },
                        pod.log_tail()
                    );
                    self.record_start_time(&pod);
                }
            }
        }
        Ok(())
    }

    fn record_start_time(&mut self, pod: &Pod) {
        if let Some((ready_after, probed_after)) = pod.start_times() {
            self.start_times.push((pod.name.clone(), ready_after, probed_after));
        }
    }

    fn start_pod(
        &mut self,
        owner: &str,
        template: &PodTemplateSpec,
        name: &str,
        claims: &BTreeMap<String, String>,
        subdomain: Option<String>,
    ) -> Result<Pod> {
        let number = self.started;
        self.started += 1;
        let identity = Identity { name, address: address_of(number)? };
        let plan = Plan::of(template, &identity, claims, &self.rendered, &self.api)
            .with_context(|| format!("{owner}, pod {name}"))?;
        let environment =
            PodContext { node: &self.node, image: &self.image, dir: self.dir.path(), number };
        let revision = self.revision(owner, template)?;
        Pod::start(plan, &environment, owner, &revision, subdomain)
    }

    fn revision(&self, owner: &str, template: &PodTemplateSpec) -> Result<String> {
        let restarts = self.restarts.get(owner).copied().unwrap_or_default();
        Ok(format!("{restarts} {}", serde_json::to_string(template)?))
    }

    /// Creates missing pods in parallel. Replaces outdated pods from the highest ordinal down, each once the higher
    /// ones are available.
    fn step_set(&mut self, set: &StatefulSet) -> Result<bool> {
        let name = set.metadata.name.clone().context("a StatefulSet has a name")?;
        let owner = format!("StatefulSet {name}");
        let spec = set.spec.clone().context("a StatefulSet has a spec")?;
        let revision = self.revision(&owner, &spec.template)?;
        let replicas = spec.replicas.unwrap_or(1);
        let min_ready = Duration::from_secs(u64::try_from(spec.min_ready_seconds.unwrap_or(0))?);
        let partition = spec.update_strategy.as_ref().and_then(|it| it.rolling_update.as_ref());
        let partition = partition.and_then(|it| it.partition).unwrap_or(0);
        ensure!(
            spec.pod_management_policy.as_deref() == Some("Parallel"),
            "{owner} starts pod by pod"
        );
        let labels =
            spec.template.metadata.as_ref().and_then(|it| it.labels.clone()).unwrap_or_default();
        let selector = spec.selector.match_labels.clone().unwrap_or_default();
        ensure!(
            selector.iter().all(|(key, value)| labels.get(key) == Some(value)),
            "{owner} does not select its own pods"
        );
        let mut settled = true;
        for ordinal in 0..replicas {
            let pod = format!("{name}-{ordinal}");
            if self.pods.iter().any(|it| it.name == pod) {
                continue;
            }
            settled = false;
            let claims = spec.volume_claim_templates.iter().flatten();
            let claims = claims.filter_map(|it| it.metadata.name.clone());
            let claims = claims.map(|it| (it.clone(), format!("{it}-{pod}"))).collect();
            let pod =
                self.start_pod(&owner, &spec.template, &pod, &claims, spec.service_name.clone())?;
            self.pods.push(pod);
        }
        for ordinal in (0..replicas).rev() {
            let pod_name = format!("{name}-{ordinal}");
            let pod =
                self.pods.iter_mut().find(|pod| pod.name == pod_name).context("the pod exists")?;
            if pod.is_stopping() {
                return Ok(false);
            }
            if pod.revision != revision && ordinal >= partition {
                pod.stop(&self.node);
                return Ok(false);
            }
            if !pod.is_available(min_ready) {
                return Ok(false);
            }
        }
        Ok(settled)
    }

    /// Starts new pods before stopping old ones, within `maxSurge` and `maxUnavailable`.
    fn step_deployment(&mut self, deployment: &Deployment) -> Result<bool> {
        let name = deployment.metadata.name.clone().context("a Deployment has a name")?;
        let owner = format!("Deployment {name}");
        let spec = deployment.spec.clone().context("a Deployment has a spec")?;
        let revision = self.revision(&owner, &spec.template)?;
        let min_ready = Duration::from_secs(u64::try_from(spec.min_ready_seconds.unwrap_or(0))?);
        let autoscaler = self.rendered.autoscalers.iter().filter_map(|it| it.spec.as_ref());
        let autoscaler = autoscaler.into_iter().find(|it| it.scale_target_ref.name == name);
        let autoscaler = autoscaler.and_then(|it| it.min_replicas);
        let replicas = usize::try_from(spec.replicas.or(autoscaler).unwrap_or(1))?;
        let strategy = spec.strategy.as_ref().and_then(|it| it.rolling_update.as_ref());
        let bound = |value: Option<&IntOrString>| match value {
            Some(IntOrString::Int(count)) => Ok(usize::try_from(*count)?),
            _ => bail!("{owner} has bounds that are not known here"),
        };
        let surge = bound(strategy.and_then(|it| it.max_surge.as_ref()))?;
        let unavailable = bound(strategy.and_then(|it| it.max_unavailable.as_ref()))?;
        ensure!(surge + unavailable > 0, "{owner} can never be replaced");
        let active_pods: Vec<usize> = (0..self.pods.len())
            .filter(|index| self.pods[*index].owner == owner && !self.pods[*index].is_stopping())
            .collect();
        let (new, old): (Vec<usize>, Vec<usize>) =
            active_pods.iter().partition(|index| self.pods[**index].revision == revision);
        if new.len() < replicas && active_pods.len() < replicas + surge {
            let pod = format!("{name}-{}", self.started);
            let pod = self.start_pod(&owner, &spec.template, &pod, &BTreeMap::new(), None)?;
            self.pods.push(pod);
            return Ok(false);
        }
        let available =
            active_pods.iter().filter(|index| self.pods[**index].is_available(min_ready)).count();
        if let Some(index) = old.first() {
            if available + unavailable > replicas {
                self.pods[*index].stop(&self.node);
            }
            return Ok(false);
        }
        let stopping = self.pods.iter().any(|pod| pod.owner == owner && pod.is_stopping());
        Ok(available >= replicas && !stopping)
    }

    /// For each pod that became ready: its name, the time until it was ready, and the time until its probe reported
    /// that.
    pub(crate) fn start_times(&mut self) -> Vec<(String, Duration, Duration)> {
        let mut times = self.start_times.clone();
        for pod in &self.pods {
            times.extend(
                pod.start_times().map(|(ready_after, probed_after)| {
                    (pod.name.clone(), ready_after, probed_after)
                }),
            );
        }
        times
    }

    /// Checks that every process matches its pod template.
    pub(crate) fn check(&self) -> Result<()> {
        self.pods.iter().try_for_each(Pod::check)
    }

    /// Whether any pod runs without its memory and CPU limits, because this machine cannot set them.
    pub(crate) fn is_unbounded(&self) -> bool {
        self.pods.iter().any(|pod| !pod.is_bounded())
    }

    /// The first pod whose name has this prefix.
    pub(crate) fn pod(&self, name: &str) -> Result<&Pod> {
        let pod = self.pods.iter().find(|pod| pod.name.starts_with(name));
        pod.with_context(|| format!("there is no pod {name}"))
    }
}
