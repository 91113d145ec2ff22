//! Generates one machine's directory: a volume, certificate, key and configuration for each server. All paths are
//! relative, so the directory can be installed anywhere.

use std::path::{Path, PathBuf};

use anyhow::Result;
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::identity::ProcessIdentity;

use crate::provision::bootstrap::{OPAQUE_FILE, Role, new_gateway};
use crate::provision::machines::{Machine, PORTS};

/// The descriptors that follow the first, for a machine added after bootstrap.
pub(super) const SUCCESSORS_FILE: &str = "successors";

pub(super) struct MachineSetup<'a> {
    pub(super) machine: &'a Machine,
    /// The machine's directory.
    pub(super) home: PathBuf,
    pub(super) authority: &'a BuiltinCa,
    /// The first of the machine's consecutive ports.
    pub(super) port: u16,
    /// Additional host names for the machine's gateway certificate.
    pub(super) also: &'a [String],
    /// Whether the machine is added after bootstrap.
    pub(super) is_later: bool,
    /// For a restore, the address of the restored member, and then those of the members that will join it.
    pub(super) restored_members: &'a [String],
}

/// The path of a server's volume.
pub(super) fn volume(home: &Path, role: Role) -> PathBuf {
    home.join(role.name()).join("data")
}

/// A server's port, given the machine's first port.
pub(super) const fn port_of(role: Role, first: u16) -> u16 {
    match role {
        Role::Gateway => first,
        Role::Metadata => first + 1,
        Role::Storage => first + 2,
    }
}

impl MachineSetup<'_> {
    /// Writes one server's certificate and configuration; its volume must already exist. `bootstrap` is set for exactly
    /// one member of a new cluster.
    pub(super) fn install(&self, role: Role, bootstrap: bool) -> Result<()> {
        let Self { machine, authority, .. } = self;
        let folder = self.home.join(role.name());
        create_private_dir(&folder)?;
        let peer = match role {
            Role::Gateway => new_gateway()?,
            _ => {
                let volume = volume(&self.home, role);
                ProcessIdentity::load_or_create(&volume, role.name(), None)?.process_id().clone()
            }
        };
        let mut names = vec![machine.name.as_str(), machine.host.as_str()];
        if role == Role::Gateway {
            names.extend(self.also.iter().map(String::as_str));
        }
        authority.issue_into(&folder.join("tls"), &names, &peer)?;
        let config = self.config_text(role, bootstrap);
        write_atomically(&folder.join("config.toml"), config.as_bytes(), PRIVATE_FILE)?;
        Ok(())
    }

    fn config_text(&self, role: Role, bootstrap: bool) -> String {
        let port = port_of(role, self.port);
        let mut config = format!(
            "listen = \"{}\"\nhealth_listen = \"{}\"\ndescriptor = \"../descriptor\"\naudit_log = \"audit.jsonl\"\n",
            self.machine.listen(port),
            self.machine.listen(port + PORTS / 2),
        );
        match role {
            Role::Gateway => {}
            Role::Metadata => {
                config += &format!(
                    "data_dir = \"data\"\nlayout = \"../layout\"\nopaque_setup = \"{OPAQUE_FILE}\"\nbootstrap = {bootstrap}\n"
                );
            }
            Role::Storage => {
                config += &format!(
                    "data_dir = \"data\"\nadvertise = \"{}\"\n",
                    self.machine.host_port(port)
                );
            }
        }
        if self.is_later {
            config += match role {
                // A storage node has the descriptor chain on its volume.
                Role::Storage => "wait_until_named = true\n",
                Role::Metadata => "successors = \"../successors\"\nwait_until_named = true\n",
                Role::Gateway => "successors = \"../successors\"\n",
            };
        }
        if let [address, later_members @ ..] = self.restored_members {
            config += &format!("restored_member = \"{address}\"\n");
            if role == Role::Gateway && !later_members.is_empty() {
                config += &format!("fallback_members = {later_members:?}\n");
            }
        }
        config += "\n[tls]\nca = \"tls/ca.pem\"\ncertificate = \"tls/certificate.pem\"\nkey = \"tls/key.pem\"\n";
        config
    }
}
