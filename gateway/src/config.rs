//! The gateway's configuration file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use coffer_service::config::{ConfigError, Reader, read};
use coffer_service::grpc::caller::Network;
use coffer_service::grpc::moved::Moved;
use coffer_service::grpc::server::Origin;
use coffer_service::tls::TlsFiles;

/// What the pages that may call are named by.
const WEB_ORIGINS: &str = "a list of origins as browsers say them, such as [\"https://files.example.org\"]: \
                           without a path, and with a port only where it is not the usual one";

/// What a gateway reads at its start.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where clients connect.
    pub listen: SocketAddr,
    /// The signed cluster descriptor.
    pub descriptor: PathBuf,
    /// The file of the descriptors after the first, where the members of the first one may be gone; left out: there
    /// are none.
    pub successors: Option<PathBuf>,
    /// Where members are now that the descriptor in force names at former addresses.
    pub moved: Moved,
    /// Certificate and key, and the cluster's authority.
    pub tls: TlsFiles,
    /// How many chunk bytes may be under way at a time; left out: 96 MiB.
    pub in_flight_bytes: u64,
    /// Where health and metrics, and nothing else, are served without TLS; left out: nowhere.
    pub health_listen: Option<SocketAddr>,
    /// The file of the audit log; left out: none is written.
    pub audit_log: Option<PathBuf>,
    /// Proxies for HTTP before the gateway, whose `x-forwarded-for` says where a request came from.
    pub trusted_proxies: Vec<Network>,
    /// Pages that browsers let call this gateway, by gRPC-Web; none: it serves gRPC alone.
    pub web_origins: Vec<Origin>,
    /// Where clients on the local network find this gateway, which is announced there; left out: it is not.
    pub announce: Option<String>,
}

/// Reads the configuration from a file and the environment (`COFFER_GATEWAY__…`).
pub fn read_config(file: Option<&Path>) -> Result<Config, ConfigError> {
    read(file, "COFFER_GATEWAY", |reader: &Reader<'_>| Config {
        listen: reader.socket_addr("listen"),
        descriptor: reader.path("descriptor"),
        successors: reader.optional_path("successors"),
        moved: Moved::read(reader),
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
        announce: reader.optional_host_port("announce"),
    })
}
