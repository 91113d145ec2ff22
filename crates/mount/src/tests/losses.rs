//! How writes that cannot be stored are reported.

use coffer_client::testing::Outage;

use super::*;

#[tokio::test(start_paused = true)]
async fn full_quota_fails_open_or_write() {
    for mode in MODES {
        let world = World::new().await;
        let m = Machine::mount(&world.ada, "/ada/p", mode).await;
        m.write("notes", REPLACE, &[1; 50_000]).await.unwrap();
        m.sync("").await.unwrap();
        world.set_free_quota(0).await;
        m.wait(5).await;
        for (name, flags) in [("notes", APPEND), ("notes", REPLACE), ("new", REPLACE)] {
            assert_eq!(m.open(name, flags).await.err(), Some(Errno::EDQUOT), "{mode:?}");
        }
        assert_eq!(m.read("notes").await.unwrap().len(), 50_000);

        world.set_free_quota(20_000).await;
        m.wait(1).await;
        m.write("holes", REPLACE, &[0; 100_000]).await.unwrap();
        let file = m.open("notes", APPEND).await.unwrap();
        assert_eq!(m.append(&file, b"a line").await, Err(Errno::EDQUOT), "its slot does not fit");
        assert_eq!(m.close(file).await, Err(Errno::EDQUOT));
        m.wait(1).await;
        m.write("small", REPLACE, b"fits").await.unwrap();
        assert_eq!(m.unmount().await, ["/ada/p/notes"]);
        assert_eq!(world.names("/ada/p").await, ["holes", "notes", "small"]);
    }
}

#[tokio::test(start_paused = true)]
async fn guest_learns_quota_from_rejection() {
    let world = World::new().await;
    let m = Machine::mount(&world.bob, "/", Mode::Default).await;
    world.set_free_quota(0).await;
    assert_eq!(m.write("ada/p/f", REPLACE, b"text").await, Err(Errno::EDQUOT));
    m.wait(2).await;
    assert_eq!(m.open("ada/p/f", REPLACE).await.err(), Some(Errno::EDQUOT));
    m.write("bob/f", REPLACE, b"text").await.unwrap();
    world.cluster.set_quota(&world.ada, None);
    m.wait(3).await;
    m.write("ada/p/f", REPLACE, b"text").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_directory_sync_acknowledges_loss() {
    for mode in MODES {
        let world = World::new().await;
        let m = Machine::mount(&world.bob, "/", mode).await;
        let file = m.open("ada/p/result", APPEND).await.unwrap();
        m.append(&file, b"a day of work").await.unwrap();
        world.unshare("/ada/p").await;
        m.wait(60).await;
        assert_eq!(m.append(&file, b", and more").await, Err(Errno::EACCES));
        m.close(file).await.ok();
        m.wait(2).await;

        let unrelated = m.open("bob/other", APPEND).await.unwrap();
        m.append(&unrelated, b"text").await.unwrap();
        assert_eq!((m.fsync(&unrelated).await, m.sync("bob").await), (Ok(()), Ok(())));
        assert_eq!((m.sync("").await, m.sync("").await), (Err(Errno::EIO), Ok(())), "{mode:?}");
        assert_eq!(m.unmount().await, ["/ada/p/result"]);
    }
}

#[tokio::test(start_paused = true)]
async fn stuck_file_blocks_only_home_and_original() {
    let world = World::new().await;
    let m = Machine::mount(&world.bob, "/", Mode::WriteBack).await;
    for name in ["bob/original", "bob/old", "ada/p/old"] {
        m.write(name, REPLACE, b"text").await.unwrap();
    }
    m.sync("").await.unwrap();
    world.set_free_quota(0).await;
    assert_eq!(m.rename("bob/original", "ada/p/copy").await, Err(Errno::EXDEV));
    m.write("ada/p/copy", REPLACE, &m.read("bob/original").await.unwrap()).await.unwrap();
    m.wait(10).await;
    for name in ["bob/original", "ada/p/old"] {
        assert_eq!(m.unlink(name).await, Err(Errno::EDQUOT), "{name}");
    }
    assert_eq!(m.open("ada/p/more", REPLACE).await.err(), Some(Errno::EDQUOT));
    m.unlink("bob/old").await.unwrap();
    assert_eq!((m.sync("bob").await, m.sync("").await), (Ok(()), Err(Errno::EDQUOT)));

    assert_eq!(m.rename("ada/p/copy", "bob/back").await, Err(Errno::EXDEV));
    m.write("bob/back", EXCLUSIVE, &m.read("ada/p/copy").await.unwrap()).await.unwrap();
    m.unlink("ada/p/copy").await.unwrap();
    assert_eq!(world.bob.read_range(&path("/bob/back"), None, 0, 9).await.unwrap(), b"text");
    m.unlink("ada/p/old").await.unwrap();
    assert_eq!(m.unmount().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn closed_file_survives_outage() {
    for mode in MODES {
        let world = World::new().await;
        let m = Machine::mount(&world.ada, "/ada", mode).await;
        let file = m.open("f", REPLACE).await.unwrap();
        m.append(&file, b"kept").await.unwrap();
        world.cluster.set_outage(Some(Outage::Unreachable));
        assert_eq!(m.close(file).await.is_ok(), mode == Mode::WriteBack);
        assert_eq!(m.sync("").await, Err(Errno::EIO));
        world.cluster.set_outage(None);
        m.wait(2).await;
        assert_eq!(world.stored("/ada/f").await.unwrap(), b"kept");
        assert_eq!((m.sync("").await, m.unmount().await), (Ok(()), Vec::new()));
    }
}

#[tokio::test(start_paused = true)]
async fn fsync_reports_loss_of_own_file() {
    let world = World::new().await;
    let m = Machine::mount(&world.bob, "/ada/p", Mode::WriteBack).await;
    m.write("f", REPLACE, b"old").await.unwrap();
    m.sync("").await.unwrap();
    m.write("f", APPEND, b" and new").await.unwrap();
    world.unshare("/ada/p").await;
    m.wait(0).await;
    world.share("/ada/p").await;
    let file = m.open("f", O_RDONLY).await.unwrap();
    assert_eq!((m.fsync(&file).await, m.fsync(&file).await), (Err(Errno::EIO), Ok(())));
    assert_eq!(m.sync("").await, Err(Errno::EIO));
}
