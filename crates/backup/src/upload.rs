//! Restores a backup's chunks to the storage nodes of a recovered cluster. The cluster's feed selects the chunks, so
//! purged ones are skipped. Idempotent.

use coffer_crypto::backup::BackupKey;
use coffer_proto::{CHUNK_BYTES_PER_CALL, CHUNKS_PER_CALL};

use crate::catalog::Span;
use crate::cluster::{Cluster, Source};
use crate::error::BackupError;
use crate::nodes::{BATCH, ChunkStore, id_of};
use crate::read::Backup;
use crate::wanted::Wanted;

/// Statistics of a chunk restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct Uploaded {
    pub chunks: u64,
    pub bytes: u64,
    /// Number of chunks that neither the backup nor a storage node has.
    pub lost: u64,
}

/// Stores every chunk that the cluster's files refer to.
pub async fn restore_chunks(
    backup: &Backup,
    key: &BackupKey,
    cluster: &Cluster,
) -> Result<Uploaded, BackupError> {
    restore_to(backup, key, cluster).await
}

pub(crate) async fn restore_to(
    backup: &Backup,
    key: &BackupKey,
    cluster: &impl Source,
) -> Result<Uploaded, BackupError> {
    let mut packs: Vec<&Span> = backup.catalog.series.values().flatten().collect();
    packs.sort_by_key(|pack| std::cmp::Reverse(pack.written_ms));
    if backup.catalog.series.is_empty() {
        return Err(BackupError::NotFound(
            "the backup has no chunks; it was made without --chunks".to_owned(),
        ));
    }
    cluster.refresh().await?;
    let (mut uploaded, mut after, mut wrong_key) = (Uploaded::default(), 0, None);
    let mut has_opened_pack = false;
    while after < u64::MAX {
        let list = cluster.chunks(None, after, u64::MAX).await?;
        let rows = list.chunks.iter().map(|row| id_of(row).map(|chunk| (row.position, chunk)));
        let mut wanted = Wanted::new(rows.collect::<Result<_, _>>()?);
        for pack in &packs {
            if !wanted.may_be_in(pack) {
                continue;
            }
            // Get a fresh grant per pack, so that it cannot expire during a long restore.
            let mut nodes = cluster.nodes(&cluster.chunks(None, 0, 0).await?)?;
            match upload(backup, key, pack, &mut wanted, &mut nodes, &mut uploaded).await {
                Err(error @ BackupError::WrongKey { .. }) => wrong_key = Some(error),
                // Skip the unreadable pack: another one may have the same chunks.
                Err(
                    error @ (BackupError::Damaged { .. }
                    | BackupError::Foreign(_)
                    | BackupError::Newer(_)),
                ) => {
                    tracing::warn!(%error, "skipping the rest of a pack")
                }
                result => {
                    result?;
                    has_opened_pack = true;
                }
            }
        }
        if let Some(error) = wrong_key.take().filter(|_| !wanted.chunks.is_empty()) {
            if !has_opened_pack {
                return Err(error);
            }
            // Packs from before a change of keys must not keep the other chunks from being restored.
            tracing::warn!(%error, "another backup key may restore more chunks");
        }
        // The remaining chunks may have been written after the backup: look for them on the nodes.
        let mut nodes = cluster.nodes(&cluster.chunks(None, 0, 0).await?)?;
        for batch in Vec::from_iter(wanted.chunks).chunks(BATCH) {
            uploaded.lost += (batch.len() - nodes.fetch(batch).await?.len()) as u64;
        }
        tracing::info!(chunks = uploaded.chunks, bytes = uploaded.bytes, "restored so far");
        after = list.next;
    }
    Ok(uploaded)
}

/// Stores the wanted chunks of one pack, and removes them from `wanted`.
async fn upload(
    backup: &Backup,
    key: &BackupKey,
    pack: &Span,
    wanted: &mut Wanted,
    nodes: &mut impl ChunkStore,
    uploaded: &mut Uploaded,
) -> Result<(), BackupError> {
    let mut reader = backup.inspector.reader(&pack.file, key).await?;
    let (mut batch, mut bytes) = (Vec::new(), 0);
    loop {
        let next = wanted.next_in(&mut reader).await;
        let is_last = !matches!(next, Ok(Some(_)));
        let read = next.map(|chunk| {
            bytes += chunk.as_ref().map_or(0, |chunk| chunk.bytes().len());
            batch.extend(chunk);
        });
        if is_last || bytes >= CHUNK_BYTES_PER_CALL || batch.len() == CHUNKS_PER_CALL {
            nodes.store(&batch).await?;
            (uploaded.chunks, uploaded.bytes) =
                (uploaded.chunks + batch.len() as u64, uploaded.bytes + bytes as u64);
            (batch, bytes) = (Vec::new(), 0);
        }
        if is_last {
            return read;
        }
    }
}
