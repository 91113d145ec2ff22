//! Measures the time per audit event and the memory of the detector, with 100,000 users who are all active.
//!
//! Usage: `cargo run --release -p coffer-detect --example cost`

#![allow(clippy::print_stdout)]

use std::error::Error;
use std::hint::black_box;
use std::time::{Duration, Instant};

use coffer_detect::{Detector, Event, Thresholds};

const USERS: u64 = 100_000;
const BATCHES: u64 = 3000;
const LINES_PER_BATCH: u64 = 1000;

/// Builds an audit log line. Each user's first line is a login; half of the later ones are reads.
fn line(number: u64) -> String {
    let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let user = if number < USERS { number } else { (hash >> 20) % USERS };
    let (action, rest) = match (hash >> 50) % 20 {
        _ if number < USERS => ("open_session", r#""decision":"allowed""#),
        0..10 => ("read", r#""decision":"allowed""#),
        10..14 => ("list", r#""decision":"allowed""#),
        14..17 => ("commit", r#""decision":"allowed","aged":1"#),
        17 => ("open_session", r#""decision":"allowed""#),
        18 => ("read", r#""decision":"denied","reason":"DENIED""#),
        _ => ("login_unfinished", r#""decision":"failed""#),
    };
    let (time_ms, [a, b, c, ..]) = (1_800_000_000_000 + number / 10, user.to_le_bytes());
    format!(
        r#"{{"time_ms":{time_ms},"role":"metadata","method":"/coffer.v1.DirectoryService/Read","from":"1{c}.{b}.{a}.7","process":"coffer://gateway/{:032x}","session":"{user:064x}","principal":"{user:032x}","account":"{user:032x}",{rest},"code":"OK","micros":310,"trace_id":"{hash:032x}","user_agent":"coffer/0.1.0 tonic/0.14.9","action":"{action}","home":"{user:032x}","ids":["{hash:032x}"],"what":"file","instance":"coffer://metadata/{:032x}","seq":"00000007-{number}"}}"#,
        1, 2
    )
}

fn process_memory_kib(field: &str) -> Result<u32, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)).ok_or("no such field")?;
    Ok(value.trim().trim_end_matches("kB").trim().parse()?)
}

fn main() -> Result<(), Box<dyn Error>> {
    let initial_rss_kib = process_memory_kib("VmRSS:")?;
    let mut detector = Detector::new(Thresholds::STANDARD);
    let (mut detect_time, mut scan_time) = (Duration::ZERO, Duration::ZERO);
    for batch in 0..BATCHES {
        let first = batch * LINES_PER_BATCH;
        let lines: Vec<String> = (first..first + LINES_PER_BATCH).map(line).collect();
        let start = Instant::now();
        for line in &lines {
            black_box(detector.observe(&Event::parse(line.as_bytes())?));
        }
        detect_time += start.elapsed();
        let start = Instant::now();
        for line in &lines {
            black_box(serde_json::from_str::<serde::de::IgnoredAny>(line)?);
        }
        scan_time += start.elapsed();
    }
    let events = BATCHES * LINES_PER_BATCH;
    let micros = |time: Duration| time.as_secs_f64() * 1e6 / events as f64;
    println!("{events} events of {} bytes, {USERS} users", line(USERS).len());
    println!("parsing and rules:    {:.2} µs per event", micros(detect_time));
    println!("only scanning JSON:   {:.2} µs per event", micros(scan_time));
    println!(
        "peak memory:          {:.1} MiB",
        f64::from(process_memory_kib("VmHWM:")? - initial_rss_kib) / 1024.0
    );
    Ok(())
}
