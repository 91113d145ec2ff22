//! Replicates and persists detection records, and runs the weekly assessment on the leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use coffer_detect::{Plan, Scope, assess};
use coffer_model::hash::Hash;
use coffer_model::id::MemberId;
use coffer_proto::internal as pb;
use coffer_proto::internal::audit_sync_service_client::AuditSyncServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::audit::detection::Detection;
use crate::cluster::clock::unix_ms;
use crate::context::MemberContext;
use crate::threads::blocking;

/// How often a member fetches records from the others, and saves its findings.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(5);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Pages that are fetched from one member in one round. A full copy for 100,000 users takes four rounds.
const PAGES_MAX: usize = 50;
/// Profiles are saved every five minutes.
const ROUNDS_PER_PROFILE_SAVE: u64 = 60;
const ASSESS_INTERVAL_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// Exchanges and saves records until `stop`, then saves them a final time.
pub(crate) async fn exchange(
    detection: Arc<Detection>,
    context: MemberContext,
    stop: CancellationToken,
) {
    let mut positions = HashMap::<MemberId, pb::RecordPosition>::new();
    let mut ticker = interval_at(Instant::now() + EXCHANGE_INTERVAL, EXCHANGE_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for round in 1_u64.. {
        let fetched = stop.run_until_cancelled(async {
            ticker.tick().await;
            let others = context.group.others();
            let fetches = others.iter().map(|member| {
                let position = positions.get(&member.id).copied().unwrap_or_default();
                fetch(&detection, &context, member.id, position)
            });
            join_all(fetches).await
        });
        let fetched = fetched.await;
        let is_last = fetched.is_none();
        positions = fetched.into_iter().flatten().collect();
        let detection = Arc::clone(&detection);
        let saved = blocking(move || {
            detection.detector().alerts.prune(unix_ms());
            detection.save(Scope::Alerts)?;
            let is_due = is_last || round.is_multiple_of(ROUNDS_PER_PROFILE_SAVE);
            if is_due { detection.save(Scope::Profiles) } else { Ok(()) }
        });
        if let Ok(Err(error)) = saved.await {
            tracing::warn!(%error, "cannot save detection records");
        }
        if is_last {
            return;
        }
    }
}

async fn fetch(
    detection: &Arc<Detection>,
    context: &MemberContext,
    member: MemberId,
    mut position: pb::RecordPosition,
) -> (MemberId, pb::RecordPosition) {
    for _ in 0..PAGES_MAX {
        let request = pb::ExchangeRecordsRequest { after: Some(position), ..Default::default() };
        // A member of an earlier release has no records.
        let Some(page) = call(context, member, request).await else { break };
        position = page.position.unwrap_or_default();
        if page.records.is_empty() {
            break;
        }
        let detection = Arc::clone(detection);
        let _ = blocking(move || detection.import(&page.records)).await;
    }
    (member, position)
}

/// Sends records to all other members, and returns how many stored them.
pub(crate) async fn push(context: &MemberContext, records: Vec<u8>) -> usize {
    let request = pb::ExchangeRecordsRequest { records: records.into(), after: None };
    let others = context.group.others();
    let calls = others.iter().map(|member| call(context, member.id, request.clone()));
    join_all(calls).await.into_iter().flatten().count()
}

async fn call(
    context: &MemberContext,
    member: MemberId,
    request: pb::ExchangeRecordsRequest,
) -> Option<pb::ExchangeRecordsResponse> {
    let mut client = AuditSyncServiceClient::new(context.channels.calls(member)?);
    let response =
        timeout(EXCHANGE_TIMEOUT, catch_decode_panic(client.exchange_records(request))).await;
    Some(response.ok()?.ok()?.into_inner())
}

/// Runs an assessment whenever this member leads and the last one is a week old, until `stop`.
pub(crate) async fn assess_weekly(
    detection: Arc<Detection>,
    context: MemberContext,
    stop: CancellationToken,
) {
    let weekly = async {
        loop {
            sleep(detection.config.assess_delay).await;
            let now_ms = unix_ms();
            let last_ms = detection.detector().alerts.assessment().map(|last| last.time_ms);
            let is_due =
                last_ms.is_none_or(|last_ms| now_ms.abs_diff(last_ms) >= ASSESS_INTERVAL_MS);
            if is_due && detection.config.enabled && context.leadership.is_mine() {
                assess_once(&detection, &context, now_ms).await;
            }
        }
    };
    stop.run_until_cancelled(weekly).await;
}

async fn assess_once(detection: &Detection, context: &MemberContext, now_ms: u64) {
    let week = (now_ms / ASSESS_INTERVAL_MS).to_le_bytes();
    let hash = Hash::of(
        "coffer/v1/member/assessment",
        &[context.cluster().as_bytes().as_slice(), &week].concat(),
    );
    // Use 48 bits, so that the seed is an exact integer in every JSON parser.
    let [a, b, c, d, e, f, ..] = *hash.as_bytes();
    let plan = Plan::standard(u64::from_le_bytes([a, b, c, d, e, f, 0, 0]));
    let (thresholds, (done, result)) = (detection.config.thresholds(), oneshot::channel());
    // A detached thread, because shutdown must not wait for the assessment.
    let spawned = std::thread::Builder::new().name("assessment".to_owned()).spawn(move || {
        let _ = done.send(assess(plan, thresholds, now_ms));
    });
    match (spawned, result.await) {
        (_, Ok(Ok(assessment))) => {
            let (recall, false_alarms) =
                (assessment.recall.value, assessment.false_alarm_rate.value);
            tracing::info!(
                seed = plan.seed,
                recall,
                false_alarms,
                "assessed detection on generated traffic"
            );
            detection.detector().alerts.set_assessment(assessment);
        }
        (_, Ok(Err(error))) => tracing::error!(%error, "the assessment failed"),
        (Err(error), _) => tracing::error!(%error, "cannot start the assessment"),
        (Ok(_), Err(_)) => tracing::error!("the assessment ended without a result"),
    }
}
