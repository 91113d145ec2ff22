//! Reads a version's content. The manifest, verified against the signed root, maps slots to chunks. Each chunk is
//! verified against its ID and then decrypted. Read-ahead is bounded.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_crypto::chunk::{ChunkContext, open_chunk, seal_chunk};
use coffer_crypto::plaintext::Plaintext;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::InodeId;
use coffer_model::manifest::{self, SlotChunk};
use coffer_model::name::RemotePath;
use coffer_model::object::{HeadLeaf, Kind};
use coffer_proto::SLOTS_PER_QUERY;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tokio::sync::{Mutex, OwnedSemaphorePermit};

use crate::chunk::manifest::{bad_page, by_hash};
use crate::chunk::peers::{FileSources, PeerId};
use crate::chunk::transfer::Fetched;
use crate::file::download::count_download;
use crate::file::upload::class_bytes;
use crate::metadata::inode::{FileKeys, Found, open_version_info};
use crate::metadata::verify::{Checked, Vault};
use crate::namespace::resolve::SMALL_FILE_SLOTS;
use crate::session::Session;
use crate::session::reports::FailureKind;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Maximum slots of one file in flight. The session's download budget bounds their bytes.
pub(crate) const SLOTS_AHEAD: usize = 64;
/// Age at which a cached ticket is replaced. Tickets are valid for 60 s.
const TICKET_AGE_MAX: Duration = Duration::from_secs(40);
/// Maximum attempts to fetch a missing chunk, each with a new ticket.
const FETCH_ATTEMPTS: u32 = 4;
/// Maximum attempts if fresh tickets are rejected. An issuer with a wrong clock detects that within seconds.
const TICKET_REJECTED_ATTEMPTS: u32 = 6;
/// Backoff step between attempts, to allow for a node restart or a replica repair.
const FETCH_PAUSE: Duration = Duration::from_millis(500);

/// One version of a file, with its keys and decrypted metadata.
pub(crate) struct Content {
    pub(crate) inode: InodeId,
    /// The version number shown for the path, which continues from earlier files of the same name.
    pub(crate) number: u64,
    pub(crate) vault: Arc<Vault>,
    pub(crate) key: Arc<FileKeys>,
    pub(crate) head: HeadLeaf,
    pub(crate) length: u64,
    pub(crate) mtime_ns: i64,
    pub(crate) inline: Option<Plaintext>,
    /// The first slots, if the lookup returned them.
    first: Option<Arc<Range>>,
    /// Peers that may hold this version.
    pub(crate) sources: Option<Arc<FileSources>>,
}

/// The chunks of a range of slots, with their read ticket.
pub(crate) struct Range {
    from: u64,
    to: u64,
    slots: Vec<(u64, SlotChunk)>,
    ticket: Mutex<(Bytes, Instant)>,
}

/// The slots of the current range that remain to be fetched.
struct SlotQueue {
    range: Option<Arc<Range>>,
    /// The first slot of the next range.
    next: u64,
    slots: VecDeque<(u64, Option<SlotChunk>)>,
    /// The value of `FileSources::changes` when `slots` was last ordered.
    changes: u64,
}

/// A slot to read, with its download memory permit.
pub(crate) struct Job {
    pub(crate) slot: u64,
    chunk: Option<SlotChunk>,
    range: Arc<Range>,
    permit: Option<OwnedSemaphorePermit>,
}

/// A decrypted slot. `plaintext` is `None` for a hole.
pub(crate) struct DecryptedSlot {
    pub(crate) slot: u64,
    pub(crate) plaintext: Option<Plaintext>,
    /// Released when the plaintext is dropped.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Content {
    /// Decrypts the metadata of a verified version.
    pub(crate) fn open(
        session: &Session,
        found: &Found,
        head: &Checked<HeadLeaf>,
        path: &str,
    ) -> Result<Self, ClientError> {
        let key =
            found.file_keys().ok_or_else(|| ClientError::IsADirectory { what: path.to_owned() })?;
        let inode = found.inode();
        let info = open_version_info(&session.connection().cluster, inode, key, head)?;
        Ok(Self {
            inode,
            number: found.versions_before + head.leaf.version,
            vault: Arc::clone(&found.vault),
            key: Arc::clone(key),
            head: head.leaf.clone(),
            length: info.length,
            mtime_ns: info.mtime_ns,
            inline: info.inline,
            first: None,
            sources: None,
        })
    }

