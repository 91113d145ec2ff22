//! Malicious servers. Each test tampers with a response and expects a typed error.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use coffer_crypto::sign::IdentityKey;
use coffer_model::bundle::BundleRejection;
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{ChunkId, NodeId};
use coffer_model::object::Object;
use coffer_model::receipt::Receipt;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_service::grpc::status::{Reason, status};
use parking_lot::Mutex;
use tonic::Code;

use super::{MIB, World, noise, path, put, read};
use crate::local::state_dir::StateDir;
use crate::metadata::inode::attrs_and_head;
use crate::metadata::verify::{Proven, object_query};
use crate::session::Session;
use crate::session::state::SessionFile;
use crate::types::error::ClientError;
use crate::types::options::PutOptions;

fn is_tampered<T>(result: Result<T, ClientError>) -> bool {
    matches!(result, Err(ClientError::Tampered { .. }))
}

/// The steps of all path walks in a response.
fn steps(response: &mut pb::ReadResponse) -> Vec<&mut pb::Entry> {
    let walks = response.answers.iter_mut().filter_map(|response| match response.answer.as_mut() {
        Some(Answer::Walk(walk)) => Some(walk.steps.iter_mut()),
        _ => None,
    });
    walks.flatten().collect()
}

/// Reads a file in a new session, applying `tamper` to every response that contains a path walk.
async fn read_with(
    world: &World,
    from: &str,
    mut tamper: impl FnMut(&mut pb::ReadResponse) + Send + 'static,
) -> Result<Vec<u8>, ClientError> {
    let fresh = world.new_session("fresh").await;
    *world.cluster.on_read.lock() = Some(Box::new(move |response| {
        if !steps(response).is_empty() {
            tamper(response);
        }
    }));
    let response = read(&fresh, from).await;
    *world.cluster.on_read.lock() = None;
    response
}

/// A cluster with two files, and the lookup response for each.
async fn two_files() -> (World, pb::ReadResponse, pb::ReadResponse) {
    let world = World::new().await;
    world.put("/ada/one", &noise(100, 1)).await;
    world.put("/ada/two", &noise(100, 2)).await;
    let one = lookup_response(&world, "/ada/one").await;
    let two = lookup_response(&world, "/ada/two").await;
    (world, one, two)
}

async fn lookup_response(world: &World, name: &str) -> pb::ReadResponse {
    let recorded = Arc::new(parking_lot::Mutex::new(None));
    let recorder = Arc::clone(&recorded);
    read_with(world, name, move |response| *recorder.lock() = Some(response.clone()))
        .await
        .unwrap();
    let response = recorded.lock().take();
    response.unwrap()
}

#[tokio::test]
async fn untampered_read_succeeds() {
    let (world, _, _) = two_files().await;
    assert!(read_with(&world, "/ada/one", |_| {}).await.unwrap() == noise(100, 1));
}

#[tokio::test]
async fn rejects_proof_of_other_file() {
    let (world, _, two) = two_files().await;
    // Substitute the whole response for the other file.
    let other_response = two.clone();
    assert!(is_tampered(
        read_with(&world, "/ada/one", move |response| *response = other_response.clone()).await
    ));
    // Substitute only the other file's head, attributes or entry.
    for part in 0..3 {
        let two = two.clone();
        let tamper = move |response: &mut pb::ReadResponse| {
            let mut two = two.clone();
            let offset = response.proofs.as_ref().unwrap().headers.len();
            let mine = response.proofs.as_mut().unwrap();
            let theirs = two.proofs.take().unwrap();
            let ops = u32::try_from(mine.ops.len()).unwrap();
            mine.headers.extend(theirs.headers);
            mine.ops.extend(theirs.ops.into_iter().map(|mut op| {
                op.header += u32::try_from(offset).unwrap();
                op
            }));
            let other = steps(&mut two).remove(0).clone();
            let moved = |leaf: Option<pb::ProvenLeaf>| {
                leaf.map(|leaf| pb::ProvenLeaf { op: leaf.op + ops, ..leaf })
            };
            let entry = steps(response).remove(0);
            match part {
                0 => entry.head = moved(other.head),
                1 => entry.attrs = moved(other.attrs),
                _ => entry.entry = moved(other.entry),
            }
        };
        assert!(is_tampered(read_with(&world, "/ada/one", tamper).await), "{part}");
    }
}

