//! Parses the queries of a `Read` call and answers them from the tables.

use std::collections::BTreeSet;

use coffer_metadata_core::Tables;
use coffer_metadata_core::query::{self, Holding, TrashPlace, Trashed, Want};
use coffer_metadata_core::state::{Event, OpRef};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, NameTag, PrincipalId, RequestId};
use coffer_model::name::PATH_DEPTH_MAX;
use coffer_model::object::{EntryKey, LeafHash, Object};
use coffer_model::retention::PurgeTarget;
use coffer_model::time::LogTime;
use coffer_proto::{
    EARLIER_RECORDS_MAX, NAMES_PER_ENDINGS, PAST_ROWS_PER_QUERY, QUERIES_PER_READ, SLOTS_PER_QUERY,
    v1 as pb,
};
use coffer_service::grpc::status::Reason;
use tonic::Status;

use crate::context::status::{invalid, query_error_status, store_failed};
use crate::rpc::directory::lookup::ANSWER_BYTES_MAX;
use crate::rpc::directory::proofs::ResponseBuilder;

pub(crate) enum PrincipalRef {
    Id(PrincipalId),
    Name(String),
}

pub(crate) enum ParsedQuery {
    Walk { directory: InodeId, tags: Vec<NameTag>, want: Want, share: bool, at: u64 },
    Object(Object),
    Content { inode: InodeId, version: u64, from: u64, to: u64 },
    Moment(LogTime),
    Holdings { name: EntryKey, before: Option<OpRef>, limit: usize },
    Trash { directory: InodeId, after: Option<TrashPlace>, limit: usize, replaced: bool },
    Request(RequestId),
    Whereabouts(InodeId),
    Vaults { inode: InodeId, without_keys: bool },
    Shared { with: Option<PrincipalId>, after: Option<InodeId>, limit: usize },
    Record { hash: LeafHash, earlier: u32 },
    Path(InodeId),
    VaultsBelow(InodeId),
    EarlierKeys { inode: InodeId, before: u32 },
    Principal { named: PrincipalRef, without_keys: bool },
    Retention { home: InodeId, after: Option<InodeId> },
    HistorySize { target: PurgeTarget, cursor: bytes::Bytes },
    Endings { names: BTreeSet<(InodeId, LeafHash)>, from: u64 },
}

impl ParsedQuery {
    pub(crate) fn parse_all(queries: Vec<pb::Query>) -> Result<Vec<Self>, Status> {
        if queries.is_empty() || queries.len() > QUERIES_PER_READ {
            return Err(invalid(Reason::Queries, "a read must have 1 to 64 queries"));
        }
        let is_search = |it: &&pb::Query| matches!(it.query, Some(pb::query::Query::Endings(_)));
        if queries.iter().filter(is_search).count() > 1 {
            return Err(invalid(Reason::Invalid, "a read can search the log only once"));
        }
        queries.into_iter().map(Self::parse).collect()
    }

