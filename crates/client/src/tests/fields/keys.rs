//! Decodes submissions with every user's keys, independently of the client, to find which key each new key was
//! encrypted to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coffer_crypto::hpke::{HpkeSecret, VaultKeyContext, open_root_key};
use coffer_crypto::keys::ChildSecret;
use coffer_crypto::wrap::WrapContext;
use coffer_model::access::{AccessLeaf, EVERYBODY, Member, MemberKey};
use coffer_model::encoding::decode;
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, Leaf, Object, key_in_wrap};
use coffer_model::op::Op;

use super::gateway::Submitted;
use crate::session::state::SessionState;

/// A submitted op without its random parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Write {
    pub(super) text: String,
    /// One line per recipient of a vault key, with the recipient's role.
    pub(super) grants: BTreeSet<String>,
    /// The keys that the op encrypts with, as (inode, generation).
    pub(super) uses: Vec<(InodeId, u32)>,
    /// Whether the op encrypts with a retired user key, or with a key other than the one it names.
    pub(super) uses_wrong_key: bool,
    pub(super) is_accepted: bool,
}

#[derive(Clone)]
pub(super) struct Keys {
    cluster: ClusterId,
    users: BTreeMap<PrincipalId, (String, Arc<HpkeSecret>)>,
    groups: BTreeMap<PrincipalId, (String, InodeId)>,
    pub(super) secrets: BTreeMap<(InodeId, u32), Arc<ChildSecret>>,
    pub(super) blobs: BTreeMap<Hash, Arc<[u8]>>,
    /// The latest key generation of each inode when the runs start.
    pub(super) initial: BTreeMap<InodeId, u32>,
    /// The current grants of each vault.
    pub(super) grants: BTreeMap<InodeId, BTreeSet<String>>,
}

impl Keys {
    pub(super) fn new(cluster: ClusterId) -> Self {
        let everybody = ("everybody".to_owned(), Arc::new(HpkeSecret::of_everybody(&cluster)));
        let (groups, secrets, blobs, initial, grants) = Default::default();
        let users = BTreeMap::from([(EVERYBODY, everybody)]);
        Self { cluster, users, groups, secrets, blobs, initial, grants }
    }

    pub(super) fn add_user(&mut self, state: SessionState) {
        let SessionState { principal, name, home, vault, secrets, .. } = state;
        let context =
            VaultKeyContext { cluster: self.cluster, vault: home, epoch: vault.epoch, principal };
        let root = open_root_key(
            &secrets.hpke,
            &context,
            &vault.key_commitment,
            &vault.members[0].sealed_key,
        );
        self.secrets.insert((home, vault.epoch), Arc::new(root.unwrap()));
        self.users.insert(principal, (name.to_string(), Arc::new(secrets.hpke)));
    }

    /// Learns the keys in submissions that are part of the initial state.
    pub(super) fn prepare(&mut self, submitted: &[Submitted]) {
        for submitted in submitted {
            self.read(submitted);
            self.initial = self.secrets.keys().copied().collect();
        }
    }

    pub(super) fn read(&mut self, Submitted { submission, outcomes }: &Submitted) -> Vec<Write> {
        let blobs = submission.payloads.blobs.iter();
        self.blobs.extend(blobs.map(|blob| (payload_hash(blob), blob[..].into())));
        let ops = submission.bundle.ops.iter().map(|op| decode("op", op).unwrap()).enumerate();
        ops.map(|(index, op)| self.read_op(&op, matches!(outcomes.get(index), Some(Ok(_)))))
            .collect()
    }

    fn read_op(&mut self, op: &Op, is_accepted: bool) -> Write {
        let mut write = Write { text: op.verb().to_owned(), is_accepted, ..Write::default() };
        for change in op.changes() {
            let text = match (change.object, change.leaf) {
                (Object::Entry(key), Leaf::Entry(leaf)) => self.read_entry(key, &leaf, &mut write),
                (Object::Vault(vault), Leaf::Access(leaf)) => {
                    self.read_record(vault, &leaf, !matches!(op, Op::Revoke { .. }), &mut write)
                }
                (Object::Head(inode), Leaf::Head(leaf)) => {
                    // A restored version refers to content that is already encrypted.
                    write.uses.extend((leaf.restored == 0).then_some((inode, leaf.generation)));
                    format!(
                        "{} version {:?}",
                        self.label(inode),
                        (leaf.version, leaf.slots, leaf.restored)
                    )
                }
                (Object::Attrs(inode), Leaf::Attrs(leaf)) => {
                    write.uses.push((inode, leaf.generation));
                    format!("{} attributes", self.label(inode))
                }
                (Object::Group(name), Leaf::Group(leaf)) => {
                    self.groups.insert(leaf.principal, (name.to_string(), leaf.home));
                    name.to_string()
                }
                (object, _) => format!("{object:?}"),
            };
            write.text += &format!(", {text}");
        }
        write.uses.retain(|(inode, _)| self.initial.contains_key(inode));
        write
    }

