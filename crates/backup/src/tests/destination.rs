//! Locations, stray files and S3 settings. Requests go only to a mock on the loopback interface.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpSocket};

use super::{Fixture, point};
use crate::bucket::{Bucket, Variables};
use crate::catalog::state_name;
use crate::file::Content;
use crate::output::part_bytes;
use crate::{BackupError, Destination, Until};

fn variables(pairs: &[(&str, &str)]) -> Variables {
    Variables::new(pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
}

fn bucket_at(address: SocketAddr) -> Destination {
    let variables = variables(&[
        ("AWS_ENDPOINT", &format!("http://{address}")),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "id\n"),
        ("AWS_SECRET_ACCESS_KEY", "secret\n"),
    ]);
    Destination::in_bucket("mock", Bucket::open("bucket", "p", &variables).unwrap())
}

/// An S3 server that can only list keys and delete one at a time.
#[derive(Default)]
struct MockS3 {
    keys: BTreeSet<String>,
    /// The number of requests to answer with 503.
    failures: usize,
}

fn percent_decoded(text: &str) -> String {
    let text = text.replace('+', " ");
    let mut pieces = text.split('%');
    let start = pieces.next().unwrap().to_owned();
    pieces.fold(start, |decoded, piece| {
        format!(
            "{decoded}{}{}",
            char::from(u8::from_str_radix(&piece[..2], 16).unwrap()),
            &piece[2..]
        )
    })
}

