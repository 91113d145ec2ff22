//! Simulated metadata members: one shared log, of which each member's state machine has applied a prefix. They can be
//! rolled back to a diverging log and later restored.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_metadata_core::state::{Layouts, meta};
use coffer_metadata_core::{
    Command, MemoryTables, Overlay, Prepared, Reply, Table, Tables, apply, layout, query,
};
use coffer_model::descriptor::{Descriptor, StorageNode};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::{ChunkId, ClusterId, NodeId};
use coffer_model::log::{ChunkRow, ClockReading, NodeReport, SystemOp};
use coffer_model::merkle::leaf_hash;
use coffer_model::share::{Release, ShareProof};
use coffer_model::signing::{Domain, Signature, Signer};
use coffer_model::time::LogTime;
use coffer_proto::internal as wire;
use coffer_proto::internal::member_service_server::MemberService;
use coffer_service::tls::process_id::ProcessId;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::unix_ms;
use crate::kit::{Key, administrator};
use crate::run::ROLE;

pub(super) const MEMBERS: usize = 3;
/// A node that has not reported for this long is unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);

pub(super) fn member_key(number: usize) -> Key {
    Key::of(0x40 + u8::try_from(number).unwrap())
}

/// The simulated metadata group.
pub(super) struct World {
    pub(super) cluster: ClusterId,
    pub(super) descriptor: Descriptor,
    state: Mutex<State>,
}

struct State {
    log: Vec<Prepared>,
    /// The state after applying the whole log.
    all: MemoryTables,
    members: Vec<Member>,
    last_seen: BTreeMap<NodeId, Instant>,
    /// The original log and state, during a rollback.
    before_rollback: Option<(Vec<Prepared>, MemoryTables)>,
    /// Decoded layouts by the hash of their rows, because decoding is slow.
    layouts: BTreeMap<Hash, Arc<Layouts>>,
}

#[derive(Default)]
struct Member {
    tables: MemoryTables,
    applied: usize,
    /// The member is cut off from the group and serves only local reads.
    is_behind: bool,
}

fn apply_to(tables: &mut MemoryTables, command: &Prepared) -> Reply {
    let mut overlay = Overlay::new(&*tables);
    let reply = apply(&mut overlay, command).unwrap();
    let changes = overlay.into_changes();
    tables.write(changes);
    reply
}

impl State {
    fn catch_up(&mut self, member: usize) {
        let Member { tables, applied, .. } = &mut self.members[member];
        for command in &self.log[*applied..] {
            apply_to(tables, command);
        }
        *applied = self.log.len();
    }
}

/// Decodes the layouts in `tables`, with caching.
fn layouts_in(
    known: &mut BTreeMap<Hash, Arc<Layouts>>,
    tables: &MemoryTables,
) -> Option<Arc<Layouts>> {
    let row = |key| tables.get(Table::Meta, key).unwrap().unwrap_or_default();
    let rows = [row(meta::LAYOUT), row(meta::PREVIOUS_LAYOUTS)].concat();
    let hash = Hash::of("simulation", &rows);
    if let Some(layouts) = known.get(&hash) {
        return Some(Arc::clone(layouts));
    }
    let layouts = Arc::new(query::layouts(tables).unwrap()?);
    known.insert(hash, Arc::clone(&layouts));
    Some(layouts)
}

