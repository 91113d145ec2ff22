//! Administrative commands: storage nodes, members, administrators, the layout, retention, quotas and invites. Every
//! change is a record that administrators sign on their own machines.
//!
//! This module loads the administrator key, and signs and submits proposals. The commands are in its submodules.

mod accept;
mod administrators;
pub(crate) mod cluster;
pub(crate) mod join;
mod members;
mod nodes;
mod orders;
#[cfg(feature = "server")]
pub(crate) mod restore;
mod review;
#[cfg(feature = "server")]
pub(crate) mod secrets;
pub(crate) mod smoke_test;
pub(crate) mod users;

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use coffer_authority::ADMINISTRATOR;
use coffer_client::admin::Affected;
use coffer_client::{Administration, AuditEvents, ClientError, StateDir};
use coffer_join::volume::{init_member, init_node};
use coffer_model::audit::EventQuery;
use coffer_model::descriptor::Descriptor;
use coffer_model::id::{MemberId, NodeId};
use coffer_model::name::UserName;
use coffer_model::order::Decision;
use coffer_model::proposal::{PROPOSAL_BYTES_MAX, Proposal, Proposed, Review};
use coffer_model::signing::{PublicKey, Signer as _};
use coffer_proto::v1::RegisteredUser;
use coffer_service::tls::identity::{ProcessIdentity, ProcessKey};
use serde_json::json;

use crate::provision::bootstrap::{self, ClusterSpec, Role};
use crate::provision::endpoint;
use crate::provision::machines::certificates;
use crate::provision::machines::record::{Added, Record};
use crate::ui::args::Global;
use crate::ui::exit::ProposalPending;
use crate::ui::output;

pub(crate) use administrators::{AdminCommand, CaCommand, admin};
pub(crate) use members::{MemberCommand, member};
pub(crate) use nodes::{LayoutCommand, NodeCommand, layout, node};
pub(crate) use orders::{OrderCommand, invite, milliseconds, order};

/// How long a command that only shows the descriptor waits for the members.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);

/// Which cluster.
#[derive(Debug, Args)]
pub(crate) struct DirArgs {
    /// The cluster directory from `coffer cluster init` or `coffer dev`; supplies the server address
    #[arg(long, value_name = "DIR", env = "COFFER_DEV_DIR")]
    dir: Option<PathBuf>,
}

/// Who signs, and for which cluster.
#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// The cluster directory from `coffer cluster init` or `coffer dev`; supplies the server address and the first
    /// administrator's key
    #[arg(long, value_name = "DIR", env = "COFFER_DEV_DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// The directory that contains the administrator key
    #[arg(long = "admin-key", alias = "admin", value_name = "DIR", env = "COFFER_ADMIN")]
    admin: Option<PathBuf>,
}

/// Who signs, and where the signed record goes.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    /// Write the signed proposal to this file instead of submitting it
    ///
    /// By default, a proposal that needs more signatures is written to the current directory.
    #[arg(long = "proposal", alias = "sign-to", value_name = "FILE")]
    sign_to: Option<PathBuf>,
}

/// What a prepared volume is for.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum VolumeRole {
    /// A storage node
    Storage,
    /// A metadata member
    Metadata,
}

/// Initialises a volume and prints its ID and public key.
pub(crate) fn volume(global: &Global, role: VolumeRole, dir: &Path) -> Result<()> {
    let (id, key) = match role {
        VolumeRole::Storage => {
            let (id, key) = init_node(dir)?;
            (id.to_string(), key)
        }
        VolumeRole::Metadata => {
            let (id, key) = init_member(dir)?;
            (id.to_string(), key)
        }
    };
    let key = hex::encode(key.as_bytes());
    let peer =
        ProcessIdentity::recorded(dir).context("cannot read the volume's identity")?.to_string();
    let text = format!(
        "id           {id}\npublic key   {key}\ncertificate  {peer}  (the URI that its certificate must contain)"
    );
    show(global, &json!({ "id": id, "public_key": key, "certificate_uri": peer }), &text);
    Ok(())
}

