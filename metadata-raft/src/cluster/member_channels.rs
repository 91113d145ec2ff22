//! Channels to the other members: three for each, so that Raft's small and urgent messages do not queue
//! behind forwarded calls, nor either behind a snapshot.
//!
//! A member's id is the beginning of the id in its certificate, so the channels check the certificate
//! themselves: whoever answers at a member's address has to be that member, or nothing is sent.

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
use crate::cluster::silence::UNREACHED_AFTER;

/// How long connecting and shaking hands may take together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A member that is silent while a call is under way is asked this often whether it is there.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(2);
/// How long the answer may take.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A member that answered no message of Raft's for this long counts as gone.
const SILENT_MAX: Duration = Duration::from_secs(3);

/// The channels of one member to all others. Clones are the same ones.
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
    answered: Mutex<Option<Instant>>,
    greeted: Mutex<Greeted>,
}

/// The last answer to a greeting.
#[derive(Clone, Copy, Debug)]
struct Greeted {
    at: Instant,
    votes: bool,
    /// Whether the log says that it does not answer any more.
    is_missed: bool,
}

impl Greeted {
    fn now(votes: bool) -> Self {
        Self { at: Instant::now(), votes, is_missed: false }
    }
}

impl MemberChannels {
    /// Makes the channels; nothing is connected yet.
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

    /// Follows the group: channels to those who came or moved are made, those to who is gone are
    /// closed. A member whose address is not one cannot be reached, and that is said.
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
            answered: Mutex::new(None),
            greeted: Mutex::new(Greeted::now(false)),
        })
    }

    fn write(&self) -> parking_lot::RwLockWriteGuard<'_, BTreeMap<MemberId, Arc<MemberChannel>>> {
        self.all.write()
    }

    fn get(&self, member: MemberId) -> Option<Arc<MemberChannel>> {
        self.all.read().get(&member).cloned()
    }

    /// The channel for Raft's own messages.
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

    /// The channel for snapshots.
    pub(crate) fn snapshots(&self, member: MemberId) -> Option<SnapshotServiceClient<Channel>> {
        let channel = self.get(member)?.snapshots.clone();
        Some(SnapshotServiceClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Notes that a member answered a message of Raft's.
    pub(crate) fn note_answer(&self, member: MemberId) {
        if let Some(peer) = self.get(member) {
            *peer.answered.lock() = Some(Instant::now());
        }
    }

    /// Whether a member answered lately. Only a leader, who sends to all, can tell.
    pub(crate) fn reached(&self, member: MemberId) -> bool {
        self.answered_within(member, SILENT_MAX)
    }

    /// The same, with how lately.
    pub(crate) fn answered_within(&self, member: MemberId, within: Duration) -> bool {
        self.get(member).is_some_and(|peer| {
            let answered = *peer.answered.lock();
            answered.is_some_and(|at| at.elapsed() <= within)
        })
    }

    /// Notes that a member answered a greeting, and whether it votes.
    pub(crate) fn note_greeted(&self, member: MemberId, votes: bool) {
        let Some(peer) = self.get(member) else { return };
        let mut greeted = peer.greeted.lock();
        if greeted.is_missed {
            tracing::info!(%member, address = peer.address, "the member is reachable again");
        }
        *greeted = Greeted::now(votes);
    }

    /// Notes why a member did not answer a greeting. Once that has lasted, the log says so, and where the member should be.
    pub(crate) fn note_missed(&self, member: MemberId, cause: &str) {
        let Some(peer) = self.get(member) else { return };
        let mut greeted = peer.greeted.lock();
        if !greeted.is_missed && greeted.at.elapsed() > UNREACHED_AFTER {
            greeted.is_missed = true;
            tracing::warn!(%member, address = peer.address, cause, "a member is unreachable");
        }
    }

    fn greeted(&self, member: MemberId) -> Option<Greeted> {
        let peer = self.get(member)?;
        Some(*peer.greeted.lock())
    }

    /// Whether a member votes, as it has said.
    pub(crate) fn votes(&self, member: MemberId) -> bool {
        self.greeted(member).is_some_and(|greeted| greeted.votes)
    }

    /// Whether a member has not answered greetings for a while.
    pub(crate) fn is_unreached(&self, member: MemberId) -> bool {
        self.greeted(member).is_some_and(|greeted| greeted.at.elapsed() > UNREACHED_AFTER)
    }

    /// Where a member is.
    pub(crate) fn address(&self, member: MemberId) -> Option<String> {
        Some(self.get(member)?.address.clone())
    }
}

impl fmt::Debug for MemberChannels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberChannels").finish_non_exhaustive()
    }
}

/// Where a channel leads to, and who has to be there.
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
        // The scheme is http because the TLS is ours; for https tonic would ask for its own.
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address))
            .map_err(|_| ChannelError::InvalidAddress { addr: self.address.clone() })?;
        Ok(endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .http2_keep_alive_interval(KEEPALIVE_EVERY)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(false))
    }

    /// A channel that connects when it is first used, and again whenever it has to.
    fn channel(self: &Arc<Self>) -> Result<Channel, ChannelError> {
        let target = Arc::clone(self);
        let channel = self.endpoint()?.connect_with_connector_lazy(service_fn(move |_| {
            let target = Arc::clone(&target);
            async move { target.connect().await.map(TokioIo::new) }
        }));
        Ok(channel.into())
    }
}
