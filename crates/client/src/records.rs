//! The access records that authors of changes relied on, fetched where they are new, and those they rest on in turn.

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_model::hash::Hash;
use coffer_model::id::InodeId;
use coffer_model::object::LeafHash;
use coffer_proto::QUERIES_PER_READ;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use crate::connection::Connection;
use crate::error::ClientError;
use crate::read::id_bytes;
use crate::verify::{KnownRecord, Proven};

/// The most records that are followed back at a time, to one that the owner has signed.
const RECORDS_MAX: usize = 1024;

/// An access record that counts at a place.
pub(crate) struct PlaceRecord {
    pub(crate) vault: InodeId,
    pub(crate) record: Arc<KnownRecord>,
    /// The record of the group that gives the user a higher role there than their own place on the list.
    pub(crate) group: Option<LeafHash>,
}

impl PlaceRecord {
    /// What a change there names.
    pub(crate) fn cited(&self) -> impl Iterator<Item = LeafHash> {
        std::iter::once(self.record.hash).chain(self.group)
    }
}

/// The record of the group by which the user has access to a vault, if a change there has to name it.
pub(crate) fn cited_group(vault: &pb::Vault) -> Result<Option<LeafHash>, ClientError> {
    if vault.cited_group.is_empty() {
        return Ok(None);
    }
    let hash = vault.cited_group.as_ref().try_into().map(Hash::from_bytes);
    let hash = hash.map_err(|_| ClientError::tampered("a leaf hash of another length"))?;
    Ok(Some(LeafHash::from_hash(hash)))
}

struct Fetched {
    hash: LeafHash,
    proven: Arc<Proven>,
    answer: pb::RecordAnswer,
}

impl Connection {
    /// The access records at a place, the nearest first, as far as anything there is shared.
    pub(crate) async fn vaults(&self, inode: InodeId) -> Result<Vec<PlaceRecord>, ClientError> {
        let query = Query::Vaults(pb::VaultsQuery { without_keys: true, inode: id_bytes(inode) });
        let mut reading = self.read(vec![query]).await?;
        let Some(Answer::Vaults(answer)) = reading.answers.pop() else {
            return Err(ClientError::tampered("another answer than was asked for"));
        };
        let mut vaults = Vec::with_capacity(answer.vaults.len());
        for vault in answer.vaults {
            let inode = InodeId::try_from(&vault.inode[..])
                .map_err(|_| ClientError::tampered("an inode id of another length"))?;
            let leaf = vault.record.as_ref();
            let leaf = leaf.ok_or_else(|| ClientError::tampered("a vault without its record"))?;
            self.verifier.admit_renewals(&reading.proven, &vault.renewals)?;
            let record = self.verifier.access_record(&reading.proven, leaf, inode)?;
            vaults.push(PlaceRecord { vault: inode, record, group: cited_group(&vault)? });
        }
        Ok(vaults)
    }

    pub(crate) async fn admit_records(&self, proven: &Proven) -> Result<(), ClientError> {
        let mut wanted = self.verifier.unknown_records(proven);
        let (mut asked, mut fetched) = (BTreeSet::new(), Vec::new());
        while !wanted.is_empty() {
            if asked.len() + wanted.len() > RECORDS_MAX {
                return Err(ClientError::tampered("an access list that rests on too many others"));
            }
            let hashes: Vec<LeafHash> = std::mem::take(&mut wanted).into_iter().collect();
            asked.extend(hashes.iter().copied());
            for some in hashes.chunks(QUERIES_PER_READ) {
                let query = |hash: &LeafHash| {
                    let hash = hash.as_hash().as_bytes().to_vec().into();
                    Query::Record(pb::RecordQuery { hash, earlier: 0 })
                };
                let reading = self.ask(some.iter().map(query).collect()).await?;
                wanted.extend(self.verifier.unknown_records(&reading.proven));
                for (hash, answer) in some.iter().zip(reading.answers) {
                    let Answer::Record(answer) = answer else {
                        return Err(ClientError::tampered("another answer than was asked for"));
                    };
                    let (hash, proven) = (*hash, Arc::clone(&reading.proven));
                    fetched.push(Fetched { hash, proven, answer });
                }
            }
            wanted.retain(|hash| !asked.contains(hash));
        }
        self.admit_fetched(fetched).await
    }

    /// Takes up records, those first that others rest on.
    async fn admit_fetched(&self, mut fetched: Vec<Fetched>) -> Result<(), ClientError> {
        while !fetched.is_empty() {
            let before = fetched.len();
            let mut left = Vec::new();
            let mut failure = None;
            for record in fetched.into_iter().rev() {
                if let Err(error) = self.admit_one(&record).await {
                    failure = Some(error);
                    left.push(record);
                }
            }
            if left.len() == before {
                return failure.map_or(Ok(()), Err);
            }
            left.reverse();
            fetched = left;
        }
        Ok(())
    }

    async fn admit_one(&self, fetched: &Fetched) -> Result<(), ClientError> {
        let pb::RecordAnswer { vault, record, replaced, .. } = &fetched.answer;
        let Some(leaf) = record else {
            // The home of who signed it, which nobody else has access to.
            self.verifier.note_no_record(fetched.hash);
            return Ok(());
        };
        let vault = InodeId::try_from(&vault[..])
            .map_err(|_| ClientError::tampered("an inode id of another length"))?;
        self.meet_owner(fetched.proven.owner(leaf, vault)?).await?;
        self.admit_sessions(&fetched.proven).await?;
        let replaced = Some(*replaced).filter(|replaced| *replaced > 0);
        let admit = || self.verifier.admit_record(&fetched.proven, leaf, vault, replaced);
        let known = match admit() {
            Ok(known) => known,
            // Somebody on the list may have renewed their keys.
            Err(_) => {
                self.prove_identities().await?;
                admit()?
            }
        };
        if known.hash != fetched.hash {
            return Err(ClientError::tampered("another access record than was asked for"));
        }
        Ok(())
    }
}
