//! Simulated clients: several sessions of one user contend for a few names in one home. Each reads, pauses, then writes
//! based on what it read. Unanswered requests are resent unchanged to a random member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_model::SUITE;
use coffer_model::answer::Method;
use coffer_model::bundle::{Author, Header, Outcomes, Payloads, Submission};
use coffer_model::chunk::ChunkClass;
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{ClusterId, InodeId, PrincipalId, RequestId, WriteId};
use coffer_model::name::UserName;
use coffer_model::object::{
    AttrsLeaf, Custody, EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind, Leaf, LeafHash, Object,
    Role, SessionLeaf, UserLeaf, VaultLeaf, VaultMember,
};
use coffer_model::op::{Base, Change, HeadChange, Op};
use coffer_model::session::{Certificate, Scope, SessionProof};
use coffer_model::signing::Signer;
use coffer_model::time::LogTime;
use coffer_proto::ask::{Signable, encode_message};
use coffer_proto::v1 as pb;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::is_retryable;
use coffer_simulation::{Host, Link, Net};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Response, Status};

use super::group::HOSTS;
use super::play::RunSize;
use super::signed::{Attempt, Auditor};
use super::{pause, present};
use crate::cluster::clock::unix_ms;
use crate::member::tests::kit::{Key, directory, inode, tag, with_header};

/// Number of concurrent clients. An additional client does the setup and the final reads.
pub(super) const CLIENTS: usize = 4;
/// Names that the clients contend for.
pub(super) const NAMES: usize = 3;
/// The administrator's client index.
pub(super) const ADMINISTRATOR: usize = CLIENTS + 1;
/// Range of the overall retry timeout. A client that times out never learns the outcome of its write.
const RETRY_TIMEOUT_MS_MIN: u64 = 500;
const RETRY_TIMEOUT_MS_MAX: u64 = 10_000;
/// Range of the timeout per attempt.
const ATTEMPT_MS_MIN: u64 = 300;
const ATTEMPT_MS_MAX: u64 = 2500;

/// The host indices that clients treat as members.
#[derive(Clone)]
pub(super) struct Roster(Arc<Mutex<Vec<usize>>>);

impl Roster {
    pub(super) fn new(members: Vec<usize>) -> Self {
        Self(Arc::new(Mutex::new(members)))
    }

    pub(super) fn members(&self) -> Vec<usize> {
        self.0.lock().clone()
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut Vec<usize>)) {
        change(&mut self.0.lock());
    }

    pub(super) fn any(&self, rng: &mut SeededRng) -> usize {
        let members = self.0.lock();
        members[usize::try_from(rng.below(members.len() as u64)).unwrap()]
    }
}

/// A submission's outcomes and revision.
pub(super) type Answer = (Outcomes, u64);

/// One client read or write. Times are nanoseconds since the start of the run.
#[derive(Clone, Debug)]
pub(super) enum Record {
    Write {
        client: usize,
        request: RequestId,
        /// The leaves that the write sets if it succeeds.
        set: Vec<(Object, LeafHash)>,
        began: u64,
        ended: Option<u64>,
        answer: Option<Answer>,
    },
    Read {
        client: usize,
        /// The highest revision the client had seen before.
        min_revision: u64,
        revision: u64,
        found: Vec<(Object, Option<LeafHash>)>,
        began: u64,
        ended: u64,
    },
    /// A violation detected by the client.
    Violation(String),
}

impl Record {
    /// A one-line, human-readable description.
    pub(super) fn tell(&self) -> String {
        let ms = |nanos: u64| nanos / 1_000_000;
        match self {
            Self::Write { client, set, began, ended, answer, .. } => {
                let what: Vec<String> = set.iter().map(|(object, _)| short(object)).collect();
                let what = what.join(", ");
                match (answer, ended) {
                    (Some((outcomes, revision)), Some(ended)) => {
                        let outcome =
                            if outcomes.iter().all(Result::is_ok) { "done" } else { "refused" };
                        let took = ms(*ended).saturating_sub(ms(*began));
                        format!(
                            "{:>6} ms  client {client} set {what}: {outcome} at {revision} after {took} ms",
                            ms(*began)
                        )
                    }
                    _ => format!("{:>6} ms  client {client} set {what}: no answer", ms(*began)),
                }
            }
            Self::Read { client, revision, found, began, ended, .. } => {
                let what: Vec<String> = found.iter().map(|(object, _)| short(object)).collect();
                let took = ms(*ended).saturating_sub(ms(*began));
                let what = what.join(", ");
                format!(
                    "{:>6} ms  client {client} saw {what} at {revision} after {took} ms",
                    ms(*began)
                )
            }
            Self::Violation(text) => format!("          {text}"),
        }
    }
}

