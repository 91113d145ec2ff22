//! The commands that change an account or the cluster, each with its preparation and the check of its effect.

use std::net::TcpListener;
use std::process::Output;

use coffer_chaos::{password, wait_for};
use coffer_model::descriptor::Descriptor;
use coffer_proto::v1 as pb;
use serde_json::Value;

use super::{Account, BYSTANDER, OPERATOR, World, new_public_key};

/// The commands that are not in [`COMMANDS`], by the names of their man pages.
pub(super) const OTHER_COMMANDS: &[&str] = &[
    // These only group others.
    "admin admin-ca audit cluster cluster-set group layout member node proof repair retention scrub session user",
    // These change nothing in the cluster.
    "access admin-ca-create admin-key admin-list admin-show admin-sign alerts alerts-decoys assess audit-log backup \
     backup-key backup-verify cat check cluster-add-machine cluster-init cluster-renew-certs cluster-secrets completion \
     detect df discover doctor du find fingerprint get group-list group-members layout-plan layout-show ls man \
     member-list member-restore member-trust-state node-list peers proof-checkpoint proof-dismiss proof-lost \
     proof-show quota repair-status retention-list scrub-status search session-list shared stat status trash tree \
     user-list verify version versions volume whoami",
    // These write only through a session's signed ops, which the client's tests attack.
    "console cp group-add group-create group-leave group-remove inbox mkdir mount mv peer publish purge put receive \
     restore retention-set retention-unset rm rotate-keys send share smoke-test sync unpublish unshare",
    // These need a restored member, and submit their descriptors like `member add` does.
    "member-accept backup-restore-chunks cluster-restore",
    // Servers and benchmarks.
    "authority dev gateway metadata storage bench bench-backup bench-failover bench-groups bench-history \
     bench-listing bench-many bench-repair bench-sharing bench-signing",
];

type Check = Box<dyn Fn(&World, &Output) -> bool>;
type Preparation = fn(&World) -> Attempt;

/// One run of a command.
pub(super) struct Attempt {
    pub(super) machine: String,
    pub(super) arguments: String,
    pub(super) has_happened: Check,
    /// Whether it can be repeated if nothing has reached the cluster.
    pub(super) is_reusable: bool,
}

fn on(
    machine: &str,
    arguments: impl ToString,
    has_happened: impl Fn(&World, &Output) -> bool + 'static,
) -> Attempt {
    let (machine, arguments) = (machine.to_owned(), arguments.to_string());
    Attempt { machine, arguments, has_happened: Box::new(has_happened), is_reusable: true }
}

fn in_descriptor(
    arguments: impl ToString,
    holds: impl Fn(&Descriptor) -> bool + 'static,
) -> Attempt {
    on(OPERATOR, arguments, move |world, _| holds(&world.descriptor()))
}

fn in_status(
    arguments: impl ToString,
    holds: impl Fn(&pb::GetStatusResponse) -> bool + 'static,
) -> Attempt {
    on(OPERATOR, arguments, move |world, _| holds(&world.status()))
}

const DAY_MS: u64 = 86_400_000;

