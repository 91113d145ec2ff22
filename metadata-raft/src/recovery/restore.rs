//! Builds a store from the records of a backup, or marks the store on a volume as restored. A backup is replayed beside the
//! volume's store, which appears by a rename only if everything was valid.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_metadata_core::state::load;
use coffer_metadata_core::{Command, Table, TableError, query};
use coffer_model::backup::BackupPoint;
use coffer_model::descriptor::{Descriptor, Member};
use coffer_model::encoding::{Malformed, decode, encode};
use coffer_model::id::{ClusterId, MemberId};
use coffer_model::log::{ChunkRow, LogBody, LogEntry, SystemOp};
use coffer_model::recovery::{Recovery, restore_code};
use coffer_model::signing::Signer as _;
use coffer_model::time::LogTime;
use coffer_service::files::{PRIVATE_FILE, create_private_dir, sync_directory, write_atomically};
use coffer_service::tls::identity::{IdentityError, ProcessIdentity};
use openraft::EntryPayload;
use rocksdb::WriteBatch;
use tokio::sync::Semaphore;

use crate::cluster::group::{GroupError, ROLE, Records, latest_descriptor, member_id};
use crate::config::Config;
use crate::storage::codec::{decode_entry, decode_log_id};
use crate::storage::machine::replay;
use crate::storage::point::point_of;
use crate::storage::snapshot::{Header, PIECE_BYTES, Receiving, SnapshotError};
use crate::storage::store::{Meta, Store, StoreError, Sync, View};
use crate::storage::types::Entry;

/// Holds the store of an earlier restore while a later one takes its place.
const REPLACED_DIR: &str = "raft.replaced";

/// Why a restore failed. The volume's store is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot write {}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the backup cannot be restored: {0}")]
    Invalid(String),
    #[error(
        "the backup is of cluster {found}, but this member is configured for cluster {expected}"
    )]
    Foreign { expected: ClusterId, found: ClusterId },
    #[error("the volume {} is or was a member's; restore the backup to a new, empty volume", .0.display())]
    NotEmpty(PathBuf),
    #[error("the volume {} holds no metadata; to restore a backup, pass --from", .0.display())]
    Empty(PathBuf),
    #[error(
        "cannot tell at which address other servers reach this member; pass --address HOST:PORT"
    )]
    Address,
}

impl From<TableError> for RestoreError {
    fn from(error: TableError) -> Self {
        Self::Store(StoreError::Read { what: "the restored state", reason: error.to_string() })
    }
}

impl From<SnapshotError> for RestoreError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Store(error) => Self::Store(error),
            error => Self::Invalid(error.to_string()),
        }
    }
}

impl From<Malformed> for RestoreError {
    fn from(error: Malformed) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// The value of [`Meta::Restored`].
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub(super) struct Restored {
    pub(super) recovery: Recovery,
    pub(super) address: String,
}

#[derive(Clone, Copy, Debug)]
pub struct Summary {
    /// The log position of the restored state.
    pub point: BackupPoint,
    /// Files and directories, including deleted ones.
    pub inodes: u64,
    /// The bytes charged to all homes.
    pub bytes: u64,
    /// The retention period, which a recovery suspends.
    pub retention_ms: u64,
}

/// A member that is ready to start and be accepted.
#[derive(Clone, Debug)]
pub struct RestoredMember {
    /// The member as the recovery descriptor will list it.
    pub member: Member,
    /// The restore code for `coffer member accept`.
    pub code: String,
    pub recovery: Recovery,
    /// The latest descriptor in the restored state.
    pub descriptor: Descriptor,
    pub summary: Summary,
}

/// Builds a store from the records of a backup. All methods block.
pub struct Replay {
    store: Arc<Store>,
    cluster: ClusterId,
    receiving: Option<Receiving>,
    until: Option<LogTime>,
    /// Whether replay has reached an entry after `until`.
    is_stopped: bool,
}

impl Replay {
    /// Creates a store in the empty directory `dir`. Replay stops at the log time `until`.
    pub fn new(
        dir: &Path,
        cluster: ClusterId,
        until: Option<LogTime>,
    ) -> Result<Self, RestoreError> {
        Self::of_member(dir, cluster, MemberId::from_u64(0), until)
    }

