//! One file of a backup, written and read as a stream.
//!
//! ```text
//! file  = "COFFERBK" ‖ version u16 ‖ part(header) ‖ MAC of all before ‖ part(record)… ‖ part(end) ‖ BLAKE3 of all before ‖ its MAC
//! part  = length u32 ‖ bytes; the length of the end has its highest bit set
//! ```
//!
//! Records and the end, which is empty, are encrypted. Each is bound to the header and to its position.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_crypto::backup::{BackupKey, FileCipher, Recipient};
use coffer_crypto::plaintext::Plaintext;
use coffer_login::{BackupSecret, Purpose};
use coffer_model::backup::BackupPoint;
use coffer_model::encoding::{decode, encode};
use coffer_model::id::ClusterId;
use object_store::buffered::BufReader;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use tokio::io::AsyncReadExt as _;

use crate::destination::Destination;
use crate::error::{BackupError, storage};
use crate::output::Output;

const MAGIC: &[u8; 8] = b"COFFERBK";
const VERSION: u16 = 1;
const END: u32 = 1 << 31;
/// Maximum size of a part. Large enough for any record, which fits into one gRPC message.
const PART_BYTES_MAX: u32 = 8 << 20;
/// The checksum and its MAC.
const TRAILER_BYTES: usize = 64;
const READ_BYTES: usize = 8 << 20;
/// Read buffer size when only the header is needed. Enough for most headers.
const HEADER_READ_BYTES: usize = 4096;

/// The length of the end, which is an encrypted empty record.
static END_BYTES: LazyLock<usize> =
    LazyLock::new(|| FileCipher::generate().encrypt(&[], &[]).len());

/// The kind of a backup file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub(crate) enum Content {
    State,
    Changes,
    Chunks,
}

#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub(crate) struct Header {
    pub(crate) cluster: ClusterId,
    /// The file's own path, so that a rename is detected.
    name: String,
    pub(crate) content: Content,
    /// The state after applying the file; for a pack, a state whose feed includes its chunks.
    pub(crate) point: BackupPoint,
    /// Each recipient, and the file's key encrypted to it.
    keys: Vec<([u8; 32], Vec<u8>)>,
}

impl Header {
    pub(crate) fn has_recipients(&self, recipients: &[Recipient]) -> bool {
        let stored: BTreeSet<_> = self.keys.iter().map(|(recipient, _)| recipient).collect();
        stored == recipients.iter().map(Recipient::as_bytes).collect()
    }

    /// Returns the file key as it is encrypted to `key`, or fails if the file is for other keys.
    pub(crate) fn check_key(&self, key: &BackupKey) -> Result<&[u8], BackupError> {
        let own_recipient = key.recipient();
        let own = self.keys.iter().find(|(recipient, _)| recipient == own_recipient.as_bytes());
        own.map(|(_, wrapped)| &wrapped[..]).ok_or_else(|| {
            let recipients: Vec<String> =
                self.keys.iter().map(|(it, _)| Recipient::from_bytes(*it).to_string()).collect();
            BackupError::WrongKey { file: self.name.clone(), recipients: recipients.join(" and ") }
        })
    }
}

/// The destination and keys for writing backup files.
#[derive(Clone)]
pub(crate) struct WriteContext {
    pub(crate) destination: Destination,
    pub(crate) cluster: ClusterId,
    pub(crate) secret: Arc<BackupSecret>,
    pub(crate) recipients: Vec<Recipient>,
}

fn context(header: &blake3::Hash, number: u64, is_end: bool) -> Vec<u8> {
    encode(&(header.as_bytes(), number, is_end))
}

/// Writes one file, which becomes visible only when complete and durable.
pub(crate) struct Writer {
    out: Output,
    hasher: blake3::Hasher,
    header: blake3::Hash,
    cipher: FileCipher,
    records: u64,
}

