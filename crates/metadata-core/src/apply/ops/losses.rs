//! Records which users lose access, and when. Storage nodes use these records to invalidate tickets issued earlier.

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::access::{AccessLeaf, Member};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::time::LogTime;

use super::Step;
use crate::access::{group, members_of, shared_vault};
use crate::apply::OpError;
use crate::apply::tree::Location;
use crate::state::{AccessRow, LOSS_RETENTION_MS, access_key, load, loss_key};
use crate::tables::{Table, Tables};

/// The most users for whom one change records a loss of access. Above that, none is recorded and their tickets expire
/// normally.
const PRINCIPALS_MAX: usize = 4096;
/// Expired records removed for each new one.
const EXPIRED_PER_INSERT: usize = 4;
/// Losing access that lasted less than this is not recorded. Otherwise anyone could keep invalidating another user's
/// tickets by sharing and revoking.
const ACCESS_MS_MIN: u64 = 10_000;
/// The most future grant expiries of a group that are copied to a new member.
const EXPIRIES_MAX: usize = 64;

/// The principals who lose access, by the time at which they do.
type Losses = BTreeMap<LogTime, BTreeSet<PrincipalId>>;

impl<T: Tables> Step<'_, '_, T> {
    /// Records the members whose access a new list reduces, now or at an expiry. Call it before the new list is
    /// written.
    pub(super) fn record_reduced_access(
        &mut self,
        vault: &InodeId,
        record: &AccessLeaf,
        previous: &[Member],
        members: &[Member],
    ) -> Result<(), OpError> {
        let now = self.context.time;
        let until = |member: &Member| member.until.map_or(u64::MAX, LogTime::unix_ms);
        let (mut losses, mut new_members) = (Losses::new(), Vec::new());
        for old in previous {
            let new = members.binary_search_by_key(&old.principal, |member| member.principal);
            let new = new.ok().and_then(|index| members.get(index));
            let is_kept = new.is_some_and(|new| new.role >= old.role && until(new) >= until(old));
            let row: Option<AccessRow> =
                load(self.tables, Table::Access, &access_key(&old.principal, vault))?;
            if !is_kept && row.is_some_and(|row| row.time.plus_ms(ACCESS_MS_MIN) <= now) {
                losses.entry(now).or_default().insert(old.principal);
            }
        }
        for member in members {
            if let Some(end) = member.until.filter(|end| *end > now) {
                losses.entry(end).or_default().insert(member.principal);
            }
            if previous.binary_search_by_key(&member.principal, |old| old.principal).is_err() {
                new_members.push(member.principal);
            }
        }
        self.record_losses(losses)?;
        let is_group = *vault == record.home && group(self.tables, &record.owner)?.is_some();
        if is_group { self.inherit_group_expiries(&record.owner, &new_members) } else { Ok(()) }
    }

    /// Copies the future expiries of a group's grants to its new members, whose tickets must then be invalidated too.
    fn inherit_group_expiries(
        &mut self,
        group: &PrincipalId,
        new_members: &[PrincipalId],
    ) -> Result<(), OpError> {
        let from = loss_key(group, LogTime::from_unix_ms(u64::MAX));
        let to = loss_key(group, self.context.time);
        for (key, _) in self.tables.scan(Table::Losses, &from, &to, EXPIRIES_MAX)? {
            for principal in new_members {
                let key = [principal.as_bytes(), &key[16..]].concat();
                self.tables.put(Table::Losses, &key, Vec::new());
            }
        }
        Ok(())
    }

    /// Records a loss of access for the members of `vaults`, up to the first restricted one, when an item stops
    /// inheriting their access lists.
    pub(super) fn record_lost_inheritance(&mut self, vaults: &[InodeId]) -> Result<(), OpError> {
        let (now, mut principals) = (self.context.time, BTreeSet::new());
        for vault in vaults {
            let Some(state) = shared_vault(self.tables, vault)? else { break };
            // Record this once per vault and log time. Vault and user IDs are both random, so the vault ID can serve as
            // the marker.
            let marker_key = loss_key(&PrincipalId::from_bytes(*vault.as_bytes()), now);
            if self.tables.get(Table::Losses, &marker_key)?.is_none() {
                self.tables.put(Table::Losses, &marker_key, Vec::new());
                let members = members_of(self.tables, &state)?;
                principals.extend(members.iter().map(|member| member.principal));
            }
            if state.restricted {
                break;
            }
        }
        self.record_losses([(now, principals)].into())
    }

    /// Records a loss of access for the members of the vaults that an item is moved out of.
    pub(super) fn record_move_out(&mut self, source_location: &Location) -> Result<(), OpError> {
        self.record_lost_inheritance(&source_location.vaults)
    }

    fn record_losses(&mut self, losses: Losses) -> Result<(), OpError> {
        let mut user_losses: BTreeSet<(PrincipalId, LogTime)> = BTreeSet::new();
        for (from, affected) in losses {
            for principal in affected {
                user_losses.insert((principal, from));
                if let Some(group) = group(self.tables, &principal)?
                    && let Some(home) = shared_vault(self.tables, &group.leaf.home)?
                {
                    let members = members_of(self.tables, &home)?;
                    user_losses.extend(members.iter().map(|member| (member.principal, from)));
                }
                if user_losses.len() > PRINCIPALS_MAX {
                    return Ok(());
                }
            }
        }
        let cutoff = self.context.time.unix_ms().saturating_sub(LOSS_RETENTION_MS);
        for (affected, mut from) in user_losses {
            let old = loss_key(&affected, LogTime::from_unix_ms(cutoff));
            let end = loss_key(&affected, LogTime::ZERO);
            for (key, _) in self.tables.scan(Table::Losses, &old, &end, EXPIRED_PER_INSERT)? {
                self.tables.delete(Table::Losses, &key);
            }
            // If access was already lost at this log time, a ticket may have been issued since. Record this loss 1 ms
            // later.
            if self.tables.get(Table::Losses, &loss_key(&affected, from))?.is_some() {
                from = from.plus_ms(1);
            }
            self.tables.put(Table::Losses, &loss_key(&affected, from), Vec::new());
        }
        Ok(())
    }
}
