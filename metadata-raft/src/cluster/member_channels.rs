//! gRPC channels to the other members. Each member has three, so that Raft messages, forwarded calls and snapshots do
//! not queue behind each other.
//!
//! A member's ID is a prefix of the ID in its certificate. Each connection checks it, and sends nothing to any other
//! process at that address.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use coffer_model::descriptor::Member;
use coffer_model::id::MemberId;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_proto::internal::snapshot_service_client::SnapshotServiceClient;
use coffer_service::grpc::channel::{Channel, ChannelError, host_of};
use coffer_service::grpc::moved::Moved;
use coffer_service::grpc::server::{CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, STREAM_WINDOW_BYTES};
use coffer_service::tcp;
use coffer_service::tls::LiveTls;
use coffer_service::tls::process_id::{ProcessId, process_of_certificate};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, RwLock};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::Endpoint;
use tower::service_fn;

use crate::cluster::group::{Group, member_of_process};
use crate::cluster::silence::UNREACHABLE_AFTER;

/// Covers the TCP connection and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// HTTP/2 keep-alive interval while a call is in flight.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A member that has answered no Raft message for this long counts as unreachable.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(3);

/// Channels to all other members. Clones share them.
#[derive(Clone)]
pub(crate) struct MemberChannels {
    tls: Arc<LiveTls>,
    moved: Arc<Moved>,
    all: Arc<RwLock<BTreeMap<MemberId, Arc<MemberChannel>>>>,
    #[cfg(test)]
    simulated: Option<crate::member::simulation::Origin>,
}

#[derive(Debug)]
struct MemberChannel {
    address: String,
    raft: Channel,
    calls: Channel,
    snapshots: Channel,
    answered_at: Mutex<Option<Instant>>,
    last_probe: Mutex<LastProbe>,
}

#[derive(Clone, Copy, Debug)]
struct LastProbe {
    at: Instant,
    votes: bool,
    /// Whether the member has been logged as unreachable.
    is_reported_down: bool,
}

impl LastProbe {
    fn now(votes: bool) -> Self {
        Self { at: Instant::now(), votes, is_reported_down: false }
    }
}

impl MemberChannels {
    /// Creates the channels, which connect lazily.
    pub(crate) fn new(
        group: &Group,
        tls: &Arc<LiveTls>,
        moved: &Moved,
    ) -> Result<Self, ChannelError> {
        let channels = Self {
            tls: Arc::clone(tls),
            moved: Arc::new(moved.clone()),
            all: Arc::default(),
            #[cfg(test)]
            simulated: crate::member::simulation::starting(),
        };
        for member in group.others() {
            let peer = channels.peer(&member)?;
            channels.write().insert(member.id, Arc::new(peer));
        }
        Ok(channels)
    }

    /// Updates the channels after a membership or address change. An invalid address is logged and skipped.
    pub(crate) fn follow(&self, group: &Group) {
        let others = group.others();
        let mut all = self.write();
        all.retain(|id, _| others.iter().any(|member| member.id == *id));
        for member in others {
            if all.get(&member.id).is_some_and(|peer| peer.address == member.address) {
                continue;
            }
            match self.peer(&member) {
                Ok(peer) => {
                    all.insert(member.id, Arc::new(peer));
                }
                Err(error) => {
                    tracing::error!(member = %member.id, %error, "a member is unreachable");
                }
            }
        }
    }

    fn peer(&self, member: &Member) -> Result<MemberChannel, ChannelError> {
        let target = Arc::new(Target::new(&member.address, member.id, &self.tls, &self.moved)?);
        let connect = || {
            #[cfg(test)]
            if let Some(origin) = &self.simulated
                && let Some(line) = origin.line_to(member.id)
            {
                return Ok(line.channel(target.endpoint()?));
            }
            target.channel()
        };
        Ok(MemberChannel {
            address: member.address.clone(),
            raft: connect()?,
            calls: connect()?,
            snapshots: connect()?,
            answered_at: Mutex::new(None),
            last_probe: Mutex::new(LastProbe::now(false)),
        })
    }

