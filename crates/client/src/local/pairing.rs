//! Matches remote names to local entries. Every command uses this module, in both directions.
//!
//! Local names are read from the directory, never guessed. A remote name pairs with the local name that equals it in
//! NFC. Failing that, on a case-insensitive disk, it pairs with one that differs only in case. Each local name pairs at
//! most once; any further remote name is a collision.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use coffer_model::name::{FileName, NameError};
use unicode_normalization::UnicodeNormalization;

use crate::local::dir::LocalDir;
use crate::types::error::ClientError;

/// Maximum entries per directory, since their names are held in memory.
pub(crate) const NAMES_MAX: usize = 10_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalName {
    /// The normalised name, as stored remotely.
    pub(crate) name: FileName,
    /// The name as spelled on disk.
    pub(crate) spelling: OsString,
}

/// All names in one local directory.
#[derive(Default)]
pub(crate) struct LocalNames {
    spellings: BTreeMap<FileName, OsString>,
    /// The names by their lower-case form, if the disk is case-insensitive.
    lower_case: Option<BTreeMap<String, FileName>>,
    /// Local names that normalise to the same name as an entry of `spellings`, which prefers the NFC form.
    pub(crate) twins: Vec<LocalName>,
    /// Names that cannot be stored, as text in NFC.
    pub(crate) invalid: Vec<(String, NameError)>,
}

impl LocalNames {
    /// Reads the names in a directory. Blocks.
    pub(crate) fn read(dir: &LocalDir) -> Result<Self, ClientError> {
        let folds_case = dir.disk().folds_case;
        Ok(Self::new(spellings(dir)?, folds_case))
    }

    fn new(mut spellings: Vec<OsString>, folds_case: bool) -> Self {
        let mut names = Self::default();
        spellings.sort_unstable();
        for mut spelling in spellings {
            match FileName::from_bytes(spelling.as_bytes()).map(|name| names.spellings.entry(name))
            {
                Ok(Entry::Vacant(vacant)) => _ = vacant.insert(spelling),
                Ok(Entry::Occupied(mut occupied)) => {
                    if spelling == occupied.key().as_str() {
                        spelling = occupied.insert(spelling);
                    }
                    names.twins.push(LocalName { name: occupied.key().clone(), spelling });
                }
                Err(why) => names.invalid.push((spelling.to_string_lossy().nfc().collect(), why)),
            }
        }
        let lower = |name: &FileName| (name.as_str().to_lowercase(), name.clone());
        names.lower_case = folds_case.then(|| names.spellings.keys().map(lower).collect());
        names
    }

    /// The local name that matches a remote one, ignoring other remote names.
    pub(crate) fn find(&self, remote: &FileName) -> Option<LocalName> {
        let (name, spelling) = self.spellings.get_key_value(remote).or_else(|| {
            let name = self.lower_case.as_ref()?.get(&remote.as_str().to_lowercase())?;
            self.spellings.get_key_value(name)
        })?;
        Some(LocalName { name: name.clone(), spelling: spelling.clone() })
    }

    /// The local names that are valid remotely, sorted.
    pub(crate) fn storable(&self) -> impl Iterator<Item = LocalName> {
        let local = |(name, spelling): (&FileName, &OsString)| LocalName {
            name: name.clone(),
            spelling: spelling.clone(),
        };
        self.spellings.iter().map(local)
    }
}

/// The result of matching a remote name to a local one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Partner {
    Local(LocalName),
    Absent,
    /// The local file system cannot distinguish the name from another remote name.
    Collision,
}

/// Pairs the names of a remote directory, which arrive in any order, with those of a local one. `T` is the caller's
/// data for each name.
pub(crate) struct Pairing<T> {
    pub(crate) local: LocalNames,
    paired: BTreeSet<FileName>,
    /// Local names that match a skipped remote name.
    skipped: BTreeSet<FileName>,
    /// For each local name, the first remote name that differs only in case. It pairs unless the exact name follows.
    waiting: BTreeMap<FileName, (T, LocalName)>,
    /// The case-folded remote names seen so far, if the file system is case-insensitive.
    taken: BTreeSet<String>,
}

impl<T> Pairing<T> {
    pub(crate) fn new(local: LocalNames) -> Self {
        let (paired, skipped) = (BTreeSet::new(), BTreeSet::new());
        Self { local, paired, skipped, waiting: BTreeMap::new(), taken: BTreeSet::new() }
    }

