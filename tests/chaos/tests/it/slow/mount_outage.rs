//! A mounted folder while the cluster is unreachable.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use coffer_chaos::mount::Mount;
use coffer_chaos::{Cluster, wait_for};
use rustix::process::Signal;

#[test]
fn outage_returns_errors_not_empty_listings() {
    if !Mount::is_possible().unwrap() {
        return;
    }
    let mut cluster = Cluster::start_in_one_process().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let (mount, mut stopped) =
        ["m", "stopped"].map(|name| Mount::start(&cluster, "alice", name, &[]).unwrap()).into();
    // Spawn the children before opening any file: they would inherit it, and block on its commit when they close it.
    let [mut interrupted, mut survivor] = [
        "read; timeout 1 cat $1/interrupted",
        "read; trap : USR1; (sleep 2; kill -USR1 $$) & cd $1/signalled",
    ]
    .map(|script| {
        let mut command = Command::new("bash");
        command.args(["-c", script, "bash"]).arg(&mount.dir).env("LC_ALL", "C");
        command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    });
    let written = |mount: &Mount, name: &str| {
        let mut file = File::create(mount.dir.join(name)).unwrap();
        file.write_all(name.as_bytes()).unwrap();
        file
    };
    let (kept, _lost) = (written(&mount, "kept"), written(&stopped, "lost"));
    cluster.stop().unwrap();

    thread::scope(|scope| {
        let errors = [
            scope.spawn(|| fs::read_dir(&mount.dir).unwrap_err()),
            scope.spawn(|| fs::metadata(mount.dir.join("missing")).unwrap_err()),
            scope.spawn(|| kept.sync_all().unwrap_err()),
        ];
        let began = Instant::now();
        drop((survivor.stdin.take(), interrupted.stdin.take()));
        assert_eq!(interrupted.wait().unwrap().code(), Some(124));
        assert!(began.elapsed() < Duration::from_secs(15), "SIGTERM ends a waiting program");
        assert_eq!(stopped.end(Signal::TERM).unwrap().code(), Some(14));
        assert_eq!(errors.map(|error| error.join().unwrap().raw_os_error()), [Some(5); 3]);
        let message = String::from_utf8(survivor.wait_with_output().unwrap().stderr).unwrap();
        assert!(message.contains("Input/output error"), "other signals do not: {message}");
    });
    assert!(stopped.log().contains("were not stored: /alice/lost"), "{}", stopped.log());

    cluster.start_again().unwrap();
    let stored = || Ok(cluster.coffer("alice", &["cat", "/alice/kept"]).ok());
    assert_eq!(wait_for("the retry", stored).unwrap(), "kept");
    kept.sync_all().unwrap();
}
