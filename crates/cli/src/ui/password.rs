//! Reads passwords from a file, the environment or a prompt. Never from an argument, which other processes can see.

use std::io::{IsTerminal, Read};
use std::path::Path;
use std::sync::Once;

use anyhow::{Context, Result};
use coffer_client::{ClientError, Engine};
use coffer_model::name::UserName;
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use zeroize::Zeroizing;

use crate::ui::args::PasswordArgs;
use crate::ui::output;

const PASSWORD_VARIABLE: &str = "COFFER_PASSWORD";
/// The conventional exit code after SIGINT.
const INTERRUPTED: i32 = 130;
/// Shorter passwords get a warning.
const RECOMMENDED_LENGTH_MIN: usize = 8;
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Some Windows editors prepend this to a file; it is not part of the password.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a new password. `$COFFER_PASSWORD` holds the old one, so it is not consulted.
pub(crate) fn read_new(file: Option<&Path>) -> Result<Zeroizing<String>> {
    match file {
        Some(path) => from_file(path),
        None => prompt("New password: ", true),
    }
}

pub(crate) fn warn_if_short(password: &str) {
    if password.chars().count() < RECOMMENDED_LENGTH_MIN {
        output::remark(&format!(
            "warning: this password has fewer than {RECOMMENDED_LENGTH_MIN} characters and is easy to guess; change it with \
             `coffer passwd`"
        ));
    }
}

pub(crate) fn read_code(file: Option<&Path>) -> Result<Zeroizing<String>> {
    match file {
        Some(path) => from_file(path),
        None => prompt("Recovery code: ", false),
    }
}

/// Reads a password. With `twice`, a prompt asks for confirmation.
pub(crate) fn read(args: &PasswordArgs, twice: bool) -> Result<Zeroizing<String>> {
    if let Some(path) = &args.password_file {
        return from_file(path);
    }
    if let Ok(password) = std::env::var(PASSWORD_VARIABLE) {
        return Ok(Zeroizing::new(password));
    }
    prompt("Password: ", twice)
}

/// Reads the password of an existing account. Older releases kept a file's byte order mark as part of the password, so
/// that form is the fallback.
pub(crate) async fn read_existing(
    args: &PasswordArgs,
    engine: &Engine,
    name: &UserName,
) -> Result<Zeroizing<String>> {
    let Some(path) = &args.password_file else { return read(args, false) };
    let line = first_line(path)?;
    let password = strip_bom(path, &line);
    let has_bom = line.starts_with(BYTE_ORDER_MARK);
    Ok(if has_bom && !engine.check_password(name, &password).await? { line } else { password })
}

fn from_file(path: &Path) -> Result<Zeroizing<String>> {
    Ok(strip_bom(path, &first_line(path)?))
}

fn strip_bom(path: &Path, line: &str) -> Zeroizing<String> {
    let password = line.trim_start_matches(BYTE_ORDER_MARK);
    if password.trim() != password {
        let file = path.display();
        output::remark(&format!(
            "note: the first line of {file} has leading or trailing whitespace, which is part of the password"
        ));
    }
    Zeroizing::new(password.to_owned())
}

fn first_line(path: &Path) -> Result<Zeroizing<String>> {
    let unreadable = || format!("cannot read {}", path.display());
    let mut text = Zeroizing::new(String::new());
    let file = std::fs::File::open(path).with_context(unreadable)?;
    file.take(FILE_BYTES_MAX).read_to_string(&mut text).with_context(unreadable)?;
    let line = text.lines().next().unwrap_or_default();
    Ok(Zeroizing::new(line.to_owned()))
}

/// Restores terminal echo if Ctrl-C interrupts a password prompt.
fn restore_echo_on_interrupt() {
    static WATCHED: Once = Once::new();
    WATCHED.call_once(|| {
        let Ok(saved_termios) = tcgetattr(std::io::stdin()) else { return };
        tokio::spawn(async move {
            if tokio::signal::ctrl_c().await.is_ok() {
                // Best effort: the process is exiting.
                let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &saved_termios);
                std::process::exit(INTERRUPTED);
            }
        });
    });
}

fn prompt(text: &str, twice: bool) -> Result<Zeroizing<String>> {
    if !std::io::stdin().is_terminal() {
        let label = text.trim_end_matches([':', ' ']).to_lowercase();
        let what = format!(
            "cannot prompt for the {label} without a terminal; pass it in a file (see --help), or set ${PASSWORD_VARIABLE} \
             for a password"
        );
        return Err(ClientError::Invalid { what }.into());
    }
    restore_echo_on_interrupt();
    let password = Zeroizing::new(rpassword::prompt_password(text)?);
    if twice {
        let repeated = Zeroizing::new(rpassword::prompt_password("Repeat the password: ")?);
        if *password != *repeated {
            let what = "the passwords do not match; nothing was changed".to_owned();
            return Err(ClientError::Invalid { what }.into());
        }
    }
    Ok(password)
}
