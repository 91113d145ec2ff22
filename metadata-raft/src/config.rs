//! The configuration of a metadata member.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coffer_service::config::{ConfigError, Reader, read};
use coffer_service::grpc::moved::Moved;
use coffer_service::tls::TlsFiles;

/// Prefix of this role's environment variables, such as `COFFER_METADATA__LISTEN`.
const ENV_PREFIX: &str = "COFFER_METADATA";

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Lets the other members and backups fetch a purge's Raft entries before they are erased.
const KEEP_PURGED_MIN: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct Config {
    /// `listen`: Accepts connections from other servers (mutual TLS).
    pub listen: SocketAddr,
    /// `health_listen`: Serves health and metrics, without TLS.
    pub health_listen: Option<SocketAddr>,
    /// `data_dir`: Data directory.
    pub data_dir: PathBuf,
    /// `descriptor`: The first signed cluster descriptor.
    pub descriptor: PathBuf,
    /// `successors`: Later descriptors. Needed if this member is not in the first.
    pub successors: Option<PathBuf>,
    /// `audit_log`: Local audit log file.
    pub audit_log: Option<PathBuf>,
    /// `layout`: The first signed layout.
    pub layout: PathBuf,
    /// `opaque_setup`: The login secret. Must be identical on all members and have mode 0600.
    pub opaque_setup: PathBuf,
    /// `bootstrap`: Create the Raft group at first start. Set on exactly one member.
    pub bootstrap: bool,
    /// `tls.ca`: Trusted CA certificates (PEM).
    ///
    /// `tls.certificate`: This server's certificate (PEM).
    ///
    /// `tls.key`: Its private key (PEM).
    pub tls: TlsFiles,
    /// `join_token_file`: Join token, which lets an empty volume replace a lost server.
    pub join_token_file: Option<PathBuf>,
    /// `replaces`: ID or address of the lost member. Required with `join_token_file`.
    pub replaces: Option<String>,
    /// `moved`: Metadata members whose address has changed, as `OLD=NEW` pairs of `host:port`.
    pub moved: Moved,
    /// `restored_member`: Address of a restored metadata member that no known descriptor lists.
    pub restored_member: Option<String>,

    /// `wait_until_named`: If not in the descriptor, wait to be added instead of exiting.
    pub wait_until_named: bool,
    /// `audit.keep`: Retention of the cluster audit log, space permitting.
    pub audit_keep: Duration,
    /// `keep_purged`: Time from a purge until this member erases the purged data from its disk. At least 10 seconds apply.
    pub keep_purged: Duration,
    /// The `detection` table.
    pub detection: DetectionConfig,
    /// The `timing` table.
    pub timing: Timing,
    /// The `log` table.
    pub log: LogLimits,
}

/// Attack detection settings. Only the leader's apply, so they should match on all members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DetectionConfig {
    /// `detection.enabled`: Apply the [detection rules](detection.md) to audit events.
    pub enabled: bool,
    /// `detection.mass_read_files`: Files that a user must read in ten minutes to raise `mass_read`.
    pub mass_read_files: u64,
    /// `detection.mass_change_files`: Old files that a user must change in ten minutes to raise `mass_change`.
    pub mass_change_files: u64,
    /// `detection.aged_after`: Age from which a file counts as old.
    pub aged_after: Duration,
    /// `detection.assess_delay`: Time from startup to the first check whether an assessment is due, and between checks.
    pub assess_delay: Duration,
}

impl DetectionConfig {
    pub const STANDARD: Self = Self {
        enabled: true,
        mass_read_files: 10_000,
        mass_change_files: 500,
        aged_after: Duration::from_secs(86_400),
        assess_delay: Duration::from_secs(600),
    };
}

/// Raft log size at which the older half is truncated. A member that falls behind the retained log needs a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogLimits {
    /// `log.entries_max`: Raft log length at which the older half is removed.
    pub entries_max: u64,
    /// `log.bytes_max`: Raft log size at which the older half is removed.
    pub bytes_max: u64,
}

