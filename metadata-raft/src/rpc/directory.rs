//! The directory service: submissions, reads, tickets.

pub(crate) mod listing;
pub(crate) mod positions;
pub(crate) mod proofs;
pub(crate) mod questions;

use std::cell::OnceCell;
use std::sync::Arc;

use coffer_metadata_core::query::{self, FoundEntry, QueryError};
use coffer_metadata_core::retention::has_gap;
use coffer_metadata_core::{Command, Prepared, Reply, TableError};
use coffer_model::bundle::{Author, BundleRejection, Outcomes, SUBMISSION_BYTES_MAX};
use coffer_model::encoding::encode;
use coffer_model::id::{InodeId, NameTag, PrincipalId};
use coffer_model::op::Op;
use coffer_model::session::SessionProof;
use coffer_model::ticket::Grant;
use coffer_proto::v1::directory_service_client::DirectoryServiceClient;
use coffer_proto::v1::directory_service_server::DirectoryService;
use coffer_proto::{MESSAGE_BYTES_MAX, PAGE_SIZE_MAX, TICKET_BYTES_MAX, v1 as pb};
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::{status, status_with_retry};
use coffer_service::observe::audit::{Act, Note, note_of, note_outcomes};
use tonic::{Code, Request, Response, Status};

use crate::context::status::{invalid, query_refused, stopping, store_failed};
use crate::context::{MemberContext, Route, authorised, reading};
use crate::raft::proposer::Proposer;
use crate::raft::read_index::{Confirmed, Reads};
use crate::rpc::acts::{self, ListChange};
use crate::rpc::directory::listing::{Listing, Listings, Token, snapshot_gone};
use crate::rpc::directory::positions::Positions;
use crate::rpc::directory::proofs::{Answers, TicketOffice};
use crate::rpc::directory::questions::{Question, inode, parse_want};
use crate::storage::machine::PreparedCache;
use crate::storage::store::View;

/// A submission up to this size is checked where it comes in; the hashes of a longer one take long
/// enough to be worth another thread.
const CHECKED_INLINE_BYTES_MAX: usize = 32 << 10;
/// Answers are cut, or refused where they cannot be cut, at about this size.
pub(crate) const ANSWER_BYTES_MAX: usize = 4 << 20;
/// A page of versions is cut this much earlier: it is filled in steps.
const STEP_BYTES: usize = 1 << 20;
/// The server's choice of a page size.
const PAGE_SIZE: usize = 256;
/// Entries, or versions, read from the store at a time while a page is filled.
const LIST_STEP: usize = 32;
/// The same where only their hashes are told, which do not fill an answer.
const DIGEST_STEP: usize = 256;

/// The directory service of one member.
#[derive(Clone)]
pub(crate) struct Directory {
    pub(crate) context: MemberContext,
    pub(crate) reads: Reads,
    pub(crate) proposer: Proposer,
    pub(crate) prepared: Arc<PreparedCache>,
    pub(crate) listings: Arc<Listings>,
    pub(crate) positions: Arc<Positions>,
}

