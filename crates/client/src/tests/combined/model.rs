//! The reference model of one state: a tree of items with access lists, and path resolution per user. It has no keys. A
//! group's members are the access list of its home.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::rc::Rc;

use coffer_model::object::Role;

pub(super) const USERS: [Name; 4] = ["ann", "bob", "cy", "dee"];
pub(super) const GROUPS: [Name; 2] = ["team", "crew"];
pub(super) const NAMES: [Name; 3] = ["a", "b", "c"];
pub(super) const PUBLIC: Name = "public";

pub(super) type Name = &'static str;
/// The home, then the names below it.
pub(super) type Path = Vec<Name>;
/// An index into [`State::items`]; the same at every moment.
pub(super) type Id = usize;

#[derive(Clone, Default)]
pub(super) struct State {
    /// Logical time: the number of steps so far.
    pub(super) time: usize,
    /// The label and the user of the last step.
    pub(super) label: usize,
    pub(super) actor: Name,
    pub(super) items: Vec<Item>,
    /// When the last purge was requested.
    pub(super) purged: usize,
    /// Whether purges and rules have removed history.
    pub(super) is_expired: bool,
}

/// A file or folder. A removed item keeps its last parent and name.
#[derive(Clone, Default)]
pub(super) struct Item {
    pub(super) parent: Option<Id>,
    pub(super) name: Name,
    /// When the item was moved to the trash.
    pub(super) removed: Option<usize>,
    /// Oldest first; empty for a folder.
    pub(super) versions: Vec<Version>,
    pub(super) list: Option<List>,
    /// When the item last moved between shares or had a restriction lifted. Users who gained access then see no earlier
    /// history (S61).
    pub(super) arrived: usize,
}

#[derive(Clone)]
pub(super) struct Version {
    /// A restored version shares the allocation of its original.
    pub(super) content: Rc<[u8]>,
    pub(super) time: usize,
}

#[derive(Clone, Default)]
pub(super) struct List {
    pub(super) members: BTreeMap<Name, Role>,
    /// The members whom a group's admin has revoked, and may reinstate.
    pub(super) revoked: BTreeMap<Name, Role>,
    /// For a group: whether a member has left since an admin last changed the list, so that its key may need rotation.
    pub(super) has_leaver: bool,
    pub(super) restricted: bool,
    pub(super) public: bool,
    /// The path at the last change of the list, which guests use (S58).
    pub(super) path: Path,
}

impl List {
    pub(super) fn has_admin(&self) -> bool {
        self.members.values().any(|role| *role == Role::Admin)
    }
}

/// One reason why a user has access.
#[derive(Clone, Copy)]
pub(super) struct Grant {
    pub(super) list: Id,
    /// The user, or one of the user's groups.
    pub(super) principal: Name,
    pub(super) role: Role,
}

/// The result of resolving a path for a user.
#[derive(PartialEq)]
pub(super) enum Place {
    /// A home, or a share that is opened by its stored path.
    Root(Id),
    /// An item that is found in its parent. It may be closed to the user.
    Entry(Id),
    /// The last existing folder, and the missing names below it.
    Missing(Id, Path),
    /// An ancestor of the user's shares, with only the names that lead to them.
    ShareAncestor(BTreeSet<Name>),
    Blocked,
}

impl Place {
    pub(super) fn item(&self) -> Option<Id> {
        match self {
            Self::Root(id) | Self::Entry(id) => Some(*id),
            _ => None,
        }
    }
}

pub(super) fn show(path: &[Name]) -> String {
    format!("/{}", path.join("/"))
}

pub(super) fn join(path: &[Name], name: Name) -> Path {
    [path, &[name]].concat()
}

impl State {
    pub(super) fn ids(&self) -> std::ops::Range<Id> {
        0..self.items.len()
    }

    /// Whether the state at `time` is still retained, and so must read back exactly (S74).
    pub(super) fn keeps(&self, time: usize) -> bool {
        !self.is_expired || time.is_multiple_of(4) && time >= self.purged
    }

    pub(super) fn home(&self, name: Name) -> Option<Id> {
        self.items.iter().position(|item| item.parent.is_none() && item.name == name)
    }

    /// The item itself, then the folders above it.
    pub(super) fn ancestry(&self, id: Id) -> impl Iterator<Item = Id> {
        successors(Some(id), |id| self.items[*id].parent)
    }

    pub(super) fn is_within(&self, id: Id, folder: Id) -> bool {
        self.ancestry(id).any(|above| above == folder)
    }

