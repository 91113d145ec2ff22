//! State shared by a session's operations: the connection, the home's keys, caches and batching queues.

use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::Instant;

use coffer_crypto::hpke::{VaultKeyContext, open_vault_key};
use coffer_crypto::local::LocalKey;
use coffer_crypto::session::{BearerToken, GatewaySession};
use coffer_crypto::sign::SessionKey;
use coffer_model::hash::payload_hash;
use coffer_model::id::{ClusterId, InodeId, NameTag};
use coffer_model::object::{LeafHash, SealedSessionLeaf};
use coffer_model::op::{Change, Op};
use coffer_model::session::SignedCertificate;
use coffer_service::cache::BoundedCache;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::Session;
use crate::chunk::peers::PeerPool;
use crate::chunk::transfer::ChunkTransfer;
use crate::local::journal::Journal;
use crate::local::signing_pin::SigningPin;
use crate::local::state_dir::StateDir;

use crate::metadata::Metadata;
use crate::metadata::commit::PlannedOp;
use crate::metadata::connection::{Connection, Login};
use crate::metadata::inode::{Directory, Found};
use crate::metadata::known_keys::KnownIdentities;
use crate::metadata::verify::{
    Checkpoints, Members, Persistence, Vault, Verifier, check_in_background,
};
use crate::session::bursts::Bursts;
use crate::session::listings::ListingCache;
use crate::session::reports::Reported;
use crate::session::state::SessionState;
use crate::transport::{Credentials, Transport};
use crate::types::clock::LogClock;
use crate::types::error::ClientError;
use crate::util::conflict::{ConflictQueues, ConflictRetry};

/// Subdirectory of the user's state directory that holds chunks served to peers.
pub(super) const PEER_FOLDER: &str = "peer";
const DIRECTORY_CACHE_CAPACITY: usize = 16 * 1024;

/// State shared by all clones of a session.
pub(super) struct Shared {
    /// Hash of the home's access record, which changes when the user's keys are replaced.
    home_access_hash: LeafHash,
    directories: BoundedCache<(InodeId, NameTag), Arc<Directory>>,
    chunks: ChunkTransfer,
    listings: ListingCache,
    conflicts: ConflictQueues,
    cores: Arc<Semaphore>,
    journal: Journal,
    rotating: tokio::sync::Mutex<()>,
    sources: Arc<PeerPool>,
    bursts: Bursts,
    /// When this session last moved something to another vault.
    last_vault_move: Mutex<Option<Instant>>,
    pub(super) reported: Reported,
    _rounds: AbortOnDropHandle<()>,
}

impl Session {
    /// Like [`Self::resume`], over a given transport.
    pub(crate) fn resume_over(
        transport: Arc<dyn Transport>,
        state: SessionState,
        state_dir: &StateDir,
    ) -> Result<Self, ClientError> {
        let pin = Arc::new(SigningPin::of(state_dir, &state.cluster()));
        Self::resume_with(transport, state, state_dir, pin)
    }

    /// Like [`Self::resume_over`], with an existing pin of whether the cluster signs its answers.
    pub(crate) fn resume_with(
        transport: Arc<dyn Transport>,
        state: SessionState,
        state_dir: &StateDir,
        pin: Arc<SigningPin>,
    ) -> Result<Self, ClientError> {
        let SessionState {
            pinned,
            principal,
            name,
            home,
            identity,
            certificate,
            vault,
            vault_hash,
            secrets,
        } = state;
        let cluster = pinned.cluster;
        let sealed = vault.members.iter().find(|member| member.principal == principal);
        let sealed = sealed.ok_or_else(|| ClientError::Denied { what: "your own home".into() })?;
        let context = VaultKeyContext { cluster, vault: home, epoch: vault.epoch, principal };
        let secret =
            open_vault_key(&secrets.hpke, &context, &vault.key_commitment, &sealed.sealed_key)?;
        let generation = vault.epoch;
        let vault = Arc::new(Vault::of_home(vault, vault_hash));
        let mut identities: Vec<_> = secrets.previous.iter().map(|keys| keys.identity).collect();
        identities.push(identity);
        let mut verifier = Verifier::new(cluster, principal, identities);
        let (previous_hpke, previous_homes) =
            secrets.previous.into_iter().map(|keys| (keys.hpke, keys.home)).unzip();
        verifier.trust_session(&certificate.certificate);
        verifier.admit_home(home);
        let user_dir = state_dir.of_user(&cluster, &name);
        verifier.checkpoints =
            Checkpoints::at(user_dir.as_ref().map(|dir| dir.join("checkpoints")));
        let people = user_dir.as_ref().map(|dir| dir.join("people"));
        let people = KnownIdentities::load(people, (&name, principal, identity), &secrets.pins)?;

        let members = Members::new(
            Arc::clone(&transport),
            &pinned,
            pin,
            user_dir.clone(),
            Persistence::Session(LocalKey::of(&secrets.hpke)),
        )?;
        let seen = members.seen();
        let connection = Arc::new(Connection {
            transport,
            cluster,
            members,
            principal,
            login: RwLock::new(login(cluster, certificate, secrets.key)),
            clock: LogClock::default(),
            hpke: secrets.hpke,
            previous_hpke,
            seen,
            verifier,
            people,
            identity_fetch_lock: tokio::sync::Mutex::default(),
            groups: Mutex::default(),
        });
        let cores = available_parallelism().map_or(2, usize::from);
        let peer_dir = user_dir.as_ref().map(|dir| dir.join(PEER_FOLDER));
        let shared = Shared {
            sources: Arc::new(PeerPool::new(&connection, peer_dir)),
            chunks: ChunkTransfer::start(&connection),
            listings: ListingCache::default(),
            conflicts: ConflictQueues::default(),
            bursts: Bursts::default(),
            last_vault_move: Mutex::default(),
            reported: Reported::default(),
            _rounds: check_in_background(&connection),
            home_access_hash: vault_hash,
            directories: BoundedCache::new(DIRECTORY_CACHE_CAPACITY, None),
            cores: Arc::new(Semaphore::new(cores)),
            rotating: tokio::sync::Mutex::default(),
            journal: Journal::at(user_dir.map(|dir| dir.join("uploads"))),
        };
        let home = Directory::of_home(home, (generation, secret), previous_homes, &vault);
        Ok(Self {
            shared: Arc::new(shared),
            metadata: Metadata::start(connection, name, home),
            base: None,
        })
    }

