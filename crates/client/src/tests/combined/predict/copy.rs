//! Predicts copies, including those into a folder that is concurrently renamed or removed.

use std::rc::Rc;

use coffer_model::object::Role;

use super::{Change, Expect, require};
use crate::tests::combined::model::{GROUPS, Id, List, Name, Place, join};
use crate::tests::combined::operations::ConcurrentChange;

impl Change<'_> {
    pub(super) fn copy_path(
        &mut self,
        from: &[Name],
        to: &[Name],
        concurrent: Option<ConcurrentChange>,
    ) -> Option<Expect> {
        let now = self.history.now();
        let source = self.open(from, Role::Reader)?;
        require(!now.is_folder(source) || !to.starts_with(from))?;
        let Some(concurrent) = concurrent else {
            if now.is_folder(source) {
                self.create_parents(to)?;
            }
            return self.copy_to(source, to);
        };
        let (parent_path, name) = (&to[..to.len() - 1], to[to.len() - 1]);
        let is_free =
            matches!(now.resolve(self.user, to), Place::Missing(_, names) if names.len() == 1);
        let parent = self.removable(parent_path).filter(|id| now.can(self.user, Role::Writer, *id));
        let Some(parent) = parent.filter(|_| is_free && now.children(source).next().is_some())
        else {
            return Some(Expect::Unspecified);
        };
        match concurrent {
            ConcurrentChange::Remove => {
                self.state.create(parent, name);
                self.state.remove(parent);
                Some(Expect::Partial)
            }
            ConcurrentChange::Rename(new) => {
                let renamed = join(&parent_path[..parent_path.len() - 1], new);
                let is_free = matches!(now.resolve(self.user, &renamed), Place::Missing(..));
                if !is_free || self.rename(parent_path, &renamed).is_none() {
                    return Some(Expect::Unspecified);
                }
                self.copy_to(source, &join(&renamed, name)).or(Some(Expect::Unspecified))
            }
        }
    }

    fn copy_to(&mut self, source: Id, to: &[Name]) -> Option<Expect> {
        let now = self.history.now();
        let copy = self.copy_entry(source, to, self.state.resolve(self.user, to))?;
        let (mut expect, mut pending) = (Expect::Success, vec![(source, copy, to.to_vec())]);
        while let Some((source, copy, path)) = pending.pop() {
            for id in now.children(source) {
                if !now.can(self.user, Role::Reader, id) {
                    expect = Expect::Partial;
                    continue;
                }
                let (name, path) = (now.items[id].name, join(&path, now.items[id].name));
                let place = self
                    .state
                    .child(copy, name)
                    .map_or(Place::Missing(copy, vec![name]), Place::Entry);
                let Some(copy) = self.copy_entry(id, &path, place) else {
                    return Some(Expect::Unspecified);
                };
                pending.push((id, copy, path));
            }
        }
        Some(expect)
    }

    /// Copies one item without its children.
    fn copy_entry(&mut self, source: Id, to: &[Name], place: Place) -> Option<Id> {
        let content = self.history.now().content(source).map(|content| content.to_vec().into());
        self.place_copy(source, content, to, place)
    }

    /// Finds or creates the counterpart of `original`, and writes a file's content to it.
    pub(super) fn place_copy(
        &mut self,
        original: Id,
        content: Option<Rc<[u8]>>,
        to: &[Name],
        place: Place,
    ) -> Option<Id> {
        let copy = match place {
            Place::Root(id) | Place::Entry(id) => {
                let role = if content.is_some() { Role::Writer } else { Role::Reader };
                require(self.state.is_folder(id) == content.is_none())?;
                self.state.can(self.user, role, id).then_some(id)?
            }
            Place::Missing(parent, names) if names.len() == 1 => {
                require(self.state.can(self.user, Role::Writer, parent))?;
                let copy = self.state.create(parent, names[0]);
                if self.restrict_like(original, copy, to) && content.is_some() {
                    self.state.write(copy, [].into());
                }
                copy
            }
            _ => return None,
        };
        if let Some(content) = content {
            self.state.write(copy, content);
        }
        Some(copy)
    }

    /// Restricts a new item to the user if its original is restricted and the user is an admin there. Returns whether it did.
    pub(super) fn restrict_like(&mut self, original: Id, new: Id, path: &[Name]) -> bool {
        if !self.state.excludes_others(original) || !self.state.can(self.user, Role::Admin, new) {
            return false;
        }
        let owner = if GROUPS.contains(&path[0]) { self.user } else { path[0] };
        let members = [(owner, Role::Admin), (self.user, Role::Admin)].into();
        self.state.items[new].list =
            Some(List { members, restricted: true, path: path.to_vec(), ..List::default() });
        true
    }
}
