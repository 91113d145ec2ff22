//! The index of each user's sessions, from core version 12. A session enters it when it is opened, and leaves it when it
//! is closed or, once expired, at one of the user's next logins.
//!
//! ```text
//! Table::Suspended: principal ‖ expiry (big-endian) ‖ certificate hash → nothing
//! ```

use coffer_model::id::PrincipalId;
use coffer_model::object::SessionLeaf;
use coffer_model::session::{Certificate, SignedCertificate};
use coffer_model::time::LogTime;

use crate::apply::is_session_valid;
use crate::query::{core_version, log_time};
use crate::state::{CORE_VERSION_SESSIONS, Row, after_prefix, load, parse};
use crate::tables::{Overlay, Table, TableError, Tables};

/// Expired entries that a login removes. More than one, so that the index shrinks after a burst of logins.
const REMOVED_PER_LOGIN: usize = 16;
/// Index entries that one page examines.
const ENTRIES_PER_PAGE: usize = 512;
/// Session records that are read at once where there is no index.
const ROWS_PER_SCAN: usize = 4096;

/// A session that has neither expired nor been revoked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenSession {
    pub certificate: SignedCertificate,
    /// The log entry that opened it.
    pub sequence: u64,
}

/// The key before all of a user's sessions that expire at `expires` or later.
fn key_from(user: &PrincipalId, expires: LogTime) -> Vec<u8> {
    [user.as_bytes().as_slice(), &expires.unix_ms().to_be_bytes()].concat()
}

fn key_of(certificate: &Certificate) -> Vec<u8> {
    let prefix = key_from(&certificate.principal, certificate.expires);
    [prefix.as_slice(), certificate.hash().as_hash().as_bytes()].concat()
}

/// Updates the index for a session that was opened or closed at the log time `now`.
pub(crate) fn update<T: Tables>(
    tables: &mut Overlay<T>,
    session: &SessionLeaf,
    now: LogTime,
) -> Result<(), TableError> {
    let certificate = &session.certificate.certificate;
    if session.closed {
        tables.delete(Table::Suspended, &key_of(certificate));
        return Ok(());
    }
    let user = &certificate.principal;
    let (from, to) = (key_from(user, LogTime::ZERO), key_from(user, now));
    for (expired_key, _) in tables.scan(Table::Suspended, &from, &to, REMOVED_PER_LOGIN)? {
        tables.delete(Table::Suspended, &expired_key);
    }
    tables.put(Table::Suspended, &key_of(certificate), Vec::new());
    Ok(())
}

/// Indexes the sessions that are open when core version 12 is activated.
pub(crate) fn build_index<T: Tables>(tables: &mut Overlay<T>) -> Result<(), TableError> {
    for key in keys_by_scan(tables, None)? {
        tables.put(Table::Suspended, &key, Vec::new());
    }
    Ok(())
}

/// The sorted index keys of the open sessions of one user or of all, found by reading every session record.
fn keys_by_scan(
    tables: &impl Tables,
    user: Option<&PrincipalId>,
) -> Result<Vec<Vec<u8>>, TableError> {
    let (now, end) = (log_time(tables)?, after_prefix(&[]));
    let (mut keys, mut from) = (Vec::new(), Vec::new());
    loop {
        let rows = tables.scan(Table::Sessions, &from, &end, ROWS_PER_SCAN)?;
        let Some((last_key, _)) = rows.last() else { break };
        from = [last_key.as_slice(), &[0]].concat();
        for (_, value) in &rows {
            let row: Row<SessionLeaf> = parse(Table::Sessions, value)?;
            let certificate = &row.leaf.certificate.certificate;
            if user.is_none_or(|user| *user == certificate.principal)
                && is_session_valid(tables, &row, now)?
            {
                keys.push(key_of(certificate));
            }
        }
    }
    keys.sort_unstable();
    Ok(keys)
}

/// A page of a user's open sessions after the cursor `after`, and the cursor of the next page, which is empty at the end.
pub fn open_sessions(
    tables: &impl Tables,
    user: &PrincipalId,
    after: &[u8],
) -> Result<(Vec<OpenSession>, Vec<u8>), TableError> {
    let (now, prefix) = (log_time(tables)?, user.as_bytes().as_slice());
    let from = key_from(user, now).max([prefix, after, &[0]].concat());
    let keys: Vec<Vec<u8>> = if core_version(tables)? >= CORE_VERSION_SESSIONS {
        let rows = tables.scan(Table::Suspended, &from, &after_prefix(prefix), ENTRIES_PER_PAGE)?;
        rows.into_iter().map(|(key, _)| key).collect()
    } else {
        let keys = keys_by_scan(tables, Some(user))?.into_iter();
        keys.filter(|key| *key >= from).take(ENTRIES_PER_PAGE).collect()
    };
    let mut sessions = Vec::new();
    for hash in keys.iter().filter_map(|key| key.last_chunk::<32>()) {
        if let Some(row) = load::<Row<SessionLeaf>>(tables, Table::Sessions, hash)?
            && is_session_valid(tables, &row, now)?
        {
            let sequence = row.at.sequence;
            sessions.push(OpenSession { certificate: row.leaf.certificate, sequence });
        }
    }
    let last_key = keys.last().filter(|_| keys.len() == ENTRIES_PER_PAGE);
    Ok((sessions, last_key.map_or_else(Vec::new, |key| key[prefix.len()..].to_vec())))
}
