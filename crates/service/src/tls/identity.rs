//! A server's identity: a random ID and an Ed25519 key, generated at first start and stored on its volume.
//!
//! The identity belongs to the volume, and a process holds the volume's lock while it uses it. An unreadable identity
//! is never regenerated, because the cluster would not recognise a new one.
//!
//! The file `identity`, version 1 (integers little-endian, 188 bytes):
//!
//! ```text
//!     0  magic      8  "COFFERID"
//!     8  version    2  1
//!    10  bound      1  0: belongs to no cluster yet, 1: belongs to the one below
//!    11  role len   1  1..=32
//!    12  role      32  ASCII, zero-padded
//!    44  id        16
//!    60  seed      32  of the Ed25519 key; secret
//!    92  cluster   32  zeroes while not bound
//!   124  public    32  the public key, to detect a damaged seed
//!   156  checksum  32  BLAKE3 of the preceding bytes
//! ```

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use coffer_model::id::ClusterId;
use coffer_model::signing::{Domain, PublicKey, Signature, Signer, signed_bytes};
use ed25519_dalek::{Signer as _, SigningKey};
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use zeroize::Zeroizing;

use crate::files::{PRIVATE_FILE, create_private_dir, remove_unfinished, write_atomically};
use crate::tls::process_id::ProcessId;

const FILE: &str = "identity";
/// The lock file that marks the volume as in use.
const LOCK_FILE: &str = "lock";

const MAGIC: &[u8; 8] = b"COFFERID";
const VERSION: u16 = 1;
const FILE_BYTES: usize = 188;
const ROLE_FIELD_BYTES: usize = 32;

