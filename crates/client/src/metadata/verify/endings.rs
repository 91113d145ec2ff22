//! Searches the log for the ops that removed, moved or replaced directory entries. These ops survive a purge.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coffer_model::id::{InodeId, NameTag, PrincipalId};
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, LeafHash, Object};
use coffer_model::op::Op;
use coffer_model::retention::{PurgeParts, PurgeTarget};
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use super::{Checked, ensure, id_bytes, wrong_answer};
use crate::metadata::Metadata;
use crate::metadata::inode::Directory;
use crate::types::error::ClientError;
use crate::types::stat::{Departure, DepartureKind};

/// The verified ops that removed, moved, replaced or purged the searched entries.
#[derive(Default)]
pub(crate) struct Endings {
    /// Each replacing leaf, by the hash of the leaf that it replaced.
    pub(crate) replaced: BTreeMap<LeafHash, (Checked<EntryLeaf>, Departure)>,
    /// Purge requests. The caller must check that each author owns the target.
    pub(crate) purges: Vec<SignedPurge>,
}

/// A verified purge request.
pub(crate) struct SignedPurge {
    pub(crate) target: PurgeTarget,
    pub(crate) parts: PurgeParts,
    pub(crate) author: PrincipalId,
    pub(crate) at: LogTime,
}

impl Metadata {
    /// Whether a file or directory has been purged completely.
    pub(crate) async fn is_purged(&self, inode: InodeId) -> Result<bool, ClientError> {
        let query = Query::Whereabouts(pb::WhereaboutsQuery { inode: id_bytes(inode) });
        match self.queries().ask(query).await {
            Ok(_) | Err(ClientError::Denied { .. }) => Ok(false),
            Err(ClientError::NotFound { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Searches the log from the sequence `from` for the ops that replaced the entries with these leaf hashes.
    pub(crate) async fn endings(
        &self,
        entries: &BTreeMap<LeafHash, (Arc<Directory>, NameTag)>,
        mut from: u64,
    ) -> Result<Endings, ClientError> {
        let known =
            |(leaf, (directory, _)): (&LeafHash, &(Arc<Directory>, NameTag))| pb::KnownEntry {
                directory: id_bytes(directory.inode),
                leaf: Bytes::copy_from_slice(leaf.as_hash().as_bytes()),
            };
        let (verifier, mut endings) = (&self.connection().verifier, Endings::default());
        loop {
            let query = pb::EndingsQuery { entries: entries.iter().map(known).collect(), from };
            let mut response = self.connection().read(vec![Query::Endings(query)]).await?;
            let Some(Answer::Endings(answer)) = response.answers.pop() else {
                return Err(wrong_answer());
            };
            for pb::RetentionOp { op, log_time_ms } in &answer.ops {
                let leaf = op.as_ref().ok_or_else(wrong_answer)?;
                let (proven, at) =
                    (response.proven.op(leaf)?, response.proven.time(leaf, *log_time_ms)?);
                if let Op::RequestPurge { target, parts } = proven.op {
                    verifier.check_author(proven)?;
                    let author = proven.header.principal;
                    endings.purges.push(SignedPurge { target, parts, author, at });
                    continue;
                }
                let mut is_related = false;
                for change in proven.op.changes() {
                    let Some((replaced, (directory, tag))) =
                        change.expected.and_then(|it| entries.get_key_value(&it))
                    else {
                        continue;
                    };
                    let key = EntryKey { directory: directory.inode, tag: *tag };
                    ensure(change.object == Object::Entry(key), "a change of a different name")?;
                    let (_, successor) =
                        verifier.entry_change(&response.proven, leaf, key, &directory.vault)?;
                    let how = match successor.leaf.state {
                        EntryState::Deleted => DepartureKind::Removed,
                        EntryState::Moved { .. } => DepartureKind::Moved,
                        EntryState::Live => DepartureKind::Replaced,
                    };
                    let departure = Departure { how, at, by: successor.author };
                    endings.replaced.insert(*replaced, (successor, departure));
                    is_related = true;
                }
                ensure(is_related, "an unrelated op as the end of a name")?;
            }
            if answer.next == 0 {
                return Ok(endings);
            }
            ensure(
                (from + 1..=response.revision).contains(&answer.next),
                "a search that does not advance",
            )?;
            from = answer.next;
        }
    }
}