pub(super) const COMMANDS: &[(&str, Preparation)] = &[
    ("register", |world| {
        let name = world.new_name();
        on(&name.clone(), name.clone(), move |world, _| {
            world.succeeds(&name, &format!("ls /{name}"))
        })
    }),
    ("login", |world| {
        let (name, session) = (world.account().name, format!("--session s{}", world.number()));
        on(&name.clone(), format!("{name} {session}"), move |world, _| {
            world.succeeds(&name, &format!("ls /{name} {session}"))
        })
    }),
    ("logout", |world| {
        let (name, session, id) = second_session(world);
        let attempt = on(&name.clone(), session, move |world, _| !is_open(world, &name, &id));
        Attempt { is_reusable: false, ..attempt }
    }),
    ("session revoke", |world| {
        let (name, _, id) = second_session(world);
        on(&name.clone(), id.clone(), move |world, _| !is_open(world, &name, &id))
    }),
    ("passwd", |world| with_new_password(world, String::new())),
    ("passwd --rotate-keys", |world| with_new_password(world, String::new())),
    ("recover", |world| {
        let Account { name, recovery_code } = world.account();
        with_new_password(world, format!("{name} --code-file {} ", world.file(recovery_code)))
    }),
    ("passwd --new-code", |world| {
        let name = world.account().name;
        on(&name.clone(), format!("{name} --json"), move |world, output| {
            let code = world.file(json(output)["recovery_code"].as_str().unwrap());
            let password = world.file(password(&name));
            world.succeeds(
                &name,
                &format!("recover {name} --code-file {code} --new-password-file {password}"),
            )
        })
    }),
    ("alerts watch", |world| {
        let (name, path) = (world.account().name, new_file(world));
        on(&name, format!("{path} --json"), |world, output| is_decoy(world, &json(output)["id"]))
    }),
    ("alerts unwatch", |world| {
        let watch = format!("alerts watch {}", new_file(world));
        let id = world.must(&world.account().name, &watch)["id"].clone();
        on(OPERATOR, id.as_str().unwrap().to_owned(), move |world, _| !is_decoy(world, &id))
    }),
    ("alerts expect", |world| with_finding(world, "unexpect", "expected")),
    ("alerts unexpect", |world| with_finding(world, "expect", "active")),
    ("user suspend", |world| with_suspension(world, "resume", true)),
    ("user resume", |world| with_suspension(world, "suspend", false)),
    ("quota set", |world| {
        let (name, bytes) = (world.account().name, world.number() << 20);
        on(OPERATOR, format!("{bytes} --user {name}"), move |world, _| {
            world.user(&name)["quota_bytes"] == bytes
        })
    }),
    ("quota set", |world| {
        let bytes = world.number() << 30;
        in_status(bytes, move |status| status.default_quota_bytes == Some(bytes))
    }),
    ("cluster set retention", |world| {
        let days = 100 + world.number();
        in_status(format!("{days}d"), move |status| status.retention_ms == days * DAY_MS)
    }),
    ("cluster set purge-hold", |world| {
        let days = world.number();
        in_status(format!("{days}d"), move |status| status.purge_hold_ms == Some(days * DAY_MS))
    }),
    ("cluster set retention-rule", |world| {
        let before = world.status().default_retention_rule;
        in_status(format!("daily:{}d", world.number()), move |status| {
            status.default_retention_rule != before
        })
    }),
    ("admin submit", |world| {
        let days = 100 + world.number();
        world.run(OPERATOR, &format!("cluster set retention {days}d --proposal proposal{days}"));
        in_status(format!("proposal{days}"), move |status| status.retention_ms == days * DAY_MS)
    }),
    ("cluster set registration", |world| {
        world.must(OPERATOR, "cluster set registration open");
        in_descriptor("invited", |descriptor| !descriptor.open_registration)
    }),
    // Registration is closed from here on.
    ("user invite", |world| {
        let name = world.new_name();
        on(OPERATOR, "--json", move |world, output| {
            let invite = json(output)["invite"].as_str().unwrap().to_owned();
            world.succeeds(&name, &format!("register {name} --invite {invite}"))
        })
    }),
    ("cluster auto-replace", |world| {
        let hours = world.number();
        let attempt = in_descriptor(
            format!("--after {hours}h --token-out token{hours}"),
            move |descriptor| {
                descriptor
                    .replacement
                    .as_ref()
                    .is_some_and(|it| it.silent_ms_min == hours * 3_600_000)
            },
        );
        Attempt { is_reusable: false, ..attempt }
    }),
    ("layout apply --re-sign", |world| {
        let before = world.status().layout_version;
        in_status("", move |status| status.layout_version == before + 1)
    }),
    ("node add", |world| {
        let (id, arguments) = new_node(world);
        in_descriptor(arguments, move |descriptor| weight_of(descriptor, &id) == Some(1))
    }),
    ("node set", |world| {
        let id = spare_node(world);
        in_descriptor(format!("{id} --weight 7"), move |descriptor| {
            weight_of(descriptor, &id) == Some(7)
        })
    }),
    ("node drain", |world| {
        let id = spare_node(world);
        in_descriptor(id.clone(), move |descriptor| weight_of(descriptor, &id) == Some(0))
    }),
    ("node remove", |world| {
        let id = spare_node(world);
        in_descriptor(id.clone(), move |descriptor| weight_of(descriptor, &id).is_none())
    }),
    ("member add", |world| {
        remove_spare_members(world);
        let (id, arguments) = new_member(world);
        in_descriptor(arguments, move |descriptor| address_of(descriptor, &id).is_some())
    }),
    ("member set", |world| {
        let (id, address) = (spare_member(world), closed_address());
        in_descriptor(format!("{id} --address {address}"), move |descriptor| {
            address_of(descriptor, &id) == Some(&address)
        })
    }),
    ("member replace", |world| {
        let (lost_id, (id, arguments)) = (spare_member(world), new_member(world));
        in_descriptor(format!("{lost_id} {arguments}"), move |descriptor| {
            address_of(descriptor, &lost_id).is_none() && address_of(descriptor, &id).is_some()
        })
    }),
    ("member remove", |world| {
        let id = spare_member(world);
        in_descriptor(id.clone(), move |descriptor| address_of(descriptor, &id).is_none())
    }),
    ("admin add", |_| {
        let key = new_public_key();
        in_descriptor(key.clone(), move |descriptor| is_administrator(descriptor, &key))
    }),
    ("admin remove", |world| {
        let key = new_public_key();
        world.must(OPERATOR, &format!("admin add {key}"));
        in_descriptor(key.clone(), move |descriptor| !is_administrator(descriptor, &key))
    }),
    ("admin ca trust", |world| {
        let (dir, before) = (format!("ca{}", world.number()), world.descriptor().authority);
        world.must(OPERATOR, &format!("admin ca create {dir}"));
        in_descriptor(format!("{dir}/ca.pem"), move |descriptor| descriptor.authority != before)
    }),
    ("admin quorum", |world| {
        let key =
            world.must(OPERATOR, "admin key second")["public_key"].as_str().unwrap().to_owned();
        if world.descriptor().quorum == 2 {
            let file = format!("proposal{}", world.number());
            world.run(OPERATOR, &format!("admin quorum 1 --proposal {file}"));
            world.must(OPERATOR, &format!("admin sign --yes {file} --admin-key second"));
            world.must(OPERATOR, &format!("admin submit {file}"));
        } else if !is_administrator(&world.descriptor(), &key) {
            world.must(OPERATOR, &format!("admin add {key}"));
        }
        in_descriptor(2, |descriptor| descriptor.quorum == 2)
    }),
];

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap()
}

