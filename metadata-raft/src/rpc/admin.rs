//! The admin service. Descriptors, layouts and orders carry their own signatures, so these calls need no session. They
//! are validated before being proposed, and again by every replica. Any caller can resolve a user's home; only the user
//! sees its usage.

use coffer_detect::marks;
use coffer_metadata_core::apply::decision_min_core_version;
use coffer_metadata_core::query::Registrant;
use coffer_metadata_core::state::PREVIOUS_LAYOUTS_MAX;
use coffer_metadata_core::{Command, TableError, query};
use coffer_model::descriptor::{Descriptor, SignedDescriptor};
use coffer_model::encoding::decode;
use coffer_model::id::{ClusterId, PrincipalId};
use coffer_model::layout::Layout;
use coffer_model::log::SystemOp;
use coffer_model::name::{NameError, UserName};
use coffer_model::object::Custody;
use coffer_model::order::{Decision, Order};
use coffer_model::recovery::{RETENTION_SUSPENDED_MS, Recovery};
use coffer_model::session::PROOF_HEADER;
use coffer_model::signing::{Domain, PublicKey, Signature};
use coffer_model::users::UserQuery;
use coffer_proto::v1 as pb;
use coffer_proto::v1::admin_service_client::AdminServiceClient;
use coffer_proto::v1::admin_service_server::AdminService;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::{Note, note, note_of};
use tonic::{Code, Request, Response, Status};

use crate::cluster::group::latest_descriptor;
use crate::context::status::{invalid, query_error_status, store_failed};
use crate::context::{MemberContext, Route, authorised, reading};
use crate::raft::proposer::Proposer;
use crate::raft::read_index::Reads;
use crate::rpc::placement::layouts;
use crate::storage::store::View;

const ORDER_BYTES_MAX: usize = 4 << 10;
const USERS_PER_PAGE: u32 = 500;
/// Maximum signatures per order.
const SIGNATURES_MAX: usize = 64;

#[derive(Clone)]
pub(crate) struct Admin {
    pub(crate) context: MemberContext,
    pub(crate) reads: Reads,
    pub(crate) proposer: Proposer,
}

fn client(channel: Channel) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(channel)
}

/// An order with the signatures that came with it.
#[derive(Clone)]
pub(super) struct SignedOrder {
    pub(super) order: Order,
    bytes: Vec<u8>,
    signatures: Vec<(PublicKey, Signature)>,
}

impl SignedOrder {
    pub(super) fn parse(request: pb::GiveOrderRequest) -> Result<Self, Status> {
        let pb::GiveOrderRequest { order: bytes, signatures } = request;
        if bytes.len() > ORDER_BYTES_MAX || signatures.len() > SIGNATURES_MAX {
            let text = "the order is too large or has too many signatures";
            return Err(invalid(Reason::OrderTooLarge, text));
        }
        let order = decode("order", &bytes).map_err(|error| invalid_record(&error))?;
        let signatures = signatures.iter().map(signature).collect::<Option<_>>();
        let signatures = signatures.ok_or_else(|| {
            invalid(Reason::SignatureInvalid, "a key must be 32 bytes and a signature 64 bytes")
        })?;
        Ok(Self { order, bytes: bytes.into(), signatures })
    }

    pub(super) fn check_quorum(
        &self,
        cluster: &ClusterId,
        descriptor: &Descriptor,
    ) -> Result<(), Status> {
        if descriptor.approves(Domain::Order, cluster, &self.bytes, &self.signatures) {
            return Ok(());
        }
        let text = "the order is not signed by enough administrators of the cluster";
        Err(status(Code::PermissionDenied, Reason::NotAnAdministrator, text, &[]))
    }
}

enum Validated {
    /// A valid successor of the current record.
    Next,
    /// Already the current record: the call is a retry.
    AlreadyApplied,
}

