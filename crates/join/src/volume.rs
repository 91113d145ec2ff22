//! Prepares the volume of a new storage node or metadata member, without the code that runs one.

use std::io;
use std::path::Path;

use coffer_model::id::{MemberId, NodeId};
use coffer_model::signing::{PublicKey, Signer};
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use coffer_service::tls::identity::{IdentityError, ProcessIdentity};

/// The role of a metadata member, in its identity and its certificate.
pub const METADATA: &str = "metadata";
pub const STORAGE: &str = "storage";
/// The directory on a storage node's volume that holds the descriptors after the first.
pub const DESCRIPTORS: &str = "descriptors";

/// Creates a member's identity, so that an administrator can name it in the descriptor. Idempotent.
pub fn init_member(data_dir: &Path) -> Result<(MemberId, PublicKey), IdentityError> {
    let identity = ProcessIdentity::load_or_create(data_dir, METADATA, None)?;
    Ok((MemberId::of_volume(identity.id()), identity.public_key()))
}

/// Creates a storage node's identity. Idempotent.
pub fn init_node(data_dir: &Path) -> Result<(NodeId, PublicKey), IdentityError> {
    let identity = ProcessIdentity::load_or_create(data_dir, STORAGE, None)?;
    Ok((NodeId::from_bytes(*identity.id()), identity.public_key()))
}

/// Stores the descriptors after the first on the volume of a storage node, which verifies them when it starts.
pub fn install_descriptors(data_dir: &Path, successors: &[Vec<u8>]) -> io::Result<()> {
    let folder = data_dir.join(DESCRIPTORS);
    create_private_dir(&folder)?;
    for (number, signed) in (1..).zip(successors) {
        write_atomically(&folder.join(descriptor_name(number)), signed, PRIVATE_FILE)?;
    }
    Ok(())
}

/// The file name of a descriptor in [`DESCRIPTORS`].
pub fn descriptor_name(number: u64) -> String {
    format!("{number:016}")
}
