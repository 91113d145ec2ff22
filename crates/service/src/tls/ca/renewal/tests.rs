use std::fs;

use super::*;
use crate::tls::ca::{CA_LIFE, CERTIFICATE_FILE, LEAF_LIFE};
use crate::tls::{ClientAuth, LiveTls, TlsFiles};

const DAY: Duration = Duration::from_secs(86_400);

/// Issues a certificate from `authority` into `dir`.
fn issue(authority: &BuiltinCa, dir: &Path) -> (TlsFiles, CurrentCertificate) {
    let peer = ProcessId::new("storage", [7; 16]).unwrap();
    let files = authority.issue_into(dir, &["one.example", "10.0.0.1", "fd00::1"], &peer).unwrap();
    let current = CurrentCertificate::read(&files.certificate).unwrap();
    (files, current)
}

fn names(certificate: &CurrentCertificate) -> Vec<String> {
    let (_, leaf) = parse_x509_certificate(&certificate.certificate).unwrap();
    let names = leaf.subject_alternative_name().unwrap().unwrap();
    names.value.general_names.iter().map(|name| format!("{name:?}")).collect()
}

/// An expired certificate is renewed, and loads together with the existing key.
#[test]
fn renewal_keeps_key_and_names() {
    let dir = tempfile::tempdir().unwrap();
    let authority = BuiltinCa::create(&dir.path().join("authority")).unwrap();
    let (files, first) = issue(&authority, dir.path());
    fs::write(&files.certificate, authority.renew(&first, Duration::ZERO).unwrap()).unwrap();
    let expired = CurrentCertificate::read(&files.certificate).unwrap();
    assert!(UNIX_EPOCH + Duration::from_millis(expired.validity.end_ms) <= SystemTime::now());
    assert!(expired.half() < SystemTime::now() && first.half() > SystemTime::now() + 181 * DAY);

    fs::write(&files.certificate, authority.renew(&expired, LEAF_LIFE).unwrap()).unwrap();
    let renewed = CurrentCertificate::read(&files.certificate).unwrap();
    assert_eq!((names(&renewed), renewed.peer()), (names(&first), first.peer()));
    assert_eq!(names(&renewed).len(), 7, "three of loopback, three given, the peer");
    let live = LiveTls::load(files, ClientAuth::Required).unwrap();
    assert!(live.expires().unwrap() > SystemTime::now() + 364 * DAY);
}

/// Another CA's certificate is renewed only once the CA file also lists that CA.
#[test]
fn foreign_certificate_is_not_renewed() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("authority");
    let authority = BuiltinCa::create(&folder).unwrap();
    let other = BuiltinCa::ephemeral().unwrap();
    let (_, current) = issue(&other, dir.path());
    let error = authority.renew(&current, LEAF_LIFE).unwrap_err();
    assert!(matches!(error, RenewalError::Foreign { .. }), "{error}");

    let both = authority.certificate_pem().to_owned() + other.certificate_pem();
    fs::write(folder.join("ca.pem"), both).unwrap();
    let pem = BuiltinCa::load(&folder).unwrap().renew(&current, LEAF_LIFE).unwrap();
    fs::write(dir.path().join(CERTIFICATE_FILE), pem).unwrap();
    // The first CA in the file is the issuer.
    let renewed = CurrentCertificate::read(&dir.path().join(CERTIFICATE_FILE)).unwrap();
    assert!(authority.renew(&renewed, LEAF_LIFE).is_ok());
    assert!(other.renew(&renewed, LEAF_LIFE).is_err());
}

#[test]
fn expiry_is_capped_by_ca() {
    let dir = tempfile::tempdir().unwrap();
    let authority = BuiltinCa::create(&dir.path().join("authority")).unwrap();
    let (files, current) = issue(&authority, dir.path());
    fs::write(&files.certificate, authority.renew(&current, 2 * CA_LIFE).unwrap()).unwrap();
    let longest = CurrentCertificate::read(&files.certificate).unwrap();
    let end = UNIX_EPOCH + Duration::from_millis(longest.validity().end_ms);
    assert_eq!(Some(end), authority.end());
}
