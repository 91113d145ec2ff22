//! A restored member that waits for administrators to accept it.
//!
//! The recovery descriptor must follow the latest descriptor known anywhere. Otherwise servers that know a later one
//! would reject it, and removed servers or administrators would return. Storage nodes and administrators therefore
//! first supply the descriptors that the restored state lacks. These are signed, so any caller may supply them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_metadata_core::{Overlay, Prepared, TableError, apply, query, recovery};
use coffer_model::descriptor::{Descriptor, Member, SignedDescriptor, StorageNode};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::NodeId;
use coffer_model::log::SystemOp;
use coffer_model::recovery::{Recovery, restore_code};
use coffer_model::signing::Signer as _;
use coffer_proto::{internal, v1 as pb};
use coffer_service::grpc::channel::ChannelPool;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::{ClientAuth, LiveTls, TlsError};
use parking_lot::Mutex;
use rocksdb::WriteBatch;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::acceptance::Acceptance;
use super::previous::{channels, running_at};
use super::restore::{RestoreError, Restored, apply_log};
use crate::cluster::clock::unix_ms;
use crate::cluster::group::{ROLE, Records, latest_descriptor, member_id};
use crate::cluster::waiting::Waiting;
use crate::config::Config;
use crate::context::reading;
use crate::context::status::{invalid, store_failed};
use crate::storage::integrity::trust_state;
use crate::storage::store::{Meta, Store, StoreError, Sync, View};

