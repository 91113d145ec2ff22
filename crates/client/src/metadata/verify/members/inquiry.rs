//! Inquiries and acknowledgements: the signed answers on which administration and account commands rely.
//!
//! Servers of an earlier release support neither. A caller may fall back to unsigned calls only if a majority of the members
//! signs that the cluster is not upgraded yet, so a gateway cannot force it.

use coffer_model::acknowledgement::{Acknowledged, Acknowledgement, Nonce};
use coffer_model::answer::{ANSWER_FORMAT_INQUIRIES, Method};
use coffer_model::encoding::decode;
use coffer_model::id::MemberId;
use coffer_proto::ask::encode_message;
use coffer_proto::v1 as pb;
use coffer_proto::v1::inquiry_request::Subject;

use super::rounds::CHECK_TIMEOUT;
use super::{Call, CheckPolicy, Members, open};
use crate::transport::Credentials;
use crate::types::error::ClientError;
use crate::types::warning::Warning;

impl Members {
    /// Makes an inquiry and cross-checks the answer. `None` if the cluster is of an earlier release.
    pub(crate) async fn inquire(
        &self,
        session: Option<&Credentials>,
        subject: Option<Subject>,
    ) -> Result<Option<pb::InquiryResponse>, ClientError> {
        let is_repeatable = !matches!(subject, Some(Subject::Waiting(_)));
        let _guard = is_repeatable.then(|| self.guard());
        let message = encode_message(&pb::InquiryRequest { subject });
        let reply = match self.ask(Call::new(session, Method::Inquire, message)).await {
            // A server of an earlier release rejects the method without a signature.
            Err(ClientError::Unavailable { .. }) if self.awaits_upgrade().await => None,
            reply => reply?,
        };
        let Some(reply) = reply else { return Ok(None) };
        let response = open(reply)?.map_err(|status| ClientError::of_status(&status))?;
        self.confirm(session, CheckPolicy::Warn).await?;
        Ok(Some(response))
    }

    /// Checks that a member has signed `subject` for this request. `from` is the member that had to answer, if any.
    pub(crate) async fn check_acknowledgement(
        &self,
        acknowledgement: &[u8],
        (nonce, subject): (&Nonce, &Acknowledged<'_>),
        from: Option<MemberId>,
    ) -> Result<(), ClientError> {
        if let Ok(signed) = decode::<Acknowledgement>("acknowledgement", acknowledgement) {
            let descriptor = self.descriptors.get();
            if descriptor.member_key(signed.member).is_none() {
                self.descriptors.knows_later(descriptor.number).await?;
            }
            let key = self.descriptors.get().member_key(signed.member);
            if from.is_none_or(|member| member == signed.member)
                && key.is_some_and(|key| signed.is_signed_by(&self.cluster, &key, nonce, subject))
            {
                return Ok(());
            }
        } else if !self.probe().await? || self.awaits_upgrade().await {
            return Ok(());
        }
        Err(ClientError::tampered("no metadata member has signed the response"))
    }

    /// Whether a majority of the members signs that not all servers support inquiries yet. Warns if so.
    async fn awaits_upgrade(&self) -> bool {
        let mut replies = self.ask_members(None, &[], CHECK_TIMEOUT, true).await;
        replies.retain(|reply| reply.signed.format < ANSWER_FORMAT_INQUIRIES);
        let is_majority = 2 * replies.len() > self.descriptors.get().members.len();
        if is_majority {
            Warning::EarlierRelease.raise();
        }
        is_majority
    }
}