/// An administrator's key and connection to the cluster.
pub(crate) struct Operator<'a> {
    global: &'a Global,
    /// The directory of a `coffer dev` cluster.
    pub(crate) dir: Option<PathBuf>,
    /// The directory of a multi-machine cluster, from `coffer cluster init`.
    machines: Option<PathBuf>,
    key: ProcessKey,
    pub(crate) cluster: Administration,
    sign_to: Option<PathBuf>,
}

impl<'a> Operator<'a> {
    /// Connects with the key in the directory `admin`.
    pub(crate) async fn with_admin(
        global: &'a Global,
        admin: PathBuf,
        state: StateDir,
    ) -> Result<Self> {
        Self::open(global, KeyArgs { dir: None, admin: Some(admin) }, state).await
    }

    /// Connects, and verifies that the descriptor is current.
    pub(crate) async fn new(global: &'a Global, args: AdminArgs) -> Result<Self> {
        let mut operator = Self::with_key(global, args.key).await?;
        operator.cluster.refresh().await?;
        Ok(Self { sign_to: args.sign_to, ..operator })
    }

    /// Like [`Self::new`], for a command that must also work with a restored member that waits to be accepted.
    pub(crate) async fn for_recovery(global: &'a Global, args: AdminArgs) -> Result<Self> {
        let mut operator = Self::with_key(global, args.key).await?;
        operator.cluster.refresh_for_recovery().await?;
        Ok(Self { sign_to: args.sign_to, ..operator })
    }

    /// Connects without verifying that the descriptor is current.
    pub(crate) async fn with_key(global: &'a Global, args: KeyArgs) -> Result<Self> {
        Self::open(global, args, StateDir::standard()?).await
    }

    async fn open(global: &'a Global, args: KeyArgs, state: StateDir) -> Result<Self> {
        let dir = canonical(args.dir)?;
        let Some(secret) = args.admin.or_else(|| dir.as_ref().map(|dir| dir.join("secret"))) else {
            bail!(
                "an administrator key is required; pass --dir with the cluster directory or --admin-key with the \
                 key directory"
            );
        };
        let key = read_key(&secret)?;
        let cluster = endpoint::connect(global, dir.as_deref(), &state).await?;
        if !cluster.descriptor().administrators.contains(&key.public_key()) {
            bail!(
                "the key in {} is not an administrator key of this cluster; see `coffer admin list`",
                secret.display()
            );
        }
        let is_multi_machine = dir.as_ref().is_some_and(|dir| Record::is_in(dir));
        let (dir, machines) = if is_multi_machine { (None, dir) } else { (dir, None) };
        Ok(Self { global, dir, machines, key, cluster, sign_to: None })
    }

    pub(crate) const fn key(&self) -> &ProcessKey {
        &self.key
    }

