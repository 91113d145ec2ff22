//! The commit path: batches ops into bundles, signs and submits them, and returns each op's outcome. One bundle is in
//! flight at a time, so ops are applied in the order in which they were queued.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use coffer_crypto::random::request_id;
use coffer_model::SUITE;
use coffer_model::answer::Logged;
use coffer_model::bundle::{
    Author, BUNDLE_OPS_MAX, BundleRejection, Header, OpSlots, Outcomes, Payloads, Submission,
    VAULTS_RELIED_MAX,
};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{ClusterId, InodeId, PrincipalId, RequestId};
use coffer_model::manifest::Slot;
use coffer_model::merkle::TreeHash;
use coffer_model::name::FileName;
use coffer_model::object::{LeafHash, Object};
use coffer_model::op::{Op, Outcome, Rejection};
use coffer_model::signing::Signer;
use coffer_proto::v1 as pb;

use crate::local::changes::Change;
use crate::metadata::connection::Connection;
use crate::types::clock::{self, LogClock};
use crate::types::error::{ClientError, bundle_rejection};
use crate::util::batch::{Batcher, Limits, Pending, Weight};

use crate::metadata::verify::{CheckPolicy, Members, Vault};
use crate::transport::Credentials;

/// Maximum size of a bundle with its payloads, a quarter of the submission limit.
const BUNDLE_BYTES_MAX: usize = 1 << 20;
/// Maximum attempts to sign a bundle when the estimate of log time is wrong.
const TIME_ATTEMPTS: u32 = 4;
/// Maximum resubmissions after an access list has changed.
const RESUBMIT_ATTEMPTS: u32 = 4;
/// The encoded size of one slot change.
pub(crate) const SLOT_CHANGE_BYTES: usize = 66;

/// An op with its payloads, ready to submit.
#[derive(Clone)]
pub(crate) struct PlannedOp {
    pub(crate) op: Op,
    /// The access records that the op relies on. Empty for ops outside a directory tree.
    vaults: Vec<LeafHash>,
    /// The op's own request ID, if it needs one.
    request: Option<RequestId>,
    blobs: Vec<Vec<u8>>,
    slots: Vec<(u64, Slot)>,
    /// Whether the op encrypts a key to a principal that had no access.
    is_grant: bool,
    /// The name that the op links, for the local change log.
    name: Option<FileName>,
}

impl PlannedOp {
    /// An op outside any directory tree.
    pub(crate) fn new(op: Op, blobs: Vec<Vec<u8>>) -> Self {
        Self {
            op,
            vaults: Vec::new(),
            request: None,
            blobs,
            slots: Vec::new(),
            is_grant: false,
            name: None,
        }
    }

    /// An op on an item in the share or home `vault`.
    pub(crate) fn within(vault: &Vault, op: Op, blobs: Vec<Vec<u8>>) -> Self {
        Self { vaults: vault.cited(), ..Self::new(op, blobs) }
    }

    /// An op that references exactly these access records. It is sent in its own bundle.
    pub(crate) fn citing(vaults: Vec<LeafHash>, op: Op, blobs: Vec<Vec<u8>>) -> Self {
        Self { vaults, ..Self::new(op, blobs) }.idempotency_key(Some(request_id()))
    }

    /// Also references the access records of a second share or home.
    pub(crate) fn and_within(mut self, vault: &Vault) -> Self {
        self.vaults.extend(vault.cited());
        self
    }

    pub(crate) fn with_slots(self, slots: Vec<(u64, Slot)>) -> Self {
        Self { slots, ..self }
    }

    /// Marks the op as granting access. It is then sent only after a second member confirms the responses that it
    /// relies on.
    pub(crate) fn granting(self, is_grant: bool) -> Self {
        Self { is_grant, ..self }
    }

    /// Sets the entry name for the local change log.
    pub(crate) fn linking(self, name: &FileName) -> Self {
        Self { name: Some(name.clone()), ..self }
    }

