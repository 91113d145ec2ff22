//! Fetches and verifies what an op depends on: its author's session, and the chain of access records that it
//! references, back to one that the home's owner signed or that this machine has verified before.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coffer_model::bundle::ProvenOp;
use coffer_model::id::InodeId;
use coffer_model::object::{LeafHash, Object};
use coffer_model::session::CertificateHash;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;
use coffer_proto::{EARLIER_RECORDS_MAX, QUERIES_PER_READ, v1 as pb};

use super::proofs::Proven;
use super::query::object_query;
use super::{KnownRecord, inode_id, wrong_answer};
use crate::metadata::connection::Connection;
use crate::types::error::ClientError;

/// Memory limit for one chain of access records: about half a million records of a small group.
const HISTORY_BYTES_MAX: usize = 1 << 30;
/// Estimated memory per record, excluding its member list.
const RECORD_BYTES: usize = 2048;
/// Access records requested per call. Each may have a 64 KiB member list.
const RECORDS_PER_READ: usize = 16;
/// Every nth access record of a chain is saved as a checkpoint, because old files reference old records.
const CHECKPOINT_INTERVAL: usize = 64;

/// An access record that is fetched but not yet verified.
struct UnverifiedRecord {
    proven: Arc<Proven>,
    vault: InodeId,
    leaf: pb::ProvenLeaf,
    replaced: Option<u64>,
}

type Verified = BTreeMap<LeafHash, Arc<KnownRecord>>;
type Sessions = BTreeMap<CertificateHash, (Arc<Proven>, pb::ProvenLeaf)>;

impl Connection {
    /// Fetches and verifies the records and sessions that these ops depend on, unless they are known.
    pub(super) async fn admit_authors(&self, ops: &[ProvenOp]) -> Result<(), ClientError> {
        let verifier = &self.verifier;
        let mut wanted: BTreeSet<LeafHash> =
            ops.iter().flat_map(|op| verifier.prerequisites(op)).copied().collect();
        wanted.retain(|hash| verifier.records.get(hash).is_none());
        if !wanted.is_empty() {
            Box::pin(self.admit_records(&wanted)).await?;
        }
        let unknown = ops.iter().filter_map(|op| self.needed_session(op)).collect();
        for (hash, session) in &self.fetch_sessions(unknown).await? {
            self.admit_session(*hash, session).await?;
        }
        Ok(())
    }

    async fn admit_records(&self, wanted: &BTreeSet<LeafHash>) -> Result<(), ClientError> {
        let (history, mut verified) = self.fetch_history(wanted).await?;
        let session_of = |it: &UnverifiedRecord| self.needed_session(it.proven.op(&it.leaf).ok()?);
        let sessions = self.fetch_sessions(history.iter().filter_map(session_of).collect()).await?;
        let mut wanted_records = Vec::new();
        for (number, UnverifiedRecord { proven, vault, leaf, replaced }) in (1..).zip(&history) {
            let op = proven.op(leaf)?;
            self.fetch_owner(proven.owner(leaf, *vault)?).await?;
            // The author's identity is known by now, from the earlier records.
            if let Some(hash) = self.needed_session(op) {
                let evicted = (!sessions.contains_key(&hash)).then_some(hash);
                let evicted = self.fetch_sessions(evicted.into_iter().collect()).await?;
                let session = sessions.get(&hash).or(evicted.get(&hash));
                self.admit_session(hash, session.ok_or_else(wrong_answer)?).await?;
            }
            let verify = || {
                self.verifier.verify_record(proven, leaf, *vault, *replaced, |hash| {
                    verified.get(hash).cloned()
                })
            };
            let record = match verify() {
                Ok(record) => record,
                // The list's members may have rotated their keys.
                Err(_) => {
                    self.refresh_identities().await?;
                    verify()?
                }
            };
            if wanted.contains(&record.hash) {
                wanted_records.push((op, Arc::clone(&record)));
            } else if number % CHECKPOINT_INTERVAL == 0 {
                self.verifier.remember_record(op, &record);
            }
            verified.insert(record.hash, record);
        }
        for (op, record) in wanted_records {
            self.verifier.remember_record(op, &record);
        }
        Ok(())
    }

