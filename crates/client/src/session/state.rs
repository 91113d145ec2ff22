//! Session state saved between commands, and the file that stores it.
//!
//! The file holds keys that decrypt the user's tree. It must therefore be on a memory file system, and it and its
//! directory must be accessible only to the user. Any other location is rejected.
//!
//! ```text
//! file = format: u8 = 2 ‖ length: u32 LE ‖ borsh of Fields ‖ length: u32 LE ‖ secrets
//! ```
//!
//! A login does not revoke the session that it replaces, because running commands still use it. The file `NAME.replaced`
//! has the borsh list of such sessions' certificates, which are not secret, so that logging out can revoke them too.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_crypto::session::{GatewaySession, SessionSecrets};
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::object::{LeafHash, VaultLeaf};
use coffer_model::session::SignedCertificate;
use coffer_model::signing::PublicKey;
use coffer_model::time::LogTime;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use rustix::fs::OFlags;
use rustix::process::geteuid;
use zeroize::Zeroizing;

use crate::transport::pinning::Pinned;
use crate::types::error::ClientError;

/// Format 1 is not read: sessions last at most 12 hours, so the user simply logs in again.
const FORMAT: u8 = 2;
const STATE_BYTES_MAX: u64 = 4 << 20;
/// Limit on the replaced sessions that are remembered. Only scripts exceed it in 12 hours.
const REPLACED_MAX: usize = 256;
/// `statfs` magic numbers of memory file systems.
const TMPFS_MAGIC: i64 = 0x0102_1994;
const RAMFS_MAGIC: i64 = 0x8584_58f6;

/// Everything a logged-in session needs. It holds secrets and cannot be printed or copied.
pub struct SessionState {
    pub(crate) pinned: Pinned,
    pub(crate) principal: PrincipalId,
    pub(crate) name: UserName,
    /// The root inode of the user's home.
    pub(crate) home: InodeId,
    pub(crate) identity: PublicKey,
    pub(crate) certificate: SignedCertificate,
    /// The home's access list when the session began.
    pub(crate) vault: VaultLeaf,
    pub(crate) vault_hash: LeafHash,
    pub(crate) secrets: SessionSecrets,
}

#[derive(BorshSerialize, BorshDeserialize)]
struct Fields {
    pinned: Pinned,
    principal: PrincipalId,
    name: UserName,
    home: InodeId,
    identity: PublicKey,
    certificate: SignedCertificate,
    vault: VaultLeaf,
    vault_hash: LeafHash,
}

impl SessionState {
    pub fn cluster(&self) -> ClusterId {
        self.pinned.cluster
    }

    /// The server the session was opened through.
    pub fn server(&self) -> &str {
        &self.pinned.server
    }

    /// Sets the gateway addresses of the same cluster: comma-separated `host:port`. Certificates must be valid for
    /// `server_name`, or else for each gateway's host.
    pub fn reach(&mut self, server: &str, server_name: Option<&str>) {
        server.clone_into(&mut self.pinned.server);
        self.pinned.server_name = server_name.unwrap_or_default().to_owned();
    }

    pub fn name(&self) -> &UserName {
        &self.name
    }

    /// The session's expiry, in log time.
    pub fn expires(&self) -> LogTime {
        self.certificate.certificate.expires
    }

    /// The part of the session that is stored for gateway custody.
    pub(crate) fn to_kept(&self) -> GatewaySession {
        let (name, certificate) = (self.name.clone(), self.certificate.clone());
        GatewaySession::of(&self.secrets, name, self.home, self.identity, certificate)
    }

