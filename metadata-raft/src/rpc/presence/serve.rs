//! The peers service and its access control. A peer is visible to its own user, to users with whom that user shares
//! anything, and to all users if it is marked visible.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_metadata_core::query::{self, ReadsAs};
use coffer_model::access::EVERYBODY;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::session::SessionProof;
use coffer_model::signing::PublicKey;
use coffer_model::text::one_line;
use coffer_proto::internal::ServedSession;
use coffer_proto::v1::peers_service_client::PeersServiceClient;
use coffer_proto::v1::peers_service_server::PeersService;
use coffer_proto::{
    ADDRESSES_PER_PEER, FILES_PER_FIND, FILES_PER_PEER, PAGE_SIZE_MAX, SESSIONS_PER_FEED, v1 as pb,
};
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::{Note, note_of};
use coffer_service::tls::peer_certificate::names_session;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use super::{FileVersion, Moment, Peer, PeerInfo, Presence};
use crate::context::status::{busy, invalid, store_failed};
use crate::context::{MemberContext, Route, authorised, reading};
use crate::raft::read_index::{Confirmed, Reads};
use crate::rpc::placement::check_served_sessions;
use crate::rpc::polls::view_for_sessions;
use crate::storage::store::View;

const DEVICE_BYTES_MAX: usize = 64;
const ADDRESS_BYTES_MAX: usize = 64;
const CERTIFICATE_BYTES_MAX: usize = 2048;
/// Maximum peers with a complete copy returned per file.
const COMPLETE_SOURCES_MAX: usize = 4;
/// Minimum interval between updates on a watch stream.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// How often to recheck a watcher even without changes: its session or access may have ended.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for a stream to notice shutdown or loss of leadership.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum concurrent watch streams.
const WATCHERS_MAX: usize = 10_000;

#[derive(Clone)]
pub(crate) struct PeerCalls {
    context: MemberContext,
    reads: Reads,
    presence: Arc<Presence>,
}

/// An authenticated caller and the view in which it was checked.
struct Caller {
    view: View,
    principal: PrincipalId,
}

impl Caller {
    async fn of(confirmed: Confirmed, proof: SessionProof, note: Note) -> Result<Self, Status> {
        reading(move || {
            let principal = authorised(&confirmed.view, &proof, &note)?;
            Ok(Self { view: confirmed.view, principal })
        })
        .await
    }
}

fn client(
    channel: coffer_service::grpc::channel::Channel,
) -> PeersServiceClient<coffer_service::grpc::channel::Channel> {
    PeersServiceClient::new(channel)
}

fn gateway_only() -> Status {
    let text = "this call is available only through a gateway's files API";
    status(Code::Unimplemented, Reason::Unsupported, text, &[])
}

fn file(version: &pb::VersionOfFile) -> Result<FileVersion, Status> {
    let inode = InodeId::try_from(&version.inode[..]);
    Ok((
        inode.map_err(|_| invalid(Reason::Inode, "an inode ID must be 16 bytes"))?,
        version.version,
    ))
}

impl PeerCalls {
    pub(crate) fn new(context: MemberContext, reads: Reads, presence: Arc<Presence>) -> Self {
        Self { context, reads, presence }
    }

    fn moment(&self) -> Moment {
        let term = self.context.leadership.raft.metrics().borrow().current_term;
        Moment { term, now: Instant::now() }
    }

    /// Authenticates a call against a confirmed view.
    async fn caller(&self, proof: SessionProof, note: Note) -> Result<Caller, Status> {
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        Caller::of(confirmed, proof, note).await
    }

    /// Like [`Self::caller`], for a call that is repeated while nothing happens. Its answer may also depend on the
    /// `served` sessions.
    async fn polling_caller(
        &self,
        proof: SessionProof,
        note: Note,
        served: &[ServedSession],
    ) -> Result<Caller, Status> {
        let own = ServedSession {
            certificate: proof.certificate.as_hash().as_bytes().to_vec().into(),
            key: proof.key.as_bytes().to_vec().into(),
        };
        let sessions = [&[own], served].concat();
        Caller::of(view_for_sessions(&self.context, &self.reads, sessions).await?, proof, note)
            .await
    }

    /// The peers visible to a session, by ID, and whether the list may be incomplete.
    async fn visible_peers(
        &self,
        proof: SessionProof,
        note: Note,
    ) -> Result<(BTreeMap<String, pb::Peer>, bool), Status> {
        let caller = self.caller(proof, note).await?;
        let (peers, incomplete) = self.presence.all(self.moment());
        let visible = reading(move || {
            let visibility = Visibility::of(&caller)?;
            let mut visible = BTreeMap::new();
            for peer in peers {
                if visibility.sees(&peer) && is_logged_in(&caller.view, &peer)? {
                    let peer = to_proto(&peer);
                    visible.insert(peer.id.clone(), peer);
                }
            }
            Ok(visible)
        });
        Ok((visible.await?, incomplete))
    }

