//! Caller attribution: the original client address, user agent and trace of a call.
//!
//! A server propagates them to downstream calls in the headers `coffer-caller`, `coffer-program` and `traceparent`. The
//! first two are trusted only from gateways and metadata members, authenticated by certificate.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue, Request};
use ipnet::IpNet;

use crate::grpc::server::ConnectionInfo;
use crate::observe::audit::Note;
use crate::observe::trace::{self, TraceId};

/// Carries the original caller's address.
const CALLER_HEADER: &str = "coffer-caller";
/// Carries the original caller's user agent.
const PROGRAM_HEADER: &str = "coffer-program";
/// The chain of addresses recorded by HTTP proxies.
const FORWARDED_FOR: &str = "x-forwarded-for";
/// The roles whose caller headers are trusted.
const TRUSTED_ROLES: [&str; 2] = ["gateway", "metadata"];
/// Longer user agents are truncated.
const PROGRAM_CHARS_MAX: usize = 64;

tokio::task_local! {
    static CALLER: Caller;
}

/// The original caller of a request, and its trace.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The original client's address; `None` if the connection is unknown.
    pub(crate) address: Option<IpAddr>,
    /// Whether `address` is the remote end of the connection.
    pub(crate) is_direct: bool,
    /// The client's user agent.
    pub(crate) program: Option<Arc<str>>,
    pub(crate) trace: TraceId,
    /// The call's audit log annotations.
    pub(crate) note: Note,
}

impl Caller {
    /// Identifies the caller of a request. `proxies` are the networks whose `x-forwarded-for` is trusted; `exported` is
    /// the trace of the call's span, if it has one.
    pub(crate) fn of<B>(
        request: &Request<B>,
        proxies: &[Network],
        exported: Option<TraceId>,
    ) -> Self {
        let headers = request.headers();
        let connection = request.extensions().get::<ConnectionInfo>();
        let role =
            connection.and_then(ConnectionInfo::peer).map(crate::tls::process_id::ProcessId::role);
        let is_trusted = role.is_some_and(|role| TRUSTED_ROLES.contains(&role));
        let direct = connection.and_then(ConnectionInfo::remote_addr);
        let direct = direct.map(|direct| direct.ip().to_canonical());
        let forwarded = forwarded_caller(headers).filter(|_| is_trusted);
        let is_direct = forwarded.is_none();
        let address = forwarded.or_else(|| Some(resolve_forwarded_for(direct?, headers, proxies)));
        let is_direct = is_direct && address == direct;
        let program = headers.get(PROGRAM_HEADER).filter(|_| is_trusted);
        let program = program.or_else(|| headers.get(USER_AGENT)).map(program_name);
        let trace = exported.or_else(|| trace::named(headers)).unwrap_or_else(trace::new_id);
        Self { address, is_direct, program, trace, note: Note::default() }
    }

    /// Runs `work` with this as the current caller.
    pub(crate) async fn scope<T>(self, work: impl Future<Output = T>) -> T {
        CALLER.scope(self, work).await
    }
}

/// Truncates a user agent and drops unprintable characters.
fn program_name(header: &HeaderValue) -> Arc<str> {
    let printable = header.as_bytes().iter().filter(|byte| (b' '..=b'~').contains(byte));
    printable.take(PROGRAM_CHARS_MAX).map(|byte| char::from(*byte)).collect::<String>().into()
}

/// The original address of a request, if known.
pub fn caller_of<T>(request: &tonic::Request<T>) -> Option<IpAddr> {
    request.extensions().get::<Caller>()?.address
}

/// The key for per-caller limits: an IPv4 address, or the /64 of an IPv6 address.
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(it) => IpAddr::V6(Ipv6Addr::from_bits(it.to_bits() & (u128::MAX << 64))),
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// The current caller, if any, captured for work on another task.
#[derive(Debug, Default)]
pub struct CapturedCaller(Option<Caller>);

impl CapturedCaller {
    pub fn current() -> Self {
        Self(CALLER.try_with(Caller::clone).ok())
    }

    /// Runs `work`, and attributes the calls that it makes to this caller.
    pub async fn scope<T>(self, work: impl Future<Output = T>) -> T {
        match self.0 {
            Some(caller) => caller.scope(work).await,
            None => work.await,
        }
    }
}

/// Attributes work that is about to be spawned to the current caller.
pub fn with_current_caller<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    CapturedCaller::current().scope(work)
}

/// Marks the current call as rejected by another server, which writes the audit event.
pub fn mark_rejected_downstream() {
    // Outside a call there is no event to mark.
    let _ = CALLER.try_with(|caller| caller.note.decided_elsewhere());
}

/// Adds the current caller and trace to the headers of a downstream call.
pub(crate) fn propagate(headers: &mut HeaderMap) {
    let caller = CALLER.try_with(Caller::clone).ok();
    trace::propagate(headers, caller.as_ref().map(|caller| caller.trace));
    let Some(caller) = caller else { return };
    let address = caller.address.map(|address| HeaderValue::from_str(&address.to_string()));
    if let Some(Ok(address)) = address {
        headers.insert(CALLER_HEADER, address);
    }
    if let Some(Ok(program)) = caller.program.map(|program| HeaderValue::from_str(&program)) {
        headers.insert(PROGRAM_HEADER, program);
    }
}

