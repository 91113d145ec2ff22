//! Command output, as text or JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write as _};
use std::io::{self, BufRead as _, Read as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use coffer_client::{
    ClientError, DepartureKind, EntryInfo, FailureKind, Note, RansomwareWarning, RouteStats, Stat,
    Traffic, VersionInfo,
};
use coffer_model::id::PrincipalId;
use coffer_model::name::UserName;
use coffer_model::object::Kind;
use coffer_model::recovery::RETENTION_SUSPENDED_MS;
use coffer_model::text;
use coffer_model::time::utc_text;
pub(crate) use coffer_service::config::units::size_text;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::ui::exit;

/// Maximum length of a reply to a prompt.
const ANSWER_BYTES_MAX: u64 = 64;

/// Prints a notice about a file that is not an error.
pub(crate) fn note_file(path: &str, note: Note) {
    if !is_json() {
        print_error(format!("{}: {note}", text::one_line(path)));
        return;
    }
    let kind = match note {
        Note::SpecialFile => "passed_over",
        Note::ChangedDuringRead => "changed_meanwhile",
        Note::NotShared => "not_shared",
        Note::NoSymlinks => "no_symlinks",
        Note::MountPoint => "mount_point",
        Note::NameCollision => "name_collision",
    };
    json_remark(&json!({ "note": kind, "path": path, "message": note.to_string() }));
}

/// An error with its causes, on one line.
pub(crate) fn chain(error: &anyhow::Error) -> String {
    error.chain().map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

static JSON_MODE: AtomicBool = AtomicBool::new(false);

pub(crate) fn enable_json() {
    JSON_MODE.store(true, Ordering::Relaxed);
}

pub(crate) fn is_json() -> bool {
    JSON_MODE.load(Ordering::Relaxed)
}

/// Verification failures that were shown to the user but not yet reported to the cluster.
static VERIFICATION_FAILURES: Mutex<BTreeSet<FailureKind>> = Mutex::new(BTreeSet::new());

pub(crate) fn record_verification_failure(error: &ClientError) {
    VERIFICATION_FAILURES.lock().extend(FailureKind::of(error));
}

pub(crate) fn take_verification_failures() -> BTreeSet<FailureKind> {
    std::mem::take(&mut VERIFICATION_FAILURES.lock())
}

/// Prints a warning about verification.
pub(crate) fn warn(warning: &coffer_client::Warning) {
    let message = format!("warning: {}", text::one_line(&warning.to_string()));
    if is_json() {
        json_remark(&json!({ "note": warning.name(), "message": message }));
    } else {
        remark(&message);
    }
}

/// Warns that the command replaced readable files with encrypted ones, and says how to undo that.
pub(crate) fn warn_of_ransomware(warning: &RansomwareWarning) {
    let RansomwareWarning { files, revision, directories } = warning;
    let restore =
        |directory: &String| format!("coffer restore --at @{revision} {}", shell_word(directory));
    let undo: Vec<String> = directories.iter().map(restore).collect();
    let message = format!(
        "warning: {files} readable files were replaced with data that looks encrypted. This machine may have \
         ransomware. The previous versions are kept; to undo the changes, run this on a clean machine:"
    );
    if is_json() {
        json_remark(
            &json!({ "note": "ransomware", "message": message, "files": files, "revision": revision, "undo": undo }),
        );
    } else {
        remark(&message);
        undo.iter().for_each(|command| remark(&format!("  {}", text::one_line(command))));
    }
}

/// Quotes `text` for a shell, if necessary.
pub(crate) fn shell_word(text: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+:".contains(letter);
    if text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Prints an error of the command, or of one of its items.
pub(crate) fn report(error: &anyhow::Error) {
    if let Some(error) = error.downcast_ref() {
        record_verification_failure(error);
    }
    let text = chain(error);
    // File names in a client error may contain line breaks.
    let text = if error.is::<ClientError>() { text::one_line(&text) } else { text.into() };
    report_as(exit::code_of(error), &text);
}

/// Prints an error message with an explicit exit code.
pub(crate) fn report_as(exit_code: u8, message: &str) {
    exit::reported(exit_code);
    if is_json() {
        json_remark(&exit::json(exit_code, message));
    } else {
        print_error(format!("coffer: {}", text::lines(message)));
    }
}

/// Prints the error for one file of many.
pub(crate) fn report_file(path: &str, error: &ClientError) {
    record_verification_failure(error);
    exit::reported(exit::number(error));
    if !is_json() {
        print_error(format!(
            "coffer: {}: {}",
            text::one_line(path),
            text::lines(&error.to_string())
        ));
        return;
    }
    let mut value = exit::json(exit::number(error), &error.to_string());
    if let Value::Object(fields) = &mut value {
        fields.insert("path".to_owned(), path.into());
    }
    json_remark(&value);
}

/// Prints text to standard output, escaping terminal control characters.
pub(crate) fn line(text: &str) {
    print(text::lines(text));
}

/// Prints a notice to standard error.
pub(crate) fn remark(text: &str) {
    if is_json() {
        json_remark(&json!({ "remark": text }));
    } else {
        print_error(text::lines(text));
    }
}

pub(crate) fn json_remark(value: &Value) {
    print_error(json_text(value));
}

/// Asks a yes/no question on the terminal. Any reply other than `y` or `yes` means no.
pub(crate) fn confirm_prompt(question: &str) -> io::Result<bool> {
    write!(io::stderr(), "{} (yes/no) ", text::lines(question))?;
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().lock().take(ANSWER_BYTES_MAX).read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "yes"))
}

/// Explains how long deleted files count towards a quota.
pub(crate) fn until_purged_text(retention_ms: u64) -> String {
    let when = match retention_ms {
        RETENTION_SUSPENDED_MS => "which is suspended since a restore".to_owned(),
        ms => format!("{} after deletion", time_text(ms)),
    };
    format!("deleted files count until they are purged, {when}")
}

/// Formats a duration in the largest unit that divides it exactly.
pub(crate) fn time_text(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let largest_unit = units.into_iter().find(|(unit, _)| ms.is_multiple_of(*unit));
    match largest_unit {
        Some((_, _)) if ms == 0 => "0 s".to_owned(),
        Some((unit, name)) => format!("{} {name}", ms / unit),
        None => format!("{ms} ms"),
    }
}

/// Formats a size both rounded and in exact bytes.
pub(crate) fn bytes_text(bytes: u64) -> String {
    if bytes < 1024 {
        return format!("{bytes} bytes");
    }
    format!("{} ({bytes} bytes)", size_text(bytes))
}

pub(crate) fn json(value: &Value) {
    print(json_text(value));
}

/// Serialises `value`, writing terminal control characters as `\u` escapes.
fn json_text(value: &Value) -> String {
    let mut text = String::new();
    for character in value.to_string().chars() {
        if text::is_control_or_bidi(character) {
            // Control and bidi characters need no surrogate pair. Writing to a `String` cannot fail.
            let _ = write!(text, "\\u{:04x}", u32::from(character));
        } else {
            text.push(character);
        }
    }
    text
}

/// Prints a line. A broken pipe, as with `| head`, is ignored so that the command continues.
pub(crate) fn print(text: impl Display) {
    match writeln!(io::stdout(), "{text}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            // Exit with an error if the output cannot be written.
            let failed = anyhow::Error::from(error).context("cannot write the output");
            report(&failed);
            std::process::exit(i32::from(exit::code_of(&failed)));
        }
        _ => {}
    }
}

