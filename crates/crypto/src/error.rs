//! The crate's error type. Messages never reveal which check failed, so that a caller cannot be used as a decryption
//! oracle.

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CryptoError {
    #[error("these bytes do not open here: wrong key, wrong place, or tampered with")]
    Tampered,
    #[error("a key that a newer version has sealed")]
    Newer,
    #[error("the key is not the one the signed record names")]
    KeyMismatch,
    #[error("wrong user name or password")]
    WrongPassword,
    #[error("malformed {0}")]
    Malformed(&'static str),
    #[error("{what} has at most {bytes_max} bytes")]
    TooLong { what: &'static str, bytes_max: usize },
    #[error("this is not a recovery code; check it for typing errors")]
    InvalidRecoveryCode,
}
