//! Model-based test: two users submit random bundles, which are compared with the reference model in [`crate::tree`].
//! After every step, the outcomes and the visible tree must match, and the invariants must hold.

mod builder;

use std::collections::BTreeMap;

use coffer_metadata_core::query::{self, FoundEntry, QueryError, Want};
use coffer_metadata_core::state::meta;
use coffer_metadata_core::{MemoryTables, Overlay, Prepared, Reply, Table, Tables, apply};
use coffer_model::bundle::{BundleRejection, Submission};
use coffer_model::chunk::ChunkClass;
use coffer_model::encoding::decode;
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::log::{ChunkRow, SystemOp};
use coffer_model::manifest::{self, Slot};
use coffer_model::object::{
    EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind, Leaf, LeafHash, Object,
};
use coffer_model::object::{StagedKey, StagedLeaf};
use coffer_model::op::{Base, Change, HeadChange, Op, Rejection};
use coffer_model::order::Decision;
use coffer_model::time::LogTime;
use proptest::prelude::*;

use self::builder::OpBuilder;
use crate::invariants::Checker;
use crate::kit::{Cluster, Draft, User, chunk, inode, key, manifest_of, submission, write};
use crate::system::{check_ignored, check_logged};
use crate::tree::{Content, OpInput, TreeModel, same};

/// A short retention period, so that purges are frequent.
const RETENTION_MS: u64 = 20_000;

/// A random index, resolved against the state when it is used.
type Pick = u16;

#[derive(Clone, Debug)]
enum Action {
    Create { directory: Pick, name: u8, kind: Kind, edit: Edit },
    Commit { file: Pick, edit: Edit, base: Pick, attrs: bool },
    Restore { file: Pick, version: Pick },
    Stage { partial: Pick, file: Pick, directory: Pick, edit: Edit, base: Pick },
    CommitStaged { partial: Pick, directory: Pick, name: u8, edit: Edit },
    SetAttrs { thing: Pick, same: bool },
    Rename { from: Pick, directory: Pick, name: u8 },
    Remove { name: Pick, only_empty: bool },
    Undelete { thing: Pick, directory: Pick, name: u8, own: bool },
}

/// A random change to a file's content.
#[derive(Clone, Debug)]
struct Edit {
    slots: u16,
    changes: BTreeMap<u16, Option<u8>>,
    small: bool,
    /// Whether to resend some slots unchanged.
    repeat: bool,
}

/// A fault injected into an op.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    Stale(u8),
    NeverSeen(u8),
    NoPayload,
    LargePayload,
    WrongRoot,
    NoReceipts,
    LateReceipts,
    WrongVersion,
    WrongKind,
    WrongState,
    WrongInode,
    Adopted,
    LongWrap,
    SlotsTwice,
    SlotBeyond,
}

/// A fault injected into a bundle, or an event before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BundleEvent {
    Nothing,
    Tick(u32),
    Report(u8),
    Purge(Pick),
    Quota(Option<u16>),
    OtherSession,
    OtherPrincipal,
    Late,
    Early,
    Retry,
}

#[derive(Clone, Debug)]
struct Step {
    user: bool,
    event: BundleEvent,
    actions: Vec<(Action, Fault)>,
}

fn edit() -> impl Strategy<Value = Edit> {
    let slots = prop_oneof![6 => 0u16..6, 2 => 60u16..70, 1 => 4090u16..4100];
    (slots, any::<u64>(), any::<bool>(), 0u8..8).prop_flat_map(|(slots, seed, small, repeat)| {
        let at = 0..slots.max(1);
        let content = prop::option::weighted(0.8, 0u8..6);
        prop::collection::btree_map(at, content, 0..5).prop_map(move |mut changes| {
            changes.retain(|slot, _| *slot < slots);
            let small = small && seed % 4 == 0;
            Edit { slots, changes, small, repeat: repeat == 0 }
        })
    })
}

