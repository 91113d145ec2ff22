//! Collects the facts for `coffer doctor` from this machine, each specified gateway and the cluster.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use coffer_client::{
    ClientError, Engine, GatewayTransport, Pinned, SessionFile, SessionState, StateDir, Transport,
};
use coffer_model::descriptor::SignedDescriptor;
use coffer_model::encoding::decode;
use coffer_model::id::ClusterId;
use coffer_model::text::one_line;
use coffer_proto::v1::{GetDescriptorRequest, GetStatusRequest, GetStatusResponse};
use coffer_service::clock::now_ms;
use coffer_service::grpc::channel::host_of;
use coffer_service::grpc::probe::probe_certificate;
use coffer_service::tls::read_certificates;
use tokio::net::{TcpStream, lookup_host};

use super::{Facts, Login, Server};
use crate::command::security::alerts::active_critical;
use crate::context::Console;
use crate::ui::output;
use coffer_health as health;

/// Timeout for each of name resolution, the TCP connection and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a new leader to receive a heartbeat from every running storage node.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(16);
/// Status poll interval while waiting for heartbeats.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum entries per directory that are tested for readability.
const ENTRIES_CHECKED_MAX: usize = 1000;

/// Trust anchors for gateway certificates.
#[derive(Clone)]
struct Trust {
    /// CA certificates (DER).
    authorities: Vec<Vec<u8>>,
    /// The name to verify the certificate against; if empty, the server's host.
    server_name: String,
}

/// The cluster status and the local time at which it was received.
type TimedStatus = (GetStatusResponse, u64);

impl Console {
    pub(super) async fn gather(&self, admin_key: Option<PathBuf>) -> Result<Facts> {
        let file = SessionFile::standard(&self.global.session)?;
        let state_dir = StateDir::standard()?;
        let (session, session_state) = match file.load() {
            Ok(state) => {
                let login = Login::LoggedIn(state.name().to_string(), state.expires().unix_ms());
                (login, Some(state))
            }
            Err(ClientError::NotLoggedIn) => (Login::LoggedOut, None),
            Err(error) => (Login::Refused(error.to_string()), None),
        };
        let state_path = state_dir.path().unwrap_or(Path::new(""));
        let mode = std::fs::metadata(state_path).ok().map(|it| it.permissions().mode());
        let from_session = session_state.as_ref().map(|state| state.server().to_owned());
        let server_list = self.global.server.clone().or(from_session);
        let addresses = server_list.iter().flat_map(|servers| servers.split(','));
        let mut servers: Vec<Server> = addresses
            .map(|address| Server { address: address.to_owned(), ..Server::default() })
            .collect();
        let status = self.probe_gateways(&mut servers, session_state).await;
        let now_ms = match &status {
            Some(Ok((_, at_ms))) => *at_ms,
            _ => now_ms(),
        };
        let session_accepted = match (&session, &status) {
            (Login::LoggedIn(..), Some(Ok(_))) => Some(self.try_session().await),
            _ => None,
        };
        let verified = match (&session_accepted, self.session()) {
            (Some(Ok(())), Ok(session)) => session.verification().await.ok(),
            _ => None,
        };
        let may_ask = match &admin_key {
            Some(_) => matches!(status, Some(Ok(_))),
            None => matches!(session_accepted, Some(Ok(()))),
        };
        let alerts = if may_ask { Some(active_critical(self, admin_key).await) } else { None };
        Ok(Facts {
            alerts: alerts.map(|found| found.map_err(|error| output::chain(&error))),
            verified,
            session_accepted,
            unreadable: unreadable(state_path),
            version: env!("CARGO_PKG_VERSION"),
            servers,
            status: status.map(|result| result.map(|(status, _)| status)),
            now_ms,
            session,
            memory: (file.path().display().to_string(), file.is_in_memory()),
            state: (state_path.display().to_string(), mode),
        })
    }

    async fn try_session(&self) -> Result<(), String> {
        let result = match self.session() {
            Ok(session) => session.usage().await.map(drop),
            Err(error) => Err(error),
        };
        result.map_err(|error| error.to_string())
    }