    /// Opens a file's current version, with any slots that the lookup returned.
    pub(crate) fn current(
        session: &Session,
        found: &Found,
        path: &str,
    ) -> Result<Self, ClientError> {
        // Fail early if the item is not shared with the user: the response then has no version.
        found.secret.keys()?;
        let head = found.head.as_ref();
        let head = head.ok_or_else(|| match found.kind() {
            Kind::Directory => ClientError::IsADirectory { what: path.to_owned() },
            _ => ClientError::tampered("a file has no version"),
        })?;
        let mut content = Self::open(session, found, head, path)?;
        if !found.ticket.is_empty() {
            let to = SMALL_FILE_SLOTS.min(content.head.slots);
            content.first =
                Some(Range::read(&content.head, 0, to, &found.pages, found.ticket.clone())?);
        }
        Ok(content)
    }

    /// A copy without the inline content, for reading slots.
    pub(crate) fn without_inline(&self) -> Self {
        Self {
            inode: self.inode,
            number: self.number,
            vault: Arc::clone(&self.vault),
            key: Arc::clone(&self.key),
            head: self.head.clone(),
            length: self.length,
            mtime_ns: self.mtime_ns,
            inline: None,
            first: self.first.clone(),
            sources: self.sources.clone(),
        }
    }

    /// How many bytes of a slot belong to the content.
    fn slot_bytes(&self, slot: u64) -> u64 {
        let class = self.head.class.bytes();
        self.length.saturating_sub(slot * class).min(class)
    }
}

impl Range {
    /// Reads slots from manifest pages, verifying each page against its parent's hash.
    fn read(
        head: &HeadLeaf,
        from: u64,
        to: u64,
        pages: &[Bytes],
        ticket: Bytes,
    ) -> Result<Arc<Self>, ClientError> {
        let slots = manifest::read(&by_hash(pages), head.root, head.slots, from, to);
        let slots = slots.map_err(bad_page)?;
        Ok(Arc::new(Self { from, to, slots, ticket: Mutex::new((ticket, Instant::now())) }))
    }

    pub(crate) fn contains(&self, slot: u64) -> bool {
        (self.from..self.to).contains(&slot)
    }

    fn chunk(&self, slot: u64) -> Option<SlotChunk> {
        let position = self.slots.binary_search_by_key(&slot, |(slot, _)| *slot).ok()?;
        self.slots.get(position).map(|(_, chunk)| *chunk)
    }
}

impl Session {
    /// Opens a version of a file by its number.
    pub(crate) async fn version_of(
        &self,
        found: &Found,
        version: u64,
        path: &str,
    ) -> Result<Content, ClientError> {
        let key = found.file_keys();
        if key.is_none() {
            return Err(ClientError::IsADirectory { what: path.to_owned() });
        }
        let head =
            self.metadata.head_of(found.inode(), &found.vault, version, SMALL_FILE_SLOTS).await?;
        let (head, response) = head
            .filter(|_| version > 0)
            .ok_or_else(|| ClientError::not_found(format!("version {version} of {path}")))?;
        let mut content = Content::open(self, found, &head, path)?;
        let to = SMALL_FILE_SLOTS.min(content.head.slots);
        content.first = Some(Range::read(&content.head, 0, to, &response.pages, response.ticket)?);
        Ok(content)
    }