    fn write(&self) -> parking_lot::RwLockWriteGuard<'_, BTreeMap<MemberId, Arc<MemberChannel>>> {
        self.all.write()
    }

    fn get(&self, member: MemberId) -> Option<Arc<MemberChannel>> {
        self.all.read().get(&member).cloned()
    }

    pub(crate) fn raft(&self, member: MemberId) -> Option<MemberServiceClient<Channel>> {
        let channel = self.get(member)?.raft.clone();
        Some(
            MemberServiceClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
    }

    /// The channel for forwarded calls.
    pub(crate) fn calls(&self, member: MemberId) -> Option<Channel> {
        Some(self.get(member)?.calls.clone())
    }

    pub(crate) fn snapshots(&self, member: MemberId) -> Option<SnapshotServiceClient<Channel>> {
        let channel = self.get(member)?.snapshots.clone();
        Some(SnapshotServiceClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Records a response to a Raft message.
    pub(crate) fn record_response(&self, member: MemberId) {
        if let Some(peer) = self.get(member) {
            *peer.answered_at.lock() = Some(Instant::now());
        }
    }

    /// Whether a member has recently answered a Raft message. Meaningful only on the leader.
    pub(crate) fn reached(&self, member: MemberId) -> bool {
        self.answered_within(member, RESPONSE_AGE_MAX)
    }

    pub(crate) fn answered_within(&self, member: MemberId, within: Duration) -> bool {
        self.get(member).is_some_and(|peer| {
            let answered_at = *peer.answered_at.lock();
            answered_at.is_some_and(|at| at.elapsed() <= within)
        })
    }

    /// Records a successful probe and whether the member votes.
    pub(crate) fn record_probe_success(&self, member: MemberId, votes: bool) {
        let Some(peer) = self.get(member) else { return };
        let mut last_probe = peer.last_probe.lock();
        if last_probe.is_reported_down {
            tracing::info!(%member, address = peer.address, "the member is reachable again");
        }
        *last_probe = LastProbe::now(votes);
    }

    /// Records a failed probe. Logs a warning once failures have lasted for `UNREACHABLE_AFTER`.
    pub(crate) fn record_probe_failure(&self, member: MemberId, cause: &str) {
        let Some(peer) = self.get(member) else { return };
        let mut last_probe = peer.last_probe.lock();
        if !last_probe.is_reported_down && last_probe.at.elapsed() > UNREACHABLE_AFTER {
            last_probe.is_reported_down = true;
            tracing::warn!(%member, address = peer.address, cause, "a member is unreachable");
        }
    }

    fn last_probe(&self, member: MemberId) -> Option<LastProbe> {
        let peer = self.get(member)?;
        Some(*peer.last_probe.lock())
    }

    /// Whether the member reported in its last probe response that it is a voter.
    pub(crate) fn votes(&self, member: MemberId) -> bool {
        self.last_probe(member).is_some_and(|last_probe| last_probe.votes)
    }

    /// Whether a member has answered no probe for `UNREACHABLE_AFTER`.
    pub(crate) fn is_unreachable(&self, member: MemberId) -> bool {
        self.last_probe(member)
            .is_some_and(|last_probe| last_probe.at.elapsed() > UNREACHABLE_AFTER)
    }

    pub(crate) fn address(&self, member: MemberId) -> Option<String> {
        Some(self.get(member)?.address.clone())
    }
}

impl fmt::Debug for MemberChannels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberChannels").finish_non_exhaustive()
    }
}

/// The address of a member and the identity expected there.
struct Target {
    address: String,
    name: ServerName<'static>,
    member: MemberId,
    tls: Arc<LiveTls>,
}

impl Target {
    fn new(
        address: &str,
        member: MemberId,
        tls: &Arc<LiveTls>,
        moved: &Moved,
    ) -> Result<Self, ChannelError> {
        let server_name = host_of(address).to_owned();
        let name = ServerName::try_from(server_name.clone())
            .map_err(|_| ChannelError::InvalidServerName { server_name })?;
        let address = moved.present(address).to_owned();
        Ok(Self { address, name, member, tls: Arc::clone(tls) })
    }

    async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let stream = tcp::connect(&self.address).await?;
        let connector = TlsConnector::from(self.tls.client());
        let stream = connector.connect(self.name.clone(), stream).await?;
        let found = stream.get_ref().1.peer_certificates().and_then(process_of_certificate);
        if found.as_ref().and_then(member_of_process) == Some(self.member) {
            return Ok(stream);
        }
        let found =
            found.as_ref().map_or("a certificate without an id".to_owned(), ProcessId::to_string);
        Err(io::Error::other(format!("expected member {} here, found {found}", self.member)))
    }

    fn endpoint(&self) -> Result<Endpoint, ChannelError> {
        // The scheme is http because the connector does TLS; with https, tonic would require its own TLS configuration.
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address))
            .map_err(|_| ChannelError::InvalidAddress { addr: self.address.clone() })?;
        Ok(endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(false))
    }

    /// A channel that connects lazily and reconnects as needed.
    fn channel(self: &Arc<Self>) -> Result<Channel, ChannelError> {
        let target = Arc::clone(self);
        let channel = self.endpoint()?.connect_with_connector_lazy(service_fn(move |_| {
            let target = Arc::clone(&target);
            async move { target.connect().await.map(TokioIo::new) }
        }));
        Ok(channel.into())
    }
}
