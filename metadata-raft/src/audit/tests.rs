use std::path::Path;
use std::time::Duration;

use coffer_model::audit::{EventQuery, SealChain};
use coffer_model::hash::Hash;
use coffer_service::grpc::watch::{Observer, ObserverOptions};
use coffer_service::observe::audit::{Batch, Series};
use serde_json::Value;

use super::files::list_files;
use super::search::{SearchRequest, page};
use super::view::{Viewer, Visibility};
use super::*;
use crate::config::DetectionConfig;

const GATEWAY: &str = "coffer://gateway/0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b";
const MEMBER: &str = "coffer://metadata/01010101010101010101010101010101";
const HOUR_MS: u64 = 3_600_000;

fn open(folder: &Path) -> Events {
    open_with_retention(folder, Duration::from_secs(90 * 86_400))
}

fn open_with_retention(folder: &Path, keep: Duration) -> Events {
    let lost = IntCounter::new("lost", "lost").unwrap();
    Events::open(folder, MEMBER.to_owned(), keep, lost, Arc::new(detection(folder)))
}

fn detection(folder: &Path) -> Detection {
    let audit = Observer::start(ObserverOptions::new("metadata")).unwrap().audit();
    Detection::open(folder, DetectionConfig::STANDARD, audit)
}

fn gateway(sent_ms: u64) -> Sender {
    Sender { instance: GATEWAY.to_owned(), sent_ms, term: 1 }
}

fn batch(series: Series, first: u64, times: impl IntoIterator<Item = u64>) -> Batch {
    let line = |time: u64| format!("{{\"time_ms\":{time},\"action\":\"remove\"}}").into_bytes();
    Batch { series, run: 7, first, lines: times.into_iter().map(line).collect() }
}

/// Reads all pages of the given series.
fn read(folder: &Path, series: &[Series], since_ms: u64, lines_max: usize) -> Vec<Value> {
    let mut request =
        SearchRequest { series: series.to_vec(), since_ms, lines_max, ..SearchRequest::default() };
    let mut all = Vec::new();
    loop {
        let found = page(folder, &request, |line| Some(line.to_owned())).unwrap().unwrap();
        assert!(found.lines.len() <= lines_max);
        all.extend(found.lines.iter().map(|line| serde_json::from_str(line).unwrap()));
        match found.next {
            Some(next) => request.token = next,
            None => return all,
        }
    }
}

#[test]
fn paging_continues_after_a_line_that_is_not_utf8() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).append(&batch(Series::Changes, 1, [100, 200, 300]), &gateway(400), 400);
    let path = list_files(dir.path(), Series::Changes).unwrap().remove(0).path;
    std::fs::write(&path, [b"\xff damaged\n", &std::fs::read(&path).unwrap()[..]].concat())
        .unwrap();
    let lines = read(dir.path(), &[Series::Changes], 0, 1);
    let times = lines.iter().filter(|line| line["action"] == "remove").map(|line| &line["time_ms"]);
    assert_eq!(times.collect::<Vec<_>>(), [100, 200, 300]);
}

/// Each line is stored once, with its sender and number, however often it is sent.
#[test]
fn lines_are_deduplicated_and_merged_by_time() {
    let dir = tempfile::tempdir().unwrap();
    let events = open(dir.path());
    events.append(&batch(Series::Changes, 1, [100, 300]), &gateway(400), 400);
    events.append(&batch(Series::Changes, 1, [100, 300, 500]), &gateway(500), 5_500);
    events.append(&batch(Series::Reads, 1, [200]), &gateway(500), 600);
    let all = read(dir.path(), &Series::ALL, 0, 2);
    let all: Vec<&Value> = all.iter().filter(|line| line["action"] != "seal").collect();
    let actual: Vec<_> =
        all.iter().map(|line| (line["time_ms"].as_u64().unwrap(), &line["seq"])).collect();
    let numbers = ["00000007-1", "00000007-1", "00000007-2", "00000007-3"].map(Value::from);
    assert_eq!(
        actual,
        [(100, &numbers[0]), (200, &numbers[1]), (300, &numbers[2]), (500, &numbers[3])]
    );
    assert!(all.iter().all(|line| line["instance"] == GATEWAY));
    assert_eq!((&all[0]["late_ms"], &all[3]["late_ms"]), (&Value::Null, &Value::from(5000)));
}

/// Leaves a partial line at the end of a file, appends more, then recomputes the chain from disk.
#[test]
fn seal_chain_resumes_after_crash() {
    let dir = tempfile::tempdir().unwrap();
    let changes = &[Series::Changes];
    let events = open(dir.path());
    events.append(&batch(Series::Changes, 1, [100]), &gateway(100), 100);
    assert_eq!(events.seal(150).len(), 1);
    assert!(events.seal(160).is_empty(), "there is nothing new");
    events.append_seals([&b"{\"time_ms\":170,\"action\":\"seal\"}"[..]].into_iter(), 170);
    assert!(events.seal(180).is_empty(), "other members' seals must not trigger a seal");
    events.append(&batch(Series::Changes, 2, [200]), &gateway(200), 200);
    drop(events);
    let file = list_files(dir.path(), Series::Changes).unwrap().pop().unwrap().path;
    let mut text = std::fs::read(&file).unwrap();
    text.extend_from_slice(b"{\"time_ms\":250,\"act");
    std::fs::write(&file, text).unwrap();
    let events = open(dir.path());
    events.append(&batch(Series::Changes, 3, [300]), &gateway(300), 300);
    assert_eq!(events.seal(350).len(), 1);

    let text = std::fs::read_to_string(&file).unwrap();
    let (mut chain, mut sealed) = (SealChain::after(Hash::from_bytes([0; 32])), Vec::new());
    for line in text.lines() {
        let value: Value = serde_json::from_str(line).unwrap();
        if value["instance"] == MEMBER {
            assert_eq!(value["hash"], chain.hash().to_string());
            sealed.push(value["lines"].as_u64().unwrap());
            chain = SealChain::after(chain.hash());
        } else {
            chain.add(line.as_bytes());
        }
    }
    assert_eq!(sealed, [0, 1, 3]);
    assert_eq!(read(dir.path(), changes, 0, 100).len(), 7);
}

