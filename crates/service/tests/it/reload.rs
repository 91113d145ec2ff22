//! Hot reloading of certificates.

use coffer_service::tls::{TlsError, client_config};
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::*;

/// The certificate that the server presents to a new connection.
async fn served_certificate(server: &TestServer, tls: &Arc<LiveTls>) -> CertificateDer<'static> {
    let stream = TcpStream::connect(server.addr).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let stream = TlsConnector::from(tls.client()).connect(name, stream).await.unwrap();
    stream.get_ref().1.peer_certificates().unwrap()[0].clone()
}

#[tokio::test]
async fn reload_affects_only_new_connections() {
    let authority = Authority::new();
    let (server_id, client_id) = (peer("keeper"), peer("worker"));
    let server_tls = authority.tls(&server_id, ClientAuth::Required);
    let server = TestServer::start(Arc::clone(&server_tls), ServerLimits::standard()).await;
    let client = authority.tls(&client_id, ClientAuth::Required);
    let before = served_certificate(&server, &client).await;
    assert!(!server_tls.reload().unwrap(), "nothing has changed");
    let open = server.channel(&client);
    assert_eq!(check(open.clone()).await.unwrap(), SERVING);

    authority.files(&server_id);
    assert_eq!(
        served_certificate(&server, &client).await,
        before,
        "the files have not been reloaded yet"
    );
    assert!(server_tls.reload().unwrap());
    assert_ne!(served_certificate(&server, &client).await, before);
    assert_eq!(check(open).await.unwrap(), SERVING);
}

/// After a change of CA, both sides reject the previous CA's certificates.
#[tokio::test]
async fn ca_change_applies_to_both_sides() {
    let (old, new) = (Authority::new(), Authority::new());
    let (server_id, client_id) = (peer("keeper"), peer("worker"));
    let server_tls = old.tls(&server_id, ClientAuth::Required);
    let server = TestServer::start(Arc::clone(&server_tls), ServerLimits::standard()).await;
    let client_dir = old.dir.path().join("worker");
    let client = old.tls(&client_id, ClientAuth::Required);
    assert_eq!(check(server.channel(&client)).await.unwrap(), SERVING);

    new.files_in(&old.dir.path().join("keeper"), &server_id);
    assert!(server_tls.reload().unwrap());
    check_rejected(server.channel(&client)).await;
    // A client that trusts the new CA but still presents its old certificate.
    let mut mixed = old.files_in(&old.dir.path().join("half"), &client_id);
    mixed.ca = new.files(&client_id).ca;
    check_rejected(server.channel(Arc::new(client_config(&mixed).unwrap()))).await;

    let lazy_channel = server.channel(&client);
    new.files_in(&client_dir, &client_id);
    assert!(client.reload().unwrap());
    assert_eq!(
        check(lazy_channel).await.unwrap(),
        SERVING,
        "a channel uses the configuration at connection time"
    );
}

#[tokio::test]
async fn mismatched_pair_keeps_previous_config() {
    let authority = Authority::new();
    let server_id = peer("keeper");
    let files = authority.files(&server_id);
    let server_tls = LiveTls::load(files.clone(), ClientAuth::Required).unwrap();
    let server = TestServer::start(Arc::clone(&server_tls), ServerLimits::standard()).await;
    let client = authority.tls(&peer("worker"), ClientAuth::Required);
    let before = served_certificate(&server, &client).await;

    // The new certificate is written before its key.
    let next = authority.ca.issue(&[], &server_id).unwrap();
    std::fs::write(&files.certificate, &next.certificate_pem).unwrap();
    for _ in 0..2 {
        let error = server_tls.reload().unwrap_err();
        assert!(matches!(&error, TlsError::Pair { key, .. } if *key == files.key), "{error:?}");
        assert_eq!(served_certificate(&server, &client).await, before);
    }
    std::fs::write(&files.key, next.key_pem.as_bytes()).unwrap();
    assert!(server_tls.reload().unwrap());
    assert_ne!(served_certificate(&server, &client).await, before);
}

#[tokio::test]
async fn watch_task_reloads_and_stops() {
    let authority = Authority::new();
    let server_id = peer("keeper");
    let server_tls = authority.tls(&server_id, ClientAuth::Required);
    let before = server_tls.server();
    let stop = CancellationToken::new();
    let task = tokio::spawn(Arc::clone(&server_tls).watch(Duration::from_millis(1), stop.clone()));
    authority.files(&server_id);
    let until_reloaded = async {
        while Arc::ptr_eq(&server_tls.server(), &before) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LONG, until_reloaded).await.unwrap();
    stop.cancel();
    tokio::time::timeout(LONG, task).await.unwrap().unwrap();
}

#[test]
fn errors_name_their_file() {
    let authority = Authority::new();
    let good = authority.files(&peer("keeper"));
    let other = authority.files(&peer("worker"));
    let malformed = authority.dir.path().join("rubbish.pem");
    std::fs::write(&malformed, "-----BEGIN CERTIFICATE-----\n!!!\n-----END CERTIFICATE-----\n")
        .unwrap();
    let empty = authority.dir.path().join("empty.pem");
    std::fs::write(&empty, "").unwrap();
    let absent = authority.dir.path().join("absent.pem");
    for (files, expected_path, kind) in [
        (TlsFiles { ca: absent.clone(), ..good.clone() }, &absent, "cannot read"),
        (TlsFiles { key: absent.clone(), ..good.clone() }, &absent, "cannot read"),
        (
            TlsFiles { certificate: malformed.clone(), ..good.clone() },
            &malformed,
            "is not a valid PEM file",
        ),
        (
            TlsFiles { certificate: empty.clone(), ..good.clone() },
            &empty,
            "contains no certificate",
        ),
        (TlsFiles { key: empty.clone(), ..good.clone() }, &empty, "contains no private key"),
        (TlsFiles { key: good.ca.clone(), ..good.clone() }, &good.ca, "contains no private key"),
        (TlsFiles { key: other.key.clone(), ..good.clone() }, &other.key, "cannot use certificate"),
    ] {
        let error = LiveTls::load(files, ClientAuth::Required).unwrap_err().to_string();
        assert!(
            error.contains(&expected_path.display().to_string()) && error.contains(kind),
            "{error}"
        );
    }
    let server_tls = LiveTls::load(good, ClientAuth::Required).unwrap();
    let remaining_validity =
        server_tls.expires().unwrap().duration_since(std::time::SystemTime::now()).unwrap();
    assert!(
        remaining_validity > Duration::from_secs(364 * 86_400)
            && remaining_validity < Duration::from_secs(366 * 86_400)
    );
    assert!(!format!("{server_tls:?}").contains("PRIVATE"));
}