    /// The op's entry for the local change log. `None` for sessions, counters and intermediate steps.
    fn change(&self, revision: u64) -> Option<Change> {
        let (inode, directory) = match &self.op {
            Op::Create { entry, .. }
            | Op::Rename { to: entry, .. }
            | Op::Move { to: entry, .. }
            | Op::Undelete { entry } => (entry.leaf.inode, Some(entry.key.directory)),
            Op::Remove { entry, .. } => (entry.leaf.inode, None),
            Op::Commit { head, .. } => (head.change.key, None),
            Op::SetAttrs { attrs } => (attrs.key, None),
            Op::Share { vault, .. }
            | Op::Rekey { vault }
            | Op::Revoke { vault }
            | Op::CreateGroup { vault, .. } => (vault.key, None),
            Op::SetRetention { directory, .. } => (*directory, None),
            Op::RequestPurge { target, .. } | Op::CancelPurge { target } => {
                (target.directory, None)
            }
            Op::Register { .. }
            | Op::UpdateUser { .. }
            | Op::RenewUser { .. }
            | Op::OpenSession { .. }
            | Op::CloseSession { .. }
            | Op::SealSession { .. }
            | Op::EndSessions
            | Op::Stage { .. }
            | Op::Require { .. }
            | Op::Renew { .. }
            | Op::CountDownload { .. } => return None,
        };
        let linked = directory
            .map(|directory| (directory, self.name.as_ref().map(|name| name.as_str().to_owned())));
        Some(Change { revision, verb: self.op.verb().to_owned(), inode, linked })
    }

    /// The cross-check required before sending an op that handles a share's keys.
    fn need(&self) -> Option<CheckPolicy> {
        let handles_keys =
            matches!(self.op, Op::Share { .. } | Op::Rekey { .. } | Op::Revoke { .. });
        handles_keys.then_some(if self.is_grant {
            CheckPolicy::Confirmation
        } else {
            CheckPolicy::Warn
        })
    }

    /// Sets the request ID, so that the op is applied once however often it is sent.
    pub(crate) fn idempotency_key(self, request: Option<RequestId>) -> Self {
        Self { request, ..self }
    }

    /// The etag of the version that the op creates.
    pub(crate) fn etag(&self, cluster: &ClusterId) -> Option<String> {
        let changes = self.op.changes().into_iter();
        let mut heads = changes.filter(|change| matches!(change.object, Object::Head(_)));
        heads.next().map(|head| head.leaf_hash(cluster).as_hash().to_string())
    }

    /// The encoded size of the op's slot changes.
    pub(crate) fn slot_bytes(&self) -> u64 {
        (self.slots.len() * SLOT_CHANGE_BYTES) as u64
    }

    /// The inode and version number that the op creates.
    fn head(&self) -> Option<(InodeId, u64)> {
        let head = match &self.op {
            Op::Create { head, .. } => head.as_ref(),
            Op::Commit { head, .. } => Some(head),
            Op::Register { .. }
            | Op::UpdateUser { .. }
            | Op::OpenSession { .. }
            | Op::CloseSession { .. }
            | Op::Stage { .. }
            | Op::SetAttrs { .. }
            | Op::Rename { .. }
            | Op::Remove { .. }
            | Op::Undelete { .. }
            | Op::SealSession { .. }
            | Op::Require { .. }
            | Op::Share { .. }
            | Op::Rekey { .. }
            | Op::Renew { .. }
            | Op::Move { .. }
            | Op::CreateGroup { .. }
            | Op::EndSessions
            | Op::RenewUser { .. }
            | Op::Revoke { .. }
            | Op::CountDownload { .. }
            | Op::SetRetention { .. }
            | Op::RequestPurge { .. }
            | Op::CancelPurge { .. } => None,
        };
        head.map(|head| (head.change.key, head.change.leaf.version))
    }

