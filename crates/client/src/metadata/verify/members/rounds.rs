//! Cross-check rounds: the client sends one member's signed claims to the others and evaluates their verdicts. A round
//! runs at the end of a command, every five seconds while a session is active, and around guarded steps.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coffer_model::answer::{Method, SignedStatement};
use coffer_model::check::{
    Check, Claim, Contradiction, CrossCheckResult, READS_PER_CHECK, Subject, Verdict,
    WRITES_PER_CHECK, judge,
};
use coffer_model::checkpoint::{Checkpoint, witness_request};
use coffer_model::encoding::{decode, encode};
use coffer_model::evidence::{CheckReply, Evidence};
use coffer_model::id::MemberId;
use coffer_proto::v1 as pb;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::ledger::{Item, Sent};
use super::{Call, Members};
use crate::local::evidence;
use crate::local::known_log::id_of;
use crate::metadata::connection::Connection;
use crate::transport::Credentials;
use crate::types::error::ClientError;
use crate::types::warning::Warning;

const ROUND_EVERY: Duration = Duration::from_secs(5);
/// How long a check waits for the first confirmation. Allows for slow links.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// After the first confirmation, how long to wait for the remaining members. `GRACE_GUARDED` applies to
/// security-sensitive operations.
const GRACE: Duration = Duration::from_millis(250);
const GRACE_GUARDED: Duration = Duration::from_secs(2);
/// How long an operation that requires a second member's confirmation keeps retrying.
const RETRY_FOR: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// A page of a listing counts as this many reads, so that one check stays short.
const PAGE_WEIGHT: usize = 4;

/// What an operation does if no second member responds to a cross-check.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum CheckPolicy {
    /// Warn and continue, so that an attacker who blocks checks cannot block a revocation.
    Warn,
    /// Fail the operation.
    Confirmation,
}

/// While a guard exists, every answer is checked instead of a sample.
pub(crate) struct Guard<'a> {
    members: &'a Members,
    needs_all: bool,
}

impl Guard<'_> {
    /// Whether every other member has confirmed every answer since the guard was created.
    pub(crate) fn is_complete(&self) -> bool {
        let ledger = self.members.ledger();
        !(ledger.has_guarded() || ledger.guard_status.is_lost || ledger.guard_status.is_partial)
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.members.ledger().release(self.needs_all);
    }
}

/// Wakes the background cross-check task.
#[derive(Default)]
pub(super) struct Wake {
    work: Notify,
    full: Notify,
}

impl Wake {
    pub(super) fn schedule(&self, is_full: bool) {
        self.work.notify_one();
        if is_full {
            self.full.notify_one();
        }
    }
}

/// The result of a cross-check round.
#[derive(Default)]
struct RoundResult {
    /// The first claim that was contradicted and that no member confirmed.
    refuted: Option<ClientError>,
    /// The first contradiction of any kind.
    contradicted: Option<ClientError>,
    is_unconfirmed: bool,
}

/// The current log head with the signatures of the members that have it.
#[derive(Clone, Debug)]
pub struct CosignedCheckpoint {
    /// The number of log entries.
    pub size: u64,
    /// The checkpoint as a C2SP signed note.
    pub note: String,
    /// The body of a `tlog-witness` request, from the requested log size.
    pub witness_request: String,
    /// The verifier keys of all members.
    pub keys: Vec<String>,
    /// The members that have signed.
    pub signers: Vec<MemberId>,
}

