//! The vectors of each page of `docs/formats`.

use super::*;

pub(super) fn names(vectors: &mut Vectors) {
    vectors.page("ids-and-names.md");
    vectors.encoding("cluster id", &cluster(), json!({"text": cluster().to_string()}));
    vectors.encoding("inode id", &file(), json!({"text": file().to_string()}));
    vectors.encoding("member id", &member_id(0), json!({"text": member_id(0).to_string()}));
    vectors.encoding("log time", &time(0), json!({"unix_ms": time(0).unix_ms()}));
    vectors.encoding("user name", &user_name(), json!({"text": "alice"}));
    let bytes = b"coffer".to_vec();
    let id = SealedChunk::hash(bytes.as_slice()).unwrap().id();
    vectors.add("chunk id", json!({"bytes": to_hex(&bytes), "chunk_id": id.to_string()}));
    vectors.encoding("shard key", &ShardKey::replica(id), json!({}));
    vectors.add(
        "payload hash",
        json!({"bytes": to_hex(&bytes), "hash": payload_hash(&bytes).to_string()}),
    );
    let file_names: [&[u8]; 26] = [
        b"a",
        "Übergröße.txt".as_bytes(),
        b"...",
        b" ",
        b"con",
        &[b'x'; 255],
        "\u{200d}".as_bytes(),
        "\u{1f600}".as_bytes(),
        b"a\\b",
        b"a\xc2\xa0b",
        b"",
        b".",
        b"..",
        b"a/b",
        b"a\0b",
        b"a\nb",
        b"a\x7fb",
        b"a\xc2\x85b",
        &[b'x'; 256],
        b"\xff\xfe",
        b"\xc0\xaf",
        b"\xed\xa0\x80",
        "a\u{202e}b".as_bytes(),
        "a\u{2066}b".as_bytes(),
        "U\u{308}ber".as_bytes(),
        "\u{212b}".as_bytes(),
    ];
    let (mut accepted, mut rejected) = (Vec::new(), Vec::new());
    for name in file_names {
        let list = if FileName::from_bytes(name).is_ok_and(|it| it.as_str().as_bytes() == name) {
            &mut accepted
        } else {
            &mut rejected
        };
        list.push(to_hex(name));
    }
    vectors.add("file names", json!({"accepted": accepted, "refused": rejected}));
    let user_names = [
        "al",
        "alice",
        "0a",
        "a.b_c-d",
        "a.",
        "abcdefghijklmnopqrstuvwxyz012345",
        "",
        "a",
        "Alice",
        "-a",
        ".a",
        "_a",
        "a b",
        "ali\u{e7}e",
        "abcdefghijklmnopqrstuvwxyz0123456",
    ];
    let (accepted, rejected): (Vec<&str>, Vec<&str>) =
        user_names.into_iter().partition(|name| name.parse::<UserName>().is_ok());
    vectors.add("user names", json!({"accepted": accepted, "refused": rejected}));
    let deepest = format!("/alice{}", "/a".repeat(255));
    let too_deep = format!("{deepest}/a");
    let paths = [
        "/",
        "/alice",
        "/alice/",
        "/alice/a/b",
        deepest.as_str(),
        "",
        "alice",
        "//",
        "/a",
        "/Alice",
        "/alice//x",
        "/alice/./x",
        "/alice/../bob",
        too_deep.as_str(),
    ];
    let (accepted, rejected): (Vec<&str>, Vec<&str>) =
        paths.into_iter().partition(|path| is_canonical(path));
    vectors.add("paths", json!({"accepted": accepted, "refused": rejected}));
}

