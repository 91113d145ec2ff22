//! Cluster pinning (trust on first use). The first descriptor is verified and stored, and later connections must reach
//! the same cluster.
//!
//! ```text
//! file = borsh { format: u8 = 2, pinned }, one for each server address
//! ```
//!
//! Format 1 has no successors. It is read, and rewritten as format 2.

use std::path::PathBuf;

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::descriptor::{Descriptor, DescriptorChain, SignedDescriptor};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::ClusterId;
use coffer_model::name::UserName;
use coffer_proto::v1 as pb;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::grpc::channel::host_of;
use coffer_service::tls::{TlsError, read_certificates};

use crate::local::state_dir::{make_parent, read_if_exists};
use crate::transport::{ChunkRoute, ClusterTransport, GatewayTransport, Transport};
use crate::types::error::ClientError;
use crate::util::boxed;

use crate::local::state_dir::StateDir;

const FORMAT: u8 = 2;
/// Maximum calls to catch up on descriptors. Each returns up to 64.
const DESCRIPTOR_CALLS_MAX: usize = 64;

/// The source of trusted CA certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Authority {
    /// The certificates pinned with the cluster.
    Pinned,
    /// A PEM file, for first contact or for a proxy that terminates TLS.
    PemFile(PathBuf),
    /// The certificates of a known cluster, whose ID the server must match.
    Cluster {
        id: ClusterId,
        /// CA certificates, in DER.
        authorities: Vec<Vec<u8>>,
    },
}

/// The address and trust settings of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Comma-separated `host:port` of one or more gateways.
    pub server: String,
    /// The TLS server name. Defaults to each gateway's host.
    pub server_name: Option<String>,
    pub authority: Authority,
}

/// A cluster whose identity is pinned on this machine.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Pinned {
    pub cluster: ClusterId,
    /// Comma-separated `host:port` of the gateways.
    pub server: String,
    /// The TLS server name. If empty, each gateway's host is used.
    pub server_name: String,
    /// Trusted CA certificates, in DER.
    pub authorities: Vec<Vec<u8>>,
    /// The signed first descriptor.
    pub descriptor: SignedDescriptor,
    /// The later signed descriptors seen so far.
    pub successors: Vec<Vec<u8>>,
}

#[derive(BorshDeserialize)]
struct PinnedV1 {
    cluster: ClusterId,
    server: String,
    server_name: String,
    authorities: Vec<Vec<u8>>,
    descriptor: SignedDescriptor,
}

impl Pinned {
    /// Verifies the descriptor chain and returns its latest descriptor.
    pub fn descriptor(&self) -> Result<Descriptor, ClientError> {
        Ok(self.followed()?.descriptor)
    }

    /// Verifies the descriptor chain, each descriptor against its predecessor.
    pub fn followed(&self) -> Result<DescriptorChain, ClientError> {
        let mut followed =
            DescriptorChain::new(self.descriptor.verify_first(Some(self.cluster))?.1);
        followed.follow(&self.cluster, &self.successors)?;
        Ok(followed)
    }

    /// Creates a transport through the pinned gateways, with `route` for chunks.
    pub fn transport(&self, route: ChunkRoute) -> Result<ClusterTransport, ClientError> {
        let followed = self.followed()?;
        Ok(ClusterTransport::new(self.gateway()?, self, followed, route))
    }

    /// Creates a transport to the pinned gateways.
    pub fn gateway(&self) -> Result<GatewayTransport, ClientError> {
        GatewayTransport::new(&self.server, &self.server_name, &self.authorities)
    }