/// Runs a session's cross-check rounds until the handle is dropped.
pub(crate) fn check_in_background(connection: &Arc<Connection>) -> AbortOnDropHandle<()> {
    let wake = Arc::clone(&connection.members.wake);
    let connection: Weak<Connection> = Arc::downgrade(connection);
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            wake.work.notified().await;
            // Wait for the interval or a full ledger, whichever comes first.
            let _ = timeout(ROUND_EVERY, wake.full.notified()).await;
            let Some(connection) = connection.upgrade() else { return };
            let login = connection.login();
            let round = connection.members.round(Some(&login.credentials), false).await;
            if round.is_unconfirmed {
                Warning::Unconfirmed.raise();
                wake.schedule(false);
            }
            if let Some(error) = round.contradicted {
                let is_log = matches!(error, ClientError::Contradicted { is_about_log: true, .. });
                let rule = if is_log { "rolled_back" } else { "forged" }.to_owned();
                let report = pb::ReportFindingRequest { rule, ..Default::default() };
                Warning::Contradicted(error).raise();
                let sent = connection.transport.report_finding(Some(&login.credentials), report);
                // Reporting is best effort.
                let _ = timeout(CHECK_TIMEOUT, sent).await;
            }
        }
    }))
}

impl Members {
    pub(crate) fn guard(&self) -> Guard<'_> {
        self.ledger().guards += 1;
        Guard { members: self, needs_all: false }
    }

    /// Like [`Self::guard`], but cross-checks wait for every member.
    pub(crate) fn unanimous_guard(&self) -> Guard<'_> {
        let mut ledger = self.ledger();
        ledger.guards += 1;
        ledger.unanimous_guards += 1;
        Guard { members: self, needs_all: true }
    }

    /// Cross-checks all writes, the answers received under a guard, and the latest answers. Fails if any is refuted.
    pub(crate) async fn confirm(
        &self,
        session: Option<&Credentials>,
        check_policy: CheckPolicy,
    ) -> Result<(), ClientError> {
        let deadline = Instant::now() + RETRY_FOR;
        loop {
            let round = self.round(session, true).await;
            let (guard_status, has_guarded) = {
                let ledger = self.ledger();
                (ledger.guard_status.clone(), ledger.has_guarded())
            };
            if let Some(error) = round.refuted.or(guard_status.refuted) {
                // Clear the alarm, because the caller reports the error.
                self.ledger().alarm = None;
                return Err(error);
            }
            // Ignore answers that other calls have added meanwhile.
            let is_waiting = has_guarded && round.is_unconfirmed;
            if check_policy == CheckPolicy::Warn || !(is_waiting || guard_status.is_lost) {
                if round.is_unconfirmed {
                    Warning::Unconfirmed.raise();
                }
                return Ok(());
            }
            if guard_status.is_lost || Instant::now() >= deadline {
                let detail = "no second metadata member confirmed the answers that this step relies on, so it was not \
                    carried out; check `coffer status` and try again";
                return Err(ClientError::Unavailable { detail: detail.to_owned() });
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Runs a command's final cross-check, and returns any contradiction not yet reported.
    pub(crate) async fn finish(&self, session: Option<&Credentials>) -> Result<(), ClientError> {
        if self.round(session, false).await.is_unconfirmed {
            Warning::Unconfirmed.raise();
        }
        self.take_alarm().map_or(Ok(()), Err)
    }

    pub(crate) fn take_alarm(&self) -> Option<ClientError> {
        self.ledger().alarm.take()
    }

    /// Runs a cross-check so that guarded answers do not accumulate. Failures are recorded in the guard status.
    pub(super) async fn catch_up(&self, session: Option<&Credentials>) {
        self.round(session, false).await;
    }

    /// Accepts a removed member's answer if a current member confirms it. A member that is being removed keeps
    /// answering until the others have taken over.
    pub(super) async fn confirm_previous(
        &self,
        session: Option<&Credentials>,
        claim: Option<Claim>,
        sent: Option<Sent>,
    ) -> Result<(), ClientError> {
        let items: Vec<Item> =
            claim.into_iter().map(|claim| Item::new(claim).sent_at(sent)).collect();
        let replies = self.ask_members(session, &items, GRACE, false).await;
        let opinions: Vec<CrossCheckResult> =
            opinions(&items, 0, &replies).map(|(_, it)| it).collect();
        if opinions.iter().any(|opinion| matches!(opinion, CrossCheckResult::Contradicts(_))) {
            return Err(ClientError::tampered("a false answer by a former metadata member"));
        }
        let detail =
            "the server that answered is not a current metadata member; try again".to_owned();
        opinions
            .contains(&CrossCheckResult::Confirms)
            .then_some(())
            .ok_or(ClientError::Unavailable { detail })
    }

    /// Builds the error for a log that does not extend the `known` one. All members are asked about both heads, to
    /// collect evidence.
    pub(super) async fn investigate(
        &self,
        known: SignedStatement,
        new: Option<SignedStatement>,
    ) -> ClientError {
        let size = known.head.size;
        let head = |signed| Item::new(Claim { signed, subject: Subject::Head });
        let items: Vec<Item> = [known].into_iter().chain(new).map(head).collect();
        let _round_lock = self.round_lock.lock().await;
        let raised = {
            let mut ledger = self.ledger();
            ledger.log();
            let earlier = ledger.raised.iter().find(|(id, _)| *id == id_of(&items[0].claim));
            earlier.map(|(_, error)| error.clone())
        };
        let contradiction = match raised {
            Some(error) => Some(error),
            None => {
                let mut round = RoundResult::default();
                let replies = self.ask_members(None, &items, CHECK_TIMEOUT, true).await;
                self.record_verdicts(&items, &replies, &mut round);
                self.ledger().alarm = None;
                round.contradicted
            }
        };
        let evidence = match contradiction {
            Some(ClientError::Contradicted { evidence: Some(path), .. }) => {
                format!(" (evidence: {})", path.display())
            }
            _ => String::new(),
        };
        let what = format!(
            "its log does not extend revision {size}, which this machine has seen{evidence}"
        );
        ClientError::RolledBack { what }
    }

    async fn round(&self, session: Option<&Credentials>, is_step: bool) -> RoundResult {
        let _round_lock = self.round_lock.lock().await;
        let (items, needs_all) = {
            let mut ledger = self.ledger();
            (
                ledger.select(session.map(Credentials::certificate), is_step),
                ledger.unanimous_guards > 0,
            )
        };
        let grace = match (needs_all, is_step) {
            (true, _) => CHECK_TIMEOUT,
            (false, true) => GRACE_GUARDED,
            (false, false) => GRACE,
        };
        let (mut round, mut rest) = (RoundResult::default(), &items[..]);
        while !rest.is_empty() && self.can_cross_check() {
            let batch;
            (batch, rest) = rest.split_at(batch_length(rest));
            let replies = self.ask_members(session, batch, grace, false).await;
            self.record_verdicts(batch, &replies, &mut round);
            if replies.is_empty() {
                round.is_unconfirmed = true;
                break;
            }
        }
        round
    }

    /// Sends one check to all members except the signer of its claims, or to all if `everybody` is set. Once every
    /// claim is confirmed, the remaining members get `grace` to reply.
    pub(super) async fn ask_members(
        &self,
        session: Option<&Credentials>,
        items: &[Item],
        grace: Duration,
        everybody: bool,
    ) -> Vec<CheckReply> {
        let check = Check { claims: items.iter().map(|item| item.claim.clone()).collect() };
        let needs_session =
            check.claims.iter().any(|it| matches!(it.subject, Subject::Read { .. }));
        let call =
            Call::new(session.filter(|_| needs_session), Method::Check, encode(&check).into());
        let descriptor = self.descriptors.get();
        let is_asked =
            |id: &MemberId| everybody || items.iter().any(|it| it.claim.signed.member != *id);
        let mut waiting: BTreeSet<_> =
            descriptor.members.iter().map(|it| it.id).filter(is_asked).collect();
        let mut calls: FuturesUnordered<_> =
            waiting.iter().map(|member| self.ask_member(&call, *member)).collect();
        let (mut replies, mut deadline) = (Vec::new(), Instant::now() + CHECK_TIMEOUT);
        while let Ok(Some((member, reply))) = timeout_at(deadline, calls.next()).await {
            waiting.remove(&member);
            replies.extend(reply.filter(|reply| reply.verdicts.len() == items.len()));
            let confirms = |index| {
                opinions(items, index, &replies).any(|it| it.1 == CrossCheckResult::Confirms)
            };
            if (0..items.len()).all(confirms) {
                let only_unresponsive_left =
                    grace < CHECK_TIMEOUT && waiting.is_subset(&self.ledger().unresponsive);
                deadline = deadline
                    .min(Instant::now() + if only_unresponsive_left { GRACE } else { grace });
            }
        }
        if grace > GRACE {
            self.ledger().unresponsive = waiting;
        }
        replies
    }

    /// Sends a check to one member. A reply that is invalid or from another member is ignored.
    async fn ask_member(
        &self,
        call: &Call<'_>,
        member: MemberId,
    ) -> (MemberId, Option<CheckReply>) {
        let reply = self.exchange(call, 0, Some(member)).await.ok().and_then(Result::ok);
        let reply =
            reply.filter(|it| it.is_by_member && it.signed.member == member && !it.body.refused);
        let reply = reply.and_then(|reply| {
            let verdicts = decode("verdicts", &reply.body.answer).ok()?;
            Some(CheckReply { request: reply.request, verdicts, signed: reply.signed })
        });
        (member, reply)
    }

    /// Records the members' verdicts on a batch in the ledger and in `round`.
    fn record_verdicts(&self, items: &[Item], replies: &[CheckReply], round: &mut RoundResult) {
        let (mut confirmed, other_member_count) =
            (Vec::new(), self.descriptors.get().members.len() - 1);
        for (index, item) in items.iter().enumerate() {
            let confirming = opinions(items, index, replies)
                .filter(|it| it.1 == CrossCheckResult::Confirms)
                .count();
            let contradictions: Vec<_> = opinions(items, index, replies)
                .filter_map(|(member, opinion)| match opinion {
                    CrossCheckResult::Contradicts(how) => Some((member, how)),
                    CrossCheckResult::Confirms | CrossCheckResult::Abstains => None,
                })
                .collect();
            // Save one evidence file per round, even for a thousand lost writes.
            let error = (!contradictions.is_empty()).then(|| {
                let known =
                    round.refuted.clone().or(round.contradicted.clone().filter(|_| confirming > 0));
                known
                    .unwrap_or_else(|| self.contradiction((items, index), replies, &contradictions))
            });
            let mut ledger = self.ledger();
            if let Some(error) = &error {
                round.contradicted.get_or_insert_with(|| error.clone());
                ledger.alarm.get_or_insert_with(|| error.clone());
            }
            if confirming > 0 {
                ledger.guard_status.is_partial |=
                    item.is_guarded && confirming < other_member_count;
                confirmed.push(item);
            } else if let Some(error) = error {
                if matches!(item.claim.subject, Subject::Read { .. }) {
                    ledger.avoided = Some(item.claim.signed.member);
                }
                if let Some(revision) = ledger.refute(item, &error) {
                    self.seen.set_back(revision);
                }
                round.refuted.get_or_insert(error);
            } else {
                // A member must not evade checks by claiming a format that no other member uses.
                let Claim { signed, .. } = &item.claim;
                if !replies.is_empty() && replies.iter().all(|it| it.signed.format != signed.format)
                {
                    ledger.avoided = Some(signed.member);
                }
                // An unconfirmed later page is expected: the other members may have dropped its snapshot.
                let is_page =
                    item.sent.is_none() && matches!(item.claim.subject, Subject::Read { .. });
                round.is_unconfirmed |= item.is_guarded || !is_page;
            }
        }
        self.ledger().confirm(&confirmed);
    }

    /// Saves the evidence against a claim, and returns the error that describes it.
    fn contradiction(
        &self,
        (items, index): (&[Item], usize),
        replies: &[CheckReply],
        contradictions: &[(MemberId, Contradiction)],
    ) -> ClientError {
        let claim = &items[index].claim;
        let (descriptor, successors) = self.descriptors.chain();
        let proof = Evidence {
            descriptor,
            successors,
            check: Check { claims: items.iter().map(|item| item.claim.clone()).collect() },
            claim: index.try_into().unwrap_or(u32::MAX),
            replies: replies.to_vec(),
        };
        let dir = self.user_dir.as_ref().filter(|_| proof.verify().is_ok());
        let evidence = dir.and_then(|dir| evidence::save(dir, &claim.signed.request, &proof));
        let how = contradictions.iter().map(|(_, how)| *how).min().unwrap_or(Contradiction::Answer);
        let names: Vec<String> =
            contradictions.iter().map(|(member, _)| member.to_string()).collect();
        let what = format!(
            "member {} answered at revision {}, but according to {}, {}",
            claim.signed.member,
            claim.size(),
            names.join(" and "),
            how.text()
        );
        ClientError::Contradicted { what, evidence, is_about_log: how != Contradiction::Answer }
    }

    /// The current checkpoint, with a consistency proof from the log size `since`.
    pub(crate) async fn checkpoint(&self, since: u64) -> Result<CosignedCheckpoint, ClientError> {
        let call = Call::new(None, Method::Check, encode(&Check::default()).into());
        let reply = self.exchange(&call, since, None).await?;
        let reply = reply.map_err(|status| ClientError::of_status(&status))?;
        let checkpoint = Checkpoint { cluster: self.cluster, head: reply.signed.head };
        if since > checkpoint.head.size {
            let what = format!("its log has {} entries, fewer than {since}", checkpoint.head.size);
            return Err(ClientError::RolledBack { what });
        }
        let items = [Item::new(Claim { signed: reply.signed, subject: Subject::Head })];
        let (replies, mut round) =
            (self.ask_members(None, &items, GRACE_GUARDED, true).await, RoundResult::default());
        self.record_verdicts(&items, &replies, &mut round);
        round.contradicted.map_or(Ok(()), Err)?;
        let descriptor = self.descriptors.get();
        let (mut signers, mut signatures) = (Vec::new(), Vec::new());
        for member in &descriptor.members {
            let reply = replies.iter().find(|reply| reply.signed.member == member.id);
            if let Some([Verdict::Head { cosignature, .. }]) =
                reply.map(|reply| &reply.verdicts[..])
                && checkpoint.verify(&member.key, cosignature).is_ok()
            {
                signers.push(member.id);
                signatures.push((member.key, *cosignature));
            }
        }
        if signers.len() < descriptor.members.len().min(2) {
            let detail =
                "too few metadata members signed the checkpoint; check `coffer status`".to_owned();
            return Err(ClientError::Unavailable { detail });
        }
        let note = checkpoint.note(&signatures);
        Ok(CosignedCheckpoint {
            size: checkpoint.head.size,
            witness_request: witness_request(since, reply.body.proof(), &note),
            keys: descriptor
                .members
                .iter()
                .map(|member| checkpoint.verifier_key(&member.key))
                .collect(),
            note,
            signers,
        })
    }
}

/// Each replying member's verdict on one claim: confirms, contradicts or abstains.
fn opinions<'a>(
    items: &'a [Item],
    index: usize,
    replies: &'a [CheckReply],
) -> impl Iterator<Item = (MemberId, CrossCheckResult)> + 'a {
    replies.iter().filter_map(move |CheckReply { verdicts, signed, .. }| {
        let (item, verdict) = items.get(index).zip(verdicts.get(index))?;
        Some((signed.member, judge(&item.claim, signed, verdict, item.sent.map(|it| it.ms_ago()))))
    })
}

/// How many of the items fit into one check.
fn batch_length(items: &[Item]) -> usize {
    let (mut writes, mut reads) = (0, 0);
    let fits = |item: &&Item| {
        match &item.claim.subject {
            Subject::Write => writes += 1,
            Subject::Read { request, .. } if request.method == Method::List => reads += PAGE_WEIGHT,
            Subject::Read { .. } | Subject::Head => reads += 1,
        }
        writes <= WRITES_PER_CHECK && reads <= READS_PER_CHECK
    };
    items.iter().take_while(fits).count()
}
