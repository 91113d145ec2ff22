//! Directory listing: every page size yields the same entries, and none from other directories.

use std::collections::BTreeSet;

use coffer_metadata_core::query::{self, FoundEntry, LISTED_ROWS_MAX, QueryError, Want};
use coffer_metadata_core::state::entry_key;
use coffer_metadata_core::{Overlay, Table};
use coffer_model::encoding::encode;
use coffer_model::id::{InodeId, NameTag};
use coffer_model::object::{EntryKey, EntryState, Kind};
use proptest::prelude::*;

use crate::kit::{Cluster, Draft, User, inode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryStatus {
    Live,
    Deleted,
    MovedAway,
}

/// Generates name tags, including the lowest and highest possible.
fn tag() -> impl Strategy<Value = NameTag> {
    let byte = || prop::sample::select(&[0u8, 1, 0x7f, 0xfe, 0xff][..]);
    (byte(), byte(), byte()).prop_map(|(first, middle, last)| {
        let mut tag = [middle; 32];
        (tag[0], tag[31]) = (first, last);
        NameTag::from_bytes(tag)
    })
}

fn names() -> impl Strategy<Value = Vec<(NameTag, EntryStatus)>> {
    let status = prop::sample::select(
        &[EntryStatus::Live, EntryStatus::Live, EntryStatus::Deleted, EntryStatus::MovedAway][..],
    );
    let map = prop::collection::btree_map(tag(), status, 0..24);
    map.prop_map(|names| names.into_iter().collect())
}

/// Directories with adjacent keys in the table.
fn neighbours() -> [InodeId; 3] {
    let mut before = [0xff; 16];
    before[15] = 0xfe;
    let mut far = [0xff; 16];
    far[0] = 0xfe;
    [far, before, [0xff; 16]].map(InodeId::from_bytes)
}

fn fill(
    cluster: &mut Cluster,
    user: &mut User,
    directories: &[(InodeId, Vec<(NameTag, EntryStatus)>)],
) {
    let mut draft = Draft::new();
    for (number, (directory, _)) in directories.iter().enumerate() {
        draft.create_directory(
            cluster,
            crate::kit::key(user.home, &number.to_string()),
            *directory,
        );
    }
    draft.create_directory(cluster, crate::kit::key(user.home, "elsewhere"), inode("elsewhere"));
    user.act(cluster, &draft);
    for (directory, names) in directories {
        let mut creations = Draft::new();
        for (tag, _) in names {
            let at = EntryKey { directory: *directory, tag: *tag };
            creations.create_directory(cluster, at, inode(&format!("{directory} {tag}")));
        }
        if names.is_empty() {
            continue;
        }
        user.act(cluster, &creations);
        let mut removals = Draft::new();
        for (tag, status) in names {
            let at = EntryKey { directory: *directory, tag: *tag };
            match status {
                EntryStatus::Live => {}
                EntryStatus::Deleted => {
                    removals.remove(cluster, at, true);
                }
                EntryStatus::MovedAway => {
                    let name = format!("{directory} {tag}");
                    let to = crate::kit::key(inode("elsewhere"), &name);
                    removals.rename(cluster, at, to);
                }
            }
        }
        if !removals.ops.is_empty() {
            user.act(cluster, &removals);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn listing_is_independent_of_page_size(
        first in names(),
        second in names(),
        third in names(),
        deleted in any::<bool>(),
        from in prop::option::of(tag()),
    ) {
        let mut cluster = Cluster::new();
        let mut user = User::join(&mut cluster, "alice");
        let directories: Vec<_> = neighbours().into_iter().zip([first, second, third]).collect();
        fill(&mut cluster, &mut user, &directories);
        let fields = Want { attrs: true, ..Want::default() };
        for (directory, names) in &directories {
            let expected: Vec<NameTag> = names
                .iter()
                .filter(|(tag, _)| from.is_none_or(|from| *tag > from))
                .filter(|(_, status)| *status == EntryStatus::Live || (deleted && *status == EntryStatus::Deleted))
                .map(|(tag, _)| *tag)
                .collect();
            for page in [1, 2, 3, 7, 100, usize::MAX] {
                let (mut found, mut after): (Vec<FoundEntry>, _) = (Vec::new(), from);
                loop {
                    let (entries, next) = query::list(
                        &cluster.tables, user.principal, directory, after.as_ref(), page, &fields, deleted,
                    ).unwrap();
                    prop_assert!(entries.len() <= page);
                    prop_assert!(next.is_none() || entries.len() == page, "a short page ends the list");
                    found.extend(entries);
                    if next.is_none() {
                        break;
                    }
                    prop_assert_eq!(next, found.last().map(|entry| entry.key.tag));
                    after = next;
                }
                let tags: Vec<NameTag> = found.iter().map(|entry| entry.key.tag).collect();
                prop_assert_eq!(&tags, &expected, "{} at a time", page);
                let is_in_directory = |entry: &FoundEntry| entry.key.directory == *directory;
                prop_assert!(found.iter().all(is_in_directory));
                prop_assert!(found.iter().all(|entry| entry.attrs.is_some() && entry.head.is_none()));
            }
        }
    }
}

/// An entry that exists throughout is listed exactly once, despite changes between pages.
#[test]
fn pagination_survives_concurrent_changes() {
    let mut cluster = Cluster::new();
    let mut user = User::join(&mut cluster, "alice");
    let key =
        |number: u8| EntryKey { directory: inode("docs"), tag: NameTag::from_bytes([number; 32]) };
    let mut draft = Draft::new();
    draft.create_directory(&cluster, crate::kit::key(user.home, "docs"), inode("docs"));
    for number in [10, 20, 30, 40, 50, 60] {
        draft.create_directory(&cluster, key(number), inode(&number.to_string()));
    }
    user.act(&mut cluster, &draft);
    let fields = Want::default();
    let (first, after) =
        query::list(&cluster.tables, user.principal, &inode("docs"), None, 2, &fields, false)
            .unwrap();
    let after = after.unwrap();
    // Remove the cursor's own entry, and add others before and after it.
    let mut draft = Draft::new();
    draft.remove(&cluster, key(20), true);
    draft.remove(&cluster, key(40), true);
    draft.create_directory(&cluster, key(5), inode("5"));
    draft.create_directory(&cluster, key(45), inode("45"));
    user.act(&mut cluster, &draft);
    let (second, next_cursor) = query::list(
        &cluster.tables,
        user.principal,
        &inode("docs"),
        Some(&after),
        9,
        &fields,
        false,
    )
    .unwrap();
    assert_eq!(next_cursor, None);
    let seen: Vec<u8> =
        first.iter().chain(&second).map(|entry| entry.key.tag.as_bytes()[0]).collect();
    assert_eq!(seen, [10, 20, 30, 45, 50, 60]);
}

/// A directory with more tombstones than one call may read is listed over several calls. The only live entry comes
/// last.
#[test]
fn hidden_rows_count_towards_scan_limit() {
    let mut cluster = Cluster::new();
    let mut user = User::join(&mut cluster, "alice");
    let key = |number: u32| {
        let mut tag = [0; 32];
        tag[..4].copy_from_slice(&number.to_be_bytes());
        EntryKey { directory: inode("docs"), tag: NameTag::from_bytes(tag) }
    };
    let rows = u32::try_from(LISTED_ROWS_MAX).unwrap() * 5 / 2;
    let mut draft = Draft::new();
    draft.create_directory(&cluster, crate::kit::key(user.home, "docs"), inode("docs"));
    draft.create_directory(&cluster, key(rows), inode("live"));
    user.act(&mut cluster, &draft);
    let mut moved = cluster.entry(&key(rows)).unwrap();
    moved.leaf.state = EntryState::Moved { to: key(rows) };
    let mut overlay = Overlay::new(&cluster.tables);
    for number in 0..rows {
        overlay.put(Table::Entries, &entry_key(&key(number)), encode(&moved));
    }
    let changes = overlay.into_changes();
    cluster.tables.write(changes);
    let (mut steps, mut after, mut seen) = (0, None, Vec::new());
    loop {
        let (docs, fields) = (inode("docs"), Want::default());
        let found = query::list(
            &cluster.tables,
            user.principal,
            &docs,
            after.as_ref(),
            100,
            &fields,
            false,
        );
        let (found, next) = found.unwrap();
        seen.extend(found.into_iter().map(|entry| entry.key));
        steps += 1;
        let Some(next) = next else { break };
        assert!(after.is_none_or(|after| after < next), "the cursor must advance");
        after = Some(next);
    }
    assert_eq!((steps, seen), (3, vec![key(rows)]));
}

#[test]
fn listing_requires_directory() {
    let mut cluster = Cluster::new();
    let mut user = User::join(&mut cluster, "alice");
    let mut draft = Draft::new();
    draft.create_file(&cluster, crate::kit::key(user.home, "f"), inode("f"), &[]);
    user.act(&mut cluster, &draft);
    let list = |directory| {
        query::list(&cluster.tables, user.principal, &directory, None, 1, &Want::default(), true)
    };
    assert!(matches!(list(inode("f")), Err(QueryError::NotADirectory)));
    assert!(matches!(list(inode("nowhere")), Err(QueryError::NotFound)));
    assert_eq!(list(user.home).unwrap().0.len(), 1);
}

/// A recursively deleted directory can still be listed, so that users can find what to restore.
#[test]
fn deleted_directory_can_be_listed() {
    let mut cluster = Cluster::new();
    let mut user = User::join(&mut cluster, "alice");
    let at = crate::kit::key(user.home, "docs");
    let mut draft = Draft::new();
    draft.create_directory(&cluster, at, inode("docs"));
    draft.create_file(&cluster, crate::kit::key(inode("docs"), "a"), inode("a"), &[1, 2]);
    user.act(&mut cluster, &draft);
    let mut draft = Draft::new();
    draft.remove(&cluster, at, false);
    user.act(&mut cluster, &draft);
    let fields = Want { attrs: true, head: true, from_slot: 0, to_slot: 9 };
    let tags = [at.tag, crate::kit::key(inode("docs"), "a").tag];
    // Path resolution stops at the tombstone, so list the deleted directory by its inode.
    let steps = query::walk(&cluster.tables, user.principal, &user.home, &tags, &fields).unwrap();
    assert_eq!(steps.iter().map(|step| step.key).collect::<Vec<_>>(), [at]);
    let (children, _) =
        query::list(&cluster.tables, user.principal, &inode("docs"), None, 9, &fields, false)
            .unwrap();
    let chunks: BTreeSet<_> = children[0].chunks.iter().copied().collect();
    assert_eq!((children.len(), chunks.len()), (1, 2));
    // Restore it under its original name, without resending the name payload.
    let row = cluster.entry(&at).unwrap();
    let mut draft = Draft::new();
    draft.undelete(&cluster, at, inode("docs"), Kind::Directory);
    draft.payloads.blobs.clear();
    let Some(coffer_model::op::Op::Undelete { entry }) = draft.ops.last_mut() else { panic!() };
    entry.leaf.name = row.leaf.name;
    user.act(&mut cluster, &draft);
    let steps = query::walk(&cluster.tables, user.principal, &user.home, &tags, &fields).unwrap();
    assert_eq!(steps.len(), 2);
}
