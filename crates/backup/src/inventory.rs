//! The writer's knowledge of its destination. Every write and removal goes through it, so that a check can compare the
//! destination's listing with what should be there, and needs to read only the files that differ.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;

use coffer_model::backup::BackupPoint;
use coffer_model::encoding::encode;
use coffer_service::clock::now_ms;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::catalog::{Catalog, Span};
use crate::error::{BackupError, storage};
use crate::file::{Content, WriteContext, Writer};
use crate::inspect::{Depth, Inspector};
use crate::lease::{self, Claim};
use crate::status::{LISTED_MAX, LastCheck, Status};

pub(crate) struct Inventory {
    pub(crate) author: WriteContext,
    /// Identifies this process in the lease.
    writer: [u8; 16],
    state: Mutex<State>,
    /// Held while the status is stored, so that an earlier one cannot overwrite a later one.
    saving: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    status: Status,
    /// Whether this writer has claimed the destination and not released it.
    is_claimed: bool,
    /// The previous writer, until the destination's status names this one.
    previous_writer: Option<[u8; 16]>,
    _lock: Option<File>,
    /// The files that were written or checked, and what is wrong with each. `None` before the first check.
    files: Option<BTreeMap<Path, (Stamp, Option<BackupError>)>>,
    /// The files written, or removed (`None`), since the last listing began.
    journal: BTreeMap<Path, Option<ObjectMeta>>,
}

/// A file's size and modification time.
type Stamp = (u64, i64);

/// The destination, as one check found it.
pub(crate) struct Check {
    pub(crate) catalog: Catalog,
    pub(crate) began: Instant,
}

fn hash_listing<'a>(files: impl Iterator<Item = (&'a Path, Stamp)>) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for (name, stamp) in files {
        hasher.update(&encode(&(name.to_string(), stamp)));
    }
    hasher.finalize().into()
}

impl State {
    /// Summarises the known files in the status, for the next run.
    fn summarise(&mut self) {
        let Some(files) = &self.files else { return };
        let damaged_files = files.iter().filter(|(_, (_, fault))| fault.is_some());
        self.status.last_check = LastCheck {
            time_ms: now_ms(),
            listing: hash_listing(files.iter().map(|(name, (stamp, _))| (name, *stamp))),
            modified: files.values().map(|((_, modified), _)| *modified).max().unwrap_or(0),
            damaged_files: damaged_files.take(LISTED_MAX).map(|it| it.0.to_string()).collect(),
        };
    }
}

impl Inventory {
    pub(crate) fn new(author: WriteContext) -> Self {
        let mut writer = [0; 16];
        getrandom::fill(&mut writer).expect("the operating system provides random bytes");
        Self { author, writer, state: Mutex::default(), saving: tokio::sync::Mutex::default() }
    }

    /// Becomes the destination's writer.
    pub(crate) async fn claim(&self) -> Result<(), BackupError> {
        *self.state.lock() = State::default();
        let Claim { status, previous_writer, lock } =
            lease::claim(&self.author, self.writer).await?;
        let previous_writer = Some(previous_writer);
        *self.state.lock() =
            State { status, is_claimed: true, previous_writer, _lock: lock, ..State::default() };
        self.save_unless_full().await
    }

    /// Stores the status with a renewed lease. Fails if another writer has taken the destination.
    pub(crate) async fn save(&self) -> Result<(), BackupError> {
        let _saving = self.saving.lock().await;
        let previous_writer = self.state.lock().previous_writer;
        lease::confirm(&self.author, &[self.writer, previous_writer.unwrap_or(self.writer)])
            .await?;
        let status = {
            let mut state = self.state.lock();
            state.status.lease.renewed_ms = if state.is_claimed { now_ms() } else { 0 };
            state.status.clone()
        };
        status.write(&self.author.destination, &self.author.secret).await?;
        self.state.lock().previous_writer = None;
        Ok(())
    }

    /// Like [`Self::save`], but tolerates a failed write, so that expiry can free a full destination.
    pub(crate) async fn save_unless_full(&self) -> Result<(), BackupError> {
        match self.save().await {
            Err(error @ BackupError::Storage { action: "write", .. }) => {
                tracing::warn!(%error, "cannot store the status file");
                Ok(())
            }
            saved => saved,
        }
    }

    /// Ends the lease, so that the next writer need not wait.
    pub(crate) async fn release(&self) -> Result<(), BackupError> {
        if !std::mem::take(&mut self.state.lock().is_claimed) {
            return Ok(());
        }
        self.state.lock().summarise();
        let saved = self.save().await;
        *self.state.lock() = State::default();
        saved
    }

    pub(crate) fn with_status<T>(&self, action: impl FnOnce(&mut Status) -> T) -> T {
        action(&mut self.state.lock().status)
    }

