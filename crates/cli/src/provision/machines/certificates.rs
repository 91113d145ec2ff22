//! Stores and renews the certificates of a multi-machine cluster. Certificates are public; their private keys stay on
//! the machines.
//!
//! ```text
//! <dir>/certificates/<machine>/<role>/tls/ca.pem  certificate.pem
//! ```
//!
//! The layout mirrors a machine's directory and is safe to copy over it. It also records server names and IDs once the
//! local copy of a machine's directory is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use coffer_model::descriptor::SignedDescriptor;
use coffer_model::encoding::decode;
use coffer_service::files::write_atomically;
use coffer_service::tls::ca::renewal::CurrentCertificate;
use coffer_service::tls::ca::{BuiltinCa, CA_FILE, CERTIFICATE_FILE, LEAF_LIFE};
use coffer_service::tls::process_id::ProcessId;
use serde_json::json;

use crate::provision::bootstrap::{Role, descriptor_file};
use crate::provision::machines::FoundArgs;
use crate::provision::machines::record::Record;
use crate::ui::args::Global;
use crate::ui::exit::Partial;
use crate::ui::output;

pub(super) const FOLDER: &str = "certificates";
/// World-readable, because the user who copies a certificate may not be the one who runs the server.
pub(super) const PUBLIC_FILE: u32 = 0o644;

fn folder_of(dir: &Path, machine: &str, role: Role) -> PathBuf {
    dir.join(FOLDER).join(machine).join(role.name()).join("tls")
}

/// Saves a copy of the certificates in the machine directory `home`.
pub(super) fn save_all(
    dir: &Path,
    machine: &str,
    home: &Path,
    authority: &BuiltinCa,
) -> Result<()> {
    for role in Role::ALL {
        let path = home.join(role.name()).join("tls").join(CERTIFICATE_FILE);
        if path.exists() {
            save_certificate(dir, machine, role, authority, &fs::read_to_string(path)?)?;
        }
    }
    Ok(())
}

