//! An in-memory cluster for tests: the real state machine, storage nodes that keep chunks in a map and sign real
//! receipts, and hooks to tamper with any response.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coffer_crypto::keyring::{Keyring, KeyringKey, KeyringOwner, RecoveryCode, SealedKeyring};
use coffer_crypto::random::principal_id;
use coffer_crypto::sign::IdentityKey;
use coffer_metadata_core::query::{self, FoundEntry, FoundLeaf, QueryError, Want};
use coffer_metadata_core::retention::has_gap;
use coffer_metadata_core::state::{CORE_VERSION_FIRST, CORE_VERSION_MAX, Event, OpRef, row_key};
use coffer_metadata_core::{Command, MemoryTables, Overlay, Prepared, Reply, Table, apply};
use coffer_model::SUITE;
use coffer_model::answer::Method;
use coffer_model::chunk::{Redundancy, ShardKey};
use coffer_model::descriptor::{Descriptor, Member, SignedDescriptor, StorageNode};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::{
    ChunkId, ClusterId, InodeId, MemberId, NameTag, NodeId, PrincipalId, RequestId,
};
use coffer_model::log::{ChunkRow, ClockReading, SystemOp};
use coffer_model::merkle::Tree;
use coffer_model::name::UserName;
use coffer_model::object::{EntryKey, LeafHash, Object, UserLeaf};
use coffer_model::op::Op;
use coffer_model::position::Position;
use coffer_model::receipt::{Flush, Held, Receipt};
use coffer_model::retention::PurgeTarget;
use coffer_model::session::SessionProof;
use coffer_model::signing::{Domain, Signer};
use coffer_model::ticket::{Grant, Ticket};
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::{Reason, status};
use parking_lot::{Mutex, MutexGuard};
use tonic::{Code, Status};

use self::responses::ResponseBuilder;
use crate::account::{AccountOptions, Engine, NewKeys, register_op};
use crate::local::state_dir::StateDir;
use crate::metadata::commit::PlannedOp;
use crate::metadata::verify::id_bytes;
use crate::session::Session;
use crate::session::state::SessionState;
use crate::transport::pinning::Pinned;
use crate::transport::{Answer, Credentials, PeersTransport, Transport};
use crate::types::clock::LogClock;

mod facade;
pub(crate) mod peers;
mod recovery;
mod responses;
mod retention;
pub(crate) mod signing;

pub use self::facade::TestCluster;

/// The initial log time, in Unix milliseconds.
pub(crate) const START_MS: u64 = 1_700_000_000_000;
/// Default validity period of receipts.
pub(crate) const KEEP_MS: u64 = 3600 * 1000;

/// A hook that may fail a call before it runs.
type Interrupt = Box<dyn FnMut() -> Option<Status> + Send>;
/// A hook that modifies a response.
type Tamper<T> = Mutex<Option<Box<dyn FnMut(&mut T) + Send>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Reads, listings and submissions fail.
    Unreachable,
    /// Submissions are applied, but return an error.
    LostReplies,
}

pub(crate) struct FakeCluster {
    pub(crate) cluster: ClusterId,
    descriptor: SignedDescriptor,
    administrator: IdentityKey,
    members: Vec<IdentityKey>,
    /// The members' signing state; `None` if the cluster does not sign its answers.
    signing: Option<signing::Signing>,
    pub(crate) nodes: Vec<(NodeId, IdentityKey)>,
    state: Mutex<State>,
    outage: Mutex<Option<Outage>>,
    /// Call counts by RPC name.
    pub(crate) calls: Mutex<BTreeMap<&'static str, u64>>,
    pub(crate) chunk_bytes: AtomicU64,
    pub(crate) on_read: Tamper<pb::ReadResponse>,
    pub(crate) on_list: Tamper<pb::ListResponse>,
    pub(crate) on_put: Tamper<pb::PutChunksResponse>,
    pub(crate) on_get: Tamper<pb::GetChunksResponse>,
    /// Runs before a submission is applied, and may fail it instead.
    pub(crate) on_submit: Mutex<Option<Interrupt>>,
    /// Runs before chunks are stored, and may fail the call.
    pub(crate) before_put: Mutex<Option<Interrupt>>,
    /// Runs before chunks are read, and may fail the call.
    pub(crate) before_get: Mutex<Option<Interrupt>>,
    /// Maximum page size of listings.
    pub(crate) page_max: Mutex<usize>,
    pub(crate) keep_ms: AtomicU64,
    /// Number of upcoming continuation pages that fail with `SNAPSHOT_GONE`.
    pub(crate) snapshots_lost: AtomicU64,
    pub(crate) known_peers: Mutex<peers::KnownPeers>,
    /// Findings reported by clients.
    pub(crate) reports: Mutex<Vec<pb::ReportFindingRequest>>,
}

