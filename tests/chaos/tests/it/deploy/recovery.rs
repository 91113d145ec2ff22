//! Backups and restores, by the steps of docs/backup.md. Commands run in the directory that contains the machines.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use coffer_chaos::garage::Garage;
use coffer_chaos::mount::Mount;
use coffer_chaos::{noise, wait_for};
use coffer_proto::v1::GetDescriptorRequest;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_service::grpc::status::{Reason, known_reason};
use jiff::Timestamp;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::machines::{Machines, NAMES};
use crate::api::encrypted::channel_to;
use crate::api::files as api;
use crate::api::observability::{metric, scrape};

/// Paths and their content.
type Files = BTreeMap<String, Vec<u8>>;

const CONFIG: &str = "--config var-lib-one/metadata/config.toml";
const NEW_CONFIG: &str = "--config var-lib-r/metadata/config.toml";

impl Machines {
    /// A running cluster with alice and bob, and fast garbage collection.
    fn start_with_users() -> Self {
        let mut machines = Self::bootstrap();
        let fast = [
            ("HOLD", "8s"),
            ("REPORT_EVERY", "200ms"),
            ("COMPARE_EVERY", "1s"),
            ("COMPACT_EVERY", "1s"),
            ("SEGMENT_BYTES", "4MiB"),
        ];
        machines.settings =
            fast.map(|(key, value)| (format!("COFFER_STORAGE__{key}"), value.to_owned())).into();
        NAMES.iter().for_each(|name| machines.start(name));
        machines.wait_until_healthy();
        machines.ok("alice", "register alice");
        machines.ok("bob", "register bob");
        machines
    }

    /// Runs a command line as `user`, and returns its exit code and combined output.
    fn try_line(&self, user: &str, line: &str) -> (Option<i32>, String) {
        let output = self.command(user, &line.split(' ').collect::<Vec<_>>()).output().unwrap();
        (
            output.status.code(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        )
    }

    fn bytes(&self, user: &str, line: &str) -> Vec<u8> {
        let output = self.command(user, &line.split(' ').collect::<Vec<_>>()).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    fn ok(&self, user: &str, line: &str) -> String {
        String::from_utf8(self.bytes(user, line)).unwrap()
    }

    fn json(&self, user: &str, line: &str) -> Value {
        serde_json::from_str(&self.ok(user, &format!("{line} --json"))).unwrap()
    }

    fn admin(&self, line: &str) {
        self.ok("admin", &format!("{line} --dir cluster"));
    }

    fn fails(&self, line: &str, code: i32, reason: &str) {
        let (exit_code, output) = self.try_line("alice", line);
        assert!(
            exit_code == Some(code) && output.contains(reason),
            "{line}: {exit_code:?} {output}"
        );
    }

    fn put(&self, user: &str, path: &str, seed: u64, length: usize) -> (String, Vec<u8>) {
        let content = noise(seed, length);
        fs::write(self.work.path().join(format!("upload-{user}")), &content).unwrap();
        self.ok(user, &format!("put upload-{user} {path}"));
        (path.to_owned(), content)
    }

    /// Shares, revokes, renames, deletes and purges, while bob writes to a group's home. Returns what alice can read.
    fn work(&self) -> Files {
        for line in [
            "group create team",
            "group add team bob",
            "mkdir /alice/shared",
            "mkdir /alice/closed",
        ] {
            self.ok("alice", line);
        }
        self.admin("cluster set purge-hold 0s");
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let load = scope.spawn(|| {
                let seeds = (100..130).take_while(|_| !is_done.load(Ordering::Relaxed));
                seeds
                    .map(|seed| self.put("bob", &format!("/team/{seed}"), seed, 70_000))
                    .collect::<Files>()
            });
            self.ok("alice", "share /alice/shared bob --role writer");
            self.ok("alice", "share /alice/closed bob");
            self.put("alice", "/alice/shared/file", 1, 1000);
            self.put("alice", "/alice/purged", 2, 2 << 20);
            self.ok("alice", "rm /alice/purged");
            self.ok("alice", "purge --yes --trash /alice");
            self.ok("alice", "unshare /alice/closed bob");
            let (_, large) = self.put("alice", "/alice/draft", 3, 5 << 20);
            self.ok("alice", "mv /alice/draft /alice/large");
            let mut files = Files::from([
                ("/alice/large".to_owned(), large),
                self.put("alice", "/alice/shared/file", 4, 2000),
                self.put("alice", "/alice/closed/file", 5, 10),
            ]);
            is_done.store(true, Ordering::Relaxed);
            files.extend(load.join().unwrap());
            files
        })
    }

