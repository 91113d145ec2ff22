//! A linearizability checker for histories of client operations.
//!
//! Files are versioned registers: each write reports the version that it created, and each read the version that it
//! saw. That makes linearizability (Herlihy and Wing, 1990) easy to check. If the versions agree with real time,
//! ordering the operations by version, each write before its reads, is a linearization; otherwise there is none.
//!
//! [`entries`] checks names that are also removed and renamed, which have no continuous versions.
//!
//! [`SeededRng`] is the seeded random number generator of these tests.

use std::collections::BTreeMap;
use std::fmt;

pub mod entries;

#[derive(Clone, Debug)]
pub struct SeededRng(fastrand::Rng);

impl SeededRng {
    pub const fn of(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    pub fn next_number(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// A random number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.u64(..bound)
    }

    /// Derives an independent generator.
    #[must_use]
    pub fn split(&mut self) -> Self {
        Self(self.0.fork())
    }
}

/// One operation of one client. Times are in nanoseconds on a shared clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub client: usize,
    pub register: usize,
    /// When the operation was invoked.
    pub began: u64,
    /// When the operation returned; `None` if the outcome is unknown.
    pub ended: Option<u64>,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Wrote a unique value.
    Write {
        value: u64,
        /// The resulting version, if the write was acknowledged.
        version: Option<u64>,
    },
    /// Read a version and its value.
    Read { value: u64, version: u64 },
}

/// A consistency violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// One version was seen with two values.
    TwoValues { register: usize, version: u64 },
    /// A read returned a value that had not been written.
    OutOfThinAir(Operation),
    /// A write was acknowledged with a version no later than one that existed before it began.
    StaleWrite(Operation),
    /// A read returned a version older than one that existed before it began.
    StaleRead(Operation),
    /// An acknowledged write is not among the versions at the end.
    Lost(Operation),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TwoValues { register, version } => {
                write!(f, "version {version} of register {register} was seen with two values")
            }
            Self::OutOfThinAir(operation) => {
                write!(f, "nobody had written what was read: {operation:?}")
            }
            Self::StaleWrite(operation) => {
                write!(f, "written behind a later version: {operation:?}")
            }
            Self::StaleRead(operation) => {
                write!(f, "an older version than was there: {operation:?}")
            }
            Self::Lost(operation) => write!(f, "acknowledged and lost: {operation:?}"),
        }
    }
}

/// Checks a history. `last` gives the value of each version of each register after the last operation.
pub fn check(
    operations: &[Operation],
    last: &BTreeMap<usize, BTreeMap<u64, u64>>,
) -> Vec<Violation> {
    let mut registers: BTreeMap<usize, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        registers.entry(operation.register).or_default().push(operation);
    }
    let mut violations = Vec::new();
    for (register, operations) in registers {
        let no_versions = BTreeMap::new();
        let last = last.get(&register).unwrap_or(&no_versions);
        check_values(register, &operations, last, &mut violations);
        check_order(&operations, &mut violations);
    }
    violations
}

/// Checks that each version has one value, that each value read comes from a write that had begun, and that no
/// acknowledged write is lost.
fn check_values(
    register: usize,
    operations: &[&Operation],
    last: &BTreeMap<u64, u64>,
    violations: &mut Vec<Violation>,
) {
    let mut written: BTreeMap<u64, &Operation> = BTreeMap::new();
    let mut values: BTreeMap<u64, u64> = last.clone();
    let mut see = |version: u64, value: u64, violations: &mut Vec<Violation>| {
        if *values.entry(version).or_insert(value) != value {
            violations.push(Violation::TwoValues { register, version });
        }
    };
    for operation in operations {
        if let Action::Write { value, version } = operation.action {
            written.insert(value, operation);
            let Some(version) = version else { continue };
            if last.get(&version).is_none() {
                violations.push(Violation::Lost((*operation).clone()));
            }
            see(version, value, violations);
        }
    }
    for operation in operations {
        let Action::Read { value, version } = operation.action else { continue };
        let source = written.get(&value);
        let seen_at = operation.ended.unwrap_or(u64::MAX);
        if source.is_none_or(|write| write.began > seen_at) {
            violations.push(Violation::OutOfThinAir((*operation).clone()));
        }
        see(version, value, violations);
    }
}

