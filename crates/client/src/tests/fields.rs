//! Alters the directory's responses field by field. Each run must fail verification without a further submission, or match the
//! honest run in output, key recipients and accepted changes. [`exceptions`] lists what the threat model still permits.
//!
//! Every field path is altered in every way once per family of operations, spread over its operations and actors. Set
//! `COFFER_FIELDS` to a number for a different spread, or to `all` to alter every path in every operation by every actor.

mod alter;
mod exceptions;
mod fixture;
mod forged;
mod gateway;
mod keys;
mod operations;
mod replays;
mod run;
pub(super) mod wire;

use std::collections::{BTreeMap, BTreeSet};

use self::alter::{Alteration, Mutation, Scenario};
use self::exceptions::EXCEPTIONS;
use self::fixture::Fixture;
use self::operations::{FAMILIES, Family, operation};

/// Responses that nearly every operation uses to look up shares, users and authors. To save time, each is altered only
/// in the operation families that depend on it most.
const LOOKUPS: [&str; 7] = ["shared", "vaults", "user", "record", "object", "path", "walk"];

/// The deduplication key of an alteration: only one alteration per key is run.
fn key(it: &Alteration<'_>, lookups: &[&str]) -> Option<String> {
    let (path, field, mutation) = (it.site.path.as_str(), it.site.name(), it.mutation);
    // These fields select the encryption key, so they are altered in every operation.
    if matches!(
        (field, mutation),
        ("Entry.vault", Mutation::Foreign | Mutation::Stale)
            | ("SharedVault.vault", Mutation::Stale)
    ) && it.is_present()
    {
        return Some(format!("{} {field} {mutation:?}", it.scenario.operation.name));
    }
    let answer = path.split_once("/Answer.").and_then(|(_, rest)| rest.split_once('/'));
    if answer.is_some_and(|(answer, _)| LOOKUPS.contains(&answer) && !lookups.contains(&answer)) {
        return None;
    }
    // These messages are verified by the same code wherever they occur, so they are deduplicated by field, not by path.
    let is_common =
        ["Proofs.", "Signed", "ProvenLeaf.", "FormerKey."].iter().any(|it| field.starts_with(it));
    Some(format!("{} {mutation:?}", if is_common { field } else { path }))
}

async fn check(fixture: &Fixture, family: &Family) {
    let spread = std::env::var("COFFER_FIELDS").unwrap_or_default();
    let mut scenarios = Vec::new();
    for operation in family.operations {
        for actor in operation.actors {
            scenarios.push(Scenario::new(fixture, operation, *actor).await);
        }
    }
    let mut planned = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (number, scenario) in scenarios.iter().enumerate() {
        let mut seen = BTreeSet::new();
        for it in scenario.alterations() {
            let dedup_key = (&it.site.path, it.mutation, it.is_present());
            if seen.contains(&dedup_key) || !it.applies() {
                continue;
            }
            seen.insert(dedup_key);
            let key = match spread.as_str() {
                "all" => Some(format!("{number} {} {:?}", it.site.path, it.mutation)),
                _ => key(&it, family.lookups),
            };
            let Some(key) = key else { continue };
            let rank = (
                !it.is_present(),
                *blake3::hash(format!("{spread} {key} {number}").as_bytes()).as_bytes(),
            );
            planned.entry(key).or_default().entry(rank).or_insert(it);
        }
    }
    let mut failures = Vec::new();
    for candidates in planned.values() {
        for it in candidates.values() {
            let Some((effect, run)) = it.run(fixture).await else { continue };
            if let Some(effect) =
                effect.filter(|effect| !EXCEPTIONS.iter().any(|known| known.permits(it, *effect)))
            {
                let Scenario { operation, actor, .. } = it.scenario;
                failures.push(format!(
                    "{effect:?} | {:?} {} | {} by {} | {run:?}",
                    it.mutation, it.site.path, operation.name, actor.user
                ));
            }
            break;
        }
    }
    assert!(failures.is_empty(), "of {} runs:\n{}", planned.len(), failures.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn reads() {
    check(&Fixture::new().await, &operations::READS).await;
}

#[tokio::test(start_paused = true)]
async fn writes() {
    check(&Fixture::new().await, &operations::WRITES).await;
}

#[tokio::test(start_paused = true)]
async fn trees() {
    check(&Fixture::new().await, &operations::TREES).await;
}

#[tokio::test(start_paused = true)]
async fn history() {
    check(&Fixture::new().await, &operations::HISTORY).await;
}

#[tokio::test(start_paused = true)]
async fn sharing() {
    check(&Fixture::new().await, &operations::SHARING).await;
}

#[tokio::test(start_paused = true)]
async fn reports() {
    check(&Fixture::new().await, &operations::REPORTS).await;
}

#[tokio::test(start_paused = true)]
async fn groups() {
    check(&Fixture::new().await, &operations::GROUPS).await;
}

#[tokio::test(start_paused = true)]
async fn messages() {
    let mut fixture = Fixture::new().await;
    fixture.add_messages().await;
    check(&fixture, &operations::MESSAGES).await;
}

#[tokio::test(start_paused = true)]
async fn every_field_is_altered() {
    let (fixture, mut missing) = (Fixture::new().await, wire::response_fields());
    // Skip the last family: it needs a fixture with messages, and covers no further fields.
    for family in FAMILIES.split_last().unwrap().1 {
        for operation in family.operations {
            let scenario =
                Scenario::new(&fixture, operation, *operation.actors.last().unwrap()).await;
            for it in scenario.alterations() {
                if missing.contains(it.site.name())
                    && it.applies()
                    && key(&it, family.lookups).is_some()
                    && (it.is_before_changes() || it.run(&fixture).await.is_some())
                {
                    missing.remove(it.site.name());
                }
            }
            if missing.is_empty() {
                return;
            }
        }
    }
    panic!("add an operation that receives {missing:?}");
}

#[tokio::test(start_paused = true)]
async fn every_exception_is_needed() {
    let (fixture, mut unused) = (Fixture::new().await, Vec::new());
    'exceptions: for exception in EXCEPTIONS {
        let operation = operation(exception.example);
        for actor in operation.actors {
            let scenario = Scenario::new(&fixture, operation, *actor).await;
            for it in scenario.alterations().filter(|it| exception.covers(it)) {
                let Some((Some(effect), _)) = it.run(&fixture).await else { continue };
                let permitting = EXCEPTIONS.iter().filter(|other| other.permits(&it, effect));
                if permitting.map(|it| it.reason).eq([exception.reason]) {
                    continue 'exceptions;
                }
            }
        }
        unused.push(exception.reason);
    }
    assert!(unused.is_empty(), "{unused:#?}");
}
