//! Runs every account and administration command that changes something through a lying gateway. Exit code 0 must mean
//! that the intended change has happened.

mod gateway;
mod table;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::process::{Command, Output};

use coffer_chaos::{Cluster, coffer_binary};
use coffer_client::{Administration, Authority, Endpoint, StateDir};
use coffer_crypto::sign::IdentityKey;
use coffer_model::descriptor::Descriptor;
use coffer_model::order::{Decision, Order};
use coffer_model::proposal::Proposal;
use coffer_model::signing::Signer;
use coffer_proto::v1 as pb;
use serde_json::Value;
use tokio::runtime::Runtime;

use self::gateway::{BYSTANDER, Fault, IMPOSTOR, LyingGateway};
use self::table::{Attempt, COMMANDS, OTHER_COMMANDS};

/// The machine that has the administrator key.
const OPERATOR: &str = "operator";

fn new_public_key() -> String {
    IdentityKey::generate().public_key().to_string()
}

/// A registered user who is logged in on the machine of the same name.
#[derive(Clone)]
struct Account {
    name: String,
    recovery_code: String,
}

/// A cluster whose clients all use the lying gateway.
struct World {
    cluster: Cluster,
    gateway: LyingGateway,
    runtime: Runtime,
    last_number: Cell<u64>,
    name_count: Cell<u64>,
    /// An account whose credentials no attempt has changed.
    account: RefCell<Option<Account>>,
}

impl World {
    fn start() -> Self {
        let (mut cluster, runtime) =
            (Cluster::start_in_one_process().unwrap(), Runtime::new().unwrap());
        let gateway = runtime.block_on(async { LyingGateway::start(&cluster) });
        cluster.address.clone_from(&gateway.address);
        cluster.coffer(BYSTANDER, &["register", BYSTANDER]).unwrap();
        let (last_number, name_count, account) = Default::default();
        Self { cluster, gateway, runtime, last_number, name_count, account }
    }

    /// A number that no earlier attempt has used.
    fn number(&self) -> u64 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }

    fn run(&self, machine: &str, line: &str) -> Output {
        let mut command =
            self.cluster.command(machine, &line.split(' ').collect::<Vec<_>>()).unwrap();
        let command = command.env("COFFER_ADMIN", self.cluster.cluster_dir());
        command.current_dir(self.cluster.work_dir().unwrap()).output().unwrap()
    }

    fn succeeds(&self, machine: &str, line: &str) -> bool {
        self.run(machine, line).status.success()
    }

    /// Runs a command that must succeed, and returns its JSON output.
    fn must(&self, machine: &str, line: &str) -> Value {
        let output = self.run(machine, &format!("--json {line}"));
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Writes a file into the commands' working directory, and returns its name.
    fn file(&self, content: impl AsRef<[u8]>) -> String {
        let name = format!("file{}", self.number());
        std::fs::write(self.cluster.work_dir().unwrap().join(&name), content).unwrap();
        name
    }

    fn new_name(&self) -> String {
        self.name_count.update(|count| count + 1);
        format!("bob{:02}", self.name_count.get())
    }

    fn account(&self) -> Account {
        let register = || {
            let name = self.new_name();
            let registered = self.must(&name, &format!("register {name}"));
            Account { recovery_code: registered["recovery_code"].as_str().unwrap().into(), name }
        };
        self.account.borrow_mut().get_or_insert_with(register).clone()
    }

    /// A connection that shares no state with the commands under test.
    fn observer(&self) -> Administration {
        let (server, authority) = (self.cluster.address.clone(), self.cluster.authority());
        let endpoint =
            Endpoint { server, server_name: None, authority: Authority::PemFile(authority) };
        self.runtime.block_on(Administration::connect(&endpoint, &StateDir::in_memory())).unwrap()
    }

    fn descriptor(&self) -> Descriptor {
        self.observer().descriptor().clone()
    }

    fn status(&self) -> pb::GetStatusResponse {
        self.runtime.block_on(self.observer().status()).unwrap()
    }

    /// The user's row in `coffer user list`, or null.
    fn user(&self, name: &str) -> Value {
        let users = self.must(OPERATOR, "user list");
        users.as_array().unwrap().iter().find(|it| it["name"] == name).cloned().unwrap_or_default()
    }

    /// Runs a command with a fault, and returns its output and whether it sent a change.
    fn run_with(&self, fault: Fault, machine: &str, line: &str) -> (Output, bool) {
        self.gateway.set_fault(fault);
        let output = self.run(machine, line);
        let has_sent_change = self.gateway.state().changes_seen > 0;
        let changes_credentials = ["passwd", "recover"].iter().any(|it| line.starts_with(it));
        if changes_credentials && self.gateway.state().changes_forwarded > 0 {
            self.account.take();
        }
        self.gateway.set_fault(Fault::None);
        (output, has_sent_change)
    }

    /// Runs a command that must fail under a fault, and returns its exit code and message.
    fn failure(&self, fault: Fault, machine: &str, line: &str) -> (i32, String) {
        let (output, _) = self.run_with(fault, machine, line);
        assert!(!output.status.success(), "`{line}` succeeds with {fault:?}");
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    }
}

