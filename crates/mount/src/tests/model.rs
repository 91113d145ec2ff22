//! Two mounts write at random while quotas fill, access is revoked, directories vanish and the cluster fails. Each write appends a
//! token. A token that `write` accepted must be in some version, or be reported: by `sync DIR`, and by the exit status. A
//! successful `fsync`, and without `--write-back` a successful `close`, means that it is stored.
//!
//! Run more seeds with `SEEDS=500`.

use std::collections::BTreeSet;

use coffer_client::testing::Outage;
use coffer_model::object::Kind;
use fastrand::Rng;

use super::*;

const SEEDS: u64 = 24;
const STEPS: usize = 60;
/// Both users mount `/`. Only Bob uses his own home, which has no quota.
const DIRECTORIES: [&str; 3] = ["ada/p", "ada/p/d", "bob"];

#[derive(Debug)]
struct Pending {
    token: String,
    at: String,
    /// Identifies the write's file descriptor by the step that opened it; `None` once it is closed.
    descriptor: Option<usize>,
    /// Whether a `sync DIR` has failed since this write.
    is_reported: bool,
}

struct User {
    machine: Machine,
    mode: Mode,
    open: Vec<(usize, String, File)>,
    pending: Vec<Pending>,
}

struct Run {
    world: World,
    users: [User; 2],
    rng: Rng,
    is_shared: bool,
    is_down: bool,
    /// The versions that have been read, by revision and path.
    audited: BTreeSet<(u64, RemotePath)>,
    /// The seed and every step so far.
    log: Vec<String>,
    /// The number of writes found in the cluster.
    stored: usize,
}

impl Run {
    async fn start(seed: u64) -> Self {
        let world = World::new().await;
        world.mkdir("/ada/p/d").await;
        let user = async |session: &Session, bit: u64| {
            let mode = MODES[usize::from(seed & bit != 0)];
            let machine = Machine::mount(session, "/", mode).await;
            User { machine, mode, open: Vec::new(), pending: Vec::new() }
        };
        let users = [user(&world.ada, 1).await, user(&world.bob, 2).await];
        let log = vec![format!("seed {seed}: {:?}", users.each_ref().map(|user| user.mode))];
        let (rng, audited) = (Rng::with_seed(seed), BTreeSet::new());
        Self { world, users, rng, is_shared: true, is_down: false, audited, log, stored: 0 }
    }

    async fn step(&mut self, step: usize) {
        let user_index = self.rng.usize(..2);
        let at =
            format!("{}/{}", DIRECTORIES[self.rng.usize(..2 + user_index)], self.rng.usize(..2));
        let open = self.users[user_index].open.len();
        let chosen = self.rng.usize(..open.max(1));
        self.log.push(format!("{step}: {}", ["ada", "bob"][user_index]));
        match self.rng.usize(..20) {
            0..4 => {
                let flags = [APPEND, APPEND, EXCLUSIVE][self.rng.usize(..3)];
                if self.open(user_index, step, at, flags).await {
                    self.append(user_index, open, step).await;
                    if self.rng.usize(..2) == 0 {
                        self.fsync(user_index, open).await;
                    }
                    self.close(user_index, open).await;
                }
            }
            4..7 if open < 3 => {
                if self.open(user_index, step, at, APPEND).await {
                    self.append(user_index, open, step).await;
                }
            }
            4..9 if open > 0 => self.append(user_index, chosen, step).await,
            9..11 if open > 0 => self.close(user_index, chosen).await,
            11 if open > 0 => self.fsync(user_index, chosen).await,
            12 => self.replace(user_index, step, at).await,
            13..15 => self.sync(user_index).await,
            15..17 => {
                let seconds = [0, 2, 6, 60][self.rng.usize(..4)];
                self.record(format!("wait {seconds} s"), Ok(()));
                self.users[user_index].machine.wait(seconds).await;
            }
            _ => self.inject_fault().await,
        }
    }

    fn record(&mut self, action: String, result: Result<(), Errno>) -> bool {
        self.log.last_mut().unwrap().push_str(&format!(", {action}: {result:?}"));
        result.is_ok()
    }

    /// Asserts that failures in Ada's home do not affect Bob's.
    fn check_independent(&self, at: &str, result: Result<(), Errno>) {
        let is_expected = matches!(result, Ok(()) | Err(Errno::EEXIST | Errno::EIO));
        assert!(is_expected || !at.starts_with("bob"), "{}", self.log.join("\n"));
    }

