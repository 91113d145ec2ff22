//! The fixed keys, records and ops from which the vectors are built.

use super::*;

pub(super) struct Key(pub(super) SigningKey);

impl Key {
    pub(super) fn new(fill: u8) -> Self {
        Self(SigningKey::from_bytes(&[fill; 32]))
    }
}

impl Signer for Key {
    fn public_key(&self) -> PublicKey {
        PublicKey::from_bytes(self.0.verifying_key().to_bytes())
    }

    fn sign(&self, domain: Domain, cluster: &ClusterId, bytes: &[u8]) -> Signature {
        Signature::from_bytes(self.0.sign(&signed_bytes(domain, cluster, bytes)).to_bytes())
    }
}

pub(super) fn identity() -> Key {
    Key::new(1)
}

pub(super) fn session() -> Key {
    Key::new(2)
}

pub(super) fn administrator() -> Key {
    Key::new(3)
}

pub(super) fn member(number: u8) -> Key {
    Key::new(0x10 + number)
}

pub(super) fn join_token() -> Key {
    Key::new(0x40)
}

pub(super) fn node(number: u8) -> Key {
    Key::new(0x20 + number)
}

pub(super) fn principal() -> PrincipalId {
    PrincipalId::from_bytes([0xa1; 16])
}

pub(super) fn home() -> InodeId {
    InodeId::from_bytes([0xb0; 16])
}

pub(super) fn file() -> InodeId {
    InodeId::from_bytes([0xb1; 16])
}

pub(super) fn write() -> WriteId {
    WriteId::from_bytes([0xc1; 16])
}

pub(super) fn node_id(number: u8) -> NodeId {
    NodeId::from_bytes([0x50 + number; 16])
}

pub(super) fn member_id(number: u8) -> MemberId {
    MemberId::from_u64(0x0102_0304_0506_0700 + u64::from(number))
}

pub(super) fn entry_key(tag: u8) -> EntryKey {
    EntryKey { directory: home(), tag: NameTag::from_bytes([tag; 32]) }
}

pub(super) fn time(seconds: u64) -> LogTime {
    LogTime::from_unix_ms(1_790_000_000_000 + seconds * 1000)
}

pub(super) fn user_name() -> UserName {
    "alice".parse().unwrap()
}

pub(super) fn payload(what: &str) -> Vec<u8> {
    format!("sealed {what}").into_bytes()
}

pub(super) fn chunk(seed: u64) -> SlotChunk {
    let sealed = SealedChunk::hash(seed.to_le_bytes()).unwrap();
    SlotChunk {
        chunk: sealed.id(),
        length: 65_672,
        write: write(),
        generation: 0,
        scheme: Redundancy::Replicas,
    }
}

pub(super) fn descriptor() -> Descriptor {
    Descriptor {
        suite: SUITE,
        number: 0,
        previous: None,
        nonce: [0x0d; 16],
        authority: b"certificate authority".to_vec(),
        administrators: vec![administrator().public_key()],
        quorum: 1,
        members: (0..3)
            .map(|number| Member {
                id: member_id(number),
                key: member(number).public_key(),
                address: format!("member-{number}:7400"),
            })
            .collect(),
        nodes: (0..3)
            .map(|number| StorageNode {
                id: node_id(number),
                key: node(number).public_key(),
                zone: format!("zone-{number}"),
                weight: 100,
            })
            .collect(),
        cosigners: vec![member(0).public_key()],
        replacement: Some(ReplacementPolicy {
            silent_ms_min: 600_000,
            join_token: Hash::from_bytes([0x77; 32]),
        }),
        open_registration: true,
    }
}

pub(super) fn cluster() -> ClusterId {
    ClusterId::from_bytes(*descriptor().hash().as_bytes())
}

pub(super) fn certificate() -> Certificate {
    Certificate {
        suite: SUITE,
        cluster: cluster(),
        principal: principal(),
        key: session().public_key(),
        scope: Scope::Full,
        issued: time(0),
        expires: time(12 * 3600),
    }
}

