//! Global command line options. Their doc comments are the `--help` text.

use std::path::PathBuf;

use clap::Args;
use coffer_service::config::units;

/// Options of every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// The gateway address, or a comma-separated list for failover. Needed only to log in
    #[arg(long, global = true, env = "COFFER_SERVER", value_name = "HOST:PORT", value_parser = addresses)]
    pub(crate) server: Option<String>,
    /// The CA certificate (PEM) to trust on first connection; the cluster is pinned afterwards
    #[arg(long, global = true, env = "COFFER_CA", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// The name to expect in the server's certificate [default: the host of --server]
    #[arg(long, global = true, env = "COFFER_SERVER_NAME", value_name = "NAME")]
    pub(crate) server_name: Option<String>,
    /// The session name, for keeping several logins at once
    #[arg(
        long,
        global = true,
        env = "COFFER_SESSION",
        value_name = "NAME",
        default_value = "default"
    )]
    pub(crate) session: String,
    /// The route for file data
    #[arg(
        id = "chunk_path",
        long = "route",
        alias = "path",
        global = true,
        env = "COFFER_PATH",
        value_name = "ROUTE",
        value_enum,
        default_value_t = PathArg::Auto
    )]
    pub(crate) path: PathArg,
    /// Limit uploads and downloads to this rate per second, such as 500K or 1.5M; 0 is unlimited
    #[arg(long, global = true, env = "COFFER_BWLIMIT", value_name = "SIZE", value_parser = bandwidth)]
    pub(crate) bwlimit: Option<u64>,
    /// Let administration commands use a cluster that is too old to sign its answers
    #[arg(long, global = true, env = "COFFER_ALLOW_UNSIGNED", hide_short_help = true, value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) allow_unsigned: bool,
    /// Print machine-readable JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Print the trace ID and transfer statistics
    #[arg(short, long, global = true)]
    pub(crate) verbose: bool,
}

const DEFAULT_GATEWAY_PORT: &str = "7420";

/// Normalises a list of addresses: strips `https://`, trailing slashes and spaces, and adds the default port.
fn addresses(text: &str) -> Result<String, String> {
    let address = |text: &str| {
        let text = text.trim();
        let host = text.strip_prefix("https://").unwrap_or(text).trim_end_matches('/');
        let is_bare_v6 = host.parse::<std::net::Ipv6Addr>().is_ok();
        let has_port = !is_bare_v6 && !host.ends_with(']') && host.contains(':');
        match (host.is_empty() || has_port, is_bare_v6) {
            (true, _) => host.to_owned(),
            (false, true) => format!("[{host}]:{DEFAULT_GATEWAY_PORT}"),
            (false, false) => format!("{host}:{DEFAULT_GATEWAY_PORT}"),
        }
    };
    let all: Vec<&str> = text.split(',').filter(|part| !part.trim().is_empty()).collect();
    if let Some(invalid) = all.iter().find(|part| part.trim().contains(char::is_whitespace)) {
        return Err(format!(
            "invalid address '{invalid}': expected host:port, or a comma-separated list"
        ));
    }
    Ok(all.into_iter().map(address).collect::<Vec<_>>().join(","))
}

/// Parses a rate in bytes per second. The unit is required, since a bare number means KiB to rsync and bytes to curl.
fn bandwidth(text: &str) -> Result<u64, String> {
    let size = text.trim().trim_end_matches("/s");
    match size.parse::<u64>() {
        Ok(1..) => Err(format!("add a unit, as in {size}K or {size}M")),
        _ if size.is_empty() => Ok(0),
        _ => units::size(size).map_err(|error| error.to_string()),
    }
}

/// By which way chunks go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum PathArg {
    /// Connect directly to reachable storage nodes, otherwise use the gateway
    Auto,
    /// Always use the gateway
    Gateway,
    /// Always connect directly to storage nodes
    Direct,
}

impl From<PathArg> for coffer_client::ChunkRoute {
    fn from(path: PathArg) -> Self {
        match path {
            PathArg::Auto => Self::Auto,
            PathArg::Gateway => Self::Gateway,
            PathArg::Direct => Self::Direct,
        }
    }
}

/// Where a password comes from. It never comes from an argument.
#[derive(Debug, Args)]
pub(crate) struct PasswordArgs {
    /// Read the password from the first line of a file [default: $COFFER_PASSWORD, or a prompt]
    #[arg(long, value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bandwidth_requires_unit() {
        for (input, expected) in [("2M", 2 << 20), (" 500 KiB/s ", 500 << 10), ("0", 0), ("", 0)] {
            assert_eq!(bandwidth(input), Ok(expected), "{input}");
        }
        assert!(bandwidth("500").is_err_and(|why| why.contains("500K")));
        assert_eq!(bandwidth("1.5M"), Ok(3 << 19));
        assert!(bandwidth("fast").is_err_and(|why| why.contains("invalid size")));
    }

    #[test]
    fn addresses_are_normalised() {
        for (input, expected) in [
            ("box:7420", "box:7420"),
            (" https://box:443/ ", "box:443"),
            ("one:1, two , [::1]:3,::1", "one:1,two:7420,[::1]:3,[::1]:7420"),
            ("one:1,", "one:1"),
            ("", ""),
        ] {
            assert_eq!(addresses(input).as_deref(), Ok(expected), "{input}");
        }
        assert!(addresses("box 7420").is_err());
    }
}
