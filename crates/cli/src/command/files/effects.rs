//! Prints the side effects of `cp`, `mv` and `restore`, such as access changes: before the command runs, after it, or
//! as JSON.

use coffer_client::{AccessEffect, Effects};
use coffer_model::name::{RemotePath, UserName};
use serde_json::{Value, json};

use crate::context::Console;
use crate::ui::output;

/// Prints who is about to gain access.
pub(crate) fn announce(planned: &[AccessEffect]) {
    for effect in planned {
        print_access_change(&effect.path, &effect.gained, "will gain access");
    }
}

/// Prints a command's effects, except the gains that were already `announced`.
pub(crate) fn report(done: &Effects, announced: &[AccessEffect]) {
    for effect in &done.access {
        print_access_change(&effect.path, &effect.lost, "lost access");
        if !announced.contains(effect) {
            print_access_change(&effect.path, &effect.gained, "gained access");
        }
    }
    for path in &done.restricted {
        output::remark(&format!(
            "{path} is restricted because its original is; `coffer share` gives others access"
        ));
    }
    report_skipped(done);
}

/// Prints who would lose or gain access.
pub(crate) fn report_planned(planned: &[AccessEffect]) {
    for effect in planned {
        print_access_change(&effect.path, &effect.lost, "would lose access");
        print_access_change(&effect.path, &effect.gained, "would gain access");
    }
}

/// Prints the planned effects, and adds them to the JSON `result`.
pub(crate) fn report_dry_run(console: &Console, planned: &Effects, mut result: Value) {
    report_planned(&planned.access);
    for path in &planned.restricted {
        output::remark(&format!("{path} would be restricted because its original is"));
    }
    for path in &planned.removed {
        output::remark(&format!("{path} would go to the trash"));
    }
    report_skipped(planned);
    result["applied"] = false.into();
    console.report_status(&with_effects(result, planned), "dry run: nothing was changed");
}

pub(crate) fn with_effects(mut result: Value, effects: &Effects) -> Value {
    result["access"] = access_json(&effects.access);
    result["restricted"] = paths_json(&effects.restricted);
    result["removed"] = paths_json(&effects.removed);
    result["skipped"] = paths_json(&effects.skipped);
    result
}

pub(crate) fn access_json(effects: &[AccessEffect]) -> Value {
    let row = |AccessEffect { path, lost, gained }: &AccessEffect| json!({ "path": path.exact(), "lost": names(lost), "gained": names(gained) });
    effects.iter().map(row).collect()
}

pub(crate) fn paths_json(paths: &[RemotePath]) -> Value {
    paths.iter().map(RemotePath::exact).collect()
}

fn report_skipped(effects: &Effects) {
    for path in &effects.skipped {
        output::remark(&format!("{path}: skipped, because it is not shared with you"));
    }
}

fn print_access_change(path: &RemotePath, users: &[UserName], change: &str) {
    if !users.is_empty() {
        output::remark(&format!("{path}: {} {change}", names(users).join(", ")));
    }
}

fn names(users: &[UserName]) -> Vec<&str> {
    users.iter().map(UserName::as_str).collect()
}
