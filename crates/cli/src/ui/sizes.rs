//! Sizes as people type them.

use coffer_client::ClientError;

/// Reads a number of bytes: `500`, `50G`, `50 GB`, `50GiB`. A thousand is 1,024 here, as disks are measured by the system.
pub(crate) fn bytes(text: &str) -> Result<u64, ClientError> {
    let wrong = || {
        let what = format!("{text} is no size; write a number of bytes, or one with K, M, G or T");
        ClientError::Invalid { what }
    };
    let plain = text.trim();
    let digits = plain.trim_end_matches(|letter: char| !letter.is_ascii_digit());
    let unit = plain[digits.len()..].trim().to_ascii_uppercase();
    let letter = unit.strip_suffix("IB").or_else(|| unit.strip_suffix('B')).unwrap_or(&unit);
    let shift = match letter {
        "" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        "T" => 40,
        _ => return Err(wrong()),
    };
    let number: u64 = digits.parse().map_err(|_| wrong())?;
    number.checked_mul(1 << shift).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for (text, expected) in [
            ("0", 0),
            ("500", 500),
            ("5G", 5 << 30),
            ("5GB", 5 << 30),
            (" 5 GiB ", 5 << 30),
            ("5g", 5 << 30),
            ("12kb", 12 << 10),
            ("7 B", 7),
        ] {
            assert_eq!(bytes(text).ok(), Some(expected), "{text}");
        }
        for wrong in ["", "G", "5GG", "-1", "5.5G", "5 apples", "iB", "99999999999999T"] {
            assert!(bytes(wrong).is_err(), "{wrong}");
        }
    }
}