    async fn open(&mut self, user_index: usize, step: usize, at: String, flags: i32) -> bool {
        let user = &mut self.users[user_index];
        let opened = user.machine.open(&at, flags).await;
        let result = opened.map(|file| user.open.push((step, at.clone(), file)));
        let is_open = self.record(format!("open {at} with {flags:#o}"), result);
        self.check_independent(&at, result);
        is_open
    }

    async fn append(&mut self, user_index: usize, index: usize, step: usize) {
        let user = &mut self.users[user_index];
        let (descriptor, at, file) = &user.open[index];
        // Pad some writes, so that the file needs chunks instead of inline storage.
        let (token, padding) = (format!("<{step}>"), [0, 0, 0, 5000][self.rng.usize(..4)]);
        let result = user.machine.append(file, (".".repeat(padding) + &token).as_bytes()).await;
        let (at, descriptor) = (at.clone(), Some(*descriptor));
        if result.is_ok() {
            user.pending.push(Pending { token, at: at.clone(), descriptor, is_reported: false });
        }
        self.record(format!("write {at}"), result);
        self.check_independent(&at, result);
    }

    async fn fsync(&mut self, user_index: usize, index: usize) {
        let (descriptor, at, file) = &self.users[user_index].open[index];
        let (descriptor, at) = (Some(*descriptor), at.clone());
        let result = self.users[user_index].machine.fsync(file).await;
        if self.record(format!("fsync {at}"), result) {
            self.expect_stored(user_index, |write| write.descriptor == descriptor).await;
        }
        self.check_independent(&at, result);
    }

    async fn close(&mut self, user_index: usize, index: usize) {
        let (descriptor, at, file) = self.users[user_index].open.remove(index);
        let result = self.users[user_index].machine.close(file).await;
        if self.record(format!("close {at}"), result)
            && self.users[user_index].mode == Mode::Default
        {
            self.expect_stored(user_index, |write| write.descriptor == Some(descriptor)).await;
        }
        for write in &mut self.users[user_index].pending {
            write.descriptor.take_if(|it| *it == descriptor);
        }
    }

    /// Saves by renaming a temporary file. Once the rename succeeds, the new content must be stored, and this mount's
    /// pending writes to the old file are obsolete.
    async fn replace(&mut self, user_index: usize, step: usize, at: String) {
        let (temporary, open) = (format!("{at}.{step}"), self.users[user_index].open.len());
        let is_in_use = self.users[user_index].open.iter().any(|(_, open, _)| *open == at);
        if is_in_use || !self.open(user_index, step, temporary.clone(), EXCLUSIVE).await {
            return;
        }
        self.append(user_index, open, step).await;
        self.close(user_index, open).await;
        let result = self.users[user_index].machine.rename(&temporary, &at).await;
        if self.record(format!("rename to {at}"), result) {
            self.users[user_index].pending.retain(|write| write.at != at);
            let token = format!("<{step}>");
            // Check only if no call failed: after a failed `close`, an editor would not have renamed the file.
            if self.log.last().unwrap().matches("Err").count() == 0 {
                self.expect_stored(user_index, |write| write.token == token).await;
            }
        }
    }

    async fn sync(&mut self, user_index: usize) {
        let result = self.users[user_index].machine.sync("").await;
        if self.record("sync".to_owned(), result) {
            // Skip files that are still open: all handles share one draft, which `sync DIR` need not commit.
            let open: Vec<_> =
                self.users[user_index].open.iter().map(|(_, at, _)| at.clone()).collect();
            self.expect_stored(user_index, |write| !write.is_reported && !open.contains(&write.at))
                .await;
        } else {
            self.users[user_index].pending.iter_mut().for_each(|write| write.is_reported = true);
        }
    }

    async fn inject_fault(&mut self) {
        let kind = self.rng.usize(..6);
        if self.is_down || kind == 0 {
            let outage = [Outage::Unreachable, Outage::LostReplies][self.rng.usize(..2)];
            self.is_down = !self.is_down;
            let outage = self.is_down.then_some(outage);
            self.world.cluster.set_outage(outage);
            self.record(format!("outage {outage:?}"), Ok(()));
            return;
        }
        let action = match kind {
            1 => {
                let free_bytes = [0, 6000][self.rng.usize(..2)];
                self.world.set_free_quota(free_bytes).await;
                format!("{free_bytes} bytes of quota left")
            }
            _ => {
                // Lift the quota, because the tree changes below need space themselves.
                self.world.cluster.set_quota(&self.world.ada, None);
                format!("no quota, {}", self.change_tree(kind).await)
            }
        };
        self.record(action, Ok(()));
    }

