use super::*;
use coffer_health::samples::{NOW, healthy_with_processes, process};

const DAY_MS: u64 = 86_400_000;

fn server(address: &str) -> Server {
    let gateway_status = process(0, 0);
    Server {
        address: address.to_owned(),
        resolved: Some(Ok(())),
        connected: Some(Ok(())),
        certificate: Some(Ok(Validity {
            start_ms: gateway_status.certificate_start_ms,
            end_ms: gateway_status.certificate_expiry_ms,
        })),
        answered: Some(Ok("1.2.3".to_owned())),
        process: Some(gateway_status),
    }
}

fn healthy_facts() -> Facts {
    Facts {
        version: "1.2.3",
        servers: ["one:1", "two:1", "three:1"].map(server).into(),
        status: Some(Ok(healthy_with_processes())),
        now_ms: NOW,
        session: Login::LoggedIn("alice".to_owned(), NOW + DAY_MS),
        session_accepted: Some(Ok(())),
        verified: None,
        alerts: Some(Ok(Vec::new())),
        memory: ("/dev/shm/x".to_owned(), true),
        state: ("/state".to_owned(), Some(0o40700)),
        unreadable: None,
    }
}

/// The name and first finding of every check that did not pass.
fn failed_checks(facts: &Facts) -> Vec<(&'static str, String)> {
    let results = checks(facts).into_iter().filter_map(|check| match check.outcome {
        Outcome::Passed(_) => None,
        Outcome::Skipped => Some((check.name, "skipped".to_owned())),
        Outcome::Found(found) => Some((check.name, found[0].what.clone())),
    });
    results.collect()
}

#[test]
fn each_fault_fails_its_own_check() {
    type Fault = fn(&mut Facts);
    let rows: &[(Fault, &[(&str, &str)])] = &[
        (|_| {}, &[]),
        (|it| it.session = Login::LoggedOut, &[]),
        (|it| it.session = Login::LoggedIn("alice".into(), NOW), &[("session", "has expired")]),
        (|it| it.session = Login::Refused("others may read it".into()), &[("session", "others")]),
        (
            |it| it.alerts = Some(Ok(vec![<_>::default()])),
            &[("security alerts", "critical finding")],
        ),
        (|it| it.alerts = Some(Err("timeout".into())), &[("security alerts", "cannot list")]),
        (|it| it.memory.1 = false, &[("memory file system", "not a memory file system")]),
        (|it| it.state.1 = Some(0o40777), &[("local state", "writable by other users")]),
        (|it| it.state.1 = None, &[]),
        (|it| it.servers[0].answered = Some(Ok("1.3.0".into())), &[]),
        (|it| it.now_ms = NOW - 1_000_000, &[("clock", "clock is 17 min behind the cluster's")]),
        (|it| it.now_ms = NOW + 1_000_000, &[("clock", "clock is 17 min ahead of the cluster's")]),
        (|it| it.now_ms = NOW - 50_000, &[]),
    ];
    for (inject, expected) in rows {
        let mut facts = healthy_facts();
        inject(&mut facts);
        let found = failed_checks(&facts);
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for ((name, found), (check, what)) in found.iter().zip(*expected) {
            assert!(name == check && found.contains(what), "{name}: {found}");
        }
    }
    type Damage = fn(&mut GetStatusResponse);
    let status_faults: &[(Damage, &str)] = &[
        (|it| it.members[2].reachable = false, "metadata members"),
        (|it| it.members[2].behind = 1_000_000, "replication"),
        (|it| it.nodes[2].reachable = false, "storage nodes"),
        (|it| it.nodes[2].used_bytes = 999, "free room"),
        (|it| it.members[1].process = Some(process(100 << 30, 1 << 30)), "free room"),
        (|it| it.nodes[2].missing_chunks = 1, "copies"),
        (|it| it.nodes[2].process.as_mut().unwrap().clock_offset_ms = 90_000, "server clocks"),
        (|it| it.nodes[2].process.as_mut().unwrap().certificate_expiry_ms = NOW, "certificates"),
    ];
    for (inject, expected) in status_faults {
        let mut facts = healthy_facts();
        if let Some(Ok(status)) = &mut facts.status {
            inject(status);
        }
        let found = failed_checks(&facts);
        assert_eq!(found.iter().map(|(name, _)| *name).collect::<Vec<_>>(), [*expected]);
    }
}

