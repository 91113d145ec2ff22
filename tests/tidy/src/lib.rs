//! Rules of the repository that no compiler checks. It has no dependencies, so it runs before anything else is built.

#![cfg(test)]

mod configuration;
mod crates;
mod layers;
mod promises;
mod rules;

use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

/// The Rust files below some directories, relative to the root.
fn sources(dirs: &[&str]) -> Vec<PathBuf> {
    let (mut found, mut pending) = (Vec::new(), Vec::from_iter(dirs.iter().map(PathBuf::from)));
    while let Some(dir) = pending.pop() {
        for entry in std::fs::read_dir(root().join(&dir)).unwrap().map(Result::unwrap) {
            let path = dir.join(entry.file_name());
            if entry.path().is_dir() && entry.file_name() != "node_modules" {
                pending.push(path);
            } else if path.extension().is_some_and(|it| it == "rs") {
                found.push(path);
            }
        }
    }
    found
}

fn all_sources() -> Vec<PathBuf> {
    sources(&["crates", "proto/src", "storage-node", "metadata-raft", "gateway", "tests"])
}

fn is_test(path: &Path) -> bool {
    path.with_extension("")
        .iter()
        .any(|part| ["tests", "testing", "vectors"].iter().any(|it| part == *it))
}

/// The files below some directories that are part of the product, without comments and test-only items.
fn production(dirs: &[&str]) -> Vec<(PathBuf, String)> {
    let files = sources(dirs).into_iter().filter(|path| !is_test(path));
    files.map(|path| (path.clone(), without_tests(&read(path)))).collect()
}

/// Strips comments and `#[cfg(test)]` items. Relies on rustfmt: an item ends on a line with the indentation of its
/// attribute.
fn without_tests(text: &str) -> String {
    let indentation = |line: &str| line.len() - line.trim_start().len();
    let (mut code, mut lines) =
        (String::new(), text.lines().filter(|line| !line.trim_start().starts_with("//")));
    while let Some(line) = lines.next() {
        if line.trim() == "#[cfg(test)]" {
            lines.find(|next| {
                indentation(next) == indentation(line) && next.ends_with([';', '}', ','])
            });
        } else {
            code.extend([line, "\n"]);
        }
    }
    code
}

#[test]
fn code_after_test_item_is_checked() {
    let text = "#[cfg(test)]\nfn helper() {\n    hidden();\n}\nfn real() {}\n";
    assert_eq!(without_tests(text), "fn real() {}\n");
}