    /// The range of slots that contains `from`.
    pub(crate) async fn range(
        &self,
        content: &Content,
        from: u64,
    ) -> Result<Arc<Range>, ClientError> {
        if let Some(first) = content.first.as_ref()
            && first.contains(from)
        {
            return Ok(Arc::clone(first));
        }
        // Align ranges to manifest pages, so that no ticket exceeds its chunk limit.
        let from = from - from % SMALL_FILE_SLOTS;
        let to = (from + SLOTS_PER_QUERY).min(content.head.slots);
        let response = self.metadata.pages((content.inode, content.head.version), from, to).await?;
        Range::read(&content.head, from, to, &response.pages, response.ticket)
    }

    /// Returns one manifest page range of chunks starting at slot `from`, and the next slot to query.
    pub(crate) async fn chunks_of(
        &self,
        content: &Content,
        from: u64,
    ) -> Result<(Vec<(u64, SlotChunk)>, u64), ClientError> {
        let range = self.range(content, from).await?;
        let slots = range.slots.iter().filter(|(slot, _)| *slot >= from).copied().collect();
        Ok((slots, range.to))
    }

    /// A read ticket for the chunks that [`Self::chunks_of`] returns for the same slot.
    pub(crate) async fn ticket_for(
        &self,
        content: &Content,
        from: u64,
    ) -> Result<Bytes, ClientError> {
        let range = self.range(content, from).await?;
        self.ticket(content, &range, false).await
    }

    /// Yields read jobs for the slots `from..to` in order, reserving download budget for each.
    pub(crate) fn jobs(
        &self,
        content: Arc<Content>,
        from: u64,
        to: u64,
    ) -> impl futures_util::Stream<Item = Result<Job, ClientError>> + Send + use<> {
        let session = self.clone();
        let start = (session, content, from, None::<Arc<Range>>);
        stream::try_unfold(start, move |(session, content, slot, range)| async move {
            if slot >= to {
                return Ok(None);
            }
            let range = match range.filter(|range| slot < range.to) {
                Some(range) => range,
                None => session.range(&content, slot).await?,
            };
            let chunk = range.chunk(slot);
            let permit = match &chunk {
                // Plaintext and ciphertext are briefly in memory together.
                Some(chunk) => {
                    Some(session.chunks().reserve_download(u64::from(chunk.length)).await?)
                }
                None => None,
            };
            let job = Job { slot, chunk, range: Arc::clone(&range), permit };
            Ok(Some((job, (session, content, slot + 1, Some(range)))))
        })
    }

    /// Yields read jobs for all slots, starting with those that peers wait for.
    pub(crate) fn jobs_for_peer_download(
        &self,
        content: Arc<Content>,
        sources: Arc<FileSources>,
    ) -> impl futures_util::Stream<Item = Result<Job, ClientError>> + Send + use<> {
        let queue = SlotQueue { range: None, next: 0, slots: VecDeque::new(), changes: 0 };
        let start = (self.clone(), content, sources, queue);
        stream::try_unfold(start, |(session, content, sources, mut queue)| async move {
            if queue.slots.is_empty() {
                if queue.next >= content.head.slots {
                    return Ok(None);
                }
                let range = session.range(&content, queue.next).await?;
                queue.slots =
                    (queue.next..range.to).map(|slot| (slot, range.chunk(slot))).collect();
                (queue.next, queue.changes) = (range.to, u64::MAX);
                queue.range = Some(range);
            }
            let changes = sources.changes();
            if queue.changes != changes {
                let chunk = |(_, chunk): &(u64, Option<SlotChunk>)| chunk.map(|it| it.chunk);
                queue.slots = sources.order(std::mem::take(&mut queue.slots), chunk);
                queue.changes = changes;
            }
            let next = queue.slots.pop_front().zip(queue.range.clone());
            let ((slot, chunk), range) = next.ok_or(ClientError::Stopped)?;
            let permit = match &chunk {
                Some(chunk) => {
                    Some(session.chunks().reserve_download(u64::from(chunk.length)).await?)
                }
                None => None,
            };
            Ok(Some((Job { slot, chunk, range, permit }, (session, content, sources, queue))))
        })
    }

