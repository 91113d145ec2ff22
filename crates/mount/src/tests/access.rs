//! No file system call removes an access list, or exposes restricted content to more users.

use super::*;

/// Proves S83 of docs/semantics.md.
#[tokio::test(start_paused = true)]
async fn removals_and_renames_keep_access_lists() {
    let world = World::new().await;
    world.team().await;
    let machine = Machine::mount(&world.ada, "/", Mode::Default).await;
    for directory in ["ada/p/hr", "ada/p/hr/sub", "ada/p/empty", "ada/site", "ada/q", "ada/q/hr"] {
        machine.mkdir(directory).await.unwrap();
    }
    for directory in ["ada/plain", "team/hr", "team/all"] {
        machine.mkdir(directory).await.unwrap();
    }
    for file in ["ada/p/hr/pay", "ada/p/secret", "ada/note", "ada/new", "team/hr/pay"] {
        machine.write(file, REPLACE, b"text").await.unwrap();
    }
    for item in ["/ada/p/hr", "/ada/p/empty", "/ada/p/secret", "/ada/q/hr", "/team/hr"] {
        world.restrict(item).await;
    }
    for item in ["/ada/site", "/ada/note"] {
        world.share(item).await;
    }
    let _uncommitted = machine.open("ada/p/hr/draft", REPLACE).await.unwrap();

    for directory in ["ada/p/empty", "ada/site"] {
        assert_eq!(machine.rmdir(directory).await, Err(Errno::EBUSY), "{directory}");
    }
    for file in ["ada/p/secret", "ada/note"] {
        assert_eq!(machine.unlink(file).await, Err(Errno::EBUSY), "{file}");
    }
    let (busy, cross_device) = (Err(Errno::EBUSY), Err(Errno::EXDEV));
    for (from, to, expected) in [
        ("ada/new", "ada/note", busy),
        ("ada/note", "ada/note~", busy),
        ("ada/plain", "ada/p/empty", busy),
        ("ada/p/hr/pay", "ada/p/pay", busy),
        ("ada/p/hr/draft", "ada/p/draft", busy),
        ("ada/p/hr/sub", "ada/site/sub", busy),
        ("team/hr/pay", "team/all/pay", busy),
        ("ada/q", "team/q", busy),
        ("ada/site", "team/site", busy),
        ("ada/p/hr/pay", "team/pay", busy),
        ("ada/p/hr/pay", "team/hr/more", cross_device),
        ("team/hr/pay", "ada/pay", cross_device),
        ("ada/plain", "team/plain", cross_device),
        ("ada/p/hr/pay", "ada/p/hr/sub/pay", Ok(())),
        ("ada/p/hr/sub/pay", "ada/pay", Ok(())),
        ("ada/new", "ada/p/new", Ok(())),
        ("ada/q/hr", "ada/p/moved", Ok(())),
        ("ada/site", "ada/website", Ok(())),
    ] {
        assert_eq!(machine.rename(from, to).await, expected, "{from} to {to}");
    }
    assert!(world.bob.list(&path("/ada/p/moved"), false).await.is_err());

    let guest = Machine::mount(&world.bob, "/", Mode::Default).await;
    assert_eq!(guest.rename("ada/p", "bob/p").await, busy);
    assert_eq!(guest.rmdir("ada/p/empty").await, busy);
}

#[tokio::test(start_paused = true)]
async fn unshared_item_can_be_removed_and_renamed() {
    let world = World::new().await;
    world.team().await;
    world.mkdir("/team/hr").await;
    world.restrict("/team/hr").await;
    for root in ["/ada", "/team", "/team/hr"] {
        let machine = Machine::mount(&world.ada, root, Mode::Default).await;
        machine.mkdir("dir").await.unwrap();
        for file in ["removed", "moved", "saved", "new"] {
            machine.write(file, REPLACE, file.as_bytes()).await.unwrap();
        }
        for item in ["dir", "removed", "moved", "saved"] {
            world.share(&format!("{root}/{item}")).await;
            world.unshare(&format!("{root}/{item}")).await;
        }
        machine.rmdir("dir").await.unwrap();
        machine.unlink("removed").await.unwrap();
        machine.rename("moved", "moved~").await.unwrap();
        machine.rename("new", "saved").await.unwrap();
        assert_eq!(machine.read("saved").await.unwrap(), b"new");

        let file = machine.open("moved~", APPEND).await.unwrap();
        machine.append(&file, b" on").await.unwrap();
        world.other.remove(&path(&format!("{root}/moved~")), false).await.unwrap();
        assert_eq!(machine.close(file).await, Ok(()), "it becomes a conflict copy");
    }
}

#[tokio::test(start_paused = true)]
async fn desktop_trash_folder_is_rejected() {
    let world = World::new().await;
    let machine = Machine::mount(&world.ada, "/ada", Mode::Default).await;
    for name in [".Trash", ".Trash-1000"] {
        assert_eq!(machine.mkdir(name).await, Err(Errno::EPERM));
    }
    for name in [".Trash-notes", "p/.Trash-1000"] {
        machine.mkdir(name).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn conflict_copies_and_orphans_never_gain_readers() {
    let world = World::new().await;
    let machine = Machine::mount(&world.ada, "/ada/p", Mode::Default).await;
    let other = Machine::mount(&world.other, "/ada/p", Mode::Default).await;
    machine.mkdir("hr").await.unwrap();
    for file in ["secret", "hr/pay"] {
        machine.write(file, REPLACE, b"old").await.unwrap();
    }
    for item in ["/ada/p/secret", "/ada/p/hr"] {
        world.restrict(item).await;
    }
    let mut files = Vec::new();
    for name in ["secret", "taken", "hr/pay", "hr/new"] {
        let file = machine.open(name, APPEND).await.unwrap();
        machine.append(&file, b"confidential").await.unwrap();
        files.push(file);
    }
    let hr = machine.resolve("hr").await.ok().unwrap();
    let sub: FileName = "sub".parse().unwrap();
    assert!(machine.0.lookup(hr, &sub).await.is_err());

    other.write("taken", REPLACE, b"first").await.unwrap();
    world.restrict("/ada/p/taken").await;
    for item in ["/ada/p/secret", "/ada/p/hr"] {
        world.other.remove(&path(item), true).await.unwrap();
    }
    world.mkdir("/ada/p/hr").await;
    assert!(machine.0.mkdir((hr, &sub), 0o755, CALLER).await.is_err());
    for file in files {
        assert!(machine.close(file).await.is_err());
    }
    assert_eq!(world.names("/ada/p").await, ["hr", "taken"]);
    assert_eq!(world.names("/ada/p/hr").await, [""; 0]);
    assert_eq!(machine.unmount().await.len(), 4);
}
