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
    /// The step that opened its descriptor, until that is closed.
    descriptor: Option<usize>,
    /// Whether a `sync DIR` has failed since it was written.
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
    dice: Rng,
    is_shared: bool,
    is_down: bool,
    /// The versions that have been read, by revision and path.
    audited: BTreeSet<(u64, RemotePath)>,
    /// The seed and every step so far.
    log: Vec<String>,
    /// How many writes were seen in the cluster.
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
        let (dice, audited) = (Rng::with_seed(seed), BTreeSet::new());
        Self { world, users, dice, is_shared: true, is_down: false, audited, log, stored: 0 }
    }

    async fn step(&mut self, step: usize) {
        let who = self.dice.usize(..2);
        let at = format!("{}/{}", DIRECTORIES[self.dice.usize(..2 + who)], self.dice.usize(..2));
        let open = self.users[who].open.len();
        let chosen = self.dice.usize(..open.max(1));
        self.log.push(format!("{step}: {}", ["ada", "bob"][who]));
        match self.dice.usize(..20) {
            0..4 => {
                let flags = [APPEND, APPEND, EXCLUSIVE][self.dice.usize(..3)];
                if self.open(who, step, at, flags).await {
                    self.append(who, open, step).await;
                    if self.dice.usize(..2) == 0 {
                        self.fsync(who, open).await;
                    }
                    self.close(who, open).await;
                }
            }
            4..7 if open < 3 => {
                if self.open(who, step, at, APPEND).await {
                    self.append(who, open, step).await;
                }
            }
            4..9 if open > 0 => self.append(who, chosen, step).await,
            9..11 if open > 0 => self.close(who, chosen).await,
            11 if open > 0 => self.fsync(who, chosen).await,
            12 => self.replace(who, step, at).await,
            13..15 => self.sync(who).await,
            15..17 => {
                let seconds = [0, 2, 6, 60][self.dice.usize(..4)];
                self.note(format!("wait {seconds} s"), Ok(()));
                self.users[who].machine.wait(seconds).await;
            }
            _ => self.disturb().await,
        }
    }

    fn note(&mut self, action: String, result: Result<(), Errno>) -> bool {
        self.log.last_mut().unwrap().push_str(&format!(", {action}: {result:?}"));
        result.is_ok()
    }

    /// Failures in Ada's home must not affect Bob's.
    fn check_independent(&self, at: &str, result: Result<(), Errno>) {
        let is_expected = matches!(result, Ok(()) | Err(Errno::EEXIST | Errno::EIO));
        assert!(is_expected || !at.starts_with("bob"), "{}", self.log.join("\n"));
    }

    async fn open(&mut self, who: usize, step: usize, at: String, flags: i32) -> bool {
        let user = &mut self.users[who];
        let opened = user.machine.open(&at, flags).await;
        let result = opened.map(|file| user.open.push((step, at.clone(), file)));
        let is_open = self.note(format!("open {at} with {flags:#o}"), result);
        self.check_independent(&at, result);
        is_open
    }

    async fn append(&mut self, who: usize, index: usize, step: usize) {
        let user = &mut self.users[who];
        let (descriptor, at, file) = &user.open[index];
        // The longer ones need chunks.
        let (token, padding) = (format!("<{step}>"), [0, 0, 0, 5000][self.dice.usize(..4)]);
        let result = user.machine.append(file, (".".repeat(padding) + &token).as_bytes()).await;
        let (at, descriptor) = (at.clone(), Some(*descriptor));
        if result.is_ok() {
            user.pending.push(Pending { token, at: at.clone(), descriptor, is_reported: false });
        }
        self.note(format!("write {at}"), result);
        self.check_independent(&at, result);
    }

    async fn fsync(&mut self, who: usize, index: usize) {
        let (descriptor, at, file) = &self.users[who].open[index];
        let (descriptor, at) = (Some(*descriptor), at.clone());
        let result = self.users[who].machine.fsync(file).await;
        if self.note(format!("fsync {at}"), result) {
            self.expect_stored(who, |write| write.descriptor == descriptor).await;
        }
        self.check_independent(&at, result);
    }

    async fn close(&mut self, who: usize, index: usize) {
        let (descriptor, at, file) = self.users[who].open.remove(index);
        let result = self.users[who].machine.close(file).await;
        if self.note(format!("close {at}"), result) && self.users[who].mode == Mode::Default {
            self.expect_stored(who, |write| write.descriptor == Some(descriptor)).await;
        }
        for write in &mut self.users[who].pending {
            write.descriptor.take_if(|it| *it == descriptor);
        }
    }

    /// Saves by renaming a temporary file. Once the rename succeeds, the new content must be stored, and this mount's
    /// pending writes to the old file are obsolete.
    async fn replace(&mut self, who: usize, step: usize, at: String) {
        let (temporary, open) = (format!("{at}.{step}"), self.users[who].open.len());
        let is_in_use = self.users[who].open.iter().any(|(_, open, _)| *open == at);
        if is_in_use || !self.open(who, step, temporary.clone(), EXCLUSIVE).await {
            return;
        }
        self.append(who, open, step).await;
        self.close(who, open).await;
        let result = self.users[who].machine.rename(&temporary, &at).await;
        if self.note(format!("rename to {at}"), result) {
            self.users[who].pending.retain(|write| write.at != at);
            let token = format!("<{step}>");
            // After a failed `close`, an editor would not have renamed it.
            if self.log.last().unwrap().matches("Err").count() == 0 {
                self.expect_stored(who, |write| write.token == token).await;
            }
        }
    }

    async fn sync(&mut self, who: usize) {
        let result = self.users[who].machine.sync("").await;
        if self.note("sync".to_owned(), result) {
            // The writers of a file share its changes.
            let open: Vec<_> = self.users[who].open.iter().map(|(_, at, _)| at.clone()).collect();
            self.expect_stored(who, |write| !write.is_reported && !open.contains(&write.at)).await;
        } else {
            self.users[who].pending.iter_mut().for_each(|write| write.is_reported = true);
        }
    }

    async fn disturb(&mut self) {
        let kind = self.dice.usize(..6);
        if self.is_down || kind == 0 {
            let outage = [Outage::Unreachable, Outage::LostReplies][self.dice.usize(..2)];
            self.is_down = !self.is_down;
            let outage = self.is_down.then_some(outage);
            self.world.cluster.set_outage(outage);
            self.note(format!("outage {outage:?}"), Ok(()));
            return;
        }
        let action = match kind {
            1 => {
                let room = [0, 6000][self.dice.usize(..2)];
                self.world.leave_room(room).await;
                format!("{room} bytes of quota left")
            }
            _ => {
                // Lift the quota, because these changes need space themselves.
                self.world.cluster.set_quota(&self.world.ada, None);
                format!("no quota, {}", self.change_tree(kind).await)
            }
        };
        self.note(action, Ok(()));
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

    async fn expect_stored(&mut self, who: usize, matches: impl Fn(&Pending) -> bool) {
        if self.users[who].pending.iter().any(&matches) {
            self.audit().await;
        }
        let missing = self.users[who].pending.iter().find(|write| matches(write));
        assert!(missing.is_none(), "{}\nnot stored: {missing:?}", self.log.join("\n"));
    }

    /// Reads the new versions wherever a write is pending, including conflict copies.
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
        let mut named = Vec::new();
        for who in 0..2 {
            self.log.push(format!("the end of {}", ["ada", "bob"][who]));
            while !self.users[who].open.is_empty() {
                self.close(who, 0).await;
            }
            self.sync(who).await;
            named.push(self.users[who].machine.unmount().await);
        }
        self.audit().await;
        for (user, named) in self.users.iter().zip(named) {
            for write in &user.pending {
                let stem = format!("/{}", write.at.split('.').next().unwrap());
                let is_named = named.iter().any(|path| path.starts_with(&stem));
                assert!(is_named, "{}\n{write:?} is not in {named:?}", self.log.join("\n"));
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
    assert!(stored > lost && lost > 0, "the runs must cover both outcomes: {stored} stored, {lost} lost");
}