pub(super) fn user_leaf() -> UserLeaf {
    UserLeaf {
        principal: principal(),
        identity: identity().public_key(),
        hpke: [0x68; 32],
        home: home(),
        custody: Custody::Local,
        keyring: payload_hash(&payload("keyring")),
        keyring_epoch: 1,
        login_record: payload_hash(&payload("login record")),
        invite: None,
    }
}

pub(super) fn vault_leaf() -> VaultLeaf {
    VaultLeaf {
        home: home(),
        epoch: 0,
        key_commitment: Hash::from_bytes([0x4b; 32]),
        members: vec![VaultMember {
            principal: principal(),
            role: Role::Admin,
            sealed_key: vec![0x5e; 112],
        }],
        former_key: None,
        gateway_custody: true,
        padding: true,
    }
}

/// The inode of a directory that is shared with another user.
pub(super) fn shared() -> InodeId {
    InodeId::from_bytes([0xb2; 16])
}

/// The owner of the home, and a writer whose access expires after a day.
pub(super) fn members() -> Vec<coffer_model::access::Member> {
    let listed = |principal, key: Key, role, until| {
        let identity = key.public_key();
        coffer_model::access::Member { principal, identity, role, until }
    };
    vec![
        listed(principal(), identity(), Role::Admin, None),
        listed(PrincipalId::from_bytes([0xa2; 16]), Key::new(4), Role::Writer, Some(time(86_400))),
    ]
}

/// The root key encrypted to both members, or only to the first if the second has expired.
pub(super) fn member_keys(is_expired: bool) -> Vec<MemberKey> {
    let key = |sealed: &[u8]| MemberKey { epoch: 0, sealed: sealed.to_vec() };
    vec![key(&[0x5e; 112]), key(if is_expired { &[] } else { &[0x5f; 112] })]
}

/// The access record of a newly shared directory, whose key has not been rotated.
pub(super) fn access_leaf() -> AccessLeaf {
    AccessLeaf {
        home: home(),
        owner: principal(),
        epoch: 1,
        key_commitment: Hash::from_bytes([0x4c; 32]),
        public_key: [0x69; 32],
        members: payload_hash(&encode(&members())),
        keys: payload_hash(&encode(&member_keys(false))),
        parent: None,
        restricted: false,
        former_key: None,
        path: payload("path"),
        gateway_custody: false,
        padding: true,
    }
}

/// The next access record, with a rotated key that is also encrypted to the parent vault.
pub(super) fn next_access_leaf() -> AccessLeaf {
    AccessLeaf {
        epoch: 2,
        key_commitment: Hash::from_bytes([0x4d; 32]),
        public_key: [0x6a; 32],
        keys: payload_hash(&encode(&member_keys(true))),
        parent: Some(ParentKey { vault: home(), epoch: 3, sealed: vec![0x60; 112] }),
        former_key: Some(former_key(1, 80)),
        ..access_leaf()
    }
}

pub(super) fn former_key(generation: u32, bytes: usize) -> FormerKey {
    FormerKey { generation, sealed: vec![0x3b; bytes] }
}

/// A wrap with a generation prefix.
pub(super) fn numbered_wrap(generation: u32, bytes: usize) -> Vec<u8> {
    [generation.to_le_bytes().as_slice(), &vec![0x3c; bytes]].concat()
}

pub(super) fn entry_leaf(inode: InodeId, kind: Kind) -> EntryLeaf {
    EntryLeaf {
        inode,
        kind,
        state: EntryState::Live,
        name: payload_hash(&payload("name")),
        wrap: vec![0x3a; if kind == Kind::Directory { 80 } else { 48 }],
        generation: 0,
        adopted_at: 0,
    }
}

pub(super) fn attrs_leaf() -> AttrsLeaf {
    AttrsLeaf { payload: payload_hash(&payload("attributes")), generation: 0 }
}