impl World {
    pub(super) fn new(
        cluster: ClusterId,
        descriptor: Descriptor,
        signed: &[u8],
        nodes: &[StorageNode],
    ) -> Arc<Self> {
        let state = State {
            log: Vec::new(),
            all: MemoryTables::default(),
            members: (0..MEMBERS).map(|_| Member::default()).collect(),
            last_seen: BTreeMap::new(),
            before_rollback: None,
            layouts: BTreeMap::new(),
        };
        let world = Arc::new(Self { cluster, descriptor, state: Mutex::new(state) });
        let layout = layout::first(nodes).unwrap().sign(&cluster, &administrator());
        let genesis = SystemOp::Genesis { descriptor: signed.to_vec(), layout };
        world.propose(Command::System(genesis));
        world.tick();
        world
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Appends a command to the log and applies it.
    pub(super) fn propose(&self, command: Command) -> Reply {
        let command = Prepared::new(&self.cluster, command);
        let mut state = self.state();
        let reply = apply_to(&mut state.all, &command);
        state.log.push(command);
        reply
    }

    /// Advances log time, and lets connected members catch up.
    pub(super) fn tick(&self) {
        let time = LogTime::from_unix_ms(unix_ms().unwrap());
        let mut readings: Vec<ClockReading> = (0..MEMBERS)
            .map(|number| {
                let member = self.descriptor.members[number].id;
                let bytes = encode(&(member, time));
                let key = member_key(number);
                let signature = key.sign(Domain::ClockReading, &self.cluster, &bytes);
                ClockReading { member, time, signature }
            })
            .collect();
        readings.sort_by_key(|reading| reading.member);
        self.propose(Command::System(SystemOp::Tick { readings }));
        let mut state = self.state();
        for member in 0..MEMBERS {
            if !state.members[member].is_behind {
                state.catch_up(member);
            }
        }
    }

    /// Runs one purge step for each file whose retention has expired.
    pub(super) fn purge(&self) {
        let due = self.with_state(|tables| query::purgeable(tables, 64).unwrap());
        for inode in due {
            self.propose(Command::System(SystemOp::Purge { inode }));
        }
    }

    /// Proposes a layout over `nodes`. The state machine may reject it.
    pub(super) fn change_layout(&self, nodes: &[StorageNode]) {
        let Ok(next) = layout::next(self.layouts().current(), nodes) else { return };
        let layout = next.sign(&self.cluster, &administrator());
        self.propose(Command::System(SystemOp::NextLayout { layout }));
    }

    pub(super) fn log_length(&self) -> usize {
        self.state().log.len()
    }

    /// Rolls the members back to the first `entries` entries of the log.
    pub(super) fn roll_back(&self, entries: usize) {
        let mut state = self.state();
        let mut older = MemoryTables::default();
        for command in &state.log[..entries] {
            apply_to(&mut older, command);
        }
        let older_log = state.log[..entries].to_vec();
        let newest = (mem::replace(&mut state.log, older_log), mem::replace(&mut state.all, older));
        state.before_rollback = Some(newest);
        state.members.fill_with(Member::default);
    }

    /// Restores the log from before the rollback.
    pub(super) fn undo_rollback(&self) {
        let mut state = self.state();
        let (log, all) = state.before_rollback.take().expect("they were set back");
        (state.log, state.all) = (log, all);
        state.members.fill_with(Member::default);
    }

    /// Cuts a member off from the group, or reconnects it.
    pub(super) fn set_behind(&self, member: usize, is_behind: bool) {
        self.state().members[member].is_behind = is_behind;
    }

    /// Reads the state after the whole log.
    pub(super) fn with_state<T>(&self, read: impl FnOnce(&MemoryTables) -> T) -> T {
        read(&self.state().all)
    }

    /// The layouts that are not retired, newest first.
    pub(super) fn layouts(&self) -> Arc<Layouts> {
        let State { all, layouts, .. } = &mut *self.state();
        layouts_in(layouts, all).unwrap()
    }

    /// Every chunk that a file version references in the original log.
    pub(super) fn needed(&self) -> Vec<ChunkId> {
        let state = self.state();
        let tables = state.before_rollback.as_ref().map_or(&state.all, |(_, all)| all);
        let rows = tables.rows().filter(|(table, ..)| *table == Table::Feed);
        let chunk = |value: &[u8]| decode::<ChunkRow>("chunk row", value).unwrap().chunk;
        let mut needed: Vec<ChunkId> = rows.map(|(_, _, value)| chunk(value)).collect();
        needed.sort_unstable();
        needed.dedup();
        needed
    }
}

/// One member's gRPC service.
pub(super) struct MemberServer {
    pub(super) world: Arc<World>,
    pub(super) number: usize,
}

impl MemberServer {
    /// A linearizable read: fails if the member is cut off, and otherwise catches up first.
    fn linearizable_read<T>(
        &self,
        read: impl FnOnce(&MemoryTables, &Layouts) -> T,
    ) -> Result<T, Status> {
        let mut state = self.world.state();
        if state.members[self.number].is_behind {
            return Err(Status::unavailable("no majority of the metadata members answers"));
        }
        state.catch_up(self.number);
        drop(state);
        self.local_read(read)
    }

    /// Reads the member's local, possibly stale, state.
    fn local_read<T>(&self, read: impl FnOnce(&MemoryTables, &Layouts) -> T) -> Result<T, Status> {
        let State { members, layouts, .. } = &mut *self.world.state();
        let tables = &members[self.number].tables;
        let layouts = layouts_in(layouts, tables);
        let layouts = layouts.ok_or_else(|| Status::unavailable("there is no cluster yet"))?;
        Ok(read(tables, &layouts))
    }

