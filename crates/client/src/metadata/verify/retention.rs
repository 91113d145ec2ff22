//! Verifies queries for retention rules, purge requests and the size of history.

use bytes::Bytes;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::op::Op;
use coffer_model::retention::PurgeTarget;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use super::{ensure, id_bytes, inode_id, wrong_answer};
use crate::metadata::Metadata;
use crate::types::error::ClientError;

/// A signed op that set a retention rule or requested a purge. Its effective time, and whether it still applies, are
/// unverified.
pub(crate) struct RetentionOp {
    pub(crate) op: Op,
    pub(crate) author: PrincipalId,
    pub(crate) effective: LogTime,
}

/// The history size of one page of a directory's items (unverified).
pub(crate) struct SizePage {
    pub(crate) version_bytes: u64,
    pub(crate) trash_bytes: u64,
    pub(crate) directories: Vec<InodeId>,
    pub(crate) deleted_directories: Vec<InodeId>,
    /// The cursor of the next page; empty after the last.
    pub(crate) next: Bytes,
}

impl Metadata {
    /// The ops behind a home's purge requests and rules. The caller checks that their directories are in that home.
    pub(crate) async fn retention_ops(
        &self,
        home: InodeId,
    ) -> Result<Vec<RetentionOp>, ClientError> {
        let (mut ops, mut after) = (Vec::new(), Bytes::new());
        loop {
            let query = pb::RetentionQuery { home: id_bytes(home), after: after.clone() };
            let mut response = self.queries().ask(Query::Retention(query)).await?;
            let Some(Answer::Retention(answer)) = response.answers.pop() else {
                return Err(wrong_answer());
            };
            for pb::RetentionOp { op, log_time_ms } in &answer.ops {
                let leaf = op.as_ref().ok_or_else(wrong_answer)?;
                let proven = response.proven.op(leaf)?;
                self.connection().verifier.check_author(proven)?;
                let author = proven.header.principal;
                ensure(
                    matches!(proven.op, Op::SetRetention { .. } | Op::RequestPurge { .. }),
                    "an unrelated op as a rule",
                )?;
                ensure(
                    home != self.home() || author == self.principal(),
                    "another user's rule for your home",
                )?;
                let effective = response.proven.time(leaf, *log_time_ms)?.plus_ms(answer.hold_ms);
                ops.push(RetentionOp { op: proven.op.clone(), author, effective });
            }
            if answer.next.is_empty() {
                return Ok(ops);
            }
            ensure(answer.next > after, "a page of rules that repeats rows")?;
            after = answer.next;
        }
    }

    /// Measures one page of the items directly in a target.
    pub(crate) async fn history_size(
        &self,
        target: PurgeTarget,
        after: Bytes,
    ) -> Result<SizePage, ClientError> {
        let tag = target.tag.map(|tag| Bytes::copy_from_slice(tag.as_bytes())).unwrap_or_default();
        let query = pb::HistorySizeQuery {
            directory: id_bytes(target.directory),
            tag,
            after: after.clone(),
        };
        let Some(Answer::HistorySize(answer)) =
            self.queries().ask(Query::HistorySize(query)).await?.answers.pop()
        else {
            return Err(wrong_answer());
        };
        ensure(answer.next.is_empty() || answer.next > after, "a page of sizes that repeats rows")?;
        let inodes = |ids: &[Bytes]| ids.iter().map(|id| inode_id(id)).collect::<Result<_, _>>();
        Ok(SizePage {
            version_bytes: answer.version_bytes,
            trash_bytes: answer.trash_bytes,
            directories: inodes(&answer.directories)?,
            deleted_directories: inodes(&answer.deleted_directories)?,
            next: answer.next,
        })
    }
}
