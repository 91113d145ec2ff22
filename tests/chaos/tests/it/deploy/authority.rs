//! Automatic bootstrap: servers know only the authority's address and the join token.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::SystemTime;

use coffer_chaos::{coffer_binary, noise, wait_for};
use coffer_join::token::JoinToken;
use coffer_service::tls::{ClientAuth, LiveTls, TlsFiles};
use tempfile::TempDir;

mod scaling;

const MEMBERS: [&str; 3] = ["metadata-0", "metadata-1", "metadata-2"];
const NODES: [&str; 3] = ["storage-0", "storage-1", "storage-2"];

/// A deployment of processes, each with a persistent directory that stands in for a pod's volume.
struct Release {
    work: TempDir,
    runtime: TempDir,
    ports: BTreeMap<String, u16>,
    running: BTreeMap<String, Child>,
}

impl Release {
    fn new() -> Self {
        let work = tempfile::tempdir().unwrap();
        let runtime = tempfile::tempdir_in("/dev/shm").unwrap();
        let names = ["authority", "gateway"].into_iter().chain(MEMBERS).chain(NODES);
        // Hold all listeners at once, so that the ports are distinct.
        let listeners: Vec<(String, TcpListener)> = names
            .map(|name| (name.to_owned(), TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()))
            .collect();
        let ports = listeners
            .iter()
            .map(|(name, listener)| (name.clone(), listener.local_addr().unwrap().port()))
            .collect();
        let release = Self { work, runtime, ports, running: BTreeMap::new() };
        // Use `coffer found` only to generate the keys and the login secret.
        let bootstrap_dir = release.dir().join("founded");
        let output = Command::new(coffer_binary().unwrap())
            .args(["found", "--machine", "a=127.0.0.1", "--machine", "b=127.0.0.2", "--dir"])
            .arg(&bootstrap_dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let secrets = release.dir().join("secrets");
        fs::rename(bootstrap_dir.join("secret"), &secrets).unwrap();
        let token = JoinToken::random().unwrap();
        fs::write(secrets.join("join-token"), token.to_text().as_bytes()).unwrap();
        for name in release.ports.keys() {
            release.configure(name);
        }
        release
    }

    fn dir(&self) -> &Path {
        self.work.path()
    }

    fn address(&self, name: &str) -> String {
        format!("localhost:{}", self.ports[name])
    }

    fn volume(&self, name: &str) -> PathBuf {
        self.dir().join(name).join("data")
    }

    fn config(&self, name: &str) -> PathBuf {
        self.dir().join(name).join("config.toml")
    }

    fn configure(&self, name: &str) {
        let folder = self.dir().join(name);
        fs::create_dir_all(&folder).unwrap();
        let addresses = |names: &[&str]| {
            let quoted: Vec<String> =
                names.iter().map(|name| format!("{:?}", self.address(name))).collect();
            quoted.join(", ")
        };
        let mut text = format!("listen = \"127.0.0.1:{}\"\n", self.ports[name]);
        if name == "authority" {
            text += &format!(
                "data_dir = \"data\"\nca = \"../secrets/ca.pem\"\nissuer = \"../secrets/ca.pem\"\n\
                 key = \"../secrets/ca-key.pem\"\njoin_token_file = \"../secrets/join-token\"\n\
                 administrator = \"../secrets\"\nnames = [\"localhost\"]\nreplace_after = \"5s\"\n\
                 open_registration = true\nmembers = [{}]\nnodes = [{}]\naudit_log = \"audit.jsonl\"\n\
                 [names_of]\nmetadata = [\"localhost\"]\nstorage = [\"localhost\"]\ngateway = [\"localhost\"]\n",
                addresses(&MEMBERS),
                addresses(&NODES)
            );
            fs::write(self.config(name), text).unwrap();
            return;
        }
        text += "descriptor = \"data/enrolled/descriptor\"\n";
        if name.starts_with("metadata") {
            text += &format!(
                "data_dir = \"data/member\"\nlayout = \"data/enrolled/layout\"\nreplaces = {:?}\n\
                 opaque_setup = \"../secrets/opaque.setup\"\njoin_token_file = \"../secrets/join-token\"\n",
                self.address(name)
            );
        } else if name.starts_with("storage") {
            text += &format!(
                "data_dir = \"data/node\"\nadvertise = {:?}\njoin_token_file = \"../secrets/join-token\"\n\
                 report_every = \"500ms\"\n",
                self.address(name)
            );
        }
        text += "[tls]\nca = \"data/enrolled/tls/ca.pem\"\nkey = \"data/enrolled/tls/key.pem\"\n\
                 certificate = \"data/enrolled/tls/certificate.pem\"\n";
        fs::write(self.config(name), text).unwrap();
        let enrol = format!(
            "authority = {:?}\nca = \"../secrets/ca.pem\"\njoin_token_file = \"../secrets/join-token\"\n\
             dir = \"data/enrolled\"\nnames = [\"localhost\"]\n",
            self.address("authority"),
        );
        let address_line = format!("address = {:?}\n", self.address(name));
        let enrol = if name == "gateway" { enrol } else { enrol + &address_line };
        fs::write(folder.join("enrol.toml"), enrol).unwrap();
    }

    fn start(&mut self, name: &str) {
        let log = self.dir().join(format!("{name}.log"));
        let log = fs::File::options().create(true).append(true).open(log).unwrap();
        let role = name.split('-').next().unwrap();
        let mut command = Command::new(coffer_binary().unwrap());
        command.arg(role).arg("--config").arg(self.config(name));
        if role != "authority" {
            command.arg("--enrol").arg(self.dir().join(name).join("enrol.toml"));
        }
        let child = command
            .env("COFFER_DIE_WITH_PARENT", std::process::id().to_string())
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.running.insert(name.to_owned(), child);
    }

    fn start_all(&mut self) {
        let names: Vec<String> = self.ports.keys().cloned().collect();
        for name in names {
            if !self.running.contains_key(&name) {
                self.start(&name);
            }
        }
    }

    fn kill(&mut self, name: &str) {
        let mut child = self.running.remove(name).expect("it runs");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Kills a process and removes its volume.
    fn lose_volume(&mut self, name: &str) {
        self.kill(name);
        fs::rename(self.volume(name), self.dir().join(format!("{name}-lost"))).unwrap();
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.dir().join(format!("{name}.log"))).unwrap_or_default()
    }

    fn wait_for_log(&self, name: &str, text: &str) {
        wait_for(&format!("{name} to say {text:?}"), || {
            Ok(self.log(name).contains(text).then_some(()))
        })
        .unwrap();
    }

    fn wait_for_exit(&mut self, name: &str) -> ExitStatus {
        let mut child = self.running.remove(name).expect("it runs");
        wait_for(&format!("{name} to end"), || Ok(child.try_wait()?)).unwrap()
    }

    /// Runs `coffer` as alice.
    fn run(&self, args: &[&str]) -> Output {
        let sessions = self.runtime.path().join("alice");
        if !sessions.exists() {
            use std::os::unix::fs::DirBuilderExt;
            fs::DirBuilder::new().mode(0o700).create(&sessions).unwrap();
        }
        Command::new(coffer_binary().unwrap())
            .args(args)
            .env("COFFER_SERVER", self.address("gateway"))
            .env("COFFER_CA", self.dir().join("secrets/ca.pem"))
            .env("COFFER_PASSWORD", "a password of five words")
            .env("XDG_RUNTIME_DIR", sessions)
            .env("XDG_STATE_HOME", self.dir().join("state"))
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    fn coffer(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn wait_until_healthy(&self) {
        let mut output = String::new();
        let healthy = wait_for("the cluster to be healthy", || {
            output = String::from_utf8_lossy(&self.run(&["status"]).stdout).into_owned();
            Ok(output.starts_with("healthy: ").then_some(()))
        });
        healthy.unwrap_or_else(|error| panic!("{error}: {output}"));
    }

    fn file(&self, name: &str, content: &[u8]) -> String {
        let path = self.dir().join(name);
        fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn assert_content(&self, remote: &str, content: &[u8]) {
        let output = self.run(&["get", remote, "-"]);
        assert!(output.status.success(), "{remote}: {output:?}");
        assert_eq!(output.stdout, content, "{remote}");
    }

    fn cluster(&self) -> Vec<u8> {
        fs::read(self.volume("authority").join("cluster")).unwrap()
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Servers that start in any order, even before the authority, form one cluster unattended. It survives the loss of a
/// node's, the first member's and the authority's volume.
#[test]
fn cluster_bootstraps_and_survives_lost_volumes() {
    let mut release = Release::new();
    for name in MEMBERS.iter().chain(&NODES[..2]).chain(&["gateway"]) {
        release.start(name);
    }
    release.wait_for_log("gateway", "waiting for the authority");
    release.start("authority");
    release.wait_for_log(
        "metadata-0",
        &format!("bootstrap is waiting for these servers: [\\\"{}", release.address("storage-2")),
    );
    // Waiting servers enrol again after the authority restarts.
    release.kill("authority");
    release.start("authority");
    release.start("storage-2");
    release.wait_until_healthy();
    let cluster_record = release.cluster();
    release.coffer(&["register", "alice"]);
    let content = noise(1, 3_000_000);
    let file = release.file("file", &content);
    release.coffer(&["put", &file, "/alice/one"]);

    // Enrolled servers restart without the authority.
    release.kill("authority");
    for name in ["storage-0", "metadata-0"] {
        release.kill(name);
        release.start(name);
    }
    release.wait_until_healthy();
    release.assert_content("/alice/one", &content);

    // After losing its volume, the authority recovers its records from an enrolling server.
    fs::rename(release.volume("authority"), release.dir().join("authority-lost")).unwrap();
    release.start("authority");
    release.kill("storage-1");
    release.start("storage-1");
    release.wait_for_log("authority", "lost records from an enrolling server");
    assert_eq!(release.cluster(), cluster_record, "the cluster must not be bootstrapped again");

    // Lost volumes are replaced under the signed policy, including the first member's.
    release.lose_volume("storage-2");
    release.start("storage-2");
    release.wait_for_log("storage-2", "this process has the place of a lost volume");
    release.lose_volume("metadata-0");
    let address_field = format!("address={:?}", release.address("metadata-0"));
    wait_for("another member to log the unreachable address", || {
        let output = release.log("metadata-1");
        let mut lines = output.lines().filter(|line| line.contains("a member is unreachable"));
        Ok(lines.any(|line| line.contains(&address_field)).then_some(()))
    })
    .unwrap();
    release.start("metadata-0");
    release.wait_for_log("metadata-0", "this process has the place of a lost volume");
    release.wait_until_healthy();
    release.coffer(&["put", &file, "/alice/two"]);
    release.assert_content("/alice/one", &content);
    release.assert_content("/alice/two", &content);
    assert_eq!(release.cluster(), cluster_record, "the cluster must not be bootstrapped again");
}

/// Certificates are renewed and the CA is rotated (docs/kubernetes.md) without restarts. Certificates last 40 s, less
/// than the test, and a client with the original pin works throughout.
#[test]
fn ca_rotates_without_downtime() {
    let mut release = Release::new();
    let path = release.config("authority");
    let config = fs::read_to_string(&path).unwrap();
    fs::write(&path, format!("certificate_life = \"40s\"\n{config}")).unwrap();
    release.start_all();
    release.wait_until_healthy();
    release.coffer(&["register", "alice"]);
    let content = noise(2, 500_000);
    let file = release.file("file", &content);
    let work = |release: &Release, number: u32| {
        let remote = format!("/alice/file-{number}");
        release.coffer(&["put", &file, &remote]);
        release.assert_content(&remote, &content);
    };
    work(&release, 0);
    let secrets = release.dir().join("secrets");
    let old_ca = fs::read_to_string(secrets.join("ca.pem")).unwrap();
    let next = release.dir().join("next");
    release.coffer(&["admin", "new-authority", next.to_str().unwrap()]);
    let new = fs::read_to_string(next.join("ca.pem")).unwrap();

    let mut number = 0;
    let mut until_all = |what: &str, tls: &dyn Fn(&Path) -> bool| {
        let names: Vec<&String> =
            release.ports.keys().filter(|name| *name != "authority").collect();
        let reloads = |name: &str| release.log(name).matches("certificates reloaded").count();
        let mut reload_counts = BTreeMap::new();
        wait_for(what, || {
            number += 1;
            work(&release, number);
            for name in &names {
                if tls(&release.volume(name).join("enrolled/tls"))
                    && !reload_counts.contains_key(*name)
                {
                    reload_counts.insert((*name).clone(), reloads(name));
                }
            }
            // A server uses the new TLS files once it has logged a reload after they appeared.
            let in_use =
                reload_counts.iter().filter(|(name, before)| reloads(name) > **before).count();
            Ok((in_use == names.len()).then_some(()))
        })
        .unwrap();
    };
    let trusts = |expected_pem: &str| {
        let expected_pem = expected_pem.to_owned();
        move |tls: &Path| {
            fs::read_to_string(tls.join("ca.pem")).is_ok_and(|found| found == expected_pem)
        }
    };
    // Trust both CAs before the new one issues certificates.
    let both_cas = format!("{old_ca}{new}");
    fs::write(secrets.join("ca.pem"), &both_cas).unwrap();
    until_all("both authorities to be trusted", &trusts(&both_cas));
    let certificate = next.join("ca.pem");
    let (admin, certificate) = (secrets.to_str().unwrap(), certificate.to_str().unwrap());
    release.coffer(&["admin", "authority", certificate, "--admin", admin]);
    // A session keeps the CAs that were trusted at login, so log in again before the next step.
    release.coffer(&["login", "alice"]);
    work(&release, 1_000);
    // The issuer is the first certificate in `ca.pem`, so that file and the CA key change together, as in one Secret.
    let old_ca_key = fs::read(secrets.join("ca-key.pem")).unwrap();
    let both_cas = format!("{new}{old_ca}");
    fs::write(secrets.join("ca-key.pem"), fs::read(next.join("ca-key.pem")).unwrap()).unwrap();
    fs::write(secrets.join("ca.pem"), &both_cas).unwrap();
    until_all("the new authority to issue", &trusts(&both_cas));
    fs::write(secrets.join("ca.pem"), &new).unwrap();
    until_all("the old authority to be forgotten", &trusts(&new));
    assert_ne!(old_ca_key, fs::read(secrets.join("ca-key.pem")).unwrap());
    // A client that pinned the old CA still connects with only the new one.
    work(&release, 1_001);

    // The authority and the gateway lose their volumes. Servers that have run since bootstrap supply the records.
    let cluster_record = release.cluster();
    release.lose_volume("authority");
    release.lose_volume("gateway");
    release.start("authority");
    release.start("gateway");
    release.wait_until_healthy();
    assert_eq!(release.cluster(), cluster_record, "the cluster must not be bootstrapped again");
    work(&release, 1_002);

    // A server whose certificate expired while it was down gets a new one.
    release.kill("storage-0");
    let tls = release.volume("storage-0").join("enrolled/tls");
    let files = TlsFiles {
        ca: tls.join("ca.pem"),
        certificate: tls.join("certificate.pem"),
        key: tls.join("key.pem"),
    };
    let expiry = LiveTls::load(files, ClientAuth::Required).unwrap().expires().unwrap();
    wait_for("a certificate to end", || Ok((SystemTime::now() > expiry).then_some(()))).unwrap();
    release.start("storage-0");
    release.wait_until_healthy();
    for name in MEMBERS.iter().chain(&NODES) {
        assert!(!release.log(name).contains("panicked"), "{name}");
    }
}

/// Enrolment is rejected, logged and audited for a wrong join token, a name outside the role, another server's ID and
/// another cluster's volume.
#[test]
fn invalid_enrolments_are_rejected() {
    let mut release = Release::new();
    let mut other = Release::new();
    other.start_all();
    other.wait_until_healthy();
    other.kill("storage-0");
    release.start_all();
    release.wait_until_healthy();

    // A wrong join token.
    let folder = release.dir().join("storage-0");
    let enrol = fs::read_to_string(folder.join("enrol.toml")).unwrap();
    release.lose_volume("storage-0");
    let token = JoinToken::random().unwrap();
    fs::write(folder.join("token"), token.to_text().as_bytes()).unwrap();
    fs::write(folder.join("enrol.toml"), enrol.replace("../secrets/join-token", "token")).unwrap();
    release.start("storage-0");
    release.wait_for_log("storage-0", "ENROLMENT_DENIED");
    // A name that the role may not use.
    release.kill("storage-0");
    fs::write(
        folder.join("enrol.toml"),
        enrol.replace("names = [\"localhost\"]", "names = [\"gateway.example\"]"),
    )
    .unwrap();
    release.start("storage-0");
    release.wait_for_log("storage-0", "NAME_NOT_ALLOWED");
    release.kill("storage-0");
    fs::write(folder.join("enrol.toml"), &enrol).unwrap();

    // An identity file with another node's ID (at byte 44) but a different key.
    fs::remove_dir_all(release.volume("storage-0")).unwrap();
    release.start("storage-0");
    wait_for("a new volume", || {
        Ok(fs::read(release.volume("storage-0").join("node/identity")).ok())
    })
    .unwrap();
    release.kill("storage-0");
    let other_identity = fs::read(release.volume("storage-1").join("node/identity")).unwrap();
    let path = release.volume("storage-0").join("node/identity");
    let mut forged_identity = fs::read(&path).unwrap();
    forged_identity[44..60].copy_from_slice(&other_identity[44..60]);
    let checksum = blake3::hash(&forged_identity[..156]);
    forged_identity[156..].copy_from_slice(checksum.as_bytes());
    fs::write(&path, forged_identity).unwrap();
    let _ = fs::remove_dir_all(release.volume("storage-0").join("enrolled"));
    release.start("storage-0");
    assert!(!release.wait_for_exit("storage-0").success());
    assert!(release.log("storage-0").contains("ID_TAKEN"), "{}", release.log("storage-0"));

    // Another cluster's volume, which must stay unchanged.
    fs::remove_dir_all(release.volume("storage-0")).unwrap();
    fs::rename(other.volume("storage-0"), release.volume("storage-0")).unwrap();
    let _ = fs::remove_dir_all(release.volume("storage-0").join("enrolled"));
    let before = fs::read(&path).unwrap();
    release.start("storage-0");
    assert_eq!(release.wait_for_exit("storage-0").code(), Some(18));
    assert!(release.log("storage-0").contains("FOREIGN_VOLUME"), "{}", release.log("storage-0"));
    assert_eq!(fs::read(&path).unwrap(), before, "the volume is as it was");

    wait_for("the audit log to have all of it", || {
        let audit = fs::read_to_string(release.dir().join("authority/audit.jsonl"))?;
        let reasons = ["ENROLMENT_DENIED", "NAME_NOT_ALLOWED", "ID_TAKEN", "FOREIGN_VOLUME"];
        Ok(reasons.iter().all(|reason| audit.contains(reason)).then_some(()))
    })
    .unwrap();
    // The cluster still works.
    release.coffer(&["register", "alice"]);
    let file = release.file("file", b"content");
    release.coffer(&["put", &file, "/alice/one"]);
    release.assert_content("/alice/one", b"content");
}
