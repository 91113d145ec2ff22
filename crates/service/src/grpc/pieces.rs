//! Zero-copy sending of pre-encoded messages.
//!
//! tonic copies each message into one buffer, which for megabytes costs more than encrypting them. A sender can instead
//! attach the encoded message as a list of buffers. [`Channel`](crate::grpc::channel::Channel) and [`InPieces`] send
//! those and skip the encoding; other transports ignore them.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::{MapOk, TryFutureExt};
use http::{Extensions, HeaderMap, HeaderValue, Request, Response};
use http_body::{Body as HttpBody, Frame};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

/// Size of the gRPC Length-Prefixed-Message header.
const PREFIX_BYTES: usize = 5;

/// An encoded message as a list of buffers.
#[derive(Clone, Debug)]
struct Pieces(Arc<[Bytes]>);

/// Attaches a pre-encoded message to the extensions of a request or response.
pub fn attach(extensions: &mut Extensions, pieces: Vec<Bytes>) {
    // If the length overflows the prefix, fall back to tonic's encoder, which rejects the message.
    if u32::try_from(pieces.iter().map(Bytes::len).sum::<usize>()).is_ok() {
        extensions.insert(Pieces(pieces.into()));
    }
}

/// Replaces a request's body with its attached buffers, if any.
pub(crate) fn replace_request_body(request: &mut Request<Body>) {
    if let Some(pieces) = request.extensions_mut().remove::<Pieces>() {
        *request.body_mut() = Body::new(PiecesBody::new(&pieces, None));
    }
}

/// A body that yields the attached buffers.
struct PiecesBody {
    pieces: VecDeque<Bytes>,
    trailers: Option<HeaderMap>,
}

impl PiecesBody {
    fn new(Pieces(message): &Pieces, trailers: Option<HeaderMap>) -> Self {
        let length = message.iter().map(Bytes::len).sum::<usize>();
        let mut prefix = BytesMut::with_capacity(PREFIX_BYTES);
        prefix.put_u8(0);
        prefix.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        let mut pieces = VecDeque::with_capacity(message.len() + 1);
        pieces.push_back(prefix.freeze());
        pieces.extend(message.iter().cloned());
        Self { pieces, trailers }
    }
}

impl HttpBody for PiecesBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let piece = self.pieces.pop_front().map(Frame::data);
        let frame = piece.or_else(|| self.trailers.take().map(Frame::trailers));
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.pieces.is_empty() && self.trailers.is_none()
    }
}

/// A service that replaces response bodies with their attached buffers, if any.
#[derive(Clone, Debug)]
pub struct InPieces<S>(S);

impl<S> InPieces<S> {
    /// Wraps a tonic-generated service.
    pub const fn new(service: S) -> Self {
        Self(service)
    }
}

impl<S: NamedService> NamedService for InPieces<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for InPieces<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(replace_response_body)
    }
}

fn replace_response_body(mut response: Response<Body>) -> Response<Body> {
    let Some(pieces) = response.extensions_mut().remove::<Pieces>() else {
        return response;
    };
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    response.map(|_| Body::new(PiecesBody::new(&pieces, Some(trailers))))
}

#[cfg(test)]
mod tests;
