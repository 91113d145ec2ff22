//! Verifies history queries: the past entries of a name, a file's versions, the trash, and revisions by time.

use std::cmp::Reverse;
use std::sync::Arc;

use coffer_model::id::{InodeId, NameTag};
use coffer_model::name::RemotePath;
use coffer_model::object::{EntryState, HeadLeaf};
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use super::entry::{Context, withheld_key};
use super::proofs::Proven;
use super::query::QueryResult;
use super::{Checked, Vault, ensure, id_bytes, inode_id, wrong_answer};
use crate::metadata::Metadata;
use crate::metadata::inode::{Directory, Found, Secret, nothing};
use crate::types::error::ClientError;
use crate::types::stat::{Departure, DepartureKind, TrashItem};

/// A period during which a name referred to one inode.
pub(crate) struct NamePeriod {
    pub(crate) parent: Arc<Directory>,
    pub(crate) found: Found,
    /// The log position at which the period began; `since` is its time.
    pub(crate) began: u64,
    pub(crate) since: LogTime,
    /// The log position at which the period ended, and how.
    pub(crate) ended: Option<(u64, Departure)>,
}

/// The revisions at a requested time and now, as reported by the server (unverified).
pub(crate) struct Revisions {
    pub(crate) then: u64,
    pub(crate) now: u64,
    /// The earliest readable revision, or 0 if the cluster keeps no history yet.
    pub(crate) first: u64,
}

/// Where a listing of the trash continues: the time and inode of its last row.
type TrashCursor = (u64, InodeId);

impl Metadata {
    pub(crate) async fn revisions_at(&self, time_ms: u64) -> Result<Revisions, ClientError> {
        let mut response = self.queries().ask(Query::Moment(pb::MomentQuery { time_ms })).await?;
        let Some(Answer::Moment(answer)) = response.answers.pop() else {
            return Err(wrong_answer());
        };
        let now = response.revision;
        Ok(Revisions { then: answer.revision.min(now), now, first: answer.history_since })
    }

    /// The history of a name, newest first, back to the log position `from`.
    pub(crate) async fn name_history(
        &self,
        directory: &Arc<Directory>,
        tag: NameTag,
        from: u64,
    ) -> Result<Vec<NamePeriod>, ClientError> {
        let (mut periods, mut before, mut directory) =
            (Vec::<NamePeriod>::new(), None, Arc::clone(directory));
        loop {
            let query = Query::Holdings(pb::HoldingsQuery {
                directory: id_bytes(directory.inode),
                tag: tag.as_bytes().to_vec().into(),
                before: before.take(),
                limit: 0,
            });
            let mut response = self.queries().ask(query).await?;
            let Some(Answer::Holdings(answer)) = response.answers.pop() else {
                return Err(wrong_answer());
            };
            let context = Context {
                tag: Some(tag),
                past: Some(0),
                ..self.context(&response.proven, response.revision, nothing())
            };
            for holding in &answer.holdings {
                let newer = periods.last().map(|newer| newer.began);
                let (mut period, position) =
                    match self.open_name_period(&directory, holding, context, newer).await {
                        Err(error) => {
                            directory = Box::pin(self.reopen(&directory, error)).await?;
                            self.open_name_period(&directory, holding, context, newer)
                                .await
                                .map_err(withheld_key)?
                        }
                        Ok((period, _))
                            if self
                                .reopen_for_share(&mut directory, &period.found, context)
                                .await? =>
                        {
                            self.open_name_period(&directory, holding, context, newer).await?
                        }
                        period => period?,
                    };
                if period.ended.is_some() {
                    Box::pin(self.open_moved_share(&mut period.found)).await?;
                }
                if newer.is_some_and(|newer| newer < period.began) {
                    return Err(ClientError::tampered("a history out of order"));
                }
                before = Some(position);
                periods.push(period);
                if position.sequence <= from || periods.len() >= PERIODS_MAX {
                    return Ok(periods);
                }
            }
            if !answer.more || before.is_none() {
                return Ok(periods);
            }
        }
    }

    /// A moved share's key may be encrypted to a parent that is not above its old path. Decrypts it at its current path
    /// instead, if the user can.
    async fn open_moved_share(&self, found: &mut Found) -> Result<(), ClientError> {
        if !found.is_closed()
            || found.vault.inode() != found.inode()
            || !found.vault.has_new_parent()
        {
            return Ok(());
        }
        let current = match self.retrace(found.inode(), &found.vault, None).await {
            Err(
                ClientError::Denied { .. }
                | ClientError::NotFound { .. }
                | ClientError::ReleaseMismatch,
            ) => return Ok(()),
            traced => traced?.entry.map(|(_, current)| current),
        };
        let is_same = |it: &Found| {
            (it.inode(), it.vault.inode(), it.kind())
                == (found.inode(), found.inode(), found.kind())
        };
        if let Some(current) = current.filter(is_same) {
            (found.secret, found.vault) = (current.secret, current.vault);
        }
        Ok(())
    }

