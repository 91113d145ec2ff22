//! Answers `Read`, `List` and `ListVersions` from one view. Apart from tickets and the member-specific part of a page
//! token, an answer depends only on the request and that state, so other members can reproduce it: see `ANSWER_FORMAT`.

use std::sync::Arc;

use bytes::Bytes;
use coffer_metadata_core::TableError;
use coffer_metadata_core::query::{self, FoundEntry, QueryError};
use coffer_metadata_core::retention::has_gap;
use coffer_model::id::{InodeId, NameTag, PrincipalId};
use coffer_model::session::SessionProof;
use coffer_proto::{PAGE_SIZE_MAX, v1 as pb};
use coffer_service::grpc::status::{Reason, status_with_retry};
use coffer_service::observe::audit::Note;
use tonic::{Code, Status};

use super::listing::{Listing, Listings, Token, snapshot_gone};
use super::proofs::{ResponseBuilder, TicketIssuer};
use super::queries::{ParsedQuery, inode, parse_want};
use crate::cluster::group::Group;
use crate::context::authorised;
use crate::context::status::{invalid, query_error_status, store_failed};
use crate::rpc::acts;
use crate::storage::store::View;

/// Approximate response size limit. Larger responses are paginated if possible, and otherwise rejected.
pub(crate) const ANSWER_BYTES_MAX: usize = 4 << 20;
/// Headroom for a page of versions, which is filled in batches.
const STEP_BYTES: usize = 1 << 20;
/// Default page size.
const PAGE_SIZE: usize = 256;
/// Entries or versions read from the store per batch.
const LIST_STEP: usize = 32;
/// Batch size for digests, which are too small to fill a response.
const DIGEST_STEP: usize = 256;

/// The context of one read-only call.
pub(super) struct Lookup {
    pub(super) group: Arc<Group>,
    pub(super) listings: Arc<Listings>,
    pub(super) view: Arc<View>,
    pub(super) proof: SessionProof,
    pub(super) note: Note,
    /// Set to the current state when a cross-check re-executes another member's read against the older `view`.
    pub(super) repeats_in: Option<Arc<View>>,
}

impl Lookup {
    fn ticket_issuer(&self, principal: PrincipalId) -> TicketIssuer {
        TicketIssuer { group: Arc::clone(&self.group), principal, proof: self.proof.clone() }
    }

    pub(super) fn read(&self, message: pb::ReadRequest) -> Result<pb::ReadResponse, Status> {
        let (view, proof, note) = (&*self.view, &self.proof, &self.note);
        let pb::ReadRequest { queries, min_revision } = message;
        let parsed_queries = ParsedQuery::parse_all(queries)?;
        let principal = authorised(view, proof, note)?;
        let revision = check_min_revision(view, min_revision)?;
        let issuer = self.ticket_issuer(principal);
        let mut answers = ResponseBuilder::new(view, &issuer);
        let mut list = Vec::with_capacity(parsed_queries.len());
        let mut audit_acts = Vec::with_capacity(parsed_queries.len());
        for parsed in parsed_queries {
            let act = acts::of_query(&parsed);
            let answer = parsed.answer(view, &mut answers);
            list.push(answer.inspect_err(|_| note.acts(vec![act.clone()]))?);
            audit_acts.push(answers.take_read().unwrap_or(act));
            if answers.bytes() > ANSWER_BYTES_MAX {
                let text = "the response is too large; send fewer queries per request";
                return Err(invalid(Reason::AnswerTooLarge, text));
            }
        }
        note.acts(acts::grouped(audit_acts));
        Ok(pb::ReadResponse {
            revision,
            log_time_ms: query::log_time(view).map_err(store_failed)?.unix_ms(),
            proofs: Some(answers.into_proofs()?),
            answers: list,
            position: Bytes::new(),
        })
    }

