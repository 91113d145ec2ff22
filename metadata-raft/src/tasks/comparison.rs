//! Anti-entropy check: compares this member's state hash with the others', daily and after installing a snapshot. Each
//! member does this independently, so a dishonest leader cannot prevent it. A mismatch only raises an alert.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coffer_detect::Rule;
use coffer_model::id::MemberId;
use coffer_proto::internal as pb;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::observe::audit::{AuditLog, Event};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::clock::unix_ms;
use crate::cluster::group::{ROLE, server_id};
use crate::context::MemberContext;
use crate::storage::recent::Recent;
use crate::storage::state_hash::{Hashing, StateHashes};
use crate::threads::blocking;

const COMPARE_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;
/// How often to check whether a comparison is due or a hash is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before the first comparison, and after one without responses.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Minimum pause after a mismatch. The pause is also at least ten times the duration of the comparison.
const REPEAT_AFTER_MIN: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum wait for another member's hash. The wait is also at least ten times as long as hashing took here.
const WAIT_MIN: Duration = Duration::from_secs(60);

pub(crate) struct Comparisons {
    pub(crate) context: MemberContext,
    pub(crate) recent: Arc<Recent>,
    pub(crate) hashes: Arc<StateHashes>,
    pub(crate) audit: AuditLog,
}

impl Comparisons {
    pub(crate) async fn watch(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.run()).await;
        self.hashes.clear();
    }

    async fn run(&self) {
        let (mut not_before, mut seen_installs) = (Instant::now() + RETRY_AFTER, 0);
        loop {
            sleep(POLL_INTERVAL).await;
            let status = self.context.integrity.status();
            let is_due = status.unchecked_seconds.is_some()
                || !status.differs_from.is_empty()
                || unix_ms().abs_diff(status.compared_ms) >= COMPARE_INTERVAL_MS;
            if !is_due || status.unchecked_seconds.is_none() && Instant::now() < not_before {
                continue;
            }
            let integrity = Arc::clone(&self.context.integrity);
            let Ok(installs) = blocking(move || integrity.begin_comparison()).await else { return };
            if std::mem::replace(&mut seen_installs, installs) != installs {
                self.hashes.clear();
            } else if Instant::now() < not_before {
                continue;
            }
            let began = Instant::now();
            let pause = match self.compare().await {
                Some(differing) => {
                    let pause = REPEAT_AFTER_MIN.max(began.elapsed() * 10);
                    self.record(installs, differing).await;
                    pause
                }
                None => RETRY_AFTER,
            };
            not_before = Instant::now() + pause;
        }
    }

    /// The members whose state differs; none if no suitable member answered.
    async fn compare(&self) -> Option<BTreeSet<MemberId>> {
        let mut others: Vec<MemberId> =
            self.context.group.others().iter().map(|it| it.id).collect();
        if others.is_empty() {
            return Some(BTreeSet::new());
        }
        if let Some(sender) = self.context.integrity.unchecked_from().filter(|_| others.len() > 1) {
            // Exclude the snapshot's sender and, if that is unchecked too, the member from which it received its own
            // snapshot.
            let origin =
                self.request_hash(sender, 0).await.and_then(|answer| answer.unchecked_from);
            others.retain(|member| *member != sender && Some(member.as_u64()) != origin);
        }
        let revision = Some(self.recent.latest()).filter(|revision| *revision > 0)?;
        let (view, began) = (self.recent.at(revision), Instant::now());
        let (mut own_hash, mut other_hashes) = (None, Vec::new());
        while !(others.is_empty() && own_hash.is_some()) {
            let answers =
                join_all(others.iter().map(|member| self.request_hash(*member, revision))).await;
            for (member, answer) in std::mem::take(&mut others).into_iter().zip(answers) {
                match answer.filter(|answer| answer.unchecked_from.is_none()) {
                    Some(answer) if answer.hash.is_empty() => others.push(member),
                    answer => other_hashes.extend(answer.map(|answer| (member, answer.hash))),
                }
            }
            if others.is_empty() && other_hashes.is_empty() {
                return None;
            }
            match own_hash {
                Some((_, took)) if began.elapsed() > WAIT_MIN.max(took * 10) => break,
                Some(_) => {}
                None => {
                    if let Hashing::Done(hash) = self.hashes.of(revision, || view.clone())? {
                        own_hash = Some((hash, began.elapsed()));
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        let (own_hash, _) = own_hash.filter(|_| !other_hashes.is_empty())?;
        other_hashes.retain(|(_, hash)| hash[..] != own_hash.as_bytes()[..]);
        Some(other_hashes.into_iter().map(|(member, _)| member).collect())
    }

    async fn request_hash(&self, member: MemberId, revision: u64) -> Option<pb::HashStateResponse> {
        let mut client = self.context.channels.snapshots(member)?;
        let call = catch_decode_panic(client.hash_state(pb::HashStateRequest { revision }));
        Some(timeout(CALL_TIMEOUT, call).await.ok()?.ok()?.into_inner())
    }

    async fn record(&self, installs: u64, differing: BTreeSet<MemberId>) {
        for member in &differing {
            tracing::error!(%member, "the state of that member differs from this one's at the same revision");
            self.audit.write(Event::against_server(
                ROLE,
                Rule::OtherLog.name(),
                &server_id(*member),
            ));
        }
        let (integrity, now_ms) = (Arc::clone(&self.context.integrity), unix_ms());
        let noted = blocking(move || integrity.note_comparison(installs, differing, now_ms)).await;
        if let Ok(Err(error)) = noted {
            tracing::warn!(%error, "cannot record the state comparison");
        }
    }
}
