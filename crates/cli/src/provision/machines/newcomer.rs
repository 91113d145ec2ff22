//! `coffer cluster add-machine`: generates the directory of an additional or replacement machine. Its servers wait to
//! be admitted by `coffer node add`, and by `coffer member add` or `replace`.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use coffer_client::StateDir;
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
use crate::provision::endpoint::connect;
use crate::provision::machines::folder::{MachineSetup, SUCCESSORS_FILE, port_of, volume};
use crate::provision::machines::record::{Added, Record, ServerEntry};
use crate::provision::machines::{FoundArgs, Machine, certificates};
use crate::ui::args::Global;
use crate::ui::output;

/// Creates the machine's directory atomically.
pub(super) async fn add(global: &Global, args: &FoundArgs, machine: &Machine) -> Result<()> {
    let (dir, name) = (args.dir.as_path(), &machine.name);
    let is_for_restore = args.restored_member.is_some();
    let mut record =
        if is_for_restore { Record::load_for_restore(dir)? } else { Record::load(dir)? };
    check_name(dir, name)?;
    let authority = load_authority(dir)?;
    // For a restore, do not contact the cluster: the new servers fetch the descriptors from the restored member.
    let successors =
        if is_for_restore { Vec::new() } else { successors(global, dir, &record).await? };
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
        restored_members: args.restored_member.as_slice(),
    };
    let added = generate(&setup, dir, args.member, &successors)?;
    if is_for_restore && !descriptor_file(dir).exists() {
        output::remark(&format!(
            "{0} has no `descriptor` and `layout`. `coffer member restore` writes both to the restored machine's \
             directory; copy them from there to {0} and to the other new machines",
            dir.display()
        ));
    } else {
        copy_records(dir, &setup.home)?;
    }
    // The rename commits the directory.
    let home = dir.join(name);
    std::fs::rename(staged.keep(), &home)
        .with_context(|| format!("cannot create {}", home.display()))?;
    certificates::save_all(dir, name, &home, &authority)?;
    record.added.insert(name.clone(), added.clone());
    if is_for_restore {
        record.save_for_restore(dir, &authority)?;
    } else {
        if !record.gateways.is_empty() {
            record.add_gateway(machine.host_port(port_of(Role::Gateway, port)));
        }
        record.save(dir)?;
    }
    if global.json {
        let folder = home.display().to_string();
        output::json(&json!({ "folder": folder, "node": added.node, "member": added.member }));
    } else if is_for_restore {
        output::line(&format!(
            "Copy {} to the machine, and follow the manual's steps for a restore.",
            home.display()
        ));
    } else {
        output::line(&next_steps(dir, machine, args.member));
    }
    Ok(())
}

/// Fails if another machine has or had this name.
pub(super) fn check_name(dir: &Path, name: &str) -> Result<()> {
    let taken = [dir.join(name), dir.join(certificates::FOLDER).join(name)];
    if let Some(taken) = taken.iter().find(|path| path.exists()) {
        bail!(
            "{} already belongs to another machine; choose a new name, even when replacing a lost machine",
            taken.display()
        );
    }
    Ok(())
}

pub(super) fn load_authority(dir: &Path) -> Result<BuiltinCa> {
    BuiltinCa::load(&dir.join("secret")).context("cannot load the CA key that signs certificates")
}

/// Generates a machine's directory, except for the files of [`copy_records`].
pub(super) fn generate(
    setup: &MachineSetup<'_>,
    dir: &Path,
    with_member: bool,
    successors: &[Vec<u8>],
) -> Result<Added> {
    let address = |role| setup.machine.host_port(port_of(role, setup.port));
    let entry = |id: String, key: PublicKey, role| ServerEntry {
        id,
        public_key: hex::encode(key.as_bytes()),
        address: address(role),
    };
    let data = volume(&setup.home, Role::Storage);
    let (id, key) = init_node(&data)?;
    install_descriptors(&data, successors)?;
    let node = entry(id.to_string(), key, Role::Storage);
    let authority = setup.authority.certificate_pem().as_bytes();
    write_atomically(&authority_file(&setup.home), authority, PRIVATE_FILE)?;
    write_atomically(
        &setup.home.join(SUCCESSORS_FILE),
        &encode(&successors.to_vec()),
        PRIVATE_FILE,
    )?;
    let mut roles = vec![Role::Storage, Role::Gateway];
    let mut member = None;
    if with_member {
        let (id, key) = init_member(&volume(&setup.home, Role::Metadata))?;
        member = Some(entry(id.to_string(), key, Role::Metadata));
        copy_into(&setup.home.join(Role::Metadata.name()), &dir.join("secret").join(OPAQUE_FILE))?;
        roles.push(Role::Metadata);
    }
    for role in roles {
        setup.install(role, false)?;
    }
    let restore_gateway = (!setup.restored_members.is_empty()).then(|| address(Role::Gateway));
    Ok(Added { node, member, restore_gateway })
}

/// Copies the first descriptor and layout from one directory to another.
pub(super) fn copy_records(from: &Path, to: &Path) -> Result<()> {
    [descriptor_file(from), from.join(LAYOUT_FILE)].iter().try_for_each(|file| copy_into(to, file))
}

/// The cluster's descriptors after the first.
async fn successors(global: &Global, dir: &Path, record: &Record) -> Result<Vec<Vec<u8>>> {
    let cluster = connect(global, Some(dir), &StateDir::standard()?).await?;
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
