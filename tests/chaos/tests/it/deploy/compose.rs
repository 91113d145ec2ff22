//! Checks the Compose file without a Docker engine: the secrets and settings that each container gets.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use coffer_chaos::coffer_binary;
use tempfile::TempDir;
use yaml_serde::Value;

/// The secrets directory in a container.
const SECRETS: &str = "/etc/coffer/secret";

struct Compose {
    dir: PathBuf,
    services: Vec<(String, Value)>,
    /// One directory per volume.
    volumes: TempDir,
}

impl Compose {
    fn read() -> Self {
        Self::with(&[])
    }

    /// Reads the file, substituting `${NAME:-default}` as Docker Compose does.
    fn with(variables: &[(&str, &str)]) -> Self {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/docker/compose");
        let text = fs::read_to_string(dir.join("compose.yaml")).unwrap();
        let mut parts = text.split("${");
        let mut text = parts.next().unwrap().to_owned();
        for part in parts {
            let (variable, rest) = part.split_once('}').unwrap();
            let (name, default) = variable.split_once(":-").unwrap();
            let set = variables.iter().find(|(known, _)| *known == name);
            text += set.map_or(default, |(_, value)| value);
            text += rest;
        }
        let mut all: Value = yaml_serde::from_str(&text).unwrap();
        // Resolve YAML merge keys twice, because the merged anchors contain merge keys themselves.
        all.apply_merge().unwrap();
        all.apply_merge().unwrap();
        let services = all["services"].as_mapping().unwrap().iter();
        let services =
            services.map(|(name, it)| (name.as_str().unwrap().to_owned(), it.clone())).collect();
        Self { dir, services, volumes: tempfile::tempdir().unwrap() }
    }

    /// The host path for a path in a container, by the longest matching mount.
    fn host_path(&self, service: &Value, path: &str) -> Option<PathBuf> {
        let mounts = service["volumes"].as_sequence().unwrap().iter().map(|it| {
            let mut parts = it.as_str().unwrap().split(':');
            (parts.next().unwrap().to_owned(), parts.next().unwrap().to_owned())
        });
        let (from, mount_point) = mounts
            .filter(|(_, mount_point)| Path::new(path).starts_with(mount_point))
            .max_by_key(|(_, mount_point)| mount_point.len())?;
        let from = match from.strip_prefix("./") {
            Some(file) => self.dir.join(file),
            None => self.volumes.path().join(from),
        };
        let rest = Path::new(path).strip_prefix(mount_point).unwrap();
        Some(if rest == Path::new("") { from } else { from.join(rest) })
    }

    /// Runs a one-shot container as a local process on its volume directories. Returns whether it succeeded.
    fn run(&self, service: &Value) -> bool {
        let args = service["command"].as_sequence().unwrap().iter().map(|arg| {
            let arg = arg.as_str().unwrap();
            let path = arg.starts_with('/').then(|| self.host_path(service, arg).unwrap());
            path.map_or_else(|| arg.into(), PathBuf::into_os_string)
        });
        let output = Command::new(coffer_binary().unwrap()).args(args).output().unwrap();
        output.status.success()
    }

    fn service(&self, name: &str) -> &Value {
        &self.services.iter().find(|(it, _)| it == name).unwrap().1
    }
}

fn files(dir: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.extend([path]) }
    }
    found
}

/// Least privilege: each server has exactly the secret files that its configuration names.
#[test]
fn containers_get_only_secrets_they_use() {
    let compose = Compose::read();
    for name in ["secrets", "authority-secrets", "member-secrets", "process-secrets"] {
        assert!(compose.run(compose.service(name)), "{name}");
    }
    let mut servers = 0;
    for (name, service) in &compose.services {
        let command: Vec<&str> =
            service["command"].as_sequence().unwrap().iter().filter_map(Value::as_str).collect();
        if command[0] == "cluster-secrets" {
            continue;
        }
        servers += 1;
        let mut named = BTreeSet::new();
        for config in command.iter().filter(|arg| arg.starts_with('/')) {
            let text = fs::read_to_string(compose.host_path(service, config).unwrap()).unwrap();
            for path in text.split('"').filter(|it| it.starts_with(SECRETS)) {
                let path = compose.host_path(service, path).unwrap();
                named.extend(if path.is_dir() { files(&path) } else { [path].into() });
            }
        }
        assert!(!named.is_empty(), "{name}");
        let mounted = files(&compose.host_path(service, SECRETS).unwrap());
        assert_eq!(mounted, named, "{name}");
    }
    assert_eq!(servers, 10);
}

/// After the secrets volume is lost, regenerated secrets must not overwrite the login secret, on which all passwords
/// depend.
#[test]
fn regenerated_secrets_do_not_overwrite_existing() {
    let compose = Compose::read();
    let [secrets, member] = ["secrets", "member-secrets"].map(|name| compose.service(name));
    assert!(compose.run(secrets) && compose.run(member));
    assert!(compose.run(secrets) && compose.run(member), "a second start changes nothing");
    let kept = compose.host_path(member, "/data/cluster/opaque.setup").unwrap();
    let before = fs::read(&kept).unwrap();
    fs::remove_dir_all(compose.volumes.path().join("secrets")).unwrap();
    assert!(compose.run(secrets));
    assert!(!compose.run(member));
    assert_eq!(fs::read(&kept).unwrap(), before);
}

/// `COFFER_BIND` and `COFFER_NAMES` expose the gateways under the host's name.
#[test]
fn gateways_can_be_exposed_externally() {
    let name = "files.example.org";
    let compose = Compose::with(&[("COFFER_BIND", "0.0.0.0"), ("COFFER_NAMES", name)]);
    let variable = |service: &str, name: &str| {
        let value = compose.service(service)["environment"][name].as_str().unwrap();
        value.split(',').map(str::to_owned).collect::<BTreeSet<String>>()
    };
    let allowed = variable("authority", "COFFER_AUTHORITY__NAMES_OF__GATEWAY");
    for gateway in ["one-gateway", "two-gateway", "three-gateway"] {
        let names = variable(gateway, "COFFER_ENROL__NAMES");
        assert!(names.is_subset(&allowed), "{names:?} are not all in {allowed:?}");
        assert!(["localhost", name, gateway].iter().all(|name| names.contains(*name)), "{names:?}");
        let port = compose.service(gateway)["ports"][0].as_str().unwrap();
        assert!(port.starts_with("0.0.0.0:74"), "{port}");
    }
}

/// Every service has log rotation, and `coffer` works in a gateway's container without options.
#[test]
fn log_limits_and_client_defaults_are_set() {
    let compose = Compose::read();
    for name in ["secrets", "process-secrets"] {
        assert!(compose.run(compose.service(name)), "{name}");
    }
    for (name, service) in &compose.services {
        let options = &service["logging"]["options"];
        assert!(options["max-size"].is_string() && options["max-file"].is_string(), "{name}");
    }
    for name in ["one-gateway", "two-gateway", "three-gateway"] {
        let gateway = compose.service(name);
        let variable = |key: &str| gateway["environment"][key].as_str().unwrap();
        assert_eq!(variable("COFFER_SERVER"), "localhost:7420");
        assert!(compose.host_path(gateway, variable("COFFER_CA")).unwrap().is_file(), "{name}");
        assert!(compose.host_path(gateway, variable("HOME")).is_some(), "the root is read-only");
    }
}
