//! Client-side cryptography: key derivation, encryption of names, attributes, versions and chunks, key wrapping,
//! keyrings, and the client's half of OPAQUE login.
//!
//! The crate does no I/O and reads no clock; it uses only the operating system's random source. No other crate uses
//! AEAD, HPKE or OPAQUE libraries. The formats are specified in `docs/formats/keys-and-sealing.md`, with test vectors
//! in `testdata/coffer_v1.json`.
//!
//! Three rules apply throughout:
//! - Every key has one purpose. Each subkey has its own label ([`keys::LABELS`]), and each ciphertext has its purpose
//!   and context as associated data, so it cannot be decrypted elsewhere.
//! - Decryption fails with one uniform error and releases no plaintext.
//! - Secret types are zeroised on drop and implement neither `Debug`, `Clone` nor equality.
//!
//! ```compile_fail,E0277
//! let secret = coffer_crypto::keys::DirectorySecret::generate();
//! println!("{secret:?}");
//! ```
//!
//! ```compile_fail,E0599
//! let secret = coffer_crypto::keys::DirectorySecret::generate();
//! let _second = secret.clone();
//! ```
//!
//! ```compile_fail,E0277
//! let plaintext = coffer_crypto::plaintext::Plaintext::from(vec![1]);
//! println!("{plaintext:?}");
//! ```

pub mod backup;
pub mod chunk;
pub mod content;
pub mod error;
mod gcm;
pub mod hpke;
pub mod keyring;
pub mod keys;
pub mod local;
pub mod login;
pub mod names;
pub mod padding;
pub mod path;
pub mod plaintext;
pub mod random;
pub mod seal;
pub mod session;
pub mod sign;
mod siv;
pub mod wrap;

#[cfg(test)]
mod vectors;
