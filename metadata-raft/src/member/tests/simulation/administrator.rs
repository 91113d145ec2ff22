//! The simulated administrator: sets the retention period, and adds, removes and replaces members.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_model::descriptor::{Descriptor, Member, SignedDescriptor};
use coffer_model::encoding::encode;
use coffer_model::order::{Decision, Order};
use coffer_model::signing::Signature;
use coffer_proto::v1 as pb;
use coffer_proto::v1::admin_service_client::AdminServiceClient;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::is_retryable;
use coffer_simulation::{Host, Link, Net};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;
use tonic::{Request, Status};

use super::clients::{ADMINISTRATOR, Roster};
use super::group::{Files, Group, HOSTS, MEMBERS};
use super::pause;
use crate::member::tests::kit::Key;
use crate::member::tests::reason;

pub(super) const RETENTION_MS: u64 = 1000;
/// Timeout per attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between attempts.
const RETRY_DELAY_MS: u64 = 200;

#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Add,
    /// Removes a member, or adds one if the group is at its minimum size.
    Remove(usize),
    /// Destroys a member's volume and replaces the member.
    ReplaceLost(usize),
}

/// A signed administrative request.
enum AdminRequest {
    Descriptor(Vec<u8>),
    Order(Vec<u8>, Vec<pb::AdministratorSignature>),
}

/// Signs administrative changes, which a background task sends in order.
pub(super) struct Administrator {
    latest: Descriptor,
    signed: Vec<Vec<u8>>,
    successors: PathBuf,
    listed: Vec<Member>,
    /// Host index of the next member to join.
    next: usize,
    has_lost: bool,
    roster: Roster,
    requests: mpsc::UnboundedSender<AdminRequest>,
    sending: JoinHandle<Result<(), String>>,
    cluster: coffer_model::id::ClusterId,
}

impl Administrator {
    pub(super) fn open(
        files: &Files,
        dir: &Path,
        net: &Arc<Net>,
        roster: &Roster,
        rng: SeededRng,
    ) -> Self {
        let (requests, received) = mpsc::unbounded_channel();
        let channels = (0..HOSTS).map(|member| {
            let host = Host::Client(ADMINISTRATOR);
            let link = Link::new(net, host, CancellationToken::new(), Host::Member(member));
            let endpoint = Endpoint::from_static("http://member");
            link.channel(endpoint.connect_timeout(Duration::from_secs(1)))
        });
        let sender = Sender { channels: channels.collect(), roster: roster.clone(), numbers: rng };
        let administrator = Self {
            latest: files.descriptor.clone(),
            signed: Vec::new(),
            successors: dir.join("successors"),
            listed: files.listed.clone(),
            next: MEMBERS,
            has_lost: false,
            roster: roster.clone(),
            requests,
            sending: tokio::spawn(sender.run(received)),
            cluster: files.cluster,
        };
        administrator.set_retention();
        administrator
    }

    fn set_retention(&self) {
        let order = Order { number: 1, what: Decision::Retention { ms: RETENTION_MS } };
        let (order, signatures) = order.sign(&self.cluster, &[&Key::of("admin")]);
        let signature = |(key, signature): (coffer_model::signing::PublicKey, Signature)| {
            pb::AdministratorSignature {
                key: key.as_bytes().to_vec().into(),
                signature: signature.as_bytes().to_vec().into(),
            }
        };
        self.send(AdminRequest::Order(order, signatures.into_iter().map(signature).collect()));
    }

    fn send(&self, admin_request: AdminRequest) {
        // The sender exits only after a rejection, which `close` reports.
        let _ = self.requests.send(admin_request);
    }

