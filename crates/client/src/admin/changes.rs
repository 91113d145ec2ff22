//! Submits descriptors, orders and layouts. The response to a submission is unsigned, so it decides nothing: a change
//! succeeds if a signed answer shows it afterwards, even if the response was lost.

use std::time::Duration;

use coffer_model::descriptor::{Descriptor, SignedDescriptor};
use coffer_model::encoding::{decode, encode};
use coffer_model::layout::Layout;
use coffer_model::proposal::{Proposal, Signed};
use coffer_model::recovery::Recovery;
use coffer_model::signing::Signer;
use coffer_proto::v1 as pb;
use coffer_proto::v1::inquiry_request::Subject;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::Administration;
use crate::transport::Transport;
use crate::types::error::ClientError;
use crate::util::boxed;

/// How long the confirmation of a descriptor is retried. The members may elect a new leader, or restart after a recovery.
const CONFIRM_FOR: Duration = Duration::from_secs(60);
const CONFIRM_EVERY: Duration = Duration::from_millis(500);
const UNKNOWN_OUTCOME: &str =
    "the change may have been applied; repeat the command, or check with `coffer status`";

/// Who is affected by a user's suspension, according to the server (unverified).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Affected {
    /// Users and groups that have shared something with the user.
    pub shared_by: Vec<String>,
    /// Groups that are left without an admin who can log in.
    pub groups_without_admin: Vec<String>,
}

/// What the signed state says of a submitted change.
enum Effect {
    Applied,
    /// Another record has taken its number, or has already undone it.
    Superseded,
    Absent,
}

impl Effect {
    const fn of(is_applied: bool, is_number_used: bool) -> Self {
        match (is_applied, is_number_used) {
            (true, _) => Self::Applied,
            (false, true) => Self::Superseded,
            (false, false) => Self::Absent,
        }
    }
}

impl Administration {
    /// Submits a proposal that has a quorum of signatures. If it suspends a user, returns who is affected.
    #[boxed]
    pub async fn submit(&mut self, proposal: &Proposal) -> Result<Affected, ClientError> {
        self.refresh_for(proposal).await?;
        match proposal.finalise(self.state())? {
            Signed::Descriptor(signed) => {
                self.submit_descriptor(&signed).await.map(|()| Affected::default())
            }
            Signed::Order { bytes, signatures } => {
                let signatures = signatures.iter().map(super::signature_message).collect();
                self.submit_order(pb::GiveOrderRequest { order: bytes.into(), signatures }).await
            }
        }
    }

    async fn submit_descriptor(&mut self, signed: &SignedDescriptor) -> Result<(), ClientError> {
        let next: Descriptor = decode("descriptor", &signed.bytes)?;
        let is_recovery = Recovery::between(self.descriptor(), &next).is_some();
        let request = pb::ChangeDescriptorRequest { descriptor: encode(signed).into() };
        let response = self.transport.change_descriptor(None, request).await;
        if self.awaits_recovery && (!is_recovery || response.is_err()) {
            response.map_err(|status| ClientError::of_status(&status))?;
            self.follow().await?;
            let detail = "the change was handed to a restored member, which cannot confirm it yet; continue with \
                `coffer member accept`";
            return Err(ClientError::Unavailable { detail: detail.to_owned() });
        }
        let deadline = Instant::now() + CONFIRM_FOR;
        let refreshed = loop {
            // After a recovery, only the new descriptor names the member that signs.
            let followed = if is_recovery { self.follow().await } else { Ok(()) };
            let refreshed = match followed {
                Ok(()) => self.inquire_and_follow().await,
                Err(error) => Err(error),
            };
            let is_expected = response.is_ok() && Instant::now() < deadline;
            match refreshed {
                Err(error) if error.is_temporary() && is_expected => sleep(CONFIRM_EVERY).await,
                refreshed => break refreshed,
            }
        };
        let effect = refreshed.map(|current| {
            let is_own = |it: &Vec<u8>| {
                decode::<SignedDescriptor>("descriptor", it)
                    .is_ok_and(|it| it.bytes == signed.bytes)
            };
            let is_used = current.descriptor_number >= next.number;
            Effect::of(is_used && self.pinned.successors.iter().any(is_own), is_used)
        });
        conclude("the cluster's descriptor", response.err(), effect)
    }

    async fn submit_order(&self, request: pb::GiveOrderRequest) -> Result<Affected, ClientError> {
        let response = self.transport.give_order(None, request.clone()).await;
        let effect = self.inquire(Some(Subject::Order(request))).await;
        let effect =
            effect.map(|it| Effect::of(it.order_in_effect, it.order_number > self.order_number));
        conclude("the setting", response.as_ref().err().cloned(), effect)?;
        let pb::GiveOrderResponse { shared_by, groups_without_admin, .. } =
            response.unwrap_or_default();
        Ok(Affected { shared_by, groups_without_admin })
    }

    /// Signs and activates a layout. One administrator is enough, regardless of the quorum.
    pub async fn change_layout(
        &self,
        administrator: &impl Signer,
        layout: &Layout,
    ) -> Result<(), ClientError> {
        let signed = bytes::Bytes::from(layout.sign(&self.cluster, administrator));
        let request = pb::ChangeLayoutRequest { layout: signed.clone() };
        let response = self.transport.change_layout(None, request).await;
        let effect = self.inquire(Some(Subject::Layouts(pb::LayoutsInquiry {}))).await;
        let effect = effect.map(|pb::InquiryResponse { layouts, .. }| {
            let current = layouts.first().and_then(|it| Layout::decode_trusted(it).ok());
            let is_used = current.is_some_and(|current| current.version() >= layout.version());
            Effect::of(layouts.contains(&signed), is_used)
        });
        conclude("the layout", response.err(), effect)
    }
}

/// The result of a change, given the unsigned `failure` of its submission and its verified `effect`.
fn conclude(
    what: &str,
    failure: Option<Status>,
    effect: Result<Effect, ClientError>,
) -> Result<(), ClientError> {
    match (effect, failure) {
        (Ok(Effect::Applied), _) => Ok(()),
        (Ok(Effect::Superseded), _) => Err(ClientError::Conflict { what: what.to_owned() }),
        (Ok(Effect::Absent), Some(status)) => Err(ClientError::of_status(&status)),
        (Ok(Effect::Absent), None) => Err(ClientError::tampered(
            "the gateway reported success, but the metadata members have not applied the change",
        )),
        (Err(error), _) => Err(error.with_advice(UNKNOWN_OUTCOME)),
    }
}
