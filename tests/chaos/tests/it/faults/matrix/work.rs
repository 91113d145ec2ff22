//! The workload that runs during faults, with every operation recorded. Clients mostly write, read, rename and remove
//! the same few small files. In each step they also run every [`Errand`].

use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use coffer_client::{
    ClientError, GetOptions, PutOptions, PutTreeOptions, Session, NoProgress, SyncOptions, WriteOptions,
};
use coffer_crypto::random::write_id;
use coffer_history::Numbers;
use coffer_history::entries::Act;
use coffer_model::name::RemotePath;
use tempfile::TempDir;

use super::content::{Size, piece, spots, value_of_local, write_local};
use super::ledger::{Errand, Ledger, Pen, Way, Why};

pub(crate) const CLIENTS: usize = 5;
/// The number of names on which all clients contend.
const SHARED: u64 = 6;
/// Without a pause, the clients would use every core while the test only waits for a fault to end.
const PAUSE: std::time::Duration = std::time::Duration::from_millis(100);
/// Clients without a task slow down until all tasks are done, which leaves the CPU to the long ones.
const PAUSE_DURING_ERRANDS: std::time::Duration = std::time::Duration::from_millis(250);

fn path(entry: &str) -> RemotePath {
    format!("/alice/w/{entry}").parse().expect("the names are plain")
}

fn folder() -> RemotePath {
    "/alice/w".parse().expect("the name is plain")
}

fn shared(number: u64) -> String {
    format!("shared-{number}")
}

/// One workload client.
pub(crate) struct Client {
    session: Session,
    way: Way,
    numbers: Numbers,
    pen: Pen,
    /// Directory for local files.
    local: TempDir,
}

impl Client {
    pub(crate) fn new(
        session: Session,
        way: Way,
        number: usize,
        seed: u64,
        ledger: &Arc<Ledger>,
    ) -> std::io::Result<Self> {
        let numbers = Numbers::of(seed ^ (number as u64 + 1) << 32);
        let pen = Pen { client: number, ledger: Arc::clone(ledger) };
        // Unlike a disk, tmpfs reads the holes of a sparse file without filling the page cache with zeros.
        let local = tempfile::Builder::new().prefix("coffer-client").tempdir_in("/dev/shm")?;
        Ok(Self { session, way, numbers, pen, local })
    }

