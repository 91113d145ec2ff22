//! Version history of paths, the trash, restores and rollbacks.

use std::collections::BTreeMap;
use std::sync::Arc;

use coffer_model::object::Kind;
use coffer_proto::v1 as pb;
use proptest::prelude::*;

use super::*;
use crate::history::past::Moment;
use crate::history::versions::VersionSelector;
use crate::tree::restore::{RollbackMode, RollbackReport};
use crate::types::options::Guards;
use crate::types::progress::NoProgress;
use crate::types::stat::DepartureKind;

/// A path's history, newest first: version number, length and kind of removal.
async fn rows(world: &World, of: &str) -> Vec<(u64, u64, Option<DepartureKind>)> {
    let versions = world.session.versions(&path(of)).await.unwrap();
    versions.iter().map(|it| (it.version, it.length, it.gone.map(|gone| gone.how))).collect()
}

fn revision(world: &World) -> u64 {
    world.session.connection().seen.revision()
}

async fn restore(world: &World, of: &str, selector: VersionSelector) {
    world.session.restore(&path(of), selector, &path(of)).await.unwrap();
}

/// A path has one history across removal, re-creation and a rename over it, and every version can be restored.
#[tokio::test]
async fn path_history_spans_replacements() {
    let world = World::new().await;
    world.put("/ada/doc", b"1").await;
    world.put("/ada/doc", b"22").await;
    world.session.remove(&path("/ada/doc"), false).await.unwrap();
    world.put("/ada/doc", b"333").await;
    world.put("/ada/tmp", b"4444").await;
    world.session.rename(&path("/ada/tmp"), &path("/ada/doc")).await.unwrap();
    let expected = [
        (4, 4, None),
        (3, 3, Some(DepartureKind::Replaced)),
        (2, 2, Some(DepartureKind::Removed)),
        (1, 1, None),
    ];
    assert_eq!(rows(&world, "/ada/doc").await, expected);
    // The temporary name keeps its own history.
    assert_eq!(rows(&world, "/ada/tmp").await, [(1, 4, Some(DepartureKind::Moved))]);
    for (version, content) in [(1, "1"), (2, "22"), (3, "333"), (4, "4444")] {
        let bytes = world.session.open(&path("/ada/doc"), Some(version)).await.unwrap();
        assert_eq!(bytes.length(), content.len() as u64);
    }
    // Pagination returns the same versions.
    let (mut paged, mut token) = (Vec::new(), None::<String>);
    loop {
        let page =
            world.session.versions_page(&path("/ada/doc"), 1, token.as_deref()).await.unwrap();
        paged.extend(page.items);
        token = page.next;
        if token.is_none() {
            break;
        }
    }
    assert_eq!(paged, world.session.versions(&path("/ada/doc")).await.unwrap());

    restore(&world, "/ada/doc", VersionSelector::Version(1)).await;
    assert!(world.get("/ada/doc").await.unwrap() == b"1");
    // The version that the restore displaced can be restored in turn.
    restore(&world, "/ada/doc", VersionSelector::Version(4)).await;
    assert!(world.get("/ada/doc").await.unwrap() == b"4444");
    let to = path("/ada/second");
    world.session.restore(&path("/ada/doc"), VersionSelector::Version(3), &to).await.unwrap();
    assert!(world.get("/ada/second").await.unwrap() == b"333");
    assert!(world.get("/ada/doc").await.unwrap() == b"4444");
}

/// A file that existed only in an earlier directory at the same path can be restored by its path.
#[tokio::test]
async fn restores_single_file_of_removed_directory() {
    let world = World::new().await;
    let session = &world.session;
    session.mkdir(&path("/ada/p"), false).await.unwrap();
    world.put("/ada/p/only", b"2").await;
    world.put("/ada/p/both", b"old").await;
    session.remove(&path("/ada/p"), true).await.unwrap();
    // The missing parent directory is created.
    restore(&world, "/ada/p/only", VersionSelector::Last).await;
    assert!(world.get("/ada/p/only").await.unwrap() == b"2");
    assert_eq!(session.list(&path("/ada/p"), false).await.unwrap().len(), 1);
    world.put("/ada/p/both", b"new").await;
    let both = rows(&world, "/ada/p/both").await;
    assert_eq!(both, [(1, 3, None), (0, 3, Some(DepartureKind::WithDirectory))]);
    let before = session.versions(&path("/ada/p/both")).await.unwrap()[1].revision;
    restore(&world, "/ada/p/both", VersionSelector::Revision(before)).await;
    assert!(world.get("/ada/p/both").await.unwrap() == b"old");
    let result =
        session.restore(&path("/ada/p/both"), VersionSelector::Last, &path("/ada/p/both")).await;
    assert!(matches!(result, Err(ClientError::Exists { .. })), "{result:?}");
}

