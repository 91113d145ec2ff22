//! The state from which every run starts.
//!
//! `/ada/work` and `/team/work` have the same content and history. Bob administers the first as a guest, Cy the second as a member
//! of the group, and Dan, who has replaced his keys, writes in both. Eve has been revoked from both and from the group, and shares
//! `/eve/work` with the others.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use coffer_crypto::session::SessionSecrets;
use coffer_metadata_core::MemoryTables;
use coffer_model::id::{InodeId, WriteId};
use coffer_model::name::UserName;
use coffer_model::object::Role;
use coffer_model::retention::PurgeParts;
use tempfile::TempDir;

use super::gateway::Gateway;
use super::keys::Keys;
use super::operations::PUBLISH;
use crate::local::state_dir::StateDir;
use crate::namespace::acl::groups::GroupChange;
use crate::namespace::acl::sharing::AccessChange;
use crate::peer::messages::Outgoing;
use crate::session::Session;
use crate::session::state::SessionState;
use crate::testing::{FakeCluster, START_MS};
use crate::tests::{noise, path};
use crate::types::options::PutOptions;
use crate::types::progress::NoProgress;

/// A user, and the folder that they work in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Actor {
    pub(super) user: &'static str,
    pub(super) root: &'static str,
    /// Whether the machine has seen the current keys and versions.
    pub(super) remembers: bool,
}

pub(super) const OWNER: Actor = Actor { user: "ada", root: "/ada/work", remembers: true };
pub(super) const GUEST: Actor = Actor { user: "bob", ..OWNER };
pub(super) const MEMBER: Actor = Actor { user: "cy", root: "/team/work", remembers: true };

/// A time after the folders were shared, and before Eve was revoked.
pub(super) const EARLIER_MS: u64 = START_MS + 1500;