    /// Probes every gateway until a step fails, and fetches the cluster status.
    async fn probe_gateways(
        &self,
        servers: &mut Vec<Server>,
        session_state: Option<SessionState>,
    ) -> Option<Result<TimedStatus, String>> {
        *servers = for_each_concurrently(std::mem::take(servers), reach).await;
        if !servers.iter().any(Server::is_usable) {
            return None;
        }
        // Skip gateways with an untrusted certificate: requests to them would only be retried.
        let trust = self.known_trust(session_state.as_ref());
        if let Some(trust) = &trust {
            check_certificates(servers, trust).await;
            if !servers.iter().any(Server::is_usable) {
                return None;
            }
        }
        let pinned = match self.pinned(session_state).await {
            Ok(pinned) => pinned,
            Err(error) => {
                for server in servers.iter_mut().filter(|server| server.is_usable()) {
                    server.answered = Some(Err(error.to_string()));
                }
                return None;
            }
        };
        if trust.is_none() {
            let authorities = pinned.authorities.clone();
            let trust = Trust { authorities, server_name: pinned.server_name.clone() };
            check_certificates(servers, &trust).await;
        }
        let queries = for_each_concurrently(std::mem::take(servers), |server| {
            query_gateway(server, pinned.clone())
        });
        let mut result: Option<Result<TimedStatus, String>> = None;
        for (server, answer) in queries.await {
            servers.push(server);
            result = match (result, answer) {
                (Some(Ok(result)), _) => Some(Ok(result)),
                (_, Some(answer)) => Some(answer),
                (result, None) => result,
            };
        }
        result
    }

    /// The trust anchors, if they are known without contacting a server.
    fn known_trust(&self, session_state: Option<&SessionState>) -> Option<Trust> {
        let server_name = self.global.server_name.clone().unwrap_or_default();
        match (&self.global.server, &self.global.ca, session_state) {
            (None, _, Some(state)) => {
                let engine = Engine::from_session(state, StateDir::standard().ok()?).ok()?;
                let Pinned { authorities, server_name, .. } = engine.pinned().clone();
                Some(Trust { authorities, server_name })
            }
            (_, Some(file), _) => {
                let authorities = read_certificates(file).ok()?;
                let authorities = authorities.iter().map(|it| it.to_vec()).collect();
                Some(Trust { authorities, server_name })
            }
            _ => None,
        }
    }

    /// The expected cluster: the one given by `--server`, otherwise the session's.
    async fn pinned(&self, session_state: Option<SessionState>) -> Result<Pinned> {
        let from_session = |state: &SessionState| -> Result<Pinned> {
            Ok(Engine::from_session(state, StateDir::standard()?)?.pinned().clone())
        };
        let (server, mut state) = match (&self.global.server, session_state) {
            (None, Some(state)) => return from_session(&state),
            (Some(server), Some(state)) => (server, state),
            (_, None) => return Ok(self.engine().await?.pinned().clone()),
        };
        match self.engine().await {
            Ok(engine) => Ok(engine.pinned().clone()),
            // The gateway addresses may be new for a known cluster, so use the cluster identity pinned in the session.
            Err(_) if self.global.ca.is_none() => {
                state.reach(server, self.global.server_name.as_deref());
                from_session(&state)
            }
            Err(error) => Err(error),
        }
    }
}

impl Server {
    /// Whether the connection succeeded and the certificate was not rejected.
    fn is_usable(&self) -> bool {
        matches!(self.connected, Some(Ok(()))) && !matches!(self.certificate, Some(Err(_)))
    }
}

/// Runs `work` on all servers concurrently, so that their timeouts overlap.
async fn for_each_concurrently<T, F>(servers: Vec<Server>, work: impl Fn(Server) -> F) -> Vec<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let tasks: Vec<_> = servers.into_iter().map(|server| tokio::spawn(work(server))).collect();
    let mut done = Vec::new();
    for task in tasks {
        done.push(task.await.expect("probe tasks neither panic nor are cancelled"));
    }
    done
}