/// Three slots: a chunk, a hole, a chunk.
pub(super) fn slots() -> Vec<(u64, Slot)> {
    vec![(0, Slot::Chunk(chunk(0))), (2, Slot::Chunk(chunk(2)))]
}

pub(super) fn head_leaf() -> HeadLeaf {
    HeadLeaf {
        version: 1,
        write: write(),
        generation: 0,
        class: ChunkClass::Small,
        slots: 3,
        root: manifest_root(3, &slots()),
        payload: payload_hash(&payload("version")),
        restored: 0,
    }
}

pub(super) fn manifest_root(length: u64, slots: &[(u64, Slot)]) -> Option<Hash> {
    manifest::change(&BTreeMap::new(), None, 0, length, slots).unwrap().root
}

pub(super) fn session_leaf(closed: bool) -> SessionLeaf {
    SessionLeaf { certificate: certificate().sign(&identity()), closed }
}

pub(super) fn sealed_session_leaf() -> SealedSessionLeaf {
    SealedSessionLeaf { payload: payload_hash(&payload("sealed session")) }
}

pub(super) fn staged_leaf() -> StagedLeaf {
    StagedLeaf {
        directory: home(),
        class: ChunkClass::Large,
        slots: 8192,
        root: manifest_root(8192, &[(0, Slot::Chunk(chunk(0)))]),
    }
}

pub(super) fn leaf_hash_of(object: &Object, previous: Option<LeafHash>, leaf: Leaf) -> LeafHash {
    LeafHash::of(&cluster(), object, previous, &leaf)
}

pub(super) fn first<K, L>(key: K, leaf: L) -> Change<K, L> {
    Change { key, expected: None, leaf }
}