    /// Streams peer changes and message notifications until the caller disconnects or leadership is lost.
    async fn tell(
        self,
        (proof, note): (SessionProof, Note),
        messages_only: bool,
        to: mpsc::Sender<Result<pb::WatchPeersResponse, Status>>,
    ) {
        let mut changes = self.presence.changes.subscribe();
        let mut messages = self.presence.messages.subscribe();
        let mut known = BTreeMap::new();
        let mut checked_at = None::<Instant>;
        let principal = match self.caller(proof.clone(), note.clone()).await {
            Ok(caller) => caller.principal,
            Err(error) => return drop(to.send(Err(error)).await),
        };
        let Some(_watching) = self.presence.watching(principal) else {
            return drop(to.send(Err(busy())).await);
        };
        loop {
            let leads = self.context.leadership.is_mine() && self.context.here().is_ok();
            if !leads {
                return drop(to.send(Err(self.context.not_leader(None))).await);
            }
            let is_due =
                checked_at.is_none_or(|checked_at| checked_at.elapsed() >= RECHECK_INTERVAL);
            if is_due || !messages_only && changes.has_changed().unwrap_or(false) {
                changes.mark_unchanged();
                let visible = if messages_only {
                    self.polling_caller(proof.clone(), note.clone(), &[])
                        .await
                        .map(|_| BTreeMap::new())
                } else {
                    self.visible_peers(proof.clone(), note.clone())
                        .await
                        .map(|(visible, _)| visible)
                };
                let visible = match visible {
                    Ok(visible) => visible,
                    Err(error) => return drop(to.send(Err(error)).await),
                };
                let mut updates = difference(&known, &visible);
                if checked_at.is_none() {
                    // An empty event marks the end of the initial list.
                    updates.push(pb::WatchPeersResponse::default());
                }
                (known, checked_at) = (visible, Some(Instant::now()));
                for event in updates {
                    if to.send(Ok(event)).await.is_err() {
                        return;
                    }
                }
                sleep(UPDATE_INTERVAL).await;
            }
            let updates = tokio::select! {
                           () = to.closed() => return,
                           _ = changes.changed(), if !messages_only => {
            // `changed()` marked the change as seen, so set the flag again for the next iteration.
            changes.mark_changed();
            continue;
            }
                           updates = timeout(STOP_CHECK_INTERVAL, messages.recv()) => updates,
                       };
            let from = match updates {
                Ok(Ok((from, recipient))) if recipient == principal => from,
                // Notifications were dropped: send one, so that the client checks for messages.
                Ok(Err(RecvError::Lagged(_))) => principal,
                Ok(_) | Err(_) => continue,
            };
            let view = self.reads.local();
            let name = reading(move || name_of(&view, &from)).await.unwrap_or_default();
            let event = pb::WatchPeersResponse {
                event: pb::watch_peers_response::Event::Message.into(),
                peer: None,
                from: name,
            };
            if to.send(Ok(event)).await.is_err() {
                return;
            }
        }
    }
}

fn difference(
    known: &BTreeMap<String, pb::Peer>,
    visible: &BTreeMap<String, pb::Peer>,
) -> Vec<pb::WatchPeersResponse> {
    use pb::watch_peers_response::Event;
    let event = |event: Event, peer: &pb::Peer| pb::WatchPeersResponse {
        event: event.into(),
        peer: Some(peer.clone()),
        from: String::new(),
    };
    let gone = known.iter().filter(|(id, _)| !visible.contains_key(*id));
    let mut updates: Vec<_> = gone.map(|(_, peer)| event(Event::Left, peer)).collect();
    for (id, peer) in visible {
        match known.get(id) {
            None => updates.push(event(Event::Joined, peer)),
            Some(previous) if previous != peer => updates.push(event(Event::Changed, peer)),
            Some(_) => {}
        }
    }
    updates
}

/// Decides which peers a user can see.
struct Visibility {
    own: PrincipalId,
    /// Users who share something with this user or with everybody.
    sharers: BTreeSet<PrincipalId>,
}

impl Visibility {
    fn of(caller: &Caller) -> Result<Self, Status> {
        let mut sharers = query::sharers(&caller.view, &caller.principal).map_err(store_failed)?;
        sharers.extend(query::sharers(&caller.view, &EVERYBODY).map_err(store_failed)?);
        Ok(Self { own: caller.principal, sharers })
    }

