//! The command list of `coffer --help`, grouped by task. clap itself can only print one flat list.

use clap::{Command, CommandFactory};

use crate::command::Cli;
use crate::command::examples::with_examples;

/// Headings and their commands, in the order shown. The groups follow the modules of `command`.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Account",
        &[
            "register",
            "login",
            "logout",
            "whoami",
            "passwd",
            "recover",
            "session",
            "quota",
            "fingerprint",
        ],
    ),
    (
        "Files",
        &[
            "put", "get", "sync", "mount", "console", "cat", "ls", "tree", "find", "du", "stat",
            "mkdir", "mv", "cp", "rm", "check",
        ],
    ),
    ("History", &["versions", "trash", "restore", "purge", "retention"]),
    ("Sharing", &["share", "unshare", "shared", "access", "group", "rotate-keys"]),
    (
        "Peers",
        &[
            "discover",
            "peer",
            "peers",
            "publish",
            "unpublish",
            "search",
            "send",
            "inbox",
            "receive",
        ],
    ),
    ("Cluster status", &["status", "doctor", "df", "repair", "scrub", "version"]),
    ("Security", &["verify", "proof", "audit", "alerts", "detect", "assess"]),
    (
        "Administration",
        &["cluster", "user", "node", "member", "layout", "admin", "volume", "smoke-test"],
    ),
    #[cfg(feature = "server")]
    (
        "Servers",
        &[
            "dev",
            "gateway",
            "metadata",
            "storage",
            "authority",
            "backup",
            "cluster-secrets",
            "bench",
        ],
    ),
    ("Shell integration", &["completion", "man"]),
];

/// Builds the clap command, with examples and the grouped command list.
pub(crate) fn command_line() -> Command {
    let root = with_examples(Cli::command());
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("{header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let names = command.get_name_and_visible_aliases().join(", ");
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{names:<18}{literal:#} {about}\n");
        }
        template.push('\n');
    }
    template += "Run `coffer help COMMAND` for a command's options and examples.\n\n";
    template += &format!("{header}Global options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

#[cfg(test)]
mod tests;