    /// Returns the wanted records and their unverified dependencies, oldest first, and the verified records at which
    /// the chain ends.
    async fn fetch_history(
        &self,
        wanted: &BTreeSet<LeafHash>,
    ) -> Result<(Vec<UnverifiedRecord>, Verified), ClientError> {
        let (mut history, mut verified, mut bytes) = (Vec::new(), Verified::new(), 0);
        let (mut queue, mut seen) = (Vec::from_iter(wanted.iter().copied()), wanted.clone());
        let mut fetched: BTreeMap<LeafHash, UnverifiedRecord> = BTreeMap::new();
        loop {
            let mut missing = Vec::new();
            while let Some(hash) = queue.pop() {
                if let Some(known) = self.verifier.records.get(&hash) {
                    verified.extend(known.map(|known| (hash, known)));
                } else if let Some(record) = fetched.remove(&hash) {
                    let cited = self.verifier.prerequisites(record.proven.op(&record.leaf)?);
                    queue.extend(cited.iter().filter(|hash| seen.insert(**hash)));
                    history.push(record);
                } else {
                    missing.push(hash);
                }
            }
            if missing.is_empty() {
                history.sort_by_key(|record| record.proven.sequence(&record.leaf).ok());
                return Ok((history, verified));
            }
            // Prefetch more records as the chain grows.
            let prefetch_count =
                (history.len() * 4).min(EARLIER_RECORDS_MAX as usize) / missing.len();
            for batch in missing.chunks(RECORDS_PER_READ) {
                for (hash, record) in self.fetch_records(batch, prefetch_count).await? {
                    bytes += RECORD_BYTES + record.leaf.payload.len();
                    fetched.insert(hash, record);
                }
                if bytes > HISTORY_BYTES_MAX {
                    let what = "verifying more than 1 GiB of access records at once".to_owned();
                    return Err(ClientError::Unsupported { what });
                }
            }
            for hash in missing {
                if fetched.contains_key(&hash) {
                    queue.push(hash);
                } else {
                    // Record it as absent, which is normal for the author's own home. If a server withheld it, the op
                    // that references it fails verification.
                    self.verifier.records.insert(hash, None);
                }
            }
        }
    }

    /// Fetches records, keyed by the hash of their actual content rather than the requested one.
    async fn fetch_records(
        &self,
        hashes: &[LeafHash],
        earlier: usize,
    ) -> Result<Vec<(LeafHash, UnverifiedRecord)>, ClientError> {
        let earlier = u32::try_from(earlier).unwrap_or_default();
        let query = |hash: &LeafHash| {
            Query::Record(pb::RecordQuery {
                hash: hash.as_hash().as_bytes().to_vec().into(),
                earlier,
            })
        };
        let response = self.ask(hashes.iter().map(query).collect()).await?;
        let mut records = Vec::new();
        for answer in response.answers {
            let Answer::Record(mut answer) = answer else { return Err(wrong_answer()) };
            for answer in std::mem::take(&mut answer.earlier).into_iter().chain([answer]) {
                let Some(leaf) = answer.record else { continue };
                let (proven, vault) = (Arc::clone(&response.proven), inode_id(&answer.vault)?);
                let hash = proven.op(&leaf)?.leaf(&Object::Vault(vault))?.hash;
                let replaced = Some(answer.replaced).filter(|replaced| *replaced > 0);
                records.push((hash, UnverifiedRecord { proven, vault, leaf, replaced }));
            }
        }
        Ok(records)
    }

    fn needed_session(&self, op: &ProvenOp) -> Option<CertificateHash> {
        self.verifier.unknown_session(op).filter(|_| !self.verifier.is_checkpoint(op))
    }

    async fn fetch_sessions(
        &self,
        hashes: BTreeSet<CertificateHash>,
    ) -> Result<Sessions, ClientError> {
        let mut sessions = Sessions::new();
        for batch in Vec::from_iter(hashes).chunks(QUERIES_PER_READ) {
            let queries = batch.iter().map(|hash| object_query(&Object::Session(*hash))).collect();
            let response = self.ask(queries).await?;
            for (hash, answer) in batch.iter().zip(response.answers) {
                let Answer::Object(pb::ObjectAnswer { leaf: Some(leaf) }) = answer else {
                    return Err(ClientError::tampered("the session that signed an op is withheld"));
                };
                sessions.insert(*hash, (Arc::clone(&response.proven), leaf));
            }
        }
        Ok(sessions)
    }

    /// Verifies and caches a session. One that fails stays unknown, so everything that it signed is rejected.
    async fn admit_session(
        &self,
        hash: CertificateHash,
        (proven, leaf): &(Arc<Proven>, pb::ProvenLeaf),
    ) -> Result<(), ClientError> {
        if self.verifier.admit_session(hash, proven, leaf).is_err() {
            // The author may have rotated their keys.
            self.refresh_identities().await?;
            if let Err(error) = self.verifier.admit_session(hash, proven, leaf) {
                tracing::debug!(%error, "cannot verify a session");
            }
        }
        Ok(())
    }
}
