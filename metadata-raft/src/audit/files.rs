//! Rotation, compression and retention of the audit log files of one series. Files are named after the time of their
//! first line, such as `changes-1766544000000.jsonl`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coffer_model::audit::SealChain;
use coffer_model::hash::Hash;
use coffer_service::observe::audit::Series;
use rustix::fs::statvfs;
use serde::Deserialize;

use super::{name_of, seal_line};

/// Size at which a file is rotated.
const FILE_BYTES_MAX: u64 = if cfg!(test) { 64 << 10 } else { 64 << 20 };
/// A series may use `1 / VOLUME_DIVISOR` of the volume, up to `SERIES_BYTES_MAX`.
const VOLUME_DIVISOR: u64 = 20;
const SERIES_BYTES_MAX: u64 = 2 << 30;
/// File extensions.
const PLAIN: &str = "jsonl";
const COMPRESSED: &str = "jsonl.zst";
/// Fast, and compresses about 6:1.
const COMPRESSION_LEVEL: i32 = 3;

pub(crate) struct SeriesWriter {
    folder: PathBuf,
    series: Series,
    instance: String,
    keep: Duration,
    current: Option<OpenFile>,
    chain: SealChain,
    /// Whether lines were added since the last seal. Other members' seals do not count, or members would seal each
    /// other's seals for ever.
    needs_seal: bool,
    is_failing: bool,
}

struct OpenFile {
    file: io::BufWriter<File>,
    bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogFile {
    pub(crate) path: PathBuf,
    /// The time of its first line.
    pub(crate) first_ms: u64,
    pub(crate) is_compressed: bool,
}

/// The timestamp field that starts every line.
#[derive(Deserialize)]
pub(crate) struct Timed {
    pub(crate) time_ms: u64,
}

/// The fields of a seal line that are needed to resume the chain.
#[derive(Deserialize)]
pub(crate) struct Seal {
    pub(crate) action: String,
    #[serde(default)]
    pub(crate) series: String,
    #[serde(default)]
    pub(crate) instance: String,
    #[serde(default)]
    pub(crate) hash: String,
}

impl SeriesWriter {
    /// Opens the series, truncating any partial line left by a crash.
    pub(crate) fn open(folder: &Path, series: Series, instance: &str, retention: Duration) -> Self {
        let mut files = Self {
            folder: folder.to_owned(),
            series,
            instance: instance.to_owned(),
            keep: retention,
            current: None,
            chain: SealChain::after(Hash::from_bytes([0; 32])),
            needs_seal: true,
            is_failing: false,
        };
        if let Err(error) = files.recover() {
            // Not fatal: the next append retries.
            tracing::error!(%error, "cannot open the cluster audit log");
        }
        files
    }

    fn recover(&mut self) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let all = list_files(&self.folder, self.series)?;
        for stored in all.iter().filter(|stored| stored.is_compressed) {
            // A crash during compression may have left the uncompressed file behind.
            let _ = fs::remove_file(stored.path.with_extension(""));
        }
        if let Some(last) = all.last().filter(|stored| !stored.is_compressed) {
            let bytes = self.replay(&last.path)?;
            let file = OpenOptions::new().append(true).open(&last.path)?;
            file.set_len(bytes)?;
            self.current = Some(OpenFile { file: io::BufWriter::new(file), bytes });
        }
        Ok(())
    }

    /// Replays a file to restore the seal chain. Returns the total length of its complete lines.
    fn replay(&mut self, path: &Path) -> io::Result<u64> {
        let mut lines = BufReader::new(File::open(path)?);
        let (mut bytes, mut line) = (0, Vec::new());
        loop {
            line.clear();
            let read = lines.read_until(b'\n', &mut line)?;
            let Some(complete_line) = line.strip_suffix(b"\n") else { return Ok(bytes) };
            bytes += u64::try_from(read).unwrap_or(0);
            match self.parse_own_seal(complete_line) {
                Some(hash) => self.chain = SealChain::after(hash),
                None => self.chain.add(complete_line),
            }
        }
    }