    fn node<T>(request: &Request<T>) -> Result<NodeId, Status> {
        let peer: Option<&ProcessId> = request.extensions().get();
        let node = peer.filter(|peer| peer.role() == ROLE);
        let node = node.map(|peer| NodeId::from_bytes(*peer.id()));
        node.ok_or_else(|| Status::permission_denied("a storage node speaks for itself only"))
    }
}

fn rows_of(rows: &[ChunkRow]) -> Vec<wire::FeedRow> {
    let row = |row: &ChunkRow| wire::FeedRow {
        chunk_id: Bytes::copy_from_slice(row.chunk.as_bytes()),
        length: row.length,
    };
    rows.iter().map(row).collect()
}

/// The mark of the log entry with this sequence.
fn entry(tables: &impl Tables, sequence: u64) -> Option<wire::LogMark> {
    let entry = tables.get(Table::Log, &sequence.to_be_bytes()).unwrap()?;
    Some(wire::LogMark { sequence, leaf: Bytes::copy_from_slice(&leaf_hash(&entry)) })
}

/// Whether the log lacks the entry `mark`.
fn log_lacks_entry(tables: &impl Tables, mark: Option<&wire::LogMark>) -> bool {
    mark.is_some_and(|mark| entry(tables, mark.sequence).as_ref() != Some(mark))
}

fn time_of(tables: &impl Tables) -> u64 {
    query::log_time(tables).unwrap().unix_ms()
}

#[tonic::async_trait]
impl MemberService for MemberServer {
    async fn report_node(
        &self,
        request: Request<wire::ReportNodeRequest>,
    ) -> Result<Response<wire::ReportNodeResponse>, Status> {
        let node = Self::node(&request)?;
        self.linearizable_read(|_, _| ())?;
        let message = request.into_inner();
        let report: NodeReport = decode("report", &message.report).unwrap();
        assert_eq!(report.node, node, "a node speaks for itself");
        let known = self.world.with_state(|tables| query::nodes(tables).unwrap());
        if !known.iter().any(|it| (it.node, &it.address) == (node, &report.address)) {
            let signature = Signature::from_bytes(message.signature[..].try_into().unwrap());
            let report = message.report.to_vec();
            self.world.propose(Command::System(SystemOp::NodeReport { report, signature }));
        }
        let last_seen = {
            let mut state = self.world.state();
            state.last_seen.insert(node, Instant::now());
            state.last_seen.clone()
        };
        let address = |report: NodeReport| wire::NodeAddress {
            node_id: Bytes::copy_from_slice(report.node.as_bytes()),
            reachable: last_seen
                .get(&report.node)
                .is_some_and(|at| at.elapsed() < UNREACHABLE_AFTER),
            address: report.address,
        };
        let response = self.local_read(|tables, layouts| {
            let mut layouts = layouts.signed.iter().map(|it| Bytes::copy_from_slice(it));
            wire::ReportNodeResponse {
                timeline: 0,
                log_time_ms: time_of(tables),
                layout: layouts.next().unwrap_or_default(),
                former_layouts: layouts.collect(),
                nodes: query::nodes(tables).unwrap().into_iter().map(address).collect(),
                descriptors: Vec::new(),
                mark: query::revision(tables)
                    .unwrap()
                    .checked_sub(1)
                    .and_then(|it| entry(tables, it)),
                other_log: log_lacks_entry(tables, message.mark.as_ref()),
            }
        });
        response.map(Response::new)
    }

    async fn read_feed(
        &self,
        request: Request<wire::ReadFeedRequest>,
    ) -> Result<Response<wire::ReadFeedResponse>, Status> {
        let node = Self::node(&request)?;
        let message = request.into_inner();
        self.linearizable_read(|tables, layouts| {
            // Small pages exercise pagination.
            let (rows, next, more) =
                query::feed(tables, &layouts.layouts, node, message.after, 5).unwrap();
            let rows = rows_of(&rows);
            let log_time_ms = time_of(tables);
            Response::new(wire::ReadFeedResponse {
                rows,
                next: next.min(query::feed_position(tables).unwrap()),
                more,
                log_time_ms,
                ended_sessions: Vec::new(),
                void_tickets: Vec::new(),
            })
        })
    }

