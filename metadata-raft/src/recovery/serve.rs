//! The five RPCs that a restored member serves. All others fail with `Unavailable`.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_model::id::NodeId;
use coffer_proto::{internal, v1 as pb};
use coffer_service::grpc::server::{GrpcServer, ServerLimits, calling_process};
use coffer_service::grpc::status::{Reason, status};
use coffer_service::process::health::alive_while;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::RELOAD_EVERY;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::waiting::Waiter;
use crate::cluster::group::STORAGE_ROLE;
use crate::cluster::waiting::Announcement;
use crate::context::reading;
use crate::context::status::{busy, invalid, store_failed};
use crate::rpc::cluster::descriptors;
use crate::storage::store::{Store, View};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

impl Waiter {
    /// Serves until the recovery is accepted or the process stops. Returns the store, to be closed.
    pub(crate) async fn serve(self, shutdown: &Shutdown) -> io::Result<Arc<Store>> {
        let listener = TcpListener::bind(self.config.listen).await?;
        self.log_code(&self.recovery());
        let (waiter, stop) = (Arc::new(self), shutdown.token().child_token());
        let limits = ServerLimits { drain_timeout: DRAIN_TIMEOUT, ..ServerLimits::standard() };
        let routed = Arc::clone(&waiter);
        let service = service_fn(move |request| route(Arc::clone(&routed), request));
        let serving = async {
            let served = GrpcServer::new(Arc::clone(&waiter.tls), limits)
                .serve(listener, service, stop.clone())
                .await;
            stop.cancel();
            served
        };
        let accepting = async {
            stop.run_until_cancelled(waiter.accepted.cancelled()).await;
            stop.cancel();
        };
        let reloading = Arc::clone(&waiter.tls).watch(RELOAD_EVERY, stop.clone());
        let all = async { tokio::join!(serving, accepting, reloading).0 };
        alive_while(waiter.config.health_listen, all).await?.map_err(io::Error::other)?;
        Ok(Arc::clone(&waiter.store))
    }
}

fn restored(facts: &[(&str, String)]) -> Status {
    let text = "the cluster is being restored; an administrator must run `coffer member accept`";
    status(Code::Unavailable, Reason::Restored, text, facts)
}

async fn route(
    waiter: Arc<Waiter>,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    Ok(match request.uri().path() {
        "/coffer.v1.ClusterService/GetDescriptor" => unary(waiter, request, get_descriptor).await,
        "/coffer.v1.ClusterService/GetStatus" => unary(waiter, request, get_status).await,
        "/coffer.v1.AdminService/ChangeDescriptor" => {
            unary(waiter, request, change_descriptor).await
        }
        "/coffer.internal.v1.MemberService/ReportNode" => unary(waiter, request, report_node).await,
        "/coffer.internal.v1.JoinService/Announce" => unary(waiter, request, announce).await,
        _ => restored(&[]).into_http(),
    })
}

async fn unary<Q, A, F>(
    waiter: Arc<Waiter>,
    request: http::Request<Body>,
    handler: fn(Arc<Waiter>, Request<Q>) -> F,
) -> http::Response<Body>
where
    Q: prost::Message + Default + Send + 'static,
    A: prost::Message + Send + 'static,
    F: Future<Output = Result<A, Status>> + Send,
{
    use futures_util::TryFutureExt as _;
    let service =
        service_fn(move |request| handler(Arc::clone(&waiter), request).map_ok(Response::new));
    Grpc::new(ProstCodec::<A, Q>::default()).unary(service, request).await
}

async fn get_descriptor(
    waiter: Arc<Waiter>,
    request: Request<pb::GetDescriptorRequest>,
) -> Result<pb::GetDescriptorResponse, Status> {
    let known = request.get_ref().known_number;
    reading(move || {
        descriptors(&View::of(&waiter.store), &waiter.records, known).map_err(store_failed)
    })
    .await
}

async fn get_status(
    waiter: Arc<Waiter>,
    _: Request<pb::GetStatusRequest>,
) -> Result<pb::GetStatusResponse, Status> {
    reading(move || waiter.status()).await
}

async fn change_descriptor(
    waiter: Arc<Waiter>,
    request: Request<pb::ChangeDescriptorRequest>,
) -> Result<pb::ChangeDescriptorResponse, Status> {
    let revision = waiter.change_descriptor(request.into_inner().descriptor.into()).await?;
    Ok(pb::ChangeDescriptorResponse { revision })
}

/// Always fails with the latest descriptor number, so that the node's next report includes any later descriptors.
async fn report_node(
    waiter: Arc<Waiter>,
    request: Request<internal::ReportNodeRequest>,
) -> Result<internal::ReportNodeResponse, Status> {
    let caller = calling_process(&request).filter(|caller| caller.role() == STORAGE_ROLE);
    let node = NodeId::from_bytes(*caller.ok_or_else(|| restored(&[]))?.id());
    let number = reading(move || waiter.report(node, request.into_inner())).await?;
    Err(restored(&[("number", number.to_string())]))
}

async fn announce(
    waiter: Arc<Waiter>,
    request: Request<internal::AnnounceRequest>,
) -> Result<internal::AnnounceResponse, Status> {
    let announced = Announcement::of(request.get_ref())
        .filter(|it| calling_process(&request).is_some_and(|caller| it.is_of(caller)));
    let announced =
        announced.ok_or_else(|| invalid(Reason::Malformed, "invalid server description"))?;
    waiter
        .newcomers
        .note(announced, Instant::now())
        .then_some(internal::AnnounceResponse {})
        .ok_or_else(busy)
}
