//! Parses times and revisions: `yesterday`, `3h`, `2026-12-01 14:00`, `@12345`.

use coffer_client::{ClientError, Moment, Session};
use coffer_model::time::LogTime;
use coffer_service::config::units;
use jiff::civil::{Date, DateTime, Time};
use jiff::{Span, Timestamp, ToSpan, Unit, Zoned};

/// `--at`
#[derive(Debug, clap::Args)]
pub(crate) struct At {
    /// Use the state at this time: `yesterday`, `3h` (ago), `2026-12-01 14:00`, or a revision such as `@12345`
    #[arg(long = "at", value_name = "TIME")]
    at: Option<String>,
}

impl At {
    pub(crate) fn is_given(&self) -> bool {
        self.at.is_some()
    }

    pub(crate) fn moment(&self) -> Result<Option<Moment>, ClientError> {
        self.at.as_deref().map(|text| parse(text, &Zoned::now())).transpose()
    }

    /// A view of the session as of `--at`; the session itself if it is not given.
    pub(crate) async fn session(&self, session: &Session) -> Result<Session, ClientError> {
        match self.moment()? {
            Some(moment) => session.as_of(moment).await,
            None => Ok(session.clone()),
        }
    }
}

/// Parses a past time or a revision. A time without a zone is local.
pub(crate) fn parse(text: &str, now: &Zoned) -> Result<Moment, ClientError> {
    let typed = text.trim();
    let invalid = || ClientError::Invalid {
        what: format!(
            "invalid time '{typed}': use `yesterday`, `3h`, `2 days ago`, `14:00`, `2026-12-01 14:00` or a \
             revision such as `@12345`"
        ),
    };
    if let Some(revision) = typed.strip_prefix('@') {
        return revision.parse().map(Moment::Revision).map_err(|_| invalid());
    }
    let time = timestamp(&typed.to_lowercase(), now).ok_or_else(invalid)?;
    if time > now.timestamp() {
        return Err(ClientError::Invalid {
            what: format!("'{typed}' is in the future; use a past time"),
        });
    }
    let ms = u64::try_from(time.as_millisecond()).map_err(|_| invalid())?;
    // Times are typed and printed to the second, so include that whole second.
    let ms = if ms % 1000 == 0 { ms + 999 } else { ms };
    Ok(Moment::Time(LogTime::from_unix_ms(ms)))
}

/// Parses a bound of a time range, in milliseconds since the Unix epoch.
pub(crate) fn since(text: &str, now: &Zoned) -> Result<u64, ClientError> {
    match parse(text, now)? {
        // Round down to the start of the second.
        Moment::Time(time) => Ok(time.unix_ms() / 1000 * 1000),
        Moment::Revision(_) => Err(ClientError::Invalid {
            what: format!("'{text}' is a revision; use a time such as `3h` or `yesterday`"),
        }),
    }
}

/// Parses a future time. A date means the end of that day, and a duration counts from now.
pub(crate) fn until(text: &str, now: &Zoned) -> Result<LogTime, ClientError> {
    let typed = text.trim().to_lowercase();
    let invalid = || ClientError::Invalid {
        what: format!(
            "invalid time '{typed}': use `2026-12-31`, `2026-12-31 18:00`, `18:00`, `14 days` or `3h`"
        ),
    };
    let is_day = !typed.contains(':');
    let day = typed.parse::<Date>().ok().filter(|_| is_day).and_then(|day| day.tomorrow().ok());
    let time = match (day, span(&typed)) {
        (Some(next), _) => {
            let end = next.to_datetime(Time::midnight()).to_zoned(now.time_zone().clone());
            end.ok().map(|end| end.timestamp())
        }
        (None, Some(span)) => now.checked_add(span.abs()).ok().map(|end| end.timestamp()),
        (None, None) => timestamp(&typed, now).and_then(|time| {
            // A time of day that has passed means tomorrow.
            let has_passed = typed.parse::<Time>().is_ok() && time <= now.timestamp();
            if has_passed { time.checked_add(24.hours()).ok() } else { Some(time) }
        }),
    };
    let time = time.ok_or_else(invalid)?;
    if time <= now.timestamp() {
        return Err(ClientError::Invalid {
            what: format!("'{typed}' is in the past; use a future time"),
        });
    }
    u64::try_from(time.as_millisecond()).map(LogTime::from_unix_ms).map_err(|_| invalid())
}

/// Parses a duration. Tries calendar units first, so that `1d` respects daylight saving time and `2 months` is
/// accepted.
fn span(typed: &str) -> Option<Span> {
    typed.parse().ok().or_else(|| Span::try_from(units::duration(typed).ok()?).ok())
}