#[tokio::test]
async fn trash_lists_original_paths_and_expiry() {
    let world = World::new().await;
    let session = &world.session;
    session.mkdir(&path("/ada/a/b"), true).await.unwrap();
    for name in ["one", "two", "three", "four"] {
        world.put(&format!("/ada/a/b/{name}"), name.as_bytes()).await;
    }
    session.remove(&path("/ada/a/b/one"), false).await.unwrap();
    session.remove(&path("/ada/a/b/two"), false).await.unwrap();
    session.rename(&path("/ada/a/b/three"), &path("/ada/a/b/four")).await.unwrap();
    session.remove(&path("/ada/a/b"), true).await.unwrap();
    let trash_rows = async |of: &str, replaced| {
        let items = session.trash(&path(of), replaced).await.unwrap();
        let item = |item: &crate::TrashItem| (item.path.to_string(), item.how, item.stat.length);
        items.iter().map(item).collect::<Vec<_>>()
    };
    let removed = |name: &str, length| (format!("/ada/a/b{name}"), DepartureKind::Removed, length);
    let all = [removed("", 0), removed("/two", 3), removed("/one", 3)];
    // Entries of a removed directory are listed under their original paths.
    let in_order = |mut items: Vec<_>| {
        items.sort();
        items
    };
    let named = in_order(trash_rows("/", false).await.into_iter().map(|(path, ..)| path).collect());
    assert_eq!(named, in_order(all.iter().map(|(path, ..)| path.clone()).collect()));
    assert!(trash_rows("/ada/a", true).await.contains(&(
        "/ada/a/b/four".to_owned(),
        DepartureKind::Replaced,
        4
    )));
    let item = &session.trash(&path("/ada"), false).await.unwrap()[0];
    assert_eq!(item.by, session.principal());
    assert_eq!(item.kept_until, item.deleted.plus_ms(30 * 86_400_000));
    let named = VersionSelector::Revision(item.revision);
    session.restore(&item.path, named, &item.path).await.unwrap();
    assert!(session.stat(&item.path).await.is_ok());
}

#[tokio::test]
async fn trash_lists_folder_whose_name_was_reused() {
    let world = World::new().await;
    let (session, thesis, old) = (&world.session, path("/ada/thesis"), path("/ada/old"));
    session.mkdir(&thesis, false).await.unwrap();
    world.put("/ada/thesis/draft", b"draft").await;
    session.remove(&thesis, true).await.unwrap();
    session.mkdir(&thesis, false).await.unwrap();
    let [row] = &session.trash(&path("/ada"), false).await.unwrap()[..] else { panic!() };
    session.restore(&row.path, VersionSelector::Revision(row.revision), &old).await.unwrap();
    assert_eq!(read(session, "/ada/old/draft").await.unwrap(), b"draft");
}

/// Restoring a path yields the content it had, whatever has happened to the moved file since.
#[tokio::test]
async fn undelete_restores_content_before_move() {
    let world = World::new().await;
    let session = &world.session;
    for (name, still_exists) in [("a", true), ("b", false)] {
        let (of, to) = (format!("/ada/{name}"), format!("/ada/{name}-moved"));
        world.put(&of, b"before").await;
        session.rename(&path(&of), &path(&to)).await.unwrap();
        world.put(&to, b"afterwards").await;
        if !still_exists {
            session.remove(&path(&to), false).await.unwrap();
        }
        session.undelete(&path(&of)).await.unwrap();
        assert!(world.get(&of).await.unwrap() == b"before", "{of}");
        assert_eq!(world.get(&to).await.is_ok(), still_exists);
    }
}

/// A rollback changes nothing outside its directory, including items that were moved out of it.
#[tokio::test]
async fn rollback_ignores_items_moved_out() {
    let world = World::new().await;
    let session = &world.session;
    session.mkdir(&path("/ada/in/sub"), true).await.unwrap();
    world.put("/ada/in/report", b"draft").await;
    world.put("/ada/in/sub/s", b"old").await;
    let then = Moment::Revision(revision(&world));
    for name in ["report", "sub"] {
        let (from, to) = (path(&format!("/ada/in/{name}")), path(&format!("/ada/{name}")));
        session.rename(&from, &to).await.unwrap();
    }
    for (file, content) in [("report", "final"), ("sub/s", "new"), ("sub/another", "new")] {
        world.put(&format!("/ada/{file}"), content.as_bytes()).await;
    }
    let before = tree(session).await;
    for mode in [RollbackMode::Preview, RollbackMode::Apply] {
        let report = session.restore_tree(&path("/ada/in"), then, mode, Arc::new(NoProgress)).await;
        let report = report.unwrap();
        assert_eq!(
            (report.added, report.changed, report.deleted, report.failed),
            (0, 0, 0, 2),
            "{mode:?}"
        );
    }
    assert_eq!(tree(session).await, before);
}

