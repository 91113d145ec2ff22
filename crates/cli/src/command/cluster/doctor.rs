//! `coffer doctor`: runs diagnostics and suggests fixes. [`gather`] collects the facts; [`checks`] is a pure function
//! that evaluates them.

use std::path::PathBuf;

use anyhow::Result;
use coffer_client::{VerificationStatus, tls_advice};
use coffer_model::text::one_line;
use coffer_proto::v1::{self as pb, GetStatusResponse, ProcessStatus};
use coffer_service::grpc::probe::ProbeError;
use coffer_service::tls::Validity;
use serde_json::{Value, json};

use super::status::findings_json;
use crate::context::Console;
use crate::ui::exit::ChecksFailed;
use crate::ui::output;
use coffer_health::{self as health, CLOCKS_DIFFER_MS, Finding, Layout, Level, Process, Role};

mod gather;

/// Cross-checks pending for this long are reported as a problem: a gateway is blocking them, or a member is down.
const PENDING_MS_MAX: u64 = 10 * 60 * 1000;

/// The data that `gather` collects for the checks.
struct Facts {
    version: &'static str,
    servers: Vec<Server>,
    /// The cluster status, from the first gateway that returned one.
    status: Option<Result<GetStatusResponse, String>>,
    now_ms: u64,
    session: Login,
    /// Whether the cluster accepts the session; `None` if not tested.
    session_accepted: Option<Result<(), String>>,
    /// This machine's verification state, if logged in.
    verified: Option<VerificationStatus>,
    /// The active critical findings that the caller may see; `None` without a session or an administrator key.
    alerts: Option<Result<Vec<pb::Finding>, String>>,
    /// The session file's path, and whether it is on a memory file system.
    memory: (String, bool),
    /// The state directory's path, and its mode if it exists.
    state: (String, Option<u32>),
    /// The first unreadable path in the state directory.
    unreadable: Option<String>,
}

/// Probe results for one gateway. A field is `None` if an earlier step failed.
#[derive(Default)]
struct Server {
    /// `host:port`, as specified.
    address: String,
    /// Results of name resolution and of the TCP connection.
    resolved: Option<Result<(), String>>,
    connected: Option<Result<(), String>>,
    /// The validity period of its certificate, or why it is not trusted.
    certificate: Option<Result<Validity, ProbeError>>,
    /// The gateway's version, if it belongs to the expected cluster.
    answered: Option<Result<String, String>>,
    /// The gateway's own process status.
    process: Option<ProcessStatus>,
}

/// The state of the session file.
enum Login {
    LoggedOut,
    /// The session's user and expiry time in Unix milliseconds.
    LoggedIn(String, u64),
    /// The session file is unusable.
    Refused(String),
}

/// A named diagnostic and its result.
struct Check {
    name: &'static str,
    outcome: Outcome,
}

enum Outcome {
    Passed(String),
    Found(Vec<Finding>),
    /// Not run, because an earlier check failed.
    Skipped,
}

fn problem_outcome(what: impl Into<String>, fix: impl Into<String>) -> Outcome {
    Outcome::Found(vec![Finding::problem(what, fix)])
}

/// The findings, or success with the given detail if there are none.
fn findings_or(findings: Vec<Finding>, passed: impl Into<String>) -> Outcome {
    if findings.is_empty() { Outcome::Passed(passed.into()) } else { Outcome::Found(findings) }
}

