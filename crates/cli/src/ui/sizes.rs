//! Value parsers for size and duration flags, all built on [`units`].

#[cfg(feature = "server")]
use std::ops::RangeInclusive;

use coffer_client::ClientError;
use coffer_service::config::units;

/// Parses a size outside clap, so that an error gives the exit code for an invalid argument rather than for usage.
pub(crate) fn bytes(text: &str) -> Result<u64, ClientError> {
    units::size(text).map_err(|error| ClientError::Invalid { what: error.to_string() })
}

/// A size in bytes, within a range.
#[cfg(feature = "server")]
pub(crate) fn bytes_in(text: &str, range: RangeInclusive<u32>) -> Result<u32, String> {
    within(units::size(text).map_err(|error| error.to_string())?, range, "bytes")
}

/// Parses a size into MiB and checks its range. A number without a unit is in MiB.
#[cfg(feature = "server")]
pub(crate) fn mebibytes_in(text: &str, range: RangeInclusive<u32>) -> Result<u32, String> {
    let mib = text.parse().or_else(|_| units::size(text).map(|bytes| bytes >> 20));
    within(mib.map_err(|error| error.to_string())?, range, "MiB")
}

/// Parses a duration into seconds, rounding up, and checks its range. A number without a unit is in seconds.
#[cfg(feature = "server")]
pub(crate) fn seconds_in(text: &str, range: RangeInclusive<u32>) -> Result<u64, String> {
    let rounded = |time: std::time::Duration| time.as_secs() + u64::from(time.subsec_nanos() > 0);
    let seconds = text.parse().or_else(|_| units::duration(text).map(rounded));
    within(seconds.map_err(|error| error.to_string())?, range, "seconds").map(u64::from)
}

#[cfg(feature = "server")]
fn within(value: u64, range: RangeInclusive<u32>, unit: &str) -> Result<u32, String> {
    let value = u32::try_from(value).ok().filter(|value| range.contains(value));
    value.ok_or_else(|| format!("must be between {} and {} {unit}", range.start(), range.end()))
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;

    #[test]
    fn bare_numbers_keep_the_unit_of_their_flag() {
        assert_eq!(bytes_in("4096", 0..=8192), Ok(4096));
        assert_eq!(bytes_in("4K", 0..=8192), Ok(4096));
        assert_eq!(mebibytes_in("64", 16..=4096), Ok(64));
        assert_eq!(mebibytes_in("1.5G", 16..=4096), Ok(1536));
        assert_eq!(mebibytes_in("1M", 16..=4096), Err("must be between 16 and 4096 MiB".into()));
        for (text, seconds) in [("0", 0), ("3", 3), ("1m", 60), ("500ms", 1)] {
            assert_eq!(seconds_in(text, 0..=3600), Ok(seconds), "{text}");
        }
        assert!(seconds_in("2h", 0..=3600).is_err());
        assert!(matches!(bytes("5 apples"), Err(ClientError::Invalid { .. })));
    }
}