impl WriteContext {
    /// Writes a file with the records that `fill` adds. Returns its size.
    pub(crate) async fn write(
        &self,
        name: &Path,
        (content, point): (Content, BackupPoint),
        fill: impl AsyncFnOnce(&mut Writer) -> Result<(), BackupError>,
    ) -> Result<u64, BackupError> {
        let cipher = FileCipher::generate();
        let wrap = |recipient: &Recipient| {
            let invalid =
                |_| BackupError::Destination(format!("{recipient} is not a usable public key"));
            Ok((*recipient.as_bytes(), cipher.wrap(recipient).map_err(invalid)?))
        };
        let keys = self.recipients.iter().map(wrap).collect::<Result<_, BackupError>>()?;
        let header =
            encode(&Header { cluster: self.cluster, name: name.to_string(), content, point, keys });
        let start = encode(&(MAGIC, VERSION, header));
        self.destination.ensure_present().await?;
        let (out, hasher) =
            (Output::new(self.destination.clone(), name.clone()), blake3::Hasher::new());
        let mut writer = Writer { out, hasher, header: blake3::hash(&start), cipher, records: 0 };
        let written = async {
            writer.put([&start[..], &self.secret.mac(Purpose::Header, &start)].concat()).await?;
            fill(&mut writer).await?;
            writer.part(&[], true).await?;
            let hash = writer.hasher.finalize();
            writer
                .put([*hash.as_bytes(), self.secret.mac(Purpose::File, hash.as_bytes())].concat())
                .await?;
            writer.out.finish().await
        };
        if let Err(error) = written.await {
            writer.out.abort().await;
            return Err(error);
        }
        Ok(writer.hasher.count())
    }
}

impl Writer {
    pub(crate) async fn record(&mut self, record: &[u8]) -> Result<(), BackupError> {
        self.part(record, false).await
    }

    async fn part(&mut self, record: &[u8], is_end: bool) -> Result<(), BackupError> {
        let encrypted = self.cipher.encrypt(&context(&self.header, self.records, is_end), record);
        self.records += 1;
        let length = u32::try_from(encrypted.len()).ok().filter(|length| *length <= PART_BYTES_MAX);
        let length = length.ok_or("a record is too large").map_err(storage("write"))?;
        self.put((length | if is_end { END } else { 0 }).to_le_bytes().to_vec()).await?;
        self.put(encrypted).await
    }

    async fn put(&mut self, bytes: Vec<u8>) -> Result<(), BackupError> {
        self.hasher.update(&bytes);
        self.out.put(bytes.into()).await
    }
}

/// Reads a file after its header. Integrity is not verified until the end is reached.
pub(crate) struct Reader {
    pub(crate) header: Header,
    input: Input,
    header_hash: blake3::Hash,
    secret: Option<Arc<BackupSecret>>,
    cipher: Option<FileCipher>,
    records: u64,
}

struct Input {
    name: String,
    reader: BufReader,
    hasher: blake3::Hasher,
    size: u64,
}

impl Input {
    fn damaged(&self, why: &'static str) -> BackupError {
        BackupError::Damaged { file: self.name.clone(), why }
    }

    async fn take(&mut self, length: u32) -> Result<Vec<u8>, BackupError> {
        if length > PART_BYTES_MAX || self.hasher.count() + u64::from(length) > self.size {
            return Err(self.damaged("it is truncated"));
        }
        let mut bytes = vec![0; length as usize];
        self.reader.read_exact(&mut bytes).await.map_err(storage("read"))?;
        self.hasher.update(&bytes);
        Ok(bytes)
    }

    async fn length(&mut self) -> Result<u32, BackupError> {
        decode("length", &self.take(4).await?).map_err(|_| self.damaged("it is truncated"))
    }
}

impl Reader {
    /// Opens a file. With the `secret`, it is also authenticated.
    pub(crate) async fn open(
        from: &Destination,
        file: &ObjectMeta,
        secret: Option<&Arc<BackupSecret>>,
    ) -> Result<Self, BackupError> {
        Self::with_capacity(from, file, secret, READ_BYTES).await
    }

    pub(crate) async fn header(
        from: &Destination,
        file: &ObjectMeta,
        secret: Option<&Arc<BackupSecret>>,
    ) -> Result<Header, BackupError> {
        Ok(Self::with_capacity(from, file, secret, HEADER_READ_BYTES).await?.header)
    }