pub(super) fn objects(vectors: &mut Vectors) {
    vectors.page("objects.md");
    let certificate_hash = certificate().hash();
    let staged_key = StagedKey { inode: file(), write: write() };
    let file_entry = entry_leaf(file(), Kind::File);
    let rows: [(&str, Object, Option<Leaf>); 14] = [
        ("entry", Object::Entry(entry_key(1)), Some(Leaf::Entry(entry_leaf(file(), Kind::File)))),
        (
            "entry, moved",
            Object::Entry(entry_key(1)),
            Some(Leaf::Entry(EntryLeaf {
                state: EntryState::Moved { to: entry_key(2) },
                ..entry_leaf(file(), Kind::File)
            })),
        ),
        ("head", Object::Head(file()), Some(Leaf::Head(head_leaf()))),
        ("attributes", Object::Attrs(file()), Some(Leaf::Attrs(attrs_leaf()))),
        ("vault", Object::Vault(home()), Some(Leaf::Vault(vault_leaf()))),
        ("user", Object::User(user_name()), Some(Leaf::User(user_leaf()))),
        ("group", Object::Group("editors".parse().unwrap()), Some(Leaf::Group(group_leaf()))),
        ("session", Object::Session(certificate_hash), Some(Leaf::Session(session_leaf(false)))),
        ("staged", Object::Staged(staged_key), Some(Leaf::Staged(staged_leaf()))),
        (
            "sealed session",
            Object::SealedSession(certificate_hash),
            Some(Leaf::SealedSession(sealed_session_leaf())),
        ),
        ("access", Object::Vault(shared()), Some(Leaf::Access(access_leaf()))),
        (
            "access, under a new key",
            Object::Vault(shared()),
            Some(Leaf::Access(next_access_leaf())),
        ),
        (
            "entry, of a later key",
            Object::Entry(entry_key(1)),
            Some(Leaf::Entry(EntryLeaf { wrap: numbered_wrap(2, 48), ..file_entry.clone() })),
        ),
        (
            "entry, of the root of a vault",
            Object::Entry(entry_key(1)),
            Some(Leaf::Entry(EntryLeaf { wrap: VAULT_ROOT_WRAP.to_vec(), ..file_entry })),
        ),
    ];
    for (name, object, leaf) in rows {
        vectors.encoding(&format!("object: {name}"), &object, json!({}));
        let Some(leaf) = leaf else { continue };
        let previous = LeafHash::from_hash(Hash::from_bytes([0xf0; 32]));
        let hashes = json!({
            "leaf_hash_first": leaf_hash_of(&object, None, leaf.clone()).as_hash().to_string(),
            "leaf_hash_after_f0": leaf_hash_of(&object, Some(previous), leaf.clone())
                .as_hash()
                .to_string(),
        });
        vectors.encoding(&format!("leaf: {name}"), &leaf, hashes);
    }
    let object = Object::Attrs(file());
    let preimage = encode(&(cluster(), &object, None::<LeafHash>, Leaf::Attrs(attrs_leaf())));
    let hash = leaf_hash_of(&object, None, Leaf::Attrs(attrs_leaf()));
    assert_eq!(Hash::of("coffer/v1/leaf", &preimage), *hash.as_hash());
    vectors.add(
        "leaf hash: what is hashed",
        json!({"preimage": to_hex(&preimage), "hash": hash.as_hash().to_string()}),
    );
    let hash = |list: &[u8]| json!({"payload_hash": payload_hash(list).to_string()});
    vectors.encoding("list of members", &members(), hash(&encode(&members())));
    let revoked = revoked_members();
    vectors.encoding("list of members, one revoked", &revoked, hash(&encode(&revoked)));
    for (name, keys) in [
        ("list of keys", member_keys(false)),
        ("list of keys, after somebody's time", member_keys(true)),
    ] {
        vectors.encoding(name, &keys, hash(&encode(&keys)));
    }
    for (name, wrap) in [
        ("wrap: directory, first key", vec![0x3a; 80]),
        ("wrap: file, first key", vec![0x3a; 48]),
        ("wrap: directory, key of generation 2", numbered_wrap(2, 80)),
        ("wrap: file, key of generation 70,000", numbered_wrap(70_000, 48)),
    ] {
        let (generation, sealed) = key_in_wrap(&wrap);
        let fields = json!({
            "wrap": to_hex(&wrap),
            "generation": generation,
            "sealed": to_hex(sealed),
        });
        vectors.add(name, fields);
    }
}

pub(super) fn ops_page(vectors: &mut Vectors) {
    vectors.page("ops.md");
    let verbs: BTreeSet<&str> = ops().iter().map(|(_, op)| op.verb()).collect();
    assert!(verbs.into_iter().eq(Op::VERBS), "a verb is missing, or has no vector");
    for (name, op) in ops() {
        let hashes: Vec<String> = op
            .changes()
            .iter()
            .map(|change| change.leaf_hash(&cluster()).as_hash().to_string())
            .collect();
        vectors.encoding(&format!("op: {name}"), &op, json!({"leaf_hashes": hashes}));
    }
    for (name, base) in
        [("empty", Base::Empty), ("version 1", Base::Version(1)), ("staged", Base::Staged)]
    {
        vectors.encoding(&format!("base: {name}"), &base, json!({}));
    }
}

