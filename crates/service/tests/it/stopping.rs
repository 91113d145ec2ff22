//! Graceful shutdown: requests in flight finish, and endless ones are cut off.

use std::error::Error;

use coffer_service::grpc::status::is_retryable;
use tokio_stream::StreamExt;
use tokio_util::task::TaskTracker;

use super::*;

async fn start(drain_timeout: Duration) -> (TestServer, Channel) {
    let authority = Authority::new();
    let limits = ServerLimits { drain_timeout, ..ServerLimits::standard() };
    let server =
        TestServer::start(authority.tls(&peer("keeper"), ClientAuth::Required), limits).await;
    let channel = server.channel(authority.tls(&peer("worker"), ClientAuth::Required));
    (server, channel)
}

#[tokio::test]
async fn idle_server_stops_and_releases_port() {
    let (server, channel) = start(LONG).await;
    assert_eq!(check(channel.clone()).await.unwrap(), SERVING);
    server.stop.cancel();
    tokio::time::timeout(LONG / 2, server.task).await.unwrap().unwrap().unwrap();
    let status = check_rejected(channel).await;
    assert!(is_retryable(&status), "{status:?}");
    TcpListener::bind(server.addr).await.unwrap();
}

/// A health `Watch` stream is aborted after the drain timeout, with a retryable error.
#[tokio::test]
async fn drain_timeout_aborts_endless_stream() {
    let (server, channel) = start(Duration::from_millis(50)).await;
    let request = HealthCheckRequest { service: String::new() };
    let mut watch = HealthClient::new(channel).watch(request).await.unwrap().into_inner();
    assert_eq!(watch.next().await.unwrap().unwrap().status, SERVING);
    server.stop.cancel();
    tokio::time::timeout(LONG, server.task).await.unwrap().unwrap().unwrap();
    let stream_error =
        tokio::time::timeout(LONG, watch.next()).await.unwrap().unwrap().unwrap_err();
    assert!(is_retryable(&stream_error), "{stream_error:?}, source {:?}", stream_error.source());
}

#[tokio::test]
async fn shutdown_waits_for_requests_in_flight() {
    let (server, channel) = start(LONG).await;
    let request = HealthCheckRequest { service: String::new() };
    let mut watch = HealthClient::new(channel).watch(request).await.unwrap().into_inner();
    assert_eq!(watch.next().await.unwrap().unwrap().status, SERVING);
    server.stop.cancel();
    server.health.set_not_serving().await;
    assert_eq!(watch.next().await.unwrap().unwrap().status, NOT_SERVING);
    assert!(!server.task.is_finished());
    drop(watch);
    tokio::time::timeout(LONG / 2, server.task).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn dropping_server_closes_connections() {
    let (server, channel) = start(LONG).await;
    let request = HealthCheckRequest { service: String::new() };
    let mut watch = HealthClient::new(channel).watch(request).await.unwrap().into_inner();
    assert_eq!(watch.next().await.unwrap().unwrap().status, SERVING);
    server.task.abort();
    let stream_error =
        tokio::time::timeout(LONG, watch.next()).await.unwrap().unwrap().unwrap_err();
    assert!(is_retryable(&stream_error), "{stream_error:?}");
}

/// Many simultaneous connections all get through a small handshake limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_burst_is_served() {
    let authority = Authority::new();
    let limits = ServerLimits { handshakes_max: 2, ..ServerLimits::standard() };
    let server =
        TestServer::start(authority.tls(&peer("keeper"), ClientAuth::Required), limits).await;
    let tls = authority.tls(&peer("worker"), ClientAuth::Required);
    let options = ChannelOptions { connect_timeout: LONG, ..ChannelOptions::standard() };
    let clients = TaskTracker::new();
    for _ in 0..32 {
        let channel = server.channel_with(&tls, &options);
        clients.spawn(async move { assert_eq!(check(channel).await.unwrap(), SERVING) });
    }
    clients.close();
    clients.wait().await;
    assert_eq!(server.stats.connections_ready.load(Ordering::Relaxed), 32);
}