    /// Continues under another login of the same user, without interrupting operations in flight. Returns false, and changes
    /// nothing, if the login is of another user, cluster or timeline, or if the user's keys have been replaced.
    pub fn continue_as(&self, state: SessionState) -> bool {
        let connection = self.connection();
        let is_same = (state.pinned.cluster, state.principal, state.vault_hash)
            == (connection.cluster, connection.principal, self.shared.home_access_hash)
            && state
                .pinned
                .followed()
                .is_ok_and(|it| Some(it.timeline()) == connection.members.timeline);
        if is_same {
            connection.verifier.trust_session(&state.certificate.certificate);
            *connection.login.write() =
                login(connection.cluster, state.certificate, state.secrets.key);
        }
        is_same
    }

    /// Stores the session in the cluster, encrypted with `token`, so that the token's bearer can resume it at any
    /// gateway.
    pub(crate) async fn keep(
        &self,
        token: &BearerToken,
        gateway_session: &GatewaySession,
    ) -> Result<(), ClientError> {
        let sealed = token.seal(&self.connection().cluster, gateway_session);
        let leaf = SealedSessionLeaf { payload: payload_hash(&sealed) };
        let sealed_session = Change { key: token.session(), expected: None, leaf };
        let op = PlannedOp::new(Op::SealSession { sealed: sealed_session }, vec![sealed]);
        let outcome = self.metadata.changes()?.apply(op).await?;
        outcome.map(|_| ()).map_err(|rejection| ClientError::rejected(rejection, "the session"))
    }

    pub(crate) async fn save_watermarks_if_due(&self) -> Result<(), ClientError> {
        if self.connection().seen.is_due() { self.save_watermarks().await } else { Ok(()) }
    }

    pub(crate) fn connection(&self) -> &Arc<Connection> {
        self.metadata.connection()
    }

    pub(crate) fn sources(&self) -> &Arc<PeerPool> {
        &self.shared.sources
    }

    /// Held while a directory's key is rotated, so that concurrent writes do it once.
    pub(crate) fn rotating(&self) -> &tokio::sync::Mutex<()> {
        &self.shared.rotating
    }

    /// Notes a move to another vault, which retires the keys of everything that was moved.
    pub(crate) fn note_move(&self) {
        *self.shared.last_vault_move.lock() = Some(Instant::now());
    }

    pub(crate) fn has_moved_since(&self, since: Instant) -> bool {
        *self.shared.last_vault_move.lock() >= Some(since)
    }

    pub(crate) fn bursts(&self) -> &Bursts {
        &self.shared.bursts
    }

    /// Notes that a file or name is about to change, and returns the revision before that.
    pub(crate) fn begin_change(&self) -> u64 {
        let revision = self.connection().seen.revision();
        self.bursts().begin_change(revision);
        revision
    }

    pub(crate) fn listing_cache(&self) -> &ListingCache {
        &self.shared.listings
    }

    pub(crate) fn chunks(&self) -> &ChunkTransfer {
        &self.shared.chunks
    }

    /// Returns a clone that reads the state at revision `at`.
    pub(crate) fn at_revision(&self, at: u64) -> Self {
        Self { metadata: self.metadata.at_revision(at), ..self.clone() }
    }

    /// Creates the conflict retry state for one operation on the path `what`.
    pub(crate) fn attempts(&self, what: impl Into<String>) -> ConflictRetry {
        self.shared.conflicts.attempts(what)
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.shared.journal
    }

    /// Runs CPU-bound work on a blocking thread, with at most one task per core.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClientError> {
        let core = Arc::clone(&self.shared.cores).acquire_owned().await;
        let core = core.map_err(|_| ClientError::Stopped)?;
        let result = tokio::task::spawn_blocking(move || {
            let result = work();
            drop(core);
            result
        });
        result.await.map_err(|_| ClientError::Stopped)
    }

    /// Caches the keys of a live directory, or evicts those of a removed one.
    pub(crate) fn cache_directory(&self, found: &Found) {
        if self.metadata.is_past() {
            return;
        }
        let key = (found.key.directory, found.key.tag);
        match found.directory().filter(|_| found.is_live()) {
            Some(directory) => self.shared.directories.insert(key, Arc::clone(directory)),
            None => self.shared.directories.remove(&key),
        }
    }

    pub(crate) fn cached_directory(
        &self,
        directory: InodeId,
        tag: NameTag,
    ) -> Option<Arc<Directory>> {
        self.shared.directories.get(&(directory, tag))
    }
}

fn login(cluster: ClusterId, certificate: SignedCertificate, key: SessionKey) -> Arc<Login> {
    let credentials = Credentials::new(cluster, certificate.certificate.hash(), key);
    Arc::new(Login { credentials, certificate })
}
