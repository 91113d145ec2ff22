//! Detects audit events that were modified or removed after they were written.
//!
//! Every minute, a member writes a seal, a hash of what it has added to a series (the log of reads or of changes), and
//! sends it to the other members. A modified line breaks that member's hash chain, and a recomputed chain differs from
//! the seals that the others hold. Each process also numbers its events, so one that never arrived leaves a gap.

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::audit::SealChain;
use coffer_model::hash::Hash;
use coffer_model::id::MemberId;
use serde_json::Value;

/// The audit log series, as (number used in queries, name used in seal events).
const SERIES: [(u32, &str); 2] = [(1, "reads"), (2, "changes")];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    /// Number of lines checked.
    pub lines: u64,
    /// Number of hash chain checkpoints (seals) that matched.
    pub seals: u64,
    /// Events that processes reported as dropped.
    pub lost: u64,
    /// Descriptions of the problems found.
    pub faults: Vec<String>,
}

/// Verifies stored audit lines, one member and series at a time.
#[derive(Default)]
pub struct LogCheck {
    report: LogReport,
    chain: Option<SealChain>,
    /// Hash chain checkpoints (seals) by member and series: from the member's own log, and (`held`) the copies in other
    /// members' logs.
    own: BTreeMap<(String, String), BTreeSet<String>>,
    held: BTreeMap<(String, String), Vec<HeldSeal>>,
    /// For each series that was read to its end, the time from which it must have every seal.
    complete_since_ms: BTreeMap<(String, String), u64>,
    /// Event numbers seen per process and run, as contiguous ranges (first to last).
    numbers: BTreeMap<(String, String), BTreeMap<u64, u64>>,
}

/// A copy of a seal in another member's log.
struct HeldSeal {
    time_ms: u64,
    hash: String,
    holder: String,
}

impl LogCheck {
    /// The numbers of the series in queries, in the order in which they are to be checked.
    pub fn series() -> impl Iterator<Item = u32> {
        SERIES.into_iter().map(|(number, _)| number)
    }

    /// Starts the next member or series.
    pub fn begin(&mut self) {
        // Lines before the first seal cannot be checked: the preceding seal was deleted or is outside the query.
        self.chain = None;
    }

    /// Records that all of a member's series was added, except lines before `since_ms`, which may have expired or were
    /// not requested.
    pub fn end(&mut self, member: &str, series: u32, since_ms: u64) {
        self.complete_since_ms.insert((member.to_owned(), name_of(series).to_owned()), since_ms);
    }

    /// Adds the next line of a member's series.
    pub fn add(&mut self, member: &str, series: u32, line: &str, fields: &Value) {
        self.report.lines += 1;
        let text = |field: &str| fields[field].as_str().unwrap_or_default();
        let series_name = name_of(series);
        match text("action") {
            "seal" => {
                let (sealed_series, sealing_member) =
                    (text("series").to_owned(), member_of(text("instance")));
                let hash = text("hash");
                if sealing_member != member {
                    self.held.entry((sealing_member, sealed_series)).or_default().push(HeldSeal {
                        time_ms: fields["time_ms"].as_u64().unwrap_or(0),
                        hash: hash.to_owned(),
                        holder: member.to_owned(),
                    });
                } else if sealed_series == series_name {
                    self.seal(member, series_name, hash, fields);
                    return;
                }
            }
            "lost" => self.report.lost += fields["count"].as_u64().unwrap_or(1),
            _ => {}
        }
        if let Some(chain) = &mut self.chain {
            chain.add(line.as_bytes());
        }
        if let Some((run, number)) = text("seq").split_once('-')
            && let Ok(number) = number.parse()
        {
            let run = (text("instance").to_owned(), run.to_owned());
            insert(self.numbers.entry(run).or_default(), number);
        }
    }

    fn seal(&mut self, member: &str, series: &str, hash: &str, fields: &Value) {
        let time = fields["time_ms"].as_u64().unwrap_or(0);
        if let Some(chain) = &self.chain {
            if chain.hash().to_string() == hash {
                self.report.seals += 1;
            } else {
                self.report.faults.push(format!(
                    "lines of series {series} on member {member} were changed, added or removed before the \
                     seal of {time}"
                ));
            }
        }
        let key = (member.to_owned(), series.to_owned());
        self.own.entry(key).or_default().insert(hash.to_owned());
        let bytes: Option<[u8; 32]> = hex::decode(hash).ok().and_then(|hash| hash.try_into().ok());
        self.chain = bytes.map(|bytes| SealChain::after(Hash::from_bytes(bytes)));
    }

    /// Returns the report. Gaps in the numbering count only if the lines of all members were added.
    pub fn finish(mut self, has_all_members: bool) -> LogReport {
        for (key @ (member, series), seals) in &self.held {
            // An unreachable or removed member's series was not read.
            let Some(since_ms) = self.complete_since_ms.get(key) else { continue };
            let is_missing = |seal: &&HeldSeal| {
                seal.time_ms >= *since_ms
                    && self.own.get(key).is_none_or(|own| !own.contains(&seal.hash))
            };
            if let Some(seal) = seals.iter().filter(is_missing).min_by_key(|seal| seal.time_ms) {
                let HeldSeal { hash, holder, .. } = seal;
                self.report.faults.push(format!(
                    "series {series} on member {member} was rewritten or deleted: member {holder} holds a seal, \
                     {hash:.12}…, that the series does not contain"
                ));
            }
        }
        for ((instance, _), ranges) in self.numbers.iter().filter(|_| has_all_members) {
            let ends = ranges.values().zip(ranges.keys().skip(1));
            for (end, next) in ends {
                self.report
                    .faults
                    .push(format!("{} lines of {instance} are missing", next - end - 1));
            }
        }
        self.report
    }
}