/// Whether the verifier accepts a proof for `object`.
fn is_proof_of(session: &Session, object: &Object, (proven, leaf): &Proof) -> bool {
    let (verifier, vault) = (&session.connection().verifier, &session.metadata.own_home().vault);
    match object {
        Object::Entry(key) => verifier.entry(proven, leaf, *key, vault).is_ok(),
        Object::Attrs(inode) => verifier.attrs(proven, leaf, *inode, vault).is_ok(),
        Object::Head(inode) => verifier.head(proven, leaf, *inode, vault).is_ok(),
        Object::Vault(home) => {
            verifier.own_vault(proven, leaf, *home, session.connection().principal).is_ok()
        }
        Object::Session(hash) => verifier.admit_session(*hash, proven, leaf).is_ok(),
        other => panic!("{other:?} is not asked for"),
    }
}

type Proof = (Arc<Proven>, pb::ProvenLeaf);

/// Creates two files, and returns all objects of the home with their proofs.
async fn objects_with_proofs(session: &Session) -> Vec<(Object, Proof)> {
    let home = session.metadata.own_home().inode;
    let mut objects = vec![
        Object::Vault(home),
        Object::Session(session.connection().login().credentials.certificate()),
    ];
    for name in ["one", "two"] {
        let file_path = path(&format!("/{}/{name}", session.name()));
        put(session, &file_path.to_string(), b"the same", &PutOptions::standard()).await.unwrap();
        let found = session.locate(&file_path, attrs_and_head()).await.unwrap().found.unwrap();
        let inode = found.entry.inode;
        objects.extend([Object::Entry(found.key), Object::Attrs(inode), Object::Head(inode)]);
    }
    let mut objects_with_proofs = Vec::new();
    for object in objects {
        let response = session.connection().read(vec![object_query(&object)]).await.unwrap();
        let (proven, leaf) = response.into_object().unwrap();
        objects_with_proofs.push((object, (proven, leaf.unwrap())));
    }
    objects_with_proofs
}

/// Checks each object of a home against the validly signed proofs of all objects, including another user's. Only its
/// own may pass.
#[tokio::test]
async fn proof_is_bound_to_its_object() {
    let world = World::new().await;
    let eve = world.cluster.register("eve").await;
    let eve = world.cluster.login(&eve, &StateDir::at(world.dir.path().join("eve"))).await;
    let mine = objects_with_proofs(&world.session).await;
    let theirs = objects_with_proofs(&eve).await;
    for (requested, _) in &mine {
        for (object, proof) in mine.iter().chain(&theirs) {
            let accepted = is_proof_of(&world.session, requested, proof);
            assert_eq!(accepted, object == requested, "{object:?} for {requested:?}");
        }
    }
}

#[tokio::test]
async fn rejects_swapped_payload() {
    let (world, _, mut two) = two_files().await;
    let other = steps(&mut two).remove(0).clone();
    for part in 0..3 {
        let other = other.clone();
        let tamper = move |response: &mut pb::ReadResponse| {
            let entry = steps(response).remove(0);
            let (mine, theirs) = match part {
                0 => (entry.head.as_mut(), &other.head),
                1 => (entry.attrs.as_mut(), &other.attrs),
                _ => (entry.entry.as_mut(), &other.entry),
            };
            mine.unwrap().payload = theirs.as_ref().unwrap().payload.clone();
        };
        // Forged attributes are rejected even though reading does not need them.
        assert!(is_tampered(read_with(&world, "/ada/one", tamper).await), "{part}");
    }
}

