//! The state of one upload across commit attempts, and what it does after each kind of rejection.

use coffer_crypto::random::write_id;
use coffer_model::id::InodeId;
use coffer_model::manifest::Slot;
use coffer_model::op::Rejection;

use super::commit_target::CommitTarget;
use super::idempotency_key::IdempotentRequest;
use super::{Committed, NewContent, Target, Uploaded, blocking, remote_path};
use crate::metadata::inode::{Found, attrs_and_head};
use crate::namespace::effects::is_restricted;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::conflict::ConflictRetry;

pub(super) struct UploadAttempt<'t, 'c> {
    session: &'t Session,
    pub(super) target: Target<'t>,
    pub(super) content: NewContent<'c>,
    retry: ConflictRetry,
    request: IdempotentRequest,
    /// The revision before the upload.
    revision: u64,
    /// The inode of the target file, if its access is restricted. The content must not go to another file that takes
    /// its name.
    restricted: Option<InodeId>,
    /// Content stored by a rejected attempt that the next attempt can reuse.
    reusable: Option<Uploaded>,
    /// The error of a renewal that could not confirm that the chunks still exist.
    renewal_error: Option<ClientError>,
    had_chunk_clash: bool,
    needs_lookup: bool,
    /// The directory key generation under which a stream's file key was first sent.
    sent_under: Option<u32>,
    /// Whether a since-revoked user could recover the file key from a rejected op.
    is_key_exposed: bool,
}

/// The facts about an upload that determine the next step after a rejection.
#[derive(Clone, Copy, Default)]
struct RetryContext {
    /// The caller expects a certain version or etag.
    is_guarded: bool,
    /// The source can be read and encrypted again.
    is_repeatable: bool,
    /// The op was for an existing file.
    is_overwrite: bool,
    had_chunk_clash: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum NextStep {
    /// Look up the name again. The stored chunks stay valid for the same inode.
    LookUp,
    /// Encrypt again under a new write ID, which changes all chunk IDs and a new file's inode ID.
    Reencrypt,
    /// Renew the receipts, and resend only missing chunks.
    RenewReceipts,
    /// Resolve the path again to get the current keys.
    RefreshKeys,
    ReportConflict,
    Fail,
}

fn next_step(rejection: &Rejection, context: RetryContext) -> NextStep {
    match rejection {
        Rejection::Conflict { .. } if context.is_guarded => NextStep::ReportConflict,
        // A concurrent write won.
        Rejection::Conflict { .. } => NextStep::LookUp,
        // The file was removed, and another may have taken its name.
        Rejection::NotFound if context.is_overwrite => NextStep::LookUp,
        // The same upload was committed at another path.
        Rejection::InodeExists if context.is_repeatable => NextStep::Reencrypt,
        // Another file has claimed one of the chunk IDs.
        Rejection::Manifest if context.is_repeatable && !context.had_chunk_clash => {
            NextStep::Reencrypt
        }
        Rejection::ReceiptsExpired => NextStep::RenewReceipts,
        Rejection::AccessChanged | Rejection::KeysStale => NextStep::RefreshKeys,
        _ => NextStep::Fail,
    }
}

impl<'t, 'c> UploadAttempt<'t, 'c> {
    pub(super) fn new(session: &'t Session, target: Target<'t>, content: NewContent<'c>) -> Self {
        let live = target.found.as_ref().filter(|found| found.is_live());
        Self {
            session,
            retry: session.attempts(target.path),
            request: IdempotentRequest::of(content.idempotency_key),
            revision: session.begin_change(),
            restricted: live.filter(|it| is_restricted(it.inode(), &it.vault)).map(Found::inode),
            target,
            content,
            reusable: None,
            renewal_error: None,
            had_chunk_clash: false,
            needs_lookup: false,
            sent_under: None,
            is_key_exposed: false,
        }
    }

