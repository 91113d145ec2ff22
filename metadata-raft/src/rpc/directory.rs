//! The directory service: submissions, reads, tickets.

mod check;
mod inquiry;
pub(crate) mod listing;
mod lookup;
pub(crate) mod positions;
pub(crate) mod proofs;
pub(crate) mod queries;
mod rejections;
mod signed;

use std::cell::OnceCell;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use coffer_metadata_core::{Command, Prepared, Reply, Table, Tables, query};
use coffer_model::bundle::{Author, BundleRejection, Outcomes, SUBMISSION_BYTES_MAX};
use coffer_model::encoding::encode;
use coffer_model::op::Op;
use coffer_model::session::SessionProof;
use coffer_model::ticket::Grant;
use coffer_proto::v1::directory_service_client::DirectoryServiceClient;
use coffer_proto::v1::directory_service_server::DirectoryService;
use coffer_proto::{MESSAGE_BYTES_MAX, TICKET_BYTES_MAX, v1 as pb};
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::{AuditedAction, Note, note_of, note_outcomes};
use tonic::{Code, Request, Response, Status};

use self::listing::{Listings, Token};
use self::lookup::Lookup;
use self::positions::Positions;
use self::proofs::TicketIssuer;
use self::queries::inode;
use self::rejections::{Allowance, RejectionCosts, RejectionLimit};
use crate::cluster::waiting::Waiting;
use crate::context::status::{invalid, query_error_status, stopping, store_failed};
use crate::context::{MemberContext, Route, authorised, reading};
use crate::raft::proposer::Proposer;
use crate::raft::read_index::{Confirmed, Reads};
use crate::rpc::acts::{self, ListChange};
use crate::storage::machine::PreparedCache;
use crate::storage::recent::Recent;
use crate::storage::store::View;

/// Larger submissions are verified on a blocking thread, because hashing them takes too long.
const CHECKED_INLINE_BYTES_MAX: usize = 32 << 10;

#[derive(Clone)]
pub(crate) struct Directory {
    pub(crate) context: MemberContext,
    pub(crate) reads: Reads,
    pub(crate) proposer: Proposer,
    pub(crate) prepared: Arc<PreparedCache>,
    pub(crate) listings: Arc<Listings>,
    pub(crate) positions: Arc<Positions>,
    pub(crate) recent: Arc<Recent>,
    pub(crate) rejections: Arc<RejectionLimit>,
    pub(crate) waiting: Arc<Waiting>,
    /// Set once signed answers are known to be enabled.
    pub(crate) is_signing: Arc<AtomicBool>,
}

/// A submission that may be proposed.
struct Checked {
    acts: Vec<AuditedAction>,
    list_changes: Vec<ListChange>,
    rejection_costs: RejectionCosts,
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
        let (note, proof) = (note_of(&request), self.context.proof(&request));
        let response = self.submit_here(request.into_inner(), proof, note).await?;
        let position = self.positions.of(response.revision);
        Ok(Response::new(pb::SubmitResponse { position, ..response }))
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<pb::ReadResponse>, Status> {
        self.context.here()?;
        let (note, proof) = (note_of(&request), self.context.proof(&request)?);
        let response = self.look_up(proof, note, |it| it.read(request.into_inner())).await?;
        let position = self.positions.of(response.revision);
        Ok(Response::new(pb::ReadResponse { position, ..response }))
    }

    async fn list(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        self.context.here()?;
        if let Route::At(member) = self.route_of_page(request.get_ref(), &request)? {
            let call = |to, request| async move { client(to).list(request).await };
            return self.context.forward(member, request, call).await;
        }
        let (note, proof) = (note_of(&request), self.context.proof(&request)?);
        let response = self.look_up(proof, note, move |it| it.list(request.get_ref())).await?;
        let position = self.positions.of(response.revision);
        Ok(Response::new(pb::ListResponse { position, ..response }))
    }

    async fn list_versions(
        &self,
        request: Request<pb::ListVersionsRequest>,
    ) -> Result<Response<pb::ListVersionsResponse>, Status> {
        self.context.here()?;
        let (note, proof) = (note_of(&request), self.context.proof(&request)?);
        let response = self.look_up(proof, note, move |it| it.versions(request.get_ref())).await?;
        let position = self.positions.of(response.revision);
        Ok(Response::new(pb::ListVersionsResponse { position, ..response }))
    }

