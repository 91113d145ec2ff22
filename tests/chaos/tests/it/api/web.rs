//! CORS: a gateway serves gRPC-Web only to configured origins. The protocol itself is tested in
//! `crates/service/tests/it/web.rs`.

use std::fs;
use std::sync::Arc;

use coffer_chaos::Cluster;
use coffer_proto::v1 as pb;
use coffer_service::tls::{client_config_without_certificate, read_certificates};
use prost::Message;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::api::encrypted::channel;
use crate::api::files::{Gateway, wait_for_gateway};

const ALLOWED_ORIGIN: &str = "https://files.example.org";
const WEB_ORIGINS_VARIABLE: &str = "COFFER_GATEWAY__WEB_ORIGINS";

/// Registers a user over gRPC-Web on HTTP/1.1, and returns the raw response.
async fn register(cluster: &Cluster, address: &str, name: &str) -> std::io::Result<String> {
    let authorities = read_certificates(&cluster.authority()).unwrap();
    let mut tls = client_config_without_certificate(&authorities).unwrap();
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let server = ServerName::try_from("127.0.0.1").unwrap();
    let stream = TcpStream::connect(address).await?;
    let mut stream = TlsConnector::from(Arc::new(tls)).connect(server, stream).await?;
    let (name, password) = (name.to_owned(), "a password".to_owned());
    let message = pb::RegisterRequest { name, password, invite: String::new() }.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap();
    let head = format!(
        "POST /coffer.v1.FilesService/Register HTTP/1.1\r\nhost: {address}\r\norigin: {ALLOWED_ORIGIN}\r\n\
         content-type: application/grpc-web+proto\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        message.len() + 5
    );
    let sent = [head.as_bytes(), &[0], &length.to_be_bytes(), &message].concat();
    stream.write_all(&sent).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

#[test]
fn configured_origin_can_use_grpc_web() {
    let cluster = Cluster::start().unwrap();
    let web_gateway = Gateway::start_with_env(&cluster, &[(WEB_ORIGINS_VARIABLE, ALLOWED_ORIGIN)]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        wait_for_gateway(&channel(&cluster, &web_gateway.address)).await;
        let response = register(&cluster, &web_gateway.address, "alice").await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(
            response.contains(&format!("access-control-allow-origin: {ALLOWED_ORIGIN}")),
            "{response}"
        );
        assert!(response.contains("coffer_") && response.contains("grpc-status:0"), "{response}");
        let response = register(&cluster, &cluster.address, "bob").await;
        assert!(response.is_err(), "the other gateway speaks gRPC alone: {response:?}");
    });
}

#[test]
fn invalid_origin_fails_startup() {
    let cluster = Cluster::start().unwrap();
    let mut gateway = Gateway::start_with_env(
        &cluster,
        &[(WEB_ORIGINS_VARIABLE, "https://files.example.org/app")],
    );
    assert!(!gateway.child.wait().unwrap().success());
    let stderr = fs::read_to_string(cluster.cluster_dir().join("second-gateway-errors")).unwrap();
    assert!(stderr.contains("web_origins") && stderr.contains("without a path"), "{stderr}");
}