fn action() -> impl Strategy<Value = Action> {
    let p = any::<Pick>;
    let name = 0u8..4;
    let kind =
        prop_oneof![5 => Just(Kind::File), 4 => Just(Kind::Directory), 1 => Just(Kind::Symlink)];
    prop_oneof![
        8 => (p(), name.clone(), kind, edit())
            .prop_map(|(directory, name, kind, edit)| Action::Create { directory, name, kind, edit }),
        5 => (p(), edit(), p(), any::<bool>())
            .prop_map(|(file, edit, base, attrs)| Action::Commit { file, edit, base, attrs }),
        1 => (p(), p()).prop_map(|(file, version)| Action::Restore { file, version }),
        3 => (p(), p(), p(), edit(), p()).prop_map(|(partial, file, directory, edit, base)| {
            Action::Stage { partial, file, directory, edit, base }
        }),
        3 => (p(), p(), name.clone(), edit())
            .prop_map(|(partial, directory, name, edit)| Action::CommitStaged { partial, directory, name, edit }),
        2 => (p(), any::<bool>()).prop_map(|(item, same)| Action::SetAttrs { thing: item, same }),
        6 => (p(), p(), name.clone())
            .prop_map(|(from, directory, name)| Action::Rename { from, directory, name }),
        5 => (p(), any::<bool>()).prop_map(|(name, only_empty)| Action::Remove { name, only_empty }),
        5 => (p(), p(), name, any::<bool>())
            .prop_map(|(item, directory, name, own)| Action::Undelete { thing: item, directory, name, own }),
    ]
}

fn fault() -> impl Strategy<Value = Fault> {
    let some = prop_oneof![
        any::<u8>().prop_map(Fault::Stale),
        any::<u8>().prop_map(Fault::NeverSeen),
        Just(Fault::NoPayload),
        Just(Fault::LargePayload),
        Just(Fault::WrongRoot),
        Just(Fault::NoReceipts),
        Just(Fault::LateReceipts),
        Just(Fault::WrongVersion),
        Just(Fault::WrongKind),
        Just(Fault::WrongState),
        Just(Fault::WrongInode),
        Just(Fault::Adopted),
        Just(Fault::LongWrap),
        Just(Fault::SlotsTwice),
        Just(Fault::SlotBeyond),
    ];
    prop_oneof![6 => Just(Fault::None), 1 => some]
}

fn step() -> impl Strategy<Value = Step> {
    let event = prop_oneof![
        12 => Just(BundleEvent::Nothing),
        3 => (1u32..40_000).prop_map(BundleEvent::Tick),
        1 => any::<u8>().prop_map(BundleEvent::Report),
        3 => any::<Pick>().prop_map(BundleEvent::Purge),
        1 => prop::option::weighted(0.4, any::<u16>()).prop_map(BundleEvent::Quota),
        1 => Just(BundleEvent::OtherSession),
        1 => Just(BundleEvent::OtherPrincipal),
        1 => Just(BundleEvent::Late),
        1 => Just(BundleEvent::Early),
        1 => Just(BundleEvent::Retry),
    ];
    let actions = prop::collection::vec((action(), fault()), 1..6);
    (any::<bool>(), event, actions).prop_map(|(user, event, actions)| Step { user, event, actions })
}

fn choose<T: Copy>(pick: Pick, from: &[T]) -> Option<T> {
    (!from.is_empty()).then(|| from[usize::from(pick) % from.len()])
}

/// The expected hashes in an op's compare-and-swap checks.
fn expectations(op: &mut Op) -> Vec<&mut Option<LeafHash>> {
    match op {
        Op::Create { entry, attrs, head } => {
            let mut all = vec![&mut entry.expected, &mut attrs.expected];
            all.extend(head.as_mut().map(|head| &mut head.change.expected));
            all
        }
        Op::Commit { head, attrs } => {
            let mut all = vec![&mut head.change.expected];
            all.extend(attrs.as_mut().map(|attrs| &mut attrs.expected));
            all
        }
        Op::Stage { staged, .. } => vec![&mut staged.expected],
        Op::SetAttrs { attrs } => vec![&mut attrs.expected],
        Op::Rename { from, to } => vec![&mut from.expected, &mut to.expected],
        Op::Remove { entry, .. } | Op::Undelete { entry } => vec![&mut entry.expected],
        _ => Vec::new(),
    }
}

