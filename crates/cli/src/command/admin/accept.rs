//! `coffer member accept`: signs the descriptor that lets the cluster continue from a restored member.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coffer_client::ClientError;
use coffer_model::descriptor::{Descriptor, Member, StorageNode};
use coffer_model::layout::REPLICAS_DURABLE;
use coffer_model::recovery::{Recovery, restore_code};
use coffer_proto::v1::{GetStatusResponse, RestoredMember};
use serde_json::json;

use crate::command::admin::nodes::WaitArgs;
use crate::command::admin::{AdminArgs, Operator, public_key_of};
use crate::provision::machines::record::Record;
use crate::ui::args::Global;
use crate::ui::output::{self, log_time_text, time_text};

/// Long enough for waiting storage nodes to announce themselves (at least every 15 s) and for a restored member to
/// start Raft.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub(crate) struct AcceptArgs {
    /// The code that `coffer member restore` printed
    code: String,
    /// Remove the storage nodes that are not running, and add those that are waiting
    #[arg(long)]
    replace_nodes: bool,
    /// Do not ask before replacing storage nodes
    #[arg(short, long, requires = "replace_nodes")]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) async fn accept(global: &Global, args: AcceptArgs) -> Result<()> {
    let mut operator = Operator::for_recovery(global, args.admin).await?;
    let (status, restored) = operator.wait_for_restored(args.replace_nodes).await?;
    let (member, recovery) = waiting_member(&restored)?;
    let digits = |code: &str| code.to_lowercase().replace(|it: char| !it.is_alphanumeric(), "");
    if digits(&restore_code(&operator.cluster.cluster(), &member, &recovery)) != digits(&args.code)
    {
        let what = format!(
            "the code is not that of the restored member at {}; copy the latest one from its log",
            member.address
        );
        return Err(ClientError::Invalid { what }.into());
    }
    operator.review_recovery(&restored, &member, &recovery).await?;
    let nodes = if args.replace_nodes { Some(operator.running_nodes(&status)?) } else { None };
    if nodes.is_some() && !args.yes {
        // The list of running nodes comes from the untrusted gateway, so the administrator must confirm it.
        ensure!(
            std::io::stdin().is_terminal(),
            "nothing was signed; compare the nodes above with your own, and pass --yes"
        );
        ensure!(
            output::confirm_prompt("Change the storage nodes as listed?")?,
            "nothing was signed"
        );
    }
    operator.report_status(&format!(
        "purging will be suspended; the retention period is {} now",
        time_text(status.retention_ms)
    ));
    operator
        .change(|next| {
            (next.nonce, next.members) = (recovery.nonce(), vec![member]);
            next.nodes = nodes.unwrap_or_else(|| next.nodes.clone());
        })
        .await?;
    let timeline = operator.cluster.descriptor().number;
    operator.wait_until_serving(args.replace_nodes).await?;
    if global.json {
        output::json(
            &json!({ "timeline": timeline, "revision": recovery.common, "time_ms": recovery.time_ms(), "retention_ms": status.retention_ms }),
        );
    }
    operator.report_status("the recovery is accepted, and users must log in again. Next:");
    if args.replace_nodes {
        operator.report_status(
            "  coffer backup restore-chunks    copies the chunks to the new storage nodes",
        );
    }
    operator.report_status("  coffer member add               twice, for a group of three");
    operator
        .report_status("  coffer cluster set retention    resumes purging, once no data is missed");
    operator.report_status("each with the administrator key, as here");
    Ok(())
}

/// The member and the state for which a restored member asks for acceptance. Unverified.
pub(super) fn waiting_member(restored: &RestoredMember) -> Result<(Member, Recovery)> {
    let member = Member {
        id: restored.id.parse()?,
        key: public_key_of(&restored.public_key)?,
        address: restored.address.clone(),
    };
    let nonce = <[u8; 16]>::try_from(&restored.nonce[..]).ok();
    let recovery = nonce
        .as_ref()
        .and_then(Recovery::of_nonce)
        .context("the restored member sent an invalid nonce")?;
    Ok((member, recovery))
}

pub(super) fn has_reported(status: &GetStatusResponse, node: &StorageNode) -> bool {
    status.nodes.iter().any(|it| it.reachable && it.id == node.id.to_string())
}

/// Warns of what a recovery does to the members in `descriptor`, other than `restored`.
pub(super) fn old_members_warning(descriptor: &Descriptor, restored: &Member) -> Option<String> {
    let others = descriptor.members.iter().filter(|member| member.id != restored.id);
    let addresses: Vec<_> = others.map(|member| member.address.as_str()).collect();
    (!addresses.is_empty()).then(|| {
        format!(
            "warning: if the old members ({}) still run anywhere, they stop as soon as the restored cluster reaches \
             them. A restore is not a rehearsal; for that, use `coffer backup verify --dir`",
            addresses.join(", ")
        )
    })
}