    fn parse(query: pb::Query) -> Result<Self, Status> {
        match query.query {
            Some(pb::query::Query::Walk(walk)) => {
                if walk.tags.is_empty() || walk.tags.len() > PATH_DEPTH_MAX {
                    return Err(invalid(Reason::Tags, "a walk must have 1 to 256 name tags"));
                }
                let (want, share) = parse_want(walk.want)?;
                Ok(Self::Walk {
                    directory: inode(&walk.directory)?,
                    tags: walk.tags.iter().map(|bytes| tag(bytes)).collect::<Result<_, _>>()?,
                    want,
                    share,
                    at: walk.at,
                })
            }
            Some(pb::query::Query::Object(object)) => decode("object", &object.object)
                .map(Self::Object)
                .map_err(|error| invalid(Reason::Object, &error.to_string())),
            Some(pb::query::Query::Content(content)) => {
                slot_range(content.from_slot, content.to_slot)?;
                Ok(Self::Content {
                    inode: inode(&content.inode)?,
                    version: content.version,
                    from: content.from_slot,
                    to: content.to_slot,
                })
            }
            Some(pb::query::Query::Moment(moment)) => {
                Ok(Self::Moment(LogTime::from_unix_ms(moment.time_ms)))
            }
            Some(pb::query::Query::Holdings(query)) => {
                let tag = tag(&query.tag)?;
                Ok(Self::Holdings {
                    name: EntryKey { directory: inode(&query.directory)?, tag },
                    before: query.before.map(op_place).transpose()?,
                    limit: history_limit(query.limit),
                })
            }
            Some(pb::query::Query::Trash(query)) => {
                let after = query.after.map(|after| {
                    let since = LogTime::from_unix_ms(after.since_ms);
                    Ok::<_, Status>(TrashPlace { since, inode: inode(&after.inode)? })
                });
                Ok(Self::Trash {
                    directory: inode(&query.directory)?,
                    after: after.transpose()?,
                    limit: history_limit(query.limit),
                    replaced: query.replaced,
                })
            }
            Some(pb::query::Query::Request(query)) => RequestId::try_from(&query.request[..])
                .map(Self::Request)
                .map_err(|_| invalid(Reason::Invalid, "a request ID must be 16 bytes")),
            Some(pb::query::Query::Whereabouts(query)) => {
                Ok(Self::Whereabouts(inode(&query.inode)?))
            }
            Some(pb::query::Query::Vaults(query)) => {
                Ok(Self::Vaults { inode: inode(&query.inode)?, without_keys: query.without_keys })
            }
            Some(pb::query::Query::Shared(query)) => {
                let after = (!query.after.is_empty()).then(|| inode(&query.after));
                let with = (!query.principal.is_empty()).then(|| user(&query.principal));
                let (with, after) = (with.transpose()?, after.transpose()?);
                Ok(Self::Shared { with, after, limit: history_limit(query.limit) })
            }
            Some(pb::query::Query::Record(query)) => {
                let earlier = query.earlier.min(EARLIER_RECORDS_MAX);
                Ok(Self::Record { hash: leaf_hash(&query.hash)?, earlier })
            }
            Some(pb::query::Query::Path(query)) => Ok(Self::Path(inode(&query.inode)?)),
            Some(pb::query::Query::VaultsBelow(query)) => {
                Ok(Self::VaultsBelow(inode(&query.directory)?))
            }
            Some(pb::query::Query::EarlierKeys(query)) => {
                Ok(Self::EarlierKeys { inode: inode(&query.inode)?, before: query.before })
            }
            Some(pb::query::Query::User(query)) => Ok(Self::Principal {
                without_keys: query.without_keys,
                named: match query.name {
                    name if query.principal.is_empty() && !name.is_empty() => {
                        PrincipalRef::Name(name)
                    }
                    _ => PrincipalRef::Id(user(&query.principal)?),
                },
            }),
            Some(pb::query::Query::Retention(query)) => {
                let after = (!query.after.is_empty()).then(|| inode(&query.after)).transpose()?;
                Ok(Self::Retention { home: inode(&query.home)?, after })
            }
            Some(pb::query::Query::HistorySize(query)) => {
                let tag = (!query.tag.is_empty()).then(|| tag(&query.tag)).transpose()?;
                let target = PurgeTarget { directory: inode(&query.directory)?, tag };
                Ok(Self::HistorySize { target, cursor: query.after })
            }
            Some(pb::query::Query::Endings(query)) => {
                if query.entries.len() > NAMES_PER_ENDINGS {
                    return Err(invalid(
                        Reason::Invalid,
                        "a search must have at most 1024 entries",
                    ));
                }
                let name = |it: &pb::KnownEntry| Ok((inode(&it.directory)?, leaf_hash(&it.leaf)?));
                let names = query.entries.iter().map(name).collect::<Result<_, Status>>()?;
                Ok(Self::Endings { names, from: query.from })
            }
            None => Err(invalid(Reason::Queries, "a query is empty or of an unsupported type")),
        }
    }

