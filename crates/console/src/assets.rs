//! The app's files, which `make console` builds into `dist/`.

use std::sync::LazyLock;

use axum::response::{IntoResponse, Response};
use coffer_model::hash::Hash;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode, Uri};

/// Content Security Policy: same-origin resources only, and Trusted Types against script injection.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; media-src 'self'; \
    connect-src 'self'; frame-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'; \
    require-trusted-types-for 'script'";

/// Path, content type and content.
const ASSETS: [(&str, &str, &[u8]); 5] = [
    ("/", "text/html; charset=utf-8", include_bytes!("../dist/index.html")),
    ("/app.js", "text/javascript; charset=utf-8", include_bytes!("../dist/app.js")),
    ("/app.css", "text/css; charset=utf-8", include_bytes!("../dist/app.css")),
    ("/icon.svg", "image/svg+xml", include_bytes!("../dist/icon.svg")),
    ("/licenses.txt", "text/plain; charset=utf-8", include_bytes!("../dist/licenses.txt")),
];

static ETAGS: LazyLock<[String; ASSETS.len()]> = LazyLock::new(|| {
    ASSETS.map(|(_, _, content)| format!("\"{}\"", Hash::of("coffer/v1/console/asset", content)))
});

pub(crate) async fn serve(uri: Uri, request: HeaderMap) -> Response {
    let Some(((_, kind, content), etag)) =
        ASSETS.iter().zip(&*ETAGS).find(|(it, _)| it.0 == uri.path())
    else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let headers = [
        (CONTENT_TYPE, *kind),
        (ETAG, etag),
        (CACHE_CONTROL, "no-cache"),
        (CONTENT_SECURITY_POLICY, POLICY),
    ];
    if request.get(IF_NONE_MATCH).is_some_and(|known| known == etag) {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, *content).into_response()
}
