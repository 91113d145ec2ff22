//! Lazy key rotation: a key that a revoked user may know must be rotated before anything else is encrypted with it.

use coffer_model::access::FormerKey;
use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::object::{EntryKey, EntryLeaf, WRAP_BYTES_MAX};
use coffer_model::op::{Change, Rejection, Rule};

use super::{Step, check_entry, invalid};
use crate::access::{generation_at, is_stale, unshared_home};
use crate::apply::OpError;
use crate::apply::tree::Location;
use crate::state::{CORE_VERSION_ACCESS, CORE_VERSION_REVOKE, StoredKey, load, previous_key_key};
use crate::tables::{Table, Tables};

/// What happens to an item's key when it is moved or restored.
#[derive(Clone, Copy)]
pub(super) enum NewKey<'a> {
    /// The key is unchanged. Only allowed within one vault.
    Same,
    /// The key is rotated and the previous one is stored. `None` for a vault root, whose key is not in its entry.
    Renewed(Option<&'a FormerKey>),
}

impl<T: Tables> Step<'_, '_, T> {
    pub(super) fn renew(
        &mut self,
        entry: &Change<EntryKey, EntryLeaf>,
        previous: &FormerKey,
    ) -> Result<(), OpError> {
        let location = self.writable_directory(&entry.key.directory, None)?;
        let row = self.load_live_entry(entry)?;
        let (old, new) = (&row.leaf, &entry.leaf);
        let on_demand = self.context.core_version >= CORE_VERSION_REVOKE;
        if old.is_vault_root() || !(on_demand || is_stale(self.tables, &entry.key, old)?) {
            return Err(invalid(Rule::NothingToRenew));
        }
        check_entry(new)?;
        let only_keys_change = EntryLeaf {
            name: new.name,
            wrap: new.wrap.clone(),
            generation: new.generation,
            ..old.clone()
        } == *new;
        if !only_keys_change {
            return Err(invalid(Rule::NextKey));
        }
        self.check_key_generation(new, &location)?;
        if is_stale(self.tables, &entry.key, new)? {
            return Err(Rejection::KeysStale.into());
        }
        self.archive_key(&old.inode, old, new, Some(previous))?;
        self.rewrap_entry(entry, &row)
    }

    /// Checks that a new entry is encrypted with its directory's current key.
    pub(super) fn check_key_generation(
        &self,
        leaf: &EntryLeaf,
        location: &Location,
    ) -> Result<(), OpError> {
        match self.writable_key_generation(location)? {
            Some(generation) if generation != leaf.generation => Err(Rejection::KeysStale.into()),
            _ => Ok(()),
        }
    }

    /// Validates the key of an item that is moved or restored, and stores its previous key.
    pub(super) fn check_key(
        &mut self,
        old: (&EntryKey, &EntryLeaf, &Location),
        new: (&EntryLeaf, &Location),
        key: NewKey<'_>,
    ) -> Result<(), OpError> {
        let ((name, old, source_location), (new, location)) = (old, new);
        if self.context.core_version >= CORE_VERSION_ACCESS
            && new.is_vault_root() != old.is_vault_root()
        {
            return Err(invalid(Rule::NextKey));
        }
        let is_same_vault = source_location.vault() == location.vault();
        self.check_key_generation(new, location)?;
        if is_same_vault && self.keeps_continuity() {
            if self.crosses_adopted_directory(source_location, location)? {
                self.adopt(&old.inode, location)?;
            }
        } else if is_same_vault && self.context.core_version >= CORE_VERSION_REVOKE {
            self.inherit_adoption(&old.inode, source_location)?;
        }
        match key {
            NewKey::Same if !is_same_vault => Err(Rejection::AccessChanged.into()),
            // Key exposure is irrelevant where only the owner writes.
            NewKey::Same if self.writable_key_generation(location)?.is_none() => Ok(()),
            NewKey::Same if self.is_exposed(name, old, source_location)? => {
                Err(Rejection::KeysStale.into())
            }
            NewKey::Same => {
                let is_same = old.key_generation() == new.key_generation();
                if is_same { Ok(()) } else { Err(invalid(Rule::NextKey)) }
            }
            NewKey::Renewed(_)
                if is_same_vault
                    && self.context.core_version < CORE_VERSION_REVOKE
                    && !self.is_exposed(name, old, source_location)? =>
            {
                Err(invalid(Rule::NothingToRenew))
            }
            NewKey::Renewed(previous) => {
                if !is_same_vault {
                    self.adopt(&old.inode, location)?;
                    self.record_move_out(source_location)?;
                }
                self.archive_key(&old.inode, old, new, previous)
            }
        }
    }

    /// Core versions 8 to 10: copies the latest [`Table::Adopted`] sequence of an item's ancestors to the item, so that
    /// its earlier history stays hidden when it moves out of them.
    fn inherit_adoption(
        &mut self,
        inode: &InodeId,
        source_location: &Location,
    ) -> Result<(), OpError> {
        let ancestors = source_location
            .levels
            .iter()
            .map(|level| &level.inode)
            .take_while(|it| *it != source_location.vault());
        let mut latest: Option<u64> = None;
        for inode in ancestors.chain([inode]) {
            latest = latest.max(load(self.tables, Table::Adopted, inode.as_bytes())?);
        }
        if let Some(latest) = latest {
            self.tables.put(Table::Adopted, inode.as_bytes(), encode(&latest));
        }
        Ok(())
    }

    /// Whether a revoked user may know an entry's key, or any key on the path from the vault's root to it.
    fn is_exposed(
        &self,
        name: &EntryKey,
        leaf: &EntryLeaf,
        source_location: &Location,
    ) -> Result<bool, OpError> {
        if leaf.is_vault_root() {
            return Ok(false);
        }
        if is_stale(self.tables, name, leaf)? {
            return Ok(true);
        }
        match self.writable_key_generation(source_location) {
            Ok(Some(_)) => Ok(false),
            // An unshared home can contain items that were moved in with keys that others know.
            Ok(None) => {
                let home = unshared_home(self.tables, source_location.vault())?;
                let epoch = home.map_or(1, |home| home.leaf.epoch);
                Ok(generation_at(self.tables, source_location, epoch)?.is_none())
            }
            Err(OpError::Refused(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Checks that the new leaf has the next key generation, and stores the previous key.
    fn archive_key(
        &mut self,
        inode: &InodeId,
        old: &EntryLeaf,
        new: &EntryLeaf,
        previous: Option<&FormerKey>,
    ) -> Result<(), OpError> {
        match (old.is_vault_root(), previous) {
            (true, None) if new.is_vault_root() => Ok(()),
            (false, Some(previous))
                if !new.is_vault_root()
                    && previous.generation == old.key_generation()
                    && Some(new.key_generation()) == old.key_generation().checked_add(1) =>
            {
                self.put_previous_key(inode, new.key_generation(), previous)
            }
            _ => Err(invalid(Rule::NextKey)),
        }
    }

    pub(super) fn put_previous_key(
        &mut self,
        inode: &InodeId,
        sealed_under: u32,
        previous: &FormerKey,
    ) -> Result<(), OpError> {
        if previous.sealed.is_empty() || previous.sealed.len() > WRAP_BYTES_MAX {
            return Err(invalid(Rule::SealedKeyLength));
        }
        let stored_key = StoredKey { sealed_under, sealed: previous.sealed.clone() };
        let key = previous_key_key(inode, previous.generation);
        self.tables.put(Table::FormerKeys, &key, encode(&stored_key));
        Ok(())
    }
}
