//! Builds the responses to queries, as a member would.

use super::*;

/// Builds a response and collects its proofs.
pub(super) struct ResponseBuilder<'a> {
    pub(super) fake: &'a FakeCluster,
    pub(super) tables: &'a MemoryTables,
    pub(super) caller: &'a Caller,
    pub(super) proofs: pb::Proofs,
    pub(super) known: BTreeMap<OpRef, u32>,
}

impl ResponseBuilder<'_> {
    pub(super) fn leaf(&mut self, found: FoundLeaf) -> pb::ProvenLeaf {
        let op = match self.known.get(&found.at) {
            Some(op) => *op,
            None => {
                let proof = query::op_proof(self.tables, found.at).unwrap();
                self.proofs.headers.push(pb::SignedHeader {
                    header: proof.header.into(),
                    signature: proof.signature.as_bytes().to_vec().into(),
                });
                self.proofs.ops.push(pb::SignedOp {
                    header: u32::try_from(self.proofs.headers.len() - 1).unwrap(),
                    index: proof.index.into(),
                    op: proof.op.into(),
                    path: proof.path.concat().into(),
                    sequence: found.at.sequence,
                });
                let op = u32::try_from(self.proofs.ops.len() - 1).unwrap();
                self.known.insert(found.at, op);
                op
            }
        };
        pb::ProvenLeaf { op, payload: found.payload.into() }
    }

    pub(super) fn pages(
        &self,
        pages: Vec<Vec<u8>>,
        mut chunks: Vec<ChunkId>,
    ) -> (Vec<Bytes>, Bytes) {
        let pages = pages.into_iter().map(Bytes::from).collect();
        if chunks.is_empty() {
            return (pages, Bytes::new());
        }
        chunks.sort_unstable();
        chunks.dedup();
        assert!(chunks.len() <= coffer_model::ticket::TICKET_CHUNKS_MAX);
        (pages, self.fake.ticket(self.caller, Grant::Read { chunks }))
    }

    pub(super) fn entry(&mut self, found: FoundEntry) -> pb::Entry {
        let entry = Some(self.leaf(found.entry));
        let attrs = found.attrs.map(|attrs| self.leaf(attrs));
        let head = found.head.map(|head| self.leaf(head));
        let (pages, ticket) = self.pages(found.pages, found.chunks);
        let versions_before = found.versions_before;
        let previous_keys = former_keys(found.former_keys);
        let vault = found.vault.map(|vault| self.vault(*vault));
        pb::Entry {
            entry,
            attrs,
            head,
            pages,
            ticket,
            shared_ticket: 0,
            versions_before,
            former_keys: previous_keys,
            vault,
        }
    }

    pub(super) fn vault(&mut self, found: query::FoundVault) -> pb::Vault {
        let keys = found.keys_of(self.tables, self.caller.principal).unwrap();
        let (group, group_epoch) = keys.group.unzip();
        let cited_group = keys.cited_group.map(|it| it.as_hash().as_bytes().to_vec());
        pb::Vault {
            inode: found.vault.as_bytes().to_vec().into(),
            kind: found.kind as u32,
            sealed_key: keys.sealed.into(),
            group: group.map_or_else(Vec::new, |group| group.as_bytes().to_vec()).into(),
            group_epoch: group_epoch.unwrap_or_default(),
            cited_group: cited_group.unwrap_or_default().into(),
            renewals: found.renewals.into_iter().map(|leaf| self.leaf(leaf)).collect(),
            record: Some(self.leaf(found.record)),
            former_keys: former_keys(found.former_keys),
            since: found.since,
            must_renew: !found.is_root_key_current,
        }
    }

    pub(super) fn holding(&mut self, key: EntryKey, held: query::Holding) -> pb::Holding {
        let began_ms = held.first.as_ref().unwrap_or(&held.began).time.unix_ms();
        let ended_ms = held.ended.as_ref().map_or(0, |ended| ended.time.unix_ms());
        let entry = held.entry(self.tables, key).unwrap();
        let ended = held.ended.map(|ended| self.leaf(ended));
        let first = held.first.map(|first| self.leaf(first));
        pb::Holding { entry: Some(self.entry(entry)), ended, began_ms, ended_ms, first }
    }

    pub(super) fn timed_ops(&mut self, events: Vec<Event>) -> Vec<pb::RetentionOp> {
        let timed = |Event { at, time }| {
            let hash = LeafHash::from_hash(Hash::from_bytes([0; 32]));
            let op = Some(self.leaf(FoundLeaf { at, hash, payload: Vec::new(), time }));
            pb::RetentionOp { op, log_time_ms: time.unix_ms() }
        };
        events.into_iter().map(timed).collect()
    }

    pub(super) fn answer(&mut self, query: pb::query::Query) -> Result<pb::answer::Answer, Status> {
        use pb::answer::Answer;
        use pb::query::Query;
        let principal = self.caller.principal;
        Ok(match query {
            Query::Walk(walk) => {
                let tags: Vec<NameTag> =
                    walk.tags.iter().map(|tag| NameTag::try_from(&tag[..]).unwrap()).collect();
                let (directory, want) = (inode(&walk.directory), want(walk.want));
                let steps = match walk.at {
                    0 => query::walk(self.tables, principal, &directory, &tags, &want),
                    at => query::walk_at(self.tables, principal, &directory, &tags, &want, at),
                };
                let steps = steps.map_err(query_status)?;
                let steps = steps.into_iter().map(|step| self.entry(step)).collect();
                Answer::Walk(pb::WalkAnswer { steps, at: walk.at })
            }
            Query::Object(args) => {
                let object: Object = decode("object", &args.object).unwrap();
                let found = query::object(self.tables, principal, &object).map_err(query_status)?;
                Answer::Object(pb::ObjectAnswer { leaf: found.map(|found| self.leaf(found)) })
            }
            Query::Content(args) => {
                assert!(args.to_slot - args.from_slot <= coffer_proto::SLOTS_PER_QUERY);
                let found = query::content(
                    self.tables,
                    principal,
                    &inode(&args.inode),
                    args.version,
                    args.from_slot,
                    args.to_slot,
                )
                .map_err(query_status)?;
                let Some(found) = found else {
                    return Ok(Answer::Content(pb::ContentAnswer::default()));
                };
                let head = Some(self.leaf(found.head));
                let (pages, ticket) = self.pages(found.pages, found.chunks);
                Answer::Content(pb::ContentAnswer { head, pages, ticket })
            }
            Query::Moment(args) => Answer::Moment(pb::MomentAnswer {
                revision: query::revision_at(self.tables, LogTime::from_unix_ms(args.time_ms))
                    .unwrap(),
                history_since: query::history_since(self.tables).unwrap().unwrap_or_default(),
            }),
            Query::Holdings(args) => {
                let tag = NameTag::try_from(&args.tag[..]).unwrap();
                let key = EntryKey { directory: inode(&args.directory), tag };
                let before = args.before.map(|before| OpRef {
                    sequence: before.sequence,
                    index: before.index.try_into().unwrap(),
                });
                // Small pages, so that tests exercise pagination.
                let (found, next) = query::holdings(self.tables, principal, &key, before, 2)
                    .map_err(query_status)?;
                let holdings = found.into_iter().map(|held| self.holding(key, held)).collect();
                Answer::Holdings(pb::HoldingsAnswer { holdings, more: next.is_some() })
            }
            Query::Trash(args) => {
                let after = args.after.map(|after| query::TrashPlace {
                    since: LogTime::from_unix_ms(after.since_ms),
                    inode: inode(&after.inode),
                });
                let want = Want { attrs: true, head: true, ..Want::default() };
                let (directory, replaced) = (inode(&args.directory), args.replaced);
                let (found, next) =
                    query::trash(self.tables, principal, &directory, after, 2, &want, replaced)
                        .map_err(query_status)?;
                let items = found.into_iter().map(|item| pb::Trashed {
                    steps: item.steps.into_iter().map(|step| self.entry(step)).collect(),
                    ended: Some(self.leaf(item.ended)),
                    since_ms: item.since.unix_ms(),
                    replaced: item.replaced,
                });
                let items = items.collect();
                let next = next.map(|next| pb::TrashPlace {
                    since_ms: next.since.unix_ms(),
                    inode: next.inode.as_bytes().to_vec().into(),
                });
                let retention_ms = query::policy(self.tables).unwrap().retention_ms;
                Answer::Trash(pb::TrashAnswer { items, next, retention_ms })
            }
            Query::Whereabouts(args) => {
                let place = query::whereabouts(self.tables, principal, &inode(&args.inode));
                let place = place.map_err(query_status)?;
                let (key, entry) = place.name.unzip();
                Answer::Whereabouts(pb::WhereaboutsAnswer {
                    entry: entry.map(|entry| self.leaf(entry)),
                    tag: key.map_or_else(Vec::new, |key| key.tag.as_bytes().to_vec()).into(),
                    above: place.above.iter().map(|it| it.as_bytes().to_vec().into()).collect(),
                    is_live: place.is_live,
                })
            }
            Query::Vaults(args) => {
                let found = query::vaults(self.tables, principal, &inode(&args.inode));
                let vaults =
                    found.map_err(query_status)?.into_iter().map(|vault| self.vault(vault));
                Answer::Vaults(pb::VaultsAnswer { vaults: vaults.collect() })
            }
            Query::Shared(args) => {
                let after = (!args.after.is_empty()).then(|| inode(&args.after));
                // Small pages, so that tests exercise pagination.
                let shared_with = PrincipalId::try_from(&args.principal[..]).unwrap_or(principal);
                let found =
                    query::shared_with(self.tables, principal, &shared_with, after.as_ref(), 2);
                let (found, next) = found.map_err(query_status)?;
                let shared = found.into_iter().map(|shared| pb::SharedVault {
                    since_ms: shared.access.time.unix_ms(),
                    vault: Some(self.vault(shared.vault)),
                });
                let shared = shared.collect();
                let next = next.map_or_else(Vec::new, |next| next.as_bytes().to_vec()).into();
                Answer::Shared(pb::SharedAnswer { shared, next })
            }
            Query::Record(args) => {
                let hash = Hash::from_bytes(args.hash.as_ref().try_into().unwrap());
                let found = query::access_record(self.tables, &LeafHash::from_hash(hash)).unwrap();
                let tables = self.tables;
                let chain = std::iter::successors(found, |found| {
                    query::previous_record(tables, &found.record).unwrap()
                });
                let mut records =
                    chain.take(args.earlier as usize + 1).map(|found| pb::RecordAnswer {
                        vault: found.vault.as_bytes().to_vec().into(),
                        replaced: found.replaced.map_or(0, |at| at.sequence),
                        record: Some(self.leaf(found.record)),
                        earlier: Vec::new(),
                    });
                let requested = records.next().unwrap_or_default();
                Answer::Record(pb::RecordAnswer { earlier: records.collect(), ..requested })
            }
            Query::Path(args) => {
                let found = query::path(self.tables, principal, &inode(&args.inode))
                    .map_err(query_status)?;
                Answer::Path(pb::PathAnswer {
                    root: found.root.as_bytes().to_vec().into(),
                    steps: found.steps.into_iter().map(|step| self.entry(step)).collect(),
                    is_linked: found.is_linked,
                    is_live: found.is_live,
                })
            }
            Query::VaultsBelow(args) => {
                let found = query::vaults_below(self.tables, principal, &inode(&args.directory))
                    .map_err(query_status)?;
                let vaults = found.iter().map(|vault| vault.as_bytes().to_vec().into()).collect();
                Answer::VaultsBelow(pb::VaultsBelowAnswer { vaults })
            }
            Query::EarlierKeys(args) => {
                let found =
                    query::earlier_keys(self.tables, principal, &inode(&args.inode), args.before);
                Answer::EarlierKeys(pb::EarlierKeysAnswer {
                    keys: former_keys(found.map_err(query_status)?),
                })
            }
            Query::User(args) => {
                let found = match PrincipalId::try_from(&args.principal[..]) {
                    Ok(id) => query::principal(self.tables, &id),
                    Err(_) => query::principal_named(self.tables, args.name.as_bytes()),
                };
                Answer::User(found.unwrap().map_or_else(Default::default, |found| pb::UserAnswer {
                    name: found.name,
                    user: Some(self.leaf(found.record)),
                    home: found.home.map(|home| self.vault(home)),
                    renewals: found.renewals.into_iter().map(|leaf| self.leaf(leaf)).collect(),
                }))
            }
            Query::Retention(args) => {
                let after = (!args.after.is_empty()).then(|| inode(&args.after));
                let found = query::retention_ops(
                    self.tables,
                    principal,
                    &inode(&args.home),
                    after.as_ref(),
                );
                let (events, next) = found.map_err(query_status)?;
                Answer::Retention(pb::RetentionAnswer {
                    ops: self.timed_ops(events),
                    next: next.map(id_bytes).unwrap_or_default(),
                    hold_ms: query::policy(self.tables).unwrap().hold_ms,
                })
            }
            Query::Endings(args) => {
                let hash =
                    |bytes: &[u8]| LeafHash::from_hash(Hash::from_bytes(bytes.try_into().unwrap()));
                let names = args.entries.iter().map(|it| (inode(&it.directory), hash(&it.leaf)));
                let found = query::endings(self.tables, principal, &names.collect(), args.from);
                let (events, next) = found.map_err(query_status)?;
                Answer::Endings(pb::EndingsAnswer {
                    ops: self.timed_ops(events),
                    next: next.unwrap_or(0),
                })
            }
            Query::HistorySize(args) => {
                let tag = NameTag::try_from(&args.tag[..]).ok();
                let target = PurgeTarget { directory: inode(&args.directory), tag };
                let size = query::history_size(self.tables, principal, &target, &args.after)
                    .map_err(query_status)?;
                Answer::HistorySize(pb::HistorySizeAnswer {
                    version_bytes: size.version_bytes,
                    trash_bytes: size.trash_bytes,
                    directories: size.directories.into_iter().map(id_bytes).collect(),
                    deleted_directories: size
                        .deleted_directories
                        .into_iter()
                        .map(id_bytes)
                        .collect(),
                    next: size.next.into(),
                })
            }
            Query::Request(args) => {
                let request = RequestId::try_from(&args.request[..]).unwrap();
                let answer = query::request_result(self.tables, principal, &request).unwrap();
                Answer::Request(pb::RequestAnswer {
                    revision: answer.as_ref().map_or(0, |answer| answer.revision),
                    outcomes: answer.map(|answer| encode(&answer.outcomes).into()),
                })
            }
        })
    }
}
