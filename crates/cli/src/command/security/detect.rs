//! `coffer detect`: applies the rules to saved audit logs, without a cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashSet, VecDeque};
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coffer_client::ClientError;
use coffer_detect::{Detector, Event, Finding, Id, Kind, Subject, Thresholds};
use coffer_proto::v1 as pb;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::command::security::alerts::print_list;
use crate::context::Console;
use crate::ui::output;

/// Longer lines count as damaged. Servers write at most 64 KiB per line.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// Maximum damaged lines per file that are reported individually.
const REPORTED_MAX: u64 = 100;
const NAMES_MAX: usize = 200_000;
/// Duplicate lines are detected within a window of this many events.
const RECENT_MAX: usize = 100_000;
const ZSTD_SIGNATURE: &[u8] = b"\x28\xb5\x2f\xfd";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

#[derive(Debug, clap::Args)]
pub(crate) struct Detect {
    /// Log files, plain or compressed with zstd; directories of them; or `-` for standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    thresholds: ThresholdArgs,
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ThresholdArgs {
    /// The threshold of `mass_read`, as `detection.mass_read_files` sets it on a cluster
    #[arg(long, value_name = "N", default_value_t = Thresholds::STANDARD.mass_read_files, value_parser = clap::value_parser!(u32).range(100..=100_000))]
    mass_read_files: u32,
    /// The threshold of `mass_change`, as `detection.mass_change_files` sets it on a cluster
    #[arg(long, value_name = "N", default_value_t = Thresholds::STANDARD.mass_change_files, value_parser = clap::value_parser!(u32).range(20..=10_000))]
    mass_change_files: u32,
}

impl From<ThresholdArgs> for Thresholds {
    fn from(ThresholdArgs { mass_read_files, mass_change_files }: ThresholdArgs) -> Self {
        Self { mass_read_files, mass_change_files }
    }
}

impl Detect {
    pub(crate) fn run(self, console: &Console) -> Result<()> {
        let mut logs = Vec::new();
        for path in &self.files {
            for file in files_in(path).with_context(|| format!("cannot read {}", path.display()))? {
                logs.push(
                    Log::open(&file).with_context(|| format!("cannot read {}", file.display()))?,
                );
            }
        }
        if logs.is_empty() {
            return Err(ClientError::Invalid {
                what: "the directory has no .jsonl files".to_owned(),
            }
            .into());
        }
        let (mut detector, mut names, mut events) =
            (Detector::new(self.thresholds.into()), Names::new(), 0_u64);
        // Merge the logs in time order.
        let (mut next, mut recent) = (BinaryHeap::new(), RecentLines::default());
        for (index, log) in logs.iter_mut().enumerate() {
            next.extend(log.advance(&mut names).map(|time_ms| Reverse((time_ms, index))));
        }
        while let Some(Reverse((_, index))) = next.pop() {
            if let Some((event, _)) =
                logs[index].event.as_ref().filter(|(_, hash)| recent.is_new(*hash))
            {
                detector.replay(event);
                events += 1;
            }
            next.extend(logs[index].advance(&mut names).map(|time_ms| Reverse((time_ms, index))));
        }
        let damaged: u64 = logs.iter().map(|log| log.damaged).sum();
        if events == 0 && damaged > 0 {
            let what = "no audit events were found; expected one JSON object per line, as in a member's `audit` directory";
            return Err(ClientError::Invalid { what: what.to_owned() }.into());
        }
        let mut findings: Vec<_> =
            detector.alerts.findings().map(|it| describe(it, &names)).collect();
        findings.sort_by_key(|finding| Reverse(finding.detected_ms));
        print_list(console, &findings);
        output::remark(&format!("examined {events} events; skipped {damaged} damaged lines"));
        Ok(())
    }
}

/// Expands an argument to its log files. A member that was never the leader may have none.
fn files_in(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files =
        fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| {
        file.is_file() && file.file_name().is_some_and(|it| it.to_string_lossy().contains(".jsonl"))
    });
    files.sort();
    Ok(files)
}

/// The hashes of recent lines, so that overlapping copies of a log count once.
#[derive(Default)]
struct RecentLines {
    hashes: HashSet<u64>,
    order: VecDeque<u64>,
}

impl RecentLines {
    fn is_new(&mut self, hash: Option<u64>) -> bool {
        let Some(hash) = hash else { return true };
        if !self.hashes.insert(hash) {
            return false;
        }
        self.order.push_back(hash);
        if self.order.len() > RECENT_MAX {
            self.order.pop_front().map(|oldest| self.hashes.remove(&oldest));
        }
        true
    }
}

/// Hashes a line for deduplication if it has a sequence number. Without one, identical lines may be distinct events.
fn hash_if_numbered(line: &[u8]) -> Option<u64> {
    let line = str::from_utf8(line).ok().filter(|line| line.contains("\"seq\":"))?;
    let mut hasher = DefaultHasher::new();
    line.trim_ascii().hash(&mut hasher);
    Some(hasher.finish())
}

/// User names by ID, learned from the login events in the logs.
type Names = BTreeMap<Id, String>;