/// An abbreviated name for an object.
fn short(object: &Object) -> String {
    match object {
        Object::Entry(key) => format!("name {:.6}", hex::encode(key.tag.as_bytes())),
        Object::Head(inode) => format!("content of {:.6}", hex::encode(inode.as_bytes())),
        other => format!("{other:?}").chars().take(20).collect(),
    }
}

/// The user, with a session for each client.
pub(super) struct Account {
    pub(super) cluster: ClusterId,
    principal: PrincipalId,
    home: InodeId,
    identity: Key,
    sessions: Vec<(Key, Certificate)>,
}

fn principal(label: &str) -> PrincipalId {
    PrincipalId::from_bytes(
        *Hash::of("simulation", label.as_bytes()).as_bytes().first_chunk().unwrap(),
    )
}

impl Account {
    pub(super) fn new(cluster: ClusterId) -> Self {
        Self::with_sessions_of(3_600_000, cluster)
    }

    pub(super) fn with_sessions_of(session_ms: u64, cluster: ClusterId) -> Self {
        let principal = principal("alice");
        let now = LogTime::from_unix_ms(unix_ms());
        let sessions = (0..=CLIENTS).map(|client| {
            let key = Key::of(&format!("session {client}"));
            let certificate = Certificate {
                suite: SUITE,
                cluster,
                principal,
                key: key.public_key(),
                scope: Scope::Full,
                issued: now,
                expires: now.plus_ms(session_ms),
            };
            (key, certificate)
        });
        let (home, identity) = (inode("home alice"), Key::of("identity alice"));
        Self { cluster, principal, home, identity, sessions: sessions.collect() }
    }

    pub(super) fn name(&self, number: usize) -> EntryKey {
        EntryKey { directory: self.home, tag: tag(&format!("name {number}")) }
    }

    fn header(&self, author: Author, key: &Key, request: RequestId) -> Header {
        Header {
            cluster: self.cluster,
            suite: SUITE,
            principal: self.principal,
            author,
            key: key.public_key(),
            vaults: Vec::new(),
            request,
            not_after: LogTime::from_unix_ms(unix_ms() + 60_000),
            ops: 0,
            ops_root: [0; 32],
        }
    }

    /// Registers the user and opens all sessions.
    fn registration(&self) -> (RequestId, Vec<u8>) {
        let mut blobs = Vec::new();
        let mut blob = |label: &str| {
            blobs.push(label.as_bytes().to_vec());
            payload_hash(label.as_bytes())
        };
        let leaf = UserLeaf {
            principal: self.principal,
            identity: self.identity.public_key(),
            hpke: [1; 32],
            home: self.home,
            custody: Custody::Local,
            keyring: blob("keyring"),
            keyring_epoch: 1,
            login_record: blob("login record"),
            invite: None,
        };
        let alone =
            VaultMember { principal: self.principal, role: Role::Admin, sealed_key: vec![3; 80] };
        let vault = VaultLeaf {
            home: self.home,
            epoch: 0,
            key_commitment: Hash::from_bytes([2; 32]),
            members: vec![alone],
            former_key: None,
            gateway_custody: false,
            padding: true,
        };
        let attrs = AttrsLeaf { payload: blob("attributes"), generation: 0 };
        let name: UserName = "alice".parse().unwrap();
        let mut ops = vec![Op::Register {
            user: Change { key: name, expected: None, leaf },
            vault: Change { key: self.home, expected: None, leaf: vault },
            attrs: Change { key: self.home, expected: None, leaf: attrs },
        }];
        for (_, certificate) in &self.sessions {
            let certificate = certificate.clone();
            let key = certificate.hash();
            let leaf = SessionLeaf { certificate: certificate.sign(&self.identity), closed: false };
            ops.push(Op::OpenSession { session: Change { key, expected: None, leaf } });
        }
        let request = request_id(usize::MAX, 0);
        let header = self.header(Author::Identity, &self.identity, request);
        let bundle = header.sign(&ops, &self.identity);
        let payloads = Payloads { blobs, slots: Vec::new() };
        (request, encode(&Submission { bundle, payloads }))
    }
}

