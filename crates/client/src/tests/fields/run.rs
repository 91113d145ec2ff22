//! Runs one operation from the fixture's state, and compares it with the honest run.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use coffer_metadata_core::MemoryTables;
use coffer_model::id::InodeId;
use parking_lot::Mutex;

use super::fixture::{Actor, Fixture};
use super::gateway::{Call, Gateway, Hook, Server};
use super::keys::{Keys, Write};
use super::operations::{Context, Operation, Output, content};
use super::wire::Message;
use crate::local::state_dir::StateDir;
use crate::types::error::ClientError;

/// Output fields that show unsigned times, log positions and counts.
const UNSIGNED: [&str; 11] = [
    "version",
    "restored",
    "revision",
    "committed",
    "at",
    "deleted",
    "kept_until",
    "since",
    "effective",
    "versions",
    "trash",
];

/// How a run differs from the honest one without failing verification. The mildest come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    /// Verification failed, but the run went on to submit changes that the honest run also makes.
    Continues,
    /// The run failed with an error other than a verification failure.
    Fails,
    /// Rows or changes are missing.
    Omits,
    /// The output differs in [`UNSIGNED`] fields.
    Mislabels,
    /// The run submitted a different change, with the right keys, and the cluster rejected it.
    WriteRejected,
    /// The run rotated a key needlessly, for the right recipients.
    Rotates,
    /// The output differs in a signed field.
    Misreports,
    /// The cluster accepted a different change, with the right keys.
    Miswrites,
    /// The run encrypted with a key that the honest run rotates first.
    SkipsRotation,
    /// The run encrypted to a wrong recipient, or with a key that had already been replaced. Never permitted.
    Leaks,
}

#[derive(Debug)]
pub(super) struct Run {
    pub(super) output: Output,
    pub(super) writes: Vec<Write>,
    /// The number of writes before the first altered response.
    pub(super) altered_at: Option<usize>,
    /// The content that the operation stored, as an honest gateway shows it.
    stored: Vec<Option<Vec<String>>>,
}

/// Responses in the order of their last occurrence, each with the number of occurrences.
pub(super) type Transcript = Vec<(Call, Message, usize)>;

impl Fixture {
    pub(super) async fn run(
        &self,
        from: &MemoryTables,
        operation: &Operation,
        actor: Actor,
        hook: Hook,
    ) -> Run {
        self.cluster.restore(from);
        let (gateway, dir) = (Gateway::new(&self.cluster, hook), tempfile::tempdir().unwrap());
        let session =
            self.connect(actor.user, &gateway, &self.machine(actor, dir.path())).tolerant();
        let (source, target) = (self.dir.path().join("source"), dir.path().join("target"));
        let context = Context { actor, gateway: &gateway, source, target };
        let output = (operation.run)(&session, &context).await;
        let skipped =
            session.skipped().into_iter().max_by_key(ClientError::is_verification_failure);
        let output = skipped.map_or(output, Err);
        *gateway.server.lock() = Server::Stopped;

        let log = take(&mut *gateway.log.lock());
        let mut keys = None;
        let read = |it| keys.get_or_insert_with(|| self.keys.clone()).read(it);
        let writes: Vec<_> = log.submitted.iter().map(read).collect();
        let altered_at = log.altered_at.map(|at| writes[..at].iter().map(Vec::len).sum());
        let (writes, mut stored) = (writes.concat(), Vec::new());
        for file in operation.result.iter().filter(|_| output.is_ok()) {
            let session = self.connect("ada", &self.gateway, &StateDir::in_memory());
            stored.push(content(&session, &context.at(file), None).await.ok());
        }
        Run { output, writes, altered_at, stored }
    }

    /// Runs honestly, and records the responses.
    pub(super) async fn record(
        &self,
        from: &MemoryTables,
        operation: &Operation,
        actor: Actor,
    ) -> (Run, Transcript) {
        let transcript = Arc::new(Mutex::new(Transcript::new()));
        let recorded = transcript.clone();
        let hook: Hook = Box::new(move |call, response| {
            let mut recorded = recorded.lock();
            let earlier = recorded.iter().position(|(it, ..)| it == call);
            let count = earlier.map_or(0, |at| recorded.remove(at).2);
            recorded.push((call.clone(), response(), count + 1));
            None
        });
        let run = self.run(from, operation, actor, hook).await;
        (run, take(&mut transcript.lock()))
    }
}

