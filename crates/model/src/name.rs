//! File names, user names and absolute paths. All name validation is here.

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use unicode_normalization::{UnicodeNormalization, is_nfc};

use crate::text::one_line;

/// The longest file name, in bytes of UTF-8.
pub const NAME_BYTES_MAX: usize = 255;
/// The deepest path, in components below `/`. It bounds every walk to the root.
pub const PATH_DEPTH_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a name cannot be empty")]
    Empty,
    #[error("a name has at most {NAME_BYTES_MAX} bytes of UTF-8, this one {0}")]
    TooLong(usize),
    #[error("a name must be valid UTF-8")]
    NotUtf8,
    #[error("`.` and `..` are not names")]
    Dots,
    #[error("a name cannot contain `/`")]
    Slash,
    #[error("a name cannot contain the character NUL")]
    Nul,
    #[error(
        "a user name has 2 to 32 lower-case letters, digits, `.`, `_` or `-` and starts with a letter or digit"
    )]
    UserName,
    #[error("a remote path is absolute: /user/folder/file")]
    NotAbsolute,
    #[error("a path has at most {PATH_DEPTH_MAX} components")]
    TooDeep,
}

/// A file or directory name: 1–255 bytes of UTF-8 without `/` or NUL, and neither `.` nor `..`.
///
/// It may contain terminal control characters, which `Display` escapes. Names from user input or a file system are
/// normalised to NFC, because macOS writes `é` as two code points.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FileName(String);

impl FileName {
    /// Validates and normalises a name from a file system.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, NameError> {
        std::str::from_utf8(bytes).map_err(|_| NameError::NotUtf8)?.parse()
    }

    /// Validates a stored name without normalising it: NFC may change between Unicode versions.
    pub fn from_stored(bytes: &[u8]) -> Result<Self, NameError> {
        let text = std::str::from_utf8(bytes).map_err(|_| NameError::NotUtf8)?;
        Self::checked(text.to_owned())
    }

    fn checked(text: String) -> Result<Self, NameError> {
        if text.is_empty() {
            return Err(NameError::Empty);
        }
        if text.len() > NAME_BYTES_MAX {
            return Err(NameError::TooLong(text.len()));
        }
        if text == "." || text == ".." {
            return Err(NameError::Dots);
        }
        for character in text.chars() {
            if character == '/' {
                return Err(NameError::Slash);
            }
            if character == '\0' {
                return Err(NameError::Nul);
            }
        }
        Ok(Self(text))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for FileName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        // Skip normalising input that is too long anyway.
        if is_nfc(text) || text.len() > 4 * NAME_BYTES_MAX {
            return Self::checked(text.to_owned());
        }
        Self::checked(text.nfc().collect())
    }
}

/// Escapes control characters.
impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&one_line(&self.0))
    }
}

/// The unique name of a user or group.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, BorshSerialize)]
pub struct UserName(String);

impl UserName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for UserName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let allowed = |byte: u8| is_alphanumeric(byte) || matches!(byte, b'.' | b'_' | b'-');
        let bytes = text.as_bytes();
        if (2..=32).contains(&bytes.len())
            && is_alphanumeric(bytes[0])
            && bytes.iter().copied().all(allowed)
        {
            Ok(Self(text.to_owned()))
        } else {
            Err(NameError::UserName)
        }
    }
}

impl BorshDeserialize for UserName {
    fn deserialize_reader<R: std::io::Read>(reader: &mut R) -> std::io::Result<Self> {
        String::deserialize_reader(reader)?
            .parse()
            .map_err(|error: NameError| std::io::Error::new(std::io::ErrorKind::InvalidData, error))
    }
}

impl fmt::Display for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An absolute remote path: `/`, `/alice`, `/alice/docs/report.pdf`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RemotePath {
    home: Option<UserName>,
    names: Vec<FileName>,
}

impl RemotePath {
    /// The path of a user's or group's home.
    pub const fn of_home(owner: UserName) -> Self {
        Self { home: Some(owner), names: Vec::new() }
    }

    /// The unescaped path, as typed, stored and sent. Use `Display` for output.
    pub fn exact(&self) -> String {
        let home = self.home.iter().map(UserName::as_str);
        let names = home.chain(self.names.iter().map(FileName::as_str));
        let path: String = names.flat_map(|name| ["/", name]).collect();
        if path.is_empty() { "/".to_owned() } else { path }
    }

    /// The owner of the home; `None` for `/`.
    pub fn home(&self) -> Option<&UserName> {
        self.home.as_ref()
    }

    /// The names below the home.
    pub fn names(&self) -> &[FileName] {
        &self.names
    }