/// A registered user, with the recovery code that unlocks the keyring.
pub(crate) struct TestUser {
    pub(crate) name: UserName,
    pub(crate) owner: KeyringOwner,
    pub(crate) leaf: UserLeaf,
    pub(crate) sealed: SealedKeyring,
    pub(crate) code: RecoveryCode,
}

struct State {
    tables: MemoryTables,
    chunks: BTreeMap<ChunkId, Bytes>,
    snapshots: BTreeMap<u64, MemoryTables>,
    /// The signed descriptors after the first.
    successors: Vec<Vec<u8>>,
}

impl FakeCluster {
    /// Starts a cluster with one member that does not sign its answers, so that only users' signatures protect the
    /// client.
    pub(crate) fn start() -> Arc<Self> {
        Self::with(1, None)
    }

    /// Starts a cluster with three members that sign their answers.
    pub(crate) fn start_signing() -> Arc<Self> {
        Self::with(3, Some(signing::Signing::default()))
    }

    fn with(members: usize, signing: Option<signing::Signing>) -> Arc<Self> {
        let administrator = IdentityKey::generate();
        let members: Vec<_> = (0..members).map(|_| IdentityKey::generate()).collect();
        let nodes: Vec<(NodeId, IdentityKey)> = (1..=3)
            .map(|number| (NodeId::from_bytes([number; 16]), IdentityKey::generate()))
            .collect();
        let content = Descriptor {
            suite: SUITE,
            number: 0,
            previous: None,
            nonce: coffer_crypto::random::random_bytes(),
            authority: Vec::new(),
            administrators: vec![administrator.public_key()],
            quorum: 1,
            members: (1..)
                .zip(&members)
                .map(|(id, key)| Member {
                    id: MemberId::from_u64(id),
                    key: key.public_key(),
                    address: format!("member:{id}"),
                })
                .collect(),
            nodes: nodes
                .iter()
                .map(|(id, key)| StorageNode {
                    id: *id,
                    key: key.public_key(),
                    zone: String::new(),
                    weight: 1,
                })
                .collect(),
            cosigners: Vec::new(),
            replacement: None,
            open_registration: true,
        };
        let descriptor = SignedDescriptor::first(&content, &[&administrator]);
        let (cluster, _) = descriptor.verify_first(None).unwrap();
        let layout = coffer_metadata_core::layout::first(&content.nodes).unwrap();
        let genesis = SystemOp::Genesis {
            descriptor: encode(&descriptor),
            layout: layout.sign(&cluster, &administrator),
        };
        let fake = Arc::new(Self {
            cluster,
            descriptor,
            administrator,
            members,
            signing,
            nodes,
            state: Mutex::new(State {
                tables: MemoryTables::default(),
                chunks: BTreeMap::new(),
                snapshots: BTreeMap::new(),
                successors: Vec::new(),
            }),
            outage: Mutex::default(),
            calls: Mutex::default(),
            chunk_bytes: AtomicU64::new(0),
            on_read: Mutex::default(),
            on_list: Mutex::default(),
            on_put: Mutex::default(),
            on_get: Mutex::default(),
            on_submit: Mutex::default(),
            before_put: Mutex::default(),
            before_get: Mutex::default(),
            page_max: Mutex::new(usize::MAX),
            keep_ms: AtomicU64::new(KEEP_MS),
            snapshots_lost: AtomicU64::new(0),
            reports: Mutex::default(),
            known_peers: Mutex::default(),
        });
        fake.apply(Command::System(genesis));
        for version in CORE_VERSION_FIRST + 1..=CORE_VERSION_MAX {
            fake.apply(Command::System(SystemOp::CoreVersion { version }));
        }
        fake.apply(Command::System(SystemOp::TakeOver));
        fake.tick(START_MS);
        fake
    }

