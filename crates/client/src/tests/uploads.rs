//! Uploads under races, lost responses, expired receipts and stalled sources.

use super::*;

/// Proves S12, S13 of docs/semantics.md.
#[tokio::test]
async fn racing_put_becomes_next_version() {
    let world = World::new().await;
    let other = world.new_session("other").await;
    let big = noise(MIB + 5, 1);
    let from_memory = || Source::Memory(big.clone().into());
    let from_stream = || {
        let reader = Box::new(std::io::Cursor::new(big.clone()));
        Source::stream(reader, Path::new("test"))
    };
    let default_options = PutOptions::standard();
    // Both sessions put the same path. For a new file, the loser's re-readable source becomes version 2 of the winner's
    // file, and its stream takes over the name and history. For an existing file, either source becomes version 3.
    for (to, exists, source, version) in [
        ("/ada/a", false, from_memory(), 2),
        ("/ada/b", false, from_stream(), 2),
        ("/ada/c", true, from_memory(), 3),
        ("/ada/d", true, from_stream(), 3),
    ] {
        if exists {
            put(&other, to, b"first", &default_options).await.unwrap();
        }
        let found = world.session.locate(&path(to), attrs_and_head()).await.unwrap();
        put(&other, to, b"winner", &default_options).await.unwrap();
        let committed =
            put_with_stale_lookup(&world.session, to, found, source, None).await.unwrap();
        assert_eq!(committed.version, version, "{to}");
        assert!(world.get(to).await.unwrap() == big, "{to}");
    }
    let names = world.session.list(&path("/ada"), false).await.unwrap();
    assert_eq!(names.len(), 4, "the temporary name was removed");

    let found = world.session.locate(&path("/ada/a"), attrs_and_head()).await.unwrap();
    put(&other, "/ada/a", b"winner", &default_options).await.unwrap();
    let rejected =
        put_with_stale_lookup(&world.session, "/ada/a", found, from_memory(), Some(2)).await;
    assert!(matches!(rejected, Err(ClientError::Conflict { .. })));
}

/// Proves S12 of docs/semantics.md.
#[tokio::test]
async fn put_checks_version_precondition() {
    let world = World::new().await;
    let with = |if_version| PutOptions { if_version: Some(if_version), ..PutOptions::standard() };
    let rejected = world.try_put("/ada/file", b"x", &with(3)).await;
    assert!(matches!(rejected, Err(ClientError::NotFound { .. })));
    world.try_put("/ada/file", b"one", &with(0)).await.unwrap();
    let rejected = world.try_put("/ada/file", b"x", &with(0)).await;
    assert!(matches!(rejected, Err(ClientError::Exists { .. })));
    let rejected = world.try_put("/ada/file", b"x", &with(7)).await;
    assert!(matches!(rejected, Err(ClientError::Conflict { .. })));
    world.try_put("/ada/file", b"two", &with(1)).await.unwrap();
}

/// Proves S20 of docs/semantics.md.
#[tokio::test]
async fn expired_receipts_resend_only_lost_chunks() {
    let world = World::new().await;
    let local = world.dir.path().join("local");
    fs::write(&local, noise(3 * MIB, 1)).unwrap();
    let cluster = Arc::clone(&world.cluster);
    let mut stored = 0;
    *world.cluster.on_put.lock() = Some(Box::new(move |answer| {
        stored += answer.stored.len();
        if stored == 3 {
            // After the last chunk is stored, the receipts expire and one chunk is lost before the commit.
            cluster.tick(START_MS + 3 * KEEP_MS);
            let mut lost = false;
            cluster.lose_chunks(|_| !std::mem::replace(&mut lost, true));
        }
    }));
    let target = path("/ada/file");
    let options = PutOptions::standard();
    let report = world.session.put_file(&local, &target, &options, &NoProgress).await.unwrap();
    assert_eq!((report.transfer.slots_sent, report.transfer.chunks_skipped), (4, 2));
    assert!(world.get("/ada/file").await.unwrap() == noise(3 * MIB, 1));
}

/// A stream that is slower than the receipt period loses no stored chunks. It yields two of three slots, then stalls
/// until the receipts have been renewed.
///
/// Proves S51 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_stream_renews_receipts() {
    let world = World::new().await;
    world.cluster.keep_ms.store(300, Ordering::Relaxed);
    let (resume, resume_receiver) = std::sync::mpsc::channel();
    let content = std::io::Cursor::new(noise(3 * MIB, 1));
    let source =
        StallingReader { content, after: 2 * u64::try_from(MIB).unwrap(), resume: resume_receiver };
    let (target, options) = (path("/ada/file"), PutOptions::standard());
    let put = world.session.put(Box::new(source), Path::new("-"), &target, &options, &NoProgress);
    let renewed = async {
        while world.cluster.calls("renew_receipts") < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let resume = async {
        let renewed = tokio::time::timeout(Duration::from_secs(60), renewed).await;
        resume.send(()).unwrap();
        renewed.expect("receipts were not renewed");
    };
    let (report, ()) = tokio::join!(put, resume);
    assert_eq!(report.unwrap().transfer.slots_sent, 3);
    assert!(world.get("/ada/file").await.unwrap() == noise(3 * MIB, 1));
}

