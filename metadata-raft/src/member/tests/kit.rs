//! Test fixtures: an in-process Raft group over real connections, and test users.

use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coffer_join::volume::init_member;
use coffer_login::new_opaque_setup;
use coffer_metadata_core::layout;
use coffer_model::SUITE;
use coffer_model::bundle::{Author, Header, Outcomes, Payloads, Submission};
use coffer_model::chunk::{ChunkClass, Redundancy};
use coffer_model::descriptor::{Descriptor, Member, SignedDescriptor, StorageNode};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{
    ChunkId, ClusterId, InodeId, NameTag, NodeId, PrincipalId, RequestId, WriteId,
};
use coffer_model::log::NodeReport;
use coffer_model::manifest::{self, Slot, SlotChunk};
use coffer_model::name::UserName;
use coffer_model::object::{
    AttrsLeaf, Custody, EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind, Leaf, LeafHash, Object,
    Role, SessionLeaf, UserLeaf, VaultLeaf, VaultMember,
};
use coffer_model::op::{Base, Change, HeadChange, Op};
use coffer_model::session::{Certificate, PROOF_HEADER, Scope, SessionProof};
use coffer_model::signing::{Domain, PublicKey, Signature, Signer, signed_bytes};
use coffer_model::time::LogTime;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_proto::v1::directory_service_client::DirectoryServiceClient;
use coffer_proto::v1::login_service_client::LoginServiceClient;
use coffer_proto::{internal as internal_pb, v1 as pb};
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::grpc::channel::{Channel, ChannelOptions, connect_lazy};
use coffer_service::grpc::moved::Moved;
use coffer_service::grpc::status::is_retryable;
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::client_config;
use coffer_service::tls::process_id::ProcessId;
use ed25519_dalek::{Signer as _, SigningKey};
use opaque_ke::rand::rngs::OsRng;
use opaque_ke::{
    CipherSuite, ClientLogin, ClientLoginFinishParameters, ClientRegistration,
    ClientRegistrationFinishParameters, CredentialResponse, Identifiers, RegistrationResponse,
    Ristretto255, TripleDh,
};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::cluster::clock::unix_ms;
use crate::cluster::group::ROLE;
use crate::config::{Config, LogLimits, Timing};
use crate::member::{ListenSocket, MemberError, Running};
use crate::storage::truncation::LogPolicy;

/// A timeout that only a hung test reaches.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A deterministic test signing key.
#[derive(Clone)]
pub(crate) struct Key(SigningKey);

impl Key {
    pub(crate) fn of(label: &str) -> Self {
        Self(SigningKey::from_bytes(Hash::of("test key", label.as_bytes()).as_bytes()))
    }
}

impl Signer for Key {
    fn public_key(&self) -> PublicKey {
        PublicKey::from_bytes(self.0.verifying_key().to_bytes())
    }

    fn sign(&self, domain: Domain, cluster: &ClusterId, bytes: &[u8]) -> Signature {
        Signature::from_bytes(self.0.sign(&signed_bytes(domain, cluster, bytes)).to_bytes())
    }
}

fn id16(label: &str) -> [u8; 16] {
    *Hash::of("test id", label.as_bytes()).as_bytes().first_chunk().unwrap()
}

pub(crate) fn inode(label: &str) -> InodeId {
    InodeId::from_bytes(id16(label))
}

pub(crate) fn tag(label: &str) -> NameTag {
    NameTag::from_bytes(*Hash::of("test tag", label.as_bytes()).as_bytes())
}

pub(crate) fn chunk_id(number: u64) -> ChunkId {
    ChunkId::from_bytes(*Hash::of("test chunk", &number.to_le_bytes()).as_bytes())
}