    pub(crate) fn answer<T: Tables>(
        self,
        tables: &T,
        answers: &mut ResponseBuilder<'_, T>,
    ) -> Result<pb::Answer, Status> {
        let principal = answers.principal();
        let answer = match self {
            Self::Walk { directory, tags, want, share, at } => {
                let steps = match at {
                    0 => query::walk(tables, principal, &directory, &tags, &want),
                    at => query::walk_at(tables, principal, &directory, &tags, &want, at),
                };
                let steps = steps.map_err(query_error_status)?;
                // If the walk stops early, its last step is not a file.
                if let Some(file) =
                    steps.last().filter(|file| want.to_slot > 0 && file.head.is_some())
                {
                    answers.read(file);
                }
                let steps = steps.into_iter();
                let steps = steps.map(|step| answers.entry(step, share));
                let steps = steps.collect::<Result<_, _>>()?;
                pb::answer::Answer::Walk(pb::WalkAnswer { steps, at })
            }
            Self::Object(object) => {
                let found =
                    query::object(tables, principal, &object).map_err(query_error_status)?;
                let leaf = found.map(|leaf| answers.leaf(leaf)).transpose()?;
                pb::answer::Answer::Object(pb::ObjectAnswer { leaf })
            }
            Self::Content { inode, version, from, to } => {
                let found = query::content(tables, principal, &inode, version, from, to)
                    .map_err(query_error_status)?;
                let content = found.map(|content| answers.content(content)).transpose()?;
                pb::answer::Answer::Content(content.unwrap_or_default())
            }
            Self::Moment(time) => pb::answer::Answer::Moment(pb::MomentAnswer {
                revision: query::revision_at(tables, time).map_err(store_failed)?,
                history_since: query::history_since(tables)
                    .map_err(store_failed)?
                    .unwrap_or_default(),
            }),
            Self::Holdings { name, before, limit } => {
                let (found, next) = query::holdings(tables, principal, &name, before, limit)
                    .map_err(query_error_status)?;
                let holdings = found.into_iter().map(|found| holding(name, found, answers));
                pb::answer::Answer::Holdings(pb::HoldingsAnswer {
                    holdings: holdings.collect::<Result<_, _>>()?,
                    more: next.is_some(),
                })
            }
            Self::Trash { directory, after, limit, replaced } => {
                let want = Want { attrs: true, head: true, ..Want::default() };
                let found =
                    query::trash(tables, principal, &directory, after, limit, &want, replaced);
                let (found, next) = found.map_err(query_error_status)?;
                let items = found.into_iter().map(|item| trashed(item, answers));
                pb::answer::Answer::Trash(pb::TrashAnswer {
                    items: items.collect::<Result<_, _>>()?,
                    next: next.map(|next| pb::TrashPlace {
                        since_ms: next.since.unix_ms(),
                        inode: next.inode.as_bytes().to_vec().into(),
                    }),
                    retention_ms: query::policy(tables).map_err(store_failed)?.retention_ms,
                })
            }
            Self::Whereabouts(inode) => {
                let location =
                    query::whereabouts(tables, principal, &inode).map_err(query_error_status)?;
                let (key, entry) = location.name.unzip();
                pb::answer::Answer::Whereabouts(pb::WhereaboutsAnswer {
                    entry: entry.map(|entry| answers.leaf(entry)).transpose()?,
                    tag: key.map_or_else(Vec::new, |key| key.tag.as_bytes().to_vec()).into(),
                    above: location.above.iter().map(id_bytes).collect(),
                    is_live: location.is_live,
                })
            }
            Self::Vaults { inode, without_keys } => {
                let found = query::vaults(tables, principal, &inode).map_err(query_error_status)?;
                let vaults = found.into_iter().map(|vault| listed(vault, without_keys, answers));
                let vaults = vaults.collect::<Result<_, _>>()?;
                pb::answer::Answer::Vaults(pb::VaultsAnswer { vaults })
            }
            Self::Shared { with, after, limit } => {
                let with = with.unwrap_or(principal);
                let found = query::shared_with(tables, principal, &with, after.as_ref(), limit);
                let (found, mut next) = found.map_err(query_error_status)?;
                let mut shared = Vec::with_capacity(found.len());
                for found in found {
                    let (since_ms, inode) = (found.access.time.unix_ms(), found.vault.vault);
                    let vault = Some(answers.vault(found.vault)?);
                    shared.push(pb::SharedVault { vault, since_ms });
                    // Long access lists can fill the response before the limit is reached.
                    if answers.bytes() > ANSWER_BYTES_MAX / 2 {
                        next = Some(inode);
                        break;
                    }
                }
                let next = next.map_or_else(Vec::new, |next| next.as_bytes().to_vec()).into();
                pb::answer::Answer::Shared(pb::SharedAnswer { shared, next })
            }
            Self::Record { hash, earlier } => {
                pb::answer::Answer::Record(records(&hash, earlier, answers)?)
            }
            Self::Path(inode) => {
                let found = query::path(tables, principal, &inode).map_err(query_error_status)?;
                let steps = found.steps.into_iter().map(|step| answers.entry(step, false));
                pb::answer::Answer::Path(pb::PathAnswer {
                    root: found.root.as_bytes().to_vec().into(),
                    steps: steps.collect::<Result<_, _>>()?,
                    is_linked: found.is_linked,
                    is_live: found.is_live,
                })
            }
            Self::VaultsBelow(directory) => {
                let found = query::vaults_below(tables, principal, &directory)
                    .map_err(query_error_status)?;
                let vaults = found.iter().map(id_bytes).collect();
                pb::answer::Answer::VaultsBelow(pb::VaultsBelowAnswer { vaults })
            }
            Self::EarlierKeys { inode, before } => {
                let found = query::earlier_keys(tables, principal, &inode, before)
                    .map_err(query_error_status)?;
                pb::answer::Answer::EarlierKeys(pb::EarlierKeysAnswer {
                    keys: answers.former_keys(found),
                })
            }
            Self::Principal { named, without_keys } => {
                let found = match named {
                    PrincipalRef::Id(id) => query::principal(tables, &id),
                    PrincipalRef::Name(name) => query::principal_named(tables, name.as_bytes()),
                };
                let mut answer = pb::UserAnswer::default();
                if let Some(found) = found.map_err(query_error_status)? {
                    answer.name = found.name;
                    answer.user = Some(answers.leaf(found.record)?);
                    answer.home =
                        found.home.map(|home| listed(home, without_keys, answers)).transpose()?;
                    let renewals = found.renewals.into_iter().map(|leaf| answers.leaf(leaf));
                    answer.renewals = renewals.collect::<Result<_, _>>()?;
                }
                pb::answer::Answer::User(answer)
            }
            Self::Retention { home, after } => {
                pb::answer::Answer::Retention(retention(&home, after.as_ref(), answers)?)
            }
            Self::HistorySize { target, cursor } => {
                let size = query::history_size(tables, principal, &target, &cursor)
                    .map_err(query_error_status)?;
                pb::answer::Answer::HistorySize(pb::HistorySizeAnswer {
                    version_bytes: size.version_bytes,
                    trash_bytes: size.trash_bytes,
                    directories: size.directories.iter().map(id_bytes).collect(),
                    deleted_directories: size.deleted_directories.iter().map(id_bytes).collect(),
                    next: size.next.into(),
                })
            }
            Self::Endings { names, from } => {
                let (found, next) =
                    query::endings(tables, principal, &names, from).map_err(query_error_status)?;
                let (ops, next) = (timed_ops(found, answers)?, next.unwrap_or(0));
                pb::answer::Answer::Endings(pb::EndingsAnswer { ops, next })
            }
            Self::Request(request) => {
                let answer =
                    query::request_result(tables, principal, &request).map_err(store_failed)?;
                pb::answer::Answer::Request(pb::RequestAnswer {
                    revision: answer.as_ref().map_or(0, |answer| answer.revision),
                    outcomes: answer.map(|answer| encode(&answer.outcomes).into()),
                })
            }
        };
        Ok(pb::Answer { answer: Some(answer) })
    }
}