#[tonic::async_trait]
impl AdminService for Admin {
    async fn change_descriptor(
        &self,
        request: Request<pb::ChangeDescriptorRequest>,
    ) -> Result<Response<pb::ChangeDescriptorResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).change_descriptor(request).await };
            return self.context.forward(leader, request, call).await;
        }
        note(&request, |subject| subject.object = Some("descriptor".to_owned()));
        let note = note_of(&request);
        let descriptor = Vec::from(request.into_inner().descriptor);
        let signed: SignedDescriptor =
            decode("signed descriptor", &descriptor).map_err(|error| invalid_record(&error))?;
        let (cluster, next) = (self.context.cluster(), signed.clone());
        let voters: Vec<u64> = self
            .context
            .leadership
            .raft
            .metrics()
            .borrow()
            .membership_config
            .membership()
            .voter_ids()
            .collect();
        let checked = self.validate(move |view| {
            let previous = current_descriptor(view)?;
            let proposed: Descriptor =
                decode("descriptor", &next.bytes).map_err(|error| invalid_record(&error))?;
            if proposed == previous {
                return Ok(Validated::AlreadyApplied);
            }
            next.verify_next(&cluster, &previous).map_err(|error| invalid_record(&error))?;
            if Recovery::between(&previous, &proposed).is_some() {
                let text = "this cluster is running; only a restored member accepts a recovery";
                return Err(status(Code::FailedPrecondition, Reason::NotRestored, text, &[]));
            }
            check_enough_voters(&voters, &previous, &proposed)?;
            check_holders_remain(view, &previous, &proposed)?;
            check_layout_signers_remain(view, &cluster, &proposed)?;
            if proposed.open_registration && !previous.open_registration {
                note.add(|subject| subject.detail = Some(marks::REGISTRATION_OPENED.to_owned()));
            }
            Ok(Validated::Next)
        });
        let op = SystemOp::NextDescriptor { descriptor };
        let revision = self.change(checked.await?, op, move |view| {
            let proposed: Descriptor =
                decode("descriptor", &signed.bytes).map_err(|error| invalid_record(&error))?;
            Ok(current_descriptor(view)? == proposed)
        });
        Ok(Response::new(pb::ChangeDescriptorResponse { revision: revision.await? }))
    }

    async fn change_layout(
        &self,
        request: Request<pb::ChangeLayoutRequest>,
    ) -> Result<Response<pb::ChangeLayoutResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).change_layout(request).await };
            return self.context.forward(leader, request, call).await;
        }
        note(&request, |subject| subject.object = Some("layout".to_owned()));
        let layout = Vec::from(request.into_inner().layout);
        let (cluster, signed) = (self.context.cluster(), layout.clone());
        let checked = self.validate(move |view| {
            let descriptor = current_descriptor(view)?;
            let next = Layout::verify(&signed, &cluster, &descriptor.administrators)
                .map_err(|error| invalid_record(&error))?;
            let layouts = layouts(view)?;
            if *layouts.current() == next {
                return Ok(Validated::AlreadyApplied);
            }
            let follows = layouts.current().version().checked_add(1) == Some(next.version())
                && layouts.current().partition_bits() == next.partition_bits();
            if !follows {
                let text = format!(
                    "the current layout is version {}, with {} partition bits; plan the change again",
                    layouts.current().version(),
                    layouts.current().partition_bits()
                );
                return Err(status(Code::FailedPrecondition, Reason::NotNext, &text, &[]));
            }
            if next.nodes().iter().any(|node| descriptor.node_key(*node).is_none()) {
                let text = "the layout includes a storage node that is not in the descriptor";
                return Err(status(Code::FailedPrecondition, Reason::NotInDescriptor, text, &[]));
            }
            if layouts.previous().len() >= PREVIOUS_LAYOUTS_MAX {
                let text = "too many layout changes are still in progress; see `coffer repair status`";
                return Err(status(Code::FailedPrecondition, Reason::LayoutsPending, text, &[]));
            }
            Ok(Validated::Next)
        });
        let op = SystemOp::NextLayout { layout: layout.clone() };
        let revision = self.change(checked.await?, op, move |view| {
            Ok(layouts(view)?.signed.first() == Some(&layout))
        });
        Ok(Response::new(pb::ChangeLayoutResponse { revision: revision.await? }))
    }

    async fn give_order(
        &self,
        request: Request<pb::GiveOrderRequest>,
    ) -> Result<Response<pb::GiveOrderResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).give_order(request).await };
            return self.context.forward(leader, request, call).await;
        }
        note(&request, |subject| subject.object = Some("order".to_owned()));
        let note = note_of(&request);
        let signed = SignedOrder::parse(request.into_inner())?;
        let SignedOrder { order, bytes, signatures } = signed.clone();
        let (cluster, Order { number, what }) = (self.context.cluster(), order.clone());
        let checked = self.validate(move |view| {
            let text = order_text(view, &what)?;
            note.add(|subject| subject.object = Some(text));
            signed.check_quorum(&cluster, &current_descriptor(view)?)?;
            if let Decision::Suspend { principal, .. } = what
                && query::principal(view, &principal)
                    .map_err(query_error_status)?
                    .is_some_and(|found| found.home.is_some())
            {
                let text = "a group cannot be suspended; remove it from access lists instead";
                return Err(invalid(Reason::NameInvalid, text));
            }
            let policy = query::policy(view).map_err(store_failed)?;
            if query::core_version(view).map_err(store_failed)? < decision_min_core_version(&what) {
                let text =
                    "not all metadata members support this order yet; finish the upgrade first";
                return Err(status(Code::FailedPrecondition, Reason::CoreVersion, text, &[]));
            }
            let shortens_retention = match &what {
                Decision::Retention { ms } => {
                    *ms < policy.retention_ms && policy.retention_ms != RETENTION_SUSPENDED_MS
                }
                Decision::PurgeHold { ms } => *ms < policy.hold_ms,
                // Any change of the default rule can shorten retention: without a rule versions are kept indefinitely,
                // and with one deleted items may be kept longer.
                Decision::DefaultRule { .. } => true,
                Decision::Quota { .. } | Decision::Invite { .. } | Decision::Suspend { .. } => {
                    false
                }
            };
            if shortens_retention {
                note.add(|subject| subject.detail = Some(marks::RETENTION_SHORTENED.to_owned()));
            }
            let last = policy.order_number;
            if last.checked_add(1) != Some(number) {
                let text = format!(
                    "the last order has number {last}; sign this order with the next number"
                );
                return Err(status(Code::FailedPrecondition, Reason::NotNext, &text, &[]));
            }
            Ok(Validated::Next)
        });
        let (op, what) = (SystemOp::Order { order: bytes, signatures }, order.what.clone());
        let revision = self.change(checked.await?, op, move |view| {
            query::is_in_effect(view, &order).map_err(store_failed)
        });
        let revision = revision.await?;
        let affected = match what {
            Decision::Suspend { principal, suspended: true } => {
                self.affected_by_suspension(principal).await?
            }
            _ => pb::GiveOrderResponse::default(),
        };
        Ok(Response::new(pb::GiveOrderResponse { revision, ..affected }))
    }

    async fn find_home(
        &self,
        request: Request<pb::FindHomeRequest>,
    ) -> Result<Response<pb::FindHomeResponse>, Status> {
        self.context.here()?;
        let name: UserName = request
            .get_ref()
            .name
            .parse()
            .map_err(|error: NameError| invalid(Reason::NameInvalid, &error.to_string()))?;
        let has_proof = request.metadata().contains_key(PROOF_HEADER);
        let proof = has_proof.then(|| self.context.proof(&request)).transpose()?;
        let audit_note = request.extensions().get::<Note>().cloned().unwrap_or_default();
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        let answer = reading(move || {
            let view = &confirmed.view;
            let text = "there is no user of this name";
            let unknown = || status(Code::NotFound, Reason::UserUnknown, text, &[]);
            let found = query::home_of(view, &name).map_err(store_failed)?;
            let (principal, home) = found.ok_or_else(unknown)?;
            let user = query::login_user(view, &name).map_err(store_failed)?;
            let found = pb::FindHomeResponse {
                local_custody: user.is_some_and(|user| user.custody == Custody::Local),
                home: home.as_bytes().to_vec().into(),
                principal: principal.as_bytes().to_vec().into(),
                ..Default::default()
            };
            let Some(proof) = proof else { return Ok(found) };
            let caller = authorised(view, &proof, &audit_note)?;
            if !query::users_of(view, &principal).map_err(store_failed)?.contains(&caller) {
                return Ok(found);
            }
            let used = query::usage(view, &home).map_err(store_failed)?;
            Ok(pb::FindHomeResponse {
                used_bytes: used.bytes,
                quota_bytes: query::quota(view, &home).map_err(store_failed)?,
                used_inodes: used.inodes,
                used_rows: used.rows,
                ..found
            })
        });
        Ok(Response::new(answer.await?))
    }

    async fn list_users(
        &self,
        request: Request<pb::ListUsersRequest>,
    ) -> Result<Response<pb::ListUsersResponse>, Status> {
        self.context.here()?;
        let key = self.signing_administrator(request.get_ref())?;
        note(&request, |subject| subject.principal = Some(hex::encode(key.as_bytes())));
        let pb::ListUsersRequest { after, page_size, .. } = request.into_inner();
        let limit = if page_size == 0 { USERS_PER_PAGE } else { page_size.min(USERS_PER_PAGE) };
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        let found = reading(move || {
            let limit = usize::try_from(limit).unwrap_or(1);
            query::registrants(&confirmed.view, &after, limit).map_err(store_failed)
        });
        let users = found.await?.into_iter().map(registered).collect();
        Ok(Response::new(pb::ListUsersResponse { users }))
    }
}

