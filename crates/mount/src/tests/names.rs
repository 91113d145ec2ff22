//! Exclusive creation, conflict copies and renames of the mounted directory.

use super::*;

/// Proves S72 of docs/semantics.md.
#[tokio::test(start_paused = true)]
async fn exclusive_create_has_one_winner() {
    let world = World::new().await;
    for mode in MODES {
        let a = Machine::mount(&world.ada, "/ada/p", mode).await;
        let b = Machine::mount(&world.bob, "/ada/p", mode).await;
        // Both mounts look the name up before either creates it.
        let name: FileName = "ref.lock".parse().unwrap();
        assert!(b.0.lookup(ROOT, &name).await.is_err());
        let lock = a.open("ref.lock", EXCLUSIVE).await.unwrap();
        for new in [NewFile::Open { exclusive: true }, NewFile::Symlink(b"holder")] {
            let second = b.request(b.0.create((ROOT, &name), new, 0o644, CALLER)).await;
            assert!(matches!(second, Err(Errno::EEXIST | Errno::ESTALE)), "{mode:?}");
        }
        assert_eq!(b.open("ref.lock", EXCLUSIVE).await.err(), Some(Errno::EEXIST));
        a.append(&lock, b"new").await.unwrap();
        a.close(lock).await.unwrap();
        a.rename("ref.lock", "ref").await.unwrap();
        b.write("ref.lock", EXCLUSIVE, b"").await.unwrap();
        b.unlink("ref.lock").await.unwrap();
        assert_eq!(b.read("ref").await.unwrap(), b"new");
        assert_eq!(b.unmount().await, [""; 0], "the loser has lost nothing");
    }
}

#[tokio::test(start_paused = true)]
async fn name_reservation_costs_one_unlisted_op() {
    let world = World::new().await;
    let m = Machine::mount(&world.ada, "/ada", Mode::Default).await;
    let lengths = async |at: &str| {
        let (mut lengths, mut token) = (Vec::new(), None);
        loop {
            let page = world.other.versions_page(&path(at), 1, token.as_deref()).await.unwrap();
            lengths.extend(page.items.iter().map(|version| version.length));
            token = page.next;
            if token.is_none() {
                assert_eq!(world.other.versions(&path(at)).await.unwrap().len(), lengths.len());
                return lengths;
            }
        }
    };
    m.write("copy", EXCLUSIVE, b"text").await.unwrap();
    m.write("lock", EXCLUSIVE, b"").await.unwrap();
    m.close(m.open("touched", APPEND).await.unwrap()).await.unwrap();
    m.write("touched", APPEND, b"later").await.unwrap();
    assert_eq!(lengths("/ada/copy").await, [4]);
    assert_eq!(lengths("/ada/lock").await, [0]);
    assert_eq!(lengths("/ada/touched").await, [5, 0]);

    let queued = Machine::mount(&world.ada, "/ada", Mode::WriteBack).await;
    queued.mkdir("new").await.unwrap();
    // Take the minimum of five runs: cached keys expire by the real clock, which can add a lookup on a busy machine.
    for (machine, directory, expected) in [(&m, "", 3), (&queued, "new/", 1)] {
        let mut costs = Vec::new();
        for number in 0..5 {
            let before = world.cluster.round_trips();
            machine.write(&format!("{directory}{number}"), EXCLUSIVE, b"text").await.unwrap();
            costs.push(world.cluster.round_trips() - before);
        }
        assert_eq!(costs.into_iter().min(), Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn each_conflict_gets_its_own_copy() {
    let world = World::new().await;
    let machine = Machine::mount(&world.ada, "/ada/p", Mode::Default).await;
    for text in ["one", "two"] {
        let file = machine.open("r.odt", EXCLUSIVE).await.unwrap();
        machine.append(&file, text.as_bytes()).await.unwrap();
        world.other.remove(&path("/ada/p/r.odt"), false).await.unwrap();
        machine.close(file).await.unwrap();
    }
    let mut copies = Vec::new();
    for name in world.names("/ada/p").await {
        assert!(name.starts_with("r.conflict-2") && name.ends_with(".odt"), "{name}");
        copies.push(machine.read(&name).await.unwrap());
    }
    copies.sort();
    assert_eq!(copies, [b"one", b"two"]);
}

#[tokio::test(start_paused = true)]
async fn mount_follows_renamed_root_not_its_replacement() {
    let world = World::new().await;
    world.mkdir("/ada/p/hr").await;
    world.restrict("/ada/p/hr").await;
    let machine = Machine::mount(&world.ada, "/ada/p/hr", Mode::Default).await;
    world.other.rename(&path("/ada/p/hr"), &path("/ada/p/people")).await.unwrap();
    machine.write("one", REPLACE, b"1").await.unwrap();
    world.other.rename(&path("/ada/p/people"), &path("/ada/p/staff")).await.unwrap();
    world.mkdir("/ada/p/people").await;
    machine.write("two", REPLACE, b"2").await.unwrap();
    assert_eq!(world.names("/ada/p/staff").await, ["one", "two"]);

    world.other.remove(&path("/ada/p/staff"), true).await.unwrap();
    world.mkdir("/ada/p/staff").await;
    assert_eq!(machine.write("three", REPLACE, b"3").await, Err(Errno::ESTALE));
    assert_eq!(machine.mkdir("four").await, Err(Errno::ESTALE));
    assert_eq!(world.names("/ada/p/staff").await, [""; 0]);

    let guest = Machine::mount(&world.bob, "/ada/p", Mode::Default).await;
    world.other.rename(&path("/ada/p"), &path("/ada/q")).await.unwrap();
    world.share("/ada/q").await;
    world.bob.shared().await.unwrap();
    guest.write("five", REPLACE, b"5").await.unwrap();
    assert_eq!(world.stored("/ada/q/five").await.unwrap(), b"5");
}