fn client(channel: Channel) -> DirectoryServiceClient<Channel> {
    DirectoryServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

#[tonic::async_trait]
impl DirectoryService for Directory {
    async fn submit(
        &self,
        request: Request<pb::SubmitRequest>,
    ) -> Result<Response<pb::SubmitResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).submit(request).await };
            let note = note_of(&request);
            let answer = self.context.forward(leader, request, call).await?;
            note_outcomes(&note, &answer.get_ref().outcomes);
            return Ok(answer);
        }
        let note = note_of(&request);
        let proof = self.context.proof(&request);
        let submission = Vec::from(request.into_inner().submission);
        let (acts, list_changes) = self.check(&submission, proof, &note).await?;
        // A task of its own: the change may be applied after the caller has left, and must be logged then too.
        let directory = self.clone();
        note.hold();
        let applied = tokio::spawn(async move {
            let response = directory.apply(submission, acts, list_changes, &note).await;
            note.release(response.is_ok());
            response
        });
        applied.await.map_err(|_| stopping())?.map(Response::new)
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<pb::ReadResponse>, Status> {
        self.context.here()?;
        let note = note_of(&request);
        let proof = self.context.proof(&request)?;
        let pb::ReadRequest { queries, min_revision } = request.into_inner();
        let questions = Question::parse_all(queries)?;
        let confirmed = self.view().await?;
        let (group, positions) = (Arc::clone(&self.context.group), Arc::clone(&self.positions));
        let answer = reading(move || {
            let view = &confirmed.view;
            let principal = authorised(view, &proof, &note)?;
            let revision = fresh_enough(view, min_revision)?;
            let office = TicketOffice { group, principal, proof };
            let mut answers = Answers::new(view, &office);
            let mut list = Vec::with_capacity(questions.len());
            let mut looked_at = Vec::with_capacity(questions.len());
            for question in questions {
                let asked = acts::of_question(&question);
                let answer = question.answer(view, &mut answers);
                list.push(answer.inspect_err(|_| note.acts(vec![asked.clone()]))?);
                looked_at.push(answers.take_read().unwrap_or(asked));
                if answers.bytes() > ANSWER_BYTES_MAX {
                    let text = "the response is too large; send fewer queries per request";
                    return Err(invalid("ANSWER_TOO_LARGE", text));
                }
            }
            note.acts(acts::grouped(looked_at));
            Ok(pb::ReadResponse {
                revision,
                log_time_ms: query::log_time(view).map_err(store_failed)?.unix_ms(),
                proofs: Some(answers.into_proofs()?),
                answers: list,
                position: positions.of(revision),
            })
        });
        Ok(Response::new(answer.await?))
    }

    async fn list(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        self.context.here()?;
        let token = match request.get_ref().page_token.as_str() {
            "" => None,
            text => Some(Token::parse(text)?),
        };
        // The snapshot that a listing goes on in is at the member that began it.
        if let Some(token) = token
            && token.member != self.context.group.me
            && self.context.group.member(token.member).is_some()
        {
            let Route::At(member) = self.context.forward_to(token.member, &request)? else {
                return Err(self.context.not_leader(None));
            };
            let call = |to, request| async move { client(to).list(request).await };
            return self.context.forward(member, request, call).await;
        }
        let note = note_of(&request);
        let proof = self.context.proof(&request)?;
        let message = request.into_inner();
        let directory = inode(&message.directory)?;
        let page_size = page_size(message.page_size)?;
        let (want, share) = parse_want(message.want)?;
        let first_after = match &message.after[..] {
            [] => None,
            tag => Some(
                NameTag::try_from(tag)
                    .map_err(|_| invalid("TAGS", "a name tag must be 32 bytes"))?,
            ),
        };
        let confirmed = self.view().await?;
        let (group, listings) = (Arc::clone(&self.context.group), Arc::clone(&self.listings));
        let positions = Arc::clone(&self.positions);
        let answer = reading(move || {
            // The session has to be open now, whatever moment the pages are from.
            let principal = authorised(&confirmed.view, &proof, &note)?;
            let revision = fresh_enough(&confirmed.view, message.min_revision)?;
            note.acts(vec![acts::list(&directory, &[])]);
            let office = TicketOffice { group, principal, proof };
            let mut later = None;
            let (listing, after) = match token {
                None => {
                    let (view, _place) = confirmed.into_view();
                    let deleted = message.deleted;
                    let at = message.at;
                    let listing =
                        Listing { view, revision, principal, directory, want, deleted, at };
                    (Arc::new(listing), first_after)
                }
                Some(token) => {
                    let listing = listings.find(&token)?;
                    let same = listing.principal == principal
                        && listing.directory == directory
                        && listing.want == want
                        && listing.deleted == message.deleted
                        && listing.at == message.at;
                    if !same {
                        let text = "the page token belongs to a different listing";
                        return Err(invalid("PAGE_TOKEN", text));
                    }
                    // Whoever has lost access is given no further page of what was there before.
                    let (present, _place) = confirmed.into_view();
                    let denied = query::is_denied(&present, principal, &directory);
                    if denied.map_err(store_failed)? {
                        return Err(query_refused(QueryError::Denied));
                    }
                    later = Later::of(present, &listing).map_err(store_failed)?;
                    (listing, Some(token.after))
                }
            };
            let mut answers = Answers::new(&listing.view, &office);
            if let Some(later) = &later {
                answers.tickets_after(later.void_until_ms);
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
                    if let Some(later) = &later
                        && later.is_lost(&listing.view, &entry)?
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
            let has_gap = has_gap(&listing.view, &directory, listing.at).map_err(store_failed)?;
            purged += u32::from(has_gap && after.is_none());
            if purged > 0 && !message.skip_purged {
                return Err(query_refused(QueryError::Purged));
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
                (Some(after), None) => listings.keep(Arc::clone(&listing), after).to_string(),
            };
            Ok(pb::ListResponse {
                revision: listing.revision,
                proofs: Some(proofs),
                entries,
                next_page_token: next,
                digests,
                position: positions.of(listing.revision),
                at: listing.at,
                purged,
            })
        });
        Ok(Response::new(answer.await?))
    }

    async fn list_versions(
        &self,
        request: Request<pb::ListVersionsRequest>,
    ) -> Result<Response<pb::ListVersionsResponse>, Status> {
        self.context.here()?;
        let note = note_of(&request);
        let proof = self.context.proof(&request)?;
        let message = request.into_inner();
        let file = inode(&message.inode)?;
        let page_size = page_size(message.page_size)?;
        let before = parse_versions_token(&file, &message.page_token)?;
        let confirmed = self.view().await?;
        let (group, positions) = (Arc::clone(&self.context.group), Arc::clone(&self.positions));
        let answer = reading(move || {
            let view = &confirmed.view;
            let principal = authorised(view, &proof, &note)?;
            note.acts(vec![acts::act_on("list_versions", Some(&file))]);
            let revision = fresh_enough(view, message.min_revision)?;
            let office = TicketOffice { group, principal, proof };
            let mut answers = Answers::new(view, &office);
            let (mut versions, mut before) = (Vec::new(), before);
            loop {
                let step = LIST_STEP.min(page_size - versions.len());
                let (found, next) =
                    query::versions(view, principal, &file, before, step).map_err(query_refused)?;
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
                next_page_token: before
                    .map_or(String::new(), |before| versions_token(&file, before)),
                position: positions.of(revision),
            })
        });
        Ok(Response::new(answer.await?))
    }

    async fn issue_write_ticket(
        &self,
        request: Request<pb::IssueWriteTicketRequest>,
    ) -> Result<Response<pb::IssueWriteTicketResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).issue_write_ticket(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let note = note_of(&request);
        let proof = self.context.proof(&request)?;
        let message = request.into_inner();
        let below = inode(&message.inode)?;
        if message.bytes == 0 || message.bytes > TICKET_BYTES_MAX {
            return Err(invalid("TICKET_BYTES", "a ticket must cover 1 byte to 1 GiB"));
        }
        // What the ticket is for ends in a commit, which is judged by log time.
        let ticked = self.proposer.tick().await;
        ticked.map_err(|error| self.context.propose_refused(error))?;
        let confirmed = self.view().await?;
        let group = Arc::clone(&self.context.group);
        let answer = reading(move || {
            let view = &confirmed.view;
            let principal = authorised(view, &proof, &note)?;
            note.acts(vec![acts::act_on("issue_write_ticket", Some(&below))]);
            let home = query::write_home(view, principal, &below).map_err(query_refused)?;
            let office = TicketOffice { group, principal, proof };
            let grant = Grant::Write { home, bytes_max: message.bytes };
            Ok(pb::IssueWriteTicketResponse {
                ticket: office.issue(view, &OnceCell::new(), grant)?.into(),
                log_time_ms: query::log_time(view).map_err(store_failed)?.unix_ms(),
            })
        });
        Ok(Response::new(answer.await?))
    }
}

