//! Serves web pages on the same port as gRPC.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, Either, FutureExt};
use http::{Method, Request, Response};
use tonic::body::Body;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt};

/// Handles GET and HEAD requests.
pub type Pages = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

#[derive(Clone, Debug)]
pub(super) struct WithPages<S> {
    pub(super) calls: S,
    pub(super) pages: Option<Pages>,
}

impl<S> Service<Request<Body>> for WithPages<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.calls.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match &self.pages {
            Some(pages) if matches!(*request.method(), Method::GET | Method::HEAD) => {
                let page = pages.clone().oneshot(request);
                Either::Right(async move { page.await.map_err(|never| match never {}) }.boxed())
            }
            _ => Either::Left(self.calls.call(request)),
        }
    }
}
