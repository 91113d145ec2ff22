//! Browsers: they cannot send gRPC as it is, so they send gRPC-Web, which is translated here. Only pages of the named
//! origins get leave; a browser asks for it before it calls, and keeps an answer from a page that has none.

use std::str::FromStr;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, Uri};
use tower_http::cors::{AllowHeaders, CorsLayer};

/// How long a browser may keep in mind what it is allowed, so that not each call costs a question before it.
const LEAVE_MAX: Duration = Duration::from_secs(60 * 60);
/// Headers of an answer that a page may read: where a call was refused at once, they hold all that was said.
const READABLE: [HeaderName; 4] = [
    HeaderName::from_static("grpc-status"),
    HeaderName::from_static("grpc-message"),
    HeaderName::from_static("grpc-status-details-bin"),
    HeaderName::from_static("grpc-retry-pushback-ms"),
];

/// Where a page comes from, as browsers say it: `https://files.example.org`, with a port where it is not the usual one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin(HeaderValue);

/// What it takes to be an [`Origin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid origin: expected scheme://host[:port], without a path or a default port")]
pub struct NoOrigin;

impl FromStr for Origin {
    type Err = NoOrigin;

    /// Takes the one spelling that browsers use: any other would never be equal to theirs, and nobody would know why.
    fn from_str(text: &str) -> Result<Self, NoOrigin> {
        let uri: Uri = text.parse().map_err(|_| NoOrigin)?;
        let (scheme, host) = uri.scheme_str().zip(uri.host()).ok_or(NoOrigin)?;
        let port = match (scheme, uri.port_u16()) {
            (_, None) | ("https", Some(443)) | ("http", Some(80)) => String::new(),
            (_, Some(port)) => format!(":{port}"),
        };
        let as_browsers_say = format!("{scheme}://{host}{port}").to_ascii_lowercase();
        if host.is_empty() || host.contains('*') || as_browsers_say != text {
            return Err(NoOrigin);
        }
        HeaderValue::from_str(text).map(Self).map_err(|_| NoOrigin)
    }
}

/// Tells browsers which pages may call, and what they may read.
pub(super) fn leave_for(origins: &[Origin]) -> CorsLayer {
    CorsLayer::new()
        .allow_origin(origins.iter().map(|origin| origin.0.clone()).collect::<Vec<_>>())
        .allow_methods([Method::POST])
        // A call may have headers of any name, such as those of traces.
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(READABLE)
        .max_age(LEAVE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_what_browsers_say() {
        for good in [
            "https://files.example.org",
            "http://localhost:5173",
            "https://[2001:db8::1]:8443",
            "capacitor://localhost",
        ] {
            assert!(good.parse::<Origin>().is_ok(), "{good}");
        }
        for bad in [
            "",
            "*",
            "null",
            "files.example.org",
            "https://",
            "https://files.example.org/",
            "https://files.example.org/app",
            "https://files.example.org:443",
            "http://localhost:80",
            "https://Files.example.org",
            "https://*.example.org",
            "https://ann@files.example.org",
            "https://files.example.org https://other.example.org",
        ] {
            assert!(bad.parse::<Origin>().is_err(), "{bad}");
        }
    }
}