fn registered(found: Registrant) -> pb::RegisteredUser {
    pb::RegisteredUser {
        name: found.name,
        principal: found.principal.as_bytes().to_vec().into(),
        home: found.home.as_bytes().to_vec().into(),
        is_group: found.is_group,
        is_suspended: found.is_suspended,
        used_bytes: found.used.bytes,
        quota_bytes: found.quota,
        used_inodes: found.used.inodes,
    }
}

impl Admin {
    /// Verifies the request's signature and returns the administrator's key.
    fn signing_administrator(&self, message: &pb::ListUsersRequest) -> Result<PublicKey, Status> {
        let query = UserQuery {
            after: message.after.clone(),
            page_size: message.page_size,
            signed_until_ms: message.signed_until_ms,
        };
        let group = &self.context.group;
        let signed = message.signature.as_ref().and_then(signature).filter(|(key, signature)| {
            group.descriptor().administrators.contains(key)
                && query.is_signed_by(&group.cluster(), key, signature, group.clock.unix_ms())
        });
        let text = "the request is not signed by an administrator of the cluster, or its signature has expired";
        let refused = || status(Code::PermissionDenied, Reason::NotAnAdministrator, text, &[]);
        signed.map(|(key, _)| key).ok_or_else(refused)
    }

    /// The users and groups that the suspension of `principal` affects.
    async fn affected_by_suspension(
        &self,
        principal: PrincipalId,
    ) -> Result<pb::GiveOrderResponse, Status> {
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        reading(move || {
            let view = &confirmed.view;
            Ok(pb::GiveOrderResponse {
                shared_by: query::shared_by(view, &principal).map_err(store_failed)?,
                groups_without_admin: query::groups_without_admin(view, &principal)
                    .map_err(store_failed)?,
                ..Default::default()
            })
        })
        .await
    }