    /// Advances log time to `ms`.
    pub(crate) fn tick(&self, ms: u64) {
        let reading = |(id, key): (u64, &IdentityKey)| {
            let (member, time) = (MemberId::from_u64(id), LogTime::from_unix_ms(ms));
            let signature = key.sign(Domain::ClockReading, &self.cluster, &encode(&(member, time)));
            ClockReading { member, time, signature }
        };
        let readings = (1..).zip(&self.members).map(reading).collect();
        self.apply(Command::System(SystemOp::Tick { readings }));
    }

    fn position(&self, revision: u64) -> Bytes {
        let member = MemberId::from_u64(1);
        encode(&Position::sign(&self.cluster, member, revision, &self.members[0])).into()
    }

    /// Makes an unrelated file reference a chunk.
    pub(crate) fn claim(&self, chunk: ChunkId) {
        let mut state = self.state();
        let row = ChunkRow {
            chunk,
            length: 1,
            inode: InodeId::from_bytes([9; 16]),
            scheme: Redundancy::Replicas,
        };
        let mut overlay = Overlay::new(&state.tables);
        overlay.put(Table::Rows, &row_key(&chunk, 0), encode(&row));
        let changes = overlay.into_changes();
        state.tables.write(changes);
    }

    fn apply(&self, command: Command) -> Reply {
        let prepared = Prepared::new(&self.cluster, command);
        let mut state = self.state();
        let mut overlay = Overlay::new(&state.tables);
        let reply = apply(&mut overlay, &prepared).unwrap();
        let changes = overlay.into_changes();
        state.tables.write(changes);
        reply
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn pinned(&self) -> Pinned {
        Pinned {
            cluster: self.cluster,
            server: "gateway:1".to_owned(),
            server_name: "gateway".to_owned(),
            authorities: Vec::new(),
            descriptor: self.descriptor.clone(),
            successors: self.state().successors.clone(),
        }
    }

    /// Registers a user without OPAQUE, whose server half is in another crate.
    pub(crate) async fn register(self: &Arc<Self>, name: &str) -> TestUser {
        let name: UserName = name.parse().unwrap();
        let (keyring, key) = (Keyring::generate(), KeyringKey::generate());
        let owner = KeyringOwner { cluster: self.cluster, principal: principal_id() };
        let code = RecoveryCode::generate();
        let wraps = vec![key.wrap_for_recovery(&owner, &code)];
        let sealed = SealedKeyring::seal(&owner, 1, &key, &keyring, wraps).unwrap();
        let (_, planned) = register_op(
            self.cluster,
            &name,
            &owner,
            &keyring,
            vec![1],
            sealed.encode(),
            &AccountOptions::standard(),
        )
        .unwrap();
        let Op::Register { user, .. } = &planned.op else { panic!("another op") };
        let leaf = user.leaf.clone();
        self.submit_as((&name, owner.principal, &keyring.identity), planned).await;
        TestUser { name, owner, leaf, sealed, code }
    }

    /// Rotates a user's keys, as a client that has the password would.
    pub(crate) async fn renew(self: &Arc<Self>, user: TestUser, dir: &StateDir) -> TestUser {
        let state = self.login_state(&user, dir).await;
        let old = user.sealed.open_with_recovery(&user.owner, &user.code).unwrap().keyring;
        let keys = NewKeys::generate(&state, &old).unwrap();
        let (key, code) = (KeyringKey::generate(), RecoveryCode::generate());
        let wraps = vec![key.wrap_for_recovery(&user.owner, &code)];
        let epoch = user.leaf.keyring_epoch + 1;
        let sealed = SealedKeyring::seal(&user.owner, epoch, &key, &keys.keyring, wraps).unwrap();
        let object = Object::User(user.name.clone());
        let found = query::object(&self.state().tables, user.owner.principal, &object);
        let hash = found.unwrap().unwrap().hash;
        let (leaf, op) = keys.record(&state, (&user.leaf, hash), sealed.encode(), vec![1]);
        self.submit_as((&user.name, user.owner.principal, &old.identity), op).await;
        TestUser { leaf, sealed, code, ..user }
    }

    async fn submit_as(
        self: &Arc<Self>,
        by: (&UserName, PrincipalId, &IdentityKey),
        op: PlannedOp,
    ) {
        let engine = Engine::over(self.clone(), self.pinned(), StateDir::in_memory());
        engine.submit_as(by, &LogClock::default(), &[op]).await.unwrap().unwrap();
    }

    pub(crate) async fn login(self: &Arc<Self>, user: &TestUser, dir: &StateDir) -> Session {
        let state = self.login_state(user, dir).await;
        Session::resume_over(self.clone(), state, dir).unwrap()
    }

    pub(crate) async fn login_state(
        self: &Arc<Self>,
        user: &TestUser,
        dir: &StateDir,
    ) -> SessionState {
        let engine = Engine::over(self.clone(), self.pinned(), dir.clone());
        let opened = user.sealed.open_with_recovery(&user.owner, &user.code).unwrap();
        let clock = LogClock::default();
        engine.begin_session(&user.name, &user.leaf, opened, &clock).await.unwrap()
    }

    pub(crate) fn calls(&self, name: &'static str) -> u64 {
        self.calls.lock().get(name).copied().unwrap_or(0)
    }

    /// Deletes the chunks for which `lose` returns true from all nodes.
    pub(crate) fn lose_chunks(&self, mut lose: impl FnMut(&ChunkId) -> bool) {
        self.state().chunks.retain(|id, _| !lose(id));
    }

    /// Copies the metadata state, for [`Self::restore`].
    pub(crate) fn snapshot(&self) -> MemoryTables {
        self.state().tables.clone()
    }

    /// Resets the metadata state. Chunks are unaffected.
    pub(crate) fn restore(&self, tables: &MemoryTables) {
        let mut state = self.state();
        if state.tables != *tables {
            state.tables = tables.clone();
        }
    }

    pub(crate) fn chunk_count(&self) -> usize {
        self.state().chunks.len()
    }

    fn count_call(&self, name: &'static str) {
        *self.calls.lock().entry(name).or_default() += 1;
    }

    fn fail_during(&self, outage: Outage) -> Result<(), Status> {
        if *self.outage.lock() == Some(outage) {
            return Err(Status::unavailable("an outage"));
        }
        Ok(())
    }

    fn principal(&self, tables: &MemoryTables, session: &Credentials) -> Result<Caller, Status> {
        self.fail_during(Outage::Unreachable)?;
        let proof = session.proof();
        // The proof's expiry uses the real clock, so it is ignored here.
        let (bytes, _): (Vec<u8>, coffer_model::signing::Signature) =
            decode("proof", &proof).unwrap();
        let proof: SessionProof = decode("proof", &bytes).unwrap();
        let principal = query::session(tables, &proof.certificate, &proof.key).unwrap();
        let principal = principal.ok_or_else(|| Status::unauthenticated("no session"))?;
        Ok(Caller { principal, proof })
    }

    fn ticket(&self, caller: &Caller, grant: Grant) -> Bytes {
        let ticket = Ticket {
            cluster: self.cluster,
            member: MemberId::from_u64(1),
            principal: caller.principal,
            session: caller.proof.key,
            grant,
            expires_unix_ms: 0,
        };
        ticket.sign(&self.members[0]).into()
    }

    /// Signs receipts for a chunk with the keys of two nodes.
    pub(crate) fn receipts(&self, id: ChunkId, length: usize) -> Vec<Bytes> {
        let now = query::log_time(&self.state().tables).unwrap();
        let nodes = self.nodes.iter().take(2);
        nodes.map(|(node, key)| self.receipt(*node, key, id, length, now)).collect()
    }

    pub(crate) fn receipt(
        &self,
        node: NodeId,
        key: &IdentityKey,
        id: ChunkId,
        length: usize,
        now: LogTime,
    ) -> Bytes {
        let held = Held {
            shard: ShardKey::replica(id),
            length: u32::try_from(length).unwrap(),
            keep_until: now.plus_ms(self.keep_ms.load(Ordering::Relaxed)),
        };
        let tree = Tree::new(&[held.leaf()]);
        let flush = Flush { node, root: tree.root(), size: 1 };
        let signature = flush.sign(&self.cluster, key);
        encode(&Receipt { held, index: 0, path: Vec::new(), flush, signature }).into()
    }
}

struct Caller {
    principal: PrincipalId,
    proof: SessionProof,
}

fn former_keys(keys: Vec<query::FoundKey>) -> Vec<pb::FormerKey> {
    let key = |query::FoundKey { generation, key }| pb::FormerKey {
        generation,
        sealed_under: key.sealed_under,
        sealed: key.sealed.into(),
    };
    keys.into_iter().map(key).collect()
}

fn digest(found: &query::FoundEntry) -> pb::Digest {
    let leaves = [Some(&found.entry), found.attrs.as_ref(), found.head.as_ref()];
    let hashes = leaves.into_iter().flatten().flat_map(|leaf| *leaf.hash.as_hash().as_bytes());
    pb::Digest { tag: found.key.tag.as_bytes().to_vec().into(), leaves: hashes.collect() }
}

fn inode(bytes: &[u8]) -> InodeId {
    InodeId::try_from(bytes).unwrap()
}

fn want(want: Option<pb::Want>) -> Want {
    let pb::Want { attrs, head, from_slot, to_slot, .. } = want.unwrap_or_default();
    Want { attrs, head, from_slot, to_slot }
}

fn query_status(error: QueryError) -> Status {
    match error {
        QueryError::Denied => Status::permission_denied("not allowed"),
        QueryError::NotFound => Status::not_found("not found"),
        QueryError::Purged => status(Code::FailedPrecondition, Reason::Purged, "purged", &[]),
        QueryError::NoHistory { .. } => {
            status(Code::FailedPrecondition, Reason::NoHistory, "no history", &[])
        }
        other => Status::failed_precondition(other.to_string()),
    }
}

fn tampered<T>(tamper: &Tamper<T>, mut answer: T) -> T {
    if let Some(tamper) = tamper.lock().as_mut() {
        tamper(&mut answer);
    }
    answer
}

impl FakeCluster {
    fn handle_submit(&self, request: &pb::SubmitRequest) -> Result<pb::SubmitResponse, Status> {
        self.count_call("submit");
        self.fail_during(Outage::Unreachable)?;
        let answer = self.on_submit.lock().as_mut().and_then(|hook| hook());
        if let Some(answer) = answer {
            return Err(answer);
        }
        match self.apply(Command::Submission(request.submission.to_vec())) {
            Reply::Bundle { outcomes, revision, .. } => {
                self.fail_during(Outage::LostReplies)?;
                let position = self.position(revision);
                Ok(pb::SubmitResponse { outcomes: encode(&outcomes).into(), revision, position })
            }
            Reply::Refused(rejection) => {
                let metadata = [("rejection", hex::encode(encode(&rejection)))];
                let code = Code::FailedPrecondition;
                Err(status(code, Reason::BundleRejected, &rejection.to_string(), &metadata))
            }
            Reply::System => panic!("a reply to something else"),
        }
    }