/// One op of every kind. Each expects the leaf that an earlier one set.
pub(super) fn ops() -> Vec<(&'static str, Op)> {
    let entry = entry_leaf(file(), Kind::File);
    let entry_hash = leaf_hash_of(&Object::Entry(entry_key(1)), None, Leaf::Entry(entry.clone()));
    let head_hash = leaf_hash_of(&Object::Head(file()), None, Leaf::Head(head_leaf()));
    let attrs_hash = leaf_hash_of(&Object::Attrs(file()), None, Leaf::Attrs(attrs_leaf()));
    let user_hash = leaf_hash_of(&Object::User(user_name()), None, Leaf::User(user_leaf()));
    let certificate_hash = certificate().hash();
    let session_hash =
        leaf_hash_of(&Object::Session(certificate_hash), None, Leaf::Session(session_leaf(false)));
    let moved = EntryLeaf { state: EntryState::Moved { to: entry_key(2) }, ..entry.clone() };
    let destination = entry_leaf(file(), Kind::File);
    let destination_hash =
        leaf_hash_of(&Object::Entry(entry_key(2)), None, Leaf::Entry(destination.clone()));
    let removed = EntryLeaf { state: EntryState::Deleted, ..destination.clone() };
    let removed_hash = leaf_hash_of(
        &Object::Entry(entry_key(2)),
        Some(destination_hash),
        Leaf::Entry(removed.clone()),
    );
    let directory = shared();
    let mut ops = vec![
        (
            "register",
            Op::Register {
                user: first(user_name(), user_leaf()),
                vault: first(home(), vault_leaf()),
                attrs: first(home(), attrs_leaf()),
            },
        ),
        (
            "update_user",
            Op::UpdateUser {
                user: Change {
                    key: user_name(),
                    expected: Some(user_hash),
                    leaf: UserLeaf {
                        keyring: payload_hash(&payload("second keyring")),
                        keyring_epoch: 2,
                        ..user_leaf()
                    },
                },
            },
        ),
        ("open_session", Op::OpenSession { session: first(certificate_hash, session_leaf(false)) }),
        (
            "close_session",
            Op::CloseSession {
                session: Change {
                    key: certificate_hash,
                    expected: Some(session_hash),
                    leaf: session_leaf(true),
                },
            },
        ),
        (
            "create_file",
            Op::Create {
                entry: first(entry_key(1), entry.clone()),
                attrs: first(file(), attrs_leaf()),
                head: Some(HeadChange {
                    change: first(file(), head_leaf()),
                    base: Base::Empty,
                    receipts_until: Some(time(3600)),
                }),
            },
        ),
        (
            "create_directory",
            Op::Create {
                entry: first(entry_key(3), entry_leaf(directory, Kind::Directory)),
                attrs: first(directory, attrs_leaf()),
                head: None,
            },
        ),
        (
            "commit",
            Op::Commit {
                head: HeadChange {
                    change: Change {
                        key: file(),
                        expected: Some(head_hash),
                        leaf: HeadLeaf {
                            version: 2,
                            write: WriteId::from_bytes([0xc2; 16]),
                            ..head_leaf()
                        },
                    },
                    base: Base::Version(1),
                    receipts_until: None,
                },
                attrs: Some(Change {
                    key: file(),
                    expected: Some(attrs_hash),
                    leaf: AttrsLeaf {
                        payload: payload_hash(&payload("other attributes")),
                        generation: 0,
                    },
                }),
            },
        ),
        (
            "stage",
            Op::Stage {
                staged: first(StagedKey { inode: file(), write: write() }, staged_leaf()),
                base: Base::Empty,
                receipts_until: Some(time(3600)),
            },
        ),
        (
            "set_attrs",
            Op::SetAttrs {
                attrs: Change { key: file(), expected: Some(attrs_hash), leaf: attrs_leaf() },
            },
        ),
        (
            "rename",
            Op::Rename {
                from: Change { key: entry_key(1), expected: Some(entry_hash), leaf: moved },
                to: first(entry_key(2), destination.clone()),
            },
        ),
        (
            "remove",
            Op::Remove {
                entry: Change {
                    key: entry_key(2),
                    expected: Some(destination_hash),
                    leaf: removed,
                },
                only_empty: true,
            },
        ),
        (
            "undelete",
            Op::Undelete {
                entry: Change {
                    key: entry_key(2),
                    expected: Some(removed_hash),
                    leaf: destination,
                },
            },
        ),
        (
            "seal_session",
            Op::SealSession { sealed: first(certificate().hash(), sealed_session_leaf()) },
        ),
        ("require", Op::Require { inode: file(), head: head_hash }),
    ];
    ops.extend(sharing_ops());
    ops.push(("create group", create_group()));
    ops.push(("end sessions", Op::EndSessions));
    ops.push(("renew user", renew_user()));
    ops.push(("count download", Op::CountDownload { inode: file() }));
    ops.push(("revoke", revoke()));
    let rule = "daily:1y,weekly:forever".parse().ok();
    ops.push(("set retention", Op::SetRetention { directory: home(), rule }));
    let target = PurgeTarget { directory: home(), tag: Some(NameTag::from_bytes([0x7a; 32])) };
    ops.push((
        "request purge",
        Op::RequestPurge { target, parts: PurgeParts::selected(true, false) },
    ));
    ops.push(("cancel purge", Op::CancelPurge { target: PurgeTarget { tag: None, ..target } }));
    ops
}

pub(super) fn revoked_members() -> Vec<coffer_model::access::Member> {
    let mut members = members();
    members[1].until = Some(LogTime::ZERO);
    members
}

pub(super) fn revoke() -> Op {
    let expected = Some(leaf_hash_of(&Object::Vault(shared()), None, Leaf::Access(access_leaf())));
    let leaf = AccessLeaf { members: payload_hash(&encode(&revoked_members())), ..access_leaf() };
    Op::Revoke { vault: Change { key: shared(), expected, leaf } }
}

pub(super) fn group_leaf() -> GroupLeaf {
    GroupLeaf {
        principal: PrincipalId::from_bytes([0x67; 16]),
        home: InodeId::from_bytes([0x68; 16]),
        founder: user_leaf().principal,
        founder_identity: user_leaf().identity,
        invite: None,
    }
}

