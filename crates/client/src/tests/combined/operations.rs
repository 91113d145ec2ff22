//! The script language: the operations, their syntax, and how often each is generated.

use coffer_model::object::Role;

use super::model::{GROUPS, NAMES, Name, PUBLIC, Path, USERS};

/// Weights and templates of generated steps. `generate` fills in the upper-case words.
pub(super) const TEMPLATES: &[(usize, &str)] = &[
    (4, "mkdir NEW"),
    (3, "put NEW"),
    (3, "save NEW"),
    (3, "put ITEM"),
    (3, "save ITEM"),
    (2, "edit ITEM"),
    (2, "patch ITEM"),
    (14, "mv ITEM NEW"),
    (4, "mv ITEM HIDDEN"),
    (3, "put SECRET"),
    (2, "cp ITEM NEW"),
    (1, "cp ITEM ITEM"),
    (2, "cp SECRET NEW"),
    (1, "cp-mv ITEM HIDDEN NAME"),
    (1, "cp-rm ITEM HIDDEN"),
    (8, "rm ITEM"),
    (2, "rm SECRET"),
    (14, "share ITEM PRINCIPAL ROLE"),
    (6, "unshare ITEM PRINCIPAL"),
    (4, "restrict ITEM"),
    (2, "unrestrict ITEM"),
    (3, "add GROUP USER MEMBERSHIP"),
    (3, "remove GROUP USER"),
    (2, "leave GROUP"),
    (4, "rotate ITEM"),
    (1, "rotate FOLDER"),
    (4, "sync NEW FILES"),
    (2, "pull FOLDER"),
    (2, "publish ITEM"),
    (1, "unpublish NAME"),
    (3, "undelete OLD"),
    (4, "untrash ROW"),
    (1, "untrash ROW NEW"),
    (2, "revert ITEM"),
    (4, "restore OLD MOMENT"),
    (6, "rollback FOLDER MOMENT"),
    (2, "purge ITEM"),
    (2, "keep FOLDER"),
    (3, "login"),
    (1, "lose mv ITEM NEW"),
    (1, "lose put ITEM"),
    (1, "lose unshare ITEM PRINCIPAL"),
    (1, "lose remove GROUP USER"),
    (2, "check"),
    (3, "past MOMENT"),
];

/// The state after the step with this label, written `@label`. Labels keep their meaning when a script is shrunk.
#[derive(Clone, Copy)]
pub(super) struct After(pub(super) usize);

#[derive(Clone)]
pub(super) enum Operation {
    Mkdir(Path),
    Put(Path),
    /// Overwrites a file from its second byte on.
    Edit(Path),
    /// `Save` and `Patch` are `Put` and `Edit` through a draft, as in a mount.
    Save(Path),
    Patch(Path),
    Move(Path, Path),
    /// `cp -r`, optionally with a concurrent change to the destination's parent.
    Copy(Path, Path, Option<ConcurrentChange>),
    Remove(Path),
    List(Path, ListChange),
    CreateGroup(Name),
    /// Sets a user's role in a group, or removes the user.
    Membership(Name, Name, Option<Role>),
    RotateKeys(Path),
    /// `sync --delete` from a local folder with these files.
    Sync(Path, Vec<Path>),
    /// `sync --delete` to a local folder, which is then compared with the model.
    Pull(Path),
    Publish(Path),
    Unpublish(Name),
    /// Restores the last item that was at a path.
    Undelete(Path),
    /// Restores the trash entry created by a step, from its listed path to the second path.
    Untrash(Path, After, Path),
    /// Restores a file's previous version by number.
    Revert(Path),
    /// Restores the item that was at a path at a revision.
    Restore(Path, After),
    /// `restore --at` of a folder.
    Rollback(Path, After),
    /// Requests a purge, which [`Self::Expire`] carries out.
    Purge(Path),
    /// Sets a retention rule on a folder that keeps the state after every step.
    Keep(Path),
    /// Gives every home a rule that keeps the state after every fourth step, and lets the retention period pass. Only checks
    /// can follow.
    Expire,
    /// Runs a step, and restores the cluster from a backup taken before it. Everybody logs in again.
    Lose(Box<Step>),
    /// Logs in with a fresh state directory, as on a new machine.
    Login,
    /// Compares everything the user sees with the model.
    Check,
    /// Compares what the user sees with `--at`.
    Past(After),
}

/// A concurrent change to a folder, made just after a copy has created its top directory there.
#[derive(Clone, Copy)]
pub(super) enum ConcurrentChange {
    Rename(Name),
    Remove,
}

#[derive(Clone, Copy)]
pub(super) enum ListChange {
    Share(Name, Role),
    Unshare(Name),
    Restrict(bool),
}

