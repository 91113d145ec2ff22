//! Renews the certificates of a `coffer dev` cluster. Its servers reload them while running.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::tls::ca::renewal::CurrentCertificate;
use coffer_service::tls::ca::{BuiltinCa, CERTIFICATE_FILE, LEAF_LIFE};

use crate::provision::bootstrap::load;
use crate::ui::output;

/// Maximum interval between checks, in case the clock has been corrected.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// Renews every certificate that is past half its lifetime, and returns the time of the next check. A failure is only
/// reported, since the certificate may still be valid.
pub(super) fn renew_due(dir: &Path, now: SystemTime) -> Result<SystemTime> {
    let mut next = now + CHECK_INTERVAL_MAX;
    for process in load(dir)?.processes {
        let path = dir.join(&process.name).join("tls").join(CERTIFICATE_FILE);
        // If the server's directory is lost, there is nothing to renew.
        if !path.exists() {
            continue;
        }
        match renew(dir, &path, now) {
            Ok(midpoint) if midpoint > now => next = next.min(midpoint),
            Ok(_) => {}
            Err(error) => output::remark(&format!(
                "cannot renew the certificate of {}: {}",
                process.name,
                output::chain(&error)
            )),
        }
    }
    Ok(next)
}

/// Renews one certificate if due, and returns the midpoint of the current certificate's lifetime.
fn renew(dir: &Path, path: &Path, now: SystemTime) -> Result<SystemTime> {
    let certificate = CurrentCertificate::read(path)?;
    if certificate.half() > now {
        return Ok(certificate.half());
    }
    let authority = BuiltinCa::load(&dir.join("secret"))?;
    let end = UNIX_EPOCH + Duration::from_millis(certificate.validity().end_ms);
    if end > now && authority.end() == Some(end) {
        // Renewal would not help: the CA's expiry caps the certificate's.
        return Ok(certificate.half());
    }
    let pem = authority.renew(&certificate, LEAF_LIFE)?;
    write_atomically(path, pem.as_bytes(), PRIVATE_FILE)
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(CurrentCertificate::read(path)?.half())
}