impl LogLimits {
    /// The defaults: about eight minutes of log at a busy 200 entries per second.
    pub const STANDARD: Self = Self { entries_max: 100_000, bytes_max: 1 << 30 };
}

/// Raft timeouts and intervals. The defaults suit one data centre.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// `timing.heartbeat`: Leader heartbeat interval, and the timeout of an append.
    pub heartbeat: Duration,
    /// `timing.election_min`: Minimum election timeout. At least twice `timing.heartbeat`.
    pub election_min: Duration,
    /// `timing.election_max`: Maximum election timeout. Greater than the minimum.
    pub election_max: Duration,
    /// `timing.tick`: Maximum age of log time when a change arrives.
    pub tick: Duration,
    /// `timing.step_down`: How long a stopping leader waits for a successor.
    pub step_down: Duration,
}

impl Timing {
    pub const STANDARD: Self = Self {
        heartbeat: Duration::from_millis(150),
        election_min: Duration::from_millis(400),
        election_max: Duration::from_millis(700),
        tick: Duration::from_secs(1),
        step_down: Duration::from_secs(3),
    };
}

/// Reads the configuration from a file and the environment (`COFFER_METADATA__…`).
pub fn read_config(file: Option<&Path>) -> Result<Config, ConfigError> {
    read(file, ENV_PREFIX, Config::read)
}

impl Config {
    fn read(reader: &Reader<'_>) -> Self {
        let (join_token_file, replaces) =
            (reader.optional_path("join_token_file"), reader.optional_string("replaces"));
        if join_token_file.is_some() && replaces.is_none() {
            reader.fault("replaces", "the ID or address of the member to replace");
        }
        Self {
            listen: reader.socket_addr("listen"),
            health_listen: reader.optional_parsed("health_listen", "an IP address and a port"),
            data_dir: reader.path("data_dir"),
            descriptor: reader.path("descriptor"),
            successors: reader.optional_path("successors"),
            audit_log: reader.optional_path("audit_log"),
            layout: reader.path("layout"),
            opaque_setup: reader.path("opaque_setup"),
            bootstrap: reader.bool_or("bootstrap", false),
            tls: reader.table("tls", |tls| TlsFiles {
                ca: tls.path("ca"),
                certificate: tls.path("certificate"),
                key: tls.path("key"),
            }),
            join_token_file,
            replaces,
            moved: Moved::read(reader),
            restored_member: reader.optional_host_port("restored_member"),
            wait_until_named: reader.bool_or("wait_until_named", false),
            audit_keep: reader.table("audit", |audit| {
                audit.duration_ms("keep", DAY_MS..=3650 * DAY_MS, 90 * DAY_MS)
            }),
            keep_purged: reader
                .duration_ms("keep_purged", 0..=365 * DAY_MS, 7 * DAY_MS)
                .max(KEEP_PURGED_MIN),
            detection: reader.table("detection", read_detection),
            timing: reader.table("timing", read_timing),
            log: reader.table("log", |log| LogLimits {
                entries_max: log.u64_in(
                    "entries_max",
                    100..=100_000_000,
                    LogLimits::STANDARD.entries_max,
                ),
                bytes_max: log.bytes_size(
                    "bytes_max",
                    16 << 20..=1 << 40,
                    LogLimits::STANDARD.bytes_max,
                ),
            }),
        }
    }

    /// Where a replacement member stores the descriptors that list it, until it has the log.
    pub(crate) fn joined_file(&self) -> PathBuf {
        self.data_dir.join("successors")
    }

    /// An empty file that exists while the store may be a restored one that is not accepted yet.
    pub(crate) fn restored_file(&self) -> PathBuf {
        self.data_dir.join("restored")
    }

    pub(crate) fn store_dir(&self) -> PathBuf {
        store_dir(&self.data_dir)
    }
}

pub(crate) fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("raft")
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn read_detection(detection: &Reader<'_>) -> DetectionConfig {
    let standard = DetectionConfig::STANDARD;
    DetectionConfig {
        enabled: detection.bool_or("enabled", true),
        mass_read_files: detection.u64_in(
            "mass_read_files",
            100..=100_000,
            standard.mass_read_files,
        ),
        mass_change_files: detection.u64_in(
            "mass_change_files",
            20..=10_000,
            standard.mass_change_files,
        ),
        aged_after: detection.duration_ms("aged_after", 0..=365 * DAY_MS, ms(standard.aged_after)),
        assess_delay: detection.duration_ms(
            "assess_delay",
            1000..=DAY_MS,
            ms(standard.assess_delay),
        ),
    }
}

