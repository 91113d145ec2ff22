//! Rebuilds the state in staged machine directories, shows the plan, and installs the directories once it is confirmed.

use std::io::IsTerminal as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use coffer_backup::{
    Backup, BackupError, Depth, Destination, RestorePlan, Selection, Target, Until,
};
use coffer_client::{Administration, Authority, Endpoint, StateDir};
use coffer_crypto::backup::BackupKey;
use coffer_login::BackupSecret;
use coffer_metadata_raft::{Config, Restore, RestoredMember, read_config, running_members};
use coffer_model::descriptor::Descriptor;
use coffer_model::id::ClusterId;
use coffer_model::signing::Signer as _;
use coffer_service::tls::read_certificates;
use futures_util::future::join_all;
use serde_json::json;
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::timeout;

use super::RestoreArgs;
use crate::command::admin::accept::old_members_warning;
use crate::command::admin::read_key;
use crate::command::backup::plan::plan_text;
use crate::command::backup::restore::until;
use crate::command::backup::{key, source};
use crate::context::Console;
use crate::provision::bootstrap::{OPAQUE_FILE, Role, authority_file};
use crate::provision::machines::record::Record;
use crate::provision::machines::restore::{NewMachines, Progress, RestoredState, Staging, Step};
use crate::ui::output::{self, log_time_text, size_text};

/// Shorter than the delay after which the client says that it is waiting for a gateway.
const GATEWAY_PROBE_TIMEOUT: Duration = Duration::from_millis(1900);

impl RestoreArgs {
    pub(super) async fn open_backup(&self) -> Result<(Backup, BackupKey, Arc<BackupSecret>)> {
        let key = key::read(&self.key)?;
        let secret = Arc::new(BackupSecret::read(&self.dir().join("secret").join(OPAQUE_FILE))?);
        let source = Destination::open(&self.source, false)?;
        Ok((Backup::open(source, Some(Arc::clone(&secret))).await?, key, secret))
    }

    /// Returns `None` after a dry run.
    pub(super) async fn prepare(
        &self,
        console: &Console,
        target: NewMachines,
    ) -> Result<Option<Progress>> {
        let dir = self.dir();
        let key_dir = self.admin_key.as_deref().unwrap_or(dir);
        let administrator = read_key(key_dir)?.public_key();
        let (mut backup, key, _) = self.open_backup().await?;
        let selection = self.select(&mut backup, &key).await?;
        let (cluster, time) = (selection.cluster, selection.stop_time());
        let record = Record::load_for_restore(dir)?;
        ensure!(
            record.cluster.is_empty() || record.cluster == cluster.to_string(),
            "the backup is of cluster {cluster}, but {} belongs to cluster {}",
            dir.display(),
            record.cluster
        );

        let temporary = self.dry_run.then(tempfile::tempdir).transpose();
        let temporary = temporary.context("cannot create a temporary directory; set TMPDIR")?;
        let staging = Staging::new(temporary.as_ref().map_or(dir, |it| it.path()))?;
        let servers = target.generate(dir, &staging.0)?;
        let home = staging.0.join(&target.first().name);
        let config = read_config(Some(&home.join("metadata/config.toml")))?;
        ensure!(config.data_dir.starts_with(&home), "unset the COFFER_METADATA__ variables");
        output::remark("reading the backup");
        let address = target.address(target.first(), Role::Metadata);
        let mut restore =
            block_in_place(|| Restore::begin(config.clone(), cluster, Some(address), time))?;
        // Read every pack: the plan must not promise chunks that turn out to be damaged.
        let plan = source::replay(selection, &mut restore.replay, Depth::Whole).await?;
        let restored = block_in_place(|| restore.finish())?;

        self.show_plan(console, &plan, &restored, &target);
        if !plan.chunks.has_packs && plan.chunks.needed_chunks > 0 {
            let why = "the backup was made without --chunks, so it needs the old storage nodes; restore only the \
                       metadata, with `coffer member restore`";
            bail!(BackupError::NotFound(why.to_owned()));
        }
        ensure!(
            restored.descriptor.administrators.contains(&administrator),
            "the key in {} is not an administrator key in the restored state; pass another with --admin-key",
            key_dir.display()
        );
        let authority = authority_file(&home);
        if !read_certificates(&authority)?.iter().any(|it| **it == restored.descriptor.authority) {
            output::remark(
                "warning: the CA in `secret` is not that of the restored state; users must log in with --ca",
            );
        }
        ensure_stopped(&config, &authority, cluster, &restored.descriptor, &record, &target)
            .await?;
        if self.dry_run {
            return Ok(None);
        }
        self.confirm().await?;

        let state = RestoredState {
            cluster: cluster.to_string(),
            descriptor_number: restored.descriptor.number,
            nonce: restored.recovery.nonce(),
            retention_ms: restored.summary.retention_ms,
            needed_chunks: plan.chunks.needed_chunks,
            plan: json!(plan),
        };
        let (source, selection) = (self.source.clone(), self.selection());
        let mut progress =
            Progress { step: Step::Staged, source, selection, target, servers, state };
        progress.commit(dir, staging)?;
        progress.install(dir)?;
        Ok(Some(progress))
    }