/// A stream whose receipts expired before the commit is committed if all its chunks still exist. Otherwise no file is
/// created.
///
/// Proves S51 of docs/semantics.md.
#[tokio::test]
async fn late_stream_commit_requires_all_chunks() {
    for lose in [false, true] {
        let world = World::new().await;
        let cluster = Arc::clone(&world.cluster);
        let mut stored = 0;
        *world.cluster.on_put.lock() = Some(Box::new(move |answer| {
            stored += answer.stored.len();
            if stored == 3 {
                cluster.tick(START_MS + 3 * KEEP_MS);
                let mut kept = !lose;
                cluster.lose_chunks(|_| !std::mem::replace(&mut kept, true));
            }
        }));
        let source = Box::new(std::io::Cursor::new(noise(3 * MIB, 1)));
        let (target, options) = (path("/ada/file"), PutOptions::standard());
        let put = world.session.put(source, Path::new("-"), &target, &options, &NoProgress).await;
        if lose {
            assert!(matches!(put, Err(ClientError::NotDurable { .. })), "{put:?}");
            let found = world.get("/ada/file").await;
            assert!(matches!(found, Err(ClientError::NotFound { .. })));
        } else {
            assert_eq!(put.unwrap().transfer.slots_sent, 3);
            assert!(world.get("/ada/file").await.unwrap() == noise(3 * MIB, 1));
        }
    }
}

/// Proves S4 of docs/semantics.md.
#[tokio::test]
async fn interrupted_upload_resumes() {
    let world = World::new().await;
    let local = world.dir.path().join("local");
    fs::write(&local, noise(8 * MIB, 1)).unwrap();
    let target = path("/ada/file");
    let options = PutOptions::standard();
    let reject = || Some(tonic::Status::internal("stopped"));
    *world.cluster.on_submit.lock() = Some(Box::new(reject));
    world.session.put_file(&local, &target, &options, &NoProgress).await.unwrap_err();
    *world.cluster.on_submit.lock() = None;
    assert_eq!(world.cluster.chunk_count(), 8);
    let mut lost = false;
    world.cluster.lose_chunks(|_| !std::mem::replace(&mut lost, true));

    // Another process of the same user resumes the upload.
    let new_session = world.new_session("state").await;
    let report = new_session.put_file(&local, &target, &options, &NoProgress).await.unwrap();
    assert_eq!((report.transfer.slots_sent, report.transfer.chunks_skipped), (1, 7));
    assert!(world.get("/ada/file").await.unwrap() == noise(8 * MIB, 1));
    // The upload is complete, so the next put creates a new version.
    let report = new_session.put_file(&local, &target, &options, &NoProgress).await.unwrap();
    let sent = (report.transfer.slots_sent, report.transfer.chunks_skipped);
    assert_eq!((report.version, sent), (2, (0, 8)), "its chunks are unchanged");
}

/// Proves S3 of docs/semantics.md.
#[tokio::test]
async fn commit_with_lost_response_applies_once() {
    let world = World::new().await;
    let write = Some(write_id());
    let options = PutOptions { write_id: write, mtime_ns: Some(7), ..PutOptions::standard() };
    let local = world.dir.path().join("local");
    fs::write(&local, noise(MIB, 1)).unwrap();
    let target = path("/ada/file");
    let first = world.session.put_file(&local, &target, &options, &NoProgress).await.unwrap();
    let second = world.session.put_file(&local, &target, &options, &NoProgress).await.unwrap();
    assert_eq!((first.version, second.version), (1, 1));
    fs::write(&local, noise(MIB + 1, 1)).unwrap();
    let rejected = world.session.put_file(&local, &target, &options, &NoProgress).await;
    assert!(matches!(rejected, Err(ClientError::Conflict { .. })));
}

