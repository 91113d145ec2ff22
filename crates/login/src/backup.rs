//! The secret that authenticates backups and backup processes. It is derived from the login secret, which only members and
//! administrators have, and which a restore needs in any case.

use std::path::Path;

use coffer_model::id::ClusterId;
use zeroize::{Zeroize as _, Zeroizing};

use crate::{Opaque, SetupError};

/// Domain separator for MACs.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// A call to a member.
    Call = 0,
    /// The header of a file.
    Header = 1,
    /// The checksum of a whole file.
    File = 2,
}

pub struct BackupSecret(Zeroizing<[u8; 32]>);

impl Opaque {
    pub fn backup_secret(&self) -> BackupSecret {
        let setup = Zeroizing::new(self.setup.serialize().to_vec());
        BackupSecret(Zeroizing::new(blake3::derive_key("coffer/v1/backup/mac", &setup)))
    }
}

impl BackupSecret {
    /// Derives the secret from an OPAQUE setup file.
    pub fn read(setup: &Path) -> Result<Self, SetupError> {
        // The cluster ID affects only logins, so a dummy value will do.
        Ok(Opaque::read(setup, &ClusterId::from_bytes([0; 32]))?.backup_secret())
    }

    pub fn mac(&self, purpose: Purpose, bytes: &[u8]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        let mac = hasher.update(&[purpose as u8]).update(bytes).finalize();
        hasher.zeroize();
        mac.into()
    }

    /// Checks a MAC in constant time.
    pub fn verifies(&self, purpose: Purpose, bytes: &[u8], mac: &[u8]) -> bool {
        blake3::Hash::from(self.mac(purpose, bytes)) == *mac
    }
}
