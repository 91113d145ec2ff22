//! User key rotation: who may rotate, and what it invalidates.

use coffer_metadata_core::{Reply, query};
use coffer_model::hash::Hash;
use coffer_model::id::InodeId;
use coffer_model::name::UserName;
use coffer_model::object::{UserLeaf, VaultLeaf};
use coffer_model::op::{Change, Op, Outcome, Rejection, Rule, renewal_bytes};
use coffer_model::signing::{Domain, Signer};

use crate::kit::{Cluster, Draft, Key, User, key};

fn outcomes_of(reply: &Reply) -> Vec<Result<Outcome, Rejection>> {
    match reply {
        Reply::Bundle { outcomes, .. } => outcomes.clone(),
        other => panic!("{other:?}"),
    }
}

fn setup() -> (Cluster, User) {
    let mut cluster = Cluster::new().at_version_5();
    cluster.system(coffer_model::log::SystemOp::CoreVersion { version: 6 });
    let alice = User::join(&mut cluster, "alice");
    (cluster, alice)
}

pub(crate) struct Renewal {
    user: Change<UserName, UserLeaf>,
    vault: Change<InodeId, VaultLeaf>,
    /// The new identity key, which co-signs the new user record.
    new_identity: Key,
}

impl Renewal {
    pub(crate) fn of(cluster: &Cluster, draft: &mut Draft, user: &User, label: &str) -> Self {
        let row = cluster.user(&user.name).unwrap();
        let home = cluster.vault(user.home).unwrap();
        let new_identity = Key::of(label);
        let leaf = UserLeaf {
            identity: new_identity.public_key(),
            hpke: [8; 32],
            keyring: draft.blob(format!("keyring of {label}")),
            keyring_epoch: row.leaf.keyring_epoch + 1,
            login_record: draft.blob(format!("login record of {label}")),
            ..row.leaf
        };
        let vault = VaultLeaf {
            epoch: home.leaf.epoch + 1,
            key_commitment: Hash::of("test", label.as_bytes()),
            ..home.leaf
        };
        Self {
            user: Change { key: user.name.clone(), expected: Some(row.hash), leaf },
            vault: Change { key: user.home, expected: Some(home.hash), leaf: vault },
            new_identity,
        }
    }

    pub(crate) fn op(self, cluster: &Cluster, previous: &Key) -> Op {
        let signed = renewal_bytes(&previous.public_key(), &self.user.leaf);
        let consent = self.new_identity.sign(Domain::Renewal, &cluster.id, &signed);
        Op::RenewUser { user: self.user, vault: self.vault, consent }
    }
}

/// A key rotation must be signed by both the old and the new identity, and may change only keys. Each case breaks one
/// rule.
/// Proves S65 of docs/semantics.md.
#[test]
fn rotation_requires_both_identities() {
    let (mut cluster, mut alice) = setup();
    let only_keys = Rejection::Invalid(Rule::OnlyKeysChange);
    let home = Rejection::Invalid(Rule::UserRenewal);
    type Break = fn(&mut Renewal);
    let broken: [(Break, Rejection); 7] = [
        (|it| it.new_identity = Key::of("somebody else"), Rejection::Denied),
        (|it| it.user.leaf.home = InodeId::from_bytes([1; 16]), only_keys.clone()),
        (|it| it.user.leaf.keyring_epoch += 1, only_keys.clone()),
        (|it| it.vault.leaf.epoch += 1, home.clone()),
        (|it| it.vault.leaf.padding = false, home.clone()),
        (|it| it.vault.leaf.members.clear(), Rejection::Invalid(Rule::VaultMembers)),
        (|it| it.vault.leaf.epoch -= 1, home.clone()),
    ];
    for (number, (corrupt, expected)) in broken.into_iter().enumerate() {
        let mut draft = Draft::new();
        let mut renewal = Renewal::of(&cluster, &mut draft, &alice, "new");
        corrupt(&mut renewal);
        let op = renewal.op(&cluster, &alice.identity);
        draft.push(op);
        let reply = cluster.submit(&alice.by_identity(&cluster, &draft));
        assert_eq!(outcomes_of(&reply), [Err(expected)], "case {number}");
    }
    let mut bob = User::join(&mut cluster, "bob");
    let mut draft = Draft::new();
    let op = Renewal::of(&cluster, &mut draft, &alice, "new").op(&cluster, &bob.identity);
    draft.push(op);
    let reply = cluster.submit(&bob.by_identity(&cluster, &draft));
    assert_eq!(outcomes_of(&reply), [Err(Rejection::Denied)]);
}

/// After a rotation, the old identity cannot sign, earlier sessions have ended, and every identity stays on record. A
/// user can rotate at most sixteen times.
/// Proves S30, S65 of docs/semantics.md.
#[test]
fn rotation_invalidates_old_keys() {
    let (mut cluster, mut alice) = setup();
    let old = alice.clone();
    let is_open = |cluster: &Cluster, user: &User| {
        let key = user.session.public_key();
        query::session(&cluster.tables, &user.certificate, &key).unwrap().is_some()
    };
    assert!(is_open(&cluster, &old));
    for number in 1..=17 {
        let next = format!("identity {number}");
        let mut draft = Draft::new();
        let op = Renewal::of(&cluster, &mut draft, &alice, &next).op(&cluster, &alice.identity);
        draft.push(op);
        let reply = cluster.submit(&alice.by_identity(&cluster, &draft));
        if number == 17 {
            assert_eq!(outcomes_of(&reply), [Err(Rejection::Invalid(Rule::UserRenewal))]);
            break;
        }
        assert!(outcomes_of(&reply)[0].is_ok(), "{reply:?}");
        alice.identity = Key::of(&next);
    }
    assert!(!is_open(&cluster, &old));
    let found = query::principal(&cluster.tables, &alice.principal).unwrap().unwrap();
    assert_eq!(found.renewals.len(), 16);
    let (mut thief, mut draft) = (old, Draft::new());
    let login = thief.login(&cluster, 1);
    draft.push(login);
    let reply = cluster.submit(&thief.by_identity(&cluster, &draft));
    assert!(matches!(reply, Reply::Refused(_)), "{reply:?}");
    // A session opened afterwards is valid until `EndSessions`, which a password change sends.
    let mut draft = Draft::new();
    let login = alice.login(&cluster, 2);
    draft.push(login);
    let reply = cluster.submit(&alice.by_identity(&cluster, &draft));
    assert!(outcomes_of(&reply)[0].is_ok(), "{reply:?}");
    let mut draft = Draft::new();
    draft.create_directory(&cluster, key(alice.home, "d"), InodeId::from_bytes([3; 16]));
    alice.act(&mut cluster, &draft);
    let mut draft = Draft::new();
    draft.push(Op::EndSessions);
    let reply = cluster.submit(&alice.by_identity(&cluster, &draft));
    assert!(outcomes_of(&reply)[0].is_ok(), "{reply:?}");
    assert!(!is_open(&cluster, &alice));
}
