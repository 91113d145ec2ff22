//! Retention rules and purge requests, with which the owner of a home controls its history.

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::id::{InodeId, NameTag};
use crate::time::LogTime;

const HOUR_MS: u64 = 60 * 60 * 1000;
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// The default delay before a purge request or a changed retention rule takes effect.
pub const HOLD_MS: u64 = DAY_MS;
pub const STEPS_MAX: usize = 8;
/// The most purge requests that one home can have pending.
pub const PURGES_MAX: usize = 256;

const UNITS: [(&str, u64); 7] = [
    ("y", 365 * DAY_MS),
    ("w", 7 * DAY_MS),
    ("d", DAY_MS),
    ("h", HOUR_MS),
    // Not `m`, which could be read as months.
    ("min", 60_000),
    ("s", 1000),
    ("ms", 1),
];
const INTERVALS: [(&str, u64); 4] =
    [("all", 0), ("hourly", HOUR_MS), ("daily", DAY_MS), ("weekly", 7 * DAY_MS)];
const AGES: [(&str, u64); 1] = [("forever", u64::MAX)];

/// The points in time that stay readable after the cluster's retention period.
///
/// Its text form is `none`, or steps such as `all:90d,daily:1y,weekly:forever`.
#[derive(Clone, PartialEq, Eq, Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct RetentionRule {
    /// A point in time is kept if any step keeps it.
    pub steps: Vec<KeepStep>,
}

/// Keeps every multiple of `every_ms` since the Unix epoch until it is `age_ms` old.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct KeepStep {
    /// How long a point in time is kept.
    pub age_ms: u64,
    /// The interval between kept points; 0 keeps every change.
    pub every_ms: u64,
}

impl RetentionRule {
    /// Whether the rule, evaluated at `now`, retains any point in time in `began..ended`.
    pub fn keeps(&self, began: LogTime, ended: LogTime, now: LogTime) -> bool {
        let (began, ended) = (began.unix_ms(), ended.unix_ms());
        self.steps.iter().any(|step| {
            let oldest = now.unix_ms().saturating_sub(step.age_ms);
            if step.every_ms == 0 {
                return ended >= oldest;
            }
            let latest = ended.checked_sub(1).map(|last| last - last % step.every_ms);
            latest.is_some_and(|latest| latest >= began.max(oldest))
        })
    }
}

/// Text that is not a retention rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a retention rule is `none`, or up to {STEPS_MAX} comma-separated steps INTERVAL:AGE, such as \
     `all:90d,daily:1y,weekly:forever`; the units are s, min, h, d, w and y, and AGE is at least INTERVAL"
)]
pub struct InvalidRule;

impl FromStr for RetentionRule {
    type Err = InvalidRule;

    fn from_str(text: &str) -> Result<Self, InvalidRule> {
        let text = text.trim().to_ascii_lowercase();
        if text == "none" {
            return Ok(Self::default());
        }
        let step = |step: &str| {
            let (every, age) = step.split_once(':')?;
            let (age_ms, every_ms) = (parse_ms(age, &AGES)?, parse_ms(every, &INTERVALS)?);
            (age_ms >= every_ms.max(1)).then_some(KeepStep { age_ms, every_ms })
        };
        let steps: Option<Vec<KeepStep>> = text.split(',').map(step).collect();
        steps
            .filter(|steps| steps.len() <= STEPS_MAX)
            .map(|steps| Self { steps })
            .ok_or(InvalidRule)
    }
}

fn parse_ms(text: &str, keywords: &[(&str, u64)]) -> Option<u64> {
    let text = text.trim();
    let find = |names: &[(&str, u64)], text: &str| Some(names.iter().find(|it| it.0 == text)?.1);
    find(keywords, text).or_else(|| {
        let (number, unit) = text.split_at(text.find(|it: char| !it.is_ascii_digit())?);
        number.parse::<u64>().ok()?.checked_mul(find(&UNITS, unit.trim())?)
    })
}

fn ms_text(ms: u64, keywords: &[(&str, u64)]) -> String {
    if let Some((word, _)) = keywords.iter().find(|(_, value)| *value == ms) {
        return (*word).to_owned();
    }
    let (unit, size) = UNITS.into_iter().find(|it| ms.is_multiple_of(it.1)).unwrap_or(("ms", 1));
    format!("{}{unit}", ms / size)
}

impl fmt::Display for RetentionRule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = |step: &KeepStep| {
            format!("{}:{}", ms_text(step.every_ms, &INTERVALS), ms_text(step.age_ms, &AGES))
        };
        match self.steps.iter().map(step).collect::<Vec<_>>().join(",") {
            text if text.is_empty() => out.write_str("none"),
            text => out.write_str(&text),
        }
    }
}

/// The item whose history a purge removes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct PurgeTarget {
    pub directory: InodeId,
    /// Limits the purge to current and deleted items with this name. `None` selects the whole directory.
    pub tag: Option<NameTag>,
}

/// Which parts of the history a purge removes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct PurgeParts {
    /// Deleted and replaced items, and interrupted uploads of new files.
    pub trash: bool,
    /// Previous versions and attributes, and interrupted uploads of new versions.
    pub versions: bool,
}

impl PurgeParts {
    /// The selected parts; both if neither is selected.
    pub const fn selected(trash: bool, versions: bool) -> Self {
        Self { trash: trash || !versions, versions: versions || !trash }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_parsing_normalises_input() {
        for (input, normalised) in [
            ("none", "none"),
            (" All:90d, Daily : 1y ,weekly:FOREVER\r\n", "all:90d,daily:1y,weekly:forever"),
            ("24h:14 d,6h:36h", "daily:2w,6h:36h"),
        ] {
            assert_eq!(input.parse::<RetentionRule>().unwrap().to_string(), normalised);
        }
        let too_many = ["all:1d"; STEPS_MAX + 1].join(",");
        for invalid in [
            "",
            "daily",
            "daily:",
            "daily:1",
            "daily:6m",
            "weekly:1d",
            "all:0d",
            "all:1d,",
            "é:1é",
            "all:99999999999999y",
            &too_many,
        ] {
            assert_eq!(invalid.parse::<RetentionRule>(), Err(InvalidRule), "{invalid}");
        }
    }

    #[test]
    fn version_current_at_retained_time_is_kept() {
        let keeps = |rule: &str, began, ended| {
            let at = LogTime::from_unix_ms;
            rule.parse::<RetentionRule>().unwrap().keeps(at(began), at(ended), at(1000))
        };
        assert!(keeps("100ms:500ms", 500, 501) && keeps("100ms:500ms", 0, 501));
        assert!(!keeps("100ms:500ms", 501, 600) && !keeps("100ms:500ms", 0, 500));
        assert!(keeps("100ms:500ms,400ms:forever", 400, 401));
        assert!(keeps("all:500ms", 500, 500) && !keeps("all:500ms", 0, 499));
        assert!(!keeps("none", 0, 1000) && !keeps("1ms:forever", 0, 0));
    }
}
