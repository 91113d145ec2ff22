//! `coffer cluster add-machine`: generates the directory of an additional or replacement machine. Its servers wait to
//! be admitted by `coffer node add`, and by `coffer member add` or `replace`.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use coffer_client::{Administration, StateDir};
use coffer_join::volume::{init_member, init_node, install_descriptors};
use coffer_model::encoding::encode;
use coffer_model::signing::PublicKey;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::tls::ca::BuiltinCa;
use serde_json::json;
use zeroize::Zeroizing;

use crate::provision::bootstrap::{
    LAYOUT_FILE, OPAQUE_FILE, Role, authority_file, descriptor_file,
};
use crate::provision::endpoint::endpoint;
use crate::provision::machines::folder::{MachineSetup, SUCCESSORS_FILE, port_of, volume};
use crate::provision::machines::record::{Added, Record, ServerEntry};
use crate::provision::machines::{FoundArgs, Machine, certificates};
use crate::ui::args::Global;
use crate::ui::output;

/// Creates the machine's directory atomically.
pub(super) async fn add(global: &Global, args: &FoundArgs, machine: &Machine) -> Result<()> {
    let (dir, name) = (args.dir.as_path(), &machine.name);
    let mut record = Record::load(dir)?;
    let home = dir.join(name);
    let taken = [home.clone(), dir.join(certificates::FOLDER).join(name)];
    if let Some(taken) = taken.iter().find(|path| path.exists()) {
        bail!(
            "{} already belongs to another machine; choose a new name, even when replacing a lost machine",
            taken.display()
        );
    }
    let secret = dir.join("secret");
    let authority =
        BuiltinCa::load(&secret).context("cannot load the CA key that signs certificates")?;
    // For a restore, do not contact the cluster: the new servers fetch the descriptors from the restored member.
    let successors = if args.restored_member.is_some() {
        Vec::new()
    } else {
        successors(global, dir, &record).await?
    };
    let staged = tempfile::Builder::new().prefix(".new-").tempdir_in(dir)?;
    let port = args.port.unwrap_or(record.port);
    let mut also = record.also.clone();
    also.extend(args.also.iter().cloned());
    let setup = MachineSetup {
        machine,
        home: staged.path().to_owned(),
        authority: &authority,
        port,
        also: &also,
        is_later: true,
        restored_member: args.restored_member.as_deref(),
    };
    let entry = |id: String, key: PublicKey, role| ServerEntry {
        id,
        public_key: hex::encode(key.as_bytes()),
        address: machine.host_port(port_of(role, port)),
    };
    for file in [descriptor_file(dir), dir.join(LAYOUT_FILE), authority_file(dir)] {
        copy_into(&setup.home, &file)?;
    }
    let encoded = encode(&successors);
    write_atomically(&setup.home.join(SUCCESSORS_FILE), &encoded, PRIVATE_FILE)?;
    let data = volume(&setup.home, Role::Storage);
    let (id, key) = init_node(&data)?;
    install_descriptors(&data, &successors)?;
    let node = entry(id.to_string(), key, Role::Storage);
    let mut roles = vec![Role::Storage, Role::Gateway];
    let mut member = None;
    if args.member {
        let (id, key) = init_member(&volume(&setup.home, Role::Metadata))?;
        member = Some(entry(id.to_string(), key, Role::Metadata));
        copy_into(&setup.home.join(Role::Metadata.name()), &secret.join(OPAQUE_FILE))?;
        roles.push(Role::Metadata);
    }
    for role in roles {
        setup.install(role, false)?;
    }
    // The rename commits the directory.
    std::fs::rename(staged.keep(), &home)
        .with_context(|| format!("cannot create {}", home.display()))?;
    certificates::save_all(dir, name, &home, &authority)?;
    let gateway = machine.host_port(port_of(Role::Gateway, port));
    if !record.gateways.is_empty() && !record.gateways.contains(&gateway) {
        record.gateways.push(gateway);
    }
    let added = Added { node, member };
    record.added.insert(name.clone(), added.clone());
    record.save(dir)?;
    if global.json {
        let folder = home.display().to_string();
        output::json(&json!({ "folder": folder, "node": added.node, "member": added.member }));
    } else if args.restored_member.is_some() {
        output::line(&format!(
            "Copy {} to the machine, and follow the manual's steps for a restore.",
            home.display()
        ));
    } else {
        output::line(&next_steps(dir, machine, args.member));
    }
    Ok(())
}

/// The cluster's descriptors after the first.
async fn successors(global: &Global, dir: &Path, record: &Record) -> Result<Vec<Vec<u8>>> {
    let cluster =
        Administration::connect(&endpoint(global, Some(dir))?, &StateDir::standard()?).await?;
    ensure!(
        cluster.cluster().to_string() == record.cluster,
        "the server belongs to cluster {}, but {} belongs to cluster {}; check --server and --dir",
        cluster.cluster(),
        dir.display(),
        record.cluster
    );
    Ok(cluster.successors().to_vec())
}

fn copy_into(folder: &Path, file: &Path) -> Result<()> {
    let name = file.file_name().context("the path has no file name")?;
    let bytes = Zeroizing::new(
        std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?,
    );
    Ok(write_atomically(&folder.join(name), &bytes, PRIVATE_FILE)?)
}

fn next_steps(dir: &Path, machine: &Machine, with_member: bool) -> String {
    let (dir, Machine { name, host }) = (dir.display(), machine);
    let mut text = format!(
        "Copy the directory to the new machine and start its servers:\n  \
         scp -r {dir}/{name} root@{host}:/var/lib/coffer\n\n\
         Then add them to the cluster:\n  \
         coffer node add {name} --dir {dir}"
    );
    if with_member {
        text += &format!(
            "\n  coffer member add {name} --dir {dir}     or, to replace a lost member:\n  \
             coffer member replace <lost machine> {name} --dir {dir}"
        );
    }
    text + &format!(
        "\n\nFinally, delete {dir}/{name}: copying it again would overwrite the machine's data."
    )
}
