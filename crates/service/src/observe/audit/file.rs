//! The local audit log file, with rotation by size.
//!
//! If another program such as `logrotate` moves, removes or truncates the file, the next [`Writer::flush`] notices and
//! reopens the path.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use prometheus::IntCounter;

/// The size at which the file is rotated.
pub(super) const FILE_BYTES_MAX: u64 = 64 << 20;
/// The number of rotated files to keep.
const FILES_KEPT: u32 = 8;
/// The path that selects standard output, which is never rotated.
const STDOUT: &str = "/dev/stdout";

/// Appends lines to a file. Write errors are counted and never fatal.
#[derive(Debug)]
pub(super) struct Writer {
    path: PathBuf,
    file: io::BufWriter<File>,
    bytes: u64,
    file_bytes_max: u64,
    lost: IntCounter,
    failing: bool,
    /// The file was rotated externally, and reopening the path failed.
    reopen_failed: bool,
}

impl Writer {
    pub(super) fn open(path: &Path, file_bytes_max: u64, lost: IntCounter) -> io::Result<Self> {
        // Duplicate the descriptor: opening the path would fail for a pipe that another user created.
        let (file, file_bytes_max) = if path == Path::new(STDOUT) {
            (File::from(io::stdout().as_fd().try_clone_to_owned()?), u64::MAX)
        } else {
            (append_to(path)?, file_bytes_max)
        };
        let bytes = file.metadata()?.len();
        let file = io::BufWriter::new(file);
        let path = path.to_owned();
        Ok(Self { path, file, bytes, file_bytes_max, lost, failing: false, reopen_failed: false })
    }

    /// Appends a line, given without its newline, or counts it as lost.
    pub(super) fn write(&mut self, line: &[u8]) {
        let written = self.add(line);
        self.record_result(written, 1);
    }

    /// Flushes the buffer, and reopens the path if the file was rotated externally.
    pub(super) fn flush(&mut self) {
        let flushed = self.file.flush();
        self.record_result(flushed, 0);
        if self.path == Path::new(STDOUT) {
            return;
        }
        match self.reopen_if_rotated() {
            Ok(()) => self.reopen_failed = false,
            // Keep writing to the previous file, which is still open.
            Err(error) => {
                if !self.reopen_failed {
                    tracing::error!(
                        %error, path = %self.path.display(),
                        "cannot reopen the audit log after it was moved; still writing to the previous file"
                    );
                }
                self.reopen_failed = true;
            }
        }
    }

