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
use crate::api::files::{Gateway, wait_until_served};

const PAGE: &str = "https://files.example.org";
const SETTING: &str = "COFFER_GATEWAY__WEB_ORIGINS";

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
        "POST /coffer.v1.FilesService/Register HTTP/1.1\r\nhost: {address}\r\norigin: {PAGE}\r\n\
         content-type: application/grpc-web+proto\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        message.len() + 5
    );
    let sent = [head.as_bytes(), &[0], &length.to_be_bytes(), &message].concat();
    stream.write_all(&sent).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

#[test]
fn a_page_calls_the_gateway_that_names_its_origin() {
    let cluster = Cluster::start().unwrap();
    let for_pages = Gateway::start_set(&cluster, &[(SETTING, PAGE)]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        wait_until_served(&channel(&cluster, &for_pages.address)).await;
        let answer = register(&cluster, &for_pages.address, "alice").await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        assert!(answer.contains(&format!("access-control-allow-origin: {PAGE}")), "{answer}");
        assert!(answer.contains("coffer_") && answer.contains("grpc-status:0"), "{answer}");
        let answer = register(&cluster, &cluster.address, "bob").await;
        assert!(answer.is_err(), "the other gateway speaks gRPC alone: {answer:?}");
    });
}

#[test]
fn a_wrong_origin_is_refused_at_the_start() {
    let cluster = Cluster::start().unwrap();
    let mut gateway = Gateway::start_set(&cluster, &[(SETTING, "https://files.example.org/app")]);
    assert!(!gateway.child.wait().unwrap().success());
    let said = fs::read_to_string(cluster.cluster_dir().join("second-gateway-errors")).unwrap();
    assert!(said.contains("web_origins") && said.contains("without a path"), "{said}");
}
