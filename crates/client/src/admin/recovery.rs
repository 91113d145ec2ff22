//! Cluster recovery: reports which of this machine's changes were lost, and supplies the descriptors that a restored
//! member lacks.

use std::collections::{BTreeMap, BTreeSet};

use coffer_crypto::local::LocalKey;
use coffer_model::descriptor::{Descriptor, SignedDescriptor};
use coffer_model::encoding::decode;
use coffer_model::id::InodeId;
use coffer_model::recovery::Recovery;
use coffer_proto::v1 as pb;

use super::Administration;
use crate::local::changes::ChangeLog;
use crate::local::timeline;
use crate::session::Session;
use crate::transport::Transport;
use crate::transport::pinning::known_clusters;
use crate::types::error::ClientError;
use crate::util::boxed;

/// The latest recovery, and this machine's changes that were lost in any recovery.
#[derive(Clone, Debug)]
pub struct Losses {
    /// The number of the recovery's descriptor.
    pub timeline: u64,
    pub recovery: Recovery,
    /// Oldest first.
    pub changes: Vec<LostChange>,
    /// False if the local change log may be missing some lost changes.
    pub is_complete: bool,
}

/// A change that the cluster acknowledged and then lost.
#[derive(Clone, Debug)]
pub struct LostChange {
    /// The action's name in the audit log.
    pub action: String,
    pub inode: InodeId,
    /// The inode's path in the restored state, or the path that a lost change gave it.
    pub path: Option<String>,
    /// The directory into which this change linked the inode.
    pub directory: Option<String>,
    /// The entry's name. A mount does not record it.
    pub name: Option<String>,
}

impl Session {
    /// Makes the change log record inode IDs only, without names.
    pub fn disable_name_recording(&self) {
        self.connection().members.changes.iter().for_each(ChangeLog::omit_names);
    }

    /// The cluster's latest recovery, with its timeline.
    pub fn recovery(&self) -> Option<(u64, Recovery)> {
        self.connection().descriptors().recoveries().pop()
    }

    /// This machine's lost changes, or `None` if the cluster was never recovered.
    #[boxed]
    pub async fn losses(&self) -> Result<Option<Losses>, ClientError> {
        let connection = self.connection();
        let recoveries = connection.descriptors().recoveries();
        let Some(&(timeline, recovery)) = recoveries.last() else { return Ok(None) };
        let (mut lost, mut is_complete) = (Vec::new(), true);
        if let Some((log, user_dir)) =
            connection.members.changes.as_ref().zip(connection.members.user_dir())
        {
            let previous_keys: Vec<LocalKey> =
                connection.previous_hpke.iter().map(LocalKey::of).collect();
            for (dir, last_common_revision) in
                timeline::earlier(user_dir, &recoveries).into_iter().rev()
            {
                let recorded = log.read(&dir, &previous_keys)?;
                let reaches_back = recorded
                    .changes
                    .first()
                    .is_some_and(|first| first.revision <= last_common_revision);
                is_complete &= !recorded.has_gaps && (reaches_back || !recorded.is_rotated);
                lost.extend(
                    recorded
                        .changes
                        .into_iter()
                        .filter(|change| change.revision > last_common_revision),
                );
            }
        }
        let created: BTreeSet<InodeId> =
            lost.iter().filter(|it| it.verb == "create").map(|it| it.inode).collect();
        let referenced_inodes = lost.iter().flat_map(|it| {
            [it.inode].into_iter().chain(it.linked.as_ref().map(|(directory, _)| *directory))
        });
        let paths = self
            .paths_of(&referenced_inodes.filter(|inode| !created.contains(inode)).collect())
            .await?;
        let mut paths: BTreeMap<InodeId, String> =
            paths.into_iter().map(|(inode, path)| (inode, path.to_string())).collect();
        let changes = lost.into_iter().map(|change| {
            let (directory, name) = change
                .linked
                .map_or((None, None), |(directory, name)| (paths.get(&directory).cloned(), name));
            if let Some((directory, name)) =
                directory.as_ref().zip(name.as_ref()).filter(|_| created.contains(&change.inode))
            {
                paths.entry(change.inode).or_insert_with(|| format!("{directory}/{name}"));
            }
            LostChange {
                action: change.verb,
                inode: change.inode,
                path: paths.get(&change.inode).cloned(),
                directory,
                name,
            }
        });
        Ok(Some(Losses { timeline, recovery, changes: changes.collect(), is_complete }))
    }
}

impl Administration {
    /// Gives a restored member the descriptors after `known_number` that this machine knows, and adopts later ones from it.
    #[boxed]
    pub async fn exchange_descriptors(&mut self, known_number: u64) -> Result<(), ClientError> {
        // Cluster pins are stored per address, and a rebuilt cluster may have new addresses.
        let pins =
            known_clusters(&self.state_dir).into_iter().filter(|pin| pin.cluster == self.cluster);
        let chains = pins
            .map(|pin| pin.successors)
            .filter(|chain| chain.starts_with(&self.pinned.successors));
        let longest = chains.max_by_key(Vec::len).unwrap_or_else(|| self.pinned.successors.clone());
        for signed in &longest {
            let descriptor: SignedDescriptor = decode("cluster descriptor", signed)?;
            if decode::<Descriptor>("cluster descriptor", &descriptor.bytes)?.number > known_number
            {
                let request = pb::ChangeDescriptorRequest { descriptor: signed.clone().into() };
                self.transport
                    .change_descriptor(None, request)
                    .await
                    .map_err(|status| ClientError::of_status(&status))?;
            }
        }
        self.follow().await
    }
}
