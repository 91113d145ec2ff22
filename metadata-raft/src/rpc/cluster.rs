//! The cluster service: descriptors, layouts and status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use coffer_metadata_core::state::{CORE_VERSION_RETENTION, CORE_VERSION_SIGNED};
use coffer_metadata_core::{TableError, query, recovery};
use coffer_model::descriptor::Descriptor;
use coffer_model::id::MemberId;
use coffer_model::log::NodeReport;
use coffer_proto::ask::{RELAYS_ALL, RELAYS_HEADER};
use coffer_proto::v1 as pb;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_proto::v1::cluster_service_server::ClusterService;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::server::calling_process;
use coffer_service::grpc::status::{Reason, status};
use tonic::{Code, Request, Response, Status};

use crate::cluster::clock::unix_ms;
use crate::cluster::group::{GATEWAY_ROLE, Records, latest_descriptor};
use crate::cluster::liveness::{ServerId, process_status};
use crate::cluster::nodes::Nodes;
use crate::cluster::waiting::Waiting;
use crate::context::status::store_failed;
use crate::context::{MemberContext, Route, reading};
use crate::raft::read_index::Reads;
use crate::storage::store::View;
use crate::tasks::probe::Prober;

#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) context: MemberContext,
    pub(crate) reads: Reads,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) waiting: Arc<Waiting>,
    pub(crate) prober: Prober,
}

fn client(channel: Channel) -> ClusterServiceClient<Channel> {
    ClusterServiceClient::new(channel)
}

#[tonic::async_trait]
impl ClusterService for Cluster {
    async fn get_health(
        &self,
        _: Request<pb::GetHealthRequest>,
    ) -> Result<Response<pb::GetHealthResponse>, Status> {
        Err(status(Code::Unimplemented, Reason::Unsupported, "only gateways serve this call", &[]))
    }

    /// Served by any member, even without a quorum: descriptors and layouts are signed and numbered.
    async fn get_descriptor(
        &self,
        request: Request<pb::GetDescriptorRequest>,
    ) -> Result<Response<pb::GetDescriptorResponse>, Status> {
        let is_gateway = calling_process(&request).is_some_and(|it| it.role() == GATEWAY_ROLE);
        if is_gateway && request.metadata().get(RELAYS_HEADER).is_none_or(|it| it != RELAYS_ALL) {
            self.context.old_gateways.note();
        }
        // Prefer a linearisable view, and fall back to the local state.
        let view = match self.reads.background_view().await {
            Ok(confirmed) => confirmed.into_view().0,
            Err(_) => self.reads.local(),
        };
        let (known_number, group) =
            (request.get_ref().known_number, Arc::clone(&self.context.group));
        reading(move || descriptors(&view, &group.records, known_number).map_err(store_failed))
            .await
            .map(Response::new)
    }

    async fn get_status(
        &self,
        request: Request<pb::GetStatusRequest>,
    ) -> Result<Response<pb::GetStatusResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).get_status(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let confirmed = self
            .reads
            .background_view()
            .await
            .map_err(|error| self.context.read_error_status(error))?;
        let (cluster, nodes) = (self.clone(), Arc::clone(&self.nodes));
        let answer = reading(move || {
            let view = &confirmed.view;
            // Prefer the log's descriptor, which this process may not have adopted yet.
            let latest = latest_descriptor(view).map_err(store_failed)?.map(Arc::new);
            let descriptor = latest.unwrap_or_else(|| cluster.context.group.descriptor());
            let members = cluster.members(&descriptor);
            let logged = query::nodes(view).map_err(store_failed)?;
            let totals = query::totals(view).map_err(store_failed)?;
            let layouts = query::layouts(view).map_err(store_failed)?;
            let in_layout = layouts.as_ref().map(|layouts| layouts.current().all_holders());
            let policy = query::policy(view).map_err(store_failed)?;
            let proofs = query::proofs(view).map_err(store_failed)?;
            let (core_version, now) =
                (query::core_version(view).map_err(store_failed)?, Instant::now());
            let node_status = |node: &coffer_model::descriptor::StorageNode| {
                let report = logged.iter().find(|report| report.node == node.id);
                let (reachable, condition) = nodes.condition(node.id, now);
                let proof = proofs.iter().find(|proof| proof.node == node.id);
                pb::NodeStatus {
                    id: node.id.to_string(),
                    address: report.map_or(String::new(), |report| report.address.clone()),
                    zone: node.zone.clone(),
                    reachable: reachable && report.is_some(),
                    capacity_bytes: report.map_or(0, |report: &NodeReport| report.capacity_bytes),
                    used_bytes: condition.used_bytes,
                    chunks: condition.chunks,
                    missing_chunks: condition.missing_chunks,
                    fault: condition.fault,
                    quarantined_chunks: condition.quarantined_chunks,
                    surplus_chunks: condition.surplus_chunks,
                    surplus_bytes: condition.surplus_bytes,
                    surplus_held_until_ms: condition.surplus_held_until_ms,
                    proven_layout: proof.map_or(0, |proof| proof.layout),
                    proven_position: proof.map_or(0, |proof| proof.position),
                    weight: node.weight,
                    in_layout: in_layout.as_ref().is_some_and(|all| all.contains(&node.id)),
                    fetched_chunks: condition.fetched_chunks,
                    client_address: condition.client_address,
                    process: cluster.context.liveness.process(ServerId::Node(node.id)),
                    other_log: condition.other_log,
                    lost_chunks: condition.lost_chunks,
                }
            };
            Ok(pb::GetStatusResponse {
                revision: query::revision(view).map_err(store_failed)?,
                log_time_ms: confirmed.estimated_time().map_err(store_failed)?.unix_ms(),
                members,
                nodes: descriptor.nodes.iter().map(node_status).collect(),
                waiting_nodes: cluster.waiting.nodes(&descriptor, now),
                waiting_members: cluster.waiting.members(&descriptor, now),
                recovery: recovery_status(view).map_err(store_failed)?,
                restored_member: None,
                inodes: totals.inodes,
                charged_bytes: totals.bytes,
                log_root: query::log_root(view).map_err(store_failed)?.to_vec().into(),
                layout_version: layouts.as_ref().map_or(0, |all| all.current().version()),
                former_layouts: layouts.map_or(0, |all| number(all.previous().len())),
                core_version,
                signs_answers: core_version >= CORE_VERSION_SIGNED,
                descriptor_number: descriptor.number,
                order_number: policy.order_number,
                retention_ms: policy.retention_ms,
                purge_hold_ms: (core_version >= CORE_VERSION_RETENTION).then_some(policy.hold_ms),
                default_retention_rule: coffer_metadata_core::retention::default_rule(view)
                    .map_err(store_failed)?
                    .map(|rule| rule.to_string())
                    .unwrap_or_default(),
                default_quota_bytes: policy.default_quota,
                feed_position: query::feed_position(view).map_err(store_failed)?,
                deleted_inodes: query::deleted_inodes(view).map_err(store_failed)?,
                gateway: None,
                clock_ms: unix_ms(),
            })
        });
        Ok(Response::new(answer.await?))
    }
}