/// A `RenewUser` op with a placeholder signature: only its position in the encoding matters.
pub(super) fn renew_user() -> Op {
    let (user, vault) = (user_leaf(), vault_leaf());
    let user_hash = leaf_hash_of(&Object::User(user_name()), None, Leaf::User(user.clone()));
    let vault_hash = leaf_hash_of(&Object::Vault(home()), None, Leaf::Vault(vault.clone()));
    let identity = PublicKey::from_bytes([0x72; 32]);
    let leaf = UserLeaf { identity, keyring_epoch: user.keyring_epoch + 1, ..user };
    Op::RenewUser {
        user: Change { key: user_name(), expected: Some(user_hash), leaf },
        vault: Change {
            key: home(),
            expected: Some(vault_hash),
            leaf: VaultLeaf { epoch: vault.epoch + 1, ..vault },
        },
        consent: Signature::from_bytes([0x73; 64]),
    }
}

/// A group whose only member is its founder.
pub(super) fn create_group() -> Op {
    let group = group_leaf();
    let vault = AccessLeaf {
        home: group.home,
        owner: group.principal,
        epoch: 1,
        parent: None,
        former_key: None,
        ..access_leaf()
    };
    Op::CreateGroup {
        vault: first(group.home, vault),
        attrs: first(group.home, attrs_leaf()),
        group: first("editors".parse().unwrap(), group),
    }
}

/// Shares and rekeys the directory, rotates the file's key, then moves both.
pub(super) fn sharing_ops() -> Vec<(&'static str, Op)> {
    let original = entry_leaf(shared(), Kind::Directory);
    let original_hash =
        leaf_hash_of(&Object::Entry(entry_key(3)), None, Leaf::Entry(original.clone()));
    let root = EntryLeaf { wrap: VAULT_ROOT_WRAP.to_vec(), ..original };
    let root_hash =
        leaf_hash_of(&Object::Entry(entry_key(3)), Some(original_hash), Leaf::Entry(root.clone()));
    let vault = Object::Vault(shared());
    let first_hash = leaf_hash_of(&vault, None, Leaf::Access(access_leaf()));
    let restricted = AccessLeaf { parent: None, restricted: true, ..next_access_leaf() };
    let entry = entry_leaf(file(), Kind::File);
    let entry_hash = leaf_hash_of(&Object::Entry(entry_key(1)), None, Leaf::Entry(entry.clone()));
    let renewed = EntryLeaf { wrap: numbered_wrap(2, 48), generation: 1, ..entry.clone() };
    let renewed_hash =
        leaf_hash_of(&Object::Entry(entry_key(1)), Some(entry_hash), Leaf::Entry(renewed.clone()));
    let key_in_shared_directory =
        EntryKey { directory: shared(), tag: NameTag::from_bytes([4; 32]) };
    let moved =
        |leaf: &EntryLeaf, to| EntryLeaf { state: EntryState::Moved { to }, ..leaf.clone() };
    let destination = EntryLeaf { wrap: numbered_wrap(3, 48), adopted_at: 7, ..renewed.clone() };
    vec![
        (
            "share, the first time",
            Op::Share {
                vault: first(shared(), access_leaf()),
                entry: Some(Change {
                    key: entry_key(3),
                    expected: Some(original_hash),
                    leaf: root.clone(),
                }),
            },
        ),
        (
            "share",
            Op::Share {
                vault: Change { key: shared(), expected: Some(first_hash), leaf: restricted },
                entry: None,
            },
        ),
        (
            "rekey",
            Op::Rekey {
                vault: Change {
                    key: shared(),
                    expected: Some(first_hash),
                    leaf: next_access_leaf(),
                },
            },
        ),
        (
            "renew",
            Op::Renew {
                entry: Change {
                    key: entry_key(1),
                    expected: Some(entry_hash),
                    leaf: renewed.clone(),
                },
                previous: former_key(1, 48),
            },
        ),
        (
            "move",
            Op::Move {
                from: Some(Change {
                    key: entry_key(1),
                    expected: Some(renewed_hash),
                    leaf: moved(&renewed, key_in_shared_directory),
                }),
                to: first(key_in_shared_directory, destination.clone()),
                previous: Some(former_key(2, 48)),
            },
        ),
        (
            "move, of the root of a vault",
            Op::Move {
                from: Some(Change {
                    key: entry_key(3),
                    expected: Some(root_hash),
                    leaf: moved(&root, entry_key(5)),
                }),
                to: first(entry_key(5), root),
                previous: None,
            },
        ),
        (
            "move, of what was removed",
            Op::Move {
                from: None,
                to: first(key_in_shared_directory, destination),
                previous: Some(former_key(2, 48)),
            },
        ),
    ]
}

