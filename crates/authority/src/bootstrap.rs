//! Cluster bootstrap: creates the first descriptor and layout once all initial servers have enrolled.
//!
//! The file `cluster` holds the canonical encoding of the signed descriptor and the signed layout, and is written
//! before either is handed out. The file `keys` holds the public key of every server ID that was ever issued a
//! certificate.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coffer_metadata_core::layout;
use coffer_model::SUITE;
use coffer_model::descriptor::{
    Descriptor, DescriptorChain, DescriptorError, Member, ReplacementPolicy, SignedDescriptor,
    StorageNode,
};
use coffer_model::encoding::{decode, encode};
use coffer_model::enrolment::{Applicant, Statement};
use coffer_model::id::{ClusterId, MemberId, NodeId};
use coffer_model::layout::LayoutError;
use coffer_model::signing::{PublicKey, Signer};
use coffer_service::files::{PRIVATE_FILE, write_atomically};

const CLUSTER_FILE: &str = "cluster";
const KEYS_FILE: &str = "keys";
/// Maximum number of server IDs whose keys are stored.
const KEYS_MAX: usize = 100_000;
/// A server counts as present for this long after its last request. Waiting servers retry every few seconds.
const PRESENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// A failure to create, store or recover the bootstrap records.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} is damaged; restore it from a backup", path.display())]
    Damaged { path: PathBuf },
    #[error("the descriptor failed verification")]
    Descriptor(#[from] DescriptorError),
    #[error("the layout failed verification")]
    Layout(#[from] LayoutError),
    #[error("certificates have been issued to more than {KEYS_MAX} server IDs")]
    TooManyKeys,
    #[error("cannot get random bytes from the system for a new cluster")]
    Random(#[source] getrandom::Error),
}

/// The contents of a new cluster's first descriptor.
#[derive(Clone, Debug)]
pub struct First {
    /// The CA certificate (DER).
    pub authority: Vec<u8>,
    pub members: Vec<Member>,
    pub nodes: Vec<StorageNode>,
    /// Policy for replacing lost servers automatically.
    pub replacement: Option<ReplacementPolicy>,
    /// Whether users may register without an invite.
    pub open_registration: bool,
}

/// A cluster's signed first descriptor and layout.
#[derive(Clone, Debug)]
pub struct Records {
    pub cluster: ClusterId,
    pub(crate) first: Descriptor,
    /// The encoded signed descriptor.
    pub descriptor: Vec<u8>,
    /// The signed layout.
    pub layout: Vec<u8>,
}

impl Records {
    /// Creates and signs the records of a new cluster with one administrator.
    pub fn first(first: First, administrator: &impl Signer) -> Result<Self, BootstrapError> {
        let First { authority, members, nodes, replacement, open_registration } = first;
        let mut nonce = [0; 16];
        getrandom::fill(&mut nonce).map_err(BootstrapError::Random)?;
        let cosigners =
            members.iter().map(|it| it.key).chain(nodes.iter().map(|it| it.key)).collect();
        let descriptor = Descriptor {
            suite: SUITE,
            number: 0,
            previous: None,
            nonce,
            authority,
            administrators: vec![administrator.public_key()],
            quorum: 1,
            cosigners,
            members,
            nodes,
            replacement,
            open_registration,
        };
        let signed = SignedDescriptor::first(&descriptor, &[administrator]);
        let cluster = ClusterId::from_bytes(*descriptor.hash().as_bytes());
        let layout = layout::first(&descriptor.nodes)?.sign(&cluster, administrator);
        Self::check(encode(&signed), layout)
    }

    /// The records on the authority's volume, if it has any.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, BootstrapError> {
        let path = dir.join(CLUSTER_FILE);
        let Some(bytes) = read(&path)? else { return Ok(None) };
        let (descriptor, layout) =
            decode("records", &bytes).map_err(|_| BootstrapError::Damaged { path })?;
        Self::check(descriptor, layout).map(Some)
    }

    fn check(descriptor: Vec<u8>, layout: Vec<u8>) -> Result<Self, BootstrapError> {
        let signed: SignedDescriptor =
            decode("cluster descriptor", &descriptor).map_err(DescriptorError::Malformed)?;
        let (cluster, first) = signed.verify_first(None)?;
        DescriptorChain::new(first.clone()).verify_layout(&layout, &cluster)?;
        Ok(Self { cluster, first, descriptor, layout })
    }
}

/// The configured initial servers and settings.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) members: Vec<String>,
    pub(crate) nodes: Vec<String>,
    pub(crate) open_registration: bool,
    pub(crate) replacement: Option<ReplacementPolicy>,
}