    pub(super) fn is_live(&self, id: Id) -> bool {
        id < self.items.len() && self.ancestry(id).all(|id| self.items[id].removed.is_none())
    }

    /// A file's current content; none for a folder.
    pub(super) fn content(&self, id: Id) -> Option<&Rc<[u8]>> {
        self.items[id].versions.last().map(|version| &version.content)
    }

    pub(super) fn is_folder(&self, id: Id) -> bool {
        self.items[id].versions.is_empty()
    }

    pub(super) fn path(&self, id: Id) -> Path {
        let mut path: Path = self.ancestry(id).map(|id| self.items[id].name).collect();
        path.reverse();
        path
    }

    /// An item's path for a user who knows `folder` as `base`.
    pub(super) fn path_from(&self, (base, folder): (&[Name], Id), id: Id) -> Path {
        [base, &self.path(id)[self.ancestry(folder).count()..]].concat()
    }

    pub(super) fn children(&self, folder: Id) -> impl Iterator<Item = Id> {
        self.ids().filter(move |id| {
            self.items[*id].parent == Some(folder) && self.items[*id].removed.is_none()
        })
    }

    pub(super) fn child(&self, folder: Id, name: Name) -> Option<Id> {
        self.items.iter().position(|item| {
            matches!(item, Item { parent: Some(parent), removed: None, .. } if *parent == folder)
                && item.name == name
        })
    }

    pub(super) fn descend(&self, from: Id, names: &[Name]) -> Option<Id> {
        self.items.get(from)?;
        names.iter().try_fold(from, |current, name| self.child(current, name))
    }

    /// The item and everything in it, parents first.
    pub(super) fn subtree(&self, id: Id) -> Vec<Id> {
        [id].into_iter().chain(self.children(id).flat_map(|child| self.subtree(child))).collect()
    }

    pub(super) fn list(&self, id: Id) -> Option<&List> {
        self.items[id].list.as_ref()
    }

    /// The access lists that apply to an item, nearest first (S56, S57).
    pub(super) fn lists(&self, id: Id) -> Vec<(Id, &List)> {
        let mut lists: Vec<_> =
            self.ancestry(id).filter_map(|id| Some((id, self.list(id)?))).collect();
        if let Some(last) = lists.iter().position(|(_, list)| list.restricted) {
            lists.truncate(last + 1);
        }
        lists
    }

    pub(super) fn is_restricted(&self, id: Id) -> bool {
        self.lists(id).iter().any(|(_, list)| list.restricted)
    }

    /// Whether the item's own list is restricted, and not public.
    pub(super) fn excludes_others(&self, id: Id) -> bool {
        self.list(id).is_some_and(|list| list.restricted && !list.public)
    }

    /// The users and groups on the access lists that apply to an item. A group's home represents the group.
    pub(super) fn audience(&self, id: Id) -> BTreeSet<Name> {
        let mut names = BTreeSet::new();
        for (id, list) in self.lists(id) {
            match self.items[id].parent {
                None => names.extend([self.items[id].name]),
                Some(_) => {
                    names.extend(list.members.keys().copied().chain(list.public.then_some(PUBLIC)))
                }
            }
        }
        names
    }

    /// The user's role in a group. Users count as their own admins.
    pub(super) fn membership(&self, user: Name, principal: Name) -> Option<Role> {
        self.list(self.home(principal)?)?.members.get(user).copied()
    }

    pub(super) fn grants(&self, user: Name, id: Id) -> Vec<Grant> {
        let mut grants = Vec::new();
        for (list, List { members, .. }) in self.lists(id) {
            for (&principal, &role) in members {
                let role = self.membership(user, principal).map(|group_role| role.min(group_role));
                grants.extend(role.map(|role| Grant { list, principal, role }));
            }
        }
        grants
    }

    /// The role that the item's own list gives the user.
    pub(super) fn listed_role(&self, user: Name, id: Id) -> Option<Role> {
        self.list(id)?;
        self.grants(user, id).iter().filter(|grant| grant.list == id).map(|grant| grant.role).max()
    }

    pub(super) fn can(&self, user: Name, role: Role, id: Id) -> bool {
        self.grants(user, id).iter().any(|grant| grant.role >= role)
            || role == Role::Reader && self.lists(id).iter().any(|(_, list)| list.public)
    }

    /// Whether the item is in the user's home, or in that of a group the user administers.
    pub(super) fn owns(&self, user: Name, id: Id) -> bool {
        self.membership(user, self.path(id)[0]) == Some(Role::Admin)
    }

