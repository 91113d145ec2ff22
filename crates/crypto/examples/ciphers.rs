//! Measures both implementations of AES-256-GCM, including the key setup, on messages in frames of 16 KiB.
//!
//! Usage: `cargo run --release -p coffer-crypto --example ciphers`

#![expect(clippy::print_stdout)]

use std::hint::black_box;
use std::time::Instant;

use aes_gcm::aead::AeadInOut as _;
use aes_gcm::{Aes256Gcm, KeyInit as _};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

const FRAME_BYTES: usize = 16 << 10;
const ROUNDS: u32 = 200;

fn aes_gcm(message: &mut [u8]) {
    let cipher = Aes256Gcm::new(&black_box([1; 32]).into());
    for frame in message.chunks_mut(FRAME_BYTES) {
        black_box(cipher.encrypt_inout_detached(&[0; 12].into(), &[], frame.into()).is_ok());
    }
}

fn aws_lc(message: &mut [u8]) {
    let key = UnboundKey::new(&AES_256_GCM, &black_box([1; 32])).expect("the key has 32 bytes");
    let cipher = LessSafeKey::new(key);
    for frame in message.chunks_mut(FRAME_BYTES) {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        black_box(cipher.seal_in_place_separate_tag(nonce, Aad::empty(), frame).is_ok());
    }
}

fn median_micros(encrypt: fn(&mut [u8]), bytes: usize) -> f64 {
    let mut message = vec![7; bytes];
    let time = |_| {
        let start = Instant::now();
        encrypt(black_box(&mut message));
        start.elapsed()
    };
    let mut times: Vec<_> = (0..ROUNDS).map(time).collect();
    times.sort_unstable();
    times[times.len() / 2].as_secs_f64() * 1e6
}

fn main() {
    println!("     KiB  aes-gcm µs   AWS-LC µs");
    for kib in [1, 4, 16, 64, 1024] {
        println!(
            "{kib:>8} {:>11.1} {:>11.1}",
            median_micros(aes_gcm, kib << 10),
            median_micros(aws_lc, kib << 10)
        );
    }
}
