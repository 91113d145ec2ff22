//! Pins other users' identities (trust on first use). A name stays bound to the identity first seen for it, and to
//! successors that this identity has signed, so a server that substitutes a key is detected.
//!
//! ```text
//! people = borsh { format: u8 = 1, people: Vec<{ name: String, principal: [u8; 16], identity: [u8; 32] }> }
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coffer_crypto::keyring::Pin;
use parking_lot::{Mutex, MutexGuard};

use coffer_model::encoding::{decode, encode};
use coffer_model::id::PrincipalId;
use coffer_model::name::UserName;
use coffer_model::signing::PublicKey;
use coffer_service::files::{PRIVATE_FILE, write_atomically};

use crate::local::state_dir::{Stamp, open_lock, read_if_exists};
use crate::metadata::Metadata;
use crate::metadata::verify::{CheckPolicy, Principal};
use crate::types::error::ClientError;

const FORMAT: u8 = 1;

type Known = BTreeMap<UserName, (Option<PrincipalId>, PublicKey)>;

/// Pinned identities, by name. All of a user's processes on one machine share them.
pub(crate) struct KnownIdentities {
    path: Option<PathBuf>,
    own_name: UserName,
    known: Mutex<Known>,
    loaded: Mutex<Stamp>,
}

impl KnownIdentities {
    /// Loads the user's own identity and the pins from this machine and the keyring. Local pins take precedence: a new
    /// key is accepted here first, and reaches the keyring at the next login.
    pub(crate) fn load(
        path: Option<PathBuf>,
        (own_name, own_principal, own_identity): (&UserName, PrincipalId, PublicKey),
        pins: &[Pin],
    ) -> Result<Self, ClientError> {
        let mut known: Known =
            pins.iter().map(|pin| (pin.name.clone(), (None, pin.identity))).collect();
        known.insert(own_name.clone(), (Some(own_principal), own_identity));
        let people = Self {
            path,
            own_name: own_name.clone(),
            known: Mutex::new(known),
            loaded: Mutex::default(),
        };
        people.current().map(drop)?;
        Ok(people)
    }

    /// The pins, including those that other processes have added or changed.
    fn current(&self) -> Result<MutexGuard<'_, Known>, ClientError> {
        let mut known = self.known.lock();
        let mut loaded = self.loaded.lock();
        if let Some(path) = self.path.as_ref().filter(|path| loaded.has_changed(path)) {
            let stored = read(path).inspect_err(|_| *loaded = Stamp::default())?;
            let other_users = stored.into_iter().filter(|(name, ..)| *name != self.own_name);
            known.extend(
                other_users.map(|(name, principal, identity)| (name, (Some(principal), identity))),
            );
        }
        Ok(known)
    }

    pub(crate) fn identity(&self, name: &UserName) -> Option<PublicKey> {
        let known = self.known.lock();
        known.get(name).map(|(_, identity)| *identity)
    }

    /// All pins, for storing in the keyring.
    pub(crate) fn pins(&self) -> Vec<Pin> {
        let known = self.known.lock();
        let pin = |(name, (_, identity)): (&UserName, &(Option<PrincipalId>, PublicKey))| Pin {
            name: name.clone(),
            identity: *identity,
        };
        known.iter().map(pin).collect()
    }

    /// Whether a record agrees with the pins for its name and its ID.
    pub(crate) fn allows(
        &self,
        name: &UserName,
        id: PrincipalId,
        has_identity: impl Fn(&PublicKey) -> bool,
    ) -> Result<bool, ClientError> {
        Ok(self.current()?.iter().all(|(pinned, (principal, identity))| {
            if pinned == name {
                has_identity(identity) && principal.is_none_or(|it| it == id)
            } else {
                *principal != Some(id)
            }
        }))
    }

    /// Checks an identity against its pin, or pins it on first use.
    pub(crate) fn meet(&self, found_principal: &Principal) -> Result<(), ClientError> {
        if self.current()?.get(&found_principal.name)
            == Some(&(Some(found_principal.id), found_principal.identity))
        {
            return Ok(());
        }
        self.pin(
            &found_principal.name,
            (found_principal.id, found_principal.identity),
            |principal, identity| {
                found_principal.has_identity(identity)
                    && principal.is_none_or(|it| it == found_principal.id)
            },
        )
    }

    /// Replaces the pinned identity for a name, whatever it was.
    pub(crate) fn accept(
        &self,
        name: &UserName,
        key: (PrincipalId, PublicKey),
    ) -> Result<(), ClientError> {
        self.pin(name, key, |_, _| true)
    }

    fn pin(
        &self,
        name: &UserName,
        (id, key): (PrincipalId, PublicKey),
        may_replace: impl Fn(Option<PrincipalId>, &PublicKey) -> bool,
    ) -> Result<(), ClientError> {
        let _lock = self.path.as_deref().map(lock).transpose()?;
        let mut known = self.current()?;
        if known.get(name).is_some_and(|(principal, identity)| !may_replace(*principal, identity)) {
            return Err(ClientError::KeyChanged { name: name.to_string() });
        }
        known.insert(name.clone(), (Some(id), key));
        let Some(path) = &self.path else { return Ok(()) };
        let people: Vec<_> = known
            .iter()
            .filter_map(|(name, (principal, identity))| Some((name, (*principal)?, identity)))
            .collect();
        write_atomically(path, &encode(&(FORMAT, people)), PRIVATE_FILE)
            .map_err(|error| ClientError::local("write", path, error))
    }
}

