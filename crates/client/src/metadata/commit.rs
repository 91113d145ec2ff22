//! Changing the directory: ops are gathered into bundles, signed, submitted, and their outcomes handed
//! back one by one. One bundle is under way at a time, so what was handed in first is applied first.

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

use crate::metadata::verify::{Members, Need, Vault};
use crate::transport::Credentials;

/// Bundles with their payloads stay below this; the limit of a submission is four times as much.
const BUNDLE_BYTES_MAX: usize = 1 << 20;
/// How often a bundle is signed anew because log time was guessed wrong.
const TIME_ATTEMPTS: u32 = 4;
/// How often ops are sent again because an access list has changed.
const LIST_ATTEMPTS: u32 = 4;
/// What a changed slot weighs on the wire.
pub(crate) const SLOT_CHANGE_BYTES: usize = 66;

/// One op with what travels beside it.
#[derive(Clone)]
pub(crate) struct PlannedOp {
    pub(crate) op: Op,
    /// The access records it relies on; none outside of trees.
    vaults: Vec<LeafHash>,
    /// The id of the request, where it has one of its own.
    request: Option<RequestId>,
    blobs: Vec<Vec<u8>>,
    slots: Vec<(u64, Slot)>,
    /// Whether it encrypts a key to somebody who had no access.
    is_grant: bool,
    /// The name that it gives, for the record of changes.
    name: Option<FileName>,
}

impl PlannedOp {
    /// An op outside of trees.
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

    /// An op on what lies in a vault.
    pub(crate) fn within(vault: &Vault, op: Op, blobs: Vec<Vec<u8>>) -> Self {
        Self { vaults: vault.cited(), ..Self::new(op, blobs) }
    }

    /// An op that cites exactly these access records. It is sent in a bundle with no others.
    pub(crate) fn citing(vaults: Vec<LeafHash>, op: Op, blobs: Vec<Vec<u8>>) -> Self {
        Self { vaults, ..Self::new(op, blobs) }.named(Some(request_id()))
    }

    /// The same op on what lies in another vault as well.
    pub(crate) fn and_within(mut self, vault: &Vault) -> Self {
        self.vaults.extend(vault.cited());
        self
    }

    /// The same op with the slots that it changes.
    pub(crate) fn with_slots(self, slots: Vec<(u64, Slot)>) -> Self {
        Self { slots, ..self }
    }

    /// The same op, which is sent only if a second member confirms the answers that it relies on.
    pub(crate) fn granting(self, is_grant: bool) -> Self {
        Self { is_grant, ..self }
    }

    /// The same op, which gives an inode this name.
    pub(crate) fn linking(self, name: &FileName) -> Self {
        Self { name: Some(name.clone()), ..self }
    }

    /// The op as a change that the user would miss; none for sessions, counters and steps of other changes.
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

    /// What an op that handles the keys of a share needs before it is sent.
    fn need(&self) -> Option<Need> {
        let handles_keys =
            matches!(self.op, Op::Share { .. } | Op::Rekey { .. } | Op::Revoke { .. });
        handles_keys.then_some(if self.is_grant { Need::Confirmation } else { Need::Warn })
    }

    /// The same op in a request with this id, which is applied once however often it is sent.
    pub(crate) fn named(self, request: Option<RequestId>) -> Self {
        Self { request, ..self }
    }

    /// What names the content that the op makes current.
    pub(crate) fn etag(&self, cluster: &ClusterId) -> Option<String> {
        let changes = self.op.changes().into_iter();
        let mut heads = changes.filter(|change| matches!(change.object, Object::Head(_)));
        heads.next().map(|head| head.leaf_hash(cluster).as_hash().to_string())
    }

    /// What its changed slots weigh on the wire.
    pub(crate) fn slot_bytes(&self) -> u64 {
        (self.slots.len() * SLOT_CHANGE_BYTES) as u64
    }

    /// The version of a file that the op makes.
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