    /// Fetches, verifies and decrypts one slot, then runs `consume` on the same worker thread.
    pub(crate) async fn open_slot<T: Send + 'static>(
        &self,
        content: Arc<Content>,
        job: Job,
        consume: impl FnOnce(u64, Plaintext) -> Result<T, ClientError> + Send + 'static,
    ) -> Result<Option<(T, Option<OwnedSemaphorePermit>)>, ClientError> {
        let Some(chunk) = job.chunk else { return Ok(None) };
        let (cluster, slot) = (self.connection().cluster, job.slot);
        let version = Arc::clone(&content);
        let open = move |sealed: SealedChunk<Bytes>| {
            if u32::try_from(sealed.bytes().len()) != Ok(chunk.length) {
                return Err(ClientError::tampered("a chunk has the wrong length"));
            }
            let context = ChunkContext { cluster, inode: version.inode, write: chunk.write, slot };
            let mut plaintext = open_chunk(version.key.of(chunk.generation)?, &context, &sealed)?;
            drop(sealed);
            strip_padding(&version, slot, &mut plaintext)?;
            consume(slot, plaintext)
        };
        let peer_sources = content.sources.clone();
        let check = move |bytes: Bytes| {
            let checked = SealedChunk::check(chunk.chunk, bytes);
            if let (Ok(sealed), Some(sources)) = (&checked, &peer_sources) {
                sources.cache_chunk(chunk.chunk, sealed.bytes());
            }
            checked
        };
        self.chunks().download_limit.wait(chunk.length).await;
        let (peer, bytes) = match self.fetch_from_cache_or_peer(&content, &job, &chunk).await? {
            Some((peer, bytes)) => (peer, bytes),
            None => (None, self.fetch(&content, &job, &chunk).await?),
        };
        let opened = self.compute(move || match check(bytes) {
            Ok(sealed) => Ok(open(sealed)),
            Err(_) => Err((open, check)),
        });
        let opened = match opened.await? {
            Ok(opened) => opened?,
            // The chunk is corrupt: fetch it from another source.
            Err((open, check)) => {
                match (peer, &content.sources) {
                    (Some(peer), Some(sources)) => sources.ban_peer(peer),
                    _ => self.connection().transport.doubt(),
                }
                self.report(FailureKind::WrongChunk).await;
                let bytes = self.fetch(&content, &job, &chunk).await?;
                let opened = self.compute(move || {
                    open(check(bytes).map_err(|error| ClientError::tampered(error.to_string()))?)
                });
                opened.await??
            }
        };
        Ok(Some((opened, job.permit)))
    }

    /// Fetches and decrypts one slot of a range. `None` for a hole.
    pub(crate) async fn read_slot(
        &self,
        content: Arc<Content>,
        range: Arc<Range>,
        slot: u64,
    ) -> Result<Option<Plaintext>, ClientError> {
        let Some(chunk) = range.chunk(slot) else { return Ok(None) };
        let permit = Some(self.chunks().reserve_download(u64::from(chunk.length)).await?);
        let job = Job { slot, chunk: Some(chunk), range, permit };
        let opened = self.open_slot(content, job, |_, plaintext| Ok(plaintext)).await?;
        Ok(opened.map(|(plaintext, _)| plaintext))
    }

    /// Whether local bytes equal a slot's content: re-encrypting them must produce the slot's chunk ID.
    pub(crate) async fn matches_slot(
        &self,
        content: &Arc<Content>,
        job: &Job,
        read: impl FnOnce() -> Option<Vec<u8>> + Send + 'static,
    ) -> Result<bool, ClientError> {
        let Some(chunk) = job.chunk else { return Ok(false) };
        let (cluster, slot, version) = (self.connection().cluster, job.slot, Arc::clone(content));
        let is_same = move || {
            let Some(bytes) = read() else { return Ok(false) };
            let context = ChunkContext { cluster, inode: version.inode, write: chunk.write, slot };
            let sealed = seal_chunk(version.key.of(chunk.generation)?, &context, &bytes)?;
            Ok(sealed.id() == chunk.chunk)
        };
        self.compute(is_same).await?
    }

    /// Fetches a chunk from the local cache or a peer, if either has it.
    async fn fetch_from_cache_or_peer(
        &self,
        content: &Content,
        job: &Job,
        chunk: &SlotChunk,
    ) -> Result<Option<(Option<PeerId>, Bytes)>, ClientError> {
        let Some(sources) = &content.sources else { return Ok(None) };
        let ticket = self.ticket(content, &job.range, false).await?;
        Ok(sources.fetch(&ticket, chunk.chunk).await)
    }

    async fn fetch(
        &self,
        content: &Content,
        job: &Job,
        chunk: &SlotChunk,
    ) -> Result<Bytes, ClientError> {
        let mut attempt = 1;
        loop {
            let ticket = self.ticket(content, &job.range, attempt > 1).await?;
            let fetched = self.chunks().fetch(&ticket, chunk.chunk, chunk.length).await?;
            let (failure, attempts_max) = match fetched {
                Fetched::Bytes(bytes) => return Ok(bytes),
                Fetched::NotHere => {
                    if let Some(sources) = &content.sources
                        && let Some(bytes) = sources.fetch_lost(&ticket, chunk.chunk).await
                    {
                        return Ok(bytes);
                    }
                    let what = format!("chunk {}", chunk.chunk);
                    (ClientError::DataMissing { what }, FETCH_ATTEMPTS)
                }
                Fetched::Refused => {
                    let detail = "the storage nodes rejected the read ticket".to_owned();
                    (ClientError::Unavailable { detail }, TICKET_REJECTED_ATTEMPTS)
                }
            };
            if attempt >= attempts_max {
                return Err(failure);
            }
            tokio::time::sleep(FETCH_PAUSE * attempt).await;
            attempt += 1;
        }
    }

    /// The range's read ticket, refreshed if it is old or was rejected.
    async fn ticket(
        &self,
        content: &Content,
        range: &Range,
        rejected: bool,
    ) -> Result<Bytes, ClientError> {
        let mut cached = range.ticket.lock().await;
        let (ticket, issued) = &*cached;
        let age = issued.elapsed();
        if age < TICKET_AGE_MAX && !(rejected && age > FETCH_PAUSE) {
            return Ok(ticket.clone());
        }
        let requested_at = Instant::now();
        let response = self
            .metadata
            .pages((content.inode, content.head.version), range.from, range.to)
            .await?;
        *cached = (response.ticket.clone(), requested_at);
        Ok(response.ticket)
    }
}

