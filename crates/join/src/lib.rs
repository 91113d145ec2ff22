//! How a process with a new volume gets into the cluster: it waits until an administrator has it taken in, or
//! takes the place of one whose volume is lost by the standing policy (docs/formats/descriptor.md, "A
//! replacement"). It is not how a place is given; that is for the members to decide.
//!
//! The join token never leaves the process: it signs the descriptor in which this very volume has the place,
//! so whoever sees the request can use it for nothing else.

pub mod token;
pub mod volume;
mod waiting;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coffer_model::descriptor::{Descriptor, Followed};
use coffer_model::encoding::encode;
use coffer_model::id::{ClusterId, MemberId, NodeId};
use coffer_model::signing::{Domain, PublicKey, Signer};
use coffer_proto::internal as pb;
use coffer_proto::internal::join_service_client::JoinServiceClient;
use coffer_proto::v1::GetDescriptorRequest;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_service::grpc::call::contained;
use coffer_service::grpc::channel::{Channel, ChannelOptions, ChannelPool, host_of};
use coffer_service::grpc::retry::{Backoff, Jitter};
use coffer_service::grpc::status::{Reason, reason_of, retry_delay, status};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::LiveTls;
use tonic::{Code, Status};

use crate::token::JoinToken;
use crate::waiting::Description;
pub use crate::waiting::identify;

/// How long a member may take to answer: it asks the others, and waits for a majority's disks.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Channels that are kept open.
const CHANNELS_MAX: usize = 64;
/// How many times in a row members may have more descriptors to tell of; each time it is 64 of them.
const DESCRIPTOR_CALLS_MAX: usize = 64;
/// The distances at which a newcomer asks again. It never gives up: the policy may be set, and the old volume
/// fall silent, at any time.
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(500), max: Duration::from_secs(15), attempts: u32::MAX };

/// What a newcomer is, and whose place it asks for.
#[derive(Clone, Debug)]
pub enum Newcomer {
    /// A storage node.
    Node {
        /// Its own id.
        id: NodeId,
        /// The id of the lost one; none: the members choose.
        replaces: Option<String>,
        /// The zone in which they choose.
        zone: String,
        /// Where it will be reached.
        address: String,
        /// Where it listens.
        listen: SocketAddr,
    },
    /// A metadata member.
    Member {
        /// Its own id.
        id: MemberId,
        /// The id or the address of the lost one.
        replaces: String,
    },
}

/// Why a newcomer does not get in, whatever comes.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "this volume was removed from the cluster and holds no data that the cluster needs; start with an \
         empty volume"
    )]
    Dismissed,
    #[error("stopped before joining the cluster")]
    Stopped,
}

/// Asks the members until the cluster has taken this newcomer in, and gives the signed descriptors after the first
/// one, of which the last names it.
pub async fn join(
    asking: Asking<'_>,
    first: Descriptor,
    shutdown: &Shutdown,
) -> Result<Vec<Vec<u8>>, JoinError> {
    let (description, serving) = (Description::default(), shutdown.child());
    let Newcomer::Node { listen, .. } = asking.newcomer else {
        return ask_until_named(asking, first, description, shutdown).await;
    };
    let served = description.clone().serve(listen, Arc::clone(asking.tls), &serving);
    let asked = async {
        let joined = ask_until_named(asking, first, description, shutdown).await;
        serving.cancel();
        joined
    };
    // The port is free again when this returns.
    tokio::join!(asked, served).0
}