    /// Connects to the cluster at `endpoint`. Pins it in `state_dir` on first contact, and otherwise checks it against
    /// the pin. A cluster that is not the `expected` one is not pinned.
    #[boxed]
    pub async fn connect_and_pin(
        endpoint: &Endpoint,
        state_dir: &StateDir,
        expected: Option<ClusterId>,
    ) -> Result<Self, ClientError> {
        let path = pin_path(state_dir, &endpoint.server);
        let known = match &path {
            Some(path) => read_if_exists(path)?.map(|bytes| parse(path, &bytes)).transpose()?,
            None => None,
        };
        let connect_error =
            |why: String| ClientError::Connect { server: endpoint.server.clone(), why };
        let server_name = match &endpoint.server_name {
            Some(name) => name.clone(),
            None if endpoint.server.contains(',') => String::new(),
            None => host_of(&endpoint.server).to_owned(),
        };
        let mut authorities: Vec<Vec<u8>> = match (&endpoint.authority, &known) {
            (Authority::PemFile(path), _) => read_certificates(path)
                .map_err(|error| match error {
                    TlsError::Read { source, .. } => ClientError::local("read", path, source),
                    error => ClientError::Invalid { what: error.to_string() },
                })?
                .into_iter()
                .map(|certificate| certificate.to_vec())
                .collect(),
            (Authority::Cluster { authorities, .. }, _) => authorities.clone(),
            (Authority::Pinned, Some(known)) => known.authorities.clone(),
            (Authority::Pinned, None) => {
                return Err(connect_error(
                    "unknown server; pass the cluster's CA certificate with --ca (ask your administrator for \
                     `ca.pem`)"
                        .to_owned(),
                ));
            }
        };
        let transport = GatewayTransport::new(&endpoint.server, &server_name, &authorities)?;
        let pinned = match &endpoint.authority {
            Authority::Cluster { id, .. } => Some(*id),
            Authority::Pinned | Authority::PemFile(_) => known.as_ref().map(|known| known.cluster),
        };
        // Ignore a pin of a different cluster at this address.
        let known = known.filter(|known| Some(known.cluster) == pinned);
        let mut successors = known.map(|known| known.successors).unwrap_or_default();
        let response = get_descriptor(&transport, 0).await?;
        let descriptor: SignedDescriptor = decode("cluster descriptor", &response.descriptor)?;
        let (cluster, first) = descriptor.verify_first(pinned)?;
        if let Some(expected) = expected.filter(|expected| *expected != cluster) {
            let why = format!("{} serves cluster {cluster}, not {expected}", endpoint.server);
            return Err(ClientError::WrongCluster { why });
        }
        let latest = first.follow(&cluster, &successors)?;
        let (latest, new_successors) = fetch_successors(&transport, &cluster, latest).await?;
        successors.extend(new_successors);
        // Also trust the cluster's own CA, so that later connections need no PEM file.
        if !authorities.contains(&latest.authority) {
            authorities.push(latest.authority);
        }
        let server = endpoint.server.clone();
        let new_pin = Self { cluster, server, server_name, authorities, descriptor, successors };
        new_pin.save(state_dir)?;
        Ok(new_pin)
    }

    /// Replaces the pin of this address.
    pub(crate) fn save(&self, state_dir: &StateDir) -> Result<(), ClientError> {
        let Some(path) = pin_path(state_dir, &self.server) else { return Ok(()) };
        make_parent(&path)?;
        write_atomically(&path, &encode(&(FORMAT, self)), PRIVATE_FILE)
            .map_err(|error| ClientError::local("write", &path, error))
    }
}

/// Lists the clusters pinned on this machine, most recently used first.
pub fn known_clusters(state_dir: &StateDir) -> Vec<Pinned> {
    let Some(dir) = state_dir.clusters() else { return Vec::new() };
    let mut found: Vec<_> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .filter_map(|entry| {
            let path = entry.ok()?.path();
            let modified_at = path.metadata().and_then(|metadata| metadata.modified()).ok()?;
            let pinned = parse(&path, &read_if_exists(&path).ok()??).ok()?;
            Some((modified_at, pinned))
        })
        .collect();
    found.sort_by_key(|(modified_at, _)| std::cmp::Reverse(*modified_at));
    found.into_iter().map(|(_, pinned)| pinned).collect()
}

