//! Runs a script on the cluster and the model side by side, and shrinks a script that fails.

use std::collections::BTreeSet;
use std::fmt::{self, Debug, Display};
use std::time::Duration;

use super::checks::Checks;
use super::execute::Cluster;
use super::history::History;
use super::operations::{Operation, Step};
use super::predict::{Expect, predict};
use super::secrecy;
use crate::types::error::ClientError;

/// Time is paused and advances only while the engine waits, so only a retry loop takes this long.
const STEP_TIME_MAX: Duration = Duration::from_secs(5);

/// The acting user runs `verify` every this many steps, so that later steps run against an inventory.
const VERIFY_EVERY: usize = 8;

pub(super) struct Failure {
    /// The kind of failure, which shrinking preserves.
    pub(super) symptom: String,
    detail: String,
    pub(super) label: usize,
}

impl Failure {
    pub(super) fn new(call: &str, problem: &str, detail: impl Display) -> Self {
        Self { symptom: format!("{call} {problem}"), detail: detail.to_string(), label: 0 }
    }
}

impl Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "step {}: {}: {}", self.label, self.symptom, self.detail)
    }
}

/// Whether an honest, idle cluster can give this error for a forbidden or impossible request.
pub(super) fn is_rejection(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::NotFound { .. }
            | ClientError::Purged
            | ClientError::Exists { .. }
            | ClientError::Denied { .. }
            | ClientError::NotEmpty { .. }
            | ClientError::IsADirectory { .. }
            | ClientError::IsAHome { .. }
            | ClientError::NotADirectory { .. }
            | ClientError::NotAFile { .. }
            | ClientError::Invalid { .. }
            | ClientError::InvalidArgument { .. }
            | ClientError::CrossHome { .. }
            | ClientError::IntoItself { .. }
    )
}

/// Compares a call's outcome with the expected one. Returns its value if it succeeded.
pub(super) fn judge<T>(
    call: &str,
    subject: impl Debug,
    expect: Expect,
    result: Result<T, ClientError>,
) -> Result<Option<T>, Failure> {
    match result {
        Err(error) if expect == Expect::Success || !is_rejection(&error) => {
            let variant: String =
                format!("{error:?}").chars().take_while(char::is_ascii_alphabetic).collect();
            Err(Failure::new(
                call,
                &format!("fails with {variant}"),
                format!("{subject:?}: {error:?}"),
            ))
        }
        Ok(_) if matches!(expect, Expect::Rejection | Expect::Partial) => {
            Err(Failure::new(call, "succeeds", format!("{subject:?}: expected {expect:?}")))
        }
        result => Ok(result.ok()),
    }
}

/// Returns the verbs of the steps that took effect as predicted.
pub(super) fn run(script: &[Step]) -> Result<BTreeSet<String>, Failure> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().start_paused(true).build().unwrap().block_on(async {
        let (mut cluster, mut history) = (Cluster::start().await, History::new());
        let mut succeeded = BTreeSet::new();
        for step in script {
            let work = Box::pin(run_step(&mut cluster, &mut history, step));
            let outcome = tokio::time::timeout(STEP_TIME_MAX, work).await;
            match outcome
                .unwrap_or_else(|_| Err(Failure::new(step.verb(), "keeps retrying", &step.line)))
            {
                Ok(Expect::Unspecified) => break,
                Ok(Expect::Success | Expect::Partial) => {
                    _ = succeeded.insert(step.verb().to_owned())
                }
                Ok(_) => {}
                Err(failure) => return Err(Failure { label: step.label, ..failure }),
            }
        }
        Ok(succeeded)
    })
}

async fn run_step(
    cluster: &mut Cluster,
    history: &mut History,
    step: &Step,
) -> Result<Expect, Failure> {
    let (expect, changed) = predict(history, step);
    let result = cluster.execute(history, step).await;
    secrecy::check(cluster, history, step).await?;
    let succeeded = judge(step.verb(), &step.line, expect, result)?.is_some();
    history.push(if succeeded || expect == Expect::Partial {
        changed
    } else {
        history.unchanged(step)
    });
    let checks = Checks::new(cluster, history, step.user);
    match &step.operation {
        Operation::Check => checks.present().await?,
        Operation::Past(moment) => checks.past(history.at(*moment)).await?,
        Operation::Pull(path) if expect == Expect::Success => checks.pulled(path)?,
        _ => {}
    }
    let is_check = matches!(step.operation, Operation::Check);
    if is_check || step.label.is_multiple_of(VERIFY_EVERY) {
        checks.verified().await?;
    }
    Ok(expect)
}

/// Minimises a failing script by dropping steps while the symptom stays the same. Returns the remaining steps and their
/// failure.
pub(super) fn shrink(mut script: Vec<Step>, mut failure: Failure) -> (Vec<Step>, Failure) {
    for width in [8, 3, 1, 1] {
        for start in (0..script.len() - 1).step_by(width).rev() {
            let mut shorter = script.clone();
            shorter.drain(start..(start + width).min(script.len() - 1));
            if let Some(same_failure) =
                run(&shorter).err().filter(|it| it.symptom == failure.symptom)
            {
                (script, failure) = (shorter, same_failure);
            }
        }
    }
    (script, failure)
}
