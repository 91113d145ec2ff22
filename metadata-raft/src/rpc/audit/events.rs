//! `ListEvents`: searches this member's audit log, filtered by what the caller may see.

use std::sync::Arc;

use coffer_metadata_core::query;
use coffer_model::access::EVERYBODY;
use coffer_model::acknowledgement::Acknowledged;
use coffer_model::audit::EventQuery;
use coffer_model::id::{MemberId, PrincipalId};
use coffer_model::name::UserName;
use coffer_proto::v1::audit_service_client::AuditServiceClient;
use coffer_proto::{EVENT_FILTERS_MAX, EVENTS_PER_PAGE, v1 as pb};
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::{Series, note_of};
use serde::Deserialize;
use tonic::{Code, Request, Response, Status};

use super::{Audit, overseen_by};
use crate::audit::files::expired_before_ms;
use crate::audit::search::{SearchRequest, page};
use crate::audit::view::{Person, Viewer, Visibility};
use crate::cluster::clock::unix_ms;
use crate::context::status::{invalid, store_failed};
use crate::context::{Route, authorised, reading};
use crate::rpc::directory::queries::inode;
use crate::rpc::login::throttle::LoginThrottle;
use crate::storage::store::View;

/// Default page size.
const PAGE_SIZE: u32 = 500;

/// The user and group IDs in an event.
#[derive(Deserialize)]
struct EventPrincipals {
    #[serde(default)]
    principal: String,
    #[serde(default)]
    people: Vec<String>,
    #[serde(default)]
    revoked: Vec<String>,
    #[serde(default)]
    granted: Vec<Granted>,
}

#[derive(Deserialize)]
struct Granted {
    principal: String,
}

impl Audit {
    pub(super) async fn events(
        &self,
        request: Request<pb::ListEventsRequest>,
    ) -> Result<Response<pb::ListEventsResponse>, Status> {
        if let Some(member) = self.target_member(&request.get_ref().member)?
            && let Route::At(member) = self.context.forward_to(member, &request)?
        {
            let call =
                |to, request| async move { AuditServiceClient::new(to).list_events(request).await };
            return self.context.forward(member, request, call).await;
        }
        self.context.here()?;
        let query = query_of(request.get_ref())?;
        let signature = request.get_ref().signature.clone();
        let name: Option<UserName> = match query.user.as_str() {
            "" => None,
            name => Some(name.parse().map_err(|error: coffer_model::name::NameError| {
                invalid(Reason::NameInvalid, &error.to_string())
            })?),
        };
        let (note, folder) = (note_of(&request), self.folder.clone());
        let proof = match &signature {
            Some(signed) => {
                self.administrator(Some(signed), &note, |cluster, key, signature, now_ms| {
                    query.is_signed_by(cluster, key, signature, now_ms)
                })?;
                // The user can see that an administrator read their events.
                note.add(|subject| {
                    subject.object = name.as_ref().map(|name| format!("user {name}"))
                });
                None
            }
            None => Some(self.context.proof(&request)?),
        };
        let throttle = Arc::clone(&self.throttle);
        let me = self.context.group.me.to_string();
        if query.page_token.is_empty() {
            self.collect_pending(proof.clone()).await;
        }
        let (confirmed, audit) = (self.view().await?, self.clone());
        let nonce = request.into_inner().nonce;
        let answer = reading(move || {
            let view = &confirmed.view;
            let viewer = match &proof {
                None => Viewer::Administrator,
                Some(proof) => user(view, authorised(view, proof, &note)?, &throttle)?,
            };
            let person = match name {
                None => None,
                Some(name) => {
                    let found = query::home_of(view, &name).map_err(store_failed)?;
                    // For an unregistered name, match the events of attempts to use that name.
                    let principal = found.map(|(principal, _)| principal.to_string());
                    let objects = objects(&name, &throttle);
                    let principal = principal.unwrap_or_else(|| objects[0].clone());
                    Some(Person { principal, objects })
                }
            };
            let search = SearchRequest {
                series: match query.series {
                    1 => vec![Series::Reads],
                    2 => vec![Series::Changes],
                    _ => Series::ALL.to_vec(),
                },
                since_ms: query.since_ms,
                until_ms: query.until_ms,
                lines_max: lines_max(query.page_size),
                token: query.page_token.clone(),
            };
            let visibility = Visibility { viewer, query, person };
            let found = page(&folder, &search, |line| visibility.show(line)).map_err(unreadable)?;
            let text = "the page token belongs to a different listing";
            let found = found.map_err(|_| invalid(Reason::PageToken, text))?;
            let mut answer = pb::ListEventsResponse {
                next_page_token: found.next.unwrap_or_default(),
                member: me,
                expired_before_ms: match search.series[..] {
                    [series] => expired_before_ms(&folder, series, audit.keep, unix_ms())
                        .map_err(unreadable)?,
                    _ => 0,
                },
                ..pb::ListEventsResponse::default()
            };
            for line in &found.lines {
                let Ok(EventPrincipals { principal, people, revoked, granted }) =
                    serde_json::from_str(line)
                else {
                    continue;
                };
                let granted = granted.into_iter().map(|grant| grant.principal);
                for principal in people.into_iter().chain(revoked).chain(granted).chain([principal])
                {
                    if answer.names.contains_key(&principal) {
                        continue;
                    }
                    let Ok(id) = principal.parse::<PrincipalId>() else { continue };
                    if id == EVERYBODY {
                        answer.names.insert(principal, "everybody".to_owned());
                    } else if let Ok(Some(found)) = query::principal(view, &id) {
                        answer.names.insert(principal, found.name);
                    }
                }
            }
            answer.events = found.lines;
            let subject = Acknowledged::Events {
                query: &visibility.query,
                events: &answer.events,
                next_page_token: &answer.next_page_token,
                expired_before_ms: answer.expired_before_ms,
            };
            answer.acknowledgement = audit.acknowledge(&nonce, &subject);
            Ok(answer)
        });
        Ok(Response::new(answer.await?))
    }