/// Checks a decrypted slot's length and strips its padding. Only the last slot may be partial or padded.
fn strip_padding(
    content: &Content,
    slot: u64,
    plaintext: &mut Plaintext,
) -> Result<(), ClientError> {
    let content_len = usize::try_from(content.slot_bytes(slot)).unwrap_or(usize::MAX);
    let is_last = slot + 1 == content.head.slots;
    let has_valid_length = if is_last {
        plaintext.len() >= content_len && plaintext.len() <= class_bytes(content.head.class)
    } else {
        plaintext.len() == content_len
    };
    if !has_valid_length {
        return Err(ClientError::tampered("a chunk's length does not match its slot"));
    }
    plaintext.truncate(content_len);
    Ok(())
}

/// A sequential reader of one version, with bounded read-ahead.
pub struct FileReader {
    session: Session,
    content: Arc<Content>,
    from: u64,
    to: u64,
    at: u64,
    /// The read-ahead limit. At least one slot is always read.
    ahead_bytes: u64,
    /// The read-ahead stream, starting at `at`.
    opened: Option<BoxStream<'static, Result<DecryptedSlot, ClientError>>>,
    /// The path whose download is counted when the end of the file is reached.
    download_of: Option<RemotePath>,
}

impl FileReader {
    /// Reads the bytes `from..to` of a version.
    pub(crate) fn new(session: &Session, content: Content, from: u64, to: u64) -> Self {
        let content = Arc::new(content);
        let to = to.min(content.length);
        let from = from.min(to);
        let (session, ahead_bytes) = (session.clone(), u64::MAX);
        Self { session, content, from, to, at: from, ahead_bytes, opened: None, download_of: None }
    }

