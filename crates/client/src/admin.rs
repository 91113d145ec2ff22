//! Cluster administration: signed descriptors, layouts and orders. Every member verifies them, as does every client
//! that follows the descriptor chain.
//!
//! A descriptor or order starts as a proposal, is signed by a quorum of administrators on their own machines, and is
//! then submitted. With a quorum of one, the three steps run together.

mod alerts;
pub(crate) mod audit;
pub(crate) mod recovery;

use coffer_model::descriptor::{Descriptor, DescriptorChain};
use coffer_model::encoding::encode;
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::layout::Layout;
use coffer_model::name::UserName;
use coffer_model::order::{Decision, Order};
use coffer_model::proposal::{ClusterState, Proposal, Proposed, Review, Signed};
use coffer_model::signing::{PublicKey, Signer};
use coffer_model::users::{USER_QUERY_MS_MAX, UserQuery};
use coffer_proto::v1 as pb;

use crate::local::state_dir::StateDir;
use crate::namespace::usage;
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
    transport: GatewayTransport,
}

/// The layouts that determine chunk placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layouts {
    pub current: Layout,
    /// Previous layouts that are not yet retired, newest first.
    pub previous: Vec<Layout>,
}

/// Who is affected by a user's suspension, according to the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Affected {
    /// Users and groups that have shared something with the user.
    pub shared_by: Vec<String>,
    /// Groups that are left without an admin who can log in.
    pub groups_without_admin: Vec<String>,
}

impl Administration {
    /// Connects to the cluster at `endpoint` and checks its pin, like [`Pinned::connect_and_pin`].
    #[boxed]
    pub async fn connect(endpoint: &Endpoint, state_dir: &StateDir) -> Result<Self, ClientError> {
        let pinned = Pinned::connect_and_pin(endpoint, state_dir).await?;
        Ok(Self {
            cluster: pinned.cluster,
            followed: pinned.followed()?,
            transport: pinned.gateway()?,
            pinned,
            state_dir: state_dir.clone(),
        })
    }