struct Run {
    cluster: Cluster,
    users: [User; 2],
    world: TreeModel,
    checker: Checker,
    fresh: u64,
    reports: u64,
    /// The quota of each home, in bytes.
    quota: Option<u64>,
    /// Snapshots of the model by revision, since history was enabled.
    past: BTreeMap<u64, TreeModel>,
    sent: Vec<(Submission, Reply)>,
    /// How often each outcome was seen.
    outcome_counts: BTreeMap<String, u64>,
}

impl Run {
    fn new() -> Self {
        let mut cluster = Cluster::new();
        let users = [User::join(&mut cluster, "alice"), User::join(&mut cluster, "bob")];
        cluster.apply_order(Decision::Retention { ms: RETENTION_MS });
        let mut world = TreeModel::new(cluster.id);
        for user in &users {
            world.register(user.principal, &user.registration(&mut Draft::new()));
        }
        let checker = Checker::new(cluster.id);
        let (sent, outcome_counts, quota) = (Vec::new(), BTreeMap::new(), None);
        let past = BTreeMap::new();
        Self {
            cluster,
            users,
            world,
            checker,
            fresh: 0,
            reports: 0,
            quota,
            past,
            sent,
            outcome_counts,
        }
    }

    /// Upgrades to core version 5, which keeps name history.
    fn begin_history(&mut self) {
        self.cluster = self.cluster.clone().at_version_5();
        self.world.begin_history();
        self.past.insert(self.cluster.revision(), self.world.clone());
    }

    fn step(&mut self, step: &Step) {
        match step.event {
            BundleEvent::Tick(ms) => self.cluster.tick_by(u64::from(ms)),
            BundleEvent::Report(node) => {
                self.reports += u64::from(node % 2);
                let report = self.cluster.report(usize::from(node) % 3, self.reports);
                self.cluster.system(report);
            }
            BundleEvent::Purge(pick) => self.purge(pick),
            BundleEvent::Quota(bytes) => {
                self.quota = bytes.map(u64::from);
                self.cluster.apply_order(Decision::Quota { home: None, bytes: self.quota });
            }
            _ => {}
        }
        let draft = self.draft(step);
        if draft.ops.is_empty() {
            return;
        }
        let (author, other) = if step.user { (1, 0) } else { (0, 1) };
        let other = self.users[other].clone();
        let user = &mut self.users[author];
        let mut header = user.header(&self.cluster);
        let mut signer = user.session.clone();
        let time = self.cluster.time();
        let rejection = match step.event {
            BundleEvent::OtherSession => {
                signer = other.session;
                header.key = coffer_model::signing::Signer::public_key(&signer);
                Some(BundleRejection::Session)
            }
            BundleEvent::OtherPrincipal => {
                header.principal = other.principal;
                Some(BundleRejection::Session)
            }
            BundleEvent::Late => {
                header.not_after = LogTime::from_unix_ms(time.unix_ms() - 1);
                Some(BundleRejection::Expired(time))
            }
            BundleEvent::Early => {
                header.not_after = time.plus_ms(120_001);
                Some(BundleRejection::Expired(time))
            }
            _ => None,
        };
        let submission = submission(header.sign(&draft.ops, &signer), &draft);
        let before = rejection.is_some().then(|| self.cluster.tables.clone());
        let sequence = self.cluster.revision();
        let reply = self.cluster.submit(&submission);
        if let Some(rejection) = rejection {
            assert_eq!(reply, Reply::Refused(rejection));
            assert_eq!(Some(&self.cluster.tables), before.as_ref());
            return;
        }
        self.check_outcomes(step, &draft, &reply, sequence);
        if step.event == BundleEvent::Retry {
            self.repeat(&submission, &reply);
        }
        self.sent.push((submission, reply));
    }