#[tokio::test]
async fn rejects_bit_flips_in_proof() {
    let (world, one, _) = two_files().await;
    let proofs = one.proofs.unwrap();
    let targets: Vec<usize> = vec![
        proofs.headers[0].header.len(),
        proofs.headers[0].signature.len(),
        proofs.ops[0].op.len(),
        proofs.ops[0].path.len(),
    ];
    for (field, length) in targets.into_iter().enumerate() {
        for offset in (0..length).step_by(7) {
            let tamper = move |response: &mut pb::ReadResponse| {
                let proofs = response.proofs.as_mut().unwrap();
                let bytes = match field {
                    0 => &mut proofs.headers[0].header,
                    1 => &mut proofs.headers[0].signature,
                    2 => &mut proofs.ops[0].op,
                    _ => &mut proofs.ops[0].path,
                };
                let mut changed = bytes.to_vec();
                changed[offset] ^= 1;
                *bytes = changed.into();
            };
            assert!(is_tampered(read_with(&world, "/ada/one", tamper).await), "{field} {offset}");
        }
    }
}

#[tokio::test]
async fn rejects_malformed_proofs() {
    let (world, _, _) = two_files().await;
    let tamperings: [fn(&mut pb::ReadResponse); 7] = [
        |response| response.proofs = None,
        |response| response.proofs.as_mut().unwrap().headers.clear(),
        |response| response.proofs.as_mut().unwrap().ops[0].header = 99,
        |response| response.proofs.as_mut().unwrap().ops[0].index = 70_000,
        |response| response.proofs.as_mut().unwrap().ops[0].path = Bytes::from_static(b"short"),
        |response| response.answers.clear(),
        |response| steps(response)[0].entry = None,
    ];
    for (number, tamper) in tamperings.into_iter().enumerate() {
        assert!(is_tampered(read_with(&world, "/ada/one", tamper).await), "{number}");
    }
}

#[tokio::test]
async fn rejects_entry_signed_without_role() {
    let (world, _, _) = two_files().await;
    // Another user of the cluster signs a valid entry in their own home.
    let eve = world.cluster.register("eve").await;
    let theirs = world.cluster.login(&eve, &StateDir::at(world.dir.path().join("eve"))).await;
    put(&theirs, "/eve/one", b"evil", &PutOptions::standard()).await.unwrap();
    let mut recorded = None;
    let (send, receive) = std::sync::mpsc::channel();
    *world.cluster.on_read.lock() = Some(Box::new(move |response| {
        if !steps(response).is_empty() {
            send.send(response.clone()).unwrap();
        }
    }));
    read(&theirs, "/eve/one").await.unwrap();
    *world.cluster.on_read.lock() = None;
    recorded.replace(receive.recv().unwrap());
    let evil = recorded.unwrap();
    let tamper = move |response: &mut pb::ReadResponse| *response = evil.clone();
    assert!(is_tampered(read_with(&world, "/ada/one", tamper).await));
}

#[tokio::test]
async fn rejects_substituted_session_certificate() {
    let (world, _, _) = two_files().await;
    // Return another session's certificate in place of the writer's.
    let other = world.new_session("other").await;
    put(&other, "/ada/three", b"x", &PutOptions::standard()).await.unwrap();
    let reader = world.new_session("reader").await;
    let mut first = None;
    *world.cluster.on_read.lock() = Some(Box::new(move |response| {
        let sessions =
            response.answers.iter().any(|it| matches!(it.answer, Some(Answer::Object(_))));
        if sessions {
            match &first {
                None => first = Some(response.clone()),
                Some(first) => *response = first.clone(),
            }
        }
    }));
    read(&reader, "/ada/one").await.unwrap();
    assert!(is_tampered(read(&reader, "/ada/three").await));
    *world.cluster.on_read.lock() = None;
    assert!(read(&reader, "/ada/three").await.unwrap() == b"x");
}

