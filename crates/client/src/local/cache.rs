//! The on-disk cache of encrypted chunks that this machine serves to peers. While `coffer peer` runs, it receives the
//! chunks that the user reads and writes.
//!
//! ```text
//! lock             held by the peer that serves the cache
//! room             bytes that may still be added, decimal
//! chunks/<64 hex>  an encrypted chunk, named by its ID
//! files/<32 hex>-<version>  chunk IDs of a complete version, 32 bytes each
//! ```
//!
//! Writers and the serving peer are separate processes. Files are renamed into place when complete. Nothing is synced,
//! because a chunk is verified on every read. Files with other names are never removed.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use coffer_crypto::random::random_bytes;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::{ChunkId, InodeId};
use coffer_service::files::create_private_dir;
use parking_lot::{Mutex, MutexGuard};

/// How long the cached free space is used before it is read again.
const FREE_SPACE_TTL: Duration = Duration::from_secs(1);
/// How long a chunk that belongs to no complete file is kept.
const UNLISTED_CHUNK_TTL: Duration = Duration::from_secs(60 * 60);
/// Temporary files of interrupted writes are removed after this time.
const TEMP_FILE_TTL: Duration = Duration::from_secs(10 * 60);
const TEMP_SUFFIX: &str = ".part";
/// Eviction trims the cache to this percentage of its limit, leaving headroom for new chunks.
const FILLED_PERCENT: u64 = 90;

/// A directory of encrypted chunks.
pub struct ChunkCache {
    dir: PathBuf,
    free_space: Mutex<FreeSpace>,
}

/// This process's estimate of the cache's free space.
#[derive(Default)]
struct FreeSpace {
    left: u64,
    checked_at: Option<Instant>,
    /// The mtime of the `room` file when it was last read.
    written: Option<SystemTime>,
}

/// The exclusive lock held while a peer serves the cache.
pub struct Serving(#[expect(dead_code, reason = "dropping the file releases the lock")] File);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheState {
    /// File versions that are cached completely, newest first.
    pub files: Vec<(InodeId, u64)>,
    /// Total size of all chunks.
    pub bytes: u64,
}