    /// The user's home and the shares in other homes that are open to the user, by stored path, outermost first.
    pub(super) fn roots(&self, user: Name) -> Vec<(&[Name], Id)> {
        let mut roots = Vec::new();
        for id in self.ids() {
            if let Some(list) = self.list(id)
                && (list.path[0] != user || list.path.len() == 1)
                && self.is_live(id)
                && (list.public || self.listed_role(user, id).is_some())
            {
                roots.push((&list.path[..], id));
            }
        }
        roots.sort_by_key(|(path, _)| path.len());
        roots
    }

    /// Whether the user can walk from a folder down to an item.
    pub(super) fn reaches(&self, user: Name, folder: Id, id: Id) -> bool {
        self.is_within(id, folder)
            && self
                .ancestry(id)
                .take_while(|id| *id != folder)
                .all(|id| self.can(user, Role::Reader, id))
    }

    /// The root from which the user follows a path. The real tree takes precedence over stored paths (S58).
    pub(super) fn start(&self, user: Name, path: &[Name]) -> Option<(&[Name], Id)> {
        let mut roots = self.roots(user);
        roots.retain(|(stored, _)| path.starts_with(stored));
        let mut start: Option<(&[Name], Id)> = None;
        for same_path in roots.chunk_by(|left, right| left.0 == right.0) {
            let mut usable = same_path.to_vec();
            if let Some((base, outer)) = start {
                usable.retain(|(stored, id)| {
                    self.walk(user, outer, &stored[base.len()..]).item().is_none()
                        && !self.reaches(user, outer, *id)
                });
            }
            match usable[..] {
                [] => {}
                [root] => start = Some(root),
                _ => start = None,
            }
        }
        start
    }

    pub(super) fn resolve(&self, user: Name, path: &[Name]) -> Place {
        if let Some((base, root)) = self.start(user, path) {
            return self.walk(user, root, &path[base.len()..]);
        }
        let roots = self.roots(user);
        let next = roots.iter().filter_map(|(stored, _)| stored.strip_prefix(path)?.first());
        let names: BTreeSet<Name> = next.copied().collect();
        let clashes = roots.iter().any(|(stored, _)| path.starts_with(stored));
        if names.is_empty() || clashes { Place::Blocked } else { Place::ShareAncestor(names) }
    }

    fn walk(&self, user: Name, mut current: Id, names: &[Name]) -> Place {
        for (depth, name) in names.iter().enumerate() {
            if !self.is_folder(current) || !self.can(user, Role::Reader, current) {
                return Place::Blocked;
            }
            match self.child(current, name) {
                Some(child) => current = child,
                None => return Place::Missing(current, names[depth..].to_vec()),
            }
        }
        if names.is_empty() { Place::Root(current) } else { Place::Entry(current) }
    }

    /// Every live item's real path, and its paths through the user's shares.
    pub(super) fn paths(&self, user: Name) -> BTreeSet<(Path, Id)> {
        let live = self.ids().filter(|id| self.is_live(*id));
        let mut paths: BTreeSet<_> = live.map(|id| (self.path(id), id)).collect();
        for root in self.roots(user).into_iter().filter(|(stored, id)| *stored != self.path(*id)) {
            paths.extend(self.subtree(root.1).into_iter().map(|id| (self.path_from(root, id), id)));
        }
        paths
    }

    pub(super) fn create_home(&mut self, name: Name, admin: Name) {
        let list =
            List { members: [(admin, Role::Admin)].into(), path: vec![name], ..List::default() };
        self.items.push(Item { name, list: Some(list), ..Item::default() });
    }

    /// Creates an item. It is a folder until its first [`Self::write`] makes it a file.
    pub(super) fn create(&mut self, parent: Id, name: Name) -> Id {
        self.items.push(Item { parent: Some(parent), ..Item::default() });
        let id = self.items.len() - 1;
        self.link(id, parent, name);
        id
    }

    pub(super) fn write(&mut self, id: Id, content: Rc<[u8]>) {
        self.items[id].versions.push(Version { content, time: self.time });
    }

    pub(super) fn remove(&mut self, id: Id) {
        self.items[id].removed = Some(self.time);
    }

    /// Moves or restores an item. Any item that already has the name goes to the trash.
    pub(super) fn link(&mut self, id: Id, parent: Id, name: Name) {
        if let Some(previous) = self.child(parent, name) {
            self.remove(previous);
        }
        if self.lists(self.items[id].parent.unwrap())[0].0 != self.lists(parent)[0].0 {
            self.items[id].arrived = self.time;
        }
        let item = &mut self.items[id];
        (item.parent, item.name, item.removed) = (Some(parent), name, None);
    }
}