/// Proves S7 of docs/semantics.md.
#[tokio::test]
async fn rejects_replayed_responses() {
    let world = World::new().await;
    world.put("/ada/one", b"old").await;
    let session = &world.session;
    let (send, receive) = std::sync::mpsc::channel();
    *world.cluster.on_read.lock() = Some(Box::new(move |response| {
        send.send(response.clone()).unwrap();
    }));
    read(session, "/ada/one").await.unwrap();
    let old = receive.recv().unwrap();
    *world.cluster.on_read.lock() = None;
    world.put("/ada/one", b"new").await;
    assert!(world.get("/ada/one").await.unwrap() == b"new");

    // Replay the old response, whose revision is lower than one already seen.
    let replay = old.clone();
    *world.cluster.on_read.lock() = Some(Box::new(move |response| *response = replay.clone()));
    let rejected = world.get("/ada/one").await;
    assert!(matches!(rejected, Err(ClientError::RolledBack { .. })), "{rejected:?}");
    // Replay it with a forged revision. The version is still older than one already seen.
    let mut replay = old;
    replay.revision = u64::from(u32::MAX);
    replay.position = Bytes::new();
    *world.cluster.on_read.lock() = Some(Box::new(move |response| *response = replay.clone()));
    let rejected = world.get("/ada/one").await;
    assert!(matches!(rejected, Err(ClientError::RolledBack { .. })), "{rejected:?}");
    *world.cluster.on_read.lock() = None;
}

/// Proves S7 of docs/semantics.md.
#[tokio::test]
async fn watermarks_persist_across_processes() {
    let world = World::new().await;
    world.put("/ada/one", b"x").await;
    world.session.save_watermarks().await.unwrap();
    let next = world.new_session("state").await;
    *world.cluster.on_read.lock() = Some(Box::new(|response| response.revision = 1));
    let rejected = read(&next, "/ada/one").await;
    assert!(matches!(rejected, Err(ClientError::RolledBack { .. })), "{rejected:?}");
}

#[tokio::test]
async fn rejects_tampered_listings() {
    let world = World::new().await;
    for number in 0..5 {
        world.put(&format!("/ada/{number}"), b"x").await;
    }
    let tamperings: [fn(&mut pb::ListResponse); 5] = [
        |response| response.entries.swap(0, 1),
        |response| {
            let first = response.entries[0].clone();
            response.entries.insert(1, first);
        },
        |response| {
            let payload = response.entries[0].entry.as_ref().unwrap().payload.clone();
            response.entries[1].entry.as_mut().unwrap().payload = payload;
        },
        |response| response.entries[2].head = response.entries[3].head.clone(),
        |response| response.revision = 0,
    ];
    for (number, tamper) in tamperings.into_iter().enumerate() {
        *world.cluster.on_list.lock() = Some(Box::new(tamper));
        let rejected = world.session.list(&path("/ada"), false).await;
        let is_expected_error =
            matches!(rejected, Err(ClientError::Tampered { .. } | ClientError::RolledBack { .. }));
        assert!(is_expected_error, "{number}: {rejected:?}");
    }
}

