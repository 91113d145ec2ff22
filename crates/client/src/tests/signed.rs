//! Signed answers and cross-checks against a dishonest gateway, and against members that lie with their real keys.

use std::collections::BTreeSet;

use coffer_model::answer::{Method, SignedStatement, Statement};
use coffer_model::encoding::decode;
use coffer_model::evidence::{Evidence, EvidenceError};
use coffer_model::object::Role;
use coffer_proto::v1 as pb;
use tonic::Status;

use super::*;
use crate::testing::signing::{Forward, Relayed};
use crate::{AccessChange, SyncOptions, forget_verified_state};

fn honest(_: Method, request: pb::AskRequest, forward: Forward<'_>) -> Relayed {
    forward(request)
}

fn without_checks(method: Method, request: pb::AskRequest, forward: Forward<'_>) -> Relayed {
    if method == Method::Check { Err(Status::unavailable("blocked")) } else { forward(request) }
}

fn through_member_2(_: Method, request: pb::AskRequest, forward: Forward<'_>) -> Relayed {
    forward(pb::AskRequest { member: request.member.or(Some(2)), ..request })
}

fn statement(reply: &pb::AskResponse) -> Statement {
    decode::<SignedStatement>("statement", &reply.statement).unwrap().statement
}

fn give() -> AccessChange {
    AccessChange::Grant { user: "bob".parse().unwrap(), role: Role::Reader, until: None }
}

fn take() -> AccessChange {
    AccessChange::Revoke { user: "bob".parse().unwrap() }
}

/// A signing cluster in which Ada has written and cross-checked `/ada/docs/file`, and a session of Bob.
async fn world() -> (World, Session) {
    let world = World::signing().await;
    let bob = world.cluster.register("bob").await;
    let bob = world.cluster.login(&bob, &StateDir::in_memory()).await;
    world.session.mkdir(&path("/ada/docs"), false).await.unwrap();
    world.put("/ada/docs/file", b"one").await;
    world.session.cross_check().await.unwrap();
    (world, bob)
}

/// Makes member 1 return empty listings, and omit files from path walks.
pub(super) fn hide_files(world: &World) {
    *world.cluster.on_list.lock() = Some(Box::new(|page| {
        page.entries.clear();
        page.digests.clear();
    }));
    *world.cluster.on_read.lock() = Some(Box::new(|response| {
        for answer in &mut response.answers {
            if let Some(pb::answer::Answer::Walk(walk)) = &mut answer.answer {
                walk.steps.retain(|step| step.head.is_none());
            }
        }
    }));
}

/// The members that the evidence file of a `Contradicted` error identifies as suspects.
fn suspects<T: std::fmt::Debug>(result: Result<T, ClientError>) -> BTreeSet<u64> {
    let Err(ClientError::Contradicted { evidence: Some(file), .. }) = result else {
        panic!("{result:?}")
    };
    let dispute = Evidence::from_file(&fs::read(file).unwrap()).unwrap().verify().unwrap();
    dispute.suspects().iter().map(|member| member.as_u64()).collect()
}

