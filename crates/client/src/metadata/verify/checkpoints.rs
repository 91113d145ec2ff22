//! The access records that this machine has verified, so that it follows a long history only once. The file is a cache: if it is
//! lost or damaged, the history is verified again.
//!
//! ```text
//! checkpoints = borsh { format: u8 = 1, Vec<{ digest: [u8; 32], delegations: Map<Set<inode>, u64> }> }, oldest first
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use parking_lot::{Mutex, MutexGuard};

use super::record::Delegations;

/// Limits the file to about 300 KiB. The oldest checkpoints are dropped first.
const CHECKPOINTS_MAX: usize = 8192;
const FORMAT: u8 = 1;

/// The checkpoints of one user in one cluster, loaded on first use.
pub(crate) struct Checkpoints {
    path: Option<PathBuf>,
    loaded: OnceLock<Mutex<Loaded>>,
}

#[derive(Default)]
struct Loaded {
    records: BTreeMap<Hash, Delegations>,
    order: VecDeque<Hash>,
    is_changed: bool,
}

impl Checkpoints {
    /// Without a path, checkpoints are kept in memory only.
    pub(crate) const fn at(path: Option<PathBuf>) -> Self {
        Self { path, loaded: OnceLock::new() }
    }

    pub(super) fn get(&self, digest: &Hash) -> Option<Delegations> {
        self.lock().records.get(digest).cloned()
    }

    pub(super) fn insert(&self, digest: Hash, delegations: Delegations) {
        let mut loaded = self.lock();
        if loaded.records.insert(digest, delegations).is_none() {
            loaded.order.push_back(digest);
            loaded.is_changed = true;
        }
        if loaded.order.len() > CHECKPOINTS_MAX
            && let Some(oldest) = loaded.order.pop_front()
        {
            loaded.records.remove(&oldest);
        }
    }

    /// Writes the file if there are new checkpoints. Blocks.
    pub(crate) fn save(&self) {
        let (Some(path), Some(_)) = (&self.path, self.loaded.get()) else { return };
        let mut loaded = self.lock();
        if !std::mem::take(&mut loaded.is_changed) {
            return;
        }
        let records: Vec<_> =
            loaded.order.iter().filter_map(|digest| loaded.records.get_key_value(digest)).collect();
        let bytes = encode(&(FORMAT, records));
        drop(loaded);
        if let Err(error) = write_atomically(path, &bytes, PRIVATE_FILE) {
            tracing::debug!(%error, "cannot save the checkpoints of access records");
        }
    }

    fn lock(&self) -> MutexGuard<'_, Loaded> {
        let load = || Mutex::new(self.path.as_deref().and_then(load).unwrap_or_default());
        self.loaded.get_or_init(load).lock()
    }
}

fn load(path: &Path) -> Option<Loaded> {
    let (format, records): (u8, Vec<(Hash, Delegations)>) =
        decode("checkpoints", &std::fs::read(path).ok()?).ok()?;
    let order = records.iter().map(|(digest, _)| *digest).collect();
    (format == FORMAT).then(|| Loaded {
        records: records.into_iter().collect(),
        order,
        is_changed: false,
    })
}