    /// Checks the due inodes against the model, and purges one of them.
    fn purge(&mut self, pick: Pick) {
        let time = self.cluster.time();
        let is_due = |since: &LogTime| since.plus_ms(RETENTION_MS) < time;
        let mut due = query::purgeable(&self.cluster.tables, usize::MAX).unwrap();
        due.sort_unstable();
        let unlinked = self.world.pending_purges.iter().filter(|(_, since)| is_due(since));
        assert_eq!(due, unlinked.map(|(id, _)| *id).collect::<Vec<_>>());
        let others: Vec<InodeId> =
            self.world.inodes.keys().filter(|id| !due.contains(id)).copied().collect();
        let inode = choose(pick, &others).expect("homes are never due");
        check_ignored("not due", &mut self.cluster, SystemOp::Purge { inode });
        let Some(inode) = choose(pick, &due) else { return };
        while query::purgeable(&self.cluster.tables, usize::MAX).unwrap().contains(&inode) {
            check_logged(&mut self.cluster, SystemOp::Purge { inode });
        }
        self.world.purge(inode);
        *self.outcome_counts.entry("purge applied".to_owned()).or_default() += 1;
    }

    /// Builds a step's ops. Each assumes that the earlier ones succeed, even if a fault makes them fail.
    fn draft(&mut self, step: &Step) -> Draft {
        let author = self.users[usize::from(step.user)].principal;
        let (time, sequence) = (self.cluster.time(), self.cluster.revision());
        let mut assumed = self.world.clone();
        let mut draft = Draft::new();
        for (action, fault) in &step.actions {
            let mut builder =
                OpBuilder { world: &assumed, me: author, time, fresh: self.fresh, draft };
            let op = builder.op(action);
            let slots = builder.draft.payloads.slots.last().cloned();
            let slots = slots.filter(|slots| usize::from(slots.op) == builder.draft.ops.len());
            let faulty = op.as_ref().map(|op| builder.inject_fault(op, *fault));
            self.fresh = builder.fresh;
            draft = builder.draft;
            let (Some(op), Some(faulty)) = (op, faulty) else { continue };
            draft.push(faulty);
            let blobs = by_hash(&draft.payloads.blobs);
            let changes = slots.map(|slots| slots.changes).unwrap_or_default();
            let case =
                OpInput { author, op: &op, changes: &changes, blobs: &blobs, time, sequence };
            if assumed.violations(&case).is_empty() {
                assumed.apply(&case);
            }
        }
        draft
    }

    /// Compares each op's outcome with the model.
    fn check_outcomes(&mut self, step: &Step, draft: &Draft, reply: &Reply, sequence: u64) {
        let Reply::Bundle { outcomes, revision, repeated: false } = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(*revision, sequence + 1);
        assert_eq!(outcomes.len(), draft.ops.len());
        let caller = self.users[usize::from(step.user)].principal;
        let blobs = by_hash(&draft.payloads.blobs);
        let time = self.cluster.time();
        for (index, (op, outcome)) in draft.ops.iter().zip(outcomes).enumerate() {
            let slots = draft.payloads.slots.iter().find(|slots| usize::from(slots.op) == index);
            let changes = slots.map(|slots| slots.changes.as_slice()).unwrap_or_default();
            let case = OpInput { author: caller, op, changes, blobs: &blobs, time, sequence };
            let violations = self.world.violations(&case);
            let is_over_quota = violations.is_empty() && self.over_quota(&case);
            let outcome_name = match outcome {
                Ok(outcome) => {
                    assert_eq!(violations, [], "op {index} was applied: {op:?}");
                    assert!(!is_over_quota, "op {index} was applied beyond the quota: {op:?}");
                    let cost = self.world.apply(&case);
                    assert_eq!(outcome.charged_bytes, cost, "op {index}: {op:?}");
                    format!("{} applied", op.verb())
                }
                Err(rejection) => {
                    // The cost of an op that is invalid anyway is unknown, so a quota rejection is also accepted.
                    let quota = *rejection == Rejection::QuotaExceeded
                        && self.quota.is_some()
                        && (is_over_quota || !violations.is_empty());
                    assert!(
                        quota || violations.iter().any(|reason| same(reason, rejection)),
                        "op {index} was rejected ({rejection:?}), not for {violations:?}: {op:?}"
                    );
                    let rejection = format!("{rejection:?}");
                    let variant = rejection.split([' ', '(']).next().unwrap_or_default().to_owned();
                    format!("{} {variant}", op.verb())
                }
            };
            *self.outcome_counts.entry(outcome_name).or_default() += 1;
        }
    }