    /// Asserts that exactly the results of [`Self::work`] are present.
    fn assert_has(&self, files: &Files) {
        let mut found = Files::new();
        for home in ["alice", "team"] {
            let copy = tempfile::tempdir_in(self.work.path()).unwrap();
            self.ok("alice", &format!("get -r /{home} {}", copy.path().display()));
            let mut pending = vec![copy.path().to_owned()];
            while let Some(path) = pending.pop() {
                match fs::read_dir(&path) {
                    Ok(entries) => pending.extend(entries.map(|entry| entry.unwrap().path())),
                    Err(_) => {
                        _ = found.insert(
                            format!("/{home}/{}", path.strip_prefix(&copy).unwrap().display()),
                            fs::read(&path).unwrap(),
                        )
                    }
                }
            }
        }
        assert_eq!(Vec::from_iter(found.keys()), Vec::from_iter(files.keys()));
        assert!(found == *files);
        assert!(self.bytes("alice", "cat --version 1 /alice/shared/file") == noise(1, 1000));
        assert!(self.bytes("bob", "cat /alice/shared/file") == noise(4, 2000));
        assert_ne!(self.try_line("bob", "cat /alice/closed/file").0, Some(0));
    }

    fn add_for_restore(&self, name: &str, address: Ipv4Addr, restored: Ipv4Addr) {
        self.admin(&format!(
            "cluster add-machine {name}={address} --member --restored-member {restored}:7421"
        ));
        fs::rename(self.dir().join(name), self.home(name)).unwrap();
    }

    /// Kills a command as soon as it prints `remark`, and returns all that it has printed.
    fn interrupt(&self, line: &str, remark: &str) -> String {
        let mut command = self.command("admin", &line.split(' ').collect::<Vec<_>>());
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut printed = String::new();
        for line in BufReader::new(child.stderr.take().unwrap()).lines() {
            printed += &(line.unwrap() + "\n");
            if printed.contains(remark) {
                child.kill().unwrap();
            }
        }
        child.wait().unwrap();
        assert!(printed.contains(remark), "no {remark:?} in: {printed}");
        printed
    }

    /// The names in the cluster directory.
    fn kept_files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.dir()).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn log_in(&self) -> String {
        self.ok("bob", "login bob");
        let (code, output) = self.try_line("alice", "login alice");
        assert_eq!(code, Some(0), "{output}");
        output
    }

    /// Waits until the status has no problem; a recovery's warning may remain.
    fn wait_until_recovered(&self, members: usize) -> Value {
        let status = wait_for("a status without problems", || {
            let output = self.command("admin", &["status", "--json"]).output()?;
            let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let voters = status["members"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|it| it["voter"] == true)
                .count();
            Ok((status["well"] == true && voters == members && status["former_layouts"] == 0)
                .then_some(status))
        });
        status.unwrap_or_else(|_| panic!("{}", self.try_line("admin", "status").1))
    }

    fn lost_changes(&self, user: &str) -> Vec<String> {
        let lost = self.json(user, "proof lost");
        assert_eq!(lost["complete"], true, "{lost}");
        let text = |change: &Value, key: &str| change[key].as_str().unwrap_or("?").to_owned();
        lost["changes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| format!("{} {}", text(it, "action"), text(it, "path")))
            .collect()
    }
}

fn code_of(restored: &Value) -> &str {
    restored["code"].as_str().unwrap()
}

