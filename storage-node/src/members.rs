//! RPC client for the metadata members of the current descriptor, with failover.

use std::sync::Arc;
use std::time::Duration;

use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_proto::{MESSAGE_BYTES_MAX, internal as wire};
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::{Channel, ChannelError, ChannelOptions, ChannelPool, host_of};
use coffer_service::tls::LiveTls;
use coffer_service::tls::process_id::ProcessId;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;

use crate::cluster::Cluster;
use crate::store::StoreError;

/// Timeout of a call to a member or another node.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a heartbeat.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// Size of the channel pool.
const CHANNELS_MAX: usize = 1024;

/// Channels to members and other nodes, with a request timeout.
pub(crate) struct Connections {
    channels: ChannelPool,
    #[cfg(test)]
    simulated: Option<crate::simulation::Origin>,
}

impl Connections {
    pub(crate) fn new(tls: &Arc<LiveTls>) -> Self {
        let options =
            ChannelOptions { request_timeout: Some(CALL_TIMEOUT), ..ChannelOptions::standard() };
        Self {
            channels: ChannelPool::new(tls, options, CHANNELS_MAX),
            #[cfg(test)]
            simulated: crate::simulation::starting(),
        }
    }

    /// Returns a channel to `address`. The certificate is checked against `listed_address`, the member's address in the
    /// descriptor.
    fn to(&self, address: &str, listed_address: &str) -> Result<Channel, ChannelError> {
        #[cfg(test)]
        if let Some(origin) = &self.simulated {
            return Ok(origin.channel(address, CALL_TIMEOUT));
        }
        self.channels.channel(address, host_of(listed_address))
    }

    /// A channel that accepts only the identity `peer`.
    pub(crate) fn to_process(
        &self,
        address: &str,
        peer: &ProcessId,
    ) -> Result<Channel, ChannelError> {
        #[cfg(test)]
        if let Some(origin) = &self.simulated {
            return Ok(origin.channel(address, CALL_TIMEOUT));
        }
        self.channels.channel_to(address, host_of(address), peer)
    }
}

/// An error of a background task: from a remote call or from the local store.
pub(crate) enum Failure {
    Call(Status),
    Store(StoreError),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Call(status)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

pub(crate) struct Members {
    cluster: Arc<Cluster>,
    connections: Connections,
    /// The index of the member that responded last.
    last: usize,
}

impl Members {
    pub(crate) fn new(cluster: Arc<Cluster>, tls: &Arc<LiveTls>) -> Self {
        Self { cluster, connections: Connections::new(tls), last: 0 }
    }

    /// Tries each member in turn until one succeeds, starting with the last one that did.
    pub(crate) async fn ask<T, F>(
        &mut self,
        call: impl Fn(MemberServiceClient<Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let members = self.cluster.member_addresses();
        let mut last_error = Status::unavailable("the cluster has no members");
        for attempt in 0..members.len() {
            let index = (self.last + attempt) % members.len();
            match self.ask_one(&members[index], &call).await {
                Ok(response) => {
                    self.last = index;
                    return Ok(response);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Sends a heartbeat to all members concurrently, with a short timeout.
    pub(crate) async fn greet(&self) {
        let mut heartbeats = JoinSet::new();
        for member in &self.cluster.view().descriptor.members {
            let Ok(channel) = self.channel(&member.address) else { continue };
            heartbeats.spawn(timeout(HEARTBEAT_TIMEOUT, async move {
                let request = wire::GreetRequest::default();
                catch_decode_panic(MemberServiceClient::new(channel).greet(request)).await
            }));
        }
        // Failures are ignored.
        while heartbeats.join_next().await.is_some() {}
    }

    /// The channel to the member that the descriptor lists at `address`.
    fn channel(&self, address: &str) -> Result<Channel, ChannelError> {
        self.connections.to(self.cluster.present(address), address)
    }

    /// Calls only the member that the descriptor lists at `address`.
    pub(crate) async fn ask_one<T, F>(
        &self,
        address: &str,
        call: impl Fn(MemberServiceClient<Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let channel = self.channel(address);
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        let client = MemberServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        catch_decode_panic(call(client)).await
    }
}