/// A path's content can be restored even if it reached the trash by way of another path.
#[tokio::test]
async fn restores_items_trashed_under_other_paths() {
    let world = World::new().await;
    let session = &world.session;
    world.put("/ada/x", b"one").await;
    session.remove(&path("/ada/x"), false).await.unwrap();
    session.mkdir(&path("/ada/d"), false).await.unwrap();
    session.restore(&path("/ada/x"), VersionSelector::Last, &path("/ada/d/x")).await.unwrap();
    session.remove(&path("/ada/d"), true).await.unwrap();
    assert_eq!(session.versions(&path("/ada/d")).await.unwrap().len(), 1);
    session.undelete(&path("/ada/x")).await.unwrap();
    assert!(world.get("/ada/x").await.unwrap() == b"one");

    // These versions were written before the directory was renamed.
    session.mkdir(&path("/ada/first"), false).await.unwrap();
    world.put("/ada/first/f", b"1").await;
    world.put("/ada/first/f", b"2").await;
    session.rename(&path("/ada/first"), &path("/ada/second")).await.unwrap();
    session.remove(&path("/ada/second"), true).await.unwrap();
    let f = path("/ada/second/f");
    let oldest = session.versions(&f).await.unwrap()[1].revision;
    session.restore(&f, VersionSelector::Revision(oldest), &f).await.unwrap();
    assert!(world.get("/ada/second/f").await.unwrap() == b"1");

    // Any listed version can be read, whatever is at its path now.
    session.remove(&path("/ada/x"), false).await.unwrap();
    assert_eq!(session.open(&path("/ada/x"), Some(1)).await.unwrap().length(), 3);
    session.mkdir(&path("/ada/x"), false).await.unwrap();
    assert_eq!(session.open(&path("/ada/x"), Some(1)).await.unwrap().length(), 3);
    let missing = session.open(&path("/ada/x"), Some(9)).await.map(|_| ()).unwrap_err();
    assert!(matches!(missing, ClientError::IsADirectory { .. }), "{missing:?}");
}

/// Listing the trash must not make an older state look like a rollback.
#[tokio::test]
async fn past_is_readable_after_listing_trash() {
    let world = World::new().await;
    world.put("/ada/f", b"1").await;
    let then = revision(&world);
    world.put("/ada/f", b"22").await;
    world.session.remove(&path("/ada/f"), false).await.unwrap();
    let other_machine = world.new_session("another machine").await;
    assert_eq!(other_machine.trash(&path("/ada"), false).await.unwrap()[0].stat.length, 2);
    let then = other_machine.as_of(Moment::Revision(then)).await.unwrap();
    assert_eq!(then.stat(&path("/ada/f")).await.unwrap().length, 1);
}

/// Applying a preview makes only the previewed changes and keeps later writes. A repeated rollback does nothing.
#[tokio::test]
async fn previewed_rollback_keeps_later_writes() {
    let world = World::new().await;
    let session = &world.session;
    let home = path("/ada");
    for name in ["same", "busy"] {
        world.put(&format!("/ada/{name}"), b"then").await;
    }
    let then = Moment::Revision(revision(&world));
    for name in ["same", "busy", "extra"] {
        world.put(&format!("/ada/{name}"), b"later").await;
    }
    let roll_back =
        async |mode| session.restore_tree(&home, then, mode, Arc::new(NoProgress)).await.unwrap();
    let counts =
        |report: &RollbackReport| (report.added, report.changed, report.deleted, report.failed);
    let preview = roll_back(RollbackMode::Preview).await;
    assert_eq!(counts(&preview), (0, 2, 1, 0));
    world.put("/ada/busy", b"just now").await;
    world.put("/ada/new", b"just now").await;
    let done = roll_back(RollbackMode::ApplyPreviewed(preview.revision)).await;
    assert_eq!(counts(&done), (0, 1, 1, 1));
    assert!(world.get("/ada/same").await.unwrap() == b"then");
    assert!(world.get("/ada/busy").await.unwrap() == b"just now");
    assert!(world.get("/ada/new").await.unwrap() == b"just now");
    assert_eq!(counts(&roll_back(RollbackMode::Apply).await), (0, 1, 1, 0));
    assert_eq!(counts(&roll_back(RollbackMode::Apply).await), (0, 0, 0, 0));
}

