//! What an administrator knows of the cluster. Everything that is signed or reported as done rests on these answers,
//! which a member signs and the others confirm.

use std::time::{Duration, Instant};

use coffer_model::descriptor::{Descriptor, SignedDescriptor};
use coffer_model::encoding::decode;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::layout::Layout;
use coffer_model::name::UserName;
use coffer_model::proposal::Proposal;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_proto::v1::inquiry_request::Subject;

use super::Administration;
use crate::metadata::verify::SIGNATURES_REQUIRED;
use crate::namespace::usage;
use crate::transport::Transport;
use crate::transport::pinning::{Pinned, fetch_successors};
use crate::types::error::ClientError;
use crate::util::boxed;

/// How long a command waits for signed answers, which a new cluster gives only a moment after it starts to serve.
const SIGNING_WAIT: Duration = Duration::from_secs(10);

/// The settings with which a proposal is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    pub log_time: LogTime,
    pub core_version: u32,
    /// False if they come from a restored member, which signs nothing.
    pub is_verified: bool,
    pub retention_ms: u64,
    pub default_quota_bytes: Option<u64>,
}

/// The layouts that determine chunk placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layouts {
    pub current: Layout,
    /// Previous layouts that are not yet retired, newest first.
    pub previous: Vec<Layout>,
}

/// The servers that are running and wait to be added, according to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingServers {
    pub nodes: Vec<pb::WaitingNode>,
    pub members: Vec<pb::WaitingNode>,
}

impl Administration {
    /// Brings the descriptor and the settings up to date.
    #[boxed]
    pub async fn refresh(&mut self) -> Result<Settings, ClientError> {
        let response = self.inquire_and_follow().await?;
        Ok(self.adopt(&response))
    }

    /// Asks for the settings, and makes the descriptor that the members name the current one.
    pub(super) async fn inquire_and_follow(&mut self) -> Result<pb::InquiryResponse, ClientError> {
        let response = self.inquire(None).await?;
        self.awaits_recovery = false;
        let is_current =
            |descriptor: &Descriptor| response.descriptor_hash == descriptor.hash().as_bytes()[..];
        if response.descriptor_hash.is_empty() {
            self.follow().await?;
        } else if !is_current(self.descriptor()) {
            // The pinned chain may be behind, or end with a descriptor that a gateway took without passing it on.
            let (_, first) = self.pinned.descriptor.verify_first(Some(self.cluster))?;
            let (_, mut successors) =
                fetch_successors(&*self.transport, &self.cluster, first).await?;
            successors.retain(|signed| number_of(signed) <= Some(response.descriptor_number));
            let pinned = Pinned { successors, ..self.pinned.clone() };
            if !is_current(&pinned.descriptor()?) {
                return Err(ClientError::tampered("the gateway withholds the current descriptor"));
            }
            self.set_pin(pinned)?;
        }
        Ok(response)
    }

    /// Like [`Self::refresh`], but also works with a restored member that waits to be accepted. That member signs nothing, so
    /// its descriptor and settings are unverified, and [`Self::submit`] succeeds only once it serves.
    #[boxed]
    pub async fn refresh_for_recovery(&mut self) -> Result<Settings, ClientError> {
        let status = self.status().await?;
        if status.restored_member.is_none() {
            return self.refresh().await;
        }
        self.follow().await?;
        self.awaits_recovery = true;
        Ok(self.adopt(&response_of(status)))
    }

    /// Refreshes the state with which `proposal` is compared. A restored member takes only descriptors.
    #[boxed]
    pub async fn refresh_for(&mut self, proposal: &Proposal) -> Result<Settings, ClientError> {
        if proposal.is_order() { self.refresh().await } else { self.refresh_for_recovery().await }
    }

    fn adopt(&mut self, response: &pb::InquiryResponse) -> Settings {
        self.order_number = response.order_number;
        Settings {
            log_time: LogTime::from_unix_ms(response.log_time_ms),
            core_version: response.core_version,
            is_verified: !self.awaits_recovery,
            retention_ms: response.retention_ms,
            default_quota_bytes: response.default_quota_bytes,
        }
    }

