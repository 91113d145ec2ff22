//! Rewrites tonic's errors for undecodable or oversized requests, which have no reason code and blame the server, as
//! client errors.

use coffer_service::grpc::status::{Reason, status};
use http::Response;
use tonic::body::Body;
use tonic::{Code, Status};

/// Rewrites a decoding error from tonic, recognised by its lack of details. Other responses pass unchanged.
pub(crate) fn map_decode_error(response: Response<Body>) -> Response<Body> {
    let Some(bare) = Status::from_header_map(response.headers()) else { return response };
    if !bare.details().is_empty() {
        return response;
    }
    let (code, reason, text) = match bare.code() {
        Code::Internal => (
            Code::InvalidArgument,
            Reason::Malformed,
            "the request does not match this method's message type",
        ),
        Code::OutOfRange => {
            let text = "the request is too large; use an upload or a stream";
            (Code::OutOfRange, Reason::ContentTooLarge, text)
        }
        _ => return response,
    };
    status(code, reason, text, &[]).into_http()
}

#[cfg(test)]
mod tests {
    use coffer_service::grpc::status::known_reason;

    use super::*;

    #[test]
    fn only_bare_errors_are_rewritten() {
        let ours = status(Code::Internal, Reason::EngineFailed, "the gateway could not do it", &[]);
        for (response, code, reason) in [
            (Status::internal("no protobuf"), Code::InvalidArgument, Reason::Malformed),
            (Status::out_of_range("too large"), Code::OutOfRange, Reason::ContentTooLarge),
            (ours, Code::Internal, Reason::EngineFailed),
        ] {
            let response = map_decode_error(response.into_http());
            let mapped = Status::from_header_map(response.headers()).unwrap();
            assert_eq!((mapped.code(), known_reason(&mapped)), (code, Some(reason)));
        }
        let unknown = map_decode_error(Status::unimplemented("").into_http());
        assert_eq!(Status::from_header_map(unknown.headers()).unwrap().code(), Code::Unimplemented);
        let good = map_decode_error(Response::new(Body::empty()));
        assert!(Status::from_header_map(good.headers()).is_none());
    }
}