    fn encode(&self) -> Zeroizing<Vec<u8>> {
        let secrets = self.secrets.to_secret_bytes();
        let fields = (
            (&self.pinned, &self.principal, &self.name, &self.home),
            (&self.identity, &self.certificate, &self.vault, &self.vault_hash),
        );
        let fields = borsh::to_vec(&fields).unwrap_or_default();
        // The buffer has its final size from the start, so no copy of the secrets is left behind.
        let mut bytes = Zeroizing::new(Vec::with_capacity(9 + fields.len() + secrets.len()));
        bytes.push(FORMAT);
        for part in [fields.as_slice(), &secrets] {
            let length = u32::try_from(part.len()).unwrap_or(u32::MAX);
            bytes.extend_from_slice(&length.to_le_bytes());
            bytes.extend_from_slice(part);
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (format, rest) = bytes.split_first()?;
        if *format != FORMAT {
            return None;
        }
        let (fields, rest) = part(rest)?;
        let (secrets, rest) = part(rest)?;
        if !rest.is_empty() {
            return None;
        }
        let fields: Fields = borsh::from_slice(fields).ok()?;
        let secrets = SessionSecrets::from_secret_bytes(secrets).ok()?;
        let Fields { pinned, principal, name, home, identity, certificate, vault, vault_hash } =
            fields;
        Some(Self {
            pinned,
            principal,
            name,
            home,
            identity,
            certificate,
            vault,
            vault_hash,
            secrets,
        })
    }
}

fn part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)
}

fn is_of_user(signed: &SignedCertificate, state: &SessionState) -> bool {
    (signed.certificate.cluster, signed.certificate.principal) == (state.cluster(), state.principal)
}

/// The location of a saved session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionFile {
    path: PathBuf,
}

impl SessionFile {
    /// The default location of the session `name`: in `$XDG_RUNTIME_DIR/coffer`, or in `/dev/shm/coffer-<uid>` if there
    /// is no runtime directory.
    pub fn standard(name: &str) -> Result<Self, ClientError> {
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
        if name.is_empty() || name.len() > 64 || !name.chars().all(plain) {
            return Err(ClientError::Invalid {
                what: "invalid session name: use 1 to 64 letters, digits, `_` or `-`".to_owned(),
            });
        }
        let runtime = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        let dir = match runtime.filter(|path| path.is_absolute() && path.is_dir()) {
            Some(runtime) => runtime.join("coffer"),
            None => PathBuf::from(format!("/dev/shm/coffer-{}", geteuid().as_raw())),
        };
        Ok(Self { path: dir.join(name) })
    }

    /// A session file at a custom path. Its directory is created if missing, and must pass the same safety checks.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the file's nearest existing ancestor is on a memory file system.
    pub fn is_in_memory(&self) -> bool {
        let existing = self.path.ancestors().skip(1).find(|ancestor| ancestor.is_dir());
        existing
            .and_then(|ancestor| rustix::fs::statfs(ancestor).ok())
            .is_some_and(|info| matches!(info.f_type, TMPFS_MAGIC | RAMFS_MAGIC))
    }