impl Cluster {
    fn members(&self, descriptor: &Descriptor) -> Vec<pb::MemberStatus> {
        let metrics = self.context.leadership.raft.metrics().borrow().clone();
        let voters: BTreeSet<u64> = metrics.membership_config.membership().voter_ids().collect();
        let last = metrics.last_log_index.unwrap_or(0);
        let group = &self.context.group;
        let status = |member: &coffer_model::descriptor::Member| {
            let me = member.id == group.me;
            let replicated = metrics.replication.as_ref().and_then(|replication| {
                let matched = replication.get(&member.id.as_u64())?.as_ref()?;
                Some(matched.index)
            });
            let integrity = &self.context.integrity;
            let state = if me { integrity.status() } else { integrity.status_of(member.id) };
            let differing = state.differs_from.into_iter().map(MemberId::from_u64);
            let differing = differing.filter(|other| descriptor.member_key(*other).is_some());
            pb::MemberStatus {
                unchecked_seconds: state.unchecked_seconds,
                state_differs_from: differing.map(|other| other.to_string()).collect(),
                state_compared_ms: state.compared_ms,
                id: member.id.to_string(),
                address: member.address.clone(),
                leader: me,
                reachable: me || self.context.channels.reached(member.id),
                behind: if me { 0 } else { last - replicated.unwrap_or(0).min(last) },
                voter: voters.contains(&member.id.as_u64()),
                process: if me {
                    Some(process_status(&self.prober.process_status(), unix_ms()))
                } else {
                    self.context.liveness.process(ServerId::Member(member.id))
                },
            }
        };
        descriptor.members.iter().map(status).collect()
    }
}

/// Builds the `GetDescriptor` response. Before the genesis entry, uses the configured files.
pub(crate) fn descriptors(
    view: &View,
    records: &Records,
    known_number: u64,
) -> Result<pb::GetDescriptorResponse, TableError> {
    let descriptor =
        query::genesis(view)?.map_or_else(|| records.signed_descriptor.clone(), |(first, _)| first);
    let layouts = query::layouts(view)?
        .map_or_else(|| vec![records.signed_layout.clone()], |layouts| layouts.signed);
    let mut layouts = layouts.into_iter().map(Into::into);
    Ok(pb::GetDescriptorResponse {
        descriptor: descriptor.into(),
        layout: layouts.next().unwrap_or_default(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        successors: query::successors(view, known_number)?.into_iter().map(Into::into).collect(),
        former_layouts: layouts.collect(),
    })
}

fn recovery_status(view: &View) -> Result<Option<pb::RecoveryStatus>, TableError> {
    let Some(recovered) = recovery::recovered(view)? else { return Ok(None) };
    Ok(Some(pb::RecoveryStatus {
        timeline: recovered.timeline,
        revision: recovered.recovery.common,
        time_ms: recovered.recovery.time_ms(),
        purging_suspended: recovery::is_purging_suspended(view)?,
    }))
}

fn number(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