    /// Where content is put. Other operations look at everything anew when an access list has changed.
    fn place(&self) -> Option<InodeId> {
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

/// What became of one op.
pub(crate) type OpOutcome = Result<Outcome, Rejection>;

/// Gathers ops into bundles.
pub(crate) struct Changes {
    connection: Arc<Connection>,
    batcher: Batcher<Vec<PlannedOp>, Vec<OpOutcome>>,
}

/// An outcome on its way.
pub(crate) struct PendingOp(Pending<Vec<OpOutcome>>);

impl PendingOp {
    /// Waits for the outcome.
    pub(crate) async fn outcome(self) -> Result<OpOutcome, ClientError> {
        let mut outcomes = self.0.answer().await?;
        outcomes.pop().ok_or(ClientError::Stopped)
    }
}

impl Changes {
    /// Ops of the session of `connection`.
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

    /// Hands in one op. What is handed in later is applied later.
    pub(crate) async fn hand_in(&self, op: PlannedOp) -> Result<PendingOp, ClientError> {
        let weight = Weight { group: Bytes::new(), bytes: op.bytes() };
        Ok(PendingOp(self.batcher.hand_in(weight, vec![op]).await?))
    }

    /// Applies one op.
    pub(crate) async fn apply(&self, op: PlannedOp) -> Result<OpOutcome, ClientError> {
        let mut outcomes = self.apply_together(vec![op]).await?;
        outcomes.pop().ok_or(ClientError::Stopped)
    }

    /// Applies a few ops in one bundle, one after the other.
    pub(crate) async fn apply_together(
        &self,
        ops: Vec<PlannedOp>,
    ) -> Result<Vec<OpOutcome>, ClientError> {
        let weight = Weight { group: Bytes::new(), bytes: ops.iter().map(PlannedOp::bytes).sum() };
        let Some(need) = ops.iter().filter_map(PlannedOp::need).max() else {
            return self.batcher.answer(weight, ops).await;
        };
        self.connection.confirm(need).await?;
        let outcomes = self.batcher.answer(weight, ops).await?;
        self.connection.confirm(Need::Warn).await?;
        Ok(outcomes)
    }
}

/// Submits items of one or a few ops each, in as few bundles as hold them.
async fn submit_all(
    connection: &Connection,
    items: Vec<Vec<PlannedOp>>,
) -> Result<Vec<Result<Vec<OpOutcome>, ClientError>>, ClientError> {
    let login = connection.login();
    let by = Signing {
        members: &connection.members,
        session: Some(&login.credentials),
        principal: connection.principal,
        author: Author::Session(login.credentials.certificate()),
        clock: &connection.clock,
    };
    let mut answers = Vec::with_capacity(items.len());
    let mut items = items.into_iter().peekable();
    while items.peek().is_some() {
        let (mut ops, mut counts) = (Vec::new(), Vec::new());
        while let Some(item) = items.next_if(|item| fits(&ops, item)) {
            counts.push(item.len());
            ops.extend(item);
        }
        let heads: Vec<_> = ops.iter().map(PlannedOp::head).collect();
        match submit_by_present_lists(&by, login.credentials.key(), connection, &ops, &counts).await
        {
            Ok(Submitted { outcomes, revision, position }) => {
                if revision > 0 {
                    connection.admit_revision(revision, 0, &position).await?;
                }
                // Who has made a version has seen it.
                let made = heads.into_iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok());
                for (inode, version) in made.filter_map(|(head, _)| head) {
                    connection.seen.note_head(inode, version, revision);
                }
                for (planned, _) in ops.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok())
                {
                    if let Op::Share { vault, .. } | Op::Rekey { vault } | Op::Revoke { vault } =
                        &planned.op
                    {
                        let epoch = (vault.leaf.epoch, matches!(planned.op, Op::Revoke { .. }));
                        // A concurrent read may have seen a later one already.
                        connection.seen.check_epoch(vault.key, epoch, revision).ok();
                    }
                }
                let mut outcomes = outcomes.into_iter();
                answers.extend(
                    counts.iter().map(|count| Ok(outcomes.by_ref().take(*count).collect())),
                );
            }
            Err(error) => answers.extend(counts.iter().map(|_| Err(error.clone()))),
        }
    }
    Ok(answers)
}