    /// The inode whose access records a content write must reference. `None` for other ops, which the caller rebuilds
    /// after an access change.
    fn target_inode(&self) -> Option<InodeId> {
        match &self.op {
            Op::Create { entry, .. } => Some(entry.key.directory),
            Op::Commit { head, .. } => Some(head.change.key),
            Op::Stage { staged, .. } => Some(staged.key.inode),
            Op::SetAttrs { attrs } => Some(attrs.key),
            _ => None,
        }
    }

    fn bytes(&self) -> usize {
        let blobs: usize = self.blobs.iter().map(Vec::len).sum();
        encode(&self.op).len() + blobs + self.slots.len() * SLOT_CHANGE_BYTES
    }
}

pub(crate) type OpOutcome = Result<Outcome, Rejection>;

/// The queue that batches ops into bundles.
pub(crate) struct CommitQueue {
    connection: Arc<Connection>,
    batcher: Batcher<Vec<PlannedOp>, Vec<OpOutcome>>,
}

/// A queued op whose outcome can be awaited.
pub(crate) struct PendingOp(Pending<Vec<OpOutcome>>);

impl PendingOp {
    pub(crate) async fn outcome(self) -> Result<OpOutcome, ClientError> {
        let mut outcomes = self.0.answer().await?;
        outcomes.pop().ok_or(ClientError::Stopped)
    }
}

impl CommitQueue {
    pub(crate) fn start(connection: Arc<Connection>) -> Self {
        let limits = Limits {
            items_max: BUNDLE_OPS_MAX,
            bytes_max: BUNDLE_BYTES_MAX,
            eager_bytes: 0,
            calls_max: 1,
        };
        let shared = Arc::clone(&connection);
        let batcher = Batcher::start(limits, move |_, items: Vec<Vec<PlannedOp>>| {
            let connection = Arc::clone(&shared);
            async move { submit_all(&connection, items).await }
        });
        Self { connection, batcher }
    }

    /// Queues one op. Ops are applied in queue order.
    pub(crate) async fn enqueue(&self, op: PlannedOp) -> Result<PendingOp, ClientError> {
        let weight = Weight { group: Bytes::new(), bytes: op.bytes() };
        Ok(PendingOp(self.batcher.enqueue(weight, vec![op]).await?))
    }

    pub(crate) async fn apply(&self, op: PlannedOp) -> Result<OpOutcome, ClientError> {
        let mut outcomes = self.apply_together(vec![op]).await?;
        outcomes.pop().ok_or(ClientError::Stopped)
    }

    /// Applies a few ops in order, in one bundle.
    pub(crate) async fn apply_together(
        &self,
        ops: Vec<PlannedOp>,
    ) -> Result<Vec<OpOutcome>, ClientError> {
        let weight = Weight { group: Bytes::new(), bytes: ops.iter().map(PlannedOp::bytes).sum() };
        let Some(check_policy) = ops.iter().filter_map(PlannedOp::need).max() else {
            return self.batcher.answer(weight, ops).await;
        };
        self.connection.confirm(check_policy).await?;
        let outcomes = self.batcher.answer(weight, ops).await?;
        self.connection.confirm(CheckPolicy::Warn).await?;
        Ok(outcomes)
    }
}