/// Why a volume's identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("invalid role name {role:?}: use 1 to 32 lower-case letters, digits or '-'")]
    InvalidRole { role: String },
    #[error("the volume {} is in use by another process; give each process its own volume", dir.display())]
    Locked { dir: PathBuf },
    #[error(
        "the volume {} belongs to a {found}, not to a {expected}; give this process a volume of its own",
        dir.display()
    )]
    WrongRole {
        dir: PathBuf,
        /// The role of this process.
        expected: String,
        /// The role recorded on the volume.
        found: String,
    },
    #[error(
        "the volume {} belongs to cluster {found}, not to {expected}; mount the correct volume, fix the \
         configured cluster, or use an empty volume to join as a new server",
        dir.display()
    )]
    ForeignVolume {
        dir: PathBuf,
        /// The configured cluster.
        expected: ClusterId,
        /// The cluster that the volume is bound to.
        found: ClusterId,
    },
    #[error(
        "{} is damaged ({reason}) and was left unchanged; restore it from a backup, or replace this server \
         with one on an empty volume",
        path.display()
    )]
    Corrupt { path: PathBuf, reason: &'static str },
    #[error("{} has format version {found}, but this release supports only version {VERSION}; upgrade Coffer", path.display())]
    UnknownVersion { path: PathBuf, found: u16 },
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot get random bytes from the system for a new identity")]
    Random(#[source] getrandom::Error),
}

/// A server's ID and secret key. Holds the volume's lock.
pub struct ProcessIdentity {
    dir: PathBuf,
    peer: ProcessId,
    key: SigningKey,
    cluster: Mutex<Option<ClusterId>>,
    // Closing the file releases the lock.
    _lock: File,
}

impl ProcessIdentity {
    /// Locks the volume `dir` and loads its identity, creating one at first start.
    ///
    /// If `cluster` is given, an unbound volume is bound to it, and a volume of another cluster is rejected. The lock
    /// is held until the value is dropped.
    pub fn load_or_create(
        dir: &Path,
        role: &str,
        cluster: Option<&ClusterId>,
    ) -> Result<Self, IdentityError> {
        // Validate the role, with a placeholder ID, before writing anything.
        ProcessId::new(role, [0; 16])
            .map_err(|_| IdentityError::InvalidRole { role: role.to_owned() })?;
        create_private_dir(dir).map_err(io_error("create", dir))?;
        let lock = lock_volume(dir)?;
        let path = dir.join(FILE);
        // The lock guarantees that no other writer owns a temporary file.
        remove_unfinished(&path).map_err(io_error("remove temporary files next to", &path))?;
        let record = match fs::read(&path) {
            Ok(bytes) => Record::decode(&path, &Zeroizing::new(bytes))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let record = Record::random(role, cluster.copied())?;
                record.write(&path)?;
                record
            }
            Err(error) => return Err(io_error("read", &path)(error)),
        };
        if record.role != role {
            return Err(IdentityError::WrongRole {
                dir: dir.to_owned(),
                expected: role.to_owned(),
                found: record.role,
            });
        }
        let peer = ProcessId::new(role, record.id)
            .map_err(|_| IdentityError::InvalidRole { role: role.to_owned() })?;
        let identity = Self {
            dir: dir.to_owned(),
            peer,
            key: SigningKey::from_bytes(&record.seed),
            cluster: Mutex::new(record.cluster),
            _lock: lock,
        };
        if let Some(cluster) = cluster {
            identity.bind(cluster)?;
        }
        Ok(identity)
    }

    /// Reads the volume's ID without locking it. `None` before the first start or on any error, which
    /// [`Self::load_or_create`] reports.
    pub fn recorded(dir: &Path) -> Option<ProcessId> {
        let path = dir.join(FILE);
        let bytes = Zeroizing::new(fs::read(&path).ok()?);
        let record = Record::decode(&path, &bytes).ok()?;
        ProcessId::new(&record.role, record.id).ok()
    }

    /// Generates the contents of a new identity file.
    pub fn new_file(role: &str) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
        ProcessId::new(role, [0; 16])
            .map_err(|_| IdentityError::InvalidRole { role: role.to_owned() })?;
        Ok(Record::random(role, None)?.encode())
    }

    /// Reads the key in `dir` without locking, for read-only directories such as a mounted secret. The identity must
    /// have `role`.
    pub fn read_key(dir: &Path, role: &str) -> Result<ProcessKey, IdentityError> {
        let path = dir.join(FILE);
        let bytes = Zeroizing::new(fs::read(&path).map_err(io_error("read", &path))?);
        let record = Record::decode(&path, &bytes)?;
        if record.role != role {
            return Err(IdentityError::WrongRole {
                dir: dir.to_owned(),
                expected: role.to_owned(),
                found: record.role,
            });
        }
        Ok(ProcessKey(SigningKey::from_bytes(&record.seed)))
    }

    /// Permanently binds the volume to `cluster`. Idempotent; fails if it is bound to another.
    pub fn bind(&self, cluster: &ClusterId) -> Result<(), IdentityError> {
        let mut bound = self.cluster.lock();
        match *bound {
            Some(found) if found == *cluster => return Ok(()),
            Some(found) => {
                return Err(IdentityError::ForeignVolume {
                    dir: self.dir.clone(),
                    expected: *cluster,
                    found,
                });
            }
            None => {}
        }
        let record = Record {
            role: self.peer.role().to_owned(),
            id: *self.peer.id(),
            seed: Zeroizing::new(self.key.to_bytes()),
            cluster: Some(*cluster),
        };
        record.write(&self.dir.join(FILE))?;
        *bound = Some(*cluster);
        Ok(())
    }

    pub const fn id(&self) -> &[u8; 16] {
        self.peer.id()
    }

    pub fn role(&self) -> &str {
        self.peer.role()
    }

    /// The role and ID, as in the server's certificate.
    pub const fn process_id(&self) -> &ProcessId {
        &self.peer
    }

    /// The cluster that the volume is bound to, if any.
    pub fn cluster(&self) -> Option<ClusterId> {
        *self.cluster.lock()
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// A secret key read from an identity file. Zeroised on drop.
pub struct ProcessKey(SigningKey);

impl Signer for ProcessKey {
    fn public_key(&self) -> PublicKey {
        PublicKey::from_bytes(self.0.verifying_key().to_bytes())
    }

    fn sign(&self, domain: Domain, cluster: &ClusterId, bytes: &[u8]) -> Signature {
        Signature::from_bytes(self.0.sign(&signed_bytes(domain, cluster, bytes)).to_bytes())
    }
}

impl fmt::Debug for ProcessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProcessKey").field("public_key", &self.public_key()).finish_non_exhaustive()
    }
}

impl Signer for ProcessIdentity {
    fn public_key(&self) -> PublicKey {
        PublicKey::from_bytes(self.key.verifying_key().to_bytes())
    }

    fn sign(&self, domain: Domain, cluster: &ClusterId, bytes: &[u8]) -> Signature {
        Signature::from_bytes(self.key.sign(&signed_bytes(domain, cluster, bytes)).to_bytes())
    }
}