pub(super) fn bundles(vectors: &mut Vectors) {
    vectors.page("bundles.md");
    for (name, bundle, key) in
        [("by a session", bundle(), session()), ("by an identity", first_bundle(), identity())]
    {
        let Bundle { header, .. } = bundle.clone().verify(&cluster()).unwrap().into_inner();
        let tree = tree(&bundle.ops);
        assert_eq!(tree.root(), header.ops_root);
        let leaves: Vec<String> = bundle.ops.iter().map(|op| to_hex(&leaf_hash(op))).collect();
        let paths: Vec<Vec<String>> = (0..bundle.ops.len())
            .map(|index| tree.path(index).unwrap().iter().map(|hash| to_hex(hash)).collect())
            .collect();
        let extra =
            json!({"op_leaves": leaves, "op_paths": paths, "ops_root": to_hex(&tree.root())});
        vectors.encoding(&format!("header, {name}"), &header, extra);
        let signature = vectors.signature(
            &format!("signature of the header, {name}"),
            &key,
            Domain::Bundle,
            &bundle.header,
        );
        assert_eq!(signature, bundle.signature);
        vectors.encoding(&format!("signed bundle, {name}"), &bundle, json!({}));
    }
    let bundle = bundle();
    let proof = OpProof {
        header: bundle.header.clone(),
        signature: bundle.signature,
        index: 2,
        op: bundle.ops[2].clone(),
        path: tree(&bundle.ops).path(2).unwrap().to_vec(),
    };
    proof.verify(&cluster(), |_, _| false).unwrap();
    vectors.encoding("op proof", &proof, json!({}));
    let payloads = Payloads {
        blobs: ["name", "attributes", "version"].map(payload).to_vec(),
        slots: vec![OpSlots { op: 0, changes: slots() }],
    };
    vectors.encoding("payloads", &payloads, json!({}));
    let submission = Submission { bundle, payloads };
    let hash = submission_hash(&encode(&submission)).to_string();
    vectors.encoding("submission", &submission, json!({"submission_hash": hash}));
    vectors.encoding("outcomes", &outcomes(), json!({}));
    for (number, rejection) in rejections().into_iter().enumerate() {
        let name = variant(&rejection);
        let bytes =
            vectors.encoding(&format!("rejection: {name}"), &rejection, json!({"number": number}));
        assert_eq!(usize::from(bytes[0]), number);
    }
    for (number, rejection) in bundle_rejections().into_iter().enumerate() {
        let name = format!("bundle rejection: {}", variant(&rejection));
        let bytes = vectors.encoding(&name, &rejection, json!({"number": number}));
        assert_eq!(usize::from(bytes[0]), number);
    }
}