/// Submits groups of ops in as few bundles as possible, without splitting a group.
async fn submit_all(
    connection: &Connection,
    items: Vec<Vec<PlannedOp>>,
) -> Result<Vec<Result<Vec<OpOutcome>, ClientError>>, ClientError> {
    let login = connection.login();
    let signing = Signing {
        members: &connection.members,
        session: Some(&login.credentials),
        principal: connection.principal,
        author: Author::Session(login.credentials.certificate()),
        clock: &connection.clock,
    };
    let mut results = Vec::with_capacity(items.len());
    let mut items = items.into_iter().peekable();
    while items.peek().is_some() {
        let (mut ops, mut counts) = (Vec::new(), Vec::new());
        while let Some(item) = items.next_if(|item| fits(&ops, item)) {
            counts.push(item.len());
            ops.extend(item);
        }
        let heads: Vec<_> = ops.iter().map(PlannedOp::head).collect();
        match submit_with_current_records(
            &signing,
            login.credentials.key(),
            connection,
            &ops,
            &counts,
        )
        .await
        {
            Ok(Submitted { outcomes, revision, position }) => {
                if revision > 0 {
                    connection.admit_revision(revision, 0, &position).await?;
                }
                // Raise the watermarks of the versions just written.
                let written =
                    heads.into_iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok());
                for (inode, version) in written.filter_map(|(head, _)| head) {
                    connection.seen.note_head(inode, version, revision);
                }
                for (planned, _) in ops.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok())
                {
                    if let Op::Share { vault, .. } | Op::Rekey { vault } | Op::Revoke { vault } =
                        &planned.op
                    {
                        let epoch = (vault.leaf.epoch, matches!(planned.op, Op::Revoke { .. }));
                        // Ignore the error: a concurrent read may already have seen a later epoch.
                        connection.seen.check_epoch(vault.key, epoch, revision).ok();
                    }
                }
                let mut outcomes = outcomes.into_iter();
                results.extend(
                    counts.iter().map(|count| Ok(outcomes.by_ref().take(*count).collect())),
                );
            }
            Err(error) => results.extend(counts.iter().map(|_| Err(error.clone()))),
        }
    }
    Ok(results)
}

/// Submits ops, and resubmits those rejected for a changed access list with the current list cited. Servers reject any
/// whose keys are then stale. Ops already applied are reported even if the resubmission fails.
async fn submit_with_current_records(
    signing: &Signing<'_>,
    key: &impl Signer,
    connection: &Connection,
    ops: &[PlannedOp],
    counts: &[usize],
) -> Result<Submitted, ClientError> {
    let mut submitted = submit(signing, key, ops).await?;
    for _ in 0..RESUBMIT_ATTEMPTS {
        let (mut op_indexes, mut retry_ops, mut current_records) =
            (Vec::new(), Vec::new(), BTreeMap::new());
        for item in resubmittable_items(ops, counts, &submitted.outcomes) {
            let mut updated_ops = Vec::with_capacity(item.len());
            for op in &ops[item.clone()] {
                // A user who has lost access gets the error when the caller repeats its lookup.
                let Ok(op) = cite_current_records(connection, op, &mut current_records).await
                else {
                    break;
                };
                updated_ops.push(op);
            }
            if updated_ops.len() == item.len() && fits(&retry_ops, &updated_ops) {
                retry_ops.extend(updated_ops);
                op_indexes.extend(item);
            }
        }
        if retry_ops.is_empty() {
            break;
        }
        let Ok(resubmitted) = submit(signing, key, &retry_ops).await else { break };
        for (number, outcome) in op_indexes.into_iter().zip(resubmitted.outcomes) {
            submitted.outcomes[number] = outcome;
        }
        if resubmitted.revision > 0 {
            (submitted.revision, submitted.position) = (resubmitted.revision, resubmitted.position);
        }
    }
    Ok(submitted)
}

/// The op index ranges of the groups that were rejected because an access list changed, or because the op creating
/// their parent directory was.
fn resubmittable_items(
    ops: &[PlannedOp],
    counts: &[usize],
    outcomes: &[OpOutcome],
) -> Vec<Range<usize>> {
    let (mut stale, mut start) = (Vec::new(), 0);
    for count in counts {
        let item = start..start + count;
        start += count;
        let outcomes = &outcomes[item.clone()];
        let is_stale = outcomes.contains(&Err(Rejection::AccessChanged))
            || !stale.is_empty() && outcomes.contains(&Err(Rejection::NotFound));
        // An op with its own request ID has a final outcome, and cannot be resubmitted.
        let can_resubmit = |op: &PlannedOp| op.request.is_none() && op.target_inode().is_some();
        if is_stale
            && !outcomes.iter().any(Result::is_ok)
            && ops[item.clone()].iter().all(can_resubmit)
        {
            stale.push(item);
        }
    }
    stale
}

