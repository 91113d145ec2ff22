//! Responses that must fail verification, regardless of the exceptions. Each needs a particular genuine record in a
//! particular place, which the field enumeration would find only by chance.

use coffer_crypto::keys::{ChildSecret, DirectorySecret, FileKey};
use coffer_metadata_core::MemoryTables;
use coffer_model::access::Member;
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::payload_hash;
use coffer_model::id::InodeId;
use coffer_model::object::{EntryKey, Kind, Leaf, Object, Role, VAULT_ROOT_WRAP};
use coffer_model::op::{Change, Op};
use coffer_proto::v1 as pb;

use super::fixture::{Actor, Fixture, GUEST, MEMBER, OWNER, give};
use super::gateway::Hook;
use super::operations::{FAY, NEW_OWNER, operation};
use super::wire::Message;
use crate::metadata::inode::{FIRST_KEY, Wrapped, seal_entry};
use crate::tests::path;
use crate::types::error::ClientError;

trait Wire: prost::Message + Default + Clone + 'static {}
impl<T: prost::Message + Default + Clone + 'static> Wire for T {}

/// Edits every `T` in every response.
fn edit<T: Wire>(edit: fn(&mut T)) -> Hook {
    insert(&(pb::Digest::default(), pb::Proofs::default()), move |it, _| edit(it))
}

/// Like [`edit`], with a genuine value from another response, whose proofs are added.
fn insert<T: Wire, V: Wire>(
    genuine: &(V, pb::Proofs),
    edit: impl Fn(&mut T, V) + Send + 'static,
) -> Hook {
    let (value, proofs) = genuine.clone();
    Box::new(move |_, response| {
        let (mut honest, mut value) = (response(), Message::of(&value));
        honest.adopt(&mut value, &proofs);
        let mut altered = honest.clone();
        altered.edit(&mut |it| edit(it, value.typed()));
        (altered != honest).then_some(altered)
    })
}

fn both(mut first: Hook, mut second: Hook) -> Hook {
    Box::new(move |call, response| match first(call, response) {
        Some(altered) => second(call, &|| altered.clone()).or(Some(altered)),
        None => second(call, response),
    })
}

impl Fixture {
    /// The first matching `T` in the responses of an honest run.
    async fn genuine<T: Wire>(
        &self,
        from: &MemoryTables,
        (name, actor): (&str, Actor),
        matches: impl Fn(&T) -> bool,
    ) -> (T, pb::Proofs) {
        let (_, transcript) = self.record(from, operation(name), actor).await;
        let found = transcript.into_iter().find_map(|(_, mut response, _)| {
            let mut all = Vec::new();
            response.edit(&mut |it: &mut T| all.push(it.clone()));
            Some((all.into_iter().find(&matches)?, response.proofs()))
        });
        found.unwrap_or_else(|| panic!("no such value in the responses to {name}"))
    }

    async fn vault(&self, from: &MemoryTables, root: &'static str) -> (pb::Vault, pb::Proofs) {
        let inode = self.inode(root).await;
        let matches = |it: &pb::Vault| it.inode[..] == inode.as_bytes()[..];
        self.genuine(from, ("stat", Actor { root, ..NEW_OWNER }), matches).await
    }

    /// An entry that `author` signs for an arbitrary inode. Without a key, it is a share root.
    async fn entry(
        &self,
        author: &str,
        at: &str,
        inode: InodeId,
        secret: Option<&ChildSecret>,
    ) -> (pb::ProvenLeaf, pb::Proofs) {
        let (at, unused) = (path(at), ChildSecret::Directory(DirectorySecret::generate()));
        let parent = self.session(author).directory(&at.split().unwrap().0).await.unwrap();
        let kind =
            if matches!(secret, Some(ChildSecret::File(_))) { Kind::File } else { Kind::Directory };
        let (name, wrapped) =
            (at.names().last().unwrap(), Wrapped::Key(FIRST_KEY, secret.unwrap_or(&unused)));
        let (mut leaf, payload) =
            seal_entry(&self.cluster.cluster, &parent, name, (inode, kind), &wrapped, 0);
        if secret.is_none() {
            leaf.wrap = VAULT_ROOT_WRAP.to_vec();
        }
        let key = EntryKey { directory: parent.inode, tag: parent.secret.name_tag(name) };
        let op = Op::Undelete { entry: Change { key, expected: None, leaf } };
        (
            pb::ProvenLeaf { op: 0, payload: payload.into() },
            self.sign(author, op, parent.vault.cited()),
        )
    }

