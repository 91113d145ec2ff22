//! Opens a backup for reading, and verifies it. Nothing here writes to the destination.

use std::sync::Arc;

use coffer_crypto::backup::BackupKey;
use coffer_login::BackupSecret;
use coffer_model::backup::BackupPoint;
use coffer_model::id::ClusterId;
use coffer_service::clock::now_ms;

use crate::catalog::{Catalog, Set, Span};
use crate::destination::Destination;
use crate::error::BackupError;
use crate::inspect::{Depth, Inspector};
use crate::status::Status;

pub struct Backup {
    pub(crate) inspector: Inspector,
    pub(crate) catalog: Catalog,
    /// Whether there is a status file, or why it cannot be used.
    has_status: Result<bool, BackupError>,
    is_being_written: bool,
}

/// What one set can restore.
#[derive(Clone, Copy, Debug)]
pub struct SetSummary {
    pub id: u64,
    /// The earliest restorable state.
    pub first: BackupPoint,
    /// The latest restorable state.
    pub last: BackupPoint,
    /// The last state whose chunks are in intact packs.
    pub with_chunks: Option<BackupPoint>,
}

/// The result of verifying a backup.
#[derive(Debug)]
pub struct Contents {
    /// The cluster, if any file could be read.
    pub cluster: Option<ClusterId>,
    /// The usable sets, oldest first.
    pub sets: Vec<SetSummary>,
    pub files: u64,
    /// Total size of the files verified.
    pub bytes: u64,
    /// Whether the backup was made with `--chunks`.
    pub has_chunks: bool,
    /// Whether there is a status file. Without it, the deletion of the newest files cannot be detected.
    pub has_status: bool,
    /// Whether a backup process was running when the files were listed.
    pub is_being_written: bool,
    /// Number of chunks that no node had at backup time.
    pub missing_chunks: u64,
    /// Damaged and missing files, lost chunks and overlapping histories.
    pub problems: Vec<BackupError>,
}

impl Backup {
    pub fn has_packs(&self) -> bool {
        !self.catalog.series.is_empty()
    }

    /// Lists a backup. With the `secret`, every file that is read is authenticated.
    pub async fn open(
        destination: Destination,
        secret: Option<Arc<BackupSecret>>,
    ) -> Result<Self, BackupError> {
        destination.probe().await?;
        // Read the status first, so that the listing has every file that it names.
        let status = match Status::read(&destination, secret.as_deref()).await {
            Err(error @ BackupError::Storage { .. }) => return Err(error),
            status => status,
        };
        let has_status = status.as_ref().map(Option::is_some).map_err(Clone::clone);
        let status = status.ok().flatten().unwrap_or_default();
        let is_being_written = status.lease.remaining_ms(now_ms()) > 0;
        let catalog = Catalog::new(destination.list().await?, status);
        if catalog.sets.is_empty() {
            let text = format!("there is no backup in {}", destination.name);
            return Err(BackupError::NotFound(text));
        }
        let inspector = Inspector { destination, secret };
        Ok(Self { inspector, catalog, has_status, is_being_written })
    }

    /// Reads every file that no plan has read. With the key, also decrypts those that are encrypted to it.
    pub async fn verify(&mut self, key: Option<&BackupKey>) -> Result<Contents, BackupError> {
        self.inspector.inspect(self.catalog.spans_mut().collect(), Depth::Whole, key).await?;
        let cluster_of = |span: &Span| span.header.as_ref().map(|header| header.cluster);
        let cluster = self.catalog.spans().find_map(cluster_of);
        for span in self.catalog.spans_mut().filter(|span| span.is_intact()) {
            if cluster_of(span) != cluster {
                span.fault = Some(BackupError::Foreign(span.file.location.to_string()));
            }
        }
        let catalog = &self.catalog;
        Ok(Contents {
            cluster,
            sets: catalog.sets.iter().filter_map(|(id, set)| self.summary(*id, set)).collect(),
            files: catalog.spans().count() as u64,
            bytes: catalog.bytes(),
            has_chunks: !catalog.series.is_empty(),
            has_status: !matches!(self.has_status, Ok(false)),
            is_being_written: self.is_being_written,
            missing_chunks: catalog.missing_chunks(),
            problems: self.has_status.clone().err().into_iter().chain(catalog.problems()).collect(),
        })
    }

    fn summary(&self, id: u64, set: &Set) -> Option<SetSummary> {
        let points: Vec<_> = set.files().into_iter().filter_map(Span::point).collect();
        let (coverage, series) = (self.catalog.coverage_of(id), self.catalog.series_of(id));
        let has_chunks = |point: &&BackupPoint| {
            let mut losses = self.catalog.status.losses.iter();
            point.feed <= coverage
                && !losses.any(|loss| {
                    Some(loss.series) == series
                        && point.feed > loss.after
                        && point.revision < loss.revision
                })
        };
        let with_chunks = points.iter().rfind(has_chunks).copied();
        Some(SetSummary { id, first: *points.first()?, last: *points.last()?, with_chunks })
    }
}