    async fn open_name_period(
        &self,
        directory: &Arc<Directory>,
        holding: &pb::Holding,
        context: Context<'_>,
        newer: Option<u64>,
    ) -> Result<(NamePeriod, pb::OpPlace), ClientError> {
        let (proven, entry) = (context.proven, holding.entry.as_ref().ok_or_else(wrong_answer)?);
        let found = self.connection().open_found(directory, entry, context).await?;
        // If the key was rotated, an earlier op first linked the inode.
        let first = holding.first.as_ref().or(entry.entry.as_ref()).ok_or_else(wrong_answer)?;
        let (_, began) =
            self.connection().verifier.entry_change(proven, first, found.key, &directory.vault)?;
        let is_start = (began.leaf.inode, &began.leaf.state, began.leaf.adopted_at)
            == (found.inode(), &found.entry.state, found.entry.adopted_at);
        ensure(is_start, "a history that begins with an unrelated change")?;
        ensure(holding.ended.is_some() || newer.is_none(), "a name that holds two files at once")?;
        let mut ended = None;
        if let Some(leaf) = &holding.ended {
            let (end, departure) =
                self.verify_departure(proven, (leaf, holding.ended_ms), &found, &directory.vault)?;
            // For an entry replaced before history was kept, only the start is known.
            let is_unknown = departure.how == DepartureKind::Replaced
                && proven.place(leaf)? == proven.place(first)?;
            ended = Some((newer.filter(|_| is_unknown).unwrap_or(end), departure));
        }
        let since = proven.time(first, holding.began_ms)?;
        Ok((
            NamePeriod {
                parent: Arc::clone(directory),
                found,
                began: began.sequence,
                since,
                ended,
            },
            proven.place(first)?,
        ))
    }

    /// Verifies the op that removed, moved or replaced the entry `found`, whose directory is in `vault`.
    fn verify_departure(
        &self,
        proven: &Proven,
        (leaf, time_ms): (&pb::ProvenLeaf, u64),
        found: &Found,
        vault: &Vault,
    ) -> Result<(u64, Departure), ClientError> {
        let (previous, next) =
            self.connection().verifier.entry_change(proven, leaf, found.key, vault)?;
        // In a row that predates history, the same op is given as both start and end.
        let is_migrated = next.hash == found.hash;
        ensure(
            previous == Some(found.hash) || is_migrated,
            "a part of a name's history is withheld",
        )?;
        let how = match next.leaf.state {
            EntryState::Deleted => DepartureKind::Removed,
            EntryState::Moved { .. } => DepartureKind::Moved,
            EntryState::Live => DepartureKind::Replaced,
        };
        let at = if is_migrated {
            LogTime::from_unix_ms(time_ms)
        } else {
            proven.time(leaf, time_ms)?
        };
        Ok((next.sequence, Departure { how, at, by: next.author }))
    }

    /// One page of a file's versions with their commit times, newest first. Omits versions after the revision `until`,
    /// when the file may have left `vault`.
    pub(crate) async fn heads(
        &self,
        inode: InodeId,
        vault: &Vault,
        until: Option<u64>,
        (page_size, page_token): (u32, String),
    ) -> Result<(Vec<(Checked<HeadLeaf>, LogTime)>, String), ClientError> {
        let connection = self.connection();
        let min_revision = connection.seen.revision();
        let is_current = page_token.is_empty() && until.is_none();
        let request =
            pb::ListVersionsRequest { inode: id_bytes(inode), page_size, page_token, min_revision };
        let answer =
            connection.members.list_versions(&connection.login().credentials, request).await?;
        let answer = answer.map_err(|status| ClientError::of_status(&status))?;
        let proven = connection.verifier.prove(&answer.proofs.unwrap_or_default())?;
        connection.admit_revision(answer.revision, min_revision, &answer.position).await?;
        proven.check_before(answer.revision)?;
        connection.admit_authors(&proven.ops).await?;
        let mut heads: Vec<(Checked<HeadLeaf>, LogTime)> = Vec::new();
        for version in &answer.versions {
            let leaf = version.head.as_ref().ok_or_else(wrong_answer)?;
            if proven.sequence(leaf)? >= until.unwrap_or(u64::MAX) {
                continue;
            }
            let head = connection.verifier.head(&proven, leaf, inode, vault)?;
            match heads.last() {
                Some((newer, _)) if newer.leaf.version <= head.leaf.version => {
                    return Err(ClientError::tampered("versions out of order"));
                }
                None if is_current => {
                    connection.seen.check_head(inode, head.leaf.version, answer.revision)?
                }
                _ => {}
            }
            heads.push((head, proven.time(leaf, version.log_time_ms)?));
        }
        let is_complete = heads.last().is_some_and(|(oldest, _)| oldest.leaf.version == 1);
        Ok((heads, if is_complete { String::new() } else { answer.next_page_token }))
    }

