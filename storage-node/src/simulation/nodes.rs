//! Starts, crashes and restarts the simulated storage nodes.
//!
//! A crash copies the disks at one instant, minus what a power failure loses, and the next start uses the copy. The
//! index, which can be rebuilt, is sometimes rolled back or deleted.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_model::descriptor::{Descriptor, SignedDescriptor, StorageNode};
use coffer_model::encoding::encode;
use coffer_model::id::{ChunkId, ClusterId, MemberId, NodeId};
use coffer_model::signing::Signer as _;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::internal::member_service_server::MemberServiceServer;
use coffer_proto::internal::sibling_service_server::SiblingServiceServer;
use coffer_proto::v1::chunk_service_server::ChunkServiceServer;
use coffer_service::grpc::moved::Moved;
use coffer_service::observe::metrics::Metrics;
use coffer_service::process::health::Health;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::process::status::StatusMonitor;
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::process_id::ProcessId;
use coffer_service::tls::{ClientAuth, LiveTls, TlsFiles};
use coffer_simulation::{Host, Net, copy_dir, work_dir};
use fastrand::Rng;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::world::{MEMBERS, MemberServer, World, member_key};
use super::{Origin, STARTING, address_of};
use crate::callers::Callers;
use crate::catch_up::CaughtUp;
use crate::clock::LogClock;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::history::History;
use crate::index::Index;
use crate::kit::{self, administrator};
use crate::members::Members;
use crate::reconcile::{Parts as ComparerParts, Reconciler, Schedule};
use crate::repair::{Gauges, Parts, RepairWorker, as_ms};
use crate::revocations::Revocations;
use crate::run::ROLE;
use crate::serve::{Service, ServiceState};
use crate::store::platter::{Fault, Platter};
use crate::store::{Owner, Sizes, Store};

/// The number of nodes, including those outside the layout.
pub(super) const NODES: usize = 5;
/// The lease duration.
pub(super) const HOLD: Duration = Duration::from_secs(6);
const SEGMENT_BYTES: u64 = 32 << 10;
/// A scan limit above the number of chunks that any run stores.
const CHUNKS_MAX: usize = 1 << 20;

/// Identities, certificates and the descriptor, shared by all runs.
pub(super) struct Files {
    dir: TempDir,
    tls_files: TlsFiles,
    pub(super) cluster: ClusterId,
    pub(super) descriptor: Descriptor,
    pub(super) signed: Vec<u8>,
    identities: Vec<Arc<ProcessIdentity>>,
    /// Segment writer threads. Each ends with its store.
    writers: Mutex<Vec<thread::JoinHandle<()>>>,
}