    /// Queries the audit log across all users.
    pub(crate) async fn audit_events(&self, query: EventQuery) -> Result<AuditEvents<'_>> {
        Ok(self.cluster.audit_events(&self.key, query).await?)
    }

    /// Lists users and groups with their usage, starting after the name `after`.
    pub(crate) async fn users(&self, after: &str) -> Result<Vec<RegisteredUser>, ClientError> {
        self.cluster.users(after, &self.key).await
    }

    fn spec(&self) -> Result<Option<(PathBuf, ClusterSpec)>> {
        let Some(dir) = &self.dir else { return Ok(None) };
        Ok(Some((dir.clone(), bootstrap::load(dir)?)))
    }

    /// Resolves an ID prefix, a process name or a machine name to a server ID.
    fn resolve<'i>(
        &self,
        text: &str,
        role: Role,
        ids: impl Iterator<Item = String> + 'i,
    ) -> Result<String> {
        let process = self
            .spec()?
            .and_then(|(_, spec)| spec.processes.into_iter().find(|process| process.name == text));
        let on_machine =
            self.machines.as_ref().and_then(|dir| certificates::process_id_of(dir, text, role));
        let id_prefix = match (process, on_machine) {
            (Some(process), _) => process.id,
            (None, Some(peer)) if role == Role::Metadata => {
                MemberId::of_volume(peer.id()).to_string()
            }
            (None, Some(peer)) => NodeId::from_bytes(*peer.id()).to_string(),
            (None, None) => text.to_owned(),
        };
        let mut found: Vec<String> = ids.filter(|id| id.starts_with(&id_prefix)).collect();
        match (found.pop(), found.len()) {
            (Some(id), 0) => Ok(id),
            (Some(_), _) => bail!("ID {text} is ambiguous; enter more digits"),
            (None, _) => {
                bail!("no server matches {text}; see `coffer node list` or `coffer member list`")
            }
        }
    }

    fn node(&self, text: &str) -> Result<NodeId> {
        let nodes = self.cluster.descriptor().nodes.iter().map(|node| node.id.to_string());
        Ok(self.resolve(text, Role::Storage, nodes)?.parse()?)
    }

    fn member(&self, text: &str) -> Result<MemberId> {
        let members = self.cluster.descriptor().members.iter().map(|it| it.id.to_string());
        Ok(self.resolve(text, Role::Metadata, members)?.parse()?)
    }

    /// Applies `change` to the current descriptor, then signs and submits the result. Returns [`ProposalPending`] if more
    /// signatures are needed.
    pub(crate) async fn change(&mut self, change: impl FnOnce(&mut Descriptor)) -> Result<()> {
        self.sign_and_submit(self.cluster.propose_descriptor(change)).await
    }

    /// Signs and submits an order. Returns [`ProposalPending`] if more signatures are needed. `user` owns the home that
    /// the order applies to.
    async fn order(&mut self, decision: Decision, user: Option<&UserName>) -> Result<()> {
        self.sign_and_submit(self.cluster.propose_order(decision, user)).await
    }

    async fn sign_and_submit(&mut self, mut proposal: Proposal) -> Result<()> {
        let review = self.cluster.sign(&mut proposal, &self.key).await?;
        if review.missing_signatures() == 0 && self.sign_to.is_none() {
            report_affected(&self.cluster.submit(&proposal).await?);
            return sync_cluster_dir(
                self.dir.as_deref().or(self.machines.as_deref()),
                &self.cluster,
            );
        }
        let file = self.sign_to.clone().unwrap_or_else(|| default_proposal_file(&review));
        write_new(&file, &proposal.to_bytes())?;
        if self.global.json {
            output::json(&review::signatures_json(&review, &file));
        } else {
            output::remark(&format!("signed proposal written to {}", file.display()));
        }
        Err(waits(&review, file).into())
    }

    /// Creates a new server in the cluster directory. `coffer dev` starts it once the descriptor lists it.
    fn create_server(&self, role: Role) -> Result<bootstrap::NewServer> {
        let Some(dir) = &self.dir else {
            bail!(
                "no server specified; pass a machine from `coffer cluster add-machine` with --dir, or the --id \
                 and --public-key printed by `coffer volume`"
            );
        };
        bootstrap::create_server(dir, role)
    }

    /// The servers that `coffer cluster add-machine` created for `machine`.
    fn added(&self, machine: &str) -> Result<Added> {
        let Some(dir) = &self.machines else {
            bail!(
                "cannot look up machine {machine}; pass --dir with the directory from `coffer cluster init`"
            );
        };
        Ok(Record::load(dir)?.added(machine)?.clone())
    }

    pub(crate) fn report_status(&self, text: &str) {
        if !self.global.json {
            output::remark(text);
        }
    }
}

