//! Simulated users, who store chunks on at least two nodes, commit and delete files, and sometimes abandon an upload.
//! Commits go directly into the shared log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_history::SeededRng;
use coffer_metadata_core::{Command, Reply};
use coffer_model::SUITE;
use coffer_model::bundle::{Author, Header, OpSlots, Payloads, Submission};
use coffer_model::chunk::{ChunkClass, Redundancy, SealedChunk};
use coffer_model::encoding::encode;
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{ChunkId, InodeId, NameTag, PrincipalId, RequestId, WriteId};
use coffer_model::manifest::{self, Slot, SlotChunk};
use coffer_model::object::{
    AttrsLeaf, Custody, EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind, LeafHash, Role,
    SessionLeaf, UserLeaf, VaultLeaf, VaultMember,
};
use coffer_model::op::{Base, Change, HeadChange, Op};
use coffer_model::receipt::Receipt;
use coffer_model::session::{Certificate, PROOF_HEADER, Scope, SessionProof};
use coffer_model::signing::Signer;
use coffer_model::ticket::{Grant, Ticket};
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_proto::v1::chunk_service_client::ChunkServiceClient;
use coffer_simulation::{Host, Net};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::metadata::MetadataValue;

use super::nodes::NODES;
use super::world::{World, member_key};
use super::{Origin, address_of, unix_ms};
use crate::kit::{Key, chunk};

/// Replicas that must be durable before a commit.
const DURABLE_REPLICAS: usize = 2;
/// Timeout of one put.
const PUT_TIMEOUT: Duration = Duration::from_secs(2);

fn id16(label: &str) -> [u8; 16] {
    *Hash::of("simulation", label.as_bytes()).as_bytes().first_chunk().unwrap()
}

fn now() -> u64 {
    unix_ms().unwrap()
}

/// A file that was committed.
struct Stored {
    entry: EntryKey,
    leaf: EntryLeaf,
    hash: LeafHash,
}

pub(super) struct User {
    number: usize,
    world: Arc<World>,
    origin: Origin,
    rng: SeededRng,
    identity: Key,
    session: Key,
    certificate: Certificate,
    requests: u64,
    files: Vec<Stored>,
    /// Chunks that were acknowledged as committed.
    pub(super) committed: u64,
}

impl User {
    pub(super) fn new(number: usize, world: &Arc<World>, net: &Arc<Net>, rng: SeededRng) -> Self {
        let key = |what: u8| Key::of(what + u8::try_from(number).unwrap());
        let (identity, session) = (key(0x60), key(0x70));
        let issued = LogTime::from_unix_ms(now());
        let certificate = Certificate {
            suite: SUITE,
            cluster: world.cluster,
            principal: PrincipalId::from_bytes(id16(&format!("user {number}"))),
            key: session.public_key(),
            scope: Scope::Full,
            issued,
            expires: issued.plus_ms(3_600_000),
        };
        Self {
            number,
            world: Arc::clone(world),
            origin: Origin::new(net, Host::Client(number), CancellationToken::new()),
            rng,
            identity,
            session,
            certificate,
            requests: 0,
            files: Vec::new(),
            committed: 0,
        }
    }

    fn home(&self) -> InodeId {
        InodeId::from_bytes(id16(&format!("home {}", self.number)))
    }

    /// Signs ops and appends them to the log. Returns whether all were applied.
    fn submit(&mut self, ops: &[Op], payloads: Payloads, author: Author) -> bool {
        self.requests += 1;
        let key = match author {
            Author::Session(_) => &self.session,
            Author::Identity => &self.identity,
        };
        let header = Header {
            cluster: self.world.cluster,
            suite: SUITE,
            principal: self.certificate.principal,
            author,
            key: key.public_key(),
            vaults: Vec::new(),
            request: RequestId::from_bytes(id16(&format!("{} {}", self.number, self.requests))),
            not_after: LogTime::from_unix_ms(now() + 60_000),
            ops: 0,
            ops_root: [0; 32],
        };
        let submission = encode(&Submission { bundle: header.sign(ops, key), payloads });
        match self.world.propose(Command::Submission(submission)) {
            Reply::Bundle { outcomes, .. } => outcomes.iter().all(Result::is_ok),
            Reply::Refused(why) => panic!("user {} is refused: {why}", self.number),
            Reply::System => false,
        }
    }

