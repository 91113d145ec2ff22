//! Real-world files: Unicode names, interrupted downloads, procfs and extended attributes.

use super::syncs::APPLY;
use super::*;
use crate::file::reader::SLOTS_AHEAD;
use crate::local::xattrs;
use crate::types::options::PutTreeOptions;

/// A tree with decomposed (NFD) names uploads and syncs back without duplicates. Two local files with the same
/// normalised name are reported as a failure.
#[tokio::test]
async fn nfd_names_sync_without_duplicates() {
    let world = World::new().await;
    let local = world.dir.path().join("local");
    let (decomposed, composed) = ("Cafe\u{301}", "Café");
    fs::create_dir_all(local.join(decomposed)).unwrap();
    fs::write(local.join(decomposed).join("u\u{308}"), "1").unwrap();
    let remote = path("/ada/t");
    let (session, no_progress) = (&world.session, Arc::new(NoProgress));
    let put = async || {
        let options = PutTreeOptions::standard();
        session.put_tree(&local, &remote, &options, no_progress.clone()).await.unwrap()
    };
    assert_eq!(put().await.failed, 0);
    for spelled in [format!("/ada/t/{decomposed}/u\u{308}"), format!("/ada/t//{composed}/ü")] {
        assert!(read(session, &spelled).await.unwrap() == b"1", "{spelled}");
    }
    put_second_version(session, &format!("/ada/t/{composed}/ü")).await;
    let report = session.sync_to_local(&remote, &local, &APPLY, no_progress.clone()).await.unwrap();
    assert_eq!((report.added, report.changed, report.failed), (0, 1, 0));
    assert_eq!(fs::read(local.join(decomposed).join("u\u{308}")).unwrap(), b"2");
    assert_eq!(fs::read_dir(&local).unwrap().count(), 1);

    fs::write(local.join(decomposed).join("ü"), "another").unwrap();
    let report = put().await;
    assert_eq!(report.failed, 1, "{:?}", report.failures);
    assert!(read(session, "/ada/t/Café/ü").await.unwrap() == b"another");
}

async fn put_second_version(session: &Session, to: &str) {
    put(session, to, b"2", &PutOptions::standard()).await.unwrap();
}

/// An interrupted download does not fetch its finished chunks again, and its partial file is never uploaded.
#[tokio::test]
async fn interrupted_download_resumes() {
    let world = World::new().await;
    // A slot beyond the read-ahead is requested only after an earlier one is written. Serve more slots than can be in
    // flight at the failure, because those may be counted later.
    let (served, slots) = (SLOTS_AHEAD + 16, SLOTS_AHEAD + 24);
    let content = noise(slots * MIB, 1);
    world.put("/ada/film", &content).await;
    let dir = world.dir.path().join("down");
    fs::create_dir(&dir).unwrap();
    let from = path("/ada/film");
    let get = async || {
        let options = GetOptions::standard();
        world.session.get_file(&from, &dir.join("film"), &options, &NoProgress).await
    };
    let cluster = Arc::clone(&world.cluster);
    *world.cluster.before_get.lock() = Some(Box::new(move || {
        (cluster.calls("get_chunk") >= served as u64).then(|| tonic::Status::unavailable("gone"))
    }));
    get().await.unwrap_err();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "a part is kept");
    let no_progress = Arc::new(NoProgress);
    let options = PutTreeOptions::standard();
    let report =
        world.session.put_tree(&dir, &path("/ada/down"), &options, no_progress).await.unwrap();
    assert_eq!(report.files, 0, "the partial download is not uploaded");

    *world.cluster.before_get.lock() = None;
    let before = world.cluster.calls("get_chunk");
    get().await.unwrap();
    assert!(world.cluster.calls("get_chunk") - before < slots as u64, "finished chunks are reused");
    assert!(fs::read(dir.join("film")).unwrap() == content);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
}

#[tokio::test]
async fn procfs_files_and_xattrs_round_trip() {
    let world = World::new().await;
    let options = PutOptions::standard();
    let version = Path::new("/proc/version");
    world.session.put_file(version, &path("/ada/v"), &options, &NoProgress).await.unwrap();
    assert!(world.get("/ada/v").await.unwrap() == fs::read(version).unwrap());

    let (from, to) = (world.dir.path().join("from"), world.dir.path().join("to"));
    fs::write(&from, "x").unwrap();
    let mut attributes = coffer_crypto::content::Xattrs::default();
    attributes.insert(b"user.tag", b"blue").unwrap();
    xattrs::write(&fs::File::open(&from).unwrap(), &from, &attributes);
    world.session.put_file(&from, &path("/ada/x"), &options, &NoProgress).await.unwrap();
    world
        .session
        .get_file(&path("/ada/x"), &to, &GetOptions::standard(), &NoProgress)
        .await
        .unwrap();
    let kept = xattrs::read(&fs::File::open(&to).unwrap(), &to);
    assert_eq!(kept.get(b"user.tag"), Some(&b"blue"[..]));
}