    #[boxed]
    pub async fn layouts(&self) -> Result<Layouts, ClientError> {
        let response = self.inquire(Some(Subject::Layouts(pb::LayoutsInquiry {}))).await?;
        let verify = |signed: &bytes::Bytes| {
            self.followed
                .verify_layout(signed, &self.cluster)
                .map_err(|error| ClientError::tampered(error.to_string()))
        };
        let mut layouts = response.layouts.iter().map(verify);
        let current =
            layouts.next().ok_or_else(|| ClientError::tampered("there is no layout"))??;
        Ok(Layouts { current, previous: layouts.collect::<Result<_, _>>()? })
    }

    /// The ID of a user or group, and the root inode of its home.
    #[boxed]
    pub async fn look_up(&self, name: &UserName) -> Result<(PrincipalId, InodeId), ClientError> {
        let response = self.inquire(Some(Subject::Name(name.to_string()))).await?;
        let principal = PrincipalId::try_from(response.principal.as_ref()).ok();
        principal
            .zip(InodeId::try_from(response.home.as_ref()).ok())
            .ok_or_else(|| ClientError::UnknownUser { name: name.to_string() })
    }

    #[boxed]
    pub async fn waiting_servers(&self) -> Result<WaitingServers, ClientError> {
        let response = self.inquire(Some(Subject::Waiting(pb::WaitingInquiry {}))).await?;
        Ok(WaitingServers { nodes: response.waiting_nodes, members: response.waiting_members })
    }

    pub(super) async fn inquire(
        &self,
        subject: Option<Subject>,
    ) -> Result<pb::InquiryResponse, ClientError> {
        let deadline = Instant::now() + SIGNING_WAIT;
        let answered = loop {
            match self.members.inquire(None, subject.clone()).await {
                Err(error) if is_unsigned(&error) && Instant::now() < deadline => {}
                answered => break answered,
            }
        };
        let saved = self.members.sync_file(true);
        match answered.map_err(explain)? {
            Some(response) => saved.map(|()| response),
            None => self.inquire_unsigned(subject).await,
        }
    }

    /// Answers an inquiry with the unsigned calls of an earlier release.
    async fn inquire_unsigned(
        &self,
        subject: Option<Subject>,
    ) -> Result<pb::InquiryResponse, ClientError> {
        let mut response = response_of(self.status().await?);
        match subject {
            Some(Subject::Layouts(_)) => response.layouts = self.unverified_layouts().await?,
            Some(Subject::Name(name)) => {
                let found = usage::find(&*self.transport, None, name).await?;
                if found.principal.is_empty() {
                    return Err(ClientError::ReleaseMismatch);
                }
                (response.principal, response.home) = (found.principal, found.home);
            }
            Some(Subject::Order(_)) => {
                response.order_in_effect = response.order_number > self.order_number;
            }
            Some(Subject::Sessions(_) | Subject::Waiting(_)) | None => {}
        }
        Ok(response)
    }

    /// The signed layouts, newest first. They are authentic, but may be outdated.
    pub(super) async fn unverified_layouts(&self) -> Result<Vec<bytes::Bytes>, ClientError> {
        let request = pb::GetDescriptorRequest { known_number: self.descriptor().number };
        let response = self.transport.get_descriptor(None, request).await;
        let response = response.map_err(|status| ClientError::of_status(&status))?;
        Ok([response.layout].into_iter().chain(response.former_layouts).collect())
    }
}

fn number_of(signed: &[u8]) -> Option<u64> {
    let signed: SignedDescriptor = decode("descriptor", signed).ok()?;
    Some(decode::<Descriptor>("descriptor", &signed.bytes).ok()?.number)
}

fn response_of(status: pb::GetStatusResponse) -> pb::InquiryResponse {
    pb::InquiryResponse {
        revision: status.revision,
        core_version: status.core_version,
        log_time_ms: status.log_time_ms,
        descriptor_number: status.descriptor_number,
        order_number: status.order_number,
        retention_ms: status.retention_ms,
        default_quota_bytes: status.default_quota_bytes,
        waiting_nodes: status.waiting_nodes,
        waiting_members: status.waiting_members,
        ..Default::default()
    }
}

fn is_unsigned(error: &ClientError) -> bool {
    matches!(error, ClientError::Tampered { what } if what == SIGNATURES_REQUIRED)
}

fn explain(error: ClientError) -> ClientError {
    match &error {
        ClientError::RolledBack { .. } => error.with_advice(
            "suspensions and other settings may be undone, and `coffer proof dismiss --administration` accepts that",
        ),
        _ if is_unsigned(&error) => error
            .with_advice("if you know that the cluster does not sign yet, pass --allow-unsigned"),
        _ => error,
    }
}