/// Prints a line to standard error. A failure cannot be reported anywhere, and must not change the exit code.
fn print_error(text: impl Display) {
    let _ = writeln!(io::stderr(), "{text}");
}

pub(crate) const fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Directory => "directory",
        Kind::File => "file",
        Kind::Symlink => "symlink",
        Kind::Fifo => "fifo",
        Kind::Device => "device",
    }
}

/// The suffix that shows an entry's kind, as in `ls -F`.
pub(crate) const fn entry_mark(kind: Kind) -> &'static str {
    match kind {
        Kind::Directory => "/",
        Kind::Symlink => "@",
        _ => "",
    }
}

pub(crate) fn stat_json(stat: &Stat) -> Value {
    json!({
        "inode": stat.inode.map(|inode| inode.to_string()),
        "kind": kind_name(stat.kind),
        "mode": format!("{:04o}", stat.mode),
        "size": stat.length,
        "version": stat.version,
        "mtime_ns": stat.mtime_ns,
        "etag": stat.etag,
        "target": stat.target.as_ref().map(|target| String::from_utf8_lossy(target).into_owned()),
    })
}

pub(crate) fn entry_json(entry: &EntryInfo) -> Value {
    let mut value = stat_json(&entry.stat);
    if let Value::Object(fields) = &mut value {
        fields.insert("name".to_owned(), entry.name.as_str().into());
        fields.insert("deleted".to_owned(), entry.deleted.into());
    }
    value
}

pub(crate) fn entry_line(entry: &EntryInfo, long: bool, rounded: bool) -> String {
    let mut text = String::new();
    if long {
        let letter = match entry.stat.kind {
            Kind::Directory => 'd',
            Kind::Symlink => 'l',
            _ => '-',
        };
        let (mode, bytes) = (mode_letters(entry.stat.mode), entry.stat.length);
        let size = if rounded { size_text(bytes) } else { bytes.to_string() };
        // Writing to a String cannot fail.
        let _ = write!(text, "{letter}{mode} {size:>12} {} ", utc_text(entry.stat.mtime_ns));
    }
    text += &entry.name.to_string();
    text += entry_mark(entry.stat.kind);
    if let Some(target) = entry.stat.target.as_ref().filter(|_| long) {
        let _ = write!(text, " -> {}", target_text(target));
    }
    if entry.deleted {
        text += " (deleted)";
    }
    text
}

