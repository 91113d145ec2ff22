//! The node's view of the cluster: the current descriptor, the current layout and the previous layouts that are not
//! retired.
//!
//! Each descriptor is verified against its predecessor, starting from the configured first one. Successors are stored
//! on the volume, one file each. An invalid file is ignored and fetched again from the members. Layouts are fetched
//! after each start.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coffer_join::volume::{DESCRIPTORS, descriptor_name};
use coffer_model::descriptor::{Descriptor, DescriptorChain, DescriptorError, SignedDescriptor};
use coffer_model::encoding::decode;
use coffer_model::id::{ChunkId, ClusterId, MemberId, NodeId};
use coffer_model::layout::{Layout, LayoutError};
use coffer_model::recovery::Recovery;
use coffer_model::signing::PublicKey;
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use coffer_service::grpc::moved::Moved;
use coffer_tickets::MemberKeys;
use parking_lot::{Mutex, RwLock};

/// The directory on the volume for the descriptors after the first.
pub(crate) const FOLDER: &str = DESCRIPTORS;
/// Maximum descriptors per report.
const SUCCESSORS_MAX: usize = 64;

/// Errors from applying descriptors or layouts sent by a member.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterError {
    #[error("a member sent a descriptor that is not a valid successor of the previous one")]
    Descriptor(#[from] DescriptorError),
    #[error("a member sent a layout that failed verification")]
    Layout(#[from] LayoutError),
    #[error("cannot use the descriptor directory")]
    Folder(#[from] io::Error),
}

/// A snapshot of the descriptor and layouts.
#[derive(Clone)]
pub(crate) struct View {
    pub(crate) descriptor: Arc<Descriptor>,
    /// The current layout, then previous ones, newest first. Empty until a member has responded.
    layouts: Arc<[Layout]>,
}

impl View {
    pub(crate) fn layout(&self) -> Option<&Layout> {
        self.layouts.first()
    }

    /// The version of the current layout, or 0 if none is known.
    pub(crate) fn layout_version(&self) -> u64 {
        self.layout().map_or(0, Layout::version)
    }

    /// All layouts that are not retired, newest first.
    pub(crate) fn layouts(&self) -> &[Layout] {
        &self.layouts
    }

    /// Whether any layout that is not retired assigns the chunk to the node.
    pub(crate) fn assigns(&self, node: NodeId, chunk: &ChunkId) -> bool {
        self.layouts.iter().any(|layout| layout.nodes_of(chunk).any(|holder| holder == node))
    }

    pub(crate) fn names(&self, node: NodeId) -> bool {
        self.descriptor.node_key(node).is_some()
    }
}

impl MemberKeys for Cluster {
    fn member_key(&self, member: MemberId) -> Option<PublicKey> {
        self.view().descriptor.member_key(member)
    }
}

/// Shared cluster state. One task updates it, and all others read it.
pub(crate) struct Cluster {
    id: ClusterId,
    folder: PathBuf,
    chain: Mutex<DescriptorChain>,
    view: RwLock<View>,
    /// Set if the members do not recognise this node.
    is_unknown: AtomicBool,
    /// Address overrides for members that have moved.
    moved: Moved,
    /// A restored member that the descriptor may not list yet.
    restored: Option<String>,
}

impl Cluster {
    /// Loads the chain of descriptors in `folder`, up to the last valid one.
    pub(crate) fn open(
        id: ClusterId,
        first: Descriptor,
        folder: PathBuf,
    ) -> Result<Self, ClusterError> {
        create_private_dir(&folder)?;
        let mut chain = DescriptorChain::new(first);
        while let Some(number) = chain.descriptor.number.checked_add(1) {
            let bytes = match std::fs::read(folder.join(descriptor_name(number))) {
                Ok(bytes) => bytes,
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error.into()),
            };
            if let Err(error) = step(&mut chain, &bytes, &id) {
                tracing::warn!(%error, number, "a stored descriptor is damaged; fetching it again");
                break;
            }
        }
        let view = View { descriptor: Arc::new(chain.descriptor.clone()), layouts: Arc::new([]) };
        Ok(Self {
            id,
            folder,
            chain: Mutex::new(chain),
            view: RwLock::new(view),
            is_unknown: AtomicBool::new(false),
            moved: Moved::default(),
            restored: None,
        })
    }

    /// Sets address overrides and the address of a restored member.
    pub(crate) fn with_addresses(self, moved: Moved, restored: Option<String>) -> Self {
        Self { moved, restored, ..self }
    }

    pub(crate) fn member_addresses(&self) -> Vec<String> {
        let mut addresses: Vec<String> =
            self.view().descriptor.members.iter().map(|it| it.address.clone()).collect();
        addresses.extend(self.restored.clone().filter(|restored| !addresses.contains(restored)));
        addresses
    }

    /// The node's current timeline: the history of the log since the latest recovery.
    pub(crate) fn timeline(&self) -> u64 {
        self.chain.lock().timeline()
    }

    /// The timeline that the node would be on after applying the valid descriptors in `signed`.
    pub(crate) fn timeline_after(&self, signed: &[Bytes]) -> u64 {
        let mut chain = self.chain.lock().clone();
        // Ignore the error: `learn_descriptors` reports invalid descriptors.
        let _ = chain.follow(&self.id, signed);
        chain.timeline()
    }

    /// The signed descriptors after the one with this number, for a restored member that lacks them.
    pub(crate) fn successors(&self, after: u64) -> Vec<Bytes> {
        let numbers =
            (after.saturating_add(1)..=self.view().descriptor.number).take(SUCCESSORS_MAX);
        numbers
            .map_while(|number| std::fs::read(self.folder.join(descriptor_name(number))).ok())
            .map(Bytes::from)
            .collect()
    }

    /// The current address of the member that the descriptor lists at `address`.
    pub(crate) fn present<'a>(&'a self, address: &'a str) -> &'a str {
        self.moved.present(address)
    }

    pub(crate) fn id(&self) -> &ClusterId {
        &self.id
    }

    pub(crate) fn view(&self) -> View {
        self.view.read().clone()
    }

    /// Whether the members rejected this node as unknown on the last call.
    pub(crate) fn is_unknown(&self) -> bool {
        self.is_unknown.load(Ordering::Relaxed)
    }

    /// Records whether the members reject this node as unknown. Returns whether that changed.
    pub(crate) fn set_unknown(&self, is_unknown: bool) -> bool {
        self.is_unknown.swap(is_unknown, Ordering::Relaxed) != is_unknown
    }

    /// Verifies and applies successor descriptors in order. Those before an invalid one stay applied.
    pub(crate) fn learn_descriptors(&self, signed: &[Bytes]) -> Result<(), ClusterError> {
        for bytes in signed {
            let mut chain = self.chain.lock().clone();
            step(&mut chain, bytes, &self.id)?;
            let next = chain.descriptor.clone();
            // Persist first: a removed node must not serve again after a restart.
            write_atomically(&self.folder.join(descriptor_name(next.number)), bytes, PRIVATE_FILE)?;
            tracing::info!(number = next.number, "descriptor updated");
            *self.chain.lock() = chain;
            let mut view = self.view.write();
            if Recovery::between(&view.descriptor, &next).is_some() {
                // The restored state may have an earlier layout.
                view.layouts = Arc::new([]);
            }
            view.descriptor = Arc::new(next);
        }
        Ok(())
    }

    /// Applies the current and previous layouts reported by a member. Stale reports are ignored.
    pub(crate) fn learn_layouts(
        &self,
        current: &[u8],
        previous: &[Bytes],
    ) -> Result<(), ClusterError> {
        let current_view = self.view();
        let chain = self.chain.lock().clone();
        let current = chain.verify_layout(current, &self.id)?;
        let version = current.version();
        let mut layouts = vec![current];
        for signed in previous {
            // Skip a layout that cannot be verified because its signer is not an administrator any more.
            let Ok(layout) = chain.verify_layout(signed, &self.id) else { continue };
            if layouts.last().is_some_and(|newer| layout.version() < newer.version()) {
                layouts.push(layout);
            }
        }
        let has_retired_layout = current_view.layouts.len() > layouts.len();
        if version < current_view.layout_version()
            || version == current_view.layout_version() && !has_retired_layout
        {
            return Ok(());
        }
        tracing::info!(version, former = layouts.len() - 1, "the layouts changed");
        let mut view = self.view.write();
        view.layouts = layouts.into();
        Ok(())
    }
}

fn step(
    chain: &mut DescriptorChain,
    bytes: &[u8],
    cluster: &ClusterId,
) -> Result<(), DescriptorError> {
    let signed: SignedDescriptor = decode("cluster descriptor", bytes)?;
    chain.step(cluster, &signed)
}

#[cfg(test)]
mod tests;
