//! Where passwords come from: a file, the environment, or a prompt. Never an argument, for those are
//! there for every other process to see.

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

const VARIABLE: &str = "COFFER_PASSWORD";
/// What shells say of a program that was interrupted.
const INTERRUPTED: i32 = 130;
/// Passwords below this length are remarked on.
const SHORT: usize = 8;
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Editors on Windows put it before a text. It is no part of that.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a password that takes another's place. $COFFER_PASSWORD is the old one, so it is not asked.
pub(crate) fn read_new(file: Option<&Path>) -> Result<Zeroizing<String>> {
    match file {
        Some(path) => from_file(path),
        None => prompt("New password: ", true),
    }
}

/// Says that a new password is a weak one. What is stored stays open to whoever guesses it.
pub(crate) fn remark_if_short(password: &str) {
    if password.chars().count() < SHORT {
        output::remark(&format!(
            "warning: this password has fewer than {SHORT} characters and is easy to guess; change it with \
             `coffer passwd`"
        ));
    }
}

/// Reads a recovery code.
pub(crate) fn read_code(file: Option<&Path>) -> Result<Zeroizing<String>> {
    match file {
        Some(path) => from_file(path),
        None => prompt("Recovery code: ", false),
    }
}

/// Reads the password; with `twice` a prompt asks again, for a new one.
pub(crate) fn read(args: &PasswordArgs, twice: bool) -> Result<Zeroizing<String>> {
    if let Some(path) = &args.password_file {
        return from_file(path);
    }
    if let Ok(password) = std::env::var(VARIABLE) {
        return Ok(Zeroizing::new(password));
    }
    prompt("Password: ", twice)
}

/// Reads the password of an account that exists. Some releases took a byte-order mark at the beginning of a file for a part of the
/// password: accounts that were made so have it there.
pub(crate) async fn read_of(
    args: &PasswordArgs,
    engine: &Engine,
    name: &UserName,
) -> Result<Zeroizing<String>> {
    let Some(path) = &args.password_file else { return read(args, false) };
    let line = first_line(path)?;
    let password = without_mark(path, &line);
    let has_mark = line.starts_with(BYTE_ORDER_MARK);
    Ok(if has_mark && !engine.is_password(name, &password).await? { line } else { password })
}

fn from_file(path: &Path) -> Result<Zeroizing<String>> {
    Ok(without_mark(path, &first_line(path)?))
}

fn without_mark(path: &Path, line: &str) -> Zeroizing<String> {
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

/// A prompt for a password turns the echo of the terminal off. Whoever presses Ctrl-C there gets it back.
fn echo_again_after_interrupt() {
    static WATCHED: Once = Once::new();
    WATCHED.call_once(|| {
        let Ok(before) = tcgetattr(std::io::stdin()) else { return };
        tokio::spawn(async move {
            if tokio::signal::ctrl_c().await.is_ok() {
                // Where that is refused, nothing else helps either.
                let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &before);
                std::process::exit(INTERRUPTED);
            }
        });
    });
}

fn prompt(text: &str, twice: bool) -> Result<Zeroizing<String>> {
    if !std::io::stdin().is_terminal() {
        let asked = text.trim_end_matches([':', ' ']).to_lowercase();
        let what = format!(
            "cannot prompt for the {asked} without a terminal; pass it in a file (see --help), or set ${VARIABLE} \
             for a password"
        );
        return Err(ClientError::Invalid { what }.into());
    }
    echo_again_after_interrupt();
    let password = Zeroizing::new(rpassword::prompt_password(text)?);
    if twice {
        let again = Zeroizing::new(rpassword::prompt_password("Repeat the password: ")?);
        if *password != *again {
            let what = "the passwords do not match; nothing was changed".to_owned();
            return Err(ClientError::Invalid { what }.into());
        }
    }
    Ok(password)
}