/// Proves S75 of docs/semantics.md.
#[tokio::test(start_paused = true)]
async fn gateway_cannot_forge_or_replay_answers() {
    type Attack = fn(pb::AskRequest, Forward<'_>, &pb::AskResponse) -> Relayed;
    let attacks: [(&str, Attack); 9] = [
        ("replay", |_, _, earlier| Ok(earlier.clone())),
        ("old answer, new statement", |it, to, earlier| {
            Ok(pb::AskResponse { answer: earlier.answer.clone(), ..to(it)? })
        }),
        ("no statement", |it, to, _| {
            Ok(pb::AskResponse { statement: Vec::new().into(), ..to(it)? })
        }),
        ("broken signature", |it, to, _| {
            let reply = to(it)?;
            let mut statement = reply.statement.to_vec();
            *statement.last_mut().unwrap() ^= 1;
            Ok(pb::AskResponse { statement: statement.into(), ..reply })
        }),
        ("answer as refusal", |it, to, _| Ok(pb::AskResponse { refused: true, ..to(it)? })),
        ("another request", |it, to, _| {
            let header = it.header().unwrap();
            to(pb::AskRequest::wrap(header.nonce, None, header.since, (header.method, it.message))
                .1)
        }),
        ("not found", |_, _, _| Err(Status::not_found("no such file"))),
        ("denied", |_, _, _| Err(Status::permission_denied("no access"))),
        ("no signing", |_, _, _| Err(Status::unimplemented("Ask"))),
    ];
    let (world, _) = world().await;
    let earlier = Arc::new(parking_lot::Mutex::new(pb::AskResponse::default()));
    let recorded = Arc::clone(&earlier);
    world.cluster.set_gateway(move |_, request, forward| {
        forward(request).inspect(|reply| *recorded.lock() = reply.clone())
    });
    world.get("/ada/docs/file").await.unwrap();
    let earlier = earlier.lock().clone();
    world.put("/ada/docs/file", b"two").await;
    for (name, attack) in attacks {
        for target in [Method::Read, Method::List, Method::Submit] {
            let earlier = earlier.clone();
            world.cluster.set_gateway(move |method, request, forward| {
                if method == target { attack(request, forward, &earlier) } else { forward(request) }
            });
            let result = match target {
                Method::Read => world.get("/ada/docs/file").await.map(drop),
                Method::List => world.session.list(&path("/ada/docs"), false).await.map(drop),
                _ if name == "another request" => continue,
                _ => world.session.mkdir(&path(&format!("/ada/{name}")), false).await,
            };
            assert!(
                matches!(result, Err(ClientError::Tampered { .. })),
                "{name} {target:?}: {result:?}"
            );
        }
    }
    world.cluster.set_gateway(honest);
    assert_eq!(world.get("/ada/docs/file").await.unwrap(), b"two");
}

#[tokio::test(start_paused = true)]
async fn rejects_unknown_member_or_timeline() {
    let (world, _) = world().await;
    let changes: [fn(&mut SignedStatement); 2] = [
        |it| it.statement.member = coffer_model::id::MemberId::from_u64(9),
        |it| it.statement.head.timeline = 1,
    ];
    for change in changes {
        let (cluster, session) = (Arc::downgrade(&world.cluster), world.new_session("other").await);
        world.cluster.set_gateway(move |method, request, forward| {
            let reply = forward(request)?;
            let mut signed: SignedStatement = decode("statement", &reply.statement).unwrap();
            if method != Method::Check {
                change(&mut signed);
            }
            let statement = match signed.member.as_u64() {
                9 => coffer_model::encoding::encode(&signed).into(),
                _ => cluster.upgrade().unwrap().sign(signed.statement),
            };
            Ok(pb::AskResponse { statement, ..reply })
        });
        read(&session, "/ada/docs/file").await.unwrap_err();
        world.cluster.set_gateway(honest);
        read(&session, "/ada/docs/file").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn signing_requirement_persists_across_processes() {
    let (world, _) = world().await;
    let dir = StateDir::at(world.dir.path().join("state"));
    let state = world.cluster.login_state(&world.user, &dir).await;
    world.cluster.set_gateway(|_, _, _| Err(Status::unimplemented("Ask")));
    let next = Session::resume_over(world.cluster.clone(), state, &dir).unwrap();
    assert!(matches!(read(&next, "/ada/docs/file").await, Err(ClientError::Tampered { .. })));
}

/// Proves S76 of docs/semantics.md.
#[tokio::test(start_paused = true)]
async fn dropped_write_is_reported_until_dismissed() {
    let (world, _) = world().await;
    world.cluster.fork_member(Some(world.cluster.snapshot()));
    world.put("/ada/docs/file", b"two").await;
    assert!(suspects(world.session.cross_check().await).contains(&1));
    world.session.save_watermarks().await.unwrap();

    world.cluster.fork_member(None);
    let next = world.new_session("state").await;
    assert!(matches!(next.cross_check().await, Err(ClientError::Contradicted { .. })));
    let dir = StateDir::at(world.dir.path().join("state"));
    let login = world.cluster.login_state(&world.user, &StateDir::in_memory()).await;
    forget_verified_state(&dir, &login, false).unwrap();
    let next = world.new_session("state").await;
    assert_eq!(read(&next, "/ada/docs/file").await.unwrap(), b"one");
    next.cross_check().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn dropped_unshare_fails() {
    let (world, bob) = world().await;
    world.session.change_access(&path("/ada/docs"), &give()).await.unwrap();
    world.cluster.fork_member(Some(world.cluster.snapshot()));
    assert!(suspects(world.session.change_access(&path("/ada/docs"), &take()).await).contains(&1));
    world.cluster.fork_member(None);
    assert!(read(&bob, "/ada/docs/file").await.is_ok(), "the revocation was dropped");
}

#[tokio::test(start_paused = true)]
async fn acknowledged_write_must_be_in_log() {
    let (world, _) = world().await;
    let (cluster, before) = (Arc::downgrade(&world.cluster), world.cluster.snapshot());
    world.cluster.set_gateway(move |method, request, forward| {
        let cluster = cluster.upgrade().unwrap();
        if method != Method::Submit {
            return forward(request);
        }
        let (since, reply) = (request.header().unwrap().since, forward(request)?);
        // Replace the write in the log with another entry.
        cluster.restore(&before);
        cluster.tick(START_MS + 1);
        let check = (Method::Check, vec![0; 4].into());
        let genuine = forward(pb::AskRequest::wrap([0; 16], None, since, check).1)?;
        let statement =
            cluster.sign(Statement { head: statement(&genuine).head, ..statement(&reply) });
        Ok(pb::AskResponse { statement, consistency: genuine.consistency, ..reply })
    });
    world.session.mkdir(&path("/ada/lost"), false).await.unwrap();
    assert_eq!(suspects(world.session.cross_check().await), [1].into());
}

/// Proves S76 of docs/semantics.md.
#[tokio::test(start_paused = true)]
async fn member_hiding_file_is_identified_and_avoided() {
    let (world, _) = world().await;
    hide_files(&world);
    assert!(world.session.list(&path("/ada/docs"), false).await.unwrap().is_empty());
    let found = world.session.cross_check().await;
    assert_eq!(suspects(found.clone()), [1].into());
    assert_eq!(world.get("/ada/docs/file").await.unwrap(), b"one");

    let Err(ClientError::Contradicted { evidence: Some(file), .. }) = found else { unreachable!() };
    let evidence = Evidence::from_file(&fs::read(file).unwrap()).unwrap();
    let mut framed = evidence.clone();
    framed
        .check
        .claims
        .iter_mut()
        .for_each(|it| it.signed.statement.member = evidence.replies[0].signed.member);
    assert!(matches!(framed.verify(), Err(EvidenceError::Unsigned)));
    let mut single_reply = evidence;
    single_reply.replies.truncate(1);
    assert_eq!(single_reply.verify().unwrap().suspects().len(), 2, "one word against another");
}

#[tokio::test(start_paused = true)]
async fn open_session_cross_checks_in_background() {
    let (world, _) = world().await;
    hide_files(&world);
    assert!(matches!(world.get("/ada/docs/file").await, Err(ClientError::NotFound { .. })));
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(suspects(world.session.take_contradiction().map_or(Ok(()), Err)), [1].into());
    assert_eq!(world.cluster.reports.lock()[0].rule, "forged");
}

#[tokio::test(start_paused = true)]
async fn false_accuser_is_only_suspect() {
    let (world, _) = world().await;
    let cluster = Arc::downgrade(&world.cluster);
    world.cluster.set_gateway(move |method, request, forward| {
        use coffer_model::check::Verdict;
        let (member, reply) = (request.member, forward(request)?);
        if (method, member) != (Method::Check, Some(3)) {
            return Ok(reply);
        }
        let mut verdicts: Vec<Verdict> = decode("verdicts", &reply.answer).unwrap();
        for verdict in &mut verdicts {
            if let Verdict::Read { answer, .. } = verdict {
                *answer = Some(statement(&reply).request);
            }
        }
        let answer = coffer_model::encoding::encode(&verdicts);
        let false_statement = Statement {
            answer: coffer_model::answer::answer_hash(false, &answer),
            ..statement(&reply)
        };
        Ok(pb::AskResponse {
            statement: cluster.upgrade().unwrap().sign(false_statement),
            answer: answer.into(),
            ..reply
        })
    });
    world.get("/ada/docs/file").await.unwrap();
    assert_eq!(suspects(world.session.cross_check().await), [3].into());
}

#[tokio::test(start_paused = true)]
async fn stale_answer_blocks_key_grant() {
    let (world, _) = world().await;
    let docs = path("/ada/docs");
    world.session.change_access(&docs, &give()).await.unwrap();
    world.cluster.register("eve").await;
    let other = world.new_session("other").await;
    world.cluster.fork_member(Some(world.cluster.snapshot()));
    world.cluster.set_gateway(through_member_2);
    other.change_access(&docs, &take()).await.unwrap();
    tokio::time::advance(Duration::from_secs(60)).await;

    world.cluster.set_gateway(honest);
    let submitted = world.cluster.calls("submit");
    let to_eve =
        AccessChange::Grant { user: "eve".parse().unwrap(), role: Role::Reader, until: None };
    let result = world.session.change_access(&docs, &to_eve).await;
    assert!(matches!(result, Err(ClientError::Contradicted { .. })), "{result:?}");
    assert_eq!(world.cluster.calls("submit"), submitted);
}

/// Proves S77 of docs/semantics.md.
#[tokio::test(start_paused = true)]
async fn cluster_rollback_is_detected_after_log_grows() {
    let (world, bob) = world().await;
    let before = world.cluster.snapshot();
    world.put("/ada/docs/new", b"new").await;
    world.session.cross_check().await.unwrap();
    world.cluster.restore(&before);
    for step in 1..8 {
        let listed = world.session.list(&path("/ada/docs"), false).await;
        assert!(matches!(listed, Err(ClientError::RolledBack { .. })), "{listed:?}");
        bob.mkdir(&path(&format!("/bob/{step}")), false).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn forged_log_head_does_not_block_client() {
    let (world, _) = world().await;
    let before = world.cluster.snapshot();
    (1..50).for_each(|ms| world.cluster.tick(START_MS + ms));
    world.cluster.fork_member(Some(world.cluster.snapshot()));
    world.cluster.restore(&before);
    world.get("/ada/docs/file").await.unwrap();
    assert!(suspects(world.session.cross_check().await).contains(&1));
    world.cluster.fork_member(None);
    assert_eq!(world.get("/ada/docs/file").await.unwrap(), b"one");
    world.session.cross_check().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_grants_require_second_member() {
    let routed_back = |_, request: pb::AskRequest, forward: Forward<'_>| {
        forward(pb::AskRequest { member: Some(1), ..request })
    };
    for gateway in [without_checks, routed_back] {
        let (world, bob) = world().await;
        let docs = path("/ada/docs");
        world.session.change_access(&docs, &give()).await.unwrap();
        world.cluster.set_gateway(gateway);
        world.put("/ada/docs/file", b"two").await;
        world.session.cross_check().await.unwrap();
        world.session.change_access(&docs, &take()).await.unwrap();
        let shared = world.session.change_access(&docs, &give()).await;
        assert!(matches!(shared, Err(ClientError::Unavailable { .. })), "{shared:?}");
        assert!(read(&bob, "/ada/docs/file").await.is_err());
        assert!(!world.session.connection().members.known_log().pending.is_empty());
        world.cluster.set_gateway(honest);
        assert_eq!(world.session.verification().await.unwrap().pending, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn local_deletion_requires_two_members() {
    let (world, _) = world().await;
    let (docs, local) = (path("/ada/docs"), world.dir.path().join("local"));
    world.put("/ada/docs/stays", b"stays").await;
    let mirror = SyncOptions { apply: true, delete: true, ..SyncOptions::standard() };
    let pull = || world.session.sync_to_local(&docs, &local, &mirror, Arc::new(NoProgress));
    pull().await.unwrap();
    world.session.cross_check().await.unwrap();

    let name = Arc::new(std::sync::OnceLock::new());
    let hidden = Arc::clone(&name);
    let payload = |entry: &pb::Entry| entry.entry.clone().unwrap().payload;
    *world.cluster.on_list.lock() = Some(Box::new(move |page| {
        name.get_or_init(|| payload(&page.entries.pop().unwrap()));
    }));
    *world.cluster.on_read.lock() = Some(Box::new(move |response| {
        for answer in &mut response.answers {
            if let Some(pb::answer::Answer::Walk(walk)) = &mut answer.answer {
                walk.steps.retain(|step| Some(&payload(step)) != hidden.get());
            }
        }
    }));
    assert_eq!(suspects(pull().await), [1].into());
    world.session.remove(&path("/ada/docs/file"), false).await.unwrap();
    world.cluster.set_gateway(without_checks);
    assert!(matches!(pull().await, Err(ClientError::Unavailable { .. })));
    assert!(local.join("file").exists() && local.join("stays").exists());
    world.cluster.set_gateway(honest);
    pull().await.unwrap();
    assert!(!local.join("file").exists() && local.join("stays").exists());
}

#[tokio::test(start_paused = true)]
async fn removed_node_receipts_expire_after_one_minute() {
    let (world, _) = world().await;
    let descriptors = world.session.connection().descriptors();
    let mut next = Descriptor::clone(&descriptors.get());
    next.number += 1;
    next.nodes.remove(0);
    descriptors.learn(next, Vec::new());
    world.put("/ada/early", &noise(5000, 1)).await;
    tokio::time::advance(Duration::from_secs(61)).await;
    let late = world.try_put("/ada/late", &noise(5000, 2), &PutOptions::standard()).await;
    assert!(matches!(late, Err(ClientError::Tampered { .. })), "{late:?}");
}

#[tokio::test(start_paused = true)]
async fn removed_member_answers_need_confirmation() {
    let (world, _) = world().await;
    let descriptors = world.session.connection().descriptors();
    let mut next = Descriptor::clone(&descriptors.get());
    next.number += 1;
    next.members.remove(0);
    descriptors.learn(next, Vec::new());
    assert_eq!(world.get("/ada/docs/file").await.unwrap(), b"one");

    world.cluster.set_gateway(without_checks);
    let unconfirmed = world.get("/ada/docs/file").await;
    assert!(matches!(unconfirmed, Err(ClientError::Unavailable { .. })), "{unconfirmed:?}");
    world.cluster.set_gateway(honest);
    hide_files(&world);
    let hidden = world.session.list(&path("/ada/docs"), false).await;
    assert!(matches!(hidden, Err(ClientError::Tampered { .. })), "{hidden:?}");
}

#[tokio::test(start_paused = true)]
async fn rejects_downgrade_to_unsigned_answers() {
    let (world, _) = world().await;
    world.cluster.set_gateway(|_, _, _| Err(Status::unimplemented("Ask")));
    let dir = StateDir::at(world.dir.path().join("state"));
    let engine = crate::Engine::over(world.cluster.clone(), world.cluster.pinned(), dir);
    let probed = engine.without_signed_answers().members(None).unwrap().probe().await;
    assert!(matches!(probed, Err(ClientError::Tampered { .. })), "{probed:?}");
}