    async fn validate(
        &self,
        check: impl FnOnce(&View) -> Result<Validated, Status> + Send + 'static,
    ) -> Result<Validated, Status> {
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        reading(move || check(&confirmed.view)).await
    }

    /// Proposes a validated change and returns a revision at which it is applied. Fails if a concurrent change won.
    async fn change(
        &self,
        checked: Validated,
        op: SystemOp,
        is_applied: impl FnOnce(&View) -> Result<bool, Status> + Send + 'static,
    ) -> Result<u64, Status> {
        if matches!(checked, Validated::Next) {
            let proposed = self.proposer.propose(Command::System(op)).await;
            proposed.map_err(|error| self.context.propose_error_status(error))?;
        }
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        reading(move || {
            if !is_applied(&confirmed.view)? {
                let text = "the cluster changed concurrently, or some members do not support this change yet; check the \
                    current state and sign again";
                return Err(status(Code::Aborted, Reason::NotApplied, text, &[]));
            }
            query::revision(&confirmed.view).map_err(store_failed)
        })
        .await
    }
}

fn signature(signature: &pb::AdministratorSignature) -> Option<(PublicKey, Signature)> {
    let key = <[u8; 32]>::try_from(signature.key.as_ref()).ok()?;
    let signature = <[u8; 64]>::try_from(signature.signature.as_ref()).ok()?;
    Some((PublicKey::from_bytes(key), Signature::from_bytes(signature)))
}