/// Submits ops. Where an access list has become another one since they were made, they name the present one and are sent
/// again; servers refuse those whose keys are not good there any more. What was applied is told whatever becomes of that.
async fn submit_by_present_lists(
    by: &Signing<'_>,
    key: &impl Signer,
    connection: &Connection,
    ops: &[PlannedOp],
    counts: &[usize],
) -> Result<Submitted, ClientError> {
    let mut submitted = submit(by, key, ops).await?;
    for _ in 0..LIST_ATTEMPTS {
        let (mut numbers, mut again, mut present) = (Vec::new(), Vec::new(), BTreeMap::new());
        for item in late_items(ops, counts, &submitted.outcomes) {
            let mut renamed = Vec::with_capacity(item.len());
            for op in &ops[item.clone()] {
                // Whoever has lost access is told so when looking again.
                let Ok(op) = by_present_lists(connection, op, &mut present).await else { break };
                renamed.push(op);
            }
            if renamed.len() == item.len() && fits(&again, &renamed) {
                again.extend(renamed);
                numbers.extend(item);
            }
        }
        if again.is_empty() {
            break;
        }
        let Ok(next) = submit(by, key, &again).await else { break };
        for (number, outcome) in numbers.into_iter().zip(next.outcomes) {
            submitted.outcomes[number] = outcome;
        }
        if next.revision > 0 {
            (submitted.revision, submitted.position) = (next.revision, next.position);
        }
    }
    Ok(submitted)
}

/// Those of the items, by the places of their ops, that were refused over an access list, or for want of a directory that was.
fn late_items(ops: &[PlannedOp], counts: &[usize], outcomes: &[OpOutcome]) -> Vec<Range<usize>> {
    let (mut late, mut at) = (Vec::new(), 0);
    for count in counts {
        let item = at..at + count;
        at += count;
        let outcomes = &outcomes[item.clone()];
        let is_late = outcomes.contains(&Err(Rejection::AccessChanged))
            || !late.is_empty() && outcomes.contains(&Err(Rejection::NotFound));
        // A request with a name of its own is answered once and for all.
        let can_name = |op: &PlannedOp| op.request.is_none() && op.place().is_some();
        if is_late && !outcomes.iter().any(Result::is_ok) && ops[item.clone()].iter().all(can_name)
        {
            late.push(item);
        }
    }
    late
}

/// The same op, relying on the access lists that count there now.
async fn by_present_lists(
    connection: &Connection,
    op: &PlannedOp,
    present: &mut BTreeMap<InodeId, Vec<LeafHash>>,
) -> Result<PlannedOp, ClientError> {
    let Some(place) = op.place() else { return Ok(op.clone()) };
    let record = |hash: &LeafHash| connection.verifier.record(hash);
    let lists = match present.get(&place) {
        Some(lists) => lists.clone(),
        None => {
            let mut vaults = connection.records_to_cite(place).await;
            // The file is not there yet, but the vault that it is for is.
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
    present.insert(place, lists.clone());
    if let Op::Create { entry, .. } = &op.op {
        present.insert(entry.leaf.inode, lists.clone());
    }
    // The home of the user has no record of this kind.
    let home = op.vaults.iter().filter(|hash| record(hash).is_none()).copied();
    let vaults = lists.into_iter().chain(home).take(VAULTS_RELIED_MAX).collect();
    Ok(PlannedOp { vaults, ..op.clone() })
}

/// Whether a bundle of these ops has room for more.
fn fits(ops: &[PlannedOp], more: &[PlannedOp]) -> bool {
    let is_named = ops.iter().chain(more).any(|op| op.request.is_some());
    ops.is_empty()
        || !is_named
            && ops.len() + more.len() <= BUNDLE_OPS_MAX
            && vaults(ops.iter().chain(more)).len() <= VAULTS_RELIED_MAX
}

/// The access lists that ops rely on.
fn vaults<'a>(ops: impl IntoIterator<Item = &'a PlannedOp>) -> BTreeSet<LeafHash> {
    ops.into_iter().flat_map(|op| op.vaults.iter().copied()).collect()
}

/// Who signs, and what it takes to submit.
pub(crate) struct Signing<'a> {
    pub(crate) members: &'a Members,
    pub(crate) session: Option<&'a Credentials>,
    pub(crate) principal: PrincipalId,
    pub(crate) author: Author,
    pub(crate) clock: &'a LogClock,
}

