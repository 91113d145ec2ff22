//! Restores a backup's chunks to the storage nodes of a recovered cluster. The cluster's feed selects the chunks, so
//! purged ones are skipped. Idempotent.

use std::collections::BTreeSet;

use bytes::Bytes;
use coffer_crypto::backup::BackupKey;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::ChunkId;
use coffer_proto::{CHUNK_BYTES_PER_CALL, CHUNKS_PER_CALL};

use crate::catalog::Span;
use crate::cluster::Cluster;
use crate::error::BackupError;
use crate::nodes::{BATCH, Nodes, id_of};
use crate::read::Backup;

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
    let mut packs: Vec<&Span> = backup.catalog.series.values().flatten().collect();
    packs.sort_by_key(|pack| std::cmp::Reverse(pack.written_ms));
    if packs.is_empty() {
        return Err(BackupError::NotFound(
            "the backup has no chunks; it was made without --chunks".to_owned(),
        ));
    }
    cluster.refresh().await?;
    let (mut uploaded, mut after, mut wrong_key) = (Uploaded::default(), 0, None);
    while after < u64::MAX {
        let list = cluster.chunks(None, after, u64::MAX).await?;
        let mut wanted = list.chunks.iter().map(id_of).collect::<Result<BTreeSet<_>, _>>()?;
        for pack in &packs {
            let covered =
                &list.chunks[list.chunks.partition_point(|it| it.position <= pack.after)..];
            let mut covered = covered.iter().take_while(|it| it.position <= pack.until);
            if !covered.any(|it| id_of(it).is_ok_and(|id| wanted.contains(&id))) {
                continue;
            }
            // Get a fresh grant per pack, so that it cannot expire during a long restore.
            let mut nodes = Nodes::of(cluster, &cluster.chunks(None, 0, 0).await?)?;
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
                uploaded => uploaded?,
            }
        }
        if let Some(error) = wrong_key.take().filter(|_| !wanted.is_empty()) {
            return Err(error);
        }
        // The remaining chunks may have been written after the backup: look for them on the nodes.
        let mut nodes = Nodes::of(cluster, &cluster.chunks(None, 0, 0).await?)?;
        for batch in Vec::from_iter(wanted).chunks(BATCH) {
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
    wanted: &mut BTreeSet<ChunkId>,
    nodes: &mut Nodes,
    uploaded: &mut Uploaded,
) -> Result<(), BackupError> {
    let mut reader = backup.reader(&pack.file, Some(key)).await?;
    let (mut batch, mut bytes) = (Vec::new(), 0);
    loop {
        let record = reader.next().await;
        let chunk = record
            .as_ref()
            .ok()
            .and_then(Option::as_ref)
            .and_then(|it| SealedChunk::hash(Bytes::copy_from_slice(it)).ok());
        if let Some(chunk) = chunk.filter(|chunk| wanted.remove(&chunk.id())) {
            bytes += chunk.bytes().len();
            batch.push(chunk);
        }
        let is_last = !matches!(record, Ok(Some(_)));
        if is_last || bytes >= CHUNK_BYTES_PER_CALL || batch.len() == CHUNKS_PER_CALL {
            nodes.store(&batch).await?;
            (uploaded.chunks, uploaded.bytes) =
                (uploaded.chunks + batch.len() as u64, uploaded.bytes + bytes as u64);
            (batch, bytes) = (Vec::new(), 0);
        }
        if is_last {
            return record.map(drop);
        }
    }
}
