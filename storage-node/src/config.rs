//! The storage node's configuration file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coffer_service::config::{ConfigError, Reader, read};
use coffer_service::grpc::moved::Moved;
use coffer_service::tls::TlsFiles;

use crate::clock::HOLD_MS;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

#[derive(Clone, Debug)]
pub struct Config {
    /// `listen`: Accepts connections from gateways and other nodes.
    pub listen: SocketAddr,
    /// `advertise`: Address at which other servers reach this node.
    pub advertise: String,
    /// The `clients` table. Without it, clients transfer chunks through gateways.
    pub clients: Option<ClientPort>,
    /// `data_dir`: Data directory.
    pub data_dir: PathBuf,
    /// `descriptor`: The first signed cluster descriptor.
    pub descriptor: PathBuf,
    /// `tls.ca`: Trusted CA certificates (PEM).
    ///
    /// `tls.certificate`: This server's certificate (PEM).
    ///
    /// `tls.key`: Its private key (PEM).
    pub tls: TlsFiles,
    /// `capacity`: Limit on stored chunk data. Further uploads are rejected.
    pub capacity_bytes: u64,
    /// `segment_bytes`: Size of the files that hold chunks.
    pub segment_bytes: u64,
    /// `report_every`: Interval between reports to the metadata members.
    pub report_every: Duration,
    /// `poll_every`: Interval between polls for newly committed chunks.
    pub poll_every: Duration,
    /// `settle`: Delay before fetching a missing committed chunk from another node.
    pub settle: Duration,
    /// `hold`: How long uncommitted chunks are kept. Slower uploads resend them.
    pub hold: Duration,
    /// `keep_purged`: How long chunks that no file refers to are kept, for restores. Shrinks to 0 between 20 % and 5 % of free space.
    pub keep_purged: Duration,
    /// `compare_every`: Interval between full comparisons with the committed chunk references. Shorter while nearly full.
    pub compare_every: Duration,
    /// `scrub_every`: Minimum duration of a scrub pass, which verifies all stored data.
    pub scrub_every: Duration,
    /// `scrub_bytes_per_second`: Scrub rate limit.
    pub scrub_bytes_per_second: u64,
    /// `compact_every`: Compaction check interval. Shorter while the disk is full.
    pub compact_every: Duration,
    /// `compact_dead_percent`: Percentage of garbage at which a segment is compacted; 5 while the disk is full.
    pub compact_dead_percent: u64,
    /// `compact_bytes_per_second`: Compaction rate limit.
    pub compact_bytes_per_second: u64,
    /// `health_listen`: Serves health and metrics, without TLS.
    pub health_listen: Option<SocketAddr>,
    /// `audit_log`: Local audit log file.
    pub audit_log: Option<PathBuf>,
    /// `join_token_file`: Join token, which lets an empty volume replace a lost server.
    pub join_token_file: Option<PathBuf>,
    /// `replaces`: ID or address of the lost node. If unset: the node at this address, or the zone's only unreachable one.
    pub replaces: Option<String>,
    /// `zone`: Zone in which to look for the lost node.
    pub zone: String,
    /// `moved`: Metadata members whose address has changed, as `OLD=NEW` pairs of `host:port`.
    pub moved: Moved,
    /// `restored_member`: Address of a restored metadata member that no known descriptor lists.
    pub restored_member: Option<String>,

    /// `wait_until_named`: If not in the descriptor, wait to be added instead of exiting.
    pub wait_until_named: bool,
}

/// The listener for direct client transfers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPort {
    /// `clients.listen`: Accepts chunk transfers directly from clients, bypassing gateways.
    pub listen: SocketAddr,
    /// `clients.advertise`: Address that clients use. The certificate must cover its host.
    pub advertise: String,
}

