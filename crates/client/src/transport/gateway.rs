//! gRPC transport to a gateway, with timeouts, retries of transient failures and failover between gateways.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use coffer_model::answer::Method;
use coffer_model::id::ChunkId;
use coffer_model::session::PROOF_HEADER;
use coffer_proto::rpcs::Retry;
use coffer_proto::v1::admin_service_client::AdminServiceClient;
use coffer_proto::v1::audit_service_client::AuditServiceClient;
use coffer_proto::v1::chunk_service_client::ChunkServiceClient;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_proto::v1::directory_service_client::DirectoryServiceClient;
use coffer_proto::v1::login_service_client::LoginServiceClient;
use coffer_proto::v1::peers_service_client::PeersServiceClient;
use coffer_proto::{InPieces, MESSAGE_BYTES_MAX, unary_rpcs, v1 as pb};
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::pieces::attach;
use coffer_service::grpc::watch::set_wrapped_method;
use coffer_service::tls::{client_config_without_certificate, insecure_bootstrap_config};
use rustls::pki_types::CertificateDer;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::transport::diagnostics::{self, FIRST_NOTICE_AFTER, UNTRUSTED_ATTEMPTS_MIN};
use crate::transport::retry::{CALL_TIMEOUT, CHUNK_TIMEOUT, RetryPolicy};
use crate::transport::servers::{Connections, Servers, is_clock_skew, server_time, wrong_clock};
use crate::transport::{Answer, Credentials, PeersTransport, Transport, is_single_attempt};
use crate::types::error::ClientError;

const SERVERS_MAX: usize = 64;

/// A transport through one of a list of gateways.
pub struct GatewayTransport {
    pub(super) servers: Servers,
    /// Round-robin counter for the chunk connections.
    next: AtomicUsize,
    retry: RetryPolicy,
}

impl GatewayTransport {
    /// Creates a transport to `server`, a comma-separated list of `host:port`. Certificates must be issued by one of
    /// `authorities` (DER), and be valid for `server_name`, or for the host if that is empty. Connects lazily. Requires
    /// a tokio runtime.
    pub fn new(
        server: &str,
        server_name: &str,
        authorities: &[Vec<u8>],
    ) -> Result<Self, ClientError> {
        let connect_error = |why: String| ClientError::Connect { server: server.to_owned(), why };
        let authorities: Vec<CertificateDer<'static>> =
            authorities.iter().map(|der| CertificateDer::from(der.clone())).collect();
        let tls = client_config_without_certificate(&authorities)
            .map_err(|error| connect_error(error.to_string()))?;
        if server.split(',').count() > SERVERS_MAX {
            return Err(connect_error(format!("too many servers; the limit is {SERVERS_MAX}")));
        }
        let servers = Servers::new(server, server_name, Arc::new(tls));
        let servers = servers.map_err(|error| connect_error(error.to_string()))?;
        Ok(Self { servers, next: AtomicUsize::new(0), retry: RetryPolicy::default() })
    }

    /// Creates a transport that accepts any server certificate. Use it only to fetch data that is itself signed.
    pub(crate) fn insecure(server: &str) -> Result<Self, ClientError> {
        let connect_error = |why: String| ClientError::Connect { server: server.to_owned(), why };
        let tls = insecure_bootstrap_config().map_err(|error| connect_error(error.to_string()))?;
        let servers = Servers::new(server, "", Arc::new(tls));
        let servers = servers.map_err(|error| connect_error(error.to_string()))?;
        Ok(Self { servers, next: AtomicUsize::new(0), retry: RetryPolicy::default() })
    }

    /// The current gateway's address and TLS server name.
    pub(super) fn server(&self) -> (&str, &str) {
        self.servers.server(self.servers.current().0)
    }

    pub(super) fn address(&self) -> &str {
        self.servers.address(self.servers.current().0)
    }