pub(super) fn manifests(vectors: &mut Vectors) {
    vectors.page("manifests.md");
    vectors.encoding("slot: hole", &Slot::Hole, json!({}));
    vectors.encoding("slot: chunk", &Slot::Chunk(chunk(0)), json!({}));
    let dense = |count: u64| -> Vec<(u64, Slot)> {
        (0..count).map(|slot| (slot, Slot::Chunk(chunk(slot)))).collect()
    };
    let rows = [
        ("no slots", 0, Vec::new()),
        ("one hole", 1, Vec::new()),
        ("one chunk", 1, dense(1)),
        ("chunk, hole, chunk", 3, slots()),
        ("chunk and 63 holes", 64, dense(1)),
        ("65 chunks", 65, dense(65)),
        ("4,097 slots, the last one a chunk", 4097, vec![(4096, Slot::Chunk(chunk(4096)))]),
        ("2^40 slots, the last one a chunk", 1 << 40, vec![((1 << 40) - 1, Slot::Chunk(chunk(7)))]),
    ];
    for (name, length, slots) in rows {
        let changed = manifest::change(&BTreeMap::new(), None, 0, length, &slots).unwrap();
        let root = changed.root;
        let pages: BTreeMap<Hash, Vec<u8>> = changed.pages.into_iter().collect();
        let read = manifest::read(&pages, root, length, 0, length).unwrap();
        assert_eq!(read.len(), slots.len());
        let chunks: Vec<Value> = slots
            .iter()
            .map(|(slot, content)| json!([slot, hex::encode(encode(content))]))
            .collect();
        // For brevity, dense manifests are described by a rule: slot n holds the chunk whose bytes are n (u64 LE).
        let chunks = if slots.len() > 2 { json!("dense") } else { json!(chunks) };
        let hex_pages: BTreeMap<String, String> =
            pages.iter().map(|(hash, bytes)| (hash.to_string(), hex::encode(bytes))).collect();
        vectors.add(
            &format!("manifest: {name}"),
            json!({
                "slots": length,
                "chunks": chunks,
                "height": manifest::height(length),
                "root": optional(root.as_ref().map(|root| root.as_bytes().as_slice())),
                "pages": hex_pages,
            }),
        );
    }
    let heights: Vec<Value> = [0, 1, 64, 65, 4096, 4097, 262_144, 262_145, 1 << 40]
        .into_iter()
        .map(|slots| json!([slots, manifest::height(slots)]))
        .collect();
    vectors.add("heights", json!({"slots_and_height": heights}));
    let hole = encode(&Slot::Hole);
    let full = encode(&Slot::Chunk(chunk(0)));
    let page =
        |kind: u8, count: u32, body: &[u8]| [&[kind], &count.to_le_bytes()[..], body].concat();
    let refused = [
        ("a leaf page without slots", page(0, 0, &[])),
        ("a leaf page that ends with a hole", page(0, 2, &[full.as_slice(), &hole].concat())),
        ("a leaf page of 65 slots", page(0, 65, &full.repeat(65))),
        ("an interior page without children", page(1, 0, &[])),
        ("an interior page that ends with an absent child", page(1, 1, &[0])),
        (
            "an interior page of 65 children",
            page(1, 65, &[[1; 1].as_slice(), &[9; 32]].concat().repeat(65)),
        ),
        ("an unknown kind of page", page(2, 1, &full)),
        ("an unknown kind of slot", page(0, 1, &[2])),
        ("a byte behind a page", [page(0, 1, &full), vec![0]].concat()),
    ];
    for (reason, bytes) in refused {
        assert!(Page::parse(&bytes).is_err(), "{reason}");
        vectors.add(&format!("refused: {reason}"), json!({"page_bytes": to_hex(&bytes)}));
    }
}

pub(super) fn log(vectors: &mut Vectors) {
    vectors.page("log.md");
    vectors.encoding("revision", &Revision { group: 0, sequence: 4 }, json!({}));
    let readings: Vec<ClockReading> = (0..2u8)
        .map(|number| {
            let time = time(u64::from(number));
            let signed = encode(&(member_id(number), time));
            let name = format!("signature of a clock reading, member {number}");
            let signature =
                vectors.signature(&name, &member(number), Domain::ClockReading, &signed);
            ClockReading { member: member_id(number), time, signature }
        })
        .collect();
    vectors.encoding("clock reading", &readings[0], json!({}));
    let report = NodeReport {
        node: node_id(0),
        number: 1,
        address: "node-0:7500".to_owned(),
        capacity_bytes: 1 << 40,
    };
    let report_bytes = vectors.encoding("node report", &report, json!({}));
    let report_signature = vectors.signature(
        "signature of a node report",
        &node(0),
        Domain::NodeReport,
        &report_bytes,
    );
    let bundle = first_bundle();
    let bodies = [
        (
            "genesis",
            LogTime::ZERO,
            LogBody::System(SystemOp::Genesis {
                descriptor: encode(&signed_descriptor()),
                layout: layout().sign(&cluster(), &administrator()),
            }),
        ),
        ("tick", time(0), LogBody::System(SystemOp::Tick { readings })),
        (
            "node report",
            time(0),
            LogBody::System(SystemOp::NodeReport {
                report: report_bytes,
                signature: report_signature,
            }),
        ),
        (
            "bundle",
            time(0),
            LogBody::Bundle {
                header: bundle.header,
                signature: bundle.signature,
                outcomes: vec![
                    Ok(Outcome { charged_bytes: 256 }),
                    Ok(Outcome { charged_bytes: 0 }),
                ],
            },
        ),
    ];
    let mut frontier = Frontier::default();
    vectors.encoding(
        "frontier of no entries",
        &frontier,
        json!({"root": to_hex(&frontier.root())}),
    );
    let mut leaves = Vec::new();
    for ((name, time, body), sequence) in bodies.into_iter().zip(0u64..) {
        let entry = LogEntry { sequence, time, body };
        leaves.push(entry.leaf());
        frontier.append(entry.leaf());
        assert_eq!(frontier.root(), coffer_model::merkle::root(&leaves));
        vectors.encoding(
            &format!("log entry {sequence}: {name}"),
            &entry,
            json!({"leaf": to_hex(&entry.leaf())}),
        );
        vectors.encoding(
            &format!("frontier of {} entries", sequence + 1),
            &frontier,
            json!({"root": to_hex(&frontier.root())}),
        );
    }
    let row = ChunkRow {
        chunk: chunk(0).chunk,
        length: chunk(0).length,
        inode: file(),
        scheme: Redundancy::Replicas,
    };
    vectors.encoding("chunk row", &row, json!({}));
}