    /// Registers the user and opens a session.
    pub(super) fn register(&mut self) {
        let mut blobs = Vec::new();
        let mut blob = |label: &str| {
            blobs.push(label.as_bytes().to_vec());
            payload_hash(label.as_bytes())
        };
        let (principal, home) = (self.certificate.principal, self.home());
        let leaf = UserLeaf {
            principal,
            identity: self.identity.public_key(),
            hpke: [1; 32],
            home,
            custody: Custody::Local,
            keyring: blob("keyring"),
            keyring_epoch: 1,
            login_record: blob("login record"),
            invite: None,
        };
        let vault = VaultLeaf {
            home,
            epoch: 0,
            key_commitment: Hash::from_bytes([2; 32]),
            members: vec![VaultMember { principal, role: Role::Admin, sealed_key: vec![3; 80] }],
            former_key: None,
            gateway_custody: false,
            padding: true,
        };
        let attrs = AttrsLeaf { payload: blob("attributes"), generation: 0 };
        let name = format!("user{}", self.number).parse().unwrap();
        let certificate = self.certificate.clone();
        let key = certificate.hash();
        let session = SessionLeaf { certificate: certificate.sign(&self.identity), closed: false };
        let ops = [
            Op::Register {
                user: Change { key: name, expected: None, leaf },
                vault: Change { key: home, expected: None, leaf: vault },
                attrs: Change { key: home, expected: None, leaf: attrs },
            },
            Op::OpenSession { session: Change { key, expected: None, leaf: session } },
        ];
        let payloads = Payloads { blobs, slots: Vec::new() };
        assert!(self.submit(&ops, payloads, Author::Identity), "a user is registered");
    }

    /// Commits files without storing their chunks.
    pub(super) fn commit_without_chunks(&mut self, files: usize) {
        for round in 0..files {
            let name = (self.number as u64) << 32 | (round as u64) << 8;
            let receipts_expiry = LogTime::from_unix_ms(now() + 60_000);
            self.commit(round, &[chunk(name, 100)], Some(receipts_expiry));
        }
    }

    /// Runs the user's random workload.
    pub(super) async fn work(mut self, rounds: usize, think_ms_max: u64) -> Self {
        let mut root_rng = self.rng.clone();
        for round in 0..rounds {
            self.rng = root_rng.split();
            sleep(Duration::from_millis(self.rng.below(think_ms_max))).await;
            match self.rng.below(4) {
                0 if !self.files.is_empty() => self.delete(),
                _ => self.store(round).await,
            }
        }
        self
    }

    fn delete(&mut self) {
        let at = usize::try_from(self.rng.below(self.files.len() as u64)).unwrap();
        let Stored { entry, leaf, hash } = self.files.swap_remove(at);
        let leaf = EntryLeaf { state: EntryState::Deleted, ..leaf };
        let entry = Change { key: entry, expected: Some(hash), leaf };
        let author = Author::Session(self.certificate.hash());
        let ops = [Op::Remove { entry, only_empty: false }];
        assert!(self.submit(&ops, Payloads::default(), author), "a file is deleted");
    }

    /// Stores a file's chunks and commits it.
    async fn store(&mut self, round: usize) {
        let count = 1 + self.rng.below(4);
        let chunks: Vec<SealedChunk<Bytes>> = (0..count)
            .map(|at| {
                let name = (self.number as u64) << 32 | (round as u64) << 8 | at;
                chunk(name, 1 + usize::try_from(self.rng.below(3000)).unwrap())
            })
            .collect();
        let mut receipts: BTreeMap<ChunkId, Vec<LogTime>> = BTreeMap::new();
        let layouts = self.world.layouts();
        let layout = layouts.current();
        for number in 0..NODES {
            let id = self.world.descriptor.nodes[number].id;
            let is_assigned = |chunk: &&SealedChunk<Bytes>| {
                layout.nodes_of(&chunk.id()).any(|holder| holder == id)
            };
            let batch: Vec<_> = chunks.iter().filter(is_assigned).cloned().collect();
            // Skip some replicas, which repair must create.
            if batch.is_empty() || self.rng.below(4) == 0 {
                continue;
            }
            for receipt in self.put(number, &batch, layout.version()).await {
                let held = receipt.held;
                receipts.entry(held.shard.chunk).or_default().push(held.keep_until);
            }
        }
        let copies = |chunk: &SealedChunk<Bytes>| receipts.get(&chunk.id()).map_or(0, Vec::len);
        if chunks.iter().any(|chunk| copies(chunk) < DURABLE_REPLICAS) {
            return;
        }
        // Sometimes the user abandons the upload, or delays until the receipts expire.
        match self.rng.below(12) {
            0 => return,
            1 => sleep(Duration::from_millis(self.rng.below(9000))).await,
            _ => {}
        }
        let receipts_expiry = receipts.values().flatten().min().copied();
        self.commit(round, &chunks, receipts_expiry);
    }

