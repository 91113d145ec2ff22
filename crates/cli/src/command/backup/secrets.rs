//! Checks that the secrets which an administrator has kept can restore a backup. They are only read, and sign nothing.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use coffer_authority::ADMINISTRATOR;
use coffer_login::BackupSecret;
use coffer_model::descriptor::Descriptor;
use coffer_model::signing::Signer as _;
use coffer_service::tls::ca::{BuiltinCa, CA_FILE};
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::{TlsFiles, client_config, read_certificates};

use crate::provision::bootstrap::{OPAQUE_FILE, new_gateway};

const CA_KEY_FILE: &str = "ca-key.pem";

/// The `secret` directory of a cluster directory.
pub(super) struct KeptSecrets(PathBuf);

impl KeptSecrets {
    /// `dir` is the cluster directory, or its `secret` directory.
    pub(super) fn in_directory(dir: &Path) -> Self {
        let secret = dir.join("secret");
        let is_secret_itself = !secret.exists() && dir.join(OPAQUE_FILE).exists();
        Self(if is_secret_itself { dir.to_owned() } else { secret })
    }

    /// The backup's files prove whether it is the right one.
    pub(super) fn login_secret(&self) -> Result<BackupSecret> {
        BackupSecret::read(&self.0.join(OPAQUE_FILE)).context("the login secret is unusable")
    }

    /// What is wrong with the CA and the administrator key, for a state with this descriptor.
    pub(super) fn problems(&self, descriptor: &Descriptor) -> Vec<anyhow::Error> {
        let checks = [
            self.check_authority(descriptor).context("the CA is unusable"),
            self.check_administrator(descriptor).context("the administrator key is unusable"),
        ];
        checks.into_iter().filter_map(Result::err).collect()
    }

    fn check_authority(&self, descriptor: &Descriptor) -> Result<()> {
        let (certificate, key) = (self.0.join(CA_FILE), self.0.join(CA_KEY_FILE));
        // A restore issues certificates, which fails once the CA has expired. This one is discarded.
        BuiltinCa::load(&self.0)?.issue(&[], &new_gateway()?)?;
        ensure!(
            read_certificates(&certificate)?.first().is_some_and(|it| **it == descriptor.authority),
            "{} is not the CA of the restored state",
            certificate.display()
        );
        // Loading a certificate with a key checks that they belong together.
        client_config(&TlsFiles { ca: certificate.clone(), certificate, key })?;
        Ok(())
    }

    fn check_administrator(&self, descriptor: &Descriptor) -> Result<()> {
        let key = ProcessIdentity::read_key(&self.0, ADMINISTRATOR)?.public_key();
        ensure!(
            descriptor.administrators.contains(&key),
            "the key in {} is not an administrator's in the restored state",
            self.0.display()
        );
        Ok(())
    }
}
