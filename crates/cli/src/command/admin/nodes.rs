//! `coffer node` and `coffer layout`: adds, drains and removes storage nodes, and rebalances their data.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use coffer_client::admin::Layouts;
use coffer_metadata_core::layout;
use coffer_model::descriptor::{Descriptor, StorageNode};
use coffer_model::id::{MemberId, NodeId};
use coffer_model::layout::Layout;
use coffer_proto::v1::WaitingNode;
use coffer_service::grpc::channel::host_of;
use serde_json::json;

use crate::command::admin::{AdminArgs, KeyArgs, Operator, public_key_of, show};
use crate::context::Console;
use crate::provision::bootstrap::Role;
use crate::ui::args::Global;

/// Timeout for a new node's first heartbeat.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// Waiting for a rebalance fails after this long without progress.
const STUCK_AFTER: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a command stays.
#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Show progress and wait until rebalancing is complete
    #[arg(long)]
    pub(super) wait: bool,
}

/// `coffer node`
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List storage nodes and their state
    #[command(visible_alias = "ls")]
    List {
        /// List only the nodes that wait to be added; without this flag, --json omits them
        #[arg(long)]
        waiting: bool,
    },
    /// Add a storage node and rebalance data onto it
    ///
    /// For a cluster from `coffer cluster init`, run `coffer cluster add-machine`, copy the directory to the
    /// machine, start its servers and pass the machine name here. In a `coffer dev` cluster, the node is created
    /// and started for you.
    ///
    /// Otherwise, pass the name of a waiting node from `coffer node list`, or the ID and key printed by
    /// `coffer volume`. A node waits if its configuration has `wait_until_named` or a join token.
    Add {
        /// A waiting node's host name, address or ID; with --dir, a machine from `coffer cluster add-machine`
        #[arg(value_name = "NAME")]
        machine: Option<String>,
        #[command(flatten)]
        admin: AdminArgs,
        /// The node ID printed by `coffer volume` (32 hexadecimal digits)
        #[arg(long, value_name = "ID", requires = "public_key", conflicts_with = "machine")]
        id: Option<NodeId>,
        /// The node's public key (64 hexadecimal digits)
        #[arg(long, value_name = "KEY", requires = "id")]
        public_key: Option<String>,
        /// The node's failure domain; by default, a waiting node's own, or the machine's name
        #[arg(long, default_value = "")]
        zone: String,
        /// The node's share of the data, relative to other nodes [default: 1]
        #[arg(long)]
        weight: Option<u32>,
        /// Do not rebalance yet
        #[arg(long)]
        no_layout: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Change a storage node's zone or weight; follow with `coffer layout apply`
    Set {
        /// The node's ID or ID prefix; with --dir, also its machine or `coffer dev` name
        node: String,
        #[command(flatten)]
        admin: AdminArgs,
        /// The node's failure domain
        #[arg(long)]
        zone: Option<String>,
        /// The node's share of the data, relative to other nodes; 0 stores nothing
        #[arg(long)]
        weight: Option<u32>,
    },
    /// Move all data off a storage node
    ///
    /// The node keeps serving until other nodes hold verified replicas.
    Drain {
        /// The node's ID or ID prefix; with --dir, also its machine or `coffer dev` name
        node: String,
        #[command(flatten)]
        admin: AdminArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove a drained or lost storage node
    Remove {
        /// The node's ID or ID prefix; with --dir, also its machine or `coffer dev` name
        node: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// `coffer layout`
#[derive(Debug, Subcommand)]
pub(crate) enum LayoutCommand {
    /// Show the current layout and which nodes have verified their data
    Show,
    /// Preview the changes that `apply` would make
    Plan {
        #[command(flatten)]
        admin: KeyArgs,
    },
    /// Rebalance data according to node weights and zones
    ///
    /// A layout needs only one administrator's signature, regardless of the quorum.
    Apply {
        #[command(flatten)]
        admin: KeyArgs,
        /// Sign a new layout even if no data moves, so that the previous signer can be removed
        #[arg(long = "re-sign", alias = "anew")]
        anew: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

pub(crate) async fn node(global: Global, command: NodeCommand) -> Result<()> {
    match command {
        NodeCommand::List { waiting } => Console { global }.node_list(waiting).await,
        NodeCommand::Add { machine, admin, id, public_key, zone, weight, no_layout, wait } => {
            let mut operator = Operator::new(&global, admin).await?;
            let (id, key, default_zone) = match (machine, id, public_key) {
                (Some(machine), _, _) if operator.machines.is_some() => {
                    let node = operator.added(&machine)?.node;
                    (node.id.parse()?, public_key_of(&node.public_key)?, machine)
                }
                (Some(name), _, _) => {
                    let node = find_waiting(
                        operator.cluster.waiting_servers().await?.nodes,
                        &name,
                        "node",
                    )?;
                    let (id, key) = (node.id.parse()?, public_key_of(&node.public_key)?);
                    operator.report_status(&format!(
                        "adding {} with the public key {key}",
                        node.address
                    ));
                    (id, key, node.zone)
                }
                (None, Some(id), Some(key)) => (id, public_key_of(&key)?, String::new()),
                _ => {
                    let created = operator.create_server(Role::Storage)?;
                    (created.process.id.parse()?, created.key, String::new())
                }
            };
            // The authority, or an interrupted run of this command, may have added the node already.
            let nodes = &operator.cluster.descriptor().nodes;
            let existing = nodes.iter().find(|node| node.id == id).cloned();
            let mut node =
                existing.clone().unwrap_or(StorageNode { id, key, zone: default_zone, weight: 1 });
            ensure!(node.key == key, "storage node {id} is in the cluster with a different key");
            ensure!(
                existing.is_none() || node.weight > 0,
                "storage node {id} is drained; give it a weight with `coffer node set`"
            );
            node.zone = if zone.is_empty() { node.zone } else { zone };
            node.weight = weight.unwrap_or(node.weight);
            if existing.as_ref() != Some(&node) || operator.sign_to.is_some() {
                let put = |next: &mut Descriptor| match next.nodes.iter().position(|it| it.id == id)
                {
                    Some(index) => next.nodes[index] = node,
                    None => next.nodes.push(node),
                };
                operator.change(put).await?;
            }
            operator.report_status(&format!("storage node {id} added"));
            if no_layout {
                return Ok(());
            }
            operator.wait_for_report(id).await?;
            operator.apply_layout(&wait, false).await
        }
        NodeCommand::Set { node, admin, zone, weight } => {
            let mut operator = Operator::new(&global, admin).await?;
            let id = operator.node(&node)?;
            operator
                .change(|next| {
                    if let Some(node) = next.nodes.iter_mut().find(|node| node.id == id) {
                        node.zone = zone.unwrap_or_else(|| node.zone.clone());
                        node.weight = weight.unwrap_or(node.weight);
                    }
                })
                .await?;
            operator.report_status(
                "storage node updated; run `coffer layout apply` to rebalance the data",
            );
            Ok(())
        }
        NodeCommand::Drain { node, admin, wait } => {
            let mut operator = Operator::new(&global, admin).await?;
            let id = operator.node(&node)?;
            let is_drained = |node: &StorageNode| node.id == id && node.weight == 0;
            if !operator.cluster.descriptor().nodes.iter().any(is_drained) {
                operator
                    .change(|next| {
                        next.nodes
                            .iter_mut()
                            .filter(|node| node.id == id)
                            .for_each(|node| node.weight = 0);
                    })
                    .await?;
            }
            operator.apply_layout(&wait, false).await
        }
        NodeCommand::Remove { node, admin } => {
            let mut operator = Operator::new(&global, admin).await?;
            let id = operator.node(&node)?;
            let Layouts { current, previous } = operator.cluster.layouts().await?;
            if current.all_holders().contains(&id) {
                bail!(
                    "storage node {id} is still in the layout; run `coffer node drain {node}` first"
                );
            }
            if previous.iter().any(|layout| layout.all_holders().contains(&id)) {
                bail!(
                    "the data of storage node {id} is not yet verified on other nodes; check `coffer status` and \
                     try again"
                );
            }
            operator.change(|next| next.nodes.retain(|node| node.id != id)).await?;
            operator.report_status(&format!("storage node {id} removed"));
            Ok(())
        }
    }
}

/// Finds the single waiting server with this ID, address, host name or short host name. `kind` is `node` or `member`.
pub(super) fn find_waiting(
    mut nodes: Vec<WaitingNode>,
    name: &str,
    kind: &str,
) -> Result<WaitingNode> {
    let name = name.trim();
    let is_id = name.parse::<NodeId>().is_ok() || name.parse::<MemberId>().is_ok();
    let what = if kind == "node" { "storage node" } else { "metadata member" };
    nodes.retain(|node| {
        let host = host_of(&node.address);
        let label = host.split('.').next().unwrap_or(host);
        let names: &[&str] = if is_id { &[&node.id] } else { &[&node.address, host, label] };
        names.iter().any(|it| it.eq_ignore_ascii_case(name))
    });
    match (nodes.pop(), nodes.is_empty()) {
        (Some(node), true) => Ok(node),
        (Some(_), false) => bail!(
            "several waiting {what}s are named {name}; find the ID in the {kind}'s log and pass that instead"
        ),
        (None, _) => bail!(
            "no {what} named {name} is waiting; `coffer {kind} list` shows whether it has been added. For a machine from \
             `coffer cluster add-machine`, pass --dir with the cluster directory"
        ),
    }
}

pub(crate) async fn layout(global: Global, command: LayoutCommand) -> Result<()> {
    match command {
        LayoutCommand::Show => Console { global }.layout_show().await,
        LayoutCommand::Apply { admin, anew, wait } => {
            let mut operator = Operator::with_key(&global, admin).await?;
            operator.cluster.refresh().await?;
            operator.apply_layout(&wait, anew).await
        }
        LayoutCommand::Plan { admin } => {
            let mut operator = Operator::with_key(&global, admin).await?;
            operator.cluster.refresh().await?;
            let layouts = operator.cluster.layouts().await?;
            let nodes = &operator.cluster.descriptor().nodes;
            let next = layout::next(&layouts.current, nodes)?;
            let movement = layout::movement(&layouts.current, &next);
            let share = |layout: &Layout, node: NodeId| {
                layout.partitions().filter(|partition| layout.holds(node, *partition)).count()
            };
            let rows = nodes
                .iter()
                .map(|node| (node, share(&layouts.current, node.id), share(&next, node.id)));
            let mut text = format!(
                "layout {} to {}: {} replicas of {} partitions will move\n",
                layouts.current.version(),
                next.version(),
                movement.copies,
                movement.partitions
            );
            let mut list = Vec::new();
            for (node, before, after) in rows {
                text += &format!("  {}  {before:>5} -> {after:>5} partitions", node.id);
                if !node.zone.is_empty() {
                    text += &format!("  zone {}", node.zone);
                }
                text += "\n";
                list.push(json!({
                    "id": node.id.to_string(), "zone": node.zone, "weight": node.weight,
                    "partitions_before": before, "partitions_after": after,
                }));
            }
            let value = json!({
                "version": layouts.current.version(), "next": next.version(),
                "copies": movement.copies, "partitions": movement.partitions, "nodes": list,
            });
            show(&global, &value, text.trim_end());
            Ok(())
        }
    }
}

impl Operator<'_> {
    pub(super) async fn apply_layout(&self, wait: &WaitArgs, re_sign: bool) -> Result<()> {
        let layouts = self.cluster.layouts().await?;
        let next = layout::next(&layouts.current, &self.cluster.descriptor().nodes)?;
        let movement = layout::movement(&layouts.current, &next);
        if same_assignment(&layouts.current, &next) && !re_sign {
            self.report_status("the layout is up to date");
        } else {
            self.cluster.change_layout(&self.key, &next).await?;
            self.report_status(&format!(
                "layout {} applied: {} of {} partitions get a new replica",
                next.version(),
                movement.partitions,
                next.partitions().count()
            ));
        }
        if wait.wait { self.wait_for_copies().await } else { Ok(()) }
    }

    /// Waits until every node has verified its data, at which point no previous layout remains.
    async fn wait_for_copies(&self) -> Result<()> {
        let (mut last_message, mut last_progress) = (String::new(), Instant::now());
        loop {
            let status = self.cluster.status().await?;
            let in_layout = || status.nodes.iter().filter(|node| node.in_layout);
            let missing: u64 = in_layout().map(|node| node.missing_chunks).sum();
            let proven = in_layout().filter(|node| node.proven_layout == status.layout_version);
            let (proven, total) = (proven.count(), in_layout().count());
            let message = format!("{missing} chunks to fetch, {proven} of {total} nodes verified");
            // Do not wait for zero missing chunks: a node verifies up to a feed position, and concurrent writes are
            // always in flight to some node. The status is unsigned, so it only says when to check.
            if status.former_layouts == 0 && self.cluster.layouts().await?.previous.is_empty() {
                self.report_status("rebalancing complete");
                return Ok(());
            }
            if message != last_message {
                self.report_status(&message);
                (last_message, last_progress) = (message, Instant::now());
            }
            if last_progress.elapsed() > STUCK_AFTER {
                bail!(
                    "no progress for {} minutes: {last_message}; run `coffer doctor` to find the cause",
                    STUCK_AFTER.as_secs() / 60
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn wait_for_report(&self, node: NodeId) -> Result<()> {
        let (id, started) = (node.to_string(), Instant::now());
        loop {
            let status = self.cluster.status().await?;
            if status.nodes.iter().any(|node| node.id == id && node.reachable) {
                return Ok(());
            }
            if started.elapsed() > REPORT_TIMEOUT {
                bail!(
                    "storage node {id} was added but has not reported for {} s; start it, then run `coffer layout \
                     apply`",
                    REPORT_TIMEOUT.as_secs()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether two layouts assign each partition to the same nodes, in any order.
fn same_assignment(left: &Layout, right: &Layout) -> bool {
    left.partitions().all(|partition| {
        let holders = |layout: &Layout| {
            let mut holders: Vec<NodeId> = layout.holders(partition).collect();
            holders.sort_unstable();
            holders
        };
        holders(left) == holders(right)
    })
}