pub(super) fn sessions(vectors: &mut Vectors) {
    vectors.page("sessions.md");
    let certificate = certificate();
    let hash = certificate.hash();
    let bytes = vectors.encoding(
        "certificate",
        &certificate,
        json!({"certificate_hash": hash.as_hash().to_string()}),
    );
    let signature =
        vectors.signature("signature of the certificate", &identity(), Domain::Session, &bytes);
    let signed = certificate.sign(&identity());
    assert_eq!(signed.signature, signature);
    signed.verify(&identity().public_key()).unwrap();
    vectors.encoding("signed certificate", &signed, json!({}));
    let proof = SessionProof {
        audience: cluster(),
        certificate: hash,
        key: session().public_key(),
        expires_unix_ms: time(60).unix_ms(),
    };
    let bytes = vectors.encoding("session proof", &proof, json!({}));
    vectors.signature("signature of the session proof", &session(), Domain::SessionProof, &bytes);
    let header = proof.sign(&session());
    SessionProof::verify(&header, &cluster(), time(0).unix_ms()).unwrap();
    vectors.add("session proof header", json!({"value": to_hex(&header)}));
    // A proof for a peer, whose audience is the hash of its certificate.
    let peer = Hash::of("coffer/v1/peer", b"a certificate");
    let audience = ClusterId::from_bytes(*peer.as_bytes());
    let header = SessionProof { audience, ..proof }.sign(&session());
    SessionProof::verify(&header, &audience, time(0).unix_ms()).unwrap();
    assert!(SessionProof::verify(&header, &cluster(), time(0).unix_ms()).is_err());
    let certificate = to_hex(b"a certificate");
    let fields =
        json!({"certificate": certificate, "peer_id": peer.to_string(), "value": to_hex(&header)});
    vectors.add("session proof header for a peer", fields);
}

pub(super) fn tickets_and_receipts(vectors: &mut Vectors) {
    vectors.page("tickets.md");
    let mut chunks: Vec<ChunkId> = [0, 1, 2].map(|seed| chunk(seed).chunk).to_vec();
    chunks.sort_unstable();
    for (name, grant) in [
        ("read", Grant::Read { chunks }),
        ("write", Grant::Write { home: home(), bytes_max: 1 << 20 }),
    ] {
        let ticket = Ticket {
            cluster: cluster(),
            member: member_id(0),
            principal: principal(),
            session: session().public_key(),
            grant,
            expires_unix_ms: time(60).unix_ms(),
        };
        let bytes = vectors.encoding(&format!("{name} ticket"), &ticket, json!({}));
        let name = format!("signature of the {name} ticket");
        vectors.signature(&name, &member(0), Domain::Ticket, &bytes);
        vectors.add(
            &format!("{name}, as it travels"),
            json!({"value": to_hex(&ticket.sign(&member(0)))}),
        );
    }

    vectors.page("receipts.md");
    let held: Vec<Held> = (0..3)
        .map(|seed| Held {
            shard: ShardKey::replica(chunk(seed).chunk),
            length: chunk(seed).length,
            keep_until: time(3600),
        })
        .collect();
    let tree = tree(&held.iter().map(encode).collect::<Vec<_>>());
    for (held, index) in held.iter().zip(0..) {
        vectors.encoding(&format!("held {index}"), held, json!({"leaf": to_hex(&held.leaf())}));
    }
    let flush = Flush { node: node_id(0), root: tree.root(), size: 3 };
    let bytes = vectors.encoding("flush", &flush, json!({}));
    let signature = vectors.signature("signature of the flush", &node(0), Domain::Receipt, &bytes);
    let receipt = Receipt {
        held: held[1].clone(),
        index: 1,
        path: tree.path(1).unwrap().to_vec(),
        flush,
        signature,
    };
    let bytes = vectors.encoding("receipt", &receipt, json!({}));
    let key = |id| descriptor().node_key(id);
    assert_eq!(Receipt::verify(&bytes, &cluster(), key), Ok(receipt));
}

