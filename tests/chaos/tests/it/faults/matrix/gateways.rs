//! Failover between gateways when one has a skewed clock.

use std::fs::File;
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use coffer_chaos::faults::Machine;
use coffer_chaos::{Cluster, coffer_binary, wait_for};

const HOUR_MS: i64 = 3_600_000;
/// Enough commands for each gateway to be tried first.
const COMMANDS: usize = 10;

/// A second gateway with a skewed clock, killed on drop.
struct SkewedGateway {
    child: Child,
    address: String,
}

impl SkewedGateway {
    fn start(cluster: &Cluster, machine: &Machine, skew_ms: i64) -> Self {
        let free = || TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let (address, dir) = (free(), cluster.cluster_dir());
        let child = Command::new(coffer_binary().unwrap())
            .args(["gateway", "--config"])
            .arg(dir.join("gateway/config.toml"))
            .envs(machine.clock(skew_ms))
            .env("COFFER_GATEWAY__LISTEN", &address)
            .env("COFFER_GATEWAY__HEALTH_LISTEN", free())
            .env("COFFER_GATEWAY__AUDIT_LOG", dir.join("late-audit.jsonl"))
            .stdin(Stdio::null())
            .stdout(File::create(dir.join("late-gateway-log")).unwrap())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self { child, address }
    }
}

impl Drop for SkewedGateway {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// With another gateway listed, no command fails. With only the skewed gateway, the error blames its clock, not the
/// client's.
#[test]
fn client_fails_over_from_skewed_gateway() {
    let machine = Machine::new().unwrap();
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    cluster.coffer("alice", &["mkdir", "/alice/folder"]).unwrap();
    for (skew_ms, direction) in [(HOUR_MS, "ahead of"), (-HOUR_MS, "behind")] {
        let skewed = SkewedGateway::start(&cluster, &machine, skew_ms);
        let only_skewed = ["--server", &skewed.address, "ls", "/alice"];
        let result = wait_for("the second gateway to serve", || {
            let output = cluster.run("alice", &only_skewed)?;
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            Ok(stderr.contains("clock").then_some((output.status.code(), stderr)))
        });
        let (code, stderr) = result.unwrap();
        let is_named = (59..=61).any(|minutes| {
            let address = &skewed.address;
            stderr.contains(&format!("the gateway at {address} is {minutes} minutes {direction}"))
        });
        assert!(is_named && code == Some(9), "{code:?}: {stderr}");

        let both = format!("{},{}", skewed.address, cluster.address);
        for _ in 0..COMMANDS {
            let listed = cluster.coffer("alice", &["--server", &both, "ls", "/alice"]).unwrap();
            assert_eq!(listed, "folder/\n");
        }
    }
}