/// Evaluates all checks, in troubleshooting order.
fn checks(facts: &Facts) -> Vec<Check> {
    let mut all = Vec::new();
    let mut check = |name, outcome| all.push(Check { name, outcome });
    check("memory file system", memory(facts));
    check("session", session(facts));
    check("local state", local_state(facts));
    check("server address", address(facts));
    check("connection", each(&facts.servers, connection));
    check("TLS and cluster", each(&facts.servers, answer));
    check("versions", each(&facts.servers, |server| version(facts.version, server)));
    let status = match &facts.status {
        None => {
            check("cluster status", Outcome::Skipped);
            None
        }
        Some(Err(why)) => {
            let fix = "start a majority of the metadata members and check their logs";
            check("cluster status", problem_outcome(why, fix));
            None
        }
        Some(Ok(status)) => {
            check("cluster status", Outcome::Passed("the leader is responding".to_owned()));
            Some(status)
        }
    };
    type StatusCheck = fn(&Facts, &GetStatusResponse) -> Outcome;
    let status_checks: [(&str, StatusCheck); 9] = [
        ("clock", clock),
        ("server clocks", |facts, status| {
            let findings = health::clocks(&processes(facts, status));
            findings_or(findings, "no clock skew above one minute detected")
        }),
        ("certificates", certificates),
        ("metadata members", |_, status| {
            findings_or(health::members(status), format!("{} reachable", status.members.len()))
        }),
        ("replication", |_, status| findings_or(health::lag(status), "all members are up to date")),
        ("storage nodes", |_, status| {
            let (all, unreported) = (status.nodes.len(), health::unreported_nodes(status).len());
            let passed = match unreported {
                0 => format!("all {all} reachable"),
                _ => {
                    format!("{} of {all} have reported to the new leader so far", all - unreported)
                }
            };
            findings_or(health::nodes(status), passed)
        }),
        ("free room", |facts, status| {
            let volumes = health::volumes(&processes(facts, status), status.retention_ms);
            let findings = [volumes, health::capacities(status)].concat();
            findings_or(findings, "no nearly full volume detected")
        }),
        ("copies", |_, status| {
            findings_or(health::copies(status), "no missing or corrupt replicas")
        }),
        ("layout", |_, status| layout(status)),
    ];
    for (name, evaluate) in status_checks {
        check(name, status.map_or(Outcome::Skipped, |status| evaluate(facts, status)));
    }
    if let Some(verified) = &facts.verified {
        check("signed answers", verification(verified));
    }
    if let Some(found) = &facts.alerts {
        check("security alerts", alerts(found));
    }
    all
}

/// Runs a check on every gateway and merges the outcomes. Any finding overrides the successes.
fn each(servers: &[Server], evaluate: impl Fn(&Server) -> Outcome) -> Outcome {
    let (mut found, mut passed) = (Vec::new(), Vec::new());
    for server in servers {
        match evaluate(server) {
            Outcome::Found(findings) => found.extend(findings),
            Outcome::Passed(detail) if !passed.contains(&detail) => passed.push(detail),
            Outcome::Passed(_) | Outcome::Skipped => {}
        }
    }
    match (found.len(), passed.len()) {
        (0, 0) => Outcome::Skipped,
        _ => findings_or(found, passed.join(", ")),
    }
}

fn memory(facts: &Facts) -> Outcome {
    let (path, in_memory) = &facts.memory;
    match in_memory {
        true => Outcome::Passed(path.clone()),
        false => problem_outcome(
            format!("{path} is not a memory file system, so sessions cannot be stored"),
            "export XDG_RUNTIME_DIR=/run/user/$(id -u), or mount a tmpfs there",
        ),
    }
}

fn session(facts: &Facts) -> Outcome {
    let now = facts.now_ms;
    match &facts.session {
        Login::LoggedOut => Outcome::Passed("not logged in; run `coffer login NAME`".to_owned()),
        Login::LoggedIn(user, until) if *until > now => {
            if let Some(Err(why)) = &facts.session_accepted {
                let fix = format!(
                    "coffer login {user}; add --session NAME to keep sessions on several clusters"
                );
                return problem_outcome(
                    format!("the cluster rejected the session of {user}: {why}"),
                    fix,
                );
            }
            Outcome::Passed(format!("{user}, until {}", output::log_time_text(*until)))
        }
        Login::LoggedIn(user, _) => problem_outcome(
            format!("the session of {user} has expired"),
            format!("coffer login {user}"),
        ),
        Login::Refused(why) => problem_outcome(why, "coffer logout, then coffer login NAME"),
    }
}

fn alerts(found: &Result<Vec<pb::Finding>, String>) -> Outcome {
    let problem = |pb::Finding { id, rule, subject, .. }: &pb::Finding| {
        let what = one_line(&format!("critical finding `{rule}` about {subject}")).into_owned();
        Finding::problem(what, format!("investigate with `coffer alerts {}`", one_line(id)))
    };
    match found {
        Ok(found) => findings_or(found.iter().map(problem).collect(), "no active critical finding"),
        Err(why) => problem_outcome(format!("cannot list findings: {why}"), "run `coffer alerts`"),
    }
}

