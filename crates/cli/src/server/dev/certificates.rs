//! The certificates of a cluster on this machine, which nobody else renews. Its servers take new ones up while they
//! run.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::tls::ca::renewal::Present;
use coffer_service::tls::ca::{CERTIFICATE_FILE, LEAF_LIFE, OneBoxCa};

use crate::provision::bootstrap::load;
use crate::ui::output;

/// No later than this the certificates are looked at again: a clock that was wrong may have been set since.
const LOOK_WITHIN: Duration = Duration::from_secs(3600);

/// Renews each certificate of which half of its life is over, and says when to look again. One that cannot be renewed
/// is named, and keeps nobody from working for as long as it counts.
pub(super) fn renew_due(dir: &Path, now: SystemTime) -> Result<SystemTime> {
    let mut next = now + LOOK_WITHIN;
    for process in load(dir)?.processes {
        let path = dir.join(&process.name).join("tls").join(CERTIFICATE_FILE);
        // Where the whole folder is lost, there is nothing to renew.
        if !path.exists() {
            continue;
        }
        match renew(dir, &path, now) {
            Ok(half) if half > now => next = next.min(half),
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

/// Renews one certificate if it is time, and says when half of the present one's life is over.
fn renew(dir: &Path, path: &Path, now: SystemTime) -> Result<SystemTime> {
    let present = Present::read(path)?;
    if present.half() > now {
        return Ok(present.half());
    }
    let authority = OneBoxCa::load(&dir.join("secret"))?;
    let end = UNIX_EPOCH + Duration::from_millis(present.validity().end_ms);
    if end > now && authority.end() == Some(end) {
        // A new one would end with the authority as well.
        return Ok(present.half());
    }
    let pem = authority.renew(&present, LEAF_LIFE)?;
    write_atomically(path, pem.as_bytes(), PRIVATE_FILE)
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(Present::read(path)?.half())
}