#[test]
fn exit_zero_means_that_the_change_happened() {
    let world = World::start();
    // The faults that apply nothing come first, so that they can share one preparation.
    let faults = [Fault::DropRequest, Fault::Replay, Fault::Reflect];
    let faults = faults.into_iter().chain([Fault::AlterLookup, Fault::LoseReply, Fault::None]);
    for (command, prepare) in COMMANDS {
        let mut unchanged = None;
        for fault in faults.clone() {
            let attempt: Attempt = unchanged.take().unwrap_or_else(|| prepare(&world));
            let line = format!("{command} {}", attempt.arguments);
            let (output, has_sent_change) = world.run_with(fault, &attempt.machine, line.trim());
            let context =
                format!("`{line}` with {fault:?}: {}", String::from_utf8_lossy(&output.stderr));
            assert!(has_sent_change || fault == Fault::AlterLookup, "nothing was sent: {context}");
            assert!(output.status.success() || fault != Fault::None, "{context}");
            let is_dropped = matches!(fault, Fault::DropRequest | Fault::Replay | Fault::Reflect);
            if output.status.success() {
                assert!(!is_dropped && (attempt.has_happened)(&world, &output), "{context}");
            } else if is_dropped && attempt.is_reusable {
                unchanged = Some(attempt);
            }
        }
    }
    let bystander = world.user(BYSTANDER);
    assert!(
        bystander["suspended"] == false && bystander["quota_bytes"] == table::default_quota(&world)
    );
    world.must(BYSTANDER, "whoami");
}

#[test]
fn commands_do_not_act_on_unsigned_lookups() {
    let world = World::start();
    let Account { name, recovery_code } = world.account();
    for line in [format!("node add {IMPOSTOR}"), format!("member add {IMPOSTOR}")] {
        assert!(world.failure(Fault::AlterLookup, OPERATOR, &line).1.contains("is waiting"));
    }
    let verify =
        format!("audit log --verify --admin-key {}", world.cluster.cluster_dir().display());
    world.must(OPERATOR, &verify);
    assert_eq!(world.failure(Fault::AlterLookup, OPERATOR, &verify).0, 10);

    // A proposal that names one user and suspends another.
    let observer = world.observer();
    let (principal, _) =
        world.runtime.block_on(observer.look_up(&BYSTANDER.parse().unwrap())).unwrap();
    let order = Order { number: 1, what: Decision::Suspend { principal, suspended: true } };
    let proposal = Proposal::of_order(observer.cluster(), &order, Some(&name.parse().unwrap()));
    let file = world.file(proposal.to_bytes());
    for line in [format!("admin show {file}"), format!("admin sign --yes {file}")] {
        world.failure(Fault::AlterLookup, OPERATOR, &line);
        assert!(world.failure(Fault::None, OPERATOR, &line).1.contains("a different user"));
    }

    // Sessions are found although the audit log seems empty.
    world.must(&name, &format!("--session laptop login {name}"));
    let (output, _) = world.run_with(Fault::AlterLookup, &name, "--json session list");
    assert_eq!(
        serde_json::from_slice::<Value>(&output.stdout).unwrap().as_array().unwrap().len(),
        2
    );

    // A replayed reply raises a finding, and a lost one says how to continue.
    let password = world.file("five other plain words here");
    let passwd = format!("passwd --new-password-file {password}");
    assert_eq!(world.failure(Fault::Replay, &name, &passwd).0, 10);
    assert_eq!(world.must(&name, "alerts")[0]["rule"], "forged");
    let code = world.file(recovery_code);
    let recover = format!("recover {name} --code-file {code} --new-password-file {password}");
    let (exit_code, message) = world.failure(Fault::LoseReply, &name, &recover);
    assert!(exit_code == 9 && message.contains("may have been applied"), "{message}");
    world.must(&name, &format!("passwd {name} --new-code --password-file {password}"));
}

#[test]
fn every_command_is_classified() {
    let dir = tempfile::tempdir().unwrap();
    assert!(
        Command::new(coffer_binary().unwrap())
            .arg("man")
            .arg(dir.path())
            .status()
            .unwrap()
            .success()
    );
    let pages = std::fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().file_name());
    let commands: BTreeSet<String> = pages
        .filter_map(|page| Some(page.to_str()?.strip_prefix("coffer-")?.strip_suffix(".1")?.into()))
        .collect();
    let tested =
        COMMANDS.iter().map(|(command, _)| command.split(" --").next().unwrap().replace(' ', "-"));
    let others = OTHER_COMMANDS.iter().flat_map(|names| names.split_whitespace()).map(String::from);
    let classified: BTreeSet<String> = tested.chain(others).collect();
    let difference: Vec<_> = commands.symmetric_difference(&classified).collect();
    assert!(difference.is_empty(), "add to or remove from truthful/table.rs: {difference:?}");
}
