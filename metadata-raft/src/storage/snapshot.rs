//! Snapshot streaming: all rows of all tables from one view, in pieces of bounded size. Neither side holds the whole
//! snapshot in memory. The receiver writes to staging tables, which are not read until the stream is complete and
//! verified.
//!
//! The stream is a header, pieces of rows, and a trailer with the row count and a hash. See
//! `docs/formats/raft-store.md`.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_metadata_core::Table;
use coffer_metadata_core::state::{CORE_VERSION_MAX, meta};
use coffer_model::encoding::{Malformed, decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::ClusterId;
use tokio::sync::OwnedSemaphorePermit;

use crate::storage::codec::{LogIdForm, StoredMembershipForm, VoteForm};
use crate::storage::store::{Staging, Store, StoreError, View};
use crate::storage::types::{LogId, SnapshotMeta, StoredMembership, Vote};

/// Version of the stream format, including its rows.
const VERSION: u8 = 1;
/// Row bytes per message. Rows may span pieces.
pub(crate) const PIECE_BYTES: usize = 1 << 20;
/// Generous bound on a row: its data came in one log entry, which fits in a 6 MiB message.
const ROW_BYTES_MAX: usize = 16 << 20;
/// A row's header: table number, key length and value length.
const ROW_HEAD_BYTES: usize = 9;
const HASH_DOMAIN: &str = "coffer/v1/member/snapshot";

/// The snapshot type passed through openraft.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// A view of this member's state, to be sent.
    Own(Arc<View>),
    /// A received snapshot, to be installed.
    Received(Received),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("unsupported snapshot version {0}")]
    Version(u8),
    #[error(
        "the snapshot has core version {0}, but this member supports versions up to {CORE_VERSION_MAX}; \
         upgrade this member"
    )]
    LaterState(u32),
    #[error("the snapshot belongs to cluster {0}")]
    Foreign(ClusterId),
    #[error("cannot parse a snapshot message")]
    Malformed(#[source] Malformed),
    #[error("the snapshot is damaged: {0}")]
    Damaged(&'static str),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The first message of a snapshot stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub(crate) cluster: ClusterId,
    pub(crate) vote: Vote,
    /// The last log entry that the snapshot covers.
    pub(crate) last: LogId,
    pub(crate) membership: StoredMembership,
}

#[derive(BorshSerialize, BorshDeserialize)]
enum Part {
    Header { cluster: ClusterId, vote: VoteForm, last: LogIdForm, membership: StoredMembershipForm },
    Rows(Vec<u8>),
    End { rows: u64, hash: Hash },
}

fn encode_part(part: &Part) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    bytes.append(&mut encode(part));
    bytes
}

fn decode_part(bytes: &[u8]) -> Result<Part, SnapshotError> {
    match bytes.split_first() {
        Some((&VERSION, rest)) => {
            decode("part of a snapshot", rest).map_err(SnapshotError::Malformed)
        }
        Some((&version, _)) => Err(SnapshotError::Version(version)),
        None => Err(SnapshotError::Damaged("a message is empty")),
    }
}

/// Extends the stream's hash chain with a message.
fn chained(before: &Hash, message: &[u8]) -> Hash {
    Hash::of(HASH_DOMAIN, &[before.as_bytes().as_slice(), message].concat())
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        encode_part(&Part::Header {
            cluster: self.cluster,
            vote: (&self.vote).into(),
            last: (&self.last).into(),
            membership: (&self.membership).into(),
        })
    }

    /// Decodes the first message of a stream and checks its cluster ID.
    pub(crate) fn decode(
        message: &[u8],
        expected_cluster: &ClusterId,
    ) -> Result<Self, SnapshotError> {
        let Part::Header { cluster, vote, last, membership } = decode_part(message)? else {
            return Err(SnapshotError::Damaged("missing header"));
        };
        if cluster != *expected_cluster {
            return Err(SnapshotError::Foreign(cluster));
        }
        Ok(Self { cluster, vote: vote.into(), last: last.into(), membership: membership.into() })
    }

    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: Some(self.last),
            last_membership: self.membership.clone(),
            snapshot_id: self.last.to_string(),
        }
    }
}