    async fn ask(
        &self,
        request: Request<pb::AskRequest>,
    ) -> Result<Response<pb::AskResponse>, Status> {
        self.answer_signed(request).await.map(Response::new)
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
        let target = inode(&message.inode)?;
        if message.bytes == 0 || message.bytes > TICKET_BYTES_MAX {
            return Err(invalid(Reason::TicketBytes, "a ticket must cover 1 byte to 1 GiB"));
        }
        // The upload ends in a commit that is checked against log time, so advance it first.
        let ticked = self.proposer.tick().await;
        ticked.map_err(|error| self.context.propose_error_status(error))?;
        let confirmed = self.view().await?;
        let group = Arc::clone(&self.context.group);
        let answer = reading(move || {
            let view = &confirmed.view;
            let principal = authorised(view, &proof, &note)?;
            note.acts(vec![acts::act_on("issue_write_ticket", Some(&target))]);
            let home = query::write_home(view, principal, &target).map_err(query_error_status)?;
            let issuer = TicketIssuer { group, principal, proof };
            let grant = Grant::Write { home, bytes_max: message.bytes };
            Ok(pb::IssueWriteTicketResponse {
                ticket: issuer.issue(view, &OnceCell::new(), grant)?.into(),
                log_time_ms: query::log_time(view).map_err(store_failed)?.unix_ms(),
            })
        });
        Ok(Response::new(answer.await?))
    }
}

impl Directory {
    async fn view(&self) -> Result<Confirmed, Status> {
        self.reads.view().await.map_err(|error| self.context.read_error_status(error))
    }

    fn lookup(&self, view: Arc<View>, proof: SessionProof, note: Note) -> Lookup {
        let (group, listings) = (Arc::clone(&self.context.group), Arc::clone(&self.listings));
        Lookup { group, listings, view, proof, note, repeats_in: None }
    }