    fn read_entry(
        &mut self,
        EntryKey { directory, tag }: EntryKey,
        leaf: &EntryLeaf,
        write: &mut Write,
    ) -> String {
        let (child, generation, is_live) =
            (leaf.inode, leaf.generation, leaf.state == EntryState::Live);
        if is_live && !leaf.is_vault_root() {
            let context = WrapContext { cluster: self.cluster, directory, child, generation };
            let (own_generation, wrap) = key_in_wrap(&leaf.wrap);
            let secret = match self.secrets.get(&(directory, generation)).map(Arc::as_ref) {
                Some(ChildSecret::Directory(parent)) => parent.unwrap(&context, wrap).ok(),
                _ => None,
            };
            // Ciphertext that the cluster already has reveals nothing new.
            if self.blobs.insert(payload_hash(wrap), wrap.into()).is_none() {
                write.uses.push((directory, generation));
            }
            self.learn((child, own_generation), secret, write);
        }
        let tag = self.initial.contains_key(&directory).then_some(tag);
        format!(
            "{}/{tag:?} = {:?} {}, live: {is_live}",
            self.label(directory),
            leaf.kind,
            self.label(child)
        )
    }

    fn read_record(
        &mut self,
        vault: InodeId,
        leaf: &AccessLeaf,
        has_keys: bool,
        write: &mut Write,
    ) -> String {
        let (cluster, epoch, label) = (self.cluster, leaf.epoch, self.label(vault));
        let (Some(members), Some(keys)) =
            (self.blobs.get(&leaf.members), self.blobs.get(&leaf.keys))
        else {
            write.uses_wrong_key = true;
            return format!("{label} with a list that was never submitted");
        };
        let members: Vec<Member> = decode("members", members).unwrap();
        let keys: Vec<MemberKey> = decode("keys", keys).unwrap();
        let mut recipients = Vec::new();
        for (member, key) in members.iter().zip(&keys) {
            if key.sealed.is_empty() || member.is_revoked() && !has_keys {
                continue;
            }
            let Member { principal, role, until, .. } = *member;
            let (name, secret) = match (self.users.get(&principal), self.groups.get(&principal)) {
                (Some((name, secret)), _) => (name.as_str(), Some(secret.clone())),
                (_, Some((name, home))) => {
                    (name.as_str(), self.vault_key((*home, key.epoch), write))
                }
                _ => ("unknown", None),
            };
            write.grants.insert(format!("{label} to {name}, {role:?} until {until:?}"));
            recipients.push((
                secret,
                VaultKeyContext { cluster, vault, epoch, principal },
                &key.sealed,
            ));
        }
        if let Some(parent) = &leaf.parent {
            write.grants.insert(format!("{label} to its parent {}", self.label(parent.vault)));
            let context = VaultKeyContext::of_parent(cluster, vault, epoch, parent.vault);
            recipients.push((
                self.vault_key((parent.vault, parent.epoch), write),
                context,
                &parent.sealed,
            ));
        }
        for (secret, context, sealed) in recipients.into_iter().filter(|_| has_keys) {
            let root = secret
                .and_then(|it| open_root_key(&it, &context, &leaf.key_commitment, sealed).ok());
            self.learn((vault, epoch), root, write);
        }
        write.uses.push((vault, epoch));
        if write.is_accepted {
            self.grants.insert(vault, write.grants.clone());
        }
        format!("{label} in {}, restricted: {}", self.label(leaf.home), leaf.restricted)
    }

    fn vault_key(&self, key: (InodeId, u32), write: &mut Write) -> Option<Arc<HpkeSecret>> {
        write.uses.push(key);
        Some(Arc::new(HpkeSecret::of_vault(self.secrets.get(&key)?.object_key())))
    }

    fn learn(&mut self, key: (InodeId, u32), secret: Option<ChildSecret>, write: &mut Write) {
        write.uses_wrong_key |= secret.is_none();
        if let Some(secret) =
            secret.filter(|_| write.is_accepted || !self.secrets.contains_key(&key))
        {
            self.secrets.insert(key, Arc::new(secret));
        }
    }

    fn label(&self, inode: InodeId) -> String {
        if self.initial.contains_key(&inode) { inode.to_string() } else { "new".to_owned() }
    }
}
