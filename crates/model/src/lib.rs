//! Coffer's data model, shared by clients and servers: IDs, encrypted chunks, manifests, records, ops, tickets and
//! receipts, with their hashes and signatures.
//!
//! The crate is deterministic: it has no I/O, clock, randomness or secrets. The formats are specified in
//! `docs/formats/`.

pub mod access;
pub mod acknowledgement;
pub mod answer;
pub mod audit;
pub mod authorize;
pub mod backup;
pub mod bundle;
pub mod check;
pub mod checkpoint;
pub mod chunk;
pub mod descriptor;
pub mod encoding;
pub mod enrolment;
pub mod evidence;
pub mod hash;
pub mod id;
pub mod layout;
pub mod log;
pub mod manifest;
pub mod merkle;
pub mod name;
pub mod object;
pub mod op;
pub mod order;
pub mod position;
pub mod proposal;
pub mod receipt;
pub mod recovery;
pub mod retention;
pub mod session;
pub mod share;
pub mod signing;
pub mod text;
pub mod ticket;
pub mod time;
pub mod users;

/// The cipher and signature suite of this version: Ed25519 (strict), BLAKE3, AEAD_AES_SIV_CMAC_512,
/// C2SP chunked encryption with SHA-512 and AES-256-GCM, HPKE X25519/HKDF-SHA256/AES-256-GCM.
pub const SUITE: u16 = 1;
