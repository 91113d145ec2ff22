//! Serves a storage node's description while it waits to be added. The authority requests the description at the node's
//! expected address, so the join token alone cannot get another volume admitted.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coffer_model::id::NodeId;
use coffer_model::signing::PublicKey;
use coffer_model::text::is_control_or_bidi;
use coffer_proto::internal as pb;
use coffer_proto::internal::newcomer_service_server::{NewcomerService, NewcomerServiceServer};
use coffer_service::grpc::server::{GrpcServer, ServerLimits};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::LiveTls;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Response, Status};
use tower::{ServiceExt as _, service_fn};

const DESCRIBE: &str = "/coffer.internal.v1.NewcomerService/Describe";
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest address or zone: a host name and a port.
const TEXT_BYTES_MAX: usize = 259;

/// The ID and key in a node's description; none if any of its fields is invalid.
pub fn identify(node: &pb::WaitingNode) -> Option<(NodeId, PublicKey)> {
    let id = NodeId::from_bytes(node.id[..].try_into().ok()?);
    let key = PublicKey::from_bytes(node.key[..].try_into().ok()?);
    let is_plain = |text: &str| text.len() <= TEXT_BYTES_MAX && !text.contains(is_control_or_bidi);
    (key.is_usable() && is_plain(&node.address) && is_plain(&node.zone)).then_some((id, key))
}

/// The node's self-description. Unset until the node knows that it was never in the cluster: a removed volume must not
/// be added again.
#[derive(Clone, Default)]
pub(crate) struct Description(pub(crate) Arc<OnceLock<pb::WaitingNode>>);

#[tonic::async_trait]
impl NewcomerService for Description {
    async fn describe(
        &self,
        _: Request<pb::DescribeRequest>,
    ) -> Result<Response<pb::DescribeResponse>, Status> {
        Ok(Response::new(pb::DescribeResponse { node: self.0.get().cloned() }))
    }
}

impl Description {
    /// Serves until `stop`. The node can still be added by an administrator if this fails.
    pub(crate) async fn serve(self, listen: SocketAddr, tls: Arc<LiveTls>, stop: &Shutdown) {
        let listener = match TcpListener::bind(listen).await {
            Ok(listener) => listener,
            Err(error) => return tracing::warn!(%listen, %error, "cannot listen while waiting"),
        };
        let server = NewcomerServiceServer::new(self);
        // Reject all other calls, so that probes for a lost node at this address still find it down.
        let service = service_fn(move |request: http::Request<Body>| {
            let server = server.clone();
            async move {
                if request.uri().path() == DESCRIBE {
                    return server.oneshot(request).await;
                }
                Ok(Status::unavailable("this storage node has not joined the cluster").into_http())
            }
        });
        let limits = ServerLimits { drain_timeout: DRAIN_TIMEOUT, ..ServerLimits::standard() };
        let served = GrpcServer::new(tls, limits).serve(listener, service, stop.token());
        if let Err(error) = served.await {
            tracing::warn!(%error, "cannot serve while waiting");
        }
    }
}