fn read_timing(timing: &Reader<'_>) -> Timing {
    let standard = Timing::STANDARD;
    let read = Timing {
        heartbeat: timing.duration_ms("heartbeat", 10..=10_000, ms(standard.heartbeat)),
        election_min: timing.duration_ms("election_min", 50..=60_000, ms(standard.election_min)),
        election_max: timing.duration_ms("election_max", 100..=120_000, ms(standard.election_max)),
        tick: timing.duration_ms("tick", 100..=60_000, ms(standard.tick)),
        step_down: timing.duration_ms("step_down", 0..=60_000, ms(standard.step_down)),
    };
    if read.election_min < read.heartbeat * 2 {
        timing.fault("election_min", "at least twice timing.heartbeat");
    }
    if read.election_max <= read.election_min {
        timing.fault("election_max", "more than timing.election_min");
    }
    read
}

#[cfg(test)]
mod tests {

    use coffer_service::config::{ConfigError, parse};

    use super::*;

    const FULL: &str = r#"
        listen = "127.0.0.1:7000"
        data_dir = "data"
        descriptor = "descriptor"
        layout = "layout"
        opaque_setup = "opaque.setup"
        [tls]
        ca = "ca.pem"
        certificate = "certificate.pem"
        key = "key.pem"
    "#;

    #[test]
    fn omitted_settings_have_defaults() {
        let config = parse(FULL, [], ENV_PREFIX, Config::read).unwrap();
        assert_eq!((config.timing, config.log), (Timing::STANDARD, LogLimits::STANDARD));
        assert!(!config.bootstrap && config.health_listen.is_none());
        assert_eq!(config.audit_keep, Duration::from_secs(90 * 86_400));
        assert_eq!(config.keep_purged, Duration::from_secs(7 * 86_400));
        assert_eq!(config.detection.thresholds(), coffer_detect::Thresholds::STANDARD);
        assert_eq!(config.store_dir(), Path::new("data/raft"));
    }

    #[test]
    fn log_limits_are_validated() {
        let read =
            |log: &str| parse(&format!("{FULL}\n[log]\n{log}"), [], ENV_PREFIX, Config::read);
        let config = read("entries_max = 5000\nbytes_max = \"64MiB\"\n").unwrap();
        assert_eq!(config.log, LogLimits { entries_max: 5000, bytes_max: 64 << 20 });
        for invalid in ["entries_max = 99\n", "bytes_max = \"1MiB\"\n", "entries = 5000\n"] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn join_token_requires_replaces() {
        let text = format!("join_token_file = \"token\"\n{FULL}");
        let Err(ConfigError::Faults(faults)) = parse(&text, [], ENV_PREFIX, Config::read) else {
            panic!("`replaces` must be required")
        };
        assert_eq!(faults.faults()[0].key, "replaces");
        let text = format!("replaces = \"metadata-1:7400\"\n{text}");
        let config = parse(&text, [], ENV_PREFIX, Config::read).unwrap();
        assert_eq!(config.replaces.as_deref(), Some("metadata-1:7400"));
    }

    #[test]
    fn all_errors_are_reported_together() {
        let text = "listen = 1\nbootstap = true\n[timing]\nheartbeat = 400\nelection_max = 400\n";
        let Err(ConfigError::Faults(faults)) = parse(text, [], ENV_PREFIX, Config::read) else {
            panic!("the configuration is wrong")
        };
        let keys: Vec<&str> = faults.faults().iter().map(|fault| fault.key.as_str()).collect();
        for key in [
            "listen",
            "bootstap",
            "data_dir",
            "tls.key",
            "timing.election_min",
            "timing.election_max",
        ] {
            assert!(keys.contains(&key), "{key} is not among {keys:?}");
        }
    }
}