pub(super) fn signed_descriptor() -> SignedDescriptor {
    SignedDescriptor::first(&descriptor(), &[&administrator()])
}

/// Partition p is on nodes p and p + 1, modulo three.
pub(super) fn layout() -> Layout {
    let table = (0..1u16 << 10).flat_map(|partition| [partition % 3, (partition + 1) % 3]);
    Layout::new(1, 10, 2, (0..3).map(node_id).collect(), table.collect()).unwrap()
}

pub(super) fn descriptor_and_layout(vectors: &mut Vectors) {
    vectors.page("descriptor.md");
    let bytes =
        vectors.encoding("descriptor", &descriptor(), json!({"cluster_id": cluster().to_string()}));
    vectors.signature("signature of the descriptor", &administrator(), Domain::Descriptor, &bytes);
    let signed = signed_descriptor();
    assert_eq!(signed.verify_first(Some(cluster())), Ok((cluster(), descriptor())));
    vectors.encoding("signed descriptor", &signed, json!({}));

    vectors.page("layout.md");
    let layout = layout();
    let bytes = vectors.encoding("layout", &layout, json!({}));
    vectors.signature("signature of the layout", &administrator(), Domain::Layout, &bytes);
    let signed = layout.sign(&cluster(), &administrator());
    let administrators = [administrator().public_key()];
    assert_eq!(Layout::verify(&signed, &cluster(), &administrators), Ok(layout.clone()));
    vectors.add("layout, as it travels", json!({"value": to_hex(&signed)}));
    let id = chunk(0).chunk;
    let holders: Vec<String> = layout.nodes_of(&id).map(|node| node.to_string()).collect();
    let partition = Partition::of(&id, layout.partition_bits()).number();
    vectors.add(
        "placement",
        json!({"chunk": id.to_string(), "partition": partition, "holders": holders}),
    );
}

/// The second descriptor: adds a node and closes registration.
pub(super) fn next_descriptor() -> Descriptor {
    let mut next = Descriptor {
        number: 1,
        previous: Some(descriptor().hash()),
        open_registration: false,
        ..descriptor()
    };
    next.nodes.push(StorageNode {
        id: node_id(3),
        key: node(3).public_key(),
        zone: "zone-0".to_owned(),
        weight: 50,
    });
    next
}

/// Partition p is on nodes p and p + 1, modulo four.
pub(super) fn next_layout() -> Layout {
    let table = (0..1u16 << 10).flat_map(|partition| [partition % 4, (partition + 1) % 4]);
    Layout::new(2, 10, 2, (0..4).map(node_id).collect(), table.collect()).unwrap()
}

