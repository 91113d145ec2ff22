//! The one binary, `coffer`: what users type, the server roles, and a whole cluster for development.
//! Without the `server` feature it has only the commands for users and administrators.

#[cfg(feature = "server")]
mod bench;
mod command;
mod context;
mod provision;
#[cfg(feature = "server")]
mod server;
mod traced;
mod ui;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::FromArgMatches;
use mimalloc::MiMalloc;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::command::Cli;
use crate::command::help::command_line;
use crate::context::BLOCKING_THREADS_MAX;
use crate::ui::{exit, output};

// glibc's allocator gives large buffers back to the system and takes them again all the time.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// The exit code of a wrong command line.
const USAGE: u8 = 2;

fn main() -> ExitCode {
    allow_all_files();
    if std::env::args_os().any(|argument| argument == "--json") {
        output::for_programs();
    }
    let matches = command_line()
        .try_get_matches_from(as_typed(std::env::args_os()))
        .unwrap_or_else(|error| refuse(&error));
    let name = matches.subcommand_name().unwrap_or_default().to_owned();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| refuse(&error));
    coffer_client::on_warning(output::warn);
    if !cli.global.json {
        coffer_client::when_waiting(output::remark);
    }
    #[cfg(feature = "server")]
    if let Err(error) = server::host::prepare(name == "metadata") {
        return exit::fail(&error);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .enable_all()
        .build();
    let outcome = match runtime {
        Ok(runtime) => {
            let outcome = runtime.block_on(traced::run(cli, &name));
            // What still runs in the background must not hold up the end of a command.
            runtime.shutdown_timeout(std::time::Duration::from_secs(1));
            outcome
        }
        Err(error) => Err(error.into()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => exit::fail(&error),
    }
}

/// `find` has long options with one dash everywhere else.
fn as_typed(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut is_find = false;
    let word = |word: OsString| {
        is_find |= word == "find";
        match word.to_str() {
            Some("-name") if is_find => "--name".into(),
            Some("-type") if is_find => "--type".into(),
            _ => word,
        }
    };
    words.map(word).collect()
}

/// Ends with what is wrong with the command line, or with the help that was asked for.
fn refuse(error: &clap::Error) -> ! {
    #[cfg(not(feature = "server"))]
    if let Some(clap::error::ContextValue::String(name)) =
        error.get(clap::error::ContextKind::InvalidSubcommand)
        && [
            "authority",
            "backup",
            "bench",
            "cluster-secrets",
            "dev",
            "gateway",
            "metadata",
            "storage",
        ]
        .contains(&name.as_str())
    {
        let text = format!(
            "this is a client-only build; for `coffer {name}`, install without --no-default-features"
        );
        output::report_as(USAGE, &text);
        std::process::exit(i32::from(USAGE));
    }
    if error.use_stderr() && output::is_for_programs() {
        let text = error.render().to_string();
        output::report_as(USAGE, text.trim_start_matches("error: ").trim_end());
        std::process::exit(i32::from(USAGE));
    }
    error.exit()
}

/// Lets this process, and those it starts, have as many files and connections open as the system allows. Most systems
/// begin with far fewer, for the sake of programs that wait with `select`; none here do.
fn allow_all_files() {
    let limit = getrlimit(Resource::Nofile);
    // If that is refused, it goes on with fewer: who keeps many open keeps to a share of what is allowed.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

#[cfg(test)]
mod tests {

    use super::*;

    /// A storage node of a terabyte has thousands of files, and systems allow 1,024 at first.
    #[test]
    fn the_limit_of_open_files_is_raised_to_what_the_system_allows() {
        let limit = getrlimit(Resource::Nofile);
        let lower = limit.maximum.map(|maximum| maximum - 1);
        setrlimit(Resource::Nofile, Rlimit { current: lower, ..limit }).unwrap();
        allow_all_files();
        assert_eq!(getrlimit(Resource::Nofile).current, limit.maximum);
    }
}
