//! The command line. Doc comments here are the manual.

use std::path::PathBuf;

use clap::Args;

use crate::ui::sizes;

/// Options of every command.
#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Where the cluster is, host:port of a gateway; or several with commas between, of which any one that
    /// answers is used. Needed at login; later the session knows it
    #[arg(long, global = true, env = "COFFER_SERVER", value_name = "HOST:PORT", value_parser = addresses)]
    pub(crate) server: Option<String>,
    /// The certificate authority to trust at first contact, PEM. Later the pinned cluster counts
    #[arg(long, global = true, env = "COFFER_CA", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// The name the server's certificate must carry, if it is not the host of --server
    #[arg(long, global = true, env = "COFFER_SERVER_NAME", value_name = "NAME")]
    pub(crate) server_name: Option<String>,
    /// A name for this login, where several are open at once
    #[arg(
        long,
        global = true,
        env = "COFFER_SESSION",
        value_name = "NAME",
        default_value = "default"
    )]
    pub(crate) session: String,
    /// By which way sealed chunks go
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
    /// Store or fetch no more than so much a second, such as 500K or 2M; 0 is no limit
    #[arg(long, global = true, env = "COFFER_BWLIMIT", value_name = "SIZE", value_parser = bandwidth)]
    pub(crate) bwlimit: Option<u64>,
    /// Print JSON for programs
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Print the id of the trace, and in the end by which way chunks went
    #[arg(short, long, global = true)]
    pub(crate) verbose: bool,
}

/// The port of a gateway where none is named.
const PORT: &str = "7420";

/// Addresses as people type and copy them: with `https://`, a slash or spaces around, or without the port.
fn addresses(text: &str) -> Result<String, String> {
    let address = |text: &str| {
        let text = text.trim();
        let host = text.strip_prefix("https://").unwrap_or(text).trim_end_matches('/');
        let is_bare_v6 = host.parse::<std::net::Ipv6Addr>().is_ok();
        let has_port = !is_bare_v6 && !host.ends_with(']') && host.contains(':');
        match (host.is_empty() || has_port, is_bare_v6) {
            (true, _) => host.to_owned(),
            (false, true) => format!("[{host}]:{PORT}"),
            (false, false) => format!("{host}:{PORT}"),
        }
    };
    let all: Vec<&str> = text.split(',').filter(|part| !part.trim().is_empty()).collect();
    if let Some(wrong) = all.iter().find(|part| part.trim().contains(char::is_whitespace)) {
        return Err(format!(
            "{wrong} is no address; expected host:port, with commas between several"
        ));
    }
    Ok(all.into_iter().map(address).collect::<Vec<_>>().join(","))
}

/// Bytes a second. The unit is required: a bare number is KiB for rsync and bytes for curl.
fn bandwidth(text: &str) -> Result<u64, String> {
    let size = text.trim().trim_end_matches("/s");
    match size.parse::<u64>() {
        Ok(1..) => Err(format!("add a unit, as in {size}K or {size}M")),
        _ if size.is_empty() => Ok(0),
        _ => sizes::bytes(size)
            .map_err(|_| "write a whole number with K, M or G, such as 1500K".to_owned()),
    }
}

/// By which way chunks go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum PathArg {
    /// Straight to the storage nodes where they are within reach, else through the gateway
    Auto,
    /// Through the gateway only
    Gateway,
    /// Straight to the storage nodes only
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
    /// Read the password from the first line of a file. Else $COFFER_PASSWORD, else a prompt
    #[arg(long, value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bandwidth_needs_its_unit() {
        for (typed, expected) in [("2M", 2 << 20), (" 500 KiB/s ", 500 << 10), ("0", 0), ("", 0)] {
            assert_eq!(bandwidth(typed), Ok(expected), "{typed}");
        }
        assert!(bandwidth("500").is_err_and(|why| why.contains("500K")));
        assert!(bandwidth("1.5M").is_err_and(|why| why.contains("whole number")));
    }

    #[test]
    fn addresses_are_taken_as_people_type_them() {
        for (typed, expected) in [
            ("box:7420", "box:7420"),
            (" https://box:443/ ", "box:443"),
            ("one:1, two , [::1]:3,::1", "one:1,two:7420,[::1]:3,[::1]:7420"),
            ("one:1,", "one:1"),
            ("", ""),
        ] {
            assert_eq!(addresses(typed).as_deref(), Ok(expected), "{typed}");
        }
        assert!(addresses("box 7420").is_err());
    }
}
