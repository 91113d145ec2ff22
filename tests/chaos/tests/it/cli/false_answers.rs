//! A real member with altered tables signs false answers. Every kind of client must detect them.

use std::fs;

use coffer_chaos::mount::Mount;
use coffer_chaos::{Build, Cluster, wait_for};
use coffer_proto::v1 as pb;
use tonic::{Code, Status};

use crate::api::encrypted::channel;
use crate::api::files::{files, get, login, put, reason, register, with_token};

/// Deletes all directory entries from one member's tables, without changing its log.
fn hide_all_names(cluster: &Cluster, member: &str) {
    cluster.stop_process(member).unwrap();
    let (store, options) = (cluster.cluster_dir().join(member).join("data/raft"), <_>::default());
    let tables = rocksdb::DB::list_cf(&options, &store).unwrap();
    let db = rocksdb::DB::open_cf(&options, &store, tables).unwrap();
    db.delete_range_cf(&db.cf_handle("core.entries").unwrap(), &[0][..], &[u8::MAX; 64]).unwrap();
    drop(db);
    cluster.start_process(member, Build::This).unwrap();
    cluster.wait_until_healthy("alice").unwrap();
}

/// Repeats a call until it fails with `DATA_TAMPERED`. Until then, it may get a true or a false answer.
fn until_tampered(mut call: impl FnMut() -> Result<(), Status>) {
    let failure = wait_for("a call to fail", || {
        Ok(call().err().filter(|status| status.code() != Code::NotFound))
    });
    let failure = failure.unwrap();
    assert_eq!((failure.code(), reason(&failure).as_str()), (Code::DataLoss, "DATA_TAMPERED"));
}

/// Proves S76 of docs/semantics.md.
#[test]
fn all_clients_detect_member_hiding_files() {
    let (cluster, runtime) = (Cluster::start().unwrap(), tokio::runtime::Runtime::new().unwrap());
    let local = cluster.work_dir().unwrap().join("file");
    fs::write(&local, "content").unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    cluster.coffer("alice", &["put", local.to_str().unwrap(), "/alice/file"]).unwrap();
    let channel = runtime.block_on(async { channel(&cluster, &cluster.address) });
    let token = runtime.block_on(register(&channel, "bob"));
    runtime.block_on(put(&channel, &token, "/bob/file", "content")).unwrap();
    // Ensure that every member has applied both files.
    cluster.coffer("alice", &["mkdir", "/alice/last"]).unwrap();
    cluster.coffer("alice", &["verify", "/alice"]).unwrap();
    hide_all_names(&cluster, "metadata-2");

    let rejected = cluster.run("alice", &["verify", "/alice"]).unwrap();
    let message = String::from_utf8(rejected.stderr).unwrap();
    assert_eq!(rejected.status.code(), Some(10), "{message}");
    let file = message.split("Evidence: ").nth(1).and_then(|rest| rest.lines().next());
    let proof_output =
        cluster.coffer("anybody", &["--json", "proof", "show", file.expect(&message)]);
    let evidence_report: serde_json::Value = serde_json::from_str(&proof_output.unwrap()).unwrap();
    let [suspect] = &evidence_report["suspects"].as_array().unwrap()[..] else {
        panic!("{evidence_report}")
    };
    let cluster_json = fs::read(cluster.cluster_dir().join("cluster.json")).unwrap();
    let cluster_json: serde_json::Value = serde_json::from_slice(&cluster_json).unwrap();
    let member =
        cluster_json["processes"].as_array().unwrap().iter().find(|it| it["id"] == *suspect);
    assert_eq!(member.unwrap()["name"], "metadata-2");

    until_tampered(|| runtime.block_on(get(&channel, &token, "/bob/file")).map(drop));
    let token = runtime.block_on(login(&channel, "bob", "canary-password-of-bob-31d6")).unwrap();
    until_tampered(|| {
        let request = pb::GetStreamRequest { path: "/bob/file".to_owned(), ..Default::default() };
        runtime.block_on(files(&channel).get_stream(with_token(&token, request))).map(drop)
    });

    if Mount::is_possible().unwrap() {
        let mount = Mount::start(&cluster, "alice", "mounted", &[]).unwrap();
        let warned = wait_for("the mount's warning", || {
            let _ = fs::read_dir(&mount.dir).map(Iterator::count);
            Ok(mount.log().contains("contradict each other").then_some(()))
        });
        warned.unwrap_or_else(|error| panic!("{error}: {}", mount.log()));
    }
}
