//! Generates and reads the secret backup key file.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::Result;
use coffer_client::ClientError;
use coffer_crypto::backup::{BackupKey, KeyTextError};
use coffer_service::files::{PRIVATE_FILE, sync_directory};
use serde_json::json;
use zeroize::Zeroizing;

use crate::context::Console;

/// Size limit of a key file; leaves space for comments.
const FILE_BYTES_MAX: usize = 16 << 10;

/// Creates the key file if it is missing, and prints its public key.
pub(super) fn generate(console: &Console, file: &Path) -> Result<()> {
    let (key, is_new) = match create(file) {
        Ok(key) => (key, true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => (read(file)?, false),
        Err(why) => {
            return Err(ClientError::Local {
                doing: "write",
                path: file.to_owned(),
                why: why.into(),
            }
            .into());
        }
    };
    let public = key.recipient().to_string();
    console.show(&json!({ "public_key": public, "created": is_new }), &public);
    if is_new && !console.global.json {
        crate::ui::output::remark(&format!(
            "wrote the secret key to {}; keep it away from the servers. Backups cannot be restored without it",
            file.display()
        ));
    }
    Ok(())
}

fn create(path: &Path) -> io::Result<BackupKey> {
    let mut file = File::options().write(true).create_new(true).mode(PRIVATE_FILE).open(path)?;
    let key = BackupKey::generate();
    let mut write = || {
        writeln!(
            file,
            "# The secret key for Coffer backups to {}\n{}",
            key.recipient(),
            *key.to_text()
        )?;
        file.sync_all()?;
        sync_directory(std::path::absolute(path)?.parent().unwrap_or(path))
    };
    // Remove a partial file, which the next run would mistake for a key.
    write().inspect_err(|_| drop(std::fs::remove_file(path)))?;
    Ok(key)
}

/// Reads a key file. No error contains the key, even if it was passed in place of the file.
pub(crate) fn read(path: &Path) -> Result<BackupKey, ClientError> {
    if path.to_string_lossy().to_lowercase().contains("coffer-backup-secret-1-") {
        return Err(ClientError::Invalid {
            what: "pass the file that contains the key, not the key itself".to_owned(),
        });
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_BYTES_MAX + 1));
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX as u64).read_to_end(&mut bytes))
        .map_err(|why| ClientError::Local {
            doing: "read",
            path: path.to_owned(),
            why: why.into(),
        })?;
    let invalid = |why: &dyn std::fmt::Display| ClientError::Invalid {
        what: format!("{}: {why}", path.display()),
    };
    if bytes.contains(&0) {
        return Err(invalid(&"the file is not UTF-8 text; if it is UTF-16, convert it"));
    }
    // Comments may be in any encoding.
    bytes.iter_mut().skip(3).filter(|byte| !byte.is_ascii()).for_each(|byte| *byte = b' ');
    let text = str::from_utf8(&bytes).map_err(|_| KeyTextError::Invalid);
    text.and_then(BackupKey::parse).map_err(|why| invalid(&why))
}
