use std::convert::Infallible;
use std::future::poll_fn;

use tower::{ServiceExt, service_fn};

use super::*;

fn parts() -> Vec<Bytes> {
    vec![Bytes::from_static(b"one"), Bytes::from(vec![2; 100_000]), Bytes::from_static(b"three")]
}

/// The data frames of a body, and its trailers.
async fn frames_of(mut body: Body) -> (Vec<Bytes>, Option<HeaderMap>) {
    let (mut data, mut trailers) = (Vec::new(), None);
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        match frame.unwrap().into_data() {
            Ok(bytes) => data.push(bytes),
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    assert!(body.is_end_stream());
    (data, trailers)
}

fn assert_framed_message(frames: &[Bytes]) {
    let length = u32::try_from(parts().concat().len()).unwrap();
    let prefix = [&[0][..], &length.to_be_bytes()].concat();
    assert!(frames.concat() == [prefix, parts().concat()].concat());
}

#[tokio::test]
async fn request_pieces_are_sent_without_copying() {
    let mut request = Request::new(Body::empty());
    let pieces = parts();
    let large_buffer_ptr = pieces[1].as_ptr();
    attach(request.extensions_mut(), pieces);
    replace_request_body(&mut request);
    let (data, trailers) = frames_of(request.into_body()).await;
    assert_framed_message(&data);
    assert!(data.iter().any(|piece| piece.as_ptr() == large_buffer_ptr));
    assert!(trailers.is_none(), "requests have no trailers");
}

#[tokio::test]
async fn response_pieces_end_with_ok_trailer() {
    let handler = service_fn(|_: Request<Body>| async {
        let mut response = Response::new(Body::empty());
        attach(response.extensions_mut(), parts());
        Ok::<_, Infallible>(response)
    });
    let response = InPieces::new(handler).oneshot(Request::new(Body::empty())).await.unwrap();
    let (data, trailers) = frames_of(response.into_body()).await;
    assert_framed_message(&data);
    assert_eq!(trailers.unwrap()["grpc-status"], "0");
}

#[tokio::test]
async fn body_without_pieces_is_unchanged() {
    let body = || Body::new("whole".to_owned());
    let mut request = Request::new(body());
    replace_request_body(&mut request);
    assert_eq!(frames_of(request.into_body()).await.0.concat(), b"whole");
    let handler =
        service_fn(
            move |_: Request<Body>| async move { Ok::<_, Infallible>(Response::new(body())) },
        );
    let response = InPieces::new(handler).oneshot(Request::new(Body::empty())).await.unwrap();
    let (data, trailers) = frames_of(response.into_body()).await;
    assert_eq!(data.concat(), b"whole");
    assert!(trailers.is_none());
}
