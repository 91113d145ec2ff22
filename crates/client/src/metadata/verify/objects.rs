//! Fetches and verifies single objects by key.

use bytes::Bytes;
use coffer_model::bundle::Outcomes;
use coffer_model::encoding::decode;
use coffer_model::id::{InodeId, RequestId};
use coffer_model::object::{
    AttrsLeaf, HeadLeaf, Leaf, Object, SessionLeaf, StagedKey, StagedLeaf, VaultLeaf,
};
use coffer_model::session::CertificateHash;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use super::members::Members;
use super::query::object_query;
use super::{Checked, Vault, Verifier, ensure, id_bytes, wrong_answer};
use crate::metadata::Metadata;
use crate::transport::Credentials;
use crate::types::error::ClientError;

/// Manifest pages, which are checked against the signed root as they are read, and a ticket for their chunks.
pub(crate) struct Pages {
    pub(crate) pages: Vec<Bytes>,
    pub(crate) ticket: Bytes,
}

impl Metadata {
    /// The current attributes of an inode in `vault`.
    pub(crate) async fn attrs_of(
        &self,
        inode: InodeId,
        vault: &Vault,
    ) -> Result<Checked<AttrsLeaf>, ClientError> {
        let (proven, leaf) =
            self.queries().ask(object_query(&Object::Attrs(inode))).await?.into_object()?;
        let leaf = leaf.ok_or_else(|| ClientError::tampered("attributes are withheld"))?;
        self.connection().verifier.attrs(&proven, &leaf, inode, vault)
    }

    /// A version of a file in `vault` (0: the current one), with the pages of its first `to_slot` slots.
    pub(crate) async fn head_of(
        &self,
        inode: InodeId,
        vault: &Vault,
        version: u64,
        to_slot: u64,
    ) -> Result<Option<(Checked<HeadLeaf>, Pages)>, ClientError> {
        let query = pb::ContentQuery { inode: id_bytes(inode), version, from_slot: 0, to_slot };
        let mut response = self.queries().ask(Query::Content(query)).await?;
        let Some(Answer::Content(pb::ContentAnswer { head, pages, ticket })) =
            response.answers.pop()
        else {
            return Err(wrong_answer());
        };
        let Some(head) = head else { return Ok(None) };
        let head = self.connection().verifier.head(&response.proven, &head, inode, vault)?;
        match version {
            0 => self.connection().seen.check_head(inode, head.leaf.version, response.revision)?,
            _ => ensure(head.leaf.version == version, "a different version than was requested")?,
        }
        Ok(Some((head, Pages { pages, ticket })))
    }

    /// The pages of a range of slots of a verified version.
    pub(crate) async fn pages(
        &self,
        (inode, version): (InodeId, u64),
        from_slot: u64,
        to_slot: u64,
    ) -> Result<Pages, ClientError> {
        let inode = id_bytes(inode);
        let query = Query::Content(pb::ContentQuery { inode, version, from_slot, to_slot });
        match self.queries().ask(query).await?.answers.pop() {
            Some(Answer::Content(pb::ContentAnswer { pages, ticket, .. })) => {
                Ok(Pages { pages, ticket })
            }
            _ => Err(wrong_answer()),
        }
    }

    /// Fetches the staged (uncommitted) version of a multi-part upload.
    pub(crate) async fn staged(
        &self,
        key: StagedKey,
        vault: &Vault,
    ) -> Result<Option<Checked<StagedLeaf>>, ClientError> {
        let (proven, leaf) =
            self.queries().ask(object_query(&Object::Staged(key))).await?.into_object()?;
        leaf.map(|leaf| self.connection().verifier.staged(&proven, &leaf, key, vault)).transpose()
    }

    /// Fetches a session, and checks that its certificate has the requested hash.
    pub(crate) async fn session_leaf(
        &self,
        id: CertificateHash,
    ) -> Result<Option<SessionLeaf>, ClientError> {
        let (proven, leaf) =
            self.queries().ask(object_query(&Object::Session(id))).await?.into_object()?;
        let Some(leaf) = leaf else { return Ok(None) };
        match proven.op(&leaf)?.leaf(&Object::Session(id))?.leaf {
            Leaf::Session(session) if session.certificate.certificate.hash() == id => {
                Ok(Some(session))
            }
            _ => Err(wrong_answer()),
        }
    }

    /// The outcomes of an earlier request and the revision after it, if the cluster still has them (unverified).
    pub(crate) async fn outcomes_of(
        &self,
        id: RequestId,
    ) -> Result<Option<(Outcomes, u64)>, ClientError> {
        let query = Query::Request(pb::RequestQuery { request: id.as_bytes().to_vec().into() });
        let Some(Answer::Request(answer)) = self.queries().ask(query).await?.answers.pop() else {
            return Err(wrong_answer());
        };
        let Some(outcomes) = answer.outcomes else { return Ok(None) };
        Ok(Some((decode("outcomes", &outcomes)?, answer.revision)))
    }
}

impl Verifier {
    /// The access list of the user's own home, for a session that is being opened.
    pub(crate) async fn fetch_own_vault(
        &self,
        members: &Members,
        credentials: &Credentials,
        home: InodeId,
    ) -> Result<Checked<VaultLeaf>, ClientError> {
        let queries = vec![pb::Query { query: Some(object_query(&Object::Vault(home))) }];
        let answer =
            members.read(credentials, pb::ReadRequest { queries, min_revision: 0 }).await?;
        let mut answer = answer.map_err(|status| ClientError::of_status(&status))?;
        let proven = self.prove(&answer.proofs.unwrap_or_default())?;
        match answer.answers.pop().and_then(|answer| answer.answer) {
            Some(Answer::Object(pb::ObjectAnswer { leaf: Some(leaf) })) => {
                self.own_vault(&proven, &leaf, home, self.own)
            }
            _ => Err(ClientError::tampered("the access list of your home is withheld")),
        }
    }
}