impl ChunkCache {
    /// Opens the cache in `dir`, whether or not a peer serves it.
    pub fn at(dir: PathBuf) -> Self {
        Self { dir, free_space: Mutex::default() }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Opens the cache only if a peer process is serving it.
    pub(crate) fn if_served(dir: PathBuf) -> Option<Self> {
        let lock = File::open(dir.join("lock")).ok()?;
        matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)).then(|| Self::at(dir))
    }

    /// Creates the cache directory if needed, and locks it for serving. `None` if another process holds the lock.
    pub fn serve(&self) -> io::Result<Option<Serving>> {
        create_private_dir(&self.dir)?;
        for subdir in ["chunks", "files"] {
            create_private_dir(&self.dir.join(subdir))?;
        }
        let lock =
            File::options().create(true).write(true).truncate(false).open(self.dir.join("lock"))?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(Serving(lock))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Adds a chunk if there is space. Disk errors are ignored: the peer merely serves less.
    pub fn put(&self, id: &ChunkId, sealed: &[u8]) {
        let path = self.chunk(id);
        if path.exists() || !self.try_reserve(sealed.len()) {
            return;
        }
        if let Err(error) = write(&path, sealed) {
            tracing::debug!(%error, "cannot cache chunk for peers");
        }
    }

    /// Reserves `bytes` of free space, and returns whether they fit.
    fn try_reserve(&self, bytes: usize) -> bool {
        let mut free_space = self.free_space();
        let remaining = free_space.left.checked_sub(u64::try_from(bytes).unwrap_or(u64::MAX));
        free_space.left = remaining.unwrap_or(free_space.left);
        remaining.is_some()
    }

    pub(crate) fn fits(&self, bytes: u64) -> bool {
        bytes <= self.free_space().left
    }

    fn free_space(&self) -> MutexGuard<'_, FreeSpace> {
        let mut free_space = self.free_space.lock();
        if free_space.checked_at.is_none_or(|checked_at| checked_at.elapsed() >= FREE_SPACE_TTL) {
            let path = self.dir.join("room");
            let written = fs::metadata(&path).and_then(|metadata| metadata.modified()).ok();
            // Reload only if the file has changed: it excludes this process's additions until the next trim.
            if written != free_space.written || written.is_none() {
                let text = fs::read_to_string(&path).unwrap_or_default();
                *free_space =
                    FreeSpace { left: text.trim().parse().unwrap_or(0), checked_at: None, written };
            }
            free_space.checked_at = Some(Instant::now());
        }
        free_space
    }

    /// Reads and verifies a chunk. A corrupt one is removed.
    pub fn get(&self, id: &ChunkId) -> Option<Vec<u8>> {
        let path = self.chunk(id);
        let sealed = fs::read(&path).ok()?;
        match SealedChunk::check(*id, sealed) {
            Ok(sealed) => Some(sealed.into_bytes()),
            Err(_) => {
                tracing::warn!(chunk = %id, "corrupt chunk in the local cache");
                let _ = fs::remove_file(path);
                None
            }
        }
    }

    /// Whether a chunk is cached, without verifying it.
    pub fn has(&self, id: &ChunkId) -> bool {
        self.chunk(id).exists()
    }

    /// Whether a version is cached completely.
    pub(crate) fn has_file(&self, inode: InodeId, version: u64) -> bool {
        self.dir.join("files").join(format!("{inode}-{version}")).exists()
    }

    /// Records a version as complete, if all its chunks are cached.
    pub fn finish(&self, inode: InodeId, version: u64, chunks: &[ChunkId]) -> bool {
        if chunks.is_empty() || !chunks.iter().all(|id| self.has(id)) {
            return false;
        }
        let list: Vec<u8> = chunks.iter().flat_map(|id| *id.as_bytes()).collect();
        write(&self.dir.join("files").join(format!("{inode}-{version}")), &list).is_ok()
    }

    /// Evicts to below `limit`, and returns the remaining contents. Old chunks of incomplete files go first, then the
    /// oldest files.
    pub fn tidy(&self, limit: u64, now: SystemTime) -> io::Result<CacheState> {
        self.trim(limit / 100 * FILLED_PERCENT, limit, now)
    }

    /// Like [`Self::tidy`], but for storage lent to the cluster, which is filled to its limit: an evicted chunk would
    /// only be fetched again.
    pub fn tidy_lent(&self, limit: u64, now: SystemTime) -> io::Result<CacheState> {
        self.trim(limit, limit, now)
    }

    /// Removes unwanted versions, and the chunks that only they use.
    pub(crate) fn retain(&self, is_wanted: impl Fn((InodeId, u64)) -> bool) -> io::Result<()> {
        let mut files = list_files(&self.dir.join("files"))?;
        let is_unwanted =
            |it: &mut CacheFile| parse_file(&it.name).is_some_and(|file| !is_wanted(file));
        let mut unused = HashSet::new();
        for entry in files.extract_if(.., is_unwanted) {
            unused.extend(self.chunks_of(&entry));
            fs::remove_file(self.dir.join("files").join(&entry.name))?;
        }
        if unused.is_empty() {
            return Ok(());
        }
        for id in files.iter().flat_map(|entry| self.chunks_of(entry)) {
            unused.remove(&id);
        }
        for id in unused {
            // A corrupt chunk may already have been removed.
            let _ = fs::remove_file(self.chunk(&id));
        }
        Ok(())
    }

    fn chunks_of(&self, file: &CacheFile) -> Vec<ChunkId> {
        let list = fs::read(self.dir.join("files").join(&file.name)).unwrap_or_default();
        list.chunks_exact(32).filter_map(|id| ChunkId::try_from(id).ok()).collect()
    }

    fn trim(&self, target: u64, limit: u64, now: SystemTime) -> io::Result<CacheState> {
        let age = |entry: &CacheFile| now.duration_since(entry.changed).unwrap_or_default();
        let files = list_files(&self.dir.join("files"))?;
        let mut chunks: BTreeMap<ChunkId, CacheFile> = BTreeMap::new();
        for entry in list_files(&self.dir.join("chunks"))? {
            match entry.name.parse() {
                Ok(id) => drop(chunks.insert(id, entry)),
                Err(_) => self.remove_unfinished("chunks", &entry, age(&entry)),
            }
        }
        let (mut state, mut kept) = (CacheState::default(), HashSet::new());
        let mut newest: Vec<&CacheFile> = files.iter().collect();
        newest.sort_by_key(|entry| std::cmp::Reverse(entry.changed));
        for entry in newest {
            let Some(file) = parse_file(&entry.name) else {
                self.remove_unfinished("files", entry, age(entry));
                continue;
            };
            let path = self.dir.join("files").join(&entry.name);
            let ids = self.chunks_of(entry);
            let new_chunks = ids.iter().filter(|id| !kept.contains(*id));
            let bytes: Option<u64> =
                new_chunks.map(|id| chunks.get(id).map(|entry| entry.bytes)).sum();
            // A file with a missing chunk is incomplete, and is dropped.
            let fits = bytes.filter(|bytes| state.bytes + bytes <= target);
            match fits.filter(|_| !ids.is_empty()) {
                Some(bytes) => {
                    state.bytes += bytes;
                    state.files.push(file);
                    kept.extend(ids);
                }
                None => drop(fs::remove_file(path)),
            }
        }
        let mut unlisted_chunks: Vec<(&ChunkId, &CacheFile)> =
            chunks.iter().filter(|(id, _)| !kept.contains(*id)).collect();
        unlisted_chunks.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.changed));
        for (id, entry) in unlisted_chunks {
            if age(entry) < UNLISTED_CHUNK_TTL && state.bytes + entry.bytes <= target {
                state.bytes += entry.bytes;
            } else {
                let _ = fs::remove_file(self.chunk(id));
            }
        }
        write(&self.dir.join("room"), limit.saturating_sub(state.bytes).to_string().as_bytes())?;
        *self.free_space() = FreeSpace::default();
        Ok(state)
    }

    fn remove_unfinished(&self, subdir: &str, found: &CacheFile, age: Duration) {
        if found.name.ends_with(TEMP_SUFFIX) && age > TEMP_FILE_TTL {
            let _ = fs::remove_file(self.dir.join(subdir).join(&found.name));
        }
    }

    fn chunk(&self, id: &ChunkId) -> PathBuf {
        self.dir.join("chunks").join(id.to_string())
    }
}

