//! Facts that the audit log adds to events. These queries check no permissions.

use coffer_model::access::Member;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{EntryLeaf, EntryState, HeadLeaf, Kind, LeafHash, SessionLeaf};
use coffer_model::session::{Certificate, CertificateHash};
use coffer_model::time::LogTime;

use super::past::intervals_before;
use super::{access_record, belongs_to, log_time};
use crate::access;
use crate::apply::{is_session_valid, suspension};
use crate::state::{
    AccessRow, InodeState, Row, access_key, after_prefix, load, parse, version_key,
};
use crate::tables::{Table, TableError, Tables};

/// Whether a file's first version was written at or before a time.
pub fn existed_at(tables: &impl Tables, file: &InodeId, time: LogTime) -> Result<bool, TableError> {
    let first: Option<Row<HeadLeaf>> = match load(tables, Table::Versions, &version_key(file, 1))? {
        Some(first) => Some(first),
        None => load(tables, Table::Heads, file.as_bytes())?,
    };
    Ok(first.is_some_and(|first| first.time <= time))
}

/// The file that had the same name until `file` replaced it.
pub fn replaced_by(tables: &impl Tables, file: &InodeId) -> Result<Option<InodeId>, TableError> {
    let state: Option<InodeState> = load(tables, Table::Inodes, file.as_bytes())?;
    let Some(name) = state.and_then(|state| state.parent) else { return Ok(None) };
    Ok(match intervals_before(tables, &name, None, 2)?.as_slice() {
        [current, previous] if previous.leaf.inode != *file => {
            let ended = previous.ended.as_ref().map(|ended| ended.at);
            (ended == Some(current.began_at())).then_some(previous.leaf.inode)
        }
        _ => None,
    })
}

/// Counts the files below a directory whose current entries were written at or before `time`. Reads at most `rows_max`
/// rows, and returns the count and the number of rows read.
pub fn files_below_since(
    tables: &impl Tables,
    directory: &InodeId,
    time: LogTime,
    rows_max: usize,
) -> Result<(u32, usize), TableError> {
    let (mut pending, mut files, mut rows) = (vec![*directory], 0, 0);
    while let Some(directory) = pending.pop().filter(|_| rows < rows_max) {
        let from = directory.as_bytes();
        for (_, value) in tables.scan(Table::Entries, from, &after_prefix(from), rows_max - rows)? {
            let row: Row<EntryLeaf> = parse(Table::Entries, &value)?;
            rows += 1;
            match (row.leaf.state, row.leaf.kind) {
                (EntryState::Live, Kind::Directory) => pending.push(row.leaf.inode),
                (EntryState::Live, _) if row.time <= time => files += 1,
                _ => {}
            }
        }
    }
    Ok((files, rows))
}

/// Whether a directory itself has a public grant, as a user's `public` directory does.
pub fn is_public(tables: &impl Tables, directory: &InodeId) -> Result<bool, TableError> {
    Ok(access::public_grant(tables, directory)?.is_some())
}

/// The access list of a record; empty if there is no such record.
pub fn listed_in(tables: &impl Tables, record: &LeafHash) -> Result<Vec<Member>, TableError> {
    let found = access_record(tables, record)?;
    found.map_or(Ok(Vec::new()), |found| parse(Table::AccessRecords, &found.record.payload))
}

/// The homes of the groups that a user administers now.
pub fn administered_homes(
    tables: &impl Tables,
    user: PrincipalId,
) -> Result<Vec<InodeId>, TableError> {
    let now = log_time(tables)?;
    let mut homes = Vec::new();
    for vault in access::vaults_listing(tables, &user)? {
        let row: Option<AccessRow> = load(tables, Table::Access, &access_key(&user, &vault))?;
        if row.is_some_and(|row| row.until.is_none_or(|until| until > now))
            && belongs_to(tables, &vault)?.is_some_and(|(home, _)| home == vault)
            && access::owns(tables, user, &vault)?
        {
            homes.push(vault);
        }
    }
    Ok(homes)
}

/// The certificate of a session that has not expired, but was closed or belongs to a user who was suspended since.
pub fn revoked_session(
    tables: &impl Tables,
    session: &CertificateHash,
) -> Result<Option<Certificate>, TableError> {
    let now = log_time(tables)?;
    match load::<Row<SessionLeaf>>(tables, Table::Sessions, session.as_hash().as_bytes())? {
        Some(row) if !is_session_valid(tables, &row, now)? => {
            // Disaster recovery ends all sessions, so using one from before it is not suspicious.
            let is_recovered =
                crate::recovery::recovered(tables)?.is_some_and(|it| row.at.sequence < it.revision);
            Ok(Some(row.leaf.certificate.certificate)
                .filter(|it| it.expires > now && !is_recovered))
        }
        _ => Ok(None),
    }
}

pub fn is_suspended(tables: &impl Tables, user: &PrincipalId) -> Result<bool, TableError> {
    Ok(suspension(tables, user)?.is_some_and(|suspension| suspension.is_suspended))
}
