//! Progress reporting: a bar on a terminal, otherwise a line every ten seconds. It goes to standard error, keeping
//! standard output for results.

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coffer_client::{ClientError, Note, Progress as Listener, Session};
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

use crate::ui::output;

const LINE_EVERY: Duration = Duration::from_secs(10);
const MIB: f64 = 1024.0 * 1024.0;

/// Counts and displays the progress of a transfer.
pub(crate) struct Progress {
    verb: &'static str,
    started: Instant,
    files_done: AtomicU64,
    bytes_done: AtomicU64,
    files_total: AtomicU64,
    bytes_total: AtomicU64,
    view: View,
    /// If set, the bytes from peers and from servers are shown separately.
    session: Option<Session>,
}

enum View {
    Bar(ProgressBar),
    Lines(Mutex<Instant>),
    Nothing,
}

impl Listener for Progress {
    fn found(&self, files: u64, bytes: u64) {
        self.add_total(files, bytes);
    }

    fn bytes(&self, count: u64) {
        self.advance(0, count);
    }

    fn done(&self, _path: &str) {
        self.advance(1, 0);
    }

    fn noted(&self, path: &str, note: Note) {
        self.suspend(|| output::note_file(path, note));
    }

    fn failed(&self, path: &str, error: &ClientError) {
        self.suspend(|| output::report_file(path, error));
    }
}

impl Progress {
    /// `verb` labels the operation, such as "put" or "get".
    pub(crate) fn new(verb: &'static str, quiet: bool) -> Self {
        let view = if quiet {
            View::Nothing
        } else if std::io::stderr().is_terminal() {
            let bar = ProgressBar::new(0);
            let style = "{msg} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec} {eta}";
            // The template is valid; the fallback is indicatif's default style.
            if let Ok(style) = ProgressStyle::with_template(style) {
                bar.set_style(style);
            }
            View::Bar(bar)
        } else {
            View::Lines(Mutex::new(Instant::now()))
        };
        Self {
            verb,
            started: Instant::now(),
            files_done: AtomicU64::new(0),
            bytes_done: AtomicU64::new(0),
            files_total: AtomicU64::new(0),
            bytes_total: AtomicU64::new(0),
            view,
            session: None,
        }
    }

    /// Also shows where the bytes come from, once some have come from peers.
    pub(crate) fn with_sources(self, session: &Session) -> Self {
        Self { session: Some(session.clone()), ..self }
    }

    fn sources(&self) -> String {
        let routes =
            self.session.as_ref().map(Session::ways).filter(|routes| routes.peers.bytes > 0);
        let Some(routes) = routes else { return String::new() };
        let [peers, servers] =
            [routes.peers.bytes, routes.direct.bytes + routes.gateway.bytes].map(output::size_text);
        format!(" ({peers} from peers, {servers} from servers)")
    }

    /// Increases the totals as more work is discovered.
    pub(crate) fn add_total(&self, files: u64, bytes: u64) {
        self.files_total.fetch_add(files, Ordering::Relaxed);
        let all = self.bytes_total.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if let View::Bar(bar) = &self.view {
            bar.set_length(all);
        }
    }

    pub(crate) fn advance(&self, files: u64, bytes: u64) {
        let files_done = self.files_done.fetch_add(files, Ordering::Relaxed) + files;
        let bytes_done = self.bytes_done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        match &self.view {
            View::Bar(bar) => {
                bar.set_position(bytes_done);
                let all = self.files_total.load(Ordering::Relaxed);
                bar.set_message(format!(
                    "{} {files_done}/{all} files{}",
                    self.verb,
                    self.sources()
                ));
            }
            View::Lines(last) => {
                let mut last = last.lock();
                if last.elapsed() >= LINE_EVERY {
                    *last = Instant::now();
                    self.line(files_done, bytes_done);
                }
            }
            View::Nothing => {}
        }
    }

    fn line(&self, files: u64, bytes: u64) {
        let seconds = self.started.elapsed().as_secs_f64().max(0.001);
        let files_total = self.files_total.load(Ordering::Relaxed);
        let bytes_total = self.bytes_total.load(Ordering::Relaxed);
        let rate = as_f64(bytes) / seconds;
        if bytes_total < bytes {
            // The total size of standard input is unknown.
            let (done, rate) = (as_f64(bytes) / MIB, rate / MIB);
            let _ = writeln!(std::io::stderr(), "{}: {done:.0} MiB, {rate:.1} MiB/s", self.verb);
            return;
        }
        let seconds_left =
            if rate > 0.0 { as_f64(bytes_total.saturating_sub(bytes)) / rate } else { 0.0 };
        // A closed standard error must not stop the transfer.
        let _ = writeln!(
            std::io::stderr(),
            "{}: {files} of {files_total} files, {:.0} of {:.0} MiB, {:.1} MiB/s, {seconds_left:.0} s left{}",
            self.verb,
            as_f64(bytes) / MIB,
            as_f64(bytes_total) / MIB,
            rate / MIB,
            self.sources(),
        );
    }

    /// Hides the bar while `print` runs.
    pub(crate) fn suspend(&self, print: impl FnOnce()) {
        match &self.view {
            View::Bar(bar) => bar.suspend(print),
            View::Lines(_) | View::Nothing => print(),
        }
    }

    pub(crate) fn finish(&self) {
        if let View::Bar(bar) = &self.view {
            bar.finish_and_clear();
        }
    }
}

#[allow(clippy::cast_precision_loss)] // shown with a few digits only
fn as_f64(number: u64) -> f64 {
    number as f64
}