/// Bootstrap state, in progress or complete.
pub(crate) struct Bootstrap {
    dir: PathBuf,
    plan: Plan,
    records: Option<Records>,
    /// The latest enrolment request from each address, with its arrival time.
    present: BTreeMap<String, (Statement, Instant)>,
    keys: BTreeMap<(Applicant, [u8; 16]), PublicKey>,
}

impl Bootstrap {
    pub(crate) fn open(dir: &Path, plan: Plan) -> Result<Self, BootstrapError> {
        let records = Records::read(dir)?;
        let path = dir.join(KEYS_FILE);
        let keys = match read(&path)? {
            Some(bytes) => decode::<Vec<(Applicant, [u8; 16], PublicKey)>>("keys", &bytes)
                .map_err(|_| BootstrapError::Damaged { path })?
                .into_iter()
                .map(|(applicant, id, key)| ((applicant, id), key))
                .collect(),
            None => BTreeMap::new(),
        };
        Ok(Self { dir: dir.to_owned(), plan, records, present: BTreeMap::new(), keys })
    }

    pub(crate) fn records(&self) -> Option<&Records> {
        self.records.as_ref()
    }

    /// The bootstrap-only settings that are ignored because they differ from the first descriptor. Each is paired with
    /// the command that changes it in a running cluster.
    pub(crate) fn ignored_settings(&self) -> Vec<(&'static str, &'static str)> {
        let Some(first) = self.records.as_ref().map(|records| &records.first) else {
            return Vec::new();
        };
        let replace_after_ms =
            |policy: &Option<ReplacementPolicy>| policy.as_ref().map(|policy| policy.silent_ms_min);
        let mut keys = Vec::new();
        if self.plan.open_registration != first.open_registration {
            keys.push(("open_registration", "coffer cluster set registration"));
        }
        if replace_after_ms(&self.plan.replacement) != replace_after_ms(&first.replacement) {
            keys.push(("replace_after", "coffer cluster auto-replace"));
        }
        keys
    }

    /// Whether the request's key matches every key recorded for its server ID. Gateway IDs grant no permissions and are
    /// not tracked.
    pub(crate) fn key_matches_id(&self, statement: &Statement) -> bool {
        let listed = self.records.as_ref().and_then(|records| match statement.applicant {
            Applicant::Member => records.first.member_key(MemberId::of_volume(&statement.id)),
            Applicant::Node => records.first.node_key(NodeId::from_bytes(statement.id)),
            Applicant::Gateway => None,
        });
        let stored = self.keys.get(&(statement.applicant, statement.id));
        listed.is_none_or(|key| key == statement.key)
            && stored.is_none_or(|key| *key == statement.key)
    }

    /// Permanently binds the server ID to its key.
    pub(crate) fn record_key(&mut self, statement: &Statement) -> Result<(), BootstrapError> {
        let id = (statement.applicant, statement.id);
        if statement.applicant == Applicant::Gateway || self.keys.contains_key(&id) {
            return Ok(());
        }
        if self.keys.len() >= KEYS_MAX {
            return Err(BootstrapError::TooManyKeys);
        }
        self.keys.insert(id, statement.key);
        let all: Vec<_> =
            self.keys.iter().map(|((applicant, id), key)| (*applicant, *id, *key)).collect();
        let stored = self.write(KEYS_FILE, &encode(&all));
        if stored.is_err() {
            self.keys.remove(&id);
        }
        stored
    }

    /// Adopts the records of the cluster that an enrolling server already belongs to, provided that `administrator` is
    /// in its first descriptor. The join token alone must not let a server substitute another cluster.
    pub(crate) fn adopt_records(
        &mut self,
        cluster_id: ClusterId,
        administrator: &PublicKey,
        descriptor: Vec<u8>,
        layout: Vec<u8>,
    ) -> Result<bool, BootstrapError> {
        let records = Records::check(descriptor, layout)?;
        if records.cluster != cluster_id || !records.first.administrators.contains(administrator) {
            return Ok(false);
        }
        self.persist(records)?;
        Ok(true)
    }

    /// Marks the server as present and returns the initial addresses that have not enrolled recently.
    pub(crate) fn note(&mut self, statement: &Statement, now: Instant) -> Vec<String> {
        if self.expected_addresses(statement.applicant).contains(&statement.address) {
            self.present.insert(statement.address.clone(), (statement.clone(), now));
        }
        let is_present = |address: &&String, applicant| {
            self.present.get(*address).is_some_and(|(statement, seen)| {
                statement.applicant == applicant
                    && now.saturating_duration_since(*seen) < PRESENCE_TIMEOUT
            })
        };
        let members = self.plan.members.iter().filter(|it| !is_present(it, Applicant::Member));
        let nodes = self.plan.nodes.iter().filter(|it| !is_present(it, Applicant::Node));
        members.chain(nodes).cloned().collect()
    }