pub(super) struct Fixture {
    pub(super) cluster: Arc<FakeCluster>,
    pub(super) gateway: Arc<Gateway>,
    pub(super) keys: Keys,
    pub(super) states: BTreeMap<&'static str, SessionState>,
    pub(super) dir: TempDir,
    /// Snapshots of the cluster: before anything was shared, before Eve was revoked, and current.
    pub(super) unshared: MemoryTables,
    pub(super) earlier: MemoryTables,
    pub(super) present: MemoryTables,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        let (cluster, dir) = (FakeCluster::start(), tempfile::tempdir().unwrap());
        let (gateway, keys) = (Gateway::honest(&cluster), Keys::new(cluster.cluster));
        let (states, unshared, earlier, present) = Default::default();
        let mut fixture = Self { cluster, gateway, keys, states, dir, unshared, earlier, present };
        let (state_dir, mut users) = (StateDir::in_memory(), BTreeMap::new());
        for user in ["ada", "bob", "cy", "dan", "eve", "fay"] {
            users.insert(user, fixture.cluster.register(user).await);
            fixture.add_user(user, fixture.cluster.login_state(&users[user], &state_dir).await);
        }
        Box::pin(fixture.create_and_share()).await;
        for root in [OWNER.root, MEMBER.root] {
            let (ada, key) = (fixture.session("ada"), users["ada"].unlock());
            ada.set_retention(&key, &path(root), "daily:1y".parse().ok()).await.unwrap();
            let (file, parts) = (path(&format!("{root}/file")), PurgeParts::selected(true, true));
            ada.request_purge(&key, &file, parts).await.unwrap();
        }
        fixture.earlier = fixture.cluster.snapshot();
        fixture.keys.prepare(&fixture.gateway.log.lock().submitted);
        fixture.cluster.tick(START_MS + 2000);
        let dan = fixture.cluster.renew(users.remove("dan").unwrap(), &state_dir).await;
        fixture.add_user("dan", fixture.cluster.login_state(&dan, &state_dir).await);
        Box::pin(fixture.revoke_and_edit()).await;
        fs::create_dir_all(fixture.dir.path().join("source/new")).unwrap();
        fs::write(fixture.dir.path().join("source/new/file"), b"local").unwrap();
        Box::pin(fixture.freeze()).await;
        fixture
    }

    async fn create_and_share(&mut self) {
        self.session("ada").create_group(&name("team"), None).await.unwrap();
        for (user, is_admin) in [("cy", true), ("eve", false), ("fay", false)] {
            let add = GroupChange::Add { user: name(user), is_admin };
            self.session("ada").change_group(&name("team"), &add).await.unwrap();
        }
        for (user, root) in [("ada", OWNER.root), ("ada", MEMBER.root), ("eve", "/eve/work")] {
            for file in ["file", "dir/inner", "dir/gone", "sub/inner"] {
                self.put(user, &format!("{root}/{file}"), format!("{root}/{file}").as_bytes())
                    .await;
            }
        }
        self.put("ada", "/ada/note", b"note").await;
        self.put("ada", "/ada/club/file", b"club").await;
        self.unshared = self.cluster.snapshot();
        self.share("ada", OWNER.root, give("bob", Role::Admin)).await;
        self.share("ada", "/ada/note", give("bob", Role::Writer)).await;
        // Only the server knows that this file's key needs rotation once Dan has replaced his keys.
        self.share("ada", "/ada/note", give("dan", Role::Reader)).await;
        self.share("ada", "/ada/club", give("team", Role::Writer)).await;
        for Actor { user, root, .. } in [GUEST, MEMBER] {
            self.share(user, root, give("dan", Role::Writer)).await;
            self.share(user, root, give("eve", Role::Writer)).await;
            self.share(user, &format!("{root}/sub"), give("fay", Role::Admin)).await;
            self.put("eve", &format!("{root}/file"), &noise(5000, 1)).await;
        }
        for user in ["ada", "bob", "cy"] {
            self.share("eve", "/eve/work", give(user, Role::Admin)).await;
        }
        self.cluster.tick(START_MS + 1000);
    }

    async fn revoke_and_edit(&self) {
        let remove = GroupChange::Remove { user: name("eve") };
        self.session("cy").change_group(&name("team"), &remove).await.unwrap();
        for Actor { user, root, .. } in [GUEST, MEMBER] {
            let at = |below: &str| path(&format!("{root}/{below}"));
            self.share(user, root, take("eve")).await;
            self.session(user).put_bytes(b"named", &at("file"), &named_put()).await.unwrap();
            self.put("dan", &format!("{root}/file"), &noise(5000, 2)).await;
            // The key of `dir` stays as it is, so the next write there has to rotate it.
            self.session("dan").remove(&at("dir/gone"), false).await.unwrap();
            // More than one page of the trash, and of a name's history.
            for content in [b"1", b"2", b"3"] {
                self.put(user, &format!("{root}/old"), content).await;
                self.session(user).remove(&at("old"), false).await.unwrap();
            }
        }
    }

    /// Adds messages and a publication. Separate from `new`, because these extra shares would slow down every other
    /// run.
    pub(super) async fn add_messages(&mut self) {
        for to in ["bob", "team"] {
            self.session("fay")
                .send(&name(to), Outgoing::Text("hello"), &NoProgress)
                .await
                .unwrap();
        }
        self.session("ada").publish(&path("/ada/note"), &PUBLISH, &NoProgress).await.unwrap();
        self.freeze().await;
    }

    /// Makes the current state the starting point of runs, and lets the actors' machines observe it.
    pub(super) async fn freeze(&mut self) {
        for Actor { user, root, .. } in [OWNER, GUEST, MEMBER] {
            let session = self.session(user);
            session.list(&path(root), false).await.unwrap();
            session.shared().await.unwrap();
            for other in ["ada", "bob", "cy", "dan", "eve", "fay", "team"] {
                session.fingerprint(&name(other)).await.unwrap();
            }
            session.save_watermarks().await.unwrap();
        }
        self.keys.prepare(&self.gateway.log.lock().submitted);
        self.present = self.cluster.snapshot();
    }

    fn add_user(&mut self, user: &'static str, state: SessionState) {
        self.keys.add_user(duplicate(&state));
        self.states.insert(user, state);
    }

    /// A session for preparing the state.
    pub(super) fn session(&self, user: &str) -> Session {
        self.connect(user, &self.gateway, &StateDir::at(self.dir.path().join(user)))
    }

    pub(super) fn connect(&self, user: &str, gateway: &Arc<Gateway>, dir: &StateDir) -> Session {
        Session::resume_over(gateway.clone(), duplicate(&self.states[user]), dir).unwrap()
    }

    /// Copies the actor's local state directory.
    pub(super) fn machine(&self, actor: Actor, to: &Path) -> StateDir {
        if !actor.remembers {
            return StateDir::in_memory();
        }
        let of_user = |dir: &Path| {
            StateDir::at(dir).of_user(&self.cluster.cluster, &name(actor.user)).unwrap()
        };
        let copy = of_user(to);
        fs::create_dir_all(&copy).unwrap();
        for file in fs::read_dir(of_user(&self.dir.path().join(actor.user))).unwrap().flatten() {
            if file.path().is_file() {
                fs::copy(file.path(), copy.join(file.file_name())).unwrap();
            }
        }
        StateDir::at(to)
    }

    pub(super) async fn put(&self, user: &str, to: &str, content: &[u8]) {
        let (session, to) = (self.session(user), path(to));
        session.mkdir(&to.split().unwrap().0, true).await.unwrap();
        session.put_bytes(content, &to, &PutOptions::standard()).await.unwrap();
    }

    pub(super) async fn share(&self, user: &str, what: &str, change: AccessChange) {
        self.session(user).change_access(&path(what), &change).await.unwrap();
    }

    pub(super) async fn inode(&self, of: &str) -> InodeId {
        self.cluster.restore(&self.present);
        let session = self.connect("ada", &self.gateway, &StateDir::in_memory());
        session.stat(&path(of)).await.unwrap().inode.unwrap()
    }
}

fn duplicate(state: &SessionState) -> SessionState {
    SessionState {
        pinned: state.pinned.clone(),
        name: state.name.clone(),
        certificate: state.certificate.clone(),
        vault: state.vault.clone(),
        secrets: SessionSecrets::from_secret_bytes(&state.secrets.to_secret_bytes()).unwrap(),
        ..*state
    }
}

pub(super) fn name(user: &str) -> UserName {
    user.parse().unwrap()
}

pub(super) fn give(user: &str, role: Role) -> AccessChange {
    AccessChange::Grant { user: name(user), role, until: None }
}

pub(super) fn take(user: &str) -> AccessChange {
    AccessChange::Revoke { user: name(user) }
}

pub(super) fn named_put() -> PutOptions {
    PutOptions { write_id: Some(WriteId::from_bytes([7; 16])), ..PutOptions::standard() }
}