    fn handle_read(
        &self,
        session: &Credentials,
        request: pb::ReadRequest,
    ) -> Result<pb::ReadResponse, Status> {
        self.count_call("read");
        let state = self.state();
        let caller = self.principal(&state.tables, session)?;
        let mut builder = ResponseBuilder {
            fake: self,
            tables: &state.tables,
            caller: &caller,
            proofs: pb::Proofs::default(),
            known: BTreeMap::new(),
        };
        let list = request
            .queries
            .into_iter()
            .map(|query| {
                let answer = builder.answer(query.query.unwrap())?;
                Ok(pb::Answer { answer: Some(answer) })
            })
            .collect::<Result<Vec<_>, Status>>()?;
        let revision = query::revision(&state.tables).unwrap();
        let answer = pb::ReadResponse {
            revision,
            position: self.position(revision),
            log_time_ms: query::log_time(&state.tables).unwrap().unix_ms(),
            proofs: Some(builder.proofs),
            answers: list,
        };
        Ok(answer)
    }

    fn handle_list(
        &self,
        session: &Credentials,
        request: pb::ListRequest,
    ) -> Result<pb::ListResponse, Status> {
        self.count_call("list");
        let mut state = self.state();
        let caller = self.principal(&state.tables, session)?;
        let (tables, after) = match request.page_token.split_once('.') {
            None => (state.tables.clone(), NameTag::try_from(&request.after[..]).ok()),
            Some((revision, tag)) => {
                let lost = self.snapshots_lost.load(Ordering::Relaxed);
                if lost > 0 {
                    self.snapshots_lost.store(lost - 1, Ordering::Relaxed);
                    return Err(status(Code::Aborted, Reason::SnapshotGone, "list again", &[]));
                }
                let tables = revision.parse().ok().and_then(|it| state.snapshots.get(&it));
                let page = tables.cloned().zip(tag.parse::<NameTag>().ok().map(Some));
                page.ok_or_else(|| Status::invalid_argument("invalid page token"))?
            }
        };
        let revision = query::revision(&tables).unwrap();
        let size = usize::try_from(request.page_size).unwrap().min(*self.page_max.lock());
        let (principal, directory, want) =
            (caller.principal, inode(&request.directory), want(request.want));
        let found = match request.at {
            0 => {
                let deleted = request.deleted;
                query::list(&tables, principal, &directory, after.as_ref(), size, &want, deleted)
            }
            at => query::list_at(&tables, principal, &directory, after.as_ref(), size, &want, at),
        };
        let (found, next) = found.map_err(query_status)?;
        let mut builder = ResponseBuilder {
            fake: self,
            tables: &tables,
            caller: &caller,
            proofs: pb::Proofs::default(),
            known: BTreeMap::new(),
        };
        let (mut entries, mut digests) = (Vec::new(), Vec::new());
        let (purged, found): (Vec<_>, Vec<_>) = found.into_iter().partition(|it| it.is_purged);
        for found in found {
            if request.digests {
                digests.push(digest(&found));
            } else {
                entries.push(builder.entry(found));
            }
        }
        let answer = pb::ListResponse {
            revision,
            position: self.position(revision),
            entries,
            digests,
            proofs: Some(builder.proofs),
            next_page_token: next.map_or(String::new(), |tag| format!("{revision}.{tag}")),
            at: request.at,
            purged: u32::try_from(purged.len()).unwrap()
                + u32::from(has_gap(&tables, &directory, request.at).unwrap()),
        };
        state.snapshots.insert(revision, tables);
        Ok(answer)
    }

