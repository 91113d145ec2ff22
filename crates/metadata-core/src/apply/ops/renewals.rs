//! User key rotation, and ending the sessions that the old keys may have opened.

use coffer_model::encoding::encode;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::object::{Leaf, Object, Role, UserLeaf, VaultLeaf};
use coffer_model::op::{Change, Rejection, Rule, renewal_bytes};
use coffer_model::signing::{Domain, Signature};

use super::{Step, check_vault, expect, invalid};
use crate::access::{shared_vault, unshared_home, vaults_listing};
use crate::apply::{OpError, suspension};
use crate::state::{Row, Suspension, after_prefix, load, renewal_key};
use crate::tables::{Table, Tables};

/// The most rotations per user, since every previous key stays in the keyring.
const RENEWALS_MAX: u32 = 16;

impl<T: Tables> Step<'_, '_, T> {
    /// Invalidates all of the author's sessions that were opened before this log entry.
    pub(super) fn end_sessions(&mut self) -> Result<(), OpError> {
        let principal = self.context.header.principal;
        if self.tables.get(Table::Principals, principal.as_bytes())?.is_none() {
            return Err(Rejection::NotFound.into());
        }
        let is_suspended = suspension(self.tables, &principal)?.is_some_and(|it| it.is_suspended);
        let ended = Suspension { is_suspended, at: self.at.sequence };
        self.tables.put(Table::Suspended, principal.as_bytes(), encode(&ended));
        Ok(())
    }

    pub(super) fn renew_user(
        &mut self,
        user: &Change<UserName, UserLeaf>,
        vault: &Change<InodeId, VaultLeaf>,
        consent: &Signature,
    ) -> Result<(), OpError> {
        let name = user.key.as_str().as_bytes();
        let row: Row<UserLeaf> =
            load(self.tables, Table::Users, name)?.ok_or(Rejection::NotFound)?;
        let (old, new, header) = (&row.leaf, &user.leaf, self.context.header);
        let signed = renewal_bytes(&old.identity, new);
        if (old.identity, old.principal) != (header.key, header.principal)
            || new
                .identity
                .verify(Domain::Renewal, &self.context.cluster, &signed, consent)
                .is_err()
        {
            return Err(Rejection::Denied.into());
        }
        expect(Object::User(user.key.clone()), Some(&row), user.expected)?;
        let only_keys_change = UserLeaf {
            identity: new.identity,
            hpke: new.hpke,
            keyring: new.keyring,
            keyring_epoch: new.keyring_epoch,
            login_record: new.login_record,
            ..old.clone()
        } == *new;
        if !only_keys_change
            || new.identity == old.identity
            || new.keyring_epoch != old.keyring_epoch + 1
        {
            return Err(invalid(Rule::OnlyKeysChange));
        }
        self.renew_home(old, vault)?;
        let number = self.next_rotation_number(&old.principal)?;
        let keyring = self.context.payload(&new.keyring, None)?;
        let login_record = self.context.payload(&new.login_record, None)?;
        let object = Object::User(user.key.clone());
        let row = self.row(object, user.expected, new, Leaf::User, keyring, login_record);
        let renewal = Row { payload: Vec::new(), second_payload: Vec::new(), ..row.clone() };
        self.tables.put(Table::Users, name, encode(&row));
        self.tables.put(Table::Renewals, &renewal_key(&old.principal, number), encode(&renewal));
        self.mark_vaults_exposed(&old.principal)?;
        self.end_sessions()
    }

    /// Rotates the home's root key. The user remains its only member.
    fn renew_home(
        &mut self,
        user: &UserLeaf,
        vault: &Change<InodeId, VaultLeaf>,
    ) -> Result<(), OpError> {
        let home = unshared_home(self.tables, &user.home)?.ok_or(Rejection::NotFound)?;
        expect(Object::Vault(vault.key), Some(&home), vault.expected)?;
        let (old, new) = (&home.leaf, &vault.leaf);
        check_vault(new)?;
        let only_keys_change = VaultLeaf {
            epoch: new.epoch,
            key_commitment: new.key_commitment,
            members: new.members.clone(),
            ..old.clone()
        } == *new;
        let is_sole_admin =
            new.members.len() == 1 && new.role_of(user.principal) == Some(Role::Admin);
        if vault.key != user.home
            || !only_keys_change
            || !is_sole_admin
            || Some(new.epoch) != old.epoch.checked_add(1)
        {
            return Err(invalid(Rule::UserRenewal));
        }
        self.tables.delete(Table::VaultHashes, home.hash.as_hash().as_bytes());
        self.put_vault(vault)
    }

    fn next_rotation_number(&self, principal: &PrincipalId) -> Result<u32, OpError> {
        let (from, to) = (principal.as_bytes(), after_prefix(principal.as_bytes()));
        let count = self.tables.scan(Table::Renewals, from, &to, usize::MAX)?.len();
        match u32::try_from(count) {
            Ok(count) if count < RENEWALS_MAX => Ok(count),
            _ => Err(invalid(Rule::UserRenewal)),
        }
    }

    /// Marks every vault that lists the user as needing a root key rotation before its next write.
    fn mark_vaults_exposed(&mut self, principal: &PrincipalId) -> Result<(), OpError> {
        let now = self.context.time;
        for vault in vaults_listing(self.tables, principal)? {
            let Some(mut state) = shared_vault(self.tables, &vault)? else { continue };
            state.next_until = Some(state.next_until.map_or(now, |until| until.min(now)));
            if !state.renewed.contains(principal) {
                state.renewed.push(*principal);
            }
            self.tables.put(Table::SharedVaults, vault.as_bytes(), encode(&state));
        }
        Ok(())
    }
}
