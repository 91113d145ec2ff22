//! Confines a gateway that is prepared for a restore to the restored member, until administrators have accepted it. The
//! members in its descriptor may still be running, and a spare gateway must not serve their cluster.

use std::sync::atomic::{AtomicBool, Ordering};

use coffer_model::descriptor::DescriptorChain;
use coffer_model::id::ClusterId;
use coffer_proto::v1::GetDescriptorRequest;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::Channel;
use futures_util::future::join_all;

use super::descriptor_from;

/// Maximum calls to catch up on descriptors. Each returns up to 64.
const DESCRIPTOR_CALLS_MAX: usize = 64;

pub(crate) struct RestoredMember {
    pub(super) address: String,
    is_accepted: AtomicBool,
    /// Until the acceptance, these are asked only for descriptors.
    other_members: Vec<Channel>,
}

impl RestoredMember {
    pub(super) fn new(address: String, other_members: Vec<Channel>) -> Self {
        Self { address, is_accepted: AtomicBool::new(false), other_members }
    }

    pub(super) fn is_accepted(&self) -> bool {
        self.is_accepted.load(Ordering::Relaxed)
    }

    pub(crate) fn set_accepted(&self) {
        self.is_accepted.store(true, Ordering::Relaxed);
    }

    /// Asks the other members for a chain that accepts the restored member, which may be down or replaced by now.
    pub(crate) async fn find_acceptance(
        &self,
        cluster: &ClusterId,
        known: &DescriptorChain,
    ) -> Option<DescriptorChain> {
        let searches =
            self.other_members.iter().map(|member| self.acceptance_at(member, cluster, known));
        join_all(searches).await.into_iter().flatten().max_by_key(|chain| chain.descriptor.number)
    }

    async fn acceptance_at(
        &self,
        member: &Channel,
        cluster: &ClusterId,
        known: &DescriptorChain,
    ) -> Option<DescriptorChain> {
        let (mut chain, mut is_accepted) = (known.clone(), self.is_accepted_by(known));
        for _ in 0..DESCRIPTOR_CALLS_MAX {
            let known_number = chain.descriptor.number;
            let call = descriptor_from(member.clone(), GetDescriptorRequest { known_number });
            for signed in catch_decode_panic(call).await.ok()?.into_inner().successors {
                chain.follow(cluster, [signed]).ok()?;
                is_accepted |= self.is_accepted_by(&chain);
            }
            if chain.descriptor.number == known_number {
                break;
            }
        }
        is_accepted.then_some(chain)
    }

    /// Whether the chain ends with a recovery that continues from this member.
    fn is_accepted_by(&self, chain: &DescriptorChain) -> bool {
        chain.recoveries.last().is_some_and(|(timeline, _)| *timeline == chain.descriptor.number)
            && chain.descriptor.members.iter().any(|member| member.address == self.address)
    }
}
