//! A member's signature on what it did or returned outside the replicated state: alert settings, audit events and
//! OPAQUE registrations. It stops a gateway from inventing, altering or replaying the response. See `docs/formats/answers.md`.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::audit::{AlertAction, EventQuery};
use crate::encoding::encode;
use crate::id::{ClusterId, InodeId, MemberId};
use crate::signing::{Domain, PublicKey, Signature, Signer};

/// Chosen at random by the caller, for each request.
pub type Nonce = [u8; 16];
/// The nonce of a registration, whose blinded request is random itself.
pub const REGISTRATION_NONCE: Nonce = [0; 16];

/// What a member acknowledges.
#[derive(BorshSerialize)]
pub enum Acknowledged<'a> {
    /// A majority of the members has saved an administrator's change of the alert settings.
    Alert(&'a AlertAction),
    /// A majority of the members has saved this file as a decoy.
    Decoy(InodeId),
    /// The member's audit log has this page for the query.
    Events {
        query: &'a EventQuery,
        events: &'a [String],
        next_page_token: &'a str,
        expired_before_ms: u64,
    },
    /// The cluster's OPAQUE response for a new password.
    Registration {
        name: &'a str,
        request: &'a [u8],
        own_credential: bool,
        response: &'a [u8],
        credential: &'a [u8],
    },
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Acknowledgement {
    pub member: MemberId,
    signature: Signature,
}

impl Acknowledgement {
    pub fn sign(
        cluster: &ClusterId,
        (member, key): (MemberId, &dyn Signer),
        nonce: &Nonce,
        subject: &Acknowledged<'_>,
    ) -> Self {
        let bytes = encode(&(member, nonce, subject));
        Self { member, signature: key.sign(Domain::Acknowledgement, cluster, &bytes) }
    }

    pub fn is_signed_by(
        &self,
        cluster: &ClusterId,
        key: &PublicKey,
        nonce: &Nonce,
        subject: &Acknowledged<'_>,
    ) -> bool {
        let bytes = encode(&(self.member, nonce, subject));
        key.verify(Domain::Acknowledgement, cluster, &bytes, &self.signature).is_ok()
    }
}