/// A file that was renamed before the preview, and written afterwards, is left unchanged.
#[tokio::test]
async fn previewed_rollback_keeps_writes_to_moved_file() {
    let world = World::new().await;
    let session = &world.session;
    world.put("/ada/draft", b"then").await;
    let then = Moment::Revision(revision(&world));
    session.rename(&path("/ada/draft"), &path("/ada/report")).await.unwrap();
    let roll_back =
        async |mode| session.restore_tree(&path("/ada"), then, mode, Arc::new(NoProgress)).await;
    let preview = roll_back(RollbackMode::Preview).await.unwrap();
    world.put("/ada/report", b"just now").await;
    let done = roll_back(RollbackMode::ApplyPreviewed(preview.revision)).await.unwrap();
    // The failure is reported under both names.
    assert_eq!((done.added, done.changed, done.failed), (0, 0, 2));
    assert!(world.get("/ada/report").await.unwrap() == b"just now");
}

/// A server falsely claims that a file is unlinked, so restoring it fails. The file at the target must remain.
#[tokio::test]
async fn failed_restore_keeps_existing_file() {
    let world = World::new().await;
    let (session, f) = (&world.session, path("/ada/f"));
    world.put("/ada/f", b"old").await;
    session.remove(&f, false).await.unwrap();
    world.put("/ada/f", b"new").await;
    session.restore(&f, VersionSelector::Version(1), &path("/ada/g")).await.unwrap();
    *world.cluster.on_read.lock() = Some(Box::new(|answer| {
        for answer in &mut answer.answers {
            if let Some(pb::answer::Answer::Path(place)) = &mut answer.answer {
                (place.is_linked, place.is_live) = (false, false);
            }
        }
    }));
    session.restore(&f, VersionSelector::Version(1), &f).await.unwrap_err();
    assert!(world.get("/ada/f").await.unwrap() == b"new");
}

/// A precondition from an earlier file of the same name must not match.
#[tokio::test]
async fn preconditions_fail_after_name_reuse() {
    let world = World::new().await;
    let session = &world.session;
    let seen = async |of: &str| session.stat(&path(of)).await.unwrap();
    let is_conflict =
        |result: &Result<(), ClientError>| matches!(result, Err(ClientError::Conflict { .. }));
    world.put("/ada/f", b"old").await;
    let old = seen("/ada/f").await;
    session.remove(&path("/ada/f"), false).await.unwrap();
    world.put("/ada/f", b"new").await;
    let standard = PutOptions::standard();
    for options in [
        PutOptions { if_version: Some(old.version), ..standard.clone() },
        PutOptions { if_etag: old.etag.clone(), ..standard.clone() },
    ] {
        let result = put(session, "/ada/f", b"edit of old", &options).await.map(|_| ());
        assert!(is_conflict(&result), "{options:?}: {result:?}");
    }
    let stale = old.etag.clone().unwrap();
    assert!(is_conflict(&session.remove_if(&path("/ada/f"), false, &stale).await));
    world.put("/ada/g", b"g").await;
    let (f, g) = (path("/ada/f"), path("/ada/g"));
    let guards = Guards { source: Some(stale.clone()), target: None };
    assert!(is_conflict(&session.rename_if(&f, &path("/ada/h"), &guards).await.map(drop)));
    for target in [stale, String::new()] {
        let guards = Guards { source: None, target: Some(target) };
        assert!(is_conflict(&session.rename_if(&g, &f, &guards).await.map(drop)));
    }
    let now = seen("/ada/f").await.etag;
    let options = PutOptions { if_etag: now, ..standard };
    let report = put(session, "/ada/f", b"edit of new", &options).await.unwrap();
    assert_eq!(report.etag, seen("/ada/f").await.etag);
    let guards = Guards { source: seen("/ada/g").await.etag, target: report.etag };
    session.rename_if(&g, &f, &guards).await.unwrap();
    assert!(world.get("/ada/f").await.unwrap() == b"g");
}

/// A server without history support returns the current state, which must not be accepted as the past one.
#[tokio::test]
async fn rejects_current_state_as_past() {
    let world = World::new().await;
    world.put("/ada/f", b"then").await;
    let then = world.session.as_of(Moment::Revision(revision(&world))).await.unwrap();
    world.put("/ada/f", b"now, and longer").await;
    assert_eq!(then.stat(&path("/ada/f")).await.unwrap().length, 4);
    assert!(matches!(then.remove(&path("/ada/f"), false).await, Err(ClientError::Invalid { .. })));
    *world.cluster.on_read.lock() = Some(Box::new(|answer| {
        for answer in &mut answer.answers {
            if let Some(pb::answer::Answer::Walk(walk)) = &mut answer.answer {
                walk.at = 0;
            }
        }
    }));
    assert!(matches!(then.stat(&path("/ada/f")).await, Err(ClientError::ReleaseMismatch)));
}