    /// The parent directory and the last name; `None` for `/` and for a home.
    pub fn split(&self) -> Option<(Self, &FileName)> {
        let (last, parents) = self.names.split_last()?;
        Some((Self { home: self.home.clone(), names: parents.to_vec() }, last))
    }

    /// Appends a name. Under `/` it must be a user name.
    pub fn join(&self, name: FileName) -> Result<Self, NameError> {
        if self.home.is_none() {
            return Ok(Self { home: Some(name.as_str().parse()?), names: Vec::new() });
        }
        if self.names.len() + 1 >= PATH_DEPTH_MAX {
            return Err(NameError::TooDeep);
        }
        let mut path = self.clone();
        path.names.push(name);
        Ok(path)
    }

    /// Every ancestor from the home downwards, then the path itself.
    pub fn prefixes(&self) -> impl Iterator<Item = Self> {
        (0..=self.names.len())
            .map(|length| Self { home: self.home.clone(), names: self.names[..length].to_vec() })
    }

    /// Whether `other` is this path or a descendant of it.
    pub fn contains(&self, other: &Self) -> bool {
        match &self.home {
            None => true,
            home => *home == other.home && other.names.starts_with(&self.names),
        }
    }
}

impl FromStr for RemotePath {
    type Err = NameError;

    /// Parses a path. Repeated slashes count as one.
    fn from_str(text: &str) -> Result<Self, NameError> {
        let relative = text.strip_prefix('/').ok_or(NameError::NotAbsolute)?;
        let mut components = relative.split('/').filter(|component| !component.is_empty());
        let Some(home) = components.next() else {
            return Ok(Self { home: None, names: Vec::new() });
        };
        let home = home.parse()?;
        let names = components.map(str::parse).collect::<Result<Vec<FileName>, _>>()?;
        if names.len() >= PATH_DEPTH_MAX {
            return Err(NameError::TooDeep);
        }
        Ok(Self { home: Some(home), names })
    }
}

/// Escapes control characters.
impl fmt::Display for RemotePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&one_line(&self.exact()))
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn invalid_names_are_rejected_with_reason() {
        let long = "x".repeat(256);
        let rows: &[(&[u8], NameError)] = &[
            (b"", NameError::Empty),
            (long.as_bytes(), NameError::TooLong(256)),
            (b".", NameError::Dots),
            (b"..", NameError::Dots),
            (b"a/b", NameError::Slash),
            (b"a\0b", NameError::Nul),
            (b"\xff\xfe", NameError::NotUtf8),
            (b"\xc0\xaf", NameError::NotUtf8),
        ];
        for (bytes, expected) in rows {
            assert_eq!(FileName::from_bytes(bytes).as_ref(), Err(expected), "{bytes:?}");
        }
        let decomposed = "u\u{308}";
        assert_eq!(FileName::from_bytes(decomposed.as_bytes()).unwrap().as_str(), "ü");
        assert_eq!(FileName::from_stored(decomposed.as_bytes()).unwrap().as_str(), decomposed);
        for good in ["a", "ü", "...", "con", "a b", &"x".repeat(255)] {
            assert_eq!(good.parse::<FileName>().map(|name| name.to_string()), Ok(good.to_owned()));
        }
    }

    #[test]
    fn control_characters_are_preserved_and_escaped() {
        let rows = [
            ("Icon\r", "Icon\\r"),
            ("two\nlines", "two\\nlines"),
            ("\u{1b}]0;owned\u{7}", "\\u{1b}]0;owned\\u{7}"),
            ("\u{202B}שלום\u{202C}.pdf", "\\u{202b}שלום\\u{202c}.pdf"),
        ];
        for (exact, shown) in rows {
            let name = FileName::from_bytes(exact.as_bytes()).unwrap();
            assert_eq!((name.as_str(), name.to_string()), (exact, shown.to_owned()));
            let path: RemotePath = format!("/alice/{exact}").parse().unwrap();
            assert_eq!(path.exact(), format!("/alice/{exact}"));
            assert_eq!(path.to_string(), format!("/alice/{shown}"));
        }
    }

    #[test]
    fn paths_reject_relative_and_dot_components() {
        for bad in ["", "alice", "/alice/../bob", "/Alice", "/a", "/alice/./x"] {
            assert!(bad.parse::<RemotePath>().is_err(), "{bad}");
        }
        for (text, shown) in [
            ("/", "/"),
            ("/alice/", "/alice"),
            ("/alice/a/b", "/alice/a/b"),
            ("//alice//b", "/alice/b"),
            ("//", "/"),
        ] {
            assert_eq!(text.parse::<RemotePath>().map(|path| path.to_string()), Ok(shown.into()));
        }
    }
}