    fn handle_list_versions(
        &self,
        session: &Credentials,
        request: &pb::ListVersionsRequest,
    ) -> Result<pb::ListVersionsResponse, Status> {
        let state = self.state();
        let caller = self.principal(&state.tables, session)?;
        let before = request.page_token.parse().ok();
        let size = usize::try_from(request.page_size).unwrap().min(*self.page_max.lock());
        let (found, next) =
            query::versions(&state.tables, caller.principal, &inode(&request.inode), before, size)
                .map_err(query_status)?;
        let mut builder = ResponseBuilder {
            fake: self,
            tables: &state.tables,
            caller: &caller,
            proofs: pb::Proofs::default(),
            known: BTreeMap::new(),
        };
        let versions = found
            .into_iter()
            .map(|leaf| {
                let log_time_ms = leaf.time.unix_ms();
                pb::Version { head: Some(builder.leaf(leaf)), log_time_ms }
            })
            .collect();
        let revision = query::revision(&state.tables).unwrap();
        Ok(pb::ListVersionsResponse {
            revision,
            position: self.position(revision),
            proofs: Some(builder.proofs),
            versions,
            next_page_token: next.map_or(String::new(), |before| before.to_string()),
        })
    }

    fn handle_put(&self, request: pb::PutChunksRequest) -> pb::PutChunksResponse {
        self.count_call("put_chunks");
        assert!(request.chunks.len() <= coffer_proto::CHUNKS_PER_CALL);
        let bytes: usize = request.chunks.iter().map(Bytes::len).sum();
        assert!(bytes <= coffer_proto::CHUNK_BYTES_PER_CALL);
        self.chunk_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let stored = request
            .chunks
            .into_iter()
            .map(|data| {
                let id = ChunkId::from_bytes(*blake3::hash(&data).as_bytes());
                let receipts = self.receipts(id, data.len());
                self.state().chunks.insert(id, data);
                pb::Stored { chunk_id: id.as_bytes().to_vec().into(), receipts }
            })
            .collect();
        tampered(&self.on_put, pb::PutChunksResponse { stored })
    }

