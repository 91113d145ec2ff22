//! Rewrites tonic's errors for undecodable or oversized requests, which have no reason code and blame the server, as
//! client errors.

use coffer_service::grpc::status::{Reason, reason_of, status};
use http::Response;
use tonic::body::Body;
use tonic::{Code, Status};

/// Rewrites a decoding error from tonic, recognised by its lack of details. Other responses pass unchanged.
pub(crate) fn explained(answer: Response<Body>) -> Response<Body> {
    let Some(bare) = Status::from_header_map(answer.headers()) else { return answer };
    if !bare.details().is_empty() {
        return answer;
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
        _ => return answer,
    };
    status(code, reason, text, &[]).into_http()
}

#[cfg(test)]
mod tests {
    use coffer_service::grpc::status::reason_of;

    use super::*;

    #[test]
    fn only_what_has_no_reason_is_given_one() {
        let ours = status(Code::Internal, Reason::EngineFailed, "the gateway could not do it", &[]);
        for (answer, code, reason) in [
            (Status::internal("no protobuf"), Code::InvalidArgument, Reason::Malformed),
            (Status::out_of_range("too large"), Code::OutOfRange, Reason::ContentTooLarge),
            (ours, Code::Internal, Reason::EngineFailed),
        ] {
            let answer = explained(answer.into_http());
            let told = Status::from_header_map(answer.headers()).unwrap();
            assert_eq!((told.code(), &*reason_of(&told).unwrap().code), (code, reason));
        }
        let unknown = explained(Status::unimplemented("").into_http());
        assert_eq!(Status::from_header_map(unknown.headers()).unwrap().code(), Code::Unimplemented);
        let good = explained(Response::new(Body::empty()));
        assert!(Status::from_header_map(good.headers()).is_none());
    }
}
