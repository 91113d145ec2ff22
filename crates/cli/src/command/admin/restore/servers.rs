//! Says how to install the prepared machines, and waits until their servers run.

use std::time::{Duration, Instant};

use anyhow::Result;
use coffer_client::ClientError;
use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::RestoreArgs;
use crate::command::admin::{KeyArgs, Operator};
use crate::provision::bootstrap::Role;
use crate::provision::machines::Machine;
use crate::provision::machines::restore::{NewMachines, Progress, Step};
use crate::ui::args::Global;
use crate::ui::output::{self, shell_word};

const POLL_EVERY: Duration = Duration::from_millis(500);
/// A firewall may drop a connection without an answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Servers that have just been accepted close their ports for a moment.
const RESTART_WAIT: Duration = Duration::from_secs(15);

impl RestoreArgs {
    /// Waits until this machine can reach every port that the restore needs, and connects.
    pub(super) async fn wait_for_servers<'a>(
        &self,
        global: &'a Global,
        progress: &Progress,
    ) -> Result<Operator<'a>> {
        let target = &progress.target;
        let roles = |machine| [(machine, Role::Storage), (machine, Role::Gateway)];
        // The other members do not listen until they are added.
        let mut missing = vec![(target.first(), Role::Metadata)];
        missing.extend(target.machines.iter().flat_map(roles));
        let wait = match progress.step {
            Step::Staged | Step::Prepared => self.wait,
            Step::Finished => RESTART_WAIT,
            _ => self.wait.max(RESTART_WAIT),
        };
        if progress.step < Step::Signed {
            output::remark(&self.instructions(target));
        }
        let (started, mut last_report) = (Instant::now(), String::new());
        loop {
            let probes =
                missing.iter().map(|(machine, role)| listens(target.address(machine, *role)));
            let mut answers = join_all(probes).await.into_iter();
            missing.retain(|_| answers.next() == Some(false));
            if missing.is_empty() {
                break;
            }
            let name = |(machine, role): &(&Machine, Role)| {
                format!("{} at {}", role.name(), target.address(machine, *role))
            };
            let names = missing.iter().map(name).collect::<Vec<_>>().join(", ");
            if started.elapsed() >= wait {
                let mut detail = format!(
                    "cannot reach {names}. Start these servers, allow this computer to connect to them, and repeat the \
                     command"
                );
                if progress.step >= Step::Signed {
                    detail += ". If these machines are lost too, restore with new machine names";
                }
                return Err(ClientError::Unavailable { detail }.into());
            }
            if names != last_report {
                output::remark(&format!("waiting for {names}"));
                last_report = names;
            }
            sleep(POLL_EVERY).await;
        }
        let key = KeyArgs { dir: Some(self.dir().to_owned()), admin: self.admin_key.clone() };
        Operator::with_key(global, key).await
    }

    fn instructions(&self, target: &NewMachines) -> String {
        let mut text = "Install each machine as for a new cluster, unless you already have. /var/lib/coffer must not \
                        exist yet.\n"
            .to_owned();
        for machine in &target.machines {
            let home = shell_word(&self.dir().join(&machine.name).to_string_lossy());
            let host = &machine.host;
            let scp_host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
            let has_member = target.members().any(|member| member == machine);
            let member = if has_member { " coffer@metadata" } else { "" };
            text += &format!(
                "\n  scp -r {home} root@{scp_host}:/var/lib/coffer\n  \
                 ssh root@{host} chown -R coffer: /var/lib/coffer\n  \
                 ssh root@{host} systemctl enable --now{member} coffer@storage coffer@gateway\n"
            );
        }
        text + "\nWithout systemd, run `coffer ROLE --config ROLE/config.toml` in the directory for each of these roles."
    }
}

async fn listens(address: String) -> bool {
    matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}