    fn parse_own_seal(&self, line: &[u8]) -> Option<Hash> {
        // Few lines are seals, and a substring search is cheaper than parsing.
        let text = std::str::from_utf8(line).ok().filter(|text| text.contains("\"seal\""))?;
        let seal: Seal = serde_json::from_str(text).ok()?;
        let is_own = seal.action == "seal"
            && seal.series == name_of(self.series)
            && seal.instance == self.instance;
        let hash = hex::decode(&seal.hash).ok()?.try_into().ok()?;
        is_own.then(|| Hash::from_bytes(hash))
    }

    pub(crate) fn append_seal(&mut self, line: &[u8], now_ms: u64) -> io::Result<()> {
        let needs_seal = self.needs_seal;
        let appended = self.append(line, now_ms);
        self.needs_seal = needs_seal;
        appended
    }

    /// Appends a line, given without its newline.
    pub(crate) fn append(&mut self, line: &[u8], now_ms: u64) -> io::Result<()> {
        if self.current.as_ref().is_some_and(|current| current.bytes >= FILE_BYTES_MAX) {
            self.close()?;
        }
        if self.current.is_none() {
            // Use the event time, not the arrival time, so that the opening seal sorts correctly.
            let time_ms = serde_json::from_slice(line).map_or(now_ms, |Timed { time_ms }| time_ms);
            self.start_file(time_ms.min(now_ms), now_ms)?;
        }
        self.write(line)?;
        self.chain.add(line);
        self.needs_seal = true;
        Ok(())
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let current = self.current.as_mut().ok_or_else(|| io::Error::other("no file is open"))?;
        current.file.write_all(line)?;
        current.file.write_all(b"\n")?;
        current.bytes += u64::try_from(line.len() + 1).unwrap_or(0);
        self.is_failing = false;
        Ok(())
    }

    /// Flushes to the operating system, without syncing.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.current.as_mut().map_or(Ok(()), |current| current.file.flush())
    }

    /// Records a failure. Returns whether it is the first since the last success.
    pub(crate) const fn record_failure(&mut self) -> bool {
        !std::mem::replace(&mut self.is_failing, true)
    }

    /// Starts a file with a seal, so that the chain can be resumed from that file alone.
    fn start_file(&mut self, time_ms: u64, now_ms: u64) -> io::Result<()> {
        let last = list_files(&self.folder, self.series)?.pop().map_or(0, |last| last.first_ms);
        let first_ms = now_ms.max(last + 1);
        let path = self.folder.join(format!("{}-{first_ms:013}.{PLAIN}", name_of(self.series)));
        let file = OpenOptions::new().create_new(true).append(true).mode(0o600).open(path)?;
        self.current = Some(OpenFile { file: io::BufWriter::new(file), bytes: 0 });
        self.write_seal(time_ms).map(drop)
    }

    fn write_seal(&mut self, now_ms: u64) -> io::Result<String> {
        let line = seal_line(self.series, &self.instance, &self.chain, now_ms);
        self.write(line.as_bytes())?;
        self.chain = SealChain::after(self.chain.hash());
        self.needs_seal = false;
        Ok(line)
    }

    /// Seals and syncs the lines since the last seal. Returns `None` if there are none.
    pub(crate) fn seal(&mut self, now_ms: u64) -> io::Result<Option<String>> {
        if self.chain.lines() == 0 || !self.needs_seal || self.current.is_none() {
            return Ok(None);
        }
        let seal = self.write_seal(now_ms)?;
        self.flush()?;
        if let Some(current) = &self.current {
            current.file.get_ref().sync_data()?;
        }
        Ok(Some(seal))
    }

    fn close(&mut self) -> io::Result<()> {
        if let Some(mut current) = self.current.take() {
            current.file.flush()?;
        }
        Ok(())
    }

    /// Compresses closed files and deletes those beyond the size or age limit.
    pub(crate) fn prune(&self, now_ms: u64) {
        if let Err(error) = self.try_prune(now_ms) {
            tracing::warn!(%error, "cannot clean up old cluster audit log files");
        }
    }

    fn try_prune(&self, now_ms: u64) -> io::Result<()> {
        let mut all = list_files(&self.folder, self.series)?;
        // The last file is still open, unless it has just been closed.
        let closed = all.len() - usize::from(self.current.is_some());
        for stored in all.iter_mut().take(closed).filter(|stored| !stored.is_compressed) {
            stored.path = compress(&stored.path)?;
        }
        let bytes_max = series_bytes_max(&self.folder)?;
        let keep_ms = u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX);
        let sizes = all.iter().map(|stored| fs::metadata(&stored.path).map(|it| it.len()));
        let sizes = sizes.collect::<io::Result<Vec<u64>>>()?;
        let mut bytes: u64 = sizes.iter().sum();
        for at in 0..closed {
            // Every line in a file is older than the first line of the next file.
            let ended_ms = all.get(at + 1).map_or(now_ms, |next| next.first_ms);
            if bytes <= bytes_max && ended_ms.saturating_add(keep_ms) > now_ms {
                break;
            }
            fs::remove_file(&all[at].path)?;
            bytes -= sizes[at];
        }
        Ok(())
    }
}