    async fn assert_rejected(&self, cases: Vec<(&str, (&str, Actor), Hook)>) {
        let mut failures = Vec::new();
        for (what, (name, actor), hook) in cases {
            let run = self.run(&self.present, operation(name), actor, hook).await;
            if !run.is_rejected() {
                failures.push(format!("{what} ({name} by {}): {run:?}", actor.user));
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}

fn as_parent(answer: &mut pb::VaultsAnswer, parent: pb::Vault) {
    if let [_, above] = &mut answer.vaults[..] {
        *above = parent;
    }
}

fn as_vault(entry: &mut pb::Entry, vault: pb::Vault) {
    entry.vault = entry.vault.take().and(Some(vault));
}

fn as_dan(answer: &mut pb::UserAnswer, user: pb::UserAnswer) {
    if answer.name == "dan" {
        *answer = user;
    }
}

fn as_shared_entry(entry: &mut pb::Entry, private: pb::Entry) {
    if entry.vault.is_some() {
        *entry = private;
    }
}

fn promote_all(vault: &mut pb::Vault) {
    let record = vault.record.as_mut().unwrap();
    let mut members: Vec<Member> = decode("members", &record.payload).unwrap();
    members.iter_mut().for_each(|member| member.role = Role::Admin);
    record.payload = encode(&members).into();
}

#[tokio::test(start_paused = true)]
async fn misplaced_keys_and_lists_are_rejected() {
    let mut it = Fixture::new().await;
    it.add_messages().await;
    let (eve_work, club) =
        (it.vault(&it.present, "/eve/work").await, it.vault(&it.present, "/ada/club").await);
    let previous = it.vault(&it.earlier, OWNER.root).await;
    let private = it.genuine(&it.unshared, ("stat", NEW_OWNER), |_| true).await;
    let retired = it.genuine(&it.earlier, ("fingerprint", NEW_OWNER), |_| true).await;
    let fay =
        it.genuine(&it.present, ("names", FAY), |user: &pb::UserAnswer| user.name == "fay").await;
    let (nested, create) = (("share nested", FAY), ("create", OWNER));
    #[rustfmt::skip]
    let cases = vec![
        ("parent from another home", nested, insert(&eve_work, as_parent)),
        ("parent from the same home", nested, insert(&club, as_parent)),
        ("parent's previous key", nested, insert(&previous, as_parent)),
        ("vault from another home", create, insert(&eve_work, as_vault)),
        ("vault from the same home", ("create", NEW_OWNER), insert(&club, as_vault)),
        ("vault's previous key", create, insert(&previous, as_vault)),
        ("entry from before the first share", create, insert(&private, as_shared_entry)),
        ("retired user key", ("share nested", Actor { root: "/eve/work", ..OWNER }), insert(&retired, as_dan)),
        ("retired user key", ("rotate keys", OWNER), both(insert(&retired, as_dan), edit(|it: &mut pb::Vault| it.renewals.clear()))),
        ("retired user key", ("fingerprint", OWNER), insert(&retired, as_dan)),
        ("another user", ("share nested", OWNER), insert(&fay, as_dan)),
        ("lists withheld", ("access", FAY), edit(|it: &mut pb::VaultsAnswer| it.vaults.clear())),
        ("parent's list withheld", ("access", FAY), edit(|it: &mut pb::VaultsAnswer| it.vaults.truncate(1))),
        ("own list withheld", ("access", OWNER), edit(|it: &mut pb::Entry| it.vault = None)),
        ("key withheld", ("shared", GUEST), edit(|it: &mut pb::Vault| it.sealed_key.clear())),
        ("edited list", ("shared", GUEST), edit(promote_all)),
        ("edited list", ("list homes", MEMBER), edit(promote_all)),
        ("edited list", ("list", GUEST), edit(promote_all)),
        ("edited list", ("inbox", GUEST), edit(promote_all)),
        ("edited list", ("search", GUEST), edit(promote_all)),
    ];
    it.assert_rejected(cases).await;
}

#[tokio::test(start_paused = true)]
async fn misplaced_entries_and_history_are_rejected() {
    let it = Fixture::new().await;
    let (stat, versions, removed) =
        (("stat", OWNER), ("versions", OWNER), ("versions of removed", OWNER));
    let inline = it
        .genuine(&it.present, versions, |it: &pb::Version| it.head.as_ref().unwrap().op == 1)
        .await;
    let key = it.inode("/ada/work/file").await;
    let attrs = it.changes().into_iter().rfind(|change| change.object == Object::Attrs(key));
    let Leaf::Attrs(leaf) = attrs.unwrap().leaf else { panic!("not attributes") };
    let op = Op::SetAttrs { attrs: Change { key, expected: None, leaf } };
    let by_stranger = (pb::ProvenLeaf::default(), it.sign("eve", op, Vec::new()));
    let as_attrs = |entry: &mut pb::Entry, leaf: pb::ProvenLeaf| {
        entry.attrs.iter_mut().for_each(|it| it.op = leaf.op)
    };
    let as_content = |it: &mut pb::ContentAnswer, version: pb::Version| it.head = version.head;
    let ends_like_the_next = |it: &mut pb::HoldingsAnswer| {
        if let [newer, older] = &mut it.holdings[..] {
            older.ended = newer.ended.clone();
        }
    };
    #[rustfmt::skip]
    let cases = vec![
        ("author without a role", ("stat", NEW_OWNER), insert(&by_stranger, as_attrs)),
        ("attributes withheld", stat, edit(|it: &mut pb::Entry| it.attrs = None)),
        ("version withheld", stat, edit(|it: &mut pb::Entry| it.head = None)),
        ("version count overflows", versions, edit(|it: &mut pb::Entry| it.versions_before = u64::MAX)),
        ("op after the revision", ("stat", NEW_OWNER), edit(|it: &mut pb::ReadResponse| (it.revision, it.position) = (1, Default::default()))),
        ("another version", ("read version", OWNER), insert(&inline, as_content)),
        ("path to another file", ("paths", OWNER), edit(|it: &mut pb::PathAnswer| it.steps.clear())),
        ("unrelated beginning", removed, edit(|it: &mut pb::Holding| it.first = it.ended.clone())),
        ("unrelated end", removed, edit(ends_like_the_next)),
        ("earlier period that never ended", removed, edit(|it: &mut pb::Holding| it.ended = None)),
        ("repeated trash", ("trash", OWNER), edit(|it: &mut pb::TrashAnswer| it.items.extend(it.items.clone()))),
        ("commit after its deadline", versions, edit(|it: &mut pb::Version| it.log_time_ms += 3_600_000)),
        ("backdated beginning", removed, edit(|it: &mut pb::Holding| it.began_ms = 1)),
        ("backdated removal", ("trash", OWNER), edit(|it: &mut pb::Trashed| it.since_ms = 1)),
    ];
    it.assert_rejected(cases).await;
}

#[tokio::test(start_paused = true)]
async fn rejects_entries_signed_for_other_inodes() {
    let mut it = Fixture::new().await;
    it.share("ada", "/ada/club", give("bob", Role::Reader)).await;
    it.freeze().await;
    let (home, dir, club) =
        (it.inode("/ada").await, it.inode("/ada/work/dir").await, it.inode("/ada/club").await);
    let eve_work = it.inode("/eve/work").await;
    let gone = it.session("ada").inodes_of(&path("/ada/work/dir/gone")).await.unwrap()[0];
    let name_of_dir = it.changes().into_iter().find_map(|change| match change.leaf {
        Leaf::Entry(entry) if entry.inode == dir => Some(entry.name),
        _ => None,
    });
    let is_dir = move |entry: &pb::Entry| {
        entry.entry.as_ref().map(|leaf| payload_hash(&leaf.payload)) == name_of_dir
    };
    let as_dir = move |walk: &mut pb::WalkAnswer, leaf| {
        if let Some(at) = walk.steps.iter().position(is_dir) {
            walk.steps.truncate(at + 1);
            walk.steps[at].entry = Some(leaf);
        }
    };

    // A share's key must not be wrapped for a folder that does not contain it. An honest move can look the same, so the
    // error is `Denied` rather than `Tampered`.
    let is_club =
        |entry: &pb::Entry| entry.vault.iter().any(|it| it.inode[..] == club.as_bytes()[..]);
    let genuine = it.genuine(&it.present, ("list", Actor { root: "/ada", ..OWNER }), is_club).await;
    for (author, since) in [("dan", u64::MAX), ("bob", u64::MAX), ("ada", 0)] {
        let with_entry = insert(&it.entry(author, "/ada/work/dir", club, None).await, as_dir);
        let with_vault = insert(&genuine, move |entry: &mut pb::Entry, club: pb::Entry| {
            entry.vault.iter_mut().for_each(|parent| parent.since = since);
            if is_dir(entry) {
                (entry.vault, entry.attrs) = (club.vault, club.attrs);
            }
        });
        let hook = both(with_vault, with_entry);
        let run = it.run(&it.present, operation("overwrite"), OWNER, hook).await;
        assert!(
            matches!(run.output, Err(ClientError::Denied { .. })) && run.writes.is_empty(),
            "{author}: {run:?}"
        );
    }

    let to_home = it
        .entry(
            "dan",
            "/ada/work/dir",
            home,
            Some(&ChildSecret::Directory(DirectorySecret::generate())),
        )
        .await;
    let rekeyed = it
        .entry("dan", "/ada/work/dir/gone", gone, Some(&ChildSecret::File(FileKey::generate())))
        .await;
    let in_other_home =
        it.entry("eve", "/eve/work/gone", gone, Some(&it.keys.secrets[&(gone, FIRST_KEY)])).await;
    let as_last =
        |path: &mut pb::PathAnswer, leaf| path.steps.last_mut().unwrap().entry = Some(leaf);
    let in_eves = move |path: &mut pb::PathAnswer, leaf| {
        path.root = eve_work.as_bytes().to_vec().into();
        path.steps = vec![pb::Entry { entry: Some(leaf), ..path.steps.pop().unwrap() }];
    };
    let cases = vec![
        ("entry for the home", ("overwrite", OWNER), insert(&to_home, as_dir)),
        ("path with another key", ("undelete", OWNER), insert(&rekeyed, as_last)),
        ("path in another home", ("undelete", OWNER), insert(&in_other_home, in_eves)),
    ];
    it.assert_rejected(cases).await;
}
