//! `coffer admin`: manages administrators and multi-signature proposals. One administrator creates a proposal, others
//! review and sign it, and anyone submits it once it has a quorum.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use clap::Subcommand;
use coffer_authority::ADMINISTRATOR;
use coffer_client::ClientError;
use coffer_model::descriptor::Descriptor;
use coffer_model::proposal::{Proposal, ProposalError, Proposed, Review};
use coffer_model::signing::{PublicKey, Signer as _};
use coffer_service::files::write_atomically;
use coffer_service::tls::ca::{BuiltinCa, CA_FILE};
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::read_certificates;
use serde_json::json;

use crate::command::admin::review::{self, CurrentSettings};
use crate::command::admin::{
    AdminArgs, DirArgs, KeyArgs, Operator, canonical, connect, public_key_of, read_proposal,
    refresh_or_warn, report_affected, show, sync_cluster_dir, waits, write_new,
};
use crate::ui::args::Global;
use crate::ui::output;

/// File mode of a proposal, which contains no secrets.
const PROPOSAL_MODE: u32 = 0o644;

/// `coffer admin`
#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// List the administrators and the quorum
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        dir: DirArgs,
    },
    /// Create an administrator key and print its public key
    ///
    /// An existing key is kept. Pass the directory to --admin-key. Anyone who can read it can sign changes, so keep
    /// it private and back it up.
    Key {
        /// The key directory
        folder: PathBuf,
    },
    /// Add an administrator
    Add {
        /// The public key printed by `coffer admin key` (64 hexadecimal digits)
        key: String,
        /// The new number of required signatures [default: unchanged]
        #[arg(long, value_name = "N")]
        quorum: Option<u8>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Remove an administrator
    Remove {
        /// The public key or a unique prefix of it
        key: String,
        /// The new number of required signatures [default: unchanged]
        #[arg(long, value_name = "N")]
        quorum: Option<u8>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Set how many administrators must sign a change
    ///
    /// If fewer keys than the quorum remain, the cluster's configuration can never be changed again.
    Quorum {
        /// The number of required signatures
        number: u8,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Create or trust a certificate authority (CA)
    #[command(subcommand)]
    Ca(CaCommand),
    /// Same as `coffer admin ca create`
    #[command(hide = true)]
    NewAuthority(CreateCaArgs),
    /// Same as `coffer admin ca trust`
    #[command(hide = true)]
    Authority(TrustCaArgs),
    /// Show a proposal's changes and signatures
    Show {
        /// The proposal file
        file: PathBuf,
        #[command(flatten)]
        dir: DirArgs,
    },
    /// Review and sign a proposal
    Sign {
        /// The proposal file, which is updated in place
        file: PathBuf,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        key: KeyArgs,
        /// Write the signed proposal to another file instead
        #[arg(long = "proposal", alias = "sign-to", value_name = "FILE")]
        sign_to: Option<PathBuf>,
    },
    /// Apply a proposal that has enough signatures; requires no key
    Submit {
        /// The proposal file
        file: PathBuf,
        #[command(flatten)]
        dir: DirArgs,
    },
}

/// `coffer admin ca`
#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Create a CA: the certificate `ca.pem` and the private key `ca-key.pem`
    Create(CreateCaArgs),
    /// Make clients trust an additional CA
    ///
    /// This is one step of a CA rotation. Follow the full procedure in the manual.
    Trust(TrustCaArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct CreateCaArgs {
    /// The output directory, which must not contain a CA
    #[arg(value_name = "DIR")]
    folder: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TrustCaArgs {
    /// The CA certificate, in PEM format
    certificate: PathBuf,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn admin(global: Global, command: AdminCommand) -> Result<()> {
    match command {
        AdminCommand::List { dir } => list(&global, dir).await,
        AdminCommand::Key { folder } => key(&global, &folder),
        AdminCommand::Add { key, quorum, admin } => {
            let key = public_key_of(&key)?;
            if !key.is_usable() {
                let what = format!("invalid public key {key}; check it for typos");
                return Err(ClientError::Invalid { what }.into());
            }
            let mut operator = Operator::for_recovery(&global, admin).await?;
            if operator.cluster.descriptor().administrators.contains(&key) {
                return Err(ClientError::Exists { what: format!("administrator {key}") }.into());
            }
            operator
                .change(|next| {
                    next.administrators.push(key);
                    next.quorum = quorum.unwrap_or(next.quorum);
                })
                .await?;
            operator.report_status(&administrators_text(operator.cluster.descriptor()));
            Ok(())
        }
        AdminCommand::Remove { key, quorum, admin } => {
            let mut operator = Operator::new(&global, admin).await?;
            let key = find(operator.cluster.descriptor(), &key)?;
            let others = operator.cluster.descriptor().administrators.iter();
            let others: Vec<PublicKey> = others.copied().filter(|other| *other != key).collect();
            if !others.is_empty() && !operator.cluster.layouts_are_signed_by(&others).await? {
                bail!(
                    "the layout is signed by administrator {key}; another administrator must first run `coffer \
                     layout apply --re-sign --wait`"
                );
            }
            operator
                .change(|next| {
                    next.administrators = others;
                    next.quorum = quorum.unwrap_or(next.quorum);
                })
                .await?;
            operator.report_status(&administrators_text(operator.cluster.descriptor()));
            Ok(())
        }
        AdminCommand::Quorum { number, admin } => {
            let mut operator = Operator::new(&global, admin).await?;
            if operator.cluster.descriptor().quorum != number {
                operator.change(|next| next.quorum = number).await?;
            }
            operator.report_status(&administrators_text(operator.cluster.descriptor()));
            Ok(())
        }
        AdminCommand::Ca(CaCommand::Create(CreateCaArgs { folder }))
        | AdminCommand::NewAuthority(CreateCaArgs { folder }) => {
            if folder.join(CA_FILE).exists() {
                let what = folder.join(CA_FILE).display().to_string();
                return Err(ClientError::Exists { what }.into());
            }
            BuiltinCa::create(&folder)?;
            show(
                &global,
                &json!({ "certificate": folder.join(CA_FILE) }),
                &format!("CA created in {}; keep its private key secret", folder.display()),
            );
            Ok(())
        }
        AdminCommand::Ca(CaCommand::Trust(TrustCaArgs { certificate, admin }))
        | AdminCommand::Authority(TrustCaArgs { certificate, admin }) => {
            let authority = read_certificates(&certificate)?.swap_remove(0).to_vec();
            let mut operator = Operator::new(&global, admin).await?;
            if operator.cluster.descriptor().authority != authority {
                operator.change(|next| next.authority = authority).await?;
            }
            operator.report_status("clients will also trust this CA after their next connection");
            Ok(())
        }
        AdminCommand::Show { file, dir } => {
            let proposal = read_proposal(&file)?;
            let mut cluster = connect(&global, canonical(dir.dir)?.as_deref()).await?;
            let current = CurrentSettings::ask(&mut cluster, &proposal).await?;
            let review = cluster.review(&proposal).await?;
            print_review(&global, &current, &review, &file);
            Ok(())
        }
        AdminCommand::Sign { file, yes, key, sign_to } => {
            let mut proposal = read_proposal(&file)?;
            let mut operator = Operator::with_key(&global, key).await?;
            let current = CurrentSettings::ask(&mut operator.cluster, &proposal).await?;
            let review = operator.cluster.review(&proposal).await?;
            if review.signed_by.contains(&operator.key.public_key()) {
                let key = operator.key.public_key();
                return Err(ClientError::from(ProposalError::AlreadySigned { key }).into());
            }
            if !yes {
                print_review(&global, &current, &review, &file);
                if !std::io::stdin().is_terminal() {
                    bail!("proposal not signed; pass --yes, or run the command in a terminal");
                }
                if !output::confirm_prompt("Sign this proposal?")? {
                    bail!("proposal not signed");
                }
            }
            let review = operator.cluster.sign(&mut proposal, &operator.key).await?;
            if yes {
                print_review(&global, &current, &review, &file);
            }
            write_signed(&proposal, &file, sign_to.as_deref())?;
            let file = sign_to.unwrap_or(file);
            let Some(missing_signatures) = std::num::NonZero::new(review.missing_signatures())
            else {
                operator.report_status(&format!(
                    "quorum reached; run `coffer admin submit {}`",
                    file.display()
                ));
                return Ok(());
            };
            operator.report_status(&format!("signatures still needed: {missing_signatures}"));
            Err(waits(&review, file).into())
        }
        AdminCommand::Submit { file, dir } => submit(&global, &file, dir).await,
    }
}

async fn list(global: &Global, dir: DirArgs) -> Result<()> {
    let mut cluster = connect(global, canonical(dir.dir)?.as_deref()).await?;
    refresh_or_warn(&mut cluster).await?;
    let descriptor = cluster.descriptor();
    let keys: Vec<String> = descriptor.administrators.iter().map(ToString::to_string).collect();
    let value = json!({ "administrators": keys, "quorum": descriptor.quorum });
    show(global, &value, &administrators_text(descriptor));
    Ok(())
}

fn administrators_text(descriptor: &Descriptor) -> String {
    let all = descriptor.administrators.len();
    let mut text = format!("{} of {all} administrators must sign a change", descriptor.quorum);
    for key in &descriptor.administrators {
        text += &format!("\n  {key}");
    }
    text
}

fn key(global: &Global, folder: &Path) -> Result<()> {
    let key = ProcessIdentity::load_or_create(folder, ADMINISTRATOR, None)?;
    let key = key.public_key().to_string();
    show(global, &json!({ "public_key": key }), &key);
    Ok(())
}

/// The administrator whose key begins with `text`.
fn find(descriptor: &Descriptor, text: &str) -> Result<PublicKey> {
    let mut found =
        descriptor.administrators.iter().filter(|key| key.to_string().starts_with(text));
    match (found.next(), found.next()) {
        (Some(key), None) => Ok(*key),
        (Some(_), Some(_)) => bail!("key prefix {text} is ambiguous; enter more digits"),
        (None, _) => {
            let what = format!("administrator with key prefix {text}");
            Err(ClientError::NotFound { what }.into())
        }
    }
}

fn print_review(global: &Global, current: &CurrentSettings, review: &Review, file: &Path) {
    let changes = current.changes(review);
    if global.json {
        let mut value = review::signatures_json(review, file);
        value["changes"] = changes.into();
        output::json(&value);
    } else {
        output::line(&review::proposal_text(review, &changes));
    }
}

/// Replaces the file atomically, so that existing signatures cannot be lost.
fn write_signed(proposal: &Proposal, file: &Path, sign_to: Option<&Path>) -> Result<()> {
    match sign_to {
        Some(other) => write_new(other, &proposal.to_bytes()),
        None => Ok(write_atomically(file, &proposal.to_bytes(), PROPOSAL_MODE)?),
    }
}

async fn submit(global: &Global, file: &Path, dir: DirArgs) -> Result<()> {
    let proposal = read_proposal(file)?;
    let dir = canonical(dir.dir)?;
    let mut cluster = connect(global, dir.as_deref()).await?;
    cluster.refresh_for(&proposal).await?;
    let review = cluster.review(&proposal).await?;
    let changes_nodes = match &review.proposed {
        Proposed::Descriptor(next) => next.nodes != cluster.descriptor().nodes,
        Proposed::Order { .. } => false,
    };
    report_affected(&cluster.submit(&proposal).await?);
    sync_cluster_dir(dir.as_deref(), &cluster)?;
    if global.json {
        output::json(&review::signatures_json(&review, file));
    } else {
        output::remark("proposal applied");
        if changes_nodes {
            output::remark("run `coffer layout apply` to rebalance the data");
        }
    }
    Ok(())
}
