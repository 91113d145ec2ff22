//! Appending and overwriting with streams that are too long to buffer.

use super::*;

/// A stream length that exceeds the in-memory buffer.
const LONG_STREAM_BYTES: usize = 17 * MIB + 5;

async fn write(
    session: &Session,
    content: Vec<u8>,
    to: &str,
    offset: Option<u64>,
) -> Result<Report, ClientError> {
    let reader = Box::new(std::io::Cursor::new(content));
    let options = WriteOptions::standard();
    session.write_from(reader, Path::new("test"), &path(to), offset, &options).await
}

/// Writes at, inside and beyond the end of inline, small and large files. All other bytes must be unchanged.
#[tokio::test]
async fn long_stream_writes_at_any_offset() {
    let world = World::new().await;
    let long_content = noise(LONG_STREAM_BYTES, 1);
    for (old_length, offset) in [
        (100, None),
        (100, Some(3 * MIB + 7)),
        (MIB + 9, None),
        (MIB + 9, Some(MIB / 2)),
        (19 * MIB + 9, Some(MIB + 1)),
    ] {
        let mut expected = noise(old_length, 2);
        world.put("/ada/file", &expected).await;
        let start = offset.unwrap_or(old_length);
        let offset = offset.map(|offset| offset as u64);
        let report =
            write(&world.session, long_content.clone(), "/ada/file", offset).await.unwrap();
        expected.resize(expected.len().max(start + LONG_STREAM_BYTES), 0);
        expected[start..start + LONG_STREAM_BYTES].copy_from_slice(&long_content);
        assert_eq!(report.length, expected.len() as u64);
        assert!(
            world.get("/ada/file").await.unwrap() == expected,
            "{old_length} bytes, at {offset:?}"
        );
    }
}

/// After losing a race with another append, a local file is re-encrypted and appended after it. A long stream cannot be
/// re-read, so it fails with a conflict and changes nothing.
#[tokio::test]
async fn racing_stream_append_returns_conflict() {
    let world = World::new().await;
    let other_session = world.new_session("other").await;
    let local = world.dir.path().join("local");
    fs::write(&local, noise(LONG_STREAM_BYTES, 1)).unwrap();
    let options = WriteOptions::standard();
    for is_file in [true, false] {
        world.put("/ada/file", b"old ").await;
        // A rival appends once the first chunks are stored, so the commit conflicts.
        let (other_session, cluster) = (other_session.clone(), Arc::clone(&world.cluster));
        let puts = cluster.calls("put_chunks");
        let rival = tokio::spawn(async move {
            while cluster.calls("put_chunks") == puts {
                tokio::task::yield_now().await;
            }
            other_session
                .append(&path("/ada/file"), b"rival ", &WriteOptions::standard())
                .await
                .unwrap();
        });
        let target = path("/ada/file");
        let written = if is_file {
            world.session.write_from_file(&local, &target, None, &options).await
        } else {
            write(&world.session, noise(LONG_STREAM_BYTES, 1), "/ada/file", None).await
        };
        rival.await.unwrap();
        let content = world.get("/ada/file").await.unwrap();
        if is_file {
            written.unwrap();
            assert!(content == [b"old rival ", &noise(LONG_STREAM_BYTES, 1)[..]].concat());
        } else {
            assert!(matches!(written, Err(ClientError::Conflict { .. })), "{written:?}");
            assert_eq!(content, b"old rival ");
        }
    }
}