    fn handle_get(&self, request: pb::GetChunksRequest) -> Option<pb::GetChunksResponse> {
        self.count_call("get_chunks");
        let (bytes, _): (Vec<u8>, coffer_model::signing::Signature) =
            decode("ticket", &request.ticket).ok()?;
        let ticket: Ticket = decode("ticket", &bytes).ok()?;
        let fetched = request
            .chunk_ids
            .into_iter()
            .map(|chunk_id| {
                self.count_call("get_chunk");
                let id = ChunkId::try_from(&chunk_id[..]).unwrap();
                ticket.allows_read(&id).ok()?;
                let data = self.state().chunks.get(&id).cloned().unwrap_or_default();
                Some(pb::Fetched { chunk_id, data })
            })
            .collect::<Option<_>>()?;
        Some(tampered(&self.on_get, pb::GetChunksResponse { fetched }))
    }

    fn handle_renew(&self, request: pb::RenewReceiptsRequest) -> pb::RenewReceiptsResponse {
        self.count_call("renew_receipts");
        let stored = request
            .chunk_ids
            .into_iter()
            .map(|chunk_id| {
                let id = ChunkId::try_from(&chunk_id[..]).unwrap();
                let length = self.state().chunks.get(&id).map(Bytes::len);
                let receipts = length.map(|length| self.receipts(id, length)).unwrap_or_default();
                pb::Stored { chunk_id, receipts }
            })
            .collect();
        pb::RenewReceiptsResponse { stored, unknown: Vec::new() }
    }
}

fn ready<'a, T: Send + 'a>(answer: Result<T, Status>) -> Answer<'a, T> {
    Box::pin(async move {
        // Yield to other tasks, as a real call would.
        tokio::task::yield_now().await;
        answer
    })
}

