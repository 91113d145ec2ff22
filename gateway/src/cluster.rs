//! The gateway's view of the cluster: descriptor, layouts and node addresses. It is refreshed from the members every
//! two seconds, and the last view stays in use while none responds.

use std::sync::Arc;
use std::time::Duration;

use coffer_model::descriptor::{Descriptor, DescriptorChain};
use coffer_model::id::{ClusterId, NodeId};
use coffer_model::layout::Layout;
use coffer_proto::v1 as pb;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_replication::{Connections, Node, View};
use coffer_service::grpc::channel::{ChannelOptions, ChannelPool, host_of};
use coffer_service::grpc::status::{Reason, status};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::LiveTls;
use parking_lot::RwLock;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use crate::members::{Members, descriptor_from, peer};
use crate::readiness::Readiness;

const REFRESH_EVERY: Duration = Duration::from_secs(2);
/// The refresh interval until the first layout arrives. It is short because a new cluster gets one soon.
const FIRST_REFRESH_EVERY: Duration = Duration::from_millis(200);
/// Timeout of a call to a storage node, including its disk I/O.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on bytes in flight to one node, so that a hung node does not stall writes to the others.
const NODE_IN_FLIGHT_BYTES: usize = 24 << 20;

pub(crate) struct Cluster {
    id: ClusterId,
    descriptor_chain: RwLock<Arc<DescriptorChain>>,
    members: Arc<Members>,
    channels: ChannelPool,
    view: RwLock<Option<Arc<View>>>,
}

impl Cluster {
    pub(crate) fn new(
        id: ClusterId,
        descriptor: Descriptor,
        members: Arc<Members>,
        tls: &Arc<LiveTls>,
    ) -> Self {
        let options =
            ChannelOptions { request_timeout: Some(NODE_TIMEOUT), ..ChannelOptions::standard() };
        let channels = ChannelPool::new(tls, options, 4096);
        let descriptor_chain = RwLock::new(Arc::new(DescriptorChain::new(descriptor)));
        Self { id, descriptor_chain, members, channels, view: RwLock::new(None) }
    }

    /// The current view. Fails until the first refresh has succeeded.
    pub(crate) fn view(&self) -> Result<Arc<View>, Status> {
        self.view.read().clone().ok_or_else(|| {
            let message =
                "the cluster has no layout yet, or no metadata member is reachable; try again";
            status(Code::Unavailable, Reason::NotReady, message, &[])
        })
    }

    /// Refreshes the view until shutdown, and reports each success to `readiness`.
    pub(crate) async fn follow(self: Arc<Self>, readiness: Arc<Readiness>, shutdown: Shutdown) {
        loop {
            match self.refresh().await {
                Ok(()) => readiness.leader_answered(),
                Err(error) => {
                    tracing::debug!(%error, "cannot refresh the cluster view");
                    shutdown.token().run_until_cancelled(self.find_restored_cluster()).await;
                }
            }
            let pause = if self.view().is_ok() { REFRESH_EVERY } else { FIRST_REFRESH_EVERY };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Continues with the members that have joined the restored one, if that does not respond.
    async fn find_restored_cluster(&self) {
        let Some(restored) = self.members.confined_to() else { return };
        let known_chain = Arc::clone(&self.descriptor_chain.read());
        if let Some(chain) = restored.find_acceptance(&self.id, &known_chain).await {
            restored.set_accepted();
            self.adopt(Arc::new(chain));
        }
    }

    fn adopt(&self, chain: Arc<DescriptorChain>) {
        tracing::info!(number = chain.descriptor.number, "descriptor updated");
        self.members.follow(&chain.descriptor.members);
        *self.descriptor_chain.write() = chain;
    }

    /// Fetches the descriptors, layouts and node status from the members.
    pub(crate) async fn refresh(&self) -> Result<(), Status> {
        let known_chain = Arc::clone(&self.descriptor_chain.read());
        let known_number = known_chain.descriptor.number;
        let response = self
            .members
            .ask(async |channel| {
                let request = pb::GetDescriptorRequest { known_number };
                let descriptor = descriptor_from(channel.clone(), request).await?;
                let mut client = ClusterServiceClient::new(channel);
                let status = client.get_status(pb::GetStatusRequest {}).await?;
                Ok((descriptor.into_inner(), status.into_inner()))
            })
            .await?;
        let (records, status) = response;
        let damaged = |error: &dyn std::fmt::Display| Status::internal(error.to_string());
        let mut descriptor_chain = DescriptorChain::clone(&known_chain);
        descriptor_chain.follow(&self.id, &records.successors).map_err(|error| damaged(&error))?;
        let descriptor_chain = Arc::new(descriptor_chain);
        let descriptor = &descriptor_chain.descriptor;
        let accepted = self.members.confined_to().filter(|_| status.restored_member.is_none());
        if let Some(restored) = accepted {
            restored.set_accepted();
        }
        if descriptor.number > known_number || accepted.is_some() {
            self.adopt(Arc::clone(&descriptor_chain));
        }
        let verify = |signed: &[u8]| descriptor_chain.verify_layout(signed, &self.id);
        let layout = verify(&records.layout).map_err(|error| damaged(&error))?;
        // Skip invalid previous layouts: that only hides some chunks during a rebalance.
        let previous_layouts: Vec<Layout> =
            records.former_layouts.iter().filter_map(|signed| verify(signed).ok()).collect();
        let previous = self.view.read().clone();
        if let Some(leader) = status.members.iter().find(|member| member.leader) {
            self.members.prefer(&leader.address);
        }
        let mut nodes = Vec::new();
        for node in status.nodes {
            let Ok(id) = node.id.parse::<NodeId>() else { continue };
            if node.address.is_empty() || descriptor.node_key(id).is_none() {
                continue;
            }
            let expected = peer("storage", *id.as_bytes());
            let host = host_of(&node.address);
            let Ok(channel) = self.channels.channel_to(&node.address, host, &expected) else {
                tracing::warn!(node = %id, address = node.address, "invalid storage node address");
                continue;
            };
            let in_flight = previous.as_ref().and_then(|view| view.node(id)).map_or_else(
                || Arc::new(Semaphore::new(NODE_IN_FLIGHT_BYTES)),
                |node| Arc::clone(&node.in_flight),
            );
            nodes.push(Node::new(id, Connections::new(channel, []), in_flight, node.reachable));
        }
        if nodes.is_empty() {
            return Err(Status::unavailable("no storage node has reported yet"));
        }
        let view = Some(Arc::new(View::new(layout, previous_layouts, nodes)));
        *self.view.write() = view;
        Ok(())
    }
}