/// Passes the messages of a stream to `send` until it returns false.
pub(crate) fn stream(
    header: &Header,
    view: &View,
    mut send: impl FnMut(Vec<u8>) -> bool,
) -> Result<(), StoreError> {
    let mut hash = Hash::from_bytes([0; 32]);
    let mut next = |message: Vec<u8>| {
        hash = chained(&hash, &message);
        (hash, send(message))
    };
    if !next(header.encode()).1 {
        return Ok(());
    }
    let (mut piece, mut rows) = (Vec::with_capacity(PIECE_BYTES), 0u64);
    for table in Table::ALL {
        let mut from = Vec::new();
        loop {
            let found = view.rows(table, &from, PIECE_BYTES)?;
            let Some((last, _)) = found.last() else { break };
            from.clone_from(last);
            // The smallest key after `last`.
            from.push(0);
            for (key, value) in &found {
                rows += 1;
                put_row(&mut piece, table, key, value)?;
                while piece.len() >= PIECE_BYTES {
                    let rest = piece.split_off(PIECE_BYTES);
                    if !next(encode_part(&Part::Rows(std::mem::replace(&mut piece, rest)))).1 {
                        return Ok(());
                    }
                }
            }
        }
    }
    let (hash, should_continue) = next(encode_part(&Part::Rows(piece)));
    if should_continue {
        send(encode_part(&Part::End { rows, hash }));
    }
    Ok(())
}

fn put_row(piece: &mut Vec<u8>, table: Table, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
    let too_long = |_| StoreError::Read {
        what: "a row for a snapshot",
        reason: "the row exceeds the maximum size".to_owned(),
    };
    piece.push(table as u8);
    piece.extend_from_slice(&u32::try_from(key.len()).map_err(too_long)?.to_le_bytes());
    piece.extend_from_slice(&u32::try_from(value.len()).map_err(too_long)?.to_le_bytes());
    piece.extend_from_slice(key);
    piece.extend_from_slice(value);
    Ok(())
}

/// Parses the first row in `bytes` and returns it with its encoded length. `None` if it is incomplete.
fn take_row(bytes: &[u8]) -> Result<Option<(Row<'_>, usize)>, SnapshotError> {
    let Some((&[table, key @ .., a, b, c, d], rest)) = bytes.split_first_chunk::<ROW_HEAD_BYTES>()
    else {
        return Ok(None);
    };
    let length = |bytes| usize::try_from(u32::from_le_bytes(bytes)).unwrap_or(usize::MAX);
    let (key, value) = (length(key), length([a, b, c, d]));
    let row_bytes = key.saturating_add(value);
    if row_bytes > ROW_BYTES_MAX {
        return Err(SnapshotError::Damaged("a row is too long"));
    }
    let table = Table::ALL.get(usize::from(table)).copied();
    let table = table.ok_or(SnapshotError::Damaged("a row belongs to an unknown table"))?;
    let Some(row) = rest.get(..row_bytes) else { return Ok(None) };
    let (key, value) = row.split_at(key);
    Ok(Some((Row { table, key, value }, ROW_HEAD_BYTES + row_bytes)))
}

/// Rejects a snapshot with an unsupported core version.
fn check_core_version(row: &[u8]) -> Result<(), SnapshotError> {
    match decode("the version of the state machine", row).map_err(SnapshotError::Malformed)? {
        version if version > CORE_VERSION_MAX => Err(SnapshotError::LaterState(version)),
        _ => Ok(()),
    }
}

struct Row<'a> {
    table: Table,
    key: &'a [u8],
    value: &'a [u8],
}