    fn expected_addresses(&self, applicant: Applicant) -> &[String] {
        match applicant {
            Applicant::Member => &self.plan.members,
            Applicant::Node => &self.plan.nodes,
            Applicant::Gateway => &[],
        }
    }

    /// Creates and persists the bootstrap records from the servers that are present.
    pub(crate) fn create_records(
        &mut self,
        authority: Vec<u8>,
        administrator: &impl Signer,
    ) -> Result<(), BootstrapError> {
        let of = |address: &String| self.present.get(address).map(|(statement, _)| statement);
        let members: Vec<Member> = self
            .plan
            .members
            .iter()
            .filter_map(of)
            .map(|it| Member {
                id: MemberId::of_volume(&it.id),
                key: it.key,
                address: it.address.clone(),
            })
            .collect();
        let nodes: Vec<StorageNode> = self
            .plan
            .nodes
            .iter()
            .filter_map(of)
            .map(|it| StorageNode {
                id: NodeId::from_bytes(it.id),
                key: it.key,
                zone: it.zone.clone(),
                weight: it.weight,
            })
            .collect();
        let first = First {
            authority,
            members,
            nodes,
            replacement: self.plan.replacement.clone(),
            open_registration: self.plan.open_registration,
        };
        self.persist(Records::first(first, administrator)?)
    }

    /// Persists the records. No other records are handed out afterwards.
    fn persist(&mut self, records: Records) -> Result<(), BootstrapError> {
        self.write(CLUSTER_FILE, &encode(&(&records.descriptor, &records.layout)))?;
        self.present.clear();
        self.records = Some(records);
        Ok(())
    }

    fn write(&self, file: &str, bytes: &[u8]) -> Result<(), BootstrapError> {
        let path = self.dir.join(file);
        write_atomically(&path, bytes, PRIVATE_FILE).map_err(|source| BootstrapError::Io {
            action: "write",
            path,
            source,
        })
    }
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, BootstrapError> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(BootstrapError::Io { action: "read", path: path.to_owned(), source }),
    }
}

#[cfg(test)]
mod tests {

    use coffer_join::token::JoinToken;
    use coffer_model::hash::Hash;

    use super::*;

    fn plan() -> Plan {
        Plan {
            members: vec!["m-0:1".into()],
            nodes: vec!["n-0:1".into(), "n-1:1".into()],
            open_registration: false,
            replacement: None,
        }
    }

    fn statement(applicant: Applicant, number: u8, address: &str) -> Statement {
        Statement {
            version: 1,
            applicant,
            id: [number; 16],
            key: PublicKey::from_bytes([number; 32]),
            address: address.into(),
            zone: String::new(),
            weight: 1,
            names: Vec::new(),
            request: Vec::new(),
            cluster: None,
        }
    }

    fn bootstrapped(dir: &Path) -> (Bootstrap, PublicKey) {
        let mut bootstrap = Bootstrap::open(dir, plan()).unwrap();
        let now = Instant::now();
        bootstrap.note(&statement(Applicant::Member, 1, "m-0:1"), now);
        bootstrap.note(&statement(Applicant::Node, 2, "n-0:1"), now);
        assert!(bootstrap.note(&statement(Applicant::Node, 3, "n-1:1"), now).is_empty());
        // Any signer can act as the administrator here.
        let administrator = JoinToken::random().unwrap();
        bootstrap.create_records(b"authority".to_vec(), &administrator).unwrap();
        (bootstrap, administrator.public_key())
    }

    /// Stale requests, wrong roles and unlisted addresses do not count as present.
    #[test]
    fn bootstrap_needs_all_servers_present() {
        let dir = tempfile::tempdir().unwrap();
        let mut bootstrap = Bootstrap::open(dir.path(), plan()).unwrap();
        let now = Instant::now();
        bootstrap.note(&statement(Applicant::Member, 1, "m-0:1"), now);
        bootstrap.note(&statement(Applicant::Node, 2, "n-0:1"), now);
        let later = now + PRESENCE_TIMEOUT;
        let awaited = bootstrap.note(&statement(Applicant::Node, 3, "n-1:1"), later);
        assert_eq!(awaited, ["m-0:1", "n-0:1"]);
        bootstrap.note(&statement(Applicant::Node, 4, "m-0:1"), later);
        bootstrap.note(&statement(Applicant::Gateway, 5, "n-0:1"), later);
        let awaited = bootstrap.note(&statement(Applicant::Node, 6, "elsewhere:1"), later);
        assert_eq!(awaited, ["m-0:1", "n-0:1"]);
    }