    fn chunks(&self, connections: &Connections) -> ChunkServiceClient<Channel> {
        let index = self.next.fetch_add(1, Ordering::Relaxed) % connections.chunks.len();
        ChunkServiceClient::new(connections.chunks[index].clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Sends `message`, retrying until it succeeds, fails permanently or runs out of time.
    pub(super) async fn call<M: Clone, R, F>(
        &self,
        session: Option<&Credentials>,
        timeout: Duration,
        message: M,
        send: impl Fn(&Connections, Request<M>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let (last_server, skew_failures) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let (started, untrusted_count) = (Instant::now(), &AtomicUsize::new(0));
        let attempt = || {
            let (server_index, connections) = self.servers.current();
            last_server.store(server_index, Ordering::Relaxed);
            let response = send(&connections, with_proof(session, message.clone()));
            async move {
                let response = self
                    .servers
                    .attempt(&connections, timeout, response)
                    .await
                    .map(Response::into_inner);
                response.map_err(|failure| {
                    self.permanent_if_untrusted(server_index, untrusted_count, failure)
                })
            }
        };
        let fail_over = |failure: &Status| {
            let server_index = last_server.load(Ordering::Relaxed);
            if started.elapsed() > FIRST_NOTICE_AFTER {
                diagnostics::notify_waiting(self.servers.address(server_index), failure);
            }
            self.servers.failed(server_index, failure);
            is_clock_skew(failure)
                && skew_failures.fetch_add(1, Ordering::Relaxed) + 1
                    < self.servers.skew_attempts_max()
        };
        match self.retry.call_with_failover(timeout, attempt, fail_over).await {
            Err(rejection) if is_clock_skew(&rejection) => {
                let address = self.servers.address(last_server.load(Ordering::Relaxed));
                Err(self.diagnose_clock_skew(address, rejection).await)
            }
            response => response.map_err(|failure| {
                diagnostics::with_address(
                    self.servers.address(last_server.load(Ordering::Relaxed)),
                    failure,
                )
            }),
        }
    }

    /// Makes a failure permanent once enough consecutive attempts, at least one per server, have failed certificate
    /// verification.
    fn permanent_if_untrusted(
        &self,
        server_index: usize,
        untrusted_count: &AtomicUsize,
        failure: Status,
    ) -> Status {
        let Some(untrusted) =
            diagnostics::untrusted_error(self.servers.address(server_index), &failure)
        else {
            untrusted_count.store(0, Ordering::Relaxed);
            return failure;
        };
        let attempts = untrusted_count.fetch_add(1, Ordering::Relaxed) + 1;
        if attempts < UNTRUSTED_ATTEMPTS_MIN.max(self.servers.count()) {
            failure
        } else {
            untrusted
        }
    }

    /// After every gateway has rejected the proof's time, compares with the cluster's log time to report which clock is
    /// wrong.
    async fn diagnose_clock_skew(&self, address: &str, rejection: Status) -> Status {
        let cluster =
            tokio::time::timeout(CALL_TIMEOUT, self.get_status(None, pb::GetStatusRequest {}))
                .await;
        let (Ok(Ok(cluster)), Some(server)) = (cluster, server_time(&rejection)) else {
            return rejection;
        };
        let local_time_ms = coffer_service::clock::now_ms();
        wrong_clock(address, server, local_time_ms, cluster.log_time_ms).unwrap_or(rejection)
    }
}

/// Builds a request, with the session's proof header if there is a session.
pub fn with_proof<M>(session: Option<&Credentials>, message: M) -> Request<M> {
    let mut request = Request::new(message);
    if let Some(session) = session {
        request
            .metadata_mut()
            .insert_bin(PROOF_HEADER, MetadataValue::from_bytes(&session.proof()));
    }
    request
}

fn directory(connections: &Connections) -> DirectoryServiceClient<Channel> {
    DirectoryServiceClient::new(connections.directory.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn login(connections: &Connections) -> LoginServiceClient<Channel> {
    LoginServiceClient::new(connections.directory.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
}

fn cluster(connections: &Connections) -> ClusterServiceClient<Channel> {
    ClusterServiceClient::new(connections.directory.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
}

fn admin(connections: &Connections) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(connections.directory.clone())
}

fn audit(connections: &Connections) -> AuditServiceClient<Channel> {
    AuditServiceClient::new(connections.directory.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
}

fn peers(connections: &Connections) -> PeersServiceClient<Channel> {
    PeersServiceClient::new(connections.directory.clone())
}

/// Defines a method that calls the gateway, with retries and failover.
macro_rules! call_gateway {
    ($service:ident, $method:ident($request:ident) -> $response:ident, $auth:ident, $retry:ident) => {
        fn $method<'a>(
            &'a self,
            session: Option<&'a Credentials>,
            request: pb::$request,
        ) -> Answer<'a, pb::$response> {
            if Retry::$retry == Retry::OtherGateway {
                self.servers.switch_from(self.servers.current().0);
            }
            Box::pin(self.call(
                session,
                CALL_TIMEOUT,
                request,
                |connections: &Connections, request| {
                    let mut client = $service(connections);
                    async move { client.$method(request).await }
                },
            ))
        }
    };
}

impl Transport for GatewayTransport {
    unary_rpcs!([directory, login, cluster, admin, audit, peers], call_gateway);

    fn ask<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        method: Method,
        request: pb::AskRequest,
    ) -> Answer<'a, pb::AskResponse> {
        let send = move |connections: &Connections, mut request| {
            set_wrapped_method(&mut request, method.name());
            let mut client = directory(connections);
            async move { client.ask(request).await }
        };
        if !is_single_attempt(method, &request) {
            return Box::pin(self.call(session, CALL_TIMEOUT, request, send));
        }
        Box::pin(async move {
            let (server_index, connections) = self.servers.current();
            let response =
                catch_decode_panic(send(&connections, with_proof(session, request))).await;
            response
                .map(Response::into_inner)
                .inspect_err(|failure| self.servers.failed(server_index, failure))
        })
    }

    fn change_gateway(&self) {
        self.servers.reconnect();
        self.servers.switch_from(self.servers.current().0);
    }

    fn peers(&self) -> Option<&dyn PeersTransport> {
        Some(self)
    }

    fn put_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        _: &'a [ChunkId],
        request: pb::PutChunksRequest,
    ) -> Answer<'a, pb::PutChunksResponse> {
        Box::pin(self.call(
            Some(session),
            CHUNK_TIMEOUT,
            request,
            move |connections: &Connections, mut request: Request<pb::PutChunksRequest>| {
                let mut client = self.chunks(connections);
                let pieces = request.get_ref().in_pieces();
                attach(request.extensions_mut(), pieces);
                async move { client.put_chunks(request).await }
            },
        ))
    }

    fn get_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::GetChunksRequest,
    ) -> Answer<'a, pb::GetChunksResponse> {
        Box::pin(self.call(
            Some(session),
            CHUNK_TIMEOUT,
            request,
            move |connections: &Connections, request| {
                let mut client = self.chunks(connections);
                async move { client.get_chunks(request).await }
            },
        ))
    }

    fn renew_receipts<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::RenewReceiptsRequest,
    ) -> Answer<'a, pb::RenewReceiptsResponse> {
        Box::pin(self.call(
            Some(session),
            CHUNK_TIMEOUT,
            request,
            move |connections: &Connections, request| {
                let mut client = self.chunks(connections);
                async move { client.renew_receipts(request).await }
            },
        ))
    }
}
