//! Records which users lose access, and when. Storage nodes use these records to invalidate tickets issued earlier.

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::access::{AccessLeaf, Member};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::time::LogTime;

use super::Step;
use crate::access::{group, members_of, shared_vault};
use crate::apply::Stop;
use crate::apply::tree::Place;
use crate::state::{AccessRow, LOSSES_KEPT_MS, access_key, load, loss_key};
use crate::tables::{Table, Tables};

/// A change that affects more users than this records nothing; their tickets expire normally.
const PEOPLE_MAX: usize = 4096;
/// Expired records removed for each new one.
const NOTES_CLEARED: usize = 4;
/// Losing access that lasted less than this is not recorded. Otherwise anyone could keep invalidating another user's
/// tickets by sharing and revoking.
const ACCESS_MS_MIN: u64 = 10_000;
/// The most pending expiries of a group that are copied to a new member.
const ENDS_MAX: usize = 64;

/// The principals who lose access, by the time at which they do.
type Losses = BTreeMap<LogTime, BTreeSet<PrincipalId>>;

impl<T: Tables> Step<'_, '_, T> {
    /// Records the members whose access a new list reduces, now or at an expiry. Call it before the new list is
    /// written.
    pub(super) fn note_shorter_list(
        &mut self,
        vault: &InodeId,
        record: &AccessLeaf,
        former: &[Member],
        members: &[Member],
    ) -> Result<(), Stop> {
        let now = self.context.time;
        let until = |member: &Member| member.until.map_or(u64::MAX, LogTime::unix_ms);
        let (mut losses, mut joined) = (Losses::new(), Vec::new());
        for old in former {
            let new = members.binary_search_by_key(&old.principal, |member| member.principal);
            let new = new.ok().and_then(|at| members.get(at));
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
            if former.binary_search_by_key(&member.principal, |old| old.principal).is_err() {
                joined.push(member.principal);
            }
        }
        self.note_losses(losses)?;
        let is_group = *vault == record.home && group(self.tables, &record.owner)?.is_some();
        if is_group { self.note_ends_of(&record.owner, &joined) } else { Ok(()) }
    }

    /// Copies a group's pending expiries to its new members.
    fn note_ends_of(&mut self, group: &PrincipalId, joined: &[PrincipalId]) -> Result<(), Stop> {
        let from = loss_key(group, LogTime::from_unix_ms(u64::MAX));
        let to = loss_key(group, self.context.time);
        for (key, _) in self.tables.scan(Table::Losses, &from, &to, ENDS_MAX)? {
            for principal in joined {
                let key = [principal.as_bytes(), &key[16..]].concat();
                self.tables.put(Table::Losses, &key, Vec::new());
            }
        }
        Ok(())
    }

    /// Records a loss for the members of these vaults, up to the first restricted one, because an item stops inheriting
    /// their lists.
    pub(super) fn note_left_lists(&mut self, vaults: &[InodeId]) -> Result<(), Stop> {
        let (now, mut people) = (self.context.time, BTreeSet::new());
        for vault in vaults {
            let Some(state) = shared_vault(self.tables, vault)? else { break };
            // Record this once per vault and log time. Vault and user IDs are both random, so the vault ID can serve as
            // the marker.
            let noted = loss_key(&PrincipalId::from_bytes(*vault.as_bytes()), now);
            if self.tables.get(Table::Losses, &noted)?.is_none() {
                self.tables.put(Table::Losses, &noted, Vec::new());
                let members = members_of(self.tables, &state)?;
                people.extend(members.iter().map(|member| member.principal));
            }
            if state.restricted {
                break;
            }
        }
        self.note_losses([(now, people)].into())
    }

    /// Records a loss for the members of the vaults that an item is moved out of.
    pub(super) fn note_left_place(&mut self, was_in: &Place) -> Result<(), Stop> {
        self.note_left_lists(&was_in.vaults)
    }

    fn note_losses(&mut self, losses: Losses) -> Result<(), Stop> {
        let mut noted: BTreeSet<(PrincipalId, LogTime)> = BTreeSet::new();
        for (from, who) in losses {
            for principal in who {
                noted.insert((principal, from));
                if let Some(group) = group(self.tables, &principal)?
                    && let Some(home) = shared_vault(self.tables, &group.leaf.home)?
                {
                    let members = members_of(self.tables, &home)?;
                    noted.extend(members.iter().map(|member| (member.principal, from)));
                }
                if noted.len() > PEOPLE_MAX {
                    return Ok(());
                }
            }
        }
        let long_ago = self.context.time.unix_ms().saturating_sub(LOSSES_KEPT_MS);
        for (who, mut from) in noted {
            let old = loss_key(&who, LogTime::from_unix_ms(long_ago));
            let end = loss_key(&who, LogTime::ZERO);
            for (key, _) in self.tables.scan(Table::Losses, &old, &end, NOTES_CLEARED)? {
                self.tables.delete(Table::Losses, &key);
            }
            // A ticket may have been issued since the first loss at this log time.
            if self.tables.get(Table::Losses, &loss_key(&who, from))?.is_some() {
                from = from.plus_ms(1);
            }
            self.tables.put(Table::Losses, &loss_key(&who, from), Vec::new());
        }
        Ok(())
    }
}