    pub(super) fn list(&self, message: &pb::ListRequest) -> Result<pb::ListResponse, Status> {
        let (view, note) = (&*self.view, &self.note);
        let token = Token::of(message)?;
        let directory = inode(&message.directory)?;
        let page_size = page_size(message.page_size)?;
        let (want, share) = parse_want(message.want)?;
        let first_after = match &message.after[..] {
            [] => None,
            tag => Some(
                NameTag::try_from(tag)
                    .map_err(|_| invalid(Reason::Tags, "a name tag must be 32 bytes"))?,
            ),
        };
        let principal = match (&self.repeats_in, token) {
            // When re-executing a later page, check the session against the current state, because it may be newer than
            // the listing. If it has ended, the answers cannot be compared.
            (Some(present), Some(_)) => {
                authorised(&**present, &self.proof, note).map_err(|_| snapshot_gone())?
            }
            // The session must be open now, regardless of the listing's snapshot.
            _ => authorised(view, &self.proof, note)?,
        };
        let revision = check_min_revision(view, message.min_revision)?;
        note.acts(vec![acts::list(&directory, &[])]);
        let issuer = self.ticket_issuer(principal);
        let after = token.map_or(first_after, |token| Some(token.after));
        let mut revocations = None;
        let listing = match token.filter(|_| self.repeats_in.is_none()) {
            None => {
                let (view, deleted, at) = (Arc::clone(&self.view), message.deleted, message.at);
                Arc::new(Listing { view, revision, principal, directory, want, deleted, at })
            }
            Some(token) => {
                let listing = self.listings.find(&token)?;
                let is_match = listing.principal == principal
                    && listing.directory == directory
                    && listing.want == want
                    && listing.deleted == message.deleted
                    && listing.at == message.at;
                if !is_match {
                    let text = "the page token belongs to a different listing";
                    return Err(invalid(Reason::PageToken, text));
                }
                // A caller who has lost access gets no further page.
                if query::is_denied(view, principal, &directory).map_err(store_failed)? {
                    return Err(query_error_status(QueryError::Denied));
                }
                revocations =
                    RevocationCheck::of(Arc::clone(&self.view), &listing).map_err(store_failed)?;
                listing
            }
        };
        let mut answers = ResponseBuilder::new(&*listing.view, &issuer);
        if let Some(revocations) = &revocations {
            answers.tickets_after(revocations.void_until_ms);
        }
        let (mut entries, mut digests, mut read) = (Vec::new(), Vec::new(), Vec::new());
        let mut purged = 0;
        let next = if message.digests && message.at == 0 {
            page(&listing, after, page_size, DIGEST_STEP, |entry| {
                digests.push(digest(&entry));
                Ok(false)
            })?
        } else {
            page(&listing, after, page_size, LIST_STEP, |entry| {
                if let Some(revocations) = &revocations
                    && revocations.is_lost(&listing.view, &entry)?
                {
                    return Err(snapshot_gone());
                }
                if entry.is_purged {
                    purged += 1;
                    return Ok(false);
                }
                if entry.head.is_some() {
                    read.push(*entry.inode.as_bytes());
                }
                entries.push(answers.entry(entry, share)?);
                Ok(answers.bytes() > ANSWER_BYTES_MAX)
            })?
        };
        let has_gap = has_gap(&*listing.view, &directory, listing.at).map_err(store_failed)?;
        purged += u32::from(has_gap && after.is_none());
        if purged > 0 && !message.skip_purged {
            return Err(query_error_status(QueryError::Purged));
        }
        if !read.is_empty() {
            note.acts(vec![match listing.want.to_slot {
                0 => acts::list(&directory, &read),
                _ => acts::read_in(&directory, read),
            }]);
        }
        let proofs = answers.into_proofs()?;
        let next = match (next, token) {
            (None, _) => String::new(),
            (Some(after), Some(token)) => Token { after, ..token }.to_string(),
            (Some(after), None) if self.repeats_in.is_some() => {
                Token { member: self.group.me, listing: 0, after }.to_string()
            }
            (Some(after), None) => self.listings.keep(Arc::clone(&listing), after).to_string(),
        };
        Ok(pb::ListResponse {
            revision: listing.revision,
            proofs: Some(proofs),
            entries,
            next_page_token: next,
            digests,
            position: Bytes::new(),
            at: listing.at,
            purged,
        })
    }

    pub(super) fn versions(
        &self,
        message: &pb::ListVersionsRequest,
    ) -> Result<pb::ListVersionsResponse, Status> {
        let (view, proof, note) = (&*self.view, &self.proof, &self.note);
        let file = inode(&message.inode)?;
        let page_size = page_size(message.page_size)?;
        let before = parse_versions_token(&file, &message.page_token)?;
        let principal = authorised(view, proof, note)?;
        note.acts(vec![acts::act_on("list_versions", Some(&file))]);
        let revision = check_min_revision(view, message.min_revision)?;
        let issuer = self.ticket_issuer(principal);
        let mut answers = ResponseBuilder::new(view, &issuer);
        let (mut versions, mut before) = (Vec::new(), before);
        loop {
            let step = LIST_STEP.min(page_size - versions.len());
            let (found, next) = query::versions(view, principal, &file, before, step)
                .map_err(query_error_status)?;
            for leaf in found {
                let log_time_ms = leaf.time.unix_ms();
                versions.push(pb::Version { head: Some(answers.leaf(leaf)?), log_time_ms });
            }
            before = next;
            let full =
                versions.len() >= page_size || answers.bytes() > ANSWER_BYTES_MAX - STEP_BYTES;
            if full || before.is_none() {
                break;
            }
        }
        Ok(pb::ListVersionsResponse {
            revision,
            proofs: Some(answers.into_proofs()?),
            versions,
            next_page_token: before.map_or(String::new(), |before| versions_token(&file, before)),
            position: Bytes::new(),
        })
    }
}