pub(super) fn default_quota(world: &World) -> Value {
    world.status().default_quota_bytes.into()
}

/// Logs in again under another session name. Returns the user, the flag that selects the session, and its ID.
fn second_session(world: &World) -> (String, String, String) {
    let (name, session) = (world.account().name, format!("--session s{}", world.number()));
    world.must(&name, &format!("login {name} {session}"));
    let sessions = world.must(&name, &format!("session list {session}"));
    let current = sessions.as_array().unwrap().iter().find(|it| it["this"] == true).unwrap();
    (name, session, current["id"].as_str().unwrap().to_owned())
}

fn is_open(world: &World, name: &str, id: &str) -> bool {
    world.must(name, "session list").as_array().unwrap().iter().any(|it| it["id"] == id)
}

fn with_new_password(world: &World, arguments: String) -> Attempt {
    let (name, file) = (world.account().name, world.file("five other plain words here"));
    on(&name.clone(), format!("{arguments}--new-password-file {file}"), move |world, _| {
        world.succeeds(&name, &format!("login {name} --password-file {file}"))
    })
}

fn new_file(world: &World) -> String {
    let (name, file) = (world.account().name, world.file("passwords"));
    world.must(&name, &format!("put {file} /{name}/{file}"));
    format!("/{name}/{file}")
}