/// Proves S7 of docs/semantics.md.
#[tokio::test]
async fn cached_listing_detects_rollback() {
    let world = World::new().await;
    for number in 0..3 {
        world.put(&format!("/ada/{number}"), b"x").await;
    }
    let home = path("/ada");
    let first = world.session.list(&home, false).await.unwrap();
    // Record the honest digests for a later replay.
    let recorded = Arc::new(Mutex::new(None));
    let recorder = Arc::clone(&recorded);
    *world.cluster.on_list.lock() =
        Some(Box::new(move |response| *recorder.lock() = Some(response.digests.clone())));
    assert_eq!(world.session.list(&home, false).await.unwrap(), first);
    let previous = recorded.lock().take().unwrap();
    assert_eq!(previous.len(), 3);

    *world.cluster.on_list.lock() = None;
    world.put("/ada/1", b"a later version").await;
    type Lie = Box<dyn Fn(&mut pb::ListResponse) + Send>;
    let tamperings: [Lie; 4] = [
        Box::new(move |response| response.digests = previous.clone()),
        Box::new(|response| response.digests.swap(0, 1)),
        Box::new(|response| response.digests[0].tag = Bytes::from_static(b"short")),
        Box::new(|response| response.revision = 0),
    ];
    for (number, tamper) in tamperings.into_iter().enumerate() {
        *world.cluster.on_list.lock() = Some(Box::new(tamper));
        let rejected = world.session.list(&home, false).await;
        let is_expected_error =
            matches!(rejected, Err(ClientError::Tampered { .. } | ClientError::RolledBack { .. }));
        assert!(is_expected_error, "{number}: {rejected:?}");
    }
    // Forged digests make the client fetch the entry, notice the mismatch and list everything again.
    *world.cluster.on_list.lock() = Some(Box::new(|response| {
        if let Some(digest) = response.digests.first_mut() {
            digest.leaves = vec![7; 96].into();
        }
    }));
    let listed = world.session.list(&home, false).await.unwrap();
    assert_eq!(listed.len(), 3);
    assert_eq!(listed[1].stat.version, 2);
}

/// Proves S10 of docs/semantics.md.
#[tokio::test]
async fn tampered_chunks_yield_no_plaintext() {
    let world = World::new().await;
    world.put("/ada/one", &noise(3 * MIB, 1)).await;
    world.put("/ada/two", &noise(3 * MIB, 2)).await;
    let tamperings: [fn(&mut pb::GetChunksResponse); 4] = [
        // Alter every chunk in the response, because chunks are batched in any order.
        |response| {
            for chunk in &mut response.fetched {
                let mut data = chunk.data.to_vec();
                data[MIB / 2] ^= 1;
                chunk.data = data.into();
            }
        },
        |response| response.fetched.iter_mut().for_each(|chunk| chunk.data.truncate(1000)),
        |response| {
            response.fetched.iter_mut().for_each(|chunk| chunk.data = "something else".into())
        },
        |response| response.fetched.clear(),
    ];
    for (number, tamper) in tamperings.into_iter().enumerate() {
        *world.cluster.on_get.lock() = Some(Box::new(tamper));
        let mut reader = world.session.open(&path("/ada/one"), None).await.unwrap();
        assert!(is_tampered(reader.next().await), "{number}");
    }
}

/// One corrupt response must not fail a read: the client retries and gets the right chunk.
#[tokio::test]
async fn corrupt_chunk_is_fetched_again() {
    let world = World::new().await;
    let content = noise(3 * MIB, 1);
    world.put("/ada/one", &content).await;
    let mut tamperings = 1;
    let tamper = move |response: &mut pb::GetChunksResponse| {
        if tamperings > 0 {
            tamperings -= 1;
            response.fetched[0].data = Bytes::from_static(b"something else");
        }
    };
    *world.cluster.on_get.lock() = Some(Box::new(tamper));
    let mut reader = world.session.open(&path("/ada/one"), None).await.unwrap();
    let mut read = Vec::new();
    while let Some(piece) = reader.next().await.unwrap() {
        read.extend_from_slice(&piece);
    }
    assert!(read == content);
    assert_eq!(world.cluster.calls("doubt"), 1);
}

#[tokio::test]
async fn rejects_tampered_manifest_pages() {
    let world = World::new().await;
    world.put("/ada/one", &noise(3 * MIB, 1)).await;
    world.put("/ada/two", &noise(3 * MIB, 2)).await;
    let mut two = lookup_response(&world, "/ada/two").await;
    let other = steps(&mut two).remove(0).pages.clone();
    let swap =
        move |response: &mut pb::ReadResponse| steps(response).remove(0).pages = other.clone();
    assert!(is_tampered(read_with(&world, "/ada/one", swap).await));
    let drop_all = |response: &mut pb::ReadResponse| steps(response).remove(0).pages.clear();
    assert!(is_tampered(read_with(&world, "/ada/one", drop_all).await));
}

