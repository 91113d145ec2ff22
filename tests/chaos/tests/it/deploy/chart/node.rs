//! A simulated Kubernetes node: a network namespace with a bridge, a DNS server and a Service proxy.
//!
//! All namespaces are anonymous and held by processes, so nothing is left behind however the test ends.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coffer_chaos::wait_for;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use parking_lot::{Mutex, MutexGuard};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Runtime;

use super::rendered::NAMESPACE;

/// The bridge's address, where the DNS server listens.
pub(crate) const HOST: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// The address of the Kubernetes API.
pub(crate) const API: Ipv4Addr = Ipv4Addr::new(10, 77, 255, 1);
pub(crate) const DOMAIN: &str = "cluster.local";
/// How long a Service still routes to a terminating pod, because endpoint updates take time to reach all nodes.
const ENDPOINT_PROPAGATION_DELAY: Duration = Duration::from_secs(2);

/// The interval between test connections to a terminating pod.
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Node {
    holder: Child,
    pub(crate) runtime: Runtime,
    book: Arc<Mutex<Registry>>,
}

/// The pods and Services known to DNS and the proxy.
#[derive(Default)]
struct Registry {
    pods: BTreeMap<String, Entry>,
    services: BTreeMap<String, ServiceEntry>,
    /// Failed checks, which [`Node::check`] reports.
    faults: Vec<String>,
}

/// A pod's network identity and readiness.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) address: Ipv4Addr,
    pub(crate) labels: BTreeMap<String, String>,
    /// The headless Service under which the pod has a DNS name.
    pub(crate) subdomain: Option<String>,
    pub(crate) ports: BTreeMap<String, u16>,
    pub(crate) ready: bool,
    pub(crate) stopping: Option<Instant>,
}

#[derive(Clone)]
struct ServiceEntry {
    /// `None` for a headless Service.
    address: Option<Ipv4Addr>,
    selector: BTreeMap<String, String>,
    publish_not_ready: bool,
}

impl ServiceEntry {
    fn selects(&self, pod: &Entry) -> bool {
        self.selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
    }

    /// Whether the pod has a DNS record under this Service.
    fn publishes(&self, pod: &Entry) -> bool {
        self.selects(pod) && (self.publish_not_ready || pod.ready && pod.stopping.is_none())
    }

    fn routes_to(&self, pod: &Entry) -> bool {
        let is_routable =
            pod.stopping.is_none_or(|since| since.elapsed() < ENDPOINT_PROPAGATION_DELAY);
        self.selects(pod) && (self.publish_not_ready || pod.ready) && is_routable
    }
}