/// What became of a bundle.
pub(crate) struct Submitted {
    /// One for each op.
    pub(crate) outcomes: Vec<OpOutcome>,
    /// The revision after it, and what a member signed of that.
    pub(crate) revision: u64,
    pub(crate) position: Bytes,
}

/// Signs and submits one bundle. The request id stays the same however often it is signed, so the bundle is applied once.
pub(crate) async fn submit(
    by: &Signing<'_>,
    key: &impl Signer,
    planned: &[PlannedOp],
) -> Result<Submitted, ClientError> {
    let request = planned.iter().find_map(|op| op.request).unwrap_or_else(request_id);
    let vaults: Vec<_> = vaults(planned).into_iter().collect();
    let (ops, mut payloads) = unpack(planned);
    let (cluster, mut last) = (by.members.cluster(), None);
    let settled = |response: &pb::SubmitResponse| {
        let outcomes: Outcomes = decode("outcomes", &response.outcomes)?;
        if outcomes.len() != ops.len() {
            let what = "the number of results does not match the number of operations";
            return Err(ClientError::tampered(what));
        }
        let logged = Logged::new(response.revision, by.principal, request, &outcomes);
        let settled = ops.iter().zip(outcomes).map(|(op, outcome)| settle(&cluster, op, outcome));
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
            principal: by.principal,
            author: by.author,
            key: key.public_key(),
            vaults: vaults.clone(),
            request,
            not_after: by.clock.not_after(),
            ops: 0,
            ops_root: TreeHash::default(),
        };
        let submission = Submission { bundle: header.sign(&ops, key), payloads };
        let message = pb::SubmitRequest { submission: encode(&submission).into() };
        payloads = submission.payloads;
        let status = match by.members.submit(by.session, message, logged).await? {
            Ok(response) => {
                let (outcomes, _) = settled(&response)?;
                let pb::SubmitResponse { revision, position, .. } = response;
                if let Some(log) = &by.members.changes {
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
            // Log time was guessed wrong; now it is known.
            Some(BundleRejection::Expired(time)) => {
                if !by.clock.note(time.unix_ms()) {
                    let differs = clock::differs(Some(time.unix_ms()));
                    return Err(ClientError::Clock { differs });
                }
                last = Some(BundleRejection::Expired(time));
            }
            // The same answer as where one op was judged by a list that has changed: look again.
            Some(BundleRejection::VaultChanged) => {
                let outcomes = ops.iter().map(|_| Err(Rejection::AccessChanged)).collect();
                return Ok(Submitted { outcomes, revision: 0, position: Bytes::new() });
            }
            Some(rejection) => return Err(refused(rejection)),
            None => return Err(ClientError::of_status(&status)),
        }
    }
    Err(refused(last.unwrap_or(BundleRejection::Signature)))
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

/// A conflict with the very leaf the op was to set is no conflict: an earlier attempt was applied, and
/// its answer lost.
fn settle(cluster: &ClusterId, op: &Op, outcome: OpOutcome) -> OpOutcome {
    if let Err(Rejection::Conflict { object, current: Some(current) }) = &outcome {
        let ours = op
            .changes()
            .iter()
            .any(|change| change.object == *object && change.leaf_hash(cluster) == *current);
        if ours {
            return Ok(Outcome { charged_bytes: 0 });
        }
    }
    outcome
}

fn refused(rejection: BundleRejection) -> ClientError {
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