    /// One page of the trash below `directory`, which is at `path`.
    pub(crate) async fn trashed(
        &self,
        (path, mut directory): (&RemotePath, Arc<Directory>),
        replaced: bool,
        (limit, after): (u32, Option<TrashCursor>),
    ) -> Result<(Vec<TrashItem>, Option<TrashCursor>), ClientError> {
        let start = after;
        let after =
            after.map(|(since_ms, inode)| pb::TrashPlace { since_ms, inode: id_bytes(inode) });
        let query = Query::Trash(pb::TrashQuery {
            directory: id_bytes(directory.inode),
            after,
            limit,
            replaced,
        });
        let mut response = self.queries().ask(query).await?;
        let Some(Answer::Trash(answer)) = response.answers.pop() else {
            return Err(wrong_answer());
        };
        let mut items = Vec::with_capacity(answer.items.len());
        for item in &answer.items {
            let open = |directory| {
                self.open_trashed((path, directory), item, &response, answer.retention_ms)
            };
            items.extend(match open(Arc::clone(&directory)).await {
                Err(error) => {
                    directory = Box::pin(self.reopen(&directory, error)).await?;
                    open(Arc::clone(&directory)).await.map_err(withheld_key)?
                }
                item => item?,
            });
        }
        let next =
            answer.next.map(|next| inode_id(&next.inode).map(|inode| (next.since_ms, inode)));
        let next = next.transpose()?;
        ensure(is_page_ordered(start, &items, next), "a page of the trash that repeats rows")?;
        Ok((items, next))
    }

    /// Verifies and decrypts one trash item. `None` if it is inside a restricted folder that the user cannot open.
    async fn open_trashed(
        &self,
        (path, directory): (&RemotePath, Arc<Directory>),
        item: &pb::Trashed,
        response: &QueryResult,
        retention_ms: u64,
    ) -> Result<Option<TrashItem>, ClientError> {
        let root = (directory.inode, path.clone(), Secret::Directory(directory));
        let traced = self.follow_steps(root, &item.steps, response).await?;
        if traced.inodes.len() <= item.steps.len() {
            return Ok(None);
        }
        let ((parent, found), ended) =
            traced.entry.zip(item.ended.as_ref()).ok_or_else(wrong_answer)?;
        let (revision, Departure { how, at, by }) =
            self.verify_departure(&response.proven, (ended, item.since_ms), &found, &parent.vault)?;
        let (stat, kept_until) = (self.describe(&found)?, at.plus_ms(retention_ms));
        let how = if how == DepartureKind::Replaced { how } else { DepartureKind::Removed };
        Ok(Some(TrashItem { path: traced.path, stat, how, deleted: at, by, kept_until, revision }))
    }

    /// The inode's own number of the newest version that existed at `revision`.
    pub(crate) async fn newest_version(
        &self,
        inode: InodeId,
        vault: &Vault,
        revision: u64,
    ) -> Result<Option<u64>, ClientError> {
        let mut token = String::new();
        loop {
            let (heads, next) =
                self.heads(inode, vault, Some(revision), (VERSIONS_PAGE, token)).await?;
            if !heads.is_empty() || next.is_empty() {
                return Ok(heads.first().map(|(head, _)| head.leaf.version));
            }
            token = next;
        }
    }
}

/// Whether the rows of a page are in order between its two cursors: newest first, then by inode.
fn is_page_ordered(
    start: Option<TrashCursor>,
    items: &[TrashItem],
    next: Option<TrashCursor>,
) -> bool {
    let order = |(since_ms, inode): TrashCursor| (Reverse(since_ms), inode);
    let rows = items.iter().filter_map(|item| Some((item.deleted.unix_ms(), item.stat.inode?)));
    // The cursor is the last row, or a later one that the server has left out.
    let next = next.filter(|next| rows.clone().next_back() != Some(*next));
    start.into_iter().chain(rows).chain(next).map(order).is_sorted_by(|one, other| one < other)
}

/// Maximum periods examined for one path. Older ones need a point-in-time read.
pub(crate) const PERIODS_MAX: usize = 10_000;

pub(crate) const VERSIONS_PAGE: u32 = 500;