impl Files {
    pub(super) fn bootstrap() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut identities: Vec<Arc<ProcessIdentity>> = (0..NODES)
            .map(|number| {
                let volume = dir.path().join(format!("node-{number}"));
                Arc::new(ProcessIdentity::load_or_create(&volume, ROLE, None).unwrap())
            })
            .collect();
        // The planner depends on the order of the IDs.
        identities.sort_by_key(|identity| *identity.id());
        let nodes = identities.iter().map(|identity| {
            kit::storage_node(NodeId::from_bytes(*identity.id()), identity.public_key())
        });
        let members = (0..MEMBERS).map(|number| {
            let id = MemberId::from_u64(number as u64 + 1);
            kit::member(id, &member_key(number), &address_of(Host::Member(number)))
        });
        let first = kit::descriptor(members.collect(), nodes.collect());
        let first = Descriptor { open_registration: true, ..first };
        let signed = SignedDescriptor::first(&first, &[&administrator()]);
        let (cluster, descriptor) = signed.verify_first(None).unwrap();
        let ca = BuiltinCa::ephemeral().unwrap();
        let peer = ProcessId::new("gateway", [9; 16]).unwrap();
        let tls_files = ca.issue_into(&dir.path().join("tls"), &[], &peer).unwrap();
        Self {
            dir,
            tls_files,
            cluster,
            descriptor,
            signed: encode(&signed),
            identities,
            writers: Mutex::default(),
        }
    }

    /// Waits until all stores are closed. Exiting while RocksDB is active aborts the process.
    pub(super) fn close_stores(&self) {
        for writer in std::mem::take(&mut *self.writers.lock()) {
            writer.join().unwrap();
        }
    }

    /// The identity of each host.
    pub(super) fn peers(&self) -> std::collections::BTreeMap<Host, ProcessId> {
        let gateway = |number| (Host::Client(number), ProcessId::new("gateway", [9; 16]).unwrap());
        let member = |number| {
            let id = [u8::try_from(number).unwrap(); 16];
            (Host::Member(number), ProcessId::new("metadata", id).unwrap())
        };
        let nodes = self.identities.iter().enumerate();
        nodes
            .map(|(number, it)| (Host::Node(number), ProcessId::new(ROLE, *it.id()).unwrap()))
            .chain((0..MEMBERS).map(member))
            .chain((0..8).map(gateway))
            .collect()
    }

    pub(super) fn storage_nodes(&self, which: &BTreeSet<usize>) -> Vec<StorageNode> {
        which.iter().map(|number| self.descriptor.nodes[*number].clone()).collect()
    }

    fn config(&self, number: usize) -> Config {
        Config {
            listen: "127.0.0.1:0".parse().unwrap(),
            advertise: address_of(Host::Node(number)),
            clients: None,
            data_dir: self.dir.path().to_owned(),
            descriptor: self.dir.path().to_owned(),
            tls: self.tls_files.clone(),
            capacity_bytes: 1 << 30,
            segment_bytes: SEGMENT_BYTES,
            hold: HOLD,
            report_every: Duration::from_secs(2),
            poll_every: Duration::from_millis(500),
            settle: Duration::from_secs(1),
            compare_every: Duration::from_secs(5),
            scrub_every: Duration::from_secs(60),
            scrub_bytes_per_second: 20 << 20,
            compact_every: Duration::from_secs(10),
            compact_dead_percent: 50,
            compact_bytes_per_second: 20 << 20,
            health_listen: None,
            audit_log: None,
            join_token_file: None,
            replaces: None,
            moved: Moved::default(),
            restored_member: None,
            keep_purged: Duration::ZERO,
            wait_until_named: false,
            zone: String::new(),
        }
    }
}

struct Live {
    store: Store<Platter>,
    tasks: Vec<JoinHandle<()>>,
    alive: CancellationToken,
}

struct Node {
    platter: Platter,
    index: PathBuf,
    live: Option<Live>,
    /// The chunks that the node held when it crashed.
    held_at_crash: BTreeSet<ChunkId>,
    starts: usize,
}

/// The nodes of one run, and the members they follow.
pub(super) struct Nodes {
    dir: TempDir,
    files: Arc<Files>,
    net: Arc<Net>,
    world: Arc<World>,
    tls: Arc<LiveTls>,
    crash_rng: SeededRng,
    nodes: Vec<Node>,
    members: Vec<CancellationToken>,
    pub(super) poisoned: usize,
}

impl Nodes {
    pub(super) fn new(
        files: &Arc<Files>,
        net: &Arc<Net>,
        world: &Arc<World>,
        rng: SeededRng,
    ) -> Self {
        let dir = work_dir();
        let nodes = (0..NODES).map(|number| Node {
            platter: Platter::default(),
            index: dir.path().join(format!("index-{number}-0")),
            live: None,
            held_at_crash: BTreeSet::new(),
            starts: 0,
        });
        let tls = LiveTls::load(files.tls_files.clone(), ClientAuth::Optional).unwrap();
        let mut all = Self {
            nodes: nodes.collect(),
            dir,
            files: Arc::clone(files),
            net: Arc::clone(net),
            world: Arc::clone(world),
            tls,
            crash_rng: rng,
            members: vec![CancellationToken::new(); MEMBERS],
            poisoned: 0,
        };
        for member in 0..MEMBERS {
            all.start_member(member);
        }
        all
    }

    pub(super) fn start_member(&mut self, number: usize) {
        let server = MemberServer { world: Arc::clone(&self.world), number };
        let alive = CancellationToken::new();
        let routes = Routes::new(MemberServiceServer::new(server)).prepare();
        self.net.serve(Host::Member(number), routes, alive.clone());
        self.members[number] = alive;
    }

    pub(super) fn stop_member(&mut self, number: usize) {
        self.members[number].cancel();
        self.net.forget(Host::Member(number));
    }