/// Proves S80, S81 of docs/semantics.md.
#[test]
fn metadata_restore_loses_only_later_changes() {
    let mut machines = Machines::start_with_users();
    let [first, ..] = machines.addresses;
    let key = machines.ok("admin", "backup key backup.key");
    assert_eq!(machines.ok("admin", "backup key backup.key"), key, "a key is never overwritten");
    let (work, health) = (
        machines.work.path().to_owned(),
        TcpListener::bind((first, 0)).unwrap().local_addr().unwrap().to_string(),
    );
    let follow = format!(
        "backup {0}/backup --follow --to {1} --config {0}/var-lib-one/metadata/config.toml --health-listen {health}",
        work.display(),
        key.trim()
    );
    machines.spawn("backup", &follow.split(' ').collect::<Vec<_>>());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let gateway = runtime.block_on(async {
        channel_to(&machines.dir().join("ca.pem"), &format!("{first}:7420"), "one")
    });
    let token = runtime.block_on(api::register(&gateway, "carol"));
    runtime.block_on(api::put(&gateway, &token, "/carol/file", "kept")).unwrap();
    let early = machines.json("admin", "status");
    let early_s = early["log_time_ms"].as_u64().unwrap() / 1000 + 1;
    wait_for("a later log time", || {
        Ok((machines.json("admin", "status")["log_time_ms"].as_u64() > Some((early_s + 1) * 1000))
            .then_some(()))
    })
    .unwrap();
    let mut files = machines.work();
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    wait_for("the backup's port", || Ok(TcpStream::connect(&health).ok())).unwrap();
    let stored_until = || metric(&scrape(&health), "coffer_backup_metadata_timestamp_seconds");
    wait_for("the backup to catch up", || Ok((stored_until() > Some(now)).then_some(()))).unwrap();
    let second_writer = format!("backup backup --to {} {CONFIG}", key.trim());
    machines.fails(&second_writer, 18, "another backup process is writing");
    machines.kill(Some("backup"));

    // These changes will be lost. The nodes must keep the chunks that only the backup refers to.
    machines.put("alice", "/alice/late", 6, 100);
    machines.put("bob", "/alice/shared/file", 7, 100);
    machines.ok("alice", "rm /alice/large");
    runtime.block_on(api::put(&gateway, &token, "/carol/file", "lost")).unwrap();
    machines.admin("cluster set retention 0s");
    let has_mount = Mount::is_possible().unwrap();
    if has_mount {
        let mut mount =
            Mount::start_with(machines.command("bob", &["mount"]), work.join("mount"), &[])
                .unwrap();
        fs::create_dir(mount.dir.join("a private name")).unwrap();
        assert!(mount.end(Signal::TERM).unwrap().success());
    }
    wait_for("the purged chunks to be unreferenced", || {
        let status = machines.json("admin", "status");
        let is_held = |node: &Value| {
            node["surplus_bytes"].as_u64() > Some(7 << 20)
                && node["surplus_held_until_ms"].as_u64()
                    > status["log_time_ms"].as_u64().map(|now| now + 60_000)
        };
        Ok(status["nodes"].as_array().unwrap().iter().all(is_held).then_some(()))
    })
    .unwrap();
    machines.kill(Some("metadata"));
    machines.kill(Some("three-storage"));

    machines.add_for_restore("r", first, first);
    let restore = format!("member restore {NEW_CONFIG} --from backup --key backup.key");
    machines.ok("admin", "backup key other.key");
    machines.fails(&restore.replace("backup.key", "other.key"), 7, "wrong backup key");
    machines.fails(
        &restore.replace(NEW_CONFIG, CONFIG),
        18,
        "restore the backup to a new, empty volume",
    );
    machines.ok("admin", "cluster init --dir foreign --machine a=10.0.0.1 --machine b=10.0.0.2");
    machines.fails(&restore.replace("var-lib-r", "foreign/a"), 10, "from another cluster");
    let set = fs::read_dir(work.join("backup/metadata")).unwrap().next().unwrap().unwrap().path();
    let names = fs::read_dir(set).unwrap().map(|entry| entry.unwrap().path());
    let last = names
        .filter(|path| {
            path.to_string_lossy().contains("changes-") && !path.to_string_lossy().contains('#')
        })
        .max()
        .unwrap();
    let intact = fs::read(&last).unwrap();
    fs::write(&last, &intact[..intact.len() - 1]).unwrap();
    machines.fails(&restore, 10, "usable only with --until");
    machines.fails("backup verify backup", 10, "truncated");
    fs::write(&last, intact).unwrap();
    let until = Timestamp::from_second(early_s.try_into().unwrap()).unwrap();
    let earlier = machines.json("admin", &format!("{restore} --until {until}"));
    assert_eq!(earlier["inodes"].as_u64().unwrap(), early["inodes"]);
    // A restore that was not accepted can be replaced.
    let restored = machines.json("admin", &restore);
    machines.start_server("r", "metadata");

    wait_for("the restored member", || {
        Ok(machines.try_line("admin", "status").1.contains("member accept").then_some(()))
    })
    .unwrap();
    let accept = |restored| format!("member accept {} --dir cluster", code_of(restored));
    machines.fails(&accept(&earlier), 11, "the code is not");
    machines.fails(&accept(&restored), 0, "they stop as soon as the restored cluster reaches them");
    machines.fails("ls /alice", 8, "recovered");
    assert!(machines.log_in().contains("2 changes from this machine are lost"));
    assert_eq!(machines.lost_changes("alice"), ["create /alice/late", "remove /alice/large"]);
    assert_eq!(
        machines.lost_changes("bob"),
        ["commit /alice/shared/file", "create ?"][..1 + usize::from(has_mount)]
    );
    files.extend([machines.put("bob", "/alice/shared/after", 8, 3 << 20)]);

    runtime.block_on(async {
        let ended = api::get(&gateway, &token, "/carol/file").await.unwrap_err();
        assert_eq!(ended.code(), tonic::Code::Unauthenticated, "{ended:?}");
        let token = api::login(&gateway, "carol", "canary-password-of-carol-31d6").await.unwrap();
        assert_eq!(api::get(&gateway, &token, "/carol/file").await.unwrap(), "kept");
    });

    // Restart a majority of the old metadata group, and the storage node that was down during the recovery.
    machines.start_server("two", "metadata");
    machines.start_server("three", "metadata");
    machines.start_server("three", "storage");
    for name in ["two-metadata", "three-metadata"] {
        machines.wait_for_exit(name);
        assert!(machines.log(name).contains("Keep this volume"));
    }
    // Until it has reconciled its chunks, the node reports none as missing.
    wait_for("the returned node to hold its share", || {
        let log = machines.log("three-storage");
        let since = log.split_once("recovered from an older state").map(|(_, since)| since);
        Ok(since.is_some_and(|since| since.contains("has proven its share")).then_some(()))
    })
    .unwrap();
    let status = machines.wait_until_recovered(1);
    assert_eq!(
        (&status["recovery"]["revision"], &status["recovery"]["purging_suspended"]),
        (&restored["revision"], &json!(true))
    );
    machines.kill(Some("one-storage"));
    machines.kill(Some("two-storage"));
    machines.assert_has(&files);
    machines.ok("alice", "verify /alice");

    // The new timeline can be backed up to the same destination.
    let copied = machines.json("admin", &format!("backup backup --to {} {NEW_CONFIG}", key.trim()));
    let verified =
        machines.json("admin", &format!("backup verify backup --key backup.key {NEW_CONFIG}"));
    assert_eq!(verified["sets"][1]["last"]["revision"], copied["revision"], "{verified}");
}