#[tokio::test]
async fn multipart_upload_resumes_between_parts() {
    const CLASS: u64 = 64 * 1024;
    let world = World::new().await;
    let local = world.dir.path().join("local");
    let file = fs::File::create(&local).unwrap();
    let slots = 2 * 8192 + 3;
    file.set_len(slots * CLASS - 9).unwrap();
    let marked = [0, 8191, 8192, 8193, 16_383, 16_384, slots - 1];
    for slot in marked {
        file.write_all_at(&noise(100, 1), slot * CLASS).unwrap();
    }
    let target = path("/ada/large");
    let options = PutOptions { class: Some(ChunkClass::Small), ..PutOptions::standard() };
    // The first part is staged, and the second fails.
    let mut submitted = 0;
    *world.cluster.on_submit.lock() = Some(Box::new(move || {
        submitted += 1;
        (submitted > 1).then(|| tonic::Status::internal("stopped"))
    }));
    world.session.put_file(&local, &target, &options, &NoProgress).await.unwrap_err();
    *world.cluster.on_submit.lock() = None;

    let new_session = world.new_session("state").await;
    let before = world.cluster.calls("submit");
    let report = new_session.put_file(&local, &target, &options, &NoProgress).await.unwrap();
    assert_eq!(world.cluster.calls("submit") - before, 2, "one more part, and the version");
    assert!(report.transfer.chunks_skipped >= 2, "{report:?}");
    assert_eq!(report.transfer.chunks_skipped + report.transfer.slots_sent, 7);
    let found = path("/ada/large");
    for slot in marked {
        let read = new_session.read_range(&found, None, slot * CLASS, 100).await.unwrap();
        assert!(read == noise(100, 1), "{slot}");
    }
    let copy = world.dir.path().join("copy");
    new_session.get_file(&found, &copy, &GetOptions::standard(), &NoProgress).await.unwrap();
    let (one, other) = (fs::metadata(&local).unwrap(), fs::metadata(&copy).unwrap());
    assert_eq!((one.len(), one.mtime()), (other.len(), other.mtime()));
    assert!(other.blocks() < 10_000, "holes stay holes");

    // A new version reuses the chunks of every part, and replaces others with holes.
    let changes =
        [(0, vec![0; 100]), (8192, vec![0; 100]), (16_383, noise(100, 2)), (16_384, noise(100, 1))];
    for (slot, bytes) in &changes {
        file.write_all_at(bytes, slot * CLASS).unwrap();
    }
    let report = world.session.put_file(&local, &target, &options, &NoProgress).await.unwrap();
    assert_eq!((report.transfer.slots_sent, report.transfer.chunks_skipped), (1, 4));
    for (slot, bytes) in changes {
        assert_eq!(
            world.session.read_range(&target, None, slot * CLASS, 100).await.unwrap(),
            bytes
        );
    }
}

#[tokio::test]
async fn wrong_log_time_estimate_is_corrected() {
    let world = World::new().await;
    world.put("/ada/file", b"x").await;
    for elapsed_s in [3600, 7200, 7205] {
        world.cluster.tick(START_MS + elapsed_s * 1000);
        let name = "dir".parse().unwrap();
        let home = Arc::clone(world.session.metadata.own_home());
        let (_, op) = world.session.new_directory(&home, &name, None, 0o755, 0);
        let outcome = world.session.metadata.changes().unwrap().apply(op.clone()).await.unwrap();
        assert_eq!(outcome.is_ok(), elapsed_s == 3600, "afterwards the name is in use");
        if elapsed_s == 3600 {
            // Resubmitting the same op succeeds, as after a lost response.
            assert!(world.session.metadata.changes().unwrap().apply(op).await.unwrap().is_ok());
        }
    }
    world.cluster.tick(START_MS + 13 * 3600 * 1000);
    let expired = world.session.stat(&path("/ada")).await;
    assert!(matches!(expired, Err(ClientError::SessionExpired)));
}

/// Proves S24 of docs/semantics.md.
#[tokio::test]
async fn closed_session_fails_but_its_writes_verify() {
    let world = World::new().await;
    world.put("/ada/file", b"kept").await;
    world.session.close().await.unwrap();
    assert!(matches!(world.get("/ada/file").await, Err(ClientError::SessionExpired)));
    let new_session = world.new_session("other").await;
    assert!(read(&new_session, "/ada/file").await.unwrap() == b"kept");
}

#[tokio::test]
async fn concurrent_ops_share_bundles() {
    let world = World::new().await;
    let before = world.cluster.calls("submit");
    let puts = (0..300).map(|number| {
        let session = world.session.clone();
        async move {
            put(&session, &format!("/ada/{number}"), b"x", &PutOptions::standard()).await.unwrap();
        }
    });
    futures_util::future::join_all(puts).await;
    let bundles = world.cluster.calls("submit") - before;
    assert!(bundles < 60, "{bundles} bundles for 300 ops");
    assert_eq!(world.session.list(&path("/ada"), false).await.unwrap().len(), 300);
}

