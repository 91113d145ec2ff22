//! The Helm value `upgrade.confirmed`: a list of entries, each of which overrides a failed pre-upgrade check for one
//! upgrade.
//!
//! An entry names a *subject*: an unready pod, or a changed value as `name=value`. `--reuse-values` and values files
//! carry entries into later upgrades, so an entry that the installed release already has is ignored. A suffix
//! (`coffer-storage-0@2`) confirms the same subject again. Helm's revision number cannot be used for this: tools that
//! use `helm template` always render revision 1.

use std::collections::BTreeSet;

/// The `upgrade.confirmed` entries of the new release (`given`) and of the installed release (`used`).
#[derive(Clone, Copy)]
pub(crate) struct Confirmations<'a> {
    pub(crate) given: &'a BTreeSet<String>,
    pub(crate) used: &'a BTreeSet<String>,
}

impl Confirmations<'_> {
    /// Whether the new release confirms `subject` (a pod name or `name=value`) with an entry that no earlier upgrade
    /// used.
    pub(crate) fn covers(self, subject: &str) -> bool {
        self.given.difference(self.used).any(|entry| entry.split('@').next() == Some(subject))
    }

    /// The `upgrade.confirmed` value to suggest: the unused entries plus one for each of `subjects`. Empty if
    /// `subjects` is empty.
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
            Some(highest_suffix) => format!("{subject}@{}", u64::from(highest_suffix) + 1),
            None => subject.to_owned(),
        }
    }
}
