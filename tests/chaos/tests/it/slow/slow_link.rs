//! A client behind a link of 256 kbit/s with 300 ms of delay, on which one chunk takes more than half a minute.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fs, thread};

use coffer_chaos::{Cluster, noise};
use parking_lot::Mutex;

const TIME_PER_BYTE: Duration = Duration::from_nanos(31_250);
const DELAY: Duration = Duration::from_millis(300);

/// One direction of the link, shared by all connections: the time at which it is next idle.
type Direction = Arc<Mutex<Instant>>;

fn sleep_until(time: Instant) {
    thread::sleep(time.saturating_duration_since(Instant::now()));
}

fn forward_throttled(mut from: TcpStream, mut to: TcpStream, direction: Direction) {
    let (sender, packets) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        let mut packet = [0; 1400];
        while let Ok(length @ 1..) = from.read(&mut packet) {
            let sent = {
                let mut idle_at = direction.lock();
                *idle_at = Instant::now().max(*idle_at) + TIME_PER_BYTE * length as u32;
                *idle_at
            };
            sleep_until(sent);
            if sender.send((sent + DELAY, packet[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (arrival, packet) in packets {
            sleep_until(arrival);
            if to.write_all(&packet).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

/// Starts a throttling proxy to `gateway`, and returns its address.
fn link_to(gateway: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let [up, down] = [(); 2].map(|()| Arc::new(Mutex::new(Instant::now())));
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(&gateway).unwrap();
            forward_throttled(client.try_clone().unwrap(), server.try_clone().unwrap(), up.clone());
            forward_throttled(server, client, down.clone());
        }
    });
    address
}

#[test]
fn chunks_and_bundles_cross_slow_link() {
    let cluster = Cluster::start().unwrap();
    let (work, content) = (cluster.work_dir().unwrap(), noise(1, 1 << 20));
    let [large, small] = ["large", "small"].map(|name| work.join(name).display().to_string());
    fs::write(&large, &content).unwrap();
    // These files are inline, so they make a large bundle.
    fs::create_dir(&small).unwrap();
    (0..100).for_each(|n| fs::write(format!("{small}/{n}"), noise(n, 4000)).unwrap());
    let commands = [
        ("alice", vec!["put", &large, "/bob/shared/large"]),
        ("bob", vec!["cat", "/bob/shared/old"]),
        ("carol", vec!["put", "-r", &small, "/carol/small"]),
    ];
    for (user, _) in &commands {
        cluster.coffer(user, &["register", user]).unwrap();
    }
    // The large files cross the link to and from a shared folder, after a revocation.
    for step in [
        &["mkdir", "/bob/shared"][..],
        &["put", &large, "/bob/shared/old"],
        &["share", "/bob/shared", "alice", "--role", "writer"],
        &["share", "/bob/shared", "carol"],
        &["unshare", "/bob/shared", "carol"],
    ] {
        cluster.coffer("bob", step).unwrap();
    }

    let over_a_link = |user: &str, args: &[&str]| {
        let link = link_to(cluster.address.clone());
        let run = |args: &[&str]| {
            let mut command = cluster.command(user, args).unwrap();
            let output =
                command.args(["--route", "gateway"]).env("COFFER_SERVER", &link).output().unwrap();
            assert!(
                output.status.success(),
                "{args:?}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
            output.stdout
        };
        run(&["login", user]);
        let (start, output) = (Instant::now(), run(args));
        assert!(start.elapsed() > Duration::from_secs(12), "{args:?} has bypassed the link");
        cluster.coffer(user, &["login", user]).unwrap();
        output
    };
    let [_, downloaded, _] = thread::scope(|scope| {
        let running =
            commands.each_ref().map(|(user, args)| scope.spawn(|| over_a_link(user, args)));
        running.map(|thread| thread.join().unwrap())
    });
    assert!(downloaded == content);
    assert!(cluster.run("bob", &["cat", "/bob/shared/large"]).unwrap().stdout == content);
    assert_eq!(cluster.coffer("carol", &["ls", "/carol/small"]).unwrap().lines().count(), 100);
}