    fn sees(&self, peer: &Peer) -> bool {
        let is_open = || peer.info.visible || self.sharers.contains(&peer.user);
        peer.user == self.own || !peer.info.hidden && is_open()
    }
}

/// Whether the peer's session is still open. A peer whose session was closed cannot deregister itself.
fn is_logged_in(view: &View, peer: &Peer) -> Result<bool, Status> {
    let key = PublicKey::from_bytes(peer.info.session_key);
    Ok(query::session(view, &peer.session, &key).map_err(store_failed)?.is_some())
}

fn name_of(view: &View, user: &PrincipalId) -> Result<String, Status> {
    let found = query::principal(view, user).map_err(crate::context::status::query_error_status)?;
    Ok(found.map(|found| found.name).unwrap_or_default())
}

fn to_proto(peer: &Peer) -> pb::Peer {
    let PeerInfo { name, device, addresses, free_bytes, .. } = peer.info.clone();
    let seconds = i64::try_from(peer.since_ms / 1000).unwrap_or_default();
    let nanos = i32::try_from(peer.since_ms % 1000 * 1_000_000).unwrap_or_default();
    pb::Peer {
        user: name,
        device,
        since: Some(prost_types::Timestamp { seconds, nanos }),
        addresses,
        free_bytes,
        id: peer.id().to_string(),
    }
}

