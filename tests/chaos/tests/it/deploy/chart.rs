//! Runs the rendered Helm chart as local processes, each with its pod's arguments, environment, files, user, limits,
//! ports and probes.
//!
//! Each pod has a network namespace. The test is skipped without root, namespaces or Helm.

#![allow(clippy::print_stderr)]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use coffer_chaos::{coffer_binary, noise, skip, wait_for};
use coffer_client::{Authority, Endpoint, Engine, Session, StateDir};
use tempfile::TempDir;

use crate::faults::moving::{Worker, WorkerReport, path};

use kubernetes::Kubernetes;
use rendered::Rendered;

mod api;
mod kubernetes;
mod node;
mod plan;
mod pod;
mod rendered;

/// Install values, with a short delay before a lost volume is replaced.
const INSTALL_VALUES: [&str; 1] = ["authority.replaceAfter=5s"];
/// Upgrade values: one that affects every pod, and two that affect only gateways and storage nodes.
const UPGRADE_ALL_PODS: &str = "logLevel=debug";
const UPGRADE_SOME_PODS: [&str; 2] =
    ["gateway.resources.limits.memory=768Mi", "storage.compactDeadPercent=40"];
/// The gateway's Service, and a name in its certificate.
const GATEWAY: &str = "coffer-gateway";
const GATEWAY_NAME: &str = "coffer-gateway.coffer.svc";
const PASSWORD: &str = "a password of five words";
/// The pause between the worker's operations. It runs for minutes and would otherwise occupy a whole core.
const WORKER_PAUSE: Duration = Duration::from_millis(50);

/// A user of the release inside the Kubernetes cluster.
struct TestUser {
    work: PathBuf,
    runtime: TempDir,
    server: String,
}

