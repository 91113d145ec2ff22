//! Address overrides for servers that have moved while signed records still list their old addresses. The server is
//! still authenticated by its ID and by a certificate for the signed host.

use std::str::FromStr;

use crate::config::{Reader, host_port};

/// One override, `OLD=NEW`, both `host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct AddressOverride {
    previous: String,
    present: String,
}

impl FromStr for AddressOverride {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (previous, present) = text.split_once('=').ok_or(())?;
        let address = |text: &str| host_port(text.trim()).ok_or(());
        Ok(Self { previous: address(previous)?, present: address(present)? })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moved(Vec<AddressOverride>);

impl Moved {
    /// Reads the optional `moved` key.
    pub fn read(reader: &Reader<'_>) -> Self {
        let expected =
            "a list of OLD=NEW pairs of host:port, such as [\"10.0.0.1:7421=10.1.0.1:7421\"]";
        Self(reader.list_of_parsed("moved", expected))
    }

    /// Maps a signed address to the server's current one.
    pub fn present<'a>(&'a self, address: &'a str) -> &'a str {
        let moved = self.0.iter().find(|moved| moved.previous == address);
        moved.map_or(address, |moved| &moved.present)
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::config::{ConfigError, parse};

    #[test]
    fn overrides_apply_only_to_listed_addresses() {
        let text = "moved = [\"10.0.0.1:7421=one.example:8421\", \"[fd00::1]:1 = [fd00::2]:1\"]";
        let moved = parse(text, [], "T", Moved::read).unwrap();
        assert_eq!(moved.present("10.0.0.1:7421"), "one.example:8421");
        assert_eq!(moved.present("[fd00::1]:1"), "[fd00::2]:1");
        assert_eq!(moved.present("10.0.0.1:7422"), "10.0.0.1:7422");
        for invalid in ["10.0.0.1:7421", "10.0.0.1=10.1.0.1", "=", "a:1=b:0"] {
            let result = parse(&format!("moved = [{invalid:?}]"), [], "T", Moved::read);
            assert!(matches!(result, Err(ConfigError::Faults(_))), "{invalid}");
        }
    }
}