#[tonic::async_trait]
impl PeersService for PeerCalls {
    async fn heartbeat(
        &self,
        request: Request<pb::HeartbeatRequest>,
    ) -> Result<Response<pb::HeartbeatResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).heartbeat(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let (proof, note) = (self.context.proof(&request)?, note_of(&request));
        let message = request.into_inner();
        let is_too_long = message.device.len() > DEVICE_BYTES_MAX
            || message.certificate.len() > CERTIFICATE_BYTES_MAX
            || message.addresses.len() > ADDRESSES_PER_PEER
            || message.addresses.iter().any(|address| address.len() > ADDRESS_BYTES_MAX)
            || message.files.len() > FILES_PER_PEER;
        if is_too_long || message.certificate.is_empty() {
            let text = "a peer is limited to a 2 KiB certificate, a 64-byte name, 8 addresses and 1,024 files";
            return Err(invalid(Reason::ArgumentInvalid, text));
        }
        let files = message.files.iter().map(file).collect::<Result<Vec<_>, _>>()?;
        let (session, session_key) = (proof.certificate, *proof.key.as_bytes());
        if !message.leaving && !names_session(&message.certificate, &session) {
            // Otherwise a user could claim another user's peer.
            let text = "the peer's certificate must be issued for its session";
            return Err(invalid(Reason::ArgumentInvalid, text));
        }
        let caller = self.polling_caller(proof, note, &[]).await?;
        let (now_ms, at) = (self.context.group.clock.unix_ms(), self.moment());
        if message.leaving {
            self.presence.leave(at, &session);
            return Ok(Response::new(pb::HeartbeatResponse {
                known: true,
                next_ms: 0,
                time_ms: now_ms,
            }));
        }
        let (view, principal) = (caller.view, caller.principal);
        let name = reading(move || name_of(&view, &principal)).await?;
        let info = PeerInfo {
            name,
            session_key,
            device: one_line(&message.device).into_owned(),
            certificate: message.certificate.into(),
            addresses: message.addresses.iter().map(|it| one_line(it).into_owned()).collect(),
            visible: message.visible && !message.hidden,
            hidden: message.hidden,
            free_bytes: message.free_bytes,
        };
        let files = message.files_changed.then_some(files);
        let noted = self.presence.heartbeat(at, now_ms, (session, principal), info, files);
        let (known, next) = noted.map_err(|_| {
            let text = "too many peers online: the limit is 16 per user and 10,000 per cluster";
            status(Code::ResourceExhausted, Reason::TooManyPeers, text, &[])
        })?;
        let next_ms = u32::try_from(next.as_millis()).unwrap_or(u32::MAX);
        Ok(Response::new(pb::HeartbeatResponse { known, next_ms, time_ms: now_ms }))
    }

    async fn list_peers(
        &self,
        request: Request<pb::ListPeersRequest>,
    ) -> Result<Response<pb::ListPeersResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).list_peers(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let (proof, note) = (self.context.proof(&request)?, note_of(&request));
        let message = request.into_inner();
        let (visible, incomplete) = self.visible_peers(proof, note).await?;
        let is_id = |id: &str| id.len() == 64 && id.bytes().all(|it| it.is_ascii_hexdigit());
        let token = &message.page_token;
        if !token.is_empty() && !token.rsplit_once('/').is_some_and(|(_, id)| is_id(id)) {
            return Err(invalid(
                Reason::PageTokenInvalid,
                "the page token belongs to a different listing",
            ));
        }
        // The order is stable, and the token is the last key returned.
        let key = |peer: &pb::Peer| format!("{}/{}/{}", peer.user, peer.device, peer.id);
        let mut peers: Vec<pb::Peer> = visible.into_values().collect();
        peers.sort_by_cached_key(key);
        peers.retain(|peer| message.page_token.is_empty() || key(peer) > message.page_token);
        let size = if message.page_size == 0 {
            PAGE_SIZE_MAX
        } else {
            message.page_size.min(PAGE_SIZE_MAX)
        };
        let size = usize::try_from(size).unwrap_or(1);
        let is_last = peers.len() <= size;
        peers.truncate(size);
        let next_page_token = peers.last().filter(|_| !is_last).map(key).unwrap_or_default();
        Ok(Response::new(pb::ListPeersResponse { peers, next_page_token, incomplete }))
    }

    type WatchPeersStream = BoxStream<'static, Result<pb::WatchPeersResponse, Status>>;

    async fn watch_peers(
        &self,
        request: Request<pb::WatchPeersRequest>,
    ) -> Result<Response<Self::WatchPeersStream>, Status> {
        // Streams are not forwarded: the caller must retry at the leader.
        match self.context.to_leader(&request)? {
            Route::Here => {}
            Route::At(leader) => return Err(self.context.not_leader(Some(leader))),
        }
        if self.presence.messages.receiver_count() >= WATCHERS_MAX {
            return Err(busy());
        }
        let (proof, note) = (self.context.proof(&request)?, note_of(&request));
        let messages_only = request.get_ref().messages_only;
        let (to, events) = mpsc::channel(16);
        tokio::spawn(self.clone().tell((proof, note), messages_only, to));
        Ok(Response::new(ReceiverStream::new(events).boxed()))
    }

    async fn find_sources(
        &self,
        request: Request<pb::FindSourcesRequest>,
    ) -> Result<Response<pb::FindSourcesResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).find_sources(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let (proof, note) = (self.context.proof(&request)?, note_of(&request));
        let message = request.into_inner();
        if message.files.len() > FILES_PER_FIND {
            return Err(invalid(Reason::Queries, "at most 64 files are allowed per call"));
        }
        let files = message.files.iter().map(file).collect::<Result<Vec<_>, _>>()?;
        let session = proof.certificate;
        let caller = self.caller(proof, note).await?;
        let (presence, at) = (Arc::clone(&self.presence), self.moment());
        let answer = reading(move || {
            let own_peer_id = presence.of(at, &session).map(|peer| peer.id().as_bytes().to_vec());
            let mut answer = pb::FindSourcesResponse {
                own: own_peer_id.unwrap_or_default().into(),
                ..Default::default()
            };
            let mut indices = BTreeMap::new();
            for file in files {
                let (view, principal) = (&caller.view, caller.principal);
                let mut found = pb::SourcesOfFile::default();
                if query::may_read(view, principal, &file.0).map_err(store_failed)?.is_some() {
                    let sources = presence.sources(at, &session, file, message.fetching);
                    let may_know =
                        |peer: &Peer| may_disclose_source(view, principal, peer, &file.0);
                    let (fetching, complete) = (sources.fetching, sources.whole);
                    found.fetching = add_sources(
                        &mut answer.sources,
                        &mut indices,
                        fetching,
                        usize::MAX,
                        may_know,
                    )?;
                    found.whole = add_sources(
                        &mut answer.sources,
                        &mut indices,
                        complete,
                        COMPLETE_SOURCES_MAX,
                        may_know,
                    )?;
                    found.downloads = query::downloads(view, &file.0).map_err(store_failed)?;
                }
                answer.files.push(found);
            }
            Ok(answer)
        });
        Ok(Response::new(answer.await?))
    }

    async fn check_sessions(
        &self,
        request: Request<pb::CheckSessionsRequest>,
    ) -> Result<Response<pb::CheckSessionsResponse>, Status> {
        let (proof, note) = (self.context.proof(&request)?, note_of(&request));
        self.context.here()?;
        let callers = request.into_inner().callers;
        if callers.len() > SESSIONS_PER_FEED {
            return Err(invalid(Reason::Queries, "at most 1,024 sessions are allowed per call"));
        }
        let served: Vec<ServedSession> = callers
            .into_iter()
            .map(|pb::ServedCaller { certificate, key }| ServedSession { certificate, key })
            .collect();
        let caller = self.polling_caller(proof, note, &served).await?;
        let answer = reading(move || {
            let (ended, void) = check_served_sessions(&caller.view, &served)?;
            let void = void.into_iter();
            let void =
                void.map(|it| pb::EndedTickets { caller: it.session, until_ms: it.until_ms });
            Ok(pb::CheckSessionsResponse { ended, void: void.collect() })
        });
        Ok(Response::new(answer.await?))
    }

    async fn notify(
        &self,
        request: Request<pb::NotifyRequest>,
    ) -> Result<Response<pb::NotifyResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).notify(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let (proof, note) = (self.context.proof(&request)?, note_of(&request));
        let name: UserName =
            request.into_inner().user.parse().map_err(|error: coffer_model::name::NameError| {
                invalid(Reason::NameInvalid, &error.to_string())
            })?;
        let caller = self.caller(proof, note).await?;
        let from = caller.principal;
        if !self.presence.may_notify(from, Instant::now()) {
            return Err(busy());
        }
        // A sender may notify only users with whom they share something.
        let recipients = reading(move || {
            let home = query::home_of(&caller.view, &name).map_err(store_failed)?;
            let Some((to, _)) = home else { return Ok(Vec::new()) };
            let sharers = query::sharers(&caller.view, &to).map_err(store_failed)?;
            if !sharers.contains(&from) {
                return Ok(Vec::new());
            }
            query::users_of(&caller.view, &to).map_err(store_failed)
        });
        for to in recipients.await? {
            self.presence.tell(from, to);
        }
        Ok(Response::new(pb::NotifyResponse {}))
    }

    async fn mark_read(
        &self,
        _: Request<pb::MarkReadRequest>,
    ) -> Result<Response<pb::MarkReadResponse>, Status> {
        Err(gateway_only())
    }

    async fn publish(
        &self,
        _: Request<pb::PublishRequest>,
    ) -> Result<Response<pb::PublishResponse>, Status> {
        Err(gateway_only())
    }

    async fn unpublish(
        &self,
        _: Request<pb::UnpublishRequest>,
    ) -> Result<Response<pb::UnpublishResponse>, Status> {
        Err(gateway_only())
    }

    async fn search(
        &self,
        _: Request<pb::SearchRequest>,
    ) -> Result<Response<pb::SearchResponse>, Status> {
        Err(gateway_only())
    }

    async fn send_message(
        &self,
        _: Request<pb::SendMessageRequest>,
    ) -> Result<Response<pb::SendMessageResponse>, Status> {
        Err(gateway_only())
    }

    async fn list_messages(
        &self,
        _: Request<pb::ListMessagesRequest>,
    ) -> Result<Response<pb::ListMessagesResponse>, Status> {
        Err(gateway_only())
    }
}

