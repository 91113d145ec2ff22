//! An S3 server on a loopback address.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};

use crate::{skip, wait_for};

const KEY_ID: &str = "GK000000000000000000000001";

/// Garage with the bucket `backups`. Dropping it kills the process.
pub struct Garage {
    /// The `AWS_*` variables for connecting to it.
    pub environment: Vec<(String, String)>,
    config: PathBuf,
    process: Child,
}

impl Garage {
    /// Returns `None`, and records a skip, if Garage is not installed. No other test may use `address`.
    pub fn start(dir: &Path, address: Ipv4Addr) -> Result<Option<Self>> {
        if Command::new("garage").arg("--version").output().is_err() {
            return skip("s3", "garage is not installed").map(|()| None);
        }
        let free = || TcpListener::bind((address, 0));
        let listeners = [free()?, free()?];
        let (rpc, s3) = (listeners[0].local_addr()?, listeners[1].local_addr()?);
        let (config, secret) = (dir.join("garage.toml"), "5".repeat(64));
        let text = format!(
            "metadata_dir = 'garage-meta'\ndata_dir = 'garage-data'\ndb_engine = 'sqlite'\nreplication_factor = 1\n\
             rpc_bind_addr = '{rpc}'\nrpc_public_addr = '{rpc}'\nrpc_secret = '{secret}'\n\
             [s3_api]\ns3_region = 'garage'\napi_bind_addr = '{s3}'\n"
        );
        fs::write(&config, text.replace("'garage-", &format!("'{}/garage-", dir.display())))?;
        drop(listeners);
        let mut server = Command::new("garage");
        server
            .arg("-c")
            .arg(&config)
            .arg("server")
            .stdin(Stdio::null())
            .stderr(fs::File::create(dir.join("garage.log"))?);
        fs::write(dir.join("AWS_SECRET_ACCESS_KEY"), format!("{secret}\n"))?;
        let environment = [
            ("AWS_ENDPOINT", format!("http://{s3}")),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
            ("AWS_REGION", "garage".to_owned()),
            ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
            ("COFFER_AWS_DIR", dir.display().to_string()),
        ];
        let environment = environment.map(|(name, value)| (name.to_owned(), value)).into();
        let garage = Self { environment, config, process: server.spawn()? };
        wait_for("Garage", || Ok(garage.run("status").ok()))?;
        let node = garage.run("node id -q")?;
        garage.run(&format!(
            "layout assign -z one -c 1G {}",
            node.split('@').next().unwrap_or_default()
        ))?;
        garage.run("layout apply --version 1")?;
        garage.run("bucket create backups")?;
        garage.run(&format!("key import --yes {KEY_ID} {secret}"))?;
        garage.run(&format!("bucket allow --read --write backups --key {KEY_ID}"))?;
        Ok(Some(garage))
    }

    fn run(&self, line: &str) -> Result<String> {
        let output =
            Command::new("garage").arg("-c").arg(&self.config).args(line.split(' ')).output()?;
        ensure!(output.status.success(), "garage {line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

impl Drop for Garage {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}