    /// Returns whether any of these problems is new, and remembers them instead of the previous ones.
    pub(crate) fn note_reported(&self, problems: &[BackupError]) -> bool {
        let hash = |problem: &BackupError| blake3::hash(problem.to_string().as_bytes()).into();
        let hashes: BTreeSet<[u8; 32]> = problems.iter().take(LISTED_MAX).map(hash).collect();
        self.with_status(|status| {
            let is_new = !hashes.is_subset(&status.reported_problems);
            status.reported_problems = hashes;
            is_new
        })
    }

    fn stamp(&self, file: &ObjectMeta) -> Stamp {
        // S3 gives fractions of a second in a listing, but not for a single object.
        match self.author.destination.directory() {
            Some(_) => (file.size, file.last_modified.timestamp_micros()),
            None => (file.size, file.last_modified.timestamp()),
        }
    }

    /// Writes a file, and confirms that the destination has all of it.
    pub(crate) async fn write(
        &self,
        name: &Path,
        header: (Content, BackupPoint),
        fill: impl AsyncFnOnce(&mut Writer) -> Result<(), BackupError>,
    ) -> Result<ObjectMeta, BackupError> {
        let size = self.author.write(name, header, fill).await?;
        let file = self.author.destination.store.head(name).await.map_err(storage("read"))?;
        if file.size != size {
            return Err(storage("write")(format!("only a part of {name} was stored")));
        }
        let mut state = self.state.lock();
        Catalog::new([file.clone()], Status::default()).record_ends(&mut state.status);
        if let Some(files) = &mut state.files {
            files.insert(name.clone(), (self.stamp(&file), None));
        }
        state.journal.insert(name.clone(), Some(file.clone()));
        Ok(file)
    }

    pub(crate) async fn remove(&self, name: &Path) -> Result<(), BackupError> {
        self.author.destination.remove(name).await?;
        let mut state = self.state.lock();
        if let Some(files) = &mut state.files {
            files.remove(name);
        }
        state.journal.insert(name.clone(), None);
        Ok(())
    }

    /// Lists the destination, and reads the files that are unknown or have changed. Checks must not overlap.
    pub(crate) async fn check(&self) -> Result<Check, BackupError> {
        let began = Instant::now();
        self.state.lock().journal.clear();
        let mut catalog = self.catalog_of(self.author.destination.list().await?);
        let (mut ends, mut whole) = (Vec::new(), Vec::new());
        for (span, depth) in self.depths(&mut catalog) {
            if depth == Depth::Ends { ends.push(span) } else { whole.push(span) }
        }
        let (destination, secret) = (self.author.destination.clone(), &self.author.secret);
        let inspector = Inspector { destination, secret: Some(Arc::clone(secret)) };
        inspector.inspect(ends, Depth::Ends, None).await?;
        inspector.inspect(whole, Depth::Whole, None).await?;

        let entry = |span: &Span| (self.stamp(&span.file), span.fault.clone());
        let mut files: BTreeMap<_, _> =
            catalog.spans().map(|span| (span.file.location.clone(), entry(span))).collect();
        let mut state = self.state.lock();
        for (name, file) in &state.journal {
            match file {
                Some(file) => files.insert(name.clone(), (self.stamp(file), None)),
                None => files.remove(name),
            };
        }
        state.files = Some(files);
        catalog.record_ends(&mut state.status);
        state.summarise();
        Ok(Check { catalog, began })
    }

    /// Completes a listing with what this writer did meanwhile, so that it matches the status.
    fn catalog_of(&self, listing: Vec<ObjectMeta>) -> Catalog {
        let mut state = self.state.lock();
        let journal = std::mem::take(&mut state.journal);
        let unchanged = listing.into_iter().filter(|file| !journal.contains_key(&file.location));
        Catalog::new(unchanged.chain(journal.values().flatten().cloned()), state.status.clone())
    }

    /// Marks the files that are known to be damaged, and returns those that must be read.
    fn depths<'a>(&self, catalog: &'a mut Catalog) -> Vec<(&'a mut Span, Depth)> {
        let state = self.state.lock();
        let last = &state.status.last_check;
        let is_unchanged = state.files.is_none() && {
            let files = catalog.spans().map(|span| (&span.file.location, self.stamp(&span.file)));
            hash_listing(files.collect::<BTreeMap<_, _>>().into_iter()) == last.listing
        };
        let with_depth = |span: &'a mut Span| {
            let (name, stamp) = (&span.file.location, self.stamp(&span.file));
            // A pack that was written after the last check is new, not modified.
            let is_modified =
                last.time_ms > 0 && stamp.1 > last.modified && span.written_ms <= last.time_ms;
            let depth = match state.files.as_ref().and_then(|files| files.get(name)) {
                Some((known, fault)) if *known == stamp => {
                    span.fault.clone_from(fault);
                    return None;
                }
                Some(_) => Depth::Whole,
                None if is_modified || last.damaged_files.contains(&name.to_string()) => {
                    Depth::Whole
                }
                None if is_unchanged => return None,
                None => Depth::Ends,
            };
            Some((span, depth))
        };
        catalog.spans_mut().filter_map(with_depth).collect()
    }
}