    /// Whether the op charges bytes and would exceed its home's quota.
    fn over_quota(&self, case: &OpInput<'_>) -> bool {
        let Some(mut quota) = self.quota else { return false };
        if self.world.history {
            match case.op {
                Op::Undelete { .. } => return false,
                // A restore is exempt from the quota only if it has no new payload or attributes.
                Op::Commit { head, attrs: None }
                    if self.world.inodes[&head.change.key].versions.iter().any(|it| {
                        (it.leaf.version, it.leaf.payload)
                            == (head.change.leaf.restored, head.change.leaf.payload)
                    }) =>
                {
                    return false;
                }
                Op::Rename { .. } | Op::SetAttrs { .. } => quota *= 2,
                _ => {}
            }
        }
        let mut after = self.world.clone();
        let cost = after.apply(case);
        let grown = |home| after.used[home].bytes > self.world.used[home].bytes;
        cost > 0 && after.used.iter().any(|(home, used)| grown(home) && used.bytes > quota)
    }

    /// A retry gets the original result and changes nothing.
    fn repeat(&mut self, submission: &Submission, reply: &Reply) {
        let Reply::Bundle { outcomes, revision, .. } = reply.clone() else { panic!("{reply:?}") };
        let retry_reply = self.cluster.submit(submission);
        assert_eq!(retry_reply, Reply::Bundle { outcomes, revision, repeated: true });
    }

    fn check(&mut self, page: usize) {
        self.checker.check(&self.cluster.tables);
        check_usage_and_feed(&self.cluster.tables, &self.world);
        for at in 0..2 {
            let (owner, stranger) = (&self.users[at], &self.users[1 - at]);
            self.check_directory(owner.principal, owner.home, page);
            let fields = Want::default();
            let denied = query::list(
                &self.cluster.tables,
                stranger.principal,
                &owner.home,
                None,
                1,
                &fields,
                true,
            );
            assert!(matches!(denied, Err(QueryError::Denied)), "{denied:?}");
        }
    }

    /// Every revision since history was enabled can be read, except for purged items.
    fn check_past(&mut self, page: usize) {
        if !self.world.history {
            return;
        }
        self.past.insert(self.cluster.revision(), self.world.clone());
        // Check one revision per step.
        let which = self.fresh as usize % self.past.len();
        let (at, past) = self.past.iter().nth(which).unwrap();
        for user in &self.users {
            self.check_directory_at(user.principal, user.home, *at, past, page);
        }
    }

