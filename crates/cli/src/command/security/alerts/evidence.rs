//! `coffer alerts ID`: one finding with its audit events.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use coffer_client::AuditEvent;
use coffer_detect::{Network, Rule};
use coffer_model::audit::EventQuery;
use coffer_model::text::one_line;
use coffer_proto::v1 as pb;
use coffer_service::files::PRIVATE_FILE;

use super::{Reader, counted, finding_json, state};
use crate::command::security::audit::row::Row;
use crate::command::security::audit::warn_of_missing_members;
use crate::context::Console;
use crate::ui::output::{self, log_time_text};

/// This many events are shown from the start of a finding, and as many from its end.
const EVENTS_SHOWN: usize = 10;
/// Widens the query's time range, because the clocks that timestamp events may differ slightly from the leader's.
const MARGIN_MS: u64 = 2000;

pub(super) async fn show(
    console: &Console,
    reader: Reader<'_>,
    mut finding: pb::Finding,
    save: Option<&Path>,
) -> Result<()> {
    let (events, total) = collect(reader, &finding, save).await?;
    let mut paths = BTreeMap::new();
    if let Reader::User(session) = reader {
        session.add_paths(std::slice::from_mut(&mut finding)).await?;
        paths = session.paths_in(&events, 1).await?;
    }
    let rows: Vec<Row> = events.into_iter().map(|event| Row::of(event, &paths)).collect();
    if console.global.json {
        let mut value = finding_json(&finding);
        value["paths"] = finding.paths.clone().into();
        value["events"] = rows.iter().map(Row::json).collect();
        value["event_count"] = total.into();
        output::json(&value);
        return Ok(());
    }
    output::line(&description(&finding));
    output::line(&format!("\naudit events: {total}"));
    for (index, row) in rows.iter().enumerate() {
        if index == EVENTS_SHOWN && total > rows.len() {
            output::line("…");
        }
        output::line(&row.line());
    }
    Ok(())
}

/// Returns the first and last events of a finding, and their total number. Writes all of them to `save`.
async fn collect(
    reader: Reader<'_>,
    finding: &pb::Finding,
    save: Option<&Path>,
) -> Result<(Vec<AuditEvent>, usize)> {
    let mut log = reader.events(query(finding)).await?;
    let create = |path: &Path| {
        let file = File::options().write(true).create_new(true).mode(PRIVATE_FILE).open(path);
        file.map(BufWriter::new).with_context(|| format!("cannot create {}", path.display()))
    };
    let mut file = save.map(create).transpose()?;
    let network: Option<Network> =
        finding.subject.strip_prefix("network ").and_then(|it| it.parse().ok());
    let (mut first, mut last, mut total) = (Vec::new(), VecDeque::new(), 0);
    while let Some(event) = log.next().await? {
        if network.is_some() && network != event.text("from").and_then(|from| from.parse().ok()) {
            continue;
        }
        if let Some(file) = &mut file {
            writeln!(file, "{}", event.line).context("cannot save the events")?;
        }
        total += 1;
        if first.len() < EVENTS_SHOWN {
            first.push(event);
        } else {
            last.push_front(event);
            last.truncate(EVENTS_SHOWN);
        }
    }
    file.map_or(Ok(()), |mut file| file.flush()).context("cannot save the events")?;
    warn_of_missing_members(&log);
    first.extend(last.into_iter().rev());
    Ok((first, total))
}

fn query(finding: &pb::Finding) -> EventQuery {
    let rule = Rule::named(&finding.rule);
    let decoys = finding.inodes.iter().filter(|_| rule == Some(Rule::Watched));
    EventQuery {
        since_ms: finding.first_ms.saturating_sub(MARGIN_MS),
        until_ms: finding.last_ms.saturating_add(MARGIN_MS),
        user: finding.subject.strip_prefix("user ").unwrap_or_default().to_owned(),
        inodes: decoys.filter_map(|id| id.as_ref().try_into().ok()).collect(),
        actions: rule.map_or(&[][..], Rule::actions).iter().map(ToString::to_string).collect(),
        refused: matches!(rule, Some(Rule::Probing | Rule::Flood)),
        ..EventQuery::default()
    }
}

fn description(finding: &pb::Finding) -> String {
    let mut fields = vec![
        ("finding", format!("{} ({}, {})", finding.id, finding.severity, state(finding))),
        ("rule", format!("{}: {}", finding.rule, finding.summary)),
        ("about", format!("{}, {}", finding.subject, counted(finding))),
        (
            "time",
            format!("{} to {}", log_time_text(finding.first_ms), log_time_text(finding.last_ms)),
        ),
    ];
    if finding.expected_until_ms > 0 {
        fields.push(("expected", format!("until {}", log_time_text(finding.expected_until_ms))));
    }
    let files = match finding.paths.is_empty() {
        true => finding.inodes.iter().map(hex::encode).collect(),
        false => finding.paths.clone(),
    };
    fields.extend(
        files.iter().take(EVENTS_SHOWN / 2).map(|file| ("file", one_line(file).into_owned())),
    );
    let restore_point = match Rule::named(&finding.rule) {
        Some(Rule::Encrypted) if finding.revision > 0 => Some(format!("@{}", finding.revision)),
        // A printed time covers its whole second, so go back one second.
        Some(Rule::MassChange) => {
            Some(output::shell_word(&log_time_text(finding.first_ms.saturating_sub(1000))))
        }
        _ => None,
    };
    fields.extend(
        restore_point.map(|restore_point| {
            ("undo", format!("coffer restore --at {restore_point} DIRECTORY"))
        }),
    );
    fields.iter().map(|(name, value)| format!("{name:<9} {value}")).collect::<Vec<_>>().join("\n")
}