/// Proves S18 of docs/semantics.md.
#[tokio::test]
async fn commit_requires_two_valid_receipts() {
    let world = World::new().await;
    let cluster = Arc::clone(&world.cluster);
    let stranger = IdentityKey::generate();
    let forge: Box<dyn Fn(&Receipt) -> Bytes + Send> = Box::new(move |receipt| {
        let mut forged = receipt.clone();
        forged.signature = forged.flush.sign(&cluster.cluster, &stranger);
        encode(&forged).into()
    });
    type Lie = Box<dyn Fn(&mut Vec<Bytes>) + Send>;
    let cluster = Arc::clone(&world.cluster);
    let tamperings: Vec<(Lie, bool)> = vec![
        (Box::new(|receipts: &mut Vec<Bytes>| receipts.clear()), false),
        (Box::new(|receipts: &mut Vec<Bytes>| receipts.truncate(1)), false),
        // Two receipts from the same node: first identical, then different.
        (Box::new(|receipts: &mut Vec<Bytes>| receipts[1] = receipts[0].clone()), false),
        (
            Box::new(move |receipts: &mut Vec<Bytes>| {
                let first: Receipt = decode("receipt", &receipts[0]).unwrap();
                let (node, key) = &cluster.nodes[0];
                let length = usize::try_from(first.held.length).unwrap();
                let id = first.held.shard.chunk;
                let later_time = LogTime::from_unix_ms(1_800_000_000_000);
                receipts[1] = cluster.receipt(*node, key, id, length, later_time);
            }),
            false,
        ),
        // Wrong signing key, wrong length, unknown node.
        (
            Box::new(move |receipts: &mut Vec<Bytes>| {
                receipts[1] = forge(&decode("receipt", &receipts[1]).unwrap());
            }),
            true,
        ),
        (
            Box::new(|receipts: &mut Vec<Bytes>| {
                let mut receipt: Receipt = decode("receipt", &receipts[1]).unwrap();
                receipt.held.length += 1;
                receipts[1] = encode(&receipt).into();
            }),
            true,
        ),
        (
            Box::new(|receipts: &mut Vec<Bytes>| {
                let mut receipt: Receipt = decode("receipt", &receipts[1]).unwrap();
                receipt.flush.node = NodeId::from_bytes([9; 16]);
                receipts[1] = encode(&receipt).into();
            }),
            true,
        ),
    ];
    for (number, (tamper, forged)) in tamperings.into_iter().enumerate() {
        *world.cluster.on_put.lock() = Some(Box::new(move |response| {
            response.stored.iter_mut().for_each(|it| tamper(&mut it.receipts))
        }));
        let rejected = world.try_put("/ada/file", &noise(10_000, 1), &PutOptions::standard()).await;
        let is_expected_error = match rejected {
            Err(ClientError::Tampered { .. }) => forged,
            Err(ClientError::NotDurable { .. }) => !forged,
            _ => panic!("{number}: {rejected:?}"),
        };
        assert!(is_expected_error, "{number}");
    }
    // Valid receipts for a different chunk.
    let mut first = None;
    *world.cluster.on_put.lock() = Some(Box::new(move |response| {
        for stored in &mut response.stored {
            stored.receipts = first.get_or_insert(stored.receipts.clone()).clone();
        }
    }));
    world.put("/ada/other", &noise(10_000, 2)).await;
    let rejected = world.try_put("/ada/file", &noise(10_000, 1), &PutOptions::standard()).await;
    assert!(is_tampered(rejected));
    *world.cluster.on_put.lock() = None;
    world.put("/ada/file", &noise(10_000, 1)).await;
}