/// With only `secret`, the key and the backup, and with an interruption at each step. Proves S80 of docs/semantics.md.
#[test]
fn cluster_is_rebuilt_from_bucket() {
    let mut machines = Machines::start_with_users();
    let garage = Garage::start(machines.work.path(), machines.addresses[0]).unwrap();
    let destination = if garage.is_some() { "s3://backups/coffer" } else { "backup" };
    machines.settings.extend(garage.iter().flat_map(|garage| garage.environment.clone()));
    let key = machines.ok("admin", "backup key backup.key");
    let backup = format!("backup {destination} --chunks --to {} {CONFIG}", key.trim());
    // Large enough to need a multipart S3 upload.
    let mut files = Files::from([machines.put("alice", "/alice/first", 9, 17 << 20)]);
    assert!(machines.json("admin", &backup)["chunk_bytes"].as_u64() > Some(17 << 20));
    files.extend(machines.work());
    let second = machines.json("admin", &backup);
    assert!(
        second["new_set"] == false && second["chunk_bytes"].as_u64() < Some(12 << 20),
        "{second}"
    );
    assert_eq!(machines.json("admin", &backup)["chunks"], 0);
    machines.put("alice", "/alice/late", 6, 100);
    // Only the administrator's machine has these descriptors.
    machines.admin("cluster set registration invited");
    let other = machines.json("admin", "admin key other-admin");
    machines.admin(&format!("admin add {} --quorum 2", other["public_key"].as_str().unwrap()));

    let new_addresses = machines.addresses.map(|it| Ipv4Addr::from_bits(it.to_bits() + 10));
    let [r, s, t] = new_addresses;
    let restore = format!(
        "cluster restore {destination} --key backup.key --dir cluster --machine r={r} --machine s={s} --machine t={t}"
    );
    let confirmed = format!("{restore} --yes");
    let before = machines.kept_files();
    machines.fails(&confirmed, 1, "is still running");
    assert_eq!(machines.kept_files(), before);
    assert_spare_gateway_is_isolated(&mut machines, r);

    machines.kill(None);
    NAMES.iter().for_each(|name| fs::remove_dir_all(machines.home(name)).unwrap());
    let safe = machines.work.path().join("safe");
    fs::rename(machines.dir().join("secret"), &safe).unwrap();
    fs::remove_dir_all(machines.dir()).unwrap();
    fs::create_dir(machines.dir()).unwrap();
    fs::rename(safe, machines.dir().join("secret")).unwrap();
    machines.addresses = new_addresses;

    let plan = machines.json("admin", &format!("{restore} --dry-run"))["plan"].take();
    assert_eq!((&plan["chunks"]["missing_chunks"], &plan["losses"]), (&json!(0), &json!([])));
    machines.fails(&restore, 1, "pass --yes");
    assert_eq!(machines.kept_files(), ["secret"]);
    machines.interrupt(&confirmed, "reading the backup");
    // Until it is signed, a restore of another state can be replaced.
    machines.fails(&format!("{confirmed} --until 1s --wait 0s"), 9, "repeat the command");
    assert!(machines.interrupt(&confirmed, "waiting for").contains("reading the backup"));
    for name in ["r", "s", "t"] {
        fs::rename(machines.dir().join(name), machines.home(name)).unwrap();
        machines.start(name);
    }
    machines.interrupt(&restore, "earlier histories");
    machines.fails(&restore, 16, "signed by 1 of 2");
    machines.fails(&format!("{confirmed} --until 1s"), 11, "already signed");
    let proposal = machines.kept_files().into_iter().find(|it| it.ends_with(".proposal")).unwrap();
    machines.ok("admin", &format!("admin sign cluster/{proposal} --admin-key other-admin --yes"));
    machines.interrupt(&restore, "the recovery is accepted");
    machines.interrupt(&restore, "copying the chunks");
    machines.fails(&restore, 16, "adding the metadata member of s");
    // The remaining steps need one signature.
    machines.fails("admin quorum 1 --dir cluster --proposal p", 16, "signed by 1 of 2");
    machines.ok("admin", "admin sign p --admin-key other-admin --yes");
    machines.admin("admin submit p");
    let printed = machines.interrupt(&restore, "adding the metadata member of s");
    if !printed.contains("adding the metadata member of t") {
        machines.interrupt(&restore, "adding the metadata member of t");
    }
    let restored = machines.json("admin", &restore);
    assert_eq!(
        (&restored["revision"], &restored["lost_chunks"]),
        (&plan["state"]["revision"], &json!(0))
    );
    assert_eq!(machines.json("admin", &restore), restored);
    let status = machines.wait_until_recovered(3);
    assert_eq!(status["recovery"]["revision"], restored["revision"]);
    let signers = wait_for("the recovery to be audited", || {
        let log = machines.json("admin", "audit log --action accept_recovery --admin-key cluster");
        let signers = log.as_array().unwrap().iter().map(|row| row["event"]["principal"].clone());
        Ok(Some(signers.collect::<Vec<_>>()).filter(|signers| signers.len() == 2))
    });
    assert!(signers.unwrap().contains(&other["public_key"]));
    machines.admin("cluster set retention 30d");
    machines.wait_until_healthy();

    // The other gateways can start without the restored member.
    machines.kill(Some("r"));
    machines.kill(Some("gateway"));
    ["s", "t"].iter().for_each(|name| machines.start_server(name, "gateway"));
    machines.log_in();
    assert_eq!(
        (machines.lost_changes("alice"), machines.lost_changes("bob")),
        (vec!["create /alice/late".to_owned()], vec![])
    );
    files.extend([machines.put("bob", "/team/after", 8, 100)]);
    machines.assert_has(&files);
    let (_, output) = machines.try_line("carol", "register carol");
    assert!(output.contains("invite"), "{output}");
}