/// One line of a script: `LABEL USER VERB ARGUMENTS`.
#[derive(Clone)]
pub(super) struct Step {
    pub(super) label: usize,
    pub(super) user: Name,
    pub(super) operation: Operation,
    pub(super) line: String,
}

impl Step {
    pub(super) fn parse(line: &str) -> Self {
        let words: Vec<&str> = line.split(' ').collect();
        let after = |word: &str| After(word[1..].parse().unwrap());
        let operation = match words[2..] {
            ["mkdir", path_arg] => Operation::Mkdir(path(path_arg)),
            ["put", path_arg] => Operation::Put(path(path_arg)),
            ["edit", path_arg] => Operation::Edit(path(path_arg)),
            ["save", path_arg] => Operation::Save(path(path_arg)),
            ["patch", path_arg] => Operation::Patch(path(path_arg)),
            ["mv", from, to] => Operation::Move(path(from), path(to)),
            ["cp", from, to] => Operation::Copy(path(from), path(to), None),
            ["cp-mv", from, to, new] => {
                Operation::Copy(path(from), path(to), Some(ConcurrentChange::Rename(name(new))))
            }
            ["cp-rm", from, to] => {
                Operation::Copy(path(from), path(to), Some(ConcurrentChange::Remove))
            }
            ["rm", path_arg] => Operation::Remove(path(path_arg)),
            ["share", path_arg, who, it] => {
                Operation::List(path(path_arg), ListChange::Share(name(who), role(it)))
            }
            ["unshare", path_arg, who] => {
                Operation::List(path(path_arg), ListChange::Unshare(name(who)))
            }
            ["restrict", path_arg] => Operation::List(path(path_arg), ListChange::Restrict(true)),
            ["unrestrict", path_arg] => {
                Operation::List(path(path_arg), ListChange::Restrict(false))
            }
            ["create", group] => Operation::CreateGroup(name(group)),
            ["add", group, who, it] => {
                Operation::Membership(name(group), name(who), Some(role(it)))
            }
            ["remove", group, who] => Operation::Membership(name(group), name(who), None),
            ["leave", group] => Operation::Membership(name(group), name(words[1]), None),
            ["rotate", path_arg] => Operation::RotateKeys(path(path_arg)),
            ["sync", path_arg, files] => {
                Operation::Sync(path(path_arg), files.split(',').map(path).collect())
            }
            ["pull", path_arg] => Operation::Pull(path(path_arg)),
            ["publish", path_arg] => Operation::Publish(path(path_arg)),
            ["unpublish", item] => Operation::Unpublish(name(item)),
            ["undelete", path_arg] => Operation::Undelete(path(path_arg)),
            ["untrash", path_arg, step] => {
                Operation::Untrash(path(path_arg), after(step), path(path_arg))
            }
            ["untrash", path_arg, step, to] => {
                Operation::Untrash(path(path_arg), after(step), path(to))
            }
            ["revert", path_arg] => Operation::Revert(path(path_arg)),
            ["restore", path_arg, step] => Operation::Restore(path(path_arg), after(step)),
            ["rollback", path_arg, step] => Operation::Rollback(path(path_arg), after(step)),
            ["purge", path_arg] => Operation::Purge(path(path_arg)),
            ["keep", path_arg] => Operation::Keep(path(path_arg)),
            ["expire"] => Operation::Expire,
            ["lose", ..] => Operation::Lose(Box::new(Self::parse(&line.replacen(" lose", "", 1)))),
            ["login"] => Operation::Login,
            ["check"] => Operation::Check,
            ["past", step] => Operation::Past(after(step)),
            _ => panic!("invalid step `{line}`"),
        };
        Self {
            label: words[0].parse().unwrap(),
            user: name(words[1]),
            operation,
            line: line.to_owned(),
        }
    }

    pub(super) fn verb(&self) -> &str {
        self.line.split(' ').nth(2).unwrap()
    }

    /// The content of the step's `index`th file. Its length is unique and identifies it in listings. Every fifth step writes
    /// enough to need a chunk.
    pub(super) fn content(&self, index: usize) -> Vec<u8> {
        let length = self.label * 10 + index + if self.label.is_multiple_of(5) { 5000 } else { 0 };
        crate::tests::noise(length, length.to_le_bytes()[0])
    }
}

fn name(word: &str) -> Name {
    let mut known = NAMES.into_iter().chain(USERS).chain(GROUPS).chain([PUBLIC]);
    known.find(|name| *name == word).unwrap_or_else(|| panic!("unknown name `{word}`"))
}

fn path(word: &str) -> Path {
    word.trim_start_matches('/').split('/').map(name).collect()
}

fn role(word: &str) -> Role {
    match word {
        "reader" => Role::Reader,
        "writer" => Role::Writer,
        "admin" => Role::Admin,
        _ => panic!("unknown role `{word}`"),
    }
}
