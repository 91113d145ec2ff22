//! Builds read responses: each leaf with the signed op that set it, and read tickets. Headers and ops are deduplicated
//! per response.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::sync::Arc;

use coffer_metadata_core::Tables;
use coffer_metadata_core::query::{
    self, FoundContent, FoundEntry, FoundKey, FoundLeaf, FoundVault,
};
use coffer_metadata_core::state::OpRef;
use coffer_model::id::{ChunkId, PrincipalId};
use coffer_model::session::SessionProof;
use coffer_model::ticket::{Grant, TICKET_CHUNKS_MAX, TICKET_MS_MAX, Ticket};
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::Reason;
use coffer_service::observe::audit::AuditedAction;
use tonic::Status;

use crate::cluster::group::Group;
use crate::context::status::{invalid, store_failed};
use crate::rpc::acts;

/// Generous estimate of the encoding overhead of a leaf or entry.
const OVERHEAD_BYTES: usize = 64;
/// Maximum chunks per shared ticket. The ticket is sent with every chunk call, so larger ones do not pay off.
const SHARED_CHUNKS_MAX: usize = 128;

/// Signs tickets for one caller.
#[derive(Clone)]
pub(crate) struct TicketIssuer {
    pub(crate) group: Arc<Group>,
    pub(crate) principal: PrincipalId,
    pub(crate) proof: SessionProof,
}

/// The time up to which the caller's tickets are revoked, looked up once per response.
type VoidUntil = OnceCell<u64>;

impl TicketIssuer {
    /// Signs a ticket. Storage nodes reject a user's tickets that expire at or before their revocation time, so the
    /// expiry is set after it.
    pub(crate) fn issue(
        &self,
        tables: &impl Tables,
        void_until: &VoidUntil,
        grant: Grant,
    ) -> Result<Vec<u8>, Status> {
        let void_until = match void_until.get() {
            Some(void_until) => *void_until,
            None => {
                let found = query::void_tickets(tables, &self.principal).map_err(store_failed)?;
                *void_until.get_or_init(|| found)
            }
        };
        let expires_unix_ms = self.group.clock.unix_ms().saturating_add(TICKET_MS_MAX);
        let ticket = Ticket {
            cluster: self.group.cluster(),
            member: self.group.me,
            principal: self.principal,
            session: self.proof.key,
            grant,
            expires_unix_ms: expires_unix_ms.max(void_until.saturating_add(1)),
        };
        Ok(ticket.sign(&*self.group.identity))
    }
}

pub(crate) struct ResponseBuilder<'a, T> {
    tables: &'a T,
    issuer: &'a TicketIssuer,
    proofs: pb::Proofs,
    headers: HashMap<u64, u32>,
    ops: HashMap<OpRef, u32>,
    /// Chunks collected for the next shared ticket.
    shared: Vec<ChunkId>,
    void_until: VoidUntil,
    bytes: usize,
    read: Option<AuditedAction>,
}

impl<'a, T: Tables> ResponseBuilder<'a, T> {
    pub(crate) fn new(tables: &'a T, issuer: &'a TicketIssuer) -> Self {
        Self {
            tables,
            issuer,
            proofs: pb::Proofs::default(),
            headers: HashMap::new(),
            ops: HashMap::new(),
            shared: Vec::new(),
            void_until: VoidUntil::new(),
            bytes: 0,
            read: None,
        }
    }

    /// Approximate size of the response so far.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records a content read by path, for the audit log.
    pub(crate) fn read(&mut self, file: &FoundEntry) {
        self.read = Some(acts::read_in(&file.key.directory, vec![*file.inode.as_bytes()]));
    }

    /// Takes the audited action recorded by [`Self::read`].
    pub(crate) fn take_read(&mut self) -> Option<AuditedAction> {
        self.read.take()
    }

    /// Overrides the ticket revocation time, for reads from an older view.
    pub(crate) fn tickets_after(&mut self, void_until_ms: u64) {
        self.void_until = VoidUntil::from(void_until_ms);
    }