    fn check_directory_at(
        &self,
        caller: PrincipalId,
        directory: InodeId,
        at: u64,
        past: &TreeModel,
        page: usize,
    ) {
        let tables = &self.cluster.tables;
        let fields = Want { attrs: true, head: true, from_slot: 0, to_slot: u64::MAX };
        let (mut found, mut after) = (Vec::new(), None);
        loop {
            let (some, next) =
                query::list_at(tables, caller, &directory, after.as_ref(), page, &fields, at)
                    .unwrap();
            found.extend(some);
            after = next;
            if after.is_none() {
                break;
            }
        }
        let names = past.inodes[&directory].names.iter().filter(|(_, name)| {
            let is_kept = self.world.inodes.contains_key(&name.leaf.inode);
            name.leaf.state == EntryState::Live && is_kept
        });
        let names: Vec<_> = names.collect();
        let tags: Vec<_> = found.iter().map(|entry| &entry.key.tag).collect();
        assert_eq!(tags, names.iter().map(|(tag, _)| *tag).collect::<Vec<_>>(), "at {at}");
        for (entry, (tag, name)) in found.iter().zip(names) {
            let walked =
                query::walk_at(tables, caller, &directory, &[*tag], &fields, at).unwrap().pop();
            assert_eq!(walked.as_ref(), Some(entry));
            assert_eq!(self.leaf(entry), name.leaf);
            let inode = name.leaf.inode;
            let item = &past.inodes[&inode];
            assert_eq!(payload_hash(&entry.attrs.as_ref().unwrap().payload), item.attrs);
            if let Some(version) = item.versions.last() {
                let head = entry.head.as_ref().unwrap();
                assert_eq!(payload_hash(&head.payload), version.leaf.payload, "at {at}");
                check_pages(&entry.pages, &version.leaf, &version.content);
            }
            if item.kind == Kind::Directory && self.world.is_reachable(inode) {
                self.check_directory_at(caller, inode, at, past, page);
            }
        }
    }

    /// Compares a directory's subtree with the model.
    fn check_directory(&self, caller: PrincipalId, directory: InodeId, page: usize) {
        let item = &self.world.inodes[&directory];
        let tables = &self.cluster.tables;
        let fields = Want { attrs: true, head: true, from_slot: 0, to_slot: u64::MAX };
        let found = list_all(tables, caller, directory, page, &fields, true);
        let expected: Vec<EntryKey> = item
            .names
            .iter()
            .filter(|(_, name)| match name.leaf.state {
                EntryState::Live => true,
                EntryState::Deleted => self.world.is_reachable(name.leaf.inode),
                EntryState::Moved { .. } => false,
            })
            .map(|(tag, _)| EntryKey { directory, tag: *tag })
            .collect();
        assert_eq!(found.iter().map(|entry| entry.key).collect::<Vec<_>>(), expected);
        let mut subdirectories = Vec::new();
        for entry in &found {
            let name = self.world.name(&entry.key).unwrap();
            assert_eq!(self.leaf(entry), name.leaf);
            assert_eq!(payload_hash(&entry.entry.payload), name.leaf.name);
            self.check_inode(caller, name.leaf.inode, entry);
            if name.leaf.kind == Kind::Directory && name.leaf.state == EntryState::Live {
                subdirectories.push(name.leaf.inode);
            }
        }
        let live = list_all(tables, caller, directory, page, &Want::default(), false);
        let expected: Vec<EntryKey> = found
            .iter()
            .filter(|entry| self.leaf(entry).state == EntryState::Live)
            .map(|entry| entry.key)
            .collect();
        assert_eq!(live.iter().map(|entry| entry.key).collect::<Vec<_>>(), expected);
        for directory in subdirectories {
            self.check_directory(caller, directory, page);
        }
    }

    fn leaf(&self, entry: &FoundEntry) -> EntryLeaf {
        let proof = query::op_proof(&self.cluster.tables, entry.entry.at).unwrap();
        let proven = proof.verify(&self.cluster.id, |_, _| true).unwrap();
        match proven.leaf(&Object::Entry(entry.key)).unwrap().leaf {
            Leaf::Entry(leaf) => leaf,
            other => panic!("{other:?}"),
        }
    }

