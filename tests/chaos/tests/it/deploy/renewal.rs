//! Certificate renewal without an authority server or restarts: by `coffer cluster renew-certs`, or by `coffer dev`
//! itself.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use coffer_chaos::{Cluster, wait_for};
use coffer_service::tls::ca::renewal::CurrentCertificate;
use coffer_service::tls::ca::{BuiltinCa, CA_FILE, CERTIFICATE_FILE};

use crate::deploy::machines::{Machines, NAMES, copy_over};

const ROLES: [&str; 3] = ["metadata", "storage", "gateway"];
const MONTH: Duration = Duration::from_secs(30 * 86_400);
/// How far certificates are backdated, to allow for clock skew.
const BACKDATING: Duration = Duration::from_secs(3600);

/// Reissues a certificate for the same process and key, to expire after `life`.
fn reissue_with_lifetime(authority: &BuiltinCa, certificate: &Path, life: Duration) {
    let current = CurrentCertificate::read(certificate).unwrap();
    fs::write(certificate, authority.renew(&current, life).unwrap()).unwrap();
}

/// Collects the names of all files below a directory.
fn files(folder: &Path, found: &mut Vec<String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            files(&entry.path(), found);
        } else {
            found.push(entry.file_name().into_string().unwrap());
        }
    }
}

/// Expired certificates are replaced without restarts. The cluster directory has machine one's whole directory (as
/// older releases left it), only the certificates of machine two, and nothing for machine three, which causes a
/// warning.
#[test]
fn expired_certificates_renew_without_restart() {
    let mut machines = Machines::bootstrap();
    let dir = machines.dir();
    let certificates_dir = dir.join("certificates");
    let authority = BuiltinCa::load(&dir.join("secret")).unwrap();
    let certificate =
        |folder: &Path, role: &str| folder.join(role).join("tls").join(CERTIFICATE_FILE);
    fs::create_dir(dir.join("one")).unwrap();
    copy_over(&machines.home("one"), &dir.join("one"));
    for name in NAMES {
        for role in ROLES {
            reissue_with_lifetime(
                &authority,
                &certificate(&machines.home(name), role),
                Duration::ZERO,
            );
        }
        machines.start(name);
    }
    fs::remove_dir_all(certificates_dir.join("one")).unwrap();
    fs::remove_dir_all(certificates_dir.join("three")).unwrap();
    assert!(!machines.run(&["status"]).status.success(), "expired certificates must be rejected");

    let renew = || {
        let renewed = machines.run(&["found", "--renew", "--dir", dir.to_str().unwrap()]);
        assert!(renewed.status.success(), "{renewed:?}");
        String::from_utf8(renewed.stderr).unwrap()
    };
    let stderr = renew();
    assert!(stderr.contains("not renewed: no certificate found for machine three"), "{stderr}");
    for role in ROLES {
        let to = certificate(&certificates_dir.join("three"), role);
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::copy(certificate(&machines.home("three"), role), to).unwrap();
    }
    assert_eq!(renew(), "");
    let mut written = Vec::new();
    files(&certificates_dir, &mut written);
    assert_eq!(written.len(), NAMES.len() * ROLES.len() * 2);
    assert!(written.iter().all(|file| [CA_FILE, CERTIFICATE_FILE].contains(&file.as_str())));

    for name in NAMES {
        copy_over(&certificates_dir.join(name), &machines.home(name));
    }
    machines.wait_until_healthy();
}

/// `coffer dev` renews certificates at half their lifetime: expired ones at startup, and the gateway's while running.
#[test]
fn dev_cluster_renews_its_certificates() {
    let mut cluster = Cluster::start().unwrap();
    cluster.stop().unwrap();
    let dir = cluster.cluster_dir();
    let authority = BuiltinCa::load(&dir.join("secret")).unwrap();
    let certificate = |name: &str| dir.join(name).join("tls").join(CERTIFICATE_FILE);
    for name in cluster.processes().unwrap() {
        let life =
            if name == "gateway" { BACKDATING + Duration::from_secs(60) } else { Duration::ZERO };
        reissue_with_lifetime(&authority, &certificate(&name), life);
    }
    cluster.start_again().unwrap();
    wait_for("the gateway's certificate to be renewed", || {
        let current = CurrentCertificate::read(&certificate("gateway"))?;
        Ok((current.half() > SystemTime::now() + MONTH).then_some(()))
    })
    .unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
}