fn name_of(series: u32) -> &'static str {
    SERIES.iter().find(|(number, _)| *number == series).map_or("", |(_, name)| name)
}

/// Derives a member's ID from the name in its certificate.
fn member_of(instance: &str) -> String {
    let id = instance.rsplit('/').next().and_then(|id| hex::decode(id).ok());
    let id: Option<[u8; 16]> = id.and_then(|id| id.try_into().ok());
    id.map_or_else(String::new, |id| MemberId::of_volume(&id).to_string())
}

/// Inserts a number into a set of ranges, merging adjacent ones.
fn insert(ranges: &mut BTreeMap<u64, u64>, number: u64) {
    let before = ranges.range(..=number).next_back().map(|(first, last)| (*first, *last));
    if before.is_some_and(|(_, last)| number <= last) {
        return;
    }
    let first = match before {
        Some((first, last)) if last + 1 == number => first,
        _ => number,
    };
    let last = ranges.remove(&(number + 1)).unwrap_or(number);
    ranges.insert(first, last);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_merge_into_ranges_in_any_order() {
        let mut ranges = BTreeMap::new();
        for number in [5, 1, 2, 4, 9, 3, 3, 8] {
            insert(&mut ranges, number);
        }
        assert_eq!(ranges, BTreeMap::from([(1, 5), (8, 9)]));
    }

    const MEMBERS: [&str; 2] = [
        "coffer://metadata/01010101010101010101010101010101",
        "coffer://metadata/02020202020202020202020202020202",
    ];

    /// Builds audit log lines with a hash chain checkpoint (seal) after every third one.
    fn log(instance: &str, numbers: impl IntoIterator<Item = u64>) -> Vec<String> {
        let mut chain = SealChain::after(Hash::from_bytes([0; 32]));
        let mut lines = Vec::new();
        let seal = |chain: &mut SealChain, lines: &mut Vec<String>| {
            let hash = chain.hash();
            lines.push(format!(
                r#"{{"time_ms":9,"action":"seal","series":"changes","hash":"{hash}","instance":"{instance}"}}"#
            ));
            *chain = SealChain::after(hash);
        };
        seal(&mut chain, &mut lines);
        for number in numbers {
            let line = format!(
                r#"{{"time_ms":{number},"action":"remove","instance":"coffer://gateway/07","seq":"00000001-{number}"}}"#
            );
            chain.add(line.as_bytes());
            lines.push(line);
            if number % 3 == 0 {
                seal(&mut chain, &mut lines);
            }
        }
        lines
    }

    /// Checks the logs of two members. The second holds `held`, its copies of the first member's seals.
    fn check(first: &[String], held: &[String]) -> LogReport {
        check_since(first, held, 0)
    }

    fn check_since(first: &[String], held: &[String], since_ms: u64) -> LogReport {
        let mut check = LogCheck::default();
        for (instance, lines) in MEMBERS.into_iter().zip([first, held]) {
            check.begin();
            for line in lines {
                let fields = serde_json::from_str(line).unwrap_or_default();
                check.add(&member_of(instance), 2, line, &fields);
            }
            check.end(&member_of(instance), 2, since_ms);
        }
        check.finish(true)
    }

    #[test]
    fn deleted_series_is_detected_unless_it_has_expired() {
        let mut seal_copies = log(MEMBERS[0], 1..=9);
        seal_copies.retain(|line| line.contains("\"seal\""));
        let faults = check_since(&[], &seal_copies, 9).faults;
        assert!(faults.len() == 1 && faults[0].contains("or deleted"), "{faults:?}");
        assert_eq!(check_since(&[], &seal_copies, 10).faults, [""; 0]);
    }

    /// Covers a modified line, a removed line, and a log rewritten with consistent seals.
    #[test]
    fn tampering_is_detected() {
        let stored = log(MEMBERS[0], 1..=9);
        let seal_copies: Vec<String> =
            stored.iter().filter(|line| line.contains("\"seal\"")).cloned().collect();
        let clean_report = check(&stored, &seal_copies);
        assert_eq!((clean_report.seals, clean_report.faults.len()), (3, 0), "{clean_report:?}");

        let mut changed = stored.clone();
        changed[2] = changed[2].replace("remove", "create");
        assert_eq!(check(&changed, &seal_copies).faults.len(), 1);
        let mut shorter = stored.clone();
        shorter.remove(2);
        let faults = check(&shorter, &seal_copies).faults;
        assert_eq!(faults.len(), 2, "expected a broken chain and a gap: {faults:?}");

        let rewritten = log(MEMBERS[0], (1..=9).filter(|number| *number != 2));
        let faults = check(&rewritten, &seal_copies).faults;
        assert!(faults.iter().any(|fault| fault.contains("was rewritten")), "{faults:?}");
        assert!(faults.iter().any(|fault| fault.contains("1 lines of coffer://gateway/07")));
    }
}
