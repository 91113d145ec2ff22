//! Messages that leave as the pieces they were made of. tonic encodes a message into one buffer of its own;
//! for megabytes that costs more than to encrypt them. Who has a message in pieces attaches them to the
//! request or the answer: what sends it ([`Channel`](crate::grpc::channel::Channel), [`InPieces`]) then sends
//! these, and the message itself is not encoded. Where nobody looks for them, they do no harm.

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

/// What stands before a message (gRPC over HTTP/2, Length-Prefixed-Message).
const PREFIX_BYTES: usize = 5;

/// An encoded message in pieces.
#[derive(Clone, Debug)]
struct Pieces(Arc<[Bytes]>);

/// Attaches the encoded message of a request or an answer to its extensions.
pub fn attach(extensions: &mut Extensions, pieces: Vec<Bytes>) {
    // A message may be as long as the prefix can say; otherwise it is encoded, and refused there.
    if u32::try_from(pieces.iter().map(Bytes::len).sum::<usize>()).is_ok() {
        extensions.insert(Pieces(pieces.into()));
    }
}

/// Lets a request leave in pieces, if it has some.
pub(crate) fn in_place_of(request: &mut Request<Body>) {
    if let Some(pieces) = request.extensions_mut().remove::<Pieces>() {
        *request.body_mut() = Body::new(Leaving::new(&pieces, None));
    }
}

/// A message that leaves in pieces.
struct Leaving {
    pieces: VecDeque<Bytes>,
    trailers: Option<HeaderMap>,
}

impl Leaving {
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

impl HttpBody for Leaving {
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

/// A service whose answers leave in pieces, where they have some.
#[derive(Clone, Debug)]
pub struct InPieces<S>(S);

impl<S> InPieces<S> {
    /// Wraps a service as tonic generates it.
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
        self.0.call(request).map_ok(answer_in_pieces)
    }
}

fn answer_in_pieces(mut answer: Response<Body>) -> Response<Body> {
    let Some(pieces) = answer.extensions_mut().remove::<Pieces>() else {
        return answer;
    };
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    answer.map(|_| Body::new(Leaving::new(&pieces, Some(trailers))))
}

#[cfg(test)]
mod tests;
