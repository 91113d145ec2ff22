//! Serves the web console: its embedded assets and its download links. The app itself is in `web/`, and uses only the
//! public gRPC services. A gateway mounts [`pages`] beside those; [`serve_local`] serves both on the user's machine.

mod assets;
mod content;
mod local;

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use coffer_files_api::Files;
use http::{HeaderValue, Request, Response};
use tonic::body::Body;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

pub use crate::content::hide_link;
pub use crate::local::serve_local;

/// Sent with every page and download.
const HEADERS: [(&str, &str); 4] = [
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// Handles GET and HEAD requests that have passed through [`hide_link`].
pub fn pages(files: Arc<Files>) -> BoxCloneSyncService<Request<Body>, Response<Body>, Infallible> {
    let router: Router = Router::new()
        .route("/content", get(content::serve))
        .fallback(assets::serve)
        .with_state(files);
    BoxCloneSyncService::new(ServiceExt::<Request<Body>>::map_response(
        router,
        |mut response: axum::response::Response| {
            for (name, value) in HEADERS {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            response.map(Body::new)
        },
    ))
}
