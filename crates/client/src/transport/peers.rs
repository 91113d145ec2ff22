//! RPCs for peer presence, download sources and message notifications.

use std::net::IpAddr;

use coffer_proto::v1 as pb;
use coffer_proto::v1::peers_service_client::PeersServiceClient;
use coffer_service::grpc::channel::host_of;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tonic::Status;

use crate::transport::gateway::GatewayTransport;
use crate::transport::retry::CALL_TIMEOUT;
use crate::transport::servers::Connections;
use crate::transport::{Answer, Credentials, Transport};

/// A stream of presence changes and message notifications.
pub type PeerEvents = BoxStream<'static, Result<pb::WatchPeersResponse, Status>>;

/// The peer RPCs, authenticated by a session proof.
pub trait PeersTransport: Transport {
    /// Whether the gateway is on this machine, so that its peers may be too.
    fn is_on_loopback(&self) -> bool;
    /// The gateway's address, and its TLS server name if that differs from the host.
    fn gateway(&self) -> (String, Option<String>) {
        Default::default()
    }
    /// Makes subsequent calls use new connections.
    fn reconnect(&self) {}
    /// Subscribes to presence changes and message notifications.
    fn watch_peers<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::WatchPeersRequest,
    ) -> Answer<'a, PeerEvents>;
}

impl PeersTransport for GatewayTransport {
    fn reconnect(&self) {
        self.servers.reconnect();
    }

    fn gateway(&self) -> (String, Option<String>) {
        let (address, name) = self.server();
        (address.to_owned(), Some(name.to_owned()).filter(|name| *name != host_of(address)))
    }

    fn is_on_loopback(&self) -> bool {
        let host = host_of(self.address());
        host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    fn watch_peers<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::WatchPeersRequest,
    ) -> Answer<'a, PeerEvents> {
        Box::pin(async move {
            let events = self.call(
                Some(session),
                CALL_TIMEOUT,
                request,
                move |connections: &Connections, request| {
                    let mut client = PeersServiceClient::new(connections.streams.clone());
                    async move { client.watch_peers(request).await }
                },
            );
            Ok(events.await?.boxed())
        })
    }
}