    /// Runs operations until the run is over.
    pub(crate) async fn run(mut self) {
        while !self.pen.ledger.is_over.load(Ordering::Relaxed) {
            let done = match self.pen.ledger.take(self.way) {
                Some(errand) => {
                    let done = self.go(errand).await;
                    self.pen.ledger.ended(errand);
                    done
                }
                None => {
                    let is_idle = self.pen.ledger.left().is_empty();
                    tokio::time::sleep(if is_idle { PAUSE } else { PAUSE_DURING_ERRANDS }).await;
                    self.anything().await
                }
            };
            if done.is_some() {
                self.pen.ledger.done.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    async fn anything(&mut self) -> Option<()> {
        let name = shared(self.numbers.below(SHARED));
        match self.numbers.below(20) {
            0..5 => self.write(&name).await.map(drop),
            5..7 => self.create().await,
            7..12 => self.look(&name).await,
            12..14 => self.stat(&name).await,
            14..16 => self.list().await,
            16..18 => self.remove(&name).await,
            _ => self.replace(&name).await,
        }
    }

    async fn go(&mut self, errand: Errand) -> Option<()> {
        let name = shared(self.numbers.below(SHARED));
        match errand {
            Errand::PutFile(size) => self.put_file(size).await,
            Errand::PutPipe(size) => self.put_pipe(size).await,
            Errand::PutNamed(size) => self.put_named(size).await,
            Errand::Append => self.lay(true).await,
            Errand::Overwrite => self.lay(false).await,
            Errand::Tree => self.tree(false).await,
            Errand::Sync => self.tree(true).await,
            Errand::Copy => self.copy().await,
            Errand::Replace => self.replace(&name).await,
            Errand::Remove => self.remove_and_restore().await,
            Errand::Restore => self.restore().await,
            Errand::Versions => self.versions(&name).await,
            Errand::List => self.list().await,
            Errand::Find => self.find().await,
            Errand::Get => self.get(&name).await,
            Errand::Range => self.range(&name).await,
            Errand::Files(_) => None,
        }
    }

    fn now(&self) -> u64 {
        self.pen.ledger.now()
    }

    fn answered<T>(&self, began: u64, answer: Result<T, ClientError>) -> Option<(u64, T)> {
        self.pen.answered(began, answer, Why::Engine)
    }

    /// A unique name that no other client uses.
    fn own(&self, what: &str) -> String {
        format!("{what}-{}-{}", self.pen.client, self.pen.ledger.value(Size::Inline))
    }

    /// Records the outcome of a write.
    fn wrote(
        &self,
        entry: &str,
        value: u64,
        began: u64,
        answer: Result<(), ClientError>,
    ) -> Option<()> {
        let ended = self.answered(began, answer).map(|it| it.0);
        self.pen.note(entry, began, ended, Act::Write(value));
        ended.map(drop)
    }

    async fn put(&self, entry: &str, value: u64) -> Result<(), ClientError> {
        let options = PutOptions { mtime_ns: Some(value.cast_signed()), ..PutOptions::standard() };
        let source = Box::new(Cursor::new(piece(value)));
        self.session.put(source, Path::new("-"), &path(entry), &options, &NoProgress).await.map(drop)
    }

    async fn write_sized(&self, entry: &str, size: Size) -> Option<u64> {
        let value = self.pen.ledger.value(size);
        let began = self.now();
        let put = self.put(entry, value).await;
        self.wrote(entry, value, began, put).map(|()| value)
    }

    async fn write(&mut self, entry: &str) -> Option<u64> {
        let size = Size::draw(&mut self.numbers);
        self.write_sized(entry, size).await
    }

    async fn create(&mut self) -> Option<()> {
        let entry = self.own("kept");
        let value = self.write(&entry).await?;
        self.pen.ledger.keep(&entry, value);
        Some(())
    }

    async fn put_pipe(&self, size: Size) -> Option<()> {
        let entry = self.own("piped");
        let value = self.write_sized(&entry, size).await?;
        self.pen.ledger.keep(&entry, value);
        self.look(&entry).await
    }

    async fn put_file(&self, size: Size) -> Option<()> {
        let (entry, value) = (self.own("file"), self.pen.ledger.value(size));
        let local = self.local.path().join(&entry);
        write_local(&local, value).expect("the local write succeeds");
        let began = self.now();
        let options = PutOptions { class: size.class(), ..PutOptions::standard() };
        let put = self.session.put_file(&local, &path(&entry), &options, &NoProgress).await;
        let done = self.wrote(&entry, value, began, put.map(drop));
        std::fs::remove_file(&local).expect("the local file can be removed");
        done?;
        self.pen.ledger.keep(&entry, value);
        self.look(&entry).await
    }

    /// Repeats a put with the same write ID, which must not create a second version.
    async fn put_named(&self, size: Size) -> Option<()> {
        let (entry, value) = (self.own("named"), self.pen.ledger.value(size));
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
            self.wrote(&entry, value, began, put.map(drop))?;
        }
        if versions != [1, 1] {
            self.pen.ledger.is_wrong(format!("one write of {entry} became versions {versions:?}"));
        }
        self.pen.ledger.keep(&entry, value);
        Some(())
    }

    /// Appends to a file, or overwrites a range of it.
    async fn lay(&self, appends: bool) -> Option<()> {
        let entry = self.own(if appends { "appended" } else { "overwritten" });
        let base = self.write_sized(&entry, Size::Several).await?;
        let value = self.pen.ledger.value(Size::Chunk);
        let (old, bytes) = (piece(base).len(), piece(value));
        let at = if appends { old } else { old - 2000 };
        self.pen.ledger.lay(value, base, at);
        let options =
            WriteOptions { mtime_ns: Some(value.cast_signed()), ..WriteOptions::standard() };
        let (to, began) = (path(&entry), self.now());
        let laid = if appends {
            self.session.append(&to, &bytes, &options).await
        } else {
            self.session.overwrite_range(&to, at as u64, &bytes, &options).await
        };
        self.wrote(&entry, value, began, laid.map(drop))?;
        self.pen.ledger.keep(&entry, value);
        self.look(&entry).await
    }

    /// Uploads a tree by put or sync, and downloads it again.
    async fn tree(&self, syncs: bool) -> Option<()> {
        let tree = self.own(if syncs { "synced" } else { "tree" });
        let local = self.local.path().join(&tree);
        std::fs::create_dir_all(local.join("below")).expect("the local write succeeds");
        let mut files = BTreeMap::new();
        for (name, size) in
            [("inline", Size::Inline), ("chunk", Size::Chunk), ("below/several", Size::Several)]
        {
            let value = self.pen.ledger.value(size);
            write_local(&local.join(name), value).expect("the local write succeeds");
            files.insert(name, value);
        }
        let began = self.now();
        let (remote, silent) = (path(&tree), Arc::new(NoProgress));
        let failure = if syncs {
            let made = self.session.mkdir(&remote, false).await;
            self.answered(began, made)?;
            let options = SyncOptions { apply: true, ..SyncOptions::standard() };
            let synced = self.session.sync_to_remote(&local, &remote, &options, silent).await;
            synced.map(|report| report.failures.into_iter().next())
        } else {
            let options = PutTreeOptions::standard();
            let put = self.session.put_tree(&local, &remote, &options, silent).await;
            put.map(|report| report.failures.into_iter().next())
        };
        let done = failure.and_then(|failure| failure.map_or(Ok(()), |(_, error)| Err(error)));
        let ended = self.answered(began, done).map(|it| it.0);
        for (name, value) in &files {
            self.pen.note(&format!("{tree}/{name}"), began, ended, Act::Write(*value));
        }
        ended?;
        for (name, value) in &files {
            self.pen.ledger.keep(&format!("{tree}/{name}"), *value);
        }
        let (began, back) = (self.now(), self.local.path().join(format!("{tree}-back")));
        let options = GetOptions::standard();
        let got = self.session.get_tree(&remote, &back, &options, Arc::new(NoProgress)).await;
        let failure = got.and_then(|report| match report.failures.into_iter().next() {
            Some((_, error)) => Err(error),
            None => Ok(()),
        });
        let (ended, ()) = self.answered(began, failure)?;
        for name in files.keys() {
            let seen = self.seen_locally(&back.join(name));
            self.pen.note(&format!("{tree}/{name}"), began, Some(ended), seen);
        }
        for folder in [local, back] {
            std::fs::remove_dir_all(folder).expect("the local file can be removed");
        }
        Some(())
    }

    /// The read result that a downloaded file represents.
    fn seen_locally(&self, file: &Path) -> Act {
        let (Ok(bytes), Ok(said)) = (std::fs::read(file), value_of_local(file)) else {
            return Act::Read(None);
        };
        if bytes == self.pen.ledger.content(said) { Act::Read(Some(said)) } else { Act::WrongBytes }
    }

    async fn copy(&self) -> Option<()> {
        let (from, to) = (self.own("copied"), self.own("copy"));
        let value = self.write_sized(&from, Size::Several).await?;
        let began = self.now();
        let copied = self.session.copy(&path(&from), &path(&to), false, &NoProgress).await;
        self.wrote(&to, value, began, copied)?;
        self.pen.ledger.keep(&to, value);
        self.look(&to).await
    }

    async fn remove_and_restore(&self) -> Option<()> {
        let entry = self.own("removed");
        let value = self.write_sized(&entry, Size::Chunk).await?;
        self.remove(&entry).await?;
        let began = self.now();
        let restored = self.session.undelete(&path(&entry)).await;
        self.wrote(&entry, value, began, restored.map(drop))?;
        self.pen.ledger.keep(&entry, value);
        self.look(&entry).await
    }

    async fn restore(&self) -> Option<()> {
        let entry = self.own("restored");
        let first = self.write_sized(&entry, Size::Chunk).await?;
        self.write_sized(&entry, Size::Inline).await?;
        let began = self.now();
        let restored = self.session.restore_version(&path(&entry), 1).await;
        self.wrote(&entry, first, began, restored.map(drop))?;
        self.pen.ledger.keep(&entry, first);
        self.look(&entry).await
    }

    async fn look(&self, entry: &str) -> Option<()> {
        let began = self.now();
        let (ended, seen) = self.answered(began, self.read(entry).await)?;
        self.pen.note(entry, began, Some(ended), seen);
        Some(())
    }

    /// Reads a file and checks its content against the value in its mtime.
    async fn read(&self, entry: &str) -> Result<Act, ClientError> {
        let mut reader = match self.session.open(&path(entry), None).await {
            Err(ClientError::NotFound { .. }) => return Ok(Act::Read(None)),
            other => other?,
        };
        let said = reader.mtime_ns().cast_unsigned();
        let (version, length) = (reader.version(), reader.length());
        let is_right = if Size::of(said) == Size::Staged {
            let (spots, expected) = spots(said);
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
            bytes == self.pen.ledger.content(said)
        };
        Ok(if is_right { Act::Read(Some(said)) } else { Act::WrongBytes })
    }

    /// Downloads a file to local disk.
    async fn get(&self, entry: &str) -> Option<()> {
        let (began, local) = (self.now(), self.local.path().join("got"));
        let options = GetOptions { overwrite: true, ..GetOptions::standard() };
        let seen = match self.session.get_file(&path(entry), &local, &options, &NoProgress).await {
            Ok(_) => Ok(self.seen_locally(&local)),
            Err(ClientError::NotFound { .. }) => Ok(Act::Read(None)),
            Err(error) => Err(error),
        };
        let (ended, seen) = self.answered(began, seen)?;
        self.pen.note(entry, began, Some(ended), seen);
        Some(())
    }

    /// Reads a range from the middle.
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
            let said = reader.mtime_ns().cast_unsigned();
            let all = self.pen.ledger.content(said);
            let bound = |at: u64| usize::try_from(at).map_or(all.len(), |at| at.min(all.len()));
            let is_right = all[bound(from)..bound(to)] == read[..];
            Ok::<_, ClientError>(if is_right { Act::Read(Some(said)) } else { Act::WrongBytes })
        };
        let read = match read.await {
            Err(ClientError::NotFound { .. }) => Ok(Act::Read(None)),
            other => other,
        };
        let (ended, seen) = self.answered(began, read)?;
        self.pen.note(entry, began, Some(ended), seen);
        Some(())
    }

