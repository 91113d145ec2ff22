//! The model's history: the state after each step, and how much of it each user sees (S61). Owners see all of it. For
//! other users the model gives a lower bound (`must_see`) and an upper bound (`may_see`).

use std::collections::BTreeSet;

use coffer_model::object::Role;

use super::model::{Grant, Id, Name, Path, State, USERS};
use super::operations::{After, Step};

pub(super) struct History {
    /// Indexed by [`State::time`].
    pub(super) states: Vec<State>,
    /// Every path at which an item has ever existed.
    pub(super) paths: BTreeSet<Path>,
}

impl History {
    pub(super) fn new() -> Self {
        let mut state = State::default();
        for user in USERS {
            state.create_home(user, user);
        }
        Self { states: vec![state], paths: BTreeSet::new() }
    }

    pub(super) fn now(&self) -> &State {
        self.states.last().unwrap()
    }

    pub(super) fn at(&self, After(label): After) -> &State {
        self.states.iter().rfind(|state| state.label <= label).unwrap()
    }

    /// The state after a step that changes nothing.
    pub(super) fn unchanged(&self, step: &Step) -> State {
        State { time: self.states.len(), label: step.label, actor: step.user, ..self.now().clone() }
    }

    pub(super) fn push(&mut self, state: State) {
        self.paths.extend(state.ids().map(|id| state.path(id)));
        self.states.push(state);
    }

    /// The items that have been at a path below `root`, newest first, each with the last state in which it was there
    /// (S16).
    pub(super) fn holders(&self, root: Id, names: &[Name]) -> Vec<(Id, &State)> {
        let mut seen = BTreeSet::new();
        let held =
            self.states.iter().rev().filter_map(|state| Some((state.descend(root, names)?, state)));
        held.filter(|(id, _)| seen.insert(*id)).collect()
    }

    /// The versions, as (item, index), that have been at a path, including in the middle of a step.
    pub(super) fn versions_held(&self, root: Id, names: &[Name]) -> BTreeSet<(Id, usize)> {
        let mut held = BTreeSet::new();
        for step in self.states.windows(2).filter(|step| root < step[1].items.len()) {
            for id in possible_items(step, root, names) {
                held.extend((0..step[1].items[id].versions.len()).map(|index| (id, index)));
            }
        }
        held
    }

    /// Whether the user must see the item's history at `time`: they have had access ever since, through the same grant,
    /// a new grant further down, or one gained when the item moved or lost its restriction.
    pub(super) fn must_see(&self, user: Name, id: Id, time: usize) -> bool {
        if sees_everything(self.now(), user, id) {
            return true;
        }
        if id >= self.states[time].items.len() {
            return false;
        }
        let mut held = self.states[time].grants(user, id);
        for state in &self.states[time + 1..] {
            let continues = |new: &Grant, old: &Grant| {
                let is_new = || {
                    let before = self.states[state.time - 1]
                        .items
                        .get(new.list)
                        .and_then(|item| item.list.as_ref());
                    before.is_none_or(|list| !list.members.contains_key(user))
                };
                (new.list, new.principal) == (old.list, old.principal)
                    || new.principal == user && state.is_within(new.list, old.list) && is_new()
            };
            let mut grants = state.grants(user, id);
            grants.retain(|new| {
                let mut below = state.ancestry(id).take_while(|id| *id != new.list);
                let has_arrived = below.any(|id| state.items[id].arrived == state.time);
                held.iter().any(|old| has_arrived || continues(new, old))
            });
            held = grants;
        }
        // A share in the trash is accessible only through a live share that contains it.
        let now = self.now();
        let gives_access = |above| {
            now.is_live(above) && now.can(user, Role::Reader, above) && now.reaches(user, above, id)
        };
        !held.is_empty() && now.ancestry(id).any(gives_access)
    }

    /// [`Self::must_see`] for an item and the folders that led to it from `root`.
    pub(super) fn must_find(&self, user: Name, root: Id, id: Id, then: &State) -> bool {
        let mut ancestors = then.ancestry(id).take_while(|id| *id != root).chain([root]);
        ancestors.all(|id| self.must_see(user, id, then.time))
    }

    /// [`Self::must_see`] for a removed item in the trash of `root`.
    pub(super) fn must_list_in_trash(&self, user: Name, root: Id, id: Id) -> bool {
        let before = self.now().items[id].removed.unwrap() - 1;
        let mut ancestors = self.now().ancestry(id).take_while(|id| *id != root).chain([root]);
        ancestors.all(|id| self.must_see(user, id, before))
    }

    /// Whether the user may see the item's history at `time`: they have had uninterrupted access to it, or to one of
    /// its ancestors, ever since.
    pub(super) fn may_see(&self, user: Name, id: Id, time: usize) -> bool {
        let (then, since) = (&self.states[time], &self.states[time..]);
        then.ancestry(id).any(|above| {
            since.iter().any(|state| sees_everything(state, user, above))
                || then.reaches(user, above, id)
                    && since.iter().all(|state| keeps_history(state, user, above))
        })
    }

    /// [`Self::may_see`] for a version, at the moment when it was replaced or removed.
    pub(super) fn may_see_version(&self, user: Name, id: Id, index: usize) -> bool {
        let now = self.now();
        let replaced = now.items[id].versions.get(index + 1).map(|next| next.time);
        let removed = now.ancestry(id).find_map(|id| now.items[id].removed);
        self.may_see(user, id, replaced.or(removed).unwrap_or(now.time))
    }
}

/// The items that a path can resolve to if each component may be looked up in a different one of `states`.
pub(super) fn possible_items(states: &[State], root: Id, names: &[Name]) -> Vec<Id> {
    let mut found = vec![root];
    for name in names {
        for folder in std::mem::take(&mut found) {
            for state in states {
                if let Some(id) = state.child(folder, name)
                    && !found.contains(&id)
                {
                    found.push(id);
                }
            }
        }
    }
    found
}

/// Whether the user's access counts as uninterrupted in `state`. A revocation that a group admin can still undo does
/// not interrupt it.
fn keeps_history(state: &State, user: Name, id: Id) -> bool {
    let mut revoked = state.lists(id).into_iter().flat_map(|(_, list)| list.revoked.keys());
    state.can(user, Role::Reader, id) || revoked.any(|who| state.membership(user, who).is_some())
}

/// Whether the user sees the item's whole history: its owner does, and so does a group's admin outside restricted
/// folders.
fn sees_everything(state: &State, user: Name, id: Id) -> bool {
    state.path(id)[0] == user || state.owns(user, id) && !state.is_restricted(id)
}