/// A group's files and its running members.
pub(crate) struct TestGroup {
    pub(crate) dir: TempDir,
    pub(crate) id: ClusterId,
    pub(crate) descriptor: Descriptor,
    pub(crate) authority: BuiltinCa,
    pub(crate) nodes: Vec<Key>,
    pub(crate) configs: Vec<Config>,
    pub(crate) policy: LogPolicy,
    pub(crate) members: Vec<Option<Running>>,
    /// The signed descriptors after the first.
    pub(crate) successors: Vec<Vec<u8>>,
    pub(crate) latest: Descriptor,
    /// Pre-bound listeners of members that have not started yet.
    listeners: parking_lot::Mutex<Vec<Option<TcpListener>>>,
    peer: ProcessId,
}

impl TestGroup {
    /// Creates a group's files without starting any member.
    pub(crate) async fn prepared(members: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = BuiltinCa::ephemeral().unwrap();
        let admin = Key::of("admin");
        let (mut listeners, mut listed) = (Vec::new(), Vec::new());
        for number in 0..members {
            let (id, key) = init_member(&dir.path().join(format!("data-{number}"))).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            listed.push(Member { id, key, address });
            listeners.push(Some(listener));
        }
        let nodes: Vec<Key> = (0..3).map(|number| Key::of(&format!("node {number}"))).collect();
        let storage_nodes: Vec<StorageNode> = (0..3)
            .map(|number| StorageNode {
                id: node_id(number),
                key: nodes[number].public_key(),
                zone: String::new(),
                weight: 1,
            })
            .collect();
        let mut nonce = [0; 16];
        getrandom::fill(&mut nonce).unwrap();
        let descriptor = Descriptor {
            suite: SUITE,
            number: 0,
            previous: None,
            nonce,
            authority: authority.certificate_pem().as_bytes().to_vec(),
            administrators: vec![admin.public_key()],
            quorum: 1,
            members: listed,
            nodes: storage_nodes.clone(),
            cosigners: Vec::new(),
            replacement: None,
            open_registration: true,
        };
        let id = ClusterId::from_bytes(*descriptor.hash().as_bytes());
        let path = |name: &str| dir.path().join(name);
        let signed = encode(&SignedDescriptor::first(&descriptor, &[&admin]));
        std::fs::write(path("descriptor"), signed).unwrap();
        let planned = layout::first(&storage_nodes).unwrap().sign(&id, &admin);
        std::fs::write(path("layout"), planned).unwrap();
        write_atomically(&path("opaque.setup"), &new_opaque_setup(), PRIVATE_FILE).unwrap();
        let configs = (0..members)
            .map(|number| {
                let listen = listeners[number].as_ref().unwrap().local_addr().unwrap();
                config_of(dir.path(), &authority, number, listen)
            })
            .collect();
        let peer = ProcessId::new("gateway", [9; 16]).unwrap();
        let members = (0..members).map(|_| None).collect();
        let listeners = parking_lot::Mutex::new(listeners);
        let policy = LogPolicy::STANDARD;
        let (successors, latest) = (Vec::new(), descriptor.clone());
        Self {
            dir,
            id,
            descriptor,
            authority,
            nodes,
            configs,
            policy,
            members,
            successors,
            latest,
            listeners,
            peer,
        }
    }

    /// Creates the files of another member, which no descriptor lists yet.
    pub(crate) async fn new_member(&mut self) -> Member {
        let number = self.configs.len();
        let (id, key) = init_member(&self.dir.path().join(format!("data-{number}"))).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut config = config_of(self.dir.path(), &self.authority, number, address);
        let successors = self.dir.path().join("successors");
        std::fs::write(&successors, encode(&self.successors)).unwrap();
        config.successors = Some(successors);
        self.configs.push(config);
        self.listeners.lock().push(Some(listener));
        self.members.push(None);
        Member { id, key, address: address.to_string() }
    }

    /// Signs the next descriptor and adds it to the successors file for new members.
    pub(crate) fn next_descriptor(&mut self, change: impl FnOnce(&mut Descriptor)) -> Vec<u8> {
        let mut next = self.latest.clone();
        next.number += 1;
        next.previous = Some(self.latest.hash());
        change(&mut next);
        let signed = encode(&SignedDescriptor::next(&self.id, &next, &[&Key::of("admin")]));
        self.successors.push(signed.clone());
        self.latest = next;
        std::fs::write(self.dir.path().join("successors"), encode(&self.successors)).unwrap();
        signed
    }

