//! Cluster administration: signed descriptors, layouts and orders. Every member verifies them, as does every client
//! that follows the descriptor chain.
//!
//! A descriptor or order starts as a proposal, is signed by a quorum of administrators on their own machines, and is
//! then submitted. With a quorum of one, the three steps run together.
//!
//! [`Administration::connect`] verifies only the descriptor chain, which may be outdated. Call
//! [`Administration::refresh`] before relying on it.

mod alerts;
pub(crate) mod audit;
mod changes;
mod inquiry;
pub(crate) mod recovery;

use std::sync::Arc;

use coffer_model::descriptor::{Descriptor, DescriptorChain};
use coffer_model::id::ClusterId;
use coffer_model::layout::Layout;
use coffer_model::name::UserName;
use coffer_model::order::{Decision, Order};
use coffer_model::proposal::{ClusterState, Proposal, Proposed, Review};
use coffer_model::signing::{PublicKey, Signature, Signer};
use coffer_model::users::{USER_QUERY_MS_MAX, UserQuery};
use coffer_proto::v1 as pb;

pub use self::changes::Affected;
pub use self::inquiry::{Layouts, Settings, WaitingServers};
use crate::local::signing_pin::SigningPin;
use crate::local::state_dir::StateDir;
use crate::metadata::verify::{Members, Persistence};
use crate::session::verification::forget_log;
use crate::transport::pinning::{Endpoint, Pinned, fetch_successors};
use crate::transport::{GatewayTransport, Transport};
use crate::types::clock::wall_clock_ms;
use crate::types::error::ClientError;
use crate::util::boxed;

/// An administrator's connection to a cluster.
pub struct Administration {
    cluster: ClusterId,
    followed: DescriptorChain,
    pinned: Pinned,
    state_dir: StateDir,
    transport: Arc<GatewayTransport>,
    pin: Arc<SigningPin>,
    members: Members,
    /// The number of the last order, as of the latest refresh.
    order_number: u64,
    /// Whether the gateway says that a restored member waits to be accepted.
    awaits_recovery: bool,
}

impl Administration {
    /// Connects to the cluster at `endpoint` and checks its pin, like [`Pinned::connect_and_pin`]. Signed answers are
    /// required even on first contact, because no keyring says that the cluster signs.
    #[boxed]
    pub async fn connect(endpoint: &Endpoint, state_dir: &StateDir) -> Result<Self, ClientError> {
        let administration = Self::connect_allowing_unsigned(endpoint, state_dir).await?;
        administration.pin.require();
        Ok(administration)
    }

    /// Like [`Self::connect`], but accepts a cluster that does not sign its answers, unless this machine knows that it does.
    #[boxed]
    pub async fn connect_allowing_unsigned(
        endpoint: &Endpoint,
        state_dir: &StateDir,
    ) -> Result<Self, ClientError> {
        let pinned = Pinned::connect_and_pin(endpoint, state_dir, None).await?;
        let transport = Arc::new(pinned.gateway()?);
        let pin = Arc::new(SigningPin::of(state_dir, &pinned.cluster));
        Ok(Self {
            cluster: pinned.cluster,
            followed: pinned.followed()?,
            members: members_of(&transport, &pinned, &pin, state_dir)?,
            transport,
            pin,
            pinned,
            state_dir: state_dir.clone(),
            order_number: 0,
            awaits_recovery: false,
        })
    }

