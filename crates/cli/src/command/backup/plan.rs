//! The text of a restore plan, which `coffer backup verify` and the restores print.

use coffer_backup::{ChunkPlan, Loss, RestorePlan, State};

use crate::ui::output::{log_time_text, size_text};

/// The number of unreadable packs that are named.
const PACKS_SHOWN_MAX: usize = 10;

/// Lines that begin with `restores`, `needs` and, for each loss, `gives up`.
pub(crate) fn plan_text(plan: &RestorePlan) -> String {
    let mut lines = vec![
        format!("restores  {} from set {}", state_text(plan.state), plan.set),
        format!("needs     {}", chunks_text(&plan.chunks)),
    ];
    lines.extend(
        plan.losses.iter().map(|loss| format!("gives up  {}", loss_text(loss, plan.state))),
    );
    let packs = plan.chunks.unreadable_packs.iter().take(PACKS_SHOWN_MAX);
    lines.extend(packs.map(|problem| format!("          {problem}")));
    lines.join("\n")
}

fn state_text(state: State) -> String {
    format!("revision {} of {}", state.revision, log_time_text(state.time_ms))
}

fn chunks_text(chunks: &ChunkPlan) -> String {
    let found = match chunks.missing_chunks {
        _ if chunks.needed_chunks == 0 => return "no chunks".to_owned(),
        _ if !chunks.has_packs => {
            "the backup has none, so the storage nodes must have them".to_owned()
        }
        0 if chunks.is_verified => "all were read from the backup".to_owned(),
        0 => "the backup has their packs".to_owned(),
        missing => format!("{missing} are missing from the backup"),
    };
    format!("{} chunks ({}); {found}", chunks.needed_chunks, size_text(chunks.needed_bytes))
}

fn loss_text(loss: &Loss, state: State) -> String {
    match loss {
        Loss::LaterChanges { set, last } => {
            format!("later changes, which are discarded: set {set} reaches {}", state_text(*last))
        }
        Loss::OtherHistory { set, last } => {
            format!("another history, which is discarded: set {set} reaches {}", state_text(*last))
        }
        Loss::UnreadableChanges { problem, .. } => {
            format!("later changes, which cannot be read: {problem}")
        }
        Loss::EndsEarly { requested_ms } => format!(
            "any changes from {} to the requested {}, which the set lacks",
            log_time_text(state.time_ms),
            log_time_text(*requested_ms)
        ),
        Loss::MissingChunks { chunks, bytes, files } => format!(
            "{chunks} missing chunks ({}) of {files} files, unless a storage node still has them",
            size_text(*bytes)
        ),
    }
}
