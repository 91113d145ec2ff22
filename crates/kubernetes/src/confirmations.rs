//! The entries of `upgrade.confirmed`. Each applies to one upgrade.
//!
//! `--reuse-values` and values files carry entries into later upgrades, so an entry that the installed release already
//! has is ignored. A suffix (`coffer-storage-0@2`) makes a new entry for the same subject. Helm's revision number
//! cannot do this job: tools that use `helm template` always render revision 1.

use std::collections::BTreeSet;

/// The entries of the new release, and those of the installed one.
#[derive(Clone, Copy)]
pub(crate) struct Confirmations<'a> {
    pub(crate) given: &'a BTreeSet<String>,
    pub(crate) used: &'a BTreeSet<String>,
}

impl Confirmations<'_> {
    /// Whether `subject` is confirmed for this upgrade.
    pub(crate) fn covers(self, subject: &str) -> bool {
        self.given.difference(self.used).any(|entry| entry.split('@').next() == Some(subject))
    }

    /// The list that confirms `subjects` too; empty if there are none.
    pub(crate) fn extended(self, subjects: impl Iterator<Item = String>) -> BTreeSet<String> {
        let mut entries: BTreeSet<String> = subjects.map(|it| self.unused_entry(&it)).collect();
        if !entries.is_empty() {
            entries.extend(self.given.difference(self.used).cloned());
        }
        entries
    }

    fn unused_entry(self, subject: &str) -> String {
        let number = |entry: &String| match entry.strip_prefix(subject)? {
            "" => Some(1),
            suffix => suffix.strip_prefix('@')?.parse::<u32>().ok(),
        };
        match self.used.iter().filter_map(number).max() {
            Some(last) => format!("{subject}@{}", u64::from(last) + 1),
            None => subject.to_owned(),
        }
    }
}
