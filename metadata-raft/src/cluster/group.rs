//! Cluster membership according to the signed descriptors. The first descriptor and layout are read from files at
//! startup; later descriptors arrive through the log.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_metadata_core::{TableError, Tables, query};
use coffer_model::descriptor::{Descriptor, DescriptorError, Member, SignedDescriptor};
use coffer_model::encoding::{Malformed, decode};
use coffer_model::id::{ClusterId, MemberId, NodeId};
use coffer_model::layout::{Layout, LayoutError};
use coffer_model::recovery::Recovery;
use coffer_model::signing::PublicKey;
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::process_id::ProcessId;
use parking_lot::RwLock;

use crate::cluster::clock::Clock;
use crate::config::Config;

/// The role in a metadata member's certificate and on its volume.
pub const ROLE: &str = coffer_join::volume::METADATA;
/// The role in a storage node's certificate.
pub(crate) const STORAGE_ROLE: &str = "storage";
/// The role in a gateway's certificate.
pub(crate) const GATEWAY_ROLE: &str = "gateway";
/// Maximum size of a descriptor or layout file.
const FILE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{} is not a signed descriptor", path.display())]
    Malformed {
        path: PathBuf,
        #[source]
        source: Malformed,
    },
    #[error("invalid descriptor {}", path.display())]
    Descriptor {
        path: PathBuf,
        #[source]
        source: DescriptorError,
    },
    #[error("invalid layout {}", path.display())]
    Layout {
        path: PathBuf,
        #[source]
        source: LayoutError,
    },
    #[error(
        "member {member} with key {key} is not in the descriptor; mount an existing member's volume, or ask \
         an administrator to add this member"
    )]
    NotAMember { member: MemberId, key: PublicKey },
}

/// Derives a member ID: the first eight bytes of the volume's random ID, little-endian.
pub fn member_id(identity: &ProcessIdentity) -> MemberId {
    MemberId::of_volume(identity.id())
}

/// Pads a member ID to the 16-byte server ID used in the audit log.
pub(crate) fn server_id(member: MemberId) -> [u8; 16] {
    (u128::from(member.as_u64()) << 64).to_be_bytes()
}

/// The member ID in a certificate with the metadata role. Does not check that the descriptor lists it.
pub(crate) fn member_of_process(peer: &ProcessId) -> Option<MemberId> {
    (peer.role() == ROLE).then(|| MemberId::of_volume(peer.id()))
}

/// The verified descriptors and first layout.
pub(crate) struct Records {
    pub(crate) cluster: ClusterId,
    pub(crate) first: Descriptor,
    /// The latest descriptor that is known without the log.
    pub(crate) descriptor: Descriptor,
    /// The exact bytes of the first descriptor with its signatures.
    pub(crate) signed_descriptor: Vec<u8>,
    /// The exact bytes of the first layout with its signature.
    pub(crate) signed_layout: Vec<u8>,
}

impl Records {
    /// Reads and verifies the configured files, including any successor descriptors.
    pub(crate) fn read(config: &Config) -> Result<Self, GroupError> {
        let (descriptor_path, layout_path) = (&config.descriptor, &config.layout);
        let signed_descriptor = read_bounded(descriptor_path)?;
        let path = || descriptor_path.clone();
        let signed: SignedDescriptor = decode("signed descriptor", &signed_descriptor)
            .map_err(|source| GroupError::Malformed { path: path(), source })?;
        let (cluster, descriptor) = signed
            .verify_first(None)
            .map_err(|source| GroupError::Descriptor { path: path(), source })?;
        let signed_layout = read_bounded(layout_path)?;
        Layout::verify(&signed_layout, &cluster, &descriptor.administrators)
            .map_err(|source| GroupError::Layout { path: layout_path.clone(), source })?;
        let first = descriptor.clone();
        let mut descriptor = descriptor;
        let joined = Some(config.joined_file()).filter(|path| path.exists());
        for path in joined.iter().chain(&config.successors) {
            descriptor = follow_file(path, &cluster, descriptor)?;
        }
        Ok(Self { cluster, first, descriptor, signed_descriptor, signed_layout })
    }
}

impl Records {
    /// Whether the group ever had a single member: at bootstrap, or after a recovery.
    pub(crate) fn was_alone(&self) -> bool {
        self.first.members.len() == 1 || Recovery::between(&self.first, &self.descriptor).is_some()
    }

    /// Checks that the latest descriptor known without the log lists this process.
    pub(crate) fn check_listed(&self, identity: &ProcessIdentity) -> Result<(), GroupError> {
        listed_member_id(&self.descriptor, identity).map(|_| ())
    }
}

/// The cluster ID and the latest descriptor in the configured files.
pub fn known_descriptor(config: &Config) -> Result<(ClusterId, Descriptor), GroupError> {
    Records::read(config).map(|records| (records.cluster, records.descriptor))
}

fn listed_member_id(
    descriptor: &Descriptor,
    identity: &ProcessIdentity,
) -> Result<MemberId, GroupError> {
    use coffer_model::signing::Signer as _;
    let (member, key) = (member_id(identity), identity.public_key());
    if descriptor.member_key(member) == Some(key) {
        Ok(member)
    } else {
        Err(GroupError::NotAMember { member, key })
    }
}

