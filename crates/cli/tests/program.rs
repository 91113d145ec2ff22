//! Cargo builds a program with its package's tests only if the package has an integration test. This one keeps
//! `target/debug/coffer` current for `tests/chaos` and the scripts.

#![allow(clippy::unwrap_used)]

use std::process::Command;

#[test]
fn the_program_starts() {
    let output = Command::new(env!("CARGO_BIN_EXE_coffer")).arg("version").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(env!("CARGO_PKG_VERSION")));
}