impl fmt::Debug for ProcessIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProcessIdentity")
            .field("peer", &self.peer)
            .field("public_key", &self.public_key())
            .field("cluster", &self.cluster())
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

fn lock_volume(dir: &Path) -> Result<File, IdentityError> {
    let path = dir.join(LOCK_FILE);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(PRIVATE_FILE)
        .open(&path)
        .map_err(io_error("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(IdentityError::Locked { dir: dir.to_owned() }),
        Err(error) => Err(io_error("lock", &path)(error.into())),
    }
}

/// The decoded identity file.
struct Record {
    role: String,
    id: [u8; 16],
    seed: Zeroizing<[u8; 32]>,
    cluster: Option<ClusterId>,
}

impl Record {
    fn random(role: &str, cluster: Option<ClusterId>) -> Result<Self, IdentityError> {
        let mut id = [0u8; 16];
        let mut seed = Zeroizing::new([0u8; 32]);
        getrandom::fill(&mut id).map_err(IdentityError::Random)?;
        getrandom::fill(&mut *seed).map_err(IdentityError::Random)?;
        Ok(Self { role: role.to_owned(), id, seed, cluster })
    }

    fn write(&self, path: &Path) -> Result<(), IdentityError> {
        write_atomically(path, &self.encode(), PRIVATE_FILE).map_err(io_error("write", path))
    }

    fn encode(&self) -> Zeroizing<Vec<u8>> {
        // The capacity is exact, so no reallocation leaves a copy of the seed behind.
        let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_BYTES));
        let role_len = u8::try_from(self.role.len()).expect("a role's length was checked");
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.push(u8::from(self.cluster.is_some()));
        bytes.push(role_len);
        bytes.extend_from_slice(self.role.as_bytes());
        bytes.resize(12 + ROLE_FIELD_BYTES, 0);
        bytes.extend_from_slice(&self.id);
        bytes.extend_from_slice(&*self.seed);
        bytes.extend_from_slice(&self.cluster.map_or([0; 32], |cluster| *cluster.as_bytes()));
        bytes.extend_from_slice(&SigningKey::from_bytes(&self.seed).verifying_key().to_bytes());
        let checksum = blake3::hash(&bytes);
        bytes.extend_from_slice(checksum.as_bytes());
        bytes
    }

    fn decode(path: &Path, bytes: &[u8]) -> Result<Self, IdentityError> {
        let corrupt = |reason| IdentityError::Corrupt { path: path.to_owned(), reason };
        let rest = bytes.strip_prefix(MAGIC).ok_or_else(|| corrupt("not an identity file"))?;
        let version = rest.get(..2).and_then(|version| version.try_into().ok());
        let version =
            u16::from_le_bytes(version.ok_or_else(|| corrupt("truncated before the version"))?);
        if version != VERSION {
            return Err(IdentityError::UnknownVersion { path: path.to_owned(), found: version });
        }
        let bytes: &[u8; FILE_BYTES] =
            bytes.try_into().map_err(|_| corrupt("wrong length for its version"))?;
        let (body, checksum) = bytes.split_at(FILE_BYTES - 32);
        if blake3::hash(body).as_bytes() != checksum {
            return Err(corrupt("checksum mismatch"));
        }
        // The checksum matches, but still validate every field.
        let role_len = usize::from(body[11]);
        let role = body[12..12 + ROLE_FIELD_BYTES]
            .get(..role_len)
            .and_then(|role| std::str::from_utf8(role).ok())
            .ok_or_else(|| corrupt("invalid role"))?;
        let seed = Zeroizing::new(field::<32>(body, 60));
        let cluster = match body[10] {
            0 => None,
            1 => Some(ClusterId::from_bytes(field(body, 92))),
            _ => return Err(corrupt("invalid cluster binding")),
        };
        if SigningKey::from_bytes(&seed).verifying_key().to_bytes() != field(body, 124) {
            return Err(corrupt("the public key does not match the secret key"));
        }
        Ok(Self { role: role.to_owned(), id: field(body, 44), seed, cluster })
    }
}

fn field<const N: usize>(body: &[u8], offset: usize) -> [u8; N] {
    body[offset..offset + N].try_into().expect("the range has the length of the array")
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |source| IdentityError::Io { action, path, source }
}

#[cfg(test)]
mod tests;
