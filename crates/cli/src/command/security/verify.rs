//! `coffer verify`

use std::collections::BTreeMap;

use anyhow::Result;
use coffer_client::{Departure, DepartureKind, EntryStatus, FailureKind, Session, VerifyReport};
use coffer_model::id::PrincipalId;
use coffer_model::name::UserName;
use coffer_model::text::one_line;
use serde_json::{Value, json};

use crate::context::Console;
use crate::ui::exit::{Incomplete, IntegrityViolation};
use crate::ui::output::{departure_name, log_time_text};
use crate::ui::path::path;

type Names = BTreeMap<PrincipalId, UserName>;

#[derive(Debug, clap::Args)]
pub(crate) struct Verify {
    /// A remote file or directory; directories are verified recursively
    path: String,
}

impl Verify {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.verify(console, session).await).await
    }

    async fn verify(&self, console: &Console, session: &Session) -> Result<()> {
        let report = session.verify(&path(&self.path)?).await?;
        let VerifyReport { entries, new, ref changes, members, is_confirmed_by_all } = report;
        let principals = changes
            .iter()
            .flat_map(|(_, status)| [removal(status).map(|it| it.by), purger(status)]);
        let names = session.names_of(&principals.flatten().collect()).await?;
        let count =
            |is: fn(&EntryStatus) -> bool| changes.iter().filter(|(_, status)| is(status)).count();
        let (violations, unconfirmed) =
            (count(EntryStatus::is_violation), count(EntryStatus::is_unconfirmed));
        let value = json!({
            "entries": entries, "new": new, "members": members, "confirmed_by_all": is_confirmed_by_all,
            "violations": violations, "unconfirmed": unconfirmed,
            "changes": changes.iter().map(|(path, status)| change_json(path, status, &names)).collect::<Vec<_>>(),
        });
        let agreement = match (members, is_confirmed_by_all) {
            (0, _) => "the cluster does not sign its answers".to_owned(),
            (1, _) => "signed by the only member".to_owned(),
            (_, true) => format!("all {members} members agree"),
            (_, false) => format!("not all {members} members answered"),
        };
        let lines = changes
            .iter()
            .map(|(path, status)| format!("{}: {}\n", one_line(path), text(status, &names)));
        let summary =
            format!("{entries} entries compared, {new} of them for the first time; {agreement}");
        console.show(&value, &(lines.collect::<String>() + &summary));
        if violations > 0 {
            session.report(FailureKind::RolledBack).await;
            return Err(IntegrityViolation.into());
        }
        let detail = match (is_confirmed_by_all, unconfirmed) {
            (true, 0) => return Ok(()),
            (false, _) => agreement,
            (true, _) => format!("{unconfirmed} of the changes above are unconfirmed"),
        };
        Err(Incomplete(detail).into())
    }
}

const fn removal(status: &EntryStatus) -> Option<&Departure> {
    match status {
        EntryStatus::Ended(departure)
        | EntryStatus::Purged(departure, _)
        | EntryStatus::Expired(departure)
        | EntryStatus::PurgedEarly(departure) => Some(departure),
        EntryStatus::Inaccessible
        | EntryStatus::Missing
        | EntryStatus::RolledBack { .. }
        | EntryStatus::Invalid(_) => None,
    }
}

const fn purger(status: &EntryStatus) -> Option<PrincipalId> {
    if let EntryStatus::Purged(_, by) = status { Some(*by) } else { None }
}

fn name_of(principal: PrincipalId, names: &Names) -> String {
    names.get(&principal).map_or_else(|| principal.to_string(), ToString::to_string)
}

fn text(status: &EntryStatus, names: &Names) -> String {
    let removal_text = removal(status).map_or(String::new(), |Departure { how, at, by }| {
        format!(
            "{} by {} at {}",
            departure_name(*how),
            name_of(*by, names),
            log_time_text(at.unix_ms())
        )
    });
    match status {
        EntryStatus::Ended(_) => removal_text,
        EntryStatus::Purged(_, by) => {
            format!("{removal_text}, and purged at the request of {}", name_of(*by, names))
        }
        EntryStatus::Expired(_) => format!("{removal_text}, and purged after the retention period"),
        EntryStatus::PurgedEarly(_) => {
            format!("UNCONFIRMED: {removal_text}, but purged early, and no purge request was found")
        }
        EntryStatus::Inaccessible => {
            "UNCONFIRMED: you have lost access, so it cannot be compared".to_owned()
        }
        EntryStatus::Missing => "MISSING: no user signed its removal".to_owned(),
        EntryStatus::RolledBack { seen, now } if seen == now => {
            format!("ROLLED BACK: version {seen} has other content")
        }
        EntryStatus::RolledBack { seen, now } => {
            format!("ROLLED BACK: from version {seen} to {now}")
        }
        EntryStatus::Invalid(error) => format!("INVALID: {error}"),
    }
}

fn change_json(path: &str, status: &EntryStatus, names: &Names) -> Value {
    let change = match status {
        EntryStatus::Ended(Departure { how: DepartureKind::Moved, .. }) => "moved",
        EntryStatus::Ended(Departure { how: DepartureKind::Replaced, .. }) => "replaced",
        EntryStatus::Ended(_) => "deleted",
        EntryStatus::Purged(..) => "purged",
        EntryStatus::Expired(_) => "expired",
        EntryStatus::PurgedEarly(_) => "purged_early",
        EntryStatus::Inaccessible => "inaccessible",
        EntryStatus::Missing => "missing",
        EntryStatus::RolledBack { .. } => "rolled_back",
        EntryStatus::Invalid(_) => "invalid",
    };
    json!({
        "path": path,
        "change": change,
        "by": removal(status).map(|departure| name_of(departure.by, names)),
        "time_ms": removal(status).map(|departure| departure.at.unix_ms()),
        "message": text(status, names),
    })
}