fn verification(verified: &VerificationStatus) -> Outcome {
    let VerificationStatus {
        signs,
        confirmed_revision,
        pending,
        pending_for_ms,
        dropped,
        evidence,
    } = verified;
    let mut findings = Vec::new();
    match signs {
        Ok(true) => {}
        Ok(false) => findings.push(Finding::warning(
            "the cluster does not sign its answers, so a server could hide files or drop changes unnoticed",
            "upgrade all members and gateways",
        )),
        Err(error) => findings.push(Finding::problem(
            error.to_string(),
            "tell your administrator; see `coffer proof dismiss --help`",
        )),
    }
    if *pending_for_ms >= PENDING_MS_MAX {
        let what = format!(
            "{pending} checks have had no confirmation for {}",
            health::span_text(*pending_for_ms)
        );
        findings.push(Finding::problem(
            what,
            "start all members; if they are running, try another gateway",
        ));
    }
    if *dropped > 0 {
        let what = format!("{dropped} writes were never confirmed by a second member");
        findings.push(Finding::warning(
            what,
            "compare your files with `coffer sync`, then run `coffer proof dismiss`",
        ));
    }
    for file in evidence {
        let what = format!("{} is evidence against a metadata member", file.display());
        findings.push(Finding::warning(
            what,
            "examine it with `coffer proof show`, give it to your administrator, and move it away",
        ));
    }
    findings_or(
        findings,
        format!("the log is confirmed up to revision {}", confirmed_revision.unwrap_or(0)),
    )
}

fn local_state(facts: &Facts) -> Outcome {
    if let Some(path) = &facts.unreadable {
        let fix = "it was probably created by another user; run sudo chown -R \"$USER\" on it";
        return problem_outcome(format!("{path} cannot be read"), fix);
    }
    match &facts.state {
        (path, None) => Outcome::Passed(format!("{path} does not exist yet")),
        (path, Some(mode)) if mode & 0o022 == 0 => Outcome::Passed(path.clone()),
        (path, Some(_)) => problem_outcome(
            format!("{path} is writable by other users"),
            format!("chmod 0700 {path}"),
        ),
    }
}

fn address(facts: &Facts) -> Outcome {
    if facts.servers.is_empty() {
        return problem_outcome(
            "no server specified",
            "export COFFER_SERVER=host:port COFFER_CA=ca.pem, or log in",
        );
    }
    each(&facts.servers, |Server { address, resolved, .. }| match resolved {
        None => Outcome::Skipped,
        Some(Ok(())) => Outcome::Passed(address.clone()),
        Some(Err(why)) => problem_outcome(
            format!("cannot resolve {address}: {why}"),
            "correct --server or $COFFER_SERVER, or check this machine's DNS settings",
        ),
    })
}

fn connection(Server { address, connected, .. }: &Server) -> Outcome {
    match connected {
        None => Outcome::Skipped,
        Some(Ok(())) => Outcome::Passed("established".to_owned()),
        Some(Err(why)) => problem_outcome(
            format!("cannot connect to {address}: {why}"),
            "start the gateway (`coffer gateway`), or check firewalls and proxies",
        ),
    }
}

fn answer(Server { address, certificate, answered, .. }: &Server) -> Outcome {
    if let Some(Err(error)) = certificate {
        return problem_outcome(format!("{address} is not trusted: {error}"), tls_advice(error));
    }
    match answered {
        None => Outcome::Skipped,
        Some(Ok(_)) => Outcome::Passed("cluster identity verified".to_owned()),
        Some(Err(why)) => problem_outcome(
            format!("unexpected response from {address}: {why}"),
            "check the gateway's log; to use a different cluster, pass --ca and --session NAME",
        ),
    }
}

fn version(client_version: &str, server: &Server) -> Outcome {
    match &server.answered {
        Some(Ok(cluster_version)) if cluster_version == client_version => {
            Outcome::Passed(format!("both {client_version}"))
        }
        // Formats are versioned separately, so a version mismatch is not itself a problem.
        Some(Ok(cluster_version)) => {
            Outcome::Passed(format!("client {client_version}, cluster {cluster_version}"))
        }
        _ => Outcome::Skipped,
    }
}

/// Checks this machine's clock. Some servers report only log time, which stands still while the cluster is idle; then
/// only a local clock that is behind can be detected.
fn clock(facts: &Facts, status: &GetStatusResponse) -> Outcome {
    let cluster_time_ms = health::clock(status);
    let ahead_ms =
        i64::try_from(i128::from(facts.now_ms) - i128::from(cluster_time_ms)).unwrap_or(i64::MAX);
    if ahead_ms.unsigned_abs() <= CLOCKS_DIFFER_MS {
        return Outcome::Passed("in sync with the cluster".to_owned());
    }
    if ahead_ms > 0 && status.clock_ms == 0 {
        return Outcome::Passed(format!(
            "not behind the cluster's log time, which is {} old",
            health::span_text(ahead_ms.unsigned_abs())
        ));
    }
    let what = format!("this machine's clock is {} the cluster's", health::ahead_text(ahead_ms));
    Outcome::Found(vec![health::clock_finding(what, ahead_ms)])
}

