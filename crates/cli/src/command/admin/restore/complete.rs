//! Accepts the restored member, copies the chunks and adds the other members.
//!
//! The keys that are signed here come from the cluster directory, never from a server.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use coffer_backup::{Access, Cluster, Uploaded, restore_chunks};
use coffer_client::ClientError;
use coffer_model::descriptor::{
    Descriptor, DescriptorChain, Member, SignedDescriptor, StorageNode,
};
use coffer_model::encoding::decode;
use coffer_model::proposal::Proposed;
use coffer_model::recovery::Recovery;
use coffer_proto::v1::GetStatusResponse;
use coffer_service::grpc::moved::Moved;
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::{ClientAuth, LiveTls};

use super::RestoreArgs;
use crate::command::admin::accept::{has_reported, waiting_member};
use crate::command::admin::{Operator, public_key_of, read_proposal, write_new};
use crate::provision::bootstrap::{descriptor_file, new_gateway};
use crate::provision::machines::Machine;
use crate::provision::machines::record::Added;
use crate::provision::machines::restore::{Progress, Staging, Step};
use crate::ui::exit::ProposalPending;
use crate::ui::output::{self, shell_word, size_text};

impl RestoreArgs {
    /// Runs the remaining steps. Returns the number of chunks that are lost.
    pub(super) async fn complete(
        &self,
        mut operator: Operator<'_>,
        progress: &mut Progress,
    ) -> Result<u64> {
        let dir = self.dir();
        ensure!(
            operator.cluster.cluster().to_string() == progress.state.cluster,
            "the gateway on {} belongs to another cluster",
            progress.target.first().name
        );
        if progress.step < Step::Accepted {
            self.accept(&mut operator, progress).await?;
            progress.record_gateways(dir)?;
            progress.advance(dir, Step::Accepted)?;
        }
        operator.wait_until_serving(progress.step < Step::ChunksRestored).await?;
        operator.cluster.refresh().await?;
        let mut lost_chunks = 0;
        if progress.step < Step::ChunksRestored {
            if progress.state.needed_chunks > 0 {
                lost_chunks = self.restore_chunks(&operator).await?;
            }
            // While chunks are lost, each run looks for them again.
            if lost_chunks == 0 {
                progress.advance(dir, Step::ChunksRestored)?;
            }
        }
        if progress.step < Step::Finished {
            for machine in progress.target.members() {
                self.add_member(&mut operator, machine, member_of(progress, machine)?).await?;
            }
            if lost_chunks == 0 {
                progress.advance(dir, Step::Finished)?;
            }
        }
        Ok(lost_chunks)
    }

    async fn accept(&self, operator: &mut Operator<'_>, progress: &mut Progress) -> Result<()> {
        let first = progress.target.first().clone();
        let member = member_of(progress, &first)?;
        if operator.cluster.descriptor().member_key(member.id).is_some() {
            progress.advance(self.dir(), Step::Signed)?;
            return self.add_unlisted_nodes(operator, progress).await;
        }
        let (_, restored) = operator.wait_for_restored(false).await?;
        let recovery = self.expected_recovery(operator, progress)?;
        if waiting_member(&restored)? != (member.clone(), recovery) {
            let what = format!(
                "the member at {} does not hold the state that was prepared here. Stop the servers, and replace the \
                 directory of each machine with its copy in {}",
                restored.address,
                self.dir().display()
            );
            return Err(ClientError::Invalid { what }.into());
        }
        let has_announced = |status: &GetStatusResponse, machine: &&Machine| {
            let node = &progress.servers[&machine.name].node;
            status.waiting_nodes.iter().any(|waiting| waiting.id == node.id)
        };
        let unannounced = |status: &GetStatusResponse| {
            progress.target.machines.iter().find(|machine| !has_announced(status, machine))
        };
        let status = operator.wait_until(|status| unannounced(status).is_none()).await?;
        if let Some(Machine { name, .. }) = unannounced(&status) {
            let detail = format!(
                "the storage node of {name} has not reached the restored member at {}. Check its log and that it runs \
                 from the latest copy of its directory, and repeat the command",
                member.address
            );
            return Err(ClientError::Unavailable { detail }.into());
        }
        operator.review_recovery(&restored, &member, &recovery).await?;
        let mut nodes = operator.surviving_nodes(&status);
        nodes.extend(nodes_of(progress)?);
        progress.advance(self.dir(), Step::Signed)?;
        self.change(operator, |next| {
            (next.nonce, next.members, next.nodes) = (recovery.nonce(), vec![member], nodes);
        })
        .await?;
        output::remark("the recovery is accepted");
        Ok(())
    }

    /// Adds the new storage nodes if an administrator has run `coffer member accept`, as the member's log asks, without
    /// them. Only a recovery can remove nodes that are in the layout, so the lost ones are drained instead.
    async fn add_unlisted_nodes(
        &self,
        operator: &mut Operator<'_>,
        progress: &Progress,
    ) -> Result<()> {
        let mut new_nodes = nodes_of(progress)?;
        new_nodes.retain(|node| operator.cluster.descriptor().node_key(node.id).is_none());
        if new_nodes.is_empty() {
            return Ok(());
        }
        let status = operator.cluster.status().await?;
        self.change(operator, |next| {
            let lost = next.nodes.iter_mut().filter(|node| !has_reported(&status, node));
            lost.for_each(|node| node.weight = 0);
            next.nodes.extend(new_nodes);
        })
        .await?;
        output::remark(
            "the lost storage nodes are drained; remove them afterwards with `coffer node remove`",
        );
        Ok(())
    }

