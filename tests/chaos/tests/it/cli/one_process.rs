//! `coffer dev` in its default mode, with all servers in one process.

use std::fs;

use coffer_chaos::{Cluster, wait_for};

/// A cluster directory can be restarted in single-process and multi-process mode alternately.
#[test]
fn data_survives_switching_process_mode() {
    let mut cluster = Cluster::start_in_one_process().unwrap();
    let work = cluster.work_dir().unwrap();
    let (file, copy) = (work.join("file"), work.join("copy"));
    let content: Vec<u8> = (0..5_000_000_u32).map(|at| (at % 251) as u8).collect();
    fs::write(&file, &content).unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/file"]).unwrap();
    for name in cluster.processes().unwrap() {
        assert!(cluster.pid(&name).is_err(), "{name} has a process of its own");
        let log = cluster.cluster_dir().join(&name).join("log");
        assert!(fs::metadata(&log).unwrap().len() > 0, "{name} logs where it always does");
    }
    for processes in [false, true, false] {
        cluster.stop().unwrap();
        cluster.set_separate_processes(processes);
        cluster.start_again().unwrap();
        let _ = fs::remove_file(&copy);
        // The session may not have survived the restart.
        cluster.coffer("alice", &["login", "alice"]).unwrap();
        cluster.coffer("alice", &["get", "/alice/file", copy.to_str().unwrap()]).unwrap();
        assert!(fs::read(&copy).unwrap() == content);
    }
    wait_for("the cluster to be healthy", || {
        Ok(cluster.coffer("alice", &["status"])?.starts_with("healthy: ").then_some(()))
    })
    .unwrap();
}

/// Registration fails before taking the name if the session directory is not on a memory file system.
#[test]
fn registration_checks_session_directory_first() {
    let cluster = Cluster::start_in_one_process().unwrap();
    let on_disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut command = cluster.command("alice", &["register", "alice"]).unwrap();
    let rejected = command.env("XDG_RUNTIME_DIR", on_disk.path()).output().unwrap();
    assert!(!rejected.status.success());
    let stderr = String::from_utf8(rejected.stderr).unwrap();
    assert!(stderr.contains("memory file system"), "{stderr}");
    cluster.coffer("alice", &["register", "alice"]).unwrap();
}