/// Checks that versions agree with real time: an operation that ended before another began is ordered first.
fn check_order(operations: &[&Operation], violations: &mut Vec<Violation>) {
    let version_of = |operation: &Operation| match operation.action {
        Action::Write { version, .. } => version,
        Action::Read { version, .. } => Some(version),
    };
    let mut ends: Vec<(u64, u64)> = operations
        .iter()
        .filter_map(|operation| Some((operation.ended?, version_of(operation)?)))
        .collect();
    ends.sort_unstable();
    let mut begins: Vec<&&Operation> = operations.iter().collect();
    begins.sort_by_key(|operation| operation.began);
    let (mut ended, mut highest) = (ends.into_iter().peekable(), 0);
    for operation in begins {
        while let Some((_, version)) = ended.next_if(|(at, _)| *at < operation.began) {
            highest = highest.max(version);
        }
        match operation.action {
            Action::Write { version: Some(version), .. } if version <= highest => {
                violations.push(Violation::StaleWrite((**operation).clone()));
            }
            Action::Read { version, .. } if version < highest => {
                violations.push(Violation::StaleRead((**operation).clone()));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(client: usize, began: u64, ended: u64, value: u64, version: u64) -> Operation {
        let action = Action::Write { value, version: Some(version) };
        Operation { client, register: 0, began, ended: Some(ended), action }
    }

    fn read(client: usize, began: u64, ended: u64, value: u64, version: u64) -> Operation {
        let action = Action::Read { value, version };
        Operation { client, register: 0, began, ended: Some(ended), action }
    }

    fn unknown(client: usize, began: u64, value: u64) -> Operation {
        let action = Action::Write { value, version: None };
        Operation { client, register: 0, began, ended: None, action }
    }

    fn last(values: &[(u64, u64)]) -> BTreeMap<usize, BTreeMap<u64, u64>> {
        BTreeMap::from([(0, values.iter().copied().collect())])
    }

    /// If an update of fastrand changes the sequence, recorded seeds replay other runs.
    #[test]
    fn rng_sequence_is_stable() {
        let mut rng = SeededRng::of(0);
        assert_eq!(rng.next_number(), 11_116_517_241_604_665_558);
        assert_eq!(rng.next_number(), 91_298_403_691_422_709);
    }

    #[test]
    fn good_histories_pass() {
        let concurrent = [
            write(0, 0, 10, 100, 1),
            // Two concurrent writes may apply in either order, and an overlapping read may see either.
            write(1, 20, 60, 101, 3),
            write(2, 20, 50, 102, 2),
            read(3, 25, 55, 102, 2),
            read(4, 30, 58, 101, 3),
            read(3, 70, 80, 101, 3),
        ];
        assert_eq!(check(&concurrent, &last(&[(1, 100), (2, 102), (3, 101)])), []);
        // A write with an unknown outcome may or may not take effect.
        let lost_response = [write(0, 0, 10, 100, 1), unknown(1, 5, 101), read(2, 20, 30, 101, 2)];
        assert_eq!(check(&lost_response, &last(&[(1, 100), (2, 101)])), []);
        let never = [write(0, 0, 10, 100, 1), unknown(1, 5, 101), read(2, 20, 30, 100, 1)];
        assert_eq!(check(&never, &last(&[(1, 100)])), []);
        assert_eq!(check(&[], &last(&[])), []);
    }

    #[test]
    fn each_violation_is_detected() {
        let two_versions = last(&[(1, 100), (2, 101)]);
        let first = write(0, 0, 10, 100, 1);
        let second = write(1, 20, 30, 101, 2);

        // A read that began after version 2 was acknowledged or read returns version 1.
        let stale = read(2, 40, 50, 100, 1);
        let found = check(&[first.clone(), second.clone(), stale.clone()], &two_versions);
        assert_eq!(found, [Violation::StaleRead(stale.clone())]);
        let overlapping = write(1, 20, 90, 101, 2);
        let seen = read(3, 25, 35, 101, 2);
        let found = check(&[first.clone(), overlapping, seen, stale.clone()], &two_versions);
        assert_eq!(found, [Violation::StaleRead(stale)]);

        // A write that began after version 2 is acknowledged as version 1.
        let late = write(0, 40, 50, 100, 1);
        let found = check(&[write(1, 20, 30, 101, 2), late.clone()], &two_versions);
        assert_eq!(found, [Violation::StaleWrite(late)]);

        // Two writes share a version; an acknowledged write is lost; a value is never written, or read before its
        // write.
        let same_version_write = write(2, 15, 35, 102, 2);
        let found = check(&[first.clone(), second.clone(), same_version_write], &two_versions);
        assert!(found.contains(&Violation::TwoValues { register: 0, version: 2 }), "{found:?}");
        let found = check(&[first.clone(), second.clone()], &last(&[(1, 100)]));
        assert_eq!(found, [Violation::Lost(second.clone())]);
        let invented = read(2, 40, 50, 999, 3);
        let found = check(&[first.clone(), second.clone(), invented.clone()], &two_versions);
        assert_eq!(found, [Violation::OutOfThinAir(invented)]);
        let early = read(2, 12, 15, 101, 2);
        let found = check(&[first, early.clone(), second], &two_versions);
        assert!(found.contains(&Violation::OutOfThinAir(early)), "{found:?}");
    }
}
