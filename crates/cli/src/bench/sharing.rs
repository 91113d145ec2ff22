//! `coffer bench sharing`: how long it takes to share a directory of very many files with some people, and to take one of them
//! off the list again. No content moves, whatever the directory holds.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coffer_client::{AccessChange, AccountOptions, PutOptions};
use coffer_model::name::UserName;
use coffer_model::object::Role;
use serde_json::{Value, json};

use crate::bench::history::fill;
use crate::bench::{User, path};
use crate::server::dev::Temporary;
use crate::ui::output;

/// `coffer bench sharing`
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct SharingArgs {
    /// Files in the directory
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(64..=10_000_000))]
    files: u64,
    /// With how many people it is shared
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    people: u32,
}

/// What was measured.
pub(super) struct Measured {
    args: SharingArgs,
    /// All of them, one after the other.
    shared: Duration,
    /// One of them.
    taken_back: Duration,
    /// The first change of a file afterwards, for which keys are renewed.
    next_write: Duration,
}

pub(super) async fn measure(
    args: SharingArgs,
    folder: &Path,
    cluster: &Temporary,
) -> Result<Measured> {
    let user = User::register(folder, cluster).await?;
    let session = user.log_in("owner").await?;
    let engine = user.engine("people").await?;
    let mut people: Vec<UserName> = Vec::new();
    for number in 0..args.people {
        let name: UserName = format!("person-{number}").parse()?;
        engine.register(&name, &user.password, &AccountOptions::standard()).await?;
        people.push(name);
    }
    output::remark(&format!("making {} files", args.files));
    let directory = path("/bench/team")?;
    session.mkdir(&directory, false).await?;
    fill(&session, args.files, |number| format!("/bench/team/{number}")).await?;

    output::remark(&format!("sharing them with {} people", args.people));
    let began = Instant::now();
    for user in &people {
        let (user, role, until) = (user.clone(), Role::Writer, None);
        session.change_access(&directory, &AccessChange::Give { user, role, until }).await?;
    }
    let shared = began.elapsed();
    let leaves = people[0].clone();
    let one = engine.session(engine.login(&leaves, &user.password).await?)?;
    let file = path("/bench/team/1")?;
    one.put_bytes(b"by somebody else", &file, &PutOptions::standard()).await?;
    let began = Instant::now();
    session.change_access(&directory, &AccessChange::Take { user: leaves }).await?;
    let taken_back = began.elapsed();
    ensure!(one.stat(&file).await.is_err(), "who was taken off the list is still answered");
    let began = Instant::now();
    session.put_bytes(b"afterwards", &file, &PutOptions::standard()).await?;
    Ok(Measured { args, shared, taken_back, next_write: began.elapsed() })
}

impl Measured {
    pub(super) fn json(&self) -> Value {
        json!({
            "files": self.args.files,
            "people": self.args.people,
            "share_s": self.shared.as_secs_f64(),
            "unshare_s": self.taken_back.as_secs_f64(),
            "next_write_s": self.next_write.as_secs_f64(),
        })
    }

    pub(super) fn text(&self) -> String {
        format!(
            "a directory of {} files was shared with {} people in {:.2} s\n\
             one of them was taken off the list in {:.2} s, and refused from then on\n\
             the next change of a file took {:.0} ms, keys included",
            self.args.files,
            self.args.people,
            self.shared.as_secs_f64(),
            self.taken_back.as_secs_f64(),
            self.next_write.as_secs_f64() * 1000.0
        )
    }
}
