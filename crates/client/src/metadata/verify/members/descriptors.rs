//! The verified chain of cluster descriptors that a session knows.

use std::sync::Arc;
use std::time::Duration;

use coffer_model::descriptor::{Descriptor, DescriptorChain, SignedDescriptor, StorageNode};
use coffer_model::id::{ClusterId, MemberId};
use coffer_model::recovery::Recovery;
use coffer_model::signing::PublicKey;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::time::Instant;

use crate::transport::pinning::Pinned;
use crate::transport::{Transport, pinning};
use crate::types::error::ClientError;

/// How long a removed storage node's receipts stay valid. Uploads in flight, or routed by an older layout, still reach
/// it.
const REMOVED_NODE_GRACE: Duration = Duration::from_secs(60);

pub(crate) struct Descriptors {
    transport: Arc<dyn Transport>,
    cluster: ClusterId,
    first: SignedDescriptor,
    /// The latest descriptor, and the signed ones that lead to it.
    known: RwLock<(Arc<Descriptor>, Vec<Vec<u8>>)>,
    /// The cluster recoveries in the descriptor chain, each with its timeline number.
    recoveries: RwLock<Vec<(u64, Recovery)>>,
    /// Removed storage nodes, and when this session learnt of each removal.
    leaving: Mutex<Vec<(StorageNode, Instant)>>,
}

impl Descriptors {
    pub(super) fn new(transport: Arc<dyn Transport>, pinned: &Pinned) -> Result<Self, ClientError> {
        let DescriptorChain { descriptor, recoveries, .. } = pinned.followed()?;
        let known = RwLock::new((Arc::new(descriptor), pinned.successors.clone()));
        Ok(Self {
            transport,
            cluster: pinned.cluster,
            first: pinned.descriptor.clone(),
            known,
            recoveries: RwLock::new(recoveries),
            leaving: Mutex::default(),
        })
    }

    pub(crate) fn get(&self) -> Arc<Descriptor> {
        Arc::clone(&self.read().0)
    }

    /// The latest descriptor plus recently removed storage nodes, whose receipts are still valid.
    pub(crate) fn for_receipts(&self) -> Arc<Descriptor> {
        let mut descriptor = self.get();
        let mut leaving = self.leaving.lock();
        leaving.retain(|(_, since)| since.elapsed() < REMOVED_NODE_GRACE);
        for (node, _) in leaving.iter() {
            Arc::make_mut(&mut descriptor).nodes.push(node.clone());
        }
        descriptor
    }

    pub(crate) fn recoveries(&self) -> Vec<(u64, Recovery)> {
        self.recoveries.read().clone()
    }

    /// The number of the latest recovery descriptor; 0 if there is none.
    pub(super) fn timeline(&self) -> u64 {
        self.recoveries.read().last().map_or(0, |(timeline, _)| *timeline)
    }

    pub(crate) fn chain(&self) -> (SignedDescriptor, Vec<Vec<u8>>) {
        (self.first.clone(), self.read().1.clone())
    }

    /// A member's key in any descriptor of the chain.
    pub(super) fn former_key(&self, member: MemberId) -> Option<PublicKey> {
        let (first, successors) = self.chain();
        let (_, mut descriptor) = first.verify_first(None).ok()?;
        for next in successors {
            if descriptor.member_key(member).is_some() {
                break;
            }
            descriptor = descriptor.follow(&self.cluster, [next]).ok()?;
        }
        descriptor.member_key(member)
    }

    /// Whether a descriptor later than `number` exists. Queries the cluster unless another call has already learnt of
    /// one.
    pub(crate) async fn knows_later(&self, number: u64) -> Result<bool, ClientError> {
        let known = self.get();
        if known.number <= number {
            let fetch = pinning::fetch_successors(
                &*self.transport,
                &self.cluster,
                Descriptor::clone(&known),
            );
            let (latest, signed) = fetch.await?;
            self.learn(latest, signed);
        }
        Ok(self.get().number > number)
    }

    /// Adopts a verified descriptor if it is newer. Repeated descriptors are skipped when a chain is followed.
    pub(crate) fn learn(&self, latest: Descriptor, signed: Vec<Vec<u8>>) {
        let mut known = self.known.write();
        if latest.number > known.0.number {
            let removed = known.0.nodes.iter().filter(|node| latest.node_key(node.id).is_none());
            let mut leaving = self.leaving.lock();
            leaving.extend(removed.map(|node| (node.clone(), Instant::now())));
            if latest.nonce != known.0.nonce {
                let mut followed = DescriptorChain::new(Descriptor::clone(&known.0));
                // Cannot fail: the caller has verified the descriptors.
                let _ = followed.follow(&self.cluster, &signed);
                self.recoveries.write().extend(followed.recoveries);
            }
            known.0 = Arc::new(latest);
            known.1.extend(signed);
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, (Arc<Descriptor>, Vec<Vec<u8>>)> {
        self.known.read()
    }
}