/// Time within which all running storage nodes report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// A restored member awaiting acceptance.
pub(crate) struct Waiter {
    pub(super) config: Config,
    pub(super) records: Records,
    pub(super) store: Arc<Store>,
    pub(super) tls: Arc<LiveTls>,
    pub(super) newcomers: Waiting,
    /// Cancelled once the recovery is durable.
    pub(super) accepted: CancellationToken,
    me: Member,
    channels: ChannelPool,
    started: Instant,
    /// Held while a descriptor is applied.
    recovery: Mutex<Recovery>,
    reports: Mutex<BTreeMap<NodeId, internal::ReportNodeRequest>>,
    // Holds the volume's lock.
    _identity: ProcessIdentity,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Waiter {
    /// Returns `None` if the store is not awaiting acceptance. Blocks.
    pub(crate) fn open(config: Config) -> Result<Option<Self>, OpenError> {
        let Some((records, identity, store, Restored { recovery, address })) = open_store(&config)?
        else {
            // If removing the marker file fails, the next start retries.
            let _ = std::fs::remove_file(config.restored_file());
            return Ok(None);
        };
        let tls = LiveTls::load(config.tls.clone(), ClientAuth::Required)?;
        Ok(Some(Self {
            me: Member { id: member_id(&identity), key: identity.public_key(), address },
            channels: channels(&tls),
            started: Instant::now(),
            recovery: Mutex::new(recovery),
            reports: Mutex::default(),
            newcomers: Waiting::default(),
            accepted: CancellationToken::new(),
            _identity: identity,
            config,
            records,
            store,
            tls,
        }))
    }

    pub(super) fn log_code(&self, recovery: &Recovery) {
        tracing::warn!(
            "this restored member serves nobody until an administrator runs `coffer member accept {}`",
            restore_code(&self.records.cluster, &self.me, recovery)
        );
    }

    pub(super) fn recovery(&self) -> Recovery {
        *self.recovery.lock()
    }

    pub(super) fn descriptor(&self) -> Result<Descriptor, Status> {
        let latest = latest_descriptor(&View::of(&self.store)).map_err(store_failed)?;
        Ok(latest.unwrap_or_else(|| self.records.first.clone()))
    }

    /// Records a storage node's report and applies its descriptors. Returns the latest descriptor number. Blocks.
    pub(super) fn report(
        &self,
        node: NodeId,
        mut report: internal::ReportNodeRequest,
    ) -> Result<u64, Status> {
        for signed in std::mem::take(&mut report.successors) {
            self.apply(&signed, false)?;
        }
        let descriptor = self.descriptor()?;
        if descriptor.node_key(node).is_some() {
            (report.report, report.lost_chunk_ids, report.fault) = Default::default();
            self.reports.lock().insert(node, report);
        }
        Ok(descriptor.number)
    }

    /// Whether every running storage node has supplied its descriptors.
    fn is_ready(&self, descriptor: &Descriptor) -> bool {
        let reports = self.reports.lock();
        let is_done = |node: &StorageNode| {
            reports.get(&node.id).is_some_and(|it| it.descriptor_number <= descriptor.number)
        };
        descriptor.nodes.iter().all(is_done) || self.started.elapsed() > REPORT_TIMEOUT
    }

    /// Applies a descriptor from an administrator: one that this state lacks, or the recovery.
    pub(super) async fn change_descriptor(self: Arc<Self>, signed: Vec<u8>) -> Result<u64, Status> {
        let current = self.descriptor()?;
        let is_own_recovery = next_after(&self.records, &current, &signed)?
            .is_some_and(|next| self.is_own_recovery(&next, &self.recovery.lock()));
        if is_own_recovery {
            if !self.is_ready(&current) {
                return Err(status(
                    Code::Unavailable,
                    Reason::NotReady,
                    "the storage nodes have not reported yet; try again",
                    &[],
                ));
            }
            self.ensure_others_stopped(&current).await?;
        }
        reading(move || {
            self.apply(&signed, is_own_recovery)?;
            query::revision(&View::of(&self.store)).map_err(store_failed)
        })
        .await
    }

    fn is_own_recovery(&self, next: &Descriptor, recovery: &Recovery) -> bool {
        next.nonce == recovery.nonce() && next.members == [self.me.clone()]
    }

    /// Fails if another member is still running, because it may have newer data or be part of a majority.
    async fn ensure_others_stopped(&self, descriptor: &Descriptor) -> Result<(), Status> {
        let others =
            descriptor.members.iter().map(|it| &it.address).filter(|it| **it != self.me.address);
        let running = running_at(&self.channels, &self.config.moved, others).await;
        let Some(address) = running.first() else { return Ok(()) };
        let text = format!(
            "the metadata member at {address} is still running, and may have newer data; stop it first"
        );
        Err(status(Code::FailedPrecondition, Reason::MemberRunning, &text, &[]))
    }

    /// Applies the next descriptor. This member's own recovery descriptor is accepted only if `may_accept` is set.
    /// Blocks.
    fn apply(&self, signed: &[u8], may_accept: bool) -> Result<(), Status> {
        let mut recovery = self.recovery.lock();
        let current = self.descriptor()?;
        let Some(next) = next_after(&self.records, &current, signed)? else { return Ok(()) };
        let (is_own_recovery, recovered) =
            (self.is_own_recovery(&next, &recovery), Recovery::between(&current, &next));
        if self.accepted.is_cancelled() || is_own_recovery && !(may_accept && recovered.is_some()) {
            return Err(status(
                Code::Aborted,
                Reason::NotApplied,
                "the restored member has changed meanwhile; try again",
                &[],
            ));
        }
        let mut tables = Overlay::new(&*self.store);
        let op = Prepared::System(SystemOp::NextDescriptor { descriptor: signed.to_vec() });
        apply(&mut tables, &op).map_err(|error| store_failed(TableError(error.to_string())))?;
        if latest_descriptor(&tables).map_err(store_failed)?.as_ref() != Some(&next) {
            return Err(status(
                Code::FailedPrecondition,
                Reason::NotApplied,
                "the restored state cannot take this descriptor",
                &[],
            ));
        }
        let (mut batch, mut updated) = (WriteBatch::default(), *recovery);
        if is_own_recovery {
            recovery::begin_timeline(&mut tables, next.number, updated).map_err(store_failed)?;
        } else if let Some(earlier) = recovered {
            updated = updated.limited_by(&earlier);
            let restored = Restored { recovery: updated, address: self.me.address.clone() };
            self.store.put_meta(&mut batch, Meta::Restored, &encode(&restored));
        }
        self.store.put_changes(&mut batch, tables.into_changes());
        let write_error =
            |error: &dyn std::error::Error| store_failed(TableError(error.to_string()));
        if is_own_recovery {
            let signed =
                decode("signed descriptor", signed).map_err(|error| write_error(&error))?;
            Acceptance::of(&self.records.cluster, &current, &signed, &updated)
                .save(&self.config.data_dir)
                .map_err(|error| write_error(&error))?;
            // Administrators have accepted this state, and no other member is left to compare it with.
            trust_state(&self.config.data_dir).map_err(|error| write_error(&error))?;
            self.store.restart_alone(batch, self.me.id).map_err(|error| write_error(&error))?;
            tracing::warn!(
                timeline = next.number,
                revision = updated.common,
                "administrators have accepted the recovery"
            );
            self.accepted.cancel();
        } else {
            self.store.write(batch, Sync::Now).map_err(|error| write_error(&error))?;
            tracing::info!(number = next.number, "descriptor updated");
        }
        if updated != *recovery {
            self.log_code(&updated);
        }
        *recovery = updated;
        Ok(())
    }

    /// The cluster status as known to this member. Blocks.
    pub(super) fn status(&self) -> Result<pb::GetStatusResponse, Status> {
        let nonce = self.recovery.lock().nonce().to_vec().into();
        let descriptor = self.descriptor()?;
        let (is_ready, view, now) =
            (self.is_ready(&descriptor), View::of(&self.store), Instant::now());
        let reports = self.reports.lock().clone();
        let status = || -> Result<_, TableError> {
            let (logged, totals, policy) =
                (query::nodes(&view)?, query::totals(&view)?, query::policy(&view)?);
            let node = |node: &StorageNode| {
                let (logged, report) =
                    (logged.iter().find(|it| it.node == node.id), reports.get(&node.id));
                pb::NodeStatus {
                    id: node.id.to_string(),
                    address: logged.map(|it| it.address.clone()).unwrap_or_default(),
                    capacity_bytes: logged.map_or(0, |it| it.capacity_bytes),
                    zone: node.zone.clone(),
                    weight: node.weight,
                    reachable: report.is_some(),
                    used_bytes: report.map_or(0, |it| it.used_bytes),
                    chunks: report.map_or(0, |it| it.chunks),
                    ..Default::default()
                }
            };
            let seen = reports
                .values()
                .filter_map(|it| it.mark.as_ref())
                .map(|mark| mark.sequence.saturating_add(1));
            Ok(pb::GetStatusResponse {
                revision: query::revision(&view)?,
                log_time_ms: query::log_time(&view)?.unix_ms(),
                log_root: query::log_root(&view)?.to_vec().into(),
                core_version: query::core_version(&view)?,
                inodes: totals.inodes,
                charged_bytes: totals.bytes,
                order_number: policy.order_number,
                retention_ms: policy.retention_ms,
                descriptor_number: descriptor.number,
                clock_ms: unix_ms(),
                nodes: descriptor.nodes.iter().map(node).collect(),
                waiting_nodes: self.newcomers.nodes(&descriptor, now),
                waiting_members: self.newcomers.members(&descriptor, now),
                restored_member: Some(pb::RestoredMember {
                    id: self.me.id.to_string(),
                    public_key: self.me.key.to_string(),
                    address: self.me.address.clone(),
                    nonce,
                    latest_revision_seen: seen.max().unwrap_or(0),
                    is_ready,
                }),
                ..Default::default()
            })
        };
        status().map_err(store_failed)
    }
}

type Volume = (Records, ProcessIdentity, Arc<Store>, Restored);

fn open_store(config: &Config) -> Result<Option<Volume>, RestoreError> {
    if !Store::exists(&config.store_dir()) {
        return Ok(None);
    }
    let records = Records::read(config)?;
    let identity = ProcessIdentity::load_or_create(&config.data_dir, ROLE, Some(&records.cluster))?;
    let store = Store::open(&config.store_dir(), &records.cluster, member_id(&identity))?;
    let restored: Result<_, StoreError> =
        store.meta(Meta::Restored, |bytes| decode::<Restored>("restore", bytes));
    let Some(restored) = restored? else { return Ok(None) };
    // The restore may have been interrupted after marking the store.
    apply_log(&store, &records.cluster, u64::MAX)?;
    Ok(Some((records, identity, store, restored)))
}

/// Verifies a successor of `current`. `None` if the descriptor is not newer.
fn next_after(
    records: &Records,
    current: &Descriptor,
    signed: &[u8],
) -> Result<Option<Descriptor>, Status> {
    let invalid_record =
        |error: &dyn std::error::Error| invalid(Reason::RecordRefused, &error.to_string());
    let signed: SignedDescriptor =
        decode("signed descriptor", signed).map_err(|error| invalid_record(&error))?;
    let next: Descriptor =
        decode("descriptor", &signed.bytes).map_err(|error| invalid_record(&error))?;
    if next.number < current.number || next == *current {
        return Ok(None);
    }
    signed.verify_next(&records.cluster, current).map(Some).map_err(|error| invalid_record(&error))
}