fn unused<'a, T: Send + 'a>() -> Answer<'a, T> {
    ready(Err(Status::unimplemented("not in tests")))
}

impl Transport for FakeCluster {
    fn ask<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        method: Method,
        request: pb::AskRequest,
    ) -> Answer<'a, pb::AskResponse> {
        match self.signing {
            Some(_) => ready(self.relay(session, method, request)),
            None => unused(),
        }
    }

    fn submit<'a>(
        &'a self,
        _: Option<&'a Credentials>,
        request: pb::SubmitRequest,
    ) -> Answer<'a, pb::SubmitResponse> {
        ready(self.handle_submit(&request))
    }

    fn read<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        request: pb::ReadRequest,
    ) -> Answer<'a, pb::ReadResponse> {
        ready(self.handle_read(session.unwrap(), request).map(|it| tampered(&self.on_read, it)))
    }

    fn list<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        request: pb::ListRequest,
    ) -> Answer<'a, pb::ListResponse> {
        ready(self.handle_list(session.unwrap(), request).map(|it| tampered(&self.on_list, it)))
    }

    fn list_versions<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        request: pb::ListVersionsRequest,
    ) -> Answer<'a, pb::ListVersionsResponse> {
        ready(self.handle_list_versions(session.unwrap(), &request))
    }

    fn issue_write_ticket<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        request: pb::IssueWriteTicketRequest,
    ) -> Answer<'a, pb::IssueWriteTicketResponse> {
        let state = self.state();
        let log_time_ms = query::log_time(&state.tables).unwrap().unix_ms();
        let answer = self.principal(&state.tables, session.unwrap()).and_then(|caller| {
            let home = query::write_home(&state.tables, caller.principal, &inode(&request.inode));
            let grant =
                Grant::Write { home: home.map_err(query_status)?, bytes_max: request.bytes };
            Ok(pb::IssueWriteTicketResponse { ticket: self.ticket(&caller, grant), log_time_ms })
        });
        ready(answer)
    }

    fn get_descriptor<'a>(
        &'a self,
        _: Option<&'a Credentials>,
        request: pb::GetDescriptorRequest,
    ) -> Answer<'a, pb::GetDescriptorResponse> {
        let new_descriptors = self
            .state()
            .successors
            .clone()
            .into_iter()
            .skip(request.known_number.try_into().unwrap());
        let successors = new_descriptors.map(Bytes::from).collect();
        Box::pin(async { Ok(pb::GetDescriptorResponse { successors, ..Default::default() }) })
    }

    fn get_status<'a>(
        &'a self,
        _: Option<&'a Credentials>,
        _: pb::GetStatusRequest,
    ) -> Answer<'a, pb::GetStatusResponse> {
        let policy = query::policy(&self.state().tables).unwrap();
        let (purge_hold_ms, retention_ms) = (Some(policy.hold_ms), policy.retention_ms);
        let status = pb::GetStatusResponse { purge_hold_ms, retention_ms, ..Default::default() };
        Box::pin(async move { Ok(status) })
    }

    fn find_home<'a>(
        &'a self,
        _: Option<&'a Credentials>,
        request: pb::FindHomeRequest,
    ) -> Answer<'a, pb::FindHomeResponse> {
        let tables = &self.state().tables;
        let found = query::home_of(tables, &request.name.parse().unwrap()).unwrap();
        let (principal, home) = found.unwrap();
        let used = query::usage(tables, &home).unwrap();
        ready(Ok(pb::FindHomeResponse {
            local_custody: true,
            home: home.as_bytes().to_vec().into(),
            principal: principal.as_bytes().to_vec().into(),
            used_bytes: used.bytes,
            quota_bytes: query::quota(tables, &home).unwrap(),
            used_inodes: used.inodes,
            used_rows: used.rows,
        }))
    }

    fn report_finding<'a>(
        &'a self,
        _: Option<&'a Credentials>,
        report: pb::ReportFindingRequest,
    ) -> Answer<'a, pb::ReportFindingResponse> {
        self.reports.lock().push(report);
        Box::pin(std::future::ready(Ok(pb::ReportFindingResponse {})))
    }

    fn find_sources<'a>(
        &'a self,
        _: Option<&'a Credentials>,
        request: pb::FindSourcesRequest,
    ) -> Answer<'a, pb::FindSourcesResponse> {
        ready(Ok(self.sources_now(request)))
    }

    fn notify<'a>(
        &'a self,
        _: Option<&'a Credentials>,
        request: pb::NotifyRequest,
    ) -> Answer<'a, pb::NotifyResponse> {
        self.known_peers.lock().notified.push(request.user);
        ready(Ok(pb::NotifyResponse::default()))
    }

    fn put_chunks<'a>(
        &'a self,
        _: &'a Credentials,
        _: &'a [ChunkId],
        request: pb::PutChunksRequest,
    ) -> Answer<'a, pb::PutChunksResponse> {
        let failure = self.before_put.lock().as_mut().and_then(|hook| hook());
        ready(failure.map_or_else(|| Ok(self.handle_put(request)), Err))
    }

    fn get_chunks<'a>(
        &'a self,
        _: &'a Credentials,
        request: pb::GetChunksRequest,
    ) -> Answer<'a, pb::GetChunksResponse> {
        let failure = self.before_get.lock().as_mut().and_then(|hook| hook());
        let get =
            || self.handle_get(request).ok_or_else(|| Status::permission_denied("invalid ticket"));
        ready(failure.map_or_else(get, Err))
    }

    fn renew_receipts<'a>(
        &'a self,
        _: &'a Credentials,
        request: pb::RenewReceiptsRequest,
    ) -> Answer<'a, pb::RenewReceiptsResponse> {
        ready(Ok(self.handle_renew(request)))
    }

    fn local_ms(&self) -> u64 {
        query::log_time(&self.state().tables).unwrap().unix_ms()
    }

    fn doubt(&self) {
        self.count_call("doubt");
    }

    fn peers(&self) -> Option<&dyn PeersTransport> {
        Some(self)
    }

    fn takes_from_peers(&self) -> bool {
        !self.known_peers.lock().sources.is_empty()
    }
}
