//! Verifies the signed ops that accompany an answer.

use bytes::Bytes;
use coffer_model::bundle::{NOT_AFTER_MS_MAX, OpProof, ProvenOp};
use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, NameTag, PrincipalId};
use coffer_model::object::{EntryState, Leaf, Object};
use coffer_model::signing::Signature;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;

use super::{Verifier, ensure};
use crate::types::error::ClientError;

/// The ops of one answer, each verified against the key in its header. The owner of that key is not yet checked.
pub(crate) struct Proven {
    pub(super) ops: Vec<ProvenOp>,
    /// The ops' log positions (unverified).
    places: Vec<pb::OpPlace>,
    /// Read tickets that several entries of the response share.
    tickets: Vec<Bytes>,
}

impl Verifier {
    /// Verifies the signatures and Merkle paths of all ops in an answer.
    pub(super) fn prove(&self, proofs: &pb::Proofs) -> Result<Proven, ClientError> {
        let ops = proofs.ops.iter().map(|op| self.prove_op(proofs, op));
        Ok(Proven {
            ops: ops.collect::<Result<_, _>>()?,
            places: proofs
                .ops
                .iter()
                .map(|op| pb::OpPlace { sequence: op.sequence, index: op.index })
                .collect(),
            tickets: proofs.tickets.clone(),
        })
    }

    fn prove_op(&self, proofs: &pb::Proofs, op: &pb::SignedOp) -> Result<ProvenOp, ClientError> {
        let malformed = || ClientError::tampered("the proofs of an answer are malformed");
        let index = usize::try_from(op.header).map_err(|_| malformed())?;
        let header = proofs.headers.get(index).ok_or_else(malformed)?;
        let signature = header.signature.as_ref().try_into().map_err(|_| malformed())?;
        let (path, rest) = op.path.as_chunks::<32>();
        if !rest.is_empty() {
            return Err(malformed());
        }
        let proof = OpProof {
            header: header.header.to_vec(),
            signature: Signature::from_bytes(signature),
            index: u16::try_from(op.index).map_err(|_| malformed())?,
            op: op.op.to_vec(),
            path: path.to_vec(),
        };
        let signed = [header.header.as_ref(), header.signature.as_ref()].concat();
        let key = Hash::of("coffer/v1/client/known-header", &signed);
        let is_cached = self.headers.get(&key).is_some();
        let proven = proof.verify(&self.cluster, |_, _| is_cached)?;
        if !is_cached {
            self.headers.insert(key, ());
        }
        Ok(proven.into_inner())
    }
}

impl Proven {
    /// Checks that no op is placed after the revision of its answer.
    pub(super) fn check_before(&self, revision: u64) -> Result<(), ClientError> {
        ensure(
            self.places.iter().all(|place| place.sequence < revision),
            "an op that is later than its answer",
        )
    }

    /// Checks the server-reported time of an op against the op's signed validity window, and returns it.
    pub(super) fn time(&self, leaf: &pb::ProvenLeaf, ms: u64) -> Result<LogTime, ClientError> {
        let (op, time) = (self.op(leaf)?, LogTime::from_unix_ms(ms));
        ensure(
            (earliest(op)..=op.header.not_after).contains(&time),
            "a time at which the op was not valid",
        )?;
        Ok(time)
    }

    /// The home owner named in an access record. Does not check the record's author.
    pub(super) fn owner(
        &self,
        leaf: &pb::ProvenLeaf,
        vault: InodeId,
    ) -> Result<PrincipalId, ClientError> {
        match self.op(leaf)?.leaf(&Object::Vault(vault))?.leaf {
            Leaf::Access(access) => Ok(access.owner),
            _ => Err(ClientError::tampered("another object than was asked for")),
        }
    }

    /// A ticket that entries of the answer share, by its 1-based index.
    pub(super) fn shared_ticket(&self, number: u32) -> Result<Bytes, ClientError> {
        let index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        index
            .and_then(|index| self.tickets.get(index).cloned())
            .ok_or_else(|| ClientError::tampered("an entry names a ticket that its answer lacks"))
    }

    /// The log position of the op that set a leaf (unverified).
    pub(super) fn place(&self, leaf: &pb::ProvenLeaf) -> Result<pb::OpPlace, ClientError> {
        let index = usize::try_from(leaf.op).ok();
        index
            .and_then(|index| self.places.get(index).copied())
            .ok_or_else(|| ClientError::tampered("an answer names an op that it does not carry"))
    }

    /// The log sequence of the bundle that set a leaf.
    pub(super) fn sequence(&self, leaf: &pb::ProvenLeaf) -> Result<u64, ClientError> {
        Ok(self.place(leaf)?.sequence)
    }

    pub(super) fn op(&self, leaf: &pb::ProvenLeaf) -> Result<&ProvenOp, ClientError> {
        let index = usize::try_from(leaf.op).ok();
        index
            .and_then(|index| self.ops.get(index))
            .ok_or_else(|| ClientError::tampered("an answer names an op that it does not carry"))
    }

    /// The tag under which an op of a listing sets an entry of `directory`. A rename sets two entries
    /// of one directory, of which only one is live.
    pub(super) fn entry_tag(
        &self,
        leaf: &pb::ProvenLeaf,
        directory: InodeId,
    ) -> Result<NameTag, ClientError> {
        let mut tags = self.op(leaf)?.op.changes().into_iter().filter_map(|change| {
            match (change.object, change.leaf) {
                (Object::Entry(key), Leaf::Entry(entry))
                    if key.directory == directory
                        && !matches!(entry.state, EntryState::Moved { .. }) =>
                {
                    Some(key.tag)
                }
                _ => None,
            }
        });
        tags.next().ok_or_else(|| ClientError::tampered("a listing names another directory"))
    }
}

/// The earliest log time at which an op can have been applied. Before that, its bundle would have been rejected.
pub(super) fn earliest(op: &ProvenOp) -> LogTime {
    let ms = op.header.not_after.unix_ms().saturating_sub(NOT_AFTER_MS_MAX);
    LogTime::from_unix_ms(ms)
}