    fn check_inode(&self, caller: PrincipalId, id: InodeId, entry: &FoundEntry) {
        let item = &self.world.inodes[&id];
        let attrs = entry.attrs.as_ref().unwrap();
        assert_eq!(payload_hash(&attrs.payload), item.attrs);
        assert_eq!(entry.head.is_some(), item.kind != Kind::Directory);
        let Some(current) = item.versions.last() else { return };
        let head = entry.head.as_ref().unwrap();
        assert_eq!(payload_hash(&head.payload), current.leaf.payload);
        check_pages(&entry.pages, &current.leaf, &current.content);
        // Page through the versions, newest first.
        let tables = &self.cluster.tables;
        let (mut before, mut payloads) = (None, Vec::new());
        loop {
            let (found, next) = query::versions(tables, caller, &id, before, 2).unwrap();
            payloads.extend(found.iter().map(|version| payload_hash(&version.payload)));
            before = next;
            if before.is_none() {
                break;
            }
        }
        let expected: Vec<Hash> =
            item.versions.iter().rev().map(|version| version.leaf.payload).collect();
        assert_eq!(payloads, expected);
        for version in &item.versions {
            let slots = version.content.slots;
            let number = version.leaf.version;
            let found = query::content(tables, caller, &id, number, 0, slots).unwrap().unwrap();
            assert_eq!(payload_hash(&found.head.payload), version.leaf.payload);
            check_pages(&found.pages, &version.leaf, &version.content);
            let all: Vec<_> = version.content.chunks.values().map(|chunk| chunk.chunk).collect();
            assert_eq!(found.chunks, all);
            let part = query::content(tables, caller, &id, number, 1, 3).unwrap().unwrap();
            let some = version.content.chunks.range(1..3).map(|(_, chunk)| chunk.chunk);
            assert_eq!(part.chunks, some.collect::<Vec<_>>());
        }
    }
}

fn by_hash(blobs: &[Vec<u8>]) -> BTreeMap<Hash, Vec<u8>> {
    blobs.iter().map(|blob| (payload_hash(blob), blob.clone())).collect()
}

fn check_pages(pages: &[Vec<u8>], leaf: &HeadLeaf, content: &Content) {
    let pages: BTreeMap<Hash, Vec<u8>> =
        pages.iter().map(|page| (manifest::Page::hash(page), page.clone())).collect();
    let read = manifest::read(&pages, leaf.root, leaf.slots, 0, u64::MAX).unwrap();
    let expected: Vec<_> = content.chunks.iter().map(|(slot, chunk)| (*slot, *chunk)).collect();
    assert_eq!((leaf.slots, read), (content.slots, expected));
}

/// All entries of a directory, fetched `page` at a time.
fn list_all(
    tables: &MemoryTables,
    caller: PrincipalId,
    directory: InodeId,
    page: usize,
    fields: &Want,
    deleted: bool,
) -> Vec<FoundEntry> {
    let (mut all, mut after) = (Vec::new(), None);
    loop {
        let (found, next) =
            query::list(tables, caller, &directory, after.as_ref(), page, fields, deleted).unwrap();
        assert!(found.len() <= page);
        all.extend(found);
        if next.is_none() {
            return all;
        }
        after = next;
    }
}

/// Compares usage and the chunk feed with the model.
fn check_usage_and_feed(tables: &MemoryTables, world: &TreeModel) {
    for (home, used) in &world.used {
        let usage = query::usage(tables, home).unwrap();
        assert_eq!((usage.bytes, usage.inodes, usage.rows), (used.bytes, used.inodes, used.rows));
    }
    let rows = tables.scan(Table::Feed, &[], &[u8::MAX; 9], usize::MAX).unwrap();
    let rows: Vec<_> = rows
        .iter()
        .map(|(_, row)| {
            let row: ChunkRow = decode("row", row).unwrap();
            (row.chunk, row.length, row.inode)
        })
        .collect();
    assert_eq!(rows, world.feed);
    let position = tables.get(Table::Meta, meta::FEED).unwrap();
    let position: u64 = position.map_or(0, |bytes| decode("position", &bytes).unwrap());
    assert_eq!(position, world.rows_made);
}

