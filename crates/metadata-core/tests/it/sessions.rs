//! The index of sessions.

use coffer_metadata_core::sessions::open_sessions;
use coffer_metadata_core::state::CORE_VERSION_SESSIONS;
use coffer_metadata_core::{Table, Tables, query};
use coffer_model::log::SystemOp;
use coffer_model::order::Decision;
use coffer_model::session::{CertificateHash, SESSION_MS_MAX};

use crate::kit::{Cluster, Draft, User, applied};

fn raise_to(cluster: &mut Cluster, version: u32) {
    for version in query::core_version(&cluster.tables).unwrap() + 1..=version {
        cluster.system(SystemOp::CoreVersion { version });
    }
}

fn log_in(cluster: &mut Cluster, user: &mut User, number: u64) -> CertificateHash {
    let mut draft = Draft::new();
    draft.push(user.login(cluster, number));
    let submission = user.by_identity(cluster, &draft);
    assert_eq!(applied(&cluster.submit(&submission)), 1);
    user.certificate
}

/// All pages of a user's sessions, in the order in which they were opened.
fn listed(cluster: &Cluster, user: &User) -> Vec<CertificateHash> {
    let (mut all, mut after) = open_sessions(&cluster.tables, &user.principal, &[]).unwrap();
    while !after.is_empty() {
        let (page, next) = open_sessions(&cluster.tables, &user.principal, &after).unwrap();
        all.extend(page);
        after = next;
    }
    all.sort_by_key(|session| session.sequence);
    all.iter().map(|session| session.certificate.certificate.hash()).collect()
}

#[test]
fn sessions_are_listed_before_and_after_the_upgrade() {
    let mut cluster = Cluster::new().at_version_5();
    raise_to(&mut cluster, CORE_VERSION_SESSIONS - 1);
    let (mut ann, bob) = (User::join(&mut cluster, "ann"), User::join(&mut cluster, "bob"));
    let mut expected = vec![ann.certificate];
    // More than one page.
    expected.extend((1..=520).map(|number| log_in(&mut cluster, &mut ann, number)));
    assert_eq!(listed(&cluster, &ann), expected);
    raise_to(&mut cluster, CORE_VERSION_SESSIONS);
    assert_eq!(listed(&cluster, &ann), expected);

    expected.push(log_in(&mut cluster, &mut ann, 521));
    let mut draft = Draft::new();
    draft.close_session(&cluster, expected.remove(3));
    ann.act(&mut cluster, &draft);
    assert_eq!(listed(&cluster, &ann), expected);
    cluster.apply_order(Decision::Suspend { principal: ann.principal, suspended: true });
    assert_eq!((listed(&cluster, &ann), listed(&cluster, &bob)), (vec![], vec![bob.certificate]));
}

#[test]
fn expired_sessions_leave_the_index() {
    let mut cluster = Cluster::new().at_version_5();
    raise_to(&mut cluster, CORE_VERSION_SESSIONS);
    let mut ann = User::join(&mut cluster, "ann");
    log_in(&mut cluster, &mut ann, 1);
    cluster.tick_by(SESSION_MS_MAX + 1);
    assert_eq!(listed(&cluster, &ann), []);
    let session = log_in(&mut cluster, &mut ann, 2);
    assert_eq!(listed(&cluster, &ann), [session]);
    assert_eq!(cluster.tables.scan(Table::Suspended, &[], &[u8::MAX; 64], 9).unwrap().len(), 1);
}
