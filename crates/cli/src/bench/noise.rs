//! Incompressible test data.

use std::io::{self, Read};
use std::sync::Arc;

use anyhow::{Context, Result};

use super::MIB;

/// Length of the repeating pattern. Each MiB is made unique by stamping it with its offset.
const PATTERN_BYTES: usize = 16 * MIB;

pub(super) fn pattern() -> Result<Arc<[u8]>> {
    let mut pattern = vec![0; PATTERN_BYTES];
    getrandom::fill(&mut pattern).context("cannot get random bytes from the operating system")?;
    Ok(pattern.into())
}

/// A stream of `length` bytes in which every MiB is unique.
pub(super) struct Noise {
    pattern: Arc<[u8]>,
    /// Distinguishes streams that share a pattern.
    stream: u64,
    position: usize,
    length: usize,
}

impl Noise {
    pub(super) fn new(pattern: &Arc<[u8]>, stream: u64, length: usize) -> Self {
        Self { pattern: Arc::clone(pattern), stream, position: 0, length }
    }
}

impl Read for Noise {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let from = self.position % self.pattern.len();
        let count = buffer.len().min(self.length - self.position).min(self.pattern.len() - from);
        // Stop at the next MiB boundary, so that the next read can stamp it.
        let count = count.min(MIB - self.position % MIB);
        buffer[..count].copy_from_slice(&self.pattern[from..from + count]);
        if self.position.is_multiple_of(MIB) && count >= 16 {
            buffer[..8].copy_from_slice(&(self.position as u64).to_le_bytes());
            buffer[8..16].copy_from_slice(&self.stream.to_le_bytes());
        }
        self.position += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mebibyte_is_unique() {
        let pattern: Arc<[u8]> = vec![7; PATTERN_BYTES].into();
        let length = PATTERN_BYTES * 2 + 5;
        let mut bytes = Vec::new();
        Noise::new(&pattern, 1, length)
            .read_to_end(&mut bytes)
            .expect("reading from memory cannot fail");
        assert_eq!(bytes.len(), length);
        Noise::new(&pattern, 2, MIB)
            .read_to_end(&mut bytes)
            .expect("reading from memory cannot fail");
        let mut slots: Vec<&[u8]> = bytes.chunks(MIB).collect();
        let count = slots.len();
        slots.sort_unstable();
        slots.dedup();
        assert_eq!(slots.len(), count);
    }
}