fn id_bytes(inode: &InodeId) -> bytes::Bytes {
    inode.as_bytes().to_vec().into()
}

fn retention<T: Tables>(
    home: &InodeId,
    after: Option<&InodeId>,
    answers: &mut ResponseBuilder<'_, T>,
) -> Result<pb::RetentionAnswer, Status> {
    let tables = answers.tables();
    let (events, next) = query::retention_ops(tables, answers.principal(), home, after)
        .map_err(query_error_status)?;
    let ops = timed_ops(events, answers)?;
    let hold_ms = query::policy(tables).map_err(store_failed)?.hold_ms;
    Ok(pb::RetentionAnswer { ops, next: next.as_ref().map(id_bytes).unwrap_or_default(), hold_ms })
}

fn timed_ops<T: Tables>(
    events: Vec<Event>,
    answers: &mut ResponseBuilder<'_, T>,
) -> Result<Vec<pb::RetentionOp>, Status> {
    let timed = |Event { at, time }| {
        Ok(pb::RetentionOp { op: Some(answers.op_without_leaf(at)?), log_time_ms: time.unix_ms() })
    };
    events.into_iter().map(timed).collect()
}

/// Converts a share for the response, including its previous keys unless `without_keys` is set.
fn listed<T: Tables>(
    mut vault: query::FoundVault,
    without_keys: bool,
    answers: &mut ResponseBuilder<'_, T>,
) -> Result<pb::Vault, Status> {
    if !without_keys {
        vault.load_previous_keys(answers.tables()).map_err(store_failed)?;
    }
    answers.vault(vault)
}