/// A gateway that is prepared for a restore neither serves the running cluster nor is recorded as one of its gateways.
fn assert_spare_gateway_is_isolated(machines: &mut Machines, address: Ipv4Addr) {
    machines.add_for_restore("spare", address, address);
    let record = fs::read(machines.dir().join("founded.json")).unwrap();
    let record: Value = serde_json::from_slice(&record).unwrap();
    assert_eq!(record["gateways"].as_array().unwrap().len(), NAMES.len());
    machines.start_server("spare", "gateway");
    wait_for("the spare gateway", || Ok(TcpStream::connect((address, 7420)).ok())).unwrap();
    let response = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel =
            channel_to(&machines.dir().join("ca.pem"), &format!("{address}:7420"), "spare");
        ClusterServiceClient::new(channel).get_descriptor(GetDescriptorRequest::default()).await
    });
    let status = response.unwrap_err();
    assert_eq!(known_reason(&status), Some(Reason::PeerUnreachable), "{status:?}");
}

#[test]
fn sole_survivor_recovers_with_two_signatures() {
    let mut machines = Machines::start_with_users();
    let file = machines.put("alice", "/alice/file", 1, 100_000);
    let key = machines.ok("admin", "backup key backup.key");
    machines.ok("admin", &format!("backup backup --to {} {CONFIG}", key.trim()));
    let other = machines.json("admin", "admin key other-admin");
    machines.admin(&format!("admin add {} --quorum 2", other["public_key"].as_str().unwrap()));
    machines.fails("member accept 0 --dir cluster", 1, "no restored member is waiting");
    machines.fails(&format!("member restore {CONFIG}"), 18, "in use");
    wait_for("the members to agree", || {
        let members = machines.json("admin", "member list");
        Ok(members.as_array().unwrap().iter().all(|member| member["behind"] == 0).then_some(()))
    })
    .unwrap();
    machines.kill(Some("metadata"));
    let restored = machines.json("admin", &format!("member restore {CONFIG}"));
    // The survivor's volume has changes that the backup lacks.
    let from_backup = format!("member restore {CONFIG} --from backup --key backup.key");
    machines.fails(&from_backup, 18, "is or was a member's");
    machines.kill(Some("three"));
    let [first, _, third] = machines.addresses;
    machines.add_for_restore("r", third, first);
    machines.start_server("one", "metadata");
    machines.start_server("r", "storage");

    let code = code_of(&restored);
    machines.fails(
        &format!("member accept {code} --replace-nodes --yes --dir cluster --proposal p"),
        16,
        "signed by 1 of 2",
    );
    machines.fails("admin sign p --admin-key other-admin --yes", 0, code);
    machines.admin("admin submit p");
    machines.admin("layout apply");
    machines.wait_until_recovered(1);
    machines.log_in();
    assert!(machines.bytes("alice", "cat /alice/file") == file.1);
    machines.put("alice", "/alice/after", 2, 10);
    machines.kill(Some("metadata"));
    machines.start_server("one", "metadata");
    assert!(machines.bytes("alice", "cat /alice/after") == noise(2, 10));
}

