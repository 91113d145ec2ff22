//! Shrinks a failing run by removing faults and client rounds for as long as it still fails.

use std::collections::BTreeSet;

use super::clients::CLIENTS;
use super::group::Files;
use super::play::{Script, Skipped, Verdict, play};

/// Maximum number of replays.
const TRIES_MAX: usize = 80;

/// A removable part of a run.
#[derive(Clone, Copy, Debug)]
enum Part {
    Fault(usize),
    Round(usize, usize),
}

/// Returns the shortest failing script found, and its verdict. Stops early once `is_short` holds.
pub(super) fn shrink(
    files: &Files,
    script: &Script,
    verdict: Verdict,
    is_short: impl Fn(&Verdict) -> bool,
) -> (Script, Verdict) {
    let rounds = (0..CLIENTS).flat_map(|it| (0..script.length.rounds).map(move |at| (it, at)));
    let mut parts: Vec<Part> = (0..verdict.faults).map(Part::Fault).collect();
    parts.extend(rounds.map(|(client, at)| Part::Round(client, at)));
    let mut shortest = (script.clone(), verdict);
    let mut tries = 0;
    // Remove large blocks first, halving their size down to single parts.
    let mut size = parts.len().div_ceil(2);
    while size > 0 {
        let mut at = 0;
        while at < parts.len() {
            if tries == TRIES_MAX || is_short(&shortest.1) {
                return shortest;
            }
            tries += 1;
            let end = parts.len().min(at + size);
            let mut script = shortest.0.clone();
            leave_out(&mut script.skipped, &parts[at..end]);
            let verdict = play(files, &script);
            if verdict.violations.is_empty() {
                at = end;
            } else {
                parts.drain(at..end);
                shortest = (script, verdict);
            }
        }
        size /= 2;
    }
    shortest
}

fn leave_out(skipped: &mut Skipped, parts: &[Part]) {
    let Skipped { faults, rounds } = skipped;
    for part in parts {
        match part {
            Part::Fault(number) => insert(faults, *number),
            Part::Round(client, at) => insert(rounds, (*client, *at)),
        }
    }
}

fn insert<T: Ord>(set: &mut BTreeSet<T>, item: T) {
    set.insert(item);
}
