//! Peer presence: lists online peers, sends this machine's heartbeats and finds download sources.

use coffer_model::name::UserName;
use coffer_proto::v1 as pb;

use crate::local::cache::ChunkCache;
use crate::session::Session;
use crate::transport::{PeerEvents, PeersTransport};
use crate::types::error::ClientError;
use crate::util::boxed;

impl Session {
    pub(crate) fn peers_transport(&self) -> Result<&dyn PeersTransport, ClientError> {
        self.connection().transport.peers().ok_or(ClientError::ReleaseMismatch)
    }

    /// Lists the online peers visible to the user. The flag is set if the list may be incomplete.
    #[boxed]
    pub async fn peers(&self) -> Result<(Vec<pb::Peer>, bool), ClientError> {
        let (mut peers, mut token) = (Vec::new(), String::new());
        loop {
            let request = pb::ListPeersRequest { page_size: 0, page_token: token };
            let response = self.peers_page(request).await?;
            peers.extend(response.peers);
            token = response.next_page_token;
            if token.is_empty() {
                return Ok((peers, response.incomplete));
            }
        }
    }

    #[boxed]
    pub async fn peers_page(
        &self,
        request: pb::ListPeersRequest,
    ) -> Result<pb::ListPeersResponse, ClientError> {
        let transport = self.peers_transport()?;
        let response =
            transport.list_peers(Some(&self.connection().login().credentials), request).await;
        response.map_err(|status| ClientError::of_status(&status))
    }

    /// Streams presence changes and message notifications, or only the notifications.
    #[boxed]
    pub async fn watch_peers(&self, messages_only: bool) -> Result<PeerEvents, ClientError> {
        let (transport, request) =
            (self.peers_transport()?, pb::WatchPeersRequest { messages_only });
        let events = transport.watch_peers(&self.connection().login().credentials, request).await;
        events.map_err(|status| ClientError::of_status(&status))
    }

    /// Sends this peer's liveness heartbeat.
    #[boxed]
    pub async fn heartbeat(
        &self,
        request: pb::HeartbeatRequest,
    ) -> Result<pb::HeartbeatResponse, ClientError> {
        let transport = self.peers_transport()?;
        let response =
            transport.heartbeat(Some(&self.connection().login().credentials), request).await;
        response.map_err(|status| ClientError::of_status(&status))
    }

    /// Makes subsequent calls use new gateway connections. After a local address change, an old connection hangs
    /// without an error until its keep-alive fails.
    pub fn reconnect(&self) {
        if let Ok(transport) = self.peers_transport() {
            transport.reconnect();
        }
    }

    /// Checks which of the sessions served by this peer have ended.
    #[boxed]
    pub async fn check_sessions(
        &self,
        request: pb::CheckSessionsRequest,
    ) -> Result<pb::CheckSessionsResponse, ClientError> {
        let transport = self.peers_transport()?;
        let response =
            transport.check_sessions(Some(&self.connection().login().credentials), request).await;
        response.map_err(|status| ClientError::of_status(&status))
    }

    /// Finds the peers that hold, or are downloading, the given files.
    #[boxed]
    pub async fn find_sources(
        &self,
        request: pb::FindSourcesRequest,
    ) -> Result<pb::FindSourcesResponse, ClientError> {
        let transport = self.peers_transport()?;
        let response =
            transport.find_sources(Some(&self.connection().login().credentials), request).await;
        response.map_err(|status| ClientError::of_status(&status))
    }

    /// Whether the gateway is on loopback, in which case its peers are local too.
    pub fn is_on_loopback(&self) -> bool {
        self.connection().transport.peers().is_some_and(PeersTransport::is_on_loopback)
    }

    /// Notifies a user's peers of a new message. Best effort: delivery does not depend on it.
    pub(crate) async fn notify(&self, user: &UserName) {
        let Ok(transport) = self.peers_transport() else { return };
        let request = pb::NotifyRequest { user: user.to_string() };
        if let Err(error) =
            transport.notify(Some(&self.connection().login().credentials), request).await
        {
            tracing::debug!(error = error.message(), "cannot send the message notification");
        }
    }

    /// The cache of chunks served to other peers, or `None` if the session stores no local state.
    pub fn peer_cache(&self) -> Option<ChunkCache> {
        self.sources().cache_dir().map(ChunkCache::at)
    }

    /// The latest cluster descriptor that this session has verified.
    pub fn descriptor(&self) -> std::sync::Arc<coffer_model::descriptor::Descriptor> {
        self.connection().descriptors().get()
    }

    /// Fetches and verifies any newer cluster descriptors.
    #[boxed]
    pub async fn follow_descriptor(&self) -> Result<(), ClientError> {
        let number = self.connection().descriptors().get().number;
        self.connection().descriptors().knows_later(number).await.map(drop)
    }

    /// The current gateway's address, and its TLS server name if that differs from the host.
    pub fn gateway(&self) -> (String, Option<String>) {
        let gateway = self.connection().transport.peers().map(PeersTransport::gateway);
        gateway.unwrap_or_default()
    }

    pub fn cluster(&self) -> coffer_model::id::ClusterId {
        self.connection().cluster
    }
}