impl Node {
    /// Creates the network namespace and moves this thread into it. Later threads and processes inherit it.
    pub(crate) fn start() -> Result<Self> {
        let holder = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "unshare", "--net", "sleep", "infinity"])
            .stdin(Stdio::null())
            .spawn()
            .context("cannot make a network namespace")?;
        let (own_namespace, holder_namespace) =
            ("/proc/thread-self/ns/net", format!("/proc/{}/ns/net", holder.id()));
        let host_namespace = fs::read_link(own_namespace)?;
        wait_for("a network namespace", || {
            Ok(fs::read_link(&holder_namespace).is_ok_and(|it| it != host_namespace).then_some(()))
        })?;
        move_into_link_name_space(
            File::open(&holder_namespace)?.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?;
        ensure!(
            fs::read_link(own_namespace)? != host_namespace,
            "this thread is still in the machine's network"
        );
        ip("link set lo up")?;
        ip("link add bridge type bridge")?;
        ip(&format!("address add {HOST}/16 dev bridge"))?;
        ip(&format!("address add {API}/32 dev bridge"))?;
        ip("link set bridge up")?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let book = Arc::<Mutex<Registry>>::default();
        let socket = runtime.block_on(UdpSocket::bind((HOST, 53)))?;
        runtime.spawn(serve_dns(socket, Arc::clone(&book)));
        Ok(Self { holder, runtime, book })
    }

    /// The PID of the process that holds the namespace.
    pub(crate) fn holder(&self) -> u32 {
        self.holder.id()
    }

    pub(crate) fn set_pod(&self, name: &str, entry: Entry) {
        book(&self.book).pods.insert(name.to_owned(), entry);
    }

    pub(crate) fn remove_pod(&self, name: &str) {
        book(&self.book).pods.remove(name);
    }

    /// Checks in the background that a terminating pod accepts connections while Services may still route to it.
    pub(crate) fn expect_still_served(&self, name: &str, pod: &Entry) {
        let book = book(&self.book);
        // Services that publish pods before they are ready make no such guarantee.
        let mut routing = book.services.values().filter(|it| it.address.is_some());
        if pod.ready && routing.any(|it| !it.publish_not_ready && it.selects(pod)) {
            self.runtime.spawn(check_still_accepting(
                name.to_owned(),
                pod.clone(),
                Arc::clone(&self.book),
            ));
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        match book(&self.book).faults.first() {
            Some(fault) => bail!("{fault}"),
            None => Ok(()),
        }
    }

    /// The address of a Service that is not headless.
    pub(crate) fn service(&self, name: &str) -> Option<Ipv4Addr> {
        book(&self.book).services.get(name).and_then(|service| service.address)
    }

    /// Creates or updates a Service.
    pub(crate) fn apply_service(&self, service: &Service) -> Result<()> {
        let name = service.metadata.name.clone().context("a Service has a name")?;
        let spec = service.spec.as_ref().context("a Service has a spec")?;
        let headless = spec.cluster_ip.as_deref() == Some("None");
        let known = book(&self.book).services.get(&name).map(|known| known.address);
        let address = match known {
            Some(address) => address,
            None if headless => None,
            None => {
                let count = u8::try_from(book(&self.book).services.len())?;
                let address = Ipv4Addr::new(10, 77, 255, 10 + count);
                ip(&format!("address add {address}/32 dev bridge"))?;
                Some(address)
            }
        };
        let service_entry = ServiceEntry {
            address,
            selector: spec.selector.clone().unwrap_or_default(),
            publish_not_ready: spec.publish_not_ready_addresses == Some(true),
        };
        book(&self.book).services.insert(name.clone(), service_entry);
        if let (Some(address), None) = (address, known) {
            for port in spec.ports.iter().flatten() {
                let listen_address = SocketAddr::from((address, u16::try_from(port.port)?));
                let target = port.target_port.clone().unwrap_or(IntOrString::Int(port.port));
                let listener = self.runtime.block_on(TcpListener::bind(listen_address))?;
                let book = Arc::clone(&self.book);
                self.runtime.spawn(proxy_service(listener, name.clone(), target, book));
            }
        }
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

fn book(book: &Mutex<Registry>) -> MutexGuard<'_, Registry> {
    book.lock()
}

fn ip(args: &str) -> Result<()> {
    let output = Command::new("ip").args(args.split(' ')).output().context("cannot run ip")?;
    ensure!(output.status.success(), "ip {args}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Keeps connecting to all ports of a terminating pod until the endpoint update has propagated.
async fn check_still_accepting(name: String, pod: Entry, pods: Arc<Mutex<Registry>>) {
    let began = Instant::now();
    while began.elapsed() < ENDPOINT_PROPAGATION_DELAY {
        for port in pod.ports.values() {
            if let Err(error) = TcpStream::connect((pod.address, *port)).await {
                let when = began.elapsed();
                let fault = format!(
                    "{name} rejects connections to port {port} {when:.1?} after it was told to stop, and not all \
                     nodes know yet: {error}"
                );
                book(&pods).faults.push(fault);
                return;
            }
        }
        tokio::time::sleep(CONNECT_INTERVAL).await;
    }
}

/// Proxies connections from a Service's address to its pods, round-robin.
async fn proxy_service(
    listener: TcpListener,
    name: String,
    target: IntOrString,
    pods: Arc<Mutex<Registry>>,
) {
    let next_backend = AtomicUsize::new(0);
    while let Ok((mut from, _)) = listener.accept().await {
        let backends: Vec<SocketAddr> = {
            let book = book(&pods);
            let Some(service) = book.services.get(&name) else { continue };
            book.pods
                .values()
                .filter(|pod| service.routes_to(pod))
                .filter_map(|pod| {
                    let port = match &target {
                        IntOrString::Int(port) => u16::try_from(*port).ok(),
                        IntOrString::String(port) => pod.ports.get(port).copied(),
                    };
                    Some(SocketAddr::from((pod.address, port?)))
                })
                .collect()
        };
        if backends.is_empty() {
            continue;
        }
        let backend = backends[next_backend.fetch_add(1, Ordering::Relaxed) % backends.len()];
        tokio::spawn(async move {
            let mut to = TcpStream::connect(backend).await?;
            tokio::io::copy_bidirectional(&mut from, &mut to).await
        });
    }
}

/// A minimal DNS server (RFC 1035) for the A records of Services and pods.
async fn serve_dns(socket: UdpSocket, names: Arc<Mutex<Registry>>) {
    let mut query = [0; 512];
    while let Ok((length, from)) = socket.recv_from(&mut query).await {
        let answer = answer(&query[..length], &book(&names));
        if let Some(answer) = answer {
            // The resolver retries if the response is lost.
            let _ = socket.send_to(&answer, from).await;
        }
    }
}

const HEADER_BYTES: usize = 12;
const TYPE_A: u16 = 1;
const NO_SUCH_NAME: u8 = 3;

fn answer(query: &[u8], book: &Registry) -> Option<Vec<u8>> {
    let (mut offset, mut labels) = (HEADER_BYTES, Vec::new());
    loop {
        let length = usize::from(*query.get(offset)?);
        offset += 1;
        if length == 0 {
            break;
        }
        labels.push(std::str::from_utf8(query.get(offset..offset + length)?).ok()?.to_lowercase());
        offset += length;
    }
    let query_type = u16::from_be_bytes(query.get(offset..offset + 2)?.try_into().ok()?);
    let end = offset + 4;
    let found = addresses(&labels.join("."), book);
    let records: &[Ipv4Addr] =
        if query_type == TYPE_A { found.as_deref().unwrap_or(&[]) } else { &[] };
    let mut answer = query.get(..end)?.to_vec();
    // Flags: response, authoritative, recursion desired and available.
    answer[2..4].copy_from_slice(&[0x85, 0x80 | if found.is_some() { 0 } else { NO_SUCH_NAME }]);
    answer[4..HEADER_BYTES].copy_from_slice(&[
        0,
        1,
        0,
        u8::try_from(records.len()).ok()?,
        0,
        0,
        0,
        0,
    ]);
    for address in records {
        // Pointer to the query name, type A, class IN, TTL 5 s, length 4.
        answer.extend([0xc0, 0x0c, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4]);
        answer.extend(address.octets());
    }
    Some(answer)
}

/// Resolves a name; `None` means NXDOMAIN.
fn addresses(name: &str, book: &Registry) -> Option<Vec<Ipv4Addr>> {
    let name = name.strip_suffix(&format!(".svc.{DOMAIN}"))?;
    if name == "kubernetes.default" {
        return Some(vec![API]);
    }
    let name = name.strip_suffix(&format!(".{NAMESPACE}"))?;
    if let Some((pod, service)) = name.split_once('.') {
        let service_entry = book.services.get(service).filter(|it| it.address.is_none())?;
        let entry = book.pods.get(pod).filter(|it| it.subdomain.as_deref() == Some(service))?;
        return service_entry.publishes(entry).then(|| vec![entry.address]);
    }
    let service = book.services.get(name)?;
    if let Some(address) = service.address {
        return Some(vec![address]);
    }
    let published = book.pods.values().filter(|pod| service.publishes(pod));
    Some(published.map(|pod| pod.address).collect())
}