    fn commit(
        &mut self,
        round: usize,
        chunks: &[SealedChunk<Bytes>],
        receipts_expiry: Option<LogTime>,
    ) {
        let label = format!("file {} {round}", self.number);
        let (inode, write) = (InodeId::from_bytes(id16(&label)), WriteId::from_bytes(id16(&label)));
        let slots: Vec<(u64, Slot)> = (0..)
            .zip(chunks)
            .map(|(slot, chunk)| {
                let chunk = SlotChunk {
                    chunk: chunk.id(),
                    length: u32::try_from(chunk.bytes().len()).unwrap(),
                    write,
                    generation: 0,
                    scheme: Redundancy::Replicas,
                };
                (slot, Slot::Chunk(chunk))
            })
            .collect();
        let count = slots.len() as u64;
        let no_pages = BTreeMap::new();
        let root = manifest::change(&no_pages, None, 0, count, &slots).unwrap().root;
        let mut blobs = Vec::new();
        let mut blob = |what: &str| {
            let bytes = format!("{what} of {label}").into_bytes();
            let hash = payload_hash(&bytes);
            blobs.push(bytes);
            hash
        };
        let leaf = EntryLeaf {
            inode,
            kind: Kind::File,
            state: EntryState::Live,
            name: blob("name"),
            wrap: vec![1; 48],
            generation: 0,
            adopted_at: 0,
        };
        let tag = NameTag::from_bytes(*Hash::of("simulation", label.as_bytes()).as_bytes());
        let key = EntryKey { directory: self.home(), tag };
        let attrs = AttrsLeaf { payload: blob("attributes"), generation: 0 };
        let head = HeadLeaf {
            version: 1,
            write,
            generation: 0,
            class: ChunkClass::Large,
            slots: count,
            root,
            payload: blob("version"),
            restored: 0,
        };
        let head = HeadChange {
            change: Change { key: inode, expected: None, leaf: head },
            base: Base::Empty,
            receipts_until: receipts_expiry,
        };
        let op = Op::Create {
            entry: Change { key, expected: None, leaf: leaf.clone() },
            attrs: Change { key: inode, expected: None, leaf: attrs },
            head: Some(head),
        };
        let hash = op.changes()[0].leaf_hash(&self.world.cluster);
        let payloads = Payloads { blobs, slots: vec![OpSlots { op: 0, changes: slots }] };
        let author = Author::Session(self.certificate.hash());
        // The commit is rejected if the receipts have expired.
        if self.submit(&[op], payloads, author) {
            self.committed += count;
            self.files.push(Stored { entry: key, leaf, hash });
        }
    }

    /// Stores chunks on a node and returns the receipts, or none on failure.
    async fn put(
        &self,
        node: usize,
        chunks: &[SealedChunk<Bytes>],
        layout_version: u64,
    ) -> Vec<Receipt> {
        let member = &self.world.descriptor.members[0];
        let ticket = Ticket {
            cluster: self.world.cluster,
            member: member.id,
            principal: self.certificate.principal,
            session: self.session.public_key(),
            grant: Grant::Write { home: self.home(), bytes_max: 1 << 20 },
            expires_unix_ms: now() + 60_000,
        };
        let proof = SessionProof {
            audience: self.world.cluster,
            certificate: self.certificate.hash(),
            key: self.session.public_key(),
            expires_unix_ms: now() + 50_000,
        };
        let mut request = Request::new(pb::PutChunksRequest {
            ticket: ticket.sign(&member_key(0)).into(),
            chunks: chunks.iter().map(|chunk| chunk.bytes().clone()).collect(),
            layout_version,
        });
        let header = MetadataValue::from_bytes(&proof.sign(&self.session));
        request.metadata_mut().insert_bin(PROOF_HEADER, header);
        let channel = self.origin.channel(&address_of(Host::Node(node)), PUT_TIMEOUT);
        let response =
            timeout(PUT_TIMEOUT, ChunkServiceClient::new(channel).put_chunks(request)).await;
        let Ok(Ok(response)) = response else { return Vec::new() };
        let stored = response.into_inner().stored;
        let key = |id| self.world.descriptor.node_key(id);
        let receipts = stored.iter().flat_map(|stored| &stored.receipts);
        receipts.map(|it| Receipt::verify(it, &self.world.cluster, key).unwrap()).collect()
    }
}