/// A symlink's target, escaped to one line.
fn target_text(target: &[u8]) -> String {
    text::one_line(&String::from_utf8_lossy(target)).into_owned()
}

pub(crate) fn stat_text(path: &str, stat: &Stat) -> String {
    let mut text = format!("{path}\n  kind      {}\n", kind_name(stat.kind));
    let _ = writeln!(text, "  mode      {:04o} ({})", stat.mode, mode_letters(stat.mode));
    let _ = writeln!(text, "  modified  {}", utc_text(stat.mtime_ns));
    if stat.kind != Kind::Directory {
        let _ = writeln!(text, "  size      {} bytes", stat.length);
        let _ = writeln!(text, "  version   {}", stat.version);
    }
    if let Some(class) = stat.class {
        let _ = writeln!(text, "  slot size {} KiB", class.bytes() / 1024);
    }
    if let Some(target) = &stat.target {
        let _ = writeln!(text, "  target    {}", target_text(target));
    }
    if let Some(inode) = stat.inode {
        let _ = write!(text, "  inode     {inode}");
    }
    text
}

/// User names by principal ID.
pub(crate) type Names = BTreeMap<PrincipalId, UserName>;

pub(crate) fn version_json(version: &VersionInfo, names: &Names) -> Value {
    json!({
        "version": version.version,
        "size": version.length,
        "mtime_ns": version.mtime_ns,
        "committed_ms": version.committed.unix_ms(),
        "restored": version.restored,
        "revision": version.revision,
        "kind": kind_name(version.kind),
        "author": version.author.to_string(),
        "author_name": names.get(&version.author).map(ToString::to_string),
        "gone": version.gone.map(|gone| json!({
            "how": departure_name(gone.how),
            "at_ms": gone.at.unix_ms(),
            "by": gone.by.to_string(),
            "by_name": names.get(&gone.by).map(ToString::to_string),
        })),
    })
}

pub(crate) fn version_line(version: &VersionInfo, names: &Names) -> String {
    let committed = i64::try_from(version.committed.unix_ms()).unwrap_or(i64::MAX);
    // An item without a version number at this path is identified by its revision.
    let number = match version.version {
        0 => format!("@{}", version.revision),
        number => number.to_string(),
    };
    let mut text = match version.kind {
        Kind::Directory => format!("{number:>6}    directory"),
        _ => format!(
            "{number:>6} {:>12} bytes  {}",
            version.length,
            utc_text(committed.saturating_mul(1_000_000))
        ),
    };
    if let Some(name) = names.get(&version.author) {
        let _ = write!(text, "  by {name}");
    }
    if let Some(restored) = version.restored {
        let _ = write!(text, "  restored from version {restored}");
    }
    if let Some(gone) = &version.gone {
        let _ = write!(text, "  {} {}", departure_name(gone.how), log_time_text(gone.at.unix_ms()));
        if let Some(name) = names.get(&gone.by) {
            let _ = write!(text, " by {name}");
        }
    }
    text
}

/// The word for how an item was removed from its path.
pub(crate) const fn departure_name(how: DepartureKind) -> &'static str {
    match how {
        DepartureKind::Removed => "deleted",
        DepartureKind::Moved => "moved away",
        DepartureKind::Replaced => "replaced",
        DepartureKind::WithDirectory => "gone with its directory",
    }
}

fn mode_letters(mode: u32) -> String {
    (0..9)
        .rev()
        .map(|bit| if mode >> bit & 1 == 1 { ['x', 'w', 'r'][bit % 3] } else { '-' })
        .collect()
}

pub(crate) fn log_time_text(unix_ms: u64) -> String {
    let since = UNIX_EPOCH + Duration::from_millis(unix_ms);
    let nanos = since.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos());
    utc_text(i64::try_from(nanos).unwrap_or(i64::MAX))
}

pub(crate) fn routes_json(routes: &RouteStats) -> Value {
    let traffic = |it: &Traffic| json!({ "calls": it.calls, "bytes": it.bytes });
    json!({
        "direct": traffic(&routes.direct),
        "gateway": traffic(&routes.gateway),
        "fallen_back": routes.fallbacks,
        "peers": traffic(&routes.peers),
    })
}

pub(crate) fn routes_text(routes: &RouteStats) -> String {
    let traffic = |it: &Traffic| format!("{} in {} requests", size_text(it.bytes), it.calls);
    let mut text = format!(
        "chunks: {} direct to storage nodes, {} through the gateway",
        traffic(&routes.direct),
        traffic(&routes.gateway)
    );
    if routes.peers.calls > 0 {
        text += &format!(", {} from peers", traffic(&routes.peers));
    }
    if routes.fallbacks > 0 {
        text += &format!("; {} of these fell back from the direct route", routes.fallbacks);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_mode_bits() {
        assert_eq!(mode_letters(0o754), "rwxr-xr--");
    }
}