async fn reach(mut server: Server) -> Server {
    let found = with_timeout("name resolution", lookup_host(server.address.clone())).await;
    let found = found.map(Iterator::collect::<Vec<_>>).and_then(|found| {
        if found.is_empty() { Err("no addresses found".to_owned()) } else { Ok(found) }
    });
    server.resolved = Some(found.as_ref().map(|_| ()).map_err(Clone::clone));
    if let Ok(found) = found {
        let connected = with_timeout("connecting", TcpStream::connect(found.as_slice())).await;
        server.connected = Some(connected.map(drop));
    }
    server
}

async fn check_certificates(servers: &mut Vec<Server>, trust: &Trust) {
    let check = |mut server: Server| {
        let Trust { authorities, server_name } = trust.clone();
        async move {
            if server.is_usable() {
                let name =
                    if server_name.is_empty() { host_of(&server.address) } else { &server_name };
                let probe = probe_certificate(&server.address, name, &authorities, CONNECT_TIMEOUT);
                server.certificate = Some(probe.await);
            }
            server
        }
    };
    *servers = for_each_concurrently(std::mem::take(servers), check).await;
}

/// Verifies a gateway's cluster identity and fetches the status through it.
async fn query_gateway(
    mut server: Server,
    pinned: Pinned,
) -> (Server, Option<Result<TimedStatus, String>>) {
    if !server.is_usable() {
        return (server, None);
    }
    let cluster = pinned.cluster;
    let known_number = pinned.descriptor().map_or(0, |descriptor| descriptor.number);
    let gateway = match (Pinned { server: server.address.clone(), ..pinned }).gateway() {
        Ok(gateway) => gateway,
        Err(error) => {
            server.answered = Some(Err(error.to_string()));
            return (server, None);
        }
    };
    let answer = gateway.get_descriptor(None, GetDescriptorRequest { known_number }).await;
    let answered = match answer {
        Err(status) => Err(one_line(status.message()).into_owned()),
        Ok(answer) if belongs_to(&answer.descriptor, cluster) => Ok(answer.version),
        Ok(_) => Err("it belongs to a different cluster".to_owned()),
    };
    let is_expected = answered.is_ok();
    server.answered = Some(answered);
    if !is_expected {
        return (server, None);
    }
    let result = status_of(&gateway).await;
    server.process = result.as_ref().ok().and_then(|(status, _)| status.gateway);
    (server, Some(result))
}

fn belongs_to(descriptor: &[u8], cluster: ClusterId) -> bool {
    let signed = decode::<SignedDescriptor>("cluster descriptor", descriptor);
    signed.is_ok_and(|signed| signed.verify_first(Some(cluster)).is_ok())
}

/// Fetches the cluster status, waiting for storage nodes to report to a new leader. An earlier status could show a
/// failed node as healthy.
async fn status_of(gateway: &GatewayTransport) -> Result<TimedStatus, String> {
    let started = Instant::now();
    loop {
        let status = gateway.get_status(None, GetStatusRequest {}).await;
        let status = status.map_err(|status| one_line(status.message()).into_owned())?;
        if health::unreported_nodes(&status).is_empty() || started.elapsed() > HEARTBEAT_WAIT {
            return Ok((status, now_ms()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The first path under `folder` that cannot be read for lack of permission.
fn unreadable(folder: &Path) -> Option<String> {
    let is_denied = |error: &std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
    let mut pending = vec![folder.to_owned()];
    while let Some(path) = pending.pop() {
        let opened = match std::fs::metadata(&path) {
            Ok(found) if found.is_dir() => std::fs::read_dir(&path).map(|names| {
                pending.extend(names.flatten().take(ENTRIES_CHECKED_MAX).map(|name| name.path()));
            }),
            Ok(_) => std::fs::File::open(&path).map(drop),
            Err(error) => Err(error),
        };
        if opened.is_err_and(|error| is_denied(&error)) {
            return Some(path.display().to_string());
        }
    }
    None
}

async fn with_timeout<T>(
    what: &str,
    work: impl Future<Output = std::io::Result<T>>,
) -> Result<T, String> {
    match tokio::time::timeout(CONNECT_TIMEOUT, work).await {
        Ok(done) => done.map_err(|error| error.to_string()),
        Err(_) => Err(format!("{what} timed out after {} s", CONNECT_TIMEOUT.as_secs())),
    }
}