pub(super) fn cluster_changes(vectors: &mut Vectors) {
    vectors.page("descriptor.md");
    let hash = json!({"hash": next_descriptor().hash().to_string()});
    let bytes = vectors.encoding("next descriptor", &next_descriptor(), hash);
    let name = "signature of the next descriptor";
    vectors.signature(name, &administrator(), Domain::Descriptor, &bytes);
    let signed_next = SignedDescriptor::next(&cluster(), &next_descriptor(), &[&administrator()]);
    assert_eq!(signed_next.verify_next(&cluster(), &descriptor()), Ok(next_descriptor()));
    let signed_next = vectors.encoding("signed next descriptor", &signed_next, json!({}));

    vectors.page("layout.md");
    let bytes = vectors.encoding("next layout", &next_layout(), json!({}));
    vectors.signature("signature of the next layout", &administrator(), Domain::Layout, &bytes);
    let proof = ShareProof { node: node_id(3), layout: 2, position: 7 };
    let proof = vectors.encoding("proof of a share", &proof, json!({}));
    let name = "signature of the proof of a share";
    let proof_signature = vectors.signature(name, &node(3), Domain::ShareProof, &proof);
    let mut chunks = [0, 1].map(|seed| chunk(seed).chunk).to_vec();
    chunks.sort_unstable();
    let release = Release { member: member_id(0), node: node_id(0), time: time(3600), chunks };
    let bytes = vectors.encoding("release", &release, json!({}));
    vectors.signature("signature of the release", &member(0), Domain::Release, &bytes);

    vectors.page("orders.md");
    let secret = b"sixteen bytes at least";
    let orders = [
        ("retention", Decision::Retention { ms: 86_400_000 }),
        ("quota of a home", Decision::Quota { home: Some(home()), bytes: Some(1 << 30) }),
        ("quota of all homes", Decision::Quota { home: None, bytes: Some(1 << 34) }),
        ("no quota of its own", Decision::Quota { home: Some(home()), bytes: None }),
        ("invite", Decision::Invite { invite: payload_hash(secret), expires: time(86_400) }),
        ("suspend", Decision::Suspend { principal: principal(), suspended: true }),
        ("resume", Decision::Suspend { principal: principal(), suspended: false }),
        ("purge hold", Decision::PurgeHold { ms: 3_600_000 }),
        ("default rule", Decision::DefaultRule { rule: "daily:1y".parse().ok() }),
    ];
    let mut first = None;
    for ((name, what), number) in orders.into_iter().zip(1u64..) {
        let order = Order { number, what };
        let bytes = vectors.encoding(&format!("order: {name}"), &order, json!({}));
        let signature = format!("signature of the order: {name}");
        let signature = vectors.signature(&signature, &administrator(), Domain::Order, &bytes);
        let signed = (bytes, vec![(administrator().public_key(), signature)]);
        assert_eq!(order.sign(&cluster(), &[&administrator()]), signed);
        first.get_or_insert(signed);
    }
    vectors.add(
        "secret of the invite",
        json!({"secret": to_hex(secret), "payload_hash": payload_hash(secret).to_string()}),
    );

    proposals(vectors);

    vectors.page("audit.md");
    let query = EventQuery {
        member: "1".to_owned(),
        since_ms: 1,
        user: "alice".to_owned(),
        inodes: vec![file()],
        actions: vec!["remove".to_owned()],
        refused: true,
        series: 2,
        page_size: 1000,
        signed_until_ms: 60_000,
        ..EventQuery::default()
    };
    let bytes = vectors.encoding("question for events", &query, json!({}));
    let name = "signature of the question for events";
    let signature = vectors.signature(name, &administrator(), Domain::EventQuery, &bytes);
    let key = administrator().public_key();
    assert_eq!(query.sign(&cluster(), &administrator()), (key, signature));
    assert!(query.is_signed_by(&cluster(), &key, &signature, 1000));
    assert!(!query.is_signed_by(&cluster(), &key, &signature, 60_000), "it is over");
    let far_future_query = EventQuery { signed_until_ms: 500_000, ..query };
    let (key, signature) = far_future_query.sign(&cluster(), &administrator());
    assert!(
        !far_future_query.is_signed_by(&cluster(), &key, &signature, 1000),
        "the expiry is too far ahead"
    );
    let query = UserQuery { after: "alice".to_owned(), page_size: 100, signed_until_ms: 60_000 };
    let bytes = vectors.encoding("question for users", &query, json!({}));
    let name = "signature of the question for users";
    let signature = vectors.signature(name, &administrator(), Domain::UserQuery, &bytes);
    assert_eq!(query.sign(&cluster(), &administrator()), (key, signature));
    assert!(query.is_signed_by(&cluster(), &key, &signature, 1000));
    assert!(!query.is_signed_by(&cluster(), &key, &signature, 60_000), "it is over");
    let id = "0123456789ab".to_owned();
    let action = AlertAction::ExpectFinding { id, until_ms: 86_400_000, any_network: false };
    let request = AlertRequest { action, signed_until_ms: 60_000 };
    let bytes = vectors.encoding("alert request", &request, json!({}));
    let name = "signature of the alert request";
    let signature = vectors.signature(name, &administrator(), Domain::AlertRequest, &bytes);
    assert_eq!(request.sign(&cluster(), &administrator()), (key, signature));
    assert!(request.is_signed_by(&cluster(), &key, &signature, 1000));
    assert!(!request.is_signed_by(&cluster(), &key, &signature, 60_000), "it has expired");
    let other_request = AlertRequest { action: AlertAction::ListFindings, ..request };
    assert!(!other_request.is_signed_by(&cluster(), &key, &signature, 1000));
    let mut chain = SealChain::after(Hash::from_bytes([0; 32]));
    let lines = [r#"{"time_ms":1}"#, r#"{"time_ms":2}"#];
    lines.iter().for_each(|line| chain.add(line.as_bytes()));
    vectors.add("seal", json!({"lines": lines, "hash": chain.hash().to_string()}));

    vectors.page("log.md");
    let (order, signatures) = first.unwrap();
    let staged = HistoryRecord::Staged(WriteId::from_bytes([0x57; 16]));
    let records = vec![HistoryRecord::Version(2), HistoryRecord::Attrs(7, 1), staged];
    let ops = [
        ("core version", SystemOp::CoreVersion { version: 2 }),
        ("next descriptor", SystemOp::NextDescriptor { descriptor: signed_next }),
        (
            "next layout",
            SystemOp::NextLayout { layout: next_layout().sign(&cluster(), &administrator()) },
        ),
        ("share proof", SystemOp::ShareProof { proof, signature: proof_signature }),
        ("order", SystemOp::Order { order, signatures }),
        ("purge", SystemOp::Purge { inode: file() }),
        ("take over", SystemOp::TakeOver),
        ("prune", SystemOp::Prune { inode: file(), records }),
        ("collect", SystemOp::Collect { inode: file() }),
        ("finish purge", SystemOp::FinishPurge { home: home(), request: (7, 1) }),
    ];
    for ((name, op), number) in ops.into_iter().zip(3u8..) {
        let bytes = vectors.encoding(&format!("system op: {name}"), &op, json!({}));
        assert_eq!(bytes[0], number);
    }
}

/// The descriptor before a replacement, with a replacement policy.
pub(super) fn descriptor_with_policy() -> Descriptor {
    let policy = ReplacementPolicy {
        silent_ms_min: 600_000,
        join_token: join_token_hash(&join_token().public_key()),
    };
    Descriptor {
        number: 2,
        previous: Some(next_descriptor().hash()),
        replacement: Some(policy),
        ..next_descriptor()
    }
}

pub(super) fn replacements(vectors: &mut Vectors) {
    let (previous, token) = (descriptor_with_policy(), join_token());
    vectors.page("descriptor.md");
    vectors.add(
        "join token",
        json!({
            "key": to_hex(token.public_key().as_bytes()),
            "hash": join_token_hash(&token.public_key()).to_string(),
        }),
    );
    vectors.encoding(
        "descriptor with a policy",
        &previous,
        json!({"hash": previous.hash().to_string()}),
    );
    let lost = Replaced::Node { lost: node_id(1), new: node_id(4) };
    let next = previous.with_node_replaced(node_id(1), node_id(4), node(4).public_key()).unwrap();
    let bytes = vectors.encoding("replacement of a node", &next, json!({}));
    let name = "signature of the join token over the replacement of a node";
    let token_signature = vectors.signature(name, &token, Domain::Replacement, &bytes);
    let name = "signature of a member over the replacement of a node";
    let member_signature = vectors.signature(name, &member(0), Domain::Replacement, &bytes);
    let second_member_signature = member(2).sign(Domain::Replacement, &cluster(), &bytes);
    let signatures = vec![
        (token.public_key(), token_signature),
        (member(0).public_key(), member_signature),
        (member(2).public_key(), second_member_signature),
    ];
    let signed = SignedDescriptor { bytes, signatures };
    let link = signed.verify_link(&cluster(), &previous).unwrap().1;
    assert_eq!(link, Link::Replacement(lost));
    vectors.encoding("signed replacement of a node", &signed, json!({}));
    let next = previous.with_member_replaced(member_id(1), member_id(3), member(3).public_key());
    let next = next.unwrap();
    assert!(next.check_replacement(&previous).is_ok());
    vectors.encoding("replacement of a member", &next, json!({}));

    vectors.page("layout.md");
    let signed = next_layout().sign(&cluster(), &administrator());
    let replaced = Layout::with_replaced(&signed, node_id(1), node_id(4)).unwrap().unwrap();
    let administrators = [administrator().public_key()];
    let pairs = [(node_id(1), node_id(4))];
    let verified = Layout::verify_replaced(&replaced, &cluster(), &administrators, &pairs).unwrap();
    assert_eq!(verified.version(), 3);
    vectors.add("layout with a replacement, as it travels", json!({"value": to_hex(&replaced)}));
}