pub(super) fn op(name: &str) -> Op {
    ops().into_iter().find(|(op_name, _)| *op_name == name).unwrap().1
}

pub(super) fn header(author: Author, key: &Key) -> Header {
    let vault = leaf_hash_of(&Object::Vault(home()), None, Leaf::Vault(vault_leaf()));
    Header {
        cluster: cluster(),
        suite: SUITE,
        principal: principal(),
        author,
        key: key.public_key(),
        vaults: vec![vault],
        request: RequestId::from_bytes([0xee; 16]),
        not_after: time(120),
        ops: 0,
        ops_root: [0; 32],
    }
}

/// Three ops under one session's signature.
pub(super) fn bundle() -> SignedBundle {
    let author = Author::Session(certificate().hash());
    let ops = [op("create_file"), op("create_directory"), op("rename")];
    header(author, &session()).sign(&ops, &session())
}

/// A registration and the first session, signed by the identity key.
pub(super) fn first_bundle() -> SignedBundle {
    let header = Header { vaults: Vec::new(), ..header(Author::Identity, &identity()) };
    header.sign(&[op("register"), op("open_session")], &identity())
}

pub(super) fn tree(leaves: &[Vec<u8>]) -> Tree {
    let leaves: Vec<TreeHash> = leaves.iter().map(|leaf| leaf_hash(leaf)).collect();
    Tree::new(&leaves)
}

pub(super) fn outcomes() -> Outcomes {
    let conflict = Rejection::Conflict { object: Object::Head(file()), current: Some(head_hash()) };
    vec![Ok(Outcome { charged_bytes: 66_000 }), Err(Rejection::NotFound), Err(conflict)]
}

pub(super) fn head_hash() -> LeafHash {
    leaf_hash_of(&Object::Head(file()), None, Leaf::Head(head_leaf()))
}

pub(super) fn rejections() -> Vec<Rejection> {
    vec![
        Rejection::Conflict { object: Object::Entry(entry_key(1)), current: None },
        Rejection::NotFound,
        Rejection::Denied,
        Rejection::NotADirectory,
        Rejection::IsADirectory,
        Rejection::NotEmpty,
        Rejection::IntoItself,
        Rejection::CrossHome,
        Rejection::TooDeep,
        Rejection::ReceiptsExpired,
        Rejection::Manifest,
        Rejection::Payload,
        Rejection::Invalid(Rule::TwoNames),
        Rejection::NameTaken,
        Rejection::InodeExists,
        Rejection::InviteRequired,
        Rejection::QuotaExceeded,
        Rejection::AccessChanged,
        Rejection::KeysStale,
        Rejection::Restricted,
    ]
}

pub(super) fn bundle_rejections() -> Vec<BundleRejection> {
    vec![
        BundleRejection::Malformed("why".to_owned()),
        BundleRejection::Signature,
        BundleRejection::Cluster,
        BundleRejection::Expired(time(0)),
        BundleRejection::Session,
        BundleRejection::VaultChanged,
    ]
}

/// The variant's name, as `Debug` shows it.
pub(super) fn variant(value: &impl std::fmt::Debug) -> String {
    let debug_text = format!("{value:?}");
    debug_text.split([' ', '(', '{']).next().unwrap().to_owned()
}
