//! Predicts restores: from the trash, by version, and of a whole folder.

use std::rc::Rc;

use coffer_model::object::Role;

use super::{Change, Expect, require};
use crate::tests::combined::history::possible_items;
use crate::tests::combined::model::{Id, Name, PUBLIC, Place, State};

impl Change<'_> {
    pub(super) fn undelete(&mut self, path: &[Name]) -> Option<Expect> {
        let (history, user) = (self.history, self.user);
        require(matches!(self.state.resolve(user, path), Place::Missing(..)))?;
        let (base, root) = history.now().start(user, path)?;
        let names = &path[base.len()..];
        let (holders, possible_items) =
            (history.holders(root, names), possible_items(&history.states, root, names));
        // A trashed item also has this path if its folder was moved here later. Which of the two is restored is
        // unspecified.
        let now = history.now();
        let came_later = |id: &Id| {
            let before = now.items[*id].removed.map(|time| &history.states[time - 1]);
            before.is_some_and(|state| state.descend(root, names) != Some(*id))
        };
        if holders.len() != possible_items.len()
            || holders.len() > 1 && possible_items.iter().any(came_later)
        {
            return Some(Expect::Unspecified);
        }
        let &(id, then) = holders.first()?;
        let is_visible = history.must_find(user, root, id, then);
        // A rollback may have reverted the item just before it left the path.
        let count = |state: &State| state.items[id].versions.len();
        let was_reverted =
            history.states.get(then.time + 1).is_some_and(|next| count(next) > count(then));
        if was_reverted || !is_visible && holders.len() > 1 {
            return Some(Expect::Unspecified);
        }
        self.restore(id, then, (path, path), is_visible)
    }

    pub(super) fn untrash(
        &mut self,
        path: &[Name],
        removal: &State,
        to: &[Name],
    ) -> Option<Expect> {
        let (history, now) = (self.history, self.history.now());
        let root = now.start(self.user, path)?;
        let mut rows = now.ids().filter(|id| {
            now.items[*id].removed == Some(removal.time)
                && now.is_within(*id, root.1)
                && now.path_from(root, *id) == path
        });
        let id = rows.next()?;
        if rows.next().is_some() || path[0] != to[0] {
            return Some(Expect::Unspecified);
        }
        self.restore(id, now, (path, to), history.must_list_in_trash(self.user, root.1, id))
    }

    /// Restores an item with the content it had `then` (S15 to S17).
    pub(super) fn restore(
        &mut self,
        id: Id,
        then: &State,
        (path, to): (&[Name], &[Name]),
        is_visible: bool,
    ) -> Option<Expect> {
        let now = self.history.now();
        self.create_parents(to)?;
        let has_new_parents = self.state.items.len() > now.items.len();
        let mut may_widen = true;
        if path[..path.len() - 1] == to[..to.len() - 1] {
            // New parents are restricted where their originals are, from the top down.
            let new = now.items.len()..self.state.items.len();
            let originals: Vec<Id> = then.ancestry(id).skip(1).take(new.len() + 1).collect();
            let existing = now.resolve(self.user, &to[..to.len() - 1 - new.len()]).item();
            may_widen = !then.is_folder(id) && existing == originals.last().copied();
            for (index, (new, original)) in new.zip(originals.iter().rev().skip(1)).enumerate() {
                let depth = to.len() - (self.state.items.len() - now.items.len()) + index;
                may_widen &= self.restrict_like(*original, new, &to[..depth])
                    == now.excludes_others(*original);
            }
        }
        let version = then.items[id].versions.len().saturating_sub(1);
        let allowed = self
            .put_back(id, then, to, may_widen)
            .filter(|_| self.history.may_see_version(self.user, id, version));
        match allowed {
            Some(expect) if is_visible => Some(expect),
            // A failed restore may leave the new parents behind.
            _ if has_new_parents => Some(Expect::Unspecified),
            Some(_) => Some(Expect::Either),
            None => None,
        }
    }

    fn put_back(&mut self, id: Id, then: &State, to: &[Name], may_widen: bool) -> Option<Expect> {
        let (now, user) = (self.history.now(), self.user);
        let is_current = then.items[id].versions.len() == now.items[id].versions.len();
        if now.resolve(user, to).item() == Some(id) {
            if is_current {
                return Some(Expect::Either);
            }
        } else {
            let (before, is_pinned) = (self.state.clone(), self.is_pinned(id));
            let mut is_copied = now.is_live(id);
            if !is_copied {
                let (parent, name) = self.slot(to)?;
                self.state.link(id, parent, name);
                let widens = self.widens(id, id);
                require(may_widen || !widens)?;
                is_copied = widens && !is_current;
            }
            // A file that is live elsewhere is copied, and so is one whose later versions must stay hidden.
            if is_copied {
                self.state = before;
                let content = Some(then.content(id)?.to_vec().into());
                let copy = self.place_copy(id, content, to, self.state.resolve(user, to))?;
                require(may_widen || !self.widens(id, copy))?;
                return Some(Expect::Success);
            }
            require(now.can(user, Role::Writer, now.items[id].parent?))?;
            require(now.items[id].removed.is_some() || !is_pinned)?;
        }
        if !is_current {
            require(self.state.can(user, Role::Writer, id))?;
            self.state.write(id, Rc::clone(then.content(id)?));
        }
        Some(Expect::Success)
    }

    /// Whether `placed` has readers that `original` did not have before the step.
    fn widens(&self, original: Id, placed: Id) -> bool {
        let before = self.history.now().audience(original);
        let is_new = |name: &Name| *name != self.user && !before.contains(name);
        !before.contains(PUBLIC) && self.state.audience(placed).iter().any(is_new)
    }

    /// Predicts `restore --at` of a folder (S53).
    pub(super) fn roll_back(&mut self, path: &[Name], then: &State) -> Option<Expect> {
        let (history, now, user) = (self.history, self.history.now(), self.user);
        let (base, root) = now.start(user, path)?;
        if !then.is_live(root) || !self.is_plain(path) || !now.keeps(then.time) {
            return Some(Expect::Unspecified);
        }
        let Some(folder) = then.descend(root, &path[base.len()..]) else {
            return (path[0] != user).then_some(Expect::Unspecified);
        };
        require(then.is_folder(folder))?;
        let current = now.resolve(user, path).item();
        let wanted = then.subtree(folder);
        let touched: Vec<Id> =
            wanted.iter().chain(&current).flat_map(|id| now.subtree(*id)).collect();
        if touched.iter().all(|id| !now.can(user, Role::Writer, *id)) && current == Some(folder) {
            // Without write access the rollback changes nothing, and succeeds only if nothing differs.
            return Some(Expect::Either);
        }
        if !history.may_see(user, folder, then.time) {
            // A grant also reveals the state just before it.
            let granted = history.states[then.time..]
                .iter()
                .find(|it| history.may_see(user, folder, it.time))?;
            let shape = |state: &State| -> Vec<_> {
                state
                    .subtree(folder)
                    .into_iter()
                    .map(|id| (id, state.path(id), state.items[id].versions.len()))
                    .collect()
            };
            require(shape(granted) == shape(then))?;
        }
        let is_free = |id: &Id| {
            let stays = *id == folder && current == Some(folder);
            now.can(user, Role::Writer, *id)
                && (stays
                    || !self.is_pinned(*id)
                        && now.can(user, Role::Writer, now.items[*id].parent.unwrap()))
        };
        // An item stays in a removed restricted folder if it was changed there.
        let may_stay = |id: &Id| {
            let is_lost = |above| {
                !now.is_live(above) && now.excludes_others(above) && !wanted.contains(&above)
            };
            now.ancestry(*id).skip(1).any(is_lost)
        };
        if !touched.iter().all(is_free)
            || wanted.iter().any(may_stay)
            || !wanted.iter().all(|id| history.must_find(user, root, *id, then))
        {
            return Some(Expect::Unspecified);
        }
        let has_moved_out =
            |id| now.is_live(id) && !current.is_some_and(|current| now.is_within(id, current));
        if current != Some(folder) {
            let (parent, name) = self.slot(path)?;
            require(!has_moved_out(folder))?;
            self.state.link(folder, parent, name);
        }
        let (mut kept, mut expect) = (vec![folder], Expect::Success);
        for &id in &wanted[1..] {
            let (parent, name) = (then.items[id].parent?, then.items[id].name);
            if !kept.contains(&parent) || has_moved_out(id) {
                expect = Expect::Partial;
                continue;
            }
            kept.push(id);
            self.state.link(id, parent, name);
            if let Some(content) = then.content(id)
                && !Rc::ptr_eq(content, now.content(id)?)
            {
                self.state.write(id, Rc::clone(content));
            }
        }
        self.keep_only(&kept);
        Some(expect)
    }
}