    fn of_member(
        dir: &Path,
        cluster: ClusterId,
        member: MemberId,
        until: Option<LogTime>,
    ) -> Result<Self, RestoreError> {
        Ok(Self {
            store: Store::open(dir, &cluster, member)?,
            cluster,
            receiving: None,
            until,
            is_stopped: false,
        })
    }

    /// Applies the next snapshot record.
    pub fn state(&mut self, record: &[u8]) -> Result<(), RestoreError> {
        let Some(receiving) = &mut self.receiving else {
            let permit = Arc::new(Semaphore::new(1))
                .try_acquire_owned()
                .expect("a new semaphore has its permit");
            let header = Header::decode(record, &self.cluster)?;
            self.receiving = Some(Receiving::begin(&self.store, header, record, Arc::new(permit))?);
            return Ok(());
        };
        if receiving.take(record)?
            && let Some(receiving) = self.receiving.take()
        {
            receiving.finish()?.swap_in()?;
        }
        Ok(())
    }

    /// Applies the next record of log entries, skipping those already applied.
    pub fn changes(&mut self, record: &[u8]) -> Result<(), RestoreError> {
        let mut next = self.store.applied_index().map_or(0, |applied| applied + 1);
        let mut entries = Vec::new();
        for bytes in decode::<Vec<Vec<u8>>>("entries", record)? {
            let entry = decode_entry(bytes)?;
            if self.is_stopped || entry.log_id.index < next {
                continue;
            }
            if entry.log_id.index > next {
                return Err(RestoreError::Invalid(format!("Raft entry {next} is missing")));
            }
            self.is_stopped = self.until.is_some_and(|until| ticks_past(&entry, until));
            entries.extend((!self.is_stopped).then_some(entry));
            next += 1;
        }
        Ok(replay(&self.store, &self.cluster, entries)?)
    }

    /// Checks that the records replayed so far end at `point`.
    pub fn expect(&self, point: &BackupPoint) -> Result<(), RestoreError> {
        if self.is_stopped || self.summary()?.point == *point {
            return Ok(());
        }
        Err(RestoreError::Invalid(format!(
            "its records do not lead to revision {} as stated",
            point.revision
        )))
    }

    /// Summarises the state replayed so far.
    pub fn summary(&self) -> Result<Summary, RestoreError> {
        Ok(summary(&self.store)?)
    }

    /// Up to `limit` rows of the replayed state's feed above the position `after`.
    pub fn feed(&self, after: u64, limit: usize) -> Result<Vec<(u64, ChunkRow)>, RestoreError> {
        Ok(query::feed_rows(&View::of(&self.store), after, u64::MAX, limit)?)
    }