    /// Creates the directory and checks that it is safe, so that a login can fail before it starts.
    pub fn prepare(&self) -> Result<(), ClientError> {
        let dir = self.dir()?;
        match DirBuilder::new().mode(0o700).create(dir) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(ClientError::local("make", dir, error)),
        }
        check_directory(dir)
    }

    /// Saves a login. Returns the user of a replaced session that stays open and that logging out will not revoke.
    pub fn save(&self, state: &SessionState) -> Result<Option<UserName>, ClientError> {
        self.prepare()?;
        let write = |path: &Path, bytes: &[u8]| {
            write_atomically(path, bytes, PRIVATE_FILE)
                .map_err(|error| ClientError::local("write", path, error))
        };
        let is_open = |it: &SignedCertificate| {
            *it != state.certificate
                && it.certificate.expires > state.certificate.certificate.issued
        };
        let previous = self.load().ok().filter(|previous| is_open(&previous.certificate));
        let mut replaced = self.replaced(state);
        replaced.retain(is_open);
        let left_open = match previous {
            Some(it) if is_of_user(&it.certificate, state) && replaced.len() < REPLACED_MAX => {
                replaced.push(it.certificate);
                None
            }
            previous => previous.map(|previous| previous.name),
        };
        if !replaced.is_empty() {
            write(&self.replaced_path(), &coffer_model::encoding::encode(&replaced))?;
        }
        write(&self.path, &state.encode())?;
        Ok(left_open)
    }

    /// The sessions of the same user that `state` has replaced in this file.
    pub fn replaced(&self, state: &SessionState) -> Vec<SignedCertificate> {
        let bytes = fs::read(self.replaced_path()).unwrap_or_default();
        let mut replaced: Vec<SignedCertificate> = borsh::from_slice(&bytes).unwrap_or_default();
        replaced.retain(|certificate| is_of_user(certificate, state));
        replaced
    }

    fn replaced_path(&self) -> PathBuf {
        self.path.with_added_extension("replaced")
    }

    /// Reads the session. Fails with [`ClientError::NotLoggedIn`] if there is none.
    pub fn load(&self) -> Result<SessionState, ClientError> {
        let dir = self.dir()?;
        if !dir.exists() {
            return Err(ClientError::NotLoggedIn);
        }
        check_directory(dir)?;
        let Some(mut file) = self.open()? else { return Err(ClientError::NotLoggedIn) };
        let local = |error| ClientError::local("read", &self.path, error);
        let length = file.metadata().map_err(local)?.len().min(STATE_BYTES_MAX);
        let capacity = usize::try_from(length).unwrap_or_default();
        let mut bytes = Zeroizing::new(vec![0; capacity]);
        file.read_exact(&mut bytes).map_err(local)?;
        SessionState::decode(&bytes).ok_or_else(|| ClientError::UnsafeSessionFile {
            path: self.path.clone(),
            why: "the file is corrupt or from a different version of Coffer; log out and log in again"
                .to_owned(),
        })
    }

    /// Overwrites and removes the session, if there is one.
    pub fn wipe(&self) -> Result<(), ClientError> {
        let local = |error| ClientError::local("wipe", &self.path, error);
        let _ = fs::remove_file(self.replaced_path());
        let opened = OpenOptions::new().write(true).custom_flags(nofollow()).open(&self.path);
        match opened {
            Ok(mut file) => {
                let length = file.metadata().map_err(local)?.len();
                let zeros =
                    vec![0; usize::try_from(length.min(STATE_BYTES_MAX)).unwrap_or_default()];
                file.write_all(&zeros).map_err(local)?;
                fs::remove_file(&self.path).map_err(local)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(local(error)),
        }
    }

    fn dir(&self) -> Result<&Path, ClientError> {
        self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).ok_or_else(|| {
            ClientError::UnsafeSessionFile {
                path: self.path.clone(),
                why: "it has no parent directory".to_owned(),
            }
        })
    }

    fn open(&self) -> Result<Option<File>, ClientError> {
        let unsafe_file = |why: &str| ClientError::UnsafeSessionFile {
            path: self.path.clone(),
            why: why.to_owned(),
        };
        let file = match OpenOptions::new().read(true).custom_flags(nofollow()).open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error()) => {
                return Err(unsafe_file("it is a symbolic link"));
            }
            Err(error) => return Err(ClientError::local("open", &self.path, error)),
        };
        let info =
            file.metadata().map_err(|error| ClientError::local("stat", &self.path, error))?;
        if !info.is_file() {
            return Err(unsafe_file("it is not a regular file"));
        }
        if info.uid() != geteuid().as_raw() {
            return Err(unsafe_file("it is owned by another user"));
        }
        if info.permissions().mode() & 0o077 != 0 {
            return Err(unsafe_file("it is accessible to other users; set its mode to 0600"));
        }
        Ok(Some(file))
    }
}

fn nofollow() -> i32 {
    OFlags::NOFOLLOW.bits().cast_signed()
}

/// Checks that a directory is on a memory file system and accessible only to the user.
fn check_directory(dir: &Path) -> Result<(), ClientError> {
    let unsafe_dir =
        |why: &str| ClientError::UnsafeSessionFile { path: dir.to_owned(), why: why.to_owned() };
    let local = |error| ClientError::local("stat", dir, error);
    let info = fs::symlink_metadata(dir).map_err(local)?;
    if !info.is_dir() {
        return Err(unsafe_dir("it is not a directory"));
    }
    if info.uid() != geteuid().as_raw() {
        return Err(unsafe_dir("it is owned by another user"));
    }
    if info.permissions().mode() & 0o077 != 0 {
        return Err(unsafe_dir("it is accessible to other users; set its mode to 0700"));
    }
    let file_system = rustix::fs::statfs(dir).map_err(|error| local(error.into()))?;
    if !matches!(file_system.f_type, TMPFS_MAGIC | RAMFS_MAGIC) {
        return Err(unsafe_dir(
            "it is not on a memory file system, and keys must not be written to disk; set XDG_RUNTIME_DIR to \
             a directory on a tmpfs",
        ));
    }
    Ok(())
}