struct CacheFile {
    name: String,
    bytes: u64,
    changed: SystemTime,
}

fn list_files(dir: &Path) -> io::Result<Vec<CacheFile>> {
    let found = |entry: io::Result<fs::DirEntry>| {
        let entry = entry.ok()?;
        // The file may have been removed concurrently.
        let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        let name = entry.file_name().into_string().ok()?;
        Some(CacheFile { name, bytes: metadata.len(), changed: metadata.modified().ok()? })
    };
    Ok(fs::read_dir(dir)?.filter_map(found).collect())
}

fn parse_file(name: &str) -> Option<(InodeId, u64)> {
    let (inode, version) = name.split_once('-')?;
    Some((inode.parse().ok()?, version.parse().ok()?))
}

/// Writes a file atomically, through a temporary name.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path =
        path.with_extension(format!("{}{TEMP_SUFFIX}", hex::encode(random_bytes::<8>())));
    let written = fs::write(&temp_path, bytes).and_then(|()| fs::rename(&temp_path, path));
    if written.is_err() {
        // Best effort: report the original error.
        let _ = fs::remove_file(&temp_path);
    }
    written
}

#[cfg(test)]
mod tests {

    use super::*;

    fn chunk(number: u8, bytes: usize) -> (ChunkId, Vec<u8>) {
        let sealed = SealedChunk::hash(vec![number; bytes]).unwrap();
        (sealed.id(), sealed.into_bytes())
    }

    /// The cache stays within its limit, evicts the oldest files first, and never removes foreign files.
    #[test]
    fn oldest_files_are_evicted_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("peer");
        let cache = ChunkCache::at(path.clone());
        assert!(ChunkCache::if_served(path.clone()).is_none(), "no peer runs");
        let serving = cache.serve().unwrap().unwrap();
        assert!(cache.serve().unwrap().is_none(), "the cache is already locked");
        cache.tidy(1000, SystemTime::now()).unwrap();
        let writer = ChunkCache::if_served(path.clone()).unwrap();
        let file = |number: u8| (InodeId::from_bytes([number; 16]), 7);
        let foreign = path.join("chunks/holiday.jpg");
        fs::write(&foreign, "mine").unwrap();
        for number in 1..=3 {
            let (id, sealed) = chunk(number, 400);
            writer.put(&id, &sealed);
            let (inode, version) = file(number);
            assert_eq!(
                writer.finish(inode, version, &[id]),
                number < 3,
                "the third file does not fit"
            );
            let old = File::open(path.join("files").join(format!("{inode}-7")));
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(number.into());
            let _ = old.map(|file| file.set_modified(time).unwrap());
        }
        let state = cache.tidy(1000, SystemTime::now()).unwrap();
        assert_eq!(state, CacheState { files: vec![file(2), file(1)], bytes: 800 });
        let state = cache.tidy(500, SystemTime::now()).unwrap();
        assert_eq!(state, CacheState { files: vec![file(2)], bytes: 400 });
        assert!(foreign.exists());
        let (id, sealed) = chunk(2, 400);
        assert_eq!(cache.get(&id), Some(sealed));
        fs::write(path.join("chunks").join(id.to_string()), "rubbish").unwrap();
        assert_eq!(cache.get(&id), None);
        assert!(!cache.has(&id), "a corrupt chunk is removed");
        assert!(cache.tidy(500, SystemTime::now()).unwrap().files.is_empty());
        drop(serving);
        assert!(ChunkCache::if_served(path).is_none());
    }
}
