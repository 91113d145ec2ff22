//! Observes a streamed response, whose status is known only at its end.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tonic::body::Body;
use tonic::{Code, Status};

use super::Call;

/// A response body that ends its call when it finishes. Dropping it early counts as cancellation.
pub(super) struct Watched {
    body: Body,
    call: Call,
}

impl Watched {
    pub(super) fn of(response: Response<Body>, call: Call) -> Response<Body> {
        response.map(|body| Body::new(Self { body, call }))
    }
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref() {
                    let status = Status::from_header_map(trailers);
                    let code = status.as_ref().map_or(Code::Unknown, Status::code);
                    self.call.end(code, status.as_ref());
                }
            }
            Some(Err(status)) => self.call.end(status.code(), Some(status)),
            None => self.call.end(Code::Ok, None),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
