//! Version skew: servers ignore or reject what a newer client sends, and never misinterpret it.

use std::collections::BTreeMap;

use bytes::Bytes;
use coffer_chaos::Cluster;
use coffer_proto::v1 as pb;
use coffer_proto::v1::files_service_client::FilesServiceClient;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::reason_of;
use prost::Message;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use crate::api::encrypted::channel;

/// A `PutRequest` from a future release.
#[derive(Clone, PartialEq, Message)]
struct FuturePut {
    #[prost(string, tag = "1")]
    path: String,
    #[prost(bytes = "bytes", optional, tag = "2")]
    data: Option<Bytes>,
    /// An unknown kind of content.
    #[prost(string, optional, tag = "1001")]
    torrent: Option<String>,
    /// An unknown extra field.
    #[prost(btree_map = "string, uint64", tag = "1002")]
    labels: BTreeMap<String, u64>,
}

/// An unknown kind of stream part.
#[derive(Clone, PartialEq, Message)]
struct FuturePart {
    #[prost(bytes = "bytes", tag = "1001")]
    sparse: Bytes,
}

/// Calls a method by its path, with arbitrary message types.
async fn call<Q: Message + 'static, A: Message + Default + 'static>(
    channel: &Channel,
    token: &str,
    method: &str,
    message: Q,
) -> Result<A, Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<Q, A>::default();
    let path = method.to_owned().try_into().unwrap();
    client.unary(with_token(token, message), path, codec).await.map(tonic::Response::into_inner)
}

fn with_token<M>(token: &str, message: M) -> Request<M> {
    let mut request = Request::new(message);
    let value: MetadataValue<_> = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", value);
    request
}

async fn register(channel: &Channel) -> String {
    let request = pb::RegisterRequest {
        name: "alice".to_owned(),
        password: "a password".to_owned(),
        invite: String::new(),
    };
    let response = FilesServiceClient::new(channel.clone()).register(request).await.unwrap();
    response.into_inner().session.unwrap().token
}

async fn content(channel: &Channel, token: &str, path: &str) -> Vec<u8> {
    let request = pb::GetRequest { path: path.to_owned(), ..Default::default() };
    let response = FilesServiceClient::new(channel.clone()).get(with_token(token, request)).await;
    match response.unwrap().into_inner().content {
        Some(pb::get_response::Content::Data(data)) => data.to_vec(),
        _ => panic!("no bytes"),
    }
}

/// Unknown extra fields are ignored. Unknown content kinds, methods and services are rejected with a useful error, and
/// change nothing.
#[test]
fn newer_client_is_served_or_rejected() {
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let token = register(&channel).await;
        let method = "/coffer.v1.FilesService/Put";
        let future_put = FuturePut {
            path: "/alice/file".to_owned(),
            data: Some(Bytes::from_static(b"what was put")),
            torrent: None,
            labels: BTreeMap::from([("colour".to_owned(), 7)]),
        };
        let put: pb::PutResponse =
            call(&channel, &token, method, future_put.clone()).await.unwrap();
        assert_eq!(put.file.unwrap().version, 1);
        assert_eq!(content(&channel, &token, "/alice/file").await, b"what was put");

        let unknown_content =
            FuturePut { data: None, torrent: Some("magnet:".to_owned()), ..future_put };
        let rejected = call::<_, pb::PutResponse>(&channel, &token, method, unknown_content)
            .await
            .unwrap_err();
        assert_rejected(&rejected, Code::InvalidArgument, "CONTENT_MISSING", "`data` or `text`");
        let read = pb::Query { query: None };
        let read = pb::ReadRequest { queries: vec![read], min_revision: 0 };
        let mut part = Vec::new();
        FuturePart { sparse: Bytes::from_static(b"holes") }.encode(&mut part).unwrap();
        let part = pb::PutStreamRequest::decode(&part[..]).unwrap();
        let start = pb::StartUploadRequest { path: "/alice/file".to_owned(), ..Default::default() };
        let start = Some(pb::put_stream_request::Part::Start(start));
        let parts = vec![pb::PutStreamRequest { part: start }, part];
        let stream = with_token(&token, futures_util::stream::iter(parts));
        let rejected =
            FilesServiceClient::new(channel.clone()).put_stream(stream).await.unwrap_err();
        assert_rejected(&rejected, Code::InvalidArgument, "STREAM_MALFORMED", "only data");
        // The rejected calls did not change the file.
        assert_eq!(content(&channel, &token, "/alice/file").await, b"what was put");

        for method in ["/coffer.v1.FilesService/Share", "/coffer.v2.FilesService/Put"] {
            let result = call::<_, pb::PutResponse>(&channel, &token, method, read.clone()).await;
            assert_eq!(result.unwrap_err().code(), Code::Unimplemented, "{method}");
        }
        // Explicitly empty content creates an empty file.
        let empty = FuturePut {
            path: "/alice/empty".to_owned(),
            data: Some(Bytes::new()),
            ..Default::default()
        };
        call::<_, pb::PutResponse>(&channel, &token, method, empty).await.unwrap();
        assert_eq!(content(&channel, &token, "/alice/empty").await, b"");
    });
}

fn assert_rejected(rejected: &Status, code: Code, expected: &str, message: &str) {
    let reason = reason_of(rejected).map(|reason| reason.code);
    assert_eq!((rejected.code(), reason.as_deref()), (code, Some(expected)), "{rejected:?}");
    assert!(rejected.message().contains(message), "{rejected:?}");
}