#[tokio::test]
async fn put_with_write_id_is_idempotent() {
    let world = World::new().await;
    let options =
        PutOptions { write_id: Some(write_id()), if_version: Some(0), ..PutOptions::standard() };
    for content in [noise(100, 1), noise(MIB + 1, 2)] {
        let options = PutOptions { write_id: Some(write_id()), ..options.clone() };
        let to = path(&format!("/ada/file-{}", content.len()));
        for _ in 0..2 {
            let put = world.session.put_bytes(&content, &to, &options).await.unwrap();
            assert_eq!((put.version, put.length), (1, content.len() as u64));
        }
        // A retry returns the original result even after another write, and overwrites nothing.
        put(&world.session, &to.to_string(), b"other", &PutOptions::standard()).await.unwrap();
        let late = world.session.put_bytes(&content, &to, &options).await.unwrap();
        assert_eq!((late.version, late.length), (1, content.len() as u64));
        assert!(world.get(&to.to_string()).await.unwrap() == b"other");
        let another = PutOptions { write_id: Some(write_id()), ..options.clone() };
        let rejected = world.session.put_bytes(&content, &to, &another).await;
        assert!(matches!(rejected, Err(ClientError::Exists { .. })), "{rejected:?}");
    }
}

#[tokio::test]
async fn piecewise_upload_is_atomic() {
    let world = World::new().await;
    let content = noise(2 * MIB + 5, 3);
    for size in [17_001, MIB, 3 * MIB] {
        let pieces: Vec<_> =
            content.chunks(size).map(|piece| Ok(bytes::Bytes::copy_from_slice(piece))).collect();
        let mut broken = pieces.clone();
        broken.push(Err(ClientError::Stopped));
        let to = path(&format!("/ada/pieces-{size}"));
        let pieces_of = |pieces| Box::pin(futures_util::stream::iter(pieces));
        let options = PutOptions::standard();
        let failed = world.session.put_pieces(pieces_of(broken), &to, &options).await;
        assert!(matches!(failed, Err(ClientError::Stopped)), "{failed:?}");
        assert!(matches!(world.session.stat(&to).await, Err(ClientError::NotFound { .. })));
        let put = world.session.put_pieces(pieces_of(pieces), &to, &options).await.unwrap();
        assert_eq!((put.version, put.length), (1, content.len() as u64));
        assert!(world.get(&to.to_string()).await.unwrap() == content);
    }
}

/// Starts more uploads than the session's memory budget has slots, each stalled in its second slot. Other uploads must
/// still proceed.
#[tokio::test]
async fn stalled_uploads_release_memory_budget() {
    const UPLOADS: usize = 20;
    let world = World::new().await;
    let waiting = Arc::new(tokio::sync::Semaphore::new(0));
    let mut uploads = Vec::new();
    for number in 0..UPLOADS {
        let mut first = Some(bytes::Bytes::from(noise(MIB + 1, 4)));
        let (waiting, session) = (Arc::clone(&waiting), world.session.clone());
        let pieces = futures_util::stream::poll_fn(move |_| match first.take() {
            Some(first) => Poll::Ready(Some(Ok(first))),
            None => {
                waiting.add_permits(1);
                Poll::Pending
            }
        });
        let to = path(&format!("/ada/slow-{number}"));
        uploads.push(tokio::spawn(async move {
            session.put_pieces(Box::pin(pieces), &to, &PutOptions::standard()).await
        }));
    }
    let all = waiting.acquire_many(u32::try_from(UPLOADS).unwrap());
    drop(
        timeout(Duration::from_secs(60), all)
            .await
            .expect("no upload may wait for the memory budget")
            .unwrap(),
    );
    world.put("/ada/other", &noise(2 * MIB, 5)).await;
    uploads.iter().for_each(tokio::task::JoinHandle::abort);
}

/// Opens more readers than the session's memory budget has slots, each paused after its first piece. All must return
/// the right bytes.
#[tokio::test]
async fn paused_readers_release_memory_budget() {
    let world = World::new().await;
    let content = noise(4 * MIB + 5, 6);
    world.put("/ada/file", &content).await;
    let (from, mut readers) = (MIB / 2, Vec::new());
    for _ in 0..12 {
        let opened =
            world.session.open_range(&path("/ada/file"), None, from as u64, u64::MAX).await;
        let mut reader = opened.unwrap();
        let first = timeout(Duration::from_secs(60), reader.next())
            .await
            .expect("the memory budget must be available");
        let bytes = first.unwrap().unwrap().to_vec();
        reader.pause();
        readers.push((reader, bytes));
    }
    for (mut reader, mut bytes) in readers {
        while let Some(piece) = reader.next().await.unwrap() {
            bytes.extend_from_slice(&piece);
            reader.pause();
        }
        assert!(bytes == content[from..]);
    }
}
