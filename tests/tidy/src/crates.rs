//! Which crates may depend on which.

use crate::{production, read};

/// Each crate's directory, and the workspace crates that it may use besides `model`.
const ALLOWED: &[(&str, &str)] = &[
    ("crates/model", ""),
    ("crates/crypto", ""),
    ("crates/metadata-core", ""),
    ("crates/detect", ""),
    ("crates/discovery", ""),
    ("crates/kubernetes", ""),
    ("crates/service", ""),
    ("proto", ""),
    ("crates/login", "service"),
    ("crates/join", "proto service"),
    ("crates/replication", "proto service"),
    ("crates/tickets", "proto service"),
    ("crates/authority", "proto service join metadata-core"),
    ("crates/backup", "proto service crypto login"),
    ("storage-node", "proto service join tickets"),
    ("metadata-raft", "proto service detect join login metadata-core"),
    ("crates/client", "proto service crypto replication"),
    ("crates/health", "proto service"),
    ("crates/files-api", "proto service client health"),
    ("crates/console", "proto service files-api"),
    ("crates/mount", "service client"),
    ("crates/peer", "proto service client discovery tickets"),
    ("gateway", "proto service client console discovery files-api health replication"),
];

/// Third-party crates that some of ours must not use.
const FORBIDDEN: &[(&str, &str)] = &[
    ("crates/model", "tokio tonic prost rand getrandom"),
    ("crates/crypto", "tokio tonic"),
    ("crates/detect", "tokio tonic rand getrandom"),
    ("crates/metadata-core", "tokio tonic openraft rand getrandom"),
    ("crates/client", "openraft rocksdb"),
];

/// The names in a crate's `[dependencies]`, except those that only its feature `testing` adds.
fn dependencies(dir: &str) -> Vec<String> {
    let manifest = read(format!("{dir}/Cargo.toml"));
    let (_, table) = manifest.split_once("\n[dependencies]\n").unwrap();
    let lines = table.lines().take_while(|line| !line.starts_with('['));
    let testing = manifest.lines().find(|line| line.starts_with("testing = ")).unwrap_or_default();
    let names = lines.filter_map(|line| Some(line.split_once(['.', ' '])?.0.to_owned()));
    names.filter(|name| !testing.contains(&format!("\"dep:{name}\""))).collect()
}

/// The `testing` feature would link the metadata state machine into the client.
#[test]
fn only_dev_dependencies_enable_the_feature_testing() {
    for dir in ALLOWED.iter().map(|(dir, _)| *dir).chain([".", "crates/cli"]) {
        let manifest = read(format!("{dir}/Cargo.toml"));
        for table in manifest.split("\n[").filter(|it| !it.starts_with("dev-dependencies]")) {
            assert!(!table.contains("testing\""), "{dir} enables the feature `testing`");
        }
    }
}

#[test]
fn crates_use_only_allowed_dependencies() {
    for (dir, allowed) in ALLOWED {
        for used in dependencies(dir).iter().filter_map(|name| name.strip_prefix("coffer-")) {
            assert!(
                used == "model" || allowed.split(' ').any(|it| it == used),
                "{dir} must not use {used}"
            );
        }
    }
    for (dir, forbidden) in FORBIDDEN {
        for used in dependencies(dir) {
            assert!(forbidden.split(' ').all(|it| it != used), "{dir} must not use {used}");
        }
    }
}

#[test]
fn every_library_has_dependency_rule() {
    for entry in std::fs::read_dir(crate::root().join("crates")).unwrap() {
        let dir = format!("crates/{}", entry.unwrap().file_name().display());
        assert!(
            dir == "crates/cli" || ALLOWED.iter().any(|(it, _)| *it == dir),
            "add {dir} to ALLOWED"
        );
    }
}

/// A server handles plaintext only in the files API.
#[test]
fn gateway_uses_client_only_for_files_api() {
    for (path, code) in production(&["gateway/src"]) {
        assert!(
            path.ends_with("in_process.rs") || !code.contains("coffer_client"),
            "{} uses the client",
            path.display()
        );
    }
}