    /// Resolves the path again if the directory's keys may be outdated.
    pub(super) async fn resolve(&mut self) -> Result<(), ClientError> {
        let target = &mut self.target;
        if std::mem::take(&mut self.needs_lookup)
            || self.session.must_resolve(&target.parent, target.found.as_ref())
        {
            let (session, path) = target.pinned(self.session)?;
            let located = session.locate_to_change(&path, attrs_and_head()).await?;
            (target.parent, target.found) = (located.parent, located.found);
        }
        Ok(())
    }

    /// Returns the result of an earlier attempt that was applied but whose response was lost.
    pub(super) async fn earlier_result(&mut self) -> Result<Option<Committed>, ClientError> {
        match self.request.earlier_result(self.session, self.target.path).await? {
            None => self.session.already_committed(&self.target, &self.content),
            done => Ok(done),
        }
    }

    /// The new or existing file that gets the content.
    pub(super) fn destination(&self) -> Result<CommitTarget, ClientError> {
        let destination = CommitTarget::at(&self.target, &self.content)?;
        if self.restricted.is_some_and(|inode| inode != destination.inode()) {
            return Err(self.conflict());
        }
        Ok(destination)
    }

    /// Takes the content stored by an earlier attempt, unless it must be uploaded again. Only a stream's content is
    /// returned if the target inode has changed.
    pub(super) fn take_reusable(&mut self, destination: &CommitTarget) -> Option<Uploaded> {
        let (uploaded, is_repeatable) =
            (self.reusable.take()?, self.content.source.is_repeatable());
        if let CommitTarget::Existing(existing) = destination
            && is_repeatable
            && uploaded.changes.iter().any(|(_, slot)| {
                matches!(slot, Slot::Chunk(chunk) if chunk.generation < existing.key.generation())
            })
        {
            self.restart();
            return None;
        }
        if uploaded.inline.is_some() {
            // Inline content is not encrypted yet, so it can go to any inode.
            return Some(Uploaded { inode: destination.inode(), ..uploaded });
        }
        (uploaded.inode == destination.inode() || !is_repeatable).then_some(uploaded)
    }

    /// Replaces a file that was created concurrently under the same name. A stream cannot be re-encrypted with that
    /// file's key.
    pub(super) async fn replace_winner(
        &self,
        mut uploaded: Uploaded,
    ) -> Result<Committed, ClientError> {
        self.session.renew_if_due(&mut uploaded.lease, &uploaded.changes, uploaded.found).await?;
        self.session.commit_over_winner(&self.target, &self.content, uploaded).await
    }

    /// Submits the op that makes the uploaded content the file's next version.
    pub(super) async fn commit(
        &mut self,
        destination: &CommitTarget,
        uploaded: &mut Uploaded,
    ) -> Result<Result<Committed, Rejection>, ClientError> {
        let (session, cluster) = (self.session, self.session.connection().cluster);
        session.renew_if_due(&mut uploaded.lease, &uploaded.changes, uploaded.found).await?;
        let op = destination.op(cluster, &self.target, &self.content, uploaded)?;
        let (slot_bytes, etag) = (op.slot_bytes(), op.etag(&cluster));
        let generation = self.target.parent.generation;
        self.is_key_exposed = self.content.seed.is_some()
            && matches!(destination, CommitTarget::New { .. })
            && *self.sent_under.get_or_insert(generation) != generation;
        let outcome =
            session.metadata.changes()?.apply(op.idempotency_key(self.request.id())).await?;
        self.content.tally.slot_changes(slot_bytes);
        Ok(outcome.map(|_| Committed {
            version: destination.number(),
            length: uploaded.length,
            etag,
        }))
    }

