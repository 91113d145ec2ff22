//! Signed answers in the simulation: no fault may make honest members contradict each other.

use std::cell::Cell;

use bytes::Bytes;
use coffer_model::answer::{LogHead, Method};
use coffer_model::check::{Check, Claim, CrossCheckResult, Subject, Verdict, judge};
use coffer_model::encoding::{decode, encode};
use coffer_model::session::CertificateHash;
use coffer_proto::ask::{Signable, response_of};
use coffer_proto::v1 as pb;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::of_refusal;
use coffer_service::grpc::watch::set_wrapped_method;
use tokio::time::{Duration, Instant, timeout};
use tonic::Status;

use crate::member::tests::kit::{directory, with_header};

/// Answers per cross-check.
const CHECK_EVERY: usize = 4;

thread_local! {
    /// The answers that a second member has confirmed on this thread.
    pub(super) static CONFIRMED: Cell<u64> = const { Cell::new(0) };
}

/// The channel, session proof and timeout of one RPC attempt.
pub(super) struct Attempt {
    pub(super) channel: Channel,
    pub(super) proof: Vec<u8>,
    pub(super) time: Duration,
}

/// A client's signed answers that await cross-checking.
pub(super) struct Auditor {
    session: CertificateHash,
    calls: u128,
    known: Option<LogHead>,
    claims: Vec<(Claim, Instant)>,
    pub(super) alarms: Vec<String>,
}

impl Auditor {
    pub(super) const fn new(session: CertificateHash) -> Self {
        Self { session, calls: 0, known: None, claims: Vec::new(), alarms: Vec::new() }
    }

    pub(super) const fn is_due(&self) -> bool {
        self.claims.len() >= CHECK_EVERY
    }

    pub(super) async fn call<R: Signable>(
        &mut self,
        attempt: &Attempt,
        method: Method,
        message: Bytes,
    ) -> Result<R, Status> {
        let sent = Instant::now();
        let (reply, claim) = self.ask(attempt, method, message).await?;
        let head = claim.signed.head;
        if let Some(known) = self.known.replace(head).filter(|it| !head.extends(it, reply.proof()))
        {
            self.alarms.push(format!(
                "a log of {} entries does not extend one of {}",
                head.size, known.size
            ));
        }
        match (method, claim.signed.logged) {
            (Method::Submit, None) => {}
            (Method::Submit, Some(_)) => {
                self.claims.push((Claim { subject: Subject::Head, ..claim.clone() }, sent));
                self.claims.push((Claim { subject: Subject::Write, ..claim }, sent));
            }
            _ => self.claims.push((claim, sent)),
        }
        if reply.refused {
            return Err(of_refusal(decode("refusal", &reply.answer).unwrap(), &reply.refusal_text));
        }
        Ok(response_of(&reply).unwrap())
    }

    /// Sends the collected claims to one member for confirmation.
    pub(super) async fn cross_check(&mut self, attempt: &Attempt) {
        let (claims, sent): (Vec<_>, Vec<_>) = std::mem::take(&mut self.claims).into_iter().unzip();
        let check = encode(&Check { claims: claims.clone() }).into();
        let Ok((reply, checker_claim)) = self.ask(attempt, Method::Check, check).await else {
            return;
        };
        let verdicts: Vec<Verdict> = decode("verdicts", &reply.answer).unwrap();
        for ((claim, sent), verdict) in claims.iter().zip(sent).zip(&verdicts) {
            match judge(
                claim,
                &checker_claim.signed,
                verdict,
                sent.elapsed().as_millis().try_into().ok(),
            ) {
                CrossCheckResult::Confirms => CONFIRMED.set(CONFIRMED.get() + 1),
                CrossCheckResult::Abstains => {}
                CrossCheckResult::Contradicts(how) => {
                    self.alarms
                        .push(format!("a cross-check at revision {} found {how:?}", claim.size()));
                }
            }
        }
    }

    async fn ask(
        &mut self,
        attempt: &Attempt,
        method: Method,
        message: Bytes,
    ) -> Result<(pb::AskResponse, Claim), Status> {
        self.calls += 1;
        let since = self.known.map_or(0, |head| head.size);
        let wrapped = (method, message.clone());
        let (request, ask) =
            pb::AskRequest::wrap(self.calls.to_le_bytes(), Some(self.session), since, wrapped);
        let mut ask = with_header(ask, &attempt.proof);
        ask.set_timeout(attempt.time);
        set_wrapped_method(&mut ask, method.name());
        let reply =
            timeout(attempt.time + Duration::from_secs(1), directory(&attempt.channel).ask(ask))
                .await;
        let reply = reply.map_err(|_| Status::deadline_exceeded("it is late"))??.into_inner();
        let signed = reply.statement_for(&request).unwrap();
        Ok((reply, Claim { signed, subject: Subject::Read { request, message: message.to_vec() } }))
    }
}
