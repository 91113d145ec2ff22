//! External log rotation and SIGHUP.

use std::fs;

use coffer_chaos::{Cluster, wait_for};
use rustix::process::Signal;

/// SIGHUP is logged and stops no server. Each server reopens a moved audit log, even without the signal.
#[test]
fn servers_survive_sighup_and_reopen_audit_log() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let names = cluster.processes().unwrap();
    let pids: Vec<_> = names.iter().map(|name| cluster.pid(name).unwrap()).collect();
    let file = |name: &str| cluster.cluster_dir().join(name).join("audit.jsonl");
    for name in &names {
        fs::rename(file(name), file(name).with_extension("moved")).unwrap();
        if name != "gateway" {
            cluster.signal(name, Signal::HUP).unwrap();
        }
    }
    for name in &names {
        wait_for(&format!("{name} to begin another audit log"), || {
            Ok(file(name).exists().then_some(()))
        })
        .unwrap();
        let sighup_count = || cluster.log(name).unwrap().matches("SIGHUP: ").count();
        wait_for(&format!("{name} to log the signal"), || {
            Ok((sighup_count() == usize::from(name != "gateway")).then_some(()))
        })
        .unwrap();
    }
    cluster.coffer("alice", &["mkdir", "/alice/after"]).unwrap();
    wait_for("the gateway to write into the new one", || {
        Ok((fs::metadata(file("gateway"))?.len() > 0).then_some(()))
    })
    .unwrap();
    for (name, pid) in names.iter().zip(pids) {
        assert_eq!(cluster.pid(name).unwrap(), pid, "{name} was started again");
        cluster.signal(name, Signal::CONT).unwrap_or_else(|_| panic!("{name} has ended"));
    }
}
