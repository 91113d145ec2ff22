//! Independent checks before the authority adds a storage node. The gateway is not trusted, so the current descriptor
//! comes from the members and the node's identity from the node itself.

use std::time::Duration;

use coffer_model::descriptor::{Descriptor, StorageNode};
use coffer_model::id::ClusterId;
use coffer_proto::internal::DescribeRequest;
use coffer_proto::internal::newcomer_service_client::NewcomerServiceClient;
use coffer_proto::v1::GetDescriptorRequest;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::{Channel, ChannelError, ChannelOptions, ChannelPool, host_of};
use coffer_service::grpc::status::cause_of;
use coffer_service::tls::{ClientAuth, LiveTls, TlsError};
use tonic::Code;

use crate::bootstrap::{BootstrapError, Records};
use crate::config::Config;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const CHANNELS_MAX: usize = 128;

#[derive(Debug, thiserror::Error)]
pub enum InquiryError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Records(#[from] BootstrapError),
    #[error("the cluster has not been bootstrapped yet")]
    NoCluster,
    #[error("no majority of the metadata members is reachable")]
    NoMajority,
    #[error(transparent)]
    Address(#[from] ChannelError),
    #[error("unreachable: {0}")]
    Unreachable(String),
    #[error("the storage node there is not waiting to be added")]
    NotWaiting,
    #[error("the volume there is or was in the cluster; a removed one must be emptied")]
    NotNew,
}

/// The cluster's membership, as confirmed by a majority of the members.
pub struct Inquiry {
    channels: ChannelPool,
    /// The cluster ID stored on the authority's volume.
    pub cluster: ClusterId,
    pub descriptor: Descriptor,
    /// Storage nodes listed in any descriptor, past or current.
    listed: Vec<StorageNode>,
}

impl Inquiry {
    /// Fetches the descriptor chain from every configured member. Fails unless a majority responds.
    pub async fn begin(config: &Config) -> Result<Self, InquiryError> {
        let Records { cluster, first, .. } =
            Records::read(&config.data_dir)?.ok_or(InquiryError::NoCluster)?;
        let tls = LiveTls::load(config.own_tls_files(), ClientAuth::Required)?;
        let options =
            ChannelOptions { request_timeout: Some(CALL_TIMEOUT), ..ChannelOptions::standard() };
        let channels = ChannelPool::new(&tls, options, CHANNELS_MAX);
        let mut inquiry =
            Self { channels, cluster, listed: first.nodes.clone(), descriptor: first };
        let mut answered = Vec::new();
        for address in &config.members {
            answered.extend(inquiry.follow(address).await.map(|()| address));
        }
        let members = &inquiry.descriptor.members;
        let reachable_members =
            members.iter().filter(|member| answered.contains(&&member.address)).count();
        if reachable_members <= members.len() / 2 {
            return Err(InquiryError::NoMajority);
        }
        Ok(inquiry)
    }

    /// Fetches newer descriptors from one member. Returns `None` if it is unreachable or sends an invalid descriptor.
    async fn follow(&mut self, address: &str) -> Option<()> {
        let mut member = ClusterServiceClient::new(self.channel(address).ok()?);
        loop {
            let known_number = self.descriptor.number;
            let answer =
                catch_decode_panic(member.get_descriptor(GetDescriptorRequest { known_number }));
            for signed in answer.await.ok()?.into_inner().successors {
                self.descriptor = self.descriptor.clone().follow(&self.cluster, [signed]).ok()?;
                self.listed.extend(self.descriptor.nodes.iter().cloned());
            }
            if self.descriptor.number == known_number {
                return Some(());
            }
        }
    }

    /// Queries the storage node that is waiting to join at `address`, and returns its entry for the next descriptor.
    pub async fn describe(&self, address: &str, weight: u32) -> Result<StorageNode, InquiryError> {
        let mut client = NewcomerServiceClient::new(self.channel(address)?);
        let node = match catch_decode_panic(client.describe(DescribeRequest {})).await {
            Ok(answer) => answer.into_inner().node,
            Err(status) if status.code() == Code::Unimplemented => None,
            Err(status) => return Err(InquiryError::Unreachable(cause_of(&status))),
        };
        let node = node.filter(|node| node.address == address).ok_or(InquiryError::NotWaiting)?;
        let (id, key) = coffer_join::identify(&node).ok_or(InquiryError::NotWaiting)?;
        if self.listed.iter().any(|listed| listed.id == id || listed.key == key) {
            return Err(InquiryError::NotNew);
        }
        Ok(StorageNode { id, key, zone: node.zone, weight })
    }

    fn channel(&self, address: &str) -> Result<Channel, ChannelError> {
        self.channels.channel(address, host_of(address))
    }
}
