//! Predicts each operation's effect on the model, and when it must be rejected.

mod copy;
mod restore;

use coffer_model::object::Role;

use super::history::History;
use super::model::{GROUPS, Id, List, Name, PUBLIC, Path, Place, State};
use super::operations::{ListChange, Operation, Step};

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Expect {
    Success,
    /// The step fails and changes nothing.
    Rejection,
    /// Success or rejection, depending on keys or on history that the user may not see.
    Either,
    /// The step takes effect, but reports skipped items.
    Partial,
    /// The model cannot predict the effect. The step must not report tampering or a conflict, and ends the run.
    Unspecified,
}

/// The expected outcome, and the state if the step takes effect.
pub(super) fn predict(history: &History, step: &Step) -> (Expect, State) {
    let (state, user) = (history.unchanged(step), step.user);
    let mut change = Change { history, state, user };
    (change.apply(step).unwrap_or(Expect::Rejection), change.state)
}

/// A step in progress. Its methods return `None` for a rejection.
struct Change<'a> {
    history: &'a History,
    state: State,
    user: Name,
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

impl Change<'_> {
    fn apply(&mut self, step: &Step) -> Option<Expect> {
        let (history, now, user) = (self.history, self.history.now(), self.user);
        match &step.operation {
            Operation::Mkdir(path) => {
                let (parent, name) = self.slot(path)?;
                require(now.child(parent, name).is_none())?;
                self.state.create(parent, name);
            }
            Operation::Put(path) | Operation::Save(path) => self.put(path, &step.content(0))?,
            Operation::Edit(path) | Operation::Patch(path) => {
                let id = self.open(path, Role::Writer)?;
                let (old, new) = (now.content(id)?, step.content(0));
                let rest = old.get(1 + new.len()..).unwrap_or_default();
                self.state.write(id, [old.get(..1).unwrap_or(&[0]), &new, rest].concat().into());
            }
            Operation::Move(from, to) if from == to => return Some(Expect::Either),
            Operation::Move(from, to) => self.rename(from, to)?,
            Operation::Copy(from, to, concurrent_change) => {
                return self.copy_path(from, to, *concurrent_change);
            }
            Operation::Remove(path) => self.state.remove(self.removable(path)?),
            Operation::List(path, change) => return self.change_list(path, *change),
            Operation::CreateGroup(group) => self.state.create_home(group, user),
            Operation::Membership(group, who, role) => self.change_group(group, who, *role)?,
            Operation::RotateKeys(path) => {
                let id = self.open(path, Role::Writer)?;
                require(
                    now.list(id)
                        .is_none_or(|list| list.has_admin() && now.can(user, Role::Admin, id)),
                )?;
            }
            Operation::Sync(path, files) => return self.sync(path, files, step),
            Operation::Pull(path) => {
                if matches!(now.resolve(user, path), Place::ShareAncestor(_)) {
                    return Some(Expect::Either);
                }
                let id = self.open(path, Role::Reader).filter(|id| now.is_folder(*id))?;
                require(self.can_throughout(Role::Reader, id))?;
            }
            Operation::Publish(path) => self.publish(path)?,
            Operation::Unpublish(name) => self.state.remove(self.removable(&[user, PUBLIC, name])?),
            Operation::Undelete(path) => return self.undelete(path),
            Operation::Untrash(path, step, to) => return self.untrash(path, history.at(*step), to),
            Operation::Revert(path) => {
                let id = self.open(path, Role::Writer).filter(|id| !now.is_folder(*id));
                let Some([.., _, last]) = id.map(|id| &now.items[id].versions[..]) else {
                    return Some(Expect::Unspecified);
                };
                let then = &history.states[last.time - 1];
                return self.restore(
                    id?,
                    then,
                    (path, path),
                    history.must_see(user, id?, then.time),
                );
            }
            Operation::Restore(path, step) => {
                let (then, (base, root)) = (history.at(*step), now.start(user, path)?);
                let id = then.descend(root, &path[base.len()..]);
                let Some(id) = id.filter(|_| self.is_plain(path) && now.keeps(then.time)) else {
                    return Some(Expect::Unspecified);
                };
                return self.restore(
                    id,
                    then,
                    (path, path),
                    history.must_find(user, root, id, then),
                );
            }
            Operation::Rollback(path, step) => return self.roll_back(path, history.at(*step)),
            Operation::Purge(path) => {
                let place = now.resolve(user, path);
                let id = place.item().filter(|id| now.owns(user, *id))?;
                // An individually shared file has no accessible parent directory for the request to name.
                require(place != Place::Root(id) || now.is_folder(id))?;
                self.state.purged = self.state.time;
            }
            Operation::Keep(path) => {
                self.open(path, Role::Reader)
                    .filter(|id| now.is_folder(*id) && now.owns(user, *id))?;
            }
            Operation::Lose(lost) => return Some(predict(history, lost).0),
            Operation::Expire => self.state.is_expired = true,
            Operation::Login | Operation::Check | Operation::Past(_) => {}
        }
        Some(Expect::Success)
    }

    fn open(&self, path: &[Name], role: Role) -> Option<Id> {
        self.state.resolve(self.user, path).item().filter(|id| self.state.can(self.user, role, *id))
    }

    fn can_throughout(&self, role: Role, id: Id) -> bool {
        self.state.subtree(id).into_iter().all(|id| self.state.can(self.user, role, id))
    }

    /// Whether the path resolves through the outermost share on it, as paths into the past always do.
    fn is_plain(&self, path: &[Name]) -> bool {
        let mut roots = self.state.roots(self.user).into_iter();
        roots.find(|(stored, _)| path.starts_with(stored)) == self.state.start(self.user, path)
    }

    /// Whether the user is barred from moving or removing the item: only owners may if it is or contains a restricted
    /// item (S57).
    fn is_pinned(&self, id: Id) -> bool {
        let is_restricted = |id| self.state.list(id).is_some_and(|list| list.restricted);
        !self.state.owns(self.user, id) && self.state.subtree(id).into_iter().any(is_restricted)
    }

    /// The folder and name of a path whose entry the user may create, replace or remove.
    fn slot(&self, path: &[Name]) -> Option<(Id, Name)> {
        let parent = match self.state.resolve(self.user, path) {
            Place::Entry(id) if !self.is_pinned(id) => self.state.items[id].parent?,
            Place::Missing(parent, names) if names.len() == 1 => parent,
            _ => return None,
        };
        self.state.can(self.user, Role::Writer, parent).then_some((parent, *path.last()?))
    }

    fn removable(&self, path: &[Name]) -> Option<Id> {
        let (parent, name) = self.slot(path)?;
        self.state.child(parent, name)
    }

    fn create_parents(&mut self, path: &[Name]) -> Option<()> {
        if let Place::Missing(mut current, names) = self.state.resolve(self.user, path) {
            require(self.state.can(self.user, Role::Writer, current))?;
            for name in &names[..names.len() - 1] {
                current = self.state.create(current, name);
            }
        }
        Some(())
    }

    fn put(&mut self, path: &[Name], content: &[u8]) -> Option<()> {
        let id = if self.state.resolve(self.user, path).item().is_some() {
            self.open(path, Role::Writer).filter(|id| !self.state.is_folder(*id))?
        } else {
            let (parent, name) = self.slot(path)?;
            self.state.create(parent, name)
        };
        self.state.write(id, content.into());
        Some(())
    }

    fn rename(&mut self, from: &[Name], to: &[Name]) -> Option<()> {
        let (id, (parent, name)) = (self.removable(from)?, self.slot(to)?);
        require(from[0] == to[0] && !to.starts_with(from) && !self.state.is_within(parent, id))?;
        if let Some(target) = self.state.child(parent, name) {
            require(target != id && self.state.is_folder(target) == self.state.is_folder(id))?;
            require(self.state.children(target).next().is_none())?;
        }
        self.state.link(id, parent, name);
        Some(())
    }

    fn change_list(&mut self, path: &[Name], change: ListChange) -> Option<Expect> {
        require(path.len() > 1)?;
        let (now, owner) = (self.history.now(), path[0]);
        let Some(id) = self.open(path, Role::Admin) else {
            return self.change_list_as_group_admin(path, change);
        };
        let excludes_group = GROUPS.contains(&owner) && now.is_restricted(id);
        let admin = if excludes_group { self.user } else { owner };
        let first = || List { members: [(admin, Role::Admin)].into(), ..List::default() };
        let mut list = self.state.list(id).cloned().unwrap_or_else(first);
        let mut expect = Expect::Success;
        match change {
            ListChange::Share(who, role) => {
                // Only a member can rotate the group's key.
                if now.list(now.home(who)?)?.has_leaver && now.membership(self.user, who).is_none()
                {
                    expect = Expect::Either;
                }
                require(list.members.insert(who, role).is_none() || who != owner)?;
            }
            ListChange::Unshare(who) => {
                list.members.remove(who)?;
                require(who != owner || excludes_group)?;
            }
            ListChange::Restrict(true) => {
                if !list.restricted && GROUPS.contains(&owner) {
                    list.members.remove(owner);
                }
                list.members.entry(self.user).or_insert(Role::Admin);
                list.restricted = true;
            }
            ListChange::Restrict(false) => {
                if std::mem::take(&mut list.restricted) {
                    // The key is encrypted to the enclosing share, which the user must be able to see.
                    let (enclosing, _) = now.lists(now.items[id].parent?)[0];
                    let is_private = now.home(owner) == Some(enclosing) && !GROUPS.contains(&owner);
                    require(is_private || now.can(self.user, Role::Reader, enclosing))?;
                    self.state.items[id].arrived = self.state.time;
                }
            }
        }
        require(list.has_admin())?;
        list.revoked.clear();
        self.state.items[id].list = Some(List { path: path.to_vec(), ..list });
        Some(expect)
    }

    /// A group's admin can revoke access to a restricted folder in its home, and undo that until the key is rotated (S64).
    fn change_list_as_group_admin(&mut self, path: &[Name], change: ListChange) -> Option<Expect> {
        let now = self.history.now();
        let id = now.resolve(self.user, path).item()?;
        require(now.owns(self.user, id) && now.list(id).is_some())?;
        match change {
            ListChange::Unshare(who) => {
                let mut expect = None;
                for id in now.subtree(id) {
                    if let Some(list) = &mut self.state.items[id].list
                        && let Some(role) = list.members.remove(who)
                    {
                        list.revoked.insert(who, role);
                        expect = Some(Expect::Success);
                    }
                }
                expect
            }
            ListChange::Share(who, role) => {
                let list = self.state.items[id].list.as_mut()?;
                require(list.revoked.remove(who)? == role)?;
                let was_alone =
                    list.restricted && list.members.is_empty() && list.revoked.is_empty();
                list.members.insert(who, role);
                Some(if was_alone { Expect::Success } else { Expect::Either })
            }
            ListChange::Restrict(_) => None,
        }
    }

    fn change_group(&mut self, group: Name, who: Name, role: Option<Role>) -> Option<()> {
        let home = self.state.home(group)?;
        let leaves = (who, role) == (self.user, None);
        require(self.state.owns(self.user, home) || leaves)?;
        let List { members, has_leaver, .. } = self.state.items[home].list.as_mut()?;
        *has_leaver = leaves;
        match role {
            Some(role) => _ = members.insert(who, role),
            None => _ = members.remove(who)?,
        }
        require(members.values().any(|role| *role == Role::Admin))
    }

    fn sync(&mut self, path: &[Name], files: &[Path], step: &Step) -> Option<Expect> {
        self.create_parents(path)?;
        let root = match self.state.resolve(self.user, path) {
            Place::Missing(parent, names) => self.state.create(parent, names[0]),
            _ => self.open(path, Role::Reader).filter(|id| self.state.is_folder(*id))?,
        };
        require(
            self.state.subtree(root).iter().any(|id| self.state.can(self.user, Role::Writer, *id)),
        )?;
        if !self.can_throughout(Role::Writer, root)
            || self.state.children(root).any(|id| self.is_pinned(id))
        {
            return Some(Expect::Unspecified);
        }
        let (mut kept, mut updated) = (vec![root], self.state.clone());
        for (index, file) in files.iter().enumerate() {
            let mut current = root;
            for (depth, name) in file.iter().enumerate() {
                let fits = |id: &Id| self.state.is_folder(*id) == (depth + 1 < file.len());
                let existing = self.state.child(current, name).filter(fits);
                current = existing.unwrap_or_else(|| self.state.create(current, name));
                kept.push(current);
            }
            self.state.write(current, step.content(index).into());
            if updated.subtree(root).contains(&current) {
                updated.write(current, step.content(index).into());
            }
        }
        // While the source lacks a restricted or shared item, only existing files change.
        let is_protected =
            |list: &List| list.restricted || list.members.keys().any(|who| *who != path[0]);
        let mut missing = updated.subtree(root).into_iter().filter(|id| !kept.contains(id));
        if missing.any(|id| updated.list(id).is_some_and(is_protected)) {
            self.state = updated;
            return Some(Expect::Partial);
        }
        self.keep_only(&kept);
        Some(Expect::Success)
    }

    /// Removes every child of the `kept` folders that is not itself in `kept`.
    fn keep_only(&mut self, kept: &[Id]) {
        let children: Vec<Id> = kept.iter().flat_map(|id| self.state.children(*id)).collect();
        for id in children.into_iter().filter(|id| !kept.contains(id)) {
            self.state.remove(id);
        }
    }

    fn publish(&mut self, path: &[Name]) -> Option<()> {
        let user = self.user;
        require(path.len() > 1 && !path.starts_with(&[user, PUBLIC]))?;
        let source =
            self.open(path, Role::Admin).filter(|id| self.can_throughout(Role::Admin, *id))?;
        let target = [user, PUBLIC, path.last()?];
        self.create_parents(&target)?;
        let (public, name) = self.slot(&target)?;
        let (members, path) = ([(user, Role::Admin)].into(), vec![user, PUBLIC]);
        self.state.items[public].list =
            Some(List { members, restricted: true, public: true, path, ..List::default() });
        let copies = self.copy(source, public, name);
        self.keep_only(&copies);
        Some(())
    }

    /// Copies the items that differ from `source`. Returns the counterpart of every source item.
    fn copy(&mut self, source: Id, parent: Id, name: Name) -> Vec<Id> {
        let now = self.history.now();
        let existing =
            self.state.child(parent, name).filter(|id| now.is_folder(*id) == now.is_folder(source));
        let copy = existing.unwrap_or_else(|| self.state.create(parent, name));
        if let Some(content) = now.content(source)
            && self.state.content(copy) != Some(content)
        {
            self.state.write(copy, content.to_vec().into());
        }
        let child_copies =
            now.children(source).flat_map(|id| self.copy(id, copy, now.items[id].name));
        child_copies.chain([copy]).collect()
    }
}
