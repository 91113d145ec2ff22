//! Access records that a user signed and the cluster never accepted, served by a colluding gateway.

use coffer_crypto::hpke::{HpkeSecret, VaultKeyContext, seal_root_key};
use coffer_crypto::keys::ChildSecret;
use coffer_crypto::path::{PathContext, seal_path};
use coffer_crypto::random::request_id;
use coffer_crypto::wrap::PreviousContext;
use coffer_metadata_core::query;
use coffer_model::SUITE;
use coffer_model::access::{AccessLeaf, Member, ParentKey};
use coffer_model::bundle::{Author, Header};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::payload_hash;
use coffer_model::id::InodeId;
use coffer_model::object::{EntryKey, EntryLeaf, Leaf, LeafHash, Object, Role};
use coffer_model::op::{AnyChange, Change, Op};
use coffer_model::signing::Signer;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;

use super::fixture::{Actor, EARLIER_MS, Fixture, GUEST, MEMBER, OWNER, give, take};
use super::gateway::Hook;
use super::operations::operation;
use super::run::Run;
use super::wire::Message;
use crate::namespace::acl::sharing::AccessChange;
use crate::tests::path;

/// A vault's current record, to be edited and signed as its successor.
#[derive(Clone)]
struct ForgedRecord<'a> {
    fixture: &'a Fixture,
    inode: InodeId,
    hash: LeafHash,
    leaf: AccessLeaf,
    members: Vec<Member>,
}

#[derive(Clone, Copy)]
enum Verb<'a> {
    /// A first share, using the directory entry of the given vault.
    FirstShare(&'a ForgedRecord<'a>),
    Share,
    Rekey,
    Revoke,
}

impl Fixture {
    /// Every change that the cluster has accepted, oldest first.
    pub(super) fn changes(&self) -> Vec<AnyChange> {
        let log = self.gateway.log.lock();
        let ops =
            log.submitted.iter().flat_map(|it| it.submission.bundle.ops.iter().zip(&it.outcomes));
        let accepted = ops.filter(|(_, outcome)| outcome.is_ok());
        accepted.flat_map(|(op, _)| decode::<Op>("op", op).unwrap().changes()).collect()
    }

    /// Signs an op, and returns a proof that claims it is the last in the log.
    pub(super) fn sign(&self, author: &str, op: Op, vaults: Vec<LeafHash>) -> pb::Proofs {
        let state = &self.states[author];
        let header = Header {
            cluster: self.cluster.cluster,
            suite: SUITE,
            principal: state.principal,
            author: Author::Session(state.certificate.certificate.hash()),
            key: state.secrets.key.public_key(),
            vaults,
            request: request_id(),
            not_after: LogTime::from_unix_ms(EARLIER_MS + 60_000),
            ops: 0,
            ops_root: Default::default(),
        };
        let mut signed = header.sign(&[op], &state.secrets.key);
        let (header, signature) =
            (signed.header.into(), signed.signature.as_bytes().to_vec().into());
        let (op, sequence) =
            (signed.ops.remove(0).into(), query::revision(&self.present).unwrap() - 1);
        pb::Proofs {
            headers: vec![pb::SignedHeader { header, signature }],
            ops: vec![pb::SignedOp { op, sequence, ..Default::default() }],
            tickets: Vec::new(),
        }
    }

    async fn draft(&self, of: &str) -> ForgedRecord<'_> {
        let inode = self.inode(of).await;
        let change =
            self.changes().into_iter().rfind(|it| it.object == Object::Vault(inode)).unwrap();
        let hash = change.leaf_hash(&self.cluster.cluster);
        let Leaf::Access(leaf) = change.leaf else { panic!("{of} is not shared") };
        let members = decode("members", &self.keys.blobs[&leaf.members]).unwrap();
        ForgedRecord { fixture: self, inode, hash, leaf, members }
    }
}