/// A copy of the op that cites the current access records of its target.
async fn cite_current_records(
    connection: &Connection,
    op: &PlannedOp,
    current_records: &mut BTreeMap<InodeId, Vec<LeafHash>>,
) -> Result<PlannedOp, ClientError> {
    let Some(target) = op.target_inode() else { return Ok(op.clone()) };
    let record = |hash: &LeafHash| connection.verifier.record(hash);
    let lists = match current_records.get(&target) {
        Some(lists) => lists.clone(),
        None => {
            let mut vaults = connection.records_to_cite(target).await;
            // The file does not exist yet: use the records of its enclosing share.
            if let (Err(ClientError::NotFound { .. }), Some(known)) =
                (&vaults, op.vaults.iter().find_map(record))
            {
                vaults = connection.records_to_cite(known.vault).await;
            }
            match vaults {
                Err(ClientError::NotFound { .. }) => Vec::new(),
                vaults => vaults?,
            }
        }
    };
    current_records.insert(target, lists.clone());
    if let Op::Create { entry, .. } = &op.op {
        current_records.insert(entry.leaf.inode, lists.clone());
    }
    // Keep hashes without a known record: they refer to the user's own home.
    let home = op.vaults.iter().filter(|hash| record(hash).is_none()).copied();
    let vaults = lists.into_iter().chain(home).take(VAULTS_RELIED_MAX).collect();
    Ok(PlannedOp { vaults, ..op.clone() })
}

/// Whether `more` fits in a bundle with `ops`.
fn fits(ops: &[PlannedOp], added_ops: &[PlannedOp]) -> bool {
    let has_request_id = ops.iter().chain(added_ops).any(|op| op.request.is_some());
    ops.is_empty()
        || !has_request_id
            && ops.len() + added_ops.len() <= BUNDLE_OPS_MAX
            && vaults(ops.iter().chain(added_ops)).len() <= VAULTS_RELIED_MAX
}

/// The access lists that ops rely on.
fn vaults<'a>(ops: impl IntoIterator<Item = &'a PlannedOp>) -> BTreeSet<LeafHash> {
    ops.into_iter().flat_map(|op| op.vaults.iter().copied()).collect()
}

/// The signer's identity and the connection state needed to submit a bundle.
pub(crate) struct Signing<'a> {
    pub(crate) members: &'a Members,
    pub(crate) session: Option<&'a Credentials>,
    pub(crate) principal: PrincipalId,
    pub(crate) author: Author,
    pub(crate) clock: &'a LogClock,
}

pub(crate) struct Submitted {
    /// One outcome per op.
    pub(crate) outcomes: Vec<OpOutcome>,
    /// The revision after the bundle, and a member's signature of it.
    pub(crate) revision: u64,
    pub(crate) position: Bytes,
}