    fn reopen_if_rotated(&mut self) -> io::Result<()> {
        let open_file = self.file.get_ref().metadata()?;
        let at_path = match std::fs::metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            at_path => Some(at_path?),
        };
        // The file may have been truncated.
        self.bytes = open_file.len();
        if at_path.is_some_and(|at_path| {
            (at_path.dev(), at_path.ino()) == (open_file.dev(), open_file.ino())
        }) {
            return Ok(());
        }
        let file = append_to(&self.path)?;
        self.bytes = file.metadata()?.len();
        self.file = io::BufWriter::new(file);
        tracing::info!(path = %self.path.display(), "audit log reopened after it was moved");
        Ok(())
    }

    fn add(&mut self, line: &[u8]) -> io::Result<()> {
        if self.bytes >= self.file_bytes_max {
            self.rotate()?;
        }
        self.file.write_all(line)?;
        self.file.write_all(b"\n")?;
        self.bytes += u64::try_from(line.len() + 1).unwrap_or(u64::MAX);
        Ok(())
    }

    /// Counts lost events, and logs only the first of consecutive failures.
    fn record_result(&mut self, result: io::Result<()>, events: u64) {
        match result {
            Ok(()) => self.failing = false,
            Err(error) => {
                self.lost.inc_by(events);
                if !self.failing {
                    tracing::error!(%error, path = %self.path.display(), "cannot write the audit log");
                }
                self.failing = true;
            }
        }
    }

    /// Renames `audit.jsonl` to `audit.jsonl.1`, that one to `.2`, and so on. Drops the oldest.
    fn rotate(&mut self) -> io::Result<()> {
        self.file.flush()?;
        let rotated_path = |number: u32| {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".{number}"));
            PathBuf::from(name)
        };
        for number in (1..FILES_KEPT).rev() {
            match std::fs::rename(rotated_path(number), rotated_path(number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        match std::fs::rename(&self.path, rotated_path(1)) {
            // Ignore `NotFound`: another program has just moved the file.
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        self.file = io::BufWriter::new(append_to(&self.path)?);
        self.bytes = 0;
        Ok(())
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {

    use super::*;

    fn lost() -> IntCounter {
        IntCounter::new("lost", "lost").unwrap()
    }

    #[test]
    fn rotation_drops_oldest_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let mut log = Writer::open(&path, 100, lost()).unwrap();
        for _ in 0..95 {
            log.write(b"123456789");
        }
        drop(log);
        let lines = |path: &Path| std::fs::read_to_string(path).unwrap().lines().count();
        assert_eq!(lines(&path), 5);
        for number in 1..=FILES_KEPT {
            assert_eq!(lines(&PathBuf::from(format!("{}.{number}", path.display()))), 10);
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 9);
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    /// No line is lost or split when the file is moved, replaced, truncated or removed.
    #[test]
    fn external_rotation_reopens_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let moved = |name: &str| dir.path().join(name);
        let mut log = Writer::open(&path, FILE_BYTES_MAX, lost()).unwrap();
        let mut add = |line: &str| {
            log.write(line.as_bytes());
            log.flush();
        };
        let text = |path: &Path| std::fs::read_to_string(path).unwrap();
        add("first");
        std::fs::rename(&path, moved("alone")).unwrap();
        add("late");
        add("second");
        assert_eq!(
            (text(&moved("alone")), text(&path)),
            ("first\nlate\n".into(), "second\n".into())
        );

        std::fs::rename(&path, moved("replaced")).unwrap();
        File::create(&path).unwrap();
        add("late");
        add("third");
        assert_eq!(
            (text(&moved("replaced")), text(&path)),
            ("second\nlate\n".into(), "third\n".into())
        );

        File::options().write(true).truncate(true).open(&path).unwrap();
        add("fourth");
        assert_eq!(text(&path), "fourth\n");

        std::fs::remove_file(&path).unwrap();
        add("gone with the file");
        add("fifth");
        assert_eq!(text(&path), "fifth\n");
    }

    /// If the path cannot be reopened, the old file stays in use and each flush retries.
    #[test]
    fn failed_reopen_keeps_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let (log_dir, moved_dir) = (dir.path().join("here"), dir.path().join("away"));
        std::fs::create_dir(&log_dir).unwrap();
        let lost = lost();
        let mut log =
            Writer::open(&log_dir.join("audit.jsonl"), FILE_BYTES_MAX, lost.clone()).unwrap();
        std::fs::rename(&log_dir, &moved_dir).unwrap();
        for line in ["first", "second"] {
            log.write(line.as_bytes());
            log.flush();
        }
        assert_eq!(
            std::fs::read_to_string(moved_dir.join("audit.jsonl")).unwrap(),
            "first\nsecond\n"
        );
        std::fs::create_dir(&log_dir).unwrap();
        log.flush();
        log.write(b"third");
        log.flush();
        assert_eq!(std::fs::read_to_string(log_dir.join("audit.jsonl")).unwrap(), "third\n");
        assert_eq!(lost.get(), 0);
    }

    #[test]
    fn failed_writes_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("nowhere/audit.jsonl");
        assert!(Writer::open(&missing, FILE_BYTES_MAX, lost()).is_err());
        let lost = lost();
        let mut full = Writer::open(Path::new("/dev/full"), FILE_BYTES_MAX, lost.clone()).unwrap();
        full.write(&vec![b'x'; 100_000]);
        assert_eq!(lost.get(), 1);
    }
}