    /// The member whose log is requested, unless it is this one.
    fn target_member(&self, member: &str) -> Result<Option<MemberId>, Status> {
        let group = &self.context.group;
        if member.is_empty() || group.me.to_string() == member {
            return Ok(None);
        }
        let others = group.others();
        let other = others.iter().find(|other| other.id.to_string() == member);
        let text = "there is no metadata member with this id";
        other
            .map(|other| Some(other.id))
            .ok_or_else(|| status(Code::NotFound, Reason::NoMember, text, &[]))
    }
}

fn unreadable(error: std::io::Error) -> Status {
    tracing::error!(%error, "cannot read the cluster audit log");
    let text = "this metadata member cannot read its audit log";
    status(Code::Unavailable, Reason::StoreFailed, text, &[])
}

/// The plain and hashed forms of a user name in the audit log.
fn objects(name: &UserName, throttle: &LoginThrottle) -> [String; 2] {
    [format!("user {name}"), throttle.hidden(name)]
}

/// Builds the viewer for a logged-in user.
fn user(view: &View, principal: PrincipalId, throttle: &LoginThrottle) -> Result<Viewer, Status> {
    let (name, homes) = overseen_by(view, principal)?;
    Ok(Viewer::User {
        principal: principal.to_string(),
        objects: objects(&name, throttle),
        homes: homes.iter().map(ToString::to_string).collect(),
    })
}

fn lines_max(requested: u32) -> usize {
    let lines = if requested == 0 { PAGE_SIZE } else { requested.min(EVENTS_PER_PAGE) };
    usize::try_from(lines).unwrap_or(1)
}

fn query_of(message: &pb::ListEventsRequest) -> Result<EventQuery, Status> {
    if message.inodes.len() > EVENT_FILTERS_MAX || message.actions.len() > EVENT_FILTERS_MAX {
        return Err(invalid(
            Reason::Queries,
            "at most 64 objects or actions are allowed per query",
        ));
    }
    Ok(EventQuery {
        member: message.member.clone(),
        since_ms: message.since_ms,
        until_ms: message.until_ms,
        user: message.user.clone(),
        inodes: message.inodes.iter().map(|id| inode(id)).collect::<Result<_, _>>()?,
        trace_id: message.trace_id.clone(),
        actions: message.actions.clone(),
        refused: message.refused,
        series: u32::try_from(message.series).unwrap_or(0),
        page_token: message.page_token.clone(),
        page_size: message.page_size,
        signed_until_ms: message.signed_until_ms,
    })
}