fn forwarded_caller(headers: &HeaderMap) -> Option<IpAddr> {
    parse(headers.get(CALLER_HEADER)?.to_str().ok()?)
}

/// The last forwarded address that is not a trusted proxy. Earlier entries could be forged by the caller.
fn resolve_forwarded_for(direct: IpAddr, headers: &HeaderMap, proxies: &[Network]) -> IpAddr {
    let is_proxy = |address: &IpAddr| proxies.iter().any(|network| network.contains(*address));
    let mut caller = direct;
    let lines: Vec<_> = headers.get_all(FORWARDED_FOR).iter().collect();
    let forwarded = lines.iter().rev().flat_map(|line| line.to_str().unwrap_or("").rsplit(','));
    for text in forwarded {
        if !is_proxy(&caller) {
            break;
        }
        match parse(text) {
            Some(address) => caller = address,
            None => break,
        }
    }
    caller
}

fn parse(text: &str) -> Option<IpAddr> {
    text.trim().parse::<IpAddr>().ok().map(|address| address.to_canonical())
}

/// A CIDR range, such as `10.0.0.0/8`. A bare address is a range of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Network(IpNet);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid network: expected an IP address or a CIDR range, such as 10.0.0.0/8")]
pub struct InvalidNetwork;

impl Network {
    /// The network of `address` with a prefix of `bits`, capped at the address length.
    pub fn of(address: IpAddr, bits: u8) -> Self {
        let host = IpNet::from(address.to_canonical());
        Self(IpNet::new(host.addr(), bits).map_or(host, |network| network.trunc()))
    }

    /// The network that one site typically uses: an IPv4 /24 or an IPv6 /48.
    pub fn around(address: IpAddr) -> Self {
        let address = address.to_canonical();
        Self::of(address, if address.is_ipv4() { 24 } else { 48 })
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Network {
    type Err = InvalidNetwork;

    fn from_str(text: &str) -> Result<Self, InvalidNetwork> {
        let (address, bits) = text
            .trim()
            .split_once('/')
            .map_or((text, None), |(address, bits)| (address, Some(bits)));
        let address: IpAddr = address.trim().parse().map_err(|_| InvalidNetwork)?;
        let bits_max = IpNet::from(address).max_prefix_len();
        let bits = match bits {
            Some(bits) => {
                bits.parse().ok().filter(|bits| *bits <= bits_max).ok_or(InvalidNetwork)?
            }
            None => bits_max,
        };
        Ok(Self::of(address, bits))
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn network_parses_and_matches_addresses() {
        let network = |text: &str| text.parse::<Network>().unwrap();
        assert_eq!(network("10.1.2.3/8").to_string(), "10.0.0.0/8");
        assert_eq!(network("::1").to_string(), "::1/128");
        for (text, address, expected) in [
            ("10.0.0.0/8", "10.200.0.1", true),
            ("10.0.0.0/8", "::ffff:10.0.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("0.0.0.0/0", "11.0.0.1", true),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("2001:db8::/32", "2001:db8:1::1", true),
            ("192.0.2.7", "192.0.2.8", false),
        ] {
            assert_eq!(
                network(text).contains(address.parse().unwrap()),
                expected,
                "{text} {address}"
            );
        }
        for text in ["", "10.0.0.0/33", "10.0.0/8", "::/129", "host/8", "10.0.0.0/-1"] {
            assert_eq!(text.parse::<Network>(), Err(InvalidNetwork), "{text}");
        }
    }

    #[test]
    fn user_agent_is_sanitised_and_truncated() {
        let header = HeaderValue::from_bytes(&[b"a\tb\xff", &[b'c'; 100][..]].concat()).unwrap();
        assert_eq!(&*program_name(&header), format!("ab{}", "c".repeat(62)));
    }

    #[test]
    fn forwarded_for_is_trusted_only_from_proxies() {
        let proxies: Vec<Network> = vec!["10.0.0.0/8".parse().unwrap()];
        for (direct, forwarded, expected) in [
            ("192.0.2.1", "198.51.100.1", "192.0.2.1"),
            ("10.0.0.1", "198.51.100.1", "198.51.100.1"),
            // Entries that the caller supplied come first and are ignored.
            ("10.0.0.1", "127.0.0.1, 198.51.100.1", "198.51.100.1"),
            ("10.0.0.1", "127.0.0.1, 198.51.100.1, 10.0.0.2", "198.51.100.1"),
            ("10.0.0.1", "198.51.100.1, somebody", "10.0.0.1"),
            ("10.0.0.1", "", "10.0.0.1"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(FORWARDED_FOR, forwarded.parse().unwrap());
            let caller = resolve_forwarded_for(direct.parse().unwrap(), &headers, &proxies);
            assert_eq!(caller.to_string(), expected, "{direct} {forwarded}");
        }
    }
}