pub(super) fn current_descriptor(view: &View) -> Result<Descriptor, Status> {
    latest_descriptor(view).map_err(store_failed)?.ok_or_else(no_cluster)
}

/// Rejects adding members while too few vote. A new member follows only a leader that half of the others follow, so two
/// added to a group of one would wait for each other indefinitely.
fn check_enough_voters(
    voters: &[u64],
    previous: &Descriptor,
    next: &Descriptor,
) -> Result<(), Status> {
    let voting = next.members.iter().filter(|member| voters.contains(&member.id.as_u64())).count();
    if next.members.len() <= previous.members.len() || 2 * voting >= next.members.len() {
        return Ok(());
    }
    let text =
        "too few members vote yet; wait until `coffer member list` shows no learner, and try again";
    Err(status(Code::Aborted, Reason::CatchingUp, text, &[]))
}

/// Rejects removing a storage node to which an active layout assigns chunks. A replaced node is already gone.
fn check_holders_remain(
    view: &View,
    previous: &Descriptor,
    next: &Descriptor,
) -> Result<(), Status> {
    let layouts = layouts(view)?;
    let removed_holder = layouts
        .layouts
        .iter()
        .flat_map(Layout::all_holders)
        .find(|node| previous.node_key(*node).is_some() && next.node_key(*node).is_none());
    match removed_holder {
        None => Ok(()),
        Some(node) => {
            let text = format!(
                "storage node {node} still holds chunks under an active layout; drain it and wait until other \
                 nodes hold verified copies"
            );
            Err(status(Code::FailedPrecondition, Reason::NodeInUse, &text, &[]))
        }
    }
}

/// Layouts are verified against the current descriptor, so their signers must remain administrators.
fn check_layout_signers_remain(
    view: &View,
    cluster: &ClusterId,
    next: &Descriptor,
) -> Result<(), Status> {
    let signed = layouts(view)?.signed;
    let has_valid_signer =
        |signed: &Vec<u8>| Layout::is_signed_by(signed, cluster, &next.administrators);
    if signed.iter().all(has_valid_signer) {
        return Ok(());
    }
    let text = "an active layout is signed by an administrator that this descriptor removes; have a remaining \
        administrator sign a new layout, and wait until the nodes have verified it";
    Err(status(Code::FailedPrecondition, Reason::LayoutUnsigned, text, &[]))
}

fn invalid_record(error: &dyn std::error::Error) -> Status {
    status(Code::InvalidArgument, Reason::RecordRefused, &error.to_string(), &[])
}

fn no_cluster() -> Status {
    store_failed(TableError("there is no descriptor or layout yet".to_owned()))
}

/// Describes an order for the audit log.
fn order_text(view: &View, what: &Decision) -> Result<String, Status> {
    Ok(match what {
        Decision::Retention { ms } => format!("order: retention of {ms} ms"),
        Decision::Quota { home, bytes } => {
            let of =
                home.map_or_else(|| "all others".to_owned(), |home| format!("the home {home}"));
            let bytes =
                bytes.map_or_else(|| "no quota".to_owned(), |bytes| format!("{bytes} bytes"));
            format!("order: {bytes} for {of}")
        }
        Decision::PurgeHold { ms } => format!("order: purge hold of {ms} ms"),
        Decision::DefaultRule { rule: Some(rule) } => {
            format!("order: default retention rule {rule}")
        }
        Decision::DefaultRule { rule: None } => "order: no default retention rule".to_owned(),
        Decision::Invite { .. } => "order: an invite".to_owned(),
        Decision::Suspend { principal, suspended } => {
            let found = query::principal(view, principal).map_err(query_error_status)?;
            let name = found.map_or_else(|| principal.to_string(), |found| found.name);
            format!("order: {} {name}", if *suspended { "suspend" } else { "resume" })
        }
    })
}
