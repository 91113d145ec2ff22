//! Lists the cluster's users and groups, with their usage and quotas.

use coffer_model::access::Member;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{GroupLeaf, UserLeaf};

use crate::access;
use crate::apply::suspension;
use crate::query::policy::quota;
use crate::query::{sharers, usage};
use crate::state::{Row, Usage, parse};
use crate::tables::{Table, TableError, Tables};

/// A user or group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Registrant {
    pub name: String,
    pub principal: PrincipalId,
    pub home: InodeId,
    pub is_group: bool,
    /// Whether an administrator has suspended the user.
    pub is_suspended: bool,
    pub used: Usage,
    /// The home's quota in bytes; `None` if unlimited.
    pub quota: Option<u64>,
}

/// One page of users and groups after the name `after`, sorted by name.
pub fn registrants(
    tables: &impl Tables,
    after: &str,
    limit: usize,
) -> Result<Vec<Registrant>, TableError> {
    // Names contain no zero byte, so this is the first key after the name.
    let from = if after.is_empty() { Vec::new() } else { [after.as_bytes(), b"\0"].concat() };
    let mut found = Vec::new();
    for table in [Table::Users, Table::Groups] {
        for (key, value) in tables.scan(table, &from, &[u8::MAX], limit)? {
            let is_group = table == Table::Groups;
            let (principal, home) = if is_group {
                let row: Row<GroupLeaf> = parse(table, &value)?;
                (row.leaf.principal, row.leaf.home)
            } else {
                let row: Row<UserLeaf> = parse(table, &value)?;
                (row.leaf.principal, row.leaf.home)
            };
            found.push((String::from_utf8_lossy(&key).into_owned(), principal, home, is_group));
        }
    }
    found.sort();
    found.truncate(limit);
    let registrant = |(name, principal, home, is_group)| {
        Ok(Registrant {
            is_suspended: suspension(tables, &principal)?.is_some_and(|it| it.is_suspended),
            used: usage(tables, &home)?,
            quota: quota(tables, &home)?,
            name,
            principal,
            home,
            is_group,
        })
    };
    found.into_iter().map(registrant).collect()
}

/// The groups that `user` administers and in which every admin is suspended, sorted by name.
pub fn groups_without_admin(
    tables: &impl Tables,
    user: &PrincipalId,
) -> Result<Vec<String>, TableError> {
    let mut names = Vec::new();
    for owner in sharers(tables, user)? {
        let Some(group) = access::group(tables, &owner)? else { continue };
        let Some(home) = access::shared_vault(tables, &group.leaf.home)? else { continue };
        let mut admins = access::members_of(tables, &home)?;
        admins.retain(Member::is_permanent_admin);
        let mut is_affected = admins.iter().any(|admin| admin.principal == *user);
        for admin in &admins {
            is_affected &= suspension(tables, &admin.principal)?.is_some_and(|it| it.is_suspended);
        }
        if is_affected && let Some(name) = tables.get(Table::Principals, owner.as_bytes())? {
            names.push(String::from_utf8_lossy(&name).into_owned());
        }
    }
    names.sort();
    Ok(names)
}