    async fn select<'a>(
        &self,
        backup: &'a mut Backup,
        key: &'a BackupKey,
    ) -> Result<Selection<'a>> {
        let mut target = Target { until: Until::Chunks, set: self.set };
        if let Some(text) = &self.until {
            target.until = until(text).map_err(|why| anyhow!(why))?;
        } else if !backup.has_packs()
            || matches!(backup.select(key, target).await, Err(BackupError::NotFound(_)))
        {
            // No state has all its chunks. The plan says which are missing from the latest.
            target.until = Until::End;
        }
        backup.select(key, target).await.map_err(source::with_advice)
    }

    fn show_plan(
        &self,
        console: &Console,
        plan: &RestorePlan,
        restored: &RestoredMember,
        target: &NewMachines,
    ) {
        let RestoredMember { summary, descriptor, member, .. } = restored;
        let names: Vec<_> = target.machines.iter().map(|it| it.name.as_str()).collect();
        let mut lines = vec![
            plan_text(plan),
            format!(
                "gives up  every change after {}, and all sessions",
                log_time_text(plan.state.time_ms)
            ),
            format!(
                "holds     {} files and directories, {} in all versions",
                summary.inodes,
                size_text(summary.bytes)
            ),
            format!(
                "machines  {} replace the old members, and the old storage nodes that do not report",
                names.join(", ")
            ),
        ];
        if descriptor.quorum > 1 {
            lines.push(format!(
                "signers   {} administrators, for each new member",
                descriptor.quorum
            ));
        }
        lines.extend(old_members_warning(descriptor, member));
        if self.dry_run {
            let value = json!({
                "plan": plan,
                "inodes": summary.inodes,
                "charged_bytes": summary.bytes,
                "machines": names,
                "old_members": descriptor.members.iter().map(|it| &it.address).collect::<Vec<_>>(),
                "quorum": descriptor.quorum,
            });
            console.show(&value, &lines.join("\n"));
        } else {
            output::remark(&lines.join("\n"));
        }
    }

    async fn confirm(&self) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        ensure!(
            std::io::stdin().is_terminal(),
            "nothing was changed; check the plan above, and pass --yes"
        );
        // On another thread, so that Ctrl-C can interrupt the question.
        let is_confirmed =
            spawn_blocking(|| output::confirm_prompt("Restore this state?")).await??;
        ensure!(is_confirmed, "nothing was changed");
        Ok(())
    }
}

/// Fails if the cluster still responds, at an old member, a recorded gateway or a new machine.
async fn ensure_stopped(
    config: &Config,
    authority: &Path,
    cluster: ClusterId,
    descriptor: &Descriptor,
    record: &Record,
    target: &NewMachines,
) -> Result<()> {
    let mut addresses: Vec<_> = descriptor.members.iter().map(|it| it.address.clone()).collect();
    addresses.extend(target.members().map(|machine| target.address(machine, Role::Metadata)));
    // A firewall may hide the members from this machine, but not the gateways.
    let gateways = record.gateways.iter().map(|gateway| async move {
        let authority = Authority::PemFile(authority.to_owned());
        let endpoint = Endpoint { server: gateway.clone(), server_name: None, authority };
        let state = StateDir::in_memory();
        let connected = timeout(GATEWAY_PROBE_TIMEOUT, Administration::connect(&endpoint, &state));
        matches!(connected.await, Ok(Ok(it)) if it.cluster() == cluster).then_some(gateway)
    });
    let (members, gateways) = tokio::join!(running_members(config, &addresses), join_all(gateways));
    let running = match (members?.first(), gateways.into_iter().flatten().next()) {
        (Some(address), _) => format!("the metadata member at {address}"),
        (None, Some(address)) => format!("a metadata member behind the gateway at {address}"),
        (None, None) => return Ok(()),
    };
    bail!(
        "{running} is still running, and may have newer data; nothing was changed. Stop it first. To rehearse a \
         restore, use `coffer backup verify --dir`"
    )
}