    async fn read_rows(
        &self,
        request: Request<wire::ReadRowsRequest>,
    ) -> Result<Response<wire::ReadRowsResponse>, Status> {
        let node = Self::node(&request)?;
        let after = ChunkId::try_from(request.get_ref().after_chunk.as_ref()).ok();
        self.linearizable_read(|tables, layouts| {
            // Small pages exercise pagination.
            let (rows, next) =
                query::rows_of(tables, &layouts.layouts, node, after.as_ref(), 7).unwrap();
            let next = next.map(|chunk| Bytes::copy_from_slice(chunk.as_bytes()));
            Response::new(wire::ReadRowsResponse {
                rows: rows_of(&rows),
                next_chunk: next.unwrap_or_default(),
                log_time_ms: time_of(tables),
                feed_position: query::feed_position(tables).unwrap(),
                layout_version: layouts.current().version(),
            })
        })
    }

    async fn prove_share(
        &self,
        request: Request<wire::ProveShareRequest>,
    ) -> Result<Response<wire::ProveShareResponse>, Status> {
        let node = Self::node(&request)?;
        self.linearizable_read(|_, _| ())?;
        let message = request.into_inner();
        let proof: ShareProof = decode("proof", &message.proof).unwrap();
        assert_eq!(proof.node, node, "a node speaks for itself");
        let signature = Signature::from_bytes(message.signature[..].try_into().unwrap());
        let op = SystemOp::ShareProof { proof: message.proof.to_vec(), signature };
        self.world.propose(Command::System(op));
        let is_known =
            self.world.with_state(|tables| query::proofs(tables).unwrap().contains(&proof));
        if is_known {
            return Ok(Response::new(wire::ProveShareResponse {}));
        }
        Err(Status::failed_precondition("compare again"))
    }

    async fn release_chunks(
        &self,
        request: Request<wire::ReleaseChunksRequest>,
    ) -> Result<Response<wire::ReleaseChunksResponse>, Status> {
        let node = Self::node(&request)?;
        let ids = &request.get_ref().chunk_ids;
        let asked: Vec<ChunkId> =
            ids.iter().map(|id| ChunkId::try_from(id.as_ref()).unwrap()).collect();
        let release = self.local_read(|tables, layouts| Release {
            member: self.world.descriptor.members[self.number].id,
            node,
            time: query::log_time(tables).unwrap(),
            chunks: match log_lacks_entry(tables, request.get_ref().mark.as_ref()) {
                true => Vec::new(),
                false => query::releasable(tables, layouts, node, &asked).unwrap(),
            },
        });
        let release = encode(&release?);
        let key = member_key(self.number);
        let signature = key.sign(Domain::Release, &self.world.cluster, &release);
        Ok(Response::new(wire::ReleaseChunksResponse {
            release: release.into(),
            signature: Bytes::copy_from_slice(signature.as_bytes()),
        }))
    }

    async fn greet(
        &self,
        _: Request<wire::GreetRequest>,
    ) -> Result<Response<wire::GreetResponse>, Status> {
        Ok(Response::new(wire::GreetResponse::default()))
    }

    async fn take_lead(
        &self,
        _: Request<wire::TakeLeadRequest>,
    ) -> Result<Response<wire::TakeLeadResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn vouch_replacement(
        &self,
        _: Request<wire::VouchReplacementRequest>,
    ) -> Result<Response<wire::VouchReplacementResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn get_read_index(
        &self,
        _: Request<wire::GetReadIndexRequest>,
    ) -> Result<Response<wire::GetReadIndexResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn append_events(
        &self,
        _: Request<wire::AppendEventsRequest>,
    ) -> Result<Response<wire::AppendEventsResponse>, Status> {
        Err(Status::unimplemented("append_events"))
    }

    async fn get_guesses(
        &self,
        _: Request<wire::GetGuessesRequest>,
    ) -> Result<Response<wire::GetGuessesResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn get_core_version(
        &self,
        _: Request<wire::GetCoreVersionRequest>,
    ) -> Result<Response<wire::GetCoreVersionResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn append(
        &self,
        _: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn vote(
        &self,
        _: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn install_snapshot(
        &self,
        _: Request<wire::InstallSnapshotRequest>,
    ) -> Result<Response<wire::InstallSnapshotResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn read_clock(
        &self,
        _: Request<wire::ReadClockRequest>,
    ) -> Result<Response<wire::ReadClockResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }
}
