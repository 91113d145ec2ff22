use std::fs;

use super::*;
use crate::tls::ca::{CA_LIFE, CERTIFICATE_FILE, LEAF_LIFE};
use crate::tls::{ClientAuth, LiveTls, TlsFiles};

const DAY: Duration = Duration::from_secs(86_400);

/// Issues a certificate from `authority` into `dir`.
fn issue(authority: &OneBoxCa, dir: &Path) -> (TlsFiles, Present) {
    let peer = ProcessId::new("storage", [7; 16]).unwrap();
    let files = authority.issue_into(dir, &["one.example", "10.0.0.1", "fd00::1"], &peer).unwrap();
    let present = Present::read(&files.certificate).unwrap();
    (files, present)
}

fn names(certificate: &Present) -> Vec<String> {
    let (_, leaf) = parse_x509_certificate(&certificate.certificate).unwrap();
    let names = leaf.subject_alternative_name().unwrap().unwrap();
    names.value.general_names.iter().map(|name| format!("{name:?}")).collect()
}

/// An expired certificate is renewed, and loads together with the existing key.
#[test]
fn a_renewed_certificate_fits_the_key_and_says_the_same() {
    let dir = tempfile::tempdir().unwrap();
    let authority = OneBoxCa::create(&dir.path().join("authority")).unwrap();
    let (files, first) = issue(&authority, dir.path());
    fs::write(&files.certificate, authority.renew(&first, Duration::ZERO).unwrap()).unwrap();
    let ended = Present::read(&files.certificate).unwrap();
    assert!(UNIX_EPOCH + Duration::from_millis(ended.validity.end_ms) <= SystemTime::now());
    assert!(ended.half() < SystemTime::now() && first.half() > SystemTime::now() + 181 * DAY);

    fs::write(&files.certificate, authority.renew(&ended, LEAF_LIFE).unwrap()).unwrap();
    let renewed = Present::read(&files.certificate).unwrap();
    assert_eq!((names(&renewed), renewed.peer()), (names(&first), first.peer()));
    assert_eq!(names(&renewed).len(), 7, "three of loopback, three given, the peer");
    let live = LiveTls::load(files, ClientAuth::Required).unwrap();
    assert!(live.expires().unwrap() > SystemTime::now() + 364 * DAY);
}

/// Another CA's certificate is renewed only once the CA file also lists that CA.
#[test]
fn a_certificate_of_another_authority_is_not_renewed() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("authority");
    let authority = OneBoxCa::create(&folder).unwrap();
    let other = OneBoxCa::ephemeral().unwrap();
    let (_, present) = issue(&other, dir.path());
    let refused = authority.renew(&present, LEAF_LIFE).unwrap_err();
    assert!(matches!(refused, RenewalError::Foreign { .. }), "{refused}");

    let both = authority.certificate_pem().to_owned() + other.certificate_pem();
    fs::write(folder.join("ca.pem"), both).unwrap();
    let pem = OneBoxCa::load(&folder).unwrap().renew(&present, LEAF_LIFE).unwrap();
    fs::write(dir.path().join(CERTIFICATE_FILE), pem).unwrap();
    // The first CA in the file is the issuer.
    let renewed = Present::read(&dir.path().join(CERTIFICATE_FILE)).unwrap();
    assert!(authority.renew(&renewed, LEAF_LIFE).is_ok());
    assert!(other.renew(&renewed, LEAF_LIFE).is_err());
}

#[test]
fn a_certificate_ends_no_later_than_its_authority() {
    let dir = tempfile::tempdir().unwrap();
    let authority = OneBoxCa::create(&dir.path().join("authority")).unwrap();
    let (files, present) = issue(&authority, dir.path());
    fs::write(&files.certificate, authority.renew(&present, 2 * CA_LIFE).unwrap()).unwrap();
    let longest = Present::read(&files.certificate).unwrap();
    let end = UNIX_EPOCH + Duration::from_millis(longest.validity().end_ms);
    assert_eq!(Some(end), authority.end());
}
