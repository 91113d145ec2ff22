//! Changes between a comparison and the step that applies it are preserved and reported.

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::*;
use crate::tests::sharing::write;

/// Injects one concurrent change: when a difference is reported at the given path or, without a path, when the first
/// file is found.
struct RaceInjector(Option<&'static str>, Mutex<Option<BoxFuture<'static, ()>>>);

fn inject_race(
    at: Option<&'static str>,
    change: impl Future<Output = ()> + Send + 'static,
) -> Arc<RaceInjector> {
    Arc::new(RaceInjector(at, Mutex::new(Some(Box::pin(change)))))
}

impl RaceInjector {
    fn run(&self, at: Option<&str>) {
        if let Some(change) = self.1.lock().take_if(|_| self.0 == at) {
            block_in_place(|| Handle::current().block_on(change));
        }
    }
}

impl Progress for RaceInjector {
    fn found(&self, _files: u64, _bytes: u64) {
        self.run(None);
    }

    fn differs(&self, difference: &Difference) {
        self.run(Some(&difference.path));
    }
}

impl Trees {
    fn writing(
        &self,
        at: Option<&'static str>,
        file: &str,
        content: &'static str,
    ) -> Arc<RaceInjector> {
        let file = self.local.join(file);
        inject_race(at, async move { fs::write(file, content).unwrap() })
    }

    fn storing(&self, at: &'static str, file: &str) -> Arc<RaceInjector> {
        let (ada, file) = (self.ada.clone(), format!("/ada/t/{file}"));
        inject_race(Some(at), async move { write(&ada, &file, b"theirs").await.unwrap() })
    }

    async fn up_with(&self, change: Arc<RaceInjector>) -> SyncReport {
        self.ada.sync_to_remote(&self.local, &path("/ada/t"), &MIRROR, change).await.unwrap()
    }

    async fn down_with(&self, change: Arc<RaceInjector>) -> SyncReport {
        self.ada.sync_to_local(&path("/ada/t"), &self.local, &MIRROR, change).await.unwrap()
    }
}

#[track_caller]
fn assert_conflict(failures: &[(String, ClientError)]) {
    assert!(matches!(failures.first(), Some((_, ClientError::Conflict { .. }))), "{failures:?}");
}

/// Proves S10, S29 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edit_during_download_is_kept() {
    let trees = Trees::with(&["f"]).await;
    trees.store("f", "new version").await;
    assert_conflict(&trees.down_with(trees.writing(None, "f", "edit")).await.failures);
    assert_eq!(trees.read("f"), "edit");

    let force = GetOptions { overwrite: true, ..GetOptions::standard() };
    let edit = trees.writing(None, "f", "second edit");
    assert_conflict(
        &trees.ada.get_tree(&path("/ada/t"), &trees.local, &force, edit).await.unwrap().failures,
    );
    assert_eq!(trees.read("f"), "second edit");

    let edit = trees.writing(None, "f", "third edit");
    let got = trees.ada.get_file(&path("/ada/t/f"), &trees.local.join("f"), &force, &*edit).await;
    assert!(matches!(got, Err(ClientError::Conflict { .. })), "{got:?}");
    assert_eq!((trees.read("f"), trees.files().len()), ("third edit".to_owned(), 1));
}

/// Proves S29 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_write_during_upload_is_kept() {
    let trees = Trees::with(&["changed", "touched"]).await;
    trees.write("changed", "ours");
    assert_conflict(&trees.up_with(trees.storing("changed", "changed")).await.failures);
    assert_eq!(trees.stored("changed").await, "theirs");

    trees.write("new", "ours");
    assert_conflict(&trees.up_with(trees.storing("new", "new")).await.failures);
    assert_eq!(trees.stored("new").await, "theirs");

    fs::set_permissions(trees.local.join("touched"), fs::Permissions::from_mode(0o707)).unwrap();
    assert_conflict(&trees.up_with(trees.storing("touched", "touched")).await.failures);
    assert_ne!(trees.ada.stat(&path("/ada/t/touched")).await.unwrap().mode, 0o707);
}

/// Proves S29 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_removal_rechecks_both_sides() {
    let trees = Trees::with(&["dir/deep/file", "e\u{301}"]).await;
    fs::remove_file(trees.local.join("e\u{301}")).unwrap();
    assert_conflict(&trees.up_with(trees.writing(Some("é"), "e\u{301}", "back")).await.failures);
    assert_eq!(names(&trees.ada, "/ada/t").await, ["dir", "é"]);

    fs::remove_dir_all(trees.local.join("dir")).unwrap();
    assert_conflict(&trees.up_with(trees.storing("dir", "dir/deep/new")).await.failures);
    assert_eq!(trees.stored("dir/deep/new").await, "theirs");
}

/// Proves S29 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_removal_rechecks_both_sides() {
    let trees = Trees::with(&["dir/deep/file", "doc"]).await;
    trees.ada.remove(&path("/ada/t/doc"), false).await.unwrap();
    trees.store("another", "new").await;
    assert_conflict(&trees.down_with(trees.storing("another", "doc")).await.failures);
    assert_eq!(trees.read("doc"), "doc");

    trees.ada.remove(&path("/ada/t/dir"), true).await.unwrap();
    assert_conflict(
        &trees.down_with(trees.writing(Some("dir"), "dir/deep/file", "edit")).await.failures,
    );
    assert_eq!(trees.read("dir/deep/file"), "edit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vanished_destination_is_not_recreated() {
    for (is_sync, is_renamed) in [(false, false), (false, true), (true, false), (true, true)] {
        let trees = Trees::with(&["hr/old"]).await;
        let (ada, hr) = (trees.ada.clone(), path("/ada/t/hr"));
        trees.people.join("bob").await;
        trees.people.give(&ada, "/ada/t", "bob", Role::Reader).await;
        ada.change_access(&hr, &AccessChange::Restrict(true)).await.unwrap();
        ["hr/a", "hr/new/deep/b"].iter().for_each(|file| trees.write(file, "secret"));
        let vanish = inject_race(None, async move {
            match is_renamed {
                true => drop(ada.rename(&path("/ada/t/hr"), &path("/ada/t/moved")).await.unwrap()),
                false => ada.remove(&path("/ada/t/hr"), true).await.unwrap(),
            }
        });
        let (from, options) = (trees.local.join("hr"), PutTreeOptions::standard());
        let failures = match is_sync {
            true => trees.ada.sync_to_remote(&from, &hr, &APPLY, vanish).await.unwrap().failures,
            false => trees.ada.put_tree(&from, &hr, &options, vanish).await.unwrap().failures,
        };
        assert_eq!(
            names(&trees.ada, "/ada/t").await,
            Vec::from_iter(is_renamed.then_some("moved"))
        );
        assert_eq!(failures.is_empty(), is_renamed, "{failures:?}");
        if is_renamed {
            assert_eq!(trees.stored("moved/new/deep/b").await, "secret");
        }
    }
}