/// A snapshot being received into staging. If it is dropped, the next snapshot or restart removes its rows.
#[derive(Debug)]
pub(crate) struct Receiving {
    header: Header,
    staging: Staging,
    hash: Hash,
    /// Unparsed bytes: at most one row and one piece.
    rest: Vec<u8>,
    rows: u64,
    last: Option<(Table, Vec<u8>)>,
    ended: bool,
    /// Ensures that only one snapshot is received at a time.
    permit: Arc<OwnedSemaphorePermit>,
}

impl Receiving {
    /// Starts receiving, given the header and its encoded message.
    pub(crate) fn begin(
        store: &Arc<Store>,
        header: Header,
        message: &[u8],
        permit: Arc<OwnedSemaphorePermit>,
    ) -> Result<Self, SnapshotError> {
        Ok(Self {
            header,
            staging: store.begin_staging()?,
            hash: chained(&Hash::from_bytes([0; 32]), message),
            rest: Vec::new(),
            rows: 0,
            last: None,
            ended: false,
            permit,
        })
    }

    /// Processes the next message. Returns whether it was the last.
    pub(crate) fn take(&mut self, message: &[u8]) -> Result<bool, SnapshotError> {
        if self.ended {
            return Err(SnapshotError::Damaged("unexpected data after the end"));
        }
        match decode_part(message)? {
            Part::Header { .. } => return Err(SnapshotError::Damaged("duplicate header")),
            Part::Rows(piece) if piece.len() > PIECE_BYTES => {
                return Err(SnapshotError::Damaged("a part is too large"));
            }
            Part::Rows(piece) => {
                self.hash = chained(&self.hash, message);
                self.take_rows(&piece)?;
            }
            Part::End { rows, hash } => {
                if !self.rest.is_empty() {
                    return Err(SnapshotError::Damaged("truncated within a row"));
                }
                if rows != self.rows {
                    return Err(SnapshotError::Damaged("row count mismatch"));
                }
                if hash != self.hash {
                    return Err(SnapshotError::Damaged("hash mismatch"));
                }
                self.ended = true;
            }
        }
        Ok(self.ended)
    }

    fn take_rows(&mut self, piece: &[u8]) -> Result<(), SnapshotError> {
        self.rest.extend_from_slice(piece);
        let (mut rows, mut taken) = (Vec::new(), 0);
        while let Some((row, length)) = take_row(&self.rest[taken..])? {
            if row.table == Table::Meta && row.key == meta::CORE_VERSION {
                check_core_version(row.value)?;
            }
            let position = (row.table, row.key.to_vec());
            if self.last.as_ref().is_some_and(|last| *last >= position) {
                return Err(SnapshotError::Damaged("rows are out of order"));
            }
            self.last = Some(position);
            taken += length;
            rows.push(row);
        }
        self.rows += rows.len() as u64;
        self.staging.put(rows.iter().map(|row| (row.table, row.key, row.value)))?;
        self.rest.drain(..taken);
        Ok(())
    }

    /// Checks that the stream is complete, and makes the staged rows durable.
    pub(crate) fn finish(self) -> Result<Received, SnapshotError> {
        if !self.ended {
            return Err(SnapshotError::Damaged("truncated"));
        }
        self.staging.flush()?;
        let Self { header, staging, permit, .. } = self;
        Ok(Received { header, staging, permit })
    }
}

/// A complete, durable snapshot that is not installed yet.
#[derive(Debug)]
pub(crate) struct Received {
    header: Header,
    staging: Staging,
    permit: Arc<OwnedSemaphorePermit>,
}

impl Received {
    pub(crate) const fn header(&self) -> &Header {
        &self.header
    }

    /// Installs the snapshot atomically. No other snapshot starts while the caller holds the returned permit.
    pub(crate) fn swap_in(self) -> Result<Arc<OwnedSemaphorePermit>, StoreError> {
        self.staging.swap_in(&self.header.last, &self.header.membership)?;
        Ok(self.permit)
    }
}

#[cfg(test)]
mod tests;