impl Directory {
    async fn view(&self) -> Result<Confirmed, Status> {
        self.proposer.nudge_tick();
        self.reads.view().await.map_err(|error| self.context.read_refused(error))
    }

    async fn apply(
        &self,
        submission: Vec<u8>,
        acts: Vec<Act>,
        list_changes: Vec<ListChange>,
        note: &Note,
    ) -> Result<pb::SubmitResponse, Status> {
        let refusal = match self.proposer.propose(Command::Submission(submission)).await {
            Ok(Reply::Bundle { outcomes, revision, repeated: _ }) => {
                let acts = self.with_list_changes(acts, list_changes, &outcomes).await;
                note.acts(acts::with_outcomes(acts, &outcomes));
                let (outcomes, position) = (encode(&outcomes).into(), self.positions.of(revision));
                return Ok(pb::SubmitResponse { outcomes, revision, position });
            }
            Ok(Reply::Refused(rejection)) => bundle_refused(&rejection),
            Ok(Reply::System) => status(Code::Internal, "REPLY", "unexpected reply type", &[]),
            Err(error) => self.context.propose_refused(error),
        };
        note.acts(acts::grouped(acts));
        Err(refusal)
    }

    /// Adds who gained or lost access. A rejected op adds nothing: it could name a record that its author may not read.
    async fn with_list_changes(
        &self,
        acts: Vec<Act>,
        mut changes: Vec<ListChange>,
        outcomes: &Outcomes,
    ) -> Vec<Act> {
        changes.retain(|change| outcomes.get(change.op).is_some_and(Result::is_ok));
        if changes.is_empty() {
            return acts;
        }
        let (view, mut described) = (self.reads.local(), acts.clone());
        let described = reading(move || {
            acts::add_list_changes(&view, changes, &mut described).map_err(store_failed)?;
            Ok(described)
        });
        described.await.unwrap_or(acts)
    }