/// A reader for one log file.
struct Log {
    name: String,
    lines: Box<dyn BufRead>,
    number: u64,
    damaged: u64,
    /// The next event, and its line's hash if it has a sequence number.
    event: Option<(Event, Option<u64>)>,
}

impl Log {
    fn open(path: &Path) -> io::Result<Self> {
        let mut lines: Box<dyn BufRead> = match path == Path::new("-") {
            true => Box::new(BufReader::new(io::stdin())),
            false => Box::new(BufReader::new(File::open(path)?)),
        };
        if lines.fill_buf()?.starts_with(ZSTD_SIGNATURE) {
            lines = Box::new(BufReader::new(zstd::Decoder::with_buffer(lines)?));
        }
        if lines.fill_buf()?.starts_with(BYTE_ORDER_MARK) {
            lines.consume(BYTE_ORDER_MARK.len());
        }
        let unsupported = |text| Err(io::Error::new(io::ErrorKind::InvalidData, text));
        match lines.fill_buf()?.trim_ascii_start() {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
                return unsupported("it is encoded as UTF-16; convert it to UTF-8");
            }
            [0x1f, 0x8b, ..] => {
                return unsupported(
                    "it is compressed with gzip; use `zcat FILE | coffer detect -`",
                );
            }
            [b'[', rest @ ..] if matches!(rest.trim_ascii_start(), [b'{' | b']', ..]) => {
                lines = from_rows(lines)?
            }
            _ => {}
        }
        Ok(Self { name: path.display().to_string(), lines, number: 0, damaged: 0, event: None })
    }

    /// Reads the next event and returns its time.
    fn advance(&mut self, names: &mut Names) -> Option<u64> {
        let mut line = Vec::new();
        loop {
            line.clear();
            self.number += 1;
            let mut read = self.lines.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line);
            if line.len() as u64 == LINE_BYTES_MAX && !line.ends_with(b"\n") {
                read = self.lines.skip_until(b'\n').and(read);
            }
            match read.map(|length| (length, Event::parse(line.trim_ascii_end()))) {
                Ok((0, _)) => return None,
                Ok((_, Ok(event))) => {
                    learn_name(&event, &line, names);
                    return Some(self.event.insert((event, hash_if_numbered(&line))).0.time_ms);
                }
                Ok(_) if line.trim_ascii().is_empty() => {}
                Ok((_, Err(error))) => self.skip(&error.to_string().replace(" at line 1 ", " at ")),
                Err(error) => {
                    self.skip(&format!("{error}; the rest of the file is unreadable"));
                    return None;
                }
            }
        }
    }

    fn skip(&mut self, why: &str) {
        self.damaged += 1;
        let message = format!("{}:{}: skipped: {why}", self.name, self.number);
        match self.damaged <= REPORTED_MAX {
            true if output::is_json() => {
                output::json_remark(
                    &json!({ "remark": message, "file": self.name, "line": self.number }),
                );
            }
            true => output::remark(&message),
            false => {}
        }
    }
}

/// Converts the output of `coffer audit log --json` into lines.
fn from_rows(array: impl Read) -> io::Result<Box<dyn BufRead>> {
    let rows: Vec<Value> = serde_json::from_reader(array)?;
    let events =
        rows.iter().map(|row| row.get("event").unwrap_or(row)).filter(|event| !event.is_null());
    Ok(Box::new(io::Cursor::new(events.map(|event| format!("{event}\n")).collect::<String>())))
}

fn learn_name(event: &Event, line: &[u8], names: &mut Names) {
    #[derive(Deserialize)]
    struct Login {
        account: Id,
        object: String,
    }
    let is_about_login = matches!(event.kind, Kind::Information | Kind::LoginFailed(_));
    if is_about_login
        && names.len() < NAMES_MAX
        && str::from_utf8(line).is_ok_and(|line| line.contains("\"account\""))
        && let Ok(Login { account, object }) = serde_json::from_slice(line)
        && let Some(name) =
            object.strip_prefix("user ").and_then(|name| crate::ui::path::user(name).ok())
    {
        names.insert(account, name.to_string());
    }
}

fn describe(finding: &Finding, names: &Names) -> pb::Finding {
    let name = match finding.subject {
        Subject::User(user) => names.get(&user),
        _ => None,
    };
    pb::Finding {
        id: finding.id.clone(),
        rule: finding.rule.name().to_owned(),
        summary: finding.rule.summary().to_owned(),
        severity: finding.severity.name().to_owned(),
        subject: name.map_or_else(|| finding.subject.to_string(), |name| format!("user {name}")),
        network: finding.network.map(|network| network.to_string()).unwrap_or_default(),
        first_ms: finding.first_ms,
        detected_ms: finding.detected_ms,
        last_ms: finding.last_ms,
        count: finding.count,
        inodes: finding.inodes.iter().map(|inode| inode.0.to_vec().into()).collect(),
        trace_ids: finding.traces.iter().map(ToString::to_string).collect(),
        revision: finding.revision,
        active: finding
            .is_active(u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0)),
        ..pb::Finding::default()
    }
}