    pub(crate) const fn transport(&self) -> &GatewayTransport {
        &self.transport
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

    #[boxed]
    pub async fn status(&self) -> Result<pb::GetStatusResponse, ClientError> {
        self.transport
            .get_status(None, pb::GetStatusRequest {})
            .await
            .map_err(|status| ClientError::of_status(&status))
    }

    #[boxed]
    pub async fn layouts(&self) -> Result<Layouts, ClientError> {
        let request = pb::GetDescriptorRequest { known_number: self.descriptor().number };
        let response = self.transport.get_descriptor(None, request).await;
        let response = response.map_err(|status| ClientError::of_status(&status))?;
        let verify = |signed: &[u8]| {
            self.followed
                .verify_layout(signed, &self.cluster)
                .map_err(|error| ClientError::tampered(error.to_string()))
        };
        let previous = response.former_layouts.iter().map(|signed| verify(signed));
        Ok(Layouts {
            current: verify(&response.layout)?,
            previous: previous.collect::<Result<_, _>>()?,
        })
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
        let (key, signature) = query.sign(&self.cluster, administrator);
        let signature = pb::AdministratorSignature {
            key: key.as_bytes().to_vec().into(),
            signature: signature.as_bytes().to_vec().into(),
        };
        let UserQuery { after, page_size, signed_until_ms } = query;
        let signature = Some(signature);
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
    #[boxed]
    pub async fn propose_order(
        &self,
        decision: Decision,
        user: Option<&UserName>,
    ) -> Result<Proposal, ClientError> {
        let number = self.status().await?.order_number.saturating_add(1);
        Ok(Proposal::of_order(self.cluster, &Order { number, what: decision }, user))
    }

    /// Compares a proposal with the cluster's current state. As in [`Self::home_of`], the server is trusted to map the
    /// order's user to a home.
    #[boxed]
    pub async fn review(&self, proposal: &Proposal) -> Result<Review, ClientError> {
        let review = proposal.review(self.current_state().await?.borrowed())?;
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
        let review = proposal.sign(self.current_state().await?.borrowed(), administrator)?;
        self.check_user(&review).await?;
        Ok(review)
    }

    /// Submits a proposal that has a quorum of signatures. If it suspends a user, returns who is affected.
    #[boxed]
    pub async fn submit(&mut self, proposal: &Proposal) -> Result<Affected, ClientError> {
        let signed = proposal.finalise(self.current_state().await?.borrowed())?;
        let to_error = |status| ClientError::of_status(&status);
        match signed {
            Signed::Descriptor(descriptor) => {
                let descriptor = encode(&descriptor).into();
                let request = pb::ChangeDescriptorRequest { descriptor };
                self.transport.change_descriptor(None, request).await.map_err(to_error)?;
                self.follow().await?;
                Ok(Affected::default())
            }
            Signed::Order { bytes, signatures } => {
                let signatures = signatures
                    .iter()
                    .map(|(key, signature)| pb::AdministratorSignature {
                        key: key.as_bytes().to_vec().into(),
                        signature: signature.as_bytes().to_vec().into(),
                    })
                    .collect();
                let request = pb::GiveOrderRequest { order: bytes.into(), signatures };
                let pb::GiveOrderResponse { shared_by, groups_without_admin, .. } =
                    self.transport.give_order(None, request).await.map_err(to_error)?;
                Ok(Affected { shared_by, groups_without_admin })
            }
        }
    }

    /// Follows and pins later descriptors, so that this machine can hand them to a restored member.
    async fn follow(&mut self) -> Result<(), ClientError> {
        let current = self.descriptor().clone();
        let (_, successors) = fetch_successors(&self.transport, &self.cluster, current).await?;
        if successors.is_empty() {
            return Ok(());
        }
        self.followed.follow(&self.cluster, &successors)?;
        self.pinned.successors.extend(successors);
        self.pinned.save(&self.state_dir)
    }

    async fn current_state(&self) -> Result<OwnedClusterState, ClientError> {
        let (descriptor, _) =
            fetch_successors(&self.transport, &self.cluster, self.descriptor().clone()).await?;
        let order_number = self.status().await?.order_number;
        Ok(OwnedClusterState { cluster: self.cluster, descriptor, order_number })
    }

    async fn check_user(&self, review: &Review) -> Result<(), ClientError> {
        let Proposed::Order { order, user: Some(user) } = &review.proposed else { return Ok(()) };
        let matches_user = match order.what {
            Decision::Quota { home: Some(ordered_home), .. } => {
                self.home_of(user).await? == ordered_home
            }
            Decision::Suspend { principal, .. } => self.principal_of(user).await? == principal,
            _ => true,
        };
        if matches_user {
            return Ok(());
        }
        let what =
            format!("this order names {user} but applies to a different user; do not sign it");
        Err(ClientError::Invalid { what })
    }

    /// Signs and activates a layout. One administrator is enough, regardless of the quorum.
    pub async fn change_layout(
        &self,
        administrator: &impl Signer,
        layout: &Layout,
    ) -> Result<(), ClientError> {
        let layout = layout.sign(&self.cluster, administrator).into();
        let changed = self.transport.change_layout(None, pb::ChangeLayoutRequest { layout }).await;
        changed.map(|_| ()).map_err(|status| ClientError::of_status(&status))
    }

    /// The root inode of a user's home, as reported by the server. It is unverified, and only selects the target of an
    /// order.
    #[boxed]
    pub async fn home_of(&self, name: &UserName) -> Result<InodeId, ClientError> {
        usage::home_of(&self.transport, name).await
    }

    /// A user's ID, as reported by the server (unverified).
    #[boxed]
    pub async fn principal_of(&self, name: &UserName) -> Result<PrincipalId, ClientError> {
        usage::principal_of(&self.transport, name).await
    }

    /// Whether every unretired layout is signed by one of these administrators. Otherwise the layouts could not be
    /// verified.
    #[boxed]
    pub async fn layouts_are_signed_by(
        &self,
        administrators: &[PublicKey],
    ) -> Result<bool, ClientError> {
        let request = pb::GetDescriptorRequest { known_number: self.descriptor().number };
        let response = self.transport.get_descriptor(None, request).await;
        let response = response.map_err(|status| ClientError::of_status(&status))?;
        let is_signed = |signed: &[u8]| Layout::is_signed_by(signed, &self.cluster, administrators);
        let mut previous = response.former_layouts.iter();
        Ok(is_signed(&response.layout) && previous.all(|signed| is_signed(signed)))
    }
}

struct OwnedClusterState {
    cluster: ClusterId,
    descriptor: Descriptor,
    order_number: u64,
}

impl OwnedClusterState {
    fn borrowed(&self) -> ClusterState<'_> {
        ClusterState {
            cluster: self.cluster,
            descriptor: &self.descriptor,
            order_number: self.order_number,
        }
    }
}
