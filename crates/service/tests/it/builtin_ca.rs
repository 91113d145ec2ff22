//! The built-in CA: persistence, reloading and the identity in its certificates.

use std::os::unix::fs::PermissionsExt;

use coffer_service::tls::process_id::process_of_certificate;
use coffer_service::tls::read_certificates;

use super::*;

#[tokio::test]
async fn reloaded_ca_issues_valid_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let ca_dir = dir.path().join("ca");
    let first = BuiltinCa::load_or_create(&ca_dir).unwrap();
    let server_files = first.issue_into(
        &dir.path().join("keeper"),
        &["keeper.example", "10.1.2.3"],
        &peer("keeper"),
    );
    let reloaded = BuiltinCa::load_or_create(&ca_dir).unwrap();
    assert_eq!(first.certificate_pem(), reloaded.certificate_pem());
    let client_files =
        reloaded.issue_into(&dir.path().join("worker"), &[], &peer("worker")).unwrap();

    let server_tls = LiveTls::load(server_files.unwrap(), ClientAuth::Required).unwrap();
    let mut server = TestServer::start(server_tls, ServerLimits::standard()).await;
    let tls = LiveTls::load(client_files, ClientAuth::Required).unwrap();
    for name in ["localhost", "127.0.0.1", "::1", "keeper.example", "10.1.2.3"] {
        let addr = server.addr.to_string();
        let channel = connect_lazy(&addr, name, &tls, &ChannelOptions::standard()).unwrap();
        assert_eq!(check(channel).await.unwrap(), SERVING, "{name}");
        assert_eq!(server.seen.recv().await, Some((Some(peer("worker")), 1)));
    }
}

#[test]
fn files_are_private_and_certificates_carry_identity() {
    let dir = tempfile::tempdir().unwrap();
    let ca_dir = dir.path().join("ca");
    let ca = BuiltinCa::create(&ca_dir).unwrap();
    let files = ca.issue_into(&dir.path().join("leaf"), &[], &peer("worker")).unwrap();
    for path in [
        ca_dir.join("ca.pem"),
        ca_dir.join("ca-key.pem"),
        files.ca.clone(),
        files.certificate.clone(),
        files.key,
    ] {
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{}", path.display());
    }
    assert_eq!(
        process_of_certificate(&read_certificates(&files.certificate).unwrap()),
        Some(peer("worker"))
    );
    assert_eq!(process_of_certificate(&read_certificates(&files.ca).unwrap()), None);
    assert!(BuiltinCa::load(dir.path()).is_err());
    assert!(ca.issue(&["not\u{e4}ascii"], &peer("worker")).is_err());
}