    /// Checks that a file has a valid header and is not truncated, without reading its records.
    pub(crate) async fn ends(
        from: &Destination,
        file: &ObjectMeta,
        secret: Option<&Arc<BackupSecret>>,
    ) -> Result<Header, BackupError> {
        let reader = Self::with_capacity(from, file, secret, HEADER_READ_BYTES).await?;
        if file.size <= HEADER_READ_BYTES as u64 {
            return reader.finish().await;
        }
        let tail_bytes = size_of::<u32>() + *END_BYTES + TRAILER_BYTES;
        let tail = from.store.get_range(&file.location, file.size - tail_bytes as u64..file.size);
        let tail = tail.await.map_err(storage("read"))?;
        let has_end = tail.first_chunk().is_some_and(|length| {
            u64::from(u32::from_le_bytes(*length) ^ END) == *END_BYTES as u64
        });
        let Some(trailer) = tail.last_chunk::<TRAILER_BYTES>().filter(|_| has_end) else {
            return Err(reader.input.damaged("it is truncated"));
        };
        let (checksum, mac) = trailer.split_at(blake3::OUT_LEN);
        if secret.is_some_and(|secret| !secret.verifies(Purpose::File, checksum, mac)) {
            return Err(reader.input.damaged("it was altered"));
        }
        Ok(reader.header)
    }

    async fn with_capacity(
        from: &Destination,
        file: &ObjectMeta,
        secret: Option<&Arc<BackupSecret>>,
        capacity: usize,
    ) -> Result<Self, BackupError> {
        let reader = BufReader::with_capacity(Arc::clone(&from.store), file, capacity);
        let mut input = Input {
            name: file.location.to_string(),
            reader,
            hasher: blake3::Hasher::new(),
            size: file.size,
        };
        if input.take(8).await? != MAGIC {
            return Err(input.damaged("it is not a backup file"));
        }
        if input.take(2).await? != VERSION.to_le_bytes() {
            return Err(BackupError::Newer(input.name));
        }
        let length = input.length().await?;
        let header = input.take(length).await?;
        let (header_hash, start) = (input.hasher.finalize(), encode(&(MAGIC, VERSION, &header)));
        let mac = input.take(32).await?;
        let header: Header =
            decode("header", &header).map_err(|_| input.damaged("its header is invalid"))?;
        if secret.is_some_and(|secret| !secret.verifies(Purpose::Header, &start, &mac)) {
            return Err(BackupError::Foreign(input.name));
        }
        if header.name != input.name {
            return Err(input.damaged("it was renamed or moved"));
        }
        Ok(Self { header, input, header_hash, secret: secret.cloned(), cipher: None, records: 0 })
    }

    /// Unwraps the file key, so that further records are decrypted.
    pub(crate) fn unlock(&mut self, key: &BackupKey) -> Result<(), BackupError> {
        let wrapped = self.header.check_key(key)?;
        self.cipher = Some(
            key.unwrap_cipher(wrapped)
                .map_err(|_| self.input.damaged("its key cannot be decrypted"))?,
        );
        Ok(())
    }

    /// Returns the next record, which is empty unless unlocked, or `None` once the trailer is verified.
    pub(crate) async fn next(&mut self) -> Result<Option<Plaintext>, BackupError> {
        let length = self.input.length().await?;
        let (is_end, encrypted) = (length & END != 0, self.input.take(length & !END).await?);
        let context = context(&self.header_hash, self.records, is_end);
        self.records += 1;
        let record = self
            .cipher
            .as_ref()
            .map_or(Ok(Vec::new().into()), |cipher| cipher.decrypt(&context, &encrypted));
        let record = record.map_err(|_| self.input.damaged("a record cannot be decrypted"))?;
        if !is_end {
            return Ok(Some(record));
        }
        let hash = self.input.hasher.finalize();
        let (stored, mac) = (self.input.take(32).await?, self.input.take(32).await?);
        if hash != stored[..] || self.input.hasher.count() != self.input.size {
            return Err(self.input.damaged("its checksum does not match"));
        }
        if self
            .secret
            .as_ref()
            .is_some_and(|secret| !secret.verifies(Purpose::File, hash.as_bytes(), &mac))
        {
            return Err(self.input.damaged("it was altered"));
        }
        Ok(None)
    }

    /// Reads and verifies the rest.
    pub(crate) async fn finish(mut self) -> Result<Header, BackupError> {
        while self.next().await?.is_some() {}
        Ok(self.header)
    }
}