    /// Runs `work` on a confirmed view, off the async threads.
    async fn look_up<T: Send + 'static>(
        &self,
        proof: SessionProof,
        note: Note,
        work: impl FnOnce(&Lookup) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let (view, permit) = self.view().await?.into_view();
        let lookup = self.lookup(Arc::new(view), proof, note);
        reading(move || {
            let _permit = permit;
            work(&lookup)
        })
        .await
    }

    /// Routes a page request to the member that holds the listing's snapshot.
    fn route_of_page<T>(&self, page: &pb::ListRequest, call: &Request<T>) -> Result<Route, Status> {
        let group = &self.context.group;
        // An invalid token is rejected where the page is read.
        match Token::of(page).ok().flatten().map(|token| token.member) {
            Some(member) if member != group.me && group.member(member).is_some() => {
                self.context.forward_to(member, call)
            }
            _ => Ok(Route::Here),
        }
    }

    async fn submit_here(
        &self,
        message: pb::SubmitRequest,
        proof: Result<SessionProof, Status>,
        note: Note,
    ) -> Result<pb::SubmitResponse, Status> {
        let submission = Vec::from(message.submission);
        let checked = self.check(&submission, proof, &note).await?;
        // Spawned, because the change may be applied after the caller disconnects and must still be audited.
        let directory = self.clone();
        note.hold();
        let applied = tokio::spawn(async move {
            let response = directory.apply(submission, checked, &note).await;
            note.release(response.is_ok());
            response
        });
        applied.await.map_err(|_| stopping())?
    }

    async fn apply(
        &self,
        submission: Vec<u8>,
        Checked { acts, list_changes, rejection_costs }: Checked,
        note: &Note,
    ) -> Result<pb::SubmitResponse, Status> {
        let failure = match self.proposer.propose(Command::Submission(submission)).await {
            Ok(Reply::Bundle { outcomes, revision, repeated }) => {
                if !repeated {
                    self.charge(rejection_costs.allowance, rejection_costs.of(&outcomes)).await;
                }
                let acts = self.with_list_changes(acts, list_changes, &outcomes).await;
                note.acts(acts::with_outcomes(acts, &outcomes));
                let outcomes = encode(&outcomes).into();
                return Ok(pb::SubmitResponse { outcomes, revision, ..Default::default() });
            }
            Ok(Reply::Refused(rejection)) => bundle_rejected(&rejection),
            Ok(Reply::System) => {
                status(Code::Internal, Reason::Reply, "unexpected reply type", &[])
            }
            Err(error) => self.context.propose_error_status(error),
        };
        note.acts(acts::grouped(acts));
        Err(failure)
    }

    /// Charges the rejected ops of an applied bundle, whose author the state machine has authenticated.
    async fn charge(&self, allowance: Allowance, cost: u32) {
        if cost == 0 {
            return;
        }
        // A rejected registration is not logged, and anyone can name any principal in one.
        let (view, principal) = (self.reads.local(), allowance.principal);
        let user = reading(move || {
            view.get(Table::Principals, principal.as_bytes()).map_err(store_failed)
        });
        if user.await.is_ok_and(|user| user.is_some()) {
            self.rejections.charge(allowance, cost);
        }
    }

    /// Adds the principals that gained or lost access. Rejected ops are skipped, because they could reference an access
    /// record that their author may not read.
    async fn with_list_changes(
        &self,
        acts: Vec<AuditedAction>,
        mut changes: Vec<ListChange>,
        outcomes: &Outcomes,
    ) -> Vec<AuditedAction> {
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

    /// Rejects submissions that can never apply before they are proposed, and caches valid ones as prepared. Waits
    /// if too many of the author's ops were rejected.
    async fn check(
        &self,
        submission: &[u8],
        proof: Result<SessionProof, Status>,
        note: &Note,
    ) -> Result<Checked, Status> {
        if submission.len() > SUBMISSION_BYTES_MAX {
            let text = "a submission must be at most 4 MiB".to_owned();
            return Err(bundle_rejected(&BundleRejection::Malformed(text)));
        }
        let (cluster, bytes) = (self.context.cluster(), submission.to_vec());
        let prepared = if bytes.len() <= CHECKED_INLINE_BYTES_MAX {
            Prepared::new(&cluster, Command::Submission(bytes))
        } else {
            reading(move || Ok(Prepared::new(&cluster, Command::Submission(bytes)))).await?
        };
        let (bundle, payloads) = match &prepared {
            Prepared::Submission(content) => content.as_ref(),
            Prepared::Refused(rejection) => return Err(bundle_rejected(rejection)),
            Prepared::System(_) => return Err(invalid(Reason::Invalid, "not a submission")),
        };
        let (header, acts) = (&bundle.header, acts::of_ops(&bundle.ops, payloads));
        note.add(|subject| subject.principal = Some(header.principal.to_string()));
        let audit_rejection = || note.acts(acts::grouped(acts.clone()));
        if let Author::Session(certificate) = header.author {
            note.add(|subject| subject.session = Some(certificate.as_hash().to_string()));
            let proof = proof.inspect_err(|_| audit_rejection())?;
            if proof.certificate != certificate || proof.key != header.key {
                audit_rejection();
                return Err(bundle_rejected(&BundleRejection::Session));
            }
        }
        // Signed by the user's identity: record the session that it opens.
        if let [Op::OpenSession { session }, ..] = bundle.ops.as_slice() {
            let opened = session.key.as_hash().to_string();
            note.add(|subject| subject.session = Some(opened));
        }
        self.context.disk_space.check(&bundle.ops).inspect_err(|_| audit_rejection())?;
        let rejection_costs = RejectionCosts::new(bundle);
        self.rejections
            .admit(rejection_costs.allowance)
            .await
            .inspect_err(|_| audit_rejection())?;
        let list_changes = acts::list_changes(&bundle.ops, payloads);
        self.prepared.insert(submission, prepared);
        Ok(Checked { acts, list_changes, rejection_costs })
    }
}

/// The status for a rejected bundle, with the encoded reason.
fn bundle_rejected(rejection: &BundleRejection) -> Status {
    let code = match rejection {
        BundleRejection::Session | BundleRejection::Signature => Code::Unauthenticated,
        BundleRejection::Malformed(_)
        | BundleRejection::Cluster
        | BundleRejection::Expired(_)
        | BundleRejection::VaultChanged => Code::FailedPrecondition,
    };
    let facts = [("rejection", hex::encode(encode(rejection)))];
    status(code, Reason::BundleRejected, &rejection.to_string(), &facts)
}
