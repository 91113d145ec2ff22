use clap::{Parser, ValueEnum};

use super::*;

#[test]
fn every_visible_command_is_in_exactly_one_group() {
    let all = Cli::command();
    let visible = all.get_subcommands().filter(|command| !command.is_hide_set());
    let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
    let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    visible.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, visible);
}

#[test]
fn help_shows_the_groups_and_hides_previous_names() {
    command_line().debug_assert();
    let help = command_line().render_help().to_string();
    for shown in ["\nFiles:\n  put, upload ", "\n  smoke-test ", "--route", "Exit codes:"] {
        assert!(help.contains(shown), "{shown}: {help}");
    }
    for hidden in ["\n  found ", "\n  order ", "\n  users ", "\n  join ", "\n  try ", "--path"] {
        assert!(!help.contains(hidden), "{hidden}: {help}");
    }
}

#[test]
fn completions_and_man_pages_have_the_new_names() {
    for shell in clap_complete::Shell::value_variants() {
        let mut text = Vec::new();
        clap_complete::generate(*shell, &mut command_line(), "coffer", &mut text);
        assert!(String::from_utf8(text).unwrap().contains("renew-certs"), "{shell}");
    }
    let dir = tempfile::tempdir().unwrap();
    crate::command::manual::man_pages(dir.path()).unwrap();
    assert!(dir.path().join("coffer-cluster-init.1").exists());
}

/// Parses a command line and returns its normalised debug representation.
fn parsed(line: &str) -> String {
    let words = std::iter::once("coffer").chain(line.split(' '));
    let cli = Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{line}: {error}"));
    format!("{:?} {:?}", cli.global, cli.command.resolved())
}

#[test]
fn previous_and_new_spellings_mean_the_same() {
    for (previous, new) in [
        (
            "found --machine a=h --machine b=i --also x --by-invite --port 9 --dir d",
            "cluster init --machine a=h --machine b=i --san x --invite-only --port 9 --dir d",
        ),
        ("found --machine a=h", "cluster init --machine a=h"),
        ("found --renew --moved a=h --also x", "cluster renew-certs --moved a=h --san x"),
        (
            "found --add a=h --member --also x --port 9",
            "cluster add-machine a=h --member --san x --port 9",
        ),
        ("users --admin k", "user list --admin-key k"),
        ("audit log --verify --admin k", "audit log --verify --admin-key k"),
        ("find --min-size 1048576", "find --min-size 1M"),
        ("order invite --expires 1d", "user invite --expires 1d"),
        ("order suspend bob --sign-to p", "user suspend bob --proposal p"),
        ("order resume bob", "user resume bob"),
        ("order quota --user bob 1.5G --dir d", "quota set --user bob 1.5G --dir d"),
        ("order quota none --json", "quota --json set none"),
        ("order retention 2w", "cluster set retention 2w"),
        ("order registration invited", "cluster set registration invited"),
        ("join policy", "cluster auto-replace"),
        ("join policy --off", "cluster auto-replace --off"),
        ("join policy --silent 9m --token-out t", "cluster auto-replace --after 9m --token-out t"),
        ("try --account a --admin k", "smoke-test --account a --admin-key k"),
        ("session end 5f0c", "session revoke 5f0c"),
        ("admin new-authority d", "admin ca create d"),
        ("admin authority c --admin k", "admin ca trust c --admin-key k"),
        ("admin sign p --sign-to q", "admin sign p --proposal q"),
        ("--path direct cat /a/b", "--route direct cat /a/b"),
        ("cat /a/b --path=gateway", "cat /a/b --route=gateway"),
        ("publish /a/b --about x", "publish /a/b --description x"),
        ("layout apply --anew", "layout apply --re-sign"),
        ("passwd --new-keys", "passwd --rotate-keys"),
        ("put a /a/b", "upload a /a/b"),
        ("get /a/b a", "download /a/b a"),
        ("versions /a/b", "history /a/b"),
        ("session list", "session ls"),
        ("group list", "group ls"),
        ("node list", "node ls"),
        ("member list", "member ls"),
        ("admin list", "admin ls"),
        ("users", "user ls"),
        ("whoami --verbose", "whoami -v"),
    ] {
        assert_eq!(parsed(previous), parsed(new), "{new}");
    }
}

#[test]
fn quota_still_shows_groups_named_like_subcommands() {
    for group in ["set", "help", "sets"] {
        assert_eq!(parsed(&format!("quota {group}")), parsed(&format!("quota -- {group}")));
    }
    assert!(Cli::try_parse_from(["coffer", "quota", "set", "--user", "bob"]).is_err());
}
