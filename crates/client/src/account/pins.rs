//! Stores pinned user identities in the keyring, so that they reach all of the user's machines.

use std::collections::BTreeSet;

use coffer_crypto::keyring::{KeyringOwner, PINS_MAX, Pin};
use coffer_model::hash::payload_hash;
use coffer_model::name::UserName;
use coffer_model::object::UserLeaf;
use coffer_model::op::{Change, Op};

use super::{Account, Engine};
use crate::metadata::commit::PlannedOp;
use crate::metadata::known_keys::KnownIdentities;
use crate::types::error::ClientError;

impl Engine {
    /// Adds newly pinned identities, and the flag that requires signed answers, to the keyring. On failure, the next
    /// login retries.
    pub(super) async fn sync_pins(&self, name: &UserName, account: &mut Account) {
        if let Err(error) = self.write_pins(name, account).await {
            tracing::debug!(%error, "cannot store pinned identities in the keyring");
        }
    }

    async fn write_pins(&self, name: &UserName, account: &mut Account) -> Result<(), ClientError> {
        let (cluster, user) = (self.pinned.cluster, &account.user.leaf);
        let Some(dir) = self.state_dir.of_user(&cluster, name) else { return Ok(()) };
        let own_identity = (name, user.principal, user.identity);
        let identities = KnownIdentities::load(
            Some(dir.join("people")),
            own_identity,
            &account.opened.keyring.pins,
        )?;
        let pins = merge_pins(&account.opened.keyring.pins, identities.pins(), name);
        let needs_mark = !account.sealed.requires_signed_answers()
            && self.signed_answers_mark(name).await?.is_some();
        if pins == account.opened.keyring.pins && !needs_mark {
            return Ok(());
        }
        if needs_mark {
            account.sealed.require_signed_answers();
        }
        account.opened.keyring.pins = pins;
        let owner = KeyringOwner { cluster, principal: user.principal };
        let keyring = account.sealed.with_content(&owner, &account.opened)?.encode();
        let leaf = UserLeaf {
            keyring: payload_hash(&keyring),
            keyring_epoch: user.keyring_epoch + 1,
            ..user.clone()
        };
        let change = Change { key: name.clone(), expected: Some(account.user.hash), leaf };
        let op = PlannedOp::new(Op::UpdateUser { user: change }, vec![keyring]);
        let signer = (name, user.principal, &account.opened.keyring.identity);
        let outcome = self.submit_as(signer, &account.clock, &[op]).await?;
        outcome.map(drop).map_err(|rejection| ClientError::rejected(rejection, name.as_str()))
    }
}

/// Returns the pins to store, sorted by name. If they exceed `PINS_MAX`, those already in the keyring have priority.
fn merge_pins(stored: &[Pin], mut pins: Vec<Pin>, own_name: &UserName) -> Vec<Pin> {
    let stored: BTreeSet<&UserName> = stored.iter().map(|pin| &pin.name).collect();
    pins.retain(|pin| pin.name != *own_name);
    pins.sort_by_key(|pin| !stored.contains(&pin.name));
    pins.truncate(PINS_MAX);
    pins.sort_by(|one, other| one.name.cmp(&other.name));
    pins
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coffer_model::object::{Leaf, LeafHash, Object};

    use super::*;
    use crate::local::state_dir::StateDir;
    use crate::metadata::verify::Checked;
    use crate::testing::{FakeCluster, TestUser};
    use crate::types::clock::LogClock;

    fn account(user: &TestUser) -> Account {
        let object = Object::User(user.name.clone());
        let hash = LeafHash::of(&user.owner.cluster, &object, None, &Leaf::User(user.leaf.clone()));
        let (leaf, payload) = (user.leaf.clone(), bytes::Bytes::new());
        Account {
            user: Checked { leaf, hash, payload, author: user.owner.principal, sequence: 0 },
            sealed: user.sealed.clone(),
            opened: user.sealed.open_with_recovery(&user.owner, &user.code).unwrap(),
            clock: LogClock::default(),
        }
    }

    /// A local pin reaches the keyring, and a login without new pins submits nothing.
    #[tokio::test]
    async fn keyring_stores_local_pins() {
        let cluster = FakeCluster::start();
        let dir = tempfile::tempdir().unwrap();
        let (ada, _) = (cluster.register("ada").await, cluster.register("bob").await);
        let state_dir = StateDir::at(dir.path());
        let session = cluster.login(&ada, &state_dir).await;
        let bob_identity = session.fingerprint(&"bob".parse().unwrap()).await.unwrap();
        let engine = Engine::over(Arc::clone(&cluster) as _, cluster.pinned(), state_dir);
        let mut first = account(&ada);
        engine.write_pins(&ada.name, &mut first).await.unwrap();
        let pins = &first.opened.keyring.pins;
        assert_eq!(pins, &[Pin { name: "bob".parse().unwrap(), identity: bob_identity }]);
        let calls = cluster.calls("submit");
        engine.write_pins(&ada.name, &mut first).await.unwrap();
        assert_eq!(cluster.calls("submit"), calls);
    }

    /// An accepted key replaces the old pin for that name, even if the keyring is full.
    #[tokio::test]
    async fn accepted_key_replaces_keyring_pin() {
        let cluster = FakeCluster::start();
        let dir = tempfile::tempdir().unwrap();
        let (ada, _) = (cluster.register("ada").await, cluster.register("bob").await);
        let (bob, state_dir) = ("bob".parse().unwrap(), StateDir::at(dir.path()));
        let bob_identity =
            cluster.login(&ada, &state_dir).await.accept_key(&bob, None).await.unwrap();
        let engine = Engine::over(Arc::clone(&cluster) as _, cluster.pinned(), state_dir);
        let mut account = account(&ada);
        let old_identity = ada.leaf.identity;
        let mut names: Vec<UserName> =
            (1..PINS_MAX).map(|number| format!("c{number}").parse().unwrap()).collect();
        names.push(bob.clone());
        account.opened.keyring.pins =
            names.into_iter().map(|name| Pin { name, identity: old_identity }).collect();
        engine.write_pins(&ada.name, &mut account).await.unwrap();
        let pins = &account.opened.keyring.pins;
        assert_eq!(pins.len(), PINS_MAX);
        assert!(pins.contains(&Pin { name: bob, identity: bob_identity }));
    }
}