/// Whether a peer may be disclosed as a source of a file: its user must be able to read it. If that is only through
/// public access, the peer must also be marked visible.
fn may_disclose_source(
    view: &View,
    principal: PrincipalId,
    peer: &Peer,
    file: &InodeId,
) -> Result<bool, Status> {
    if !is_logged_in(view, peer)? {
        return Ok(false);
    }
    if peer.user == principal {
        return Ok(true);
    }
    if peer.info.hidden {
        return Ok(false);
    }
    Ok(match query::may_read(view, peer.user, file).map_err(store_failed)? {
        Some(ReadsAs::Member) => true,
        Some(ReadsAs::Everybody) => peer.info.visible,
        None => false,
    })
}

/// Adds up to `limit` disclosable peers to `sources` and returns their indices.
fn add_sources(
    sources: &mut Vec<pb::Source>,
    indices: &mut BTreeMap<coffer_model::session::CertificateHash, u32>,
    peers: Vec<Peer>,
    limit: usize,
    may_know: impl Fn(&Peer) -> Result<bool, Status>,
) -> Result<Vec<u32>, Status> {
    let mut added = Vec::new();
    for peer in peers {
        if added.len() >= limit {
            break;
        }
        if !may_know(&peer)? {
            continue;
        }
        let key = indices.entry(peer.session).or_insert_with(|| {
            let PeerInfo { certificate, addresses, .. } = peer.info;
            sources.push(pb::Source { certificate: certificate.into(), addresses });
            u32::try_from(sources.len() - 1).unwrap_or(u32::MAX)
        });
        added.push(*key);
    }
    Ok(added)
}