    /// A pod returns with a new volume before bootstrap, and the authority restarts after it. Bootstrap happens once
    /// and lists the latest volume.
    #[test]
    fn bootstrap_records_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut bootstrap = Bootstrap::open(dir.path(), plan()).unwrap();
        bootstrap.note(&statement(Applicant::Node, 9, "n-0:1"), Instant::now());
        drop(bootstrap);
        let records = bootstrapped(dir.path()).0.records().cloned().unwrap();
        let listed: Vec<NodeId> = records.first.nodes.iter().map(|node| node.id).collect();
        assert_eq!(listed, [NodeId::from_bytes([2; 16]), NodeId::from_bytes([3; 16])]);
        let reopened = Bootstrap::open(dir.path(), plan()).unwrap();
        assert_eq!(reopened.records().unwrap().cluster, records.cluster);
        std::fs::write(dir.path().join(CLUSTER_FILE), b"else").unwrap();
        assert!(matches!(Bootstrap::open(dir.path(), plan()), Err(BootstrapError::Damaged { .. })));
    }

    #[test]
    fn ignored_settings_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let open = Plan { open_registration: true, ..plan() };
        assert!(Bootstrap::open(dir.path(), open.clone()).unwrap().ignored_settings().is_empty());
        let (bootstrap, _) = bootstrapped(dir.path());
        assert!(bootstrap.ignored_settings().is_empty());
        let policy = ReplacementPolicy { silent_ms_min: 5_000, join_token: Hash::of("t", b"") };
        let changed = Plan { replacement: Some(policy), ..open };
        let ignored = Bootstrap::open(dir.path(), changed).unwrap().ignored_settings();
        let keys: Vec<&str> = ignored.into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, ["open_registration", "replace_after"]);
    }

    /// The binding survives restarts, and the descriptor still enforces it if the `keys` file is lost.
    #[test]
    fn server_id_is_bound_to_one_key() {
        let dir = tempfile::tempdir().unwrap();
        let (mut bootstrap, _) = bootstrapped(dir.path());
        let newcomer = statement(Applicant::Node, 7, "n-0:1");
        bootstrap.record_key(&newcomer).unwrap();
        let mut bootstrap = Bootstrap::open(dir.path(), plan()).unwrap();
        let forged = |number| Statement {
            key: PublicKey::from_bytes([99; 32]),
            ..statement(Applicant::Node, number, "n-0:1")
        };
        assert!(bootstrap.key_matches_id(&newcomer) && !bootstrap.key_matches_id(&forged(7)));
        std::fs::remove_file(dir.path().join(KEYS_FILE)).unwrap();
        bootstrap.keys.clear();
        assert!(bootstrap.key_matches_id(&forged(7)) && !bootstrap.key_matches_id(&forged(2)));
        assert!(bootstrap.key_matches_id(&statement(Applicant::Gateway, 2, "")));
    }

    /// An authority without records adopts only valid records of the named cluster.
    #[test]
    fn adopts_only_matching_valid_records() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (bootstrap, administrator) = bootstrapped(old.path());
        let records = bootstrap.records().cloned().unwrap();
        let mut bootstrap = Bootstrap::open(new.path(), plan()).unwrap();
        let other_cluster = ClusterId::from_bytes([1; 32]);
        let Records { descriptor, layout, cluster, .. } = records;
        let mut adopt = |cluster_id, administrator: &PublicKey, layout: &[u8]| {
            bootstrap.adopt_records(cluster_id, administrator, descriptor.clone(), layout.to_vec())
        };
        assert!(!adopt(other_cluster, &administrator, &layout).unwrap());
        // Valid records, but signed by a different administrator.
        assert!(!adopt(cluster, &PublicKey::from_bytes([9; 32]), &layout).unwrap());
        let mut corrupted = layout.clone();
        *corrupted.last_mut().unwrap() ^= 1;
        assert!(adopt(cluster, &administrator, &corrupted).is_err());
        assert!(!new.path().join(CLUSTER_FILE).exists());
        assert!(adopt(cluster, &administrator, &layout).unwrap());
        let reopened = Bootstrap::open(new.path(), plan()).unwrap();
        assert_eq!(reopened.records().unwrap().cluster, cluster);
    }
}
