//! Adds the storage nodes that are in the authority's configuration but not yet in the cluster, and rebalances onto
//! them.
//!
//! The gateway is untrusted and only relays the signed records: their content comes from an [`Inquiry`]. The cluster
//! never grows beyond the configured number of nodes. The task ends once it has that many, because the list changes
//! only with a restart.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use coffer_authority::{ADMINISTRATOR, Admit, Config, Inquiry};
use coffer_client::{Administration, Authority, Endpoint, StateDir};
use coffer_metadata_core::layout;
use coffer_model::signing::Signer as _;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::tls::identity::{ProcessIdentity, ProcessKey};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

/// Initial and maximum delay of the exponential backoff.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// The IDs of the nodes that are being added, one per line, until a layout includes them.
const REBALANCE_FILE: &str = "rebalance";

/// Adds the configured storage nodes, then waits forever, so that it can run in a `select!` with the authority's
/// server.
pub(super) async fn admit_nodes(config: &Config) -> Infallible {
    if let Some(admit) = &config.admit {
        Admission { config, admit }.run().await;
    }
    std::future::pending().await
}

struct Admission<'a> {
    config: &'a Config,
    admit: &'a Admit,
}

impl Admission<'_> {
    async fn run(self) {
        let (mut delay, mut last_logged) = (BACKOFF.0, String::new());
        loop {
            sleep(delay).await;
            delay = BACKOFF.1.min(delay * 2);
            let attempt = timeout(ATTEMPT_TIMEOUT, self.attempt()).await;
            let why = match attempt.context("the cluster did not answer").flatten() {
                Ok(true) => return,
                Ok(false) => {
                    delay = BACKOFF.0;
                    continue;
                }
                Err(error) => format!("{error:#}"),
            };
            if why != last_logged {
                tracing::info!(why, "cannot add the configured storage nodes yet");
                last_logged = why;
            }
        }
    }

    /// Adds missing nodes and rebalances once. Returns `true` if nothing is left to do.
    async fn attempt(&self) -> Result<bool> {
        let inquiry = Inquiry::begin(self.config).await?;
        let missing = self.config.nodes.len().saturating_sub(inquiry.descriptor.nodes.len());
        let added = match std::fs::read_to_string(self.rebalance_file()) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.context("cannot read which nodes were added")?,
        };
        if missing == 0 && added.is_empty() {
            tracing::info!("the cluster has as many storage nodes as are configured");
            return Ok(true);
        }
        let endpoint = Endpoint {
            server: self.admit.gateway.clone(),
            server_name: None,
            authority: Authority::PemFile(self.config.ca.clone()),
        };
        let mut cluster = Administration::connect(&endpoint, &StateDir::in_memory()).await?;
        ensure!(
            (cluster.cluster(), cluster.descriptor()) == (inquiry.cluster, &inquiry.descriptor),
            "the gateway shows a different descriptor than the members"
        );
        let rebalanced = self.rebalance(&cluster, &added).await;
        if missing > 0 {
            // A rebalance that fails on one unreachable node must not block adding the others.
            let add_result = self.add(&inquiry, &mut cluster, missing, added).await;
            return rebalanced.and(add_result).map(|()| false);
        }
        rebalanced?;
        std::fs::remove_file(self.rebalance_file())?;
        Ok(false)
    }

    /// Adds the waiting nodes. Fails if there are none.
    async fn add(
        &self,
        inquiry: &Inquiry,
        cluster: &mut Administration,
        missing: usize,
        mut added: String,
    ) -> Result<()> {
        // Skip addresses that an existing node has reported: a new volume there is a replacement, not an addition.
        let reported = cluster.status().await?.nodes;
        let is_free = |address: &&String| reported.iter().all(|node| node.address != **address);
        let free: Vec<&String> = self.config.nodes.iter().filter(is_free).collect();
        let queries = free.iter().map(|address| inquiry.describe(address, self.admit.weight));
        let (mut nodes, mut absent) = (Vec::new(), Vec::new());
        for (address, answer) in free.iter().zip(join_all(queries).await) {
            match answer {
                Ok(node) => nodes.push(node),
                Err(error) => absent.push(format!("{address}: {error}")),
            }
        }
        ensure!(!nodes.is_empty(), "no node is waiting. {}", absent.join("; "));
        ensure!(
            nodes.len() <= missing,
            "more nodes are waiting than the cluster lacks; remove lost ones, or run `coffer node add`"
        );
        let key = self.key(cluster)?;
        ensure!(
            inquiry.descriptor.quorum == 1,
            "adding a node needs several administrators; run `coffer node add`"
        );
        for id in nodes.iter().map(|node| format!("{}\n", node.id)) {
            if !added.contains(&id) {
                added += &id;
            }
        }
        write_atomically(&self.rebalance_file(), added.as_bytes(), PRIVATE_FILE)?;
        let mut proposal = cluster.propose_descriptor(|next| next.nodes.extend(nodes.clone()));
        cluster.sign(&mut proposal, &key).await?;
        cluster.submit(&proposal).await?;
        for node in nodes {
            tracing::info!(id = %node.id, public_key = %node.key, node.zone, "storage node added");
        }
        Ok(())
    }

    /// Signs a layout if one of the `added` nodes is in the descriptor and not in the layout.
    async fn rebalance(&self, cluster: &Administration, added: &str) -> Result<()> {
        let (nodes, current) = (&cluster.descriptor().nodes, cluster.layouts().await?.current);
        let unplaced = nodes.iter().filter(|it| it.weight > 0 && !current.nodes().contains(&it.id));
        let unplaced = unplaced.map(|node| node.id.to_string());
        let unplaced: Vec<String> = unplaced.filter(|id| added.contains(id)).collect();
        if unplaced.is_empty() {
            return Ok(());
        }
        let reported = cluster.status().await?.nodes;
        for id in &unplaced {
            let is_up = reported.iter().any(|node| node.id == *id && node.reachable);
            ensure!(is_up, "storage node {id} was added but has not reported");
        }
        let next = layout::next(&current, nodes)?;
        cluster.change_layout(&self.key(cluster)?, &next).await?;
        tracing::info!(layout = next.version(), "rebalancing onto the new storage nodes");
        Ok(())
    }

    /// Reads the administrator key. It is not cached, because it may be mounted only while the cluster is being
    /// resized.
    fn key(&self, cluster: &Administration) -> Result<ProcessKey> {
        let hint = "the authority has no administrator key; run `coffer node add`";
        let dir = self.config.administrator.as_deref().context(hint)?;
        let key = ProcessIdentity::read_key(dir, ADMINISTRATOR).context(hint)?;
        ensure!(cluster.descriptor().administrators.contains(&key.public_key()), hint);
        Ok(key)
    }

    fn rebalance_file(&self) -> PathBuf {
        self.config.data_dir.join(REBALANCE_FILE)
    }
}