impl MockS3 {
    async fn serve(self) -> (Destination, Arc<Mutex<Self>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (destination, mock) =
            (bucket_at(listener.local_addr().unwrap()), Arc::new(Mutex::new(self)));
        let shared = Arc::clone(&mock);
        tokio::spawn(async move {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0
                {
                }
                let (status, body) = shared.lock().answer(&head);
                let length = body.len();
                let response = format!(
                    "HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        (destination, mock)
    }

    fn answer(&mut self, head: &str) -> (u16, String) {
        let [method, target, ..] = head.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{head}")
        };
        if self.failures > 0 {
            self.failures -= 1;
            return (503, String::new());
        }
        match (method, target.split_once('?')) {
            ("DELETE", None) => {
                self.keys.remove(target.trim_start_matches("/bucket/"));
                (204, String::new())
            }
            ("GET", Some((_, query))) => (200, self.list(query)),
            _ => (501, String::new()),
        }
    }

    fn list(&self, query: &str) -> String {
        let parameter = |name: &str| {
            let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
            pairs.find(|pair| pair.0 == name).map(|pair| percent_decoded(pair.1))
        };
        let (prefix, after) = (parameter("prefix").unwrap(), parameter("start-after"));
        let first = parameter("continuation-token").map_or(0, |token| token.parse().unwrap());
        let keys = self.keys.iter().enumerate().skip(first);
        let mut keys =
            keys.filter(|(_, key)| key.starts_with(&prefix) && Some(*key) > after.as_ref());
        let mut xml = String::new();
        for (_, key) in keys.by_ref().take(parameter("max-keys").unwrap().parse().unwrap()) {
            xml += &format!(
                "<Contents><Key>{key}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
            );
        }
        if let Some((next, _)) = keys.next() {
            xml += &format!("<NextContinuationToken>{next}</NextContinuationToken>");
        }
        format!("<ListBucketResult>{xml}</ListBucketResult>")
    }
}

#[tokio::test]
async fn bucket_survives_stray_keys_overload_and_no_bulk_deletion() {
    let names = [1, 2, 3].map(|set| state_name(set, 1));
    let strays =
        ["p/metadata/0000000000001/Icon\rx", "p/metadata/0000000000002//x", "p/chunks/\u{7f}"];
    let keys = names.iter().map(|name| format!("p/{name}")).chain(strays.map(str::to_owned));
    let (destination, mock) = MockS3 { keys: keys.collect(), failures: 4 }.serve().await;
    let listed = destination.list().await.unwrap();
    assert_eq!(Vec::from_iter(listed.into_iter().map(|file| file.location)), names);
    destination.remove(&names[0]).await.unwrap();
    assert!(!mock.lock().keys.contains(&format!("p/{}", names[0])));
}

#[tokio::test]
async fn only_an_unreachable_server_fails_the_probe() {
    let (destination, _) = MockS3 { failures: 9, ..MockS3::default() }.serve().await;
    destination.probe().await.unwrap();
    // The socket reserves the port, but does not listen.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let error = bucket_at(socket.local_addr().unwrap()).probe().await.unwrap_err();
    assert!(error.to_string().starts_with("cannot reach the backup"), "{error}");
}

/// Builds no client, because one with incomplete credentials would contact the instance metadata service.
#[test]
fn credentials_must_be_complete() {
    let pairs = [
        ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
        ["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
        ["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    ];
    for [first, second] in pairs {
        let check = |values: [&str; 2]| {
            variables(&[(first, values[0]), (second, values[1])]).check_credentials()
        };
        check(["a\n", "b"]).unwrap();
        assert!(check(["a", " \n"]).unwrap_err().to_string().contains(second));
        assert!(check(["", "b"]).unwrap_err().to_string().contains(first));
        assert!(check(["\n", "\n"]).unwrap_err().to_string().contains("no S3 credentials"));
    }
}

#[test]
fn parts_grow_within_the_limits_of_s3() {
    let sizes: Vec<u64> = (0..).map_while(part_bytes).map(|size| size as u64).collect();
    assert_eq!(sizes.len(), 10_000);
    assert!(sizes.iter().all(|size| (5 << 20..=5 << 30).contains(size)));
    assert!(sizes.iter().sum::<u64>() > 1 << 40);
}

#[tokio::test]
async fn file_of_several_parts_is_restored() {
    let (fixture, name) = (Fixture::new(), state_name(1, 5));
    let written = fixture.author.write(&name, (Content::State, point(5)), async |writer| {
        for _ in 0..5 {
            writer.record(&vec![7; 4 << 20]).await?;
        }
        Ok(())
    });
    assert!(written.await.unwrap() > 20 << 20);
    assert_eq!(fixture.restore(Until::End).await.unwrap(), [5]);
}

#[test]
fn remote_spellings_and_missing_parents_are_not_created() {
    for location in ["s3:bucket/prefix", "b2:bucket:prefix", "user@host:/backups", "~/backups"] {
        let error = Destination::open(location, true).unwrap_err();
        assert!(matches!(error, BackupError::Destination(_)), "{location}: {error}");
    }
    let dir = tempfile::tempdir().unwrap();
    let open = |name: &str| Destination::open(dir.path().join(name).to_str().unwrap(), true);
    assert!(matches!(open("unmounted/coffer"), Err(BackupError::Directory { .. })));
    assert!(!dir.path().join("unmounted").exists());
    open("disk:1").unwrap();
}

#[tokio::test]
async fn directory_ignores_stray_files_and_is_not_created_again() {
    let fixture = Fixture::new();
    let state = fixture.write(state_name(1, 5), Content::State, 5).await;
    for folder in state.ancestors().skip(1).take(2) {
        for name in [&b"Icon\r"[..], b"Pr\xfcfung1", b"state-9", b"7"] {
            fs::write(folder.join(OsStr::from_bytes(name)), "stray").unwrap();
        }
    }
    assert_eq!(fixture.restore(Until::End).await.unwrap(), [5]);
    assert!(fixture.open().await.verify(None).await.unwrap().problems.is_empty());

    fs::remove_dir_all(fixture.dir.path()).unwrap();
    let name = state_name(2, 9);
    fixture.author.write(&name, (Content::State, point(9)), async |_| Ok(())).await.unwrap_err();
    assert!(!fixture.dir.path().exists());
}
