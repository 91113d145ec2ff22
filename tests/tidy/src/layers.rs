//! In the large crates, a top-level module imports and calls only the modules listed before it.

use std::collections::BTreeMap;
use std::path::Path;

use crate::production;

/// (source directory, modules from lowest to highest layer, optional (type with methods in several layers, its usual
/// variable name)).
type Layered = (&'static str, &'static str, Option<(&'static str, &'static str)>);

const LAYERS: &[Layered] = &[
    (
        "crates/client/src",
        "types util local transport metadata chunk session namespace history file inodes tree peer admin account lib",
        Some(("Session", "session")),
    ),
    (
        "crates/cli/src",
        "ui context provision server bench command traced main",
        Some(("Console", "console")),
    ),
    (
        "metadata-raft/src",
        "config threads cluster storage raft audit context tasks rpc recovery member lib",
        Some(("MemberContext", "context")),
    ),
    ("crates/service/src", "cache clock config files tcp tls observe grpc process lib", None),
];

fn identifier(text: &str) -> &str {
    text.split(|it: char| !it.is_alphanumeric() && it != '_').next().unwrap()
}

/// The first name of each path that starts at the crate's root, in a module that is `depth` levels below it.
fn imports(code: &str, depth: usize) -> Vec<&str> {
    let mut names = Vec::new();
    for root in ["crate::".to_owned(), "super::".repeat(depth)] {
        for (offset, _) in code.match_indices(&root) {
            let rest = &code[offset + root.len()..];
            match rest.strip_prefix('{') {
                Some(list) => names.extend(
                    list.split(';').next().unwrap().split(',').map(|it| identifier(it.trim())),
                ),
                None => names.push(identifier(rest)),
            }
        }
    }
    names
}

/// The bodies of a type's inherent `impl` blocks.
fn impl_blocks<'a>(code: &'a str, name: &str) -> Vec<&'a str> {
    code.split(&format!("\nimpl {name} {{\n"))
        .skip(1)
        .map(|rest| rest.split("\n}\n").next().unwrap())
        .collect()
}

fn calls(code: &str, receiver: &str) -> Vec<String> {
    let code = code.lines().map(str::trim).collect::<Vec<_>>().join(" ").replace(" .", ".");
    let text_after_receiver =
        code.split(&format!("{receiver}.")).skip(1).map(str::to_owned).collect::<Vec<_>>();
    text_after_receiver
        .iter()
        .filter(|rest| rest[identifier(rest).len()..].starts_with('('))
        .map(|rest| identifier(rest).to_owned())
        .collect()
}

#[test]
fn no_layer_uses_higher_layer() {
    let mut violations = Vec::new();
    for (dir, layers, shared) in LAYERS {
        let rank = |name: &str| layers.split(' ').position(|layer| layer == name);
        let rank_of = |path: &Path| {
            let layer = identifier(path.strip_prefix(dir).unwrap().to_str().unwrap());
            rank(layer).unwrap_or_else(|| panic!("add {layer} to the layers of {dir}"))
        };
        let (files, mut methods) = (production(&[dir]), BTreeMap::new());
        for (path, code) in &files {
            for block in shared.iter().flat_map(|(name, _)| impl_blocks(code, name)) {
                methods.extend(
                    block.split(" fn ").skip(1).map(|rest| (identifier(rest), rank_of(path))),
                );
            }
        }
        for (path, code) in &files {
            let depth = path.strip_prefix(dir).unwrap().iter().count();
            let mut used: Vec<_> = imports(code, depth)
                .into_iter()
                .map(|name| (name.to_owned(), rank(name)))
                .collect();
            if let Some((name, variable)) = shared {
                let self_calls =
                    impl_blocks(code, name).into_iter().flat_map(|block| calls(block, "self"));
                used.extend(
                    self_calls
                        .chain(calls(code, variable))
                        .map(|call| (format!("{call}()"), methods.get(&*call).copied())),
                );
            }
            let higher_layer_uses =
                used.into_iter().filter(|(_, rank)| *rank > Some(rank_of(path)));
            violations.extend(
                higher_layer_uses.map(|(name, _)| format!("{} uses {name}", path.display())),
            );
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn parser_finds_all_imports_and_calls() {
    let code = "use crate::one::A;\nuse crate::{two, three::B};\nuse super::super::four;\nuse super::sibling;\n";
    assert_eq!(imports(code, 2), ["one", "two", "three", "four"]);
    assert_eq!(
        calls("session\n    .first().await; session.field.no(); session.second(1)", "session"),
        ["first", "second"]
    );
}