async fn ask_until_named(
    asking: Asking<'_>,
    first: Descriptor,
    description: Description,
    shutdown: &Shutdown,
) -> Result<Vec<Vec<u8>>, JoinError> {
    let mut round = Round {
        description,
        channels: ChannelPool::new(
            asking.tls,
            ChannelOptions { request_timeout: Some(CALL_TIMEOUT), ..ChannelOptions::standard() },
            CHANNELS_MAX,
        ),
        was_named: false,
        requested: None,
        followed: Followed::new(first),
        successors: Vec::new(),
        asking,
    };
    let (mut jitter, mut attempt, mut said) = (Jitter::random(), 0, String::new());
    loop {
        let tried = tokio::select! {
            () = shutdown.cancelled() => return Err(JoinError::Stopped),
            tried = round.attempt() => tried,
        };
        let refusal = match tried {
            Ok(true) => {
                if let Some(lost) = &round.requested {
                    let number = round.followed.descriptor.number;
                    tracing::info!(%lost, number, "this process has the place of a lost volume");
                }
                return Ok(round.successors);
            }
            Ok(false) => return Err(JoinError::Dismissed),
            Err(refusal) => refusal,
        };
        let reason = reason_of(&refusal).map(|reason| reason.code).unwrap_or_default();
        if reason == Reason::Dismissed {
            return Err(JoinError::Dismissed);
        }
        if reason != said {
            // Said once for each reason: a newcomer may wait for long. Id and key are what an administrator
            // needs to give it a place of its own.
            let id = match &round.asking.newcomer {
                Newcomer::Node { id, .. } => id.to_string(),
                Newcomer::Member { id, .. } => id.to_string(),
            };
            tracing::warn!(
                reason,
                why = refusal.message(),
                id,
                public_key = %round.asking.key,
                "cannot join the cluster yet"
            );
            (said, attempt) = (reason, 0);
        }
        let delay = BACKOFF.delay(attempt, &mut jitter).unwrap_or(BACKOFF.max);
        attempt = attempt.saturating_add(1);
        let delay = delay.max(retry_delay(&refusal).unwrap_or_default()).min(BACKOFF.max);
        tokio::select! {
            () = shutdown.cancelled() => return Err(JoinError::Stopped),
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Who asks, and with what.
pub struct Asking<'a> {
    /// The cluster.
    pub cluster: ClusterId,
    /// The process's certificates.
    pub tls: &'a Arc<LiveTls>,
    /// What it is.
    pub newcomer: Newcomer,
    /// The public key on its volume.
    pub key: PublicKey,
    /// The join token; none: it asks for no place, and waits for an administrator to give it one.
    pub token: Option<&'a JoinToken>,
    /// The addresses of the members as far as they are known here. Those of the first descriptor may be gone.
    pub members: Vec<String>,
}

struct Round<'a> {
    asking: Asking<'a>,
    description: Description,
    channels: ChannelPool,
    followed: Followed,
    successors: Vec<Vec<u8>>,
    /// Whether a descriptor on the way named this volume.
    was_named: bool,
    /// The lost volume whose place was last requested. Only a later attempt may learn that the request succeeded.
    requested: Option<String>,
}

impl Round<'_> {
    /// One attempt: says whether the newcomer is in; if not, it was once and never will be again.
    async fn attempt(&mut self) -> Result<bool, Status> {
        self.follow().await?;
        if self.is_named() {
            return Ok(true);
        }
        if self.was_named {
            return Ok(false);
        }
        self.announce().await;
        let Some(token) = self.asking.token else {
            let message = "waiting for an administrator to add this server to the cluster";
            return Err(status(Code::FailedPrecondition, Reason::NotNamed, message, &[]));
        };
        let wanted = match &self.asking.newcomer {
            Newcomer::Node { replaces, zone, address, .. } => pb::FindSeatRequest {
                kind: pb::SeatKind::Node.into(),
                replaces: replaces.clone().unwrap_or_default(),
                zone: zone.clone(),
                address: address.clone(),
            },
            Newcomer::Member { replaces, .. } => pb::FindSeatRequest {
                kind: pb::SeatKind::Member.into(),
                replaces: replaces.clone(),
                ..pb::FindSeatRequest::default()
            },
        };
        let found = self
            .ask(async |channel| JoinServiceClient::new(channel).find_seat(wanted.clone()).await);
        let lost = found.await?.lost;
        let next = self.next(&lost).ok_or_else(|| {
            // It was replaced since the descriptor was asked for.
            Status::aborted("another server has already replaced the lost volume")
        })?;
        let descriptor = encode(&next);
        let signature = token.sign(Domain::Replacement, &self.asking.cluster, &descriptor);
        let request = pb::JoinRequest {
            descriptor: descriptor.into(),
            token_key: token.public_key().as_bytes().to_vec().into(),
            token_signature: signature.as_bytes().to_vec().into(),
        };
        self.requested = Some(lost);
        let joined =
            self.ask(async |channel| JoinServiceClient::new(channel).join(request.clone()).await);
        joined.await?;
        self.follow().await?;
        if self.is_named() {
            return Ok(true);
        }
        Err(Status::aborted("this server is not in the descriptor yet"))
    }

    /// Tells the authority and the administrators that this server waits.
    async fn announce(&self) {
        let describe = |id: &[u8], address: &str, zone: &str| pb::WaitingNode {
            id: id.to_vec().into(),
            key: self.asking.key.as_bytes().to_vec().into(),
            address: address.to_owned(),
            zone: zone.to_owned(),
        };
        let request = match &self.asking.newcomer {
            Newcomer::Node { id, zone, address, .. } => {
                let node =
                    self.description.0.get_or_init(|| describe(id.as_bytes(), address, zone));
                pb::AnnounceRequest { node: Some(node.clone()), member: None }
            }
            // A member that is to replace an address runs at that address.
            Newcomer::Member { id, replaces } if replaces.contains(':') => {
                let member = describe(&u128::from(id.as_u64()).to_le_bytes(), replaces, "");
                pb::AnnounceRequest { node: None, member: Some(member) }
            }
            Newcomer::Member { .. } => return,
        };
        let announced = self
            .ask(async |channel| JoinServiceClient::new(channel).announce(request.clone()).await);
        // Members of an earlier release do not know the call.
        if let Err(status) = announced.await {
            tracing::debug!(%status, "the members do not list this server as waiting");
        }
    }

    /// The descriptor in which this newcomer has the place.
    fn next(&self, lost: &str) -> Option<Descriptor> {
        let (latest, key) = (&self.followed.descriptor, self.asking.key);
        match &self.asking.newcomer {
            Newcomer::Node { id, .. } => latest.with_node_replaced(lost.parse().ok()?, *id, key),
            Newcomer::Member { id, .. } => {
                latest.with_member_replaced(lost.parse().ok()?, *id, key)
            }
        }
    }

    fn is_named(&self) -> bool {
        let descriptor = &self.followed.descriptor;
        let named = match &self.asking.newcomer {
            Newcomer::Node { id, .. } => descriptor.node_key(*id),
            Newcomer::Member { id, .. } => descriptor.member_key(*id),
        };
        named == Some(self.asking.key)
    }

    /// Follows the descriptors to the one in force.
    async fn follow(&mut self) -> Result<(), Status> {
        self.was_named |= self.is_named();
        for _ in 0..DESCRIPTOR_CALLS_MAX {
            let known_number = self.followed.descriptor.number;
            let request = GetDescriptorRequest { known_number };
            let answer = self.ask(async |channel| {
                ClusterServiceClient::new(channel).get_descriptor(request).await
            });
            let successors = answer.await?.successors;
            for signed in successors {
                let before = self.followed.descriptor.number;
                self.followed
                    .follow(&self.asking.cluster, [&signed])
                    .map_err(|error| Status::data_loss(error.to_string()))?;
                if self.followed.descriptor.number > before {
                    self.successors.push(signed.into());
                    self.was_named |= self.is_named();
                }
            }
            if self.followed.descriptor.number == known_number {
                break;
            }
        }
        Ok(())
    }

    /// Asks one member after the other until one answers, or refuses for a reason of its own.
    async fn ask<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut last = Status::unavailable("the cluster has no members");
        let known = self.asking.members.iter();
        let followed = self.followed.descriptor.members.iter().map(|member| &member.address);
        let others = followed.filter(|address| known.clone().all(|known| known != *address));
        for address in known.clone().chain(others) {
            let channel = self.channels.channel(address, host_of(address));
            let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
            match contained(call(channel)).await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(refusal) => {
                    // Who is not there, or does not know who leads, does not speak for the cluster.
                    let is_final = reason_of(&refusal).is_some_and(|it| {
                        it.code != Reason::NotLeader && it.code != Reason::Stopping
                    });
                    last = refusal;
                    if is_final {
                        break;
                    }
                }
            }
        }
        Err(last)
    }
}