/// The current descriptor in the store, or `None` before bootstrap.
pub(crate) fn latest_descriptor(tables: &impl Tables) -> Result<Option<Descriptor>, TableError> {
    let Some(signed) = query::descriptor(tables)? else { return Ok(None) };
    let damaged = |error: Malformed| TableError(error.to_string());
    let signed: SignedDescriptor = decode("signed descriptor", &signed).map_err(damaged)?;
    // The signatures were verified before the descriptor was stored.
    decode("descriptor", &signed.bytes).map(Some).map_err(damaged)
}

/// Follows the descriptor chain in a file, skipping known descriptors, and returns the last.
fn follow_file(
    path: &Path,
    cluster: &ClusterId,
    first: Descriptor,
) -> Result<Descriptor, GroupError> {
    let malformed = |source| GroupError::Malformed { path: path.to_owned(), source };
    let successors: Vec<Vec<u8>> =
        decode("list of descriptors", &read_bounded(path)?).map_err(malformed)?;
    first
        .follow(cluster, &successors)
        .map_err(|source| GroupError::Descriptor { path: path.to_owned(), source })
}

fn read_bounded(path: &Path) -> Result<Vec<u8>, GroupError> {
    let failed = |source| GroupError::Read { path: path.to_owned(), source };
    if std::fs::metadata(path).map_err(failed)?.len() > FILE_BYTES_MAX {
        let reason = "it is longer than 16 MiB";
        return Err(failed(std::io::Error::new(std::io::ErrorKind::FileTooLarge, reason)));
    }
    std::fs::read(path).map_err(failed)
}

/// A caller that the descriptor lists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Process {
    Member(MemberId),
    Node(NodeId),
}

/// The current membership and this member's identity.
pub(crate) struct Group {
    pub(crate) records: Records,
    pub(crate) identity: Arc<ProcessIdentity>,
    pub(crate) me: MemberId,
    pub(crate) clock: Clock,
    current: RwLock<Current>,
}

#[derive(Clone)]
struct Current {
    descriptor: Arc<Descriptor>,
    /// Members removed from the descriptor but still in the Raft group. They are needed to commit their own removal.
    leaving: Arc<[Member]>,
}

impl Group {
    /// Builds the group from the descriptor files, or from `latest`, the descriptor in the store, if that is newer.
    pub(crate) fn new(
        records: Records,
        latest: Option<Descriptor>,
        identity: ProcessIdentity,
    ) -> Result<Self, GroupError> {
        let descriptor = latest
            .filter(|latest| latest.number > records.descriptor.number)
            .unwrap_or_else(|| records.descriptor.clone());
        let me = listed_member_id(&descriptor, &identity)?;
        let current = Current { descriptor: Arc::new(descriptor), leaving: Arc::new([]) };
        let (identity, current) = (Arc::new(identity), RwLock::new(current));
        Ok(Self { records, identity, me, clock: Clock::new(), current })
    }

    pub(crate) const fn cluster(&self) -> ClusterId {
        self.records.cluster
    }

    /// The latest descriptor this member knows.
    pub(crate) fn descriptor(&self) -> Arc<Descriptor> {
        Arc::clone(&self.read().descriptor)
    }

    /// Adopts a newer descriptor and updates the list of leaving members. Returns whether anything changed.
    pub(crate) fn follow(&self, latest: Option<Descriptor>, in_raft: &BTreeSet<u64>) -> bool {
        let mut current = self.current.write();
        let known: Vec<Member> =
            current.descriptor.members.iter().chain(current.leaving.iter()).cloned().collect();
        let descriptor = match latest {
            Some(latest) if latest.number > current.descriptor.number => Arc::new(latest),
            _ => Arc::clone(&current.descriptor),
        };
        let leaving: Arc<[Member]> = known
            .into_iter()
            .filter(|member| {
                in_raft.contains(&member.id.as_u64()) && descriptor.member_key(member.id).is_none()
            })
            .collect();
        let changed = descriptor.number != current.descriptor.number || leaving != current.leaving;
        *current = Current { descriptor, leaving };
        changed
    }

    /// Finds a member, including one that is leaving.
    pub(crate) fn member(&self, id: MemberId) -> Option<Member> {
        self.all().into_iter().find(|member| member.id == id)
    }

    /// The other members, including those that are leaving.
    pub(crate) fn others(&self) -> Vec<Member> {
        self.all().into_iter().filter(|member| member.id != self.me).collect()
    }

    fn all(&self) -> Vec<Member> {
        let current = self.read().clone();
        current.descriptor.members.iter().chain(current.leaving.iter()).cloned().collect()
    }

    fn read(&self) -> parking_lot::RwLockReadGuard<'_, Current> {
        self.current.read()
    }

    /// Resolves a certificate to a server in the descriptor. A certificate alone grants no access.
    pub(crate) fn process(&self, peer: &ProcessId) -> Option<Process> {
        if let Some(id) = member_of_process(peer) {
            return self.member(id).map(|_| Process::Member(id));
        }
        let id = NodeId::from_bytes(*peer.id());
        let known = peer.role() == STORAGE_ROLE && self.descriptor().node_key(id).is_some();
        known.then_some(Process::Node(id))
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group")
            .field("cluster", &self.records.cluster)
            .field("me", &self.me)
            .finish_non_exhaustive()
    }
}