/// An access record and up to `earlier` predecessors, as far as they fit into the response.
fn records<T: Tables>(
    hash: &LeafHash,
    earlier: u32,
    answers: &mut ResponseBuilder<'_, T>,
) -> Result<pb::RecordAnswer, Status> {
    let mut next = query::access_record(answers.tables(), hash).map_err(store_failed)?;
    let mut records = Vec::new();
    while let Some(found) = next.take() {
        if records.len() < earlier as usize && answers.bytes() < ANSWER_BYTES_MAX / 2 {
            next = query::previous_record(answers.tables(), &found.record).map_err(store_failed)?;
        }
        records.push(pb::RecordAnswer {
            vault: found.vault.as_bytes().to_vec().into(),
            replaced: found.replaced.map_or(0, |at| at.sequence),
            record: Some(answers.leaf(found.record)?),
            earlier: Vec::new(),
        });
    }
    let mut records = records.into_iter();
    let requested = records.next().unwrap_or_default();
    Ok(pb::RecordAnswer { earlier: records.collect(), ..requested })
}

/// Converts a `Holding`, the period during which a name referred to one inode, to its response form.
fn holding<T: Tables>(
    name: EntryKey,
    held: Holding,
    answers: &mut ResponseBuilder<'_, T>,
) -> Result<pb::Holding, Status> {
    let began_ms = held.first.as_ref().unwrap_or(&held.began).time.unix_ms();
    let ended_ms = held.ended.as_ref().map_or(0, |ended| ended.time.unix_ms());
    let entry = held.entry(answers.tables(), name).map_err(query_error_status)?;
    Ok(pb::Holding {
        entry: Some(answers.entry(entry, false)?),
        ended: held.ended.map(|ended| answers.leaf(ended)).transpose()?,
        began_ms,
        ended_ms,
        first: held.first.map(|first| answers.leaf(first)).transpose()?,
    })
}

fn trashed<T: Tables>(
    item: Trashed,
    answers: &mut ResponseBuilder<'_, T>,
) -> Result<pb::Trashed, Status> {
    let steps = item.steps.into_iter().map(|step| answers.entry(step, false));
    Ok(pb::Trashed {
        steps: steps.collect::<Result<_, _>>()?,
        ended: Some(answers.leaf(item.ended)?),
        since_ms: item.since.unix_ms(),
        replaced: item.replaced,
    })
}

fn op_place(location: pb::OpPlace) -> Result<OpRef, Status> {
    let index = u16::try_from(location.index)
        .map_err(|_| invalid(Reason::Invalid, "a bundle must have at most 256 ops"))?;
    Ok(OpRef { sequence: location.sequence, index })
}

fn history_limit(requested: u32) -> usize {
    match usize::try_from(requested) {
        Ok(requested @ 1..=PAST_ROWS_PER_QUERY) => requested,
        _ => PAST_ROWS_PER_QUERY,
    }
}

pub(crate) fn inode(bytes: &[u8]) -> Result<InodeId, Status> {
    InodeId::try_from(bytes).map_err(|_| invalid(Reason::Inode, "an inode ID must be 16 bytes"))
}

fn tag(bytes: &[u8]) -> Result<NameTag, Status> {
    NameTag::try_from(bytes).map_err(|_| invalid(Reason::Tags, "a name tag must be 32 bytes"))
}

fn leaf_hash(bytes: &[u8]) -> Result<LeafHash, Status> {
    let hash =
        bytes.try_into().map_err(|_| invalid(Reason::Invalid, "a leaf hash must be 32 bytes"))?;
    Ok(LeafHash::from_hash(Hash::from_bytes(hash)))
}

fn user(bytes: &[u8]) -> Result<PrincipalId, Status> {
    PrincipalId::try_from(bytes).map_err(|_| invalid(Reason::Invalid, "a user ID must be 16 bytes"))
}

fn slot_range(from: u64, to: u64) -> Result<(), Status> {
    if to < from || to - from > SLOTS_PER_QUERY {
        return Err(invalid(
            Reason::SlotRange,
            "a slot range must be ascending and cover at most 1024 slots",
        ));
    }
    Ok(())
}

/// Returns the requested entry fields, and whether tickets may be shared.
pub(crate) fn parse_want(want: Option<pb::Want>) -> Result<(Want, bool), Status> {
    let pb::Want { attrs, head, from_slot, to_slot, share_tickets } = want.unwrap_or_default();
    slot_range(from_slot, to_slot)?;
    Ok((Want { attrs, head, from_slot, to_slot }, share_tickets))
}