impl ForgedRecord<'_> {
    fn with(&self, edit: impl FnOnce(&mut Self)) -> Self {
        let mut edited = self.clone();
        edit(&mut edited);
        edited
    }

    fn listing(&self, user: &str, role: Role, until: Option<LogTime>) -> Self {
        let state = &self.fixture.states[user];
        self.with(|it| {
            let known = it.members.iter().position(|member| member.principal == state.principal);
            let identity = known.map_or(state.identity, |at| it.members.remove(at).identity);
            it.members.push(Member { principal: state.principal, identity, role, until });
            it.members.sort_by_key(|member| member.principal);
        })
    }

    fn revoking(&self, user: &str) -> Self {
        let principal = self.fixture.states[user].principal;
        let member = self.members.iter().find(|member| member.principal == principal).unwrap();
        self.listing(user, member.role, Some(LogTime::ZERO))
    }

    fn below(&self, parent: &Self) -> Self {
        let parent =
            ParentKey { vault: parent.inode, epoch: parent.leaf.epoch, sealed: Vec::new() };
        self.with(|it| it.leaf.parent = Some(parent))
    }

    fn at(&self, stored: &str) -> Self {
        let context = PathContext { cluster: self.fixture.cluster.cluster, vault: self.inode };
        let (epoch, key) = self.current_key();
        self.with(|it| {
            it.leaf.path = seal_path(key.object_key(), epoch, &context, &[0; 16], &path(stored))
        })
    }

    fn current_key(&self) -> (u32, &ChildSecret) {
        let epoch = self.fixture.keys.initial[&self.inode];
        (epoch, &self.fixture.keys.secrets[&(self.inode, epoch)])
    }

    fn entry(&self) -> Change<EntryKey, EntryLeaf> {
        let entry = |change: AnyChange| match (change.object, change.leaf) {
            (Object::Entry(key), Leaf::Entry(leaf)) if leaf.is_vault_root() => Some(Change {
                key,
                expected: change.expected,
                leaf: EntryLeaf { inode: self.inode, ..leaf },
            }),
            _ => None,
        };
        self.fixture.changes().into_iter().rev().find_map(entry).unwrap()
    }

    /// Runs the victim's operation while the gateway serves this record, with matching keys, as the vault's current
    /// one.
    async fn serve(
        &self,
        (author, verb, cited): (&str, Verb<'_>, &[&Self]),
        (name, victim): (&str, Actor),
    ) -> Run {
        let Self { fixture, inode, hash, mut leaf, members } = self.clone();
        let (cluster, epoch, members) = (fixture.cluster.cluster, leaf.epoch, encode(&members));
        let (generation, current) = self.current_key();
        let rotated = (epoch != generation).then(|| current.object_key().renewed());
        let previous = rotated.as_ref().map(|key| {
            let sealed = key.wrap_previous(
                &PreviousContext { cluster, inode, generation: epoch },
                current.object_key(),
            );
            pb::FormerKey { generation, sealed_under: epoch, sealed: sealed.unwrap().into() }
        });
        let key = rotated.as_ref().unwrap_or(current).object_key();
        leaf.key_commitment = key.commitment(&cluster, &inode, epoch);
        leaf.public_key = *HpkeSecret::of_vault(key).public_key().as_bytes();
        leaf.members = payload_hash(&members);
        let state = &fixture.states[victim.user];
        let context = VaultKeyContext { cluster, vault: inode, epoch, principal: state.principal };
        let sealed_key = seal_root_key(&state.secrets.hpke.public_key(), &context, key).unwrap();

        let vault = Change { key: inode, expected: Some(hash), leaf };
        let op = match verb {
            Verb::FirstShare(of) => {
                Op::Share { vault: Change { expected: None, ..vault }, entry: Some(of.entry()) }
            }
            Verb::Share => Op::Share { vault, entry: None },
            Verb::Rekey => Op::Rekey { vault },
            Verb::Revoke => Op::Revoke { vault },
        };
        let proofs = fixture.sign(author, op, cited.iter().map(|it| it.hash).collect());
        let hook: Hook = Box::new(move |_, response| {
            let (mut response, mut is_altered) = (response(), false);
            let mut record =
                Message::of(&pb::ProvenLeaf { op: 0, payload: members.clone().into() });
            response.adopt(&mut record, &proofs);
            response.edit(&mut |vault: &mut pb::Vault| {
                if vault.inode[..] == inode.as_bytes()[..] {
                    (vault.record, vault.sealed_key) =
                        (Some(record.typed()), sealed_key.clone().into());
                    vault.group.clear();
                    vault.former_keys.splice(..0, previous.clone());
                    is_altered = true;
                }
            });
            is_altered.then_some(response)
        });
        fixture.run(&fixture.present, operation(name), victim, hook).await
    }
}

