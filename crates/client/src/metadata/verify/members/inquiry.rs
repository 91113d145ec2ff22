//! Inquiries and acknowledgements: the signed answers on which administration and account commands rely.
//!
//! Members of an earlier release support neither. A caller may fall back to unsigned calls only if the members have
//! signed that they are that old, so a gateway cannot force it.

use std::collections::BTreeSet;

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

/// The members that have signed a statement just now, by whether they answer inquiries.
#[derive(Default)]
struct Releases {
    current: BTreeSet<MemberId>,
    earlier: BTreeSet<MemberId>,
}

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
        let call = |member| Call { member, ..Call::new(session, Method::Inquire, message.clone()) };
        let reply = match self.ask(call(None)).await {
            // A server of an earlier release rejects the method without a signature.
            Err(ClientError::Unavailable { .. }) => {
                let releases = self.releases().await;
                if self.is_majority(&releases.earlier) {
                    Warning::EarlierRelease.raise();
                    return Ok(None);
                }
                self.ask(call(releases.current.first().copied())).await.map_err(|error| {
                    error.with_advice("if a gateway is of an earlier release, upgrade it first")
                })?
            }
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
        } else if !self.probe().await? {
            return Ok(());
        } else {
            let Releases { earlier, .. } = self.releases().await;
            if from.map_or(self.is_majority(&earlier), |member| earlier.contains(&member)) {
                Warning::EarlierRelease.raise();
                return Ok(());
            }
        }
        Err(ClientError::tampered(
            "no metadata member has signed the response (is a server of an earlier release?)",
        ))
    }

    async fn releases(&self) -> Releases {
        let mut releases = Releases::default();
        for reply in self.ask_members(None, &[], CHECK_TIMEOUT, true).await {
            let is_current = reply.signed.format >= ANSWER_FORMAT_INQUIRIES;
            if is_current { &mut releases.current } else { &mut releases.earlier }
                .insert(reply.signed.member);
        }
        releases
    }

    fn is_majority(&self, members: &BTreeSet<MemberId>) -> bool {
        2 * members.len() > self.descriptors.get().members.len()
    }
}