    /// Refuses on arrival what could never be applied, before it costs a place in the log. What is
    /// good stays prepared until it is applied. Gives what the submission is about to do.
    async fn check(
        &self,
        submission: &[u8],
        proof: Result<SessionProof, Status>,
        note: &Note,
    ) -> Result<(Vec<Act>, Vec<ListChange>), Status> {
        if submission.len() > SUBMISSION_BYTES_MAX {
            let text = "a submission must be at most 4 MiB".to_owned();
            return Err(bundle_refused(&BundleRejection::Malformed(text)));
        }
        let (cluster, bytes) = (self.context.cluster(), submission.to_vec());
        let prepared = if bytes.len() <= CHECKED_INLINE_BYTES_MAX {
            Prepared::new(&cluster, Command::Submission(bytes))
        } else {
            reading(move || Ok(Prepared::new(&cluster, Command::Submission(bytes)))).await?
        };
        let (mut acts, mut list_changes) = (Vec::new(), Vec::new());
        match &prepared {
            Prepared::Submission(content) => {
                let header = &content.0.header;
                acts = acts::of_ops(&content.0.ops, &content.1);
                note.add(|subject| subject.principal = Some(header.principal.to_string()));
                let refused = || note.acts(acts::grouped(acts.clone()));
                if let Author::Session(certificate) = header.author {
                    note.add(|subject| {
                        subject.session = Some(certificate.as_hash().to_string());
                    });
                    let proof = proof.inspect_err(|_| refused())?;
                    if proof.certificate != certificate || proof.key != header.key {
                        refused();
                        return Err(bundle_refused(&BundleRejection::Session));
                    }
                }
                // It is signed by the user's identity, and the log says which session begins.
                if let [Op::OpenSession { session }, ..] = content.0.ops.as_slice() {
                    let begun = session.key.as_hash().to_string();
                    note.add(|subject| subject.session = Some(begun));
                }
                self.context.room.check(&content.0.ops).inspect_err(|_| refused())?;
                list_changes = acts::list_changes(&content.0.ops, &content.1);
            }
            Prepared::Refused(rejection) => return Err(bundle_refused(rejection)),
            Prepared::System(_) => {}
        }
        self.prepared.insert(submission, prepared);
        Ok((acts, list_changes))
    }
}