#[test]
fn mostly_purged_pack_is_rewritten() {
    let machines = Machines::start_with_users();
    let key = machines.ok("admin", "backup key backup.key");
    let backup = format!("backup backup --chunks --keep 1m --to {} {CONFIG}", key.trim());
    machines.admin("cluster set purge-hold 0s");
    machines.put("alice", "/alice/purged", 1, 4 << 20);
    machines.put("alice", "/alice/kept", 2, 1 << 20);
    assert_eq!(machines.json("admin", &backup)["chunks"], 5);
    machines.ok("alice", "rm /alice/purged");
    machines.ok("alice", "purge --yes --trash /alice");
    // Wait for the minimum `--keep` period to pass.
    std::thread::sleep(Duration::from_secs(60));
    let second = machines.json("admin", &backup);
    assert_eq!((&second["new_set"], &second["chunks"]), (&json!(true), &json!(1)), "{second}");
    let uploaded =
        machines.json("admin", &format!("backup restore-chunks backup --key backup.key {CONFIG}"));
    assert_eq!(uploaded["lost_chunks"], 0);
    let verified = machines.json("admin", "backup verify backup --key backup.key");
    assert!(
        verified["sets"][0]["with_chunks"].is_object(),
        "the first set keeps its pack: {verified}"
    );
}

