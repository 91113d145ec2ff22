//! Configuration of the authority and of the servers that enrol with it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coffer_service::config::{ConfigError, Reader, read};
use coffer_service::tls::TlsFiles;
use coffer_service::tls::ca::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};

use crate::names::AllowedNames;

pub(crate) const TLS_DIR: &str = "tls";
const DAY_MS: u64 = 86_400_000;
/// Valid range of `replace_after`; matches the CLI's range for the replacement policy.
const REPLACE_AFTER_MS: std::ops::RangeInclusive<u64> = 5_000..=30 * DAY_MS;

#[derive(Clone, Debug)]
pub struct Config {
    /// `listen`: Accepts enrolment requests.
    pub listen: SocketAddr,
    /// `health_listen`: Serves health and metrics, without TLS.
    pub health_listen: Option<SocketAddr>,
    /// `data_dir`: Data directory.
    pub data_dir: PathBuf,
    /// `audit_log`: Local audit log file.
    pub audit_log: Option<PathBuf>,
    /// `ca`: Trusted CA certificates (PEM). The first goes into the first descriptor.
    pub ca: PathBuf,
    /// `issuer`: The issuing certificate and its chain (PEM).
    pub issuer: PathBuf,
    /// `key`: The issuing certificate's private key (PEM).
    pub key: PathBuf,
    /// `join_token_file`: The token that servers need to enrol.
    pub join_token_file: PathBuf,
    /// `administrator`: Administrator key directory. Needed until bootstrap completes, and for `admit`.
    pub administrator: Option<PathBuf>,
    /// `names`: The authority's own host names.
    pub names: Vec<String>,
    /// `members`: Addresses of the 1, 3, 5 or 7 initial metadata members.
    pub members: Vec<String>,
    /// `nodes`: Addresses of the storage nodes; at least 2. Those added after bootstrap need `admit`.
    pub nodes: Vec<String>,
    /// `open_registration`: Allow registration without an invite. Applies only at bootstrap.
    pub open_registration: bool,
    /// `replace_after`: Allow replacing a server that has been unreachable this long. Applies only at bootstrap.
    pub replace_after: Option<Duration>,
    /// `certificate_life`: Validity of issued certificates.
    pub certificate_life: Duration,
    /// `names_of.metadata`: Host names that metadata members may request.
    ///
    /// `names_of.storage`: Host names that storage nodes may request.
    ///
    /// `names_of.gateway`: Host names that gateways may request. In all three lists, a label may be `*`.
    pub names_of: AllowedNames,
    /// `admit.gateway`: A gateway's address. If set, the authority adds a storage node that waits at a new address in `nodes`.
    ///
    /// `admit.weight`: The relative share of the data for such a node.
    pub admit: Option<Admit>,
}

/// How storage nodes are added after bootstrap.
#[derive(Clone, Debug)]
pub struct Admit {
    /// The gateway to which the signed descriptor and layout are submitted.
    pub gateway: String,
    pub weight: u32,
}

/// Configuration of a server that enrols with the authority.
#[derive(Clone, Debug)]
pub struct EnrolConfig {
    /// `authority`: The authority's address.
    pub authority: String,
    /// `ca`: CA certificates to trust until the authority sends others (PEM).
    pub ca: PathBuf,
    /// `join_token_file`: The join token.
    pub join_token_file: PathBuf,
    /// `dir`: Where to write the descriptor, the layout and `tls/`.
    pub dir: PathBuf,
    /// `names`: Host names for this server's certificate.
    pub names: Vec<String>,
    /// `address`: This server's `host:port`. Omit for a gateway.
    pub address: String,
    /// `zone`: A storage node's failure domain.
    pub zone: String,
    /// `weight`: A storage node's relative share of the data.
    pub weight: u32,
}

/// Reads the authority's configuration from a file and the environment.
pub fn read_config(file: Option<&Path>) -> Result<Config, ConfigError> {
    read(file, "COFFER_AUTHORITY", Config::read)
}

/// Reads the enrolment configuration from a file and the environment.
pub fn read_enrol_config(file: &Path) -> Result<EnrolConfig, ConfigError> {
    read(Some(file), "COFFER_ENROL", EnrolConfig::read)
}

impl Config {
    pub(crate) fn own_tls_files(&self) -> TlsFiles {
        let dir = self.data_dir.join(TLS_DIR);
        TlsFiles {
            ca: dir.join(CA_FILE),
            certificate: dir.join(CERTIFICATE_FILE),
            key: dir.join(KEY_FILE),
        }
    }

