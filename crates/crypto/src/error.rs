//! The one error type. Its messages say what to do, never which check failed: a caller that can be
//! asked to open things must not become an oracle.

/// Why something could not be sealed or opened.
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
    TooLong {
        /// What was too long.
        what: &'static str,
        /// Its bound.
        bytes_max: usize,
    },
    #[error("this is not a recovery code; check it for typing errors")]
    InvalidRecoveryCode,
}