impl TestUser {
    /// Registers a user by following the chart's NOTES.txt.
    fn register(kubernetes: &Kubernetes) -> Self {
        let alice = Self {
            work: kubernetes.dir().join("alice"),
            runtime: tempfile::tempdir_in("/dev/shm").unwrap(),
            server: format!("{}:7420", kubernetes.node.service(GATEWAY).unwrap()),
        };
        let secret = kubernetes.api.secret("coffer-secrets").unwrap();
        let admin = alice.work.join("admin");
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&admin).unwrap();
        fs::write(admin.join("identity"), &secret["administrator"].0).unwrap();
        fs::write(alice.ca(), &secret["ca.pem"].0).unwrap();
        let admin = admin.to_str().unwrap();
        let invite = alice.coffer(&["order", "invite", "--admin", admin]);
        alice.coffer(&["register", "alice", "--invite", invite.trim()]);
        alice
    }

    fn ca(&self) -> PathBuf {
        self.work.join("ca.pem")
    }

    fn run(&self, args: &[&str]) -> Output {
        Command::new(coffer_binary().unwrap())
            .args(args)
            .env("COFFER_SERVER", &self.server)
            .env("COFFER_SERVER_NAME", GATEWAY_NAME)
            .env("COFFER_CA", self.ca())
            .env("COFFER_PASSWORD", PASSWORD)
            .env("XDG_RUNTIME_DIR", self.runtime.path())
            .env("XDG_STATE_HOME", self.work.join("state"))
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    fn coffer(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn put(&self, remote: &str, content: &[u8]) {
        let file = self.work.join("file");
        fs::write(&file, content).unwrap();
        self.coffer(&["put", file.to_str().unwrap(), remote]);
    }

    fn assert_content(&self, remote: &str, content: &[u8]) {
        let output = self.run(&["get", remote, "-"]);
        assert!(output.status.success(), "{remote}: {output:?}");
        assert!(output.stdout == content, "{remote} is not what was put");
    }

    fn is_healthy(&self) -> bool {
        self.run(&["status"]).stdout.starts_with(b"healthy: ")
    }

    async fn session(&self, client: &str) -> Session {
        let endpoint = Endpoint {
            server: self.server.clone(),
            server_name: Some(GATEWAY_NAME.to_owned()),
            authority: Authority::PemFile(self.ca()),
        };
        let state = StateDir::at(self.work.join(client));
        let engine = Engine::connect(&endpoint, state).await.unwrap();
        let state = engine.login(&"alice".parse().unwrap(), PASSWORD).await.unwrap();
        engine.session(state).unwrap()
    }
}

/// An installed Helm release.
struct Release {
    helm: PathBuf,
    kubernetes: Kubernetes,
    began: Instant,
}

impl Release {
    fn install(helm: PathBuf) -> Self {
        let kubernetes = Kubernetes::start().unwrap();
        let mut release = Self { helm, kubernetes, began: Instant::now() };
        release.apply(&INSTALL_VALUES, "pre-install");
        release.settle("the release to be installed");
        release
    }

    fn apply(&mut self, values: &[&str], hook: &str) {
        let rendered = Rendered::of(&self.helm, values).unwrap();
        self.kubernetes.apply(rendered, hook).unwrap();
    }

    fn settle(&mut self, what: &str) {
        let took = self.kubernetes.settle(what).unwrap();
        report(&format!("{:.1?}: {what} took {took:.1?}", self.began.elapsed()));
    }

    /// Runs the controllers until the cluster is healthy.
    fn wait_until_healthy(&mut self, alice: &TestUser) {
        let began = Instant::now();
        wait_for("the cluster to be healthy", || {
            self.kubernetes.step()?;
            Ok(alice.is_healthy().then_some(()))
        })
        .unwrap();
        report(&format!("  healthy {:.1?} later", began.elapsed()));
    }

    /// Waits until `kubectl exec deployment/coffer-gateway -- coffer status`, as in the README, reports a healthy
    /// cluster.
    fn wait_until_healthy_via_exec(&mut self) {
        wait_for("the cluster to be healthy, seen from within a gateway", || {
            self.kubernetes.step()?;
            let output = self.kubernetes.pod(GATEWAY)?.exec(&["status"])?;
            Ok(output.stdout.starts_with(b"healthy: ").then_some(()))
        })
        .unwrap();
    }

    /// Upgrades, and returns the workloads whose pods were all replaced. Asserts that the others kept all theirs.
    fn upgrade(&mut self, values: &[&str]) -> BTreeSet<String> {
        let before = self.kubernetes.pod_numbers();
        self.apply(values, "pre-upgrade");
        self.settle(&format!("the upgrade to {}", values.join(" ")));
        let after = self.kubernetes.pod_numbers();
        let mut replaced = BTreeSet::new();
        for (owner, before) in before {
            if after[&owner].is_disjoint(&before) {
                replaced.insert(owner);
            } else {
                assert_eq!(after[&owner], before, "{owner}");
            }
        }
        replaced
    }

    /// Asserts that an upgrade is rejected without changing any pod, and returns the error.
    fn rejected_upgrade(&mut self, values: &[&str]) -> String {
        let before = self.kubernetes.pod_numbers();
        let values: Vec<&str> = INSTALL_VALUES.iter().chain(values).copied().collect();
        let rendered = Rendered::of(&self.helm, &values).unwrap();
        let error = self.kubernetes.apply(rendered, "pre-upgrade").unwrap_err().to_string();
        self.settle("nothing to be changed");
        assert_eq!(self.kubernetes.pod_numbers(), before);
        error
    }

    /// Helm values that would have no effect are rejected, even with a confirmation that was already used, and on a
    /// reinstall.
    fn check_ineffective_values(&mut self, alice: &TestUser) {
        let admin = alice.work.join("admin");
        let order = |policy| {
            alice.coffer(&["order", "registration", policy, "--admin", admin.to_str().unwrap()])
        };
        let confirmed = "upgrade.confirmed={authority.openRegistration=false,storage.weight=7}";
        order("open");
        let rejected = self.rejected_upgrade(&[confirmed]);
        assert!(rejected.contains("registration is open in the cluster"), "{rejected}");
        order("invited");
        assert_eq!(self.upgrade(&[INSTALL_VALUES[0], confirmed]), BTreeSet::new());

        let changed = [INSTALL_VALUES[0], confirmed, "storage.weight=7"];
        let reinstall = Rendered::of(&self.helm, &changed).unwrap();
        let on_reinstall = self.kubernetes.check_reinstall(&reinstall).unwrap_err().to_string();
        for rejected in [on_reinstall, self.rejected_upgrade(&changed)] {
            assert!(rejected.contains("upgrade.confirmed={storage.weight=7@2}"), "{rejected}");
        }
    }

    /// Simulates `helm test`.
    fn test(&mut self) {
        let job = self.kubernetes.rendered.hook("test").unwrap().clone();
        report(self.kubernetes.run(&job).unwrap().trim());
    }
}

fn report(what: &str) {
    eprintln!("{what}");
}

/// The chart forms a cluster that serves a continuous workload without errors during rolling restarts, upgrades,
/// scaling and volume loss. The test simulates the kubelet, DNS and the controllers.
#[test]
fn the_rendered_chart_runs() {
    let Some(helm) = rendered::helm() else {
        return skip("chart-pods", "helm is not installed").unwrap();
    };
    if let Some(reason) = kubernetes::missing_prerequisite() {
        return skip("chart-pods", &reason).unwrap();
    }
    let mut release = Release::install(helm);
    release.kubernetes.check().unwrap();
    if release.kubernetes.is_unbounded() {
        skip("pod-limits", "cannot set cgroup limits; the pods run without them").unwrap();
    }
    release.test();
    release.wait_until_healthy_via_exec();
    let alice = TestUser::register(&release.kubernetes);
    let content = noise(1, 3_000_000);
    alice.put("/alice/installed", &content);
    let handle = release.kubernetes.node.runtime.handle().clone();
    let session = handle.block_on(alice.session("worker"));
    let worker = handle.block_on(async { Worker::with_pause(session, WORKER_PAUSE) });

    let error =
        release.rejected_upgrade(&["metadata.members=1", "authority.openRegistration=true"]);
    assert!(error.contains("coffer-metadata-1, coffer-metadata-2"), "{error}");
    assert!(error.contains("coffer cluster set registration open"), "{error}");
    let secret = release.kubernetes.api.swap_secret("coffer-secrets", None);
    let error = release.rejected_upgrade(&[]);
    assert!(error.contains("the Secret coffer-secrets is missing"), "{error}");
    assert!(release.kubernetes.api.swap_secret("coffer-secrets", secret).is_none());
    release.check_ineffective_values(&alice);

    let owners = release.kubernetes.owners();
    for owner in &owners {
        release.kubernetes.restart(owner);
        release.settle(&format!("each pod of {owner} to be replaced"));
    }
    release.wait_until_healthy(&alice);
    alice.assert_content("/alice/installed", &content);

    let first_upgrade: Vec<&str> = INSTALL_VALUES.into_iter().chain([UPGRADE_ALL_PODS]).collect();
    assert_eq!(release.upgrade(&first_upgrade), owners.iter().cloned().collect());
    let second_upgrade: Vec<&str> = first_upgrade.into_iter().chain(UPGRADE_SOME_PODS).collect();
    let replaced = ["Deployment coffer-gateway", "StatefulSet coffer-storage"];
    assert_eq!(release.upgrade(&second_upgrade), replaced.map(str::to_owned).into());
    release.wait_until_healthy(&alice);
    alice.put("/alice/upgraded", &content);

    for pod in ["coffer-storage-1", "coffer-metadata-0"] {
        release.kubernetes.lose_volume(pod).unwrap();
        release.settle(&format!("{pod} to restart without its volume"));
        release.wait_until_healthy(&alice);
        let log = release.kubernetes.pod(pod).unwrap().log();
        assert!(log.contains("this process has the place of a lost volume"), "{pod}: {log}");
    }
    alice.put("/alice/replaced", &content);

    let scale_out_values: Vec<&str> =
        second_upgrade.into_iter().chain(["storage.replicas=4"]).collect();
    release.apply(&scale_out_values, "pre-upgrade");
    release.settle("a fourth storage node to be added");
    wait_for("it to be in the layout", || {
        release.kubernetes.step()?;
        let nodes = alice.coffer(&["--json", "node", "list"]).replace(' ', "");
        Ok((nodes.matches("\"in_layout\":true").count() == 4).then_some(()))
    })
    .unwrap();
    for remote in ["/alice/installed", "/alice/upgraded", "/alice/replaced"] {
        alice.assert_content(remote, &content);
    }
    release.test();

    let WorkerReport { failures, content } = handle.block_on(worker.stop());
    assert_eq!(failures, Vec::<String>::new());
    let session = handle.block_on(alice.session("reader"));
    for (file, expected) in &content {
        let found = handle.block_on(session.read_range(&path(*file), None, 0, u64::MAX));
        assert_eq!(&found.unwrap(), expected, "file {file}");
    }
    release.kubernetes.check().unwrap();
    for (pod, ready_after, probed_after) in release.kubernetes.start_times() {
        report(&format!(
            "{pod} was ready after {ready_after:.1?}, and its probes reported it after {probed_after:.1?}"
        ));
    }
}
