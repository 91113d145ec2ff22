//! Complete encrypted replicas of files, on a machine that lends disk space. They speed up reads and can restore chunks
//! that the storage nodes have lost. The cluster never relies on them for durability.

use std::collections::HashSet;
use std::sync::Arc;

use coffer_crypto::content::INLINE_BYTES_MAX;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::InodeId;
use coffer_model::manifest::SlotChunk;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;

use crate::chunk::transfer::Fetched;
use crate::file::reader::Content;
use crate::file::upload::blocking;
use crate::local::cache::ChunkCache;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::stat::Stat;
use crate::util::boxed;
use crate::util::rate_limit::RateLimit;

/// Upper bound on the encryption overhead of a chunk, in bytes.
const CHUNK_OVERHEAD_MAX: u64 = 256;

/// The result of one replication round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LendReport {
    /// Files with a complete local replica.
    pub files: u64,
    /// Files without a complete replica, for lack of space or because a chunk is unavailable.
    pub missing: u64,
    /// Lost chunks that were restored to the storage nodes.
    pub restored: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct LendOptions {
    /// Whether to check each chunk on the storage nodes and upload those that are missing.
    pub restores: bool,
    /// Download rate limit; 0 is unlimited.
    pub bytes_per_second: u64,
}

/// Whether a file fits into the cache.
enum SpaceCheck {
    Enough,
    /// `has_some` is set if some of the file's chunks are already cached.
    Insufficient {
        has_some: bool,
    },
}

/// State of one pass over all lent folders.
struct Round<'a> {
    cache: &'a Arc<ChunkCache>,
    restores: bool,
    limit: RateLimit,
    lent: LendReport,
    /// The file versions seen in this round.
    current: HashSet<(InodeId, u64)>,
    /// Files whose current version is incomplete locally. Replicas of their previous versions are kept, as they may
    /// share chunks.
    unfinished: HashSet<InodeId>,
}

impl Round<'_> {
    /// Records a file as current, and returns whether it can be skipped: it is stored inline or is already replicated.
    async fn has(&mut self, stat: &Stat) -> Result<bool, ClientError> {
        if stat.length <= u64::try_from(INLINE_BYTES_MAX).unwrap_or(u64::MAX) {
            return Ok(true);
        }
        let (Some(inode), version) = (stat.inode, stat.version) else { return Ok(false) };
        self.current.insert((inode, version));
        let local_cache = Arc::clone(self.cache);
        Ok(!self.restores && blocking(move || Ok(local_cache.has_file(inode, version))).await?)
    }
}

impl Session {
    /// Replicates the current versions of all files below `paths`. If every walk succeeds, removes all other replicas.
    #[boxed]
    pub async fn lend(
        &self,
        paths: &[RemotePath],
        cache: &Arc<ChunkCache>,
        options: &LendOptions,
    ) -> Result<LendReport, ClientError> {
        let mut round = Round {
            cache,
            restores: options.restores,
            limit: RateLimit::new(options.bytes_per_second),
            lent: LendReport::default(),
            current: HashSet::new(),
            unfinished: HashSet::new(),
        };
        let mut failure = None;
        for path in paths {
            // Continue with the other folders after a failure.
            failure = failure.or(self.lend_tree(path, &mut round).await.err());
        }
        if let Some(error) = failure {
            return Err(error);
        }
        let (cache, current, unfinished) = (Arc::clone(cache), round.current, round.unfinished);
        let is_wanted =
            move |file: (InodeId, u64)| current.contains(&file) || unfinished.contains(&file.0);
        if let Err(error) = blocking(move || Ok(cache.retain(is_wanted))).await? {
            tracing::warn!(%error, "cannot remove outdated replicas");
        }
        Ok(round.lent)
    }

    async fn lend_tree(&self, path: &RemotePath, round: &mut Round<'_>) -> Result<(), ClientError> {
        let (first, mut walk) = self.walk_tree(path, usize::MAX).await?;
        let mut next = Some(first);
        while let Some(visit) = next {
            if visit.stat.kind == Kind::File && round.has(&visit.stat).await? {
                round.lent.files += 1;
            } else if visit.stat.kind == Kind::File {
                round.unfinished.extend(visit.stat.inode);
                match self.lend_file(&visit.path, round).await {
                    Ok(true) => round.lent.files += 1,
                    Ok(false) => round.lent.missing += 1,
                    // The file was removed, or access was revoked.
                    Err(ClientError::NotFound { .. } | ClientError::Denied { .. }) => {}
                    Err(error) if error.is_temporary() || error.is_fatal() => return Err(error),
                    Err(error) => {
                        tracing::debug!(%error, "cannot replicate a file");
                        round.lent.missing += 1;
                    }
                }
            }
            next = walk.next().await?;
        }
        Ok(())
    }