/// Saves a copy of one server's certificate and the CA certificate.
fn save_certificate(
    dir: &Path,
    machine: &str,
    role: Role,
    authority: &BuiltinCa,
    certificate_pem: &str,
) -> Result<()> {
    let folder = folder_of(dir, machine, role);
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    for (file, pem) in [(CA_FILE, authority.certificate_pem()), (CERTIFICATE_FILE, certificate_pem)]
    {
        let path = folder.join(file);
        write_atomically(&path, pem.as_bytes(), PUBLIC_FILE)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// A server's process ID, read from its locally stored certificate.
pub(crate) fn process_id_of(dir: &Path, machine: &str, role: Role) -> Option<ProcessId> {
    let mut known = CertificateSet::default();
    known.read(&dir.join(FOLDER).join(machine), machine);
    known.read(&dir.join(machine), machine);
    known.certificates.remove(&(machine.to_owned(), role.name())).map(|it| it.peer().clone())
}

/// The latest certificate of each server.
#[derive(Default)]
struct CertificateSet {
    certificates: BTreeMap<(String, &'static str), CurrentCertificate>,
    /// Errors for the certificates that could not be used.
    faults: Vec<String>,
}

impl CertificateSet {
    /// Loads all certificates in the cluster directory. Machine directories are searched too, since they hold the only
    /// copies if an older release created the cluster.
    fn find(dir: &Path) -> Result<Self> {
        let mut known = Self::default();
        for folder in [dir.join(FOLDER), dir.to_owned()] {
            let entries = match fs::read_dir(&folder) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries.with_context(|| format!("cannot read {}", folder.display()))?,
            };
            for entry in entries {
                let entry = entry?;
                // A leading dot marks an unfinished staging directory.
                if let Some(name) = entry.file_name().to_str().filter(|it| !it.starts_with('.')) {
                    known.read(&entry.path(), name);
                }
            }
        }
        Ok(known)
    }

    /// Loads the certificates in one machine's directory.
    fn read(&mut self, folder: &Path, machine: &str) {
        for role in Role::ALL {
            let path = folder.join(role.name()).join("tls").join(CERTIFICATE_FILE);
            if !path.exists() {
                continue;
            }
            let certificate = match CurrentCertificate::read(&path) {
                Ok(certificate) if certificate.peer().role() == role.name() => certificate,
                Ok(certificate) => {
                    let actual_role = certificate.peer().role();
                    self.faults
                        .push(format!("{} belongs to a {actual_role} server", path.display()));
                    continue;
                }
                Err(error) => {
                    let error = anyhow::Error::from(error);
                    self.faults.push(format!("{}: {}", path.display(), output::chain(&error)));
                    continue;
                }
            };
            let latest = self.certificates.entry((machine.to_owned(), role.name()));
            let latest = latest.or_insert_with(|| certificate.clone());
            if latest.validity().start_ms < certificate.validity().start_ms {
                *latest = certificate;
            }
        }
    }
}

/// Renews the certificates of all machines, for `coffer cluster renew-certs`.
pub(super) fn renew(global: &Global, args: &FoundArgs) -> Result<()> {
    let FoundArgs { dir, moved, also, .. } = args;
    let mut record = Record::load(dir)?;
    let secret = dir.join("secret");
    let authority =
        BuiltinCa::load(&secret).context("cannot load the CA key that signs certificates")?;
    let CertificateSet { mut certificates, mut faults } = CertificateSet::find(dir)?;
    for ((_, role), certificate) in &mut certificates {
        if *role == Role::Gateway.name() {
            also.iter().for_each(|host| certificate.add_host(host));
        }
    }
    record.also.extend(
        also.iter().filter(|host| !record.also.contains(host)).cloned().collect::<Vec<_>>(),
    );
    for machine in moved {
        let machine_certificates =
            certificates.iter_mut().filter(|((name, _), _)| *name == machine.name);
        let mut is_known = false;
        for ((_, role), certificate) in machine_certificates {
            is_known = true;
            if *role == Role::Gateway.name() {
                record.move_gateway(|host| certificate.is_for(host), machine);
            }
            certificate.add_host(&machine.host);
        }
        ensure!(
            is_known,
            "no certificate for machine {} in {}; check the name in --moved",
            machine.name,
            dir.display()
        );
    }
    let mut until = None;
    let mut renewed = BTreeMap::<&str, Vec<&str>>::new();
    for ((machine, name), certificate) in &certificates {
        let role = Role::ALL.into_iter().find(|role| role.name() == *name);
        let role = role.context("unknown server role")?;
        match authority.renew(certificate, LEAF_LIFE) {
            Ok(pem) => save_certificate(dir, machine, role, &authority, &pem)?,
            Err(error) => {
                let error = output::chain(&error.into());
                faults.push(format!("{machine}, {name}: {error}"));
                continue;
            }
        }
        let saved =
            CurrentCertificate::read(&folder_of(dir, machine, role).join(CERTIFICATE_FILE))?;
        until = until.max(Some(saved.validity().end_ms));
        renewed.entry(machine).or_default().push(name);
    }
    if !moved.is_empty() || !also.is_empty() {
        record.save(dir)?;
    }
    let known: BTreeSet<&str> = certificates.keys().map(|(machine, _)| machine.as_str()).collect();
    let mut missing = initial_machines(dir)?;
    missing.retain(|name| !known.contains(name.as_str()));
    for fault in &faults {
        output::remark(&format!("not renewed: {fault}"));
    }
    let folder = dir.join(FOLDER);
    for name in &missing {
        output::remark(&format!(
            "not renewed: no certificate found for machine {name}. If it is in use, copy its \
             <role>/tls/{CERTIFICATE_FILE} to {}/{name}/<role>/tls/ and renew again",
            folder.display()
        ));
    }
    let Some(until) = until else {
        ensure!(faults.is_empty(), "no certificates were renewed; see the errors above");
        bail!("no machine certificates found in {}; check --dir", dir.display());
    };
    let authority_end = authority.end().map_or(until, unix_ms);
    if global.json {
        output::json(&json!({
            "machines": renewed, "until_ms": until, "authority_until_ms": authority_end,
            "missing": missing,
        }));
    } else {
        let machines: Vec<_> = renewed.keys().copied().collect();
        output::line(&next_steps(&folder, &machines, until));
    }
    if authority_end <= until {
        output::remark(
            "warning: the CA itself expires at that time; rotate it before then (see `coffer admin ca --help`)",
        );
    }
    if faults.is_empty() { Ok(()) } else { Err(Partial.into()) }
}

/// The names of the initial machines, which are the zones in the first descriptor.
fn initial_machines(dir: &Path) -> Result<Vec<String>> {
    let path = descriptor_file(dir);
    let bytes = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let signed: SignedDescriptor = decode("cluster descriptor", &bytes)?;
    let (_, first) = signed.verify_first(None)?;
    Ok(first.nodes.into_iter().map(|node| node.zone).collect())
}

fn next_steps(folder: &Path, machines: &[&str], until: u64) -> String {
    format!(
        "renewed the certificates of {}, valid until {}. Copy them to each machine:\n  \
         scp -r {}/<machine>/* root@<host>:/var/lib/coffer/\n\
         Servers reload them within seconds, without a restart.",
        machines.join(", "),
        output::log_time_text(until),
        folder.display(),
    )
}

fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
