//! Rotation of a user's keys after a suspected compromise, such as a stolen laptop or password.

use coffer_crypto::hpke::{HpkeSecret, VaultKeyContext, open_vault_key, seal_vault_key};
use coffer_crypto::keyring::{
    Keyring, KeyringKey, KeyringOwner, PREVIOUS_MAX, RecoveryCode, SealedKeyring,
};
use coffer_crypto::session::SessionSecrets;
use coffer_crypto::sign::SessionKey;
use coffer_model::hash::payload_hash;
use coffer_model::id::InodeId;
use coffer_model::name::UserName;
use coffer_model::object::{LeafHash, Role, UserLeaf, VaultLeaf, VaultMember};
use coffer_model::op::{Change, Op, renewal_bytes};
use coffer_model::signing::{Domain, Signer};

use super::{Account, Engine, Registered, SessionOwner, parse_password};
use crate::metadata::commit::PlannedOp;
use crate::metadata::verify::CheckPolicy;
use crate::session::state::SessionState;
use crate::types::error::ClientError;
use crate::util::boxed;

/// A user's new keys, and the change that rotates the home's root key.
pub(crate) struct NewKeys {
    pub(crate) keyring: Keyring,
    vault: Change<InodeId, VaultLeaf>,
}

impl NewKeys {
    pub(crate) fn generate(state: &SessionState, old: &Keyring) -> Result<Self, ClientError> {
        let (cluster, principal) = (state.cluster(), state.principal);
        let (home, vault) = (state.home, &state.vault);
        let of_epoch = |epoch| VaultKeyContext { cluster, vault: home, epoch, principal };
        let sealed = vault.members.iter().find(|member| member.principal == principal);
        let sealed = sealed.ok_or_else(|| ClientError::Denied { what: "your own home".into() })?;
        let context = of_epoch(vault.epoch);
        let previous =
            open_vault_key(&old.hpke, &context, &vault.key_commitment, &sealed.sealed_key)?;
        let (root, epoch) = (previous.renewed(), vault.epoch + 1);
        let keyring = old.renewed(previous);
        let (_, hpke) = keyring.public_keys();
        let leaf = VaultLeaf {
            epoch,
            key_commitment: root.commitment(&cluster, &home, epoch),
            members: vec![VaultMember {
                principal,
                role: Role::Admin,
                sealed_key: seal_vault_key(&hpke, &of_epoch(epoch), &root)?,
            }],
            ..vault.clone()
        };
        let vault = Change { key: home, expected: Some(state.vault_hash), leaf };
        Ok(Self { keyring, vault })
    }

    /// Builds the user record with the new keys, and the op that stores it.
    pub(crate) fn record(
        self,
        state: &SessionState,
        (old, hash): (&UserLeaf, LeafHash),
        keyring: Vec<u8>,
        login_record: Vec<u8>,
    ) -> (UserLeaf, PlannedOp) {
        let (identity, hpke) = self.keyring.public_keys();
        let leaf = UserLeaf {
            identity,
            hpke: *hpke.as_bytes(),
            keyring: payload_hash(&keyring),
            keyring_epoch: old.keyring_epoch + 1,
            login_record: payload_hash(&login_record),
            ..old.clone()
        };
        let signed = renewal_bytes(&old.identity, &leaf);
        let op = Op::RenewUser {
            consent: self.keyring.identity.sign(Domain::Renewal, &state.cluster(), &signed),
            user: Change { key: state.name.clone(), expected: Some(hash), leaf: leaf.clone() },
            vault: self.vault,
        };
        (leaf, PlannedOp::new(op, vec![keyring, login_record]))
    }
}

impl Engine {
    /// Atomically replaces a user's password, identity and keys, and revokes all sessions. Shares keep working, because
    /// a signature chain leads other users to the new keys. Returns a new recovery code, to be shown once.
    #[boxed]
    pub async fn renew_user(
        &self,
        name: &UserName,
        old: &str,
        new: &str,
    ) -> Result<Registered, ClientError> {
        let new = parse_password(new)?;
        let Account { user, opened, clock, .. } = self.account(name, old).await?;
        if opened.keyring.previous.len() >= PREVIOUS_MAX {
            let what = format!("{name} has reached the limit of {PREVIOUS_MAX} key rotations");
            return Err(ClientError::Invalid { what });
        }
        let (login_record, export_key, _) = self.new_login(name, new).await?;
        // A temporary session, only to fetch the home's access record. The rotation revokes it with the others.
        let session = SessionKey::generate();
        let certificate = self.open_session((name, &user.leaf), &opened, &session, &clock).await?;
        let UserLeaf { principal, home, identity, .. } = user.leaf;
        let hpke = HpkeSecret::generate();
        let secrets = SessionSecrets { key: session, hpke, pins: Vec::new(), previous: Vec::new() };
        let session_owner = SessionOwner { name, principal, home, identity };
        let identities = opened.keyring.previous.iter().map(|keys| keys.identity).collect();
        let state = self
            .session_state_with_identities(session_owner, certificate, secrets, identities)
            .await?;
        let keys = NewKeys::generate(&state, &opened.keyring)?;
        let owner = KeyringOwner { cluster: self.pinned.cluster, principal };
        let (key, recovery_code) = (KeyringKey::generate(), RecoveryCode::generate());
        let wraps = [
            key.wrap_for_password(&owner, &export_key),
            key.wrap_for_recovery(&owner, &recovery_code),
        ];
        let wraps = wraps.into_iter().chain(self.signed_answers_mark(name).await?).collect();
        let epoch = user.leaf.keyring_epoch + 1;
        let sealed = SealedKeyring::seal(&owner, epoch, &key, &keys.keyring, wraps)?.encode();
        let (_, op) = keys.record(&state, (&user.leaf, user.hash), sealed, login_record);
        let signer = (name, principal, &opened.keyring.identity);
        let outcome =
            self.change_credentials(signer, &clock, &[op], CheckPolicy::Confirmation).await?;
        outcome.map_err(|rejection| ClientError::rejected(rejection, name.as_str()))?;
        Ok(Registered { recovery_code })
    }
}
