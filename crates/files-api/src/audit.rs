//! The audit log, findings and decoys for users in gateway custody: merged across members, and with paths.

use std::collections::{BTreeMap, BTreeSet};

use coffer_client::{AuditEvent, ClientError, Session};
use coffer_model::audit::EventQuery;
use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;
use coffer_proto::{EVENT_FILTERS_MAX, v1 as pb};
use coffer_service::grpc::status::Reason;
use coffer_service::observe::audit::Decision;
use tonic::{Request, Response, Status};

use super::convert::{invalid, remote_path, user_name};
use super::{Call, Files, page_size};

/// Maximum number of paths resolved per event.
const PATHS_PER_EVENT: usize = 20;
/// A page ends early at this size, so that it fits the default message limit of gRPC clients.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Newest-first listing: maximum events per time window, and maximum windows per page.
const WINDOW_EVENTS_MAX: usize = 4000;
const WINDOWS_MAX: usize = 48;

#[derive(Default)]
struct Page {
    events: Vec<AuditEvent>,
    next_page_token: String,
    unreachable: BTreeSet<String>,
}

impl Files {
    pub async fn list_events(
        &self,
        request: Request<pb::ListEventsRequest>,
    ) -> Result<Response<pb::ListEventsResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let to_status = |error: ClientError| self.refused(&hash, &error);
        let mut query = query_of(&message)?;
        if !message.path.is_empty() {
            query.inodes =
                session.audited_inodes(&remote_path(&message.path)?).await.map_err(to_status)?;
        }
        let page = match message.newest_first {
            true => newest_first(&session, query, &message).await,
            false => oldest_first(&session, query, &message).await,
        };
        let Page { events, next_page_token, unreachable } = page.map_err(to_status)?;
        let paths = session.paths_in(&events, PATHS_PER_EVENT).await.map_err(to_status)?;
        Ok(Response::new(pb::ListEventsResponse {
            records: events.iter().map(|event| record(event, &paths)).collect(),
            names: events.iter().flat_map(|event| event.names.clone()).collect(),
            events: events.into_iter().map(|event| event.line).collect(),
            next_page_token,
            member: String::new(),
            unreachable_members: unreachable.into_iter().collect(),
            ..Default::default()
        }))
    }

    pub async fn list_findings(
        &self,
        request: Request<pb::ListFindingsRequest>,
    ) -> Result<Response<pb::ListFindingsResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let to_status = |error: ClientError| self.refused(&hash, &error);
        let mut page = session.findings(message).await.map_err(to_status)?;
        session.add_paths(&mut page.findings).await.map_err(to_status)?;
        Ok(Response::new(page))
    }

    pub async fn watch_file(
        &self,
        request: Request<pb::WatchFileRequest>,
    ) -> Result<Response<pb::WatchFileResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let watched = session.watch_file(&remote_path(&message.path)?).await;
        watched.map_err(|error| {
            self.rejected_by(&hash, &error, "this home or the cluster has too many decoys")
        })?;
        Ok(Response::new(pb::WatchFileResponse::default()))
    }
}

fn is_wanted(event: &AuditEvent, request: &pb::ListEventsRequest) -> bool {
    request.decision.is_empty() || event.text("decision") == Some(&request.decision)
}

async fn oldest_first(
    session: &Session,
    query: EventQuery,
    request: &pb::ListEventsRequest,
) -> Result<Page, ClientError> {
    let mut log = session.audit_events(query).await?;
    if !request.page_token.is_empty() {
        log.resume(&request.page_token)?;
    }
    let (size, mut events, mut bytes) = (page_size(request.page_size) as usize, Vec::new(), 0);
    while events.len() < size
        && bytes < PAGE_BYTES_MAX
        && let Some(event) = log.next().await?
    {
        if is_wanted(&event, request) {
            bytes += event.line.len();
            events.push(event);
        }
    }
    let (next_page_token, unreachable) =
        (log.position().unwrap_or_default(), log.silent().keys().cloned().collect());
    Ok(Page { events, next_page_token, unreachable })
}