#[tokio::test]
async fn session_file_requires_private_tmpfs() {
    use std::os::unix::fs::{PermissionsExt, symlink};

    let world = World::new().await;
    let state_dir = StateDir::at(world.dir.path().join("kept"));
    let state = world.cluster.login_state(&world.user, &state_dir).await;
    let rejected = |result: Result<(), ClientError>| {
        matches!(result, Err(ClientError::UnsafeSessionFile { .. }))
    };
    // A file on disk is rejected.
    let disk = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    assert!(rejected(SessionFile::at(disk.path().join("session")).save(&state).map(drop)));
    assert!(!disk.path().join("session").exists());

    // A private file in memory is accepted.
    let memory = tempfile::Builder::new().prefix("coffer-test").tempdir_in("/dev/shm").unwrap();
    let file = SessionFile::at(memory.path().join("dir/session"));
    assert!(matches!(file.load(), Err(ClientError::NotLoggedIn)));
    file.save(&state).unwrap();
    let found = std::fs::metadata(file.path()).unwrap();
    assert_eq!(found.permissions().mode() & 0o777, 0o600);
    let loaded = file.load().unwrap();
    assert_eq!(loaded.name(), state.name());
    let session = Session::resume_over(world.cluster.clone(), loaded, &state_dir).unwrap();
    put(&session, "/ada/file", b"x", &PutOptions::standard()).await.unwrap();

    // Reject a file or directory that others can access, a symlink, and a corrupt file.
    let mode = |mode| std::fs::Permissions::from_mode(mode);
    let cannot_load = || matches!(file.load(), Err(ClientError::UnsafeSessionFile { .. }));
    std::fs::set_permissions(file.path(), mode(0o640)).unwrap();
    assert!(cannot_load());
    std::fs::set_permissions(file.path(), mode(0o600)).unwrap();
    let dir = file.path().parent().unwrap();
    std::fs::set_permissions(dir, mode(0o755)).unwrap();
    assert!(cannot_load() && rejected(file.save(&state).map(drop)));
    std::fs::set_permissions(dir, mode(0o700)).unwrap();
    let saved_path = dir.join("aside");
    std::fs::rename(file.path(), &saved_path).unwrap();
    symlink(&saved_path, file.path()).unwrap();
    assert!(cannot_load());
    std::fs::remove_file(file.path()).unwrap();
    std::fs::write(file.path(), b"\x01rubbish").unwrap();
    std::fs::set_permissions(file.path(), mode(0o600)).unwrap();
    assert!(cannot_load());

    std::fs::rename(&saved_path, file.path()).unwrap();
    file.wipe().unwrap();
    file.wipe().unwrap();
    assert!(matches!(file.load(), Err(ClientError::NotLoggedIn)));
}

/// A gateway rejects a bundle, claiming that log time is a year ahead. The client must report a clock error instead of
/// signing a bundle that could be submitted much later.
#[tokio::test]
async fn never_signs_for_future_log_time() {
    let world = World::new().await;
    world.put("/ada/file", &noise(100, 1)).await;
    let year = Duration::from_secs(365 * 86_400);
    let ahead = (SystemTime::now() + year).duration_since(UNIX_EPOCH).unwrap();
    let time = LogTime::from_unix_ms(u64::try_from(ahead.as_millis()).unwrap());
    let metadata = [("rejection", hex::encode(encode(&BundleRejection::Expired(time))))];
    *world.cluster.on_submit.lock() = Some(Box::new(move || {
        Some(status(Code::FailedPrecondition, Reason::BundleRejected, "too late", &metadata))
    }));
    let before = world.cluster.calls("submit");
    let removed = world.session.remove(&path("/ada/file"), false).await;
    assert!(matches!(removed, Err(ClientError::Clock { .. })), "{removed:?}");
    assert_eq!(world.cluster.calls("submit") - before, 1);
    *world.cluster.on_submit.lock() = None;
    world.session.remove(&path("/ada/file"), false).await.unwrap();
}