fn series_bytes_max(folder: &Path) -> io::Result<u64> {
    let volume = statvfs(folder)?;
    Ok((volume.f_blocks.saturating_mul(volume.f_frsize) / VOLUME_DIVISOR).min(SERIES_BYTES_MAX))
}

/// The time before which the limits on age and size explain that a series has no lines. Later lines cannot have expired.
pub(crate) fn expired_before_ms(
    folder: &Path,
    series: Series,
    keep: Duration,
    now_ms: u64,
) -> io::Result<u64> {
    let by_age = now_ms.saturating_sub(u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));
    let files = list_files(folder, series)?;
    // A file that is being compressed may be gone already.
    let bytes: u64 = files.iter().flat_map(|it| fs::metadata(&it.path)).map(|it| it.len()).sum();
    // Since it exceeded its limit, a series can have shrunk by one removed and one compressed file.
    let may_have_been_full = bytes + 2 * FILE_BYTES_MAX > series_bytes_max(folder)?;
    let by_size = files.first().filter(|_| may_have_been_full).map_or(0, |first| first.first_ms);
    Ok(by_age.max(by_size))
}

/// Replaces a file with its compressed version.
fn compress(path: &Path) -> io::Result<PathBuf> {
    let (compressed, temporary) =
        (path.with_extension(COMPRESSED), path.with_extension("under-way"));
    let mut to =
        OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&temporary)?;
    zstd::stream::copy_encode(File::open(path)?, &mut to, COMPRESSION_LEVEL)?;
    to.sync_all()?;
    fs::rename(&temporary, &compressed)?;
    fs::remove_file(path)?;
    Ok(compressed)
}

/// The files of a series, the oldest first.
pub(crate) fn list_files(folder: &Path, series: Series) -> io::Result<Vec<LogFile>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
        let Some((stem, extension)) = name.split_once('.') else { continue };
        let number = stem.strip_prefix(name_of(series)).and_then(|rest| rest.strip_prefix('-'));
        let Some(first_ms) = number.and_then(|number| number.parse().ok()) else { continue };
        if [PLAIN, COMPRESSED].contains(&extension) {
            all.push(LogFile { first_ms, is_compressed: extension == COMPRESSED, path });
        }
    }
    // A crash during compression can leave both versions.
    all.sort_by_key(|stored| (stored.first_ms, !stored.is_compressed));
    all.dedup_by_key(|stored| stored.first_ms);
    Ok(all)
}

impl LogFile {
    /// Opens the file at an offset into its uncompressed content.
    pub(crate) fn lines_from(&self, offset: u64) -> io::Result<Box<dyn BufRead + Send>> {
        let file = File::open(&self.path)?;
        if !self.is_compressed {
            let mut file = file;
            io::Seek::seek(&mut file, io::SeekFrom::Start(offset))?;
            return Ok(Box::new(BufReader::new(file)));
        }
        let mut lines = BufReader::with_capacity(1 << 20, zstd::stream::Decoder::new(file)?);
        io::copy(&mut (&mut lines).take(offset), &mut io::sink())?;
        Ok(Box::new(lines))
    }
}
