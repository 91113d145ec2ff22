//! What others have shared with the user: the roots from which paths in their homes are followed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_crypto::path::{PathContext, open_path, path_generation};
use coffer_model::access::EVERYBODY;
use coffer_model::authorize::Listed;
use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, Kind, Object, Role, VAULT_ROOT_WRAP};
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use crate::error::ClientError;
use crate::node::{Directory, Found, Secret, keys_of};
use crate::read::{Reading, id_bytes, object_query};
use crate::resolve::Located;
use crate::session::Session;
use crate::vault::Vault;

/// For how long the list is believed. Whoever has lost access is refused by the servers all the same.
const SHARES_AGE_MAX: Duration = Duration::from_secs(3);

/// Something that others have shared with the user by a list of its own.
#[derive(Clone)]
pub(crate) struct SharedRoot {
    pub(crate) path: RemotePath,
    pub(crate) owner: UserName,
    pub(crate) kind: Kind,
    pub(crate) vault: Arc<Vault>,
    pub(crate) secret: Secret,
    pub(crate) since: LogTime,
    /// What they may do there, and until when.
    pub(crate) role: Role,
    pub(crate) until: Option<LogTime>,
    /// The group that it is shared with; none where they are on the list themselves.
    pub(crate) group: Option<UserName>,
}

/// Whose shares are asked for.
struct Whose {
    /// Empty for the user's own.
    id: Bytes,
    /// Who stands on the lists.
    listed: PrincipalId,
    /// A group that the user is in, and what the user is there.
    group: Option<(UserName, Role)>,
}

/// The lists as they were last asked for.
#[derive(Default)]
pub(crate) struct Shares {
    own: Mutex<Option<Asked>>,
    public: Mutex<Option<Asked>>,
}

type Asked = (Instant, Arc<Vec<SharedRoot>>);

fn recent(asked: &Mutex<Option<Asked>>) -> Option<Arc<Vec<SharedRoot>>> {
    let asked = asked.lock().unwrap_or_else(PoisonError::into_inner);
    asked
        .as_ref()
        .filter(|(at, _)| at.elapsed() < SHARES_AGE_MAX)
        .map(|(_, roots)| Arc::clone(roots))
}

/// The name of the directory in a home where messages are. Nobody lists it who does not ask for it.
pub(crate) const MESSAGES: &str = ".coffer";

impl SharedRoot {
    /// Whether it holds messages, and no files that people share.
    pub(crate) fn has_messages(&self) -> bool {
        self.path.names().first().is_some_and(|name| name.as_str() == MESSAGES)
    }

    fn is_own(&self, session: &Session) -> bool {
        self.vault.owner() == Some(session.connection().principal)
    }
}

impl Session {
    /// All that others have shared with the user.
    pub(crate) async fn shared_roots(&self) -> Result<Arc<Vec<SharedRoot>>, ClientError> {
        let shares = self.shares();
        if let Some(roots) = recent(&shares.own) {
            return Ok(roots);
        }
        let asked = Instant::now();
        let roots = match self.shares_of(None).await {
            // A cluster of a release that shares nothing.
            Err(ClientError::OtherRelease) => Vec::new(),
            roots => roots?,
        };
        let roots = Arc::new(roots);
        *shares.own.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((asked, Arc::clone(&roots)));
        Ok(roots)
    }

    /// The user's shares, for a listing.
    pub(crate) async fn listed_roots(&self) -> Result<Arc<Vec<SharedRoot>>, ClientError> {
        self.shared_roots().await
    }

    /// The published folders, for a listing.
    pub(crate) async fn listed_public_roots(&self) -> Result<Arc<Vec<SharedRoot>>, ClientError> {
        self.public_roots().await
    }

    /// Whether a path is there for the user only because everybody may read it.
    pub(crate) async fn is_public(&self, path: &RemotePath) -> Result<bool, ClientError> {
        let Some(home) = path.home().filter(|home| *home != self.name()) else { return Ok(false) };
        let leads =
            |root: &SharedRoot| root.owner == *home && path.names().starts_with(root.path.names());
        if self.shared_roots().await?.iter().any(leads) {
            return Ok(false);
        }
        Ok(self.public_roots().await?.iter().any(leads))
    }

