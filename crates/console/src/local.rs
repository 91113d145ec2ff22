//! The console on the user's own machine: plain HTTP on a loopback address. Other sites and other local users can reach the port
//! too, so it requires the exact `Host` and `Origin`, and the files API requires a token for every call.

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, post};
use axum::serve::ListenerExt;
use coffer_files_api::Files;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::v1::account_service_server::AccountServiceServer;
use coffer_proto::v1::files_service_server::FilesServiceServer;
use coffer_proto::v1::permissions_service_server::PermissionsServiceServer;
use coffer_proto::v1::transfer_service_server::TransferServiceServer;
use http::header::{HOST, ORIGIN};
use http::{Method, StatusCode};
use tokio::net::TcpListener;
use tonic::Status;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::service::Routes;
use tonic_prost::ProstCodec;
use tonic_web::GrpcWebLayer;
use tower::{Layer, ServiceExt, service_fn};

use crate::{hide_link, pages};

/// Serves until the future is dropped.
pub async fn serve_local(listener: TcpListener, files: Arc<Files>) -> io::Result<()> {
    let host = listener.local_addr()?.to_string();
    let origin = format!("http://{host}");
    let (calls, pages) = (GrpcWebLayer::new().layer(grpc_routes(&files)), pages(files));
    let handle = move |request: Request| async move {
        let [is_host, is_origin] = [(HOST, &host), (ORIGIN, &origin)]
            .map(|(name, value)| request.headers().get(name).is_some_and(|it| it == value));
        if !is_host {
            return (StatusCode::MISDIRECTED_REQUEST, format!("open {origin}/\n")).into_response();
        }
        match *request.method() {
            Method::GET | Method::HEAD => {
                pages.oneshot(hide_link(request.map(Body::new))).await.into_response()
            }
            Method::POST if is_origin => {
                calls.oneshot(request.map(Body::new)).await.into_response()
            }
            _ => StatusCode::FORBIDDEN.into_response(),
        }
    };
    let listener = listener.tap_io(|connection| drop(connection.set_nodelay(true)));
    axum::serve(listener, Router::new().fallback(handle)).await
}

/// Routes the files API's services, and the token-authenticated methods of other services.
fn grpc_routes(files: &Arc<Files>) -> Routes {
    let content = FilesServiceServer::from_arc(Arc::clone(files))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let mut router = Routes::new(content)
        .add_service(AccountServiceServer::from_arc(Arc::clone(files)))
        .add_service(PermissionsServiceServer::from_arc(Arc::clone(files)))
        .add_service(TransferServiceServer::from_arc(Arc::clone(files)))
        .into_axum_router();
    macro_rules! route {
        ($($path:literal => $method:ident),* $(,)?) => {$(
            let handler = unary(files, |files, request| async move { files.$method(request).await });
            router = router.route(concat!("/coffer.v1.", $path), handler);
        )*};
    }
    route! {
        "AuditService/ListEvents" => list_events,
        "AuditService/ListFindings" => list_findings,
        "AuditService/WatchFile" => watch_file,
        "ClusterService/GetHealth" => get_health,
        "PeersService/ListMessages" => list_messages,
        "PeersService/ListPeers" => list_peers,
        "PeersService/MarkRead" => mark_read,
        "PeersService/Publish" => publish,
        "PeersService/Search" => search,
        "PeersService/SendMessage" => send_message,
        "PeersService/Unpublish" => unpublish,
    }
    let files = Arc::clone(files);
    let watch_peers = post(async move |request: Request| {
        let service = service_fn(|request| files.watch_peers(request));
        Grpc::new(ProstCodec::default()).server_streaming(service, request).await
    });
    router.route("/coffer.v1.PeersService/WatchPeers", watch_peers).into()
}

fn unary<Q, A, F>(
    files: &Arc<Files>,
    method: fn(Arc<Files>, tonic::Request<Q>) -> F,
) -> MethodRouter
where
    Q: prost::Message + Default + 'static,
    A: prost::Message + 'static,
    F: Future<Output = Result<tonic::Response<A>, Status>> + Send + 'static,
{
    let files = Arc::clone(files);
    post(move |request: Request| async move {
        let service = service_fn(move |request| method(Arc::clone(&files), request));
        Grpc::new(ProstCodec::default()).unary(service, request).await
    })
}
