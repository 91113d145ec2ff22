//! Paginated directory listings, verified to be from one revision and in tag order.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use coffer_model::id::NameTag;
use coffer_proto::v1 as pb;
use coffer_service::grpc::caller::with_current_caller;
use tokio_util::task::AbortOnDropHandle;

use super::id_bytes;
use super::members::CallResult;
use crate::metadata::Metadata;
use crate::metadata::inode::{Directory, Found};
use crate::types::error::{ClientError, is_snapshot_gone};

/// Maximum restarts of a listing whose snapshot has expired.
pub(crate) const LIST_ATTEMPTS: u32 = 5;

/// A paginated directory listing, ordered by name tag.
pub(crate) struct Listing {
    directory: Arc<Directory>,
    want: pb::Want,
    deleted: bool,
    page_size: u32,
    page_token: String,
    revision: Option<u64>,
    last: Option<NameTag>,
    /// Entries up to this tag were returned before the listing restarted.
    returned_up_to: Option<NameTag>,
    pub(crate) ended: bool,
    pub(crate) prefetches: bool,
    ahead: Option<AbortOnDropHandle<CallResult<pb::ListResponse>>>,
    /// Whether to request digests instead of entries.
    pub(crate) digests: bool,
    /// The number of files omitted because their content at that revision was purged (unverified).
    pub(crate) purged: u64,
}

/// A listing cursor. Callers keep it between pages, and may resume at a gateway of another release.
#[derive(Clone, Debug, Default, BorshSerialize, BorshDeserialize)]
pub(crate) struct Position {
    /// The revision of the first page, or 0 if none was fetched yet.
    revision: u64,
    last: Option<NameTag>,
    page_token: String,
}

pub(crate) enum ListError {
    /// The listing's snapshot has expired, so it must restart.
    SnapshotGone,
    Failed(ClientError),
}

impl From<ClientError> for ListError {
    fn from(error: ClientError) -> Self {
        Self::Failed(error)
    }
}

impl From<ListError> for ClientError {
    fn from(list_error: ListError) -> Self {
        match list_error {
            ListError::SnapshotGone => {
                Self::Unavailable { detail: "the listing was interrupted too often".to_owned() }
            }
            ListError::Failed(error) => error,
        }
    }
}

impl Listing {
    pub(crate) fn of(
        directory: Arc<Directory>,
        want: pb::Want,
        deleted: bool,
        page_size: u32,
    ) -> Self {
        Self {
            directory,
            want,
            deleted,
            page_size,
            page_token: String::new(),
            revision: None,
            last: None,
            returned_up_to: None,
            ended: false,
            prefetches: false,
            ahead: None,
            digests: false,
            purged: 0,
        }
    }

    /// The cursor of the next page.
    pub(crate) fn position(&self) -> Position {
        let Self { revision, last, page_token, .. } = self;
        let revision = revision.unwrap_or_default();
        Position { revision, last: *last, page_token: page_token.clone() }
    }

    /// Resumes an earlier listing of the same directory, skipping entries up to `returned_up_to`.
    pub(crate) fn resume(&mut self, position: Position, returned_up_to: Option<NameTag>) {
        let Position { revision, last, page_token } = position;
        self.revision = Some(revision).filter(|revision| *revision > 0);
        (self.last, self.page_token) = (last, page_token);
        self.returned_up_to = returned_up_to;
    }

    /// Restarts the listing with a new snapshot.
    pub(crate) fn restart(&mut self) {
        (self.revision, self.last, self.returned_up_to, self.ended) = (None, None, None, false);
        self.page_token.clear();
        self.ahead = None;
    }

    /// Like [`Self::next_page`], but restarts if the snapshot expires, and skips entries already returned. For callers
    /// that need each name once but no consistent snapshot.
    pub(crate) async fn next_page_restarting(
        &mut self,
        metadata: &Metadata,
    ) -> Result<Option<Vec<Found>>, ClientError> {
        for _ in 0..LIST_ATTEMPTS {
            match self.next_page(metadata).await {
                Err(ListError::SnapshotGone) => {
                    let returned_up_to = self.returned_up_to.max(self.last);
                    self.restart();
                    self.returned_up_to = returned_up_to;
                }
                page => {
                    let mut page = page?;
                    if let Some(page) = &mut page {
                        page.retain(|found| !found.has_messages());
                    }
                    return Ok(page);
                }
            }
        }
        Err(ListError::SnapshotGone.into())
    }