/// The status of every server that reported one. Probed gateways are named by their address.
fn processes(facts: &Facts, status: &GetStatusResponse) -> Vec<Process> {
    let gateway =
        |server: &Server| Some(Process::new(Role::Gateway, &server.address, "", server.process?));
    let others = health::processes(status).into_iter().filter(|it| it.role != Role::Gateway);
    others.chain(facts.servers.iter().filter_map(gateway)).collect()
}

/// Checks the servers' certificates, and those of any TLS-terminating proxy in front of a gateway.
fn certificates(facts: &Facts, status: &GetStatusResponse) -> Outcome {
    let mut all = processes(facts, status);
    for Server { address, certificate, process, .. } in &facts.servers {
        let Some(Ok(Validity { start_ms, end_ms })) = certificate else { continue };
        if process.is_some_and(|own| own.certificate_expiry_ms == *end_ms) {
            continue;
        }
        let certificate = ProcessStatus {
            certificate_start_ms: *start_ms,
            certificate_expiry_ms: *end_ms,
            ..ProcessStatus::default()
        };
        let process = Process::new(Role::Gateway, address, "", certificate);
        all.push(Process { name: format!("the server at {address}"), ..process });
    }
    let findings = health::certificates(&all, health::clock(status));
    findings_or(findings, "no expiring certificate detected")
}

fn layout(status: &GetStatusResponse) -> Outcome {
    let version = status.layout_version;
    Outcome::Passed(match health::layout(status) {
        Layout::Unknown => format!("version {version}"),
        Layout::Proven { nodes } => format!("version {version}, verified by all {nodes} nodes"),
        Layout::Moving { proven, nodes } => {
            format!("rebalancing to version {version}: verified by {proven} of {nodes} nodes")
        }
    })
}

fn count(checks: &[Check], level: Level) -> usize {
    let findings = checks.iter().map(|check| match &check.outcome {
        Outcome::Found(findings) => health::count(findings, level),
        Outcome::Passed(_) | Outcome::Skipped => 0,
    });
    findings.sum()
}

/// Formats the report; with `quiet`, only problems and warnings.
fn text(checks: &[Check], quiet: bool) -> String {
    let mut lines = Vec::new();
    for Check { name, outcome } in checks {
        // Rename these checks only in the text output: scripts match on their JSON names.
        let name = match *name {
            "free room" => "free space",
            "copies" => "replicas",
            name => name,
        };
        match outcome {
            Outcome::Found(findings) => {
                for Finding { level, what, fix } in findings {
                    let level = match level {
                        Level::Problem => "problem",
                        Level::Warning => "warning",
                    };
                    lines.push(format!("{level}  {name}: {what}\n         fix: {fix}"));
                }
            }
            _ if quiet => {}
            Outcome::Passed(detail) => lines.push(format!("ok       {name}: {detail}")),
            Outcome::Skipped => lines.push(format!("skipped  {name}")),
        }
    }
    let (problems, warnings) = (count(checks, Level::Problem), count(checks, Level::Warning));
    match (problems, warnings) {
        _ if quiet => {}
        (0, 0) => lines.push("\nno problems found".to_owned()),
        (0, _) => lines.push(format!("\nno problems found; {}", health::counted(0, warnings))),
        _ => lines.push(format!("\n{}", health::counted(problems, warnings))),
    }
    lines.join("\n")
}

fn json(checks: &[Check]) -> Value {
    let one = |Check { name, outcome }: &Check| match outcome {
        Outcome::Passed(detail) => json!({ "check": name, "state": "ok", "detail": detail }),
        Outcome::Skipped => json!({ "check": name, "state": "skipped" }),
        Outcome::Found(findings) => {
            let has_problem = health::count(findings, Level::Problem) > 0;
            json!({
                "check": name,
                "state": if has_problem { "problem" } else { "warning" },
                "problems": findings_json(findings, Level::Problem),
                "warnings": findings_json(findings, Level::Warning),
            })
        }
    };
    json!({
        "well": count(checks, Level::Problem) == 0,
        "warnings": count(checks, Level::Warning),
        "checks": checks.iter().map(one).collect::<Vec<_>>(),
    })
}

impl Console {
    /// Runs all checks and fails on a problem. With `quiet`, also fails on a warning, and prints nothing if there is
    /// neither.
    pub(crate) async fn doctor(&self, quiet: bool, admin_key: Option<PathBuf>) -> Result<()> {
        let checks = checks(&self.gather(admin_key).await?);
        let has_warning = count(&checks, Level::Warning) > 0;
        let has_problem = count(&checks, Level::Problem) > 0;
        if !quiet || has_problem || has_warning {
            self.show(&json(&checks), &text(&checks, quiet));
        }
        if has_problem || (quiet && has_warning) { Err(ChecksFailed.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests;
