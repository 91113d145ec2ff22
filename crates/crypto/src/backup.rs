//! Backup encryption keys. Each backup file has a random key, which is wrapped with HPKE for every recipient. See
//! `docs/formats/backup.md`.

use std::fmt::{self, Write as _};
use std::str::FromStr;

use coffer_model::hash::Hash;
use zeroize::Zeroizing;

use crate::chunk::{open_message, seal_message};
use crate::error::CryptoError;
use crate::hpke::{HpkePublicKey, HpkeSecret, open_key, seal_key};
use crate::plaintext::Plaintext;
use crate::random::random_bytes;

const PUBLIC_PREFIX: &str = "coffer-backup-1-";
const SECRET_PREFIX: &str = "coffer-backup-secret-1-";
const INFO: &[u8] = b"coffer/v1/hpke/backup-file-key\0";

/// The public half of a backup key, to which backups are encrypted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Recipient(HpkePublicKey);

/// The secret half of a backup key, which decrypts backups.
pub struct BackupKey(HpkeSecret);

/// The key of one file of a backup.
pub struct FileCipher(Zeroizing<[u8; 32]>);

/// A key failed to parse. The error never contains the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyTextError {
    #[error("this is the secret key; pass the public key, which starts with `{PUBLIC_PREFIX}`")]
    IsSecret,
    #[error("this is the public key; pass the file that `coffer backup key` wrote")]
    IsPublic,
    #[error("not a key from `coffer backup key`, or it is mistyped or incomplete")]
    Invalid,
}

/// Formats a key as the prefix, the key in hexadecimal, and a checksum of the public key.
fn text(prefix: &str, key: &[u8; 32], public: &Recipient) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(128));
    text.push_str(prefix);
    let checksum = Hash::of("coffer/v1/backup-key", public.as_bytes());
    for byte in key.iter().chain(&checksum.as_bytes()[..4]) {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Parses the hexadecimal key after `prefix`, without verifying the checksum.
fn parse_hex_key(text: &str, prefix: &str) -> Result<Zeroizing<[u8; 32]>, KeyTextError> {
    let digits = text.get(prefix.len()..prefix.len() + 64).ok_or(KeyTextError::Invalid)?;
    let mut key = Zeroizing::new([0; 32]);
    hex::decode_to_slice(digits, key.as_mut_slice()).map_err(|_| KeyTextError::Invalid)?;
    Ok(key)
}

fn trimmed(text: &str) -> &str {
    text.trim_matches(|it: char| it.is_whitespace() || it == '\u{feff}')
}

impl Recipient {
    /// The X25519 public key.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(HpkePublicKey::from_bytes(bytes))
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&text(PUBLIC_PREFIX, self.as_bytes(), self))
    }
}

impl FromStr for Recipient {
    type Err = KeyTextError;

    fn from_str(input: &str) -> Result<Self, KeyTextError> {
        let input = trimmed(input);
        if input.contains(SECRET_PREFIX) {
            return Err(KeyTextError::IsSecret);
        }
        let recipient = Self::from_bytes(*parse_hex_key(input, PUBLIC_PREFIX)?);
        recipient
            .to_string()
            .eq_ignore_ascii_case(input)
            .then_some(recipient)
            .ok_or(KeyTextError::Invalid)
    }
}

impl BackupKey {
    pub fn generate() -> Self {
        Self(HpkeSecret::generate())
    }

    pub fn recipient(&self) -> Recipient {
        Recipient(self.0.public_key())
    }

    pub fn to_text(&self) -> Zeroizing<String> {
        text(SECRET_PREFIX, self.0.as_secret_bytes(), &self.recipient())
    }

    /// Reads a key file. Blank lines, and lines that start with `#`, are ignored.
    pub fn parse(file: &str) -> Result<Self, KeyTextError> {
        let mut lines =
            file.lines().map(trimmed).filter(|it| !it.is_empty() && !it.starts_with('#'));
        let input = lines.next().ok_or(KeyTextError::Invalid)?;
        if input.starts_with(PUBLIC_PREFIX) {
            return Err(KeyTextError::IsPublic);
        }
        let key = Self(HpkeSecret::from_secret_bytes(&*parse_hex_key(input, SECRET_PREFIX)?));
        let is_valid = key.to_text().eq_ignore_ascii_case(input) && lines.next().is_none();
        is_valid.then_some(key).ok_or(KeyTextError::Invalid)
    }

    /// Unwraps the key of one backup file.
    pub fn unwrap_cipher(&self, wrapped: &[u8]) -> Result<FileCipher, CryptoError> {
        let plaintext = open_key(&self.0, INFO, wrapped)?;
        let key = <&[u8; 32]>::try_from(&plaintext[..]).map_err(|_| CryptoError::Tampered)?;
        Ok(FileCipher(Zeroizing::new(*key)))
    }
}

impl FileCipher {
    pub fn generate() -> Self {
        Self(Zeroizing::new(random_bytes()))
    }

    /// Encrypts this key to a recipient.
    pub fn wrap(&self, recipient: &Recipient) -> Result<Vec<u8>, CryptoError> {
        seal_key(&recipient.0, INFO, self.0.as_slice())
    }

    /// Encrypts one frame. `context` binds it to its file and position.
    pub fn encrypt(&self, context: &[u8], plaintext: &[u8]) -> Vec<u8> {
        seal_message(&self.0, context, &random_bytes(), plaintext)
    }

    pub fn decrypt(&self, context: &[u8], ciphertext: &[u8]) -> Result<Plaintext, CryptoError> {
        open_message(&self.0, context, ciphertext)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_parsing_tolerates_formatting_and_detects_typos() {
        let key = BackupKey::generate();
        let (secret, public) = (key.to_text().to_string(), key.recipient().to_string());
        let saved = format!("\u{feff}# a note\r\n\r\n  {} \r\n", secret.to_uppercase());
        assert_eq!(BackupKey::parse(&saved).unwrap().recipient(), key.recipient());
        assert_eq!(format!(" {public}\r\n").parse(), Ok(key.recipient()));

        assert_eq!(secret.parse::<Recipient>(), Err(KeyTextError::IsSecret));
        assert_eq!(BackupKey::parse(&public).err(), Some(KeyTextError::IsPublic));
        let mistyped = |text: &str| {
            let digit = if &text[40..41] == "0" { "1" } else { "0" };
            [&text[..40], digit, &text[41..]].concat()
        };
        assert_eq!(mistyped(&public).parse::<Recipient>(), Err(KeyTextError::Invalid));
        for wrong in [mistyped(&secret), secret[..80].to_owned(), "ü".repeat(60), String::new()] {
            assert_eq!(BackupKey::parse(&wrong).err(), Some(KeyTextError::Invalid));
        }
    }
}