    /// Signs and queues a membership change, and starts any new member.
    pub(super) async fn change(
        &mut self,
        change: Change,
        files: &Files,
        group: &mut Group,
    ) -> Result<(), String> {
        let current = self.roster.members();
        match change {
            Change::Remove(pick) if current.len() > MEMBERS => {
                self.queue_descriptor(|members, listed| {
                    let removed = &listed[current[pick % current.len()]];
                    members.retain(|member| member.id != removed.id);
                });
                self.update_roster(|members| {
                    let _ = members.remove(pick % members.len());
                });
                Ok(())
            }
            // At most one volume is destroyed, because losing a second could lose the quorum.
            Change::ReplaceLost(pick) if !self.has_lost => {
                let lost = current[pick % current.len()];
                self.has_lost = true;
                group.lose(lost);
                self.join(Some(lost), files, group).await
            }
            _ => self.join(None, files, group).await,
        }
    }

    /// Adds the next member, replacing `lost` if given.
    async fn join(
        &mut self,
        lost: Option<usize>,
        files: &Files,
        group: &mut Group,
    ) -> Result<(), String> {
        let new = self.next;
        if new == HOSTS {
            return Ok(());
        }
        self.next += 1;
        self.queue_descriptor(|members, listed| {
            if let Some(lost) = lost {
                members.retain(|member| member.id != listed[lost].id);
            }
            members.push(listed[new].clone());
        });
        self.update_roster(|members| {
            members.retain(|member| Some(*member) != lost);
            members.push(new);
        });
        group.add(files, new, self.successors.clone());
        group.start(new).await
    }

    fn update_roster(&self, change: impl FnOnce(&mut Vec<usize>)) {
        self.roster.change(change);
    }

    fn queue_descriptor(&mut self, change: impl FnOnce(&mut Vec<Member>, &[Member])) {
        let mut next = self.latest.clone();
        next.number += 1;
        next.previous = Some(self.latest.hash());
        change(&mut next.members, &self.listed);
        let signed = encode(&SignedDescriptor::next(&self.cluster, &next, &[&Key::of("admin")]));
        self.latest = next;
        self.signed.push(signed.clone());
        std::fs::write(&self.successors, encode(&self.signed)).unwrap();
        self.send(AdminRequest::Descriptor(signed));
    }

    /// Waits until the group has accepted all requests.
    pub(super) async fn close(self) -> Result<(), String> {
        drop(self.requests);
        self.sending.await.map_err(|error| error.to_string())?
    }
}

/// Retries each request until it is accepted.
struct Sender {
    channels: Vec<Channel>,
    roster: Roster,
    numbers: SeededRng,
}

impl Sender {
    async fn run(
        mut self,
        mut requests: mpsc::UnboundedReceiver<AdminRequest>,
    ) -> Result<(), String> {
        while let Some(admin_request) = requests.recv().await {
            let mut repeated = false;
            loop {
                let member = self.roster.any(&mut self.numbers);
                let sent =
                    timeout(ATTEMPT_TIMEOUT, deliver(&self.channels[member], &admin_request)).await;
                match sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("it is late"))) {
                    Ok(()) => break,
                    Err(status) if is_retryable(&status) => {}
                    // The cluster is not bootstrapped yet.
                    Err(status) if reason(&status) == "NOT_FORMED" => {}
                    // An earlier attempt succeeded, but its response was lost.
                    Err(status) if repeated && reason(&status) == "NOT_NEXT" => break,
                    Err(status) => return Err(format!("an administrator was refused: {status:?}")),
                }
                repeated = true;
                pause(RETRY_DELAY_MS).await;
            }
        }
        Ok(())
    }
}

async fn deliver(channel: &Channel, admin_request: &AdminRequest) -> Result<(), Status> {
    let mut client = AdminServiceClient::new(channel.clone());
    match admin_request {
        AdminRequest::Descriptor(descriptor) => {
            let descriptor = descriptor.clone().into();
            let mut request = Request::new(pb::ChangeDescriptorRequest { descriptor });
            request.set_timeout(ATTEMPT_TIMEOUT);
            client.change_descriptor(request).await.map(drop)
        }
        AdminRequest::Order(order, signatures) => {
            let (order, signatures) = (order.clone().into(), signatures.clone());
            let mut request = Request::new(pb::GiveOrderRequest { order, signatures });
            request.set_timeout(ATTEMPT_TIMEOUT);
            client.give_order(request).await.map(drop)
        }
    }
}