/// Whether a user has logged in to a cluster from this machine before.
pub fn is_user_of(state_dir: &StateDir, cluster: &ClusterId, name: &UserName) -> bool {
    state_dir.of_user(cluster, name).is_some_and(|dir| dir.is_dir())
}

/// Fetches the CA certificate of a cluster that is not pinned yet from an untrusted address, and verifies it against
/// the cluster ID. The caller must still authenticate the server with it before sending anything.
#[boxed]
pub async fn fetch_authority(cluster: &ClusterId, address: &str) -> Result<Vec<u8>, ClientError> {
    let transport = GatewayTransport::insecure(address)?;
    let response = get_descriptor(&transport, 0).await?;
    let descriptor: SignedDescriptor = decode("cluster descriptor", &response.descriptor)?;
    let (_, first) = descriptor.verify_first(Some(*cluster))?;
    let (latest, _) = fetch_successors(&transport, cluster, first).await?;
    Ok(latest.authority)
}

/// Fetches and verifies the descriptors after `known`. Returns the latest and the signed chain that leads to it.
pub(crate) async fn fetch_successors(
    transport: &dyn Transport,
    cluster: &ClusterId,
    known: Descriptor,
) -> Result<(Descriptor, Vec<Vec<u8>>), ClientError> {
    let (mut latest, mut signed) = (known, Vec::new());
    for _ in 0..DESCRIPTOR_CALLS_MAX {
        let previous_number = latest.number;
        let response = get_descriptor(transport, previous_number).await?;
        latest = latest.follow(cluster, &response.successors)?;
        if latest.number == previous_number {
            break;
        }
        signed.extend(response.successors.into_iter().map(Vec::from));
    }
    Ok((latest, signed))
}

async fn get_descriptor(
    transport: &dyn Transport,
    known_number: u64,
) -> Result<pb::GetDescriptorResponse, ClientError> {
    let response = transport.get_descriptor(None, pb::GetDescriptorRequest { known_number }).await;
    response.map_err(|status| ClientError::of_status(&status))
}

fn pin_path(state_dir: &StateDir, server: &str) -> Option<PathBuf> {
    let name = Hash::of("coffer/v1/client/server", server.as_bytes()).to_string();
    Some(state_dir.clusters()?.join(name))
}

/// Parses a pin. A corrupt pin is an error: treating it as absent would pin whichever server responds.
fn parse(path: &std::path::Path, bytes: &[u8]) -> Result<Pinned, ClientError> {
    if let Ok((1, old)) = decode::<(u8, PinnedV1)>("pinned cluster", bytes) {
        let PinnedV1 { cluster, server, server_name, authorities, descriptor } = old;
        let successors = Vec::new();
        return Ok(Pinned { cluster, server, server_name, authorities, descriptor, successors });
    }
    match decode::<(u8, Pinned)>("pinned cluster", bytes) {
        Ok((FORMAT, pinned)) => Ok(pinned),
        _ => Err(ClientError::WrongCluster {
            why: format!(
                "{} does not contain a valid cluster identity; delete it and connect again",
                path.display()
            ),
        }),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn reads_format_1_pin() {
        let descriptor = SignedDescriptor { bytes: vec![1, 2, 3], signatures: Vec::new() };
        let cluster = ClusterId::from_bytes([7; 32]);
        // Format 1 has all fields except the successors.
        let fields = (cluster, "a:1".to_owned(), "a".to_owned(), vec![vec![9u8]]);
        let bytes = [encode(&1u8), encode(&fields), encode(&descriptor)].concat();
        let pinned = parse(std::path::Path::new("pin"), &bytes).unwrap();
        assert_eq!(pinned.cluster, cluster);
        assert_eq!((pinned.server.as_str(), pinned.authorities.len()), ("a:1", 1));
        assert!(pinned.successors.is_empty());
        let rewritten = encode(&(FORMAT, &pinned));
        assert_eq!(parse(std::path::Path::new("pin"), &rewritten).unwrap(), pinned);
        assert!(parse(std::path::Path::new("pin"), &rewritten[1..]).is_err());
    }
}
