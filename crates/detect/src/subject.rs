//! What a finding is about: a user, a network, an unregistered name, a server or the cluster.

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The ID of a user, file, server or trace. Its text form is 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id(pub [u8; 16]);

/// An IPv4 /24 or an IPv6 /48.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Network {
    /// The first three bytes of the address.
    V4([u8; 3]),
    /// The first six bytes of the address.
    V6([u8; 6]),
}

/// The user, network or server that a rule counts events for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    User(Id),
    /// Unauthenticated callers, grouped by network.
    Network(Network),
    /// The keyed hash of an unregistered user name.
    Name([u8; 8]),
    /// A storage node, metadata member or gateway.
    Server(Id),
    /// The cluster's settings.
    Cluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid ID or address")]
pub struct InvalidText;

/// A fast, unkeyed hash for table indices. A collision only makes one file count twice, or not at all.
pub(crate) const fn mix(state: u64, value: u64) -> u64 {
    // The finaliser of SplitMix64 (Steele, Lea and Flood, 2014).
    let mixed = (state.rotate_left(23) ^ value).wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

pub(crate) const fn high_bits(hash: u64) -> u32 {
    (hash >> 32) as u32
}

pub(crate) fn mix_bytes(state: u64, bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(state, |state, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(state, u64::from_le_bytes(word))
    })
}

impl Network {
    /// The network of an address. IPv4 addresses that are mapped into IPv6 count as IPv4.
    pub fn of(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(address) => {
                let [a, b, c, _] = address.octets();
                Self::V4([a, b, c])
            }
            IpAddr::V6(address) => {
                let [a, b, c, d, e, f, ..] = address.octets();
                Self::V6([a, b, c, d, e, f])
            }
        }
    }

    pub(crate) fn digest(self) -> u64 {
        match self {
            Self::V4(bytes) => mix_bytes(4, &bytes),
            Self::V6(bytes) => mix_bytes(6, &bytes),
        }
    }
}

impl Subject {
    pub(crate) fn digest(self) -> u64 {
        match self {
            Self::User(id) => mix_bytes(1, &id.0),
            Self::Server(id) => mix_bytes(2, &id.0),
            Self::Name(name) => mix_bytes(3, &name),
            Self::Network(network) => network.digest(),
            Self::Cluster => 0,
        }
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for Id {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let mut bytes = [0; 16];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| InvalidText)?;
        Ok(Self(bytes))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::V4([a, b, c]) => write!(f, "{}/24", Ipv4Addr::new(a, b, c, 0)),
            Self::V6(prefix) => {
                let mut bytes = [0; 16];
                bytes[..6].copy_from_slice(&prefix);
                write!(f, "{}/48", Ipv6Addr::from(bytes))
            }
        }
    }
}

impl FromStr for Network {
    type Err = InvalidText;

    /// Accepts an address, an address with a port, and the output of `Display`.
    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let text = text.split('/').next().unwrap_or(text);
        let address = text
            .parse()
            .or_else(|_| text.parse().map(|socket_address: SocketAddr| socket_address.ip()));
        address.map(Self::of).map_err(|_| InvalidText)
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(id) => write!(f, "user {id}"),
            Self::Network(network) => write!(f, "network {network}"),
            Self::Name(name) => write!(f, "name {}", hex::encode(name)),
            Self::Server(id) => write!(f, "server {id}"),
            Self::Cluster => f.write_str("cluster"),
        }
    }
}

impl FromStr for Subject {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        match text.split_once(' ') {
            Some(("user", id)) => id.parse().map(Self::User),
            Some(("network", network)) => network.parse().map(Self::Network),
            Some(("server", id)) => id.parse().map(Self::Server),
            Some(("name", hash)) => {
                let mut bytes = [0; 8];
                hex::decode_to_slice(hash, &mut bytes).map_err(|_| InvalidText)?;
                Ok(Self::Name(bytes))
            }
            None if text == "cluster" => Ok(Self::Cluster),
            _ => Err(InvalidText),
        }
    }
}

/// A JSON string that is borrowed unless it contains escapes.
#[derive(Default, Deserialize)]
pub(crate) struct Text<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

macro_rules! serialised_as_text {
    ($($name:ty),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Text::deserialize(from)?.0.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

serialised_as_text!(Id, Network, Subject);