/// Another file that references a chunk before its owner commits must not block the upload.
#[tokio::test]
async fn claimed_chunk_is_reencrypted() {
    let world = World::new().await;
    let (cluster, mut claimed) = (Arc::clone(&world.cluster), 0);
    *world.cluster.on_put.lock() = Some(Box::new(move |response| {
        for stored in response.stored.iter().take(2_usize.saturating_sub(claimed)) {
            cluster.claim(ChunkId::try_from(stored.chunk_id.as_ref()).unwrap());
        }
        claimed += response.stored.len();
    }));
    let options = PutOptions::standard();
    world.session.put_bytes(&noise(3 * MIB, 1), &path("/ada/file"), &options).await.unwrap();
    *world.cluster.on_put.lock() = None;
    assert!(world.get("/ada/file").await.unwrap() == noise(3 * MIB, 1));
    assert_eq!(world.cluster.chunk_count(), 6);
}

/// A gateway forges the highest possible revision, in a read and in a listing, with and without the member's signature
/// attached. Later honest responses must still be accepted.
#[tokio::test]
async fn forged_revision_does_not_poison_watermark() {
    let world = World::new().await;
    world.session.mkdir(&path("/ada/dir"), false).await.unwrap();
    world.put("/ada/dir/file", &noise(100, 1)).await;
    for is_signed in [true, false] {
        *world.cluster.on_read.lock() = Some(Box::new(move |response| {
            response.revision = u64::MAX;
            if !is_signed {
                response.position = Bytes::new();
            }
        }));
        let response = world.get("/ada/dir/file").await;
        assert_eq!(response.is_ok(), !is_signed, "{response:?}");
        *world.cluster.on_read.lock() = None;
        *world.cluster.on_list.lock() = Some(Box::new(move |response| {
            response.revision = u64::MAX;
            if !is_signed {
                response.position = Bytes::new();
            }
        }));
        let listed = world.session.list(&path("/ada/dir"), false).await;
        assert_eq!(listed.is_ok(), !is_signed);
        *world.cluster.on_list.lock() = None;

        assert!(world.get("/ada/dir/file").await.unwrap() == noise(100, 1));
        world.session.list(&path("/ada/dir"), false).await.unwrap();
        let again = world.new_session("state").await;
        assert!(read(&again, "/ada/dir/file").await.unwrap() == noise(100, 1));
    }
    // Rollback detection still works.
    *world.cluster.on_read.lock() = Some(Box::new(|response| response.revision = 1));
    let rejected = world.get("/ada/dir/file").await;
    assert!(matches!(rejected, Err(ClientError::RolledBack { .. })), "{rejected:?}");
}

/// Storage nodes reject a number of tickets. Expired tickets, as from a member with a wrong clock, are retried with a
/// delay; other rejections fail quickly.
#[tokio::test(start_paused = true)]
async fn expired_tickets_are_retried_with_delay() {
    for (reason, rejected, calls, is_stored) in [
        (Reason::TicketExpired, 8, 9, true),
        (Reason::TicketExpired, u32::MAX, 12, false),
        (Reason::TicketForged, 2, 3, true),
        (Reason::TicketForged, u32::MAX, 3, false),
    ] {
        let world = World::new().await;
        let attempts = Arc::new(Mutex::new(0));
        let count = Arc::clone(&attempts);
        *world.cluster.before_put.lock() = Some(Box::new(move || {
            let mut attempts = count.lock();
            *attempts += 1;
            let rejection = status(Code::PermissionDenied, reason, "refused", &[]);
            (*attempts <= rejected).then_some(rejection)
        }));
        let started = tokio::time::Instant::now();
        let put = world.try_put("/ada/file", &noise(10_000, 1), &PutOptions::standard()).await;
        assert_eq!((put.is_ok(), *attempts.lock()), (is_stored, calls), "{reason:?}: {put:?}");
        let waits = reason == Reason::TicketExpired;
        assert_eq!(started.elapsed() > Duration::from_secs(2), waits, "{reason:?}");
    }
}