/// The fault is injected into the second of three gateways; the others are still checked.
#[test]
fn faulty_gateway_is_identified() {
    type Fault = fn(&mut Server);
    let rows: &[(Fault, &str, &str)] = &[
        (
            |it| it.resolved = Some(Err("no such name".into())),
            "server address",
            "cannot resolve two:1",
        ),
        (|it| it.connected = Some(Err("refused".into())), "connection", "two:1: refused"),
        (
            |it| it.certificate = Some(Err(ProbeError::Ended)),
            "TLS and cluster",
            "two:1 is not trusted: its certificate has expired",
        ),
        (
            |it| it.certificate = Some(Err(ProbeError::OtherName)),
            "TLS and cluster",
            "two:1 is not trusted: its certificate is not valid for this name",
        ),
        (
            |it| it.answered = Some(Err("it is busy".into())),
            "TLS and cluster",
            "unexpected response from two:1",
        ),
        (
            |it| it.process = Some(ProcessStatus { clock_offset_ms: 3_600_000, ..process(0, 0) }),
            "server clocks",
            "gateway two:1 is 60 min ahead",
        ),
        (
            |it| it.process = Some(process(100 << 30, 1 << 30)),
            "free room",
            "the volume of gateway two:1 has 1.0 GiB free",
        ),
        (
            // A TLS proxy in front of the gateway.
            |it| {
                it.certificate =
                    Some(Ok(Validity { start_ms: NOW - 87 * DAY_MS, end_ms: NOW + 3 * DAY_MS }))
            },
            "certificates",
            "the server at two:1 expires in 3 days",
        ),
    ];
    for (inject, check, what) in rows {
        let mut facts = healthy_facts();
        inject(&mut facts.servers[1]);
        let found = failed_checks(&facts);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].0 == *check && found[0].1.contains(what), "{found:?}");
    }
}

#[test]
fn dependent_checks_are_skipped_after_failure() {
    let mut facts = healthy_facts();
    facts.status = None;
    let connected = Some(Err("refused".to_owned()));
    let resolved = Some(Ok(()));
    let address = "one:1".to_owned();
    facts.servers = vec![Server { address, resolved, connected, ..Server::default() }];
    let results = failed_checks(&facts);
    assert_eq!(results[0].0, "connection");
    assert!(
        results.len() > 8 && results[1..].iter().all(|(_, what)| what == "skipped"),
        "{results:?}"
    );
    let output = text(&checks(&facts), false);
    assert!(
        output
            .contains("problem  connection: cannot connect to one:1: refused\n         fix: start")
    );
    assert!(output.ends_with("\n1 problem"), "{output}");
    assert_eq!(json(&checks(&facts))["well"], false);
}

/// Quiet output, for cron jobs, is empty for a healthy cluster and otherwise has only the findings.
#[test]
fn quiet_output_has_only_findings() {
    let mut facts = healthy_facts();
    assert_eq!(text(&checks(&facts), true), "");
    assert!(text(&checks(&facts), false).ends_with("\nno problems found"));
    if let Some(Ok(status)) = &mut facts.status {
        status.nodes[0].process = Some(process(100 << 30, 10 << 30));
    }
    let checks = checks(&facts);
    let output = text(&checks, true);
    assert!(output.starts_with("warning  free space: the volume of storage node n1:1"), "{output}");
    assert_eq!(output.lines().count(), 2, "{output}");
    assert!(text(&checks, false).ends_with("\nno problems found; 1 warning"));
    let results = json(&checks);
    assert_eq!((&results["well"], &results["warnings"]), (&true.into(), &1.into()), "{results}");
}

#[test]
fn blocked_checks_and_evidence_are_reported() {
    let found = |change: fn(&mut VerificationStatus)| {
        let mut verified = VerificationStatus {
            signs: Ok(true),
            confirmed_revision: Some(7),
            pending: 2,
            pending_for_ms: PENDING_MS_MAX - 1,
            dropped: 0,
            evidence: Vec::new(),
        };
        change(&mut verified);
        let found = failed_checks(&Facts { verified: Some(verified), ..healthy_facts() });
        found.into_iter().map(|(_, what)| what).collect::<String>()
    };
    assert_eq!(found(|_| {}), "");
    assert!(found(|it| it.pending_for_ms += 1).starts_with("2 checks have had no confirmation"));
    assert!(found(|it| it.signs = Ok(false)).contains("does not sign"));
    assert!(found(|it| it.dropped = 3).starts_with("3 writes"));
    assert!(found(|it| it.evidence.push("/a.evidence".into())).starts_with("/a.evidence"));
}
