//! The peers service. Calls with a session proof are forwarded to the metadata members, whose leader tracks online
//! peers. Calls with a bearer token go to the files API.

use std::sync::Arc;
use std::time::Duration;

use coffer_files_api::Files;
use coffer_proto::rpcs::Auth;
use coffer_proto::v1 as pb;
use coffer_proto::v1::peers_service_server::PeersService;
use coffer_service::grpc::status::{Reason, status_with_retry};
use coffer_service::process::shutdown::Shutdown;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tokio::sync::Semaphore;
use tonic::{Code, Request, Response, Status};

use crate::members::{Members, peers};

/// A stream of peers going online and offline.
type PeerEvents = BoxStream<'static, Result<pb::WatchPeersResponse, Status>>;

/// Maximum watch streams per gateway. A connection to a member allows 1,024.
const WATCHERS_MAX: usize = 1000;
const WATCHERS_RETRY: Duration = Duration::from_secs(10);

pub(crate) struct PeerCalls {
    watchers: Arc<Semaphore>,
    members: Arc<Members>,
    files: Arc<Files>,
    shutdown: Shutdown,
}

impl PeerCalls {
    pub(crate) fn new(members: Arc<Members>, files: Arc<Files>, shutdown: Shutdown) -> Self {
        Self { watchers: Arc::new(Semaphore::new(WATCHERS_MAX)), members, files, shutdown }
    }
}

/// Whether the call has a bearer token, as calls of users in gateway custody do.
pub(crate) fn has_token<M>(request: &Request<M>) -> bool {
    request.metadata().contains_key("authorization")
}

impl Members {
    pub(crate) async fn watch_peers(
        &self,
        request: Request<pb::WatchPeersRequest>,
    ) -> Result<Response<PeerEvents>, Status> {
        let forwarded = self.forward(request, Auth::Required, Some("peers".to_owned()))?;
        let response = self
            .ask_streaming(async |channel| peers(channel).watch_peers(forwarded.request()).await)
            .await?;
        Ok(response.map(StreamExt::boxed))
    }
}

#[tonic::async_trait]
impl PeersService for PeerCalls {
    async fn heartbeat(
        &self,
        request: Request<pb::HeartbeatRequest>,
    ) -> Result<Response<pb::HeartbeatResponse>, Status> {
        self.members.heartbeat(request).await
    }

    async fn list_peers(
        &self,
        request: Request<pb::ListPeersRequest>,
    ) -> Result<Response<pb::ListPeersResponse>, Status> {
        if has_token(&request) {
            return self.files.list_peers(request).await;
        }
        self.members.list_peers(request).await
    }

    type WatchPeersStream = PeerEvents;

    async fn watch_peers(
        &self,
        request: Request<pb::WatchPeersRequest>,
    ) -> Result<Response<PeerEvents>, Status> {
        let Ok(watcher) = Arc::clone(&self.watchers).try_acquire_owned() else {
            let text = "this gateway has reached its stream limit; try another gateway";
            let code = Code::ResourceExhausted;
            return Err(status_with_retry(code, Reason::Overloaded, text, &[], WATCHERS_RETRY));
        };
        let events = if has_token(&request) {
            self.files.watch_peers(request).await?
        } else {
            self.members.watch_peers(request).await?
        };
        // End the stream at shutdown, which it would otherwise block.
        let stopping = self.shutdown.clone();
        let until = async move {
            stopping.cancelled().await;
            drop(watcher);
        };
        Ok(events.map(|events| events.take_until(Box::pin(until)).boxed()))
    }

    async fn find_sources(
        &self,
        request: Request<pb::FindSourcesRequest>,
    ) -> Result<Response<pb::FindSourcesResponse>, Status> {
        self.members.find_sources(request).await
    }

    async fn check_sessions(
        &self,
        request: Request<pb::CheckSessionsRequest>,
    ) -> Result<Response<pb::CheckSessionsResponse>, Status> {
        self.members.check_sessions(request).await
    }

    async fn notify(
        &self,
        request: Request<pb::NotifyRequest>,
    ) -> Result<Response<pb::NotifyResponse>, Status> {
        self.members.notify(request).await
    }

    async fn publish(
        &self,
        request: Request<pb::PublishRequest>,
    ) -> Result<Response<pb::PublishResponse>, Status> {
        self.files.publish(request).await
    }

    async fn unpublish(
        &self,
        request: Request<pb::UnpublishRequest>,
    ) -> Result<Response<pb::UnpublishResponse>, Status> {
        self.files.unpublish(request).await
    }

    async fn search(
        &self,
        request: Request<pb::SearchRequest>,
    ) -> Result<Response<pb::SearchResponse>, Status> {
        self.files.search(request).await
    }

    async fn send_message(
        &self,
        request: Request<pb::SendMessageRequest>,
    ) -> Result<Response<pb::SendMessageResponse>, Status> {
        self.files.send_message(request).await
    }

    async fn list_messages(
        &self,
        request: Request<pb::ListMessagesRequest>,
    ) -> Result<Response<pb::ListMessagesResponse>, Status> {
        self.files.list_messages(request).await
    }

    async fn mark_read(
        &self,
        request: Request<pb::MarkReadRequest>,
    ) -> Result<Response<pb::MarkReadResponse>, Status> {
        self.files.mark_read(request).await
    }
}
