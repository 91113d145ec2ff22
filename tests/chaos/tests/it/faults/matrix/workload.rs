//! The workload that runs during faults, with every operation recorded. Clients mostly write, read, rename and remove
//! the same few small files. In each step they also run every [`Task`].

use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use coffer_client::{
    ClientError, GetOptions, NoProgress, PutOptions, PutTreeOptions, Session, SyncOptions,
    WriteOptions,
};
use coffer_crypto::random::write_id;
use coffer_history::SeededRng;
use coffer_history::entries::Act;
use coffer_model::name::RemotePath;
use tempfile::TempDir;

use super::content::{Size, piece, spots, value_of_local, write_local};
use super::ledger::{ClientRoute, FailureCause, Ledger, Recorder, Task};

pub(crate) const CLIENTS: usize = 5;
/// The number of file names on which all clients contend.
const SHARED_NAMES: u64 = 6;
/// Pause between random operations. Without it, the clients would use every core while the test waits for a fault to
/// end.
const PAUSE: std::time::Duration = std::time::Duration::from_millis(100);
/// A longer pause for idle clients while tasks are running, which leaves the CPU to those tasks.
const PAUSE_DURING_TASKS: std::time::Duration = std::time::Duration::from_millis(250);

fn path(entry: &str) -> RemotePath {
    format!("/alice/w/{entry}").parse().expect("the names are plain")
}

fn folder() -> RemotePath {
    "/alice/w".parse().expect("the name is plain")
}

fn shared(number: u64) -> String {
    format!("shared-{number}")
}

pub(crate) struct Client {
    session: Session,
    route: ClientRoute,
    rng: SeededRng,
    recorder: Recorder,
    /// Directory for local files.
    local: TempDir,
}

impl Client {
    pub(crate) fn new(
        session: Session,
        route: ClientRoute,
        number: usize,
        seed: u64,
        ledger: &Arc<Ledger>,
    ) -> std::io::Result<Self> {
        let rng = SeededRng::of(seed ^ (number as u64 + 1) << 32);
        let recorder = Recorder { client: number, ledger: Arc::clone(ledger) };
        // Unlike a disk, tmpfs reads the holes of a sparse file without filling the page cache with zeros.
        let local = tempfile::Builder::new().prefix("coffer-client").tempdir_in("/dev/shm")?;
        Ok(Self { session, route, rng, recorder, local })
    }

