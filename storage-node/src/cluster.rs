//! What the node knows of its cluster, which changes while it runs: the descriptor in force, the
//! layout in force and the former ones that are not retired.
//!
//! A descriptor counts only if the one before it vouches for it, from the first one on, which the
//! configuration names. Those that follow it stand on the volume, one file each, so that a start knows
//! them. What a file holds that does not check out is left out: the members say it again. Layouts are
//! asked for after each start.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coffer_join::volume::{DESCRIPTORS, descriptor_name};
use coffer_model::descriptor::{Descriptor, DescriptorError, Followed, SignedDescriptor};
use coffer_model::encoding::decode;
use coffer_model::id::{ChunkId, ClusterId, MemberId, NodeId};
use coffer_model::layout::{Layout, LayoutError};
use coffer_model::recovery::Recovery;
use coffer_model::signing::PublicKey;
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use coffer_service::grpc::moved::Moved;
use coffer_tickets::MemberKeys;
use parking_lot::{Mutex, RwLock};

/// Where the descriptors after the first stand on the volume.
pub(crate) const FOLDER: &str = DESCRIPTORS;
/// Descriptors in one report.
const SUCCESSORS_MAX: usize = 64;

/// Why something that members said of the cluster was not taken up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterError {
    #[error("a member sent a descriptor that is not a valid successor of the previous one")]
    Descriptor(#[from] DescriptorError),
    #[error("a member sent a layout that failed verification")]
    Layout(#[from] LayoutError),
    #[error("cannot use the descriptor directory")]
    Folder(#[from] io::Error),
}

/// What is known at one moment.
#[derive(Clone)]
pub(crate) struct View {
    pub(crate) descriptor: Arc<Descriptor>,
    /// The one in force, and the former ones, newest first; none before a member has answered.
    layouts: Arc<[Layout]>,
}

impl View {
    pub(crate) fn layout(&self) -> Option<&Layout> {
        self.layouts.first()
    }

    /// Version of the layout in force, as far as is known; 0 if none is.
    pub(crate) fn layout_version(&self) -> u64 {
        self.layout().map_or(0, Layout::version)
    }

    /// All that are not retired: the one in force, and the former ones, newest first.
    pub(crate) fn layouts(&self) -> &[Layout] {
        &self.layouts
    }

    /// Whether any layout that is not retired gives the chunk to the node.
    pub(crate) fn gives(&self, node: NodeId, chunk: &ChunkId) -> bool {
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

/// What the node knows of its cluster. One task learns, everybody reads.
pub(crate) struct Cluster {
    id: ClusterId,
    folder: PathBuf,
    followed: Mutex<Followed>,
    view: RwLock<View>,
    /// No member takes this node for one of the cluster's.
    is_unknown: AtomicBool,
    /// Members that are elsewhere than the descriptor says.
    moved: Moved,
    /// A restored member that the descriptor may not list yet.
    restored: Option<String>,
}

impl Cluster {
    /// Goes on from the last descriptor in `folder` to which those before it lead from the first.
    pub(crate) fn open(
        id: ClusterId,
        first: Descriptor,
        folder: PathBuf,
    ) -> Result<Self, ClusterError> {
        create_private_dir(&folder)?;
        let mut followed = Followed::new(first);
        while let Some(number) = followed.descriptor.number.checked_add(1) {
            let bytes = match std::fs::read(folder.join(descriptor_name(number))) {
                Ok(bytes) => bytes,
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error.into()),
            };
            if let Err(error) = step(&mut followed, &bytes, &id) {
                tracing::warn!(%error, number, "a stored descriptor is damaged; fetching it again");
                break;
            }
        }
        let view =
            View { descriptor: Arc::new(followed.descriptor.clone()), layouts: Arc::new([]) };
        Ok(Self {
            id,
            folder,
            followed: Mutex::new(followed),
            view: RwLock::new(view),
            is_unknown: AtomicBool::new(false),
            moved: Moved::default(),
            restored: None,
        })
    }

    /// The same cluster, with members that are elsewhere than the descriptor says.
    pub(crate) fn with_addresses(self, moved: Moved, restored: Option<String>) -> Self {
        Self { moved, restored, ..self }
    }

    /// The addresses at which members are asked.
    pub(crate) fn member_addresses(&self) -> Vec<String> {
        let mut addresses: Vec<String> =
            self.view().descriptor.members.iter().map(|it| it.address.clone()).collect();
        addresses.extend(self.restored.clone().filter(|restored| !addresses.contains(restored)));
        addresses
    }

    /// The timeline that the node follows.
    pub(crate) fn timeline(&self) -> u64 {
        self.followed.lock().timeline()
    }

    /// The timeline that valid descriptors among these lead to.
    pub(crate) fn timeline_after(&self, signed: &[Bytes]) -> u64 {
        let mut followed = self.followed.lock().clone();
        // `learn_descriptors` reports an invalid one.
        let _ = followed.follow(&self.id, signed);
        followed.timeline()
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

    /// Where the member is that the descriptor names at `address`.
    pub(crate) fn present<'a>(&'a self, address: &'a str) -> &'a str {
        self.moved.present(address)
    }

    pub(crate) fn id(&self) -> &ClusterId {
        &self.id
    }

    pub(crate) fn view(&self) -> View {
        self.view.read().clone()
    }

    /// Whether the members did not take this node for one of the cluster's when they were asked last.
    pub(crate) fn is_unknown(&self) -> bool {
        self.is_unknown.load(Ordering::Relaxed)
    }

    /// Notes whether the members know this node as one of the cluster's. Says whether that is news.
    pub(crate) fn set_unknown(&self, is_unknown: bool) -> bool {
        self.is_unknown.swap(is_unknown, Ordering::Relaxed) != is_unknown
    }

    /// Takes up descriptors that follow the one in force, in order. Those before one that does not
    /// check out count.
    pub(crate) fn learn_descriptors(&self, signed: &[Bytes]) -> Result<(), ClusterError> {
        for bytes in signed {
            let mut followed = self.followed.lock().clone();
            step(&mut followed, bytes, &self.id)?;
            let next = followed.descriptor.clone();
            // First on the volume: a node that was taken out must not serve again after a restart.
            write_atomically(&self.folder.join(descriptor_name(next.number)), bytes, PRIVATE_FILE)?;
            tracing::info!(number = next.number, "descriptor updated");
            *self.followed.lock() = followed;
            let mut view = self.view.write();
            if Recovery::between(&view.descriptor, &next).is_some() {
                // The restored state may have an earlier layout.
                view.layouts = Arc::new([]);
            }
            view.descriptor = Arc::new(next);
        }
        Ok(())
    }

    /// Takes up the layouts that a member says are in force and not retired. A member that is behind
    /// changes nothing.
    pub(crate) fn learn_layouts(
        &self,
        current: &[u8],
        former: &[Bytes],
    ) -> Result<(), ClusterError> {
        let known = self.view();
        let followed = self.followed.lock().clone();
        let current = followed.verify_layout(current, &self.id)?;
        let version = current.version();
        let mut layouts = vec![current];
        for signed in former {
            // One that cannot be checked, as its administrator has gone, costs the others nothing.
            let Ok(layout) = followed.verify_layout(signed, &self.id) else { continue };
            if layouts.last().is_some_and(|newer| layout.version() < newer.version()) {
                layouts.push(layout);
            }
        }
        let retires = known.layouts.len() > layouts.len();
        if version < known.layout_version() || version == known.layout_version() && !retires {
            return Ok(());
        }
        tracing::info!(version, former = layouts.len() - 1, "the layouts changed");
        let mut view = self.view.write();
        view.layouts = layouts.into();
        Ok(())
    }
}

fn step(followed: &mut Followed, bytes: &[u8], cluster: &ClusterId) -> Result<(), DescriptorError> {
    let signed: SignedDescriptor = decode("cluster descriptor", bytes)?;
    followed.step(cluster, &signed)
}

#[cfg(test)]
mod tests;