    pub(crate) async fn next_page(
        &mut self,
        metadata: &Metadata,
    ) -> Result<Option<Vec<Found>>, ListError> {
        let Some(answer) = self.next_answer(metadata).await? else { return Ok(None) };
        let connection = metadata.connection();
        let proven = connection.verifier.prove(&answer.proofs.unwrap_or_default())?;
        proven.check_before(answer.revision)?;
        connection.admit_authors(&proven.ops).await?;
        let context = metadata.context(&proven, answer.revision, self.want);
        let mut page = Vec::with_capacity(answer.entries.len());
        for entry in answer.entries {
            let found = metadata.open_entry(&mut self.directory, &entry, context).await?;
            if self.last.is_some_and(|last| found.key.tag <= last) {
                return Err(ClientError::tampered("a listing out of order").into());
            }
            self.last = Some(found.key.tag);
            if !found.is_live() && !self.deleted {
                return Err(ClientError::tampered("a removed name in a listing").into());
            }
            if self.returned_up_to.is_none_or(|returned_up_to| found.key.tag > returned_up_to) {
                page.push(found);
            }
        }
        Ok(Some(page))
    }

    /// The next page of name tags with their leaf digests, and its revision. The digests are `None` if the server does
    /// not support them.
    pub(crate) async fn next_digests(
        &mut self,
        metadata: &Metadata,
    ) -> Result<Option<(Option<Vec<(NameTag, Bytes)>>, u64)>, ListError> {
        let Some(answer) = self.next_answer(metadata).await? else { return Ok(None) };
        if !answer.entries.is_empty() {
            return Ok(Some((None, answer.revision)));
        }
        let mut digests = Vec::with_capacity(answer.digests.len());
        for pb::Digest { tag, leaves } in answer.digests {
            let tag = NameTag::try_from(&tag[..])
                .map_err(|_| ClientError::tampered("a name tag of another length"))?;
            if self.last.is_some_and(|last| tag <= last) {
                return Err(ClientError::tampered("a listing out of order").into());
            }
            self.last = Some(tag);
            digests.push((tag, leaves));
        }
        Ok(Some((Some(digests), answer.revision)))
    }

    /// Fetches the next page, and checks that it has the first page's revision. `None` at the end.
    async fn next_answer(
        &mut self,
        metadata: &Metadata,
    ) -> Result<Option<pb::ListResponse>, ListError> {
        if self.ended {
            return Ok(None);
        }
        let connection = metadata.connection();
        // Later pages use the first page's revision, even if the watermark has advanced.
        let min_revision = self.revision.unwrap_or_else(|| connection.seen.revision());
        let result = match self.ahead.take() {
            Some(ahead) => ahead.await.map_err(|_| ClientError::Stopped)?,
            None => {
                connection
                    .members
                    .list(
                        &connection.login().credentials,
                        self.request(metadata.at(), min_revision),
                    )
                    .await
            }
        };
        let mut answer = match result? {
            Ok(answer) => answer,
            Err(status) if is_snapshot_gone(&status) => return Err(ListError::SnapshotGone),
            Err(status) => return Err(ClientError::of_status(&status).into()),
        };
        if answer.at != metadata.at() {
            return Err(ClientError::ReleaseMismatch.into());
        }
        match self.revision {
            Some(first) if answer.revision != first => {
                return Err(ClientError::tampered("pages of different revisions").into());
            }
            Some(_) => {}
            None => {
                connection.admit_revision(answer.revision, min_revision, &answer.position).await?;
            }
        }
        if answer.purged > 0 && metadata.is_past() {
            if self.purged == 0 {
                metadata.note_purged();
            }
            self.purged += u64::from(answer.purged);
        }
        self.revision = Some(answer.revision);
        self.page_token = std::mem::take(&mut answer.next_page_token);
        self.ended = self.page_token.is_empty();
        if self.prefetches && !self.ended {
            let (connection, request) =
                (Arc::clone(connection), self.request(metadata.at(), answer.revision));
            let list = async move {
                connection.members.list(&connection.login().credentials, request).await
            };
            self.ahead = Some(AbortOnDropHandle::new(tokio::spawn(with_current_caller(list))));
        }
        Ok(Some(answer))
    }

    fn request(&self, at: u64, min_revision: u64) -> pb::ListRequest {
        pb::ListRequest {
            directory: id_bytes(self.directory.inode),
            page_size: self.page_size,
            page_token: self.page_token.clone(),
            min_revision,
            want: Some(self.want),
            deleted: self.deleted,
            digests: self.digests,
            skip_purged: true,
            at,
            after: self
                .returned_up_to
                .map(|tag| Bytes::copy_from_slice(tag.as_bytes()))
                .unwrap_or_default(),
        }
    }
}