impl Operator<'_> {
    /// Checks that the recovery can be signed, and shows its consequences.
    pub(super) async fn review_recovery(
        &self,
        restored: &RestoredMember,
        member: &Member,
        recovery: &Recovery,
    ) -> Result<()> {
        let descriptor = self.cluster.descriptor();
        ensure!(
            self.cluster.layouts_are_signed_by(&descriptor.administrators).await?,
            "the restored layout was signed by an administrator who has since been removed. Add that key with `coffer admin add`, \
             accept, run `coffer layout apply --re-sign --wait`, and remove the key again"
        );
        self.report_status(&format!(
            "all earlier histories agree with the restored state up to revision {} of {}",
            recovery.common,
            log_time_text(recovery.time_ms())
        ));
        if restored.latest_revision_seen > recovery.common {
            self.report_status(&format!(
                "storage nodes have seen revision {}; the changes in between are lost",
                restored.latest_revision_seen
            ));
        }
        old_members_warning(descriptor, member).iter().for_each(|warning| output::remark(warning));
        Ok(())
    }

    /// After a recovery, waits for the member and any new storage nodes, and gives the nodes their layout. Idempotent.
    pub(super) async fn wait_until_serving(&self, has_new_nodes: bool) -> Result<()> {
        let has_leader = |status: &GetStatusResponse| status.members.iter().any(|it| it.leader);
        ensure!(
            has_leader(&self.wait_until(has_leader).await?),
            "the recovery is signed, but the member does not serve yet; see its log"
        );
        let descriptor = self.cluster.descriptor();
        if has_new_nodes {
            for node in descriptor.nodes.iter().filter(|node| node.weight > 0) {
                self.wait_for_report(node.id).await?;
            }
        }
        // The restored layout may also list nodes that were removed from the descriptor later.
        let holders = self.cluster.layouts().await?.current.all_holders();
        if has_new_nodes || holders.iter().any(|node| descriptor.node_key(*node).is_none()) {
            self.apply_layout(&WaitArgs { wait: false }, false).await?;
        }
        Ok(())
    }

    /// Polls the status until `is_done` holds. Returns the last status after [`WAIT_MAX`].
    pub(super) async fn wait_until(
        &self,
        is_done: impl Fn(&GetStatusResponse) -> bool,
    ) -> Result<GetStatusResponse> {
        let started = Instant::now();
        loop {
            match self.cluster.status().await {
                Ok(status) if is_done(&status) => return Ok(status),
                Err(error) if !error.is_temporary() => return Err(error.into()),
                last if started.elapsed() > WAIT_MAX => return Ok(last?),
                _ => tokio::time::sleep(POLL_EVERY).await,
            }
        }
    }

    /// Waits until the restored member has every descriptor that this machine or a storage node knows.
    pub(super) async fn wait_for_restored(
        &mut self,
        with_new_nodes: bool,
    ) -> Result<(GetStatusResponse, RestoredMember)> {
        let first = self.cluster.status().await?;
        if first.restored_member.is_none() {
            bail!(
                "no restored member is waiting: the cluster has a running metadata group. See `coffer status`"
            );
        }
        self.cluster.exchange_descriptors(first.descriptor_number).await?;
        self.report_status("waiting for the storage nodes to report");
        let is_ready = |status: &GetStatusResponse| {
            let unreachable_count =
                status.nodes.iter().filter(|node| with_new_nodes && !node.reachable).count();
            status.restored_member.as_ref().is_none_or(|it| it.is_ready)
                && status.waiting_nodes.len() >= unreachable_count
        };
        let mut status = self.wait_until(is_ready).await?;
        self.cluster.exchange_descriptors(status.descriptor_number).await?;
        let restored = status
            .restored_member
            .take()
            .context("the restored member has stopped waiting; see `coffer status`")?;
        Ok((status, restored))
    }

    /// The storage nodes that have reported. Lists the others as being removed.
    pub(super) fn surviving_nodes(&self, status: &GetStatusResponse) -> Vec<StorageNode> {
        let (nodes, lost): (Vec<_>, Vec<_>) = self
            .cluster
            .descriptor()
            .nodes
            .iter()
            .cloned()
            .partition(|node| has_reported(status, node));
        for StorageNode { id, .. } in lost {
            self.report_status(&format!("removing storage node {id}, which has not reported"));
        }
        nodes
    }

    /// The storage nodes that have reported, plus those waiting to be added.
    fn running_nodes(&self, status: &GetStatusResponse) -> Result<Vec<StorageNode>> {
        let mut nodes = self.surviving_nodes(status);
        let record = self.machines.as_deref().map(Record::load).transpose()?;
        for waiting in &status.waiting_nodes {
            let machine = record.iter().flat_map(|record| &record.added).find(|(_, it)| {
                (&it.node.id, &it.node.public_key) == (&waiting.id, &waiting.public_key)
            });
            // With a cluster directory, accept only the nodes that it lists.
            if record.is_some() && machine.is_none() {
                self.report_status(&format!(
                    "ignoring {}, which is not from `coffer cluster add-machine`",
                    waiting.address
                ));
                continue;
            }
            let zone = machine.map_or(&waiting.zone, |(name, _)| name).clone();
            let node = StorageNode {
                id: waiting.id.parse()?,
                key: public_key_of(&waiting.public_key)?,
                zone,
                weight: 1,
            };
            self.report_status(&format!(
                "adding storage node {} at {} with the public key {}",
                node.id, waiting.address, node.key
            ));
            nodes.push(node);
        }
        ensure!(
            nodes.len() >= REPLICAS_DURABLE,
            "fewer than {REPLICAS_DURABLE} storage nodes are running; see `coffer node list`"
        );
        Ok(nodes)
    }
}