/// Members read their logs forwards only, so this reads time windows backwards from the end. The window widens after a
/// sparse one, and a full one is retried narrower. The page token is the end of the next window, so a page never splits
/// a millisecond.
async fn newest_first(
    session: &Session,
    query: EventQuery,
    request: &pb::ListEventsRequest,
) -> Result<Page, ClientError> {
    let mut end = match &request.page_token[..] {
        "" => Some(query.until_ms).filter(|until| *until > 0).unwrap_or(u64::MAX),
        token => token.parse().map_err(|_| ClientError::WrongPageToken)?,
    };
    let mut anchor = end.min(coffer_service::clock::now_ms());
    let (size, mut page, mut width, mut bytes) =
        (page_size(request.page_size) as usize, Page::default(), 60_000_u64, 0);
    for _ in 0..WINDOWS_MAX {
        if end <= query.since_ms {
            return Ok(page);
        }
        let start = anchor.saturating_sub(width).max(query.since_ms);
        let until_ms = if end == u64::MAX { 0 } else { end };
        let mut log =
            session.audit_events(EventQuery { since_ms: start, until_ms, ..query.clone() }).await?;
        let mut window = Vec::new();
        while window.len() < WINDOW_EVENTS_MAX
            && let Some(event) = log.next().await?
        {
            window.push(event);
        }
        page.unreachable.extend(log.silent().keys().cloned());
        if let Some(last) = window.get(WINDOW_EVENTS_MAX - 1).filter(|_| width > 1) {
            // The members' clocks may be ahead of this one.
            anchor = anchor.max(last.time_ms().saturating_add(1)).min(end);
            width /= 4;
            continue;
        }
        for event in window.into_iter().rev().filter(|event| is_wanted(event, request)) {
            if let Some(last) =
                page.events.last().filter(|_| page.events.len() >= size || bytes >= PAGE_BYTES_MAX)
                && last.time_ms() > event.time_ms()
            {
                page.next_page_token = last.time_ms().to_string();
                return Ok(page);
            }
            bytes += event.line.len();
            page.events.push(event);
        }
        (end, anchor, width) = (start, start, width.max(1).saturating_mul(8));
    }
    page.next_page_token = end.to_string();
    Ok(page)
}

fn query_of(message: &pb::ListEventsRequest) -> Result<EventQuery, Status> {
    let argument = |text| invalid(Reason::ArgumentInvalid, text);
    if message.inodes.len() > EVENT_FILTERS_MAX || message.actions.len() > EVENT_FILTERS_MAX {
        return Err(argument("at most 64 inodes or actions are allowed per query"));
    }
    if !message.path.is_empty() && !message.inodes.is_empty() {
        return Err(argument("specify `path` or `inodes`, not both"));
    }
    if !message.decision.is_empty() && !Decision::NAMES.contains(&&*message.decision) {
        return Err(argument("`decision` must be allowed, denied or failed"));
    }
    let inodes = message.inodes.iter().map(|id| InodeId::try_from(id.as_ref()));
    Ok(EventQuery {
        member: message.member.clone(),
        since_ms: message.since_ms,
        until_ms: message.until_ms,
        user: if message.user.is_empty() {
            String::new()
        } else {
            user_name(&message.user)?.to_string()
        },
        inodes: inodes
            .collect::<Result<_, _>>()
            .map_err(|_| argument("an inode ID must be 16 bytes"))?,
        trace_id: message.trace_id.clone(),
        actions: message.actions.clone(),
        refused: message.refused || matches!(&*message.decision, "denied" | "failed"),
        series: u32::try_from(message.series).unwrap_or(0),
        ..EventQuery::default()
    })
}

fn record(event: &AuditEvent, paths: &BTreeMap<InodeId, RemotePath>) -> pb::AuditRecord {
    let text = |field| event.text(field).unwrap_or_default().to_owned();
    let known = event.inodes().take(PATHS_PER_EVENT).filter_map(|inode| paths.get(&inode));
    pb::AuditRecord {
        time_ms: event.time_ms(),
        user: event.user().unwrap_or_default(),
        action: text("action"),
        operation: text("operation"),
        decision: text("decision"),
        reason: text("reason"),
        paths: known.map(RemotePath::exact).collect(),
        granted: event.granted(),
        revoked: event.named("revoked"),
        address: text("from"),
        user_agent: text("user_agent"),
        count: event.fields["count"].as_u64().unwrap_or(1),
        trace_id: text("trace_id"),
    }
}