    /// After a commit: rotates an exposed key, completes the chunk cache, and feeds ransomware detection.
    pub(super) async fn finish(
        self,
        destination: &CommitTarget,
        uploaded: Uploaded,
    ) -> Result<(), ClientError> {
        let Self { session, target, retry, revision, is_key_exposed, .. } = self;
        // Release the conflict queue, which the key rotation may need.
        drop(retry);
        if is_key_exposed {
            let (session, path) = target.pinned(session)?;
            Box::pin(session.rotate_one(&path)).await?;
        }
        if let Some((cache, chunks)) = uploaded.cached {
            let (inode, version) = (destination.inode(), destination.version());
            blocking(move || Ok(cache.finish(inode, version, &chunks))).await?;
        }
        let is_overwrite = matches!(destination, CommitTarget::Existing(_));
        let encrypted_since = uploaded.is_random.then_some(revision);
        session.bursts().wrote(target.path, target.parent.inode, encrypted_since, is_overwrite);
        session.check_for_ransomware(false).await;
        Ok(())
    }

    /// Prepares the next attempt, with backoff, or fails.
    pub(super) async fn recover(
        &mut self,
        rejection: Rejection,
        destination: &CommitTarget,
        uploaded: Uploaded,
    ) -> Result<(), ClientError> {
        let context = RetryContext {
            is_guarded: self.content.is_guarded(),
            is_repeatable: self.content.source.is_repeatable(),
            is_overwrite: matches!(destination, CommitTarget::Existing(_)),
            had_chunk_clash: self.had_chunk_clash,
        };
        match next_step(&rejection, context) {
            NextStep::ReportConflict => return Err(self.conflict()),
            NextStep::Fail => return Err(ClientError::rejected(rejection, self.target.path)),
            NextStep::LookUp => self.reusable = Some(uploaded),
            NextStep::Reencrypt => {
                self.had_chunk_clash |= rejection == Rejection::Manifest;
                self.restart();
            }
            NextStep::RenewReceipts => self.renew_receipts(uploaded).await?,
            NextStep::RefreshKeys => {
                if uploaded.inline.is_some() || !context.is_repeatable {
                    self.reusable = Some(uploaded);
                } else {
                    self.restart();
                }
                self.needs_lookup = true;
                let path = remote_path(self.target.path)?;
                return self.session.retry(&mut self.retry, rejection, &path).await;
            }
        }
        self.retry
            .next_attempt()
            .await
            .map_err(|exhausted| self.renewal_error.take().unwrap_or(exhausted))?;
        self.target.found =
            self.session.metadata.look_up(&self.target.parent, self.target.name).await?;
        Ok(())
    }

    async fn renew_receipts(&mut self, mut uploaded: Uploaded) -> Result<(), ClientError> {
        match self.session.renew(&mut uploaded.lease, &uploaded.changes, uploaded.found).await {
            Ok(true) => self.reusable = Some(uploaded),
            Err(error) if !error.is_temporary() => return Err(error),
            _ if self.content.source.is_repeatable() => self.content.resumed = true,
            Ok(false) => {
                return Err(ClientError::rejected(Rejection::ReceiptsExpired, self.target.path));
            }
            // The chunks may all still exist: retry the nodes that did not respond.
            Err(error) => (self.reusable, self.renewal_error) = (Some(uploaded), Some(error)),
        }
        Ok(())
    }

    fn restart(&mut self) {
        (self.content.write, self.content.resumed) = (write_id(), false);
    }

    fn conflict(&self) -> ClientError {
        ClientError::Conflict { what: self.target.path.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_is_reencrypted_only_if_possible_and_once_per_clash() {
        let stream = RetryContext::default();
        let file = RetryContext { is_repeatable: true, ..stream };
        for (rejection, situation, step) in [
            (Rejection::InodeExists, file, NextStep::Reencrypt),
            (Rejection::InodeExists, stream, NextStep::Fail),
            (Rejection::Manifest, file, NextStep::Reencrypt),
            (Rejection::Manifest, stream, NextStep::Fail),
            (Rejection::Manifest, RetryContext { had_chunk_clash: true, ..file }, NextStep::Fail),
        ] {
            assert_eq!(next_step(&rejection, situation), step, "{rejection:?}");
        }
    }
}