/// (description, forged record, (author, op, cited records), (victim's operation, victim)).
type Case<'a> =
    (&'a str, ForgedRecord<'a>, (&'a str, Verb<'a>, &'a [&'a ForgedRecord<'a>]), (&'a str, Actor));

#[tokio::test(start_paused = true)]
async fn rejects_unauthorised_access_records() {
    use Verb::{FirstShare, Rekey, Revoke, Share};
    let mut fixture = Fixture::new().await;
    fixture.put("ada", "/ada/other/file", b"other").await;
    fixture.share("ada", "/ada/other", give("eve", Role::Admin)).await;
    fixture.share("cy", "/team/work/sub", AccessChange::Restrict(true)).await;
    fixture.share("cy", "/team/work/sub", give("ada", Role::Reader)).await;
    // The only admin of this folder is revoked, and then its key is rotated.
    let orphan = Actor { user: "dan", root: "/team/orphan", remembers: false };
    fixture.put("ada", "/team/orphan/file", b"first").await;
    fixture.share("ada", orphan.root, give("fay", Role::Admin)).await;
    fixture.share("fay", orphan.root, AccessChange::Restrict(true)).await;
    fixture.share("fay", orphan.root, give("dan", Role::Writer)).await;
    fixture.share("cy", orphan.root, take("fay")).await;
    fixture.put("dan", "/team/orphan/file", b"second").await;
    fixture.freeze().await;
    let orphaned = &fixture.draft(orphan.root).await;
    let (work, sub) = (&fixture.draft("/ada/work").await, &fixture.draft("/ada/work/sub").await);
    let (unrelated_share, eve_work) =
        (&fixture.draft("/ada/other").await, &fixture.draft("/eve/work").await);
    let (team, restricted_sub) =
        (&fixture.draft("/team").await, &fixture.draft("/team/work/sub").await);
    let (rotated, with_eve) =
        (work.with(|it| it.leaf.epoch += 1), sub.listing("eve", Role::Admin, None));
    let in_eves_home = |it: &mut ForgedRecord<'_>| {
        (it.leaf.home, it.leaf.owner) = (eve_work.leaf.home, eve_work.leaf.owner)
    };
    let (stat, access, shared) = (("stat", OWNER), ("access", OWNER), ("shared", GUEST));
    let (members, to_group, inside) =
        (("members", MEMBER), ("share with group", GUEST), ("access", MEMBER));

    // Valid records as a control: they show that the invalid ones are rejected for the stated reason, not for a flaw in
    // their construction.
    #[rustfmt::skip]
    let valid: &[Case<'_>] = &[
        ("rotation by a writer", rotated.clone(), ("dan", Rekey, &[work]), stat),
        ("change by an admin", with_eve.clone(), ("fay", Share, &[sub]), access),
        ("first share by the parent's admin", with_eve.clone(), ("bob", FirstShare(sub), &[work]), access),
        ("new stored path", eve_work.at("/eve/new"), ("eve", Share, &[eve_work]), shared),
        ("member leaves", team.revoking("fay"), ("fay", Revoke, &[team]), members),
        ("group admin revokes", restricted_sub.revoking("fay"), ("ada", Revoke, &[restricted_sub, team]), inside),
    ];
    #[rustfmt::skip]
    let invalid: &[Case<'_>] = &[
        ("group key from another home", team.with(in_eves_home), ("eve", Share, &[eve_work]), to_group),
        ("folder key from another home", work.with(in_eves_home), ("eve", Share, &[eve_work]), ("create", OWNER)),
        ("nested key from another home", with_eve.with(in_eves_home), ("eve", Share, &[eve_work]), ("mkdir", GUEST)),
        ("author claims the home", with_eve.with(|it| it.leaf.owner = eve_work.leaf.owner), ("eve", Share, &[]), access),
        ("parent in another home", with_eve.below(eve_work), ("eve", FirstShare(sub), &[eve_work]), ("share nested", OWNER)),
        ("parent that does not enclose it", with_eve.below(unrelated_share), ("eve", FirstShare(sub), &[unrelated_share]), ("share nested", OWNER)),
        ("restricted by an unrelated admin", with_eve.with(|it| (it.leaf.parent, it.leaf.restricted) = (None, true)), ("eve", FirstShare(sub), &[unrelated_share]), access),
        ("first share with another entry", with_eve.clone(), ("bob", FirstShare(unrelated_share), &[work]), access),
        ("first share by a writer", with_eve.clone(), ("dan", FirstShare(sub), &[work]), access),
        ("group below its own folder", team.below(restricted_sub), ("fay", FirstShare(team), &[restricted_sub]), to_group),
        ("group restricted by a folder's admin", team.with(|it| it.leaf.restricted = true), ("fay", FirstShare(team), &[restricted_sub]), to_group),
        ("change by a writer", with_eve.clone(), ("dan", Share, &[sub, work]), access),
        ("change without a predecessor", with_eve.clone(), ("bob", Share, &[work]), access),
        ("change that skips an epoch", sub.with(|it| it.leaf.epoch += 2), ("fay", Share, &[sub]), access),
        ("rotation by a stranger", rotated.clone(), ("eve", Rekey, &[work, unrelated_share]), stat),
        ("rotation of another record", rotated.with(|it| it.hash = sub.hash), ("dan", Rekey, &[work]), stat),
        ("rotation that keeps the epoch", work.clone(), ("dan", Rekey, &[work]), stat),
        ("rotation that skips an epoch", work.with(|it| it.leaf.epoch += 2), ("dan", Rekey, &[work]), stat),
        ("rotation that adds a member", rotated.listing("eve", Role::Reader, None), ("dan", Rekey, &[work]), stat),
        ("rotation that restricts", rotated.with(|it| it.leaf.restricted = true), ("dan", Rekey, &[work]), stat),
        ("rotation that changes the path", rotated.at("/ada/new"), ("dan", Rekey, &[work]), shared),
        ("rotation that changes the parent", rotated.below(unrelated_share), ("dan", Rekey, &[work]), ("create", GUEST)),
        ("rotation that gives a group a parent", team.with(|it| it.leaf.epoch += 1).below(restricted_sub), ("fay", Rekey, &[team]), to_group),
        ("path in another home", eve_work.at("/ada/new"), ("eve", Share, &[eve_work]), shared),
        ("path of a whole home", eve_work.at("/eve"), ("eve", Share, &[eve_work]), shared),
        ("member revokes another", team.revoking("ada"), ("fay", Revoke, &[team]), members),
        ("member revokes two", team.revoking("fay").revoking("ada"), ("fay", Revoke, &[team]), members),
        ("leaver sets the key", team.revoking("fay").with(|it| it.leaf.epoch += 1), ("fay", Revoke, &[team]), to_group),
        ("leaver adds a member", team.revoking("fay").listing("eve", Role::Admin, None), ("fay", Revoke, &[team]), members),
        ("revocation that promotes", team.listing("fay", Role::Admin, None), ("fay", Revoke, &[team]), members),
        ("revocation by a plain member", restricted_sub.revoking("ada"), ("fay", Revoke, &[restricted_sub, team]), inside),
        ("reinstatement after a rotation", orphaned.listing("fay", Role::Admin, None), ("cy", Revoke, &[orphaned, team]), ("stat", orphan)),
        ("revocation outside the group's home", sub.revoking("fay"), ("cy", Revoke, &[sub, team]), access),
    ];
    let mut failures = Vec::new();
    for (cases, is_valid) in [(valid, true), (invalid, false)] {
        for (what, draft, signed, victim) in cases {
            let run = draft.serve(*signed, *victim).await;
            let is_accepted = run.output.is_ok() && run.altered_at.is_some();
            if !if is_valid { is_accepted } else { run.is_rejected() } {
                failures.push(format!("{what}: {run:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