    /// Replicates a file. Returns whether the replica is complete.
    async fn lend_file(
        &self,
        path: &RemotePath,
        round: &mut Round<'_>,
    ) -> Result<bool, ClientError> {
        let (found, content) = self.content(path, None).await?;
        round.current.insert((content.inode, content.head.version));
        let (home, cache) = (found.vault.inode(), round.cache);
        let (mut ids, mut from) = (Vec::new(), 0);
        if let SpaceCheck::Insufficient { has_some } = self.check_space(&content, cache).await? {
            if !has_some {
                round.unfinished.remove(&content.inode);
            }
            return Ok(false);
        }
        while from < content.head.slots {
            let (slots, to) = self.chunks_of(&content, from).await?;
            for (_, chunk) in slots {
                ids.push(chunk.chunk);
                let (local_cache, id) = (Arc::clone(cache), chunk.chunk);
                // Read the cached chunk only if it may have to be restored.
                let restores = round.restores;
                let cached = blocking(move || {
                    Ok(match restores {
                        true => local_cache.get(&id),
                        false => local_cache.has(&id).then(Vec::new),
                    })
                });
                match cached.await? {
                    Some(sealed) if restores => {
                        let sealed = SealedChunk::check(id, sealed);
                        let Ok(sealed) = sealed else { continue };
                        match self.chunks().store(home, sealed.into(), true).await {
                            Ok(stored) => round.lent.restored += u64::from(stored.sent),
                            Err(error) if error.is_temporary() => return Err(error),
                            // A user with read-only access cannot restore chunks.
                            Err(_) => {}
                        }
                    }
                    Some(_) => {}
                    None => {
                        round.limit.wait(chunk.length).await;
                        let Some(sealed) = self.fetch_sealed(&content, from, &chunk).await? else {
                            return Ok(false);
                        };
                        let local_cache = Arc::clone(cache);
                        blocking(move || {
                            local_cache.put(&id, sealed.bytes());
                            Ok(())
                        })
                        .await?;
                    }
                }
            }
            from = to;
        }
        let (local_cache, inode, version) =
            (Arc::clone(cache), content.inode, content.head.version);
        // Inline content needs no replica.
        let is_complete =
            blocking(move || Ok(ids.is_empty() || local_cache.finish(inode, version, &ids)))
                .await?;
        if is_complete {
            round.unfinished.remove(&inode);
        }
        Ok(is_complete)
    }

    /// Checks whether a file's missing chunks fit into the cache. A file that does not fit is not started.
    async fn check_space(
        &self,
        content: &Content,
        cache: &Arc<ChunkCache>,
    ) -> Result<SpaceCheck, ClientError> {
        if cache.fits(
            content.length.saturating_add(content.head.slots.saturating_mul(CHUNK_OVERHEAD_MAX)),
        ) {
            return Ok(SpaceCheck::Enough);
        }
        let (mut missing_bytes, mut total_bytes, mut from) = (0u64, 0u64, 0);
        while from < content.head.slots {
            let (slots, to) = self.chunks_of(content, from).await?;
            total_bytes += slots.iter().map(|(_, chunk)| u64::from(chunk.length)).sum::<u64>();
            let local_cache = Arc::clone(cache);
            let bytes = blocking(move || {
                let uncached = slots.iter().filter(|(_, chunk)| !local_cache.has(&chunk.chunk));
                Ok(uncached.map(|(_, chunk)| u64::from(chunk.length)).sum::<u64>())
            });
            missing_bytes = missing_bytes.saturating_add(bytes.await?);
            from = to;
        }
        Ok(if cache.fits(missing_bytes) {
            SpaceCheck::Enough
        } else {
            SpaceCheck::Insufficient { has_some: missing_bytes < total_bytes }
        })
    }

    async fn fetch_sealed(
        &self,
        content: &Content,
        slot: u64,
        chunk: &SlotChunk,
    ) -> Result<Option<SealedChunk<Vec<u8>>>, ClientError> {
        let _permit = self.chunks().reserve_download(u64::from(chunk.length)).await?;
        self.chunks().download_limit.wait(chunk.length).await;
        let ticket = self.ticket_for(content, slot).await?;
        let fetched = self.chunks().fetch(&ticket, chunk.chunk, chunk.length).await?;
        let Fetched::Bytes(bytes) = fetched else { return Ok(None) };
        Ok(SealedChunk::check(chunk.chunk, bytes.to_vec()).ok())
    }
}
