//! A mounted folder while the cluster is unreachable.

use std::fs::{self, File};
use std::io::Write;
use std::thread;

use coffer_chaos::mount::Mount;
use coffer_chaos::{Cluster, wait_for};
use rustix::process::Signal;

#[test]
fn an_outage_is_an_error_and_never_an_empty_folder() {
    if !Mount::is_possible().unwrap() {
        return;
    }
    let mut cluster = Cluster::start_in_one_process().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let (mount, mut stopped) =
        ["m", "stopped"].map(|name| Mount::start(&cluster, "alice", name, &[]).unwrap()).into();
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
        assert_eq!(stopped.end(Signal::TERM).unwrap().code(), Some(14));
        assert_eq!(errors.map(|error| error.join().unwrap().raw_os_error()), [Some(5); 3]);
    });
    assert!(stopped.log().contains("were not stored: /alice/lost"), "{}", stopped.log());

    cluster.start_again().unwrap();
    let stored = || Ok(cluster.coffer("alice", &["cat", "/alice/kept"]).ok());
    assert_eq!(wait_for("the retry", stored).unwrap(), "kept");
    kept.sync_all().unwrap();
}
