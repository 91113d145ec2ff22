//! Download links over HTTP. Stored content never runs in the console's origin: only types that cannot contain scripts are
//! displayed, and everything is sandboxed.

use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use coffer_files_api::Files;
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_RANGE,
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_RANGE, RANGE,
};
use http::{Request, StatusCode, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tonic::{Code, Status};

/// The types that may be displayed, by file name extension.
const INLINE: [(&str, &str); 21] = [
    ("avif", "image/avif"),
    ("bmp", "image/bmp"),
    ("gif", "image/gif"),
    ("ico", "image/x-icon"),
    ("jpeg", "image/jpeg"),
    ("jpg", "image/jpeg"),
    ("png", "image/png"),
    ("webp", "image/webp"),
    ("aac", "audio/aac"),
    ("flac", "audio/flac"),
    ("m4a", "audio/mp4"),
    ("mp3", "audio/mpeg"),
    ("ogg", "audio/ogg"),
    ("opus", "audio/ogg"),
    ("wav", "audio/wav"),
    ("m4v", "video/mp4"),
    ("mov", "video/mp4"),
    ("mp4", "video/mp4"),
    ("ogv", "video/ogg"),
    ("webm", "video/webm"),
    ("pdf", "application/pdf"),
];
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

#[derive(Clone)]
struct Secret(String);

/// Moves a download link's secret from the path to a request extension, so that inner layers cannot log it.
pub fn hide_link<B>(mut request: Request<B>) -> Request<B> {
    if let Some(secret) = request.uri().path().strip_prefix("/content/").map(str::to_owned) {
        request.extensions_mut().insert(Secret(secret));
        *request.uri_mut() = Uri::from_static("/content");
    }
    request
}

pub(crate) async fn serve(State(files): State<Arc<Files>>, request: Request<Body>) -> Response {
    let response = respond(&files, request.map(drop)).await.unwrap_or_else(|error| failure(&error));
    (
        [(CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'"), (CACHE_CONTROL, "no-store")],
        response,
    )
        .into_response()
}

async fn respond(files: &Files, request: Request<()>) -> Result<Response, Status> {
    let secret =
        request.extensions().get().map(|Secret(secret)| secret.clone()).unwrap_or_default();
    let [range, if_range] = [RANGE, IF_RANGE].map(|name| request.headers().get(name).cloned());
    let download = files.download(&tonic::Request::from_http(request), &secret).await?;
    let extension =
        download.name.rsplit_once('.').filter(|_| download.is_inline && download.file.is_some());
    let inline = extension
        .and_then(|(_, it)| INLINE.iter().find(|(known, _)| it.eq_ignore_ascii_case(known)));
    let (disposition, kind) =
        inline.map_or(("attachment", "application/octet-stream"), |it| ("inline", it.1));
    let name = utf8_percent_encode(&download.name, ESCAPED);
    let mut response = Response::builder()
        .header(CONTENT_TYPE, kind)
        .header(CONTENT_DISPOSITION, format!("{disposition}; filename*=UTF-8''{name}"));
    let mut part = None;
    if let Some((length, etag)) = &download.file {
        let etag = format!("\"{etag}\"");
        let range = range.filter(|_| if_range.is_none_or(|it| it == etag));
        part = range.and_then(|range| parse_range(range.to_str().ok()?, *length));
        response = response.header(ACCEPT_RANGES, "bytes").header(ETAG, etag);
        response = match &part {
            None => response.header(CONTENT_LENGTH, *length),
            Some(part) if part.is_empty() => {
                let headers = [(CONTENT_RANGE, format!("bytes */{length}"))];
                return Ok((StatusCode::RANGE_NOT_SATISFIABLE, headers).into_response());
            }
            Some(part) => response
                .status(StatusCode::PARTIAL_CONTENT)
                .header(CONTENT_LENGTH, part.end - part.start)
                .header(CONTENT_RANGE, format!("bytes {}-{}/{length}", part.start, part.end - 1)),
        };
    }
    let body = Body::from_stream(files.send(download, part).await?);
    Ok(response.body(body).unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response()))
}

/// Parses a `Range` header with one byte range, which is empty if it cannot be satisfied. Other forms are ignored, as
/// RFC 9110 allows.
fn parse_range(header: &str, length: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.trim().split_once('-')? {
        ("", count) => Some(length.saturating_sub(count.parse().ok()?)..length),
        (first, "") => Some(first.parse().ok()?..length),
        (first, last) => {
            let (first, last): (u64, u64) = first.parse().ok().zip(last.parse().ok())?;
            (first <= last).then(|| first..last.saturating_add(1).min(length))
        }
    }
}

/// Maps an error to an HTTP response. The gRPC status headers carry the reason for programs and the audit log.
fn failure(error: &Status) -> Response {
    let code = match error.code() {
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Unauthenticated | Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Aborted => StatusCode::GONE,
        Code::Unavailable | Code::ResourceExhausted => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_GATEWAY,
    };
    let mut response = (code, format!("{}\n", error.message())).into_response();
    error.add_header(response.headers_mut()).ok();
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_clamped_and_others_ignored() {
        const GIB: u64 = 1 << 30;
        for (header, expected) in [
            ("bytes=0-0", Some(0..1)),
            ("bytes=4294967296-", Some(4 * GIB..5 * GIB)),
            ("bytes=-10", Some(5 * GIB - 10..5 * GIB)),
            ("bytes=1-18446744073709551615", Some(1..5 * GIB)),
            ("bytes=5-4", None),
            ("bytes=0-1,5-6", None),
            ("lines=0-1", None),
        ] {
            assert_eq!(parse_range(header, 5 * GIB), expected, "{header}");
        }
        for header in ["bytes=10-", "bytes=11-20", "bytes=-0"] {
            assert!(parse_range(header, 10).is_some_and(|range| range.is_empty()), "{header}");
        }
    }
}
