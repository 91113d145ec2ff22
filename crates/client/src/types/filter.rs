//! Exclusion filters for tree operations: glob patterns and file system boundaries.

use std::ffi::OsStr;

use glob::{MatchOptions, Pattern};
use unicode_normalization::UnicodeNormalization;

use crate::types::error::ClientError;

/// `*` does not match a slash; `**` does.
const GLOB_OPTIONS: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// Selects the entries of a tree that an operation includes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Selection {
    /// Patterns that exclude a name at any depth.
    names: Vec<Pattern>,
    /// Patterns that exclude a path relative to the root.
    paths: Vec<Pattern>,
    one_file_system: bool,
}

impl Selection {
    pub const fn all() -> Self {
        Self { names: Vec::new(), paths: Vec::new(), one_file_system: false }
    }

    /// Excludes entries that match a glob (`*`, `?`, `[…]`), with everything below them. A pattern with a slash matches
    /// the path relative to the root, where `**` matches any number of directories. Other patterns match a name at any
    /// depth.
    pub fn excluding(excluded: &[String], one_file_system: bool) -> Result<Self, ClientError> {
        let mut selection = Self { one_file_system, ..Self::all() };
        for text in excluded {
            // Names are matched in NFC.
            let text: String = text.trim_end_matches('/').nfc().collect();
            let relative = text.trim_start_matches("./").trim_start_matches('/');
            let pattern = Pattern::new(relative).map_err(|error| {
                let what = format!("invalid pattern {text}: {error}");
                ClientError::Invalid { what }
            })?;
            let patterns =
                if text.contains('/') { &mut selection.paths } else { &mut selection.names };
            patterns.push(pattern);
        }
        Ok(selection)
    }

    /// Whether a name in NFC is selected, given that the directory `above` it is. Reserved names never are.
    pub(crate) fn includes(&self, above: &str, name: &str) -> bool {
        if is_reserved(OsStr::new(name))
            || self.names.iter().any(|pattern| pattern.matches_with(name, GLOB_OPTIONS))
        {
            return false;
        }
        if self.paths.is_empty() {
            return true;
        }
        let path = below(above, name);
        !self.paths.iter().any(|pattern| pattern.matches_with(&path, GLOB_OPTIONS))
    }

    /// Whether the content of a directory on `device` is selected, given the device of its parent.
    pub(crate) const fn enters(&self, device: u64, parent_device: u64) -> bool {
        !self.one_file_system || device == parent_device
    }
}

/// Joins a name to a relative path, which may be empty.
pub(crate) fn below(above: &str, name: &str) -> String {
    if above.is_empty() { name.to_owned() } else { format!("{above}/{name}") }
}

/// The directory in which a sync keeps the local files that it deletes.
pub(crate) const TRASH: &str = ".coffer-trash";

/// Whether a name is that of the local trash or of an unfinished download, and so not the user's.
pub(crate) fn is_reserved(name: &OsStr) -> bool {
    name == TRASH || is_temp_name(name)
}

pub(crate) const TEMP_PREFIX: &str = ".coffer-";

pub(crate) const TEMP_SUFFIX: &str = ".part";

/// Whether a name is that of a temporary download file.
pub(crate) fn is_temp_name(name: &OsStr) -> bool {
    name.to_str()
        .and_then(|name| name.strip_prefix(TEMP_PREFIX)?.strip_suffix(TEMP_SUFFIX))
        .is_some_and(|middle| middle.len() == 16 && middle.bytes().all(|c| c.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Patterns have the same meaning as in `rsync` and `tar`.
    #[test]
    fn patterns_exclude_matching_paths() {
        let rows: &[(&str, &[&str], &[&str])] = &[
            ("*.o", &["a.o", "deep/er/b.o", ".o"], &["a.c", "a.o/x"]),
            ("node_modules/", &["node_modules", "app/node_modules"], &["node_modules2"]),
            ("Cafe\u{301}", &["Caf\u{e9}"], &["Cafe"]),
            ("/build", &["build"], &["app/build"]),
            ("./build/", &["build"], &["app/build"]),
            ("docs/*.tmp", &["docs/a.tmp"], &["docs/deep/a.tmp", "a.tmp"]),
            ("docs/**/*.tmp", &["docs/a.tmp", "docs/deep/er/a.tmp"], &["a.tmp"]),
        ];
        for (pattern, excluded, included) in rows {
            let selection = Selection::excluding(&[(*pattern).to_owned()], false).unwrap();
            let includes = |path: &str| {
                let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
                selection.includes(above, name)
            };
            for path in *excluded {
                assert!(!includes(path), "{pattern}: {path}");
            }
            for path in *included {
                assert!(includes(path), "{pattern}: {path}");
            }
        }
        assert!(Selection::excluding(&["a[".to_owned()], false).is_err());
    }
}
