//! Documented guarantees and reason codes agree with the code.

use std::collections::BTreeSet;

use crate::{all_sources, production, read};

#[test]
fn every_documented_guarantee_has_test() {
    let semantics = read("docs/semantics.md");
    let guarantees: BTreeSet<String> = semantics
        .lines()
        .filter_map(|line| line.strip_prefix("**S")?.split_once('.'))
        .map(|(number, _)| format!("S{number}"))
        .collect();
    assert!(guarantees.len() > 20, "{guarantees:?}");
    let mut proved = BTreeSet::new();
    for path in all_sources() {
        let text = read(&path);
        for line in text.lines().filter_map(|line| line.trim().strip_prefix("/// Proves ")) {
            let Some((numbers, _)) = line.split_once(" of docs/semantics.md") else { continue };
            proved.extend(numbers.split(", ").map(str::to_owned));
        }
    }
    let unproved: Vec<&String> = guarantees.difference(&proved).collect();
    assert!(unproved.is_empty(), "no test names {unproved:?}");
    let unknown: Vec<&String> = proved.difference(&guarantees).collect();
    assert!(unknown.is_empty(), "{unknown:?} are not in docs/semantics.md");
}

#[test]
fn every_reason_code_is_used_and_counted_ones_are_documented() {
    let (table, page) = (read("crates/service/src/grpc/reason.rs"), read("docs/monitoring.md"));
    let sources = production(&["crates", "storage-node", "metadata-raft", "gateway"]);
    let (counted, other) = table.rsplit_once("counted {").unwrap().1.split_once("other {").unwrap();
    for (lines, is_counted) in [(counted, true), (other, false)] {
        for (variant, name) in lines.lines().filter_map(|line| line.trim().split_once(" = ")) {
            let (path, name) = (format!("Reason::{variant}"), name.trim_matches(['"', ',']));
            assert!(sources.iter().any(|(_, code)| code.contains(&path)), "{path} is unused");
            let is_documented = page.contains(&format!("`{name}`"));
            assert!(is_documented || !is_counted, "docs/monitoring.md does not name {name}");
        }
    }
}
