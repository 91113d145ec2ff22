//! Recognises errors caused by a proxy in front of a gateway, which gRPC reports only as protocol errors, and suggests
//! a fix. Only messages depend on the texts matched here.

/// How gRPC reports an HTML error page: its first byte, `<` (60), is read as the compression flag.
const HTML_RESPONSE: &str = "invalid compression flag: 60";
/// Error texts caused by a server without TLS 1.3.
const OLD_TLS: [&str; 2] =
    ["alert: ProtocolVersion", "PeerIncompatible(ServerDoesNotSupportTls12Or13)"];

/// Replaces the message of a failed call with advice if a proxy caused the failure.
pub(crate) fn explain_proxy_error(detail: String) -> String {
    if OLD_TLS.iter().any(|it| detail.contains(it)) {
        return "the server, or a proxy in front of it, does not support TLS 1.3; see docs/proxies.md".to_owned();
    }
    if !detail.contains(HTML_RESPONSE) {
        return detail;
    }
    let http_status = detail.rsplit_once("with status: ").map_or("an error", |(_, status)| status);
    let hint = if http_status.starts_with("413") {
        "it rejects large requests (in nginx, set `client_max_body_size 0;`)"
    } else {
        "check the proxy's log"
    };
    format!(
        "a proxy in front of the cluster responded with {http_status}: {hint}; see docs/proxies.md"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_errors_get_configuration_hints() {
        let page = |status: &str| {
            explain_proxy_error(format!(
                "protocol error: received message with invalid compression flag: 60 (valid flags are 0 and 1) while \
                 receiving response with status: {status}"
            ))
        };
        assert!(page("413 Payload Too Large").contains("`client_max_body_size 0;`"));
        assert!(page("502 Bad Gateway").contains("with 502 Bad Gateway: check the proxy's log"));
        assert!(
            explain_proxy_error("received fatal alert: ProtocolVersion".to_owned())
                .contains("TLS 1.3")
        );
        let unrelated_error = "received message with invalid compression flag: 7".to_owned();
        assert_eq!(explain_proxy_error(unrelated_error.clone()), unrelated_error);
    }
}