/// The refusal of a whole bundle, with what the client needs to tell why.
fn bundle_refused(rejection: &BundleRejection) -> Status {
    let code = match rejection {
        BundleRejection::Session | BundleRejection::Signature => Code::Unauthenticated,
        BundleRejection::Malformed(_)
        | BundleRejection::Cluster
        | BundleRejection::Expired(_)
        | BundleRejection::VaultChanged => Code::FailedPrecondition,
    };
    let facts = [("rejection", hex::encode(encode(rejection)))];
    status(code, "BUNDLE_REJECTED", &rejection.to_string(), &facts)
}

/// The revision of a view, which has to be the caller's highest at least. A confirmed view that is
/// older means that something acknowledged is gone, or never was; the caller must not be taken back.
fn fresh_enough(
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
    Err(status_with_retry(Code::Unavailable, "BEHIND", text, &facts, retry))
}

/// What has changed since a listing began whose next page is asked for, where the caller has lost access to something.
struct Later {
    present: View,
    principal: PrincipalId,
    void_until_ms: u64,
}

impl Later {
    fn of(present: View, listing: &Listing) -> Result<Option<Self>, TableError> {
        let (principal, since) = (listing.principal, query::log_time(&listing.view)?);
        if !query::has_lost_since(&present, &principal, since)? {
            return Ok(None);
        }
        let void_until_ms = query::void_tickets(&present, &principal)?;
        Ok(Some(Self { present, principal, void_until_ms }))
    }

    /// Whether the caller may not see any more what a name led to then.
    fn is_lost(&self, then: &View, entry: &FoundEntry) -> Result<bool, Status> {
        let inode = query::inode_of(then, &entry.key).map_err(store_failed)?;
        let denied = inode.map(|inode| query::is_denied(&self.present, self.principal, &inode));
        Ok(denied.transpose().map_err(store_failed)?.unwrap_or(false))
    }
}

/// Fills a page; gives what to go on after, if there is more.
fn page(
    listing: &Listing,
    after: Option<NameTag>,
    page_size: usize,
    step: usize,
    mut take: impl FnMut(FoundEntry) -> Result<bool, Status>,
) -> Result<Option<NameTag>, Status> {
    let Listing { view, principal, directory, want, deleted, at, .. } = listing;
    let (mut taken, mut after) = (0, after);
    loop {
        let step = step.min(page_size - taken);
        let found = match at {
            0 => query::list(view, *principal, directory, after.as_ref(), step, want, *deleted),
            at => query::list_at(view, *principal, directory, after.as_ref(), step, want, *at),
        };
        let (found, next) = found.map_err(query_refused)?;
        let is_cut = found.len() < step;
        let mut found = found.into_iter().peekable();
        while let Some(entry) = found.next() {
            let tag = entry.key.tag;
            taken += 1;
            if take(entry)? && (found.peek().is_some() || next.is_some()) {
                return Ok(Some(tag));
            }
        }
        after = next;
        if taken >= page_size || is_cut || after.is_none() {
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

fn page_size(asked: u32) -> Result<usize, Status> {
    match asked {
        0 => Ok(PAGE_SIZE),
        1..=PAGE_SIZE_MAX => Ok(usize::try_from(asked).unwrap_or(PAGE_SIZE)),
        _ => Err(invalid("PAGE_SIZE", "the page size must be at most 1000")),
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
    let refused = || invalid("PAGE_TOKEN", "the page token belongs to a different listing");
    let rest = token.strip_prefix("1.").ok_or_else(refused)?;
    let (inode, before) = rest.split_once('.').ok_or_else(refused)?;
    let before: u64 = before.parse().map_err(|_| refused())?;
    let same = inode.parse() == Ok(*file) && versions_token(file, before) == token;
    if same { Ok(Some(before)) } else { Err(refused()) }
}