    /// All that people have published.
    pub(crate) async fn public_roots(&self) -> Result<Arc<Vec<SharedRoot>>, ClientError> {
        let shares = self.shares();
        if let Some(roots) = recent(&shares.public) {
            return Ok(roots);
        }
        let asked = Instant::now();
        let roots = match self.shares_of(Some(EVERYBODY)).await {
            Err(ClientError::OtherRelease) => Vec::new(),
            roots => roots?,
        };
        let roots = Arc::new(roots);
        *shares.public.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((asked, Arc::clone(&roots)));
        Ok(roots)
    }

    /// The lists are asked for anew the next time.
    pub(crate) fn forget_shares(&self) {
        let shares = self.shares();
        *shares.own.lock().unwrap_or_else(PoisonError::into_inner) = None;
        *shares.public.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// What is shared with the user, also through a group; or, of what the user administers, with somebody else.
    pub(crate) async fn shares_of(
        &self,
        other: Option<PrincipalId>,
    ) -> Result<Vec<SharedRoot>, ClientError> {
        let own = self.connection().principal;
        // The keys of one's groups open what is shared with them.
        if other.is_some() {
            Box::pin(self.shared_roots()).await?;
        }
        let id = other.map_or_else(Vec::new, |other| other.as_bytes().to_vec()).into();
        let whose = Whose { id, listed: other.unwrap_or(own), group: None };
        let mut roots = self.shares_on_lists(&whose).await?;
        if other.is_none() {
            let homes: Vec<SharedRoot> =
                roots.iter().filter(|root| root.vault.is_group_home()).cloned().collect();
            let home = |root: &SharedRoot| Some((root.vault.owner()?, Arc::clone(&root.vault)));
            *self.connection().groups.lock().unwrap_or_else(PoisonError::into_inner) =
                homes.iter().filter_map(home).collect();
            for home in homes {
                let Some(listed) = home.vault.owner() else { continue };
                let id = listed.as_bytes().to_vec().into();
                let whose = Whose { id, listed, group: Some((home.owner, home.role)) };
                roots.extend(self.shares_on_lists(&whose).await?);
            }
            roots.retain(|root| !root.is_own(self));
        }
        // The best of several ways to one thing.
        let mut best: BTreeMap<InodeId, SharedRoot> = BTreeMap::new();
        for root in roots {
            match best.entry(root.vault.inode()) {
                Entry::Occupied(mut known) if known.get().role < root.role => {
                    known.insert(root);
                }
                Entry::Occupied(_) => {}
                Entry::Vacant(free) => {
                    free.insert(root);
                }
            }
        }
        let mut found: BTreeMap<String, Vec<SharedRoot>> = BTreeMap::new();
        for root in best.into_values() {
            found.entry(root.path.to_string()).or_default().push(root);
        }
        // Of two with one path, neither opens by it: one of them may only pretend.
        Ok(found.into_values().filter(|same| same.len() == 1).flatten().collect())
    }

    async fn shares_on_lists(&self, whose: &Whose) -> Result<Vec<SharedRoot>, ClientError> {
        let (mut roots, mut after) = (Vec::new(), Bytes::new());
        loop {
            let principal = whose.id.clone();
            let query = Query::Shared(pb::SharedQuery { after, limit: 0, principal });
            let mut reading = self.connection().ask(vec![query]).await?;
            let Some(Answer::Shared(answer)) = reading.answers.pop() else {
                return Err(ClientError::tampered("another answer than was asked for"));
            };
            for shared in answer.shared {
                match self.open_share(&reading, shared, whose).await {
                    Ok(root) => roots.extend(root),
                    Err(error) if error.is_temporary() => return Err(error),
                    Err(error) if error.is_verification_failure() => self.skip(error)?,
                    // One that does not hold must not hide the others.
                    Err(error) => {
                        tracing::warn!(%error, "something that was shared cannot be opened")
                    }
                }
            }
            after = answer.next;
            if after.is_empty() {
                return Ok(roots);
            }
        }
    }

    async fn open_share(
        &self,
        reading: &Reading,
        shared: pb::SharedVault,
        whose: &Whose,
    ) -> Result<Option<SharedRoot>, ClientError> {
        let connection = self.connection();
        let missing = || ClientError::tampered("something shared without its record");
        let vault = shared.vault.ok_or_else(missing)?;
        let inode = InodeId::try_from(&vault.inode[..])
            .map_err(|_| ClientError::tampered("an inode id of another length"))?;
        let owner = reading.proven.owner(vault.record.as_ref().ok_or_else(missing)?, inode)?;
        let owner = self.meet_by_id(owner).await?.name;
        connection.admit_authors(&reading.proven).await?;
        let kind = match vault.kind {
            0 => Kind::Directory,
            1 => Kind::File,
            2 => Kind::Symlink,
            kind => return Err(ClientError::Newer { what: format!("a thing of kind {kind}") }),
        };
        let above = connection.vaults_above(&reading.proven, inode, vault.record.as_ref()).await?;
        let (opened_vault, opened) =
            connection.open_vault(&reading.proven, &vault, above.as_ref(), reading.revision)?;
        let (Some(opened), Some(record)) = (opened, opened_vault.shared()) else { return Ok(None) };
        let sealed = &record.leaf.path;
        let key = match path_generation(sealed) {
            Some(generation) if generation == opened.generation => Some(&opened.latest),
            generation => {
                let former = opened.former.iter().find(|(it, _)| Some(*it) == generation);
                former.map(|(_, secret)| secret)
            }
        };
        let key = key.ok_or_else(|| ClientError::tampered("a path under an unknown key"))?;
        let context = PathContext { cluster: connection.cluster, vault: inode };
        let path = open_path(key.object_key(), &context, sealed)?;
        if path.home() != Some(&owner) {
            return Err(ClientError::tampered("a path in the home of somebody else"));
        }
        let exposed = !opened_vault.is_in_force();
        let secret = keys_of(inode, kind, opened, &opened_vault, exposed)?;
        let since = LogTime::from_unix_ms(shared.since_ms);
        let listed = record.members.iter().find(|member| member.principal == whose.listed);
        let Some(mut listed) = listed.map(Listed::from) else { return Ok(None) };
        if let Some((_, role)) = &whose.group {
            listed = listed.through_group(connection.principal, *role);
        }
        let Listed { role, until, .. } = listed;
        let group = whose.group.as_ref().map(|(name, _)| name.clone());
        let vault = opened_vault;
        Ok(Some(SharedRoot { path, owner, kind, vault, secret, since, role, until, group }))
    }

    /// A file that is shared by itself, as if it had been found by its name. The directory it is in cannot be opened.
    pub(crate) async fn shared_file(
        &self,
        root: &SharedRoot,
        name: &FileName,
        want: pb::Want,
    ) -> Result<Located, ClientError> {
        let (vault, inode) = (&root.vault, root.vault.inode());
        let parent = Arc::new(Directory::out_of_reach(vault));
        let slots = want.to_slot;
        let queries = vec![
            object_query(&Object::Attrs(inode)),
            Query::Content(pb::ContentQuery {
                inode: id_bytes(inode),
                version: 0,
                from_slot: 0,
                to_slot: slots,
            }),
        ];
        let Reading { proven, mut answers, revision } = self.connection().read(queries).await?;
        let (Some(Answer::Content(content)), Some(Answer::Object(attrs))) =
            (answers.pop(), answers.pop())
        else {
            return Err(ClientError::tampered("another answer than was asked for"));
        };
        let verifier = &self.connection().verifier;
        let attrs = attrs.leaf.map(|leaf| verifier.attrs(&proven, &leaf, inode, vault));
        let head = content.head.map(|leaf| verifier.head(&proven, &leaf, inode, vault));
        let (attrs, head) = (attrs.transpose()?, head.transpose()?);
        if let Some(head) = &head {
            self.connection().seen.check_head(inode, head.leaf.version, revision)?;
        }
        let key = EntryKey { directory: parent.inode, tag: parent.secret.name_tag(name) };
        let entry = EntryLeaf {
            inode,
            kind: root.kind,
            state: EntryState::Live,
            name: Hash::from_bytes([0; 32]),
            wrap: VAULT_ROOT_WRAP.to_vec(),
            generation: 0,
            adopted_at: 0,
        };
        let found = Found {
            key,
            entry,
            hash: vault.hash(),
            author: vault.owner().unwrap_or(self.connection().principal),
            name: name.clone(),
            secret: root.secret.clone(),
            vault: Arc::clone(vault),
            is_exposed: !vault.is_in_force(),
            attrs,
            head,
            pages: content.pages,
            ticket: content.ticket,
            versions_before: 0,
        };
        Ok(Located { parent, name: name.clone(), found: Some(found) })
    }
}