fn timestamp(typed: &str, now: &Zoned) -> Option<Timestamp> {
    let zone = now.time_zone();
    let local = |at: DateTime| at.to_zoned(zone.clone()).ok().map(|at| at.timestamp());
    match typed {
        "now" => return Some(now.timestamp()),
        "yesterday" => return now.checked_sub(1.day()).ok().map(|at| at.timestamp()),
        "today" => return now.start_of_day().ok().map(|at| at.timestamp()),
        _ => {}
    }
    if let Ok(time) = typed.parse::<Timestamp>() {
        return Some(time);
    }
    if let Ok(at) = typed.parse::<DateTime>() {
        return local(at);
    }
    if let Ok(day) = typed.parse::<Date>() {
        return local(day.to_datetime(Time::midnight()));
    }
    if let Ok(time) = typed.parse::<Time>() {
        let today = local(now.date().to_datetime(time))?;
        let is_in_future = today > now.timestamp();
        let day = if is_in_future { now.date().yesterday().ok()? } else { now.date() };
        return local(day.to_datetime(time));
    }
    let span = span(typed)?;
    let is_nonzero = span.total((Unit::Second, now)).ok()? != 0.0;
    now.checked_sub(span.abs()).ok().filter(|_| is_nonzero).map(|at| at.timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_future_times() {
        let now: Zoned = "2026-12-23T15:30:00+01:00[Europe/Berlin]".parse().unwrap();
        for (typed, utc) in [
            ("2026-12-31", "2026-12-31T23:00:00Z"),
            (" 2026-12-23 ", "2026-12-23T23:00:00Z"),
            ("2026-12-24 18:00", "2026-12-24T17:00:00Z"),
            ("18:00", "2026-12-23T17:00:00Z"),
            ("14:00", "2026-12-24T13:00:00Z"),
            ("14 days", "2027-01-06T14:30:00Z"),
            ("3h", "2026-12-23T17:30:00Z"),
        ] {
            let expected = utc.parse::<Timestamp>().unwrap().as_millisecond();
            let read = until(typed, &now).unwrap().unix_ms();
            assert_eq!(read, u64::try_from(expected).unwrap(), "{typed}");
        }
        for invalid_input in ["", "soon", "yesterday", "2026-12-22", "2026-12-01 14:00", "0h"] {
            assert!(
                matches!(until(invalid_input, &now), Err(ClientError::Invalid { .. })),
                "{invalid_input}"
            );
        }
    }

    #[test]
    fn parses_past_times_and_revisions() {
        let now: Zoned = "2026-12-23T15:30:00+01:00[Europe/Berlin]".parse().unwrap();
        let at = |utc: &str| utc.parse::<Timestamp>().unwrap().as_millisecond();
        for (typed, utc) in [
            ("yesterday", "2026-12-22T14:30:00Z"),
            (" Yesterday ", "2026-12-22T14:30:00Z"),
            ("3h", "2026-12-23T11:30:00Z"),
            ("3h ago", "2026-12-23T11:30:00Z"),
            ("2 days ago", "2026-12-21T14:30:00Z"),
            ("1w", "2026-12-16T14:30:00Z"),
            ("1.5d", "2026-12-22T02:30:00Z"),
            ("90m", "2026-12-23T13:00:00Z"),
            ("today", "2026-12-22T23:00:00Z"),
            ("14:00", "2026-12-23T13:00:00Z"),
            ("16:00", "2026-12-22T15:00:00Z"),
            ("2026-12-01 14:00", "2026-12-01T13:00:00Z"),
            ("2026-12-01T14:00:05", "2026-12-01T13:00:05Z"),
            ("2026-12-01", "2026-11-30T23:00:00Z"),
            // The format in which times are printed.
            ("2026-12-01 14:00:05Z", "2026-12-01T14:00:05Z"),
            ("2026-12-01T14:00:05+05:00", "2026-12-01T09:00:05Z"),
        ] {
            let expected = LogTime::from_unix_ms(u64::try_from(at(utc)).unwrap() + 999);
            assert_eq!(parse(typed, &now).unwrap(), Moment::Time(expected), "{typed}");
        }
        assert_eq!(parse("@12345", &now).unwrap(), Moment::Revision(12_345));
        for invalid_input in
            ["", "soon", "@", "@x", "2026-13-01", "25:00", "0h", "2027-01-01", "1969-01-01"]
        {
            assert!(
                matches!(parse(invalid_input, &now), Err(ClientError::Invalid { .. })),
                "{invalid_input}"
            );
        }
    }
}