fn request_id(client: usize, number: u64) -> RequestId {
    let hash = Hash::of("simulation", format!("request {client} {number}").as_bytes());
    RequestId::from_bytes(*hash.as_bytes().first_chunk().unwrap())
}

/// The current entry and head under a name.
#[derive(Clone, Debug)]
struct NameState {
    hash: LeafHash,
    leaf: EntryLeaf,
    head: Option<(LeafHash, HeadLeaf)>,
}

pub(super) struct Client {
    number: usize,
    /// Index of its host and session.
    host_index: usize,
    account: Arc<Account>,
    channels: Vec<Channel>,
    roster: Roster,
    rng: SeededRng,
    began: Instant,
    requests: u64,
    seen_revision: u64,
    /// The last state read for each name.
    cache: BTreeMap<usize, Option<NameState>>,
    records: Vec<Record>,
    /// Set if this client requests signed answers.
    auditor: Option<Auditor>,
}

impl Client {
    pub(super) fn new(
        number: usize,
        account: &Arc<Account>,
        net: &Arc<Net>,
        roster: &Roster,
        rng: SeededRng,
        began: Instant,
    ) -> Self {
        let host_index = if number > ADMINISTRATOR { number % CLIENTS } else { number };
        let host = Host::Client(host_index);
        let channels = (0..HOSTS).map(|member| {
            let link = Link::new(net, host, CancellationToken::new(), Host::Member(member));
            let endpoint = Endpoint::from_static("http://member");
            link.channel(endpoint.connect_timeout(Duration::from_secs(1)))
        });
        Self {
            number,
            host_index,
            account: Arc::clone(account),
            channels: channels.collect(),
            roster: roster.clone(),
            rng,
            began,
            requests: 0,
            seen_revision: 0,
            cache: BTreeMap::new(),
            records: Vec::new(),
            auditor: None,
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap()
    }

    /// Registers the user and opens the sessions.
    pub(super) async fn prepare(&mut self) -> Vec<Record> {
        let (request, submission) = self.account.registration();
        self.submit(request, Vec::new(), submission, false).await;
        std::mem::take(&mut self.records)
    }

    /// Runs the workload, skipping the rounds in `skipped`, and returns the history.
    pub(super) async fn work(mut self, size: RunSize, skipped: BTreeSet<usize>) -> Vec<Record> {
        let session = self.account.sessions[self.host_index].1.hash();
        self.auditor =
            (size.extra_clients > 0 || self.number % 2 == 1).then(|| Auditor::new(session));
        let mut client_rng = self.rng.clone();
        for round in 0..size.rounds {
            // Each round has its own random stream, so skipping one does not affect the others.
            self.rng = client_rng.split();
            pause(self.rng.below(size.think_ms_max)).await;
            if skipped.contains(&round) {
                continue;
            }
            let (one, other) = (self.any_name(), self.any_name());
            // Sometimes skip the read, so that stale state causes conflicts.
            if self.rng.below(4) > 0 || !self.cache.contains_key(&one) {
                let member = self.any_member();
                if !self.read_names(&[one, other], member).await {
                    continue;
                }
                pause(self.rng.below(40)).await;
            }
            if self.rng.below(5) > 0 {
                self.change(one, other).await;
            }
            self.cross_check(false).await;
        }
        self.cross_check(true).await;
        self.records
    }

    /// Reads all names from one member.
    pub(super) async fn read_all(&mut self, member: usize) -> bool {
        let names: Vec<usize> = (0..NAMES).collect();
        self.read_names(&names, member).await
    }

    pub(super) fn channel(&self, member: usize) -> Channel {
        self.channels[member].clone()
    }

    /// Reads one name from a member, without retries.
    pub(super) async fn read_once(&self, member: usize) -> Result<(), Status> {
        let request = with_header(self.read_request(&[0]), &self.proof());
        directory(&self.channels[member]).read(request).await.map(drop)
    }

    /// Performs a final write to check liveness. Returns whether it was answered.
    pub(super) async fn change_once(&mut self) -> bool {
        let before = self.records.len();
        let member = self.any_member();
        self.read_all(member).await;
        self.change(0, 1).await;
        self.records[before..]
            .iter()
            .any(|record| matches!(record, Record::Write { answer: Some(_), .. }))
    }

    pub(super) fn into_records(self) -> Vec<Record> {
        self.records
    }

    fn any_name(&mut self) -> usize {
        usize::try_from(self.rng.below(NAMES as u64)).unwrap()
    }

    fn any_member(&mut self) -> usize {
        self.roster.any(&mut self.rng)
    }

    fn proof(&self) -> Vec<u8> {
        let (key, certificate) = &self.account.sessions[self.host_index];
        let proof = SessionProof {
            audience: self.account.cluster,
            certificate: certificate.hash(),
            key: key.public_key(),
            expires_unix_ms: unix_ms() + 50_000,
        };
        proof.sign(key)
    }

    fn attempt_time(&mut self) -> Duration {
        let more = self.rng.below(ATTEMPT_MS_MAX - ATTEMPT_MS_MIN);
        Duration::from_millis(ATTEMPT_MS_MIN + more)
    }

    /// The retry deadline, in nanoseconds since the start of the run.
    fn deadline(&mut self) -> u64 {
        let more = self.rng.below(RETRY_TIMEOUT_MS_MAX - RETRY_TIMEOUT_MS_MIN);
        self.now() + (RETRY_TIMEOUT_MS_MIN + more) * 1_000_000
    }

    fn attempt(&mut self, member: usize) -> Attempt {
        Attempt {
            channel: self.channels[member].clone(),
            proof: self.proof(),
            time: self.attempt_time(),
        }
    }

    /// Makes one attempt of a call. Requests a signed answer if this client cross-checks and the members support it.
    async fn call<
        M: prost::Message,
        R: Signable,
        F: Future<Output = Result<Response<R>, Status>>,
    >(
        &mut self,
        member: usize,
        method: Method,
        message: M,
        plain: impl FnOnce(Channel, Request<M>) -> F,
    ) -> Result<R, Status> {
        let attempt = self.attempt(member);
        if let Some(auditor) = &mut self.auditor {
            match auditor.call(&attempt, method, encode_message(&message)).await {
                Err(status) if status.code() == Code::Unimplemented => {}
                answer => return answer,
            }
        }
        let mut request = with_header(message, &attempt.proof);
        request.set_timeout(attempt.time);
        let answer =
            timeout(attempt.time + Duration::from_secs(1), plain(attempt.channel, request)).await;
        Ok(answer.map_err(|_| Status::deadline_exceeded("it is late"))??.into_inner())
    }

    async fn cross_check(&mut self, is_last: bool) {
        let Some(mut auditor) = self.auditor.take() else { return };
        if is_last || auditor.is_due() {
            let member = self.any_member();
            auditor.cross_check(&self.attempt(member)).await;
        }
        self.records.extend(auditor.alarms.drain(..).map(Record::Violation));
        self.auditor = Some(auditor);
    }

    /// Backs off after a failure and returns whether to retry.
    async fn should_retry(&mut self, status: &Status, deadline: u64) -> bool {
        // A member whose clock was stepped rejects session proofs until it notices.
        let is_clock = status.code() == Code::Unauthenticated
            && present().is_some_and(|simulation| simulation.clocks.was_stepped());
        if !is_retryable(status) && status.code() != Code::Unknown && !is_clock {
            let text = format!("client {}: unexpected error: {status:?}", self.number);
            self.records.push(Record::Violation(text));
            return false;
        }
        pause(20 + self.rng.below(300)).await;
        self.now() < deadline
    }

    /// Reads names with retries. Returns false on timeout.
    async fn read_names(&mut self, names: &[usize], mut member: usize) -> bool {
        let (began, min_revision, deadline) = (self.now(), self.seen_revision, self.deadline());
        let answer = loop {
            let plain = |channel, request| async { directory(&{ channel }).read(request).await };
            match self.call(member, Method::Read, self.read_request(names), plain).await {
                Ok(answer) => break answer,
                Err(status) if self.should_retry(&status, deadline).await => {}
                Err(_) => return false,
            }
            member = self.any_member();
        };
        let ended = self.now();
        if answer.revision < min_revision {
            let text = format!(
                "client {}: revision {} after {min_revision}",
                self.number, answer.revision
            );
            self.records.push(Record::Violation(text));
        }
        let revision = answer.revision;
        self.seen_revision = self.seen_revision.max(revision);
        let mut found = Vec::new();
        for (name, state) in names.iter().zip(self.parse(names, answer)) {
            let object = Object::Entry(self.account.name(*name));
            found.push((object, state.as_ref().map(|state| state.hash)));
            if let Some(NameState { leaf, head: Some((hash, _)), .. }) = &state {
                found.push((Object::Head(leaf.inode), Some(*hash)));
            }
            self.cache.insert(*name, state);
        }
        let client = self.number;
        self.records.push(Record::Read { client, min_revision, revision, found, began, ended });
        true
    }

    fn read_request(&self, names: &[usize]) -> pb::ReadRequest {
        let want = pb::Want { head: true, ..pb::Want::default() };
        let query = |name: &usize| {
            let EntryKey { directory, tag } = self.account.name(*name);
            let walk = pb::WalkQuery {
                directory: directory.as_bytes().to_vec().into(),
                tags: vec![tag.as_bytes().to_vec().into()],
                want: Some(want),
                at: 0,
            };
            pb::Query { query: Some(pb::query::Query::Walk(walk)) }
        };
        pb::ReadRequest {
            queries: names.iter().map(query).collect(),
            min_revision: self.seen_revision,
        }
    }

    /// Extracts each name's state from the signed ops in a response.
    fn parse(&self, names: &[usize], answer: pb::ReadResponse) -> Vec<Option<NameState>> {
        let proofs = answer.proofs.unwrap();
        let leaf = |leaf: &pb::ProvenLeaf, object: &Object| {
            let op: Op = decode("op", &proofs.ops[usize::try_from(leaf.op).unwrap()].op).unwrap();
            let change = op.changes().into_iter().find(|change| change.object == *object).unwrap();
            (change.leaf_hash(&self.account.cluster), change.leaf)
        };
        let state = |(name, answer): (&usize, &pb::Answer)| {
            let Some(pb::answer::Answer::Walk(walk)) = &answer.answer else { panic!() };
            let step = walk.steps.first()?;
            let object = Object::Entry(self.account.name(*name));
            let (hash, Leaf::Entry(entry)) = leaf(step.entry.as_ref().unwrap(), &object) else {
                panic!("expected an entry leaf")
            };
            let head = step.head.as_ref().map(|head| {
                let (hash, Leaf::Head(head)) = leaf(head, &Object::Head(entry.inode)) else {
                    panic!("expected a head leaf")
                };
                (hash, head)
            });
            Some(NameState { hash, leaf: entry, head })
        };
        names.iter().zip(&answer.answers).map(state).collect()
    }

    /// Creates, overwrites, renames or removes `name`, based on the cached state.
    async fn change(&mut self, name: usize, other: usize) {
        let state = self.cache.get(&name).cloned().flatten();
        let target = self.cache.get(&other).cloned();
        self.requests += 1;
        let request = request_id(self.number, self.requests);
        let mut blobs = Vec::new();
        let label = format!("{} {}", self.number, self.requests);
        let mut blob = |what: &str| {
            let bytes = format!("{what} {label}").into_bytes();
            let hash = payload_hash(&bytes);
            blobs.push(bytes);
            hash
        };
        let key = self.account.name(name);
        let roll = self.rng.below(10);
        let op = match state {
            Some(NameState { hash, leaf, head: Some((head_hash, head)) })
                if leaf.state == EntryState::Live =>
            {
                match (roll, target) {
                    (0..2, _) => {
                        let leaf = EntryLeaf { state: EntryState::Deleted, ..leaf };
                        let entry = Change { key, expected: Some(hash), leaf };
                        Op::Remove { entry, only_empty: false }
                    }
                    (2..5, Some(target)) if other != name => {
                        let to = self.account.name(other);
                        let moved = EntryLeaf { state: EntryState::Moved { to }, ..leaf.clone() };
                        let arrived = EntryLeaf { name: blob("moved name"), ..leaf };
                        let expected = target.map(|target| target.hash);
                        Op::Rename {
                            from: Change { key, expected: Some(hash), leaf: moved },
                            to: Change { key: to, expected, leaf: arrived },
                        }
                    }
                    _ => {
                        let next = HeadLeaf {
                            version: head.version + 1,
                            payload: blob("content"),
                            ..head
                        };
                        let change =
                            Change { key: leaf.inode, expected: Some(head_hash), leaf: next };
                        let head = HeadChange { change, base: Base::Empty, receipts_until: None };
                        Op::Commit { head, attrs: None }
                    }
                }
            }
            // Create a file, possibly over a tombstone.
            state => {
                let file = inode(&format!("file {label}"));
                let leaf = EntryLeaf {
                    inode: file,
                    kind: Kind::File,
                    state: EntryState::Live,
                    name: blob("name"),
                    wrap: vec![1; 48],
                    generation: 0,
                    adopted_at: 0,
                };
                let entry = Change { key, expected: state.map(|state| state.hash), leaf };
                let attrs = AttrsLeaf { payload: blob("attributes"), generation: 0 };
                let head = HeadLeaf {
                    version: 1,
                    write: WriteId::from_bytes([7; 16]),
                    generation: 0,
                    class: ChunkClass::Large,
                    slots: 0,
                    root: None,
                    payload: blob("content"),
                    restored: 0,
                };
                let change = Change { key: file, expected: None, leaf: head };
                Op::Create {
                    entry,
                    attrs: Change { key: file, expected: None, leaf: attrs },
                    head: Some(HeadChange { change, base: Base::Empty, receipts_until: None }),
                }
            }
        };
        let cluster = self.account.cluster;
        let set = op.changes();
        let set = set.into_iter().map(|change| (change.object.clone(), change.leaf_hash(&cluster)));
        let set: Vec<_> = set.filter(|(object, _)| !matches!(object, Object::Attrs(_))).collect();
        let (session, certificate) = &self.account.sessions[self.host_index];
        let header = self.account.header(Author::Session(certificate.hash()), session, request);
        let bundle = header.sign(&[op], session);
        let payloads = Payloads { blobs, slots: Vec::new() };
        let again = self.rng.below(6) == 0;
        self.submit(request, set, encode(&Submission { bundle, payloads }), again).await;
        // The cached state may be stale now, whatever the outcome.
        if self.rng.below(2) == 0 {
            self.cache.remove(&name);
        }
    }

    /// Submits with retries until the deadline. With `again`, resends an answered request and checks that the answer is
    /// the same.
    async fn submit(
        &mut self,
        request: RequestId,
        set: Vec<(Object, LeafHash)>,
        submission: Vec<u8>,
        again: bool,
    ) -> Option<Answer> {
        let began = self.now();
        let answer = self.submit_with_retries(&submission).await;
        let ended = answer.is_some().then(|| self.now());
        if let Some((_, revision)) = &answer {
            self.seen_revision = self.seen_revision.max(*revision);
        }
        let client = self.number;
        let record = Record::Write { client, request, set, began, ended, answer: answer.clone() };
        self.records.push(record);
        if again && let Some(first) = &answer {
            pause(self.rng.below(500)).await;
            let second = self.submit_with_retries(&submission).await;
            if second.as_ref().is_some_and(|second| second != first) {
                let text = format!("client {client}: {first:?}, and repeated: {second:?}");
                self.records.push(Record::Violation(text));
            }
        }
        answer
    }

    async fn submit_with_retries(&mut self, submission: &[u8]) -> Option<Answer> {
        let deadline = self.deadline();
        loop {
            let message = pb::SubmitRequest { submission: submission.to_vec().into() };
            let plain = |channel, request| async { directory(&{ channel }).submit(request).await };
            let member = self.any_member();
            match self.call(member, Method::Submit, message, plain).await {
                Ok(answer) => {
                    let outcomes = decode("outcomes", &answer.outcomes).unwrap();
                    return Some((outcomes, answer.revision));
                }
                Err(status) if self.should_retry(&status, deadline).await => {}
                Err(_) => return None,
            }
        }
    }
}