    /// Forgets which log the administration commands on this machine have seen, so that they accept a rollback.
    pub fn forget_verified_state(&self) -> Result<(), ClientError> {
        self.members.timeline_dir().map_or(Ok(()), forget_log)
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub fn descriptor(&self) -> &Descriptor {
        &self.followed.descriptor
    }

    /// The signed descriptors after the first. A new server needs them along with the first.
    pub fn successors(&self) -> &[Vec<u8>] {
        &self.pinned.successors
    }

    /// The status as the gateway reports it (unverified).
    #[boxed]
    pub async fn status(&self) -> Result<pb::GetStatusResponse, ClientError> {
        self.transport
            .get_status(None, pb::GetStatusRequest {})
            .await
            .map_err(|status| ClientError::of_status(&status))
    }

    /// Lists a page of users and groups after the name `after`, with their usage. An empty page is the end. The result
    /// is unverified.
    #[boxed]
    pub async fn users(
        &self,
        after: &str,
        administrator: &(dyn Signer + Sync),
    ) -> Result<Vec<pb::RegisteredUser>, ClientError> {
        let signed_until_ms = wall_clock_ms().saturating_add(USER_QUERY_MS_MAX / 2);
        let query = UserQuery { after: after.to_owned(), page_size: 0, signed_until_ms };
        let signature = Some(signature_message(&query.sign(&self.cluster, administrator)));
        let UserQuery { after, page_size, signed_until_ms } = query;
        let request = pb::ListUsersRequest { after, page_size, signed_until_ms, signature };
        let response = self.transport.list_users(None, request).await;
        Ok(response.map_err(|status| ClientError::of_status(&status))?.users)
    }

    /// Proposes the next descriptor: the current one with `change` applied.
    pub fn propose_descriptor(&self, change: impl FnOnce(&mut Descriptor)) -> Proposal {
        let mut next = self.descriptor().clone();
        next.number = next.number.saturating_add(1);
        next.previous = Some(self.descriptor().hash());
        change(&mut next);
        Proposal::of_descriptor(self.cluster, &next)
    }

    /// Proposes the next order. `user` names the user that it applies to.
    pub fn propose_order(&self, decision: Decision, user: Option<&UserName>) -> Proposal {
        let order = Order { number: self.order_number.saturating_add(1), what: decision };
        Proposal::of_order(self.cluster, &order, user)
    }

    /// Compares a proposal with the cluster's state as of the latest refresh.
    #[boxed]
    pub async fn review(&self, proposal: &Proposal) -> Result<Review, ClientError> {
        let review = proposal.review(self.state())?;
        self.check_user(&review).await?;
        Ok(review)
    }

    /// Adds a signature to a proposal and returns the updated review.
    #[boxed]
    pub async fn sign(
        &self,
        proposal: &mut Proposal,
        administrator: &(dyn Signer + Sync),
    ) -> Result<Review, ClientError> {
        self.review(proposal).await?;
        Ok(proposal.sign(self.state(), administrator)?)
    }

    /// Follows and pins later descriptors, so that this machine can hand them to a restored member.
    async fn follow(&mut self) -> Result<(), ClientError> {
        let current = self.descriptor().clone();
        let (_, successors) = fetch_successors(&*self.transport, &self.cluster, current).await?;
        if successors.is_empty() {
            return Ok(());
        }
        let successors = [self.pinned.successors.as_slice(), &successors].concat();
        self.set_pin(Pinned { successors, ..self.pinned.clone() })
    }

    fn set_pin(&mut self, pinned: Pinned) -> Result<(), ClientError> {
        (self.followed, self.pinned) = (pinned.followed()?, pinned);
        self.members = members_of(&self.transport, &self.pinned, &self.pin, &self.state_dir)?;
        self.pinned.save(&self.state_dir)
    }

    const fn state(&self) -> ClusterState<'_> {
        ClusterState {
            cluster: self.cluster,
            descriptor: &self.followed.descriptor,
            order_number: self.order_number,
        }
    }

    async fn check_user(&self, review: &Review) -> Result<(), ClientError> {
        let Proposed::Order { order, user: Some(user) } = &review.proposed else { return Ok(()) };
        let (named_principal, named_home) = self.look_up(user).await?;
        let matches_user = match order.what {
            Decision::Quota { home, .. } => home == Some(named_home),
            Decision::Suspend { principal, .. } => principal == named_principal,
            _ => true,
        };
        if matches_user {
            return Ok(());
        }
        let what =
            format!("this order names {user} but applies to a different user; do not sign it");
        Err(ClientError::Invalid { what })
    }

    /// Whether every unretired layout is signed by one of these administrators. Otherwise the layouts could not be
    /// verified. The result is only for an early error: members check it too.
    #[boxed]
    pub async fn layouts_are_signed_by(
        &self,
        administrators: &[PublicKey],
    ) -> Result<bool, ClientError> {
        let layouts = self.unverified_layouts().await?;
        Ok(layouts.iter().all(|signed| Layout::is_signed_by(signed, &self.cluster, administrators)))
    }
}

fn members_of(
    transport: &Arc<GatewayTransport>,
    pinned: &Pinned,
    pin: &Arc<SigningPin>,
    state_dir: &StateDir,
) -> Result<Members, ClientError> {
    let dir = state_dir.of_administration(&pinned.cluster);
    Members::new(Arc::clone(transport) as _, pinned, Arc::clone(pin), dir, Persistence::Log)
}

fn signature_message((key, signature): &(PublicKey, Signature)) -> pb::AdministratorSignature {
    pb::AdministratorSignature {
        key: key.as_bytes().to_vec().into(),
        signature: signature.as_bytes().to_vec().into(),
    }
}