    async fn change_tree(&mut self, kind: usize) -> &'static str {
        if !self.is_shared {
            self.world.share("/ada/p").await;
            self.is_shared = true;
            return "share";
        }
        match kind {
            2 => {
                self.world.unshare("/ada/p").await;
                self.is_shared = false;
                "unshare"
            }
            3 => {
                self.audit().await;
                self.world.other.remove(&path("/ada/p/d"), true).await.unwrap();
                self.world.mkdir("/ada/p/d").await;
                "replace the directory"
            }
            4 => {
                self.world.other.remove(&path("/ada/p/0"), false).await.ok();
                "remove ada/p/0"
            }
            _ => "nothing else",
        }
    }

    async fn expect_stored(&mut self, user_index: usize, matches: impl Fn(&Pending) -> bool) {
        if self.users[user_index].pending.iter().any(&matches) {
            self.audit().await;
        }
        let missing = self.users[user_index].pending.iter().find(|write| matches(write));
        assert!(missing.is_none(), "{}\nnot stored: {missing:?}", self.log.join("\n"));
    }

    /// Reads the new versions of every file with pending writes, including conflict copies, and marks the writes found
    /// as stored.
    async fn audit(&mut self) {
        let outage = self.world.cluster.set_outage(None);
        let pending = self.users.iter().flat_map(|user| &user.pending);
        let stems: BTreeSet<(String, char)> = pending
            .filter_map(|write| write.at.rsplit_once('/'))
            .map(|(directory, name)| (format!("/{directory}"), name.chars().next().unwrap()))
            .collect();
        for (directory, stem) in stems {
            let owner = if directory == "/bob" { &self.world.bob } else { &self.world.other };
            for entry in owner.list(&path(&directory), true).await.unwrap() {
                if entry.stat.kind != Kind::File || !entry.name.as_str().starts_with(stem) {
                    continue;
                }
                let at = path(&format!("{directory}/{}", entry.name));
                for version in owner.versions(&at).await.unwrap() {
                    if version.version == 0 || !self.audited.insert((version.revision, at.clone()))
                    {
                        continue;
                    }
                    let bytes = owner.read_range(&at, Some(version.version), 0, u64::MAX).await;
                    let text = String::from_utf8(bytes.unwrap()).unwrap();
                    for user in &mut self.users {
                        let is_stored = |write: &mut Pending| text.contains(&write.token);
                        self.stored += user.pending.extract_if(.., is_stored).count();
                    }
                }
            }
        }
        self.world.cluster.set_outage(outage);
    }

    /// Returns the numbers of stored and lost writes.
    async fn finish(mut self) -> (usize, usize) {
        let mut reported = Vec::new();
        for user_index in 0..2 {
            self.log.push(format!("the end of {}", ["ada", "bob"][user_index]));
            while !self.users[user_index].open.is_empty() {
                self.close(user_index, 0).await;
            }
            self.sync(user_index).await;
            reported.push(self.users[user_index].machine.unmount().await);
        }
        self.audit().await;
        for (user, reported) in self.users.iter().zip(reported) {
            for write in &user.pending {
                let stem = format!("/{}", write.at.split('.').next().unwrap());
                let is_listed = reported.iter().any(|path| path.starts_with(&stem));
                assert!(is_listed, "{}\n{write:?} is not in {reported:?}", self.log.join("\n"));
            }
        }
        (self.stored, self.users.iter().map(|user| user.pending.len()).sum())
    }
}

/// Proves S72 of docs/semantics.md.
#[tokio::test(start_paused = true)]
async fn every_write_is_stored_or_reported() {
    let seeds = std::env::var("SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let (mut stored, mut lost) = (0, 0);
    for seed in 0..seeds {
        let mut run = Run::start(seed).await;
        for step in 0..STEPS {
            Box::pin(run.step(step)).await;
        }
        let counts = Box::pin(run.finish()).await;
        (stored, lost) = (stored + counts.0, lost + counts.1);
    }
    assert!(
        stored > lost && lost > 0,
        "the runs must cover both outcomes: {stored} stored, {lost} lost"
    );
}
