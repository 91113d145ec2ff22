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

fn is_the_message(frames: &[Bytes]) {
    let length = u32::try_from(parts().concat().len()).unwrap();
    let prefix = [&[0][..], &length.to_be_bytes()].concat();
    assert!(frames.concat() == [prefix, parts().concat()].concat());
}

#[tokio::test]
async fn a_request_leaves_as_its_pieces_without_a_copy() {
    let mut request = Request::new(Body::empty());
    let pieces = parts();
    let large = pieces[1].as_ptr();
    attach(request.extensions_mut(), pieces);
    in_place_of(&mut request);
    let (data, trailers) = frames_of(request.into_body()).await;
    is_the_message(&data);
    assert!(data.iter().any(|piece| piece.as_ptr() == large));
    assert!(trailers.is_none(), "requests have no trailers");
}

#[tokio::test]
async fn an_answer_leaves_as_its_pieces_and_says_that_it_is_whole() {
    let handler = service_fn(|_: Request<Body>| async {
        let mut answer = Response::new(Body::empty());
        attach(answer.extensions_mut(), parts());
        Ok::<_, Infallible>(answer)
    });
    let answer = InPieces::new(handler).oneshot(Request::new(Body::empty())).await.unwrap();
    let (data, trailers) = frames_of(answer.into_body()).await;
    is_the_message(&data);
    assert_eq!(trailers.unwrap()["grpc-status"], "0");
}

#[tokio::test]
async fn what_has_no_pieces_is_left_alone() {
    let body = || Body::new("whole".to_owned());
    let mut request = Request::new(body());
    in_place_of(&mut request);
    assert_eq!(frames_of(request.into_body()).await.0.concat(), b"whole");
    let handler =
        service_fn(
            move |_: Request<Body>| async move { Ok::<_, Infallible>(Response::new(body())) },
        );
    let answer = InPieces::new(handler).oneshot(Request::new(Body::empty())).await.unwrap();
    let (data, trailers) = frames_of(answer.into_body()).await;
    assert_eq!(data.concat(), b"whole");
    assert!(trailers.is_none());
}
