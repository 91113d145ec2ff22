//! The gateway's configuration file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use coffer_service::config::{ConfigError, Reader, read};
use coffer_service::grpc::caller::Network;
use coffer_service::grpc::moved::Moved;
use coffer_service::grpc::server::Origin;
use coffer_service::tls::TlsFiles;

/// The expected format of `web_origins`, for error messages.
const WEB_ORIGINS: &str =
    "a list of origins, such as [\"https://files.example.org\"], without a path or a default port";

#[derive(Clone, Debug)]
pub struct Config {
    /// `listen`: Accepts client connections.
    pub listen: SocketAddr,
    /// `descriptor`: The first signed cluster descriptor.
    pub descriptor: PathBuf,
    /// `successors`: Later descriptors. Needed if the first one's members are gone.
    pub successors: Option<PathBuf>,
    /// `moved`: Metadata members whose address has changed, as `OLD=NEW` pairs of `host:port`.
    pub moved: Moved,
    /// `restored_member`: Address of a restored metadata member that no known descriptor lists. No other member is used until it is accepted.
    pub restored_member: Option<String>,
    /// `fallback_members`: Addresses of members that join `restored_member` later. Needed if the gateway starts while that one is down.
    pub fallback_members: Vec<String>,

    /// `tls.ca`: Trusted CA certificates (PEM).
    ///
    /// `tls.certificate`: This server's certificate (PEM).
    ///
    /// `tls.key`: Its private key (PEM).
    pub tls: TlsFiles,
    /// `in_flight_bytes`: Limit on chunk data in flight.
    pub in_flight_bytes: u64,
    /// `health_listen`: Serves health and metrics, without TLS.
    pub health_listen: Option<SocketAddr>,
    /// `audit_log`: Local audit log file.
    pub audit_log: Option<PathBuf>,
    /// `trusted_proxies`: Networks (CIDR) of HTTP proxies whose `x-forwarded-for` header is trusted.
    pub trusted_proxies: Vec<Network>,
    /// `web_origins`: Browser origins allowed to use gRPC-Web. The console needs no entry.
    pub web_origins: Vec<Origin>,
    /// `console`: Serves the web console to users in gateway custody.
    pub console: bool,
    /// `announce`: Address to announce on the local network by multicast DNS.
    pub announce: Option<String>,
}

/// Reads the configuration from a file and the environment (`COFFER_GATEWAY__…`).
pub fn read_config(file: Option<&Path>) -> Result<Config, ConfigError> {
    read(file, "COFFER_GATEWAY", |reader: &Reader<'_>| Config {
        listen: reader.socket_addr("listen"),
        descriptor: reader.path("descriptor"),
        successors: reader.optional_path("successors"),
        moved: Moved::read(reader),
        restored_member: reader.optional_host_port("restored_member"),
        fallback_members: reader.list_of_host_ports("fallback_members"),
        tls: reader.table("tls", |tls| TlsFiles {
            ca: tls.path("ca"),
            certificate: tls.path("certificate"),
            key: tls.path("key"),
        }),
        in_flight_bytes: reader.bytes_size("in_flight_bytes", 8 << 20..=8 << 30, 96 << 20),
        health_listen: reader.optional_parsed("health_listen", "an IP address and a port"),
        audit_log: reader.optional_path("audit_log"),
        trusted_proxies: reader
            .list_of_parsed("trusted_proxies", "a list of networks, such as [\"10.0.0.0/8\"]"),
        web_origins: reader.list_of_parsed("web_origins", WEB_ORIGINS),
        console: reader.bool_or("console", false),
        announce: reader.optional_host_port("announce"),
    })
}