/// Returns the view's revision, which must be at least `min_revision`. A confirmed view that is older means that an
/// acknowledged write was lost or never committed, so the read fails.
fn check_min_revision(
    view: &impl coffer_metadata_core::Tables,
    min_revision: u64,
) -> Result<u64, Status> {
    let revision = query::revision(view).map_err(store_failed)?;
    if revision >= min_revision {
        return Ok(revision);
    }
    let facts = [("revision", revision.to_string()), ("min_revision", min_revision.to_string())];
    let text = "the client has seen a later revision than the cluster's latest";
    let retry = std::time::Duration::from_millis(300);
    Err(status_with_retry(Code::Unavailable, Reason::Behind, text, &facts, retry))
}

/// Rechecks access against the current state. Used only if the caller has lost some access since the listing began.
struct RevocationCheck {
    present: Arc<View>,
    principal: PrincipalId,
    void_until_ms: u64,
}

impl RevocationCheck {
    fn of(present: Arc<View>, listing: &Listing) -> Result<Option<Self>, TableError> {
        let (principal, since) = (listing.principal, query::log_time(&*listing.view)?);
        if !query::has_lost_since(&*present, &principal, since)? {
            return Ok(None);
        }
        let void_until_ms = query::void_tickets(&*present, &principal)?;
        Ok(Some(Self { present, principal, void_until_ms }))
    }

    /// Whether the caller has since lost access to an entry of the listing.
    fn is_lost(&self, then: &View, entry: &FoundEntry) -> Result<bool, Status> {
        let inode = query::inode_of(then, &entry.key).map_err(store_failed)?;
        let denied = inode.map(|inode| query::is_denied(&*self.present, self.principal, &inode));
        Ok(denied.transpose().map_err(store_failed)?.unwrap_or(false))
    }
}

/// Fills a page, and returns the cursor of the next one, if any.
fn page(
    listing: &Listing,
    after: Option<NameTag>,
    page_size: usize,
    step: usize,
    mut take: impl FnMut(FoundEntry) -> Result<bool, Status>,
) -> Result<Option<NameTag>, Status> {
    let Listing { view, principal, directory, want, deleted, at, .. } = listing;
    let view = &**view;
    let (mut taken, mut after) = (0, after);
    loop {
        let step = step.min(page_size - taken);
        let found = match at {
            0 => query::list(view, *principal, directory, after.as_ref(), step, want, *deleted),
            at => query::list_at(view, *principal, directory, after.as_ref(), step, want, *at),
        };
        let (found, next) = found.map_err(query_error_status)?;
        let is_short_batch = found.len() < step;
        let mut found = found.into_iter().peekable();
        while let Some(entry) = found.next() {
            let tag = entry.key.tag;
            taken += 1;
            if take(entry)? && (found.peek().is_some() || next.is_some()) {
                return Ok(Some(tag));
            }
        }
        after = next;
        if taken >= page_size || is_short_batch || after.is_none() {
            return Ok(after);
        }
    }
}

fn digest(found: &FoundEntry) -> pb::Digest {
    let leaves = [Some(&found.entry), found.attrs.as_ref(), found.head.as_ref()];
    let mut hashes = Vec::with_capacity(leaves.len() * 32);
    for leaf in leaves.into_iter().flatten() {
        hashes.extend_from_slice(leaf.hash.as_hash().as_bytes());
    }
    pb::Digest { tag: found.key.tag.as_bytes().to_vec().into(), leaves: hashes.into() }
}

fn page_size(requested: u32) -> Result<usize, Status> {
    match requested {
        0 => Ok(PAGE_SIZE),
        1..=PAGE_SIZE_MAX => Ok(usize::try_from(requested).unwrap_or(PAGE_SIZE)),
        _ => Err(invalid(Reason::PageSize, "the page size must be at most 1000")),
    }
}

/// Versions are numbered and never change, so their token needs no snapshot: `1.<inode>.<version>`.
fn versions_token(file: &InodeId, before: u64) -> String {
    format!("1.{file}.{before}")
}

fn parse_versions_token(file: &InodeId, token: &str) -> Result<Option<u64>, Status> {
    if token.is_empty() {
        return Ok(None);
    }
    let invalid_token =
        || invalid(Reason::PageToken, "the page token belongs to a different listing");
    let rest = token.strip_prefix("1.").ok_or_else(invalid_token)?;
    let (inode, before) = rest.split_once('.').ok_or_else(invalid_token)?;
    let before: u64 = before.parse().map_err(|_| invalid_token())?;
    let is_match = inode.parse() == Ok(*file) && versions_token(file, before) == token;
    if is_match { Ok(Some(before)) } else { Err(invalid_token()) }
}
