//! Notifies the members of the old group of a recovery, so that they exit instead of forming a majority on the
//! abandoned timeline. Their addresses may now belong to other members, so these calls accept any certificate that is
//! valid for the address.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_metadata_core::{TableError, query, recovery};
use coffer_model::descriptor::{Descriptor, SignedDescriptor};
use coffer_model::encoding::decode;
use coffer_model::recovery::Recovery;
use coffer_proto::internal::GreetRequest;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_proto::v1::GetDescriptorRequest;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::{ChannelOptions, ChannelPool, host_of};
use coffer_service::grpc::moved::Moved;
use coffer_service::tls::{ClientAuth, LiveTls, TlsError};
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::context::MemberContext;
use crate::raft::read_index::Reads;
use crate::storage::store::View;
use crate::threads::blocking;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const CHANNELS_MAX: usize = 32;
/// Descriptors before the recovery that are also sent, in case an old member was behind.
const PRECEDING_DESCRIPTORS: u64 = 32;

pub(super) fn channels(tls: &Arc<LiveTls>) -> ChannelPool {
    let options =
        ChannelOptions { request_timeout: Some(CALL_TIMEOUT), ..ChannelOptions::standard() };
    ChannelPool::new(tls, options, CHANNELS_MAX)
}

/// The descriptors after `known_number`, from whichever member is at an address.
async fn descriptors_at(
    channels: &ChannelPool,
    moved: &Moved,
    address: &str,
    known_number: u64,
) -> Option<Vec<Bytes>> {
    let mut member =
        ClusterServiceClient::new(channels.channel(moved.present(address), host_of(address)).ok()?);
    Some(
        catch_decode_panic(member.get_descriptor(GetDescriptorRequest { known_number }))
            .await
            .ok()?
            .into_inner()
            .successors,
    )
}

/// The addresses at which a member responds.
pub(super) async fn running_at<'a>(
    channels: &ChannelPool,
    moved: &Moved,
    addresses: impl Iterator<Item = &'a String>,
) -> Vec<String> {
    let probes = addresses.map(|address| async move {
        descriptors_at(channels, moved, address, 0).await.map(|_| address.clone())
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// The addresses at which a member responds to the certificate of `config`.
pub async fn running_members(
    config: &Config,
    addresses: &[String],
) -> Result<Vec<String>, TlsError> {
    let tls = LiveTls::load(config.tls.clone(), ClientAuth::Required)?;
    Ok(running_at(&channels(&tls), &config.moved, addresses.iter()).await)
}

pub(crate) struct PreviousMembers {
    context: MemberContext,
    reads: Reads,
    channels: ChannelPool,
    moved: Moved,
}

impl PreviousMembers {
    pub(crate) fn new(
        context: MemberContext,
        reads: Reads,
        tls: &Arc<LiveTls>,
        moved: Moved,
    ) -> Self {
        Self { context, reads, channels: channels(tls), moved }
    }

    pub(crate) async fn watch(self, stop: CancellationToken) {
        let watching = async {
            loop {
                self.check_for_recovery().await;
                if self.context.leadership.is_mine() {
                    self.notify_old_members().await;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(watching).await;
    }

    /// Checks for a recovery at the addresses of members that are unreachable or not voting.
    async fn check_for_recovery(&self) {
        let (known, cluster) = (self.context.group.descriptor(), self.context.cluster());
        let mut absent = self.context.group.others();
        absent.retain(|member| {
            !self.context.channels.votes(member.id)
                || self.context.channels.is_unreachable(member.id)
        });
        let requests = absent
            .iter()
            .map(|it| descriptors_at(&self.channels, &self.moved, &it.address, known.number));
        for successors in join_all(requests).await.into_iter().flatten() {
            let latest = Descriptor::clone(&known).follow(&cluster, &successors);
            if latest.is_ok_and(|latest| Recovery::between(&known, &latest).is_some()) {
                self.context.follow(&successors);
            }
        }
    }

    /// Sends the recovery to the old group's addresses until administrators resume purging.
    async fn notify_old_members(&self) {
        let (view, first) = (self.reads.local(), self.context.group.records.first.clone());
        let Ok(Ok(Some((old, successors)))) = blocking(move || old_group(&view, first)).await
        else {
            return;
        };
        let current = self.context.group.descriptor();
        let removed = old
            .members
            .iter()
            .filter(|old| current.members.iter().all(|it| it.address != old.address));
        let notifications = removed.map(async |member| {
            let channel = self
                .channels
                .channel(self.moved.present(&member.address), host_of(&member.address))
                .ok()?;
            let request =
                GreetRequest { successors: successors.clone(), ..GreetRequest::default() };
            catch_decode_panic(MemberServiceClient::new(channel).greet(request)).await.ok()
        });
        join_all(notifications).await;
    }
}

/// The descriptor that precedes the latest recovery, and the signed descriptors to send to its members. `None` once
/// purging has resumed.
fn old_group(
    view: &View,
    first: Descriptor,
) -> Result<Option<(Descriptor, Vec<Bytes>)>, TableError> {
    if !recovery::is_purging_suspended(view)? {
        return Ok(None);
    }
    let timeline = recovery::timeline(view)?;
    let successors = query::successors(view, timeline.saturating_sub(PRECEDING_DESCRIPTORS))?;
    let mut decoded = successors.iter().filter_map(|signed| {
        decode::<Descriptor>(
            "descriptor",
            &decode::<SignedDescriptor>("descriptor", signed).ok()?.bytes,
        )
        .ok()
    });
    let old = decoded.find(|descriptor| descriptor.number + 1 == timeline).unwrap_or(first);
    Ok(Some((old, successors.into_iter().map(Bytes::from).collect())))
}