    /// The recovery that was prepared here, limited like the member's by those that the backup does not know of.
    fn expected_recovery(&self, operator: &Operator<'_>, progress: &Progress) -> Result<Recovery> {
        let path = descriptor_file(self.dir());
        let first =
            std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let first: SignedDescriptor = decode("cluster descriptor", &first)?;
        let (cluster, first) = first.verify_first(Some(operator.cluster.cluster()))?;
        let mut chain = DescriptorChain::new(first);
        chain.follow(&cluster, operator.cluster.successors())?;
        let later = chain.recoveries.iter().filter(|it| it.0 > progress.state.descriptor_number);
        Ok(later.fold(progress.recovery(), |recovery, (_, other)| recovery.limited_by(other)))
    }

    async fn restore_chunks(&self, operator: &Operator<'_>) -> Result<u64> {
        output::remark("copying the chunks to the storage nodes");
        let (backup, key, secret) = self.open_backup().await?;
        // The machines' directories may have been moved away, so issue a certificate for the least privileged role.
        let (staging, process) = (Staging::new(self.dir())?, new_gateway()?);
        let authority = BuiltinCa::load(&self.dir().join("secret"))?;
        let files = authority.issue_into(&staging.0, &[], &process)?;
        let access = Access {
            cluster: operator.cluster.cluster(),
            descriptor: operator.cluster.descriptor().clone(),
            moved: Moved::default(),
            restored_member: None,
            tls: LiveTls::load(files, ClientAuth::Required)?,
            process,
            secret,
        };
        drop(staging);
        let Uploaded { chunks, bytes, lost, .. } =
            restore_chunks(&backup, &key, &Cluster::new(access)).await?;
        output::remark(&format!("restored {chunks} chunks ({})", size_text(bytes)));
        Ok(lost)
    }

    /// Adds a member, and waits until it votes: a group of one can take only one learner at a time.
    async fn add_member(
        &self,
        operator: &mut Operator<'_>,
        machine: &Machine,
        member: Member,
    ) -> Result<()> {
        let (id, name) = (member.id.to_string(), &machine.name);
        if operator.cluster.descriptor().member_key(member.id).is_none() {
            output::remark(&format!("adding the metadata member of {name}"));
            self.change(operator, |next| next.members.push(member)).await?;
        }
        let votes =
            |status: &GetStatusResponse| status.members.iter().any(|it| it.id == id && it.voter);
        let started = Instant::now();
        while !votes(&operator.wait_until(votes).await?) {
            let detail =
                format!("the metadata member of {name} has not caught up yet; check that it runs");
            if started.elapsed() >= self.wait {
                let detail = format!("{detail}, and repeat the command");
                return Err(ClientError::Unavailable { detail }.into());
            }
            output::remark(&detail);
        }
        Ok(())
    }

    /// Signs and submits a change. If it needs more signatures, leaves a proposal that a later run submits.
    async fn change(
        &self,
        operator: &mut Operator<'_>,
        change: impl FnOnce(&mut Descriptor),
    ) -> Result<()> {
        let mut proposal = operator.cluster.propose_descriptor(change);
        let mut review = operator.cluster.sign(&mut proposal, &operator.key).await?;
        let Proposed::Descriptor(next) = &review.proposed else { bail!("expected a descriptor") };
        let hash = next.hash().to_string();
        let file = self.dir().join(format!("restore-{}-{}.proposal", next.number, &hash[..8]));
        if file.exists() {
            proposal = read_proposal(&file)?;
            let saved = operator.cluster.review(&proposal).await?;
            ensure!(
                matches!(&saved.proposed, Proposed::Descriptor(it) if it == next),
                "{} proposes another change; delete it",
                file.display()
            );
            review = saved;
        } else if review.missing_signatures() > 0 {
            write_new(&file, &proposal.to_bytes())?;
        }
        if review.missing_signatures() > 0 {
            let word = |path: &Path| shell_word(&path.to_string_lossy());
            output::remark(&format!(
                "this step needs more signatures. Have other administrators run the following, put the signed file \
                 back in its place, and repeat this command, which submits it:\n  \
                 coffer admin sign {} --admin-key DIR --server {} --ca {}",
                word(&file),
                operator.global.server.as_deref().unwrap_or_default(),
                word(&self.dir().join("ca.pem")),
            ));
            let (signed, quorum) = (review.signed_by.len(), review.quorum);
            return Err(ProposalPending { signed, quorum, file }.into());
        }
        operator.cluster.submit(&proposal).await?;
        // A proposal that is left behind can never be applied again.
        let _ = std::fs::remove_file(file);
        Ok(())
    }
}

fn nodes_of(progress: &Progress) -> Result<Vec<StorageNode>> {
    let node = |(name, added): (&String, &Added)| {
        let (id, key) = (added.node.id.parse()?, public_key_of(&added.node.public_key)?);
        Ok(StorageNode { id, key, zone: name.clone(), weight: 1 })
    };
    progress.servers.iter().map(node).collect()
}

fn member_of(progress: &Progress, machine: &Machine) -> Result<Member> {
    let entry = progress.servers[&machine.name].member.as_ref();
    let entry = entry.with_context(|| format!("{} has no metadata member", machine.name))?;
    let (id, key) = (entry.id.parse()?, public_key_of(&entry.public_key)?);
    Ok(Member { id, key, address: entry.address.clone() })
}