/// The content and modification time of everything below `dir`, and of `dir` itself.
fn snapshot_of(dir: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
    let (mut found, mut pending) = (BTreeMap::new(), vec![dir.to_owned()]);
    while let Some(path) = pending.pop() {
        let entries = fs::read_dir(&path).into_iter().flatten();
        pending.extend(entries.map(|entry| entry.unwrap().path()));
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        found.insert(path.clone(), (fs::read(path).unwrap_or_default(), modified));
    }
    found
}

#[test]
fn rehearsal_changes_nothing_and_needs_every_pack_and_secret() {
    let mut machines = Machines::start_with_users();
    let key = machines.ok("admin", "backup key backup.key");
    for seed in 1..=2 {
        machines.put("alice", &format!("/alice/{seed}"), seed, 100_000);
        machines.ok("admin", &format!("backup backup --chunks --to {} {CONFIG}", key.trim()));
    }
    machines.kill(None);
    let work = machines.work.path().to_owned();
    let (backup, kept, temporary) = (work.join("backup"), work.join("kept"), work.join("tmp"));
    fs::create_dir(&kept).unwrap();
    fs::create_dir(&temporary).unwrap();
    fs::rename(machines.dir().join("secret"), kept.join("secret")).unwrap();
    machines.settings.push(("TMPDIR".to_owned(), temporary.display().to_string()));
    machines.ok("admin", "cluster init --dir foreign --machine a=10.0.0.1 --machine b=10.0.0.2");

    let rehearsal = "backup verify backup --key backup.key --dir kept";
    let before = (snapshot_of(&backup), snapshot_of(&kept));
    let report = machines.json("admin", rehearsal);
    let (plan, chunks) = (&report["plan"], &report["plan"]["chunks"]);
    assert_eq!(
        [
            &report["secrets_valid"],
            &plan["losses"],
            &chunks["needed_chunks"],
            &chunks["missing_chunks"]
        ],
        [&json!(true), &json!([]), &json!(2), &json!(0)],
        "{report}"
    );
    assert!(before == (snapshot_of(&backup), snapshot_of(&kept)));
    assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0);

    for (name, problem) in [
        ("opaque.setup", "login secret"),
        ("ca.pem", "the CA is unusable"),
        ("ca-key.pem", "the CA is unusable"),
        ("identity", "the administrator key is unusable"),
    ] {
        let secret = kept.join("secret").join(name);
        fs::rename(&secret, work.join("aside")).unwrap();
        machines.fails(rehearsal, 10, problem);
        fs::copy(work.join("foreign/secret").join(name), &secret).unwrap();
        machines.fails(rehearsal, 10, problem);
        fs::rename(work.join("aside"), &secret).unwrap();
    }
    // Without the status file, only the rebuilt state shows that the newest pack is missing.
    fs::remove_file(backup.join("status")).unwrap();
    let mut packs: Vec<_> = snapshot_of(&backup.join("chunks")).into_keys().collect();
    packs.retain(|path| path.is_file());
    assert_eq!(packs.len(), 2);
    for pack in packs {
        fs::rename(&pack, work.join("aside")).unwrap();
        machines.fails(rehearsal, 10, "gives up  1 missing chunks");
        fs::rename(work.join("aside"), &pack).unwrap();
    }
    machines.fails(rehearsal, 0, "the login secret, CA and administrator key match");
}

/// The fixture is a format 1 backup (snapshot, changes and a pack), with its key and the OPAQUE setup.
#[test]
fn format_1_backup_is_readable() {
    let machines = Machines::bootstrap();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/backup-1.tar.xz");
    assert!(
        std::process::Command::new("tar")
            .args(["-xJf", fixture])
            .current_dir(&machines.work)
            .status()
            .unwrap()
            .success()
    );
    fs::rename(
        machines.work.path().join("opaque.setup"),
        machines.home("one").join("metadata/opaque.setup"),
    )
    .unwrap();
    let verified =
        machines.json("admin", &format!("backup verify backup --key backup.key {CONFIG}"));
    assert_eq!(
        (&verified["state"]["inodes"], &verified["sets"][0]["with_chunks"]),
        (&json!(3), &verified["sets"][0]["last"]),
        "{verified}"
    );
}
