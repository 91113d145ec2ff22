//! A gateway that lies. It passes unary calls on to the real gateway, and has no member's key.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use coffer_chaos::Cluster;
use coffer_model::answer::Method;
use coffer_proto::v1 as pb;
use coffer_service::grpc::channel::Channel;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use crate::api::encrypted::channel;

/// The user whom an altered lookup names instead of any user whose name starts with `bob`.
pub(super) const BYSTANDER: &str = "cat00";
/// The name of a waiting server that only the lying gateway reports.
pub(super) const IMPOSTOR: &str = "impostor";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    /// Acknowledges a change without passing it on.
    DropRequest,
    /// Passes a change on, and reports a failure.
    LoseReply,
    /// Drops a change, and answers it and the unsigned queries with their last honest replies.
    Replay,
    /// Looks up another user, invents waiting servers, hides previous layouts, withholds audit events and alters a new
    /// password's credential ID.
    AlterLookup,
    /// Drops a change, but shows a dropped descriptor as the current one and a dropped order as applied.
    Reflect,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) fault: Fault,
    /// Changes that have arrived, and those of them that were passed on.
    pub(super) changes_seen: usize,
    pub(super) changes_forwarded: usize,
    honest_replies: BTreeMap<String, Bytes>,
    dropped_descriptor: Option<Bytes>,
}

#[derive(Clone)]
pub(super) struct LyingGateway {
    pub(super) address: String,
    upstream: Channel,
    state: Arc<Mutex<State>>,
}

impl LyingGateway {
    /// Starts serving on the current runtime, with the real gateway's certificate.
    pub(super) fn start(cluster: &Cluster) -> Self {
        let tls_dir = cluster.cluster_dir().join("gateway/tls");
        let [certificate, key] =
            ["certificate.pem", "key.pem"].map(|name| std::fs::read(tls_dir.join(name)).unwrap());
        let tls = ServerTlsConfig::new().identity(Identity::from_pem(certificate, key));
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let gateway = Self {
            address: incoming.local_addr().unwrap().to_string(),
            upstream: channel(cluster, &cluster.address),
            state: Arc::default(),
        };
        let serving = gateway.clone();
        let service = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
            let (gateway, path) = (serving.clone(), request.uri().path().to_owned());
            let call = tower::service_fn(move |call| gateway.clone().relay(path.clone(), call));
            async move { Ok::<_, Infallible>(tonic::server::Grpc::new(Raw).unary(call, request).await) }
        });
        let server = Server::builder().tls_config(tls).unwrap();
        tokio::spawn(server.serve_with_incoming(service, incoming.with_nodelay(Some(true))));
        gateway
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Selects the fault, and resets the counts.
    pub(super) fn set_fault(&self, fault: Fault) {
        let mut state = self.state();
        (state.fault, state.changes_seen, state.changes_forwarded) = (fault, 0, 0);
        state.dropped_descriptor = None;
    }

    async fn relay(self, path: String, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
        let (metadata, _, mut message) = request.into_parts();
        let name = match path.rsplit('/').next().unwrap() {
            "Ask" => {
                let ask = pb::AskRequest::decode(message.clone()).unwrap();
                let method: Method = ask.header().unwrap().method;
                format!("{method:?}")
            }
            name => name.to_owned(),
        };
        let is_change = ["Submit", "GiveOrder", "ChangeDescriptor", "ChangeLayout"]
            .into_iter()
            .chain(["ExpectFinding", "WatchFile", "UnwatchFile"])
            .any(|change| change == name);
        let fault = {
            let mut state = self.state();
            state.changes_seen += usize::from(is_change);
            let replayed = state.honest_replies.get(&name).cloned().unwrap_or_default();
            match (state.fault, name.as_str()) {
                (Fault::Reflect, "ChangeDescriptor") => {
                    let request = pb::ChangeDescriptorRequest::decode(message).unwrap();
                    state.dropped_descriptor = Some(request.descriptor);
                    return Ok(Response::new(Bytes::new()));
                }
                (Fault::DropRequest | Fault::Reflect, _) if is_change => {
                    return Ok(Response::new(Bytes::new()));
                }
                (Fault::Replay, "GetStatus" | "FindHome") => return Ok(Response::new(replayed)),
                (Fault::Replay, _) if is_change => return Ok(Response::new(replayed)),
                (Fault::AlterLookup, "FindHome" | "GetKeyring" | "StartLogin" | "Inquire") => {
                    message = with_other_user(&message);
                }
                _ => {}
            }
            state.changes_forwarded += usize::from(is_change);
            state.fault
        };
        let mut client = tonic::client::Grpc::new(self.upstream.clone());
        client.ready().await.unwrap();
        let request = Request::from_parts(metadata, <_>::default(), message);
        let reply = client.unary(request, path.try_into().unwrap(), Raw).await?.into_inner();
        let mut state = self.state();
        Ok(Response::new(match (fault, name.as_str()) {
            // This code is not retried, so the reply stays lost.
            (Fault::LoseReply, _) if is_change => return Err(Status::data_loss("no reply")),
            (Fault::AlterLookup | Fault::Reflect, "GetStatus") => {
                alter(reply, |status: &mut pb::GetStatusResponse| {
                    status.order_number += state.changes_seen as u64;
                    status.former_layouts = 0;
                    status.waiting_nodes.push(impostor("07".repeat(16)));
                    status.waiting_members.push(impostor("07".repeat(8)));
                })
            }
            (Fault::AlterLookup, "StartRegistration") => {
                alter(reply, |response: &mut pb::StartRegistrationResponse| {
                    response.credential = vec![7; 16].into();
                })
            }
            (Fault::AlterLookup, "ListEvents") => {
                alter(reply, |page: &mut pb::ListEventsResponse| page.events.clear())
            }
            (Fault::Reflect, "GetDescriptor") => {
                alter(reply, |response: &mut pb::GetDescriptorResponse| {
                    response.successors.extend(state.dropped_descriptor.clone());
                })
            }
            (Fault::None, _) => {
                state.honest_replies.insert(name, reply.clone());
                reply
            }
            _ => reply,
        }))
    }
}

fn with_other_user(message: &[u8]) -> Bytes {
    let mut message = message.to_vec();
    let start = message.windows(BYSTANDER.len()).position(|name| name.starts_with(b"bob"));
    if let Some(start) = start {
        message[start..start + BYSTANDER.len()].copy_from_slice(BYSTANDER.as_bytes());
    }
    message.into()
}

fn impostor(id: String) -> pb::WaitingNode {
    let (public_key, address) = (super::new_public_key(), format!("{IMPOSTOR}.invalid:1"));
    pb::WaitingNode { id, public_key, address, zone: String::new() }
}

fn alter<M: Message + Default>(reply: Bytes, change: impl FnOnce(&mut M)) -> Bytes {
    let mut message = M::decode(reply).unwrap();
    change(&mut message);
    message.encode_to_vec().into()
}

/// Leaves messages encoded.
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