/// Prints the groups and shares that a user's suspension affects, with advice.
pub(crate) fn report_affected(Affected { shared_by, groups_without_admin }: &Affected) {
    for group in groups_without_admin {
        output::remark(&format!(
            "warning: group {group} has no active admin, so members cannot be added or removed. To appoint one, \
             `coffer user resume` the user and have them run `coffer group add {group} USER --admin`"
        ));
    }
    if !shared_by.is_empty() {
        output::remark(&format!(
            "these users and groups have shared files with them: {}; each can list the files with `coffer access \
             --user NAME`",
            shared_by.join(", ")
        ));
    }
}

/// Updates a cluster directory to match the descriptor.
fn sync_cluster_dir(dir: Option<&Path>, cluster: &Administration) -> Result<()> {
    match dir {
        Some(dir) if Record::is_in(dir) => {
            Record::follow(dir, cluster.cluster(), cluster.descriptor())
        }
        Some(dir) => bootstrap::sync_dev_cluster(dir, cluster.descriptor(), cluster.successors()),
        None => Ok(()),
    }
}

fn default_proposal_file(review: &Review) -> PathBuf {
    match &review.proposed {
        Proposed::Descriptor(next) => format!("descriptor-{}.proposal", next.number),
        Proposed::Order { order, .. } => format!("order-{}.proposal", order.number),
    }
    .into()
}

fn waits(review: &Review, file: PathBuf) -> ProposalPending {
    ProposalPending { signed: review.signed_by.len(), quorum: review.quorum, file }
}

/// Writes a proposal without overwriting an existing file.
fn write_new(path: &Path, bytes: &[u8]) -> Result<()> {
    let written = File::create_new(path).and_then(|mut file| {
        file.write_all(bytes)?;
        file.sync_all()
    });
    match written {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            Err(ClientError::Exists { what: path.display().to_string() }.into())
        }
        written => written.with_context(|| format!("cannot write {}", path.display())),
    }
}

fn read_proposal(path: &Path) -> Result<Proposal> {
    let unreadable = || format!("cannot read {}", path.display());
    let file = File::open(path).with_context(unreadable)?;
    let mut bytes = Vec::new();
    // Read one byte past the limit, to detect an oversized file.
    let limit = u64::try_from(PROPOSAL_BYTES_MAX).unwrap_or(u64::MAX).saturating_add(1);
    file.take(limit).read_to_end(&mut bytes).with_context(unreadable)?;
    Ok(Proposal::from_bytes(&bytes).map_err(ClientError::from)?)
}

pub(crate) async fn connect(global: &Global, dir: Option<&Path>) -> Result<Administration> {
    endpoint::connect(global, dir, &StateDir::standard()?).await
}

/// Reads the administrator key in a key directory, or in a cluster directory.
fn read_key(dir: &Path) -> Result<ProcessKey> {
    let nested_dir = dir.join("secret");
    let dir = if nested_dir.join("identity").exists() { &nested_dir } else { dir };
    if !dir.join("identity").exists() {
        bail!("no administrator key in {}; check --admin-key or --dir", dir.display());
    }
    Ok(ProcessIdentity::read_key(dir, ADMINISTRATOR)?)
}

/// Verifies that the descriptor is current, for a command that only shows it and must also work without a leader.
async fn refresh_or_warn(cluster: &mut Administration) -> Result<()> {
    match tokio::time::timeout(REFRESH_TIMEOUT, cluster.refresh()).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) if !error.is_temporary() => return Err(error.into()),
        Ok(Err(_)) | Err(_) => {}
    }
    output::remark("warning: the metadata members have not confirmed that this is current");
    Ok(())
}

fn canonical(dir: Option<PathBuf>) -> Result<Option<PathBuf>> {
    dir.map(|dir| dir.canonicalize().with_context(|| dir.display().to_string())).transpose()
}

fn public_key_of(text: &str) -> Result<PublicKey> {
    let bytes = hex::decode(text).ok().and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    Ok(PublicKey::from_bytes(bytes.context("invalid public key: expected 64 hexadecimal digits")?))
}

pub(crate) fn show(global: &Global, value: &serde_json::Value, text: &str) {
    if global.json { output::json(value) } else { output::line(text) }
}
