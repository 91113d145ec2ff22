//! The node's heartbeat. It reports status and gauges to the members, and receives log time, descriptors, layouts and
//! the addresses of the other nodes (siblings).

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coffer_model::encoding::encode;
use coffer_model::id::NodeId;
use coffer_model::log::NodeReport;
use coffer_model::signing::{Domain, Signer};
use coffer_model::time::LogTime;
use coffer_proto::internal as wire;
use coffer_service::grpc::status::{Reason, reason_of};
use coffer_service::observe::metrics::{IntCounter, IntGauge, Metrics, MetricsError};
use coffer_service::process::status::ProcessStatus;
use tonic::Status;

use super::{Parts, RepairWorker, Sibling};
use crate::clock::now_unix_ms;
use crate::disk::Disk;
use crate::gc::GracePeriod;

/// Cap on the reported counts of missing and surplus chunks.
const REPORTED_COUNT_MAX: usize = 1_000_000;

/// Store metrics, updated with each report.
pub(crate) struct Gauges {
    capacity_bytes: IntGauge,
    used_bytes: IntGauge,
    chunks: IntGauge,
    missing: IntGauge,
    quarantined: IntGauge,
    lost: IntGauge,
    surplus: IntGauge,
    corrupt: IntCounter,
    fetched: IntCounter,
    poisoned: IntGauge,
}

impl Gauges {
    pub(crate) fn new(metrics: &Metrics) -> Result<Self, MetricsError> {
        let gauge = |name, help| metrics.gauge(name, help);
        Ok(Self {
            capacity_bytes: gauge("coffer_storage_capacity_bytes", "Configured capacity in bytes")?,
            used_bytes: gauge("coffer_storage_used_bytes", "Chunk bytes stored")?,
            chunks: gauge("coffer_storage_chunks", "Chunks stored")?,
            missing: gauge(
                "coffer_storage_missing_chunks",
                "Chunks assigned to this node that it has yet to fetch",
            )?,
            quarantined: gauge(
                "coffer_storage_quarantined_chunks",
                "Corrupt chunks waiting to be fetched again",
            )?,
            lost: gauge(
                "coffer_storage_lost_chunks",
                "Chunks assigned to this node of which no node has an intact copy",
            )?,
            surplus: gauge(
                "coffer_storage_surplus_chunks",
                "Stored chunks not known to be needed on this node",
            )?,
            fetched: metrics.counter(
                "coffer_storage_fetched_total",
                "Chunks fetched from other nodes and verified since startup",
            )?,
            corrupt: metrics
                .counter("coffer_storage_corrupt_total", "Corrupt chunks found since startup")?,
            poisoned: gauge(
                "coffer_storage_poisoned",
                "1 if the store rejects writes after a disk failure",
            )?,
        })
    }
}

impl<D: Disk> RepairWorker<D> {
    /// Suspends serving while the members reject this node as unknown. Their unsigned claim does not remove the node,
    /// but it is the only way for a node that was offline to learn that it was replaced.
    pub(super) fn update_membership(&self, reported: &Result<(), Status>) {
        let is_unknown = match reported {
            Ok(()) => false,
            Err(error) => {
                let reason = reason_of(error);
                if reason.is_none_or(|reason| reason.code != Reason::NotInDescriptor) {
                    return;
                }
                true
            }
        };
        if self.parts.cluster.set_unknown(is_unknown) && is_unknown {
            tracing::error!(
                node = %self.parts.node,
                "the metadata members report that this node is not in the descriptor; rejecting all requests"
            );
        }
    }