/// Writes several files over ten hours with a retention of five, then searches from a given time.
#[test]
fn old_files_are_compressed_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let events = open_with_retention(dir.path(), Duration::from_secs(5 * 3600));
    for hour in 1..=10 {
        let first = (hour - 1) * 1000 + 1;
        let times = (0..1000).map(|line| hour * HOUR_MS + line);
        events.append(
            &batch(Series::Changes, first, times),
            &gateway(hour * HOUR_MS),
            hour * HOUR_MS,
        );
        events.seal(hour * HOUR_MS + 1000);
    }
    let files = list_files(dir.path(), Series::Changes).unwrap();
    assert!(files.len() > 3 && files[0].first_ms >= 5 * HOUR_MS, "{files:?}");
    assert!(files.iter().rev().skip(1).all(|file| file.is_compressed));
    let since_ms = 8 * HOUR_MS;
    let found = read(dir.path(), &[Series::Changes], since_ms, 500);
    let found: Vec<u64> = found
        .iter()
        .filter(|line| line["action"] == "remove")
        .map(|line| line["time_ms"].as_u64().unwrap())
        .collect();
    assert_eq!(found.len(), 3000);
    assert_eq!(found[0], since_ms);
    assert!(found.is_sorted());
}

/// A user sees other users' events only if they concern the user's home.
#[test]
fn other_users_events_are_redacted() {
    let (me, home) = ("ab".repeat(16), "cd".repeat(16));
    let visibility = |query| Visibility {
        viewer: Viewer::User {
            principal: me.clone(),
            objects: ["user alice".to_owned(), "name 01".to_owned()],
            homes: vec![home.clone()],
        },
        query,
        person: None,
    };
    let line = |fields: Value| fields.to_string();
    let all = visibility(EventQuery::default());
    let own = line(
        json!({"principal": me, "from": "192.0.2.1", "action": "read", "decision": "allowed"}),
    );
    assert_eq!(all.show(&own), Some(own.clone()));
    let failed_login =
        line(json!({"object": "name 01", "from": "192.0.2.9", "decision": "failed"}));
    assert_eq!(all.show(&failed_login), Some(failed_login));
    let other = json!({"principal": "ef", "home": home, "from": "192.0.2.7", "user_agent": "x", "action": "remove",
        "decision": "allowed", "ids": [me]});
    let shown: Value = serde_json::from_str(&all.show(&line(other)).unwrap()).unwrap();
    assert_eq!(shown["action"], "remove");
    assert!(shown.get("from").is_none() && shown.get("user_agent").is_none());
    // An ID that appears in another field does not grant access to the line.
    let elsewhere =
        json!({"principal": "ef", "home": "00", "ids": [home], "in": me, "action": "read"});
    assert_eq!(all.show(&line(elsewhere)), None);
    let decoy =
        json!({"principal": me, "home": home, "action": "watch_file", "decision": "allowed"});
    assert_eq!(all.show(&line(decoy)), None);
    let refused = visibility(EventQuery { refused: true, ..EventQuery::default() });
    assert_eq!(refused.show(&own), None);
}

/// Skipped numbers are suspicious only if no other member can have received those lines.
#[test]
fn gap_is_reported_only_under_stable_leader() {
    let mut deduplicator = Deduplicator::default();
    for (term, first, now_ms, has_gap) in [
        (1, 1, 0, false),
        (1, 5, 30_000, false),
        (1, 6, 90_000, false),
        (1, 6, 91_000, false),
        (1, 9, 92_000, true),
        (3, 20, 200_000, false),
    ] {
        let sender = Sender { term, ..gateway(now_ms) };
        let continuation =
            deduplicator.follow(&sender, &batch(Series::Changes, first, [now_ms]), now_ms);
        assert_eq!(continuation.has_gap, has_gap, "line {first} at {now_ms}");
    }
}

/// Covers several pages of records and a corrupt line.
#[test]
fn detection_records_survive_restart() {
    use coffer_detect::{Id, Scope};

    let dir = tempfile::tempdir().unwrap();
    let first = detection(dir.path());
    for number in 0..1200_u128 {
        let id = Id(number.to_le_bytes());
        first.detector().alerts.add_decoy(id, id, id, 1000).unwrap();
    }
    first.save(Scope::Alerts).unwrap();
    let file = dir.path().join("detection/alerts.jsonl");
    std::fs::write(&file, [b"{\"version\xff\n".to_vec(), std::fs::read(&file).unwrap()].concat())
        .unwrap();
    assert_eq!(detection(dir.path()).detector().alerts.decoys().count(), 1200);
}