    /// The latest descriptor in the replayed state.
    pub fn descriptor(&self) -> Result<Descriptor, RestoreError> {
        let descriptor = latest_descriptor(&*self.store)?;
        descriptor.ok_or_else(|| RestoreError::Invalid("it has no descriptor".to_owned()))
    }
}

/// Whether an entry moves log time past `until`.
fn ticks_past(entry: &Entry, until: LogTime) -> bool {
    let EntryPayload::Normal(proposal) = &entry.payload else { return false };
    proposal.commands().unwrap_or_default().iter().any(|command| {
        let Command::System(SystemOp::Tick { readings }) = command else { return false };
        readings.iter().filter(|reading| reading.time > until).count() * 2 > readings.len()
    })
}

fn summary(store: &Arc<Store>) -> Result<Summary, TableError> {
    let view = View::of(store);
    let (totals, retention_ms) = (query::totals(&view)?, query::policy(&view)?.retention_ms);
    Ok(Summary {
        point: point_of(&view)?.1,
        inodes: totals.inodes,
        bytes: totals.bytes,
        retention_ms,
    })
}

/// A restore in progress onto a volume that is empty, or holds a restored backup that was never accepted. Dropping it
/// removes what was written.
pub struct Restore {
    /// Receives the backup's records.
    pub replay: Replay,
    scratch: Scratch,
    config: Config,
    identity: ProcessIdentity,
    address: String,
}

struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // After a rename there is nothing to remove; on failure, the next restore retries.
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Restore {
    /// Locks the volume of `config` and starts a restore. `address` is where other servers will reach the member.
    pub fn begin(
        config: Config,
        cluster: ClusterId,
        address: Option<String>,
        until: Option<LogTime>,
    ) -> Result<Self, RestoreError> {
        let expected = config
            .descriptor
            .exists()
            .then(|| Records::read(&config))
            .transpose()?
            .map(|it| it.cluster);
        if let Some(expected) = expected.filter(|expected| *expected != cluster) {
            return Err(RestoreError::Foreign { expected, found: cluster });
        }
        let address =
            address.or_else(|| configured_address(&config)).ok_or(RestoreError::Address)?;
        let identity = ProcessIdentity::load_or_create(&config.data_dir, ROLE, None)?;
        if !is_unused(&config, &cluster, &identity)? {
            return Err(RestoreError::NotEmpty(config.data_dir));
        }
        let path = config.data_dir.join("raft.restoring");
        drop(Scratch(path.clone()));
        let scratch = Scratch(path);
        let replay = Replay::of_member(&scratch.0, cluster, member_id(&identity), until)?;
        Ok(Self { replay, scratch, config, identity, address })
    }

    /// Installs the replayed store on the volume.
    pub fn finish(self) -> Result<RestoredMember, RestoreError> {
        let Self { replay: Replay { store, cluster, .. }, scratch, config, identity, address } =
            self;
        let (descriptor, layout) = genesis(&store)?;
        if was_member(&store, &descriptor, member_id(&identity))? {
            return Err(RestoreError::NotEmpty(config.data_dir));
        }
        let restored = mark_restored(&store, &cluster, &identity, address)?;
        drop(store);
        for (path, bytes) in [(&config.descriptor, descriptor), (&config.layout, layout)] {
            if !path.exists() {
                write(path, &bytes)?;
            }
        }
        write(&config.restored_file(), &[])?;
        let replaced = config.data_dir.join(REPLACED_DIR);
        drop(Scratch(replaced.clone()));
        if Store::exists(&config.store_dir()) {
            rename(&config, &config.store_dir(), &replaced)?;
        }
        // This rename is the commit point of the restore.
        rename(&config, &scratch.0, &config.store_dir())?;
        drop(Scratch(replaced));
        identity.bind(&cluster)?;
        Ok(restored)
    }
}

/// Whether the volume holds nothing that a backup could not replace.
fn is_unused(
    config: &Config,
    cluster: &ClusterId,
    identity: &ProcessIdentity,
) -> Result<bool, RestoreError> {
    let (path, replaced) = (config.store_dir(), config.data_dir.join(REPLACED_DIR));
    let may_be_restored =
        config.restored_file().exists() && identity.cluster().is_none_or(|it| it == *cluster);
    if may_be_restored && !Store::exists(&path) && Store::exists(&replaced) {
        // A restore was interrupted between its two renames.
        rename(config, &replaced, &path)?;
    }
    if !Store::exists(&path) {
        return Ok(identity.cluster().is_none());
    }
    if !may_be_restored {
        return Ok(false);
    }
    // A surviving member's own store also awaits acceptance, but may hold changes that no backup has.
    let store = Store::open(&path, cluster, member_id(identity))?;
    Ok(store.meta(Meta::Restored, |_| Ok(()))?.is_some()
        && !was_member(&store, &genesis(&store)?.0, member_id(identity))?)
}

/// Durably renames a store on the volume.
fn rename(config: &Config, from: &Path, to: &Path) -> Result<(), RestoreError> {
    let renamed = fs::rename(from, to).and_then(|()| sync_directory(&config.data_dir));
    renamed.map_err(|source| RestoreError::Write { path: to.to_owned(), source })
}

fn no_state() -> RestoreError {
    RestoreError::Invalid("it has no state".to_owned())
}

/// The signed first descriptor and layout.
fn genesis(store: &Store) -> Result<(Vec<u8>, Vec<u8>), RestoreError> {
    match load(store, Table::Log, &0u64.to_be_bytes())? {
        Some(LogEntry {
            body: LogBody::System(SystemOp::Genesis { descriptor, layout }), ..
        }) => Ok((descriptor, layout)),
        _ => Err(no_state()),
    }
}

/// Whether any descriptor in the store lists this member.
fn was_member(store: &Store, first: &[u8], member: MemberId) -> Result<bool, RestoreError> {
    let mut batch = vec![first.to_vec()];
    let mut number = 0;
    while !batch.is_empty() {
        for signed in batch {
            let signed: coffer_model::descriptor::SignedDescriptor = decode("descriptor", &signed)?;
            let descriptor: Descriptor = decode("descriptor", &signed.bytes)?;
            if descriptor.member_key(member).is_some() {
                return Ok(true);
            }
            number = descriptor.number;
        }
        batch = query::successors(store, number)?;
    }
    Ok(false)
}

/// Prepares a stopped member to continue alone from its own volume, after making a copy of its store.
pub fn restore_volume(
    config: &Config,
    address: Option<String>,
) -> Result<RestoredMember, RestoreError> {
    let empty = || RestoreError::Empty(config.data_dir.clone());
    if !Store::exists(&config.store_dir()) {
        return Err(empty());
    }
    let cluster = Records::read(config)?.cluster;
    let identity = ProcessIdentity::load_or_create(&config.data_dir, ROLE, Some(&cluster))?;
    let store = Store::open(&config.store_dir(), &cluster, member_id(&identity))?;
    let descriptor = latest_descriptor(&*store)?.ok_or_else(empty)?;
    let listed = descriptor.members.into_iter().find(|member| member.id == member_id(&identity));
    let address =
        address.or(listed.map(|member| member.address)).or_else(|| configured_address(config));
    let address = address.ok_or(RestoreError::Address)?;
    if store.meta(Meta::Restored, |_| Ok(()))?.is_none() {
        let copy = config.data_dir.join("raft.before-restore");
        drop(Scratch(copy.clone()));
        store.copy_to(&copy)?;
        let committed = store.meta(Meta::Committed, decode_log_id)?.flatten();
        apply_log(&store, &cluster, committed.map_or(0, |it| it.index + 1))?;
    }
    write(&config.restored_file(), &[])?;
    let restored = mark_restored(&store, &cluster, &identity, address)?;
    // Entries not known to be committed may have been acknowledged, or overwritten on other members. They are applied,
    // but do not count as common history.
    apply_log(&store, &cluster, u64::MAX)?;
    store.sync()?;
    Ok(RestoredMember { summary: summary(&store)?, ..restored })
}

/// Applies the entries of the store's own Raft log below `end`.
pub(super) fn apply_log(
    store: &Arc<Store>,
    cluster: &ClusterId,
    end: u64,
) -> Result<(), RestoreError> {
    loop {
        let entries = store.entries(
            store.applied_index().map_or(0, |applied| applied + 1),
            end,
            PIECE_BYTES,
        )?;
        if entries.is_empty() {
            return Ok(());
        }
        replay(store, cluster, entries.into_iter().map(decode_entry).collect::<Result<_, _>>()?)?;
    }
}

/// Indexes the log and durably marks the store as awaiting acceptance. If it is already marked, the existing `Recovery`
/// is reused.
fn mark_restored(
    store: &Arc<Store>,
    cluster: &ClusterId,
    identity: &ProcessIdentity,
    address: String,
) -> Result<RestoredMember, RestoreError> {
    let summary = summary(store)?;
    let descriptor = latest_descriptor(&**store)?.ok_or_else(no_state)?;
    while store.index_log()? < summary.point.revision {}
    let mut salt = [0; 2];
    getrandom::fill(&mut salt).map_err(IdentityError::Random)?;
    let new = Recovery {
        salt,
        common: summary.point.revision,
        time_s: summary.point.time.unix_ms() / 1000,
    };
    let recovery = store
        .meta(Meta::Restored, |bytes| decode::<Restored>("restore", bytes))?
        .map_or(new, |it| it.recovery);
    let mut batch = WriteBatch::default();
    store.put_meta(
        &mut batch,
        Meta::Restored,
        &encode(&Restored { recovery, address: address.clone() }),
    );
    store.write(batch, Sync::Now)?;
    let member = Member { id: member_id(identity), key: identity.public_key(), address };
    let code = restore_code(cluster, &member, &recovery);
    Ok(RestoredMember { member, code, recovery, descriptor, summary })
}

fn configured_address(config: &Config) -> Option<String> {
    let listen = Some(config.listen).filter(|listen| !listen.ip().is_unspecified());
    config
        .replaces
        .clone()
        .filter(|it| it.contains(':'))
        .or(listen.map(|listen| listen.to_string()))
        .or_else(|| config.restored_member.clone())
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), RestoreError> {
    let written = path
        .parent()
        .map_or(Ok(()), create_private_dir)
        .and_then(|()| write_atomically(path, bytes, PRIVATE_FILE));
    written.map_err(|source| RestoreError::Write { path: path.to_owned(), source })
}