    /// Counts a download of `path`, if it is published, when the reader reaches the end of the file.
    #[must_use]
    pub fn with_download_of(self, path: Option<&RemotePath>) -> Self {
        Self { download_of: path.filter(|_| self.to == self.content.length).cloned(), ..self }
    }

    /// Limits read-ahead to `bytes`, or one slot if that is more. Unconsumed read-ahead holds budget that the session's
    /// other readers share.
    #[must_use]
    pub fn with_read_ahead(self, bytes: u64) -> Self {
        Self { ahead_bytes: bytes, ..self }
    }

    /// Starts reading ahead from the current position.
    fn ahead(&self) -> BoxStream<'static, Result<DecryptedSlot, ClientError>> {
        let class = self.content.head.class.bytes();
        let (first, end) = (self.at / class, self.to.div_ceil(class));
        let (version, worker) = (Arc::clone(&self.content), self.session.clone());
        self.session
            .jobs(Arc::clone(&self.content), first, end)
            .map_ok(move |job| {
                let (content, session) = (Arc::clone(&version), worker.clone());
                async move {
                    let slot = job.slot;
                    let done =
                        session.open_slot(content, job, |_, plaintext| Ok(plaintext)).await?;
                    let (plaintext, permit) = done.unzip();
                    Ok(DecryptedSlot { slot, plaintext, _permit: permit.flatten() })
                }
            })
            .try_buffered(index(self.ahead_bytes / class).clamp(1, SLOTS_AHEAD))
            .boxed()
    }

    /// Drops the read-ahead and releases its budget. The next call to [`Self::next`] fetches it again. Call this before
    /// waiting for something else.
    pub fn pause(&mut self) {
        self.opened = None;
    }

    /// The length of the whole version.
    pub fn length(&self) -> u64 {
        self.content.length
    }

    pub fn version(&self) -> u64 {
        self.content.number
    }

    /// The modification time, in nanoseconds since the Unix epoch.
    pub fn mtime_ns(&self) -> i64 {
        self.content.mtime_ns
    }

    /// Returns the next piece, at most one slot, or `None` at the end. The reader is unusable after an error.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<Plaintext>, ClientError> {
        if self.at >= self.to {
            if let Some(path) = self.download_of.take() {
                count_download(&self.session, &path).await?;
            }
            return Ok(None);
        }
        if let Some(inline) = &self.content.inline {
            let part = inline.get(index(self.from)..index(self.to)).unwrap_or_default();
            self.at = self.to;
            return Ok(Some(Plaintext::from(part.to_vec())));
        }
        let mut ahead = self.opened.take().unwrap_or_else(|| self.ahead());
        let next = ahead.try_next().await;
        self.opened = Some(ahead);
        if let Some(failure_kind) = next.as_ref().err().and_then(FailureKind::of) {
            self.session.report(failure_kind).await;
        }
        let Some(opened) = next? else { return Ok(None) };
        let class = self.content.head.class.bytes();
        let start = opened.slot * class;
        let end = (start + class).min(self.to);
        let (from, to) = (index(self.at - start), index(end - start));
        self.at = end;
        let piece = match opened.plaintext {
            None => Plaintext::from(vec![0; to - from]),
            Some(mut plaintext) if from == 0 => {
                plaintext.truncate(to);
                plaintext
            }
            Some(plaintext) => {
                Plaintext::from(plaintext.get(from..to).unwrap_or_default().to_vec())
            }
        };
        Ok(Some(piece))
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}