/// Reads the configuration from a file and the environment (`COFFER_STORAGE__…`).
pub fn read_config(file: Option<&Path>) -> Result<Config, ConfigError> {
    read(file, "COFFER_STORAGE", |reader: &Reader<'_>| Config {
        listen: reader.socket_addr("listen"),
        advertise: reader.host_port("advertise"),
        clients: reader.optional_table("clients", |clients| ClientPort {
            listen: clients.socket_addr("listen"),
            advertise: clients.host_port("advertise"),
        }),
        data_dir: reader.path("data_dir"),
        descriptor: reader.path("descriptor"),
        tls: reader.table("tls", |tls| TlsFiles {
            ca: tls.path("ca"),
            certificate: tls.path("certificate"),
            key: tls.path("key"),
        }),
        capacity_bytes: reader.bytes_size("capacity", 1 << 20..=1 << 50, 1 << 40),
        segment_bytes: reader.bytes_size("segment_bytes", 4 << 20..=1 << 32, 64 << 20),
        report_every: reader.duration_ms("report_every", 50..=10_000, 3000),
        poll_every: reader.duration_ms("poll_every", 20..=10_000, 500),
        settle: reader.duration_ms("settle", 0..=60_000, 3000),
        hold: reader.duration_ms("hold", 1000..=7 * DAY_MS, HOLD_MS),
        keep_purged: reader.duration_ms("keep_purged", 0..=365 * DAY_MS, 7 * DAY_MS),
        compare_every: reader.duration_ms("compare_every", 1000..=30 * DAY_MS, DAY_MS / 4),
        scrub_every: reader.duration_ms("scrub_every", 1000..=365 * DAY_MS, 7 * DAY_MS),
        scrub_bytes_per_second: reader.bytes_size(
            "scrub_bytes_per_second",
            64 << 10..=1 << 34,
            20 << 20,
        ),
        compact_every: reader.duration_ms("compact_every", 1000..=30 * DAY_MS, DAY_MS / 24),
        compact_dead_percent: reader.u64_in("compact_dead_percent", 1..=100, 50),
        compact_bytes_per_second: reader.bytes_size(
            "compact_bytes_per_second",
            64 << 10..=1 << 34,
            20 << 20,
        ),
        health_listen: reader.optional_parsed("health_listen", "an IP address and a port"),
        audit_log: reader.optional_path("audit_log"),
        join_token_file: reader.optional_path("join_token_file"),
        replaces: reader.optional_string("replaces"),
        zone: reader.string_or_empty("zone"),
        moved: Moved::read(reader),
        restored_member: reader.optional_host_port("restored_member"),
        wait_until_named: reader.bool_or("wait_until_named", false),
    })
}

#[cfg(test)]
mod tests {

    use super::*;

    const REQUIRED_KEYS: &str = r#"
listen = "127.0.0.1:7421"
advertise = "node-0:7421"
data_dir = "/data"
descriptor = "/descriptor"
[tls]
ca = "ca"
certificate = "certificate"
key = "key"
"#;

    fn read(extra_keys: &str) -> Result<Config, ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("storage.toml");
        std::fs::write(&file, format!("{extra_keys}{REQUIRED_KEYS}")).unwrap();
        read_config(Some(&file))
    }

    #[test]
    fn client_port_is_opt_in() {
        assert_eq!(read("").unwrap().clients, None);
        let table = |text: &str| {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("storage.toml");
            std::fs::write(&file, format!("{REQUIRED_KEYS}[clients]\n{text}")).unwrap();
            read_config(Some(&file))
        };
        let config = table("listen = \"0.0.0.0:7426\"\nadvertise = \"node-0:7426\"\n").unwrap();
        let clients = config.clients.unwrap();
        assert_eq!(clients.listen, "0.0.0.0:7426".parse().unwrap());
        assert_eq!(clients.advertise, "node-0:7426");
        for invalid in ["", "listen = \"0.0.0.0:7426\"\n", "listen = 1\nadvertise = \"a:1\"\n"] {
            assert!(table(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn reconcile_interval_has_default_and_bounds() {
        assert_eq!(read("").unwrap().compare_every, Duration::from_secs(6 * 60 * 60));
        let config = read("compare_every = \"2h\"\n").unwrap();
        assert_eq!(config.compare_every, Duration::from_secs(2 * 60 * 60));
        for invalid in ["compare_every = 0\n", "compare_every = \"31d\"\n"] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn compaction_has_defaults_and_bounds() {
        let config = read("").unwrap();
        assert_eq!(config.compact_every, Duration::from_secs(60 * 60));
        assert_eq!((config.compact_dead_percent, config.compact_bytes_per_second), (50, 20 << 20));
        let config = read(
            "compact_every = \"10m\"\ncompact_dead_percent = 80\ncompact_bytes_per_second = \"1MiB\"\n",
        )
        .unwrap();
        assert_eq!(config.compact_every, Duration::from_secs(600));
        assert_eq!((config.compact_dead_percent, config.compact_bytes_per_second), (80, 1 << 20));
        for invalid in [
            "compact_every = 0\n",
            "compact_dead_percent = 0\n",
            "compact_dead_percent = 101\n",
            "compact_bytes_per_second = 1\n",
        ] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn scrubbing_has_defaults_and_bounds() {
        let config = read("").unwrap();
        assert_eq!(config.scrub_every, Duration::from_secs(7 * 24 * 60 * 60));
        assert_eq!(config.scrub_bytes_per_second, 20 << 20);
        let config = read("scrub_every = \"30d\"\nscrub_bytes_per_second = \"5MiB\"\n").unwrap();
        assert_eq!(config.scrub_every, Duration::from_secs(30 * 24 * 60 * 60));
        assert_eq!(config.scrub_bytes_per_second, 5 << 20);
        for invalid in ["scrub_every = 0\n", "scrub_bytes_per_second = 0\n", "scrub = true\n"] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }
}
