//! How writes that cannot be stored are reported.

use coffer_client::testing::Outage;

use super::*;

#[tokio::test(start_paused = true)]
async fn full_quota_fails_open_or_write() {
    for mode in MODES {
        let world = World::new().await;
        let machine = Machine::mount(&world.ada, "/ada/p", mode).await;
        machine.write("notes", REPLACE, &[1; 50_000]).await.unwrap();
        machine.sync("").await.unwrap();
        world.set_free_quota(0).await;
        machine.wait(5).await;
        for (name, flags) in [("notes", APPEND), ("notes", REPLACE), ("new", REPLACE)] {
            assert_eq!(machine.open(name, flags).await.err(), Some(Errno::EDQUOT), "{mode:?}");
        }
        assert_eq!(machine.read("notes").await.unwrap().len(), 50_000);

        world.set_free_quota(20_000).await;
        machine.wait(1).await;
        machine.write("holes", REPLACE, &[0; 100_000]).await.unwrap();
        let file = machine.open("notes", APPEND).await.unwrap();
        assert_eq!(
            machine.append(&file, b"a line").await,
            Err(Errno::EDQUOT),
            "its slot does not fit"
        );
        assert_eq!(machine.close(file).await, Err(Errno::EDQUOT));
        machine.wait(1).await;
        machine.write("small", REPLACE, b"fits").await.unwrap();
        assert_eq!(machine.unmount().await, ["/ada/p/notes"]);
        assert_eq!(world.names("/ada/p").await, ["holes", "notes", "small"]);
    }
}

#[tokio::test(start_paused = true)]
async fn guest_learns_quota_from_rejection() {
    let world = World::new().await;
    let machine = Machine::mount(&world.bob, "/", Mode::Default).await;
    world.set_free_quota(0).await;
    assert_eq!(machine.write("ada/p/f", REPLACE, b"text").await, Err(Errno::EDQUOT));
    machine.wait(2).await;
    assert_eq!(machine.open("ada/p/f", REPLACE).await.err(), Some(Errno::EDQUOT));
    machine.write("bob/f", REPLACE, b"text").await.unwrap();
    world.cluster.set_quota(&world.ada, None);
    machine.wait(3).await;
    machine.write("ada/p/f", REPLACE, b"text").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_directory_sync_acknowledges_loss() {
    for mode in MODES {
        let world = World::new().await;
        let machine = Machine::mount(&world.bob, "/", mode).await;
        let file = machine.open("ada/p/result", APPEND).await.unwrap();
        machine.append(&file, b"a day of work").await.unwrap();
        world.unshare("/ada/p").await;
        machine.wait(60).await;
        assert_eq!(machine.append(&file, b", and more").await, Err(Errno::EACCES));
        machine.close(file).await.ok();
        machine.wait(2).await;

        let unrelated = machine.open("bob/other", APPEND).await.unwrap();
        machine.append(&unrelated, b"text").await.unwrap();
        assert_eq!((machine.fsync(&unrelated).await, machine.sync("bob").await), (Ok(()), Ok(())));
        assert_eq!(
            (machine.sync("").await, machine.sync("").await),
            (Err(Errno::EIO), Ok(())),
            "{mode:?}"
        );
        assert_eq!(machine.unmount().await, ["/ada/p/result"]);
    }
}

#[tokio::test(start_paused = true)]
async fn stuck_file_blocks_only_home_and_original() {
    let world = World::new().await;
    let machine = Machine::mount(&world.bob, "/", Mode::WriteBack).await;
    for name in ["bob/original", "bob/old", "ada/p/old"] {
        machine.write(name, REPLACE, b"text").await.unwrap();
    }
    machine.sync("").await.unwrap();
    world.set_free_quota(0).await;
    assert_eq!(machine.rename("bob/original", "ada/p/copy").await, Err(Errno::EXDEV));
    machine
        .write("ada/p/copy", REPLACE, &machine.read("bob/original").await.unwrap())
        .await
        .unwrap();
    machine.wait(10).await;
    for name in ["bob/original", "ada/p/old"] {
        assert_eq!(machine.unlink(name).await, Err(Errno::EDQUOT), "{name}");
    }
    assert_eq!(machine.open("ada/p/more", REPLACE).await.err(), Some(Errno::EDQUOT));
    machine.unlink("bob/old").await.unwrap();
    assert_eq!((machine.sync("bob").await, machine.sync("").await), (Ok(()), Err(Errno::EDQUOT)));

    assert_eq!(machine.rename("ada/p/copy", "bob/back").await, Err(Errno::EXDEV));
    machine.write("bob/back", EXCLUSIVE, &machine.read("ada/p/copy").await.unwrap()).await.unwrap();
    machine.unlink("ada/p/copy").await.unwrap();
    assert_eq!(world.bob.read_range(&path("/bob/back"), None, 0, 9).await.unwrap(), b"text");
    machine.unlink("ada/p/old").await.unwrap();
    assert_eq!(machine.unmount().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn closed_file_survives_outage() {
    for mode in MODES {
        let world = World::new().await;
        let machine = Machine::mount(&world.ada, "/ada", mode).await;
        let file = machine.open("f", REPLACE).await.unwrap();
        machine.append(&file, b"kept").await.unwrap();
        world.cluster.set_outage(Some(Outage::Unreachable));
        assert_eq!(machine.close(file).await.is_ok(), mode == Mode::WriteBack);
        assert_eq!(machine.sync("").await, Err(Errno::EIO));
        world.cluster.set_outage(None);
        machine.wait(2).await;
        assert_eq!(world.stored("/ada/f").await.unwrap(), b"kept");
        assert_eq!((machine.sync("").await, machine.unmount().await), (Ok(()), Vec::new()));
    }
}

#[tokio::test(start_paused = true)]
async fn fsync_reports_loss_of_own_file() {
    let world = World::new().await;
    let machine = Machine::mount(&world.bob, "/ada/p", Mode::WriteBack).await;
    machine.write("f", REPLACE, b"old").await.unwrap();
    machine.sync("").await.unwrap();
    machine.write("f", APPEND, b" and new").await.unwrap();
    world.unshare("/ada/p").await;
    machine.wait(0).await;
    world.share("/ada/p").await;
    let file = machine.open("f", O_RDONLY).await.unwrap();
    assert_eq!((machine.fsync(&file).await, machine.fsync(&file).await), (Err(Errno::EIO), Ok(())));
    assert_eq!(machine.sync("").await, Err(Errno::EIO));
}
