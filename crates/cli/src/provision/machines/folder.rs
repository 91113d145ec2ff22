//! The folder of one machine: for each of its servers a volume, a certificate with its key, and a configuration.
//! Paths in it begin at their own folder, so it works wherever it is put.

use std::path::{Path, PathBuf};

use anyhow::Result;
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use coffer_service::tls::ca::OneBoxCa;
use coffer_service::tls::identity::ProcessIdentity;

use crate::provision::bootstrap::{OPAQUE_FILE, Role, new_gateway};
use crate::provision::machines::{Machine, PORTS};

/// The file of the descriptors after the first, in the folder of a machine that came later.
pub(super) const SUCCESSORS_FILE: &str = "successors";

/// A machine, and where its folder is made.
pub(super) struct Site<'a> {
    pub(super) machine: &'a Machine,
    /// The machine's.
    pub(super) home: PathBuf,
    pub(super) authority: &'a OneBoxCa,
    /// Its first port.
    pub(super) port: u16,
    /// Other names of its gateway.
    pub(super) also: &'a [String],
    /// Whether the first descriptor does not name it.
    pub(super) is_later: bool,
    /// The address of a restored member, if the machine is prepared for a restore.
    pub(super) restored_member: Option<&'a str>,
}

/// The volume of a server, which only it writes to.
pub(super) fn volume(home: &Path, role: Role) -> PathBuf {
    home.join(role.name()).join("data")
}

/// The port of a server, where the machine's first is `first`.
pub(super) const fn port_of(role: Role, first: u16) -> u16 {
    match role {
        Role::Gateway => first,
        Role::Metadata => first + 1,
        Role::Storage => first + 2,
    }
}

impl Site<'_> {
    /// Certificate and configuration of one server; its volume is there already. One member of a new cluster has
    /// `bootstrap`.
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
                config +=
                    &format!("data_dir = \"data\"\nadvertise = \"{}\"\n", self.machine.at(port));
            }
        }
        if self.is_later {
            config += match role {
                // It has them on its volume.
                Role::Storage => "wait_until_named = true\n",
                Role::Metadata => "successors = \"../successors\"\nwait_until_named = true\n",
                Role::Gateway => "successors = \"../successors\"\n",
            };
        }
        if let Some(address) = self.restored_member {
            config += &format!("restored_member = \"{address}\"\n");
        }
        config += "\n[tls]\nca = \"tls/ca.pem\"\ncertificate = \"tls/certificate.pem\"\nkey = \"tls/key.pem\"\n";
        config
    }
}