fn lock(path: &Path) -> Result<std::fs::File, ClientError> {
    let path = path.with_extension("lock");
    let file = open_lock(&path)?;
    file.lock().map_err(|error| ClientError::local("lock", &path, error))?;
    Ok(file)
}

fn read(path: &Path) -> Result<Vec<(UserName, PrincipalId, PublicKey)>, ClientError> {
    let Some(bytes) = read_if_exists(path)? else { return Ok(Vec::new()) };
    let (format, people): (u8, _) = decode("list of people", &bytes).map_err(|error| {
        ClientError::local("read", path, std::io::Error::other(error.to_string()))
    })?;
    if format != FORMAT {
        let what = format!("{} was written by a newer version of Coffer", path.display());
        return Err(ClientError::Newer { what });
    }
    Ok(people)
}

impl Metadata {
    /// Looks up a user or group by name, and checks or creates its pin.
    pub(crate) async fn meet(&self, name: &UserName) -> Result<Principal, ClientError> {
        let _guard = self.connection().members.guard();
        let found = self.connection().principal_named(name).await?;
        let found_principal =
            found.ok_or_else(|| ClientError::UnknownUser { name: name.to_string() })?;
        self.admit(found_principal).await
    }

    /// Like [`Self::meet`], by ID.
    pub(crate) async fn pinned_principal_by_id(
        &self,
        id: PrincipalId,
    ) -> Result<Principal, ClientError> {
        let _guard = self.connection().members.guard();
        self.admit(self.principal_by_id(id).await?).await
    }

    async fn admit(&self, found_principal: Principal) -> Result<Principal, ClientError> {
        self.pin(&found_principal).await?;
        // Also check the pin of a group's creator, who signed its first member list.
        if let Some(founder) = self.connection().verifier.founder(found_principal.id) {
            self.pin(&self.principal_by_id(founder).await?).await?;
        }
        Ok(found_principal)
    }

    /// Checks a key against its pin, or pins it after a cross-check. The caller must hold a `Members::guard` from
    /// before the lookup.
    async fn pin(&self, found_principal: &Principal) -> Result<(), ClientError> {
        if self.people().identity(&found_principal.name).is_none() {
            self.connection().confirm(CheckPolicy::Warn).await?;
        }
        self.people().meet(found_principal)?;
        self.connection().verifier.admit_principal(found_principal)
    }

    /// Fetches the users and groups with these IDs, in order. The IDs come from a verified record, so a missing one is
    /// tampering.
    pub(crate) async fn principals(
        &self,
        ids: &[PrincipalId],
    ) -> Result<Vec<Principal>, ClientError> {
        let found: Option<Vec<_>> = self.connection().principals(ids).await?.into_iter().collect();
        found.ok_or_else(|| ClientError::tampered("a user record is missing"))
    }

    pub(crate) async fn principal_by_id(&self, id: PrincipalId) -> Result<Principal, ClientError> {
        self.principals(&[id]).await?.pop().ok_or(ClientError::Stopped)
    }
}
