//! Usage examples, shown below each command's options in its help.

use clap::Command;

/// Pairs of a command path and its example command lines.
const EXAMPLES: &[(&str, &[&str])] = &[
    ("register", &["coffer register alice", "coffer register bob --invite 5f0c…"]),
    ("login", &["coffer login alice", "coffer --session work login alice"]),
    ("logout", &["coffer logout"]),
    ("session list", &["coffer session list"]),
    ("session revoke", &["coffer session revoke 5f0c21aa", "coffer session revoke --others"]),
    ("passwd", &["coffer passwd", "coffer passwd --new-code"]),
    ("recover", &["coffer recover alice"]),
    ("whoami", &["coffer whoami"]),
    (
        "put",
        &[
            "coffer put report.pdf /alice/docs/",
            "coffer put -r photos /alice --exclude '*.tmp'",
            "pg_dump shop | coffer put - /alice/shop.sql",
        ],
    ),
    (
        "mount",
        &[
            "coffer mount ~/Coffer",
            "coffer mount ~/team /team",
            "coffer mount --at yesterday ~/old",
        ],
    ),
    ("console", &["coffer console", "coffer console --server files.example.org:7420 --ca ca.pem"]),
    (
        "get",
        &[
            "coffer get /alice/docs/report.pdf",
            "coffer get -r /alice/photos .",
            "coffer get --at yesterday -r /alice/docs old-docs",
        ],
    ),
    (
        "sync",
        &[
            "coffer sync photos /alice/photos",
            "coffer sync --yes --delete -x /home/alice /alice/home --exclude .cache",
        ],
    ),
    ("cat", &["coffer cat /alice/notes.txt"]),
    ("ls", &["coffer ls -l /alice/docs", "coffer ls --at '3 days' /alice/docs"]),
    ("tree", &["coffer tree -L 2 /alice"]),
    ("find", &["coffer find /alice --name '*.pdf'"]),
    ("du", &["coffer du /alice"]),
    ("df", &["coffer df"]),
    ("quota", &["coffer quota"]),
    ("stat", &["coffer stat /alice/notes.txt"]),
    (
        "share",
        &[
            "coffer share /alice/docs bob",
            "coffer share /alice/docs team --role writer --until 30d",
        ],
    ),
    ("unshare", &["coffer unshare /alice/docs bob"]),
    ("rotate-keys", &["coffer rotate-keys /alice/docs", "coffer rotate-keys /team"]),
    ("access", &["coffer access /alice/docs", "coffer access --user bob"]),
    ("shared", &["coffer shared"]),
    ("audit log", &["coffer audit log /alice/docs", "coffer audit log --denied"]),
    (
        "alerts",
        &[
            "coffer alerts",
            "coffer alerts --admin-key coffer-admin",
            "coffer alerts 5f0c21aa90b3 --save evidence.jsonl",
        ],
    ),
    ("alerts expect", &["coffer alerts expect 5f0c21aa90b3 --for 90d --admin-key coffer-admin"]),
    ("alerts watch", &["coffer alerts watch /alice/old/passwords.txt"]),
    (
        "detect",
        &[
            "coffer detect /var/lib/coffer/metadata/audit",
            "coffer detect member-1.jsonl member-2.jsonl.zst",
        ],
    ),
    ("assess", &["coffer assess", "coffer assess --mass-read-files 2000 --seed 4711"]),
    ("verify", &["coffer verify /alice", "coffer verify --json /team/contracts"]),
    ("proof checkpoint", &["coffer proof checkpoint", "coffer proof checkpoint --since 1200"]),
    ("proof show", &["coffer proof show 5f0c21aa9b3e7d40.evidence"]),
    ("proof dismiss", &["coffer proof dismiss"]),
    ("group create", &["coffer group create team"]),
    ("group add", &["coffer group add team bob carol"]),
    ("discover", &["coffer discover"]),
    ("peer", &["coffer peer --lend 50G /alice/photos"]),
    ("peers", &["coffer peers"]),
    ("publish", &["coffer publish /alice/talk.pdf --description 'Slides of my talk'"]),
    ("unpublish", &["coffer unpublish /alice/talk.pdf"]),
    ("search", &["coffer search slides"]),
    ("send", &["coffer send bob 'see you at noon'", "coffer send bob report.pdf"]),
    ("inbox", &["coffer inbox"]),
    ("receive", &["coffer receive"]),
    ("fingerprint", &["coffer fingerprint bob"]),
    ("mkdir", &["coffer mkdir -p /alice/docs/2027"]),
    ("mv", &["coffer mv /alice/draft.txt /alice/docs/final.txt"]),
    ("cp", &["coffer cp -r /alice/docs /alice/docs-copy"]),
    ("rm", &["coffer rm /alice/old.txt", "coffer rm -r /alice/old"]),
    (
        "restore",
        &[
            "coffer restore /alice/old.txt",
            "coffer restore --version 3 /alice/notes.txt",
            "coffer restore --at yesterday /alice/docs",
        ],
    ),
    (
        "purge",
        &[
            "coffer purge /alice/downloads",
            "coffer purge --trash /alice",
            "coffer purge --list",
            "coffer purge --cancel /alice",
        ],
    ),
    ("retention list", &["coffer retention list"]),
    (
        "retention set",
        &[
            "coffer retention set /alice/docs daily:1y,weekly:forever",
            "coffer retention set /alice/build none",
        ],
    ),
    ("retention unset", &["coffer retention unset /alice/docs"]),
    ("trash", &["coffer trash /alice"]),
    ("versions", &["coffer versions /alice/notes.txt"]),
    ("check", &["coffer check /alice"]),
    ("user list", &["coffer user list --admin-key coffer-admin"]),
    ("user invite", &["coffer user invite --expires 2w --dir coffer-cluster"]),
    ("quota set", &["coffer quota set 100G", "coffer quota set --user bob 1.5T"]),
    (
        "cluster init",
        &["coffer cluster init --machine a=10.0.0.1 --machine b=10.0.0.2 --machine c=10.0.0.3"],
    ),
    ("cluster add-machine", &["coffer cluster add-machine d=10.0.0.4"]),
    #[cfg(feature = "server")]
    (
        "cluster restore",
        &[
            "coffer cluster restore /mnt/backup --key backup.key --machine r1=10.0.0.4 --machine r2=10.0.0.5 --machine r3=10.0.0.6",
        ],
    ),
    ("cluster set purge-hold", &["coffer cluster set purge-hold 3d"]),
    ("cluster set retention-rule", &["coffer cluster set retention-rule daily:1y"]),
    ("cluster set retention", &["coffer cluster set retention 30d"]),
    ("cluster auto-replace", &["coffer cluster auto-replace --after 10m --token-out join-token"]),
    ("status", &["coffer status"]),
    ("doctor", &["coffer doctor"]),
    #[cfg(feature = "server")]
    (
        "backup",
        &[
            "coffer backup key backup.key",
            "coffer backup /mnt/backup --to coffer-backup-1-5f0c… --config metadata/config.toml --chunks",
            "coffer backup verify /mnt/backup --key backup.key --dir coffer-cluster",
        ],
    ),
    #[cfg(feature = "server")]
    (
        "member restore",
        &[
            "coffer member restore --config metadata/config.toml --from /mnt/backup --key backup.key",
            "coffer member restore --config metadata/config.toml",
        ],
    ),
];

pub(crate) fn with_examples(mut command: Command) -> Command {
    for (path, lines) in EXAMPLES {
        let text = format!("Examples:\n  {}", lines.join("\n  "));
        let words: Vec<&str> = path.split(' ').collect();
        command = add(command, &words, &text);
    }
    command
}

fn add(command: Command, path: &[&str], text: &str) -> Command {
    match path.split_first() {
        None => command.after_help(text.to_owned()),
        Some((first, rest)) => {
            command.mut_subcommand(first, |subcommand| add(subcommand, rest, text))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::command::Cli;

    /// In a shell pipeline, only the last command is parsed.
    #[test]
    fn all_examples_parse() {
        for (path, lines) in EXAMPLES {
            for line in *lines {
                let typed = line.rsplit(" | ").next().unwrap_or(line);
                let mut words: Vec<String> = Vec::new();
                for (index, part) in typed.split('\'').enumerate() {
                    if index % 2 == 1 {
                        words.push(part.to_owned());
                    } else {
                        words.extend(part.split_whitespace().map(str::to_owned));
                    }
                }
                let parsed = Cli::command().try_get_matches_from(words);
                assert!(parsed.is_ok(), "{path}: {line}: {parsed:?}");
            }
        }
    }
}