    /// Runs operations until the run is over.
    pub(crate) async fn run(mut self) {
        while !self.recorder.ledger.is_over.load(Ordering::Relaxed) {
            let done = match self.recorder.ledger.take(self.route) {
                Some(task) => {
                    let done = self.run_task(task).await;
                    self.recorder.ledger.ended(task);
                    done
                }
                None => {
                    let is_idle = self.recorder.ledger.left().is_empty();
                    tokio::time::sleep(if is_idle { PAUSE } else { PAUSE_DURING_TASKS }).await;
                    self.random_op().await
                }
            };
            if done.is_some() {
                self.recorder.ledger.done.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    async fn random_op(&mut self) -> Option<()> {
        let name = shared(self.rng.below(SHARED_NAMES));
        match self.rng.below(20) {
            0..5 => self.write(&name).await.map(drop),
            5..7 => self.create().await,
            7..12 => self.read_and_record(&name).await,
            12..14 => self.stat(&name).await,
            14..16 => self.list().await,
            16..18 => self.remove(&name).await,
            _ => self.replace(&name).await,
        }
    }

    async fn run_task(&mut self, task: Task) -> Option<()> {
        let name = shared(self.rng.below(SHARED_NAMES));
        match task {
            Task::PutFile(size) => self.put_file(size).await,
            Task::PutPipe(size) => self.put_pipe(size).await,
            Task::PutIdempotent(size) => self.put_idempotent(size).await,
            Task::Append => self.partial_write(true).await,
            Task::Overwrite => self.partial_write(false).await,
            Task::Tree => self.tree(false).await,
            Task::Sync => self.tree(true).await,
            Task::Copy => self.copy().await,
            Task::Replace => self.replace(&name).await,
            Task::Remove => self.remove_and_restore().await,
            Task::Restore => self.restore().await,
            Task::Versions => self.versions(&name).await,
            Task::List => self.list().await,
            Task::Find => self.find().await,
            Task::Get => self.get(&name).await,
            Task::Range => self.range(&name).await,
            Task::Files(_) => None,
        }
    }

    fn now(&self) -> u64 {
        self.recorder.ledger.now()
    }

    fn record_result<T>(&self, began: u64, result: Result<T, ClientError>) -> Option<(u64, T)> {
        self.recorder.record_result(began, result, FailureCause::Engine)
    }

    /// A unique name that no other client uses.
    fn unique_name(&self, what: &str) -> String {
        format!("{what}-{}-{}", self.recorder.client, self.recorder.ledger.value(Size::Inline))
    }

    fn record_write(
        &self,
        entry: &str,
        value: u64,
        began: u64,
        result: Result<(), ClientError>,
    ) -> Option<()> {
        let ended = self.record_result(began, result).map(|it| it.0);
        self.recorder.note(entry, began, ended, Act::Write(value));
        ended.map(drop)
    }

    async fn put(&self, entry: &str, value: u64) -> Result<(), ClientError> {
        let options = PutOptions { mtime_ns: Some(value.cast_signed()), ..PutOptions::standard() };
        let source = Box::new(Cursor::new(piece(value)));
        self.session
            .put(source, Path::new("-"), &path(entry), &options, &NoProgress)
            .await
            .map(drop)
    }

    async fn write_sized(&self, entry: &str, size: Size) -> Option<u64> {
        let value = self.recorder.ledger.value(size);
        let began = self.now();
        let put = self.put(entry, value).await;
        self.record_write(entry, value, began, put).map(|()| value)
    }

    async fn write(&mut self, entry: &str) -> Option<u64> {
        let size = Size::draw(&mut self.rng);
        self.write_sized(entry, size).await
    }

    async fn create(&mut self) -> Option<()> {
        let entry = self.unique_name("kept");
        let value = self.write(&entry).await?;
        self.recorder.ledger.keep(&entry, value);
        Some(())
    }

    async fn put_pipe(&self, size: Size) -> Option<()> {
        let entry = self.unique_name("piped");
        let value = self.write_sized(&entry, size).await?;
        self.recorder.ledger.keep(&entry, value);
        self.read_and_record(&entry).await
    }

    async fn put_file(&self, size: Size) -> Option<()> {
        let (entry, value) = (self.unique_name("file"), self.recorder.ledger.value(size));
        let local = self.local.path().join(&entry);
        write_local(&local, value).expect("the local write succeeds");
        let began = self.now();
        let options = PutOptions { class: size.class(), ..PutOptions::standard() };
        let put = self.session.put_file(&local, &path(&entry), &options, &NoProgress).await;
        let done = self.record_write(&entry, value, began, put.map(drop));
        std::fs::remove_file(&local).expect("the local file can be removed");
        done?;
        self.recorder.ledger.keep(&entry, value);
        self.read_and_record(&entry).await
    }

    /// Repeats a put with the same write ID, which must not create a second version.
    async fn put_idempotent(&self, size: Size) -> Option<()> {
        let (entry, value) = (self.unique_name("named"), self.recorder.ledger.value(size));
        let options = PutOptions {
            mtime_ns: Some(value.cast_signed()),
            write_id: Some(write_id()),
            ..PutOptions::standard()
        };
        let (bytes, began) = (piece(value), self.now());
        let mut versions = Vec::new();
        for _ in 0..2 {
            let put = self.session.put_bytes(&bytes, &path(&entry), &options).await;
            versions.extend(put.as_ref().ok().map(|report| report.version));
            self.record_write(&entry, value, began, put.map(drop))?;
        }
        if versions != [1, 1] {
            self.recorder
                .ledger
                .record_violation(format!("one write of {entry} became versions {versions:?}"));
        }
        self.recorder.ledger.keep(&entry, value);
        Some(())
    }

    /// Appends to a file, or overwrites a range of it.
    async fn partial_write(&self, appends: bool) -> Option<()> {
        let entry = self.unique_name(if appends { "appended" } else { "overwritten" });
        let base = self.write_sized(&entry, Size::Several).await?;
        let value = self.recorder.ledger.value(Size::Chunk);
        let (old, bytes) = (piece(base).len(), piece(value));
        let at = if appends { old } else { old - 2000 };
        self.recorder.ledger.partial_write(value, base, at);
        let options =
            WriteOptions { mtime_ns: Some(value.cast_signed()), ..WriteOptions::standard() };
        let (to, began) = (path(&entry), self.now());
        let written = if appends {
            self.session.append(&to, &bytes, &options).await
        } else {
            self.session.overwrite_range(&to, at as u64, &bytes, &options).await
        };
        self.record_write(&entry, value, began, written.map(drop))?;
        self.recorder.ledger.keep(&entry, value);
        self.read_and_record(&entry).await
    }

    /// Uploads a tree by put or sync, and downloads it again.
    async fn tree(&self, syncs: bool) -> Option<()> {
        let tree = self.unique_name(if syncs { "synced" } else { "tree" });
        let local = self.local.path().join(&tree);
        std::fs::create_dir_all(local.join("below")).expect("the local write succeeds");
        let mut files = BTreeMap::new();
        for (name, size) in
            [("inline", Size::Inline), ("chunk", Size::Chunk), ("below/several", Size::Several)]
        {
            let value = self.recorder.ledger.value(size);
            write_local(&local.join(name), value).expect("the local write succeeds");
            files.insert(name, value);
        }
        let began = self.now();
        let (remote, no_progress) = (path(&tree), Arc::new(NoProgress));
        let failure = if syncs {
            let created = self.session.mkdir(&remote, false).await;
            self.record_result(began, created)?;
            let options = SyncOptions { apply: true, ..SyncOptions::standard() };
            let synced = self.session.sync_to_remote(&local, &remote, &options, no_progress).await;
            synced.map(|report| report.failures.into_iter().next())
        } else {
            let options = PutTreeOptions::standard();
            let put = self.session.put_tree(&local, &remote, &options, no_progress).await;
            put.map(|report| report.failures.into_iter().next())
        };
        let done = failure.and_then(|failure| failure.map_or(Ok(()), |(_, error)| Err(error)));
        let ended = self.record_result(began, done).map(|it| it.0);
        for (name, value) in &files {
            self.recorder.note(&format!("{tree}/{name}"), began, ended, Act::Write(*value));
        }
        ended?;
        for (name, value) in &files {
            self.recorder.ledger.keep(&format!("{tree}/{name}"), *value);
        }
        let (began, download_dir) = (self.now(), self.local.path().join(format!("{tree}-back")));
        let options = GetOptions::standard();
        let got =
            self.session.get_tree(&remote, &download_dir, &options, Arc::new(NoProgress)).await;
        let failure = got.and_then(|report| match report.failures.into_iter().next() {
            Some((_, error)) => Err(error),
            None => Ok(()),
        });
        let (ended, ()) = self.record_result(began, failure)?;
        for name in files.keys() {
            let observed = self.check_downloaded(&download_dir.join(name));
            self.recorder.note(&format!("{tree}/{name}"), began, Some(ended), observed);
        }
        for folder in [local, download_dir] {
            std::fs::remove_dir_all(folder).expect("the local file can be removed");
        }
        Some(())
    }

    /// Classifies a downloaded file as missing, correct or corrupt, for the history.
    fn check_downloaded(&self, file: &Path) -> Act {
        let (Ok(bytes), Ok(value)) = (std::fs::read(file), value_of_local(file)) else {
            return Act::Read(None);
        };
        if bytes == self.recorder.ledger.content(value) {
            Act::Read(Some(value))
        } else {
            Act::WrongBytes
        }
    }

    async fn copy(&self) -> Option<()> {
        let (from, to) = (self.unique_name("copied"), self.unique_name("copy"));
        let value = self.write_sized(&from, Size::Several).await?;
        let began = self.now();
        let copied = self.session.copy(&path(&from), &path(&to), false, &NoProgress).await;
        self.record_write(&to, value, began, copied)?;
        self.recorder.ledger.keep(&to, value);
        self.read_and_record(&to).await
    }

    async fn remove_and_restore(&self) -> Option<()> {
        let entry = self.unique_name("removed");
        let value = self.write_sized(&entry, Size::Chunk).await?;
        self.remove(&entry).await?;
        let began = self.now();
        let restored = self.session.undelete(&path(&entry)).await;
        self.record_write(&entry, value, began, restored.map(drop))?;
        self.recorder.ledger.keep(&entry, value);
        self.read_and_record(&entry).await
    }

    async fn restore(&self) -> Option<()> {
        let entry = self.unique_name("restored");
        let first = self.write_sized(&entry, Size::Chunk).await?;
        self.write_sized(&entry, Size::Inline).await?;
        let began = self.now();
        let restored = self.session.restore_version(&path(&entry), 1).await;
        self.record_write(&entry, first, began, restored.map(drop))?;
        self.recorder.ledger.keep(&entry, first);
        self.read_and_record(&entry).await
    }

    async fn read_and_record(&self, entry: &str) -> Option<()> {
        let began = self.now();
        let (ended, observed) = self.record_result(began, self.read(entry).await)?;
        self.recorder.note(entry, began, Some(ended), observed);
        Some(())
    }

    /// Reads a file and checks its content against the value in its mtime.
    async fn read(&self, entry: &str) -> Result<Act, ClientError> {
        let mut reader = match self.session.open(&path(entry), None).await {
            Err(ClientError::NotFound { .. }) => return Ok(Act::Read(None)),
            other => other?,
        };
        let value = reader.mtime_ns().cast_unsigned();
        let (version, length) = (reader.version(), reader.length());
        let is_right = if Size::of(value) == Size::Staged {
            let (spots, expected) = spots(value);
            let mut is_right = length == expected;
            for (at, bytes) in spots {
                let count = bytes.len() as u64;
                let read = self.session.read_range(&path(entry), Some(version), at, count).await?;
                is_right &= read == bytes;
            }
            is_right
        } else {
            let mut bytes = Vec::new();
            while let Some(piece) = reader.next().await? {
                bytes.extend_from_slice(&piece);
            }
            bytes == self.recorder.ledger.content(value)
        };
        Ok(if is_right { Act::Read(Some(value)) } else { Act::WrongBytes })
    }

    /// Downloads a file to local disk.
    async fn get(&self, entry: &str) -> Option<()> {
        let (began, local) = (self.now(), self.local.path().join("got"));
        let options = GetOptions { overwrite: true, ..GetOptions::standard() };
        let observed =
            match self.session.get_file(&path(entry), &local, &options, &NoProgress).await {
                Ok(_) => Ok(self.check_downloaded(&local)),
                Err(ClientError::NotFound { .. }) => Ok(Act::Read(None)),
                Err(error) => Err(error),
            };
        let (ended, observed) = self.record_result(began, observed)?;
        self.recorder.note(entry, began, Some(ended), observed);
        Some(())
    }

    /// Reads and checks a range from the middle of a file.
    async fn range(&self, entry: &str) -> Option<()> {
        let began = self.now();
        let read = async {
            let length = self.session.open(&path(entry), None).await?.length();
            let (from, to) = (length / 3, length - length / 6);
            // The file may have been replaced since its length was read.
            let mut reader = self.session.open_range(&path(entry), None, from, to).await?;
            let mut read = Vec::new();
            while let Some(piece) = reader.next().await? {
                read.extend_from_slice(&piece);
            }
            let value = reader.mtime_ns().cast_unsigned();
            let all = self.recorder.ledger.content(value);
            let bound = |at: u64| usize::try_from(at).map_or(all.len(), |at| at.min(all.len()));
            let is_right = all[bound(from)..bound(to)] == read[..];
            Ok::<_, ClientError>(if is_right { Act::Read(Some(value)) } else { Act::WrongBytes })
        };
        let read = match read.await {
            Err(ClientError::NotFound { .. }) => Ok(Act::Read(None)),
            other => other,
        };
        let (ended, observed) = self.record_result(began, read)?;
        self.recorder.note(entry, began, Some(ended), observed);
        Some(())
    }

    async fn stat(&self, entry: &str) -> Option<()> {
        let began = self.now();
        let observed = match self.session.stat(&path(entry)).await {
            Ok(stat) => Ok(Some(stat.mtime_ns.cast_unsigned())),
            Err(ClientError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        };
        let (ended, observed) = self.record_result(began, observed)?;
        self.recorder.note(entry, began, Some(ended), Act::Read(observed));
        Some(())
    }

    async fn versions(&self, entry: &str) -> Option<()> {
        let began = self.now();
        let observed = match self.session.versions(&path(entry)).await {
            Ok(versions) => {
                let numbers: Vec<u64> = versions.iter().map(|it| it.version).collect();
                if !numbers.iter().copied().eq((1..=numbers.len() as u64).rev()) {
                    self.recorder
                        .ledger
                        .record_violation(format!("{entry} has the versions {numbers:?}"));
                }
                // The list also includes removed versions.
                let current = versions.first().filter(|it| it.gone.is_none());
                Ok(current.map(|it| it.mtime_ns.cast_unsigned()))
            }
            Err(ClientError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        };
        let (ended, observed) = self.record_result(began, observed)?;
        self.recorder.note(entry, began, Some(ended), Act::Read(observed));
        Some(())
    }

    async fn list(&self) -> Option<()> {
        let (kept, began) = (self.recorder.ledger.kept(), self.now());
        let listed = self.session.list(&folder(), false).await;
        let (ended, listed) = self.record_result(began, listed)?;
        let live = listed.iter().filter(|it| !it.deleted);
        let values =
            live.map(|it| (it.name.to_string(), it.stat.mtime_ns.cast_unsigned())).collect();
        self.record_listing(&values, kept, began, ended);
        Some(())
    }

    /// Walks the directory as `find` does.
    async fn find(&self) -> Option<()> {
        let (kept, began) = (self.recorder.ledger.kept(), self.now());
        let walked = async {
            let (_, mut walk) = self.session.walk_tree(&folder(), 1).await?;
            let mut values = BTreeMap::new();
            while let Some(visit) = walk.next().await? {
                let name = visit.path.split().map(|(_, name)| name.to_string());
                values.extend(name.map(|name| (name, visit.stat.mtime_ns.cast_unsigned())));
            }
            Ok(values)
        };
        let (ended, values) = self.record_result(began, walked.await)?;
        self.record_listing(&values, kept, began, ended);
        Some(())
    }

    /// Records a listing as a read of every shared name and of every file that was final before it began.
    fn record_listing(
        &self,
        values: &BTreeMap<String, u64>,
        kept: Vec<String>,
        began: u64,
        ended: u64,
    ) {
        let kept = kept.into_iter().filter(|entry| !entry.contains(['/', ':']));
        for entry in (0..SHARED_NAMES).map(shared).chain(kept) {
            self.recorder.note(&entry, began, Some(ended), Act::Read(values.get(&entry).copied()));
        }
    }

    async fn remove(&self, entry: &str) -> Option<()> {
        let began = self.now();
        let removed = match self.session.remove(&path(entry), false).await {
            Ok(()) => Ok(true),
            Err(ClientError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        };
        let answered = self.record_result(began, removed);
        let ended = answered.map(|it| it.0);
        // Concurrent removals of one item by one user are the same op and all succeed, so success does not prove that
        // it existed.
        let existed = answered.map(|it| it.1).filter(|existed| !existed);
        self.recorder.note(entry, began, ended, Act::Remove { existed });
        ended.map(drop)
    }

    /// Writes a private file, and renames it over a shared name.
    async fn replace(&mut self, entry: &str) -> Option<()> {
        let private = self.unique_name("own");
        let value = self.write(&private).await?;
        let began = self.now();
        let renamed = self.session.rename(&path(&private), &path(entry)).await;
        let ended = self.record_result(began, renamed).map(|it| it.0);
        self.recorder.note(&private, began, ended, Act::Remove { existed: ended.map(|_| true) });
        self.recorder.note(entry, began, ended, Act::Write(value));
        ended.map(drop)
    }

    /// Reads every shared file and every file that is no longer modified, and fails on any error.
    pub(crate) async fn read_all(&self) -> Result<(), ClientError> {
        let kept = self.recorder.ledger.kept();
        let private = kept.into_iter().filter(|entry| !entry.contains(':'));
        for entry in private.chain((0..SHARED_NAMES).map(shared)) {
            let began = self.now();
            let observed = self.read(&entry).await?;
            self.recorder.note(&entry, began, Some(self.now()), observed);
        }
        let listed = self.list().await;
        let failed = self.recorder.ledger.failed().pop().map(|failed| failed.why);
        match (listed, failed) {
            (None, Some(FailureCause::Engine(error))) => Err(error),
            _ => Ok(()),
        }
    }
}
