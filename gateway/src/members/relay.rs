//! Relays the RPCs of [`unary_rpcs`] to a metadata member, and adds their objects to the audit log.

use coffer_proto::ask::{RELAYS_ALL, RELAYS_HEADER};
use coffer_proto::rpcs::Auth;
use coffer_proto::v1::admin_service_client::AdminServiceClient;
use coffer_proto::v1::admin_service_server::AdminService;
use coffer_proto::v1::audit_service_client::AuditServiceClient;
use coffer_proto::v1::audit_service_server::AuditService;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_proto::v1::directory_service_client::DirectoryServiceClient;
use coffer_proto::v1::directory_service_server::DirectoryService;
use coffer_proto::v1::login_service_client::LoginServiceClient;
use coffer_proto::v1::login_service_server::LoginService;
use coffer_proto::v1::peers_service_client::PeersServiceClient;
use coffer_proto::{MESSAGE_BYTES_MAX, unary_rpcs, v1 as pb};
use coffer_service::grpc::caller::mark_rejected_downstream;
use coffer_service::grpc::channel::Channel;
use coffer_service::observe::audit::{note_of, note_outcomes};
use futures_util::future::BoxFuture;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::{Members, format_audit_id};

pub(super) fn directory(channel: Channel) -> DirectoryServiceClient<Channel> {
    DirectoryServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn login(channel: Channel) -> LoginServiceClient<Channel> {
    LoginServiceClient::new(channel)
}

fn cluster(channel: Channel) -> ClusterServiceClient<Channel> {
    ClusterServiceClient::new(channel)
}

fn admin(channel: Channel) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(channel)
}

fn audit(channel: Channel) -> AuditServiceClient<Channel> {
    AuditServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn peers(channel: Channel) -> PeersServiceClient<Channel> {
    PeersServiceClient::new(channel)
}

/// Requests the descriptor from a member, with the header that shows this gateway supports relaying `Ask`.
pub(crate) async fn descriptor_from(
    channel: Channel,
    message: pb::GetDescriptorRequest,
) -> Result<Response<pb::GetDescriptorResponse>, Status> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(RELAYS_HEADER, MetadataValue::from_static(RELAYS_ALL));
    cluster(channel).get_descriptor(request).await
}

/// Sends one attempt to a member.
macro_rules! send {
    (cluster.get_descriptor($channel:ident, $request:expr)) => {
        descriptor_from($channel, $request.into_inner()).await
    };
    ($service:ident.$method:ident($channel:ident, $request:expr)) => {
        $service($channel).$method($request).await
    };
}

/// Describes the target of a request, for the audit log's `object` field.
#[rustfmt::skip]
macro_rules! audit_object {
    (read, $request:expr) => { Some(format!("{} queries", $request.queries.len())) };
    (list, $request:expr) => { Some(format_audit_id(&$request.directory)) };
    (list_versions, $request:expr) => { Some(format_audit_id(&$request.inode)) };
    (issue_write_ticket, $request:expr) => { Some(format_audit_id(&$request.inode)) };
    (change_descriptor, $request:expr) => { Some("descriptor".to_owned()) };
    (change_layout, $request:expr) => { Some("layout".to_owned()) };
    (give_order, $request:expr) => { Some("order".to_owned()) };
    (heartbeat, $request:expr) => { Some("this machine".to_owned()) };
    (list_peers, $request:expr) => { Some("peers".to_owned()) };
    (find_sources, $request:expr) => { Some(format!("{} files", $request.files.len())) };
    (check_sessions, $request:expr) => { Some(format!("{} sessions", $request.callers.len())) };
    (notify, $request:expr) => { Some("a message".to_owned()) };
    ($other:ident, $request:expr) => { None };
}

/// Records facts from a successful response in the audit event, such as that a user name exists.
#[rustfmt::skip]
macro_rules! audit_response {
    (submit, $note:ident, $request:expr, $response:expr) => {
        if note_outcomes(&$note, &$response.outcomes) { mark_rejected_downstream(); }
    };
    (get_keyring, $note:ident, $request:expr, $response:expr) => { $note.user(&$request.name) };
    (find_home, $note:ident, $request:expr, $response:expr) => { $note.user(&$request.name) };
    ($other:ident, $note:ident, $request:expr, $response:expr) => { drop($note) };
}

/// Defines one relaying method, with the signature that `async_trait` gives the methods of tonic's service traits.
macro_rules! relay {
    ($service:ident, $method:ident($request:ident) -> $response:ident, $auth:ident, $retry:ident $(, $vis:vis)?) => {
        $($vis)? fn $method<'a, 'f>(
            &'a self,
            request: Request<pb::$request>,
        ) -> BoxFuture<'f, Result<Response<pb::$response>, Status>>
        where
            'a: 'f,
            Self: 'f,
        {
            Box::pin(async move {
                let (note, object) = (note_of(&request), audit_object!($method, request.get_ref()));
                let passed = self.forward(request, Auth::$auth, object)?;
                let attempt = async |channel| send!($service.$method(channel, passed.request()));
                let response = self.ask(attempt).await?;
                audit_response!($method, note, passed.message, response.get_ref());
                Ok(response)
            })
        }
    };
}

/// Like `relay!`, but defines an inherent method, for services that the gateway relays only in part.
macro_rules! relay_inherent {
    ($($declaration:tt)*) => {
        relay!($($declaration)*, pub(crate));
    };
}

#[tonic::async_trait]
impl DirectoryService for Members {
    unary_rpcs!(directory, relay);

    async fn ask(
        &self,
        request: Request<pb::AskRequest>,
    ) -> Result<Response<pb::AskResponse>, Status> {
        self.relay(request).await
    }
}

impl LoginService for Members {
    unary_rpcs!(login, relay);
}

impl AdminService for Members {
    unary_rpcs!(admin, relay);
}

impl AuditService for Members {
    unary_rpcs!(audit, relay);
}

impl Members {
    unary_rpcs!([cluster, peers], relay_inherent);
}
