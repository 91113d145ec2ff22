//! Paginated search by name.

use std::collections::BTreeMap;

use coffer_model::object::Role;

use super::sharing::{People, write};
use super::*;
use crate::namespace::find::FindLimits;

/// Searches for names that contain `x`, with the given page limits. Returns how often each path was found, and the
/// number of pages. `between` runs between pages.
async fn search(
    session: &Session,
    root: &str,
    (found, looked_at): (usize, usize),
    mut between: impl AsyncFnMut(),
) -> (BTreeMap<String, u32>, usize) {
    let (mut hit_counts, mut pages, mut token) = (BTreeMap::new(), 0, None::<String>);
    loop {
        let limits = FindLimits { found, looked_at };
        let wanted = |name: &str| name.contains('x');
        let page = session.find_page(&path(root), &wanted, limits, token.as_deref()).await;
        let page = page.unwrap();
        assert!(page.items.len() <= found);
        for hit in page.items {
            *hit_counts.entry(hit.directory.join(hit.entry.name).unwrap().exact()).or_default() +=
                1;
        }
        pages += 1;
        assert!(pages < 1_000, "the search does not terminate");
        token = page.next;
        if token.is_none() {
            return (hit_counts, pages);
        }
        between().await;
    }
}

/// Each name is found once for any page limits, even if listing snapshots expire. Listings have two names per page, so
/// that search pages end at every kind of position.
#[tokio::test]
async fn paged_search_finds_each_name_once() {
    let world = World::new().await;
    let mut expected = BTreeMap::new();
    for directory in ["/ada", "/ada/x1", "/ada/x1/x2", "/ada/other", "/ada/empty"] {
        if directory != "/ada" {
            world.session.mkdir(&path(directory), false).await.unwrap();
        }
        for number in 0..if directory == "/ada/empty" { 0 } else { 5 } {
            world.put(&format!("{directory}/x-{number}"), b"").await;
            world.put(&format!("{directory}/file-{number}"), b"").await;
            expected.insert(format!("{directory}/x-{number}"), 1);
        }
    }
    expected.extend(["/ada/x1", "/ada/x1/x2"].map(|path| (path.to_owned(), 1)));
    *world.cluster.page_max.lock() = 2;
    for limits in [(1, 100), (100, 1), (3, 4), (22, 44)] {
        for snapshot_expires in [false, true] {
            let between = async || {
                world.cluster.snapshots_lost.store(snapshot_expires.into(), Ordering::Relaxed);
            };
            let (found, pages) = search(&world.session, "/ada", limits, between).await;
            assert_eq!(found, expected, "{limits:?}, {snapshot_expires}");
            assert_eq!(pages == 1, limits.1 == 44, "one page is enough only if everything fits");
            world.cluster.snapshots_lost.store(0, Ordering::Relaxed);
        }
    }
}

/// Entries that exist throughout are found despite concurrent changes, including removal of the directory being
/// searched.
#[tokio::test]
async fn search_survives_concurrent_changes() {
    let world = World::new().await;
    for directory in ["/ada/a", "/ada/b"] {
        world.session.mkdir(&path(directory), false).await.unwrap();
        for number in 0..3 {
            world.put(&format!("{directory}/x-{number}"), b"").await;
        }
    }
    world.put("/ada/x-stays", b"").await;
    let mut number = 0;
    let (found, _) = search(&world.session, "/ada", (1, 100), async || {
        number += 1;
        world.put(&format!("/ada/new-{number}"), b"").await;
        if number == 2 {
            world.session.remove(&path("/ada/a"), true).await.unwrap();
        }
    })
    .await;
    for surviving_path in ["/ada/b/x-0", "/ada/b/x-1", "/ada/b/x-2", "/ada/x-stays"] {
        assert_eq!(found.get(surviving_path), Some(&1), "{found:?}");
    }
}

/// A directory that replaces another during the search is searched from its start.
#[tokio::test]
async fn replaced_directory_is_searched_from_start() {
    let world = World::new().await;
    for (directory, names) in [("/ada/a", 5), ("/ada/b", 20)] {
        world.session.mkdir(&path(directory), false).await.unwrap();
        for number in 0..names {
            world.put(&format!("{directory}/x{}-{number}", &directory[5..]), b"").await;
        }
    }
    *world.cluster.page_max.lock() = 2;
    let mut is_replaced = false;
    let (found, _) = search(&world.session, "/ada/a", (3, 100), async || {
        if !std::mem::replace(&mut is_replaced, true) {
            world.session.remove(&path("/ada/a"), true).await.unwrap();
            let (from, to) = (path("/ada/b"), path("/ada/a"));
            world.session.rename(&from, &to).await.unwrap();
        }
    })
    .await;
    assert_eq!(
        found.iter().filter(|(path, times)| path.contains("xb") && **times == 1).count(),
        20
    );
}

/// A search from `/` covers everything the user can see, and a token is valid only for its own search.
#[tokio::test]
async fn root_search_includes_shares() {
    let people = People::new().await;
    let bob = people.join("bob").await;
    let ada = &people.world.session;
    ada.mkdir(&path("/ada/shared/deep"), true).await.unwrap();
    for file in ["/ada/x-private", "/ada/shared/x-1", "/ada/shared/deep/x-2"] {
        write(ada, file, b"").await.unwrap();
    }
    write(&bob, "/bob/x-own", b"").await.unwrap();
    people.give(ada, "/ada/shared", "bob", Role::Reader).await;
    let (found, _) = search(&bob, "/", (1, 100), async || ()).await;
    let paths: Vec<&str> = found.keys().map(String::as_str).collect();
    assert_eq!(paths, ["/ada/shared/deep/x-2", "/ada/shared/x-1", "/bob/x-own"]);

    let limits = FindLimits { found: 1, looked_at: 100 };
    let first = bob.find_page(&path("/ada/shared"), &|_| true, limits, None).await.unwrap();
    let token = first.next.unwrap();
    for (root, token) in [("/bob", token.as_str()), ("/ada/shared", "rubbish"), ("/", &token)] {
        let rejected = bob.find_page(&path(root), &|_| true, limits, Some(token)).await;
        assert!(matches!(rejected, Err(ClientError::WrongPageToken)), "{root}: {rejected:?}");
    }
    let rejected = bob.list_page(&path("/"), false, 10, Some("rubbish")).await;
    assert!(matches!(rejected, Err(ClientError::WrongPageToken)), "{rejected:?}");
}

/// After a snapshot expires, the search lists only the remaining names.
#[tokio::test]
async fn expired_listing_resumes_after_last_name() {
    let world = World::new().await;
    for number in 0..40 {
        world.put(&format!("/ada/x-{number}"), b"").await;
    }
    *world.cluster.page_max.lock() = 2;
    let before = world.cluster.calls("list");
    let (found, pages) = search(&world.session, "/ada", (100, 10), async || {
        world.cluster.snapshots_lost.store(1, Ordering::Relaxed);
    })
    .await;
    assert_eq!((found.len(), pages), (40, 4));
    let calls = world.cluster.calls("list") - before;
    assert!(calls < 40, "{calls} pages were asked for where 20 hold all");
}