/// Signs and submits one bundle. The request ID is kept when it is signed again, so the bundle is applied once.
pub(crate) async fn submit(
    signing: &Signing<'_>,
    key: &impl Signer,
    planned: &[PlannedOp],
) -> Result<Submitted, ClientError> {
    let request = planned.iter().find_map(|op| op.request).unwrap_or_else(request_id);
    let vaults: Vec<_> = vaults(planned).into_iter().collect();
    let (ops, mut payloads) = unpack(planned);
    let (cluster, mut last_rejection) = (signing.members.cluster(), None);
    let settled = |response: &pb::SubmitResponse| {
        let outcomes: Outcomes = decode("outcomes", &response.outcomes)?;
        if outcomes.len() != ops.len() {
            let what = "the number of results does not match the number of operations";
            return Err(ClientError::tampered(what));
        }
        let logged = Logged::new(response.revision, signing.principal, request, &outcomes);
        let settled =
            ops.iter().zip(outcomes).map(|(op, outcome)| resolve_replay(&cluster, op, outcome));
        Ok((settled.collect::<Vec<_>>(), logged))
    };
    let logged = |response: &pb::SubmitResponse| {
        settled(response)
            .map(|(outcomes, logged)| outcomes.iter().any(Result::is_ok).then_some(logged))
    };
    for _ in 0..TIME_ATTEMPTS {
        let header = Header {
            cluster,
            suite: SUITE,
            principal: signing.principal,
            author: signing.author,
            key: key.public_key(),
            vaults: vaults.clone(),
            request,
            not_after: signing.clock.not_after(),
            ops: 0,
            ops_root: TreeHash::default(),
        };
        let submission = Submission { bundle: header.sign(&ops, key), payloads };
        let message = pb::SubmitRequest { submission: encode(&submission).into() };
        payloads = submission.payloads;
        let status = match signing.members.submit(signing.session, message, logged).await? {
            Ok(response) => {
                let (outcomes, _) = settled(&response)?;
                let pb::SubmitResponse { revision, position, .. } = response;
                if let Some(log) = &signing.members.changes {
                    let applied =
                        planned.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok());
                    applied
                        .filter_map(|(op, _)| op.change(revision))
                        .for_each(|change| log.note(change));
                }
                return Ok(Submitted { outcomes, revision, position });
            }
            Err(status) => status,
        };
        match bundle_rejection(&status) {
            // The estimate of log time was wrong. Correct it and retry.
            Some(BundleRejection::Expired(time)) => {
                if !signing.clock.note(time.unix_ms()) {
                    let clock_skew = clock::differs(Some(time.unix_ms()));
                    return Err(ClientError::Clock { differs: clock_skew });
                }
                last_rejection = Some(BundleRejection::Expired(time));
            }
            // Report it like a per-op access change, so that callers repeat their lookup.
            Some(BundleRejection::VaultChanged) => {
                let outcomes = ops.iter().map(|_| Err(Rejection::AccessChanged)).collect();
                return Ok(Submitted { outcomes, revision: 0, position: Bytes::new() });
            }
            Some(rejection) => return Err(rejection_error(rejection)),
            None => return Err(ClientError::of_status(&status)),
        }
    }
    Err(rejection_error(last_rejection.unwrap_or(BundleRejection::Signature)))
}

fn unpack(planned: &[PlannedOp]) -> (Vec<Op>, Payloads) {
    let (mut ops, mut payloads) = (Vec::with_capacity(planned.len()), Payloads::default());
    for (number, planned) in (0u16..).zip(planned) {
        ops.push(planned.op.clone());
        payloads.blobs.extend(planned.blobs.iter().cloned());
        if !planned.slots.is_empty() {
            payloads.slots.push(OpSlots { op: number, changes: planned.slots.clone() });
        }
    }
    (ops, payloads)
}

/// Treats a conflict with the op's own leaf as success: an earlier attempt was applied, but its response was lost.
fn resolve_replay(cluster: &ClusterId, op: &Op, outcome: OpOutcome) -> OpOutcome {
    if let Err(Rejection::Conflict { object, current: Some(current) }) = &outcome {
        let is_own_write = op
            .changes()
            .iter()
            .any(|change| change.object == *object && change.leaf_hash(cluster) == *current);
        if is_own_write {
            return Ok(Outcome { charged_bytes: 0 });
        }
    }
    outcome
}

fn rejection_error(rejection: BundleRejection) -> ClientError {
    match rejection {
        BundleRejection::Session => ClientError::SessionExpired,
        BundleRejection::VaultChanged => {
            ClientError::Conflict { what: "the access list".to_owned() }
        }
        BundleRejection::Cluster => ClientError::WrongCluster { why: rejection.to_string() },
        BundleRejection::Malformed(_)
        | BundleRejection::Signature
        | BundleRejection::Expired(_) => ClientError::Refused { detail: rejection.to_string() },
    }
}
