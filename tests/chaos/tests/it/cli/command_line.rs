//! End-to-end tests of the basic commands.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use coffer_chaos::Cluster;

/// Proves S5, S15, S17 of docs/semantics.md.
#[test]
fn basic_commands_work_end_to_end() {
    let mut cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    let code = cluster.coffer("alice", &["register", "alice"]).unwrap();
    assert!(code.contains("recovery code"), "{code}");
    assert!(cluster.coffer("alice", &["whoami"]).unwrap().contains("alice"));

    // A tree with empty, small and large files, modes and a symlink.
    let tree = work.join("tree");
    fs::create_dir_all(tree.join("docs/empty")).unwrap();
    fs::write(tree.join("docs/small.txt"), "a small file").unwrap();
    fs::write(tree.join("docs/größe.bin"), vec![7u8; 3_000_000]).unwrap();
    fs::write(tree.join("zero"), "").unwrap();
    fs::set_permissions(tree.join("docs/small.txt"), fs::Permissions::from_mode(0o640)).unwrap();
    fs::set_permissions(tree.join("docs/empty"), fs::Permissions::from_mode(0o711)).unwrap();
    symlink("docs/small.txt", tree.join("link")).unwrap();
    let tree_path = tree.to_str().unwrap();
    cluster.coffer("alice", &["put", "-r", tree_path, "/alice/tree"]).unwrap();
    let listing = cluster.coffer("alice", &["ls", "/alice/tree"]).unwrap();
    assert_eq!(listing.lines().collect::<Vec<_>>(), ["docs/", "link@", "zero"]);

    let downloaded = work.join("back");
    let downloaded_path = downloaded.to_str().unwrap();
    cluster.coffer("alice", &["get", "-r", "/alice/tree", downloaded_path]).unwrap();
    assert_eq!(fs::read(downloaded.join("docs/größe.bin")).unwrap(), vec![7u8; 3_000_000]);
    assert_eq!(fs::read_link(downloaded.join("link")).unwrap().to_str(), Some("docs/small.txt"));
    for name in ["docs/small.txt", "docs/empty", "zero", "docs"] {
        let (old, new) =
            (tree.join(name).metadata().unwrap(), downloaded.join(name).metadata().unwrap());
        assert_eq!(old.permissions().mode(), new.permissions().mode(), "{name}");
        assert_eq!(old.modified().unwrap(), new.modified().unwrap(), "{name}");
    }

    // Standard input and output, versions, restore.
    let note = work.join("note");
    for text in ["one", "two", "three"] {
        fs::write(&note, text).unwrap();
        let output =
            cluster.run_with_input("alice", &["put", "-", "/alice/note"], Some(&note)).unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(cluster.coffer("alice", &["cat", "/alice/note"]).unwrap(), "three");
    assert_eq!(
        cluster.coffer("alice", &["get", "/alice/note", "-", "--version", "1"]).unwrap(),
        "one"
    );
    cluster.coffer("alice", &["restore", "--version", "2", "/alice/note"]).unwrap();
    assert_eq!(cluster.coffer("alice", &["cat", "/alice/note"]).unwrap(), "two");
    let versions = cluster.coffer("alice", &["versions", "/alice/note", "--json"]).unwrap();
    let versions: serde_json::Value = serde_json::from_str(&versions).unwrap();
    assert_eq!(versions.as_array().unwrap().len(), 4);

    // Directory operations.
    cluster.coffer("alice", &["mkdir", "-p", "/alice/a/b/c"]).unwrap();
    cluster.coffer("alice", &["mv", "/alice/note", "/alice/a/b/renamed"]).unwrap();
    cluster.coffer("alice", &["cp", "-r", "/alice/a", "/alice/copy"]).unwrap();
    assert_eq!(cluster.coffer("alice", &["cat", "/alice/copy/b/renamed"]).unwrap(), "two");
    cluster.coffer("alice", &["rm", "-r", "/alice/a"]).unwrap();
    assert_eq!(cluster.run("alice", &["ls", "/alice/a"]).unwrap().status.code(), Some(3));
    cluster.coffer("alice", &["restore", "/alice/a"]).unwrap();
    assert_eq!(cluster.coffer("alice", &["cat", "/alice/a/b/renamed"]).unwrap(), "two");
    let stat = cluster.coffer("alice", &["stat", "/alice/a/b/renamed", "--json"]).unwrap();
    let stat: serde_json::Value = serde_json::from_str(&stat).unwrap();
    assert_eq!((&stat["size"], &stat["version"]), (&3.into(), &4.into()));

    // Data and the session survive a graceful restart.
    cluster.stop().unwrap();
    cluster.start_again().unwrap();
    assert_eq!(cluster.coffer("alice", &["cat", "/alice/a/b/renamed"]).unwrap(), "two");
    cluster.coffer("alice", &["logout"]).unwrap();
    assert_eq!(cluster.run("alice", &["ls", "/alice"]).unwrap().status.code(), Some(8));
    cluster.coffer("alice", &["login", "alice"]).unwrap();
    assert_eq!(cluster.coffer("alice", &["cat", "/alice/a/b/renamed"]).unwrap(), "two");
}

#[test]
fn tree_find_du_and_df_report_contents() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let tree = work.join("tree");
    fs::create_dir_all(tree.join("photos/2026")).unwrap();
    fs::write(tree.join("photos/2026/Sea.JPG"), vec![1; 5000]).unwrap();
    fs::write(tree.join("photos/2026/sky.jpg"), vec![2; 70]).unwrap();
    fs::write(tree.join("notes.txt"), "seven b").unwrap();
    symlink("notes.txt", tree.join("zlink")).unwrap();
    cluster.coffer("alice", &["put", "-r", tree.to_str().unwrap(), "/alice/tree"]).unwrap();

    let coffer = |args: &[&str]| cluster.coffer("alice", args).unwrap();
    let lines = |args: &[&str]| -> Vec<String> {
        coffer(args).lines().map(|line| line.trim().to_owned()).collect()
    };
    let expected_tree = "/alice/tree\n├── notes.txt\n├── photos/\n│   └── 2026/\n│       ├── Sea.JPG\n\
                 │       └── sky.jpg\n└── zlink@\n2 directories, 4 files\n";
    assert_eq!(coffer(&["tree", "/alice/tree"]), expected_tree);
    let shallow = "/\n└── alice/\n    └── tree/\n2 directories, 0 files\n";
    assert_eq!(coffer(&["tree", "-L", "2"]), shallow);

    assert_eq!(lines(&["find", "--name", "*.jpg"]), ["/alice/tree/photos/2026/sky.jpg"]);
    let both_photos = ["/alice/tree/photos/2026/Sea.JPG", "/alice/tree/photos/2026/sky.jpg"];
    assert_eq!(lines(&["find", "/alice", "-i", "--name", "s*.jpg"]), both_photos);
    assert_eq!(lines(&["find", "--type", "l"]), ["/alice/tree/zlink"]);
    assert_eq!(lines(&["find", "--min-size", "71"]), both_photos[..1]);
    assert_eq!(lines(&["find", "--type", "f", "--max-size", "7"]), ["/alice/tree/notes.txt"]);
    let rejected = cluster.run("alice", &["find", "--name", "[a"]).unwrap();
    assert_eq!(rejected.status.code(), Some(11), "{rejected:?}");

    assert_eq!(lines(&["du", "-s", "/alice/tree"]), ["5086  /alice/tree"]);
    let expected_sizes =
        ["5070  /alice/tree/photos/2026", "5070  /alice/tree/photos", "5086  /alice/tree"];
    assert_eq!(lines(&["du", "/alice/tree"]), expected_sizes);
    assert_eq!(lines(&["du", "/alice/tree/notes.txt"]), ["7  /alice/tree/notes.txt"]);
    let space: serde_json::Value = serde_json::from_str(&coffer(&["df", "--json"])).unwrap();
    let nodes = space["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 3);
    assert!(nodes.iter().all(|node| node["capacity_bytes"].as_u64() > Some(0)), "{space}");
}

/// Proves S30 of docs/semantics.md.
#[test]
fn recovery_code_resets_password() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    let file = |name: &str, text: &str| {
        let path = work.join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let code_of = |out: String| {
        let value: serde_json::Value = serde_json::from_str(&out).unwrap();
        value["recovery_code"].as_str().unwrap().to_owned()
    };
    let first_code = code_of(cluster.coffer("alice", &["register", "alice", "--json"]).unwrap());
    let bob_code = code_of(cluster.coffer("bob", &["register", "bob", "--json"]).unwrap());
    let note = file("note", "kept");
    cluster.coffer("alice", &["put", &note, "/alice/note"]).unwrap();

    let (new, third_password) = (file("new", "quite another one\n"), file("newer", "one more"));
    let recover = |user: &str, code: &str, password: &str| {
        let code = file("code", code);
        let args =
            ["recover", user, "--json", "--code-file", &code, "--new-password-file", password];
        cluster.run("elsewhere", &args).unwrap()
    };
    assert_eq!(recover("alice", &bob_code, &new).status.code(), Some(7), "another user's code");
    assert_eq!(recover("alice", &first_code[1..], &new).status.code(), Some(11), "not a code");
    assert_eq!(recover("nobody", &first_code, &new).status.code(), Some(3), "no such user");
    // A failed attempt has changed nothing.
    cluster.coffer("alice", &["login", "alice"]).unwrap();

    let recovered = recover("alice", &first_code.to_lowercase(), &new);
    assert!(recovered.status.success(), "{recovered:?}");
    let second_code = code_of(String::from_utf8(recovered.stdout).unwrap());
    assert_ne!(first_code, second_code);
    assert_eq!(cluster.coffer("elsewhere", &["cat", "/alice/note"]).unwrap(), "kept");
    assert_eq!(
        cluster.run("alice", &["cat", "/alice/note"]).unwrap().status.code(),
        Some(8),
        "S30"
    );
    assert_eq!(cluster.run("alice", &["login", "alice"]).unwrap().status.code(), Some(7));
    assert_eq!(
        recover("alice", &first_code, &third_password).status.code(),
        Some(7),
        "the previous code"
    );
    cluster.coffer("elsewhere", &["login", "alice", "--password-file", &new]).unwrap();
    assert!(recover("alice", &second_code, &third_password).status.success());
    cluster.coffer("elsewhere", &["login", "alice", "--password-file", &third_password]).unwrap();
    assert_eq!(cluster.coffer("elsewhere", &["cat", "/alice/note"]).unwrap(), "kept");

    // Replacing only the recovery code revokes the old code and keeps sessions open.
    let new_code = cluster.coffer("bob", &["passwd", "--new-code", "--json"]).unwrap();
    cluster.coffer("bob", &["ls", "/bob"]).unwrap();
    assert_eq!(recover("bob", &bob_code, &new).status.code(), Some(7), "the code that was seen");
    assert!(recover("bob", &code_of(new_code), &new).status.success());
}

/// `passwd --new-keys` keeps the current session, the data and the shares, and ends other sessions. `--keep-sessions`
/// leaves them open.
/// Proves S30, S65 of docs/semantics.md.
#[test]
fn new_keys_end_only_other_sessions() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    let file = |name: &str, text: &str| {
        let path = work.join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let first = file("first", "the first one");
    for user in ["alice", "bob"] {
        cluster.coffer(user, &["register", user, "--password-file", &first]).unwrap();
    }
    let (note, new, third_password) =
        (file("note", "kept"), file("new", "another"), file("newer", "a third"));
    cluster.coffer("alice", &["mkdir", "/alice/d"]).unwrap();
    cluster.coffer("alice", &["put", &note, "/alice/d/note"]).unwrap();
    cluster.coffer("alice", &["share", "/alice/d", "bob", "--role", "writer"]).unwrap();
    cluster.coffer("elsewhere", &["login", "alice", "--password-file", &first]).unwrap();
    let read = |user: &str| cluster.run(user, &["cat", "/alice/d/note"]).unwrap();
    let passwords = ["--password-file", &first, "--new-password-file", &new];
    cluster.coffer("alice", &[&["passwd", "--keep-sessions"][..], &passwords].concat()).unwrap();
    assert!(read("elsewhere").status.success());

    let before = cluster.coffer("bob", &["fingerprint", "alice"]).unwrap();
    let args = [
        "passwd",
        "--new-keys",
        "--json",
        "--password-file",
        &new,
        "--new-password-file",
        &third_password,
    ];
    let output: serde_json::Value =
        serde_json::from_str(&cluster.coffer("alice", &args).unwrap()).unwrap();
    assert!(output["recovery_code"].is_string(), "{output}");
    assert_eq!(read("elsewhere").status.code(), Some(8));
    for user in ["alice", "bob"] {
        assert_eq!(read(user).stdout, b"kept", "{user}");
        cluster.coffer(user, &["put", &note, &format!("/alice/d/by-{user}")]).unwrap();
    }
    assert_eq!(cluster.coffer("alice", &["cat", "/alice/d/by-bob"]).unwrap(), "kept");
    let after = cluster.coffer("bob", &["fingerprint", "alice"]).unwrap();
    assert_ne!(before, after);
    assert_eq!(after, cluster.coffer("alice", &["fingerprint"]).unwrap());
}

#[test]
fn old_password_fails_after_change() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let (new, wrong_password) = (work.join("new"), work.join("wrong"));
    fs::write(&new, "quite another one\n").unwrap();
    fs::write(&wrong_password, "not it").unwrap();
    let (new, wrong_password) = (new.to_str().unwrap(), wrong_password.to_str().unwrap());
    let note = work.join("note");
    fs::write(&note, "kept").unwrap();
    cluster.coffer("alice", &["put", note.to_str().unwrap(), "/alice/note"]).unwrap();

    let rejected = ["passwd", "--password-file", wrong_password, "--new-password-file", new];
    assert_eq!(cluster.run("alice", &rejected).unwrap().status.code(), Some(7));
    cluster.coffer("alice", &["passwd", "--new-password-file", new]).unwrap();
    // The current session continues, and new logins need the new password.
    assert_eq!(cluster.coffer("alice", &["cat", "/alice/note"]).unwrap(), "kept");
    let old =
        cluster.run("elsewhere", &["login", "alice", "--password-file", wrong_password]).unwrap();
    assert_eq!(old.status.code(), Some(7));
    assert_eq!(cluster.run("alice", &["login", "alice"]).unwrap().status.code(), Some(7));
    cluster.coffer("elsewhere", &["login", "alice", "--password-file", new]).unwrap();
    assert_eq!(cluster.coffer("elsewhere", &["cat", "/alice/note"]).unwrap(), "kept");
}