/// Replaying the commands on an empty replica gives identical tables.
pub(crate) fn check_replay(cluster: &Cluster) {
    let mut tables = MemoryTables::default();
    for command in &cluster.commands {
        let mut overlay = Overlay::new(&tables);
        let command = decode("command", command).unwrap();
        apply(&mut overlay, &Prepared::new(&cluster.id, command)).unwrap();
        let changes = overlay.into_changes();
        tables.write(changes);
    }
    assert!(tables.rows().eq(cluster.tables.rows()));
}

fn run(steps: &[Step], page: usize, history_after: usize) -> Run {
    let mut run = Run::new();
    for (number, step) in steps.iter().enumerate() {
        if number == history_after {
            run.begin_history();
            run.check(page);
        }
        run.step(step);
        run.check(page);
        run.check_past(page);
    }
    // Resubmitting an old bundle returns its original result or an expiry, and never reapplies it.
    let sent = std::mem::take(&mut run.sent);
    let before = run.cluster.tables.clone();
    for (submission, reply) in &sent {
        let retry_reply = run.cluster.submit(submission);
        let first = match (reply.clone(), &retry_reply) {
            (_, Reply::Refused(BundleRejection::Expired(_))) => continue,
            (Reply::Bundle { outcomes, revision, .. }, _) => {
                Reply::Bundle { outcomes, revision, repeated: true }
            }
            (other, _) => panic!("{other:?}"),
        };
        assert_eq!(retry_reply, first);
    }
    assert_eq!(run.cluster.tables, before);
    run
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 250,
        max_shrink_iters: 400,
        ..ProptestConfig::default()
    })]

    #[test]
    fn arbitrary_bundles_match_model(
        steps in prop::collection::vec(step(), 1..40),
        page in 1usize..5,
        history_after in prop_oneof![Just(0usize), 0usize..20, Just(usize::MAX)],
    ) {
        let run = run(&steps, page, history_after);
        check_replay(&run.cluster);
    }
}

/// Checks that the generator covers most kinds of outcome.
#[test]
fn random_bundles_meet_most_refusals() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

    let steps = |seed: u8| -> Vec<Step> {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let mut runner = TestRunner::new_with_rng(ProptestConfig::default(), rng);
        let strategy = prop::collection::vec(step(), 60);
        strategy.new_tree(&mut runner).unwrap().current()
    };
    let mut seen: BTreeMap<String, u64> = BTreeMap::new();
    for seed in 0..6 {
        let mut first_run = Run::new();
        for step in steps(seed) {
            first_run.step(&step);
        }
        first_run.check(3);
        // Two runs with the same seed must produce identical tables.
        if seed == 0 {
            let mut second_run = Run::new();
            for step in steps(seed) {
                second_run.step(&step);
            }
            assert!(first_run.cluster.tables.rows().eq(second_run.cluster.tables.rows()));
            check_replay(&first_run.cluster);
        }
        for (outcome_name, times) in first_run.outcome_counts {
            *seen.entry(outcome_name).or_default() += times;
        }
    }
    let rejections = [
        "Conflict",
        "NotFound",
        "Denied",
        "NotADirectory",
        "IsADirectory",
        "NotEmpty",
        "IntoItself",
        "CrossHome",
        "ReceiptsExpired",
        "Manifest",
        "Payload",
        "Invalid",
        "QuotaExceeded",
    ];
    for rejection in rejections {
        assert!(
            seen.keys().any(|outcome_name| outcome_name.ends_with(rejection)),
            "never seen: {rejection}"
        );
    }
    for verb in ["create", "commit", "stage", "set_attrs", "rename", "remove", "undelete", "purge"]
    {
        assert!(seen.contains_key(&format!("{verb} applied")), "never applied: {verb}");
    }
}
