//! Paginated search of the audit log, with both series merged by time.

use std::io::{self, BufRead};
use std::path::Path;

use coffer_service::observe::audit::Series;

use super::files::{LogFile, Timed, list_files};

/// Maximum bytes scanned per page. If nothing matches, the page is empty but has a continuation token.
const SCANNED_BYTES_MAX: u64 = 32 << 20;
const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum delay between an event and the arrival of its line.
const LATE_MS_MAX: u64 = 10 * 60 * 1000;

/// Position of the next line in a series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    /// Identifies the file by the time of its first line.
    first_ms: u64,
    offset: u64,
}

/// Reads the lines of one series from a position.
struct Cursor {
    files: Vec<LogFile>,
    position: Position,
    reader: Option<Box<dyn BufRead + Send>>,
    /// The next line, with its time and length.
    next: Option<(u64, String, u64)>,
    /// Whether the start of the range was reached. All following lines count as later, regardless of their timestamps.
    has_begun: bool,
    scanned: u64,
}

impl Cursor {
    fn new(
        folder: &Path,
        series: Series,
        since_ms: u64,
        from: Option<Position>,
    ) -> io::Result<Self> {
        let files = list_files(folder, series)?;
        let begin = || {
            // Lines with exactly this timestamp may be in the preceding file.
            let started = |stored: &&LogFile| stored.first_ms < since_ms;
            let first = files.iter().rfind(started).or(files.first());
            Position { first_ms: first.map_or(0, |first| first.first_ms), offset: 0 }
        };
        let (position, has_begun) = (from.unwrap_or_else(begin), from.is_some());
        let mut cursor = Self { files, position, reader: None, next: None, has_begun, scanned: 0 };
        cursor.read()?;
        Ok(cursor)
    }

    /// Reads the next line, from this file or the one after it.
    fn read(&mut self) -> io::Result<()> {
        loop {
            let at = self.files.iter().position(|file| file.first_ms >= self.position.first_ms);
            let Some(file) = at.map(|at| &self.files[at]) else {
                self.next = None;
                return Ok(());
            };
            if file.first_ms > self.position.first_ms {
                // The cursor's file has been deleted since.
                self.position = Position { first_ms: file.first_ms, offset: 0 };
            }
            let reader = match &mut self.reader {
                Some(reader) => reader,
                None => self.reader.insert(file.lines_from(self.position.offset)?),
            };
            let mut line = Vec::new();
            let length = u64::try_from(reader.read_until(b'\n', &mut line)?).unwrap_or(0);
            self.scanned += length;
            if line.pop() == Some(b'\n') {
                let Ok(text) = String::from_utf8(line) else {
                    self.position.offset += length;
                    continue;
                };
                let time_ms = serde_json::from_str(&text).map_or(0, |Timed { time_ms }| time_ms);
                self.next = Some((time_ms, text, length));
                return Ok(());
            }
            // End of file, or a line that is still being written.
            let Some(next) = at.and_then(|at| self.files.get(at + 1)) else {
                self.next = None;
                return Ok(());
            };
            (self.position, self.reader) = (Position { first_ms: next.first_ms, offset: 0 }, None);
        }
    }

    fn take(&mut self) -> io::Result<Option<String>> {
        let Some((_, text, length)) = self.next.take() else { return Ok(None) };
        self.position.offset += length;
        self.read()?;
        Ok(Some(text))
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SearchRequest {
    pub(crate) series: Vec<Series>,
    pub(crate) since_ms: u64,
    /// 0 means unbounded.
    pub(crate) until_ms: u64,
    pub(crate) lines_max: usize,
    pub(crate) token: String,
}

/// Matching lines, with a continuation token if there may be more.
pub(crate) struct Page {
    pub(crate) lines: Vec<String>,
    pub(crate) next: Option<String>,
}

#[derive(Debug)]
pub(crate) struct InvalidToken;

impl Page {
    /// Sorts lines from several series by event time, which can differ from arrival order.
    fn sorted(mut self, request: &SearchRequest) -> Self {
        if request.series.len() > 1 {
            let time =
                |line: &String| serde_json::from_str(line).map_or(0, |Timed { time_ms }| time_ms);
            self.lines.sort_by_cached_key(time);
        }
        self
    }
}

/// Returns a page of the lines for which `show` returns `Some`.
pub(crate) fn page(
    folder: &Path,
    request: &SearchRequest,
    mut show: impl FnMut(&str) -> Option<String>,
) -> io::Result<Result<Page, InvalidToken>> {
    let positions: Vec<Option<Position>> = match request.token.as_str() {
        "" => vec![None; request.series.len()],
        text => match text.split(',').map(|position| parse(position).map(Some)).collect() {
            Some(positions) => positions,
            None => return Ok(Err(InvalidToken)),
        },
    };
    if positions.len() != request.series.len() {
        return Ok(Err(InvalidToken));
    }
    let cursors = request.series.iter().zip(positions);
    let cursors =
        cursors.map(|(series, from)| Cursor::new(folder, *series, request.since_ms, from));
    let mut cursors = cursors.collect::<io::Result<Vec<Cursor>>>()?;
    let (mut lines, mut bytes) = (Vec::new(), 0);
    loop {
        let first = cursors.iter_mut().filter(|cursor| cursor.next.is_some());
        let first = first.min_by_key(|cursor| cursor.next.as_ref().map(|(time_ms, ..)| *time_ms));
        let Some(cursor) = first else { return Ok(Ok(Page { lines, next: None }.sorted(request))) };
        let time_ms = cursor.next.as_ref().map_or(0, |(time_ms, ..)| *time_ms);
        if request.until_ms > 0 && time_ms > request.until_ms.saturating_add(LATE_MS_MAX) {
            return Ok(Ok(Page { lines, next: None }.sorted(request)));
        }
        let line = cursor.take()?.unwrap_or_default();
        cursor.has_begun |= time_ms >= request.since_ms;
        let is_in_range = cursor.has_begun && (request.until_ms == 0 || time_ms < request.until_ms);
        if let Some(shown) = is_in_range.then(|| show(&line)).flatten() {
            bytes += shown.len();
            lines.push(shown);
        }
        let scanned: u64 = cursors.iter().map(|cursor| cursor.scanned).sum();
        if lines.len() >= request.lines_max || bytes > PAGE_BYTES_MAX || scanned > SCANNED_BYTES_MAX
        {
            let positions = cursors.iter().map(|cursor| {
                let Position { first_ms, offset } = cursor.position;
                format!("{first_ms}.{offset}")
            });
            let next = Some(positions.collect::<Vec<_>>().join(","));
            return Ok(Ok(Page { lines, next }.sorted(request)));
        }
    }
}

fn parse(position: &str) -> Option<Position> {
    let (first_ms, offset) = position.split_once('.')?;
    Some(Position { first_ms: first_ms.parse().ok()?, offset: offset.parse().ok()? })
}
