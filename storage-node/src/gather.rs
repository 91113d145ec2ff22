//! A buffer for vectored segment writes: headers are copied, large chunks are referenced.

use bytes::Bytes;

/// Smaller payloads are copied, which is cheaper than a separate piece.
const ZERO_COPY_BYTES_MIN: usize = 4 << 10;

#[derive(Default)]
pub(crate) struct WriteBuffer {
    pieces: Vec<Bytes>,
    /// Buffered bytes that follow the pieces.
    small: Vec<u8>,
}

impl WriteBuffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.small.is_empty()
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) {
        self.small.extend_from_slice(bytes);
    }

    /// Like [`WriteBuffer::add`], but references large payloads instead of copying them.
    pub(crate) fn add_shared(&mut self, bytes: &Bytes) {
        if bytes.len() < ZERO_COPY_BYTES_MIN {
            self.add(bytes);
            return;
        }
        self.finish_buffered_piece();
        self.pieces.push(bytes.clone());
    }

    /// Returns the pieces in order; all are non-empty.
    pub(crate) fn into_pieces(mut self) -> Vec<Bytes> {
        self.finish_buffered_piece();
        self.pieces
    }

    fn finish_buffered_piece(&mut self) {
        if !self.small.is_empty() {
            self.pieces.push(std::mem::take(&mut self.small).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_keep_order_without_copying_large_payloads() {
        let large = Bytes::from(vec![1; ZERO_COPY_BYTES_MIN]);
        let small = Bytes::from_static(b"small");
        let mut buffer = WriteBuffer::default();
        assert!(buffer.is_empty());
        let mut expected = Vec::new();
        for payload in [&large, &small, &Bytes::new(), &large, &large] {
            buffer.add(b"header");
            buffer.add_shared(payload);
            buffer.add(&[]);
            expected.extend_from_slice(b"header");
            expected.extend_from_slice(payload);
        }
        assert!(!buffer.is_empty());
        let pieces = buffer.into_pieces();
        assert!(pieces.concat() == expected);
        assert!(pieces.iter().all(|piece| !piece.is_empty()));
        assert_eq!(pieces.iter().filter(|piece| piece.as_ptr() == large.as_ptr()).count(), 3);
    }
}
