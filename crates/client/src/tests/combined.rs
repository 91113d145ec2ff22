//! Model-based test of all features together. Four users and two groups work on a few names, so that sharing, moves,
//! history and key rotation interact. The cluster is honest and steps never overlap, so no step may report tampering or
//! a conflict. [`secrecy`] checks that no step exposes content without announcing it.
//!
//! A run is a script with one step per line, such as `7 ann mv /ann/a /ann/b`. A failure prints the seed and the shrunk
//! script; once the fault is fixed, add the script to `combined/regressions.txt`.
//!
//! Environment variables:
//! - `COFFER_SEED`: the first seed.
//! - `SEEDS`: the number of seeds.
//! - `COFFER_SHRINK`: the number of failures to shrink; 1 by default.
//! - `COFFER_SCRIPTS`: a file to replay in place of `regressions.txt`.
//!
//! To add an operation, give it a variant, a syntax and a template in [`operations`]. The compiler then asks for its
//! effect in [`predict`] and its call in [`execute`].

use std::collections::BTreeSet;
use std::{env, fs};

use operations::{Step, TEMPLATES};

mod checks;
mod execute;
mod generate;
mod history;
mod model;
mod operations;
mod predict;
mod runner;
mod secrecy;

/// Seeds of `make test`.
const QUICK_SEEDS: u64 = 10;
/// Seeds of `make test-extended`.
const EXTENDED_SEEDS: u64 = 120;
/// Fewer seeds than this may miss an operation by chance.
const SEEDS_FOR_COVERAGE: u64 = 50;

fn setting(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |value| value.parse().unwrap())
}

/// Proves S15, S16, S53, S56, S57, S58, S61, S62, S63, S64, S66, S74, S81 of docs/semantics.md.
#[test]
#[expect(clippy::print_stderr, reason = "a long run reports each failure at once")]
fn random_scripts_match_the_model() {
    let is_extended = env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "extended");
    let count = setting("SEEDS", if is_extended { EXTENDED_SEEDS } else { QUICK_SEEDS });
    let first = setting("COFFER_SEED", 0);
    let (mut succeeded, mut failed) = (BTreeSet::new(), 0);
    for seed in first..first + count {
        let mut script = generate::script(seed);
        match runner::run(&script) {
            Ok(verbs) => succeeded.extend(verbs),
            Err(mut failure) => {
                failed += 1;
                script.retain(|step| step.label <= failure.label);
                if failed <= setting("COFFER_SHRINK", 1) {
                    (script, failure) = runner::shrink(script, failure);
                }
                let lines: String = script.into_iter().map(|step| step.line + "\n").collect();
                eprintln!("# COFFER_SEED={seed} SEEDS=1: {failure}\n{lines}");
            }
        }
    }
    assert!(failed == 0, "{failed} of {count} seeds failed");
    if count >= SEEDS_FOR_COVERAGE {
        for (_, template) in TEMPLATES {
            let verb = template.split(' ').next().unwrap();
            assert!(succeeded.contains(verb), "`{verb}` never succeeded");
        }
    }
}

#[test]
fn recorded_scripts_match_the_model() {
    let scripts = match env::var("COFFER_SCRIPTS") {
        Ok(file) => fs::read_to_string(file).unwrap(),
        Err(_) => include_str!("combined/regressions.txt").to_owned(),
    };
    let mut reports = Vec::new();
    for text in scripts.split("\n\n") {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let mut script: Vec<Step> = lines.map(Step::parse).collect();
        generate::check_all_users(&mut script);
        reports.extend(runner::run(&script).err().map(|failure| format!("{text}\n{failure}")));
    }
    assert!(reports.is_empty(), "{}", reports.join("\n\n"));
}
