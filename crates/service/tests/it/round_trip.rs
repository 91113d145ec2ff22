//! Mutual TLS authentication, and the plaintext health and metrics port.

use rustls::pki_types::ServerName;
use rustls::version::TLS12;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use coffer_service::grpc::channel::{ConnectError, connect};
use coffer_service::tls::{client_config, client_config_without_certificate, read_certificates};

use super::*;

#[tokio::test]
async fn mutual_tls_identifies_both_sides() {
    let authority = Authority::new();
    let mut server = TestServer::start(
        authority.tls(&peer("keeper"), ClientAuth::Required),
        ServerLimits::standard(),
    )
    .await;
    let tls = authority.tls(&peer("worker"), ClientAuth::Required);
    let options =
        ChannelOptions { expected_process: Some(peer("keeper")), ..ChannelOptions::standard() };
    let channel = server.channel_with(tls, &options);
    assert_eq!(check(channel.clone()).await.unwrap(), SERVING);
    assert_eq!(server.seen.recv().await, Some((Some(peer("worker")), 1)));
    server.health.set_not_serving().await;
    assert_eq!(check(channel).await.unwrap(), NOT_SERVING);
    assert_eq!(server.stats.connections_ready.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn client_without_certificate_is_rejected() {
    let authority = Authority::new();
    let server = TestServer::start(
        authority.tls(&peer("keeper"), ClientAuth::Required),
        ServerLimits::standard(),
    )
    .await;
    let files = authority.files(&peer("worker"));
    let tls = Arc::new(
        client_config_without_certificate(&read_certificates(&files.ca).unwrap()).unwrap(),
    );
    check_rejected(server.channel(tls)).await;
    assert_eq!(server.stats.connections_ready.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn client_from_other_ca_is_rejected() {
    let (authority, other_ca) = (Authority::new(), Authority::new());
    let server = TestServer::start(
        authority.tls(&peer("keeper"), ClientAuth::Required),
        ServerLimits::standard(),
    )
    .await;
    // The client trusts the right CA, but its certificate is from another.
    let mut files = other_ca.files(&peer("worker"));
    files.ca = authority.files(&peer("worker")).ca;
    check_rejected(server.channel(Arc::new(client_config(&files).unwrap()))).await;
    assert_eq!(server.handshakes_failed(), 1);
    assert_eq!(server.stats.connections_ready.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn server_from_other_ca_is_rejected() {
    let (authority, other_ca) = (Authority::new(), Authority::new());
    let server = TestServer::start(
        other_ca.tls(&peer("keeper"), ClientAuth::None),
        ServerLimits::standard(),
    )
    .await;
    let tls = authority.tls(&peer("worker"), ClientAuth::Required);
    assert_eq!(check_rejected(server.channel(tls)).await.code(), Code::Unavailable);
}

#[tokio::test]
async fn wrong_server_name_or_id_is_rejected() {
    let authority = Authority::new();
    let server = TestServer::start(
        authority.tls(&peer("keeper"), ClientAuth::Required),
        ServerLimits::standard(),
    )
    .await;
    let tls = authority.tls(&peer("worker"), ClientAuth::Required);
    for other in [peer("clerk"), ProcessId::new("keeper", [8; 16]).unwrap()] {
        let options =
            ChannelOptions { expected_process: Some(other), ..ChannelOptions::standard() };
        let failure = check_rejected(server.channel_with(&tls, &options)).await;
        assert_eq!(failure.code(), Code::Unavailable);
    }
    let addr = server.addr.to_string();
    let channel =
        connect_lazy(&addr, "elsewhere.example", &tls, &ChannelOptions::standard()).unwrap();
    assert_eq!(check_rejected(channel).await.code(), Code::Unavailable);
}

#[tokio::test]
async fn optional_auth_rejects_invalid_certificate() {
    let (authority, other_ca) = (Authority::new(), Authority::new());
    let mut server = TestServer::start(
        authority.tls(&peer("keeper"), ClientAuth::Optional),
        ServerLimits::standard(),
    )
    .await;
    let files = authority.files(&peer("worker"));
    let anonymous =
        client_config_without_certificate(&read_certificates(&files.ca).unwrap()).unwrap();
    assert_eq!(check(server.channel(Arc::new(anonymous))).await.unwrap(), SERVING);
    assert_eq!(server.seen.recv().await, Some((None, 0)));
    let with_certificate = client_config(&files).unwrap();
    assert_eq!(check(server.channel(Arc::new(with_certificate))).await.unwrap(), SERVING);
    assert_eq!(server.seen.recv().await, Some((Some(peer("worker")), 1)));
    let wrong_ca_files = TlsFiles { ca: files.ca, ..other_ca.files(&peer("worker")) };
    check_rejected(server.channel(Arc::new(client_config(&wrong_ca_files).unwrap()))).await;
}

/// `connect` succeeds only for the expected server, and fails for another identity, another CA or no server.
#[tokio::test]
async fn eager_connect_verifies_server_identity() {
    let (authority, other_ca) = (Authority::new(), Authority::new());
    let keeper = authority.tls(&peer("keeper"), ClientAuth::None);
    let server = TestServer::start(keeper, ServerLimits::standard()).await;
    let tls_of = |authority: &Authority| {
        let ca = read_certificates(&authority.files(&peer("worker")).ca).unwrap();
        Arc::new(client_config_without_certificate(&ca).unwrap())
    };
    let address = server.addr.to_string();
    let expecting = |name: &str| ChannelOptions {
        expected_process: Some(peer(name)),
        ..ChannelOptions::standard()
    };
    let tls = tls_of(&authority);
    let channel = connect(&address, "localhost", tls.clone(), &expecting("keeper")).await.unwrap();
    assert_eq!(check(channel).await.unwrap(), SERVING);
    for (options, tls) in
        [(expecting("worker"), tls.clone()), (expecting("keeper"), tls_of(&other_ca))]
    {
        let failure = connect(&address, "localhost", tls, &options).await;
        assert!(matches!(failure, Err(ConnectError::Failed(_))), "{:?}", failure.err());
    }
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // The listener accepts connections but never responds.
    let options =
        ChannelOptions { connect_timeout: Duration::from_millis(50), ..ChannelOptions::standard() };
    let failure = connect(&address, "localhost", tls.clone(), &options).await;
    assert!(failure.is_err());
    drop(listener);
    let failure = connect(&address, "localhost", tls.clone(), &options).await;
    assert!(failure.is_err());
    let failure = connect("nowhere", "localhost", tls, &options).await;
    assert!(matches!(failure, Err(ConnectError::Channel(_))));
}

#[tokio::test]
async fn plaintext_and_tls_1_2_are_rejected() {
    let authority = Authority::new();
    let server = TestServer::start(
        authority.tls(&peer("keeper"), ClientAuth::None),
        ServerLimits::standard(),
    )
    .await;
    let plain = tonic::transport::Endpoint::from_shared(format!("http://{}", server.addr)).unwrap();
    check_rejected(plain.connect_lazy().into()).await;

    let mut roots = rustls::RootCertStore::empty();
    let ca = authority.files(&peer("worker")).ca;
    roots.add(read_certificates(&ca).unwrap().remove(0)).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls12_config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS12])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect(server.addr).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    TlsConnector::from(Arc::new(tls12_config)).connect(name, stream).await.unwrap_err();
    assert_eq!(server.stats.connections_ready.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn idle_handshake_times_out() {
    let authority = Authority::new();
    let limits =
        ServerLimits { handshake_timeout: Duration::from_millis(20), ..ServerLimits::standard() };
    let server =
        TestServer::start(authority.tls(&peer("keeper"), ClientAuth::Required), limits).await;
    let mut idle = TcpStream::connect(server.addr).await.unwrap();
    let mut rest = Vec::new();
    let read = tokio::time::timeout(LONG, idle.read_to_end(&mut rest)).await.unwrap();
    assert!(read.is_err() || rest.is_empty());
    assert_eq!(server.handshakes_failed(), 1);
}

/// With a limit of one, a second connection is rejected until the first has closed.
#[tokio::test]
async fn connection_permits_are_limited_and_released() {
    let authority = Authority::new();
    let limits = ServerLimits { connections_max: 1, ..ServerLimits::standard() };
    let server =
        TestServer::start(authority.tls(&peer("keeper"), ClientAuth::Required), limits).await;
    let tls = authority.tls(&peer("worker"), ClientAuth::Required);
    let first = server.channel(&tls);
    assert_eq!(check(first.clone()).await.unwrap(), SERVING);
    check_rejected(server.channel(&tls)).await;
    assert_eq!(server.stats.connections_refused.load(Ordering::Relaxed), 1);
    assert_eq!(check(first.clone()).await.unwrap(), SERVING);
    drop(first);
    let until_admitted = async {
        while check(server.channel(&tls)).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LONG, until_admitted).await.unwrap();
}

#[tokio::test]
async fn plaintext_port_serves_only_health() {
    let health = Health::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    let task = {
        let (health, stop) = (health.clone(), stop.clone());
        tokio::spawn(async move { health.serve_plain(listener, stop).await })
    };
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let channel = Channel::from(endpoint.connect_lazy());
    assert_eq!(check(channel.clone()).await.unwrap(), NOT_SERVING);
    let alive = HealthCheckRequest { service: coffer_service::process::health::ALIVE.to_owned() };
    let response = HealthClient::new(channel.clone()).check(alive).await.unwrap();
    assert_eq!(response.into_inner().status, SERVING);
    health.set_serving().await;
    assert_eq!(check(channel.clone()).await.unwrap(), SERVING);
    let named_request = HealthCheckRequest { service: "unheard-of".to_owned() };
    let unknown =
        HealthClient::new(channel.clone()).check(named_request.clone()).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    health.set_named_status("unheard-of", false).await;
    let known = HealthClient::new(channel).check(named_request).await.unwrap();
    assert_eq!(known.into_inner().status, NOT_SERVING);
    // Without metrics, `/metrics` is not found.
    assert!(fetch(addr, "/metrics").await.starts_with("HTTP/1.1 404"));
    stop.cancel();
    tokio::time::timeout(LONG, task).await.unwrap().unwrap().unwrap();
}

/// The HTTP endpoints agree with the gRPC health service in every readiness state.
#[tokio::test]
async fn http_probes_match_grpc_health() {
    const SERVICES: &[&str] = &["a.B"];
    let health = Health::new().await.with_services(SERVICES).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let serving = health.clone();
    tokio::spawn(async move { serving.serve_plain(listener, CancellationToken::new()).await });
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let channel = Channel::from(endpoint.connect_lazy());
    for ready in [false, true, false] {
        if ready {
            health.set_serving().await;
        } else {
            health.set_not_serving().await;
        }
        let ready_code = if ready { "200" } else { "503" };
        for (path, code) in [
            ("/livez", "200"),
            ("/readyz", ready_code),
            ("/healthz", ready_code),
            ("/", "404"),
            ("/nonsense", "404"),
            ("/readyz/", "404"),
        ] {
            let response = fetch(addr, path).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{path}: {response}");
        }
        for service in ["", "a.B"] {
            let request = HealthCheckRequest { service: service.to_owned() };
            let grpc_response = HealthClient::new(channel.clone()).check(request).await.unwrap();
            assert_eq!(
                grpc_response.into_inner().status,
                if ready { SERVING } else { NOT_SERVING }
            );
        }
    }
}

async fn fetch(addr: std::net::SocketAddr, path: &str) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream = tokio::net::TcpStream::connect(addr).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn metrics_are_scraped_over_plain_http() {
    let shutdown = coffer_service::process::shutdown::Shutdown::new();
    let metrics =
        coffer_service::observe::metrics::Metrics::new("worker", [], ["SESSION_CLOSED"]).unwrap();
    let health = Health::new().await.with_metrics(metrics);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let stop = shutdown.token();
    tokio::spawn(async move { health.serve_plain(listener, stop).await });
    let response = fetch(addr, "/metrics").await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(response.contains("content-type: text/plain"), "{response}");
    assert!(response.contains("coffer_refused_total{reason=\"SESSION_CLOSED\"} 0"), "{response}");
}
