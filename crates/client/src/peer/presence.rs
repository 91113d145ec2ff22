//! People's machines, as a session sees them: who is online, and what this machine says of itself.

use coffer_model::name::UserName;
use coffer_proto::v1 as pb;

use crate::local::cache::ChunkCache;
use crate::session::Session;
use crate::transport::{PeerEvents, PeersTransport};
use crate::types::error::ClientError;
use crate::util::boxed;

impl Session {
    pub(crate) fn peers_transport(&self) -> Result<&dyn PeersTransport, ClientError> {
        self.connection().transport.peers().ok_or(ClientError::OtherRelease)
    }

    /// Who is online, as far as the user may see it; and whether some may be missing.
    #[boxed]
    pub async fn peers(&self) -> Result<(Vec<pb::Peer>, bool), ClientError> {
        let (mut peers, mut token) = (Vec::new(), String::new());
        loop {
            let request = pb::ListPeersRequest { page_size: 0, page_token: token };
            let answer = self.peers_page(request).await?;
            peers.extend(answer.peers);
            token = answer.next_page_token;
            if token.is_empty() {
                return Ok((peers, answer.incomplete));
            }
        }
    }

    /// One page of them.
    #[boxed]
    pub async fn peers_page(
        &self,
        request: pb::ListPeersRequest,
    ) -> Result<pb::ListPeersResponse, ClientError> {
        let transport = self.peers_transport()?;
        let answer =
            transport.list_peers(Some(&self.connection().login().credentials), request).await;
        answer.map_err(|status| ClientError::of_status(&status))
    }

    /// Who comes and goes, and who sends a message; or only the latter.
    #[boxed]
    pub async fn watch_peers(&self, messages_only: bool) -> Result<PeerEvents, ClientError> {
        let (transport, request) =
            (self.peers_transport()?, pb::WatchPeersRequest { messages_only });
        let events = transport.watch_peers(&self.connection().login().credentials, request).await;
        events.map_err(|status| ClientError::of_status(&status))
    }

    /// Says that this machine is there.
    #[boxed]
    pub async fn heartbeat(
        &self,
        request: pb::HeartbeatRequest,
    ) -> Result<pb::HeartbeatResponse, ClientError> {
        let transport = self.peers_transport()?;
        let answer =
            transport.heartbeat(Some(&self.connection().login().credentials), request).await;
        answer.map_err(|status| ClientError::of_status(&status))
    }

    /// Has the next calls use new connections to the gateway. A connection from an address that this machine has lost gives no
    /// error: it is silent until its keep-alive fails.
    pub fn reconnect(&self) {
        if let Ok(transport) = self.peers_transport() {
            transport.reconnect();
        }
    }

    /// Says which of the sessions that this machine serves have ended.
    #[boxed]
    pub async fn check_sessions(
        &self,
        request: pb::CheckSessionsRequest,
    ) -> Result<pb::CheckSessionsResponse, ClientError> {
        let transport = self.peers_transport()?;
        let answer =
            transport.check_sessions(Some(&self.connection().login().credentials), request).await;
        answer.map_err(|status| ClientError::of_status(&status))
    }

    /// Says which machines have files, or are fetching them.
    #[boxed]
    pub async fn find_sources(
        &self,
        request: pb::FindSourcesRequest,
    ) -> Result<pb::FindSourcesResponse, ClientError> {
        let transport = self.peers_transport()?;
        let answer =
            transport.find_sources(Some(&self.connection().login().credentials), request).await;
        answer.map_err(|status| ClientError::of_status(&status))
    }

    /// Whether the cluster is reached on this machine, where its peers are then, too.
    pub fn is_on_loopback(&self) -> bool {
        self.connection().transport.peers().is_some_and(PeersTransport::is_on_loopback)
    }

    /// Tells somebody's machines that there is a message. It is there without that as well.
    pub(crate) async fn notify(&self, user: &UserName) {
        let Ok(transport) = self.peers_transport() else { return };
        let request = pb::NotifyRequest { user: user.to_string() };
        if let Err(error) =
            transport.notify(Some(&self.connection().login().credentials), request).await
        {
            tracing::debug!(error = error.message(), "nobody is told of the message");
        }
    }

    /// Where this machine keeps chunks for others; none where nothing is written.
    pub fn peer_cache(&self) -> Option<ChunkCache> {
        self.sources().cache_dir().map(ChunkCache::at)
    }

    /// The keys of the metadata members, as far as this session has followed the cluster.
    pub fn descriptor(&self) -> std::sync::Arc<coffer_model::descriptor::Descriptor> {
        self.connection().descriptors().get()
    }

    /// Looks whether the cluster has another descriptor by now.
    #[boxed]
    pub async fn follow_descriptor(&self) -> Result<(), ClientError> {
        let number = self.connection().descriptors().get().number;
        self.connection().descriptors().knows_later(number).await.map(drop)
    }

    /// The address of the gateway that is used, and what its certificate is good for where that is not its host.
    pub fn gateway(&self) -> (String, Option<String>) {
        let told = self.connection().transport.peers().map(PeersTransport::gateway);
        told.unwrap_or_default()
    }

    /// The cluster.
    pub fn cluster(&self) -> coffer_model::id::ClusterId {
        self.connection().cluster
    }
}