    /// Creates a group and starts all members.
    pub(crate) async fn running(members: usize) -> Self {
        let mut group = Self::prepared(members).await;
        for number in 0..members {
            group.start(number).await.unwrap();
        }
        group
    }

    pub(crate) async fn start(&mut self, number: usize) -> Result<(), MemberError> {
        let listener = self.listen_as(number).await;
        let config = self.configs[number].clone();
        self.members[number] =
            Some(Running::start(config, self.policy, ListenSocket::Listening(listener)).await?);
        Ok(())
    }

    /// Takes a member's pre-bound listener, or binds the same port again on a restart. The port is unlikely to be
    /// reused that quickly.
    pub(crate) async fn listen_as(&self, number: usize) -> TcpListener {
        let first = self.listeners.lock()[number].take();
        match first {
            Some(listener) => listener,
            None => bind_again(self.configs[number].listen).await,
        }
    }

    pub(crate) fn channel(&self, number: usize) -> Channel {
        self.channel_as(number, &self.peer)
    }

    /// A channel to a member, authenticated as `peer`.
    pub(crate) fn channel_as(&self, number: usize, peer: &ProcessId) -> Channel {
        let name = peer.to_string().replace(['/', ':'], "-");
        let files = self.authority.issue_into(&self.dir.path().join(name), &[], peer).unwrap();
        self.channel_with(number, &files)
    }

    pub(crate) fn channel_with(
        &self,
        number: usize,
        files: &coffer_service::tls::TlsFiles,
    ) -> Channel {
        let tls = Arc::new(client_config(files).unwrap());
        let address = self.configs[number].listen.to_string();
        connect_lazy(&address, "localhost", tls, &ChannelOptions::standard()).unwrap()
    }

    pub(crate) fn node_channel(&self, number: usize, node: usize) -> Channel {
        let peer = ProcessId::new("storage", *node_id(node).as_bytes()).unwrap();
        self.channel_as(number, &peer)
    }

    /// The leader's index, from a quorum-confirmed status call.
    pub(crate) async fn leader(&self) -> usize {
        let channel = self.channel(self.any());
        let status = eventually(async || {
            ClusterServiceClient::new(channel.clone()).get_status(pb::GetStatusRequest {}).await
        });
        let status = status.await.into_inner();
        let leader = status.members.iter().find(|member| member.leader).unwrap();
        let has_leader_address = |config: &Config| config.listen.to_string() == leader.address;
        self.configs.iter().position(has_leader_address).unwrap()
    }

    /// The index of any running member.
    pub(crate) fn any(&self) -> usize {
        self.members.iter().position(Option::is_some).unwrap()
    }

    pub(crate) async fn crash(&mut self, number: usize) {
        self.members[number].take().unwrap().crash().await;
    }

    pub(crate) async fn stop_all(&mut self) {
        let running = self.members.iter_mut().filter_map(Option::take);
        for member in running.collect::<Vec<_>>() {
            member.crash().await;
        }
    }

    pub(crate) async fn log_time(&self) -> u64 {
        let channel = self.channel(self.any());
        let name = "nobody".to_owned();
        let start = ClientRegistration::<Suite>::start(&mut OsRng, b"password")
            .unwrap()
            .message
            .serialize();
        let answer = eventually(async || {
            let message = start.to_vec().into();
            let name = name.clone();
            let request = pb::StartRegistrationRequest { name, message, own_credential: false };
            LoginServiceClient::new(channel.clone()).start_registration(request).await
        });
        answer.await.into_inner().log_time_ms
    }

    pub(crate) fn report(&self, node: usize, number: u64, address: &str) -> Report {
        let report = NodeReport {
            node: node_id(node),
            number,
            address: address.to_owned(),
            capacity_bytes: 1 << 40,
        };
        let report = encode(&report);
        let signature = self.nodes[node].sign(Domain::NodeReport, &self.id, &report);
        internal_pb::ReportNodeRequest {
            report: report.into(),
            signature: signature.as_bytes().to_vec().into(),
            used_bytes: 7,
            chunks: 3,
            missing_chunks: 1,
            ..internal_pb::ReportNodeRequest::default()
        }
    }
}

