//! The `coffer` binary: client and administration commands, the server roles, and a development cluster. Without the
//! `server` feature, it has only the client and administration commands.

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

// Used instead of glibc's allocator, which repeatedly unmaps and remaps large buffers.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

const USAGE_EXIT_CODE: u8 = 2;

fn main() -> ExitCode {
    raise_open_file_limit();
    if std::env::args_os().any(|argument| argument == "--json") {
        output::enable_json();
    }
    let matches = command_line()
        .try_get_matches_from(normalise_args(std::env::args_os()))
        .unwrap_or_else(|error| exit_with_usage(&error));
    let name = matches.subcommand_name().unwrap_or_default().to_owned();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| exit_with_usage(&error));
    coffer_client::on_warning(output::warn);
    if !cli.global.json {
        coffer_client::on_waiting(output::remark);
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
            // Background tasks must not delay the exit.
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

/// Rewrites `-name` and `-type` after `find`, for compatibility with find(1).
fn normalise_args(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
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

/// Prints a usage error or the requested help, and exits.
fn exit_with_usage(error: &clap::Error) -> ! {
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
        output::report_as(USAGE_EXIT_CODE, &text);
        std::process::exit(i32::from(USAGE_EXIT_CODE));
    }
    if error.use_stderr() && output::is_json() {
        let text = error.render().to_string();
        output::report_as(USAGE_EXIT_CODE, text.trim_start_matches("error: ").trim_end());
        std::process::exit(i32::from(USAGE_EXIT_CODE));
    }
    error.exit()
}

/// Raises the soft limit on open files to the hard limit, for this process and its children. The low default exists for
/// programs that use `select`, which this one does not.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    // On failure, continue with the lower limit: components size their pools from the actual limit.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

#[cfg(test)]
mod tests {

    use super::*;

    /// A storage node with a terabyte has thousands of files, and the default limit is 1,024.
    #[test]
    fn open_file_limit_is_raised() {
        let limit = getrlimit(Resource::Nofile);
        let lower = limit.maximum.map(|maximum| maximum - 1);
        setrlimit(Resource::Nofile, Rlimit { current: lower, ..limit }).unwrap();
        raise_open_file_limit();
        assert_eq!(getrlimit(Resource::Nofile).current, limit.maximum);
    }
}
