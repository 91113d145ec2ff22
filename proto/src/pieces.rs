//! Zero-copy encoding of messages that carry chunks. Large payloads are referenced instead of copied, and the
//! concatenated pieces equal prost's encoding.

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

use crate::internal::PullChunksResponse;
use crate::v1::{Fetched, GetChunksResponse, PutChunksRequest};

/// Smaller payloads are copied, which is cheaper than a separate piece.
const ZERO_COPY_BYTES_MIN: usize = 16 << 10;

/// A message that can be encoded without copying its large payloads.
pub trait InPieces {
    /// Encodes the message as a list of buffers.
    fn in_pieces(&self) -> Vec<Bytes>;
}

#[derive(Default)]
struct Pieces {
    finished: Vec<Bytes>,
    /// Buffered bytes that follow the finished pieces.
    buffer: BytesMut,
}

impl Pieces {
    fn key_and_length(&mut self, tag: u32, length: usize) {
        encode_key(tag, WireType::LengthDelimited, &mut self.buffer);
        encode_varint(length as u64, &mut self.buffer);
    }

    fn bytes(&mut self, tag: u32, bytes: &Bytes) {
        self.key_and_length(tag, bytes.len());
        if bytes.len() < ZERO_COPY_BYTES_MIN {
            self.buffer.put_slice(bytes);
            return;
        }
        self.finished.push(self.buffer.split().freeze());
        self.finished.push(bytes.clone());
    }

    /// Like [`Pieces::bytes`], but omits an empty field.
    fn bytes_if_any(&mut self, tag: u32, bytes: &Bytes) {
        if !bytes.is_empty() {
            self.bytes(tag, bytes);
        }
    }

    fn end(mut self) -> Vec<Bytes> {
        if !self.buffer.is_empty() {
            self.finished.push(self.buffer.freeze());
        }
        self.finished
    }
}

impl InPieces for PutChunksRequest {
    fn in_pieces(&self) -> Vec<Bytes> {
        let Self { ticket, chunks, layout_version } = self;
        let mut pieces = Pieces::default();
        pieces.bytes_if_any(1, ticket);
        for chunk in chunks {
            pieces.bytes(2, chunk);
        }
        if *layout_version != 0 {
            encode_key(3, WireType::Varint, &mut pieces.buffer);
            encode_varint(*layout_version, &mut pieces.buffer);
        }
        pieces.end()
    }
}

impl InPieces for GetChunksResponse {
    fn in_pieces(&self) -> Vec<Bytes> {
        let length_of = |tag, bytes: &Bytes| match bytes.len() {
            0 => 0,
            length => key_len(tag) + encoded_len_varint(length as u64) + length,
        };
        let mut pieces = Pieces::default();
        for Fetched { chunk_id, data } in &self.fetched {
            pieces.key_and_length(1, length_of(1, chunk_id) + length_of(2, data));
            pieces.bytes_if_any(1, chunk_id);
            pieces.bytes_if_any(2, data);
        }
        pieces.end()
    }
}

impl InPieces for PullChunksResponse {
    fn in_pieces(&self) -> Vec<Bytes> {
        let mut pieces = Pieces::default();
        for chunk in &self.chunks {
            pieces.bytes(1, chunk);
        }
        pieces.end()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    const LENGTHS: [usize; 6] = [0, 1, 200, ZERO_COPY_BYTES_MIN - 1, ZERO_COPY_BYTES_MIN, 1 << 20];

    fn payloads() -> Vec<Bytes> {
        (1u8..).zip(LENGTHS).map(|(fill, length)| Bytes::from(vec![fill; length])).collect()
    }

    #[track_caller]
    fn assert_matches_prost(message: &(impl InPieces + Message)) {
        let pieces = message.in_pieces();
        assert!(pieces.iter().all(|piece| !piece.is_empty()));
        assert!(pieces.concat() == message.encode_to_vec());
    }

    #[test]
    fn concatenated_pieces_match_prost() {
        assert_matches_prost(&PutChunksRequest::default());
        assert_matches_prost(&GetChunksResponse::default());
        for ticket in payloads() {
            for layout_version in [0, 1, u64::MAX] {
                let chunks = payloads();
                assert_matches_prost(&PutChunksRequest {
                    ticket: ticket.clone(),
                    chunks,
                    layout_version,
                });
            }
        }
        let pairs = payloads()
            .into_iter()
            .flat_map(|id| payloads().into_iter().map(move |data| (id.clone(), data)));
        let fetched: Vec<_> = pairs.map(|(chunk_id, data)| Fetched { chunk_id, data }).collect();
        assert_matches_prost(&GetChunksResponse { fetched });
        assert_matches_prost(&PullChunksResponse { chunks: payloads() });
    }

    #[test]
    fn large_payloads_are_not_copied() {
        let large = Bytes::from(vec![7; 1 << 20]);
        let request = PutChunksRequest { chunks: vec![large.clone(); 3], ..Default::default() };
        let pieces = request.in_pieces();
        assert_eq!(pieces.iter().filter(|piece| piece.as_ptr() == large.as_ptr()).count(), 3);
    }
}