    async fn stat(&self, entry: &str) -> Option<()> {
        let began = self.now();
        let seen = match self.session.stat(&path(entry)).await {
            Ok(stat) => Ok(Some(stat.mtime_ns.cast_unsigned())),
            Err(ClientError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        };
        let (ended, seen) = self.answered(began, seen)?;
        self.pen.note(entry, began, Some(ended), Act::Read(seen));
        Some(())
    }

    async fn versions(&self, entry: &str) -> Option<()> {
        let began = self.now();
        let seen = match self.session.versions(&path(entry)).await {
            Ok(versions) => {
                let numbers: Vec<u64> = versions.iter().map(|it| it.version).collect();
                if !numbers.iter().copied().eq((1..=numbers.len() as u64).rev()) {
                    self.pen.ledger.is_wrong(format!("{entry} has the versions {numbers:?}"));
                }
                // The list also includes removed versions.
                let current = versions.first().filter(|it| it.gone.is_none());
                Ok(current.map(|it| it.mtime_ns.cast_unsigned()))
            }
            Err(ClientError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        };
        let (ended, seen) = self.answered(began, seen)?;
        self.pen.note(entry, began, Some(ended), Act::Read(seen));
        Some(())
    }

    async fn list(&self) -> Option<()> {
        let (kept, began) = (self.pen.ledger.kept(), self.now());
        let listed = self.session.list(&folder(), false).await;
        let (ended, listed) = self.answered(began, listed)?;
        let live = listed.iter().filter(|it| !it.deleted);
        let held = live.map(|it| (it.name.to_string(), it.stat.mtime_ns.cast_unsigned())).collect();
        self.saw_all(&held, kept, began, ended);
        Some(())
    }

    /// Walks the directory as `find` does.
    async fn find(&self) -> Option<()> {
        let (kept, began) = (self.pen.ledger.kept(), self.now());
        let walked = async {
            let (_, mut walk) = self.session.walk_tree(&folder(), 1).await?;
            let mut held = BTreeMap::new();
            while let Some(visit) = walk.next().await? {
                let name = visit.path.split().map(|(_, name)| name.to_string());
                held.extend(name.map(|name| (name, visit.stat.mtime_ns.cast_unsigned())));
            }
            Ok(held)
        };
        let (ended, held) = self.answered(began, walked.await)?;
        self.saw_all(&held, kept, began, ended);
        Some(())
    }

    /// Records a listing as a read of every shared name and of every file that was final before it began.
    fn saw_all(&self, held: &BTreeMap<String, u64>, kept: Vec<String>, began: u64, ended: u64) {
        let kept = kept.into_iter().filter(|entry| !entry.contains(['/', ':']));
        for entry in (0..SHARED).map(shared).chain(kept) {
            self.pen.note(&entry, began, Some(ended), Act::Read(held.get(&entry).copied()));
        }
    }

    async fn remove(&self, entry: &str) -> Option<()> {
        let began = self.now();
        let removed = match self.session.remove(&path(entry), false).await {
            Ok(()) => Ok(true),
            Err(ClientError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        };
        let answered = self.answered(began, removed);
        let ended = answered.map(|it| it.0);
        // Concurrent removals of one item by one user are the same op and all succeed, so success does not prove that
        // it existed.
        let was_there = answered.map(|it| it.1).filter(|was_there| !was_there);
        self.pen.note(entry, began, ended, Act::Remove { was_there });
        ended.map(drop)
    }

    /// Writes a private file, and renames it over a shared name.
    async fn replace(&mut self, entry: &str) -> Option<()> {
        let own = self.own("own");
        let value = self.write(&own).await?;
        let began = self.now();
        let renamed = self.session.rename(&path(&own), &path(entry)).await;
        let ended = self.answered(began, renamed).map(|it| it.0);
        self.pen.note(&own, began, ended, Act::Remove { was_there: ended.map(|_| true) });
        self.pen.note(entry, began, ended, Act::Write(value));
        ended.map(drop)
    }

    /// Reads all final and shared files. Nothing may fail.
    pub(crate) async fn read_all(&self) -> Result<(), ClientError> {
        let kept = self.pen.ledger.kept();
        let own = kept.into_iter().filter(|entry| !entry.contains(':'));
        for entry in own.chain((0..SHARED).map(shared)) {
            let began = self.now();
            let seen = self.read(&entry).await?;
            self.pen.note(&entry, began, Some(self.now()), seen);
        }
        let listed = self.list().await;
        let failed = self.pen.ledger.failed().pop().map(|failed| failed.why);
        match (listed, failed) {
            (None, Some(Why::Engine(error))) => Err(error),
            _ => Ok(()),
        }
    }
}