    pub(crate) const fn tables(&self) -> &'a T {
        self.tables
    }

    pub(crate) const fn principal(&self) -> PrincipalId {
        self.issuer.principal
    }

    pub(crate) fn into_proofs(mut self) -> Result<pb::Proofs, Status> {
        self.end_shared_ticket()?;
        Ok(self.proofs)
    }

    pub(crate) fn leaf(&mut self, found: FoundLeaf) -> Result<pb::ProvenLeaf, Status> {
        self.bytes += found.payload.len() + OVERHEAD_BYTES;
        Ok(pb::ProvenLeaf { op: self.op(found.at)?, payload: found.payload.into() })
    }

    /// Adds the proof of an op that sets no leaf.
    pub(crate) fn op_without_leaf(&mut self, at: OpRef) -> Result<pb::ProvenLeaf, Status> {
        self.bytes += OVERHEAD_BYTES;
        Ok(pb::ProvenLeaf { op: self.op(at)?, payload: bytes::Bytes::new() })
    }

    /// Adds an entry. With `share`, it may use a shared ticket.
    pub(crate) fn entry(&mut self, found: FoundEntry, share: bool) -> Result<pb::Entry, Status> {
        let attrs = found.attrs.map(|attrs| self.leaf(attrs)).transpose()?;
        let head = found.head.map(|head| self.leaf(head)).transpose()?;
        let shares = share && (1..=SHARED_CHUNKS_MAX).contains(&found.chunks.len());
        let (ticket, shared_ticket) = if shares {
            (bytes::Bytes::new(), self.shared_ticket(&found.chunks)?)
        } else {
            (self.ticket(found.chunks)?, 0)
        };
        Ok(pb::Entry {
            entry: Some(self.leaf(found.entry)?),
            attrs,
            head,
            ticket,
            shared_ticket,
            versions_before: found.versions_before,
            former_keys: self.former_keys(found.former_keys),
            vault: found.vault.map(|vault| self.vault(*vault)).transpose()?,
            pages: self.pages(found.pages),
        })
    }

    /// Adds a share, with its root key as encrypted to the caller.
    pub(crate) fn vault(&mut self, found: FoundVault) -> Result<pb::Vault, Status> {
        let keys = found.keys_of(self.tables(), self.principal()).map_err(store_failed)?;
        let (group, group_epoch) = keys.group.unzip();
        let renewals = found.renewals.into_iter().map(|leaf| self.leaf(leaf));
        let renewals = renewals.collect::<Result<_, _>>()?;
        let cited_group = keys.cited_group.map(|it| it.as_hash().as_bytes().to_vec());
        Ok(pb::Vault {
            inode: found.vault.as_bytes().to_vec().into(),
            kind: found.kind as u32,
            record: Some(self.leaf(found.record)?),
            sealed_key: keys.sealed.into(),
            former_keys: self.former_keys(found.former_keys),
            since: found.since,
            must_renew: !found.is_root_key_current,
            group: group.map_or_else(Vec::new, |group| group.as_bytes().to_vec()).into(),
            group_epoch: group_epoch.unwrap_or_default(),
            cited_group: cited_group.unwrap_or_default().into(),
            renewals,
        })
    }

    pub(crate) fn former_keys(&mut self, keys: Vec<FoundKey>) -> Vec<pb::FormerKey> {
        let key = |FoundKey { generation, key }: FoundKey| {
            self.bytes += key.sealed.len() + OVERHEAD_BYTES;
            let (sealed_under, sealed) = (key.sealed_under, key.sealed.into());
            pb::FormerKey { generation, sealed_under, sealed }
        };
        keys.into_iter().map(key).collect()
    }

    /// Adds chunks to the current shared ticket and returns its one-based index.
    fn shared_ticket(&mut self, chunks: &[ChunkId]) -> Result<u32, Status> {
        if self.shared.len() + chunks.len() > SHARED_CHUNKS_MAX {
            self.end_shared_ticket()?;
        }
        self.shared.extend_from_slice(chunks);
        Ok(index(self.proofs.tickets.len()) + 1)
    }

    fn end_shared_ticket(&mut self) -> Result<(), Status> {
        let chunks = std::mem::take(&mut self.shared);
        if !chunks.is_empty() {
            let ticket = self.ticket(chunks)?;
            self.proofs.tickets.push(ticket);
        }
        Ok(())
    }

    pub(crate) fn content(&mut self, found: FoundContent) -> Result<pb::ContentAnswer, Status> {
        Ok(pb::ContentAnswer {
            head: Some(self.leaf(found.head)?),
            ticket: self.ticket(found.chunks)?,
            pages: self.pages(found.pages),
        })
    }

    /// A ticket to read these chunks; empty if there are none.
    fn ticket(&mut self, mut chunks: Vec<ChunkId>) -> Result<bytes::Bytes, Status> {
        if chunks.is_empty() {
            return Ok(bytes::Bytes::new());
        }
        chunks.sort_unstable();
        chunks.dedup();
        if chunks.len() > TICKET_CHUNKS_MAX {
            let text = "the slot range covers too many chunks for one ticket; request fewer slots, or start at a multiple of 64";
            return Err(invalid(Reason::SlotRange, text));
        }
        let ticket = self.issuer.issue(self.tables, &self.void_until, Grant::Read { chunks })?;
        self.bytes += ticket.len();
        Ok(ticket.into())
    }

    fn pages(&mut self, pages: Vec<Vec<u8>>) -> Vec<bytes::Bytes> {
        self.bytes += pages.iter().map(|page| page.len() + OVERHEAD_BYTES).sum::<usize>();
        pages.into_iter().map(bytes::Bytes::from).collect()
    }

    fn op(&mut self, at: OpRef) -> Result<u32, Status> {
        if let Some(op) = self.ops.get(&at) {
            return Ok(*op);
        }
        let proof = query::op_proof(self.tables, at).map_err(store_failed)?;
        let next_header = index(self.proofs.headers.len());
        let header = *self.headers.entry(at.sequence).or_insert(next_header);
        if header == next_header {
            self.bytes += proof.header.len() + OVERHEAD_BYTES;
            self.proofs.headers.push(pb::SignedHeader {
                header: proof.header.into(),
                signature: proof.signature.as_bytes().to_vec().into(),
            });
        }
        self.bytes += proof.op.len() + proof.path.len() * 32 + OVERHEAD_BYTES;
        let op = index(self.proofs.ops.len());
        self.proofs.ops.push(pb::SignedOp {
            header,
            index: at.index.into(),
            op: proof.op.into(),
            path: proof.path.concat().into(),
            sequence: at.sequence,
        });
        self.ops.insert(at, op);
        Ok(op)
    }
}

fn index(length: usize) -> u32 {
    u32::try_from(length).expect("an answer is bounded far below this")
}