pub(crate) type Report = internal_pb::ReportNodeRequest;

pub(crate) fn node_id(number: usize) -> NodeId {
    NodeId::from_bytes(id16(&format!("node {number}")))
}

pub(crate) fn member_client(channel: Channel) -> MemberServiceClient<Channel> {
    MemberServiceClient::new(channel)
}

async fn bind_again(address: SocketAddr) -> TcpListener {
    let bind = async {
        loop {
            match TcpListener::bind(address).await {
                Ok(listener) => return listener,
                Err(_) => tokio::task::yield_now().await,
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, bind).await.unwrap()
}

/// Retries a call until it succeeds. Panics on a non-retryable error.
pub(crate) async fn eventually<T, F>(call: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, Status>>,
{
    let calls = async {
        loop {
            match call().await {
                Ok(answer) => return answer,
                Err(status) => assert!(is_retryable(&status), "{status:?}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, calls).await.unwrap()
}

/// The OPAQUE cipher suite without slow key stretching.
pub(crate) struct Suite;

impl CipherSuite for Suite {
    type OprfCs = Ristretto255;
    type KeyExchange = TripleDh<Ristretto255, sha2_v10::Sha512>;
    type Ksf = opaque_ke::ksf::Identity;
}

pub(crate) struct User {
    pub(crate) name: UserName,
    pub(crate) principal: PrincipalId,
    pub(crate) home: InodeId,
    pub(crate) identity: Key,
    pub(crate) session: Key,
    pub(crate) certificate: Certificate,
    cluster: ClusterId,
    requests: std::cell::Cell<u64>,
}

/// Builder for a bundle's ops and payloads.
#[derive(Default)]
pub(crate) struct Draft {
    ops: Vec<Op>,
    payloads: Payloads,
}

impl Draft {
    fn blob(&mut self, bytes: impl Into<Vec<u8>>) -> Hash {
        let bytes = bytes.into();
        let hash = payload_hash(&bytes);
        self.payloads.blobs.push(bytes);
        hash
    }

    fn attrs(&mut self, inode: InodeId) -> Change<InodeId, AttrsLeaf> {
        let payload = self.blob(format!("attributes of {inode}"));
        Change { key: inode, expected: None, leaf: AttrsLeaf { payload, generation: 0 } }
    }

    fn entry(&mut self, directory: InodeId, name: &str) -> Change<EntryKey, EntryLeaf> {
        let file = inode(&format!("{directory}/{name}"));
        let sealed_name = self.blob(format!("sealed {name}"));
        let leaf = EntryLeaf {
            inode: file,
            kind: Kind::File,
            state: EntryState::Live,
            name: sealed_name,
            wrap: vec![1; 48],
            generation: 0,
            adopted_at: 0,
        };
        let key = EntryKey { directory, tag: tag(name) };
        Change { key, expected: None, leaf }
    }

    /// Adds an op that removes a file made by [`Self::file`].
    pub(crate) fn remove(mut self, cluster: &ClusterId, directory: InodeId, name: &str) -> Self {
        let Change { key, leaf, .. } = self.entry(directory, name);
        let live = LeafHash::of(cluster, &Object::Entry(key), None, &Leaf::Entry(leaf.clone()));
        let leaf = EntryLeaf { state: EntryState::Deleted, ..leaf };
        self.ops.push(Op::Remove {
            entry: Change { key, expected: Some(live), leaf },
            only_empty: false,
        });
        self
    }

    /// Adds an op that creates a file with the given chunks and payload length.
    pub(crate) fn file(
        mut self,
        directory: InodeId,
        name: &str,
        chunks: &[u64],
        payload_bytes: usize,
    ) -> Self {
        let entry = self.entry(directory, name);
        let file = entry.leaf.inode;
        let attrs = self.attrs(file);
        let write = WriteId::from_bytes(id16("write"));
        let slots: Vec<(u64, Slot)> = (0..)
            .zip(chunks)
            .map(|(slot, number)| {
                let chunk = SlotChunk {
                    chunk: chunk_id(*number),
                    length: 1000,
                    write,
                    generation: 0,
                    scheme: Redundancy::Replicas,
                };
                (slot, Slot::Chunk(chunk))
            })
            .collect();
        let count = slots.len() as u64;
        let no_pages = std::collections::BTreeMap::new();
        let root = manifest::change(&no_pages, None, 0, count, &slots).unwrap().root;
        let mut payload = format!("version of {name} ").into_bytes();
        payload.resize(payload.len().max(payload_bytes), 0);
        let payload = self.blob(payload);
        let leaf = HeadLeaf {
            version: 1,
            write,
            generation: 0,
            class: ChunkClass::Large,
            slots: count,
            root,
            payload,
            restored: 0,
        };
        let head = HeadChange {
            change: Change { key: file, expected: None, leaf },
            base: Base::Empty,
            receipts_until: Some(LogTime::from_unix_ms(u64::MAX)),
        };
        if !slots.is_empty() {
            let op = u16::try_from(self.ops.len()).unwrap();
            self.payloads.slots.push(coffer_model::bundle::OpSlots { op, changes: slots });
        }
        self.ops.push(Op::Create { entry, attrs, head: Some(head) });
        self
    }
}

impl User {
    /// Registers with a password, logs in, and opens a session, through one member.
    pub(crate) async fn registered(group: &TestGroup, number: usize, name: &str) -> Self {
        let channel = group.channel(number);
        let name: UserName = name.parse().unwrap();
        let server = [b"coffer".as_slice(), group.id.as_bytes()].concat();
        let identifiers =
            Identifiers { client: Some(name.as_str().as_bytes()), server: Some(&server) };
        let started = ClientRegistration::<Suite>::start(&mut OsRng, b"secret").unwrap();
        let message = started.message.serialize().to_vec();
        let answer = eventually(async || {
            let name = name.to_string();
            let message = message.clone().into();
            let request = pb::StartRegistrationRequest { name, message, own_credential: true };
            LoginServiceClient::new(channel.clone()).start_registration(request).await
        });
        let answer = answer.await.into_inner();
        assert!(answer.open_registration);
        let response = RegistrationResponse::deserialize(&answer.message).unwrap();
        let parameters = ClientRegistrationFinishParameters::new(identifiers, None);
        let finished = started.state.finish(&mut OsRng, b"secret", response, parameters).unwrap();

        let identity = Key::of(&format!("identity {name}"));
        let session = Key::of(&format!("session {name}"));
        let principal = PrincipalId::from_bytes(id16(&format!("principal {name}")));
        let home = inode(&format!("home {name}"));
        let now = LogTime::from_unix_ms(answer.log_time_ms);
        let certificate = Certificate {
            suite: SUITE,
            cluster: group.id,
            principal,
            key: session.public_key(),
            scope: Scope::Full,
            issued: now,
            expires: now.plus_ms(3_600_000),
        };
        let user = Self {
            name: name.clone(),
            principal,
            home,
            identity,
            session,
            certificate,
            cluster: group.id,
            requests: std::cell::Cell::new(0),
        };
        let mut draft = Draft::default();
        let keyring = draft.blob(format!("keyring of {name}"));
        let record = [answer.credential.as_ref(), &finished.message.serialize()].concat();
        let login_record = draft.blob(record);
        let attrs = draft.attrs(home);
        let leaf = UserLeaf {
            principal,
            identity: user.identity.public_key(),
            hpke: [1; 32],
            home,
            custody: Custody::Local,
            keyring,
            keyring_epoch: 1,
            login_record,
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
        draft.ops.push(Op::Register {
            user: Change { key: name, expected: None, leaf },
            vault: Change { key: home, expected: None, leaf: vault },
            attrs,
        });
        let signed = user.certificate.clone().sign(&user.identity);
        draft.ops.push(Op::OpenSession {
            session: Change {
                key: user.certificate.hash(),
                expected: None,
                leaf: SessionLeaf { certificate: signed, closed: false },
            },
        });
        let bytes = user.sign(draft, Author::Identity, now.plus_ms(60_000));
        let outcomes = user.send(&channel, bytes).await.0;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        user
    }

    pub(crate) fn sign(&self, draft: Draft, author: Author, not_after: LogTime) -> Vec<u8> {
        self.requests.set(self.requests.get() + 1);
        let key = match author {
            Author::Session(_) => &self.session,
            Author::Identity => &self.identity,
        };
        let header = Header {
            cluster: self.cluster,
            suite: SUITE,
            principal: self.principal,
            author,
            key: key.public_key(),
            vaults: Vec::new(),
            request: RequestId::from_bytes(id16(&format!("request {}", self.requests.get()))),
            not_after,
            ops: 0,
            ops_root: [0; 32],
        };
        let bundle = header.sign(&draft.ops, key);
        encode(&Submission { bundle, payloads: draft.payloads })
    }

    /// A submission signed by the session, valid for one minute.
    pub(crate) fn submission(&self, draft: Draft) -> Vec<u8> {
        let not_after = LogTime::from_unix_ms(unix_ms() + 60_000);
        self.sign(draft, Author::Session(self.certificate.hash()), not_after)
    }

    pub(crate) fn proof(&self, expires_unix_ms: u64) -> SessionProof {
        SessionProof {
            audience: self.cluster,
            certificate: self.certificate.hash(),
            key: self.session.public_key(),
            expires_unix_ms,
        }
    }

    pub(crate) fn header(&self) -> Vec<u8> {
        self.proof(unix_ms() + 50_000).sign(&self.session)
    }

    /// A request with a valid session proof.
    pub(crate) fn request<M>(&self, message: M) -> Request<M> {
        with_header(message, &self.header())
    }

    /// Submits with retries. Returns the outcomes and the revision.
    pub(crate) async fn send(&self, channel: &Channel, submission: Vec<u8>) -> (Outcomes, u64) {
        let answer = eventually(async || {
            let submission = submission.clone().into();
            let request = self.request(pb::SubmitRequest { submission });
            DirectoryServiceClient::new(channel.clone()).submit(request).await
        });
        let answer = answer.await.into_inner();
        (decode("outcomes", &answer.outcomes).unwrap(), answer.revision)
    }

    /// Creates a file, asserts success and returns the revision.
    pub(crate) async fn create(&self, channel: &Channel, name: &str, chunks: &[u64]) -> u64 {
        let draft = Draft::default().file(self.home, name, chunks, 0);
        let (outcomes, revision) = self.send(channel, self.submission(draft)).await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        revision
    }

    pub(crate) async fn close(&self, channel: &Channel) {
        let (key, certificate) =
            (self.certificate.hash(), self.certificate.clone().sign(&self.identity));
        let open = Leaf::Session(SessionLeaf { certificate: certificate.clone(), closed: false });
        let expected = LeafHash::of(&self.cluster, &Object::Session(key), None, &open);
        let leaf = SessionLeaf { certificate, closed: true };
        let session = Change { key, expected: Some(expected), leaf };
        let draft =
            Draft { ops: vec![Op::CloseSession { session }], payloads: Payloads::default() };
        let (outcomes, _) = self.send(channel, self.submission(draft)).await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }

    /// Looks up a name in the user's home.
    pub(crate) async fn walk(&self, channel: &Channel, name: &str) -> pb::ReadResponse {
        eventually(async || {
            let request = self.request(self.walk_request(name, 0));
            DirectoryServiceClient::new(channel.clone()).read(request).await
        })
        .await
        .into_inner()
    }

    pub(crate) fn walk_request(&self, name: &str, min_revision: u64) -> pb::ReadRequest {
        let want =
            pb::Want { attrs: true, head: true, from_slot: 0, to_slot: 1024, share_tickets: false };
        let walk = pb::WalkQuery {
            directory: self.home.as_bytes().to_vec().into(),
            tags: vec![tag(name).as_bytes().to_vec().into()],
            want: Some(want),
            at: 0,
        };
        let query = pb::Query { query: Some(pb::query::Query::Walk(walk)) };
        pb::ReadRequest { queries: vec![query], min_revision }
    }

    pub(crate) fn list_request(&self, page_size: u32, page_token: &str) -> pb::ListRequest {
        pb::ListRequest {
            skip_purged: true,
            digests: false,
            directory: self.home.as_bytes().to_vec().into(),
            page_size,
            page_token: page_token.to_owned(),
            min_revision: 0,
            want: Some(pb::Want { head: true, ..pb::Want::default() }),
            deleted: false,
            at: 0,
            after: bytes::Bytes::new(),
        }
    }

    /// Logs in, starting on the first channel and finishing on the second.
    pub(crate) async fn login(
        &self,
        channels: (&Channel, &Channel),
        password: &[u8],
    ) -> Result<pb::FinishLoginResponse, Status> {
        let server = [b"coffer".as_slice(), self.cluster.as_bytes()].concat();
        let name = self.name.as_str();
        let identifiers = Identifiers { client: Some(name.as_bytes()), server: Some(&server) };
        let started = ClientLogin::<Suite>::start(&mut OsRng, password).unwrap();
        let message = started.message.serialize().to_vec().into();
        let request = pb::StartLoginRequest { name: name.to_owned(), message };
        let answer = LoginServiceClient::new(channels.0.clone()).start_login(request).await?;
        let answer = answer.into_inner();
        let response = CredentialResponse::deserialize(&answer.message).unwrap();
        let context: &[u8] = b"coffer/v1/login";
        let parameters = ClientLoginFinishParameters::new(Some(context), identifiers, None);
        let message = match started.state.finish(&mut OsRng, password, response, parameters) {
            Ok(finished) => finished.message.serialize().to_vec(),
            // The client has detected the wrong password. Send garbage to check that the server rejects it too.
            Err(_) => vec![0; 64],
        };
        let request = pb::FinishLoginRequest { attempt: answer.attempt, message: message.into() };
        let finished = LoginServiceClient::new(channels.1.clone()).finish_login(request).await;
        finished.map(tonic::Response::into_inner)
    }
}

pub(crate) fn with_header<M>(message: M, header: &[u8]) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert_bin(PROOF_HEADER, MetadataValue::from_bytes(header));
    request
}

pub(crate) fn directory(channel: &Channel) -> DirectoryServiceClient<Channel> {
    DirectoryServiceClient::new(channel.clone()).max_decoding_message_size(8 << 20)
}

fn config_of(
    dir: &Path,
    authority: &BuiltinCa,
    number: usize,
    listen: std::net::SocketAddr,
) -> Config {
    let path = |name: &str| dir.join(name);
    let data_dir = path(&format!("data-{number}"));
    let identity =
        coffer_service::tls::identity::ProcessIdentity::load_or_create(&data_dir, ROLE, None)
            .unwrap();
    let tls = authority.issue_into(&path(&format!("tls-{number}")), &[], identity.process_id());
    Config {
        listen,
        health_listen: None,
        data_dir,
        descriptor: path("descriptor"),
        successors: None,
        audit_log: None,
        join_token_file: None,
        replaces: None,
        moved: Moved::default(),
        restored_member: None,
        wait_until_named: false,
        layout: path("layout"),
        opaque_setup: path("opaque.setup"),
        bootstrap: number == 0,
        tls: tls.unwrap(),
        // Longer timeouts, because syncs and replication are slower on a busy test machine.
        timing: Timing {
            heartbeat: Duration::from_millis(500),
            election_min: Duration::from_millis(1500),
            election_max: Duration::from_secs(3),
            ..Timing::STANDARD
        },
        log: LogLimits::STANDARD,
        detection: crate::config::DetectionConfig::STANDARD,
        audit_keep: Duration::from_secs(90 * 86_400),
        keep_purged: Duration::from_secs(7 * 86_400),
    }
}