    /// Pairs a remote name. Returns `None` if the result depends on later names; [`Self::finish`] then returns it.
    pub(crate) fn pair(&mut self, remote: &FileName, item: T) -> Option<(T, Partner)> {
        // Some disks also equate `ß` with `ss`. Such names are never paired, but do collide.
        let is_first = self.local.lower_case.is_none()
            || self.taken.insert(remote.as_str().to_uppercase().to_lowercase());
        let partner = match self.local.find(remote) {
            Some(local) if local.name == *remote => {
                self.paired.insert(local.name.clone());
                Partner::Local(local)
            }
            Some(local) if !self.waiting.contains_key(&local.name) => {
                self.waiting.insert(local.name.clone(), (item, local));
                return None;
            }
            None if is_first => Partner::Absent,
            _ => Partner::Collision,
        };
        Some((item, partner))
    }

    /// Records a remote name that the filter excludes. It causes no collision, and its local match does not count as
    /// unpaired.
    pub(crate) fn skip(&mut self, remote: &FileName) {
        self.skipped.extend(self.local.find(remote).map(|local| local.name));
    }

    /// Pairs the remaining names, after the last remote one.
    pub(crate) fn finish(&mut self) -> Vec<(T, Partner)> {
        let pair = |(name, (item, local))| match self.paired.insert(name) {
            true => (item, Partner::Local(local)),
            false => (item, Partner::Collision),
        };
        std::mem::take(&mut self.waiting).into_iter().map(pair).collect()
    }

    /// Whether no remote name matches this local one.
    pub(crate) fn is_unpaired(&self, local: &LocalName) -> bool {
        !self.paired.contains(&local.name) && !self.skipped.contains(&local.name)
    }
}

/// The on-disk Unicode form of `name` in `dir`, or `name` itself if there is no such entry. Does not fold case. Blocks.
pub(crate) fn spelling_in(dir: &LocalDir, name: OsString) -> Result<OsString, ClientError> {
    let Ok(remote) = FileName::from_bytes(name.as_bytes()) else { return Ok(name) };
    if name.is_ascii() || dir.try_stat(&name)?.is_some() {
        return Ok(name);
    }
    Ok(LocalNames::new(spellings(dir)?, false).find(&remote).map_or(name, |local| local.spelling))
}

fn spellings(dir: &LocalDir) -> Result<Vec<OsString>, ClientError> {
    let spellings: Vec<_> = dir.names()?.take(NAMES_MAX + 1).collect::<Result<_, _>>()?;
    if spellings.len() > NAMES_MAX { Err(too_many_names()) } else { Ok(spellings) }
}

pub(crate) fn too_many_names() -> ClientError {
    ClientError::Unsupported { what: format!("a directory with more than {NAMES_MAX} entries") }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats the result: `remote=spelling` for a pair, `remote!` for a collision, and `+remote` or `-spelling` if
    /// unpaired.
    fn paired(folds_case: bool, local: &str, remote: &str) -> String {
        let local = local.split_whitespace().map(OsString::from).collect();
        let mut pairing = Pairing::new(LocalNames::new(local, folds_case));
        let pair = |name| pairing.pair(&str::parse(name).unwrap(), name);
        let mut pairs: Vec<_> = remote.split_whitespace().filter_map(pair).collect();
        pairs.extend(pairing.finish());
        let pairs = pairs.into_iter().map(|(remote, partner)| match partner {
            Partner::Local(local) => format!("{remote}={}", local.spelling.display()),
            Partner::Absent => format!("+{remote}"),
            Partner::Collision => format!("{remote}!"),
        });
        let unpaired = pairing.local.storable().filter(|local| pairing.is_unpaired(local));
        let unpaired = unpaired.map(|local| format!("-{}", local.spelling.display()));
        pairs.chain(unpaired).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn names_pair_by_nfc_then_case() {
        for (folds_case, local, remote, expected) in [
            (false, "e\u{301}", "é", "é=e\u{301}"),
            (false, "e\u{301} é", "é", "é=é"),
            (false, "a", "A", "+A -a"),
            (true, "a", "A", "A=a"),
            (true, "E\u{301}", "é", "é=E\u{301}"),
            (true, "a", "A a", "a=a A!"),
            (true, "a", "a A", "a=a A!"),
            (true, "ab", "Ab AB", "AB! Ab=ab"),
            (true, "", "A a", "+A a!"),
            (true, "Maße", "Masse", "+Masse -Maße"),
            (true, "Maße Masse", "Masse Maße", "Masse=Masse Maße=Maße"),
        ] {
            assert_eq!(paired(folds_case, local, remote), expected, "{local} with {remote}");
        }
    }
}