// Property test: every past state, against recorded copies of the tree.

/// Paths with their content; `None` for directories.
type Tree = BTreeMap<String, Option<Vec<u8>>>;

#[derive(Clone, Debug)]
enum Action {
    Put(u8, u8),
    MakeDirectory(u8),
    Rename(u8, u8),
    Remove(u8),
    /// Roll back to an earlier state.
    RollBack(u16),
    /// Restore one path from an earlier state.
    Restore(u8, u16),
}

/// Maps a byte to one of four top-level names, or to one of four names in each of the first two.
fn path_for(byte: u8) -> String {
    match byte % 12 {
        top @ 0..4 => format!("/ada/{top}"),
        below => format!("/ada/{}/{}", below % 2, below / 2),
    }
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let p = any::<u8>;
    prop::collection::vec(
        prop_oneof![
            6 => (p(), p()).prop_map(|(at, what)| Action::Put(at, what)),
            3 => (0u8..2).prop_map(Action::MakeDirectory),
            5 => (p(), p()).prop_map(|(from, to)| Action::Rename(from, to)),
            3 => p().prop_map(Action::Remove),
            2 => any::<u16>().prop_map(Action::RollBack),
            2 => (p(), any::<u16>()).prop_map(|(at, when)| Action::Restore(at, when)),
        ],
        1..25,
    )
}

async fn tree(session: &Session) -> Tree {
    let (_, mut walk) = session.walk_tree(&path("/ada"), usize::MAX).await.unwrap();
    let mut tree = Tree::new();
    while let Some(visit) = walk.next().await.unwrap() {
        let content = match visit.stat.kind {
            Kind::Directory => None,
            _ => Some(session.read_range(&visit.path, None, 0, u64::MAX).await.unwrap()),
        };
        tree.insert(visit.path.to_string(), content);
    }
    tree
}

async fn run_actions(actions: Vec<Action>) {
    let world = World::new().await;
    let session = &world.session;
    let first = tree(session).await;
    let mut moments = vec![(revision(&world), first)];
    for action in actions {
        let pick = |when: u16| usize::from(when) % moments.len();
        // Failures are ignored: only the resulting state matters here.
        let _ = match &action {
            Action::Put(at, what) => {
                let content = vec![*what; usize::from(*what) * 64];
                put(session, &path_for(*at), &content, &PutOptions::standard()).await.map(|_| ())
            }
            Action::MakeDirectory(at) => session.mkdir(&path(&path_for(*at)), false).await,
            Action::Rename(from, to) => {
                session.rename(&path(&path_for(*from)), &path(&path_for(*to))).await.map(drop)
            }
            Action::Remove(at) => session.remove(&path(&path_for(*at)), true).await,
            Action::RollBack(when) => {
                let (at, then) = &moments[pick(*when)];
                let moment = Moment::Revision(*at);
                let (home, no_progress) = (path("/ada"), Arc::new(NoProgress));
                let report = session
                    .restore_tree(&home, moment, RollbackMode::Apply, no_progress)
                    .await
                    .unwrap();
                assert!(report.failures.is_empty(), "{:?}", report.failures);
                assert_eq!(tree(session).await, *then, "back to {at}");
                Ok(())
            }
            Action::Restore(at, when) => {
                let at = path_for(*at);
                let (revision, then) = &moments[pick(*when)];
                if let Some(Some(content)) = then.get(&at) {
                    let of = path(&at);
                    session.restore(&of, VersionSelector::Revision(*revision), &of).await.unwrap();
                    assert!(world.get(&at).await.unwrap() == *content, "{at} as of {revision}");
                }
                Ok(())
            }
        };
        moments.push((revision(&world), tree(session).await));
        let (at, then) = &moments[moments.len() * 7 / 11];
        let past = session.as_of(Moment::Revision(*at)).await.unwrap();
        assert_eq!(tree(&past).await, *then, "as of {at}, after {action:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, max_shrink_iters: 200, ..ProptestConfig::default() })]

    /// Applies random changes and records the tree after each. Every state can be read, rolled back to, and restored
    /// path by path.
    #[test]
    fn any_past_state_can_be_restored(actions in actions()) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run_actions(actions));
    }
}