    pub(super) async fn report(&mut self) -> Result<(), Status> {
        // The wall clock keeps report numbers increasing across restarts, unless it was ahead and has been corrected.
        self.reported = now_unix_ms().max(self.reported.saturating_add(1));
        let number = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        let Parts { store, gauges, config, cluster, history, process, .. } = &self.parts;
        let totals = store.totals();
        let missing = store.index().count_missing(REPORTED_COUNT_MAX);
        let surplus = store.index().count_surplus(REPORTED_COUNT_MAX);
        let grace_period = GracePeriod::now(config.keep_purged, cluster, self.parts.node, store);
        let (surplus_bytes, surplus_held_until_ms) = store
            .index()
            .measure_surplus(surplus, |chunk| grace_period.ms_of(chunk))
            .unwrap_or_default();
        // Keep entries whose lookup fails; the next report checks again.
        self.lost.retain(|chunk| store.index().is_missing(chunk).unwrap_or(true));
        let others = self.siblings.keys().copied().filter(|other| *other != self.parts.node);
        let (lost, lost_ids) = self.lost.count(&others.collect());
        if let Some(chunk) = lost_ids.first().filter(|_| number(lost) > gauges.lost.get()) {
            tracing::error!(
                chunks = lost, %chunk,
                "no storage node has an intact copy of some chunks; run `coffer status` for the next steps"
            );
        }
        let capacity_bytes = store.capacity_bytes();
        gauges.capacity_bytes.set(number(capacity_bytes));
        gauges.used_bytes.set(number(totals.bytes));
        gauges.chunks.set(number(totals.shards));
        gauges.missing.set(number(missing.chunks));
        gauges.quarantined.set(number(missing.quarantined));
        gauges.lost.set(number(lost));
        gauges.surplus.set(number(surplus));
        gauges.corrupt.inc_by(store.corrupt().saturating_sub(gauges.corrupt.get()));
        gauges.fetched.inc_by(self.fetched.saturating_sub(gauges.fetched.get()));
        gauges.poisoned.set(i64::from(store.poison().is_some()));
        let report = NodeReport {
            node: self.parts.node,
            number: self.reported,
            address: config.advertise.clone(),
            capacity_bytes,
        };
        let report = encode(&report);
        let signature = self.parts.identity.sign(Domain::NodeReport, cluster.id(), &report);
        let request = wire::ReportNodeRequest {
            report: report.into(),
            signature: Bytes::copy_from_slice(signature.as_bytes()),
            used_bytes: totals.bytes,
            chunks: totals.shards,
            missing_chunks: missing.chunks,
            fault: store.fault().unwrap_or_default(),
            quarantined_chunks: missing.quarantined,
            surplus_chunks: surplus,
            surplus_bytes,
            surplus_held_until_ms,
            fetched_chunks: self.fetched,
            descriptor_number: cluster.view().descriptor.number,
            client_address: config
                .clients
                .as_ref()
                .map_or(String::new(), |it| it.advertise.clone()),
            process: Some(status_to_proto(process.look())),
            mark: history.mark(),
            other_log: history.has_diverged(),
            lost_chunks: lost,
            successors: self
                .restored_descriptor
                .map(|known| cluster.successors(known))
                .unwrap_or_default(),
            lost_chunk_ids: lost_ids
                .iter()
                .map(|chunk| Bytes::copy_from_slice(chunk.as_bytes()))
                .collect(),
        };
        // Collect these hints from every member's error, since only the last error is returned.
        let (newer_number, restored_descriptor) = (AtomicU64::new(0), AtomicU64::new(u64::MAX));
        let response = self
            .members
            .ask(|mut member| {
                let (request, newer_number, restored_descriptor) =
                    (request.clone(), &newer_number, &restored_descriptor);
                async move {
                    let response = member.report_node(request).await;
                    response.map(tonic::Response::into_inner).inspect_err(|error| {
                        newer_number
                            .fetch_max(newer_report_number(error).unwrap_or(0), Ordering::Relaxed);
                        restored_descriptor.fetch_min(
                            number_in(error, Reason::Restored).unwrap_or(u64::MAX),
                            Ordering::Relaxed,
                        );
                    })
                }
            })
            .await;
        self.reported = self.reported.max(newer_number.into_inner());
        self.restored_descriptor =
            Some(restored_descriptor.into_inner()).filter(|number| *number < u64::MAX);
        let response = response?;
        let timeline = cluster.timeline_after(&response.descriptors);
        if response.timeline < timeline {
            return Err(Status::unavailable("the member is from before the latest recovery"));
        }
        if timeline > cluster.timeline() {
            // Reset the rollback state before storing the descriptor, so that the reset is repeated after a crash.
            history.follow_recovery(store).map_err(|error| Status::internal(error.to_string()))?;
            tracing::warn!(
                timeline,
                "the cluster was recovered from an older state; comparing all chunks with it"
            );
        }
        self.parts.clock.learn(LogTime::from_unix_ms(response.log_time_ms));
        // Check the log before applying layouts, which enable reconciliation and garbage collection.
        if let Err(error) = history.learn(&response, store).await {
            tracing::warn!(%error, "cannot save the metadata log position");
        }
        // Descriptors first: layouts are verified against the current administrators.
        for result in [
            cluster.learn_descriptors(&response.descriptors),
            cluster.learn_layouts(&response.layout, &response.former_layouts),
        ] {
            if let Err(error) = result {
                tracing::warn!(error = &error as &dyn std::error::Error, "ignoring a response");
            }
        }
        let view = cluster.view();
        self.siblings = response
            .nodes
            .into_iter()
            .filter_map(|node| {
                let id = NodeId::try_from(node.node_id.as_ref()).ok()?;
                Some((id, Sibling { address: node.address, reachable: node.reachable }))
            })
            .filter(|(id, _)| view.names(*id))
            .collect();
        Ok(())
    }
}

fn status_to_proto(status: ProcessStatus) -> wire::ProcessStatus {
    wire::ProcessStatus {
        certificate_expiry_ms: status.certificate_expiry_ms,
        certificate_start_ms: status.certificate_start_ms,
        volume_size_bytes: status.volume_size_bytes,
        volume_free_bytes: status.volume_free_bytes,
        clock_ms: status.clock_ms,
    }
}

/// The newer report number in a `STALE_REPORT` error. Values in the upper half of the range are ignored, so that a
/// member cannot exhaust the numbers.
fn newer_report_number(error: &Status) -> Option<u64> {
    number_in(error, Reason::StaleReport).filter(|number| *number < u64::MAX / 2)
}

/// The `number` in the metadata of an error with this reason code.
fn number_in(error: &Status, code: Reason) -> Option<u64> {
    reason_of(error).filter(|reason| reason.code == code)?.metadata.get("number")?.parse().ok()
}