    fn read(reader: &Reader<'_>) -> Self {
        let patterns = "a list of host names, in which a label may be *";
        let replace_after = reader
            .has("replace_after")
            .then(|| reader.duration_ms("replace_after", REPLACE_AFTER_MS, 600_000));
        let config = Self {
            listen: reader.socket_addr("listen"),
            health_listen: reader.optional_parsed("health_listen", "an IP address and a port"),
            data_dir: reader.path("data_dir"),
            audit_log: reader.optional_path("audit_log"),
            ca: reader.path("ca"),
            issuer: reader.path("issuer"),
            key: reader.path("key"),
            join_token_file: reader.path("join_token_file"),
            administrator: reader.optional_path("administrator"),
            names: reader.list_of_strings("names"),
            members: reader.list_of_host_ports("members"),
            nodes: reader.list_of_host_ports("nodes"),
            open_registration: reader.bool_or("open_registration", false),
            replace_after,
            certificate_life: reader.duration_ms(
                "certificate_life",
                20_000..=365 * DAY_MS,
                30 * DAY_MS,
            ),
            names_of: reader.table("names_of", |names_of| AllowedNames {
                member: names_of.list_of_parsed("metadata", patterns),
                node: names_of.list_of_parsed("storage", patterns),
                gateway: names_of.list_of_parsed("gateway", patterns),
            }),
            admit: reader.optional_table("admit", |admit| Admit {
                gateway: admit.host_port("gateway"),
                weight: u32::try_from(admit.u64_in("weight", 1..=1_000_000, 1)).unwrap_or(1),
            }),
        };
        if config.names.is_empty() {
            reader.fault("names", "the host names of the authority");
        }
        if !matches!(config.members.len(), 1 | 3 | 5 | 7) {
            reader.fault("members", "the addresses of 1, 3, 5 or 7 initial metadata members");
        }
        if config.nodes.len() < 2 {
            reader.fault(
                "nodes",
                "the addresses of at least 2 initial storage nodes, because every chunk is stored on two",
            );
        }
        config
    }
}

impl EnrolConfig {
    fn read(reader: &Reader<'_>) -> Self {
        let weight = reader.u64_in("weight", 1..=1_000_000, 1);
        Self {
            authority: reader.host_port("authority"),
            ca: reader.path("ca"),
            join_token_file: reader.path("join_token_file"),
            dir: reader.path("dir"),
            names: reader.list_of_strings("names"),
            address: reader.string_or_empty("address"),
            zone: reader.string_or_empty("zone"),
            weight: u32::try_from(weight).unwrap_or(1),
        }
    }
}

#[cfg(test)]
mod tests {

    use coffer_model::enrolment::Applicant;
    use coffer_service::config::parse;

    use super::*;

    const MINIMAL_CONFIG: &str = r#"
listen = "[::]:7423"
data_dir = "data"
ca = "ca.pem"
issuer = "ca.pem"
key = "ca.key"
join_token_file = "token"
names = ["authority"]
members = ["m-0:7421"]
nodes = ["n-0:7422", "n-1:7422"]
"#;

    fn parsed(text: &str) -> Result<Config, ConfigError> {
        parse(text, [], "COFFER_AUTHORITY", Config::read)
    }

    #[test]
    fn omitted_settings_use_defaults() {
        let config = parsed(MINIMAL_CONFIG).unwrap();
        assert_eq!(config.replace_after, None);
        assert_eq!(config.certificate_life, Duration::from_secs(30 * 86_400));
        assert!(!config.open_registration);
        let config = parsed(&format!("replace_after = \"10m\"\n{MINIMAL_CONFIG}")).unwrap();
        assert_eq!(config.replace_after, Some(Duration::from_secs(600)));
    }

    /// Lets the compose file add host names without a second configuration file.
    #[test]
    fn names_come_from_the_environment() {
        let variable = ("COFFER_AUTHORITY__NAMES_OF__GATEWAY", "localhost,files.example.org");
        let variables = [(variable.0.to_owned(), variable.1.to_owned())];
        let text = format!("{MINIMAL_CONFIG}[names_of]\nstorage = [\"n-0\"]\n");
        let config = parse(&text, variables, "COFFER_AUTHORITY", Config::read).unwrap();
        assert!(config.names_of.allow(Applicant::Gateway, "files.example.org"));
        assert!(config.names_of.allow(Applicant::Node, "n-0"));
    }

    #[test]
    fn all_config_errors_are_reported_together() {
        let text = MINIMAL_CONFIG
            .replace("names = [\"authority\"]", "replace_after = \"1s\"")
            .replace("\"m-0:7421\"", "\"m-0:7421\", \"m-1:7421\"")
            .replace(", \"n-1:7422\"", "")
            + "[names_of]\nstorage = [\"*a.example\"]\n";
        let Err(ConfigError::Faults(faults)) = parsed(&text) else {
            panic!("expected configuration errors")
        };
        let keys: Vec<&str> = faults.faults().iter().map(|fault| fault.key.as_str()).collect();
        for key in ["names", "replace_after", "members", "nodes", "names_of.storage"] {
            assert!(keys.iter().any(|found| found.starts_with(key)), "{key} is not among {keys:?}");
        }
    }
}
