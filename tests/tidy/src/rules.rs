//! What source files must and must not contain.

use crate::{all_sources, is_test, production, read, root};

#[test]
fn every_module_has_header() {
    for path in all_sources() {
        assert!(
            is_test(&path) || read(&path).starts_with("//!"),
            "{} has no header",
            path.display()
        );
    }
}

#[test]
fn core_has_no_io_or_clock() {
    for (path, code) in
        production(&["crates/model/src", "crates/metadata-core/src", "crates/crypto/src"])
    {
        for word in ["std::fs", "SystemTime", "Instant::now", "HashMap", "std::net"] {
            assert!(!code.contains(word), "{} uses {word}", path.display());
        }
    }
}

/// The rest of the client sees only verified types.
#[test]
fn only_verify_module_reads_directory_responses() {
    for (path, code) in production(&["crates/client/src"]) {
        let inside = path.to_str().unwrap().trim_start_matches("crates/client/src/");
        if inside.starts_with("metadata/verify") || inside.starts_with("transport") {
            continue;
        }
        for wire in [
            "answer::Answer",
            "query::Query",
            "pb::ReadRequest",
            "pb::ListRequest",
            "pb::ListVersionsRequest",
            "pb::Entry",
            "pb::Vault",
            "pb::ProvenLeaf",
        ] {
            assert!(!code.contains(wire), "{inside} uses {wire}");
        }
    }
}

#[test]
fn no_test_is_ignored() {
    for path in all_sources() {
        assert!(
            !read(&path).contains(concat!("#[", "ignore")),
            "{} ignores a test",
            path.display()
        );
    }
}

#[test]
fn debug_assertions_are_enabled_where_they_are_used() {
    let profiles = read("Cargo.toml");
    for (path, code) in
        production(&["crates", "proto/src", "storage-node", "metadata-raft", "gateway"])
    {
        if !code.contains("debug_assert") {
            continue;
        }
        let mut manifests = path.ancestors().map(|dir| dir.join("Cargo.toml"));
        let manifest = read(manifests.find(|it| root().join(it).exists()).unwrap());
        let package = manifest.split('"').nth(1).unwrap();
        let is_enabled = profiles.lines().any(|line| {
            line.split(['.', ' ']).next() == Some(package)
                && line.contains("debug-assertions = true")
        });
        assert!(
            is_enabled,
            "{} needs debug assertions for {package} in Cargo.toml",
            path.display()
        );
    }
}