    /// Starts a node unless it is running.
    pub(super) async fn start(&mut self, number: usize) -> Result<(), String> {
        let node = &mut self.nodes[number];
        if node.live.is_some() {
            return Ok(());
        }
        let failed =
            |error: &dyn std::fmt::Display| format!("node {number} does not start: {error}");
        let id = self.files.descriptor.nodes[number].id;
        let identity = Arc::clone(&self.files.identities[number]);
        let index = Index::open(&node.index).map_err(|error| failed(&error))?;
        let owner =
            Owner { cluster: self.files.cluster, node: id, signer: Arc::clone(&identity) as _ };
        let sizes =
            Sizes { segment_bytes: SEGMENT_BYTES, hold_ms: as_ms(HOLD), capacity_bytes: u64::MAX };
        let history = Arc::new(History::open(&index).map_err(|error| failed(&error))?);
        let opened = Store::open(node.platter.clone(), index, owner, sizes);
        let (store, writer) = opened.map_err(|error| failed(&error))?;
        self.files.writers.lock().push(writer);
        let folder = self.dir.path().join(format!("descriptors-{number}"));
        let first = self.files.descriptor.clone();
        let cluster = Cluster::open(self.files.cluster, first, folder);
        let cluster = Arc::new(cluster.map_err(|error| failed(&error))?);
        let clock = Arc::new(LogClock::new(as_ms(HOLD)));
        let (host, alive) = (Host::Node(number), CancellationToken::new());
        let metrics = Metrics::new("storage", [], []).unwrap();
        let (sessions, (callers, _)) = (Arc::default(), Callers::both(&metrics).unwrap());
        let config = self.files.config(number);
        let caught_up = Arc::new(CaughtUp::default());
        STARTING.set(Some(Origin::new(&self.net, host, alive.clone())));
        let schedule = Schedule {
            compare_every: config.compare_every,
            poll_every: config.poll_every,
            keep_purged: config.keep_purged,
        };
        let reconciler = Reconciler::new(
            ComparerParts {
                cluster: Arc::clone(&cluster),
                node: id,
                identity: Arc::clone(&identity),
                store: store.clone(),
                clock: Arc::clone(&clock),
                history: Arc::clone(&history),
                caught_up: Arc::clone(&caught_up),
            },
            schedule,
            Members::new(Arc::clone(&cluster), &self.tls),
        );
        let repair_worker = RepairWorker::new(
            Parts {
                cluster: Arc::clone(&cluster),
                node: id,
                identity,
                store: store.clone(),
                gauges: Gauges::new(&metrics).unwrap(),
                clock: Arc::clone(&clock),
                history,
                caught_up,
                process: StatusMonitor::new(&metrics, Arc::clone(&self.tls), None).unwrap(),
                config,
                audit: None,
            },
            &self.tls,
        );
        let revocations = Revocations {
            node: id,
            sessions: Arc::clone(&sessions),
            members: Members::new(Arc::clone(&cluster), &self.tls),
        };
        STARTING.set(None);
        let service = Service(
            Arc::new(ServiceState::new(store.clone(), clock, cluster, sessions, id)),
            callers,
        );
        let routes = Routes::new(
            ChunkServiceServer::new(service.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
        .add_service(
            SiblingServiceServer::new(service)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        );
        self.net.serve(host, routes.prepare(), alive.clone());
        let (health, shutdown) = (Health::new().await, Shutdown::new());
        let tasks = vec![
            tokio::spawn(repair_worker.run(health, shutdown.clone())),
            tokio::spawn(reconciler.run(shutdown.clone())),
            tokio::spawn(revocations.run(shutdown)),
        ];
        let node = &mut self.nodes[number];
        node.live = Some(Live { store, tasks, alive });
        node.starts += 1;
        Ok(())
    }

    /// Crashes a running node, optionally with a power failure.
    pub(super) fn crash(&mut self, number: usize, power_fails: bool) {
        let seed = self.crash_rng.next_number() | 1;
        let index_fate = self.crash_rng.below(8);
        let node = &mut self.nodes[number];
        let Some(Live { store, tasks, alive }) = node.live.take() else { return };
        alive.cancel();
        self.net.forget(Host::Node(number));
        let held = store.index().chunks_after(None, CHUNKS_MAX).unwrap().into_iter();
        node.held_at_crash = held.filter(|chunk| store.has(chunk).unwrap()).collect();
        node.platter = node.platter.fork();
        let index = self.dir.path().join(format!("index-{number}-{}", node.starts));
        let older = node.index.with_extension("older");
        match index_fate {
            0 if power_fails => {}
            1 if power_fails && older.exists() => copy_dir(&older, &index),
            _ => copy_dir(&node.index, &index),
        }
        if index.exists() {
            copy_dir(&index, &index.with_extension("older"));
        }
        node.index = index;
        if power_fails {
            node.platter.lose_power(&mut Rng::with_seed(seed));
        }
        for task in tasks {
            task.abort();
        }
    }

    /// Injects a persistent disk fault.
    pub(super) fn fail_disk(&self, number: usize, fault: Fault) {
        self.nodes[number].platter.fail(Some(fault));
    }

    pub(super) fn disk_fails(&self, number: usize) -> bool {
        self.nodes[number].platter.fails()
    }

    /// Clears a node's disk fault, and restarts the node if its store is poisoned.
    pub(super) async fn repair_disk(&mut self, number: usize) -> Result<(), String> {
        self.nodes[number].platter.fail(None);
        let is_poisoned =
            self.nodes[number].live.as_ref().is_some_and(|live| live.store.poison().is_some());
        if is_poisoned {
            self.poisoned += 1;
            self.crash(number, false);
            self.nodes[number].platter.lose_power(&mut Rng::with_seed(1));
        }
        self.start(number).await
    }

    pub(super) fn restarts(&self) -> usize {
        self.nodes.iter().map(|node| node.starts.saturating_sub(1)).sum()
    }

    /// The nodes that have a chunk, including crashed ones.
    fn holders(&self, chunk: &ChunkId) -> Vec<usize> {
        let has = |node: &Node| match &node.live {
            Some(live) => live.store.has(chunk).unwrap(),
            None => node.held_at_crash.contains(chunk),
        };
        let nodes = self.nodes.iter().enumerate();
        nodes.filter(|(_, node)| has(node)).map(|(number, _)| number).collect()
    }

    /// The pairs of node and chunk for all assigned replicas that exist.
    pub(super) fn assigned_replicas(&self) -> BTreeSet<(usize, ChunkId)> {
        let layouts = self.world.layouts();
        let mut own = BTreeSet::new();
        for chunk in self.world.needed() {
            let assigned: Vec<NodeId> = layouts.current().nodes_of(&chunk).collect();
            let is_assigned =
                |number: &usize| assigned.contains(&self.files.descriptor.nodes[*number].id);
            own.extend(self.holders(&chunk).into_iter().filter(is_assigned).map(|it| (it, chunk)));
        }
        own
    }

    /// Describes the replicas in `assigned_replicas` that are gone.
    pub(super) fn lost_replicas(&self, assigned: &BTreeSet<(usize, ChunkId)>) -> Vec<String> {
        let lost = assigned.iter().filter(|(number, chunk)| !self.holders(chunk).contains(number));
        lost.map(|(number, chunk)| format!("node {number} has forgotten {chunk}")).collect()
    }

    /// Describes the committed chunks with fewer than two replicas.
    pub(super) fn under_replicated(&self) -> Vec<String> {
        let needed = self.world.needed().into_iter().map(|chunk| (chunk, self.holders(&chunk)));
        let under_replicated = needed.filter(|(_, holders)| holders.len() < 2);
        under_replicated
            .map(|(chunk, holders)| format!("only nodes {holders:?} have {chunk}"))
            .collect()
    }

    /// Checks that every needed chunk is intact on all its holders, and that no node keeps anything else.
    pub(super) fn complete(&self) -> Result<(), String> {
        let layouts = self.world.layouts();
        if !layouts.previous().is_empty() {
            return Err(format!("{} layouts are not retired", layouts.previous().len()));
        }
        let needed = self.world.needed();
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(Live { store, .. }) = &node.live else {
                return Err(format!("node {number} is down"));
            };
            if let Some(why) = store.poison() {
                return Err(format!("node {number} takes no writes: {why}"));
            }
            let id = self.files.descriptor.nodes[number].id;
            let is_own =
                |chunk: &&ChunkId| layouts.current().nodes_of(chunk).any(|holder| holder == id);
            let assigned: Vec<ChunkId> = needed.iter().filter(is_own).copied().collect();
            for chunk in &assigned {
                if store.read(chunk).unwrap().is_none() {
                    return Err(format!("node {number} has no good copy of {chunk}"));
                }
            }
            let held = store.index().chunks_after(None, CHUNKS_MAX).unwrap();
            if held != assigned {
                let garbage = held.iter().filter(|chunk| !assigned.contains(chunk)).count();
                let surplus = store.index().count_surplus(CHUNKS_MAX);
                return Err(format!(
                    "node {number} keeps {garbage} chunks that nothing needs there, and knows of {surplus}"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn end(mut self) {
        for number in 0..NODES {
            self.crash(number, false);
        }
    }
}
