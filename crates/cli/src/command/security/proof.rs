//! `coffer proof`: checkpoints for witnesses, and evidence against members.

use std::fmt::Write as _;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use coffer_client::{ClientError, Engine, StateDir, forget_verified_state};
use coffer_model::check::Subject;
use coffer_model::evidence::{Dispute, Evidence};
use coffer_model::id::MemberId;
use coffer_model::text::one_line;
use serde_json::{Value, json};

use crate::command::admin;
use crate::context::Console;

/// Size limit of an evidence file, which holds one cross-check and the descriptors.
const FILE_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ProofCommand {
    /// Print the log's current checkpoint, signed by the members
    ///
    /// The output is a C2SP tlog-checkpoint. No login is needed.
    Checkpoint {
        /// Print a tlog-witness request instead, with a consistency proof from this log size (0 for a new witness)
        #[arg(long, value_name = "SIZE")]
        since: Option<u64>,
        /// Print the members' verifier keys instead
        #[arg(long, conflicts_with = "since")]
        keys: bool,
    },
    /// Verify an evidence file and show what it proves
    ///
    /// Works offline. Exits with 11 if the file is not valid evidence.
    Show {
        /// The file that an error message or `coffer doctor` named
        file: PathBuf,
    },
    /// List the changes from this machine that were lost when the cluster was restored
    Lost,
    /// Accept the cluster's current state after a rollback
    ///
    /// Forgets the log, the versions and the inventory that this machine has verified for the logged-in user, and the
    /// writes that were lost. Evidence files and pinned keys are kept. Stop mounts and consoles first.
    ///
    /// To list what was lost, first run it with --keep-inventory, and then `coffer verify`. Repeat any revocation or
    /// password change that the rollback has undone.
    Dismiss {
        /// Keep the inventory, so that `coffer verify` can list what was lost
        #[arg(long)]
        keep_inventory: bool,
        /// Forget the log that the administration commands have verified instead; needs --server and no login
        #[arg(long, conflicts_with = "keep_inventory")]
        administration: bool,
    },
}

impl ProofCommand {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        match self {
            Self::Checkpoint { since, keys } => checkpoint(console, since, keys).await,
            Self::Show { file } => show(console, &file),
            Self::Lost => super::lost::run(console).await,
            Self::Dismiss { administration: true, .. } => {
                admin::connect(&console.global, None).await?.forget_verified_state()?;
                let text =
                    "this machine now accepts the cluster's current state for administration";
                console.report_status(&json!({ "user": null }), text);
                Ok(())
            }
            Self::Dismiss { keep_inventory, .. } => {
                let state = console.session_state()?;
                forget_verified_state(&StateDir::standard()?, &state, keep_inventory)?;
                let text = format!(
                    "this machine now accepts the cluster's current state for {}",
                    state.name()
                );
                console.report_status(&json!({ "user": state.name().as_str() }), &text);
                Ok(())
            }
        }
    }
}

async fn checkpoint(console: &Console, since: Option<u64>, keys: bool) -> Result<()> {
    let engine = match console.session_state() {
        Ok(state) => Engine::from_session(&state, StateDir::standard()?)?,
        Err(_) => console.engine().await?,
    };
    let checkpoint = engine.checkpoint(since.unwrap_or(0)).await?;
    let text = match since {
        _ if keys => checkpoint.keys.join("\n"),
        Some(_) => checkpoint.witness_request.clone(),
        None => checkpoint.note.clone(),
    };
    let value = json!({
        "size": checkpoint.size,
        "checkpoint": checkpoint.note,
        "witness_request": checkpoint.witness_request,
        "keys": checkpoint.keys,
        "signers": ids(&checkpoint.signers),
    });
    console.show(&value, text.trim_end());
    Ok(())
}

fn ids<'a>(members: impl IntoIterator<Item = &'a MemberId>) -> Vec<String> {
    members.into_iter().map(ToString::to_string).collect()
}

fn show(console: &Console, file: &Path) -> Result<()> {
    let mut bytes = Vec::new();
    std::fs::File::open(file)
        .and_then(|opened| opened.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(|why| ClientError::Local {
            doing: "read",
            path: file.to_owned(),
            why: why.into(),
        })?;
    let dispute =
        Evidence::from_file(&bytes).and_then(|evidence| evidence.verify()).map_err(|why| {
            ClientError::Invalid {
                what: format!("{} proves nothing: {why}", one_line(&file.to_string_lossy())),
            }
        })?;
    let Dispute { cluster, claim, confirming, contradicting } = &dispute;
    let (subject, signed) = match claim.subject {
        Subject::Head => ("head", "the head of the log"),
        Subject::Write => ("write", "an acknowledgement of a write"),
        Subject::Read { .. } => ("read", "an answer to a read"),
    };
    let (signer, suspects) = (claim.signed.member, ids(&dispute.suspects()));
    let mut text = format!(
        "valid evidence from cluster {cluster}\nmember {signer} signed {signed} at revision {}",
        claim.size()
    );
    for (member, contradiction) in contradicting {
        let _ = write!(text, "\nmember {member} later signed that {}", contradiction.text());
    }
    for member in confirming {
        let _ = write!(text, "\nmember {member} confirmed it");
    }
    let _ = match &suspects[..] {
        [only] => write!(text, "\nunless several members are faulty, the faulty one is {only}"),
        several => {
            write!(text, "\nat least one of these members is faulty: {}", several.join(", "))
        }
    };
    let contradictions: Vec<Value> = contradicting
        .iter()
        .map(|(member, contradiction)| json!({ "member": member.to_string(), "contradiction": contradiction.name() }))
        .collect();
    let value = json!({
        "cluster": cluster.to_string(), "member": signer.to_string(), "subject": subject, "revision": claim.size(),
        "contradicting": contradictions, "confirming": ids(confirming), "suspects": suspects,
    });
    console.show(&value, &text);
    Ok(())
}
