//! Sizes and durations, as written in flags and configuration.

use std::fmt;
use std::time::Duration;

/// Digits after the decimal point beyond this many are rejected, which keeps the arithmetic in `u128`.
const FRACTION_DIGITS_MAX: usize = 18;

/// Text that is not a size or a duration. The message quotes the text and shows valid examples.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitError(String);

impl fmt::Display for UnitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UnitError {}

/// Parses a size in bytes: `500`, `1M`, `1.5G`, `50 GB`, `256MiB`.
///
/// Units are powers of 1024 however they are spelled, and case is ignored. A fraction needs a unit above
/// bytes, and is rounded down to a whole byte.
pub fn size(text: &str) -> Result<u64, UnitError> {
    let error = |hint: &str| UnitError(format!("invalid size '{text}': {hint}"));
    let syntax = || error("use a number of bytes, or a number and a unit, such as 500M or 1.5G");
    let (number, unit) = Number::split(strip_plus_sign(text)).ok_or_else(syntax)?;
    let shift = match unit.to_ascii_lowercase().as_str() {
        "" | "b" | "ib" if number.fraction.is_empty() => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        _ => return Err(syntax()),
    };
    number.times(1 << shift).ok_or_else(|| error("the value is too large"))
}

/// Parses a duration: `250ms`, `30s`, `1.5h`, `2w`, `14 days`, `1h30m`.
///
/// The result is a whole number of milliseconds that fits in a `u64`. Months and years have no fixed length,
/// so they are left to callers that have a calendar.
pub fn duration(text: &str) -> Result<Duration, UnitError> {
    let error = |hint: &str| UnitError(format!("invalid duration '{text}': {hint}"));
    let syntax = || error("use a number and a unit, such as 30s, 12h or 2w");
    let mut rest = strip_plus_sign(text);
    let mut total_ms: u64 = 0;
    loop {
        let (number, after) = Number::split(rest).ok_or_else(syntax)?;
        let (unit, after) = split_while(after, u8::is_ascii_alphabetic);
        let unit_ms = match unit.to_ascii_lowercase().as_str() {
            // `M` is often meant as months. Reading it as minutes could set a retention period that purges the trash.
            _ if unit == "M" => return Err(error("use m for minutes, or 30d for a month")),
            "ms" | "msec" | "msecs" | "milli" | "millis" | "millisecond" | "milliseconds" => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => 1000,
            "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
            "d" | "day" | "days" => 86_400_000,
            "w" | "wk" | "wks" | "week" | "weeks" => 604_800_000,
            _ => return Err(syntax()),
        };
        let sum = number.times(unit_ms).and_then(|ms| total_ms.checked_add(ms));
        total_ms = sum.ok_or_else(|| error("the value is too large"))?;
        if after.is_empty() {
            return Ok(Duration::from_millis(total_ms));
        }
        rest = after.strip_prefix(", ").unwrap_or(after).trim_start();
    }
}

/// The digits before and after a decimal point.
struct Number<'a> {
    whole: &'a str,
    fraction: &'a str,
}

impl<'a> Number<'a> {
    /// Splits off the leading number and any white space after it.
    fn split(text: &'a str) -> Option<(Self, &'a str)> {
        let (whole, rest) = split_while(text, u8::is_ascii_digit);
        let (fraction, rest) = match rest.strip_prefix('.') {
            Some(rest) => Some(split_while(rest, u8::is_ascii_digit))
                .filter(|(digits, _)| (1..=FRACTION_DIGITS_MAX).contains(&digits.len()))?,
            None => ("", rest),
        };
        (!whole.is_empty()).then_some((Self { whole, fraction }, rest.trim_start()))
    }

    /// Multiplies the number by `scale`, rounding down; `None` on overflow.
    fn times(&self, scale: u64) -> Option<u64> {
        let (numerator, denominator) = self
            .fraction
            .bytes()
            .fold((0_u128, 1_u128), |(n, d), digit| (n * 10 + u128::from(digit - b'0'), d * 10));
        let part = u64::try_from(numerator * u128::from(scale) / denominator).ok()?;
        self.whole.parse::<u64>().ok()?.checked_mul(scale)?.checked_add(part)
    }
}

fn strip_plus_sign(text: &str) -> &str {
    let text = text.trim();
    text.strip_prefix('+').unwrap_or(text)
}

fn split_while(text: &str, is_ascii_match: fn(&u8) -> bool) -> (&str, &str) {
    text.split_at(text.bytes().take_while(is_ascii_match).count())
}

/// Formats a byte count in KiB, MiB or GiB.
pub fn size_text(bytes: u64) -> String {
    match bytes {
        0..0x10_0000 => format!("{} KiB", bytes.div_ceil(1 << 10)),
        0x10_0000..0x4000_0000 => format!("{} MiB", bytes >> 20),
        _ => format!("{}.{} GiB", bytes >> 30, (bytes >> 20) % 1024 * 10 / 1024),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_or_rejected() {
        for (text, bytes) in [
            ("0", 0),
            ("500", 500),
            ("7 B", 7),
            ("12kb", 12 << 10),
            ("1M", 1 << 20),
            ("+5MiB", 5 << 20),
            ("5g", 5 << 30),
            ("5GB", 5 << 30),
            (" 5 GiB ", 5 << 30),
            ("1.5G", 3 << 29),
            ("0.3K", 307),
            ("2TiB", 2 << 40),
            ("18446744073709551615", u64::MAX),
            ("16777215.999999999999999999T", u64::MAX),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        let syntax = "use a number of bytes, or a number and a unit, such as 500M or 1.5G";
        for (hint, texts) in [
            (syntax, &["", "G", "5GG", "-1", "1.5", "1.G", ".5G", "1,5G", "5 apples", "1é"][..]),
            ("the value is too large", &["16777216T", "18446744073709551616"]),
        ] {
            for text in texts {
                assert_eq!(size(text), Err(UnitError(format!("invalid size '{text}': {hint}"))));
            }
        }
    }

    #[test]
    fn durations_are_parsed_or_rejected() {
        const HOUR: u64 = 3_600_000;
        for (text, ms) in [
            ("0s", 0),
            ("250ms", 250),
            ("+30s", 30_000),
            ("30 s", 30_000),
            ("90m", 90 * 60_000),
            ("1.5h", 90 * 60_000),
            ("1h30m", 90 * 60_000),
            ("12H", 12 * HOUR),
            ("30d", 720 * HOUR),
            ("2w", 336 * HOUR),
            (" 14 days ", 336 * HOUR),
            ("2 days, 3 hours", 51 * HOUR),
            ("18446744073709551615ms", u64::MAX),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        let syntax = "use a number and a unit, such as 30s, 12h or 2w";
        for (hint, texts) in [
            (syntax, &["", "d", "3", "2x", "-1d", "1h30", "1h,", "1,5h", "1y", "1é"][..]),
            ("use m for minutes, or 30d for a month", &["1M"]),
            (
                "the value is too large",
                &["99999999999999999999d", "99999999999w", "18446744073709551615ms 1ms"],
            ),
        ] {
            for text in texts {
                let expected = UnitError(format!("invalid duration '{text}': {hint}"));
                assert_eq!(duration(text), Err(expected));
            }
        }
    }
}
