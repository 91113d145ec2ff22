//! Documented guarantees and reason codes agree with the code.

use std::collections::BTreeSet;

use crate::{all_sources, production, read};

/// The string literals in the value of a constant.
fn literals(file: &str, constant: &str) -> Vec<String> {
    let text = read(file);
    let (_, value) =
        text.split_once(&format!("const {constant}:")).unwrap().1.split_once('=').unwrap();
    value.split(';').next().unwrap().split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

#[test]
fn every_promise_to_users_is_proved_by_a_test_that_names_it() {
    let semantics = read("docs/semantics.md");
    let promises: BTreeSet<String> = semantics
        .lines()
        .filter_map(|line| line.strip_prefix("**S")?.split_once('.'))
        .map(|(number, _)| format!("S{number}"))
        .collect();
    assert!(promises.len() > 20, "{promises:?}");
    let mut proved = BTreeSet::new();
    for path in all_sources() {
        let text = read(&path);
        for line in text.lines().filter_map(|line| line.trim().strip_prefix("/// Proves ")) {
            let Some((numbers, _)) = line.split_once(" of docs/semantics.md") else { continue };
            proved.extend(numbers.split(", ").map(str::to_owned));
        }
    }
    let unproved: Vec<&String> = promises.difference(&proved).collect();
    assert!(unproved.is_empty(), "no test names {unproved:?}");
    let unknown: Vec<&String> = proved.difference(&promises).collect();
    assert!(unknown.is_empty(), "{unknown:?} are not in docs/semantics.md");
}

/// Whether the literal that follows this code is the reason of a refusal.
fn begins_a_reason(before: &str) -> bool {
    let before = before.trim_end();
    let ends = ["code,", "invalid(", "refused(", "unauthenticated("];
    let after_a_code = before
        .strip_suffix(',')
        .is_some_and(|before| before.trim_end_matches(char::is_alphanumeric).ends_with("Code::"));
    after_a_code || ends.iter().any(|end| before.ends_with(end)) || {
        let (pattern, arrow) = before.split_at(before.len().saturating_sub(2));
        arrow == "=>" && pattern.lines().last().is_some_and(|line| line.contains("TicketError::"))
    }
}

/// Goal: whoever watches a cluster knows every reason there is. Method: the literals that servers answer
/// with are looked for in their code, and compared with the lists and the page, both ways.
#[test]
fn every_reason_of_a_refusal_is_listed() {
    let mut answered = BTreeSet::new();
    for (_, code) in production(&[
        "crates/authority/src",
        "crates/service/src",
        "storage-node/src",
        "metadata-raft/src",
        "gateway/src",
        "crates/files-api/src",
        "crates/replication/src",
        "crates/tickets/src",
        "crates/peer/src",
    ]) {
        for (at, _) in code.match_indices('"') {
            let literal = code[at + 1..].split('"').next().unwrap();
            let is_name = literal.starts_with(|first: char| first.is_ascii_uppercase())
                && literal.chars().all(|it| it.is_ascii_uppercase() || it == '_');
            // A reason that is looked for as well is a constant of its own name.
            let is_constant = code[..at].trim_end().ends_with(&format!("const {literal}: &str ="));
            if is_name && (is_constant || begins_a_reason(&code[..at])) {
                answered.insert(literal.to_owned());
            }
        }
    }
    // It is a constant, for clients look for it as well.
    answered.insert(literals("crates/model/src/session.rs", "PROOF_EXPIRED").remove(0));
    assert!(answered.contains("TOO_SLOW") && answered.len() > 100, "{answered:?}");
    let refusals = literals("proto/src/lib.rs", "REFUSALS");
    let listed: BTreeSet<String> =
        literals("proto/src/lib.rs", "OTHER_REASONS").into_iter().chain(refusals.clone()).collect();
    let unlisted: Vec<&String> = answered.difference(&listed).collect();
    assert!(unlisted.is_empty(), "proto/src/lib.rs does not list {unlisted:?}");
    let unused: Vec<&String> = listed.difference(&answered).collect();
    assert!(unused.is_empty(), "nothing answers {unused:?}");
    let page = read("docs/operations.md");
    for reason in refusals {
        assert!(page.contains(&format!("`{reason}`")), "docs/operations.md does not name {reason}");
    }
}