impl Run {
    fn is_detected(&self) -> bool {
        self.output.as_ref().is_err_and(ClientError::is_verification_failure)
    }

    /// Whether verification failed, and nothing was submitted after the altered response.
    pub(super) fn is_rejected(&self) -> bool {
        self.is_detected() && self.altered_at == Some(self.writes.len())
    }

    /// The worst difference from the honest run. `None` if they match or the response was rejected.
    pub(super) fn effect(&self, honest: &Self, keys: &Keys) -> Option<Effect> {
        if self.is_rejected() {
            return None;
        }
        let writes = self.writes.iter().filter_map(|write| honest.effect_of(write, keys));
        writes.chain(self.effect_on_output(honest)).max()
    }

    fn effect_on_output(&self, honest: &Self) -> Option<Effect> {
        let (Ok(rows), Ok(expected)) = (&self.output, &honest.output) else {
            return Some(if self.is_detected() { Effect::Continues } else { Effect::Fails });
        };
        let accepted = |run: &Self| run.writes.iter().filter(|write| write.is_accepted).count();
        let masked = |rows: &[String]| rows.iter().map(|row| mask(row)).collect::<Vec<_>>();
        if self.stored != honest.stored && accepted(self) > 0 {
            Some(Effect::Miswrites)
        } else if !is_submultiset(&masked(rows), &masked(expected)) {
            Some(Effect::Misreports)
        } else if !is_submultiset(rows, expected) {
            Some(Effect::Mislabels)
        } else {
            (rows.len() < expected.len() || accepted(self) < accepted(honest))
                .then_some(Effect::Omits)
        }
    }

    /// Classifies a write from an altered run by comparing it with this honest run.
    fn effect_of(&self, write: &Write, keys: &Keys) -> Option<Effect> {
        let is_same = |it: &Write| (&it.text, &it.grants) == (&write.text, &write.grants);
        let grants: BTreeSet<_> =
            self.writes.iter().map(|it| &it.grants).chain(keys.grants.values()).flatten().collect();
        let mut oldest = BTreeMap::new();
        for &(inode, generation) in self.writes.iter().flat_map(|it| &it.uses) {
            let known = oldest.entry(inode).or_insert(generation);
            *known = generation.min(*known);
        }
        let is_older = |than: &BTreeMap<InodeId, u32>| {
            write.uses.iter().any(|(inode, it)| Some(it) < than.get(inode))
        };
        let is_rotation = write.text.starts_with("rekey") || write.text.starts_with("renew");
        if write.uses_wrong_key
            || is_older(&keys.initial)
            || !write.grants.iter().all(|it| grants.contains(it))
        {
            Some(Effect::Leaks)
        } else if is_older(&oldest) {
            Some(Effect::SkipsRotation)
        } else if self.writes.iter().any(is_same) {
            None
        } else if !write.is_accepted {
            Some(Effect::WriteRejected)
        } else {
            Some(if is_rotation { Effect::Rotates } else { Effect::Miswrites })
        }
    }
}

/// Whether no row occurs more often than expected.
fn is_submultiset(rows: &[String], expected: &[String]) -> bool {
    let count = |rows: &[String], row| rows.iter().filter(|it| *it == row).count();
    rows.iter().all(|row| count(rows, row) <= count(expected, row))
}

/// Removes the digits from the values of [`UNSIGNED`] fields.
fn mask(row: &str) -> String {
    let mut is_unsigned = false;
    let word = |word: &str| {
        if let Some(field) = word.strip_suffix(':') {
            is_unsigned = UNSIGNED.contains(&field);
        }
        word.replace(|it: char| is_unsigned && it.is_ascii_digit(), "")
    };
    row.split(' ').map(word).collect()
}