fn is_decoy(world: &World, id: &Value) -> bool {
    world.must(OPERATOR, "alerts decoys").as_array().unwrap().iter().any(|it| it["id"] == *id)
}

/// Prepares a finding with the command `opposite`, and expects it to be in `state` afterwards.
fn with_finding(world: &World, opposite: &str, state: &'static str) -> Attempt {
    let finding = |world: &World| world.must(BYSTANDER, "alerts")[0].clone();
    if finding(world).is_null() {
        let file = world.file("passwords");
        world.must(BYSTANDER, &format!("put {file} /{BYSTANDER}/decoy"));
        world.must(BYSTANDER, &format!("alerts watch /{BYSTANDER}/decoy"));
        world.must(BYSTANDER, &format!("get /{BYSTANDER}/decoy copy"));
    }
    let id =
        wait_for("a finding", || Ok(finding(world)["id"].as_str().map(str::to_owned))).unwrap();
    world.must(OPERATOR, &format!("alerts {opposite} {id}"));
    on(OPERATOR, id, move |world, _| finding(world)["state"] == state)
}

fn with_suspension(world: &World, opposite: &str, is_suspended: bool) -> Attempt {
    let name = world.account().name;
    world.must(OPERATOR, &format!("user {opposite} {name}"));
    on(OPERATOR, name.clone(), move |world, _| world.user(&name)["suspended"] == is_suspended)
}

/// The IDs of servers that are in the descriptor but never run start with this.
const SPARE: &str = "00000000";

/// Removes the spare storage nodes, and returns the ID of a new one with the arguments that add it.
fn new_node(world: &World) -> (String, String) {
    let ids = world.descriptor().nodes.into_iter().map(|node| node.id.to_string());
    for id in ids.filter(|id| id.starts_with(SPARE)) {
        world.must(OPERATOR, &format!("node remove {id}"));
    }
    let id = format!("{:032x}", world.number());
    (id.clone(), format!("--id {id} --public-key {} --no-layout", new_public_key()))
}

fn spare_node(world: &World) -> String {
    let (id, arguments) = new_node(world);
    world.must(OPERATOR, &format!("node add {arguments}"));
    id
}

fn weight_of(descriptor: &Descriptor, id: &str) -> Option<u32> {
    descriptor.nodes.iter().find(|node| node.id.to_string() == id).map(|node| node.weight)
}

fn closed_address() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

fn new_member(world: &World) -> (String, String) {
    let (id, key) = (format!("{:016x}", world.number()), new_public_key());
    (id.clone(), format!("--id {id} --public-key {key} --address {}", closed_address()))
}

fn remove_spare_members(world: &World) {
    let ids = world.descriptor().members.into_iter().map(|member| member.id.to_string());
    for id in ids.filter(|id| id.starts_with(SPARE)) {
        world.must(OPERATOR, &format!("member remove {id}"));
    }
}

fn spare_member(world: &World) -> String {
    remove_spare_members(world);
    let (id, arguments) = new_member(world);
    world.must(OPERATOR, &format!("member add {arguments}"));
    id
}

fn address_of<'a>(descriptor: &'a Descriptor, id: &str) -> Option<&'a String> {
    descriptor.members.iter().find(|it| it.id.to_string() == id).map(|member| &member.address)
}

fn is_administrator(descriptor: &Descriptor, key: &str) -> bool {
    descriptor.administrators.iter().any(|it| it.to_string() == key)
}
